//! `member replace`: replaces a dead member, step by step.
//!
//! The command can be repeated. It looks at the cluster each time and does the next step, or says
//! why it cannot:
//!
//! | the cluster | the step |
//! |---|---|
//! | the old member is listed and does not respond | remove it, add its successor as a learner, say how to start it |
//! | neither of the two is listed, because an earlier run was interrupted | add the successor, say how to start it |
//! | the successor is listed and was never started | say again how to start it |
//! | the successor has started | promote it to a voter |
//!
//! The successor joins as a learner, because a voter that never starts would count against the
//! quorum. Before the command removes anything, it checks that the remaining voters respond and are
//! a quorum without the old member, and that the successor's URLs are free.
//!
//! A learner that does not respond is replaced only by its id. The successor may have the name of
//! the old member, so a name could select a successor that is just starting.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{ArgMatches, Command};
use mainstay_client::{Client, Rejection};
use mainstay_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberPromoteRequest,
    MemberRemoveRequest, StatusRequest,
};
use mainstay_shell::cli::{Args, arguments, command, switch, text};
use mainstay_shell::failure::{Failure, Outcome, exit};
use mainstay_shell::words::{hex_id, lossy};
use mainstay_shell::{Shell, print};
use mainstay_types::text::{printable, quoted};

use super::cluster::settings;

/// How long to retry `member add` after "unhealthy cluster". A member returns that error until it
/// has applied the removal and has been connected to its peers for five seconds.
const SETTLE_TIME: Duration = Duration::from_secs(10);

pub fn definition() -> Command {
    command("replace", "Replaces a dead member step by step; run it again after each step")
        .arg(arguments("memberID or name"))
        .arg(text("name", "the name of the new member (default: that of the old one)"))
        .arg(text(
            "peer-urls",
            "comma separated peer URLs of the new member (default: the old ones)",
        ))
        .arg(switch("dry-run", "only check the cluster and print the step"))
}

/// The next step of the replacement.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Remove the old member `id`, and add its successor with `name` and `urls`. `id` is `None` if
    /// the old member was already removed.
    Replace { id: Option<u64>, name: String, urls: Vec<String> },
    /// The successor has to be started.
    Start { id: u64 },
    /// Promote the successor.
    Promote { id: u64 },
    /// The successor is already a voter, so nothing is left to do.
    Done { id: u64 },
}

/// The arguments of `member replace`.
struct Wanted {
    /// The member to replace: its id in hex, or its name.
    old: String,
    /// The successor's name. If empty, the old member's name is reused.
    name: String,
    /// The successor's peer URLs. If empty, the old member's URLs are reused.
    urls: Vec<String>,
}

impl Wanted {
    fn of(matches: &ArgMatches) -> Outcome<Self> {
        let args = matches.arguments();
        let [old] = args.as_slice() else {
            return Err(Failure::bad_args(
                "member replace needs 1 argument: the dead member's ID or name",
            ));
        };
        let urls = matches.string("peer-urls").split(',').filter(|url| !url.is_empty());
        Ok(Self {
            old: lossy(old),
            name: matches.string("name").to_owned(),
            urls: urls.map(str::to_owned).collect(),
        })
    }

    /// Returns the successor's name from the command line alone, for when the old member is no
    /// longer listed: `--name`, or else the argument unless that is an id.
    fn name_alone(&self) -> Option<&str> {
        let is_id = hex_id(self.old.as_bytes()).is_ok();
        let name = if self.name.is_empty() && !is_id { &self.old } else { &self.name };
        Some(name.as_str()).filter(|name| !name.is_empty())
    }
}

