//! The checks of the cluster as a whole: who responds, who reaches whom, who leads, who votes, and
//! which versions run.

use std::collections::BTreeMap;

use mainstay_identity::{CASES, Step, Wait};
use mainstay_shell::NAME;
use mainstay_shell::silence::Silence;
use mainstay_stats::{Scrape, Stats, units};

use super::Severity::{Error, Note, Warning};
use super::{Check, Facts, Finding, Gap, arbiters, peer_ports, quoted, runbook, variable};
use crate::probe::{Probe, Seen};
use crate::supervisor::{Action, Supervisor, as_peer_in_pod, doctor_without_service};

/// A member counts as lagging if it is more than this many entries behind. Its current applied
/// index is compared with that of the most up-to-date member at the first probe.
const LAG_ENTRIES: u64 = 1000;

/// A link is judged only once this many round trips were measured.
const ROUND_TRIPS_MIN: f64 = 100.0;

/// The longest election timeout that a member accepts, in milliseconds.
const ELECTION_MILLIS_MAX: f64 = 50_000.0;

const QUARANTINE_TIME: &str = "mainstay_quarantine_timestamp_seconds";

/// The condition under which a cluster without a leader needs `recover`.
const MAJORITY_IS_LOST: &str = "If a majority is lost for good";

/// Checks that the cluster commits requests, and that each member responds, serves linearizable
/// reads and keeps up.
pub(super) fn health(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    repairs(facts, check);
    let probe = &facts.now;
    if probe.members.iter().any(|seen| seen.metric("mainstay_fenced") == Some(1.0)) {
        check
            .add(Error, runbook::FENCED, "The cluster is fenced for its return to etcd.".to_owned())
            .why("It serves no keys and no leases until etcd takes its place.")
            .step("See what the members wait for", facts.command("switch --back"));
        return Ok(());
    }

    if probe.newest().is_some() && !probe.has_leader() {
        no_leader(facts, check);
    } else if let Some(failed) = &facts.failed_write {
        failed_write(facts, check, failed);
    }
    peer_ports::report(facts, check);
    check.each_member(facts, |check, seen| member_health(facts, check, seen))
}

/// Adds the finding that a cluster with a leader did not commit the test request.
fn failed_write(facts: &Facts, check: &mut Check, failed: &Silence) {
    let newest = match facts.now.newest() {
        Some((seen, _)) if !failed.is_denied => seen,
        _ => return check.miss(denied("list the alarms", failed)),
    };
    let leader = facts.now.leader().unwrap_or(newest);
    let problem =
        format!("The cluster has a leader, but did not commit a request: {}.", failed.reason);
    check
        .add(Error, runbook::SLOW_DISK, problem)
        .why("Writes fail. The disks of a quorum may hang, or the leader has just changed.")
        .act(facts, leader, "Read the leader's log", Action::ReadLog);
}

fn denied(action: &str, silence: &Silence) -> Gap {
    Gap::unknown(format!("This user may not {action}: {}.", silence.reason))
}

/// Checks that a member responds, serves metrics and linearizable reads, and keeps up.
fn member_health(facts: &Facts, check: &mut Check, seen: &Seen) -> Result<(), Gap> {
    let status = match &seen.status {
        Ok(status) => status,
        Err(_) if seen.is_away_for_repair() => return Ok(()),
        Err(silence) => {
            silent(facts, check, seen, silence);
            return Ok(());
        }
    };
    let name = seen.name();
    if seen.metrics.is_none() {
        let again = format!("doctor --metrics-endpoints={}", variable("METRICS_URLS"));
        check
            .add(
                Warning,
                runbook::ACCESS,
                format!("{name} serves no metrics at {}.", seen.endpoint),
            )
            .why("Most checks need them.")
            .step("Name the members' --listen-metrics-urls", facts.command(&again));
    }

    if let Some(notice) = facts.stats(seen).blocking_audit(&name) {
        check
            .add(Error, runbook::AUDIT, format!("{}.", notice.text))
            .why("With --audit-strict, no request runs without its line.")
            .act(facts, seen, "Its log has the error, unless the output hangs", Action::ReadLog);
    }

    if !facts.now.has_leader() {
        return Ok(());
    }
    if status.leader == 0 {
        cut_off(facts, check, seen);
        return Ok(());
    }

    let applied_before = facts.before.newest().map_or(0, |(_, status)| status.raft_applied_index);
    let lag = applied_before.saturating_sub(status.raft_applied_index);
    let (severity, state) = match facts.failed_reads.get(&seen.member.id) {
        Some(failed) if failed.is_denied => return Err(denied("read the key health", failed)),
        Some(failed) => (Error, format!("fails a consistent read: {}", failed.reason)),
        None if lag > LAG_ENTRIES => (Warning, format!("is {lag} entries behind")),
        None => return Ok(()),
    };
    check
        .add(severity, runbook::LAGGING, format!("{name} {state}."))
        .why("Its clients wait or get errors, and the cluster cannot rely on it.")
        .act(facts, seen, "Its log names the reason", Action::ReadLog);
    Ok(())
}

