//! The end of a run: the operator undoes what can be undone, waits, and then does only what the
//! members ask for.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::alarm_request::AlarmAction;
use operator::{Action, Flag, Sequence};

use super::Operator;
use super::clients::name;
use super::files::quarantined_stores;
use super::oracle::Read;
use super::recover::Command;

/// How long the operator waits before each command. It is enough for the members to rejoin one
/// after the other.
const PATIENCE: Duration = Duration::from_secs(60);

const RECOVER_LIMIT: Duration = Duration::from_secs(300);

pub(super) const REMOVED: &str = "removed from the cluster";

/// The advice of a blank member with `existing` that finds no cluster.
const BEGIN_AGAIN: &str = "begin again with --initial-cluster-state=new";

/// The advice of a blank member with `existing` whose flags list other members than its cluster.
const CORRECT_LIST: &str = "members that `member list` shows";

/// Parts of the errors that tell the operator to give a member an empty directory.
const REMEDIES: [&str; 5] = [
    REMOVED,
    "replace this member",
    "member replace",
    "mainstayutl rebuild",
    "delete the old log first",
];

/// How a run came back to one healthy cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ending {
    pub exit: Exit,
    /// Whether the cluster lacks acknowledged writes, because the operator has destroyed them or
    /// has caused a second history.
    pub lacks_writes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exit {
    ByItself,
    /// The operator has replaced a member that was removed, or has followed the advice in an error.
    Remedy,
    Recover,
}

impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let exit = match self.exit {
            Exit::ByItself => "by itself",
            Exit::Remedy => "with a remedy",
            Exit::Recover => "with recover",
        };
        let data = if self.lacks_writes { "writes that the operator lost" } else { "all writes" };
        write!(f, "{exit}, {} {data}", if self.lacks_writes { "without" } else { "with" })
    }
}

/// Why the members are not one healthy cluster.
pub(super) enum Trouble {
    Unfinished(String),
    /// They agree on the membership, and all serve, but not the same keys.
    Diverged,
}

/// Returns the values of `--keep=` that a refusal of `recover` offers.
fn offered_choices(refusal: &str) -> Vec<&str> {
    let rests = refusal.split("--keep=").skip(1);
    let words = rests.filter_map(|it| it.split_whitespace().next());
    words.map(|it| it.trim_end_matches(|end: char| !end.is_alphanumeric())).collect()
}

/// Reads the member's name, its id and its new URL from an error that advises `member update`.
fn advised_update(error: &str) -> Option<(&str, u64, &str)> {
    let (id, url) = error.split_once("member update ")?.1.split_once(" --peer-urls=")?;
    Some((error.split(' ').next()?, u64::from_str_radix(id, 16).ok()?, url.trim_end_matches('`')))
}

impl Operator {
    pub(super) async fn end(&mut self, sequence: &Sequence) -> Option<Ending> {
        tracing::info!(target: "mainstay_operator", "Undo what can be undone.");
        if self.oracle().may_have_joined_drill {
            return None;
        }
        self.undo().await;
        self.oracle().is_ending = true;
        self.kept_cluster_id = None;
        let needs_no_command = heals_by_itself(sequence)
            && self.oracle().fork.is_none()
            && !self.oracle().has_recovered;
        let mut exit = Exit::ByItself;
        let mut remedies_left = 2;
        loop {
            let settled = self.settle(sequence).await;
            self.audit();
            let trouble = match settled {
                _ if self.found.any() => return None,
                Ok(read) => {
                    self.stop_drill().await;
                    (0..self.size).for_each(|i| self.check_proofs(i, &read));
                    let oracle = self.oracle();
                    oracle.check_outcome(&read.writes);
                    let lacks_writes = !oracle.acknowledged.is_subset(&read.writes);
                    return (!self.found.any()).then_some(Ending { exit, lacks_writes });
                }
                Err(trouble) => trouble,
            };
            if needs_no_command {
                self.oracle().report("heals-by-itself", &trouble);
            } else if remedies_left > 0 && self.follow_remedies(sequence).await {
                exit = exit.max(Exit::Remedy);
                remedies_left -= 1;
            } else if exit == Exit::Recover {
                self.oracle().report("promise-c", &format!("after recover, {trouble}"));
            } else if self.recover_if_asked().await {
                // A removed member can only be added again now that there is a quorum.
                exit = Exit::Recover;
                remedies_left = 2;
            } else {
                let text = format!("{trouble}, and no waiting member names `mainstayctl recover`");
                self.oracle().report("wait-has-exit", &text);
            }
            if self.found.any() {
                return None;
            }
        }
    }

