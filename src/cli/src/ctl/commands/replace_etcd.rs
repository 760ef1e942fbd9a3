//! `replace-etcd`: guides through the replacement of a running etcd cluster by Mainstay, one member
//! after the other.
//!
//! The command changes nothing. It looks at the cluster each time, checks it, and names the next
//! step:
//!
//! | the cluster | the step |
//! |---|---|
//! | a majority runs etcd | replace a member; the others serve if they are still a majority |
//! | a majority runs Mainstay | wait until these members serve, then replace the next one |
//! | neither | replace the next member at once, because nobody serves |
//! | all run Mainstay | compare their data; there is no further step |
//!
//! Members of etcd and of Mainstay do not understand each other. So a step is rejected if it would
//! leave neither of the two sides with a majority, unless no order can avoid this. With four
//! members, for example, two have to be replaced right after one another.
//!
//! When Mainstay has the majority, it stops the remaining etcd members. So from then on, a member
//! that does not respond is assumed to be one that still needs replacing.
//!
//! A replaced member does not serve clients before a majority is replaced. It counts only if its
//! metrics say that it has converted its data and waits.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_config::PROGRAM;
use mainstay_proto::etcdserverpb::{HashKvRequest, Member, RangeRequest, StatusResponse};
use mainstay_proto::health::HealthCheckRequest;
use tonic::Code;

use super::doctor::CommandLine;
use super::{hex_id, lossy};
use crate::ctl::cli::{Args, arguments, command, list};
use crate::ctl::failure::{Failure, Outcome, exit, failed};
use crate::ctl::probe::{self, Prober, metrics_flag};
use crate::ctl::{Shell, print};

/// How long to wait for a member that may be down.
const PROBE: Duration = Duration::from_secs(2);

/// The minimum timeout for HashKV.
const HASH_LIMIT: Duration = Duration::from_secs(60);

/// A member counts as unhealthy if its applied index is more than this many entries behind the
/// longest log.
const LAG_MAX: u64 = 5_000;

/// The minor versions of etcd 3 whose members can be replaced.
const MINORS: std::ops::RangeInclusive<u32> = 5..=7;

pub(super) fn definition() -> Command {
    command(
        "replace-etcd",
        "Guides through the replacement of a running etcd cluster by Mainstay; run it before each \
         step",
    )
    .arg(arguments("name or ID of the next member"))
    .arg(metrics_flag())
    // `--replaced` is accepted only because scripts for release 0.2.0 may still pass it.
    .arg(list("replaced", "has no effect").hide(true))
}

/// Which server a member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Program {
    Etcd,
    Mainstay,
    /// The member does not respond, so its server could not be identified.
    Unknown,
}

/// What is known about a member.
struct Seen {
    member: Member,
    /// The URL at which it responds.
    endpoint: String,
    program: Program,
    /// Its status, if it responds to clients.
    status: Option<StatusResponse>,
    /// The error of a linearizable test read at this member, if that failed.
    error: Option<String>,
}

impl Seen {
    fn name(&self) -> &str {
        &self.member.name
    }

    fn leads(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.leader == self.member.id)
    }

    /// Returns why this member is unhealthy, or `None` if it is healthy. `newest` is the highest
    /// Raft index in the cluster, for measuring the member's lag.
    fn problem(&self, newest: u64) -> Option<String> {
        let Some(status) = &self.status else { return Some("it does not respond".to_owned()) };
        let lag = newest.saturating_sub(status.raft_applied_index);
        if !status.errors.is_empty() {
            Some(status.errors.join(", "))
        } else if status.leader == 0 {
            Some("it knows no leader".to_owned())
        } else if lag > LAG_MAX {
            Some(format!("it is {lag} log entries behind"))
        } else {
            self.error.clone()
        }
    }
}

/// The next step. The numbers are indexes in the list of members.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Replace these members, one right after the other. `pauses` means that the cluster has no
    /// quorum meanwhile, so reads and writes wait.
    Replace { members: Vec<usize>, pauses: bool },
    /// Wait for these members. They run Mainstay, but are still fetching the cluster's state.
    Wait { members: Vec<usize> },
    /// All members are replaced.
    Done,
}

