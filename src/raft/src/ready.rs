//! The work that a node wants the driver to do: the effects of all inputs since the driver last
//! asked.

use mainstay_types::{Index, NodeId, Term};

use super::entry::{Entry, HardState, SnapshotMeta};
use super::input::{ProposalId, ReadId, Ticket};
use super::message::{Envelope, Message};

/// Work for the driver. The driver must handle the fields in this order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ready {
    /// The leader or the role of this node has changed. This field comes first, because the driver
    /// may have to fail waiting requests before it responds to others.
    pub soft_state: Option<SoftState>,
    /// Messages that do not depend on unwritten data. They include a leader's appends, so the
    /// leader's disk and the disks of its peers work at the same time.
    pub messages_now: Vec<Envelope>,
    /// The term, vote and commit index to write. They may be written before or after `entries`.
    pub hard_state: Option<HardState>,
    /// The index at which the log must be truncated before `entries` are appended.
    pub truncate_from: Option<Index>,
    /// The entries to append. They follow the previously handed over entries without a gap.
    pub entries: Vec<Entry>,
    /// Identifies the writes of this `Ready`, called a hand-over. Write hand-overs in the order of
    /// their tickets, and step [`Input::Persisted`] when this one *and all earlier ones* are
    /// durable. A ticket without entries or hard state only waits for the earlier ones.
    ///
    /// [`Input::Persisted`]: super::Input::Persisted
    pub ticket: Option<Ticket>,
    /// Messages that depend on these writes, such as votes and acknowledgements. Send them only
    /// when the ticket is durable, so that a crash before then loses them too.
    pub messages_after_persist: Vec<Envelope>,
    /// The received snapshot to install (see `node/snapshot.rs`). Install it after all earlier log
    /// writes and before all later ones.
    pub install: Option<SnapshotMeta>,
    /// Entries to apply. They are on a quorum, but perhaps not durable on this node yet. The
    /// machine must not store an entry before [`Node::persisted`](super::Node::persisted) has
    /// reached it. There may be more of them in the next `Ready`.
    pub committed: Vec<Entry>,
    /// Reads that may be served when their index is applied.
    pub reads: Vec<ReadState>,
    /// Reads that have failed. The client may try again.
    pub failed_reads: Vec<FailedRead>,
    /// Proposals that are *certainly* not in the log.
    pub rejected: Vec<RejectedProposal>,
    /// Peers that need a snapshot.
    pub snapshots_to_send: Vec<SnapshotRequest>,
    /// Entries that peers need, and that only the disk has. Always step `Input::LogRead` for each
    /// of them.
    pub log_reads: Vec<LogRead>,
    /// Well-formed messages that a correct peer would not send. The node has rejected them. Log
    /// them at ERROR.
    pub violations: Vec<Violation>,
}

/// The leader and the role that this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SoftState {
    /// The node's term.
    pub term: Term,
    /// The leader of that term, if known.
    pub leader: Option<NodeId>,
    /// The role of the node.
    pub role: Role,
}

/// The role of a node in its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader or waits for one. Learners and removed nodes always have this role.
    Follower,
    /// Asks whether it could win, without a change of the term.
    PreCandidate,
    /// Asks for votes.
    Candidate,
    /// Leads.
    Leader,
}

/// A read with a known index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadState {
    /// The read.
    pub id: ReadId,
    /// The read may be served from a machine that has applied this index.
    pub index: Index,
}

/// A failed read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailedRead {
    /// The read.
    pub id: ReadId,
    /// The reason.
    pub reason: ReadFailure,
}

/// Why a read has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadFailure {
    /// No leader is known.
    #[error("there is no leader")]
    NoLeader,
    /// The leader changed while the read waited.
    #[error("the leader changed")]
    LeaderChanged,
    /// The leader did not respond within an election timeout.
    #[error("the leader did not respond")]
    Timeout,
}

/// A rejected proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RejectedProposal {
    /// The proposal.
    pub id: ProposalId,
    /// The reason.
    pub reason: Rejection,
}

/// Why a proposal was rejected. In all of these cases, the proposal is certainly in no log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// No leader is known.
    #[error("there is no leader")]
    NoLeader,
    /// The node does not lead, or does not lead any more.
    #[error("the node does not lead")]
    NotLeader,
    /// The leader is transferring leadership.
    #[error("leadership is being transferred")]
    TransferInProgress,
    /// Too many bytes are appended but not committed.
    #[error("too many bytes are uncommitted")]
    Overloaded,
    /// There may be an earlier membership change that is not applied.
    #[error("another membership change is pending")]
    ConfChangePending,
    /// The leader has committed nothing in its term, so it does not know whether a membership
    /// change is pending.
    #[error("the leader has not committed an entry of its term")]
    LeaderNotReady,
    /// The change does not fit the configuration.
    #[error("the membership change does not fit the configuration")]
    ConfChangeInvalid,
}

/// A peer that needs entries from the log on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRead {
    /// The peer.
    pub to: NodeId,
    /// The leader's term.
    pub term: Term,
    /// The first entry to read. It is not sent: the leader only needs its term for the append's
    /// `prev`. The driver chooses how many further entries to read.
    pub from: Index,
}

/// A peer that needs a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotRequest {
    /// The peer.
    pub to: NodeId,
    /// The leader's term. The envelope must contain this term even if the node is in a newer term
    /// by now.
    pub term: Term,
    /// The snapshot must contain at least this index. The applied state of the machine always does.
    pub at_least: Index,
}

impl SnapshotRequest {
    /// Makes the envelope for the snapshot. The sender transmits it before the content, and the
    /// receiver steps it after the content.
    pub fn envelope(&self, from: NodeId, meta: SnapshotMeta) -> Envelope {
        let message = Message::InstallSnapshot { meta };
        Envelope { from, to: self.to, term: self.term, message }
    }
}

/// A message that breaks the protocol, or a write that this node's own disk has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// Two nodes lead in one term.
    #[error("{other} leads in {term} too")]
    TwoLeaders {
        /// The term.
        term: Term,
        /// The other node that claims to lead.
        other: NodeId,
    },
    /// A leader sent entries that contradict entries committed on this node.
    #[error("{from} would truncate the committed entry {index}")]
    TruncatesCommitted {
        /// The sender.
        from: NodeId,
        /// The first contradicting entry.
        index: Index,
    },
    /// An append whose entries do not follow one another.
    #[error("{from} sent a malformed append")]
    MalformedAppend {
        /// The sender.
        from: NodeId,
    },
    /// This node has acknowledged entries that it does not have, because its disk reported a write
    /// as done and then lost it. The message is etcd's, and an etcd member stops in this case too.
    #[error(
        "tocommit({}) is out of range [lastIndex({})]. Was the raft log corrupted, truncated, or \
         lost?",
        acknowledged.0, last.0
    )]
    LostEntries {
        /// The index up to which the leader has an acknowledgement.
        acknowledged: Index,
        /// The last entry of this node's log.
        last: Index,
    },
}

impl Ready {
    /// Tells whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        // The driver asks this once in each turn of its loop, so it has to be cheap.
        self.soft_state.is_none()
            && self.messages_now.is_empty()
            && self.hard_state.is_none()
            && self.truncate_from.is_none()
            && self.entries.is_empty()
            && self.ticket.is_none()
            && self.messages_after_persist.is_empty()
            && self.install.is_none()
            && self.committed.is_empty()
            && self.reads.is_empty()
            && self.failed_reads.is_empty()
            && self.rejected.is_empty()
            && self.snapshots_to_send.is_empty()
            && self.log_reads.is_empty()
            && self.violations.is_empty()
    }
}
