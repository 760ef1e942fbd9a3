//! Collects everything that the checks need.
//!
//! The doctor probes the cluster twice, so that it sees the present and not the average since each
//! start. In between, it lists the alarms several times. These requests pass through the log, so
//! every member syncs its disk even in an idle cluster. The keys are compared afterwards, so that
//! this work does not show in the latencies.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::ArgMatches;
use futures_util::future::join_all;
use mainstay_client::Endpoint;
use mainstay_client::recover::Survey;
use mainstay_ctl::cluster::alarms;
use mainstay_ctl::switch::status_beside;
use mainstay_proto::admin::{ClientMemory, HeaviestClientsRequest};
use mainstay_proto::etcdserverpb::RangeRequest;
use mainstay_runtime::timeout;
use mainstay_shell::failure::Outcome;
use mainstay_shell::globals::Globals;
use mainstay_shell::pasted::access_flags;
use mainstay_shell::silence::Silence;
use mainstay_shell::{NAME, Shell};
use mainstay_stats::{Scrape, Stats, Verdict, WINDOW};
use mainstay_tls::Validity;
use mainstay_types::NodeId;

use super::backups::Backups;
use super::{Gap, peer_ports, quoted, revocations, variable, volumes};
use crate::consistency::{Comparison, compare};
use crate::probe::{Probe, Prober, Seen};
use crate::supervisor::{Supervisor, variable_of};

/// The time between the two probes.
const OBSERVATION: Duration = Duration::from_secs(2);

/// The pause between the requests that the doctor sends to make the members sync their WALs.
const PROBE_PAUSE: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Facts {
    /// The wall time of this machine.
    pub time: Duration,
    /// The first probe of the cluster. It is the baseline for rates and latencies.
    pub before: Probe,
    /// The latest probe of the cluster.
    pub now: Probe,
    /// The members whose test read (a linearizable one) failed, by id, each with the reason.
    pub failed_reads: BTreeMap<u64, Silence>,
    /// Why the test request that goes through the Raft log failed, if it did.
    pub failed_write: Option<Silence>,
    /// What the peer ports have reported. They are asked only if one voter is left.
    pub peer_ports: Option<Survey>,
    /// The names of the members whose Mainstay has left a restored backup to etcd.
    pub restored_for_etcd: Vec<String>,
    pub comparison: Option<Comparison>,
    pub lost_revocations: revocations::Lost,
    /// The heaviest client of each member that has been short of memory, by the member's id. Only
    /// root learns them.
    pub heaviest_clients: BTreeMap<u64, ClientMemory>,
    /// The validity of each certificate that a member presented in a TLS handshake, or the error.
    pub shown: BTreeMap<Port, Result<Validity, String>>,
    /// The validity of this client's own certificates, each with its flag: `cert` or `cacert`.
    pub own: Vec<(&'static str, Validity)>,
    /// The paths of this client's TLS files, by flag: `cert`, `key` or `cacert`.
    pub own_files: BTreeMap<&'static str, PathBuf>,
    /// The number of volumes that a rewind still protects. `None` if no member was asked.
    pub protected_volumes: Option<Result<usize, Gap>>,
    /// What was found at `--backups`.
    pub backups: Option<Backups>,
    pub backup_age_max: Duration,
    /// The election timeout of members that do not report theirs.
    pub election_timeout: Duration,
    /// This invocation's flags for TLS and authentication, each with a space before it.
    pub access_flags: String,
    /// What starts and stops the members, such as systemd. `None` if it could not be detected.
    pub supervisor: Option<Supervisor>,
}

/// A member's port for clients or for peers.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Port {
    /// The member's name.
    pub member: String,
    /// The flag that configures the port's certificate.
    pub flag: &'static str,
}

