//! Ends a client's connection when nothing arrives from the server for a long time.
//!
//! hyper sends the pings, and it would end the connection when a response is late. But on a slow
//! link, a ping and its response wait behind all data in the kernel's buffers. So here, each byte
//! from the server shows that it is alive.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use mainstay_runtime::{BoxFuture, Instant, Runtime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// If the timer fires more than this late, we assume that this process was suspended. It could not
/// send pings meanwhile, so the server's silence does not count as a timeout.
const LATE: Duration = Duration::from_secs(1);

/// The most bytes that one call of `read_ahead` reads.
const AHEAD_MAX: usize = 64 << 10;

/// A socket whose reads and writes time out once nothing has arrived for `limit`.
pub(crate) struct Watched<S> {
    socket: S,
    runtime: Runtime,
    limit: Duration,
    heard: Instant,
    due: Instant,
    timer: BoxFuture<'static, ()>,
    /// Bytes from `read_ahead`, which the next read returns first.
    ahead: BytesMut,
}

impl<S: AsyncRead + Unpin> Watched<S> {
    pub(crate) fn new(runtime: &Runtime, socket: S, limit: Duration) -> Self {
        let heard = runtime.now();
        let timer = runtime.sleep(limit);
        let runtime = runtime.clone();
        let ahead = BytesMut::new();
        Self { socket, runtime, limit, heard, due: heard + limit, timer, ahead }
    }

    /// Fails with a timeout once the server has sent nothing for `limit`. Polled while the socket
    /// is not ready.
    fn poll_silence<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let now = self.runtime.now();
            if now >= self.heard + self.limit {
                let was_suspended = now - self.due > LATE;
                if !was_suspended {
                    let has_bytes = self.read_ahead(cx);
                    if !has_bytes {
                        // A completed timer must not be polled again.
                        self.timer = Box::pin(std::future::ready(()));
                        let error = io::Error::new(io::ErrorKind::TimedOut, "keep-alive timed out");
                        return Poll::Ready(Err(error));
                    }
                }
                self.heard = now;
            }
            self.due = self.heard + self.limit;
            self.timer = self.runtime.sleep(self.due - now);
        }
    }

    /// Reads any waiting bytes into `ahead`, and tells whether there were some. h2 stops reading
    /// while it cannot write a pong, so a live server could otherwise seem silent.
    fn read_ahead(&mut self, cx: &mut Context<'_>) -> bool {
        let mut bytes = vec![0; AHEAD_MAX];
        let mut into = ReadBuf::new(&mut bytes);
        // Ignore the result: an error leaves the buffer empty, and so counts as silence.
        let _ = Pin::new(&mut self.socket).poll_read(cx, &mut into);
        self.ahead.extend_from_slice(into.filled());
        cx.waker().wake_by_ref();
        !into.filled().is_empty()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.ahead.is_empty() {
            let count = this.ahead.len().min(buf.remaining());
            buf.put_slice(&this.ahead[..count]);
            this.ahead.advance(count);
            return Poll::Ready(Ok(()));
        }
        let read = Pin::new(&mut this.socket).poll_read(cx, buf);
        if read.is_pending() {
            return this.poll_silence(cx);
        }
        this.heard = this.runtime.now();
        read
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(cx, buf);
        if written.is_pending() { self.poll_silence(cx) } else { written }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.socket).poll_flush(cx);
        if flushed.is_pending() { self.poll_silence(cx) } else { flushed }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::tokio::{Settings, Tokio};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn a_blocked_write_fails_only_when_nothing_arrives() {
        let test = async |runtime: Runtime| {
            let (near, mut far) = tokio::io::duplex(8);
            let mut near = Watched::new(&runtime, near, Duration::from_millis(10));
            far.write_all(b"alive").await.expect("written");
            let error = near.write_all(&[0; 9]).await.expect_err("nobody reads");
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
            assert_eq!(&near.ahead[..], b"alive", "the first limit has passed without an error");
            let mut read = [0; 5];
            near.read_exact(&mut read).await.expect("nothing is lost");
            near.read_exact(&mut read).await.expect_err("the server is silent");
        };
        Tokio::start(Settings::default(), test).expect("a runtime");
    }
}
