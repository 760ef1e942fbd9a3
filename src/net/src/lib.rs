//! Network connections: an accept loop, buffered sockets, handshakes, HTTP/1 and HTTP/2 on one
//! port, and the client side of HTTP/2. Everything runs on a
//! [`Runtime`](mainstay_runtime::Runtime). So the simulation transports the same bytes as
//! production.
//!
//! - [`serve()`] serves the connections of a listener with a service until it is stopped
//!   ([`Serving`]). [`serve_on()`] does the same on several [`Threads`].
//! - [`Channel`] sends the requests of generated clients, and [`fetch()`] fetches a page from a
//!   member of etcd.
//! - [`ConnectionInfo`] and [`mainstay_tls::PeerIdentity`] describe the sender of a request.
//! - [`grpc::traces`] makes spans of gRPC calls for a collector.
//! - [`grpc`] adds deadlines, size limits, and errors for unknown methods and other content types
//!   to gRPC services. [`grpc::encoded`] has responses that a service has encoded itself, and
//!   [`grpc::zero_copy`] has streams that share large parts.
//!
//! This crate does not know what requests mean or where messages have to go.
//!
//! Clients rely on what etcd tolerates and on how it frames its responses. Our libraries are
//! stricter than Go's, so we hide from them what etcd never looks at: `http2/normaliser.rs`
//! rewrites a client's frames before h2 reads them. A message of a JSON stream is one HTTP chunk,
//! whose text is produced while it is sent (`listener/chunks.rs`). What is still rejected is logged
//! and counted (`listener/rejections.rs`). `jepsen/e2e/wire` compares the form with etcd's, and
//! allows only the differences that the manual lists.
//!
//! Each client connection stays on one serving thread. Connections that use much CPU time enter
//! that thread's run queue one at a time, so light ones overtake them (`listener/turns.rs`).

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::sync::{Mutex, MutexGuard, PoisonError};

mod caller;
mod channel;
mod connections;
pub mod grpc;
mod http1_client;
mod http2;
mod listener;
mod options;
pub mod pages;
mod silence;

pub use caller::{ConnectionInfo, ConnectionMemory, origin};
pub use channel::{Change, Channel, ChannelOptions, Page, was_not_sent};
pub use connections::Connections;
pub use http1_client::{fetch, request};
pub use listener::body::RequestBody;
pub use listener::chunks::{AcceptsChunks, Chunk, ChunkStream, Chunks};
pub use listener::serve::{Handler, Serving, serve, serve_on};
pub use listener::threads::Threads;
pub use options::{Endpoint, Http2, Options, Payers, Protocols, Security};

/// Locks a mutex and ignores poisoning. Use it only for data that is consistent after every call.
fn lock<T>(content: &Mutex<T>) -> MutexGuard<'_, T> {
    content.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