/// Reports the automatic repairs that are running, are blocked, or have ended recently. Also
/// reports the members that still have old files.
fn repairs(facts: &Facts, check: &mut Check) {
    let members = &facts.now.members;
    let lacks_store =
        |seen: &Seen| seen.repair().is_some_and(|it| it.kind == "rebuild" && it.obstacle.is_some());
    if let Some(first) = members.first()
        && members.iter().all(|seen| seen.member.is_learner || lacks_store(seen))
    {
        let which = if facts.now.is_listed { "voter" } else { "member in --endpoints" };
        check
            .add(Error, runbook::ALL_DAMAGED, format!("No {which} has an undamaged store."))
            .why("If the cluster has no other member, restore a backup as the runbook says.")
            .act(facts, first, "The log names the damage", Action::SearchLog("repair"));
    }
    let stats = Vec::from_iter(members.iter().map(|seen| facts.stats(seen)));
    if let Some(text) = Stats::recovered(&stats) {
        check
            .add(Note, runbook::LOST_QUORUM, format!("{text}."))
            .why("Check the latest writes, take a backup, and point the archiver to a new URL.");
    }
    for seen in members {
        old_files(facts, check, seen);
        member_repair(facts, check, seen);
    }
}

/// Reports the files that a member keeps from etcd, or from before a repair.
fn old_files(facts: &Facts, check: &mut Check, seen: &Seen) {
    let name = seen.name();
    let files = seen.scrape().and_then(|it| it.label("mainstay_etcd_files_info", None, "paths"));
    if let Some(paths) = files.map(mainstay_types::text::printable) {
        check
            .add(Note, runbook::ETCD_FILES, format!("{name} keeps etcd's old files: {paths}."))
            .why("They hold old values until you delete them, or the member has run for a week.");
    }
    if let Some(notice) = facts.stats(seen).kept(&name) {
        check
            .add(Warning, runbook::KEPT, format!("{}.", notice.text))
            .why("They take disk space until you have checked and deleted them.")
            .act(facts, seen, "Its log names the folders", Action::SearchLog("quarantine"));
    }
    if let Some(scrape) = seen.scrape() {
        for path in scrape.by_label(QUARANTINE_TIME, "path").into_keys() {
            quarantined_folder(facts, check, &name, scrape, path);
        }
    }
}

/// Lists one folder of the member `name` with its age and revision.
fn quarantined_folder(facts: &Facts, check: &mut Check, name: &str, scrape: &Scrape, path: &str) {
    let paths = [path];
    let filter = Some(("path", &paths[..]));
    let known = |metric| scrape.sum(metric, filter).filter(|value| *value > 0.0);
    let age = match known(QUARANTINE_TIME) {
        Some(time) => units::time((facts.time.as_secs_f64() - time).max(1.0).round()),
        None => "unknown".to_owned(),
    };
    let revision = known("mainstay_quarantine_revision");
    let revision = revision.map_or("unknown".to_owned(), |it| it.to_string());
    let why = if scrape.label(QUARANTINE_TIME, filter, "proved") == Some("true") {
        "The cluster has its history, so it is deleted after a week, or when its room is needed."
    } else {
        "It stays until you delete it. `mainstayutl snapshot export` reads it."
    };
    let path = mainstay_types::text::printable(path);
    let problem = format!("{name} has a quarantine (age {age}, revision {revision}): {path}.");
    check.add(Note, runbook::KEPT, problem).why(why);
}

