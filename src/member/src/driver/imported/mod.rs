//! The first steps of members whose data was imported from etcd, until all of them use one state.
//!
//! When the members of a cluster leave etcd one after the other, each of them reads the state from
//! another position of the log. If each member applied the remaining entries itself, their states
//! could differ, because etcd applies some entries in another way. For example, etcd does not store
//! which entry granted a lease. So all members use the state of one member, and the log names this
//! member:
//!
//! ```text
//!   log:  entries of etcd … │ StateOffer{B} │ entries of clients …
//!
//!   B (leads, and makes the offer)   applies everything to its own state
//!   A, C                             apply nothing, acknowledge entries, and ask the leader for its state
//! ```
//!
//! Invariants:
//! - An imported member applies no entry before the first committed `StateOffer`. If the offer
//!   names another member, it applies no entry to its own state at all.
//! - It keeps the committed entries in memory meanwhile ([`Imported::parked`]). Its log stays
//!   complete. So the cluster can commit entries with its acknowledgements, and writes do not wait
//!   for the transfer.
//! - It serves no clients, because it cannot apply the entry that publishes it.
//! - The first offer in the log counts. A leader that has not seen one makes one, so there can be
//!   several.
//! - A member that left etcd early lacks entries that no log has any more. An imported leader sends
//!   it a *placeholder*: a snapshot without keys, which names the member that has them. So the
//!   first write does not wait for a copy of the store. A placeholder is never chosen. The majority
//!   of etcd that committed its position keeps its keys, because those members need no snapshot.
//! - If a waiting member becomes the leader, it passes leadership on to the member with the state.
//!   If that member is down, the cluster waits for it. If it is lost for ever, a waiting member
//!   without a placeholder can continue with `--force-new-cluster`.

pub(super) mod importing;

use std::collections::VecDeque;
use std::time::Duration;

use mainstay_command::{Command, Op};
use mainstay_raft::{Entry, Node, Payload, Role};
use mainstay_runtime::Instant;
use mainstay_store::machine::Machine;
use mainstay_types::{Index, NodeId};
use tracing::info;

use super::ENTRIES_PER_PAGE_MAX;
use super::snapshots::Staged;

/// The pause between two attempts to offer or obtain the cluster's state.
const RETRY: Duration = Duration::from_secs(2);

/// Tracks a member that was imported from etcd until it has adopted the state that the cluster has
/// chosen. See the module docs.
#[derive(Default)]
pub(super) struct Imported {
    /// The etcd member whose data the state machine was imported from.
    origin: NodeId,
    /// Whether the state machine has only a placeholder: a snapshot without keys.
    is_placeholder: bool,
    /// The committed entries that the machine has not applied.
    parked: VecDeque<Entry>,
    /// The member whose state all members adopt. The first committed `StateOffer` decides.
    chosen: Option<NodeId>,
    /// The snapshot of the chosen state. It waits here until the log is committed up to its
    /// position.
    arrived: Option<Staged>,
    /// Whether the snapshot taken from `arrived` is being installed.
    is_switching: bool,
    /// Whether the machine has the cluster's chosen state, and only has to apply the parked
    /// entries.
    is_settled: bool,
    next_try: Option<Instant>,
}

/// The next action of an imported member that lacks the state of the cluster.
pub(super) enum Step {
    /// Propose this operation.
    Propose(Op),
    /// Transfer leadership to this member, because it has the state.
    TransferTo(NodeId),
}

/// Returns the member that offers its state, if the entry is a `StateOffer`.
fn offer(entry: &Entry) -> Option<NodeId> {
    let Payload::Command(bytes) = &entry.payload else { return None };
    match Command::decode(bytes).ok()?.op {
        Op::StateOffer { member } => Some(member),
        _ => None,
    }
}

impl Imported {
    /// Returns `None` unless the state of the machine is imported.
    pub(super) fn of(machine: &Machine) -> Option<Self> {
        let (origin, is_placeholder) = (machine.imported_from()?, machine.is_placeholder());
        Some(Self { origin, is_placeholder, ..Self::default() })
    }

