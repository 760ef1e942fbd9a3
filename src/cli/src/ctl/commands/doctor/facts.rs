//! Collects everything that the checks need.
//!
//! The doctor probes the cluster twice, so that it sees the present and not the average since each start. In between, it lists
//! the alarms several times. These requests pass through the log, so every member syncs its disk even in an idle cluster.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use clap::ArgMatches;
use clap::parser::ValueSource;
use futures_util::future::join_all;
use mainstay_client::Endpoint;
use mainstay_metrics::stats::Stats;
use mainstay_net::tls::Validity;
use mainstay_proto::etcdserverpb::RangeRequest;
use mainstay_runtime::timeout;

use super::quoted;
use crate::ctl::cli::Args;
use crate::ctl::commands::cluster::alarms;
use crate::ctl::failure::Outcome;
use crate::ctl::probe::{Probe, Prober, Seen, Silence};
use crate::ctl::supervisor::Supervisor;
use crate::ctl::{NAME, Shell, archives};

/// The time between the two probes.
const OBSERVATION: Duration = Duration::from_secs(2);

/// The pause between two requests that make the members sync.
const PROBE_PAUSE: Duration = Duration::from_millis(100);

/// What the doctor knows about a cluster.
#[derive(Default)]
pub(super) struct Facts {
    /// The wall time of this machine.
    pub time: Duration,
    pub before: Probe,
    pub now: Probe,
    /// Why a consistent read has failed, by the id of the member.
    pub failed_reads: BTreeMap<u64, String>,
    /// Why a request through the log has failed.
    pub failed_write: Option<String>,
    /// The certificates that the members have shown, or why they have not, by the name of the member and the flag for the file.
    pub shown: BTreeMap<(String, &'static str), Result<Validity, String>>,
    /// The certificates of this client, by their flag.
    pub own: Vec<(&'static str, Validity)>,
    /// The path of `--backups`, and the wall time of the newest backup there.
    pub backups: Option<(String, io::Result<Option<Duration>>)>,
    pub backup_age_max: Duration,
    /// The election timeout of members that do not report theirs.
    pub election_timeout: Duration,
    /// The flags that a suggested command needs for TLS and authentication, each with a space before it.
    pub access_flags: String,
    /// Whether the endpoints come from the environment. Then the flag would be an error.
    pub endpoints_in_environment: bool,
    /// What runs the members, if that is known.
    pub supervisor: Option<Supervisor>,
}

impl Facts {
    pub async fn collect(
        shell: &Shell,
        matches: &ArgMatches,
        environment: &BTreeMap<String, String>,
    ) -> Outcome<Self> {
        let globals = &shell.globals;
        let mut prober = Prober::new(shell, matches, globals.dial_timeout)?;
        let before = prober.probe().await;
        let names: Vec<String> = before.members.iter().map(Seen::name).collect();
        let client = before.newest().and_then(|(seen, _)| prober.client(&seen.endpoint));
        let (failed_reads, failed_write, shown, supervisor) = tokio::join!(
            biased;
            read_everywhere(shell, &prober, &before),
            write_for_a_while(shell, &prober, &before),
            certificates(shell, &before),
            Supervisor::find(matches, client, &names),
        );
        let own = [
            ("cert", globals.cert.as_deref().and_then(Validity::of_chain_file)),
            ("cacert", globals.cacert.as_deref().and_then(Validity::of_ca_file)),
        ];
        let duration = |name| matches.get_one::<Duration>(name).copied().unwrap_or_default();
        Ok(Self {
            now: prober.probe().await,
            time: shell.runtime.wall(),
            before,
            failed_reads,
            failed_write,
            shown,
            supervisor,
            own: own.into_iter().filter_map(|(flag, validity)| Some((flag, validity?))).collect(),
            backups: match matches.get_one::<String>("backups") {
                Some(url) if url.contains("://") => {
                    Some((url.clone(), end_of_archive(shell, url).await))
                }
                path => path.map(|path| (path.clone(), newest_file(path.as_ref(), 3))),
            },
            backup_age_max: duration("max-backup-age"),
            election_timeout: duration("election-timeout"),
            access_flags: access_flags(matches),
            endpoints_in_environment: environment
                .get("ETCDCTL_ENDPOINTS")
                .is_some_and(|it| !it.is_empty()),
        })
    }

    /// Returns what a member has done between the two probes.
    pub fn stats(&self, seen: &Seen) -> Stats {
        seen.stats([&self.before])
    }

    /// Returns a member's election timeout in seconds.
    pub fn election_seconds(&self, seen: &Seen) -> f64 {
        seen.metric("mainstay_election_timeout_seconds")
            .unwrap_or(self.election_timeout.as_secs_f64())
    }

    /// Returns a command line for one endpoint that works in the user's shell.
    pub fn command_at(&self, endpoint: &str, command: &str) -> String {
        let (endpoint, flags) = (quoted(endpoint), &self.access_flags);
        match self.endpoints_in_environment {
            true => format!("ETCDCTL_ENDPOINTS={endpoint} {NAME}{flags} {command}"),
            false => format!("{NAME} --endpoints={endpoint}{flags} {command}"),
        }
    }

    /// Returns a command line for any member that works.
    pub fn command(&self, command: &str) -> String {
        let seen = self.now.newest().map(|(seen, _)| seen).or(self.now.members.first());
        self.command_at(seen.map_or("", |seen| &seen.endpoint), command)
    }

    /// Returns the usual name of the members' service, which is also the name of their program.
    pub fn service(&self) -> &'static str {
        let mut scrapes = self.now.members.iter().filter_map(Seen::scrape);
        if scrapes.any(|scrape| !scrape.is_mainstay()) { "etcd" } else { "mainstay" }
    }
}

/// Repeats the flags for TLS and the user. NB: Reports end in mails and tickets, so passwords and tokens stay out.
fn access_flags(matches: &ArgMatches) -> String {
    let names = ["cacert", "cert", "key", "user", "insecure-transport", "insecure-skip-tls-verify"];
    let flag = |name| match name {
        "user" => {
            format!(
                " --user={}",
                quoted(matches.string(name).split(':').next().unwrap_or_default())
            )
        }
        "cacert" | "cert" | "key" => format!(" --{name}={}", quoted(matches.string(name))),
        _ => format!(" --{name}={}", matches.flag(name)),
    };
    names
        .into_iter()
        .filter(|name| matches.value_source(name) == Some(ValueSource::CommandLine))
        .map(flag)
        .collect()
}

async fn read_everywhere(
    shell: &Shell,
    prober: &Prober<'_>,
    probe: &Probe,
) -> BTreeMap<u64, String> {
    let voters = probe.responding().filter(|(_, status)| !status.is_learner && status.leader != 0);
    let reads = voters.map(|(seen, _)| async move {
        let request = RangeRequest { key: "health".into(), ..RangeRequest::default() };
        let failed = Silence::from(
            prober.client(&seen.endpoint)?.range(request, shell.limit()).await.err()?,
        );
        (!failed.is_denied).then_some((seen.member.id, failed.reason))
    });
    join_all(reads).await.into_iter().flatten().collect()
}

/// Returns the reason if a request through the log fails.
async fn write_for_a_while(shell: &Shell, prober: &Prober<'_>, probe: &Probe) -> Option<String> {
    let (runtime, (seen, status)) = (&shell.runtime, probe.newest()?);
    let (client, end) = (prober.client(&seen.endpoint)?, runtime.now() + OBSERVATION);
    let mut can_write = status.leader != 0 && !status.is_learner;
    while runtime.now() < end {
        if can_write && let Err(failed) = alarms(client, shell.limit()).await.map_err(Silence::from)
        {
            if !failed.is_denied {
                return Some(failed.reason);
            }
            can_write = false;
        }
        runtime.sleep(PROBE_PAUSE).await;
    }
    None
}

/// Asks for the certificates of the members that do not report them in their metrics.
async fn certificates(
    shell: &Shell,
    probe: &Probe,
) -> BTreeMap<(String, &'static str), Result<Validity, String>> {
    let it = &shell.globals;
    let tls_by_default = it.cacert.is_some()
        || it.cert.is_some()
        || it.insecure_skip_tls_verify
        || !it.insecure_transport;
    let asked = probe
        .members
        .iter()
        .filter(|seen| seen.metric("mainstay_certificate_not_after_seconds").is_none());
    let ports = asked.flat_map(|seen| {
        [
            (seen, "cert-file", Some(&seen.endpoint)),
            (seen, "peer-cert-file", seen.member.peer_urls.first()),
        ]
    });
    let each = ports.map(|(seen, flag, url)| async move {
        let endpoint =
            url?.parse::<Endpoint>().ok().filter(|it| it.tls.unwrap_or(tls_by_default))?;
        let shown = timeout(
            &shell.runtime,
            it.dial_timeout,
            Validity::of_server(&shell.runtime, &endpoint.address),
        );
        let shown = shown.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        Some(((seen.name(), flag), shown.map_err(|error| format!("{}: {error}", endpoint.address))))
    });
    join_all(each).await.into_iter().flatten().collect()
}

/// Returns the latest restore point that an archive can restore.
async fn end_of_archive(shell: &Shell, url: &str) -> io::Result<Option<Duration>> {
    let archive =
        archives::open(shell, url, false).await.map_err(|it| io::Error::other(it.text))?;
    let inventory = archive.inventory(false).await.map_err(io::Error::other)?;
    Ok(inventory.windows.last().map(|window| Duration::from_millis(window.times_ms.1)))
}

/// Returns when the newest backup at a path was written. It looks `depth` directories deep.
fn newest_file(path: &Path, depth: u8) -> io::Result<Option<Duration>> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_dir() {
        // A failing job still writes empty files, unfinished downloads and its log.
        let is_other =
            path.extension().is_some_and(|end| ["part", "tmp", "log"].iter().any(|it| end == *it));
        let modified = metadata.modified()?.duration_since(UNIX_EPOCH).ok();
        return Ok(modified.filter(|_| metadata.len() > 0 && !is_other));
    }
    let entries = fs::read_dir(path)?.flatten().filter(|_| depth > 0);
    Ok(entries.filter_map(|entry| newest_file(&entry.path(), depth - 1).ok()?).max())
}