/// Reports a member's repair if it is blocked, is running, or has ended recently.
fn member_repair(facts: &Facts, check: &mut Check, seen: &Seen) {
    let name = seen.name();
    let ongoing = seen.repair().map(|it| it.notice(&name));
    let ended = facts.stats(seen).repaired(&name);
    let finding = match (ongoing, ended) {
        (Some(notice), _) if notice.is_error => check
            .add(Error, runbook::REPAIR_WAITS, format!("{}.", notice.text))
            .why("The member keeps its data, and goes on by itself when the obstacle is gone."),
        (Some(notice), _) => check
            .add(Warning, runbook::REPAIR, format!("{}.", notice.text))
            .why("It needs no command. Keep the other members running until it serves again."),
        (None, Some(text)) => check
            .add(Note, runbook::REPAIR, format!("{text}."))
            .why("Its disk or its memory may be failing, or its volume may not be mounted."),
        (None, None) => return,
    };
    finding.act(facts, seen, "Its log names the cause", Action::SearchLog("repair"));
    if let Some(obstacle) = seen.repair().and_then(|it| it.obstacle)
        && ends_with_recover(&obstacle)
    {
        let condition = if obstacle.starts_with(Wait::Recovery.reason()) {
            "If the command was interrupted, replace --dry-run with --cancel to undo it. Otherwise"
        } else {
            "If the obstacle is permanent"
        };
        preview_recovery(facts, finding, seen, condition, &peer_urls(facts));
    }
}

/// Returns `true` if `mainstayctl recover` can end the wait for this obstacle.
fn ends_with_recover(obstacle: &str) -> bool {
    CASES.iter().any(|case| match case.step {
        Step::Wait(wait) => wait.ends_with_recover() && obstacle.starts_with(wait.reason()),
        _ => false,
    })
}

/// Returns the peer URLs of all listed members.
fn peer_urls(facts: &Facts) -> Vec<String> {
    facts.now.members.iter().flat_map(|it| it.member.peer_urls.clone()).collect()
}

/// Adds a step with `recover --dry-run`, unless the cluster runs etcd. It is for the machine of
/// `seen`, which has a peer certificate. Without `urls`, the user has to name them.
fn preview_recovery(
    facts: &Facts,
    finding: &mut Finding,
    seen: &Seen,
    condition: &str,
    urls: &[String],
) {
    if facts.service() != "mainstay" {
        return;
    }
    let listed = if urls.is_empty() { variable("PEER_URLS") } else { quoted(&urls.join(",")) };
    let mut command = format!("{NAME} recover --dry-run --peer-urls={listed}");
    let instruction = format!("{condition}, preview a recovery. Without --dry-run, it is made");
    if facts.supervisor == Some(Supervisor::Helm) {
        finding.step_at(seen, instruction, as_peer_in_pod(&command));
        return;
    }
    // A member that waits reports no flags, so `Facts::flag` gives variables for its files.
    let needs_variables = seen.is_away_for_repair()
        && urls.iter().chain([&seen.endpoint]).any(|url| url.starts_with("https:"));
    for flag in ["peer-trusted-ca-file", "peer-cert-file", "peer-key-file"] {
        if needs_variables || seen.flag(flag).is_some() {
            command += &format!(" --{flag}={}", Facts::flag(seen, flag));
        }
    }
    finding.step_at(seen, instruction, command);
}

/// Adds the finding for a member that has no leader although other members have one.
fn cut_off(facts: &Facts, check: &mut Check, seen: &Seen) {
    check
        .add(
            Error,
            runbook::NETWORK,
            format!("{} has no leader, but the others have one.", seen.name()),
        )
        .why("The cluster works without it, and its clients wait or get errors.")
        .act(
            facts,
            seen,
            "Its log names the members that it cannot reach, and why",
            Action::ReadLog,
        );
}

