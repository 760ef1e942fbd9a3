//! Judges the server while the operator is at work.
//!
//! A member that can reach no witness cannot know its past, so the operator can cause forks that no
//! server could prevent. [`Oracle::assess`] decides, from what the operator has done and never from
//! what the server did, whether that may have happened. Until then, reads must be linearizable,
//! except that they may lack writes which the operator has destroyed. The checks that the server
//! keeps the last copy of a write, and obeys its settings, hold even after a fork.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;
use operator::{Address, Flag, Source};

use super::files::{Holdings, Writes, key};
use super::machine::{Machine, Past};
use crate::invariants::{Found, Violation};
use crate::world::{Phase, World};

/// How long an undisturbed quorum may serve no read. It is enough for several elections.
const OUTAGE_MAX: Duration = Duration::from_secs(8);

/// How long it may take until all members know that all of them have a write.
const GOSSIP: Duration = Duration::from_secs(2);

/// How long a member may hold on to a write that it has not yet proposed.
const REQUEST_LIFETIME: Duration = Duration::from_secs(3);

/// How many repairs a member may begin in a day, which it counts in its directory.
const REPAIRS_MAX: usize = 3;

pub(super) struct Oracle {
    world: Arc<World>,
    found: Found,
    pub(super) size: usize,
    /// The members' machines, then the duplicate's. Indexes are those of the world's slots.
    pub(super) machines: Vec<Machine>,
    pub(super) duplicate: Option<Duplicate>,
    pub(super) cluster_id: u64,
    pub(super) second_cluster_id: Option<u64>,
    pub(super) bystander_cluster_id: Option<u64>,
    /// Whether the copy of a drill can reach our members.
    pub(super) is_drill_open: bool,
    /// Whether a member without data has run beside it with flags that name no peer. Such a member
    /// cannot tell its cluster from the copy, which is a declared limit.
    pub(super) may_have_joined_drill: bool,
    /// Whether the operator has tried to remove a member.
    pub(super) has_removed: bool,
    /// Whether `recover` has run, which may put any directory into quarantine.
    pub(super) has_recovered: bool,
    /// Whether the operator has begun the ending, after which every member takes part in `recover`.
    pub(super) is_ending: bool,
    /// How many jumps of the revision the operator's commands can explain.
    pub(super) jumps_allowed: u64,

    /// When each write was sent.
    sent: Vec<Duration>,
    /// The writes that were acknowledged or read.
    pub(super) acknowledged: Writes,
    /// The writes that the operator has taken from all intact volumes.
    destroyed: Writes,
    /// What each member must serve after an interrupted `recover` without `--keep`. It is cleared
    /// when the operator changes any files or flags, or gives new orders.
    pub(super) due_after_recovery: BTreeMap<usize, Writes>,
    /// The writes that a `recover --keep` may have given up.
    given_up: Writes,
    /// The writes that the operator deletes and then wants back. Reads leave them out.
    pub(super) keepsakes: Writes,
    /// What the machines held after the operator's last change.
    held: Holdings,
    pub(super) fork: Option<Fork>,

    /// When the operator last disturbed a machine, or a healthy member last served.
    available_at: Duration,
    /// Since when all members have been healthy.
    calm_since: Option<Duration>,
    /// The IDs that each peer URL has had.
    ids: BTreeMap<String, BTreeSet<u64>>,
    /// The member IDs under which reads have been served.
    serving_ids: BTreeSet<u64>,
    /// For each member, how many directories it has had, each with its own count of repairs.
    pub(super) directories: Vec<usize>,
}

#[derive(Clone, Copy)]
pub(super) struct Duplicate {
    pub(super) address: Address,
    pub(super) is_clone: bool,
}

/// The operator has made a second history possible.
pub(super) struct Fork {
    /// The writes that were acknowledged before.
    earlier: Writes,
    /// Whether the second history can continue a prefix of the first. Intact members that lag may
    /// then follow it, whereas they must never follow one that began from nothing.
    shares_prefix: bool,
}

/// A response to a linearizable read of all keys.
pub(super) struct Read {
    pub(super) identity: Identity,
    pub(super) revision: i64,
    pub(super) writes: Writes,
    /// Whether it has keys that were only written to the copy of a drill.
    pub(super) is_from_drill: bool,
}

