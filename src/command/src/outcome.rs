//! The results of a command: the outcome for the caller, and the events for watchers.
//!
//! Invariants
//! - An outcome only depends on the log, so every member computes the same one. But only the member
//!   with the waiting client reads the keys in it.
//! - A rejected command has changed nothing.
//! - The events of one entry have the same revision and are in the order of their sub numbers.

use std::fmt;

use bytes::Bytes;
use mainstay_types::{LeaseId, Revision};

use super::{Later, Secret};

/// The state of a key at one revision.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct KeyValue {
    pub key: Bytes,
    /// The revision that created the key. If it was deleted in between, this is the latest
    /// creation.
    pub create_revision: Revision,
    pub mod_revision: Revision,
    /// The number of writes since it was created. It is 1 for a new key.
    pub version: i64,
    pub value: Bytes,
    /// The lease of the key, or 0 for none.
    pub lease: LeaseId,
}

impl KeyValue {
    /// The bytes that each key-value pair costs in a response, in addition to its key and value.
    pub const OVERHEAD_BYTES: usize = 128;

    /// Estimates the memory for these keys in a response, and the work of encoding them, in bytes.
    #[inline]
    pub fn weight(kvs: &[Self]) -> usize {
        kvs.iter().map(|kv| kv.key.len() + kv.value.len() + Self::OVERHEAD_BYTES).sum()
    }
}

/// The id of a row: the revision, and the number of the change within this revision. It is printed
/// as `r17.0`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct RowId {
    /// The revision.
    pub main: Revision,
    /// The number of the change within the revision, beginning with 0.
    pub sub: u32,
}

impl RowId {
    pub const fn new(main: Revision, sub: u32) -> Self {
        Self { main, sub }
    }
}

impl fmt::Display for RowId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.main, self.sub)
    }
}

impl fmt::Debug for RowId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A change of one key, as watchers see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Put {
        kv: KeyValue,
        /// The number of the change within its revision.
        sub: u32,
        /// The previous row of the key, which may be a tombstone. `None` for the first row of the
        /// key.
        prev: Option<RowId>,
    },
    Delete {
        key: Bytes,
        /// The revision of the change.
        revision: Revision,
        /// The number of the change within its revision.
        sub: u32,
        /// The previous row of the key. It is missing only if the older rows were removed.
        prev: Option<RowId>,
    },
}