/// Adds the finding that no responding member has a leader. Its wording depends on whether a quorum
/// responds.
fn no_leader(facts: &Facts, check: &mut Check) {
    let voters = || facts.now.members.iter().filter(|seen| !seen.member.is_learner);
    let up = voters().filter(|it| it.status.is_ok()).count();
    let all = voters().count();
    let needed = all / 2 + 1;
    let has_quorum = up >= needed;
    let problem = if has_quorum {
        "The cluster has no leader"
    } else {
        "The members that respond have no leader"
    };
    let why = if has_quorum {
        "All writes and consistent reads fail. Fix the network or the disks."
    } else {
        "Their writes and consistent reads fail. The others are down, or they work behind a broken \
         network."
    };
    let problem = format!("{problem}. {up} of {all} voters respond, and a quorum is {needed}.");
    let finding = check.add(Error, runbook::LOST_QUORUM, problem).why(why);
    for (seen, _) in facts.now.responding() {
        finding.act(facts, seen, "The log names the reason", Action::ReadLog);
    }
    if let Some((seen, _)) = facts.now.responding().next() {
        preview_recovery(facts, finding, seen, MAJORITY_IS_LOST, &peer_urls(facts));
    }
}

/// Adds the finding for a member that did not report its status, with advice for the likely cause.
fn silent(facts: &Facts, check: &mut Check, seen: &Seen, silence: &Silence) {
    let probe = &facts.now;
    if probe.foreign_endpoints.contains(&seen.endpoint) {
        // Only mark this check as incomplete. The `membership` check reports the other cluster.
        let reason = format!("Another cluster responds at the URL of {}.", seen.name());
        check.miss(Gap::unknown(reason));
    } else if seen.runs_without_leader() && probe.has_leader() {
        cut_off(facts, check, seen);
    } else if seen.runs_without_leader() {
        stuck(facts, check, seen);
    } else if silence.is_denied {
        rejects_user(facts, check, seen, &silence.reason);
    } else if probe.is_listed {
        silent_member(facts, check, seen, &silence.reason);
    } else {
        silent_endpoint(facts, check, seen, &silence.reason);
    }
}

/// Adds the finding for a member that serves only metrics, in a cluster without a known leader.
fn stuck(facts: &Facts, check: &mut Check, seen: &Seen) {
    let advice = "The log names the missing members. Start those that are down, with their data";
    let finding = check
        .add(Error, runbook::LOST_QUORUM, format!("{} runs, but has no leader.", seen.name()))
        .why(
            "Nobody can authenticate there. The other members are down, or they work behind a \
             broken network.",
        )
        .act(facts, seen, advice, Action::ReadLog);
    preview_recovery(facts, finding, seen, MAJORITY_IS_LOST, &peer_urls(facts));
}

fn rejects_user(facts: &Facts, check: &mut Check, seen: &Seen, reason: &str) {
    let has_user = facts.access_flags.contains("--user=");
    let again = if has_user { "doctor" } else { "doctor --user=root" };
    let problem = format!("{} does not accept this user: {reason}.", seen.name());
    check
        .add(Error, runbook::ACCESS, problem)
        .why("The member runs, but it was not examined.")
        .step("Authenticate as an administrator", facts.command_at(&seen.endpoint, again));
}

/// Adds the finding for an endpoint that does not respond, while the member list is unknown.
fn silent_endpoint(facts: &Facts, check: &mut Check, seen: &Seen, reason: &str) {
    let problem = format!("{} does not respond: {reason}.", seen.endpoint);
    let finding = check.add(Error, runbook::ACCESS, problem).why(
        "The member is down or waits for a quorum, or this client has the wrong URL or \
         certificates.",
    );
    let advice = "Check --endpoints, --cacert, --cert and --key. Then look at the member";
    finding.act(facts, seen, advice, Action::ShowStatus);
    if facts.supervisor != Some(Supervisor::Helm) {
        finding.act(facts, seen, "If it is down, start it", Action::Start);
    } else if let Some(command) = doctor_without_service(&seen.endpoint) {
        let advice = "If no pod is ready, the Service leads nowhere. Ask a pod that has its data";
        finding.step(advice, command);
    } else {
        finding.act(facts, seen, "If it runs, its log says what it waits for", Action::ReadLog);
        preview_recovery(facts, finding, seen, MAJORITY_IS_LOST, &[]);
    }
}