/// Chooses the next step of the replacement, or explains why none is safe. `alive` has the ids of
/// the members that respond.
fn next_step(members: &[Member], alive: &BTreeSet<u64>, wanted: &Wanted) -> Result<Step, String> {
    let id = hex_id(wanted.old.as_bytes()).ok();
    let is_old = |member: &&Member| Some(member.id) == id || member.name == wanted.old;
    let Some(old) = members.iter().find(is_old) else {
        return step_after_removal(members, wanted);
    };

    // The successor may reuse the old member's name, so take a matching learner that responds to be
    // the successor.
    if old.is_learner && alive.contains(&old.id) {
        return Ok(Step::Promote { id: old.id });
    }
    if old.is_learner && Some(old.id) != id {
        return Err(format!(
            "member {:x} ({}) is a learner that does not respond yet: wait until it serves. If it \
             is dead, replace it by its ID",
            old.id, old.name
        ));
    }
    check_removable(old, members, alive)?;

    let urls = if wanted.urls.is_empty() { &old.peer_urls } else { &wanted.urls };
    let clashes = |other: &&Member| {
        other.id != old.id && other.peer_urls.iter().any(|url| urls.contains(url))
    };
    if let Some(other) = members.iter().find(clashes) {
        return Err(format!("member {:x} ({}) has one of these peer URLs", other.id, other.name));
    }
    let name = if wanted.name.is_empty() { &old.name } else { &wanted.name };
    if name.is_empty() {
        return Err("the old member has no name: choose one with --name".to_owned());
    }
    Ok(Step::Replace { id: Some(old.id), name: name.clone(), urls: urls.clone() })
}

/// Chooses the next step if the old member is not among `members`.
fn step_after_removal(members: &[Member], wanted: &Wanted) -> Result<Step, String> {
    let has_urls = !wanted.urls.is_empty();
    if has_urls && let Some(successor) = members.iter().find(|it| it.peer_urls == wanted.urls) {
        let id = successor.id;
        return Ok(if !successor.is_learner {
            Step::Done { id }
        } else if successor.name.is_empty() {
            Step::Start { id }
        } else {
            Step::Promote { id }
        });
    }

    match (unstarted_learner(members), wanted.name_alone()) {
        (Some(learner), _) if has_urls => Err(format!(
            "a learner with other peer URLs was never started. To correct them, run: mainstayctl \
             member update {:x} --peer-urls={}",
            learner.id,
            quoted(&wanted.urls.join(","))
        )),
        (Some(learner), _) => Ok(Step::Start { id: learner.id }),
        (None, Some(name)) if has_urls => {
            Ok(Step::Replace { id: None, name: name.to_owned(), urls: wanted.urls.clone() })
        }
        (None, _) => Err(format!(
            "there is no member {}; see member list. If an earlier run has removed it, give \
             --name and --peer-urls of its successor",
            wanted.old
        )),
    }
}

/// Fails unless `old` is dead, the other voters are a quorum without it, and no other change of the
/// membership is unfinished.
fn check_removable(old: &Member, members: &[Member], alive: &BTreeSet<u64>) -> Result<(), String> {
    let shown = format!("{:x} ({})", old.id, old.name);
    if alive.contains(&old.id) {
        return Err(format!(
            "member {shown} responds, so it is not dead. If it is the replacement, continue with \
             the old member's ID instead of the name. Otherwise, stop it first"
        ));
    }

    let voters = members.iter().filter(|member| member.id != old.id && !member.is_learner);
    let all = voters.clone().count();
    let healthy = voters.filter(|member| alive.contains(&member.id)).count();
    let quorum = all / 2 + 1;
    if healthy < quorum {
        return Err(format!(
            "without member {shown}, {quorum} of {all} voters must respond, and only {healthy} do: \
             bring others back first"
        ));
    }

    if let Some(learner) = unstarted_learner(members)
        && learner.id != old.id
    {
        return Err(format!(
            "member {:x} is a learner that was never started: start or remove it first",
            learner.id
        ));
    }
    Ok(())
}

/// Looks for an unfinished change: a learner that never started, and so has no name. A started
/// learner does not count, because it may be a read replica.
fn unstarted_learner(members: &[Member]) -> Option<&Member> {
    members.iter().find(|member| member.is_learner && member.name.is_empty())
}

