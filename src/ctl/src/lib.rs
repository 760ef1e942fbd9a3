//! The commands that etcdctl has, each with one definition and one function. Ours that act on the
//! members of a running cluster are here too: `member replace`, `member sync`, `certificate`,
//! `upgrade`, `recover` and `switch`.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod auth;
pub mod certificate;
pub mod check;
pub mod cluster;
pub mod concurrency;
pub mod defrag;
pub mod endpoint;
pub mod kv;
pub mod lease;
mod lines;
pub mod mirror;
pub mod recover;
pub mod replace;
pub mod switch;
pub mod sync;
pub mod txn;
pub mod upgrade;
pub mod watch;