/// Adds the finding for a listed member that does not respond.
fn silent_member(facts: &Facts, check: &mut Check, seen: &Seen, reason: &str) {
    let probe = &facts.now;
    let problem = format!("{} does not respond at {}: {reason}.", seen.name(), seen.endpoint);
    let reached: Vec<bool> =
        probe.responding().filter_map(|(from, _)| reaches(probe, from, seen)).collect();
    // Rely on this only if the responding members have a leader, because otherwise they may be the
    // ones that are cut off.
    let may_be_connected = reached.is_empty() || reached.contains(&true);

    if !probe.has_leader() {
        check
            .add(Error, runbook::LOST_QUORUM, problem)
            .why("When a majority runs with its data, the cluster continues and has lost nothing.")
            .act(facts, seen, "If it is down, start it", Action::Start);
    } else if may_be_connected {
        check
            .add(Error, runbook::LAGGING, problem)
            .why(
                "Other members may still be connected to it. It hangs, or only clients cannot \
                 reach it.",
            )
            .act(
                facts,
                seen,
                "Check its firewall, certificate and --advertise-client-urls, and read its log",
                Action::ReadLog,
            )
            .act(facts, seen, "If it hangs, restart it", Action::Restart);
    } else if seen.member.is_learner {
        // `recover` lists the voters that were down as learners.
        let voters = probe.members.iter().filter(|it| !it.member.is_learner).count();
        let why = if voters == 1 {
            "Only one voter is left, so the cluster survives no further failure, and new writes \
             may have no second copy."
        } else {
            "It has no vote, so only its own clients are affected."
        };
        check.add(Warning, runbook::LOST_MEMBER, problem).why(why).act(
            facts,
            seen,
            "Find out why, and start it",
            Action::Revive,
        );
    } else {
        let finding = check.add(Error, runbook::LOST_MEMBER, problem).act(
            facts,
            seen,
            "Find out why, and start it",
            Action::Revive,
        );
        advise_replacement(facts, finding, seen);
    }
}

/// Explains when a voter that is down has to be replaced, and how.
fn advise_replacement(facts: &Facts, finding: &mut Finding, seen: &Seen) {
    let lost = if facts.service() == "mainstay" {
        finding.why(
            "The cluster stops when half of its voters are missing. A member with lost or damaged \
             data repairs itself when it starts.",
        );
        "its machine"
    } else {
        finding.why("The cluster stops when half of its voters are missing.");
        "its machine or its data"
    };
    finding.step(
        format!("If {lost} is lost, replace it. This prints how to start the new member"),
        facts.command(&format!("member replace {}", seen.id())),
    );
}

/// Tells whether `from` can open connections to `to`. Returns `None` if `from` has no metrics.
fn reaches(probe: &Probe, from: &Seen, to: &Seen) -> Option<bool> {
    let scrape = probe.member(from.member.id)?.scrape()?;
    let about = |name| scrape.sum(name, Some(("Remote", &[&to.id()])));
    Some(about("mainstay_peer_dialled").or_else(|| about("etcd_network_active_peers")) > Some(0.0))
}

/// Reports the peer links that were down in both probes, and the slowest link if its round trip
/// exceeds a fifth of the election timeout.
pub(super) fn network(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    let mut slowest: Option<SlowLink> = None;
    let listed = check.each_member(facts, |check, from| {
        let scrape = Facts::scrape(from)?;
        for (to, _) in facts.now.responding().filter(|(to, _)| to.member.id != from.member.id) {
            let Some(url) = to.member.peer_urls.first() else { continue };
            let is_down = |probe| reaches(probe, from, to) == Some(false);
            if is_down(&facts.before) && is_down(&facts.now) {
                let problem = format!("{} cannot reach {} at {url}.", from.name(), to.name());
                let finding = check
                    .add(Error, runbook::NETWORK, problem)
                    .why("Members need both directions for snapshots and for calls to the leader.");
                unreachable(facts, finding, from, to);
            }

            let round_trips = scrape
                .latency("etcd_network_peer_round_trip_time_seconds", Some(("To", &[&to.id()])));
            let threshold = match &slowest {
                Some(link) => link.seconds,
                None => facts.election_seconds(from) / 5.0,
            };
            if let Some(round_trips) = round_trips
                && round_trips.count >= ROUND_TRIPS_MIN
                && round_trips.mean > threshold
            {
                slowest = Some(SlowLink { from, to, seconds: round_trips.mean });
            }
        }
        Ok(())
    });

    if let Some(SlowLink { from, to, seconds }) = slowest {
        let time = units::time(seconds);
        let problem = format!("A round trip from {} to {} takes {time}.", from.name(), to.name());
        let finding = check
            .add(Warning, runbook::ELECTIONS, problem)
            .why("An election timeout of only a few round trips causes needless elections.");
        set_timeouts(facts, finding, "Lengthen the timeouts", 10.0 * seconds);
    }
    listed
}

