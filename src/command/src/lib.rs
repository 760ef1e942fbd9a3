//! The commands for the replicated state machine, and their results.
//!
//! A [`Command`] is the payload of one log entry. It contains its proposal's id ([`RequestId`]),
//! the user, the auth revision at which the user was checked, and one [`Op`]. Applying it gives an
//! [`Outcome`], which is the same on every member, and any number of [`Event`]s for watchers.
//!
//! `api` converts the requests of clients to these types. They cannot represent invalid requests,
//! such as a range without a start or an unknown sort order.
//!
//! This file has the requests. [`auth`] has those about users and roles, [`range`] has the key
//! ranges, [`outcome`] has the results, [`long_range`] those that take long to read, and `codec`
//! has the stored form, which is the schema of etcd's `InternalRaftRequest`.
//!
//! Invariants
//! - A command contains everything that its effect depends on. Applying it uses no clock, no role
//!   and no local setting.
//! - Clients may choose some numbers freely, such as revisions, limits, lease ids, and unknown enum
//!   values in compares. These are passed on without a change. The machine interprets or rejects
//!   them.
//! - Rejections contain no messages. `api` adds codes and messages.
//!
//! Left out: how a command is transported, and its effect.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod auth;
mod codec;
mod etcd_compat;
pub mod long_range;
pub mod outcome;
pub mod range;
mod summary;

use std::fmt;

pub use auth::{Access, AuthOp, Permission, Secret};
use bytes::Bytes;
pub use codec::DecodeError;
pub use etcd_compat::from_etcd;
pub use long_range::{Later, LaterOf, LongRange, RangeChunk};
pub use mainstay_proto::internal::{Certificate, Fence, FenceChange, RevocationChange};
use mainstay_types::{FormatLevel, HistoryName, LeaseId, NodeId, Revision, Term};
pub use outcome::{
    AlarmMember, Event, KeyValue, OpOutcome, Outcome, RangeOutcome, Rejection, RowId, TxnOutcome,
};
pub use range::{KeyRange, RangeEnd};

/// The id of one proposal. No other proposal of any member ever has the same id.
///
/// The member that proposed finds the waiting caller by this id. Two proposals with one id would
/// complete each other's callers. The three parts are stored whole, so the id is unique by
/// construction: members have different ids, each start of a member has its own number, and each
/// start counts its proposals.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct RequestId {
    /// The member that proposed. It is 0 in entries that etcd or an early release wrote.
    pub member: NodeId,
    /// The member's boot number, which differs for each of its starts.
    pub boot: u64,
    /// The number of the proposal since the member started.
    pub sequence: u64,
}

impl RequestId {
    /// Makes an id without a proposing member, like those in etcd's entries. No caller waits for
    /// it.
    pub fn anonymous(number: u64) -> Self {
        Self { member: NodeId(0), boot: 0, sequence: number }
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "req{:x}.{}.{}", self.member.0, self.boot, self.sequence)
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The payload of one log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    pub id: RequestId,
    /// The proposer. It decides which rules authorise the command.
    pub sender: Sender,
    /// The user who sent the request. Empty without authentication.
    pub user: String,
    /// The revision of the auth data at which the user was checked. 0 without authentication.
    pub auth_revision: u64,
    pub op: Op,
}

impl Command {
    /// Creates a command that a member proposes by itself, such as a lease expiry. It needs no
    /// permission.
    pub fn own(id: RequestId, op: Op) -> Self {
        Self { sender: Sender::Member, ..Self::unmarked(id, op) }
    }

    /// Creates a command without a user that, like etcd's entries, does not record whether a client
    /// or a member proposed it.
    pub fn unmarked(id: RequestId, op: Op) -> Self {
        Self { id, sender: Sender::Unmarked, user: String::new(), auth_revision: 0, op }
    }
}

/// The proposer of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// The entry does not record its proposer, because etcd or an earlier release wrote it. It is
    /// authorised by the old rules, so that its outcome stays the same.
    Unmarked,
    /// A member itself, not on behalf of a client. Its commands need no permission.
    Member,
    /// A client, with or without a user.
    Client {
        /// The fingerprint of the user's password when the request was checked. The command is
        /// rejected if the password has changed by the time it is applied.
        credential: u32,
    },
}