    /// Checks the stores in quarantine that member `i` will delete after a week, against the `read`
    /// of the final cluster.
    fn check_proofs(&self, i: usize, read: &Read) {
        for folder in quarantined_stores(&self.world.slots[i].disk.data_dir()) {
            if folder.extension().is_some_and(|it| it == "contained") {
                let doomed = self.read_dir(&folder).anywhere.applied;
                self.oracle().check_proof(i, &doomed, &read.writes);
            }
        }
    }

    async fn undo(&mut self) {
        self.stop_second_cluster().await;
        self.stop_bystander().await;
        self.stop_duplicate().await;
        self.partition(&[]);
        let all: Vec<usize> = (0..self.size).collect();
        let mut changed = all.clone();
        changed.retain(|&i| {
            self.applies(Action::FixFlags, i)
                || self.applies(Action::Mount, i)
                || self.machine(i).volume_owner != i
        });
        for &i in &changed {
            self.kill(i).await;
        }
        self.change_files(|this| {
            for i in 0..this.size {
                this.set_full(i, false);
                for action in [Action::FixFlags, Action::Mount] {
                    if this.applies(action, i) {
                        this.change(action, i, 0);
                    }
                }
            }
            for i in 0..this.size {
                let holder = (i + 1..this.size).find(|it| this.machine(*it).volume_owner == i);
                holder.inspect(|holder| this.swap(i, *holder));
            }
        });
        let mut down = all;
        down.retain(|i| std::mem::take(&mut self.machine(*i).is_stopped) || changed.contains(i));
        self.start(&down).await;
    }

    /// Waits for one healthy cluster, and returns what it serves.
    async fn settle(&mut self, sequence: &Sequence) -> Result<Read, String> {
        let may_be_full = sequence.steps.iter().any(|it| it.action == Action::Fill);
        let until = self.now() + PATIENCE;
        let mut divergences = 0;
        loop {
            self.pause(Duration::from_secs(1)).await;
            for step in sequence.steps.iter().filter(|it| it.action == Action::Demote) {
                self.promote(&step.members).await;
            }
            let waiting = (0..self.size).find(|i| !self.machine(*i).is_serving);
            let outcome = match waiting {
                Some(i) => Err(Trouble::Unfinished(format!("{} does not serve", name(i)))),
                None => self.inspect().await,
            };
            if may_be_full && waiting.is_none() {
                self.disarm_no_space().await;
            }
            match outcome {
                Ok((_, read)) => return Ok(read),
                Err(Trouble::Unfinished(why)) if self.now() > until || self.found.any() => {
                    return Err(why);
                }
                Err(Trouble::Unfinished(_)) => {}
                // A write that has timed out can take effect between two of our reads.
                Err(Trouble::Diverged) if divergences < 2 => divergences += 1,
                Err(Trouble::Diverged) => {
                    let text = "the voters of one cluster serve different keys";
                    self.oracle().report("one-history", text);
                    return Err(text.to_owned());
                }
            }
        }
    }

    /// Checks that all members are voters of one cluster, accept a write, and serve the same keys.
    pub(super) async fn inspect(&mut self) -> Result<(Vec<pb::Member>, Read), Trouble> {
        let mut client = self.client.clone();
        let size = self.size;
        // If `recover` adds a member with `--read-replica` to a cluster, that member gets no vote.
        let allows_learners = self.world.has_read_replicas() && self.oracle().has_recovered;
        let inspection = async move {
            let fails = |i, what| Trouble::Unfinished(format!("{} {what}", name(i)));
            let mut first = None;
            for i in 0..size {
                let members = client.admin.member_list(&name(i)).await;
                let members = members.map_err(|_| fails(i, "does not serve"))?;
                let voters = members.iter().filter(|it| !it.is_learner || allows_learners).count();
                if (voters, members.len()) != (size, size) {
                    return Err(fails(i, "does not list all members as voters"));
                } else if *first.get_or_insert_with(|| members.clone()) != members {
                    return Err(fails(i, "lists other members than m1"));
                }
            }
            for i in 0..size {
                client.write(i).await.then_some(()).ok_or_else(|| fails(i, "accepts no write"))?;
            }
            let read = client.read(0).await.ok_or_else(|| fails(0, "does not serve"))?;
            for i in 1..size {
                let other = client.read(i).await.ok_or_else(|| fails(i, "does not serve"))?;
                (other.writes == read.writes).then_some(()).ok_or(Trouble::Diverged)?;
            }
            Ok((first.unwrap_or_default(), read))
        };
        self.during(inspection).await
    }

    /// Tries to promote those of `members` that are learners.
    async fn promote(&mut self, members: &[usize]) {
        let urls = Vec::from_iter(members.iter().map(|i| self.world.peer_url(&name(*i))));
        let mut admin = self.client.admin.clone();
        for (via, list) in self.live_members().await {
            for it in list.iter().filter(|it| it.is_learner && urls.contains(&it.peer_urls[0])) {
                // After an error, the next inspection fails and we come back.
                let _ = self.during(admin.member_promote(&name(via), it.id)).await;
            }
        }
    }

