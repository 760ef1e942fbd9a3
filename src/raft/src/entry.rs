//! The entries of the log, and the state that must be on disk beside them. This is plain data. The
//! log on disk and the transport use these types, and they use no other part of the core.

use bytes::Bytes;
use mainstay_types::{Index, LogPosition, NodeId, Term};

use super::membership::{ConfChange, ConfState};

/// The memory that an entry without a payload needs. It counts towards the limits, so that a flood
/// of small entries is bounded too.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// One slot of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The term of the leader that created it.
    pub term: Term,
    /// Its index in the log.
    pub index: Index,
    /// Its content.
    pub payload: Payload,
}

impl Entry {
    /// Returns the index and the term. Together they identify the entry and all entries before it.
    pub fn position(&self) -> LogPosition {
        LogPosition::new(self.index, self.term)
    }

    /// Returns the approximate size of the entry in memory and on the wire. Limits use it.
    pub fn bytes(&self) -> u64 {
        self.payload.bytes() + ENTRY_OVERHEAD_BYTES
    }
}

/// The content of an entry. The core only interprets membership changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// A no-op. A new leader appends one first, because committing it also commits the remaining
    /// entries of older terms.
    Empty,
    /// A command for the state machine. The core does not interpret it.
    Command(Bytes),
    /// A change of the configuration. It takes effect when it is applied.
    ConfChange(ConfChange),
}

impl Payload {
    /// Returns the size of the data for the state machine.
    pub fn bytes(&self) -> u64 {
        let len = match self {
            Payload::Empty => 0,
            Payload::Command(bytes) => bytes.len(),
            Payload::ConfChange(change) => change.context.len(),
        };
        u64::try_from(len).expect("a length fits 64 bits")
    }
}

/// The state that a node must keep over a crash in addition to its log.
///
/// `term` and `vote` are promises, so a message that depends on them is sent only after they are
/// durable. `commit` only saves time at the next start. It may be too low, and it is never written
/// on its own. The log itself proves the part of the commit index that a node must not forget (see
/// the invariants of `Node`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term the node has seen.
    pub term: Term,
    /// The candidate that it voted for in that term.
    pub vote: Option<NodeId>,
    /// An index that is committed. Its entry was already durable on this node when this value was
    /// written.
    pub commit: Index,
}

/// Identifies a snapshot by the last entry that it contains and the configuration at that entry.
/// The driver keeps the content of the snapshot, and the core never sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The last entry that is applied in the snapshot.
    pub position: LogPosition,
    /// The configuration after that entry.
    pub conf_state: ConfState,
}