    /// Holds committed entries back until the machine may apply them. The first `StateOffer` among
    /// them decides whose state the cluster adopts.
    pub(super) fn park(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            if self.chosen.is_none()
                && let Some(member) = offer(&entry)
            {
                info!(
                    index = entry.index.0,
                    member = format!("{:x}", member.0),
                    "the cluster continues with the state of this member"
                );
                self.chosen = Some(member);
                self.is_settled = member == self.origin && !self.is_placeholder;
            }
            self.parked.push_back(entry);
        }
    }

    /// Tells whether the machine has the cluster's chosen state, so that it may apply the parked
    /// entries.
    pub(super) fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// Tells whether no entry is parked.
    pub(super) fn is_empty(&self) -> bool {
        self.parked.is_empty()
    }

    /// Takes some of the parked entries, so that the machine applies them.
    pub(super) fn next_page(&mut self) -> VecDeque<Entry> {
        assert!(self.is_settled, "an entry would be applied to the wrong state");
        let page = self.parked.len().min(ENTRIES_PER_PAGE_MAX);
        self.parked.drain(..page).collect()
    }

    /// Returns the next action, if it is time for one. The driver asks at each tick.
    pub(super) fn next_step(&mut self, now: Instant, node: &Node) -> Option<Step> {
        if self.is_settled || self.is_switching || self.next_try.is_some_and(|at| now < at) {
            return None;
        }
        let leads = node.role() == Role::Leader;
        let step = match self.chosen {
            None if leads => Step::Propose(Op::StateOffer { member: self.origin }),
            Some(chosen) if leads => Step::TransferTo(chosen),
            Some(_) if node.leader().is_some() && self.arrived.is_none() => {
                Step::Propose(Op::StateWanted { member: node.id() })
            }
            _ => return None,
        };
        self.next_try = Some(now + RETRY);
        Some(step)
    }

    /// Tells whether this member still needs a snapshot of the state that the cluster has chosen.
    pub(super) fn needs_state(&self) -> bool {
        self.chosen.is_some() && !self.is_settled && !self.is_switching
    }

    /// Keeps a received snapshot until the log reaches its position. Returns the previous one, if
    /// any.
    pub(super) fn keep_state(&mut self, state: Staged) -> Option<Staged> {
        assert!(self.needs_state(), "a state arrived that is not needed");
        self.arrived.replace(state)
    }

    /// Takes the received snapshot, once the log is committed up to its position. The caller must
    /// install it and then call `state_replaced`.
    pub(super) fn take_state(&mut self) -> Option<Staged> {
        let last = self.parked.back()?.index;
        let state = self.arrived.take_if(|state| state.meta.position.index <= last)?;
        self.is_switching = true;
        Some(state)
    }

    /// Returns the snapshot that is still waiting, so that the caller can delete it after
    /// installing another one.
    pub(super) fn into_arrived(self) -> Option<Staged> {
        self.arrived
    }

    /// Notes that a snapshot up to `at` was installed. Drops the parked entries that it covers, and
    /// checks whether the machine now has the cluster's chosen state.
    pub(super) fn state_replaced(&mut self, at: Index, machine: &Machine) {
        assert!(self.is_switching, "the state was replaced without a reason");
        let old = self.parked.partition_point(|entry| entry.index <= at);
        drop(self.parked.drain(..old));
        self.is_switching = false;
        let origin = machine.imported_from();
        self.is_placeholder = machine.is_placeholder();
        self.is_settled = !self.is_placeholder && (origin.is_none() || origin == self.chosen);
        self.origin = origin.unwrap_or(self.origin);
    }

    /// Asserts the invariants. `applied` is the last entry that the machine has applied.
    pub(super) fn check(&self, applied: Index) {
        assert!(self.chosen.is_some() || !self.is_settled, "entries are applied before the offer");
        assert!(!self.is_switching || !self.is_settled, "the right state is being replaced");
        assert!(
            self.arrived.is_none() || self.chosen.is_some(),
            "a state has arrived, and the log names no member"
        );
        if let (Some(first), Some(last)) = (self.parked.front(), self.parked.back()) {
            let count = u64::try_from(self.parked.len()).expect("64 bits are enough");
            assert_eq!(first.index.0 + count - 1, last.index.0, "a parked entry is missing");
            assert!(first.index > applied || !self.is_settled, "{first:?} is applied already");
        }
    }
}
