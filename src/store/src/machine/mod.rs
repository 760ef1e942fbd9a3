//! The replicated state machine. It turns log entries into outcomes and events.
//!
//! One task owns the [`Machine`] and gives it committed entries in order. The machine puts each
//! entry into exactly one change set with rows, tables and a position. The change set takes effect
//! completely or not at all. Updates of single keys that follow each other share one change set.
//!
//! The driver handles the result ([`Applied`]) in a fixed order. The watch hub gets the events
//! first. Then the Raft node learns of membership changes, and the lease clock of changes to
//! leases. The waiting callers get their outcomes last.
//!
//! ```text
//!   entries ─→ apply ─┬─ decode ─ gate (alarms) ─ mvcc writer / tables ─┬─→ change sets → storage
//!                     └─ membership change ─ validate ──────────────────┘
//!                           └─→ Applied { events, outcomes, conf, leases, … }
//! ```
//!
//! Other threads read through a [`Reader`]. It gives access to the store and to the small tables
//! (leases, members, alarms, users), which are completely in memory.
//!
//! # Invariants
//!
//! - **Nothing local has an influence.** An outcome, a revision or a hash depends only on the
//!   earlier entries. It does not depend on the clock, or on this member's role, id, flags or free
//!   space. The progress of its flushes and physical compaction does not matter either, and neither
//!   does the size of a batch of entries. Only the keys in an outcome are left out where no client
//!   waits for them ([`Machine::respond_to`]).
//! - **Replay is idempotent.** An entry at or below the applied position is skipped. So each entry
//!   takes effect once. Request ids are only used to find the waiting caller.
//! - **Every entry changes the position**, in the same change set as its effect. This includes
//!   entries without effect.
//! - A rejected command or a rejected membership change only changes the position.
//! - If every member would meet the same problem, it is an outcome. Damage is an [`ApplyError`].
//! - **No entry is skipped or applied in part.** The position stays before an entry that this
//!   program does not fully understand ([`UnknownEntry`]), so a newer release can apply the entry.
//! - The data in memory and the stored tables are equal at every position.
//!
//! # Alarms
//!
//! The alarm CORRUPT rejects every change of keys and leases. The alarm NOSPACE rejects operations
//! that need space: puts, grants, and transactions with a put in any branch. Deletes, compaction
//! and revokes are allowed, because they free space. Reads are not checked here.
//!
//! # Permissions
//!
//! With authentication on, the machine checks again whether the user may execute the command. The
//! decision of the member that received the request does not count. Commands of the members
//! themselves have no user. Clients cannot send such commands, or only administrators can.

mod apply;
pub mod backup;
mod conf;
mod origin;
mod reader;
pub mod snapshot;
mod tables;
pub mod terms;
#[cfg(test)]
mod tests;
pub mod verify;

use std::sync::Arc;

pub use self::origin::origin;
use bytes::Bytes;
pub use conf::{bootstrap_entries, conf_change, conf_change_by};
use mainstay_command::{Event, Outcome, Rejection, RequestId};
use mainstay_raft::{ConfChange, ConfState};
use mainstay_storage::{Damage, Storage};
use mainstay_types::{ClusterId, FormatLevel, Index, LogPosition, NodeId, Revision};
pub use reader::{LeaseInfo, Reader};
use tables::LockedState;

use crate::cluster::level::{self, UnsupportedLevel};
use crate::cluster::membership::RowError;
use crate::mvcc::{StoreError, Unlisted};
use crate::{auth, lease};

#[derive(Clone, Copy, Debug, Default)]
pub struct MachineOptions {
    /// The expected id of the cluster, from the initial configuration or as reported by existing
    /// members. 0 means to use the stored id.
    pub cluster_id: ClusterId,
}

