//! Everything that a member stores: the write-ahead log, the MVCC store on LMDB, and the state
//! machine above them.
//!
//! No module here knows gRPC, sockets or flags. ARCHITECTURE.md has the map of all modules.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod auth;
pub mod cluster;
pub mod codec;
pub mod command;
pub mod datadir;
pub mod etcdfile;
pub mod lease;
pub mod machine;
pub mod mvcc;
pub mod storage;
pub mod wal;
pub mod watch;