    /// As with etcd, whoever frees a disk also disarms the alarm.
    async fn disarm_no_space(&mut self) {
        let mut admin = self.client.admin.clone();
        let disarm = async move {
            let alarms = admin.alarm(&name(0), AlarmAction::Get, pb::AlarmMember::default()).await;
            for alarm in alarms.unwrap_or_default() {
                if alarm.alarm() == pb::AlarmType::Nospace {
                    // After an error, the next inspection fails and we come back.
                    let _ = admin.alarm(&name(0), AlarmAction::Deactivate, alarm).await;
                }
            }
        };
        self.during(disarm).await;
    }

    /// Returns each member that has a quorum, with the members that it lists.
    async fn live_members(&mut self) -> Vec<(usize, Vec<pb::Member>)> {
        let mut admin = self.client.admin.clone();
        let mut live = Vec::new();
        for i in 0..self.size {
            live.extend(self.during(admin.member_list(&name(i))).await.map(|list| (i, list)));
        }
        live
    }

    /// Replaces the members that the operator has removed, and does what the errors of the others
    /// say. Returns `true` if there was anything to do.
    async fn follow_remedies(&mut self, sequence: &Sequence) -> bool {
        let did = |action| sequence.steps.iter().any(|it| it.action == action);
        let has_removed = self.oracle().has_removed || did(Action::SetFlag(Flag::ForceNewCluster));
        let all = Vec::from_iter(0..self.size);
        let finds_no_cluster =
            |i: &usize| self.machine(*i).exit.as_ref().is_some_and(|it| it.contains(BEGIN_AGAIN));
        if all.iter().all(finds_no_cluster) {
            tracing::info!(target: "mainstay_operator", "Begin again.");
            all.iter().for_each(|i| self.machine(*i).added_with = None);
            self.restart(Action::Wipe, &all, 0).await;
            return true;
        }
        let mut leftovers = Vec::new();
        for i in 0..self.size {
            if self.is_leftover(i).await {
                leftovers.push(i);
            }
        }
        for &i in &leftovers {
            self.move_directory_away(i).await;
        }
        let mut has_followed = false;
        for i in 0..self.size {
            let live = self.live_members().await;
            if live.iter().any(|(it, _)| *it == i) {
                continue;
            }
            let url = self.world.peer_url(&name(i));
            let listed =
                live.first().map(|(_, list)| list.iter().find(|it| it.peer_urls == [&*url]));
            let exit = self.machine(i).exit.clone().unwrap_or_default();
            if exit.contains(CORRECT_LIST) && !live.is_empty() {
                tracing::info!(target: "mainstay_operator", exit, "Correct {}.", name(i));
                has_followed = true;
                self.kill(i).await;
                self.set_initial_cluster(i, &live[0].1);
                self.start(&[i]).await;
                continue;
            }
            let is_asked = REMEDIES.iter().any(|it| exit.contains(it))
                || leftovers.contains(&i)
                // Whoever swaps volumes and then uses them gets directories of other members.
                || (did(Action::Swap) && !exit.is_empty());
            if !(is_asked || (has_removed && listed == Some(None))) {
                continue;
            }
            tracing::info!(target: "mainstay_operator", exit, "Replace {}.", name(i));
            has_followed = true;
            self.move_directory_away(i).await;
            let is_gone = match listed {
                Some(Some(member)) => self.remove(i, member.id).await,
                Some(None) => true,
                None => false,
            };
            if is_gone {
                self.add_again(i, /* is_learner */ false).await;
            }
            self.start_stopped(&[i]).await;
            self.pause(Duration::from_secs(10)).await;
        }
        has_followed
    }

