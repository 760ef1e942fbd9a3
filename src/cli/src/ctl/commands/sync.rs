//! `member sync`: changes the membership to a given list, one member at a time.
//!
//! The command adds learners, which the leader promotes once they run with `--join`. It removes a
//! member only while a majority of the list are healthy voters. Each step follows from the present
//! membership, so the command can be interrupted and repeated.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_config::{parse_initial_cluster, texts};
use mainstay_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberRemoveRequest, MoveLeaderRequest,
    StatusRequest,
};

use super::lossy;
use super::replace::alive;
use crate::ctl::cli::{Args, arguments, command, duration, switch};
use crate::ctl::failure::{Failure, Outcome, failed};
use crate::ctl::{Shell, print, prompt};

/// The name and the peer URLs of a member.
pub(super) type Wanted = (String, Vec<String>);

pub(super) fn definition() -> Command {
    command("sync", "Adds and removes members until the cluster has the listed voters")
        .arg(arguments("NAME=PEER_URL,..."))
        .arg(switch("wait", "also wait until all listed members are healthy voters"))
        .arg(switch("yes", "do not ask before a member is removed"))
        .arg(duration("timeout", "how long to keep trying").default_value("4m"))
}

#[derive(Debug, PartialEq)]
pub(super) enum Step<'a> {
    Add(&'a Wanted),
    /// Remove `member`. If it is the leader, first transfer the leadership to `successor`.
    Remove {
        member: &'a Member,
        successor: u64,
    },
    /// Nothing is safe to do until more of these members are healthy voters.
    WaitFor(Vec<&'a str>),
    Done,
}

/// Chooses the next step from the current `members` towards the `wanted` ones. `alive` has the ids
/// of those that respond and know a leader. With `waits_for_all`, the result is `Done` only once
/// all wanted members are healthy voters.
pub(super) fn next_step<'a>(
    members: &'a [Member],
    alive: &BTreeSet<u64>,
    wanted: &'a [Wanted],
    waits_for_all: bool,
) -> Step<'a> {
    let is_same =
        |member: &Member, (_, urls): &Wanted| member.peer_urls.iter().any(|url| urls.contains(url));
    let mut healthy = BTreeSet::new();
    let mut unhealthy = Vec::new();
    let mut missing = None;
    for entry in wanted {
        match members.iter().find(|member| is_same(member, entry)) {
            None => missing = missing.or(Some(entry)),
            Some(it) if !it.is_learner && alive.contains(&it.id) => drop(healthy.insert(it.id)),
            Some(_) => unhealthy.push(entry.0.as_str()),
        }
    }
    // Pick the unwanted member to remove next. Learners and then dead voters go first (`false`
    // sorts first), because they do not help the quorum.
    let surplus = members
        .iter()
        .filter(|member| !wanted.iter().any(|entry| is_same(member, entry)))
        .min_by_key(|member| (!member.is_learner, alive.contains(&member.id)));
    // Add before removing, except that an unwanted learner must go first: it may occupy the only
    // learner slot.
    if let Some(entry) = missing.filter(|_| surplus.is_none_or(|member| !member.is_learner)) {
        return Step::Add(entry);
    }
    match (surplus, healthy.first()) {
        (Some(member), Some(&successor))
            if member.is_learner || healthy.len() > wanted.len() / 2 =>
        {
            Step::Remove { member, successor }
        }
        (None, _) if unhealthy.is_empty() || !waits_for_all => Step::Done,
        _ => Step::WaitFor(unhealthy),
    }
}