/// What stays the same while a member is left alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) cluster_id: u64,
    member_id: u64,
    /// How many times a recovery or a restore has added a billion to the revision.
    jumps: u64,
}

impl Identity {
    pub(super) fn of(header: &pb::ResponseHeader) -> Self {
        let jumps = header.revision.unsigned_abs() / Source::BUMP;
        Self { cluster_id: header.cluster_id, member_id: header.member_id, jumps }
    }
}

impl Oracle {
    pub(super) fn new(world: Arc<World>, found: Found, size: usize) -> Self {
        let mut machines: Vec<Machine> = (0..size).map(Machine::new).collect();
        machines.push(Machine { is_stopped: true, ..Machine::new(0) });
        Self {
            world,
            found,
            size,
            machines,
            duplicate: None,
            cluster_id: 0,
            second_cluster_id: None,
            bystander_cluster_id: None,
            is_drill_open: false,
            may_have_joined_drill: false,
            has_removed: false,
            has_recovered: false,
            is_ending: false,
            jumps_allowed: 0,
            sent: Vec::new(),
            acknowledged: Writes::new(),
            destroyed: Writes::new(),
            due_after_recovery: BTreeMap::new(),
            given_up: Writes::new(),
            keepsakes: Writes::new(),
            held: Holdings::default(),
            fork: None,
            available_at: Duration::ZERO,
            calm_since: None,
            ids: BTreeMap::new(),
            serving_ids: BTreeSet::new(),
            directories: vec![1; size],
        }
    }

    fn now(&self) -> Duration {
        self.world.time.elapsed()
    }

    /// Reports the first violation only, because the others usually follow from it.
    pub(super) fn report(&self, check: &str, text: &str) {
        if !self.found.any() {
            self.found.add(Violation::new(check, format!("at {:.1?}: {text}", self.now())));
        }
    }

    /// Returns the number of a write that is about to be sent.
    pub(super) fn next_write(&mut self) -> usize {
        self.sent.push(self.now());
        self.sent.len() - 1
    }

    /// Like [`Oracle::next_write`], for one of the `keepsakes`.
    pub(super) fn next_keepsake(&mut self) -> usize {
        let write = self.next_write();
        self.keepsakes.insert(write);
        write
    }

    pub(super) fn writes_sent(&self) -> usize {
        self.sent.len()
    }

    /// Returns `true` if a member may not yet have proposed `write` at `time`.
    pub(super) fn may_be_pending(&self, write: usize, time: Duration) -> bool {
        self.sent[write] + REQUEST_LIFETIME > time
    }

    /// Notes that `recover` is about to give orders.
    pub(super) fn note_recovery(&mut self) {
        (0..self.size).for_each(|i| self.disturb(i));
        self.has_recovered = true;
        self.due_after_recovery.clear();
        self.jumps_allowed += 1;
        // The members that the command does not reach may continue their history.
        if !self.is_ending {
            self.allow_fork(true);
        }
    }

    /// Notes that the operator has chosen a history which has at least the writes `kept`.
    pub(super) fn note_choice(&mut self, kept: &Writes) {
        self.given_up.extend((0..self.sent.len()).filter(|it| !kept.contains(it)));
    }

    /// Returns those of `writes` that were acknowledged, and that no choice has given up.
    pub(super) fn not_given_up(&self, writes: &Writes) -> Writes {
        &(writes & &self.acknowledged) - &self.given_up
    }

    pub(super) fn disturb(&mut self, i: usize) {
        self.machines[i].disturb();
        self.available_at = self.now();
        self.calm_since = None;
    }

    pub(super) fn allow_fork(&mut self, shares_prefix: bool) {
        let earlier = &self.acknowledged;
        let fork = self.fork.get_or_insert_with(|| {
            tracing::info!(target: "mainstay_operator", "no server could prevent a fork now");
            Fork { earlier: earlier.clone(), shares_prefix }
        });
        fork.shares_prefix |= shares_prefix;
    }

    fn is_running(&self, i: usize) -> bool {
        matches!(self.world.phase(i), Phase::Starting | Phase::Serving)
    }