/// Chooses the next step, or explains why none is safe. `wanted` is the name or id of the member
/// that the user wants to replace next. If it is empty, this function picks one.
fn next_step(seen: &[Seen], wanted: &str) -> Result<Step, String> {
    for Seen { member, .. } in seen {
        if member.name.is_empty() {
            return Err(format!(
                "member {:x} was added and has never started, so a change of the members is under \
                 way: start or remove it first",
                member.id
            ));
        }
        if member.is_learner {
            return Err(format!("{} is a learner: promote or remove it first", member.name));
        }
    }
    let quorum = seen.len() / 2 + 1;
    let of = |program| -> Vec<usize> {
        (0..seen.len()).filter(|place| seen[*place].program == program).collect()
    };
    let (mut etcds, replaced) = (of(Program::Etcd), of(Program::Mainstay));
    // Whether Mainstay has taken over. A Mainstay member responds to clients only once a majority
    // is replaced, so a single response also proves it.
    let has_moved =
        replaced.len() >= quorum || replaced.iter().any(|place| seen[*place].status.is_some());
    if has_moved {
        // Mainstay stops the remaining etcd members, so assume that the unresponsive ones still
        // need replacing.
        etcds.extend(of(Program::Unknown));
    } else if let Some(lost) = of(Program::Unknown).first().map(|place| seen[*place].name()) {
        return Err(format!(
            "{lost} does not respond, so the next step could cost the majority. Read its log, and \
             start Mainstay or etcd there"
        ));
    }
    if has_moved {
        let waiting = replaced.iter().copied().filter(|place| seen[*place].status.is_none());
        let waiting: Vec<usize> = waiting.collect();
        if !waiting.is_empty() {
            return Ok(Step::Wait { members: waiting });
        }
        check(seen, &replaced)?;
    } else if etcds.len() >= quorum {
        check(seen, &etcds)?;
    }
    if etcds.is_empty() {
        return Ok(Step::Done);
    }
    check_versions(seen, &etcds)?;
    let mut order = etcds.clone();
    // Replace the leader last (`false` sorts first), because etcd drops the writes that arrive
    // while it transfers its leadership.
    order.sort_by_key(|place| seen[*place].leads());
    if !wanted.is_empty() {
        let id = hex_id(wanted.as_bytes()).ok();
        let is_wanted = |one: &Seen| one.member.name == wanted || Some(one.member.id) == id;
        let place = seen.iter().position(is_wanted);
        let place = place.ok_or_else(|| format!("there is no member {wanted}"))?;
        if !etcds.contains(&place) {
            return Err(format!("{} runs Mainstay already", seen[place].name()));
        }
        order.retain(|other| *other != place);
        order.insert(0, place);
    }
    // Find the fewest members to replace so that either etcd or Mainstay has a majority afterwards.
    let serves = |count: &usize| {
        has_moved || etcds.len() - count >= quorum || replaced.len() + count >= quorum
    };
    let count = (1..=etcds.len()).find(serves).unwrap_or(etcds.len());
    let pauses = !has_moved && etcds.len() - count < quorum;
    order.truncate(count);
    Ok(Step::Replace { members: order, pauses })
}

/// Checks that `members`, which are indexes into `seen`, are healthy and agree on the leader.
fn check(seen: &[Seen], members: &[usize]) -> Result<(), String> {
    let statuses = || members.iter().filter_map(|place| seen[*place].status.as_ref());
    let newest = statuses().map(|status| status.raft_index).max().unwrap_or(0);
    for one in members.iter().map(|place| &seen[*place]) {
        if let Some(why) = one.problem(newest) {
            return Err(format!("{} is not healthy: {why}. Repair this first", one.name()));
        }
    }
    let mut leaders = statuses().map(|status| status.leader);
    let first = leaders.next();
    if leaders.any(|leader| Some(leader) != first) {
        return Err("the members follow different leaders: try again in a moment".to_owned());
    }
    Ok(())
}

/// Checks that the etcd members all run the same minor version, and that it is supported. `etcds`
/// are their indexes in `seen`.
fn check_versions(seen: &[Seen], etcds: &[usize]) -> Result<(), String> {
    let mut first = None;
    for one in etcds.iter().map(|place| &seen[*place]) {
        let Some(status) = &one.status else { continue };
        let mut numbers = status.version.split('.').map(str::parse::<u32>);
        let minor = match (numbers.next(), numbers.next()) {
            (Some(Ok(3)), Some(Ok(minor))) if MINORS.contains(&minor) => minor,
            _ => {
                return Err(format!(
                    "{} runs etcd {}, and only members of etcd 3.{} to 3.{} can be replaced: \
                     upgrade etcd first",
                    one.name(),
                    status.version,
                    MINORS.start(),
                    MINORS.end()
                ));
            }
        };
        if *first.get_or_insert(minor) != minor {
            return Err(
                "the members run different versions of etcd: finish the upgrade first".to_owned()
            );
        }
    }
    Ok(())
}

