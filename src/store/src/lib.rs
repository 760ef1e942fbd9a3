//! The replicated state of a member: the MVCC store, the tables of users, members and leases, the
//! state machine above them, and the data directory that holds them together with the WAL.
//!
//! No module here knows gRPC, sockets or flags. ARCHITECTURE.md has the map of all modules.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod auth;
pub mod cluster;
pub mod codec;
pub mod datadir;
pub mod lease;
pub mod machine;
pub mod mvcc;
