//! A socket that buffers writes, and flushes them once per poll of its connection.
//!
//! HTTP/2 writes to its socket once for each DATA frame and once for several headers. So a
//! connection with many small responses would spend most of its time in system calls. Here, a write
//! only fills a buffer. The task that owns the connection polls it, which may write any number of
//! frames. This is one *turn*. Then the task calls [`Cork::end_turn`], which writes everything with
//! as few system calls as possible. So no byte waits longer than until the end of its turn.
//!
//! Two values share one socket. HTTP reads and writes [`Corked`], and the task has [`Cork`]. With
//! TLS, the buffer contains the plaintext, so that TLS records are filled too.
//!
//! All plaintext of a connection passes through here. So this module also counts
//! [pings](super::keepalive), [normalises](super::normaliser) requests, and shows a client what its
//! server sends.
//!
//! Invariants:
//! - Bytes reach the socket in the order in which they were written, and only once.
//! - If there are [`BUFFER_MAX`] unwritten bytes, writes wait for the socket. So memory is limited,
//!   and HTTP slows down.
//! - A turn reads at most [`TURN_READ_MAX`] bytes, and writes end when it has written
//!   [`TURN_WRITE_MAX`]. The next turn follows when the other tasks had theirs.
//! - A client that does not read cannot send many more frames ([`Meter`]).
//! - The socket is shut down only after the buffer is empty.
//! - A write error is stored. Every later call on either side returns it.
//! - After [`Cork::release`], there are no turns, and each flush writes to the socket. This is for
//!   upgraded connections (WebSocket), because another task uses their bytes.
//!
//! No lock is held across an await. Both values belong to the same task, so the lock is always
//! free, except after an upgrade.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use hyper::rt::ReadBufCursor;
use mainstay_runtime::buggify;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::headers::Problem;
use super::keepalive::Pings;
use super::meter::{Meter, Resets};
use super::normaliser::Normaliser;
use super::write_buffer::WriteBuffer;
use crate::lock;

/// Writes have to wait if there are this many unwritten bytes. Each client that does not read costs
/// this memory.
pub(crate) const BUFFER_MAX: usize = 128 * 1024;

/// The unwritten bytes that the TLS layer may buffer, in addition to our own buffer.
const TLS_BYTES: usize = 64 * 1024;

const READ_MAX: usize = 16 * 1024;

/// The maximum number of bytes that a connection reads in one turn (one poll of its task). That is
/// enough for over a hundred requests. The connection then yields, so that a client that sends
/// nonstop does not starve the others.
const TURN_READ_MAX: usize = 8 * 1024;

/// A connection that has written this many bytes in one turn continues in its next turn.
const TURN_WRITE_MAX: usize = 64 * 1024;

thread_local! {
    /// A scratch buffer for socket reads. Each read is copied out at once, so all connections of a
    /// thread can share the buffer.
    static SCRATCH: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_MAX].into());
}

/// The handle with which the connection's task flushes the socket at the end of each turn.
pub(crate) struct Cork<S>(Arc<Mutex<Shared<S>>>);

/// The counters and flags of a socket, which the connection's task checks after each poll.
#[derive(Clone, Copy, Default)]
pub(crate) struct State {
    /// The number of bytes that were read so far.
    pub(crate) read: usize,
    /// The number of bytes that the socket has accepted so far.
    pub(crate) written: usize,
    /// The bytes in unsent output and in the HTTP/2 library's buffers, to be charged to the budget.
    pub(crate) held: usize,
    /// See [`Meter::has_acknowledged`].
    pub(crate) has_acknowledged: bool,
    /// See [`Meter::has_too_many_violations`].
    pub(crate) has_too_many_violations: bool,
    /// See [`Meter::resets`].
    pub(crate) resets: Resets,
    /// Whether an EOF waits for [`Cork::pass_eof`].
    pub(crate) is_eof_held: bool,
}

