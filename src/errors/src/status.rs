//! All errors that clients can see, with exactly etcd's gRPC codes and messages.
//!
//! Clients compare the messages, so the messages must be the same as in etcd, including the prefix.
//!
//! For some errors, etcd declares a code but its server sends `Unknown`. The reason is that the
//! server maps them to the error type of the client library. We send `Unknown` as well. Comments in
//! the table mark these errors.

use mainstay_command::Rejection;
use mainstay_store::auth::jwt::JwtError;
use mainstay_store::cluster::{DowngradeError, UnsafeChange};
use mainstay_store::machine::backup::NAME_BYTES_MAX;
use tonic::{Code, Status};

use crate::ServeError;

/// Makes the status of a failed request.
#[expect(clippy::too_many_lines, reason = "a flat table of errors")]
pub fn status(error: &ServeError) -> Status {
    let (code, text) = match error {
        ServeError::Rejected(rejection, _) => return rejected(rejection),
        ServeError::NoSpaceForCopy { .. }
        | ServeError::TablesFull(_)
        | ServeError::EntryTooLarge(_)
        | ServeError::TooManyAlarms => {
            return Status::resource_exhausted(format!("mainstay: {error}"));
        }
        ServeError::NoMemory(shortage) => return mainstay_net::grpc::no_memory(*shortage),
        ServeError::NotAudited => return Status::unavailable(format!("mainstay: {error}")),
        ServeError::NoBackup(why) => {
            return Status::failed_precondition(format!("mainstay: {why}"));
        }
        ServeError::AwaitsAuth | ServeError::CertificateRevoked => {
            return Status::permission_denied(format!("mainstay: {error}"));
        }
        ServeError::NotUpgraded(..) | ServeError::KeepsAuth | ServeError::NotRevoked(_) => {
            return Status::failed_precondition(format!("mainstay: {error}"));
        }
        ServeError::NotDefragmented(why) => return Status::unknown(format!("mainstay: {why}")),
        ServeError::NoLeader => (Code::Unavailable, "etcdserver: no leader"),
        ServeError::Timeout => (Code::Unavailable, "etcdserver: request timed out"),
        ServeError::TimeoutLeaderFailed => (
            Code::Unavailable,
            "etcdserver: request timed out, possibly due to previous leader failure",
        ),
        ServeError::TimeoutConnectionLost => {
            (Code::Unavailable, "etcdserver: request timed out, possibly due to connection lost")
        }
        ServeError::TimeoutNotApplied => (
            Code::Unavailable,
            "etcdserver: request timed out, waiting for the applied index took too long",
        ),
        // NB: Without a leader, a proposal in etcd waits until its Go context expires. So use Go's
        // error for that, which has no `etcdserver:` prefix.
        ServeError::Deadline => (Code::DeadlineExceeded, "context deadline exceeded"),
        // NB: etcd declares `ResourceExhausted` for this error, but its server sends `Unknown`.
        ServeError::TooManyRequests => (Code::Unknown, "etcdserver: too many requests"),
        ServeError::TooLarge => (Code::InvalidArgument, "etcdserver: request is too large"),
        ServeError::Stopped => (Code::Unavailable, "etcdserver: server stopped"),
        // NB: Use `Unavailable`, which makes etcd's clients try another member. They would not do
        // so for `DataLoss`, the code with which a corrupt etcd rejects writes.
        ServeError::CorruptMember => (
            Code::Unavailable,
            "mainstay: the data of this member is corrupt, so another member has to respond",
        ),
        ServeError::NotForLearner => {
            (Code::FailedPrecondition, "etcdserver: rpc not supported for learner")
        }
        ServeError::GarbledVersion => {
            (Code::InvalidArgument, "etcdserver: invalid client api version")
        }
        ServeError::NotLeader => (Code::FailedPrecondition, "etcdserver: not leader"),
        ServeError::BadTransferee => {
            (Code::FailedPrecondition, "etcdserver: bad leader transferee")
        }
        ServeError::TransferTimeout => {
            (Code::Unknown, "etcdserver: request timed out, leader transfer took too long")
        }
        ServeError::InvalidToken => (Code::Unauthenticated, "etcdserver: invalid auth token"),
        ServeError::PasswordChanged => (Code::Unavailable, "mainstay: the password has changed"),
        ServeError::PasswordTooLong => (Code::Unknown, "bcrypt: password length exceeds 72 bytes"),
        ServeError::Unsigned(JwtError::VerifyOnly) => {
            (Code::Unknown, "auth: token signing attempted with verify-only key")
        }
        // Either tokens are disabled, or signing failed although the key was valid at startup.
        ServeError::Unsigned(_) => return rejected(&Rejection::AuthFailed),
        ServeError::NotPrimaryLessor => (Code::Unknown, "not a primary lessor"),
        ServeError::UnsafeChange(UnsafeChange::NotEnoughStarted) => {
            (Code::Unknown, "etcdserver: re-configuration failed due to not enough started members")
        }
        ServeError::UnsafeChange(UnsafeChange::Unhealthy) => {
            (Code::Unavailable, "etcdserver: unhealthy cluster")
        }
        ServeError::UnsafeChange(UnsafeChange::Unknown) => {
            (Code::NotFound, "etcdserver: member not found")
        }
        ServeError::DowngradeError(DowngradeError::Format) => {
            (Code::InvalidArgument, "etcdserver: wrong downgrade target version format")
        }
        ServeError::DowngradeError(DowngradeError::Target) => {
            (Code::InvalidArgument, "etcdserver: invalid downgrade target version")
        }
        ServeError::DowngradeError(DowngradeError::Running) => {
            (Code::FailedPrecondition, "etcdserver: cluster has a downgrade job in progress")
        }
        ServeError::DowngradeError(DowngradeError::NoVersion) => {
            (Code::FailedPrecondition, "etcdserver: cluster version not found during downgrade")
        }
        ServeError::DowngradeError(DowngradeError::NotRunning) => {
            (Code::FailedPrecondition, "etcdserver: no inflight downgrade job")
        }
        ServeError::UnsafeChange(UnsafeChange::LearnerNotReady) => {
            (Code::FailedPrecondition, LEARNER_NOT_READY)
        }
    };
    Status::new(code, text)
}