impl Facts {
    /// Probes the cluster, sends test requests, and probes it again. Then compares the members'
    /// keys and examines the backups, unless `skipped` names those checks.
    pub(crate) async fn collect(
        shell: &Shell,
        matches: &ArgMatches,
        environment: &BTreeMap<String, String>,
        skipped: &[&str],
    ) -> Outcome<Self> {
        let globals = &shell.globals;
        let mut prober = Prober::new(shell, matches, globals.dial_timeout)?;
        let before = prober.probe().await;

        let names: Vec<String> = before.members.iter().map(Seen::name).collect();
        let client = readable_member(&before).and_then(|seen| prober.client(&seen.endpoint));
        let (failed_reads, failed_write, shown, peer_ports, restored, supervisor) = tokio::join!(
            biased;
            read_everywhere(shell, &prober, &before),
            write_for_a_while(shell, &prober, &before),
            certificates(shell, &before),
            peer_ports::survey(shell, &before),
            restored_for_etcd(shell, &before),
            Supervisor::find(matches, environment.get("MAINSTAY_SUPERVISOR"), client, &names),
        );
        let own = own_certificates(globals);

        let mut now = prober.probe().await;
        if now.members.iter().any(|seen| are_elections_unclear(seen, &before)) {
            shell.runtime.sleep(WINDOW).await;
            now = prober.probe().await;
        }
        let time = shell.runtime.wall();
        let lost_revocations = revocations::ask(shell, &prober, &now).await;
        let heaviest_clients = heaviest_clients(shell, &prober, &now).await;
        let comparison = if skipped.contains(&"consistency") {
            None
        } else {
            Some(compare(&prober, &now, globals.command_timeout).await)
        };

        let duration = |name| matches.get_one::<Duration>(name).copied().unwrap_or_default();
        let mut facts = Self {
            time,
            before,
            now,
            failed_reads,
            failed_write,
            peer_ports,
            restored_for_etcd: restored,
            comparison,
            lost_revocations,
            heaviest_clients,
            shown,
            own,
            own_files: own_files(globals),
            protected_volumes: None,
            backups: None,
            backup_age_max: duration("max-backup-age"),
            election_timeout: duration("election-timeout"),
            access_flags: access_flags(matches),
            supervisor,
        };
        let reader =
            facts.sound_voter().filter(|it| !facts.failed_reads.contains_key(&it.member.id));
        if let Some(client) = reader.and_then(|seen| prober.client(&seen.endpoint))
            && !skipped.contains(&"volumes")
        {
            facts.protected_volumes = Some(volumes::count(shell, client).await);
        }
        if let Some(place) = matches.get_one::<String>("backups")
            && !skipped.contains(&"backup")
        {
            let client = facts.sound_voter().and_then(|seen| prober.client(&seen.endpoint));
            let backups =
                Backups::examine(shell, place, facts.backup_age_max, &facts.now, client).await;
            facts.backups = Some(backups);
        }
        Ok(facts)
    }

    /// Fails if no member returned the member list. The probe may then lack some members, so a
    /// check cannot pass.
    pub(crate) fn listed(&self) -> Result<(), Gap> {
        if self.now.is_listed { Ok(()) } else { Err(Gap::unknown("No member lists the members.")) }
    }

    /// Returns a member's metrics, or a `Gap` that explains why they are unavailable.
    pub(crate) fn scrape(seen: &Seen) -> Result<&Scrape, Gap> {
        match seen.scrape() {
            Some(scrape) if !seen.is_away_for_repair() => Ok(scrape),
            _ if seen.status.is_ok() => {
                Err(Gap::unknown(format!("{} serves no metrics.", seen.name())))
            }
            _ => Err(Self::silent(seen)),
        }
    }

    /// Returns the member's metric `name`. If it is missing, the error says that the member does
    /// not report `meaning`, such as "its file limit".
    pub(crate) fn metric(seen: &Seen, name: &str, meaning: &str) -> Result<f64, Gap> {
        Self::scrape(seen)?.value(name).ok_or_else(|| Self::unreported(seen, meaning))
    }

    /// Returns the `Gap` (the reason why a check is incomplete) for a member that does not respond.
    pub(crate) fn silent(seen: &Seen) -> Gap {
        Gap::unknown(format!("{} does not respond.", seen.name()))
    }

    /// Returns a `Gap` that marks a check as skipped, because the member's server does not report
    /// `fact`. For example, etcd lacks Mainstay's own metrics.
    pub(crate) fn unreported(seen: &Seen, fact: &str) -> Gap {
        Gap::skipped(format!("{} does not report {fact}.", seen.name()))
    }

    /// Returns the value of a member's flag, quoted for a shell. If the member does not report it,
    /// returns a reference to the flag's environment variable, such as `"${ETCD_DATA_DIR:?}"`.
    pub(crate) fn flag(seen: &Seen, name: &str) -> String {
        seen.flag(name).map_or_else(|| variable(&variable_of(name)), quoted)
    }

    /// Returns the path in one of this client's TLS flags, quoted for a shell. If the flag is not
    /// set, returns a shell variable as a placeholder.
    pub(crate) fn own_file(&self, flag: &str) -> String {
        let path = self.own_files.get(flag);
        path.map_or_else(|| variable(&flag.to_uppercase()), |it| quoted(&it.to_string_lossy()))
    }

