//! The body of a request.
//!
//! The data of an HTTP/2 stream leaves the library as soon as it arrives, whether or not the
//! handler reads it. That lets us charge it to the request, and makes many tiny frames cost no more
//! than their bytes. The stream's window opens only when the handler has taken the data, so a
//! handler that waits for memory slows its client down.
//!
//! A plain HTTP response waits until the client has sent the rest of its body ([`Leftover`]).

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use axum::BoxError;
use bytes::Bytes;
use futures_util::future::MaybeDone;
use h2::RecvStream;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use mainstay_budget::{Charge, Claim};
use mainstay_runtime::{Runtime, timeout};
use tokio::sync::Semaphore;

use crate::lock;

/// Frames shorter than this are copied. Keeping a slice would pin h2's whole read buffer in memory.
const SHARED_BYTES_MIN: usize = 8 << 10;

/// A body up to this length is not charged to the budget, because the fixed charge for each request
/// covers it.
const WHOLE_BYTES_MAX: usize = 2 << 10;

/// How much of a [`Leftover`] is read, for how long, and how long it may pause. The pause is
/// limited because the client of a stream may wait for our error before it sends more.
const LEFTOVER_BYTES_MAX: usize = 64 << 20;
const LEFTOVER_TIME_MAX: Duration = Duration::from_secs(60);
const LEFTOVER_PAUSE_MAX: Duration = Duration::from_secs(5);

/// For how many leftovers one connection may wait. A response that waits puts no pressure on its
/// client, which could otherwise open a hundred thousand streams with one megabyte.
const LEFTOVERS_MAX: usize = 128;

pub struct RequestBody {
    source: Source,
    /// The slot of a [`Leftover`], to which `source` moves when the body is dropped.
    leftover: Weak<Mutex<Option<Source>>>,
}

/// What a handler has not read of a body that it has dropped.
///
/// A handler may not need the body, or only its first JSON object. If we responded before the
/// body's end, hyper would close the connection and h2 would reset the stream. Clients then fail in
/// their next write, and many never look at the response, although their put has been applied.
#[derive(Default)]
pub(super) struct Leftover(Option<Arc<Mutex<Option<Source>>>>);

/// Limits the leftovers that one connection reads concurrently.
#[derive(Clone)]
pub(super) struct Discards(Arc<Semaphore>);

impl Default for Discards {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(LEFTOVERS_MAX)))
    }
}

impl Leftover {
    /// Awaits a handler's `call`, and reads the leftover, if there is one, before it returns.
    ///
    /// NB: Read it while the call still runs. hyper does not read the socket behind an unread body,
    /// so it would miss that the client has gone, and that client could still win a lock.
    pub(super) async fn discard_during<F: Future>(
        self,
        call: F,
        discards: Discards,
        runtime: Runtime,
    ) -> F::Output {
        let mut call = pin!(MaybeDone::Future(call));
        let mut discarding = None;
        poll_fn(|cx| {
            let called = call.as_mut().poll(cx);
            if let Some(source) = self.take() {
                let discarded = discard(RequestBody::new(source), &discards, &runtime);
                discarding = Some(Box::pin(timeout(&runtime, LEFTOVER_TIME_MAX, discarded)));
            }
            if let Some(future) = &mut discarding {
                // After a timeout, the response leaves anyway.
                let _ = ready!(future.as_mut().poll(cx));
                discarding = None;
            }
            called
        })
        .await;
        call.take_output().expect("the call has returned")
    }

    fn take(&self) -> Option<Source> {
        lock(self.0.as_ref()?).take()
    }
}

async fn discard(mut body: RequestBody, discards: &Discards, runtime: &Runtime) {
    let Ok(_permit) = discards.0.try_acquire() else { return };
    let mut bytes = 0;
    while bytes < LEFTOVER_BYTES_MAX && !body.is_end_stream() {
        let next = timeout(runtime, LEFTOVER_PAUSE_MAX, body.frame()).await;
        let Ok(Some(Ok(frame))) = next else { return };
        bytes += frame.data_ref().map_or(0, Bytes::len);
    }
}

enum Source {
    Http1(Incoming),
    /// A short body that has arrived together with its headers.
    Whole(Bytes),
    Http2(Arc<Mutex<Arrived>>),
}

/// The data of a stream that its handler has not taken yet.
struct Arrived {
    /// `None` once the stream has ended or the body was discarded.
    stream: Option<RecvStream>,
    pieces: VecDeque<Bytes>,
    /// Collects short frames into one chunk, which follows those in `pieces`.
    short: Vec<u8>,
    charge: Charge,
    /// An error to return to the handler after it has read all queued data.
    error: Option<BoxError>,
    reader: Option<Waker>,
}

impl Arrived {
    /// Queues the payload of a DATA frame for the handler, and charges it to the budget. `is_last`
    /// means that the frame ends the stream.
    fn push(&mut self, piece: Bytes, is_last: bool) {
        if piece.is_empty() {
            return;
        }
        self.charge.set(self.charge.bytes() + piece.len());
        // Keep large frames without a copy. Do the same for a final frame with nothing queued
        // before it, because the handler reads it at once.
        let is_alone = self.charge.bytes() == piece.len();
        if piece.len() >= SHARED_BYTES_MIN || (is_last && is_alone) {
            self.end_short();
            self.pieces.push_back(piece);
        } else {
            self.short.extend_from_slice(&piece);
            if self.short.len() >= SHARED_BYTES_MIN {
                self.end_short();
            }
        }
    }

