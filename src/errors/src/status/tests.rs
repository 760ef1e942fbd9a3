//! Compares every error that a client can see with the code and the message of etcd 3.7.
//!
//! The tables name each variant, so the tests do not compile if an error has no row.

use mainstay_types::Revision;

use super::*;

/// Makes a list of errors with etcd's codes and messages, and checks that the list is complete.
macro_rules! table {
    ($all:ident,
        $error:ident: $($variant:ident $(($argument:expr))? => $code:ident, $text:literal;)*) => {
        fn $all() -> Vec<($error, Code, &'static str)> {
            #[allow(dead_code)]
            fn is_complete(error: &$error) {
                match error { $($error::$variant { .. } => {})* }
            }
            vec![$(($error::$variant $(($argument))?, Code::$code, $text)),*]
        }
    };
}

table! { rejections, Rejection:
    Compacted(Revision(3)) => OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    FutureRevision => OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    KeyNotFound => InvalidArgument, "etcdserver: key not found";
    KeyNotProvided => InvalidArgument, "etcdserver: key is not provided";
    ValueProvided => InvalidArgument, "etcdserver: value is provided";
    LeaseProvided => InvalidArgument, "etcdserver: lease is provided";
    LeaseNotFound => NotFound, "etcdserver: requested lease not found";
    LeaseExists => FailedPrecondition, "etcdserver: lease already exists";
    LeaseTtlTooLarge => OutOfRange, "etcdserver: too large lease TTL";
    DuplicateKey => InvalidArgument, "etcdserver: duplicate key given in txn request";
    TooManyOps => InvalidArgument, "etcdserver: too many operations in txn request";
    InvalidSort => InvalidArgument, "etcdserver: invalid sort option";
    NoSpace => ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    Corrupt => DataLoss, "etcdserver: corrupt cluster";
    Damaged => DataLoss, "etcdserver: corrupt cluster";
    Unreadable => Unavailable, "etcdserver: server stopped";
    Fenced => Unavailable, "mainstay: the cluster is fenced; it is switching back to etcd";
    PermissionDenied => PermissionDenied, "etcdserver: permission denied";
    UserEmpty => InvalidArgument, "etcdserver: user name is empty";
    AuthOldRevision => InvalidArgument, "etcdserver: revision of auth store is old";
    AuthNotEnabled => FailedPrecondition, "etcdserver: authentication is not enabled";
    AuthFailed => InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    NoPasswordUser
        => Unknown, "auth: authentication failed, password was given for no password user";
    InvalidAuthManagement => InvalidArgument, "etcdserver: invalid auth management";
    RootUserMissing => FailedPrecondition, "etcdserver: root user does not exist";
    RootRoleMissing => FailedPrecondition, "etcdserver: root user does not have root role";
    UserExists => FailedPrecondition, "etcdserver: user name already exists";
    UserNotFound => FailedPrecondition, "etcdserver: user name not found";
    RoleEmpty => InvalidArgument, "etcdserver: role name is empty";
    RoleExists => FailedPrecondition, "etcdserver: role name already exists";
    RoleNotFound => FailedPrecondition, "etcdserver: role name not found";
    RoleNotGranted => FailedPrecondition, "etcdserver: role is not granted to the user";
    PermissionNotGiven => InvalidArgument, "etcdserver: permission not given";
    PermissionNotGranted => FailedPrecondition, "etcdserver: permission is not granted to the role";
    MemberNotFound => NotFound, "etcdserver: member not found";
    MemberIdExists => FailedPrecondition, "etcdserver: member ID already exist";
    PeerUrlsExist => FailedPrecondition, "etcdserver: Peer URLs already exists";
    NotLearner => FailedPrecondition, "etcdserver: can only promote a learner member";
    LearnerNotReady
        => FailedPrecondition, "etcdserver: can only promote a learner member which is in sync \
            with leader";
    TooManyLearners => FailedPrecondition, "etcdserver: too many learner members in cluster";
    NotEnoughStarted
        => Unknown, "etcdserver: re-configuration failed due to not enough started members";
    UnhealthyCluster => Unavailable, "etcdserver: unhealthy cluster";
}

table! { reconfigurations, UnsafeChange:
    NotEnoughStarted
        => Unknown, "etcdserver: re-configuration failed due to not enough started members";
    Unhealthy => Unavailable, "etcdserver: unhealthy cluster";
    Unknown => NotFound, "etcdserver: member not found";
    LearnerNotReady
        => FailedPrecondition, "etcdserver: can only promote a learner member which is in sync \
            with leader";
}

table! { downgrades, DowngradeError:
    Format => InvalidArgument, "etcdserver: wrong downgrade target version format";
    Target => InvalidArgument, "etcdserver: invalid downgrade target version";
    Running => FailedPrecondition, "etcdserver: cluster has a downgrade job in progress";
    NoVersion => FailedPrecondition, "etcdserver: cluster version not found during downgrade";
    NotRunning => FailedPrecondition, "etcdserver: no inflight downgrade job";
}

/// An example for the errors that contain another error. The other tables list all inner errors.
fn example() -> (Rejection, Revision) {
    (Rejection::NoSpace, Revision(7))
}

