//! A *job* is the test of one cluster. Each job runs in a process of its own, because it needs its
//! own sandbox.

use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use harness::{ENDS_WITH_PARENT, command};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::client::{Client, Recorder};
use super::fault::{Abilities, Fault};
use super::fill;
use super::hosts::{Clock, SANDBOX};
use super::load::{Load, TIMEOUT, judge};
use super::members::{Members, Setup};
use super::nemesis::Nemesis;
use super::outcome::{Broken, Episode, Finding, Outcome};
use super::run::Options;
use super::store::Store;
use super::workload::Workload;

/// The members' environment. A short log makes a member that was down for a few seconds need a
/// snapshot, and the low bcrypt cost keeps logins cheap. We use variables because a server ignores
/// unknown ones, whereas it would reject an unknown flag.
const SETTINGS: [&str; 5] = [
    "ETCD_SNAPSHOT_COUNT=100",
    "ETCD_SNAPSHOT_CATCHUP_ENTRIES=50",
    "ETCD_BCRYPT_COST=4",
    "ETCD_READ_REPLICA=true",
    "ETCD_SERVING_THREADS=8",
];

pub(crate) struct Job<'a> {
    /// Holds the history, the outcome, the list of faults and the members' logs.
    pub directory: PathBuf,
    options: &'a Options,
    number: usize,
    server: &'a Path,
    store: Store,
    mutant: Option<&'a String>,
    /// This cluster's index in `Options::members`.
    cluster: usize,
}

impl<'a> Job<'a> {
    /// Returns all jobs that the options ask for.
    pub(crate) fn all(options: &'a Options) -> Vec<Self> {
        let mut jobs = Vec::new();
        for server in &options.server {
            for index in 0..options.mutants.len().max(1) {
                for cluster in 0..options.members.len() {
                    let number = jobs.len();
                    let store = Store::of(server);
                    let directory = options.output.join(format!("cluster{number}"));
                    let mutant = options.mutants.get(index);
                    jobs.push(Self { directory, options, number, server, store, mutant, cluster });
                }
            }
        }
        jobs
    }

    /// Starts the process that runs this job.
    pub(crate) fn spawn(&self, hosts: bool) -> Result<tokio::process::Child> {
        if self.directory.exists() {
            std::fs::remove_dir_all(&self.directory)?;
        }
        std::fs::create_dir_all(&self.directory)?;
        let launcher = [&ENDS_WITH_PARENT[..], if hosts { &SANDBOX } else { &[] }].concat();
        let mut command = command(&launcher, &std::env::current_exe()?);
        command.args(std::env::args_os().skip(1)).arg(format!("--job={}", self.number));
        command.args(hosts.then_some("--in-sandbox"));
        command.stdout(File::create(self.directory.join("faults.log"))?);
        tokio::process::Command::from(command).spawn().context("setpriv")
    }

    /// Runs the job in this process, and writes its outcome.
    pub(crate) async fn run(&self) -> Result<()> {
        let mut members = self.start().await?;
        let workloads = Workload::all(members.plans.len());
        let pace = Duration::from_millis(self.options.pace_ms);
        let mut load = Load::start(&members, workloads, pace, self.seed())?;
        let mut times = Vec::new();
        let survived = self.episodes(&mut members, &load.recorder, &mut times).await;
        let mut findings = load.stop().await?;
        let finished = match survived {
            Ok(()) => load.finish(&members).await.context(Broken("recovery")),
            Err(error) => Err(error),
        };
        let records = load.recorder.records();
        let end = load.recorder.now();
        let disturbed = members.hosts.as_ref().map_or(0, |hosts| hosts.network.disturbed());
        drop(members);

        let watch_headers_run_ahead = self.store == Store::Etcd;
        let mut assumed = checker::Options { watch_headers_run_ahead, ..Default::default() };
        if times.iter().any(|(fault, _)| *fault == Fault::ClockDrift) {
            // A fast clock makes the workloads' two-second leases expire up to this much early.
            assumed.lease_slack_ns = 2_000_000_000 * Clock::DRIFT_MAX / 100;
        }
        match finished {
            Ok(states) => assumed.final_states = states,
            Err(error) => findings.push(Finding::from_error(error, end)?),
        }
        let verdict = judge(&records, &assumed, &self.directory)?;
        println!("{disturbed} packets were dropped or delayed\n{verdict}");
        findings.extend(verdict.violations.iter().map(|violation| {
            let last = violation.evidence.iter().max().and_then(|number| records.get(*number));
            let time = last.map_or(end, |record| Duration::from_nanos(record.time));
            Finding::new(violation.checker, violation.to_string(), time)
        }));
        findings.sort_by_key(|finding| finding.time);
        if findings.is_empty() {
            let idle = load.idle(&records);
            ensure!(idle.is_empty(), "no request of these workloads has succeeded: {idle:?}");
            let links = times.iter().any(|(fault, _)| Fault::LINKS.contains(fault));
            ensure!(!links || disturbed > 0, "the network faults did not affect any packet");
        }
        let measure = |(fault, time)| Episode::measure(fault, time, &records);
        let outcome = Outcome {
            store: self.store,
            server: self.server_name()?,
            mutant: self.mutant.cloned(),
            size: self.abilities().size,
            seed: self.options.seed,
            episodes: times.into_iter().map(measure).collect(),
            findings,
            undecided: verdict.undecided.len(),
            events: verdict.stats.events,
        };
        outcome.write(&self.directory)
    }

