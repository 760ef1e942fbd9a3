//! The `cluster` subcommand: its flags and its three modes (faults, failover times, and replacing
//! etcd).

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::fault::Fault;
use super::hosts::{Clock, Hosts, SANDBOX};
use super::job::Job;
use super::load::{self, Load};
use super::members::{MEMBERS, Members, Setup};
use super::outcome::{Episode, Outcome};
use super::workload::Workload;
use super::{failover_time, fill, replace, results, rollback};

/// The flags of `jepsen cluster`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// The servers under test. A binary whose name starts with "etcd" is treated as etcd.
    #[arg(long, value_delimiter = ',', default_value = "target/release/mainstay")]
    pub server: Vec<PathBuf>,
    /// The size of each cluster. All clusters of all servers run side by side.
    #[arg(
        long, value_delimiter = ',', default_value = "3,5", value_parser =
        clap::value_parser!(u8).range(1..=7)
    )]
    pub members: Vec<u8>,
    /// The faults to draw from. Defaults to all that the cluster supports.
    #[arg(long, value_delimiter = ',')]
    pub faults: Vec<Fault>,
    /// How long to inject faults; 0 skips them. Ignored with --replace-etcd.
    #[arg(long, default_value_t = 120)]
    pub seconds: u64,
    /// The mean time between two requests of a client during faults.
    #[arg(long, default_value_t = 100)]
    pub pace_ms: u64,
    /// The seed for requests and faults. Timing still varies from run to run.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// An older Mainstay binary. The clusters start on it, and their first fault is the upgrade.
    #[arg(long)]
    pub upgrade_from: Option<PathBuf>,
    /// Mutants from sim/mutants that are compiled into the server. Each gets its own clusters and
    /// must be caught.
    #[arg(long, value_delimiter = ',')]
    pub mutants: Vec<String>,
    /// How many times to kill the leader afterwards, to measure the failover time.
    #[arg(long, default_value_t = 0)]
    failovers: usize,
    /// An etcd whose failover time is measured in the same run.
    #[arg(long)]
    compare_etcd: Option<PathBuf>,
    /// An etcd binary whose running cluster is replaced with the server, member by member. No
    /// faults are injected.
    #[arg(long)]
    replace_etcd: Option<PathBuf>,
    /// How many keys to write to etcd before the replacement.
    #[arg(long, default_value_t = 200_000)]
    keys: u64,
    /// The number of clients during the replacement.
    #[arg(long, default_value_t = 10)]
    clients: usize,
    /// The directory for histories, outcomes and logs.
    #[arg(long, default_value = "target/jepsen")]
    pub output: PathBuf,
    /// The job that this process runs for its parent.
    #[arg(long, hide = true)]
    job: Option<usize>,
    /// Set when this process runs in a sandbox. Without `--job`, it only tests whether it can
    /// create a host.
    #[arg(long, hide = true)]
    pub in_sandbox: bool,
}

/// Returns `true` if the test passed.
pub(crate) async fn run(options: Options) -> Result<bool> {
    if let Some(number) = options.job {
        return Job::all(&options)[number].run().await.map(|()| true);
    }
    if options.in_sandbox {
        return Hosts::create(1).map(|_| true);
    }
    if let Some(etcd) = &options.replace_etcd {
        return replacement(&options, etcd, tempfile::tempdir()?.path()).await;
    }
    let mut good = options.seconds == 0 || faults(&options).await?;
    if options.failovers > 0 {
        good &= failover_times(&options, tempfile::tempdir()?.path()).await?;
    }
    Ok(good)
}