/// The byte stream that the HTTP library reads and writes.
pub(crate) struct Corked<S>(Arc<Mutex<Shared<S>>>);

/// Reads at most the given number of bytes from a socket, and passes them to the callback. At EOF,
/// it passes an empty slice.
pub(crate) type ReadFrom<S> =
    fn(&mut S, &mut Context<'_>, usize, &mut dyn FnMut(&[u8])) -> Poll<io::Result<()>>;

/// The `ReadFrom` for any `AsyncRead`. It reads through a thread-local buffer.
pub(crate) fn read_from<S: AsyncRead + Unpin>(
    socket: &mut S,
    cx: &mut Context<'_>,
    most: usize,
    take: &mut dyn FnMut(&[u8]),
) -> Poll<io::Result<()>> {
    // NB: Without `unsafe`, hyper's cursor only accepts bytes that are copied to it. The
    // alternative is to fill its buffer with zeros before each read, which costs more than this
    // copy.
    SCRATCH.with_borrow_mut(|scratch| {
        let mut into = ReadBuf::new(&mut scratch[..most]);
        ready!(Pin::new(socket).poll_read(cx, &mut into))?;
        take(into.filled());
        Poll::Ready(Ok(()))
    })
}

struct Shared<S> {
    socket: S,
    read_from: ReadFrom<S>,
    /// Bytes that were already read to find out the protocol. They are returned first.
    ahead: Bytes,
    read_in_turn: usize,
    /// Whether reads wait for the next turn.
    skips_reads: bool,
    /// The number of bytes that were read in earlier turns.
    read_before: usize,
    written_in_turn: usize,
    /// The number of bytes that the socket has accepted.
    written: usize,
    unwritten: WriteBuffer,
    /// Whether the socket has accepted bytes but not flushed them yet (TLS has a buffer).
    dirty: bool,
    /// Whether the socket did not accept everything at the end of the last turn.
    is_blocked: bool,
    /// Whether a write of the HTTP library had to wait in this turn, so that more output is
    /// pending.
    has_more: bool,
    failed: Option<io::ErrorKind>,
    read_error: Option<Arc<io::Error>>,
    released: bool,
    incoming: Incoming,
}

/// A callback that observes all incoming bytes.
type ReadListener = Box<dyn FnMut(&[u8]) + Send>;

/// The hooks that inspect incoming bytes before the HTTP library gets them.
#[derive(Default)]
struct Incoming {
    /// Counts pings, if this is enabled for the connection.
    pings: Option<Pings>,
    /// Tracks the memory use and protocol violations that a client's frames cause.
    meter: Option<Meter>,
    listener: Option<ReadListener>,
    normaliser: Option<Normaliser>,
    /// The output of `normaliser` for which the HTTP library had no room. Reads return it first.
    overflow: BytesMut,
    eof: Eof,
}

/// What a read does at the end of the client's bytes.
#[derive(Default)]
enum Eof {
    #[default]
    Passes,
    WillBeHeld,
    /// The end has arrived, and the task with this waker waits for it.
    Held(Waker),
}

/// What became of bytes that were just read.
enum Handover {
    /// The HTTP library has got the bytes, or there are none left because of EOF.
    Done,
    /// The HTTP library has got nothing: the normaliser needs more bytes, or the EOF is held.
    Withheld,
}

/// Wraps a socket to buffer its writes. Returns the handle that flushes it, and the stream for the
/// HTTP library. Reads first return `ahead`, the bytes already taken from the socket.
pub(crate) fn cork<S: AsyncRead + Unpin>(socket: S, ahead: Bytes) -> (Cork<S>, Corked<S>) {
    cork_reading(socket, ahead, read_from)
}

/// Like [`cork()`], with a function that reads from the socket.
pub(crate) fn cork_reading<S>(
    socket: S,
    ahead: Bytes,
    read_from: ReadFrom<S>,
) -> (Cork<S>, Corked<S>) {
    let shared = Arc::new(Mutex::new(Shared {
        socket,
        read_from,
        ahead,
        read_in_turn: 0,
        skips_reads: false,
        read_before: 0,
        written_in_turn: 0,
        written: 0,
        unwritten: WriteBuffer::default(),
        dirty: false,
        is_blocked: false,
        has_more: false,
        failed: None,
        read_error: None,
        released: false,
        incoming: Incoming::default(),
    }));
    (Cork(shared.clone()), Corked(shared))
}

impl<S: AsyncRead + AsyncWrite + Unpin> Cork<S> {
    /// Ends a turn (one poll of the connection): resets the per-turn limits, and flushes the
    /// buffer. If the socket does not accept everything, it wakes the task when it is writable.
    ///
    /// # Errors
    /// If the socket has failed. The connection cannot be used any more.
    pub(crate) fn end_turn(&self, cx: &mut Context<'_>) -> io::Result<()> {
        lock(&self.0).reset_turn_limits();
        if buggify!("cork_writes_a_turn_later") {
            cx.waker().wake_by_ref();
            return Ok(());
        }

        let shared = &mut *lock(&self.0);
        let was_blocked = shared.is_blocked;
        shared.is_blocked = shared.drain(cx)?.is_pending();
        let has_more = shared.has_more;
        shared.has_more = false;

        if !shared.is_blocked
            && let Some(meter) = &mut shared.incoming.meter
        {
            if was_blocked && meter.is_congested() {
                // Reads were paused while the socket was blocked, and registered no waker. Wake the
                // task to resume them.
                cx.waker().wake_by_ref();
            }
            if !has_more {
                meter.answered();
            }
        }
        Ok(())
    }

    /// Reads nothing more in this turn. A read then wakes the task for the next one.
    pub(crate) fn skip_reads(&self) {
        lock(&self.0).skips_reads = true;
    }

    /// Waits until everything is written.
    ///
    /// # Errors
    /// If the socket has failed.
    pub(crate) async fn emptied(&self) -> io::Result<()> {
        std::future::poll_fn(|cx| lock(&self.0).drain(cx)).await
    }

    /// Returns the error that ended the reads, if there was one.
    pub(crate) fn read_error(&self) -> Option<Arc<io::Error>> {
        lock(&self.0).read_error.clone()
    }

    /// Starts to track the client's frames with a `Meter`. Call this before the first read.
    pub(crate) fn meter(&self) {
        lock(&self.0).incoming.meter = Some(Meter::new());
    }

    /// Returns the state after the last turn.
    pub(crate) fn state(&self) -> State {
        let shared = lock(&self.0);
        let meter = shared.incoming.meter.as_ref();
        let unwritten = if shared.is_blocked { shared.unwritten.capacity() + TLS_BYTES } else { 0 };
        State {
            read: shared.read_before,
            written: shared.written,
            held: unwritten + shared.incoming.overflow.len() + meter.map_or(0, Meter::hidden_bytes),
            has_acknowledged: meter.is_some_and(Meter::has_acknowledged),
            has_too_many_violations: meter.is_some_and(Meter::has_too_many_violations),
            resets: meter.map(Meter::resets).unwrap_or_default(),
            is_eof_held: matches!(shared.incoming.eof, Eof::Held(_)),
        }
    }

    /// Starts to count pings. Call this before the first byte.
    pub(crate) fn count(&self, pings: Pings) {
        lock(&self.0).incoming.pings = Some(pings);
    }

    /// Calls `listener` with all bytes that are read. Call this before the first byte.
    pub(crate) fn listen(&self, listener: impl FnMut(&[u8]) + Send + 'static) {
        lock(&self.0).incoming.listener = Some(Box::new(listener));
    }

    /// Starts to normalise the client's frames. Call this and `meter` before the first read.
    pub(crate) fn normalise(&self, normaliser: Normaliser) {
        lock(&self.0).incoming.normaliser = Some(normaliser);
    }

    /// Returns why the normaliser has last made the HTTP library reject something, and forgets it.
    pub(crate) fn take_problem(&self) -> Option<Problem> {
        lock(&self.0).incoming.normaliser.as_mut()?.take_problem()
    }

    /// Hides the end of the client's bytes from the HTTP library until [`Self::pass_eof`].
    pub(crate) fn hold_eof(&self) {
        lock(&self.0).incoming.eof = Eof::WillBeHeld;
    }

    /// Lets reads report an EOF.
    pub(crate) fn pass_eof(&self) {
        let before = std::mem::replace(&mut lock(&self.0).incoming.eof, Eof::Passes);
        if let Eof::Held(reader) = before {
            reader.wake();
        }
    }

    /// Tells whether the client has sent pings too often. If so, it queues a GOAWAY frame.
    pub(crate) fn pinged_too_often(&self) -> bool {
        let mut shared = lock(&self.0);
        let Some(pings) = &shared.incoming.pings else { return false };
        if !pings.are_too_many() {
            return false;
        }
        let farewell = pings.farewell().unwrap_or_default();
        shared.unwritten.push(&farewell);
        shared.incoming.pings = None;
        true
    }

    /// Uncorks the socket for good, after an upgrade to WebSocket. From now on, each flush writes
    /// to the socket, and `end_turn` is not needed.
    pub(crate) fn release(&self) {
        lock(&self.0).released = true;
        self.pass_eof();
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Shared<S> {
    fn reset_turn_limits(&mut self) {
        self.read_before = self.read_before.saturating_add(self.read_in_turn);
        self.read_in_turn = 0;
        self.skips_reads = false;
        self.written_in_turn = 0;
    }

    /// Returns how many more bytes may be read in this turn.
    fn read_allowance(&self) -> usize {
        if self.skips_reads {
            return 0;
        }
        if self.released { usize::MAX } else { TURN_READ_MAX - self.read_in_turn }
    }

    /// Reads at most `room` bytes from the socket. Returns the result of [`Incoming::hand_on`].
    fn read_socket(
        &mut self,
        cx: &mut Context<'_>,
        room: usize,
        put: &mut impl FnMut(&[u8]),
    ) -> Poll<io::Result<Handover>> {
        // `read_from` delivers the bytes to a callback, so the result has to leave through this.
        let mut handover = Handover::Withheld;
        let mut take = |bytes: &[u8]| {
            self.read_in_turn += bytes.len();
            handover = self.incoming.hand_on(bytes, room, put);
        };
        let result = ready!((self.read_from)(&mut self.socket, cx, room, &mut take));
        if let Err(error) = result {
            let kind = error.kind();
            let error = Arc::new(error);
            self.read_error = Some(error.clone());
            return Poll::Ready(Err(io::Error::new(kind, error)));
        }
        Poll::Ready(Ok(handover))
    }

    /// Like [`Self::read_socket`], for the bytes in `ahead`.
    fn read_ahead(&mut self, room: usize, put: &mut impl FnMut(&[u8])) -> Handover {
        let bytes = self.ahead.split_to(self.ahead.len().min(room));
        self.incoming.hand_on(&bytes, room, put)
    }

    /// Writes the buffer to the socket and flushes the socket.
    fn drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check()?;
        while !self.unwritten.waiting().is_empty() {
            let waiting = self.unwritten.waiting();
            let most = buggify!("cork_writes_little", 7, usize::MAX).min(waiting.len());
            let some = &waiting[..most];
            let written = match ready!(Pin::new(&mut self.socket).poll_write(cx, some)) {
                Ok(0) => Err(io::ErrorKind::WriteZero.into()),
                result => result,
            };
            let n = self.keep_error(written)?;
            self.unwritten.advance(n);
            self.written = self.written.wrapping_add(n);
            self.dirty = true;
        }

        if self.dirty {
            let flushed = ready!(Pin::new(&mut self.socket).poll_flush(cx));
            self.keep_error(flushed)?;
            self.dirty = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Writes as many of these buffers as there is space for.
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.make_room(cx)?.is_pending() {
            self.has_more = true;
            return Poll::Pending;
        }
        let mut n = 0;
        for buf in bufs {
            if self.unwritten.waiting().len() >= BUFFER_MAX {
                break;
            }
            self.write(buf);
            n += buf.len();
        }
        Poll::Ready(Ok(n))
    }

    /// Completes when the buffer can take a write. Waits for the socket if the buffer is full, and
    /// yields if the connection has reached its write limit for this turn.
    fn make_room(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check()?;
        if buggify!("cork_takes_nothing") {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if !self.released && self.written_in_turn >= TURN_WRITE_MAX {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if self.unwritten.waiting().len() >= BUFFER_MAX {
            // It is enough if the buffer is not full any more, so do not wait until it is empty.
            if let Poll::Ready(Err(error)) = self.drain(cx) {
                return Poll::Ready(Err(error));
            }
            if self.unwritten.waiting().len() >= BUFFER_MAX {
                return Poll::Pending;
            }
        }
        Poll::Ready(Ok(()))
    }

    fn write(&mut self, bytes: &[u8]) {
        if let Some(pings) = &mut self.incoming.pings {
            pings.on_write(bytes);
        }
        if let Some(meter) = &mut self.incoming.meter {
            let settings = meter.on_write(bytes);
            if let Some(normaliser) = &mut self.incoming.normaliser {
                normaliser.expect_acks(settings);
            }
        }
        self.written_in_turn += bytes.len();
        self.unwritten.push(bytes);
    }

    /// Fails if an earlier write to the socket has failed.
    fn check(&self) -> io::Result<()> {
        self.failed.map_or(Ok(()), |kind| Err(kind.into()))
    }

    /// Remembers a write error for `check`, and passes `result` through.
    fn keep_error<T>(&mut self, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result {
            self.failed = Some(error.kind());
        }
        result
    }
}

impl Incoming {
    fn on_read(&mut self, bytes: &[u8]) {
        if let Some(pings) = &mut self.pings {
            pings.on_read(bytes);
        }
        if let Some(meter) = &mut self.meter {
            meter.on_read(bytes);
        }
        if let Some(listener) = &mut self.listener {
            listener(bytes);
        }
    }

    /// Runs the hooks on bytes that were just read (empty at EOF), and passes them to `put`. The
    /// normaliser may make more of them, so what exceeds `room` stays in `overflow`.
    fn hand_on(&mut self, bytes: &[u8], room: usize, put: &mut impl FnMut(&[u8])) -> Handover {
        self.on_read(bytes);
        let is_eof = bytes.is_empty();
        if is_eof && matches!(self.eof, Eof::WillBeHeld) {
            self.eof = Eof::Held(Waker::noop().clone());
            return Handover::Withheld;
        }
        let Some(normaliser) = &mut self.normaliser else {
            put(bytes);
            return Handover::Done;
        };

        let mut left = room;
        normaliser.pass(bytes, &mut |ready: &[u8]| {
            let (now, later) = ready.split_at(ready.len().min(left));
            put(now);
            left -= now.len();
            self.overflow.extend_from_slice(later);
        });
        if left < room || is_eof { Handover::Done } else { Handover::Withheld }
    }

    /// Passes at most `room` bytes from `overflow` to `put`.
    fn hand_on_overflow(&mut self, room: usize, put: &mut impl FnMut(&[u8])) {
        let count = self.overflow.len().min(room);
        put(&self.overflow.split_to(count));
        if self.overflow.is_empty() {
            // Free the buffer.
            self.overflow = BytesMut::new();
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Corked<S> {
    /// Reads at most `wanted` bytes, and passes them to `put`. The sources, in order, are
    /// `overflow`, `ahead` and the socket.
    fn read(
        &self,
        cx: &mut Context<'_>,
        wanted: usize,
        mut put: impl FnMut(&[u8]),
    ) -> Poll<io::Result<()>> {
        let shared = &mut *lock(&self.0);
        // Stop reading from a client that does not read our replies. `end_turn` wakes the task.
        if shared.is_blocked && shared.incoming.meter.as_ref().is_some_and(Meter::is_congested) {
            return Poll::Pending;
        }

        let read_max = buggify!("cork_reads_little", 7, READ_MAX);
        if wanted == 0 {
            return Poll::Ready(Ok(()));
        }

        // Repeat while bytes are withheld, because a read without bytes means EOF.
        loop {
            if let Eof::Held(waker) = &mut shared.incoming.eof {
                waker.clone_from(cx.waker());
                return Poll::Pending;
            }
            let allowance = shared.read_allowance();
            if allowance == 0 {
                // Yield to the other tasks, and continue in the next turn.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let room = wanted.min(read_max).min(allowance);

            if !shared.incoming.overflow.is_empty() {
                shared.incoming.hand_on_overflow(room, &mut put);
                return Poll::Ready(Ok(()));
            }
            let handover = if shared.ahead.is_empty() {
                ready!(shared.read_socket(cx, room, &mut put))?
            } else {
                shared.read_ahead(room, &mut put)
            };
            match handover {
                Handover::Done => return Poll::Ready(Ok(())),
                Handover::Withheld => {}
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> hyper::rt::Read for Corked<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut buf: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        self.read(cx, buf.remaining(), |bytes| buf.put_slice(bytes))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Corked<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.read(cx, buf.remaining(), |bytes| buf.put_slice(bytes))
    }
}

/// Implements the write traits of both hyper and tokio (for h2), which have the same methods.
macro_rules! impl_write {
    ($name:path) => {
        impl<S: AsyncRead + AsyncWrite + Unpin> $name for Corked<S> {
            fn poll_write(
                self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                buf: &[u8],
            ) -> Poll<io::Result<usize>> {
                lock(&self.0).poll_write(cx, &[io::IoSlice::new(buf)])
            }

            fn poll_write_vectored(
                self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                bufs: &[io::IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                lock(&self.0).poll_write(cx, bufs)
            }

            fn is_write_vectored(&self) -> bool {
                true
            }

            fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                let mut shared = lock(&self.0);
                if shared.released { shared.drain(cx) } else { Poll::Ready(shared.check()) }
            }

            fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                let mut shared = lock(&self.0);
                ready!(shared.drain(cx))?;
                Pin::new(&mut shared.socket).poll_shutdown(cx)
            }
        }
    };
}

impl_write!(hyper::rt::Write);
impl_write!(AsyncWrite);

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    /// A socket that accepts only `room` bytes and counts its calls.
    #[derive(Default)]
    struct Slow {
        room: usize,
        taken: Vec<u8>,
        writes: usize,
        shut: bool,
        broken: bool,
    }

    impl AsyncRead for Slow {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            let n = buf.remaining().min(6);
            buf.put_slice(&b"socket"[..n]);
            Poll::Ready(Ok(()))
        }
    }

    impl AsyncWrite for Slow {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &[u8],
        ) -> Poll<io::Result<usize>> {
            if self.broken {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            if self.room == 0 {
                return Poll::Pending;
            }
            let n = buf.len().min(self.room);
            self.room -= n;
            self.writes += 1;
            self.taken.extend_from_slice(&buf[..n]);
            Poll::Ready(Ok(n))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            self.shut = true;
            Poll::Ready(Ok(()))
        }
    }

    fn corked(room: usize) -> (Cork<Slow>, Corked<Slow>) {
        cork(Slow { room, ..Slow::default() }, Bytes::from_static(b"ahead"))
    }

    fn write(corked: &mut Corked<Slow>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(corked).poll_write(&mut Context::from_waker(Waker::noop()), bytes)
    }

    #[test]
    fn a_turn_of_many_writes_is_one_write_of_the_socket() {
        let (cork, mut corked) = corked(usize::MAX);
        let cx = &mut Context::from_waker(Waker::noop());
        for word in [&b"one "[..], b"two "] {
            assert!(matches!(write(&mut corked, word), Poll::Ready(Ok(4))));
            assert!(Pin::new(&mut corked).poll_flush(cx).is_ready());
        }
        let more = [io::IoSlice::new(b"thr"), io::IoSlice::new(b"ee")];
        assert!(matches!(Pin::new(&mut corked).poll_write_vectored(cx, &more), Poll::Ready(Ok(5))));
        assert_eq!(lock(&cork.0).socket.writes, 0);
        cork.end_turn(cx).expect("written");
        cork.end_turn(cx).expect("nothing to write");
        let shared = lock(&cork.0);
        assert_eq!((shared.socket.writes, &shared.socket.taken[..]), (1, &b"one two three"[..]));
    }

    #[test]
    fn writes_wait_at_a_full_buffer_and_go_on_when_the_socket_has_taken_some() {
        let (cork, mut corked) = corked(0);
        let cx = &mut Context::from_waker(Waker::noop());
        let block: Vec<u8> = (0..=255).cycle().take(64 * 1024).collect();
        let mut written = 0;
        while let Poll::Ready(n) = write(&mut corked, &block) {
            written += n.expect("no error");
            cork.end_turn(cx).expect("no error");
            assert!(written < 2 * BUFFER_MAX, "no back-pressure");
        }
        assert_eq!(written, BUFFER_MAX);
        lock(&cork.0).unwritten.advance(1);
        let several = [io::IoSlice::new(&[255]); 3];
        let taken = Pin::new(&mut corked).poll_write_vectored(cx, &several);
        assert!(matches!(taken, Poll::Ready(Ok(1))), "several buffers at once have the same limit");
        assert!(Pin::new(&mut corked).poll_shutdown(cx).is_pending());
        lock(&cork.0).socket.room = 1;
        assert!(write(&mut corked, b"x").is_ready(), "one byte of room is room");
        lock(&cork.0).socket.room = usize::MAX;
        assert!(!lock(&cork.0).socket.shut);
        assert!(Pin::new(&mut corked).poll_shutdown(cx).is_ready());
        let shared = lock(&cork.0);
        assert!(shared.socket.shut && shared.unwritten.capacity() == 0);
        assert_eq!(shared.socket.taken.len(), BUFFER_MAX + 1);
        let expected = block.iter().cycle().skip(1).take(BUFFER_MAX - 1);
        assert!(shared.socket.taken.iter().zip(expected).all(|(a, b)| a == b), "in order");
    }

    #[test]
    fn a_turn_ends_for_a_client_that_sends_without_a_pause() {
        let (cork, mut corked) = corked(usize::MAX);
        let cx = &mut Context::from_waker(Waker::noop());
        let mut room = vec![0; 2 * TURN_READ_MAX];
        for _ in 0..2 {
            let mut read = 0;
            loop {
                let mut buf = hyper::rt::ReadBuf::new(&mut room);
                match hyper::rt::Read::poll_read(Pin::new(&mut corked), cx, buf.unfilled()) {
                    Poll::Ready(result) => result.expect("the socket has bytes"),
                    Poll::Pending => break,
                }
                read += buf.filled().len();
            }
            assert!((TURN_READ_MAX..TURN_READ_MAX + 5 + 1).contains(&read), "{read} bytes");
            cork.end_turn(cx).expect("nothing to write");
        }
    }

    #[test]
    fn a_turn_ends_within_a_long_block_of_headers() {
        let head = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\x3f\0\x01\x04\0\0\0\x01";
        let socket = tokio::io::join(tokio::io::repeat(0x82), tokio::io::sink());
        let (cork, mut corked) = cork(socket, Bytes::from_static(head));
        cork.normalise(Normaliser::new(usize::MAX));
        let cx = &mut Context::from_waker(Waker::noop());
        let mut room = vec![0; READ_MAX];
        let mut read = || {
            AsyncRead::poll_read(Pin::new(&mut corked), cx, &mut tokio::io::ReadBuf::new(&mut room))
        };
        assert!((0..10).any(|_| read().is_pending()));
        assert_eq!(lock(&cork.0).read_in_turn, TURN_READ_MAX);
    }

    #[test]
    fn a_turn_ends_for_a_client_that_reads_without_a_pause() {
        let (cork, mut corked) = corked(usize::MAX);
        let block = vec![0; 16 * 1024];
        for _ in 0..2 {
            let writes = std::iter::from_fn(|| write(&mut corked, &block).is_ready().then_some(()));
            assert_eq!(writes.count(), TURN_WRITE_MAX / block.len());
            cork.end_turn(&mut Context::from_waker(Waker::noop())).expect("written");
        }
    }

    #[test]
    fn bytes_read_ahead_come_before_the_sockets_own() {
        let (_cork, mut corked) = corked(0);
        let cx = &mut Context::from_waker(Waker::noop());
        let mut seen = Vec::new();
        for _ in 0..3 {
            let mut room = [0; 8];
            let room = if seen.is_empty() { &mut room[..4] } else { &mut room[..] };
            let mut buf = hyper::rt::ReadBuf::new(room);
            let read = hyper::rt::Read::poll_read(Pin::new(&mut corked), cx, buf.unfilled());
            assert!(matches!(read, Poll::Ready(Ok(()))));
            seen.extend_from_slice(buf.filled());
        }
        assert_eq!(seen, b"aheadsocket");
    }

    #[test]
    fn a_normalised_block_that_exceeds_the_reader_s_room_arrives_in_later_reads() {
        let preface = crate::http2::frames::PREFACE;
        let begun = [preface, &[0, 0, 1, 1, 4, 0, 0, 0, 1, 0x83]].concat();
        let (cork, mut corked) = cork(tokio::io::empty(), begun.clone().into());
        cork.normalise(Normaliser::new(usize::MAX));
        let cx = &mut Context::from_waker(Waker::noop());
        let mut seen = Vec::new();
        loop {
            let mut room = [0; 7];
            let mut buf = hyper::rt::ReadBuf::new(&mut room);
            let read = hyper::rt::Read::poll_read(Pin::new(&mut corked), cx, buf.unfilled());
            assert!(matches!(read, Poll::Ready(Ok(()))));
            if buf.filled().is_empty() {
                break;
            }
            seen.extend_from_slice(buf.filled());
        }
        assert_eq!(seen, [preface, &[0, 0, 2, 1, 4, 0, 0, 0, 1, 0x83, 0x86]].concat());
    }

    #[test]
    fn a_broken_socket_stays_broken() {
        let (cork, mut corked) = corked(0);
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(write(&mut corked, b"lost").is_ready());
        lock(&cork.0).socket.broken = true;
        cork.end_turn(cx).expect_err("broken");
        lock(&cork.0).socket.broken = false;
        assert!(matches!(write(&mut corked, b"more"), Poll::Ready(Err(_))));
        assert!(matches!(Pin::new(&mut corked).poll_flush(cx), Poll::Ready(Err(_))));
        cork.end_turn(cx).expect_err("still broken");
    }

    #[test]
    fn after_release_a_flush_reaches_the_socket() {
        let (cork, mut corked) = corked(usize::MAX);
        let cx = &mut Context::from_waker(Waker::noop());
        cork.release();
        assert!(write(&mut corked, b"now").is_ready());
        assert!(Pin::new(&mut corked).poll_flush(cx).is_ready());
        assert_eq!(lock(&cork.0).socket.taken, b"now");
    }
}