pub async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let wanted = Wanted::of(matches)?;
    let request = MemberListRequest { linearizable: true };
    let listed = shell.client()?.member_list(request, shell.limit()).await.map_err(|error| {
        let after = ": a member can be replaced only while a quorum of the others serves. Ask \
                     another member, and see /usr/share/doc/mainstay/runbooks/lost-quorum.md";
        Failure::from(error).with_context("the cluster does not list its members: ", after)
    })?;
    let Liveness { alive, replicas } = liveness(shell, &listed.members).await?;

    let rejected = |why: String| Failure::new(exit::ERROR, printable(&why));
    let step = next_step(&listed.members, &alive, &wanted).map_err(rejected)?;
    if let Step::Promote { id } = step
        && replicas.contains(&id)
    {
        let text = format!(
            "Member {id:x} serves as a read replica, so there is no further step. If it should \
             vote, run: mainstayctl member promote {id:x}\n"
        );
        return print(text.as_bytes());
    }
    if matches.flag("dry-run") {
        return print(format!("{}\n", printable(&planned(&step))).as_bytes());
    }
    let text = execute(shell, step, &listed.members, wanted).await?;
    print(text.as_bytes())
}

/// Carries out `step`, and returns the instructions for the operator.
async fn execute(shell: &Shell, step: Step, members: &[Member], wanted: Wanted) -> Outcome<String> {
    Ok(match step {
        Step::Replace { id, name, urls } => {
            let wanted = Wanted { name, urls, ..wanted };
            let old = members.iter().find(|old| Some(old.id) == id);
            let mut text = replace(shell, old, &wanted).await?;
            if old.is_some_and(|old| old.is_learner) {
                text += "\nThe old member had no vote. For a read replica, add --read-replica in \
                         step 1, and skip step 2.\n";
            }
            text
        }
        Step::Start { id } => {
            let successor = members.iter().find(|member| member.id == id);
            let urls = successor.map(|member| member.peer_urls.join(",")).unwrap_or_default();
            let name = wanted.name_alone().unwrap_or("NAME");
            format!(
                "Member {id:x} is a learner that was never started. Start it with an empty data \
                 directory and these settings, and run this command again.\n{}",
                settings(name, id, members, &urls)
            )
        }
        Step::Promote { id } => {
            let request = MemberPromoteRequest { id };
            // With `--join`, the member may have been promoted since we listed it.
            if let Err(error) = shell.client()?.member_promote(request, shell.limit()).await
                && error.rejection() != Some(Rejection::NotLearner)
            {
                return Err(Failure::from(error).with_context(
                    &format!("member {id:x} cannot vote yet: "),
                    ". Run this command again when it has caught up",
                ));
            }
            format!("Member {id:x} is now a voting member. The replacement is complete.\n")
        }
        Step::Done { id } => {
            format!("Member {id:x} is already a voting member. The replacement is complete.\n")
        }
    })
}

/// Describes a step for `--dry-run`.
fn planned(step: &Step) -> String {
    match step {
        Step::Replace { id, name, urls } => {
            let removes = id.map(|id| format!("removes member {id:x} and ")).unwrap_or_default();
            format!("The next step {removes}adds {name} at {} as a learner.", urls.join(","))
        }
        Step::Start { id } => format!("The next step is to start member {id:x}."),
        Step::Promote { id } => format!("The next step promotes member {id:x}."),
        Step::Done { id } => {
            format!("Member {id:x} is already a voting member. There is no further step.")
        }
    }
}

pub(super) struct Liveness {
    /// The ids of the members that respond to clients and know a leader.
    pub alive: BTreeSet<u64>,
    /// The read replicas among them.
    pub replicas: BTreeSet<u64>,
}

pub(super) async fn liveness(shell: &Shell, members: &[Member]) -> Outcome<Liveness> {
    let mut alive = BTreeSet::new();
    let mut replicas = BTreeSet::new();
    for member in members.iter().filter(|member| !member.client_urls.is_empty()) {
        let client = shell.client_of(member.client_urls.clone())?;
        if let Ok(status) = client.status(StatusRequest {}, shell.limit()).await
            && status.header.is_some_and(|header| header.member_id == member.id)
            && status.leader != 0
        {
            alive.insert(member.id);
            // Read replicas serve MemberList and ordinary learners reject it, which tells them
            // apart. A learner that was promoted after its status serves it too.
            let request = MemberListRequest { linearizable: false };
            if status.is_learner
                && let Ok(listed) = client.member_list(request, shell.limit()).await
                && listed.members.iter().any(|it| it.id == member.id && it.is_learner)
            {
                replicas.insert(member.id);
            }
        }
    }
    Ok(Liveness { alive, replicas })
}