    /// Tells whether a member is known to have wrong keys: its hash differs from the majority's, or
    /// it has a CORRUPT alarm.
    pub(crate) fn is_wrong(&self, seen: &Seen) -> bool {
        let verdict = self.comparison.as_ref().map(|it| &it.verdict);
        matches!(verdict, Some(Verdict::Wrong(ids)) if ids.contains(&NodeId(seen.member.id)))
            || self.now.has_corrupt_alarm(seen)
    }

    /// Picks the member to send requests to: the most up-to-date one, or, if its keys are known to
    /// be wrong, preferably another working voter.
    pub(crate) fn sound_voter(&self) -> Option<&Seen> {
        let (newest, _) = self.now.newest()?;
        let working = self.now.responding().filter(|(_, it)| it.leader != 0 && !it.is_learner);
        let mut candidates = [newest].into_iter().chain(working.map(|(seen, _)| seen));
        Some(candidates.find(|seen| !self.is_wrong(seen)).unwrap_or(newest))
    }

    /// Tells whether stopping `seen` could cost the quorum because other voters are already
    /// missing.
    pub(crate) fn depends_on(&self, seen: &Seen) -> bool {
        if seen.member.is_learner {
            return false;
        }
        let is_other_voter =
            |other: &&Seen| !other.member.is_learner && other.member.id != seen.member.id;
        let has_leader = |other: &&Seen| other.status.as_ref().is_ok_and(|it| it.leader != 0);
        let others = self.now.members.iter().filter(is_other_voter).count();
        let working = self.now.members.iter().filter(is_other_voter).filter(has_leader).count();
        let voters = others + 1;
        working < others && working <= voters / 2
    }

    /// Returns a member's statistics, such as rates and latencies, for the time between the two
    /// probes.
    pub(crate) fn stats(&self, seen: &Seen) -> Stats {
        seen.stats([&self.before])
    }

    /// Returns a member's election timeout in seconds.
    pub(crate) fn election_seconds(&self, seen: &Seen) -> f64 {
        seen.metric("mainstay_election_timeout_seconds")
            .unwrap_or(self.election_timeout.as_secs_f64())
    }

    /// Returns a `mainstayctl` command line that the user can paste to run `command` against
    /// `endpoint`.
    pub(crate) fn command_at(&self, endpoint: &str, command: &str) -> String {
        format!("{NAME} --endpoints={}{} {command}", quoted(endpoint), self.access_flags)
    }

    /// Like `command_at`, but picks the endpoint itself, preferring a healthy voter.
    pub(crate) fn command(&self, command: &str) -> String {
        let seen = self.sound_voter().or(self.now.members.first());
        self.command_at(seen.map_or("", |seen| &seen.endpoint), command)
    }

    /// Returns the usual name of the members' service, which is also the name of their program.
    pub(crate) fn service(&self) -> &'static str {
        let mut scrapes = self.now.members.iter().filter_map(Seen::scrape);
        if scrapes.any(|scrape| !scrape.is_mainstay()) { "etcd" } else { "mainstay" }
    }
}

/// Returns a responding member without a CORRUPT alarm, which would make it reject reads. Prefers
/// the most up-to-date one.
fn readable_member(probe: &Probe) -> Option<&Seen> {
    let candidates = probe.newest().into_iter().chain(probe.responding());
    candidates.map(|(seen, _)| seen).find(|seen| !probe.has_corrupt_alarm(seen))
}

/// Returns `true` if at least one leader change is known to be recent, and only a longer
/// observation can tell whether they are frequent. etcd counts the changes, but does not report
/// when they happened.
fn are_elections_unclear(seen: &Seen, before: &Probe) -> bool {
    let Some(elections) = seen.stats([before]).elections else { return false };
    elections.least > 0.0 && !elections.are_rare() && elections.problem("").is_none()
}

fn own_certificates(globals: &Globals) -> Vec<(&'static str, Validity)> {
    let by_flag = [
        ("cert", globals.cert.as_deref().and_then(Validity::of_chain_file)),
        ("cacert", globals.cacert.as_deref().and_then(Validity::of_ca_file)),
    ];
    by_flag.into_iter().filter_map(|(flag, validity)| Some((flag, validity?))).collect()
}