#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// The key-value store could not be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A row of a small table is damaged.
    #[error(transparent)]
    Row(#[from] RowError),
    #[error(transparent)]
    Level(#[from] UnsupportedLevel),
    #[error("the data belongs to cluster {stored}, not to {asked}: check --data-dir and --wal-dir")]
    OtherCluster {
        /// The cluster of the data.
        stored: ClusterId,
        /// The expected cluster.
        asked: ClusterId,
    },
    /// The snapshot is not newer than the applied state.
    #[error("the snapshot ends at {snapshot}, but {applied} is already applied")]
    Stale {
        /// The position of the snapshot.
        snapshot: LogPosition,
        /// The applied position.
        applied: LogPosition,
    },
}

impl From<Damage> for MachineError {
    fn from(damage: Damage) -> Self {
        Self::Store(damage.into())
    }
}

/// Why a committed entry cannot be applied. The member must stop.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The entry needs a newer release.
    #[error(transparent)]
    Unknown(#[from] UnknownEntry),
    /// Applying the entry would read damaged data. The storage is now poisoned (unusable).
    #[error("the store is damaged: {0}")]
    Damaged(Damage),
    /// LMDB refuses all reads after the given error, which says nothing about the stored data.
    #[error("the store cannot be read: {0}")]
    Unreadable(String),
}

/// This program does not fully understand a committed entry.
#[derive(Debug, thiserror::Error)]
#[error("this release of Mainstay cannot apply entry {position}: {why}")]
pub struct UnknownEntry {
    position: LogPosition,
    why: String,
}

pub struct Machine {
    shared: Arc<LockedState>,
    applied: LogPosition,
    /// Whether the next entry has to store the id of the cluster.
    must_store_cluster_id: bool,
    /// Only the commands of this proposer can have a client waiting here.
    responds_to: Option<Proposer>,
    /// The highest format level that this member supports. It refuses to apply an entry that raises
    /// the cluster's level further.
    supported_level: FormatLevel,
}

/// One start of one member, as a [`RequestId`] names it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Proposer {
    member: NodeId,
    boot: u64,
}

/// The results of several entries, in the order of the entries.
#[derive(Debug, Default)]
pub struct Applied {
    /// The position of the last applied entry. Response headers contain its term.
    pub position: LogPosition,
    pub revision: Revision,
    /// The changes for watchers, one item for each revision without a gap.
    pub events: Vec<(Revision, Changes)>,
    /// The outcome of each command, with the id under which its proposer finds the waiting caller.
    pub outcomes: Vec<(RequestId, Outcome)>,
    /// The number of applied commands of each kind, for the metrics.
    pub counts: Vec<CommandCount>,
    /// The membership changes and whether they were accepted. Raft must also learn of a rejected
    /// change, because the entry is applied and the configuration stays the same.
    pub conf: Vec<(Index, Result<ConfChange, Rejection>)>,
    /// The lease changes, from which the leader updates its lease deadlines.
    pub leases: Vec<lease::Change>,
    /// The number of entries that have only advanced the lease time.
    pub ticks: usize,
    /// The new tokens and permission changes, for the token table and for rechecking watches.
    pub auth: Vec<auth::Change>,
    /// Whether the members, their addresses, or the cluster's version or level have changed.
    pub membership_changed: bool,
    /// The ids of the certificates that were revoked or reinstated.
    pub decided_certificates: Vec<String>,
    pub alarms_changed: bool,
    /// Whether there was a compaction, so that physical compaction has work.
    pub compacted: bool,
    /// For the audit log: the first keys that this member's commands have deleted with a lease.
    pub released: Vec<(RequestId, Vec<bytes::Bytes>)>,
}

/// How many keys [`Applied::released`] lists for one command.
pub const RELEASED_KEYS_MAX: usize = 1000;

/// The changes of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Changes {
    /// All events of the revision, in order.
    Listed(Vec<Event>),
    /// Many keys were deleted. The events must be read from the store.
    Unlisted(Unlisted),
}

/// The count of consecutively applied commands with the same `kind` and `ok`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandCount {
    pub kind: &'static str,
    /// Whether the commands succeeded. As in etcd, compacting an already compacted revision counts
    /// as a success.
    pub ok: bool,
    pub count: u64,
}

impl Applied {
    fn list(&mut self, events: Vec<Event>) {
        if let Some(event) = events.first() {
            self.push(event.revision(), Changes::Listed(events));
        }
    }