/// Removes the old member, if it is still there, and adds the new one. Returns the instructions for
/// the operator.
async fn replace(shell: &Shell, old: Option<&Member>, wanted: &Wanted) -> Outcome<String> {
    let id = old.map(|old| old.id);
    let was_voter = old.is_some_and(|old| !old.is_learner);
    let client = shell.client()?;
    let urls = wanted.urls.join(",");
    let old = id.map_or_else(|| wanted.old.clone(), |id| format!("{id:x}"));
    let again = format!(
        "mainstayctl member replace {} --name={} --peer-urls={}",
        quoted(&old),
        quoted(&wanted.name),
        quoted(&urls)
    );
    let old = printable(&old);
    // NB: A request that got no response may still have been executed, so advise running the
    // command again, which re-examines the cluster.
    let failed = |error| {
        let after = format!(". To continue, run: {again}");
        Failure::from(error).with_context("", &after)
    };
    if let Some(id) = id {
        // Print the full command first, because the old member's URLs cannot be looked up once it
        // is removed.
        print(format!("If this command is interrupted, continue with: {again}\n").as_bytes())?;
        client.member_remove(MemberRemoveRequest { id }, shell.limit()).await.map_err(failed)?;
    }

    let mut request = MemberAddRequest { peer_urls: wanted.urls.clone(), is_learner: true };
    let added =
        add(shell, &client, &mut request, /* may_vote */ was_voter).await.map_err(failed)?;
    let new = added.member.as_ref().map_or(0, |member| member.id);
    let settings = settings(&wanted.name, new, &added.members, &urls);

    if !request.is_learner {
        return Ok(format!(
            "Member {old} is removed. Its replacement {new:x} was added as a voter, because \
             --max-learners\nallows no further learner. Start it with an empty data directory and \
             these settings:\n{settings}"
        ));
    }
    Ok(format!(
        "Member {old} is removed. Its replacement {new:x} is a learner, which does not vote \
         yet.\n\nNext steps:\n1. Start the new member with an empty data directory and these \
         settings:\n{settings}\n2. Unless it has --join or `unanimous`, run this command again to \
         make it a voter:\n{again}\n"
    ))
}

