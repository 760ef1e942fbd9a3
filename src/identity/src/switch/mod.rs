//! The decisions of `mainstayctl switch`, which replaces etcd with Mainstay on all members, or the
//! reverse. The command only gives the order and stops the writes, so it may die at any time.
//!
//! 1. The command shows root's credentials to each member. One of them names the [`Attempt`].
//! 2. The command stops all writes: with etcd's CORRUPT alarm, or with a fence in Mainstay's log.
//! 3. Each member builds the next program's directory, stops the previous program, and makes a
//!    durable [`Promise`] with the digest of its state ([`way_in`], [`way_back`]).
//! 4. With a majority of equal promises, the members start the next program on [`Trial`], where no
//!    client can reach it ([`once_promised`]).
//! 5. A [`Poll`] decides whether they commit or fall back. A member with a promise serves no client
//!    with either program until it knows that verdict.
//!
//! On the way in, a member promises only if etcd's log has no entry with an effect after the alarm.
//! A majority of promises overlaps every quorum of etcd, so their state has all acknowledged
//! writes. Lifting the alarm is always safe: that takes a quorum of etcd, whose members then cannot
//! promise. On the way back, a member promises only after a compare-and-swap has *released* the
//! fence, and from then on only the verdict to fall back lifts it.

mod poll;
mod steps;

use std::collections::BTreeMap;
use std::ops::Not;

use mainstay_types::Index;
use serde::{Deserialize, Serialize};

pub use self::poll::{Acceptance, Poll, Round, Verdict};
pub use self::steps::{Facts, Step, check_order, may_follow_etcd, once_promised, way_back, way_in};

/// The HTTP path of a member's [`Status`].
pub const STATUS_PATH: &str = "/mainstay/switch";

/// The HTTP path of a [`Status`] for which the member has also made its slow checks.
pub const CHECK_PATH: &str = "/mainstay/switch/check";

/// The HTTP path to which the command posts a [`Request`]. The response is a [`Reply`].
pub const ORDER_PATH: &str = "/mainstay/switch/order";

/// How far the Raft index jumps when the program changes, so that it never seems to go back.
pub const INDEX_GAP: u64 = 1 << 20;

/// How many verdicts to fall back a member remembers. A new attempt needs all members to have ended
/// the last one, so the second is only for a member whose disk was rolled back.
const REFUSALS_MAX: usize = 2;

/// Names one run of the command. It is the member id of etcd's alarm, or the id of the fence: a
/// 16-bit tag, a member's applied index in 40 bits, and 8 random bits. Later attempts are greater.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Attempt(pub u64);

impl Attempt {
    const TAG: u64 = 0x4d53;
    const INDEX_MASK: u64 = (1 << 40) - 1;

    pub fn new(index: Index, random: u64) -> Self {
        Self((Self::TAG << 48) | ((index.0 & Self::INDEX_MASK) << 8) | (random & 0xff))
    }

    /// Returns `None` for the id of any other alarm or fence. Any client of etcd 3.5 can raise an
    /// alarm with the tag, so this says nothing about who has done it.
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

/// The state with which a member has stopped the previous program.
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

/// What a member remembers on its disk. Release 0.4.0 wrote only the first three fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ballot {
    pub stage: Stage,
    /// The attempts whose verdict was to fall back, oldest first.
    pub refused: Vec<Attempt>,
    /// When Mainstay first ran beside etcd's old files, in seconds since 1970.
    pub retired_at: Option<u64>,
    /// The promise on the way back. Mainstay is stopped, and its files are unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returning: Option<Promise>,
    /// Whether the trial has begun. It may have crashed the process, so it is never repeated.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub has_tried: bool,
    /// The member's part in a verdict that it does not know yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub poll: Option<Poll>,
    /// Whether `poll` may have been lost. The member then only follows the others' verdict.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub abstains: bool,
    /// Whether etcd has begun on a restored backup, which the operator may have meant for Mainstay.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub was_restored: bool,
}

impl Ballot {
    pub fn at(stage: Stage) -> Self {
        Self { stage, ..Self::default() }
    }

