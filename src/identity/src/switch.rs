//! The decisions of `mainstayctl switch`, which replaces etcd with Mainstay on all members, or the
//! reverse. The command only makes the first write, so it may die at any time.
//!
//! **The way in** ([`way_in`]) is an atomic commit without a coordinator:
//!
//! 1. The command raises etcd's CORRUPT alarm for an [`Attempt`], which stops etcd's writes.
//! 2. A member is *frozen* once it has converted all rows up to the alarm.
//! 3. When all members are frozen, each one kills its etcd and makes a durable [`Promise`] with the
//!    digest of its state. It refuses instead if etcd's log has a later entry with an effect.
//! 4. A majority of equal promises commits the switch. It overlaps every quorum of etcd, so its
//!    state has all acknowledged writes. The other members follow it.
//!
//! A member takes its promise back only when no such majority can form any more. Lifting the alarm
//! is always safe: that takes a quorum of etcd, whose members then cannot promise.
//!
//! **The way back** ([`way_back`]) lets Mainstay's log decide. The command sets a fence, and each
//! member exports its state. One compare-and-swap then either releases or lifts that fence.

use std::collections::BTreeMap;

use mainstay_types::Index;
use serde::{Deserialize, Serialize};

use crate::History;

/// The HTTP path of a member's [`Status`].
pub const STATUS_PATH: &str = "/mainstay/switch";

/// The HTTP path of a [`Status`] for which the member has also made its slow checks.
pub const CHECK_PATH: &str = "/mainstay/switch/check";

/// How far the Raft index jumps when the program changes, so that it never seems to go back.
pub const INDEX_GAP: u64 = 1 << 20;

/// How many refusals a member remembers. A new attempt needs all members to have ended the last
/// one, so only concurrent commands need more than one.
const REFUSALS_MAX: usize = 8;

/// Names one run of the command. It is the member id of etcd's alarm, or the id of the fence: a
/// 16-bit tag, a recent Raft index in 40 bits, and 8 random bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Attempt(pub u64);

impl Attempt {
    const TAG: u64 = 0x4d53;
    const INDEX_MASK: u64 = (1 << 40) - 1;

    pub fn new(index: Index, random: u64) -> Self {
        Self((Self::TAG << 48) | ((index.0 & Self::INDEX_MASK) << 8) | (random & 0xff))
    }

    /// Returns `None` for the id of any other alarm or fence.
    pub fn of(id: u64) -> Option<Self> {
        (id >> 48 == Self::TAG).then_some(Self(id))
    }

    pub fn index(self) -> Index {
        Index((self.0 >> 8) & Self::INDEX_MASK)
    }

    /// Returns the index at which the next program's log begins. The members stop at different
    /// entries, because even rejected writes take an index, but they must begin at the same one.
    pub fn start(self) -> Index {
        Index(self.index().0 + INDEX_GAP)
    }
}

/// A member's vote for ending an attempt with one particular state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Promise {
    pub attempt: Attempt,
    pub digest: u64,
    pub revision: i64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Stage {
    /// The directory has not been part of a switch.
    #[default]
    Untouched,
    /// etcd runs as Mainstay's child.
    Etcd,
    /// etcd is stopped and locked out, and its files are unchanged.
    Promised(Promise),
    /// Mainstay has taken over with this state.
    Switched(Promise),
    /// Like `Etcd`, after a switch back with this state.
    Returned(Promise),
    /// Like `Etcd`, after the member has set its files aside to [follow](may_follow_etcd) peers
    /// that run etcd 3.`minor`.
    Emptied { minor: u64 },
}

/// What a member remembers on its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ballot {
    pub stage: Stage,
    /// The attempts for which the member will never vote, oldest first.
    pub refused: Vec<Attempt>,
    /// When Mainstay first ran beside etcd's old files, in seconds since 1970.
    pub retired_at: Option<u64>,
}

impl Ballot {
    pub fn at(stage: Stage) -> Self {
        Self { stage, ..Self::default() }
    }

    /// Records a refusal, which also takes back a promise for that attempt.
    pub fn refuse(&mut self, attempt: Attempt) {
        self.refused.push(attempt);
        self.refused.drain(..self.refused.len().saturating_sub(REFUSALS_MAX));
        if matches!(self.stage, Stage::Promised(it) if it.attempt == attempt) {
            self.stage = Stage::Etcd;
        }
    }
}

