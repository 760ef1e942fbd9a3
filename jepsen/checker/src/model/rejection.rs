//! The errors with which the model rejects a request.

use std::fmt;

/// Why a request was rejected. `Display` prints etcd's error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    EmptyKey,
    KeyNotFound,
    ValueProvided,
    LeaseProvided,
    TooManyOps,
    DuplicateKey,
    Compacted,
    FutureRevision,
    LeaseNotFound,
    LeaseExists,
    TtlTooLarge,
    /// A txn contains something other than a put, range, delete range or txn.
    NotInTxn,
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Rejection::EmptyKey => "etcdserver: key is not provided",
            Rejection::KeyNotFound => "etcdserver: key not found",
            Rejection::ValueProvided => "etcdserver: value is provided",
            Rejection::LeaseProvided => "etcdserver: lease is provided",
            Rejection::TooManyOps => "etcdserver: too many operations in txn request",
            Rejection::DuplicateKey => "etcdserver: duplicate key given in txn request",
            Rejection::Compacted => "etcdserver: mvcc: required revision has been compacted",
            Rejection::FutureRevision => "etcdserver: mvcc: required revision is a future revision",
            Rejection::LeaseNotFound => "etcdserver: requested lease not found",
            Rejection::LeaseExists => "etcdserver: lease already exists",
            Rejection::TtlTooLarge => "etcdserver: too large lease TTL",
            Rejection::NotInTxn => "etcdserver: key not found",
        })
    }
}
