//! The part of Mainstay that decides: Raft, the store, the state machine, and the runtime below them.
//!
//! No module here knows gRPC or flags, and only `runtime` knows sockets. ARCHITECTURE.md has the map of all modules.

#![deny(unsafe_code)]

pub mod auth;
pub mod calendar;
pub mod cluster;
pub mod codec;
pub mod command;
pub mod directory;
pub mod etcdfile;
pub mod lease;
pub mod machine;
pub mod metrics;
pub mod mvcc;
pub mod raft;
pub mod runtime;
pub mod storage;
pub mod types;
pub mod watch;

pub use mainstay_proto as proto;