    fn push(&mut self, revision: Revision, changes: Changes) {
        let item = (revision, changes);
        mainstay_runtime::observe::report(&item);
        self.events.push(item);
    }

    /// Counts an applied command for the metrics. As in etcd, `Compacted` does not count as a
    /// failure.
    fn count(&mut self, kind: &'static str, outcome: &Outcome) {
        let ok = match outcome {
            Outcome::Rejected(rejection, _) => matches!(rejection, Rejection::Compacted(_)),
            _ => true,
        };
        match self.counts.last_mut() {
            Some(last) if last.ok == ok && last.kind == kind => last.count += 1,
            _ => self.counts.push(CommandCount { kind, ok, count: 1 }),
        }
    }
}

impl Machine {
    /// Opens the machine on a store. It reads the small tables, but never the keys.
    pub fn open(storage: Storage, options: MachineOptions) -> Result<Self, MachineError> {
        let applied = storage.applied();
        let mut state = tables::State::load(storage)?;
        let must_store_cluster_id = state.adopt_cluster_id(options.cluster_id)?;
        let shared = Arc::new(LockedState::new(state));
        Ok(Self {
            shared,
            applied,
            must_store_cluster_id,
            responds_to: None,
            supported_level: FormatLevel::NEWEST,
        })
    }

    /// Limits the machine to the format level `supported`, as if it belonged to an older release.
    ///
    /// # Errors
    /// If the cluster is above that level already.
    pub fn support_only(&mut self, supported: FormatLevel) -> Result<(), MachineError> {
        self.supported_level = supported;
        Ok(level::check(self.shared.read().membership.level(), supported)?)
    }

    /// Tells the machine this member's id and boot number, so that it can recognise the proposals
    /// of this process. Only their outcomes contain key-value pairs. No client waits here for other
    /// members' entries or for replayed ones.
    pub fn respond_to(&mut self, member: NodeId, boot: u64) {
        self.responds_to = Some(Proposer { member, boot });
    }

    /// Returns `true` if a client of this process may be waiting for the outcome of `request`.
    fn is_awaited(&self, request: RequestId) -> bool {
        self.responds_to == Some(Proposer { member: request.member, boot: request.boot })
    }

    pub fn applied(&self) -> LogPosition {
        self.applied
    }

    /// Returns the Raft configuration after the applied entries. The Raft node starts with it.
    pub fn conf_state(&self) -> ConfState {
        self.shared.read().conf_state.clone()
    }

    /// Returns a reader for other threads. It always shows the current state, even after a snapshot
    /// was installed.
    pub fn reader(&self) -> Reader {
        Reader::new(self.shared.clone())
    }

    /// Returns the storage. The caller uses it for flushes and to find out which changes are
    /// durable.
    pub fn storage(&self) -> Storage {
        self.shared.read().store.storage().clone()
    }

    /// Replaces the whole state by a received snapshot. Returns the old storage. The caller has to
    /// close and delete it when its last reader is gone. The caller also has to call
    /// `Hub::restore`.
    ///
    /// # Errors
    /// If the snapshot is not newer than the applied state, or if it belongs to another cluster.
    /// Then nothing has changed.
    pub fn install(&mut self, storage: Storage) -> Result<Storage, MachineError> {
        let snapshot = storage.applied();
        if snapshot.index <= self.applied.index {
            return Err(MachineError::Stale { snapshot, applied: self.applied });
        }
        let cluster_id = self.shared.read().membership.cluster_id();
        let mut state = tables::State::load(storage)?;
        self.must_store_cluster_id = state.adopt_cluster_id(cluster_id)?;
        let old = self.shared.replace(state);
        self.applied = snapshot;
        Ok(old)
    }

    /// Asserts the invariants of all parts, and that the stored tables are equal to the data in
    /// memory.
    pub fn check(&self) {
        let state = self.shared.read();
        assert_eq!(
            state.store.storage().applied(),
            self.applied,
            "the tables are at another entry"
        );
        state.check();
        state.store.check();
        state.store.storage().check();
    }
}

fn value(text: String) -> Option<Bytes> {
    Some(Bytes::from(text))
}
