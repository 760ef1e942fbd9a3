//! All errors that clients can see, with exactly etcd's gRPC codes and texts.
//!
//! Clients compare the texts, so the texts must be the same as in etcd, including the prefix.
//!
//! For some errors, etcd declares a code but its server sends `Unknown`. The reason is that the server maps them
//! to the error type of the client library. We send `Unknown` as well. Comments in the table mark these errors.

use mainstay_store::auth::jwt::JwtError;
use mainstay_store::cluster::{Undowngradable, UnsafeChange};
use mainstay_store::command::Refusal;
use mainstay_store::machine::backup::NAME_BYTES_MAX;
use tonic::{Code, Status};

use crate::common::ServeError;

/// Makes the status of a failed request.
pub fn status(error: &ServeError) -> Status {
    let (code, text) = match error {
        ServeError::Refused(refusal, _) => return refused(refusal),
        ServeError::NoSpaceForCopy(..) => {
            return Status::resource_exhausted(format!("mainstay: {error}"));
        }
        ServeError::NoBackup(why) => {
            return Status::failed_precondition(format!("mainstay: {why}"));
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
        // NB: Without a leader, a proposal in etcd waits until its context ends. So this error has the code and
        // the text of the context, without the prefix.
        ServeError::Deadline => (Code::DeadlineExceeded, "context deadline exceeded"),
        // NB: etcd declares `ResourceExhausted` for this error, but its server sends `Unknown`.
        ServeError::TooManyRequests => (Code::Unknown, "etcdserver: too many requests"),
        ServeError::TooLarge => (Code::InvalidArgument, "etcdserver: request is too large"),
        ServeError::Stopped => (Code::Unavailable, "etcdserver: server stopped"),
        // NB: Clients of etcd use another member after this code. They do not after `DataLoss`, which etcd sends for
        // writes.
        ServeError::CorruptMember => (
            Code::Unavailable,
            "mainstay: the data of this member is corrupt, so another member has to answer",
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
        ServeError::PasswordTooLong => (Code::Unknown, "bcrypt: password length exceeds 72 bytes"),
        ServeError::Unsigned(JwtError::VerifyOnly) => {
            (Code::Unknown, "auth: token signing attempted with verify-only key")
        }
        // Either tokens are switched off, or signing failed with a key that worked at the start.
        ServeError::Unsigned(_) => return refused(&Refusal::AuthFailed),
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
        ServeError::Undowngradable(Undowngradable::Format) => {
            (Code::InvalidArgument, "etcdserver: wrong downgrade target version format")
        }
        ServeError::Undowngradable(Undowngradable::Target) => {
            (Code::InvalidArgument, "etcdserver: invalid downgrade target version")
        }
        ServeError::Undowngradable(Undowngradable::Running) => {
            (Code::FailedPrecondition, "etcdserver: cluster has a downgrade job in progress")
        }
        ServeError::Undowngradable(Undowngradable::NoVersion) => {
            (Code::FailedPrecondition, "etcdserver: cluster version not found during downgrade")
        }
        ServeError::Undowngradable(Undowngradable::NotRunning) => {
            (Code::FailedPrecondition, "etcdserver: no inflight downgrade job")
        }
        ServeError::UnsafeChange(UnsafeChange::LearnerNotReady) => {
            (Code::FailedPrecondition, LEARNER_NOT_READY)
        }
    };
    Status::new(code, text)
}

const LEARNER_NOT_READY: &str =
    "etcdserver: can only promote a learner member which is in sync with leader";

/// Makes the status of a refusal by the state machine.
pub fn refused(refusal: &Refusal) -> Status {
    use Code::{
        DataLoss, FailedPrecondition, InvalidArgument, NotFound, OutOfRange, PermissionDenied,
        ResourceExhausted, Unavailable, Unknown,
    };
    let (code, text) = match refusal {
        Refusal::Compacted(_) => (OutOfRange, COMPACTED),
        Refusal::FutureRevision => {
            (OutOfRange, "etcdserver: mvcc: required revision is a future revision")
        }
        Refusal::KeyNotFound => (InvalidArgument, "etcdserver: key not found"),
        Refusal::KeyNotProvided => (InvalidArgument, "etcdserver: key is not provided"),
        Refusal::ValueProvided => (InvalidArgument, "etcdserver: value is provided"),
        Refusal::LeaseProvided => (InvalidArgument, "etcdserver: lease is provided"),
        Refusal::LeaseNotFound => (NotFound, "etcdserver: requested lease not found"),
        Refusal::LeaseExists => (FailedPrecondition, "etcdserver: lease already exists"),
        Refusal::LeaseTtlTooLarge => (OutOfRange, "etcdserver: too large lease TTL"),
        Refusal::DuplicateKey => {
            (InvalidArgument, "etcdserver: duplicate key given in txn request")
        }
        Refusal::TooManyOps => (InvalidArgument, "etcdserver: too many operations in txn request"),
        Refusal::InvalidSort => (InvalidArgument, "etcdserver: invalid sort option"),
        Refusal::NoSpace => (ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        Refusal::Corrupt => (DataLoss, "etcdserver: corrupt cluster"),
        Refusal::Damaged => (DataLoss, "etcdserver: corrupt cluster"),
        Refusal::PermissionDenied => (PermissionDenied, "etcdserver: permission denied"),
        Refusal::UserEmpty => (InvalidArgument, "etcdserver: user name is empty"),
        Refusal::AuthOldRevision => (InvalidArgument, "etcdserver: revision of auth store is old"),
        Refusal::AuthNotEnabled => {
            (FailedPrecondition, "etcdserver: authentication is not enabled")
        }
        Refusal::AuthFailed => {
            (InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
        }
        // NB: etcd declares no code for this error. So its server sends `Unknown`, and the text has no prefix.
        Refusal::NoPasswordUser => {
            (Unknown, "auth: authentication failed, password was given for no password user")
        }
        Refusal::InvalidAuthManagement => (InvalidArgument, "etcdserver: invalid auth management"),
        Refusal::RootUserMissing => (FailedPrecondition, "etcdserver: root user does not exist"),
        Refusal::RootRoleMissing => {
            (FailedPrecondition, "etcdserver: root user does not have root role")
        }
        Refusal::UserExists => (FailedPrecondition, "etcdserver: user name already exists"),
        Refusal::UserNotFound => (FailedPrecondition, "etcdserver: user name not found"),
        Refusal::RoleEmpty => (InvalidArgument, "etcdserver: role name is empty"),
        Refusal::RoleExists => (FailedPrecondition, "etcdserver: role name already exists"),
        Refusal::RoleNotFound => (FailedPrecondition, "etcdserver: role name not found"),
        Refusal::RoleNotGranted => {
            (FailedPrecondition, "etcdserver: role is not granted to the user")
        }
        Refusal::PermissionNotGiven => (InvalidArgument, "etcdserver: permission not given"),
        Refusal::PermissionNotGranted => {
            (FailedPrecondition, "etcdserver: permission is not granted to the role")
        }
        Refusal::MemberNotFound => (NotFound, "etcdserver: member not found"),
        Refusal::MemberIdExists => (FailedPrecondition, "etcdserver: member ID already exist"),
        Refusal::PeerUrlsExist => (FailedPrecondition, "etcdserver: Peer URLs already exists"),
        Refusal::NotLearner => {
            (FailedPrecondition, "etcdserver: can only promote a learner member")
        }
        Refusal::LearnerNotReady => (FailedPrecondition, LEARNER_NOT_READY),
        Refusal::TooManyLearners => {
            (FailedPrecondition, "etcdserver: too many learner members in cluster")
        }
        Refusal::NotEnoughStarted => {
            (Unknown, "etcdserver: re-configuration failed due to not enough started members")
        }
        Refusal::UnhealthyCluster => (Unavailable, "etcdserver: unhealthy cluster"),
    };
    Status::new(code, text)
}

/// The error text for a read or a watch below the compact revision. Watchers get the text without a status.
pub const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// Converts a status back into our own error. The status comes from a peer that answered a request in place of
/// this member.
pub fn read_back(status: &Status) -> Option<ServeError> {
    let zero = mainstay_types::Revision(0);
    let refusals = [
        Refusal::MemberNotFound,
        Refusal::NotLearner,
        Refusal::LearnerNotReady,
        Refusal::NotEnoughStarted,
        Refusal::UserEmpty,
        Refusal::UserNotFound,
        Refusal::AuthOldRevision,
        Refusal::PermissionDenied,
    ];
    refusals
        .into_iter()
        .find(|refusal| refused(refusal).message() == status.message())
        .map(|refusal| ServeError::Refused(refusal, zero))
}

/// Makes the status of a request with a malformed list of URLs.
pub fn bad_member_urls() -> Status {
    Status::invalid_argument("etcdserver: given member URLs are invalid")
}

/// Makes the status of a new user or role whose name no backup could hold.
pub fn name_too_long() -> Status {
    Status::invalid_argument(format!(
        "mainstay: the name of a user or role must not exceed {NAME_BYTES_MAX} bytes"
    ))
}

/// Makes the status of a new password for a user who was added without one.
pub fn user_has_no_password() -> Status {
    Status::failed_precondition(
        "mainstay: this user was added with --no-password and cannot have a password; delete the user and add it again",
    )
}

/// Formats a status as Go prints it. Watchers get errors in this form.
pub fn as_text(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

#[cfg(test)]
mod tests;
