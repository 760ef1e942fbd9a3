//! The messages between nodes. Each variant has only the fields that it needs. The transport may
//! lose, delay, reorder and duplicate all messages except [`Message::Propose`]. A repeated
//! [`Message::Propose`] would append its proposals twice, so the transport must never send it
//! again.

use mainstay_types::{Index, LogPosition, NodeId, Term};

use super::entry::{Entry, SnapshotMeta};
use super::input::{Proposal, ProposalId};
use super::ready::Rejection;

/// A message with its sender and receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The term of the sender when it sent the message.
    pub term: Term,
    /// The content.
    pub message: Message,
}

/// The kinds of message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Asks whether the receiver would vote for the sender in `next_term`. Neither the request nor
    /// the response is binding, and no term changes (Ongaro 2014, §9.6).
    PreVote {
        /// The term in which the sender would campaign. It is one more than the sender's own term.
        next_term: Term,
        /// The end of the sender's log.
        last: LogPosition,
        /// A position that the sender knows to be committed. If the receiver's log contains this
        /// position, the receiver learns that its log is committed up to there. That part may
        /// contain the membership change without which the receiver cannot campaign.
        commit: LogPosition,
    },
    /// The response to [`Message::PreVote`].
    PreVoteResponse {
        /// The term from the request, so that a response to an older request is not counted.
        next_term: Term,
        /// Whether the sender would vote for the receiver.
        granted: bool,
        /// A position that the sender knows to be committed. If the receiver's log contains this
        /// position, the receiver learns that its log is committed up to there. That part may
        /// contain the membership change without which the receiver cannot win.
        commit: LogPosition,
    },
    /// Asks for the receiver's vote in the term of the envelope.
    Vote {
        /// The end of the candidate's log.
        last: LogPosition,
        /// A position that the candidate knows to be committed, as in [`Message::PreVote`].
        commit: LogPosition,
        /// Whether the old leader asked for this campaign. Then the receiver votes even if it has
        /// heard that leader recently.
        transfer: bool,
    },
    /// The response to [`Message::Vote`]. A granted vote is sent only after it is durable.
    VoteResponse {
        /// Whether the vote was given.
        granted: bool,
    },
    /// Entries from the leader. They may not be durable at the leader yet, because this message
    /// promises nothing.
    Append {
        /// The position right before the first entry. The receiver must have it.
        prev: LogPosition,
        /// The entries. The list may be empty.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: Index,
    },
    /// The response to [`Message::Append`] and [`Message::InstallSnapshot`].
    AppendResponse(AppendResponse),
    /// Tells the receiver that the sender is still the leader. The clock triggers it, and it does
    /// not wait for the disk.
    Heartbeat {
        /// The commit index, but at most the index up to which the receiver is known to match the
        /// leader's log.
        commit: Index,
        /// The number of the leader's latest ReadIndex round. The response echoes it.
        round: u64,
    },
    /// The response to [`Message::Heartbeat`].
    HeartbeatResponse {
        /// The round from the heartbeat. The response confirms this round and all earlier ones.
        round: u64,
    },
    /// A snapshot has arrived completely at the receiver, and the receiver's *driver* has checked
    /// it. See `node/snapshot.rs`.
    InstallSnapshot {
        /// The last entry and the configuration of the snapshot.
        meta: SnapshotMeta,
    },
    /// Proposals that a follower forwards to the leader. The leader appends them only in the term
    /// of the envelope. So once the follower applies an entry of a later term, it knows that any of
    /// them still unapplied are lost.
    Propose {
        /// The proposals, in order.
        proposals: Vec<Proposal>,
    },
    /// The leader rejects a forwarded proposal.
    ProposeRejected {
        /// The rejected proposal.
        id: ProposalId,
        /// The reason.
        reason: Rejection,
    },
    /// Asks the leader which index a read that begins now must wait for.
    ReadIndex {
        /// Identifies the request. An id is never used twice, not even after a restart.
        forward: u64,
    },
    /// The response to [`Message::ReadIndex`].
    ReadIndexResponse {
        /// The id from the request.
        forward: u64,
        /// The index that the reader must have applied. `None` if the receiver of the request could
        /// not confirm that it is the leader.
        index: Option<Index>,
    },
    /// The leader asks the receiver to campaign immediately.
    TimeoutNow,
    /// Responds to a message from an older term. It only tells an outdated leader or candidate that
    /// a newer term exists.
    NewerTerm,
}

/// A follower's response to an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendResponse {
    /// The follower's log is equal to the leader's up to `matched`, and this part is durable.
    Accept {
        /// The last matching index.
        matched: Index,
    },
    /// The follower's log does not contain the position `prev` of the append.
    Reject {
        /// The `prev.index` of the rejected append.
        prev: Index,
        /// The last position in the follower's log that may match. Its index and its term are at
        /// most those of `prev`. The leader uses it to skip whole terms (Ongaro & Ousterhout 2014,
        /// end of §5.3).
        hint: LogPosition,
    },
}

impl Message {
    /// Returns the name of the variant, for logs and scripts.
    pub fn name(&self) -> &'static str {
        match self {
            Message::PreVote { .. } => "PreVote",
            Message::PreVoteResponse { .. } => "PreVoteResponse",
            Message::Vote { .. } => "Vote",
            Message::VoteResponse { .. } => "VoteResponse",
            Message::Append { .. } => "Append",
            Message::AppendResponse(_) => "AppendResponse",
            Message::Heartbeat { .. } => "Heartbeat",
            Message::HeartbeatResponse { .. } => "HeartbeatResponse",
            Message::InstallSnapshot { .. } => "InstallSnapshot",
            Message::Propose { .. } => "Propose",
            Message::ProposeRejected { .. } => "ProposeRejected",
            Message::ReadIndex { .. } => "ReadIndex",
            Message::ReadIndexResponse { .. } => "ReadIndexResponse",
            Message::TimeoutNow => "TimeoutNow",
            Message::NewerTerm => "NewerTerm",
        }
    }
}