    /// Runs `recover` if a member that waits has named it, or if two clusters serve. Returns `true`
    /// if so.
    async fn recover_if_asked(&mut self) -> bool {
        let live = self.live_members().await;
        let is_waiting = |i: &usize| live.iter().all(|(it, _)| it != i);
        let names_recover = |i: usize| {
            let exit = self.machine(i).exit.clone().unwrap_or_default();
            exit.contains("mainstayctl recover") || self.world.logs.names_recover(&name(i))
        };
        let is_asked = (0..self.size).filter(is_waiting).any(names_recover);
        let is_split = live.iter().any(|it| it.1 != live[0].1) && self.oracle().fork.is_some();
        if !is_asked && !is_split {
            return false;
        }
        tracing::info!(target: "mainstay_operator", "Run recover.");
        let peer_urls = self.peer_urls(0..self.size);
        let mut command = Command { peer_urls, allows_empty: true, ..Command::default() };
        let mut result = self.recover(&command, RECOVER_LIMIT).await;
        // A refusal that asks for a choice has changed nothing, so this is still one command.
        if let Err(refusal) = &result
            && let Some(choice) = self.choose(&offered_choices(refusal))
        {
            command.keep = Some(choice);
            result = self.recover(&command, RECOVER_LIMIT).await;
        }
        // If no member has data any more, the only offer is a stranger, such as a drill's copy.
        if let Err(refusal) = &result
            && command.keep.is_none()
            && refusal.contains("leave one out with --without")
        {
            command.without = offered_choices(refusal).into_iter().map(str::to_owned).collect();
            result = self.recover(&command, RECOVER_LIMIT).await;
        }
        if let Err(error) = &result
            && let Some((member, id, url)) = advised_update(error)
        {
            let mut admin = self.client.admin.clone();
            // After an error, `recover` fails again.
            let _ = self.during(admin.member_update(member, id, url)).await;
            result = self.recover(&command, RECOVER_LIMIT).await;
        }
        if let Err(error) = result {
            self.oracle().report("promise-c", &format!("recover fails: {error}"));
        }
        true
    }

    /// Picks a value for `--keep`: the member with the most writes that are due, or any member if
    /// the operator has caused histories that are equally valid.
    fn choose(&mut self, offered: &[&str]) -> Option<String> {
        // The operator would never choose the copy of a drill.
        let mut choices = offered.to_vec();
        choices.retain(|it| self.member_called(it).is_some());
        if choices.is_empty() {
            return None;
        }
        let due = self.oracle().due().cloned();
        let Some(due) = due else { return Some((*self.rng.pick(&choices)).to_owned()) };
        let due_writes_of = |choice: &str| {
            let member = self.member_called(choice)?;
            let held = self.read_dir(&self.world.slots[member].disk.data_dir()).in_use.traces;
            Some(held.intersection(&due).count())
        };
        choices.iter().max_by_key(|it| due_writes_of(it)).map(|it| (*it).to_owned())
    }

    /// Returns `true` if member `i` still serves another cluster than the one that was kept, from a
    /// directory in which the operator has let one begin. `recover` never touches such a process.
    async fn is_leftover(&mut self, i: usize) -> bool {
        let past = self.machine(i).past();
        let Some(kept) = self.kept_cluster_id else { return false };
        // After a fork, the operator may also have added it to the wrong side.
        let was_added = self.machine(i).added_with.is_some() && self.oracle().fork.is_some();
        if !past.is_foreign && !past.is_founder && !was_added {
            return false;
        }
        let mut client = self.client.clone();
        self.during(client.read(i)).await.is_some_and(|it| it.identity.cluster_id != kept)
    }

    /// Stops member `i`, and gives it an empty directory.
    async fn move_directory_away(&mut self, i: usize) {
        self.machine(i).is_stopped = true;
        self.kill(i).await;
        self.change_files(|this| {
            let moved = this.read_dir(&this.world.slots[i].disk.data_dir());
            this.moved_away.extend(moved.anywhere.traces);
            this.change(Action::Wipe, i, 0);
        });
    }
}

/// Returns `true` if `sequence` must end without a command, unless it has allowed a fork: either it
/// destroys nothing, or it damages only a minority, and not so often that the repairs run out.
/// Half the voters are no minority, so a cluster of two waits for `recover` after any damage.
fn heals_by_itself(sequence: &Sequence) -> bool {
    let mut damaged = BTreeSet::new();
    let mut restarts = vec![0; sequence.members];
    let mut interferes = false;
    for step in &sequence.steps {
        match step.action {
            Action::Wipe
            | Action::Revert
            | Action::Damage(_)
            | Action::Delete(_)
            | Action::RevertPart(_)
            | Action::Reuse
            | Action::Bystander(_) => damaged.extend(step.members.iter().copied()),
            Action::Restore(_)
            | Action::Remove
            | Action::Replace
            | Action::Demote
            | Action::HandOver(_)
            | Action::Comeback
            | Action::RollBack
            | Action::DamagedSurvivor => return false,
            // These can use up a member's repairs, or put its damage on another member's volume.
            Action::Swap
            | Action::Fill
            | Action::CrashLoop
            | Action::BlankDuplicate(_)
            | Action::ClonedDuplicate(_) => interferes = true,
            _ => {}
        }
        if step.action.restarts() || matches!(step.action, Action::Kill | Action::Partition) {
            step.members.iter().for_each(|i| restarts[*i] += 1);
        }
    }
    damaged.is_empty()
        || (!interferes
            && damaged.len() * 2 < sequence.members
            && damaged.iter().all(|i| restarts[*i] <= 3))
}
