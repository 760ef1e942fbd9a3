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
use mainstay_shell::cli::{Args, arguments, command, duration, switch};
use mainstay_shell::failure::{Failure, Outcome, failed};
use mainstay_shell::words::lossy;
use mainstay_shell::{Shell, print, prompt};
use mainstay_types::text::printable;

use super::replace::{Liveness, liveness};

/// A member that the cluster should have.
#[derive(Debug, PartialEq)]
pub struct Wanted {
    pub name: String,
    pub peer_urls: Vec<String>,
}

impl Wanted {
    fn is(&self, member: &Member) -> bool {
        member.peer_urls.iter().any(|url| self.peer_urls.contains(url))
    }
}

pub fn definition() -> Command {
    command("sync", "Adds and removes members until the cluster has the listed voters")
        .arg(arguments("NAME=PEER_URL,..."))
        .arg(switch("wait", "also wait until all listed members are healthy voters"))
        .arg(switch("yes", "do not ask before a member is removed"))
        .arg(duration("timeout", "how long to keep trying").default_value("4m"))
}

#[derive(Debug, PartialEq)]
pub enum Step<'a> {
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
pub fn next_step<'a>(
    members: &'a [Member],
    alive: &BTreeSet<u64>,
    wanted: &'a [Wanted],
    waits_for_all: bool,
) -> Step<'a> {
    let mut healthy = BTreeSet::new();
    let mut unhealthy = Vec::new();
    let mut missing = None;
    for entry in wanted {
        match members.iter().find(|member| entry.is(member)) {
            None => missing = missing.or(Some(entry)),
            Some(member) if !member.is_learner && alive.contains(&member.id) => {
                healthy.insert(member.id);
            }
            Some(_) => unhealthy.push(entry.name.as_str()),
        }
    }

    // Pick the unwanted member to remove next. Learners and then dead voters go first (`false`
    // sorts first), because they do not help the quorum.
    let surplus = members
        .iter()
        .filter(|member| !wanted.iter().any(|entry| entry.is(member)))
        .min_by_key(|member| (!member.is_learner, alive.contains(&member.id)));
    // Add before removing, except that an unwanted learner must go first: it may occupy the only
    // learner slot.
    if let Some(entry) = missing
        && surplus.is_none_or(|member| !member.is_learner)
    {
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

pub async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let wanted = parse(&lossy(&matches.arguments().join(&b',')))?;
    if wanted.is_empty() {
        return Err(Failure::bad_args("member sync needs all members, as in --initial-cluster"));
    }
    let limit = *matches.get_one::<Duration>("timeout").expect("it has a default");
    let began = shell.runtime.now();
    let mut reported = String::new();
    loop {
        let result = match survey(shell).await {
            Ok(survey) => advance(shell, matches, &survey, &wanted).await?,
            Err(failure) => Progress::Blocked(failure),
        };
        let failure = match result {
            Progress::Done => return print(b"The cluster has the listed members.\n"),
            Progress::Changed => continue,
            Progress::Blocked(failure) => failure,
        };

        if shell.runtime.now() - began >= limit {
            return Err(failure.with_context("", ". Correct that, and repeat the command"));
        } else if failure.text != reported {
            eprintln!("Waiting: {}", printable(&failure.text));
            reported = failure.text;
        }
        shell.runtime.sleep(Duration::from_secs(1)).await;
    }
}

enum Progress {
    Done,
    Changed,
    /// The step may succeed later.
    Blocked(Failure),
}

/// Takes the next step. An error ends the command.
async fn advance(
    shell: &Shell,
    matches: &ArgMatches,
    Survey { members, alive }: &Survey,
    wanted: &[Wanted],
) -> Outcome<Progress> {
    let changed = match next_step(members, alive, wanted, matches.flag("wait")) {
        Step::Done => return Ok(Progress::Done),
        Step::WaitFor(names) => Err(unhealthy(&names)),
        Step::Add(Wanted { name, .. }) if members.iter().any(|it| it.name == *name) => {
            return Err(failed(format!("{name} has other peer URLs: see `member list`")));
        }
        Step::Add(entry) => add(shell, entry).await,
        Step::Remove { member, successor } => {
            if !matches.flag("yes") {
                prompt::confirm(&format!("Remove {}?", printable(&member.peer_urls.join(","))))?;
            }
            remove(shell, member, successor).await
        }
    };
    Ok(changed.map_or_else(Progress::Blocked, |()| Progress::Changed))
}

pub fn unhealthy(names: &[&str]) -> Failure {
    failed(format!("these are not healthy voters: {}", names.join(", ")))
}

fn parse(list: &str) -> Outcome<Vec<Wanted>> {
    let members = parse_initial_cluster(list)
        .map_err(|why| Failure::bad_args(format!("expected NAME=PEER_URL: {why}")))?;
    Ok(members.into_iter().map(|(name, urls)| Wanted { name, peer_urls: texts(&urls) }).collect())
}

pub struct Survey {
    /// The members, except for running read replicas.
    pub members: Vec<Member>,
    /// The ids of the members that respond and know a leader.
    pub alive: BTreeSet<u64>,
}

pub async fn survey(shell: &Shell) -> Outcome<Survey> {
    let request = MemberListRequest { linearizable: true };
    let listed = shell.client()?.member_list(request, shell.limit()).await;
    let mut members = listed
        .map_err(|error| Failure::from(error).with_context("no quorum responds: ", ""))?
        .members;
    let Liveness { alive, replicas } = liveness(shell, &members).await?;
    members.retain(|member| !replicas.contains(&member.id));
    Ok(Survey { members, alive })
}

pub async fn add(shell: &Shell, Wanted { name, peer_urls }: &Wanted) -> Outcome {
    let request = MemberAddRequest { peer_urls: peer_urls.clone(), is_learner: true };
    shell.client()?.member_add(request, shell.limit()).await?;
    print(
        format!("Added {name} as a learner. With --join or `unanimous`, it gets a vote.\n")
            .as_bytes(),
    )
}

/// Removes `member`. If it is the leader, first transfers the leadership to `successor`.
pub async fn remove(shell: &Shell, member: &Member, successor: u64) -> Outcome {
    let client = shell.client()?;
    let limit = shell.limit();
    if client.status(StatusRequest {}, limit).await?.leader == member.id {
        let leader = shell.client_of(member.client_urls.clone())?;
        leader.move_leader(MoveLeaderRequest { target_id: successor }, limit).await?;
    }
    client.member_remove(MemberRemoveRequest { id: member.id }, limit).await?;
    print(
        format!("Removed member {:x} at {}.\n", member.id, printable(&member.peer_urls.join(",")))
            .as_bytes(),
    )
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