/// Runs all jobs side by side, and prints their outcomes.
async fn faults(options: &Options) -> Result<bool> {
    for server in options.server.iter().chain(&options.upgrade_from) {
        ensure!(server.is_file(), "there is no program {}", server.display());
    }
    let hosts = try_hosts();
    if let Err(error) = &hosts {
        println!(
            "SKIPPED: faults of networks, disks and clocks need root, iproute2 and e2fsprogs \
             ({error:#})"
        );
    } else if Clock::library().is_none() {
        println!("SKIPPED: faults of clocks need libfaketime");
    }
    let jobs = Job::all(options);
    let Options { seconds, seed, output, .. } = options;
    println!(
        "{} clusters, {seconds} s of faults, seed {seed}, logs in {}",
        jobs.len(),
        output.display()
    );
    let children = jobs.iter().map(|job| job.spawn(hosts.is_ok())).collect::<Result<Vec<_>>>()?;
    let mut outcomes = Vec::new();
    for (job, mut child) in jobs.iter().zip(children) {
        let directory = job.directory.display();
        if !child.wait().await?.success() {
            println!("{directory}: the test itself has failed");
            continue;
        }
        let outcome = Outcome::read(&job.directory)?;
        for finding in outcome.findings.iter().take(3) {
            println!(
                "{directory}, {} after {:.1?}: {}",
                outcome.server, finding.time, finding.message
            );
        }
        outcomes.push(outcome);
    }
    let good = outcomes.len() == jobs.len() && outcomes.iter().all(Outcome::passes);
    println!("\n{}{}", results::tables(&outcomes), results::summary(&outcomes));
    println!("{}", if good { "passed" } else { "FAILED" });
    Ok(good)
}

/// Tests, in a child process, whether this machine lets us create hosts.
fn try_hosts() -> Result<()> {
    let mut trial = harness::command(&SANDBOX, &std::env::current_exe()?);
    let output = trial.args(["cluster", "--in-sandbox"]).output().context("unshare")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Replaces an etcd cluster under load, checks the history, and rolls back to etcd.
async fn replacement(options: &Options, etcd: &Path, directory: &Path) -> Result<bool> {
    let mut members = Members::start(Setup::plain(etcd), directory).await?;
    let begun = Instant::now();
    let initial = Some(fill::fill(&members, options.keys).await.context("filling etcd")?);
    println!(
        "three members of etcd over mTLS with {} keys and authentication, written in {:.1} s; {} \
         clients, seed {}",
        options.keys,
        begun.elapsed().as_secs_f64(),
        options.clients,
        options.seed
    );
    let workloads = vec![Workload::Registers; options.clients];
    let mut load = Load::start(&members, workloads, Duration::from_millis(9), options.seed)?;
    let first = usize::try_from(options.seed)? % MEMBERS;
    replace::replace(&mut members, &load.recorder, &options.server[0], first).await?;
    let time = Duration::ZERO..load.recorder.now();
    load.stop().await?;
    let final_states = load.finish(&members).await?;

    let records = load.recorder.records();
    let pause = Episode::measure(Fault::Upgrade, time, &records).pause;
    println!("longest pause of writes: {:.2} s", pause.as_secs_f64());
    std::fs::create_dir_all(&options.output)?;
    // The watchers are served by etcd for a part of the time.
    let watch_headers_run_ahead = true;
    let assumed =
        checker::Options { initial, final_states, watch_headers_run_ahead, ..Default::default() };
    let verdict = load::judge(&records, &assumed, &options.output)?;
    println!("{verdict}\n{}", if verdict.is_ok() { "nothing wrong" } else { "FAILED" });
    if verdict.is_ok() {
        rollback::roll_back(&mut members, etcd, directory).await.context("the way back")?;
    }
    Ok(verdict.is_ok())
}

/// Measures the failover time and prints it. Returns true if the server under test lost no
/// acknowledged write.
async fn failover_times(options: &Options, directory: &Path) -> Result<bool> {
    let binaries: Vec<&Path> = [options.server.first(), options.compare_etcd.as_ref()]
        .into_iter()
        .flatten()
        .map(|path| &**path)
        .collect();
    println!(
        "failover time after kill -9 of the leader under load, three members over mTLS, {} \
         rounds{}:",
        options.failovers,
        if binaries.len() > 1 { ", round-robin" } else { "" }
    );
    let measured = failover_time::measure(&binaries, directory, options.failovers).await?;
    for one in &measured {
        let times: Vec<_> =
            one.times.iter().map(|time| format!("{:.0}", time.as_secs_f64() * 1e3)).collect();
        println!(
            "{}: median {:.0} ms (rounds: {}); {} acknowledged writes, {} lost",
            one.binary,
            one.median().as_secs_f64() * 1e3,
            times.join(", "),
            one.acknowledged,
            one.lost.len()
        );
        one.lost.iter().take(10).for_each(|lost| println!("  LOST {lost}"));
    }
    if let [ours, theirs] = &measured[..] {
        let ratio = theirs.median().as_secs_f64() / ours.median().as_secs_f64().max(1e-9);
        println!("etcd's failover time is {ratio:.1} times ours");
    }
    Ok(measured[0].lost.is_empty())
}
