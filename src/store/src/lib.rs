//! The replicated state of a member: the MVCC store, the tables of users, members and leases, and
//! the state machine above them.
//!
//! No module here knows gRPC, sockets or flags. `mainstay-datadir` has the files around it.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod auth;
pub mod cluster;
pub mod codec;
pub mod lease;
pub mod machine;
pub mod mvcc;