    /// Returns the promise that binds the member, in either direction.
    pub fn promise(&self) -> Option<Promise> {
        match self.stage {
            Stage::Promised(promise) => Some(promise),
            _ => self.returning,
        }
    }

    /// Returns `true` if the member has a part in an attempt whose verdict it does not know.
    pub fn is_undecided(&self) -> bool {
        self.promise().is_some() || self.poll.is_some()
    }

    /// Returns `true` if `attempt` has fallen back, or if a later one has overtaken it.
    pub fn has_left_behind(&self, attempt: Attempt) -> bool {
        let is_overtaken = match self.stage {
            Stage::Switched(last) | Stage::Returned(last) => last.attempt > attempt,
            _ => false,
        };
        is_overtaken || self.refused.contains(&attempt)
    }

    /// Records the verdict to fall back, which frees the member from its promise.
    pub fn fall_back(&mut self, attempt: Attempt) {
        self.refused.push(attempt);
        self.forget_old_refusals();
        if matches!(self.stage, Stage::Promised(_)) {
            self.stage = Stage::Etcd;
        }
        self.returning = None;
        self.has_tried = false;
        self.poll = None;
        self.abstains = false;
    }

    /// Keeps only the newest refusals. A ballot from release 0.4.0 may have eight, which would
    /// leave no room for a poll in its 512-byte sector.
    pub fn forget_old_refusals(&mut self) {
        self.refused.drain(..self.refused.len().saturating_sub(REFUSALS_MAX));
    }
}

/// How far the next program has got in this process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Trial {
    #[default]
    NotBegun,
    Running,
    /// It has had a leader, with the promised members and data.
    Passed,
}

/// Why a member does not want an attempt to succeed. That alone decides nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Objection {
    pub attempt: Attempt,
    pub reason: String,
}

/// What a member tells its peers and the command, as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub cluster: u64,
    pub member: u64,
    /// A random number that tells this process from one on a copy of its directory.
    pub process: u64,
    /// Whether this process is etcd's parent, even if it runs no child at the moment.
    pub runs_etcd: bool,
    pub ballot: Ballot,
    /// The attempt that root has ordered from this process.
    pub order: Option<Attempt>,
    /// The attempt whose alarm or fence is in the member's state.
    pub attempt: Option<Attempt>,
    /// On the way in: whether the member has converted all rows up to that alarm.
    pub is_frozen: bool,
    /// On the way in: where each member's directory lies, by id. These become part of the state, so
    /// that a wrong directory is never taken for a lost disk, not even at the first start.
    pub places: BTreeMap<u64, String>,
    /// On the way back: the state that lies ready for etcd.
    pub exported: Option<Promise>,
    pub trial: Trial,
    /// The member's latest objection.
    pub objection: Option<Objection>,
    /// What an operator has to change before a switch.
    pub obstacles: Vec<String>,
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
    pub fn objects_to(&self, attempt: Attempt) -> bool {
        self.objection.as_ref().is_some_and(|it| it.attempt == attempt)
    }

    /// Adds the places that `peer` knows. About itself, it knows best.
    pub fn learn_places(&mut self, peer: &Self) {
        for (id, place) in &peer.places {
            if *id == peer.member || !self.places.contains_key(id) {
                self.places.insert(*id, place.clone());
            }
        }
    }
}

/// What the command asks of one member. It has no `Debug`, because it may contain a password.
#[derive(Clone, Serialize, Deserialize)]
pub struct Request {
    pub wish: Wish,
    /// Whether the command wants etcd to serve.
    pub is_back: bool,
    pub login: Login,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wish {
    /// Get ready as fast as possible: convert at full speed, or open the ports for a trial.
    Prepare,
    /// Name a new attempt, and take part in it.
    Begin,
    /// Take part in the attempt that another member has named.
    Join(Attempt),
}

/// How the command proves that it has the role root.
#[derive(Clone, Serialize, Deserialize)]
pub enum Login {
    /// With the certificate of its connection, if it has one.
    Certificate,
    Password {
        user: String,
        password: String,
    },
    /// With a signed token.
    Token(String),
}

/// The attempt that the member has been ordered to take part in, or why it rejects the [`Request`].
pub type Reply = Result<Option<Attempt>, String>;
