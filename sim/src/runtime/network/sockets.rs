//! The listeners and streams through which a process uses the simulated network.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes};
use mainstay_runtime::{Address, BoxFuture, Listener, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;

use super::{Host, Network, Payload, Side, wake};
use crate::runtime::memory::Heap;
use crate::runtime::time::Sleep;
use crate::runtime::trace::lock;

/// One process's handle to the network (not a TCP port).
#[derive(Clone)]
pub struct Port {
    pub(super) network: Network,
    pub(super) host: Host,
    pub(super) epoch: u64,
}

impl Port {
    pub fn host(&self) -> Host {
        self.host
    }

    pub fn alive(&self) -> bool {
        lock(&self.network.state).epoch(self.host) == self.epoch
    }

    /// Fails with `AddrInUse` if the port already has a listener.
    pub fn listen(&self, port: u16) -> io::Result<SimListener> {
        if !self.alive() {
            return Err(reset_error());
        }
        let mut state = lock(&self.network.state);
        if state.listeners.get(&(self.host, port)).is_some_and(|l| !l.is_closed()) {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, "address already in use"));
        }
        let (accept, accepted) = mpsc::unbounded_channel();
        state.listeners.insert((self.host, port), accept);
        Ok(SimListener { accepted, port })
    }

    pub async fn connect(&self, name: &str, port: u16) -> io::Result<SimStream> {
        let (to, give_up, time) = {
            let state = lock(&self.network.state);
            let host = state.names.get(name).copied().ok_or_else(|| {
                io::Error::new(io::ErrorKind::NotFound, format!("no such host {name}"))
            })?;
            let redirect =
                state.redirect.filter(|(from, _)| *from == host && port == super::PEER_PORT);
            let host = redirect.map_or(host, |(_, to)| to);
            (host, state.params.give_up, state.time.clone())
        };
        let start = time.now_instant();
        let mut pause = Duration::from_millis(200);
        loop {
            // One round trip, for the SYN and the SYN-ACK.
            let trip = {
                let mut state = lock(&self.network.state);
                state.delay(self.host, to) + state.delay(to, self.host)
            };
            Sleep::new(&time, trip).await;
            if !self.alive() {
                std::future::pending::<()>().await;
            }
            if let Some(response) = self.handshake(to, port) {
                return response;
            }
            if time.now_instant() - start > give_up {
                lock(&self.network.state).counters.timed_out += 1;
                return Err(io::Error::new(io::ErrorKind::TimedOut, "connection timed out"));
            }
            Sleep::new(&time, pause).await;
            pause = (pause * 2).min(Duration::from_secs(3));
        }
    }

    /// Makes one connection attempt. Returns `None` if the link is cut in either direction.
    fn handshake(&self, to: Host, port: u16) -> Option<io::Result<SimStream>> {
        let mut state = lock(&self.network.state);
        if state.is_cut(self.host, to) || state.is_cut(to, self.host) {
            state.counters.held += 1;
            return None;
        }
        let made = state.establish(&self.network, self.host, to, port);
        let accept = state.listeners.get(&(to, port)).cloned();
        // Unlock first: if the listener is gone, the streams are dropped below, and
        // `SimStream::drop` takes the same lock.
        drop(state);
        let rejected = || io::Error::new(io::ErrorKind::ConnectionRefused, "connection refused");
        Some(match (made, accept) {
            (Some([near, far]), Some(accept)) => {
                accept.send(far).map(|()| near).map_err(|_| rejected())
            }
            _ => Err(rejected()),
        })
    }
}

pub struct SimListener {
    accepted: mpsc::UnboundedReceiver<SimStream>,
    port: u16,
}

impl Listener for SimListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async {
            // The channel closes only when the process is killed, so hang until this task is
            // dropped.
            let Some(stream) = self.accepted.recv().await else { std::future::pending().await };
            let mut state = lock(&stream.network.state);
            if let Some(connection) = state.connections.get_mut(&stream.id) {
                connection.accepted = true;
            }
            drop(state);
            Ok(Box::new(stream) as _)
        })
    }

    fn local_addr(&self) -> Address {
        Address::tcp("0.0.0.0", self.port)
    }
}