struct SlowLink<'a> {
    from: &'a Seen,
    to: &'a Seen,
    /// The mean round trip.
    seconds: f64,
}

/// Adds the advice for a member `from` that cannot connect to its peer `to`.
fn unreachable(facts: &Facts, finding: &mut Finding, from: &Seen, to: &Seen) {
    let update =
        |urls: &str| facts.command(&format!("member update {} --peer-urls={urls}", to.id()));
    let listed = &to.member.peer_urls;
    let advertised = to.flag("initial-advertise-peer-urls");
    if let Some(url) = advertised.filter(|url| !listed.iter().any(|it| it == url)) {
        finding.step(
            format!("Tell the members the URL that {} advertises", to.name()),
            update(&quoted(url)),
        );
        return;
    }
    let curl = format!("curl -v -m 5 {}", quoted(&format!("{}/version", listed[0])));
    finding
        .step_at(from, "Find out whether a firewall, DNS or a certificate is in the way", curl)
        .step("If the URL is wrong, correct it", update(&variable("PEER_URL")));
}

/// Adds advice to set each member's election timeout to `seconds` (clamped to between 1 and 50),
/// and its heartbeat interval to a tenth of that.
fn set_timeouts(facts: &Facts, finding: &mut Finding, instruction: &str, seconds: f64) {
    let heartbeat = (seconds * 100.0).ceil().clamp(100.0, ELECTION_MILLIS_MAX / 10.0);
    let flags = [("heartbeat-interval", heartbeat), ("election-timeout", heartbeat * 10.0)];
    for (seen, _) in facts.now.responding() {
        finding.act(
            facts,
            seen,
            format!("{instruction}, one member after the other"),
            Action::Set(&flags),
        );
    }
}

/// Warns if the leader changes too often. Only the member that has seen the most changes is
/// reported.
pub(super) fn elections(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    struct Worst<'a> {
        seen: &'a Seen,
        changes: f64,
        problem: String,
    }
    let mut worst: Option<Worst> = None;
    let listed = check.each_member(facts, |_, seen| {
        Facts::scrape(seen)?;
        let elections = facts
            .stats(seen)
            .elections
            .ok_or_else(|| Facts::unreported(seen, "changes of the leader"))?;
        match elections.problem(&seen.name()) {
            Some(problem) if worst.as_ref().is_none_or(|worst| worst.changes < elections.least) => {
                worst = Some(Worst { seen, changes: elections.least, problem });
            }
            // There may have been too many recent changes, but the member reports only a total.
            None if !elections.are_rare() => {
                return Err(Facts::unreported(
                    seen,
                    &format!("when its {} changes of the leader happened", elections.most),
                ));
            }
            _ => {}
        }
        Ok(())
    });
    if let Some(Worst { seen, problem, .. }) = worst {
        let finding = check
            .add(Warning, runbook::ELECTIONS, format!("{problem}."))
            .why(
                "Writes wait during each election. The usual cause is a slow disk, a slow network \
                 or a lack of CPU time.",
            )
            .act(facts, seen, "The log shows what came before each election", Action::ReadLog);
        set_timeouts(
            facts,
            finding,
            "If the delays cannot be avoided, lengthen the timeouts",
            2.0 * facts.election_seconds(seen),
        );
    }
    listed
}