/// All operations that go through the log. Membership changes are not included, because they have
/// their own kind of entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Put(Put),
    DeleteRange(DeleteRange),
    /// Compares, then runs one of two lists of operations.
    Txn(Txn),
    /// Compacts the history below a revision.
    Compact {
        /// The oldest revision that can still be read.
        revision: i64,
        /// Whether the caller waits until the old rows are deleted.
        physical: bool,
    },
    LeaseGrant {
        /// Its id. It is chosen before the command is proposed.
        id: LeaseId,
        /// Its time to live in seconds.
        ttl: i64,
    },
    /// Ends a lease at the request of a client.
    LeaseRevoke {
        id: LeaseId,
    },
    /// Revokes leases that the leader of `term` considers expired. It takes effect only in an entry
    /// of that same term, and skips leases that were granted anew in the meantime. So a paused or
    /// deposed leader cannot revoke leases.
    LeaseExpire {
        term: Term,
        leases: Vec<LeaseMark>,
    },
    /// Stores the lease clock and the remaining time of some leases, so that the next leader keeps
    /// their deadlines. It takes effect only in an entry of `term`.
    LeaseCheckpoint {
        term: Term,
        /// The reading of the lease clock in milliseconds, or 0 to leave it unchanged. That clock
        /// measures lease deadlines, and runs only while there is a leader.
        time_millis: u64,
        leases: Vec<LeaseRemaining>,
    },
    Alarm {
        action: AlarmAction,
        /// The member that the alarm is about. A listing ignores it.
        member: u64,
        /// The number of the alarm (1 NOSPACE, 2 CORRUPT). Unknown numbers are stored too.
        alarm: i32,
    },
    ClusterVersionSet {
        /// A version such as `3.7.0`.
        version: String,
    },
    /// Starts or cancels a downgrade of the cluster's version.
    DowngradeSet {
        /// The version to go to, such as `3.6.0`. `None` cancels a downgrade.
        target: Option<String>,
    },
    /// Publishes a member's name and client URLs.
    MemberAttributes {
        member: NodeId,
        name: String,
        client_urls: Vec<String>,
    },
    /// Binds a member's id to its data directory, so that the others notice if the member comes
    /// back with an empty one.
    MemberStoreSet {
        member: NodeId,
        /// The random id that the data directory got when it was created.
        store_id: u64,
    },
    /// Records where a member's data directory lies, once the cluster has a format level.
    MemberPlaceSet {
        member: NodeId,
        /// The paths and their volumes, in words for an operator.
        place: String,
    },
    /// Names the history up to here, and the further entries of this leader. Once the cluster has a
    /// format level, it is each leader's first entry.
    HistoryNamed {
        name: HistoryName,
    },
    /// Raises the revision and compacts everything before it. Only a recovery writes this entry,
    /// and trims it before the member runs, so it is never applied while there are watchers.
    RevisionJump {
        revision: Revision,
    },
    /// Raises the format level of the cluster. It has no effect if the level is that high already.
    FormatLevelSet {
        level: FormatLevel,
    },
    /// Sets, updates or removes the fence, which stops all service before a migration back to etcd.
    FenceChange(FenceChange),
    /// Revokes or reinstates client certificates. It needs format level 5.
    RevocationChange(RevocationChange),
    /// Changes users, roles, or whether authentication is on.
    Auth(AuthOp),
}

