//! The checks of the cluster as a whole: who responds, who reaches whom, who votes, and which versions run.

use std::collections::BTreeMap;

use mainstay_metrics::stats::units;

use super::Severity::{Error, Warning};
use super::{Facts, Report, quoted};
use crate::ctl::probe::{Probe, Seen, Silence};
use crate::ctl::supervisor::Action;

/// A member lags if it has applied this many entries fewer than another one had at the first probe.
const LAG_ENTRIES: u64 = 1000;

pub(super) fn health(facts: &Facts, report: &mut Report) {
    let probe = &facts.now;
    if probe.newest().is_some() && !probe.has_leader() {
        no_leader(facts, report);
    } else if let Some(reason) = &facts.failed_write {
        report
            .add(
                Error,
                format!("The cluster has a leader, but did not commit a request: {reason}."),
            )
            .why("Writes fail. The disks of a quorum may hang, or the leader has just changed.")
            .act("Read the leader's log", facts, Action::ReadLog);
    }
    let applied_before = facts.before.newest().map_or(0, |(_, status)| status.raft_applied_index);
    for seen in probe.members.iter().filter(|seen| !seen.endpoint.is_empty()) {
        let status = match &seen.status {
            Ok(status) => status,
            Err(silence) => {
                silent(facts, report, seen, silence);
                continue;
            }
        };
        let (name, lag) = (seen.name(), applied_before.saturating_sub(status.raft_applied_index));
        let state = match facts.failed_reads.get(&seen.member.id) {
            _ if !probe.has_leader() => None,
            _ if status.leader == 0 => {
                Some((Error, "has no leader, but the others have one".to_owned()))
            }
            Some(reason) => Some((Error, format!("fails a consistent read: {reason}"))),
            None => (lag > LAG_ENTRIES).then(|| (Warning, format!("is {lag} entries behind"))),
        };
        if let Some((severity, state)) = state {
            report
                .add(severity, format!("{name} {state}."))
                .why("Its clients wait or get errors, and the cluster cannot rely on it.")
                .act(format!("The log of {name} names the reason"), facts, Action::ReadLog);
        }
        if seen.metrics.is_none() {
            report
                .add(Warning, format!("{name} serves no metrics at {}.", seen.endpoint))
                .why("Its disk, quota, clock, file limit and connections were not checked.")
                .step(
                    "Name the members' --listen-metrics-urls",
                    facts.command("doctor --metrics-endpoints=URL,URL"),
                );
        }
    }
}

fn no_leader(facts: &Facts, report: &mut Report) {
    let voters = || facts.now.members.iter().filter(|seen| !seen.member.is_learner);
    let (up, all) = (voters().filter(|it| it.status.is_ok()).count(), voters().count());
    let finding = report
        .add(
            Error,
            format!(
                "The cluster has no leader. {up} of {all} voters respond, and it needs {}.",
                all / 2 + 1
            ),
        )
        .why("All writes and consistent reads fail.");
    if up > all / 2 {
        finding.act(
            "Fix the network or the disks. The members' logs name the reason",
            facts,
            Action::ReadLog,
        );
        return;
    }
    finding
        .act("Start the missing members with their data. Then nothing is lost", facts, Action::Start)
        .act(
            "Only if they are gone for good: stop all members, copy their data, and start the one with the newest log once with this flag. \
             It may lack the last writes",
            facts,
            Action::StartAsNewCluster,
        )
        .step("Then restart it without the flag, and add the others again, one at a time", facts.command("member add NAME --learner --peer-urls=URL"));
}

fn silent(facts: &Facts, report: &mut Report, seen: &Seen, silence: &Silence) {
    let (name, url, reason) = (seen.name(), &seen.endpoint, &silence.reason);
    if seen.runs_without_leader() {
        report
            .add(Error, format!("{name} runs, but has no leader."))
            .why("Without a quorum, all requests fail, and nobody can authenticate.")
            .act("Start the missing members with their data. Then nothing is lost", facts, Action::Start)
            .act("Only if they are gone for good, restart this member once as a cluster of one. It may lack the last writes", facts, Action::StartAsNewCluster);
        return;
    }
    if silence.is_denied {
        report
            .add(Error, format!("{name} does not accept this user: {reason}."))
            .why("The member runs, but it was not examined.")
            .step(
                "Authenticate as an administrator",
                facts.command_at(
                    url,
                    if facts.access_flags.contains("--user=") {
                        "doctor"
                    } else {
                        "doctor --user=root"
                    },
                ),
            );
        return;
    }
    if !facts.now.is_listed {
        report
            .add(Error, format!("{url} does not respond: {reason}."))
            .why("The member is down or waits for a quorum, or this client has the wrong URL or certificates.")
            .act("Check --endpoints, --cacert, --cert and --key. Then look at the member", facts, Action::ShowStatus);
        return;
    }
    let finding = report.add(Error, format!("{name} does not respond at {url}: {reason}."));
    let is_connected = |(from, _): (&Seen, _)| reaches(&facts.now, from, seen) == Some(true);
    if facts.now.responding().any(is_connected) {
        finding
            .why("Other members are still connected to it. It may hang, or only clients cannot reach it.")
            .act(format!("Check the firewall, the certificate and --advertise-client-urls of {name}, and read its log"), facts, Action::ReadLog);
        return;
    }
    finding.why("The cluster stops when half of its voters are missing.").act(
        format!("At {name}, find out why, and start it"),
        facts,
        Action::Revive,
    );
    if facts.now.has_leader() {
        finding.step(
            "If its machine or its data is lost, replace it",
            facts.command(&format!("member replace {}", seen.id())),
        );
    }
}