/// What a member tells its peers and the command, as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub cluster: u64,
    pub member: u64,
    /// A random number that tells this process from one on a copy of its directory.
    pub process: u64,
    pub runs_etcd: bool,
    pub ballot: Ballot,
    /// The attempt whose alarm or fence is in the member's state.
    pub attempt: Option<Attempt>,
    /// On the way in: whether the member has converted all rows up to that alarm.
    pub is_frozen: bool,
    /// On the way in: an attempt whose alarm the member has seen come and go.
    pub lifted: Option<Attempt>,
    /// On the way in: where each member's directory lies, by id. These become part of the state, so
    /// that a wrong directory is never taken for a lost disk, not even at the first start.
    pub places: BTreeMap<u64, String>,
    /// On the way back: the state that lies ready for etcd.
    pub exported: Option<Promise>,
    /// Why the member has made its last refusal.
    pub refusal: String,
    /// What an operator has to change before a switch.
    pub obstacles: Vec<String>,
    /// In a check: whether Mainstay would deny the role root to the caller's certificate.
    pub denies_caller: bool,
    /// What the member is still doing by itself before a switch. Empty when it is prepared.
    pub preparing: String,
    /// The minor versions of the etcd programs that accept the member's settings, best first.
    pub etcd_minors: Vec<u64>,
    /// The size of etcd's database.
    pub etcd_bytes: u64,
    /// A rough estimate of the time without writes.
    pub pause_millis: u64,
}

impl Status {
    pub fn has_refused(&self, attempt: Attempt) -> bool {
        self.ballot.refused.contains(&attempt)
    }

    /// Adds the places that `peer` knows. About itself, it knows best.
    pub fn learn_places(&mut self, peer: &Self) {
        for (id, place) in &peer.places {
            if *id == peer.member || !self.places.contains_key(id) {
                self.places.insert(*id, place.clone());
            }
        }
    }

    fn promise(&self) -> Option<Promise> {
        if let Stage::Promised(promise) = self.ballot.stage { Some(promise) } else { None }
    }
}

/// Everything that a decision depends on.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    pub own: &'a Status,
    /// The members that have responded at their registered URLs. That includes this process, unless
    /// it runs on a copy of a directory.
    pub present: &'a [Status],
    pub voters: &'a [u64],
    /// The voters, and the learners that have ever started.
    pub members: &'a [u64],
    /// The last entry in the member's state.
    pub applied: Index,
    /// Whether the member has waited long enough for a peer that is silent or not ready.
    pub is_late: bool,
}

impl Facts<'_> {
    fn count(&self, ids: &[u64], fits: impl Fn(&Status) -> bool) -> usize {
        self.present.iter().filter(|it| ids.contains(&it.member) && fits(it)).count()
    }

    fn is_unanimous(&self, fits: impl Fn(&Status) -> bool) -> bool {
        self.count(self.members, fits) == self.members.len()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// No attempt is open.
    Serve,
    /// Ask again soon.
    Wait,
    /// Make the next program's directory, and vote for it. Refuse if that fails.
    Vote(Attempt),
    /// Record a refusal. On the way in, let etcd run again.
    Refuse(Attempt),
    /// Propose to end the alarm or the fence, so that the current program serves again.
    Lift(Attempt),
    /// Propose that the fence is final.
    Release,
    /// Put the directory that was voted for in place.
    Commit,
    /// Retire etcd's files, and get the state from the members that have switched.
    Follow(Promise),
}