pub(super) async fn run(
    shell: &Shell,
    matches: &ArgMatches,
    environment: &BTreeMap<String, String>,
) -> Outcome {
    let wanted = match matches.arguments().as_slice() {
        [] => String::new(),
        [wanted] => lossy(wanted),
        _ => return Err(Failure::bad_args("replace-etcd takes at most one member")),
    };
    let probe = Prober::new(shell, matches, PROBE)?.probe().await;
    if !probe.is_listed {
        let silent = probe.members.iter().filter_map(|it| {
            Some(format!("{}: {}", it.endpoint, it.status.as_ref().err()?.reason))
        });
        return Err(failed(format!(
            "no endpoint lists the members. {}",
            Vec::from_iter(silent).join(". ")
        )));
    }
    let mut seen = Vec::new();
    for member in probe.members {
        seen.push(look_at(shell, member).await?);
    }
    let step = next_step(&seen, &wanted).map_err(failed)?;
    if step == Step::Done || seen.iter().all(|one| one.program == Program::Etcd) {
        compare_data(shell, &seen).await?;
    }
    print(advice(&CommandLine::new(matches, environment), &seen, &step).as_bytes())
}

/// Finds out which program a member runs, and whether it serves.
async fn look_at(shell: &Shell, probed: probe::Seen) -> Outcome<Seen> {
    let program = match probed.import_stage() {
        Some("converting") => {
            return Err(failed(format!("{} is still converting its data: wait", probed.name())));
        }
        Some(_) => Program::Mainstay,
        None => Program::Unknown,
    };
    let probe::Seen { member, endpoint, status, .. } = probed;
    let mut seen = Seen { member, endpoint, program, status: status.ok(), error: None };
    if seen.status.is_some() {
        let client = shell.client_of(vec![seen.endpoint.clone()])?;
        // Only Mainstay knows this service name, so a gRPC health check identifies the program.
        let request = HealthCheckRequest { service: PROGRAM.to_owned() };
        seen.program = match client.check(request, Some(PROBE)).await {
            Ok(_) => Program::Mainstay,
            Err(error) if matches!(error.code(), Code::NotFound | Code::Unimplemented) => {
                Program::Etcd
            }
            Err(_) => Program::Unknown,
        };
        let request = RangeRequest { key: "health".into(), ..RangeRequest::default() };
        let error = client.range(request, shell.limit()).await.err();
        seen.error =
            error.filter(|it| it.code() != Code::PermissionDenied).map(|it| it.to_string());
    }
    Ok(seen)
}

/// Checks that all members have the same keys at one revision.
async fn compare_data(shell: &Shell, seen: &[Seen]) -> Outcome {
    let revisions = seen.iter().filter_map(|one| one.status.as_ref()?.header.as_ref());
    let Some(revision) = revisions.map(|header| header.revision).min() else { return Ok(()) };
    let limit = Some(shell.globals.command_timeout.max(HASH_LIMIT));
    let mut hashes: Vec<(i64, u32, &str)> = Vec::new();
    for one in seen {
        let client = shell.client_of(vec![one.endpoint.clone()])?;
        let response =
            client.hash_kv(HashKvRequest { revision }, limit).await.map_err(|error| {
                let before = format!("{} does not hash its keys: ", one.name());
                Failure::from(error).with_context(&before, ". Try again")
            })?;
        // Hashes are comparable only between members with the same compact revision.
        let other = hashes.iter().find(|(compact, hash, _)| {
            *compact == response.compact_revision && *hash != response.hash
        });
        if let Some((_, _, other)) = other {
            let text = format!(
                "{other} and {} have different data at revision {revision}: repair this first",
                one.name()
            );
            return Err(Failure::new(exit::ERROR, text));
        }
        hashes.push((response.compact_revision, response.hash, one.name()));
    }
    if hashes.iter().any(|(compact, ..)| *compact != hashes[0].0) {
        eprintln!("Warning: a compaction kept some members from being compared. Run this again.");
    }
    Ok(())
}