/// One side of a simulated connection.
pub struct SimStream {
    pub(super) network: Network,
    pub(super) id: u64,
    pub(super) side: usize,
    pub(super) name: String,
}

impl Stream for SimStream {
    fn peer_addr(&self) -> String {
        self.name.clone()
    }

    fn move_here(self: Box<Self>) -> io::Result<Box<dyn Stream>> {
        Ok(self)
    }
}

fn reset_error() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, "connection reset by peer")
}

impl AsyncRead for SimStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = lock(&self.network.state);
        let Some(connection) = state.connections.get_mut(&self.id) else {
            return Poll::Ready(Err(reset_error()));
        };
        if connection.sides[self.side] == Side::Closed {
            return Poll::Ready(Err(reset_error()));
        }
        let pipe = &mut connection.pipes[1 - self.side];
        let before = buf.remaining();
        while buf.remaining() > 0
            && let Some(data) = pipe.inbox.front_mut()
        {
            let n = data.len().min(buf.remaining());
            buf.put_slice(&data[..n]);
            data.advance(n);
            if data.is_empty() {
                pipe.inbox.pop_front();
            }
        }
        let taken = before - buf.remaining();
        if taken > 0 {
            pipe.bytes -= taken;
            wake(&mut pipe.writer);
            return Poll::Ready(Ok(()));
        }
        if connection.sides[self.side] == Side::Reset {
            return Poll::Ready(Err(reset_error()));
        }
        if pipe.fin_received || before == 0 {
            return Poll::Ready(Ok(()));
        }
        pipe.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0";

/// The first byte of a TLS handshake record (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;

impl AsyncWrite for SimStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let _simulator = Heap::NONE.enter();
        let mut state = lock(&self.network.state);
        let hosts =
            state.connections.get(&self.id).map(|c| (c.hosts[self.side], c.hosts[1 - self.side]));
        let link = hosts.and_then(|hosts| state.links.get(&hosts));
        let window = link.map_or(state.params.window, |link| link.bandwidth.window);
        let segment = state.params.segment;
        let Some(connection) = state.connections.get_mut(&self.id) else {
            return Poll::Ready(Err(reset_error()));
        };
        let pipe = &mut connection.pipes[self.side];
        if connection.sides[self.side] != Side::Open || pipe.fin_sent {
            return Poll::Ready(Err(reset_error()));
        }
        let n = data.len().min(window.saturating_sub(pipe.bytes)).min(segment);
        if n == 0 && !data.is_empty() {
            pipe.writer = Some(cx.waker().clone());
            state.counters.full_windows += 1;
            return Poll::Pending;
        }
        pipe.bytes += n;
        let first = !std::mem::replace(&mut pipe.sent, true);
        state.counters.short_writes += u64::from(n < data.len());
        if first && self.side == 0 {
            // The first write may be short, so compare only the bytes that we have.
            let begins = |with: &[u8]| data[..n].iter().zip(with).all(|(a, b)| a == b);
            match data.first() {
                _ if begins(HTTP2_PREFACE) => state.counters.http2 += 1,
                _ if begins(b"GET ") || begins(b"POST ") => state.counters.http1 += 1,
                Some(&TLS_HANDSHAKE) => state.counters.tls += 1,
                _ => state.counters.foreign += 1,
            }
        }
        state.send(self.id, self.side, Payload::Data(Bytes::copy_from_slice(&data[..n])));
        Poll::Ready(Ok(n))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = lock(&self.network.state);
        let Some(connection) = state.connections.get_mut(&self.id) else {
            return Poll::Ready(Ok(()));
        };
        let open = connection.sides[self.side] == Side::Open;
        if open && !std::mem::replace(&mut connection.pipes[self.side].fin_sent, true) {
            state.send(self.id, self.side, Payload::Fin);
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        lock(&self.network.state).close_side(self.id, self.side);
    }
}