/// Checks for split clusters, unfinished membership changes, and an even number of voters.
pub(super) fn membership(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    split_clusters(facts, check);
    two_histories(facts, check);
    facts.listed()?;
    placement(facts, check);
    arbiters::sizes(facts, check);
    for seen in &facts.now.members {
        unfinished_change(facts, check, seen);
    }
    even_voters(facts, check);
    Ok(())
}

fn split_clusters(facts: &Facts, check: &mut Check) {
    let probe = &facts.now;
    let mut report = |problem: String, url: &str| {
        let finding = check
            .add(Error, runbook::SPLIT, problem)
            .why("Separate clusters accept different writes, and their clients see different keys.")
            .step("See which members it has", facts.command_at(url, "member list -w table"))
            .step("Save its data", facts.command_at(url, "snapshot save split-$(date +%s%N).db"));
        if let Some((seen, _)) = probe.responding().next() {
            // No member lists the peer URLs of the other clusters.
            preview_recovery(facts, finding, seen, "If they should be one cluster", &[]);
        }
    };
    for url in &probe.foreign_endpoints {
        report(format!("{url} belongs to another cluster than the first endpoint."), url);
    }
    for seen in &probe.members {
        if let Some(notice) = facts.stats(seen).split(&seen.name()) {
            report(format!("{}. They may be separate clusters.", notice.text), &seen.endpoint);
        }
    }
}

fn two_histories(facts: &Facts, check: &mut Check) {
    for seen in &facts.now.members {
        if let Some(notice) = facts.stats(seen).conflict(&seen.name()) {
            let finding = check
                .add(Error, runbook::TWO_HISTORIES, format!("{}.", notice.text))
                .why(
                    "Each side may have acknowledged writes that the other one lacks. If the other \
                     side is a copy from a drill, or a leftover, just stop it.",
                )
                .act(facts, seen, "Its log names the other side", Action::SearchLog("histories"));
            let condition = "If no wrong flag or missing volume is the cause";
            preview_recovery(facts, finding, seen, condition, &peer_urls(facts));
        }
    }
}

/// Warns of a member that has never started, was not promoted, or was promoted by mistake.
fn unfinished_change(facts: &Facts, check: &mut Check, seen: &Seen) {
    let name = seen.name();
    let id = seen.id();
    let remove = facts.command(&format!("member remove {id}"));
    if seen.endpoint.is_empty() {
        let urls = seen.member.peer_urls.join(",");
        let problem = format!("Member {id} at {urls} was added and has never started.");
        check
            .add(Warning, runbook::MEMBERSHIP, problem)
            .why(
                "It takes the place of a member. If it is a voter, it counts like one that has \
                 failed.",
            )
            .step("If nobody is going to start it, remove it", remove);
    } else if seen.member.is_learner && seen.status.is_ok() && !seen.is_read_replica() {
        check
            .add(Warning, runbook::MEMBERSHIP, format!("{name} is still a learner."))
            .why(
                "A learner does not vote, so it does not help the cluster to survive a failure. \
                 With --read-replica, a learner of Mainstay serves clients.",
            )
            .step("Promote it", facts.command(&format!("member promote {id}")));
    } else if !seen.member.is_learner && seen.flag("read-replica").is_some() {
        check
            .add(Warning, runbook::MEMBERSHIP, format!("{name} is a voter with --read-replica."))
            .why("The flag affects only learners. If the member should vote, drop the flag.")
            .step("Otherwise, remove it, and add it with --learner", remove);
    }
}

/// Warns of an even number of voters, unless the membership may be about to change.
fn even_voters(facts: &Facts, check: &mut Check) {
    let members = Vec::from_iter(facts.now.members.iter().filter(|it| !it.is_read_replica()));
    let is_settled = members.iter().all(|it| !it.member.is_learner && it.status.is_ok());
    if !is_settled || members.len() % 2 != 0 {
        return;
    }
    let problem = format!("The cluster has {} voters, an even number.", members.len());
    let add =
        format!("member add {} --learner --peer-urls={}", variable("NAME"), variable("PEER_URL"));
    check
        .add(Warning, runbook::MEMBERSHIP, problem)
        .why("It survives no more failures than a cluster with one voter less.")
        .step("Add a member. This prints how to start it", facts.command(&add));
}

