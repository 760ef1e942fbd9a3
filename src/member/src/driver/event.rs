//! The events that the driver handles. Nothing else changes the Raft node.

use std::time::Duration;

use mainstay_datadir::findings::Finding;
use mainstay_errors::ServeError;
use mainstay_raft::Envelope;
use mainstay_runtime::Instant;
use mainstay_storage::{FlushJob, StorageError};
use mainstay_store::auth::Principal;
use mainstay_store::cluster::{Change, Member};
use mainstay_store::machine::snapshot::Sender;
use mainstay_types::{Index, LeaseId, LogPosition, NodeId, Origin, Term};
use tokio::sync::oneshot;

use super::consensus::wal_writer::{WalJob, WalReport};
use super::requests::backpressure::Proposed;
use super::requests::reads;

/// The members after a change. `None` means that Raft did not accept the change, so it is in no
/// log.
pub(crate) type MembersResult = Result<Option<Vec<Member>>, ServeError>;

pub(crate) type MembersReply = oneshot::Sender<MembersResult>;

/// A copy of the state for another member.
pub struct StateCopy {
    pub sender: Sender,
    /// Completes when the driver cancels the copy. Keep it alive while `sender` is in use, because
    /// dropping it tells the driver that the copy has ended.
    pub cancelled: oneshot::Receiver<()>,
}

pub(crate) type CopyReply = oneshot::Sender<Result<StateCopy, ServeError>>;

/// The peer that has forwarded a lease renewal to the leader.
#[derive(Clone, Copy, Debug)]
pub struct Forwarder {
    pub member: NodeId,
    /// The peer's term when it forwarded the renewal.
    pub term: Term,
}

/// How far a member has replicated the leader's log.
#[derive(Clone, Copy, Debug)]
pub struct Replication {
    /// The member's match index, or `None` if it is not a peer of the leader.
    pub matched: Option<Index>,
    /// The leader's commit index.
    pub commit: Index,
}

/// An input to the driver from a client, a peer or a worker.
pub enum Event {
    /// Events that a serving thread hands over together, so that they wake the driver only once.
    Batch(Vec<Event>),
    /// A client or the member itself proposes a command.
    Propose { of: Origin, proposed: Proposed },
    /// A linearizable read waits until this member has applied everything that is committed now.
    Read { reply: reads::Reply },
    /// A client renews a lease. Only the leader's clock can respond.
    Renew {
        id: LeaseId,
        arrived: Instant,
        via: Option<Forwarder>,
        reply: super::requests::leases::RenewReply,
    },
    /// A client asks for the remaining milliseconds of a lease. The response is `None` if the lease
    /// does not exist.
    Remaining { id: LeaseId, reply: oneshot::Sender<Result<Option<u64>, ServeError>> },
    /// Asks the leader's lease clock for one page of lease deadlines. The page starts after the
    /// lease id `after`, or at the first lease if that is `None`.
    Deadlines {
        after: Option<LeaseId>,
        reply: oneshot::Sender<Result<Vec<(Duration, LeaseId)>, ServeError>>,
    },
    /// A request to change the membership. `by` is the requesting user, or `None` if this member
    /// itself makes the change.
    Member { change: Change, by: Option<Principal>, reply: MembersReply },
    /// An operator wants the store to be defragmented.
    Defragment { reply: super::applying::defragment::Reply },
    /// A defragmentation has ended.
    Defragmented { result: Result<(), ServeError>, took: Duration },
    /// Asks how far the member `of` has replicated the log. Only the leader can respond.
    Progress { of: NodeId, reply: oneshot::Sender<Result<Replication, ServeError>> },
    /// An operator transfers leadership.
    Transfer { to: NodeId, reply: oneshot::Sender<Result<(), ServeError>> },
    /// This leader is stuck at the applied index `stalled_at`, and the voter `to` can take over.
    Successor { to: NodeId, stalled_at: Index },
    /// The member `to` asks for a copy of this member's state, to replace its own.
    CopyState { to: NodeId, reply: CopyReply },
    /// Messages from peers have arrived.
    Messages(Vec<Envelope>),
    /// A peer cannot be reached, and messages to it were lost.
    Unreachable(NodeId),
    /// The connection to a peer broke.
    ConnectionLost(NodeId),
    /// A peer reports that this member was removed. This member's log may not contain the removal,
    /// because the other members stopped sending entries to it.
    ToldRemoved(NodeId),
    /// This member cannot follow the cluster, because it does not understand an entry or a
    /// snapshot. The message says which.
    NotUnderstood(String),
    /// A fault was found in this member's data, so the member must stop. The string describes the
    /// fault.
    Found(Finding, String),
    /// The member must stop and start again, for this reason.
    Restart(String),
    /// A peer has said what it has committed (`Lineage::note_commit`).
    CommittedElsewhere,
    /// Drop the applied entries up to this index from memory.
    ForgetEntries(Index),
    /// Applying an entry hit damaged data. The worker does not return the machine.
    ApplyFailed(String),
    /// The WAL writer reports what is durable, or an error.
    Wal(WalReport),
    /// A maintenance task has work for the worker of the WAL.
    WalJob(WalJob),
    /// A file of this member was deleted, moved or replaced. The message names it.
    FilesGone(String),
    /// The apply worker returns the state machine, with the results of the entries it applied.
    ApplyFinished(Box<super::applying::ApplyFinished>),
    /// The store's worker has written a batch.
    Flushed(Result<LogPosition, StorageError>),
    /// The store's worker skipped a job because the disk is full. Contains the unwritten batch, or
    /// `None` if the job was a compaction step.
    DiskFull(Option<FlushJob>),
    /// The store's worker has finished a step of physical compaction.
    CompactionStepDone(Result<super::applying::store_writer::CompactionStepDone, String>),
    /// The transfer of a snapshot to a peer has succeeded or failed.
    SnapshotSent { to: NodeId, ok: bool, at: Index },
    /// A complete snapshot has arrived from the leader.
    SnapshotArrived(Box<super::snapshots::Arrived>),
    /// The store directory was switched to the staged snapshot, or the switch failed.
    SnapshotOpened(Box<super::snapshots::Opened>),
    /// This member is about to stop. See
    /// [`NodeStatus::is_draining`](crate::status::NodeStatus::is_draining).
    Drain,
    /// This member has to stop. If it leads, it transfers leadership first.
    Stop { done: oneshot::Sender<()> },
}

impl Event {
    /// Returns the number of events that this one stands for.
    pub(super) fn count(&self) -> usize {
        if let Self::Batch(events) = self { events.len() } else { 1 }
    }
}
