//! All inputs of a node. Nothing else can influence a node.

use std::fmt;

use bytes::Bytes;
use mainstay_types::{Index, LogPosition, NodeId};

use super::entry::{Entry, Payload, SnapshotMeta};
use super::message::Envelope;
use super::ready::LogRead;

/// One input. `Tick` stands for time. The time until `Persisted` arrives is the latency of the
/// disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// One unit of time has passed. All timeouts are counted in ticks.
    Tick,
    /// A message has arrived. Messages may be lost, delayed or repeated, and they may come from
    /// unknown nodes.
    Message(Envelope),
    /// A client of this node proposes an entry.
    Propose(Proposal),
    /// A client of this node wants to read everything that is committed at this moment.
    ReadIndex(ReadId),
    /// The writes of the `Ready` with this ticket, and all earlier writes, are durable.
    Persisted(Ticket),
    /// The machine has applied all entries up to this index. For every configuration entry among
    /// them, the driver must have stepped [`Input::ConfApplied`] before.
    Applied(Index),
    /// The machine has applied the configuration entry at `index` and everything before it.
    ConfApplied {
        /// The index of the entry.
        index: Index,
        /// Whether the machine accepted the change. If it did not, the change has no effect on any
        /// node.
        accepted: bool,
    },
    /// An operator, or a node that is about to stop, wants `target` to become the leader. Only the
    /// leader acts on it.
    TransferLeader(NodeId),
    /// A message to this peer could not be delivered.
    PeerUnreachable(NodeId),
    /// The connection to this peer broke. If the peer is the leader, it may have crashed, so this
    /// node no longer refuses to elect another one.
    PeerConnectionLost(NodeId),
    /// An offline peer is rebuilding its store from a copy of the state up to this index. This is
    /// only a hint, which saves the peer a needless snapshot.
    PeerCopies(NodeId, Index),
    /// The transfer of a snapshot that `Ready::snapshots_to_send` requested has ended.
    SnapshotSent {
        /// The receiver.
        to: NodeId,
        /// Whether the receiver's driver confirmed that it has received the whole snapshot.
        ok: bool,
        /// The last index the snapshot contains.
        at: Index,
    },
    /// The snapshot from `Ready::install` is durable, and the machine now uses it.
    SnapshotInstalled(SnapshotMeta),
    /// The node may drop the log up to and including this index from memory. It keeps entries that
    /// are not applied. Peers that still need dropped entries get a snapshot.
    Trim(Index),
    /// The driver keeps the entries from this index onwards on disk, so a lagging peer can get them
    /// instead of a snapshot. `None` means that it keeps none for peers.
    Retained(Option<Index>),
    /// From now on, this node begins each of its terms with this command instead of an empty entry.
    /// If it leads already, it appends the command immediately.
    Opening(Bytes),
    /// Another member has committed the log up to this position. This node supports no candidate
    /// that lacks it, including itself. Such a candidate could win only if voters have lost
    /// entries, as they do when their disks are reverted.
    CommittedElsewhere(LogPosition),
    /// The result of a read from `Ready::log_reads`. The first entry only supplies the term of
    /// `prev`. So with fewer than two entries there is nothing to send, and the peer gets a
    /// snapshot.
    LogRead(LogRead, Vec<Entry>),
}

/// A request to append an entry to the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// Identifies the proposal in rejections. The core does not compare it with anything.
    pub id: ProposalId,
    /// The content of the entry.
    pub payload: Payload,
}

/// The driver's id for a proposal. Rejections contain it, including rejections from the leader.
///
/// A rejection may arrive after the node has restarted. `boot` keeps it from matching a new
/// proposal with the same sequence number, which would then be proposed twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId {
    /// How many times the node has started.
    pub boot: u64,
    /// The number of the proposal since that start.
    pub sequence: u64,
}

/// The driver's id for a read. Only this node knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// Identifies one *hand-over*: the writes that one `Ready` passes to the disk. A hand-over may
/// contain entries, hard state, or neither. An empty one only waits for those before it.
///
/// `last` alone would be ambiguous. After a truncation and a second append at the same index, a
/// late confirmation of the old write would count for the new one. `number` distinguishes the two
/// writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    /// The number of the hand-over since the start of the node, counted from 1.
    pub number: u64,
    /// The end of the log after this hand-over.
    pub last: LogPosition,
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{} {}", self.number, self.last)
    }
}
