//! The reasons for not serving a request, and the gRPC [`status`] of each, with etcd's code and
//! message. Clients and peers get the same ones.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod status;

use mainstay_command::Rejection;
use mainstay_store::auth::jwt::JwtError;
use mainstay_store::cluster::{DowngradeError, UnsafeChange};
use mainstay_types::{FormatLevel, Revision};

/// The reason for not serving a request.
///
/// NB: After a variant that begins with `Timeout`, and after [`ServeError::Stopped`], a write may
/// still be applied. Every other variant means that the write was not applied and never will be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServeError {
    /// The state machine rejected the request at this revision.
    #[error("{0}")]
    Rejected(Rejection, Revision),
    #[error("no leader")]
    NoLeader,
    /// Raft accepted the request, but no response came in time.
    #[error("request timed out")]
    Timeout,
    /// As [`ServeError::Timeout`]. A new leader was elected meanwhile, so the former one may have
    /// lost the request.
    #[error("request timed out, possibly due to previous leader failure")]
    TimeoutLeaderFailed,
    /// As [`ServeError::Timeout`]. A connection that the request needs was lost meanwhile.
    #[error("request timed out, possibly due to connection lost")]
    TimeoutConnectionLost,
    /// The request needs entries that this member has not applied in time.
    #[error("request timed out, waiting for the applied index took too long")]
    TimeoutNotApplied,
    /// No leader accepted the request in time.
    #[error("the deadline passed before a leader took it")]
    Deadline,
    #[error("too many requests")]
    TooManyRequests,
    /// The memory budget has no room for the request.
    #[error("{0}")]
    NoMemory(#[from] mainstay_budget::Shortage),
    /// The request would add a row to the in-memory tables, which are full. The string names the
    /// kind of row.
    #[error(
        "there is no memory for further {0}; remove some, or raise the server's \
         --memory-budget-bytes"
    )]
    TablesFull(&'static str),
    /// Applying a command would need more than this many bytes.
    #[error(
        "the request deletes or copies more keys than fit into {0} bytes of memory; split it into \
         smaller ranges, raise the memory limit of all members, or free disk space for a deletion"
    )]
    EntryTooLarge(usize),
    /// Clients have raised too many alarms that concern no member.
    #[error("there are too many alarms; clear some with `alarm disarm`")]
    TooManyAlarms,
    #[error("the audit log cannot be written; free its disk, or turn --audit-strict off")]
    NotAudited,
    /// The encoded command is larger than the configured maximum.
    #[error("the request is too large")]
    TooLarge,
    #[error("the server is stopped")]
    Stopped,
    /// The alarm CORRUPT names this member, so its data may be wrong.
    #[error("the data of this member is corrupt")]
    CorruptMember,
    #[error("a learner does not serve this")]
    NotForLearner,
    /// The request's header names a client version that is not readable text.
    #[error("the client's version is garbled")]
    GarbledVersion,
    /// The token is unknown or has expired.
    #[error("invalid auth token")]
    InvalidToken,
    /// The user of a stream has got a new password.
    #[error("the password has changed")]
    PasswordChanged,
    /// The password is too long. bcrypt ignores all further bytes.
    #[error("password length exceeds 72 bytes")]
    PasswordTooLong,
    /// This member cannot make a token.
    #[error("{0}")]
    Unsigned(JwtError),
    #[error("not the leader")]
    NotLeader,
    /// That member cannot become the leader.
    #[error("bad leader transferee")]
    BadTransferee,
    /// The transfer of leadership did not end in time.
    #[error("leader transfer took too long")]
    TransferTimeout,
    /// This member cannot prove that it still leads, so it cannot renew a lease.
    #[error("not a primary lessor")]
    NotPrimaryLessor,
    /// The disk has no space for a compact copy of the store.
    #[error(
        "a defragmentation needs {needed} bytes of free disk space for a copy of the store and for \
         the reserve, and {free} are free"
    )]
    NoSpaceForCopy { needed: u64, free: u64 },
    /// The store contains something that the format of backups cannot hold. The message says what
    /// to do.
    #[error("{0}")]
    NoBackup(String),
    /// The store could not be defragmented. It continues as it was, unless the member stops.
    #[error("{0}")]
    NotDefragmented(String),
    /// The membership change would endanger the quorum.
    #[error("{0}")]
    UnsafeChange(UnsafeChange),
    /// The cluster cannot be raised to this level. The string names the members that prevent it.
    #[error(
        "the cluster cannot be raised to format level {0}: {1}. Upgrade, start or remove such \
         members, and try again"
    )]
    NotUpgraded(FormatLevel, String),
    #[error("the client's certificate was revoked")]
    CertificateRevoked,
    /// The message says what to do.
    #[error("{0}")]
    NotRevoked(&'static str),
    #[error("until authentication is on, this member serves only root's certificate")]
    AwaitsAuth,
    #[error("authentication stays on while this member has --require-auth")]
    KeepsAuth,
    /// The downgrade must not start.
    #[error("{0}")]
    DowngradeError(DowngradeError),
}