/// Tells whether one member can open connections to another one, if the first one reports that.
fn reaches(probe: &Probe, from: &Seen, to: &Seen) -> Option<bool> {
    let scrape = probe.member(from.member.id)?.scrape()?;
    let about = |name| scrape.sum(name, Some(("Remote", &[&to.id()])));
    Some(about("mainstay_peer_dialled").or_else(|| about("etcd_network_active_peers")) > Some(0.0))
}

pub(super) fn network(facts: &Facts, report: &mut Report) {
    let members = || facts.now.responding().map(|(seen, _)| seen);
    for (from, to) in members().flat_map(|from| members().map(move |to| (from, to))) {
        let Some(url) = to.member.peer_urls.first().filter(|_| from.member.id != to.member.id)
        else {
            continue;
        };
        let (source, target) = (from.name(), to.name());
        let round_trip = from.scrape().and_then(|it| {
            it.latency("etcd_network_peer_round_trip_time_seconds", Some(("To", &[&to.id()])))
        });
        if [&facts.before, &facts.now].iter().all(|it| reaches(it, from, to) == Some(false)) {
            report
                .add(Error, format!("{source} cannot reach {target} at {url}."))
                .why("Members need both directions for snapshots and for calls to the leader.")
                .step(format!("At {source}, find out whether a firewall, DNS or a certificate is in the way"), format!("curl -v {}", quoted(&format!("{url}/version"))))
                .step("If the URL is wrong, correct it", facts.command(&format!("member update {} --peer-urls=URL", to.id())));
        } else if let Some(slow) = round_trip
            .filter(|it| it.count >= 100.0 && it.mean > facts.election_seconds(from) / 5.0)
        {
            let millis = (slow.mean * 1000.0).ceil();
            report
                .add(Warning, format!("A round trip from {source} to {target} takes {}.", units::time(slow.mean)))
                .why("An election timeout of only a few round trips causes needless elections.")
                .act(format!("Set --heartbeat-interval={millis} and --election-timeout={} at all members. Restart one after the other", millis * 10.0), facts, Action::Restart);
        }
    }
}

pub(super) fn membership(facts: &Facts, report: &mut Report) {
    let probe = &facts.now;
    for url in &probe.foreign_endpoints {
        report
            .add(Error, format!("{url} belongs to another cluster than the first endpoint."))
            .why("A client with both endpoints sees two different sets of keys.")
            .step(
                "Find out which cluster it is, and take the wrong endpoint away from all clients",
                facts.command_at(url, "member list -w table"),
            );
    }
    if !probe.is_listed {
        if let Some((seen, _)) = probe.newest() {
            report
                .add(Warning, format!("{} does not list the members.", seen.endpoint))
                .why("The other members were not examined.")
                .step("Ask a voter, as an administrator", facts.command_at("URL", "doctor"));
        }
        return;
    }
    for seen in &probe.members {
        let (name, id) = (seen.name(), seen.id());
        if seen.endpoint.is_empty() {
            report
                .add(Warning, format!("Member {id} at {} was added and has never started.", seen.member.peer_urls.join(",")))
                .why("It takes the place of a member. If it is a voter, it counts like one that has failed.")
                .step("Start it with --initial-cluster-state=existing, or remove it", facts.command(&format!("member remove {id}")));
        } else if seen.member.is_learner && seen.status.is_ok() {
            report
                .add(Warning, format!("{name} is still a learner."))
                .why("A learner does not vote, so it does not help the cluster to survive a failure.")
                .step("Promote it", facts.command(&format!("member promote {id}")));
        }
    }
    let is_settled = probe.members.iter().all(|it| !it.member.is_learner && it.status.is_ok());
    if is_settled && probe.members.len() % 2 == 0 {
        report
            .add(
                Warning,
                format!("The cluster has {} voters, an even number.", probe.members.len()),
            )
            .why("It survives no more failures than a cluster with one voter less.")
            .step("Add a member", facts.command("member add NAME --learner --peer-urls=URL"));
    }
}

pub(super) fn versions(facts: &Facts, report: &mut Report) {
    let mut names = BTreeMap::<String, Vec<String>>::new();
    for seen in &facts.now.members {
        if let Some(version) = seen.version() {
            names.entry(version).or_default().push(seen.name());
        }
    }
    if names.len() > 1 {
        let each: Vec<_> = names
            .iter()
            .map(|(version, names)| format!("{version} at {}", names.join(", ")))
            .collect();
        let finding = report
            .add(Warning, format!("The members run different versions: {}.", each.join("; ")));
        if ["etcd", "Mainstay"].iter().all(|server| names.keys().any(|it| it.starts_with(server))) {
            finding
                .why("Mainstay and etcd do not talk to each other, so only one side serves.")
                .step(
                    "Finish the replacement. This names the next step",
                    facts.command("replace-etcd"),
                );
        } else {
            finding.why("Mixed versions are only meant for the time of an upgrade.").act(
                "Install the newest one everywhere. Restart one member after the other",
                facts,
                Action::Restart,
            );
        }
    }
    for version in ["etcd 3.5.0", "etcd 3.5.1", "etcd 3.5.2"] {
        if let Some(names) = names.get(version) {
            report
                .add(Warning, format!("{version} runs at {}.", names.join(", ")))
                .why("This version can lose committed writes in a crash (etcd issue 13766).")
                .act(
                    "Install a later version. Restart one member after the other",
                    facts,
                    Action::Restart,
                );
        }
    }
}
