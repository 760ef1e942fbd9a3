//! What a member serves to clients: the [`grpc`] services, and on top of them the
//! [`http`](mod@crate::http) probes, metrics, status page and JSON gateway.
//!
//! The services for clients reach data only through [`Handle`](mainstay_member::frontend::Handle),
//! whose methods demand a [`Caller`](mainstay_member::frontend::Caller). Only `mainstay-member` can
//! construct one, so a service that forgets to admit a request does not compile.
//!
//! # Authorisation
//!
//! A member may lag, so its own table of users never has the last word on a privileged operation:
//!
//! | operation | authorised | without a quorum |
//! |---|---|---|
//! | writes, users, roles, members, alarms, downgrade, compaction, granting and revoking leases | when the entry is applied | fails |
//! | linearizable reads, MoveLeader | behind a read barrier | fails |
//! | Snapshot, Hash, HashKV, Defragment | behind a read barrier | works only if authentication is off |
//! | lease renewals | by the member's own table | fails |
//! | Status, HeaviestClients, serializable reads and member lists | by the member's own table | works |
//!
//! A write is also authorised before it is proposed, because measuring its cost reads keys. The
//! functions that do so demand a `Permitted`. The `Caller` carries the request's trail in the audit
//! log too. Streams are checked again after each change of permissions, and end with their token.
//!
//! The handshake and `admit` both consult the revoked certificates, and open connections are
//! closed. With `--require-auth`, `admit` lets only root's certificate in while authentication is
//! off. `http/origins.rs` keeps the web pages of other sites out.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod grpc;
pub mod http;