/// Identifies one grant of a lease. If the id is revoked and granted again, `mark` differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseMark {
    pub id: LeaseId,
    /// The index of the entry that granted the lease.
    pub mark: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseRemaining {
    pub id: LeaseId,
    /// The index of the entry that granted the lease.
    pub mark: u64,
    pub remaining_millis: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AlarmAction {
    Get,
    Activate,
    /// Raises an alarm that the named member may clear by itself. Clients cannot send this.
    ActivateAutomatic,
    Deactivate,
    /// An unknown enum value. `api` rejects it before it is proposed. In a log entry, it has no
    /// effect.
    Unknown(i32),
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Put {
    pub key: Bytes,
    pub value: Bytes,
    /// The lease for the key, or 0 for none.
    pub lease: LeaseId,
    /// Whether the response contains the previous state.
    pub prev_kv: bool,
    /// Keeps the stored value. The key must exist.
    pub ignore_value: bool,
    /// Keeps the stored lease. The key must exist.
    pub ignore_lease: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteRange {
    pub range: KeyRange,
    /// Whether the response contains the deleted keys.
    pub prev_kv: bool,
}

/// Reads keys at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Range {
    pub range: KeyRange,
    /// The revision to read, or 0 or less for the newest one. In a transaction, a negative revision
    /// is first checked against the compact revision, and may be rejected as compacted.
    pub revision: i64,
    /// The maximum number of keys, or 0 or less for all.
    pub limit: i64,
    /// The order of the reply.
    pub sort: (SortOrder, SortTarget),
    /// Leaves out the values.
    pub keys_only: bool,
    /// Returns only the number of keys.
    pub count_only: bool,
    /// Leaves out keys whose last change was before this revision. 0 means no filter.
    pub min_mod: i64,
    /// Leaves out keys whose last change was after this revision. 0 means no filter.
    pub max_mod: i64,
    /// Leaves out keys that were created before this revision. 0 means no filter.
    pub min_create: i64,
    /// Leaves out keys that were created after this revision. 0 means no filter.
    pub max_create: i64,
}

impl Range {
    /// Reads all of `range` at the newest revision, in key order.
    pub fn newest(range: KeyRange) -> Self {
        Self {
            range,
            revision: 0,
            limit: 0,
            sort: (SortOrder::None, SortTarget::Key),
            keys_only: false,
            count_only: false,
            min_mod: 0,
            max_mod: 0,
            min_create: 0,
            max_create: 0,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub enum SortOrder {
    /// No explicit order. The reply is in ascending order of the sort target.
    #[default]
    None,
    Ascend,
    Descend,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub enum SortTarget {
    #[default]
    Key,
    /// The number of writes since the key was created.
    Version,
    Create,
    Mod,
    Value,
}

/// Evaluates the compares, then runs `success` if all of them are true, or `failure` otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Txn {
    /// The conditions. If there are none, `success` runs.
    pub compares: Vec<Compare>,
    /// The operations that run if all compares are true.
    pub success: Vec<TxnOp>,
    /// The operations that run otherwise.
    pub failure: Vec<TxnOp>,
}

impl Txn {
    /// Tells whether no branch can write. This includes nested transactions.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            TxnOp::Range(_) => true,
            TxnOp::Put(_) | TxnOp::DeleteRange(_) => false,
            TxnOp::Txn(txn) => txn.is_read_only(),
        })
    }

    /// Tells whether all compares and operations use single keys. The size of the request then
    /// limits the work.
    pub fn has_only_single_keys(&self) -> bool {
        let single = |range: &KeyRange| matches!(range, KeyRange::One(_));
        self.compares.iter().all(|compare| single(&compare.range))
            && self.success.iter().chain(&self.failure).all(|op| match op {
                TxnOp::Put(_) => true,
                TxnOp::Range(range) => single(&range.range),
                TxnOp::DeleteRange(delete) => single(&delete.range),
                TxnOp::Txn(txn) => txn.has_only_single_keys(),
            })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnOp {
    Range(Range),
    Put(Put),
    DeleteRange(DeleteRange),
    Txn(Txn),
}

/// A condition on one key, or on each key of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    pub range: KeyRange,
    /// The relation between the property of the key and the operand.
    pub result: CompareResult,
    /// The property of the key.
    pub target: CompareTarget,
    /// The value to compare with. If its kind does not match `target`, it counts as zero or empty.
    pub operand: Operand,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CompareResult {
    Equal,
    /// The stored value is greater than the operand.
    Greater,
    /// The stored value is less than the operand.
    Less,
    NotEqual,
    /// An unknown enum value. The comparison is then always true.
    Unknown(i32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CompareTarget {
    /// The number of writes since the key was created.
    Version,
    Create,
    Mod,
    Value,
    Lease,
    /// An unknown enum value. The key's property and the operand then count as equal.
    Unknown(i32),
}

/// The right-hand side of a compare, with the kind that the client specified.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum Operand {
    /// The client specified none.
    #[default]
    Nothing,
    Version(i64),
    Create(i64),
    Mod(i64),
    Value(Bytes),
    Lease(i64),
}