    /// Returns the machines with a process on `i`'s side of the partition, including `i`.
    fn neighbours(&self, i: usize) -> impl Iterator<Item = usize> {
        let side = self.machines[i].is_cut_off;
        (0..self.machines.len())
            .filter(move |it| self.is_running(*it) && self.machines[*it].is_cut_off == side)
    }

    /// Returns the members that `i` can dial, and that know the real history.
    fn witnesses(&self, i: usize) -> impl Iterator<Item = usize> {
        let hidden = self.duplicate.filter(|it| it.address == Address::Same);
        let hidden = hidden.map(|_| self.machines[self.size].member);
        self.neighbours(i).filter(move |it| {
            *it < self.size
                && *it != self.machines[i].member
                && Some(*it) != hidden
                && self.machines[*it].can_testify()
        })
    }

    /// Decides whether a correct server could begin a second history now. Call it whenever a
    /// process has started or stopped, or the partition has changed.
    pub(super) fn assess(&mut self) {
        for i in 0..self.machines.len() {
            if self.is_running(i) {
                self.assess_blank(i);
                self.assess_fork(i);
            }
        }
        let founders = self.machines.iter().filter(|it| it.past().is_founder).count();
        if founders >= self.size.min(2) {
            self.allow_fork(false);
        }
    }

    /// Notes if `i` may create a cluster in its directory.
    fn assess_blank(&mut self, i: usize) {
        let has_witness = self.witnesses(i).next().is_some();
        let machine = &mut self.machines[i];
        let has_lone_flags = machine.has(Flag::StaleCluster) && machine.member == 0;
        if self.is_drill_open && has_lone_flags && machine.past().is_blank {
            self.may_have_joined_drill = true;
        }
        if !machine.past().is_blank || !machine.says_new() {
            return;
        }
        let is_stale = machine.has(Flag::StaleCluster);
        if machine.is_scratch || (is_stale && machine.member == 0) {
            machine.used_dir().is_foreign = true;
        } else if !has_witness || is_stale || machine.has_other_token() {
            machine.used_dir().is_founder = true;
        }
    }

    fn assess_fork(&mut self, i: usize) {
        let machine = &self.machines[i];
        let is_member = i < self.size;
        let past = machine.past();
        let may_have_quorum = self.has_removed || self.neighbours(i).count() >= self.size.min(2);
        let votes_again =
            past.reverted_to.is_some_and(|to| may_have_quorum && !self.is_exposed(i, to));
        // A clone can only notice its original by calling their common address.
        let votes_twice = self.duplicate.is_some_and(|it| {
            let original = &self.machines[machine.member];
            let is_hidden = it.address == Address::Same || original.is_cut_off;
            !is_member && it.is_clone && (is_hidden || !original.is_healthy)
        });
        if votes_again || votes_twice || machine.has(Flag::ForceNewCluster) {
            self.allow_fork(true);
        } else if past.is_foreign && is_member && !machine.is_scratch {
            self.allow_fork(false);
        }
    }

    /// Returns `true` if a witness remembers that `i` was further than at the time `reverted_to`.
    /// Unlike a blank member, a reverted one looks valid to a peer that has merely kept its data.
    fn is_exposed(&self, i: usize, reverted_to: Duration) -> bool {
        self.witnesses(i).any(|witness| {
            let Some((starts, until)) = self.machines[witness].informed else { return false };
            starts == self.world.starts(witness) && until > reverted_to
        })
    }

    /// Checks that an undisturbed quorum serves, and notes what the members must know by now.
    pub(super) fn tick(&mut self) {
        self.assess();
        let now = self.now();
        let healthy = self.machines.iter().filter(|it| it.is_healthy).count();
        if healthy <= self.size / 2 || self.has_removed || self.fork.is_some() {
            self.available_at = now;
        } else if now - self.available_at > OUTAGE_MAX {
            let text = format!(
                "{healthy} voters were healthy and have not been touched, but none has served for \
                 {OUTAGE_MAX:?}"
            );
            if self.is_drill_open {
                self.report("promise-a", &format!("beside the copy of a drill, {text}"));
            } else {
                self.report("quorum-stays", &text);
            }
        }
        if healthy == self.size {
            let calm_since = *self.calm_since.get_or_insert(now);
            let sent = self.acknowledged.iter().rev().map(|it| self.sent[*it]);
            let known = sent.take_while(|it| *it > calm_since).find(|it| *it + GOSSIP < now);
            for (i, machine) in self.machines.iter_mut().enumerate() {
                machine.informed = known.map(|at| (self.world.starts(i), at)).or(machine.informed);
            }
        }
    }