/// The error message of a fenced cluster: one that has stopped serving in order to return to etcd.
pub const FENCED: &str = "mainstay: the cluster is fenced; it is switching back to etcd";

const LEARNER_NOT_READY: &str =
    "etcdserver: can only promote a learner member which is in sync with leader";

/// Makes the status of a rejection by the state machine.
pub fn rejected(rejection: &Rejection) -> Status {
    use Code::{
        DataLoss, FailedPrecondition, InvalidArgument, NotFound, OutOfRange, PermissionDenied,
        ResourceExhausted, Unavailable, Unknown,
    };
    let (code, text) = match rejection {
        Rejection::Compacted(_) => (OutOfRange, COMPACTED),
        Rejection::FutureRevision => {
            (OutOfRange, "etcdserver: mvcc: required revision is a future revision")
        }
        Rejection::KeyNotFound => (InvalidArgument, "etcdserver: key not found"),
        Rejection::KeyNotProvided => (InvalidArgument, "etcdserver: key is not provided"),
        Rejection::ValueProvided => (InvalidArgument, "etcdserver: value is provided"),
        Rejection::LeaseProvided => (InvalidArgument, "etcdserver: lease is provided"),
        Rejection::LeaseNotFound => (NotFound, "etcdserver: requested lease not found"),
        Rejection::LeaseExists => (FailedPrecondition, "etcdserver: lease already exists"),
        Rejection::LeaseTtlTooLarge => (OutOfRange, "etcdserver: too large lease TTL"),
        Rejection::DuplicateKey => {
            (InvalidArgument, "etcdserver: duplicate key given in txn request")
        }
        Rejection::TooManyOps => {
            (InvalidArgument, "etcdserver: too many operations in txn request")
        }
        Rejection::InvalidSort => (InvalidArgument, "etcdserver: invalid sort option"),
        Rejection::NoSpace => (ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        Rejection::Corrupt => (DataLoss, "etcdserver: corrupt cluster"),
        Rejection::Fenced => (Unavailable, FENCED),
        Rejection::Damaged => (DataLoss, "etcdserver: corrupt cluster"),
        Rejection::Unreadable => (Unavailable, "etcdserver: server stopped"),
        Rejection::PermissionDenied => (PermissionDenied, "etcdserver: permission denied"),
        Rejection::UserEmpty => (InvalidArgument, "etcdserver: user name is empty"),
        Rejection::AuthOldRevision => {
            (InvalidArgument, "etcdserver: revision of auth store is old")
        }
        Rejection::AuthNotEnabled => {
            (FailedPrecondition, "etcdserver: authentication is not enabled")
        }
        Rejection::AuthFailed => {
            (InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
        }
        // NB: etcd declares no code for this error. So its server sends `Unknown`, and the message
        // has no prefix.
        Rejection::NoPasswordUser => {
            (Unknown, "auth: authentication failed, password was given for no password user")
        }
        Rejection::InvalidAuthManagement => {
            (InvalidArgument, "etcdserver: invalid auth management")
        }
        Rejection::RootUserMissing => (FailedPrecondition, "etcdserver: root user does not exist"),
        Rejection::RootRoleMissing => {
            (FailedPrecondition, "etcdserver: root user does not have root role")
        }
        Rejection::UserExists => (FailedPrecondition, "etcdserver: user name already exists"),
        Rejection::UserNotFound => (FailedPrecondition, "etcdserver: user name not found"),
        Rejection::RoleEmpty => (InvalidArgument, "etcdserver: role name is empty"),
        Rejection::RoleExists => (FailedPrecondition, "etcdserver: role name already exists"),
        Rejection::RoleNotFound => (FailedPrecondition, "etcdserver: role name not found"),
        Rejection::RoleNotGranted => {
            (FailedPrecondition, "etcdserver: role is not granted to the user")
        }
        Rejection::PermissionNotGiven => (InvalidArgument, "etcdserver: permission not given"),
        Rejection::PermissionNotGranted => {
            (FailedPrecondition, "etcdserver: permission is not granted to the role")
        }
        Rejection::MemberNotFound => (NotFound, "etcdserver: member not found"),
        Rejection::MemberIdExists => (FailedPrecondition, "etcdserver: member ID already exist"),
        Rejection::PeerUrlsExist => (FailedPrecondition, "etcdserver: Peer URLs already exists"),
        Rejection::NotLearner => {
            (FailedPrecondition, "etcdserver: can only promote a learner member")
        }
        Rejection::LearnerNotReady => (FailedPrecondition, LEARNER_NOT_READY),
        Rejection::TooManyLearners => {
            (FailedPrecondition, "etcdserver: too many learner members in cluster")
        }
        Rejection::NotEnoughStarted => {
            (Unknown, "etcdserver: re-configuration failed due to not enough started members")
        }
        Rejection::UnhealthyCluster => (Unavailable, "etcdserver: unhealthy cluster"),
    };
    Status::new(code, text)
}

/// The error message for a read or a watch below the compact revision. Watchers get the message
/// without a status.
pub const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// Converts the leader's error for a forwarded `MemberPromote` back into a `ServeError`, by
/// matching its message. Returns `None` if the message is not one of the expected rejections.
pub fn read_back(status: &Status) -> Option<ServeError> {
    let zero = mainstay_types::Revision(0);
    let rejections = [
        Rejection::MemberNotFound,
        Rejection::NotLearner,
        Rejection::LearnerNotReady,
        Rejection::NotEnoughStarted,
        Rejection::UserEmpty,
        Rejection::UserNotFound,
        Rejection::AuthOldRevision,
        Rejection::PermissionDenied,
    ];
    rejections
        .into_iter()
        .find(|rejection| rejected(rejection).message() == status.message())
        .map(|rejection| ServeError::Rejected(rejection, zero))
}

/// Makes the status of a request with a malformed list of URLs.
pub fn bad_member_urls() -> Status {
    Status::invalid_argument("etcdserver: given member URLs are invalid")
}

/// Returns the error for a user or role name that is too long to be stored in a backup.
pub fn name_too_long() -> Status {
    Status::invalid_argument(format!(
        "mainstay: the name of a user or role must not exceed {NAME_BYTES_MAX} bytes"
    ))
}

/// Returns the error for setting the password of a user who was added with `--no-password`.
pub fn user_has_no_password() -> Status {
    Status::failed_precondition(
        "mainstay: this user was added with --no-password and cannot have a password; delete the \
         user and add it again",
    )
}

/// Formats a status as Go prints it. Watchers get errors in this form.
pub fn as_message(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

#[cfg(test)]
mod tests;