/// Adds a member, retrying for `SETTLE_TIME` while the cluster is unhealthy.
///
/// Read replicas may occupy all learner slots. With `may_vote`, it then changes `request` to add a
/// voter. Until that starts, it counts like the dead voter, so the quorum is no weaker than before.
async fn add(
    shell: &Shell,
    client: &Client,
    request: &mut MemberAddRequest,
    may_vote: bool,
) -> Result<MemberAddResponse, mainstay_client::Error> {
    let deadline = shell.runtime.now() + SETTLE_TIME;
    loop {
        let error = match client.member_add(request.clone(), shell.limit()).await {
            Ok(added) => return Ok(added),
            Err(error) => error,
        };
        match error.rejection() {
            Some(Rejection::UnhealthyCluster) if shell.runtime.now() < deadline => {
                shell.runtime.sleep(SETTLE_TIME / 10).await;
            }
            Some(Rejection::TooManyLearners) if may_vote && request.is_learner => {
                request.is_learner = false;
            }
            _ => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, learner: bool) -> Member {
        Member {
            id,
            name: format!("m{id}"),
            peer_urls: vec![format!("http://m{id}:2380")],
            client_urls: vec![format!("http://m{id}:2379")],
            is_learner: learner,
        }
    }

    fn step(members: &[Member], alive: &[u64], old: &str, urls: &[&str]) -> Result<Step, String> {
        let urls = urls.iter().map(|url| (*url).to_owned()).collect();
        let wanted = Wanted { old: old.to_owned(), name: String::new(), urls };
        next_step(members, &alive.iter().copied().collect(), &wanted)
    }

    #[test]
    fn a_dead_member_is_replaced_in_steps() {
        let mut members = vec![member(1, false), member(2, false), member(3, false)];
        let urls = vec!["http://m3:2380".to_owned()];
        let replace = Step::Replace { id: Some(3), name: "m3".to_owned(), urls };
        assert_eq!(step(&members, &[1, 2], "m3", &[]).as_ref(), Ok(&replace));
        assert_eq!(step(&members, &[1, 2], "3", &[]), Ok(replace));
        // The successor has the same URLs and another id, and no name before its start.
        members[2] = Member { id: 9, name: String::new(), ..member(3, true) };
        let again = |members: &[Member], alive| step(members, alive, "3", &["http://m3:2380"]);
        assert_eq!(again(&members, &[1, 2]), Ok(Step::Start { id: 9 }));
        members[2].name = "m3".to_owned();
        assert_eq!(again(&members, &[1, 2, 9]), Ok(Step::Promote { id: 9 }));
        assert_eq!(step(&members, &[1, 2, 9], "m3", &[]), Ok(Step::Promote { id: 9 }));
        members[2].is_learner = false;
        assert_eq!(again(&members, &[1, 2, 9]), Ok(Step::Done { id: 9 }));
    }

    #[test]
    fn an_interrupted_replacement_is_continued() {
        // The old member is removed, and its successor is not added.
        let mut members = vec![member(1, false), member(2, false)];
        let urls = ["http://m3:2380"];
        let add =
            Step::Replace { id: None, name: "m3".to_owned(), urls: urls.map(str::to_owned).into() };
        assert_eq!(step(&members, &[1, 2], "m3", &urls), Ok(add));
        let unknown = step(&members, &[1, 2], "m3", &[]).expect_err("the URLs are not known");
        assert!(unknown.contains("--peer-urls of its successor"), "{unknown}");
        assert!(step(&members, &[1, 2], "3", &urls).is_err(), "the name is not known");
        // The successor is added, but the response was lost.
        members.push(Member { name: String::new(), ..member(9, true) });
        assert_eq!(step(&members, &[1, 2], "m3", &[]), Ok(Step::Start { id: 9 }));
        assert!(step(&members, &[1, 2], "m3", &["http://other:1"]).is_err(), "the URLs differ");
        // The successor is starting. It has the name of the old member.
        members[2].name = "m3".to_owned();
        let starting = step(&members, &[1, 2], "m3", &[]).expect_err("it must not be removed");
        assert!(starting.contains("wait until it serves"), "{starting}");
        assert!(matches!(step(&members, &[1, 2], "9", &[]), Ok(Step::Replace { id: Some(9), .. })));
    }

    #[test]
    fn a_step_that_could_cost_the_quorum_is_rejected() {
        let members: Vec<Member> = (1..=5).map(|id| member(id, false)).collect();
        let rejected = |members: &[Member], alive: &[u64], old, urls: &[&str], why: &str| {
            let said = step(members, alive, old, urls).expect_err("rejected");
            assert!(said.contains(why), "{said}");
        };
        rejected(&members, &[1, 2, 3, 4, 5], "5", &[], "it is not dead");
        rejected(&members, &[1, 2], "5", &[], "3 of 4 voters must respond, and only 2 do");
        assert!(step(&members, &[1, 2, 3], "5", &[]).is_ok());
        rejected(&members, &[1, 2, 3, 4], "5", &["http://m1:2380"], "has one of these peer URLs");
        rejected(&members, &[1, 2, 3, 4], "77", &[], "there is no member 77");
        let mut with_learner = [&members[..], &[member(6, true)]].concat();
        assert!(step(&with_learner, &[1, 2, 3, 4], "5", &[]).is_ok(), "a read replica is down");
        with_learner[5].name.clear();
        rejected(&with_learner, &[1, 2, 3, 4], "5", &[], "start or remove it first");
        rejected(&members[..1], &[], "1", &[], "1 of 0 voters");
    }
}
