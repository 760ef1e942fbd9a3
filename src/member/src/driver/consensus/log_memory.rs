//! Keeps the Raft log in memory within [`Pool::Log`](mainstay_budget::Pool::Log).
//!
//! The node may drop applied entries at any time, so they only get the memory that unapplied
//! entries leave. Unapplied entries are limited by backpressure: a leader makes proposals wait, and
//! a follower drops appends.
//!
//! ```text
//!   base ………………………… slowest follower …………… applied …………… last
//!        trimmed when needed │      the backlog of a leader     │
//! ```
//!
//! A leader's backlog includes the applied entries that a follower still needs. Otherwise, a burst
//! of large writes would push them out of memory, and a healthy follower would need a snapshot. But
//! a follower counts only while it is connected and less than [`LAG_ELECTIONS`] election timeouts
//! behind. So a slow or dead one does not hold the cluster up.

use std::collections::{BTreeSet, VecDeque};

use mainstay_raft::{Node, Role};
use mainstay_types::{Index, NodeId};

use crate::driver::requests::backpressure::Lanes;

/// The most bytes of applied entries that stay in memory, even if the pool is larger.
const APPLIED_BYTES_MAX: usize = 64 << 20;

/// The memory of an entry beyond what Raft counts: spare slots, the reference count and the
/// allocator's rounding.
const ENTRY_BYTES: u64 = 96;

/// A follower that lags by more than this many election timeouts no longer slows the leader down.
const LAG_ELECTIONS: usize = 2;

/// Decides when to trim the in-memory log and when to apply backpressure. See the module docs.
pub(in crate::driver) struct LogMemory {
    limit: usize,
    /// The limit at the start, from which the node has its own limits. Beyond it, the node would
    /// reject proposals that should wait.
    limit_max: usize,
    /// The log's last index at each of the last `lag_ticks` ticks, oldest first. A follower that
    /// has not reached the oldest one lags too much to be waited for.
    ends: VecDeque<Index>,
    lag_ticks: usize,
    /// The peers that have sent nothing since their connection failed.
    absent: BTreeSet<NodeId>,
}

/// Returns the memory of the entries after `index`.
pub(in crate::driver) fn bytes_after(node: &Node, index: Index) -> usize {
    let entries = node.last().index.0.saturating_sub(index.max(node.base().index).0);
    usize::try_from(node.log_bytes_after(index) + entries * ENTRY_BYTES).unwrap_or(usize::MAX)
}

impl LogMemory {
    pub(in crate::driver) fn new(limit: usize, election_ticks: u32) -> Self {
        let lag_ticks = LAG_ELECTIONS * election_ticks as usize;
        Self { limit, limit_max: limit, ends: VecDeque::new(), lag_ticks, absent: BTreeSet::new() }
    }

    pub(in crate::driver) fn resize(&mut self, limit: usize) {
        self.limit = limit.min(self.limit_max);
    }

    /// Notes that a heartbeat interval has passed.
    pub(in crate::driver) fn tick(&mut self, node: &Node) {
        if self.ends.len() >= self.lag_ticks {
            self.ends.pop_front();
        }
        self.ends.push_back(node.last().index);
    }

    pub(in crate::driver) fn heard(&mut self, peer: NodeId) {
        self.absent.remove(&peer);
    }

    pub(in crate::driver) fn lost(&mut self, peer: NodeId) {
        self.absent.insert(peer);
    }

    /// Tells whether the log has room for another small proposal, and for another large one. Large
    /// ones are admitted until the backlog fills half of the limit, and small ones until three
    /// quarters. The rest is for internal proposals. A follower always has room, because it only
    /// forwards proposals.
    pub(in crate::driver) fn room(&self, node: &Node) -> Lanes<bool> {
        if node.role() != Role::Leader {
            return Lanes { small: true, large: true };
        }
        // The backlog begins at the slowest follower. Ignore followers that are disconnected or
        // have not reached `oldest`, so that they cannot block writes.
        let oldest = self.ends.front().copied().unwrap_or_default().max(node.base().index);
        let counts =
            |(peer, matched): &(NodeId, Index)| *matched >= oldest && !self.absent.contains(peer);
        let needed = node.matched().filter(counts).map(|(_, matched)| matched);
        let backlog = bytes_after(node, needed.fold(done(node), Index::min));
        let quarter = self.limit.min(APPLIED_BYTES_MAX) / 4;
        Lanes { small: backlog < 3 * quarter, large: backlog < 2 * quarter }
    }

    /// Tells whether a follower has to refuse further entries.
    ///
    /// NB: A follower refuses entries only while it can shrink its backlog by applying or syncing.
    /// Otherwise, it could deadlock, because committing the backlog may take one more entry.
    pub(in crate::driver) fn is_full(&self, node: &Node) -> bool {
        let is_working = node.applied() < node.commit() || node.persisted() < node.last().index;
        is_working && bytes_after(node, done(node)) >= self.limit / 8 * 7
    }