/// Returns the operator's instructions for `step`.
fn advice(command: &CommandLine, seen: &[Seen], step: &Step) -> String {
    let names = |places: &[usize]| {
        Vec::from_iter(places.iter().map(|place| seen[*place].name())).join(" and ")
    };
    let (done, all) =
        (seen.iter().filter(|it| it.program == Program::Mainstay).count(), seen.len());
    let mut text = format!("{done} of {all} members run Mainstay. ");
    match step {
        Step::Done => {
            return text + "Their data shows no difference. The replacement is complete.\n";
        }
        Step::Wait { members } => {
            text += &format!("{} gets the state of the cluster. Wait for it.\n", names(members));
        }
        Step::Replace { members, pauses } => {
            text += &format!("Replace {} next.{}", names(members), outlook(seen, members, *pauses));
            // If the step pauses the cluster, advise SIGKILL to keep the pause short: after
            // SIGTERM, an etcd with watchers lingers for 7 s and refuses connections.
            text += if *pauses { "Kill (-KILL)" } else { "Stop" };
            text += " etcd there, and start Mainstay with the same settings and directory.\n";
        }
    }
    if done == 0 {
        let backup = command.at(&seen[0].endpoint, "snapshot save before-mainstay.db");
        text += &format!("Unless a rehearsal has saved a backup, do that first:\n    {backup}\n");
    }
    let endpoints = Vec::from_iter(seen.iter().map(|one| one.endpoint.as_str())).join(",");
    text + &format!("Then ask again:\n    {}\n", command.at(&endpoints, "replace-etcd"))
}