pub(super) async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let wanted = parse(&lossy(&matches.arguments().join(&b',')))?;
    if wanted.is_empty() {
        return Err(Failure::bad_args("member sync needs all members, as in --initial-cluster"));
    }
    let limit = *matches.get_one::<Duration>("timeout").expect("it has a default");
    let began = shell.runtime.now();
    let mut reported = String::new();
    loop {
        let result = match survey(shell).await {
            Err(failure) => Err(failure),
            Ok((members, alive)) => {
                match next_step(&members, &alive, &wanted, matches.flag("wait")) {
                    Step::Done => return print(b"The cluster has the listed members.\n"),
                    Step::WaitFor(names) => Err(unhealthy(&names)),
                    Step::Add((name, _)) if members.iter().any(|it| it.name == *name) => {
                        return Err(failed(format!(
                            "{name} has other peer URLs: see `member list`"
                        )));
                    }
                    Step::Add(entry) => add(shell, entry).await,
                    Step::Remove { member, successor } => {
                        if !matches.flag("yes") {
                            prompt::confirm(&format!("Remove {}?", member.peer_urls.join(",")))?;
                        }
                        remove(shell, member, successor).await
                    }
                }
            }
        };
        let Err(failure) = result else { continue };
        if shell.runtime.now() - began >= limit {
            return Err(failure.with_context("", ". Correct that, and repeat the command"));
        } else if failure.text != reported {
            eprintln!("Waiting: {}", failure.text);
            reported = failure.text;
        }
        shell.runtime.sleep(Duration::from_secs(1)).await;
    }
}

pub(super) fn unhealthy(names: &[&str]) -> Failure {
    failed(format!("these are not healthy voters: {}", names.join(", ")))
}

fn parse(list: &str) -> Outcome<Vec<Wanted>> {
    let members = parse_initial_cluster(list)
        .map_err(|why| Failure::bad_args(format!("expected NAME=PEER_URL: {why}")))?;
    Ok(members.into_iter().map(|(name, urls)| (name, texts(&urls))).collect())
}

/// Returns the members except for running read replicas, and the ids of those that are alive.
pub(super) async fn survey(shell: &Shell) -> Outcome<(Vec<Member>, BTreeSet<u64>)> {
    let request = MemberListRequest { linearizable: true };
    let listed = shell.client()?.member_list(request, shell.limit()).await;
    let members = listed
        .map_err(|error| Failure::from(error).with_context("no quorum responds: ", ""))?
        .members;
    let (alive, replicas) = alive(shell, &members).await?;
    Ok((members.into_iter().filter(|it| !replicas.contains(&it.id)).collect(), alive))
}

pub(super) async fn add(shell: &Shell, (name, urls): &Wanted) -> Outcome {
    let request = MemberAddRequest { peer_urls: urls.clone(), is_learner: true };
    shell.client()?.member_add(request, shell.limit()).await?;
    print(
        format!("Added {name} as a learner. With --join or `unanimous`, it gets a vote.\n")
            .as_bytes(),
    )
}

/// Removes `member`. If it is the leader, first transfers the leadership to `successor`.
pub(super) async fn remove(shell: &Shell, member: &Member, successor: u64) -> Outcome {
    let client = shell.client()?;
    let limit = shell.limit();
    if client.status(StatusRequest {}, limit).await?.leader == member.id {
        let leader = shell.client_of(member.client_urls.clone())?;
        leader.move_leader(MoveLeaderRequest { target_id: successor }, limit).await?;
    }
    client.member_remove(MemberRemoveRequest { id: member.id }, limit).await?;
    print(format!("Removed member {:x} at {}.\n", member.id, member.peer_urls.join(",")).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_removed_only_while_the_list_has_a_quorum() {
        let member =
            |id| Member { id, peer_urls: vec![format!("http://m{id}:1")], ..Member::default() };
        let mut members = [1, 2, 3, 4, 5].map(member);
        let wanted = parse("a=http://m1:1,b=http://m2:1,c=http://m3:1").expect("a list");
        let removal = |at: usize| Step::Remove { member: &members[at], successor: 1 };
        let step = |count: usize, alive: &[u64], waits| {
            next_step(&members[..count], &alive.iter().copied().collect(), &wanted, waits)
        };
        assert_eq!(step(1, &[1], false), Step::Add(&wanted[1]));
        assert_eq!(step(5, &[1, 2, 4], false), removal(4), "the dead member goes first");
        assert_eq!(step(4, &[1, 2, 4], false), removal(3));
        assert_eq!(step(5, &[1, 4, 5], false), Step::WaitFor(vec!["b", "c"]));
        assert_eq!(step(3, &[1, 2], false), Step::Done);
        assert_eq!(step(3, &[1, 2], true), Step::WaitFor(vec!["c"]));

        members[0].is_learner = true;
        let step = next_step(&members, &(1..=5).collect(), &wanted[..1], false);
        assert_eq!(step, Step::WaitFor(vec!["a"]), "a learner cannot be the last member");
    }
}