    /// Returns the index up to which the log must be trimmed to fit its memory pool. `other_bytes`
    /// is the part of the pool that is used for something else. Returns `None` if the log fits, or
    /// if nothing can be trimmed.
    pub(in crate::driver) fn excess(&self, node: &Node, other_bytes: usize) -> Option<Index> {
        let mut low = node.base().index;
        let mut high = done(node);
        let available = self.limit.saturating_sub(other_bytes);
        let most = available.min(bytes_after(node, high) + APPLIED_BYTES_MAX);
        if low >= high || bytes_after(node, low) <= most {
            return None;
        }
        // Binary search for the lowest index after which the log fits.
        while low.next() < high {
            let middle = Index(low.0.midpoint(high.0));
            if bytes_after(node, middle) <= most {
                high = middle;
            } else {
                low = middle;
            }
        }
        Some(high)
    }
}

/// Returns the last index that is both applied and durable, so that it may be trimmed.
fn done(node: &Node) -> Index {
    node.applied().min(node.persisted())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mainstay_raft::{
        AppendResponse, ConfState, Config, Entry, Envelope, HardState, Input, Message, Payload,
        Proposal, ProposalId, Restored,
    };
    use mainstay_types::Term;

    use super::*;

    const MB: usize = 1 << 20;

    fn payload() -> Payload {
        Payload::Command(Bytes::from_static(&[0; MB]))
    }

    /// Returns a follower with the entries 2 to 101.
    fn follower(commit: u64, applied: u64) -> Node {
        let entry = |index| Entry { term: Term(1), index: Index(index), payload: payload() };
        let restored = Restored {
            entries: (2..=101).map(entry).collect(),
            applied: Index(applied),
            hard_state: HardState { term: Term(1), vote: None, commit: Index(commit) },
            ..Restored::bootstrap([NodeId(1), NodeId(2)], 1)
        };
        Node::new(Config::new(NodeId(1)), restored).expect("the parts fit")
    }

    /// Writes and applies everything at once.
    fn settle(node: &mut Node) {
        while let Some(ready) = node.take_ready() {
            ready.ticket.into_iter().for_each(|ticket| node.step(Input::Persisted(ticket)));
            ready
                .committed
                .last()
                .into_iter()
                .for_each(|last| node.step(Input::Applied(last.index)));
        }
    }

    #[test]
    fn applied_entries_get_only_the_memory_that_is_left() {
        let excess = |limit, applied, other| {
            LogMemory::new(limit * MB, 10).excess(&follower(101, applied), other * MB)
        };
        assert_eq!(excess(16, 101, 0), Some(Index(86)));
        assert_eq!(excess(16, 101, 6), Some(Index(92)));
        assert_eq!(excess(16, 50, 0), Some(Index(50)), "other entries stay");
        assert_eq!(excess(1000, 101, 0), Some(Index(38)), "a large pool is not filled");
        assert_eq!(excess(1000, 50, 0), None);
    }

    #[test]
    fn a_follower_refuses_entries_only_while_it_has_work() {
        let memory = LogMemory::new(16 * MB, 10);
        assert!(memory.is_full(&follower(101, 50)));
        assert!(!memory.is_full(&follower(101, 95)));
        assert!(
            !memory.is_full(&follower(50, 50)),
            "only a new leader's entry can commit the rest"
        );
    }

    #[test]
    fn large_proposals_wait_for_a_follower_unless_it_is_absent_or_far_behind() {
        let own = NodeId(1);
        let peer = NodeId(2);
        let conf_state = ConfState { voters: [own].into(), learners: [peer].into() };
        let restored = Restored { conf_state, ..Restored::bootstrap([own], 1) };
        let mut node = Node::new(Config::new(own), restored).expect("the parts fit");
        while node.role() != Role::Leader {
            node.step(Input::Tick);
            settle(&mut node);
        }
        let message =
            Message::AppendResponse(AppendResponse::Accept { matched: node.last().index });
        node.step(Input::Message(Envelope { from: peer, to: own, term: node.term(), message }));
        for sequence in 0..9 {
            node.step(Input::Propose(Proposal {
                id: ProposalId { boot: 1, sequence },
                payload: payload(),
            }));
        }
        settle(&mut node);
        let mut memory = LogMemory::new(16 * MB, 10);
        assert_eq!(memory.room(&node), Lanes { small: true, large: false });
        memory.lost(peer);
        assert!(memory.room(&node).large);
        memory.heard(peer);
        assert!(!memory.room(&node).large);
        memory.tick(&node);
        assert!(memory.room(&node).large, "it lacks entries from the oldest tick");
    }
}
