//! Network connections: an accept loop, buffered sockets, TLS, HTTP/1 and HTTP/2 on one port, and the client
//! side of HTTP/2. Everything runs on a [`Runtime`](crate::runtime::Runtime). So the simulation transports the
//! same bytes as production.
//!
//! - [`serve()`] serves the connections of a listener with a service until it is stopped ([`Serving`]). [`serve_on()`] does the
//!   same on several [`Threads`].
//! - [`Channel`] sends the requests of generated clients, and [`fetch()`] fetches a page from a member of etcd.
//! - [`tls`] configures TLS for both sides from files. [`ConnectionInfo`] and [`PeerIdentity`] describe the sender of a
//!   request.
//! - [`traces`] makes spans of gRPC calls for a collector.
//! - [`grpc`] adds deadlines, size limits, and errors for unknown methods and other content types to gRPC
//!   services. [`encoded`] has responses that a service has encoded itself, and [`messages`] has streams that share
//!   large parts.
//!
//! This module does not know what requests mean or where messages have to go.

use std::sync::{Mutex, MutexGuard, PoisonError};

mod authority;
pub mod calls;
mod channel;
mod connection;
mod cork;
pub mod encoded;
mod fetch;
mod frames;
mod glue;
pub mod grpc;
mod hpack;
pub mod messages;
mod options;
mod outgoing;
mod overlap;
mod pings;
mod serve;
pub mod shortcut;
mod sniff;
pub mod streams;
mod threads;
pub mod tls;
pub mod traces;
mod whole;

pub use channel::{Change, Channel, ChannelOptions, Page, was_not_sent};
pub use connection::ConnectionInfo;
pub use fetch::fetch;
pub use options::{Connections, Endpoint, Http2, Options, Protocols, Security};
pub use serve::{Serving, serve, serve_on};
pub use threads::Threads;

/// Locks something that is consistent after every call, so a panic elsewhere does not harm it.
fn lock<T>(content: &Mutex<T>) -> MutexGuard<'_, T> {
    content.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