    /// Moves the collected short frames to `pieces`, as one chunk.
    fn end_short(&mut self) {
        if !self.short.is_empty() {
            self.pieces.push_back(std::mem::take(&mut self.short).into_boxed_slice().into());
        }
    }

    /// Returns `bytes` to the memory budget and to the stream's flow-control window.
    fn release(&mut self, bytes: usize) {
        self.charge.set(self.charge.bytes() - bytes);
        if let Some(stream) = &mut self.stream {
            // This only fails if the stream is closed, and then its window no longer matters.
            let _ = stream.flow_control().release_capacity(bytes);
        }
    }

    fn discard(&mut self) {
        self.release(self.charge.bytes());
        self.stream = None;
        self.pieces = VecDeque::new();
        self.short = Vec::new();
    }

    /// Takes all data that h2 has for the stream. Returns `true` if there was data, or if the
    /// stream has ended now.
    fn receive(&mut self, cx: &mut Context<'_>) -> bool {
        let mut has_changed = false;
        while let Some(stream) = &mut self.stream {
            let Poll::Ready(next) = stream.poll_data(cx) else { break };
            has_changed = true;
            match next {
                Some(Ok(piece)) => {
                    let is_last = stream.is_end_stream();
                    self.push(piece, is_last);
                }
                Some(Err(error)) => self.end(Some(error.into())),
                None => self.end(None),
            }
        }
        has_changed
    }

    fn end(&mut self, error: Option<BoxError>) {
        self.error = error;
        // NB: Unread data need not be released here. h2 returns it to the connection's window when
        // the stream is closed.
        self.stream = None;
    }
}

/// The connection's end of a request body, which feeds it with data from h2. Dropping it ends the
/// body with an error, unless the handler has read it completely.
pub(super) struct Feeder(Arc<Mutex<Arrived>>);

impl Feeder {
    /// Moves newly arrived data from h2 into the body, and wakes the reader.
    pub(super) fn poll(&self, cx: &mut Context<'_>) {
        let arrived = &mut *lock(&self.0);
        let has_changed = arrived.receive(cx);
        if !has_changed {
            return;
        }
        // Wake the reader only if it is another task. A handler in this task is polled next anyway.
        let other_task = arrived.reader.take_if(|reader| !reader.will_wake(cx.waker()));
        if let Some(reader) = other_task {
            reader.wake();
        }
    }
}

impl Drop for Feeder {
    fn drop(&mut self) {
        let arrived = &mut *lock(&self.0);
        if arrived.stream.is_some() || arrived.charge.bytes() > 0 {
            arrived.discard();
            arrived.error = Some(io::Error::from(io::ErrorKind::ConnectionAborted).into());
        }
        let reader = arrived.reader.take();
        let body_exists = Arc::strong_count(&self.0) > 1;
        if body_exists && let Some(reader) = reader {
            reader.wake();
        }
    }
}

impl RequestBody {
    fn new(source: Source) -> Self {
        Self { source, leftover: Weak::new() }
    }

    pub(super) fn http1(body: Incoming) -> Self {
        Self::new(Source::Http1(body))
    }

    pub(super) fn leftover(&mut self) -> Leftover {
        let slot = Arc::default();
        self.leftover = Arc::downgrade(&slot);
        Leftover(Some(slot))
    }

    /// Wraps an HTTP/2 stream. Also returns a `Feeder` that the connection must poll, unless the
    /// body is short and already complete.
    pub(super) fn http2(mut stream: RecvStream, claim: &Claim) -> (Self, Option<Feeder>) {
        let mut first = Bytes::new();
        let mut error = None;
        match stream.poll_data(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Some(Ok(piece))) => first = piece,
            Poll::Ready(Some(Err(failure))) => error = Some(failure.into()),
            Poll::Ready(None) | Poll::Pending => {}
        }
        let is_last = stream.is_end_stream();
        if is_last && error.is_none() && first.len() <= WHOLE_BYTES_MAX {
            return (Self::new(Source::Whole(first)), None);
        }

        let mut arrived = Arrived {
            stream: error.is_none().then_some(stream),
            pieces: VecDeque::new(),
            short: Vec::new(),
            charge: claim.charge(0),
            error,
            reader: None,
        };
        arrived.push(first, is_last);
        let arrived = Arc::new(Mutex::new(arrived));
        (Self::new(Source::Http2(arrived.clone())), Some(Feeder(arrived)))
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some(slot) = self.leftover.upgrade() {
            *lock(&slot) = Some(std::mem::replace(&mut self.source, Source::Whole(Bytes::new())));
        }
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        if let Self::Http2(arrived) = self {
            lock(arrived).discard();
        }
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let arrived = match &mut self.get_mut().source {
            Source::Http1(body) => return Pin::new(body).poll_frame(cx).map_err(Into::into),
            Source::Whole(bytes) if bytes.is_empty() => return Poll::Ready(None),
            Source::Whole(bytes) => {
                return Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes)))));
            }
            Source::Http2(arrived) => &mut *lock(arrived),
        };

        if arrived.pieces.is_empty() {
            arrived.end_short();
        }
        if let Some(piece) = arrived.pieces.pop_front() {
            arrived.release(piece.len());
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        if arrived.stream.is_none() {
            return Poll::Ready(arrived.error.take().map(Err));
        }
        arrived.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Http1(body) => body.is_end_stream(),
            Source::Whole(_) | Source::Http2(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Http1(body) => body.size_hint(),
            Source::Whole(_) | Source::Http2(_) => SizeHint::default(),
        }
    }
}