fn own_files(globals: &Globals) -> BTreeMap<&'static str, PathBuf> {
    let by_flag = [("cert", &globals.cert), ("key", &globals.key), ("cacert", &globals.cacert)];
    by_flag.into_iter().filter_map(|(flag, path)| Some((flag, path.clone()?))).collect()
}

/// Asks the parents of the members that run etcd whether that has begun with a restore.
async fn restored_for_etcd(shell: &Shell, probe: &Probe) -> Vec<String> {
    let may_be_etcd = |seen: &&Seen| seen.scrape().is_none_or(|it| !it.is_mainstay());
    let asked = probe.responding().map(|(seen, _)| seen).filter(may_be_etcd).map(async |seen| {
        let status = status_beside(shell, &seen.endpoint, seen.member.id).await?;
        status.ballot.was_restored.then(|| seen.name())
    });
    join_all(asked).await.into_iter().flatten().collect()
}

async fn heaviest_clients(
    shell: &Shell,
    prober: &Prober<'_>,
    probe: &Probe,
) -> BTreeMap<u64, ClientMemory> {
    let is_short = |seen: &&Seen| seen.metric("mainstay_memory_rejected_recently") == Some(1.0);
    let asked = probe.responding().map(|(seen, _)| seen).filter(is_short).map(async |seen| {
        let client = prober.client(&seen.endpoint)?;
        let response = client.heaviest_clients(HeaviestClientsRequest {}, shell.limit()).await;
        Some((seen.member.id, response.ok()?.clients.into_iter().next()?))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Sends a linearizable read to each voter that has a leader. Returns the failures by member id.
async fn read_everywhere(
    shell: &Shell,
    prober: &Prober<'_>,
    probe: &Probe,
) -> BTreeMap<u64, Silence> {
    let voters = probe.responding().filter(|(_, status)| !status.is_learner && status.leader != 0);
    let reads = voters.map(|(seen, _)| async move {
        let request = RangeRequest { key: "health".into(), ..RangeRequest::default() };
        let client = prober.client(&seen.endpoint)?;
        let error = client.range(request, shell.limit()).await.err()?;
        Some((seen.member.id, Silence::from(error)))
    });
    join_all(reads).await.into_iter().flatten().collect()
}

/// Makes the members sync their WALs for `OBSERVATION` by repeatedly listing the alarms, a request
/// that goes through the Raft log. Returns the first failure, if any.
async fn write_for_a_while(shell: &Shell, prober: &Prober<'_>, probe: &Probe) -> Option<Silence> {
    let runtime = &shell.runtime;
    let (seen, status) = probe.newest()?;
    let client = prober.client(&seen.endpoint)?;
    let end = runtime.now() + OBSERVATION;
    let can_write = status.leader != 0 && !status.is_learner;
    while runtime.now() < end {
        if can_write && let Err(error) = alarms(client, shell.limit()).await {
            return Some(Silence::from(error));
        }
        runtime.sleep(PROBE_PAUSE).await;
    }
    None
}

/// Fetches the client and peer certificates, by TLS handshake, of the members that do not report
/// them in their metrics.
async fn certificates(shell: &Shell, probe: &Probe) -> BTreeMap<Port, Result<Validity, String>> {
    let mut ports = Vec::new();
    for seen in &probe.members {
        if seen.metric("mainstay_certificate_not_after_seconds").is_some() {
            continue;
        }
        ports.push((Port { member: seen.name(), flag: "cert-file" }, &seen.endpoint));
        if let Some(url) = seen.member.peer_urls.first() {
            ports.push((Port { member: seen.name(), flag: "peer-cert-file" }, url));
        }
    }
    let handshakes = ports
        .into_iter()
        .map(|(port, url)| async move { Some((port, certificate_at(shell, url).await?)) });
    join_all(handshakes).await.into_iter().flatten().collect()
}

/// Fetches the certificate of the server at `url`. Returns `None` unless that is a valid TLS URL.
async fn certificate_at(shell: &Shell, url: &str) -> Option<Result<Validity, String>> {
    let globals = &shell.globals;
    let tls_by_default = globals.cacert.is_some()
        || globals.cert.is_some()
        || globals.insecure_skip_tls_verify
        || !globals.insecure_transport;
    let Endpoint { address, tls } = url.parse().ok()?;
    if !tls.unwrap_or(tls_by_default) {
        return None;
    }

    let handshake = Validity::of_server(&shell.runtime, &address);
    let shown = timeout(&shell.runtime, globals.dial_timeout, handshake).await;
    let shown = shown.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    Some(shown.map_err(|error| format!("{address}: {error}")))
}
