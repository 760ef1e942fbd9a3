//! The state of a member. The driver publishes it in each turn.

use mainstay_raft::{Node, Role};
use mainstay_runtime::Instant;
use mainstay_types::{Index, LogPosition, NodeId, Term};

/// A member's state in some turn of the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    pub term: Term,
    pub leader: Option<NodeId>,
    /// When this member last lost a leader.
    pub(crate) leader_lost: Option<Instant>,
    pub role: Role,
    /// Whether this member is a learner, so that it has no vote.
    pub is_learner: bool,
    pub commit: Index,
    /// The index and term of the last applied entry. Response headers carry this term.
    pub applied: LogPosition,
    pub leader_changes: u64,
    /// Whether the alarm CORRUPT names this member. Then it neither serves reads nor leads.
    pub is_corrupt: bool,
    /// Whether the cluster is fenced for its return to etcd.
    pub is_fenced: bool,
    /// Whether pending entries have made no progress for longer than the request timeout, on a
    /// quorum or in this member's WAL. Reads still work then, because heartbeats need no disk.
    pub is_stalled: bool,
    /// Whether linearizable reads can skip the read barrier. That holds if this is the only member
    /// and it has applied all committed entries, including one of its own term (Ongaro 2014, §6.4).
    /// The driver clears this before anybody can learn of another commit.
    pub(crate) barrier_is_open: bool,
    /// Whether the member is about to stop. It still finishes requests, but ends open-ended streams
    /// and waits.
    pub is_draining: bool,
    pub stopped: Option<StopReason>,
}

impl NodeStatus {
    /// Makes the status before the first turn.
    pub fn new(applied: LogPosition) -> Self {
        Self {
            term: Term(0),
            leader: None,
            leader_lost: None,
            role: Role::Follower,
            is_learner: false,
            commit: applied.index,
            applied,
            leader_changes: 0,
            is_corrupt: false,
            is_fenced: false,
            is_stalled: false,
            barrier_is_open: false,
            is_draining: false,
            stopped: None,
        }
    }

    /// Tells whether clients have to continue their streams at another member.
    pub fn is_ending(&self) -> bool {
        self.is_draining || self.stopped.is_some()
    }

    /// Updates the status from the Raft node. Returns whether to wake the tasks that wait for a
    /// change. Another leader or role wakes them, but a new entry does not. This runs in each turn
    /// of the driver, so it does not allocate memory.
    pub(crate) fn update(&mut self, node: &Node, applied: LogPosition, own: NodeId) -> bool {
        let term = node.term();
        let commit = node.commit();
        assert!(term >= self.term, "the term went back from {} to {term}", self.term);
        assert!(commit >= self.commit, "the commit went back from {} to {commit}", self.commit);
        assert!(applied >= self.applied, "{applied} is applied after {}", self.applied);
        self.term = term;
        self.commit = commit;
        self.applied = applied;

        let is_current = node.applied() == commit && applied.term == term;
        self.barrier_is_open = node.leads_alone() && is_current;

        let leader = node.leader();
        let role = node.role();
        let is_learner = node.conf_state().is_learner(own);
        let wake = leader != self.leader || role != self.role || is_learner != self.is_learner;
        if leader != self.leader && leader.is_some() {
            self.leader_changes += 1;
        }
        self.leader = leader;
        self.role = role;
        self.is_learner = is_learner;
        wake
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// It was asked to stop.
    #[error("it was asked to stop")]
    Stopped,
    #[error("it was removed from the cluster")]
    Removed,
    /// A write or a check of its data failed. Only a restart can find out what is on disk.
    #[error("{0}")]
    Failed(String),
    /// It has recorded a problem with its data, which its next start repairs. The caller should
    /// start it again at once.
    #[error("{0}")]
    Repair(String),
}