/// Warns if the loss of one `--failure-domain` with several voters would end the quorum.
fn placement(facts: &Facts, check: &mut Check) {
    let voters = Vec::from_iter(facts.now.members.iter().filter(|it| !it.member.is_learner));
    let mut domains = Vec::from_iter(voters.iter().filter_map(|it| it.flag("failure-domain")));
    domains.sort_unstable();
    for equal in domains.chunk_by(|a, b| a == b) {
        let count = equal.len();
        let tolerated_failures = (voters.len() - 1) / 2;
        if count > 1 && count > tolerated_failures {
            let domain = mainstay_types::text::printable(equal[0]);
            let problem = format!("{count} of {} voters run on {domain}.", voters.len());
            check
                .add(Warning, runbook::PLACEMENT, problem)
                .why("If it fails, the cluster has no quorum.");
        }
    }
}

/// Checks for mixed versions, for an upgrade that is not finalized, and for etcd versions that are
/// known to lose data.
pub(super) fn versions(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    let mut by_version = BTreeMap::<String, Vec<&Seen>>::new();
    let listed = check.each_member(facts, |_, seen| {
        Facts::scrape(seen)?;
        let version = seen.version().ok_or_else(|| Facts::silent(seen))?;
        by_version.entry(version).or_default().push(seen);
        Ok(())
    });

    if by_version.len() > 1 {
        mixed_versions(facts, check, &by_version);
    } else if by_version.values().flatten().any(|seen| supports_newer_format(seen)) {
        check
            .add(Note, runbook::UPGRADE, "An upgrade is not finalized.")
            .why(
                "The cluster keeps the formats of the older release, so that its members can go \
                 back.",
            )
            .step(
                "When you no longer need a rollback, switch to the new formats",
                facts.command("upgrade finalize"),
            );
    }

    if !facts.restored_for_etcd.is_empty() {
        let names = facts.restored_for_etcd.join(", ");
        check
            .add(Warning, runbook::RESTORED, format!("A restore has left etcd serving at {names}."))
            .why("Mainstay is installed there, but takes etcd's directory over only on your order.")
            .step("If you want Mainstay to serve", facts.command("switch"));
    }

    for version in ["etcd 3.5.0", "etcd 3.5.1", "etcd 3.5.2"] {
        if let Some(members) = by_version.get(version) {
            let finding = check
                .add(Warning, runbook::VERSIONS, format!("{version} runs at {}.", names(members)))
                .why("This version can lose committed writes in a crash (etcd issue 13766).");
            advise_upgrade(facts, finding, members);
        }
    }
    listed
}

fn mixed_versions(facts: &Facts, check: &mut Check, by_version: &BTreeMap<String, Vec<&Seen>>) {
    let places: Vec<String> = by_version
        .iter()
        .map(|(version, members)| format!("{version} at {}", names(members)))
        .collect();
    let problem = format!("The members run different versions: {}.", places.join("; "));
    let finding = check.add(Warning, runbook::VERSIONS, problem);

    let runs = |server: &str| by_version.keys().any(|version| version.starts_with(server));
    if runs("etcd") && runs("Mainstay") {
        finding
            .why("Mainstay and etcd do not talk to each other, so only one side serves.")
            .step("Finish the replacement. This names the next step", facts.command("switch"));
    } else {
        finding.why("Mixed versions are only meant for the time of an upgrade.");
        for members in by_version.values() {
            advise_upgrade(facts, finding, members);
        }
    }
}

fn supports_newer_format(seen: &Seen) -> bool {
    seen.metric("mainstay_format_level_supported") > seen.metric("mainstay_format_level_cluster")
}

fn advise_upgrade(facts: &Facts, finding: &mut Finding, members: &[&Seen]) {
    let advice = "If a later version is installed, restart one member after the other";
    for seen in members {
        finding.act(facts, seen, advice, Action::Restart);
    }
}

fn names(members: &[&Seen]) -> String {
    Vec::from_iter(members.iter().map(|seen| seen.name())).join(", ")
}