/// Decides for a member whose directory is etcd's.
pub fn way_in(facts: &Facts<'_>) -> Step {
    let Facts { own, present, voters, .. } = *facts;
    let is_original = present.iter().any(|it| it.member == own.member);
    // After a switch back, etcd's index is beyond the start of the earlier switch.
    let switched = present.iter().filter(|_| is_original).find_map(|it| match it.ballot.stage {
        Stage::Switched(promise) if facts.applied < promise.attempt.start() => Some(promise),
        _ => None,
    });
    if let Some(promise) = own.promise() {
        let attempt = promise.attempt;
        let agreeing = facts.count(voters, |it| it.promise() == Some(promise));
        let opposed = facts.count(voters, |it| {
            it.has_refused(attempt)
                || it.promise().is_some_and(|it| it.attempt == attempt && it != promise)
        });
        let is_lifted = present.iter().any(|it| it.lifted == Some(attempt));
        return match switched {
            Some(other) if other != promise => Step::Follow(other),
            Some(_) => Step::Commit,
            None if is_original && agreeing > voters.len() / 2 => Step::Commit,
            // The member could not read its own files.
            None if voters.is_empty() => Step::Wait,
            None if is_lifted || 2 * opposed >= voters.len() => Step::Refuse(attempt),
            None => Step::Wait,
        };
    }
    let is_frozen = |it: &Status, attempt| it.is_frozen && it.attempt == Some(attempt);
    if let Some(promise @ Promise { attempt, .. }) = switched {
        // A member that was merely slow has the same state, and needs no copy of it.
        let may_vote = is_frozen(own, attempt) && !own.has_refused(attempt);
        return if may_vote { Step::Vote(attempt) } else { Step::Follow(promise) };
    }
    let promised = || present.iter().filter_map(|it| Some(it.promise()?.attempt));
    let Some(attempt) = promised().chain(own.attempt).find(|it| !own.has_refused(*it)) else {
        return own.attempt.map_or(Step::Serve, Step::Lift);
    };
    let is_agreed =
        promised().any(|it| it == attempt) || facts.is_unanimous(|it| is_frozen(it, attempt));
    if present.iter().any(|it| it.has_refused(attempt)) {
        Step::Refuse(attempt)
    } else if is_original && is_agreed && is_frozen(own, attempt) {
        Step::Vote(attempt)
    } else if facts.is_late {
        Step::Refuse(attempt)
    } else {
        Step::Wait
    }
}

/// Decides for a running member of Mainstay. `is_released` describes the fence in its state.
pub fn way_back(facts: &Facts<'_>, is_released: bool) -> Step {
    let Facts { own, present, .. } = *facts;
    // The quorum may have left before this member has heard of the release.
    let has_left = |promise| present.iter().any(|it| it.ballot.stage == Stage::Returned(promise));
    if own.exported.is_some_and(has_left) {
        return Step::Commit;
    }
    let Some(attempt) = own.attempt else { return Step::Serve };
    let exported = |it: &Status| it.exported.filter(|it| it.attempt == attempt);
    let is_opposed = present.iter().chain([own]).any(|it| {
        it.has_refused(attempt) || exported(it).zip(exported(own)).is_some_and(|(a, b)| a != b)
    });
    match exported(own) {
        Some(_) if is_released => Step::Commit,
        _ if !is_released && (is_opposed || facts.is_late) => Step::Lift(attempt),
        None => Step::Vote(attempt),
        ours if facts.is_unanimous(|it| exported(it) == ours) => Step::Release,
        Some(_) => Step::Wait,
    }
}

/// Decides whether a member of Mainstay may set its files aside and run an empty etcd, given that
/// `etcd_voters` of its peers run etcd. `digest` is the one that its export would have. With
/// `is_current`, a leader has confirmed that `history` has all writes.
///
/// It must not if the others were rolled back, because it then has the only copy of later writes.
pub fn may_follow_etcd(
    facts: &Facts<'_>,
    history: &History,
    digest: u64,
    is_current: bool,
    etcd_voters: usize,
) -> bool {
    // A restored etcd has one entry for each member, and one that has served has more.
    let has_taken_over = matches!(facts.own.ballot.stage, Stage::Switched(it)
        if it.attempt.index().0 > facts.members.len() as u64);
    let has_had_no_leader = history.position(history.last).term.0 == 1 && !has_taken_over;
    let is_older = |it: Promise| it.digest == digest && history.last < it.attempt.start();
    let has_returned = |it: &Status| matches!(it.ballot.stage, Stage::Returned(it) if is_older(it));
    let is_unused = history.writes == 0 && facts.own.ballot.stage == Stage::Untouched;
    // We do not wait for silent peers, because etcd on this disk would not either: it would restore
    // the quorum. As in etcd, that loses writes if the other member of that quorum lacks them.
    let lacks_quorum = facts.present.iter().all(|it| it.runs_etcd || it.member == facts.own.member)
        || etcd_voters > facts.voters.len() / 2;
    // A member that is on its way back has a better directory for etcd.
    let is_returning = facts.own.attempt.is_some() || facts.own.exported.is_some();
    let has_nothing = (has_had_no_leader && lacks_quorum)
        || (is_unused && facts.applied == history.last && (is_current || lacks_quorum));
    !is_returning && (has_nothing || facts.present.iter().any(has_returned))
}