impl Event {
    #[inline]
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { kv, .. } => &kv.key,
            Self::Delete { key, .. } => key,
        }
    }

    #[inline]
    pub fn revision(&self) -> Revision {
        match self {
            Self::Put { kv, .. } => kv.mod_revision,
            Self::Delete { revision, .. } => *revision,
        }
    }

    /// Returns the number of the change within its revision.
    #[inline]
    pub fn sub(&self) -> u32 {
        match self {
            Self::Put { sub, .. } | Self::Delete { sub, .. } => *sub,
        }
    }

    /// Returns the previous row of the key.
    #[inline]
    pub fn prev(&self) -> Option<RowId> {
        match self {
            Self::Put { prev, .. } | Self::Delete { prev, .. } => *prev,
        }
    }

    /// Tells whether the change created the key.
    #[inline]
    pub fn is_create(&self) -> bool {
        matches!(self, Self::Put { kv, .. } if kv.create_revision == kv.mod_revision)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RangeOutcome {
    pub kvs: Vec<KeyValue>,
    /// The number of keys in the range at that revision, without limit and filters.
    pub count: u64,
    /// Whether there are more keys than the limit.
    pub more: bool,
    /// The current revision of the store, which is not necessarily the requested one.
    pub revision: Revision,
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct TxnOutcome {
    /// The revision of the store after the transaction. It is `r0` in a nested transaction, because
    /// etcd leaves the header empty there.
    pub revision: Revision,
    /// Whether all compares were true.
    pub succeeded: bool,
    /// The number of evaluated compares: all up to the first one that was not true.
    pub compared: u64,
    /// The results of the operations in the branch that ran.
    pub responses: Vec<OpOutcome>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpOutcome {
    Range(RangeOutcome),
    Put {
        /// The revision after the operation.
        revision: Revision,
        /// The previous state, if it was requested and the key existed.
        prev: Option<KeyValue>,
    },
    DeleteRange {
        /// The revision after the operation. It is unchanged if the transaction has not changed
        /// anything so far.
        revision: Revision,
        deleted: u64,
        /// The previous states of the keys, if they were requested.
        prevs: Vec<KeyValue>,
    },
    Txn(TxnOutcome),
    /// A result whose keys are read later. See [`Later`].
    Later(Later),
}

impl TxnOutcome {
    /// Tells whether any response still has keys to be read (`OpOutcome::Later`).
    pub fn has_later(&self) -> bool {
        self.responses.iter().any(|response| match response {
            OpOutcome::Later(_) => true,
            OpOutcome::Txn(inner) => inner.has_later(),
            _ => false,
        })
    }

    /// Performs all deferred reads, so that every response contains its keys.
    ///
    /// # Errors
    /// [`Rejection::Damaged`].
    pub fn settled(mut self) -> Result<Self, Rejection> {
        for response in &mut self.responses {
            match response {
                OpOutcome::Later(later) => *response = later.read()?,
                OpOutcome::Txn(inner) => *inner = std::mem::take(inner).settled()?,
                _ => {}
            }
        }
        Ok(self)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Put {
        /// The revision of the put.
        revision: Revision,
        /// The previous state, if it was requested and the key existed.
        prev: Option<KeyValue>,
    },
    DeleteRange {
        /// The revision after the delete. It is unchanged if no key was deleted.
        revision: Revision,
        deleted: u64,
        /// The previous states of the keys, if they were requested.
        prevs: Vec<KeyValue>,
    },
    /// The result of a put or a delete whose previous states are read later.
    Later(Later),
    Txn(TxnOutcome),
    Compact {
        revision: Revision,
    },
    LeaseGrant {
        /// The lease.
        id: LeaseId,
        /// The granted time to live in seconds.
        ttl: i64,
        revision: Revision,
    },
    LeaseRevoke {
        /// The revision of the store after the keys of the lease were deleted.
        revision: Revision,
    },
    LeaseExpire {
        /// The revision of the store after the keys of the leases were deleted.
        revision: Revision,
        /// The leases that ended. A lease is left out if it was revoked or granted anew in the
        /// meantime, or if the entry's term is not the proposer's.
        revoked: Vec<LeaseId>,
    },
    Alarm {
        /// The alarms that were listed, raised or cleared.
        alarms: Vec<AlarmMember>,
        revision: Revision,
    },
    Authenticated {
        /// The whole token.
        token: Secret,
        auth_revision: u64,
        revision: Revision,
    },
    /// The result of a command that returns no data.
    Done {
        revision: Revision,
    },
    /// The command was rejected and changed nothing.
    Rejected(Rejection, Revision),
}

impl Outcome {
    /// Returns the revision of the store after the command.
    pub fn revision(&self) -> Revision {
        match self {
            Self::Put { revision, .. }
            | Self::DeleteRange { revision, .. }
            | Self::Compact { revision }
            | Self::LeaseGrant { revision, .. }
            | Self::LeaseRevoke { revision }
            | Self::LeaseExpire { revision, .. }
            | Self::Alarm { revision, .. }
            | Self::Authenticated { revision, .. }
            | Self::Done { revision }
            | Self::Rejected(_, revision) => *revision,
            Self::Txn(txn) => txn.revision,
            Self::Later(later) => later.revision(),
        }
    }

    /// Reads the keys that were left for later.
    #[cfg(any(test, feature = "testing"))]
    pub fn settled(self) -> Self {
        match self {
            Self::Txn(txn) => Self::Txn(txn.settled().expect("nothing is damaged")),
            Self::Later(later) => match later.read() {
                Ok(OpOutcome::DeleteRange { revision, deleted, prevs }) => {
                    Self::DeleteRange { revision, deleted, prevs }
                }
                Ok(OpOutcome::Put { revision, prev }) => Self::Put { revision, prev },
                other => panic!("a write came to {other:?}"),
            },
            other => other,
        }
    }
}

/// An alarm, and the member that it is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AlarmMember {
    pub member: u64,
    /// 1 for NOSPACE, 2 for CORRUPT, or an unknown number that a client has sent.
    pub kind: i32,
}

/// Why a request is rejected. `api` adds codes and messages.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("rejected: {self:?}")]
pub enum Rejection {
    /// The requested revision was compacted. The value is the store's compact revision.
    Compacted(Revision),
    FutureRevision,
    /// `ignore_value` or `ignore_lease` was set, but the key does not exist. Or a transaction has
    /// an empty operation.
    KeyNotFound,
    KeyNotProvided,
    /// `ignore_value` was set together with a value.
    ValueProvided,
    /// `ignore_lease` was set together with a lease.
    LeaseProvided,
    LeaseNotFound,
    LeaseExists,
    LeaseTtlTooLarge,
    /// A branch of a transaction writes a key twice.
    DuplicateKey,
    TooManyOps,
    /// The sort order or target does not exist.
    InvalidSort,
    /// The alarm NOSPACE is active, or the quota is reached.
    NoSpace,
    /// The alarm CORRUPT is active.
    Corrupt,
    /// The cluster has stopped serving, because it is migrating back to etcd.
    Fenced,
    /// A stored row of this member is damaged. The member is stopping, but its peers are not.
    Damaged,
    /// After an I/O error, LMDB refuses to read. The data is intact, and the member is stopping.
    Unreadable,
    PermissionDenied,
    /// Authentication is on, but the request has no user.
    UserEmpty,
    /// The permissions were changed after the user was checked.
    AuthOldRevision,
    /// Authentication is off, so nobody can authenticate.
    AuthNotEnabled,
    /// The user or the password is wrong.
    AuthFailed,
    /// A user without a password cannot authenticate with one.
    NoPasswordUser,
    /// The change would lock the administrators out, or the range of a permission has no keys.
    InvalidAuthManagement,
    /// Authentication cannot be enabled without a user `root`.
    RootUserMissing,
    /// Authentication cannot be enabled while the user `root` lacks the `root` role.
    RootRoleMissing,
    UserExists,
    UserNotFound,
    RoleEmpty,
    RoleExists,
    RoleNotFound,
    RoleNotGranted,
    PermissionNotGiven,
    /// The role has no permission on exactly that range.
    PermissionNotGranted,
    MemberNotFound,
    /// There is or was a member with this id.
    MemberIdExists,
    PeerUrlsExist,
    NotLearner,
    /// The learner is too far behind to be promoted.
    LearnerNotReady,
    TooManyLearners,
    /// After the change, too few voters would have started.
    NotEnoughStarted,
    /// After the change, too few voters would be connected.
    UnhealthyCluster,
}