    async fn start(&self) -> Result<Members> {
        let Abilities { size, hosts, .. } = self.abilities();
        let older = self.options.upgrade_from.as_deref().filter(|_| self.abilities().older_version);
        let mutant = self.mutant.map(|id| format!("MUTANT={id}"));
        let environment = SETTINGS.into_iter().map(String::from).chain(mutant).collect();
        let setup = Setup {
            binary: older.unwrap_or(self.server),
            size,
            vacant: size >= 3,
            hosts,
            environment,
        };
        let members = Members::start(setup, &self.directory).await?;
        fill::add_users(members.plans[0].endpoint.connect(TIMEOUT).await?).await?;
        Ok(members)
    }

    /// Runs episodes until `--seconds` have passed or one fails, and appends each to `times`.
    async fn episodes(
        &self,
        members: &mut Members,
        recorder: &Recorder,
        times: &mut Vec<(Fault, Range<Duration>)>,
    ) -> Result<()> {
        let client = Client::new(997, members.endpoints(), self.seed(), recorder.clone());
        let mut nemesis = Nemesis::new(members, self.abilities(), self.server, client, self.seed());
        // Let the clients write some data before the first fault.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let until = recorder.now() + Duration::from_secs(self.options.seconds);
        for fault in self.faults().take_while(|_| recorder.now() < until) {
            let begun = recorder.now();
            let survived = nemesis.episode(fault).await;
            times.push((fault, begun..recorder.now()));
            survived?;
        }
        ensure!(!times.is_empty(), "none of the faults is possible in this cluster");
        Ok(())
    }

    /// Returns the endless sequence of faults. A server's clusters start at different offsets in
    /// the same shuffled list, so that a short run covers as many kinds as possible. The upgrade,
    /// if any, comes first and only once.
    fn faults(&self) -> impl Iterator<Item = Fault> {
        let mut faults = self.options.faults.clone();
        if faults.is_empty() {
            faults = [Fault::value_variants(), &[Fault::Together; 3]].concat();
        }
        faults.shuffle(&mut StdRng::seed_from_u64(self.options.seed));
        let first = faults.len() * self.cluster / self.options.members.len();
        faults.rotate_left(first);
        faults.retain(|fault| fault.fits(self.abilities()) && *fault != Fault::Upgrade);
        let upgrade = self.abilities().older_version.then_some(Fault::Upgrade);
        upgrade.into_iter().chain(faults.into_iter().cycle())
    }

    fn abilities(&self) -> Abilities {
        let hosts = self.options.in_sandbox;
        let ours = self.store == Store::Mainstay;
        Abilities {
            size: self.options.members[self.cluster].into(),
            hosts,
            clocks: hosts && ours && Clock::library().is_some(),
            read_replicas: ours,
            older_version: ours && self.options.upgrade_from.is_some(),
        }
    }

    fn seed(&self) -> u64 {
        self.options.seed ^ ((self.cluster as u64) << 48)
    }

    fn server_name(&self) -> Result<String> {
        Ok(match self.store {
            Store::Mainstay => "Mainstay".to_owned(),
            Store::Etcd => {
                let version =
                    String::from_utf8(Command::new(self.server).arg("--version").output()?.stdout)?;
                version.lines().next().unwrap_or("etcd").replace(" Version:", "")
            }
        })
    }
}