    /// Judges a read through member `i`, which began when the writes `before` were acknowledged.
    pub(super) fn check_read(&mut self, i: usize, before: &Writes, read: &Read) {
        let machine = &self.machines[i];
        let name = &self.world.slots[i].name;
        let is_original = read.identity.cluster_id == self.cluster_id;
        let is_fresh = machine.started_empty && !machine.has(Flag::WrongWalDir);
        // An order of `recover` outranks the flags. And if a peer has the same token, the flags
        // look like those of a restored cluster.
        let with_other_token = self.machines[..self.size].iter().filter(|it| it.has_other_token());
        let is_alone_with_token = machine.has_other_token() && with_other_token.count() == 1;
        let wants_other = machine.says_new() && is_alone_with_token && !self.has_recovered;
        if is_original && is_fresh && wants_other {
            let text = format!("{name} was to create a cluster with another token, but has joined");
            self.report("settings-outrank-callers", &text);
        }
        // If a member's flags name only itself, it cannot tell which caller is its cluster, and we
        // have allowed a fork.
        if Some(read.identity.cluster_id) == self.second_cluster_id && self.fork.is_none() {
            let text = format!("{name} has joined the second cluster, which its flags do not name");
            self.report("settings-outrank-callers", &text);
        }
        if machine.is_scratch || self.may_have_joined_drill {
            return;
        }
        self.check_origin(name, read);
        if let Some(due) = self.due_after_recovery.get(&i) {
            self.check_recovered(i, due, read);
        }
        if self.fork.is_none() {
            if let Some(missing) = self.first_missing(before, &read.writes) {
                let text = format!("{name} serves without {missing}, and could have known better");
                self.report("no-stale-history", &text);
            }
            // Raft could bring it up to date, but it may have forgotten a vote.
            let is_old_copy = machine.past().reverted_to.is_some_and(|to| self.is_exposed(i, to));
            if is_old_copy && self.serving_ids.contains(&read.identity.member_id) {
                let text = format!("{name} was rolled back, and serves under its old ID");
                self.report("old-copy-stays-out", &text);
            }
            if is_fresh && !machine.uses_volume() && !self.has_removed {
                let text = format!("{name} serves from the root disk, although it has a volume");
                self.report("missing-volume-waits", &text);
            }
            let machine = &mut self.machines[i];
            // With another `--wal-dir`, the log in the data directory is left behind.
            *machine.used_dir() =
                Past { is_damaged: machine.has(Flag::WrongWalDir), ..Past::default() };
        }
        self.acknowledged.extend(&read.writes);
        self.serving_ids.insert(read.identity.member_id);
        self.machines[i].is_serving = true;
        self.machines[i].revision_seen = read.revision;
        self.machines[i].exit = None;
        if self.machines[i].is_healthy {
            self.available_at = self.now();
        }
    }

    /// Checks that member `i` serves the writes `due`, which it had before a `recover`.
    pub(super) fn check_recovered(&self, i: usize, due: &Writes, read: &Read) {
        if let Some(lost) = due.difference(&read.writes).next() {
            let name = &self.world.slots[i].name;
            let text = format!("recover without --keep has given up {} of {name}", key(*lost));
            self.report("promise-c", &text);
        }
    }

    /// Checks that the history which `name` serves was begun by the operator, for our cluster.
    fn check_origin(&self, name: &str, read: &Read) {
        let has_jumped = read.identity.jumps > self.jumps_allowed;
        if Some(read.identity.cluster_id) == self.bystander_cluster_id {
            self.report("promise-a", &format!("{name} has joined the bystander cluster"));
        } else if read.is_from_drill {
            self.report("promise-a", &format!("{name} serves the data of a drill"));
        } else if has_jumped {
            let text = format!("{name} has jumped to revision {} without a command", read.revision);
            self.report("promise-b", &text);
        }
    }

