//! The configuration of a node, and the state that it restores when it starts.

use mainstay_types::{Index, LogPosition, NodeId, Term};

use super::entry::{Entry, HardState};
use super::membership::ConfState;

/// A node's limits. Times are in ticks, sizes in bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The node's own id.
    pub id: NodeId,
    /// The shortest time without a leader's message after which a follower campaigns. The real
    /// timeout is drawn at random between this value and twice this value. The leader's quorum
    /// check and a leadership transfer also last this long.
    pub election_ticks: u32,
    /// The time between heartbeats. Several of these intervals must fit in `election_ticks`.
    pub heartbeat_ticks: u32,
    /// Whether the node asks for pre-votes before it campaigns. Without pre-votes, a node that was
    /// cut off raises its term again and again, and its term then unseats a healthy leader when the
    /// node comes back.
    pub pre_vote: bool,
    /// Whether the first election timeout after a start is shortened (etcd's
    /// `--initial-election-tick-advance`). A sole voter then campaigns at its first tick. Other
    /// nodes campaign after two ticks at the earliest, but only with `pre_vote`. Without it, an
    /// early campaign would unseat a leader that they have not heard from yet.
    pub initial_election_tick_advance: bool,
    /// The most bytes in one append. A single larger entry is still sent.
    pub append_bytes_max: u64,
    /// The most appends that may be unacknowledged by one peer.
    pub inflight_max: usize,
    /// The most bytes that may be unacknowledged by one peer.
    pub inflight_bytes_max: u64,
    /// The node rejects proposals when the entries that are appended but not committed exceed this
    /// many bytes.
    pub uncommitted_bytes_max: u64,
    /// The most bytes of committed entries in one [`Ready`](super::Ready).
    pub committed_bytes_max: u64,
    /// The most committed entries in one [`Ready`](super::Ready).
    pub committed_entries_max: usize,
}

impl Config {
    /// Makes a configuration with etcd's proportions: one heartbeat per tick, and an election after
    /// ten ticks.
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            election_ticks: 10,
            heartbeat_ticks: 1,
            pre_vote: true,
            initial_election_tick_advance: false,
            append_bytes_max: 1 << 20,
            inflight_max: 256,
            inflight_bytes_max: 16 << 20,
            uncommitted_bytes_max: 256 << 20,
            committed_bytes_max: 4 << 20,
            committed_entries_max: 4096,
        }
    }

    pub(super) fn assert_sane(&self) {
        assert!(self.heartbeat_ticks > 0, "heartbeats need a period");
        assert!(
            self.election_ticks > self.heartbeat_ticks,
            "an election timeout must outlast a heartbeat"
        );
        assert!(self.inflight_max > 0 && self.inflight_bytes_max > 0, "a window must have room");
        assert!(self.committed_entries_max > 0, "a page must have room");
    }
}

/// The state that a node restores when it starts, from the log on disk and from the durable state
/// of the machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The durable term, vote and commit index.
    pub hard_state: HardState,
    /// The configuration at `applied`.
    pub conf_state: ConfState,
    /// The position right before the first entry. The log was last trimmed there, or replaced by a
    /// snapshot.
    pub base: LogPosition,
    /// The entries after `base`, without gaps.
    pub entries: Vec<Entry>,
    /// The last index that the machine has durably applied. Later entries are applied again.
    pub applied: Index,
    /// The seed for the node's random numbers. NB: It must differ at each start, because the ids of
    /// forwarded reads are derived from it. Otherwise, a late response to a request from before the
    /// restart could match a new request.
    pub seed: u64,
}

/// The position at which a new cluster's log begins.
///
/// No entry contains the configuration of the initial members. The log therefore begins after index
/// 1, as if it followed a snapshot. So every member that joins later with an empty log first
/// receives a snapshot, which contains the configuration.
const BOOTSTRAP: LogPosition = LogPosition::new(Index(1), Term(1));

impl Restored {
    /// Makes the state of one initial member of a new cluster. All initial members must get the
    /// same members.
    pub fn bootstrap(voters: impl IntoIterator<Item = NodeId>, seed: u64) -> Self {
        Self {
            hard_state: HardState { term: BOOTSTRAP.term, vote: None, commit: BOOTSTRAP.index },
            conf_state: ConfState::of_voters(voters),
            base: BOOTSTRAP,
            entries: Vec::new(),
            applied: BOOTSTRAP.index,
            seed,
        }
    }

    /// Makes the state of a member that joins an existing cluster and knows nothing yet.
    #[cfg(test)]
    pub fn joiner(seed: u64) -> Self {
        Self {
            hard_state: HardState::default(),
            conf_state: ConfState::default(),
            base: LogPosition::default(),
            entries: Vec::new(),
            applied: Index(0),
            seed,
        }
    }

    /// Checks that the parts fit together, and raises the term to the term of the last entry.
    ///
    /// The term can be too old after a crash, because the entries of a new term may reach the disk
    /// without the hard state that belongs to them. The node has promised nothing in that term, so
    /// no vote is lost.
    pub(super) fn checked(mut self) -> Result<Self, RestoreError> {
        let mut last = self.base;
        for entry in &self.entries {
            if entry.index != last.index.next() || entry.term < last.term {
                return Err(RestoreError::NotContiguous { last, next: entry.position() });
            }
            last = entry.position();
        }
        if self.hard_state.commit > last.index {
            return Err(RestoreError::CommitBeyondLog { commit: self.hard_state.commit, last });
        }
        if self.applied < self.base.index || self.applied > last.index {
            let applied = self.applied;
            let base = self.base;
            return Err(RestoreError::AppliedOutsideLog { applied, base, last });
        }
        if self.hard_state.term < last.term {
            self.hard_state.term = last.term;
            self.hard_state.vote = None;
        }
        self.conf_state.check();
        Ok(self)
    }
}

/// Why the restored state cannot be trusted. A member must not start with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The log has a gap, or its terms decrease.
    #[error("the log is not contiguous: {next} follows {last}")]
    NotContiguous {
        /// The last entry in order.
        last: LogPosition,
        /// The entry that does not follow it.
        next: LogPosition,
    },
    /// Entries that are known to be committed are missing.
    #[error("the log ends at {last} before the commit index {commit}: it has lost its tail")]
    CommitBeyondLog {
        /// The remembered commit index.
        commit: Index,
        /// The end of the log.
        last: LogPosition,
    },
    /// The machine's applied index is not within the log. If a crash interrupts the installation of
    /// a snapshot, the driver notices this before it creates the node and drops the log (see
    /// `node/snapshot.rs`).
    #[error("applied index {applied} is outside the log {base}..{last}")]
    AppliedOutsideLog {
        /// The machine's applied index.
        applied: Index,
        /// The position before the log.
        base: LogPosition,
        /// The end of the log.
        last: LogPosition,
    },
}