/// Describes how clients are affected while `members` (indexes into `seen`) are replaced. `pauses`
/// means that the cluster has no quorum meanwhile.
fn outlook(seen: &[Seen], members: &[usize], pauses: bool) -> String {
    if pauses {
        return match members.len() {
            1 => {
                " Reads and writes wait from the end of its etcd until it runs Mainstay. A \
                 rehearsal keeps that short.\n"
            }
            _ => {
                " Do this without a break, because reads and writes wait until all of them run \
                 Mainstay.\n"
            }
        }
        .to_owned();
    }
    let serves =
        |one: &Seen| one.status.as_ref().is_some_and(|it| it.leader != 0) && one.error.is_none();
    let others =
        seen.iter().enumerate().filter(|(place, one)| !members.contains(place) && serves(one));
    let others: Vec<&str> = others.map(|(_, one)| one.name()).collect();
    let mut text = format!(" Meanwhile, clients must be able to use {}.\n", others.join(" or "));
    for one in seen.iter().filter(|one| !serves(one)) {
        let name = one.name();
        text.push_str(&match one.program {
            Program::Etcd => format!(
                "{name} has no quorum but accepts connections, so its clients stall. Stop it \
                 now.\n"
            ),
            Program::Unknown => format!(
                "{name} does not respond. If you have replaced it, wait or read its log. \
                 Otherwise, Mainstay has stopped its etcd: keep the data directory, although \
                 etcd's log says to remove it.\n"
            ),
            Program::Mainstay => format!("{name} waits for a majority and serves nobody.\n"),
        });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes one member for each letter. `l` is the leader of etcd, `e` another etcd, and `x` an
    /// etcd without a leader. `w` is a Mainstay that waits, and `m` one that serves. `?` does not
    /// respond.
    fn cluster(letters: &str) -> Vec<Seen> {
        let leader = letters.find('l').or(letters.find('m')).map_or(0, |place| place as u64 + 1);
        let one = |(id, letter): (u64, char)| {
            let member = Member {
                id,
                name: format!("m{id}"),
                client_urls: vec![format!("http://m{id}:2379")],
                ..Member::default()
            };
            let program = match letter {
                'l' | 'e' | 'x' => Program::Etcd,
                'w' | 'm' => Program::Mainstay,
                _ => Program::Unknown,
            };
            let status = StatusResponse {
                version: "3.5.21".to_owned(),
                leader: if letter == 'x' { 0 } else { leader },
                raft_index: 90_000,
                raft_applied_index: 90_000,
                ..StatusResponse::default()
            };
            let status = Some(status).filter(|_| !matches!(letter, 'w' | '?'));
            Seen { member, endpoint: String::new(), program, status, error: None }
        };
        (1..).zip(letters.chars()).map(one).collect()
    }

    fn step(letters: &str) -> Result<Step, String> {
        next_step(&cluster(letters), "")
    }

    fn replace(members: &[usize], pauses: bool) -> Result<Step, String> {
        Ok(Step::Replace { members: members.to_vec(), pauses })
    }

    #[test]
    fn three_members_are_replaced_with_one_pause() {
        assert_eq!(step("lee"), replace(&[1], false));
        assert_eq!(step("lwe"), replace(&[2], true));
        assert_eq!(step("xwm"), Ok(Step::Wait { members: vec![1] }));
        assert_eq!(step("xmm"), replace(&[0], false));
        assert_eq!(step("?mm"), replace(&[0], false), "Mainstay has stopped the last etcd");
        assert_eq!(step("mmm"), Ok(Step::Done));
    }

    #[test]
    fn other_sizes_need_other_steps() {
        assert_eq!(step("l"), replace(&[0], true));
        assert_eq!(step("le"), replace(&[1, 0], true), "nobody serves in between");
        assert_eq!(step("lwee"), replace(&[2, 3], true), "nobody serves in between");
        assert_eq!(step("xwwx"), replace(&[0], true), "the second one is missing");
        assert_eq!(step("leeee"), replace(&[1], false));
        assert_eq!(step("lweee"), replace(&[2], false));
        assert_eq!(step("lwwee"), replace(&[3], true));
        assert_eq!(step("xmmmx"), replace(&[0], false));
        assert_eq!(step("?mmm?"), replace(&[0], false));
    }

    #[test]
    fn a_step_that_could_cost_the_majority_is_rejected() {
        let rejected = |seen: &[Seen], why: &str| {
            let said = next_step(seen, "").expect_err("rejected");
            assert!(said.contains(why), "{said}");
        };
        rejected(&cluster("le?"), "m3 does not respond");
        rejected(&cluster("lw?"), "m3 does not respond");
        rejected(&cluster("lex"), "m3 is not healthy: it knows no leader");
        let mut seen = cluster("lee");
        let status = |seen: &[Seen]| seen[2].status.clone().expect("it responds");
        seen[2].status = Some(StatusResponse { raft_applied_index: 7, ..status(&seen) });
        rejected(&seen, "89993 log entries behind");
        let errors = vec!["memberID:1 alarm:NOSPACE".to_owned()];
        seen[2].status = Some(StatusResponse { errors, ..status(&cluster("lee")) });
        rejected(&seen, "alarm:NOSPACE");
        seen[2].status = Some(StatusResponse { leader: 2, ..status(&cluster("lee")) });
        rejected(&seen, "different leaders");
        let version = "3.4.9".to_owned();
        seen[2].status = Some(StatusResponse { version, ..status(&cluster("lee")) });
        rejected(&seen, "runs etcd 3.4.9");
        let version = "3.6.1".to_owned();
        seen[2].status = Some(StatusResponse { version, ..status(&cluster("lee")) });
        rejected(&seen, "finish the upgrade first");
        let mut seen = cluster("lee");
        seen[1].member.is_learner = true;
        rejected(&seen, "m2 is a learner");
        seen[1].member.name.clear();
        rejected(&seen, "has never started");
    }

    #[test]
    fn the_operator_may_choose_the_member() {
        let chosen = |letters, wanted| next_step(&cluster(letters), wanted);
        assert_eq!(chosen("lee", "m1"), replace(&[0], false));
        assert_eq!(chosen("lee", "3"), replace(&[2], false));
        assert_eq!(chosen("lwe", "m2"), Err("m2 runs Mainstay already".to_owned()));
        assert_eq!(chosen("lwe", "m9"), Err("there is no member m9".to_owned()));
    }

    #[test]
    fn only_members_that_serve_are_said_to_serve() {
        let says = |letters, part: &str| {
            let text =
                advice(&CommandLine::default(), &cluster(letters), &step(letters).expect("a step"));
            assert!(text.contains(part), "{text}");
        };
        says("lee", "use m1 or m3.\n");
        says("lweee", "use m1 or m4 or m5.\nm2 waits");
        says("lwe", "Reads and writes wait");
        says("lwee", "Replace m3 and m4 next. Do this without a break");
        says("xwm", "m2 gets the state");
        says("xmm", "use m2 or m3.\nm1 has no quorum but accepts connections");
        says("?mm", "use m2 or m3.\nm1 does not respond");
    }
}