macro_rules! serve_errors {
    ($(
        $variant:ident $(($($argument:expr),+))? $({ $($fields:tt)* })?
            => $code:ident, $text:literal;
    )*) => {
        fn serve_errors() -> Vec<(ServeError, Code, &'static str)> {
            #[allow(dead_code)]
            fn is_complete(error: &ServeError) {
                match error { $(ServeError::$variant { .. } => {})* }
            }
            vec![$(
                (ServeError::$variant $(($($argument),+))? $({ $($fields)* })?, Code::$code, $text)
            ),*]
        }
    };
}

serve_errors! {
    Rejected(example().0, example().1)
        => ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    AwaitsAuth => PermissionDenied,
        "mainstay: until authentication is on, this member serves only root's certificate";
    KeepsAuth => FailedPrecondition,
        "mainstay: authentication stays on while this member has --require-auth";
    CertificateRevoked => PermissionDenied, "mainstay: the client's certificate was revoked";
    NotRevoked("why") => FailedPrecondition, "mainstay: why";
    NoBackup("why".to_owned()) => FailedPrecondition, "mainstay: why";
    TablesFull("leases")
        => ResourceExhausted, "mainstay: there is no memory for further leases; remove some, or \
            raise the server's --memory-budget-bytes";
    NoMemory(mainstay_budget::Shortage::Busy)
        => Unavailable, "mainstay: the member is short of memory, and this client uses more than \
            its share; try again later";
    EntryTooLarge(9)
        => ResourceExhausted, "mainstay: the request deletes or copies more keys than fit into 9 \
            bytes of memory; split it into smaller ranges, raise the memory limit of all \
            members, or free disk space for a deletion";
    TooManyAlarms
        => ResourceExhausted, "mainstay: there are too many alarms; clear some with `alarm disarm`";
    NotAudited
        => Unavailable, "mainstay: the audit log cannot be written; free its disk, or turn \
            --audit-strict off";
    NoLeader => Unavailable, "etcdserver: no leader";
    Timeout => Unavailable, "etcdserver: request timed out";
    TimeoutLeaderFailed
        => Unavailable, "etcdserver: request timed out, possibly due to previous leader failure";
    TimeoutConnectionLost
        => Unavailable, "etcdserver: request timed out, possibly due to connection lost";
    TimeoutNotApplied
        => Unavailable, "etcdserver: request timed out, waiting for the applied index took too \
            long";
    Deadline => DeadlineExceeded, "context deadline exceeded";
    TooManyRequests => Unknown, "etcdserver: too many requests";
    TooLarge => InvalidArgument, "etcdserver: request is too large";
    Stopped => Unavailable, "etcdserver: server stopped";
    CorruptMember
        => Unavailable, "mainstay: the data of this member is corrupt, so another member has to \
            respond";
    NotForLearner => FailedPrecondition, "etcdserver: rpc not supported for learner";
    GarbledVersion => InvalidArgument, "etcdserver: invalid client api version";
    InvalidToken => Unauthenticated, "etcdserver: invalid auth token";
    PasswordChanged => Unavailable, "mainstay: the password has changed";
    PasswordTooLong => Unknown, "bcrypt: password length exceeds 72 bytes";
    Unsigned(JwtError::VerifyOnly) => Unknown, "auth: token signing attempted with verify-only key";
    NotLeader => FailedPrecondition, "etcdserver: not leader";
    BadTransferee => FailedPrecondition, "etcdserver: bad leader transferee";
    TransferTimeout => Unknown, "etcdserver: request timed out, leader transfer took too long";
    NotPrimaryLessor => Unknown, "not a primary lessor";
    UnsafeChange(UnsafeChange::Unhealthy) => Unavailable, "etcdserver: unhealthy cluster";
    NoSpaceForCopy { needed: 9, free: 8 }
        => ResourceExhausted, "mainstay: a defragmentation needs 9 bytes of free disk space for a \
            copy of the store and for the reserve, and 8 are free";
    NotUpgraded(mainstay_types::FormatLevel::new(2), "why".to_owned())
        => FailedPrecondition, "mainstay: the cluster cannot be raised to format level 2: why. \
            Upgrade, start or remove such members, and try again";
    NotDefragmented("why".to_owned()) => Unknown, "mainstay: why";
    DowngradeError(DowngradeError::Target)
        => InvalidArgument, "etcdserver: invalid downgrade target version";
}

#[test]
fn every_error_leaves_with_the_code_and_the_message_of_etcd() {
    let rejections =
        rejections().into_iter().map(|(rejection, code, text)| (rejected(&rejection), code, text));
    let unsafe_changes = reconfigurations().into_iter();
    let unsafe_changes = unsafe_changes
        .map(|(error, code, text)| (status(&ServeError::UnsafeChange(error)), code, text));
    let downgrades = downgrades()
        .into_iter()
        .map(|(error, code, text)| (status(&ServeError::DowngradeError(error)), code, text));
    let errors = serve_errors().into_iter().map(|(error, code, text)| (status(&error), code, text));
    for (status, code, text) in rejections.chain(unsafe_changes).chain(downgrades).chain(errors) {
        assert_eq!((status.code(), status.message()), (code, text));
    }
}