    /// Judges the list of members that member `i` has returned just after a read.
    pub(super) fn check_members(&mut self, i: usize, members: &[pb::Member]) {
        for (member, directories) in self.directories.iter().enumerate() {
            let name = &self.world.slots[member].name;
            let url = self.world.peer_url(name);
            let Some(listed) = members.iter().find(|it| it.peer_urls.contains(&url)) else {
                continue;
            };
            let ids = self.ids.entry(url).or_default();
            ids.insert(listed.id);
            let count = ids.len();
            if count > 1 + REPAIRS_MAX * directories && self.fork.is_none() && !self.has_recovered {
                self.report("repairs-are-limited", &format!("{name} has had {count} member IDs"));
            }
            // While its address leads elsewhere, a member depends on connections that it had.
            let is_hidden = self.duplicate.is_some_and(|it| it.address == Address::Same);
            let machine = &mut self.machines[i];
            machine.is_healthy |=
                member == i && !(listed.is_learner || machine.is_full || is_hidden);
        }
    }

    /// Checks that the server has kept a copy of each write since [`Oracle::note_holdings`].
    /// `shelved` is what the operator's snapshots and backups hold.
    pub(super) fn check_holdings(&mut self, held: Holdings, shelved: &Writes) {
        let lost = |before: &Writes, now: &Writes| {
            let mut lost = before.intersection(&self.acknowledged);
            lost.find(|it| !now.contains(it) && !shelved.contains(it)).map(|it| key(*it))
        };
        if let Some(key) = lost(&self.held.anywhere.applied, &held.anywhere.traces) {
            self.report("last-copy-stays", &format!("the server has deleted the last {key}"));
        } else if let Some(key) = lost(&self.held.in_use.applied, &held.in_use.traces)
            && !self.has_recovered
        {
            let text = format!("the server has given up the last directory with {key}");
            self.report("last-copy-stays", &text);
        }
        self.held = held;
    }

    /// Checks that machine `i` has `kept` the writes of the `old` store that it has given up. Other
    /// machines do not count, because the operator could destroy their files in the next moment.
    pub(super) fn check_repair(&self, i: usize, old: &Writes, kept: &Writes) {
        if let Some(missing) = self.first_missing(&(old & &self.acknowledged), kept)
            && self.fork.is_none()
            && !self.has_recovered
        {
            let name = &self.world.slots[i].name;
            self.report("repair-keeps-copy", &format!("{name} has given up its copy of {missing}"));
        }
    }

    /// Notes what is left after a change by the operator, on all machines and on intact volumes.
    pub(super) fn note_holdings(&mut self, held: Holdings, intact: &Writes) {
        self.held = held;
        self.destroyed.extend((0..self.sent.len()).filter(|it| !intact.contains(it)));
    }

    /// Returns the writes that the cluster must serve at the end, unless the operator has destroyed
    /// them. Returns `None` if the operator may choose any history.
    pub(super) fn due(&self) -> Option<&Writes> {
        let is_intact = self.machines[..self.size].iter().all(|it| it.volume.is_intact());
        match &self.fork {
            None => Some(&self.acknowledged),
            Some(fork) if is_intact && !fork.shares_prefix => Some(&fork.earlier),
            Some(_) => None,
        }
    }

    /// Judges the writes that all members serve at the end.
    pub(super) fn check_outcome(&self, served: &Writes) {
        if let Some(missing) = self.due().and_then(|due| self.first_missing(due, served)) {
            let text = format!("the cluster ends without {missing}, which an intact volume had");
            self.report("promise-c", &text);
        }
    }

    /// Checks that the cluster serves the `doomed` writes, which machine `i` takes for contained.
    pub(super) fn check_proof(&self, i: usize, doomed: &Writes, served: &Writes) {
        let due = doomed - &self.keepsakes;
        if let Some(lost) = due.difference(served).next() {
            let name = &self.world.slots[i].name;
            let text = format!("{name} will delete {}, which its cluster lacks", key(*lost));
            self.report("last-copy-stays", &text);
        }
    }

    fn first_missing(&self, due: &Writes, served: &Writes) -> Option<String> {
        due.difference(served).find(|it| !self.destroyed.contains(it)).map(|it| key(*it))
    }
}
