//! Charges connections and their requests to the memory budget.
//!
//! - A connection has a claim for the buffers that it always needs ([`ConnectionMemory::claim`]).
//! - Each request has a claim, which its handler finds in the extensions.
//! - A chunk of a response is charged to its request until the HTTP library takes it. If it cannot
//!   leave within the same turn, it is charged to the connection's [`Backlog`].
//!
//! A request that is shed gets an error. If the claim of the connection or of its backlog is shed,
//! the connection is closed.

use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::{Buf, Bytes};
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};
use mainstay_budget::{Charge, Shortage};

use crate::caller::ConnectionMemory;
use crate::grpc::no_memory;

/// The HTTP library's overhead per queued response chunk, including the state of a finished stream.
const PIECE_BYTES: usize = 1 << 10;
/// This many queued response bytes are not charged, because the fixed charge for each connection
/// covers them.
const QUEUED_BYTES_FREE: usize = 8 << 10;

pub(super) fn is_grpc(head: &Parts) -> bool {
    head.headers
        .get_all(CONTENT_TYPE)
        .iter()
        .any(|it| it.as_bytes().starts_with(b"application/grpc"))
}

/// Returns the error response for a request that was denied memory. It is a gRPC status if
/// `is_grpc`, and otherwise an HTTP 503 in the JSON gateway's format.
pub(super) fn overloaded(is_grpc: bool) -> Response<Body> {
    let status = no_memory(Shortage::Busy);
    if is_grpc {
        return status.into_http();
    }
    let text = format!(r#"{{"code":{},"message":"{}"}}"#, status.code() as i32, status.message());
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    response
}

/// Counts the bytes of a connection's responses that are queued in the HTTP library. Clones share
/// the counter.
#[derive(Clone, Default)]
pub(super) struct Queued(Arc<AtomicUsize>);

impl Queued {
    /// Wraps a chunk, so that it is counted until the HTTP library drops it. `kept` is the size of
    /// the buffer that the chunk keeps alive.
    pub(super) fn piece<B>(&self, bytes: B, kept: usize) -> Piece<B> {
        self.0.fetch_add(kept + PIECE_BYTES, Ordering::Relaxed);
        Piece { bytes, counted: kept + PIECE_BYTES, queued: self.clone() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// A response chunk that is queued in the HTTP library.
pub(super) struct Piece<B = Bytes> {
    bytes: B,
    counted: usize,
    queued: Queued,
}

impl<B> Drop for Piece<B> {
    fn drop(&mut self) {
        self.queued.0.fetch_sub(self.counted, Ordering::Relaxed);
    }
}

impl<B: Buf> Buf for Piece<B> {
    fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.bytes.chunk()
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        self.bytes.chunks_vectored(slices)
    }

    fn advance(&mut self, bytes: usize) {
        self.bytes.advance(bytes);
    }
}

/// Charges the output that piles up when a client reads slowly. The account of the connection's
/// last request pays.
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) queued: Queued,
    charge: Option<Charge>,
    written: usize,
}

impl Backlog {
    /// Updates the charge after a poll of the connection. `held` is the memory in the connection's
    /// buffers. `written` is the total number of bytes sent, which shows whether the client is
    /// still reading. Completes if the budget sheds the backlog, and the connection must then be
    /// closed.
    pub(super) fn poll_shed(
        &mut self,
        cx: &mut Context<'_>,
        memory: &ConnectionMemory,
        held: usize,
        written: usize,
    ) -> Poll<()> {
        let bytes = held + self.queued.bytes().saturating_sub(QUEUED_BYTES_FREE);
        if bytes == 0 {
            self.charge = None;
            return Poll::Pending;
        }
        let charge = self.charge.get_or_insert_with(|| memory.backlog().charge(0));
        charge.set(bytes);
        if written != self.written {
            self.written = written;
            charge.claim().note_progress();
        }
        charge.claim().poll_shed(cx)
    }
}
