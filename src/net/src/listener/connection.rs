//! Handles the beginning of a connection: the TLS handshake, and finding out which version of HTTP
//! the client uses.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use bytes::{Bytes, BytesMut};
use mainstay_metrics::Protocol;
use mainstay_runtime::{Elapsed, Runtime, Stream, latest, timeout};
use mainstay_tls::{HandshakeError, Masking, Revocable, ServerTls};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_rustls::server::TlsStream;

use super::serve::{Handler, Open, Phase, Shared, reached};
use super::sniff::{Rewound, begins_http2, begins_tls};
use super::turns::SHED;
use super::{http1, http2, rejections};
use crate::caller::{ConnectionInfo, ConnectionMemory};
use crate::http2::cork::{cork_reading, read_from};
use crate::http2::stream_executor::Streams;
use crate::options::{Options, Protocols, Security};

/// The size of the buffer for the first bytes of a connection.
const SNIFF_BUFFER: usize = 1024;

/// How long to read from a rejected connection before it is closed, and the maximum number of
/// reads.
const LINGER_TIME: Duration = Duration::from_secs(1);
const LINGER_READS: usize = 64;

/// The reason why a client without TLS is rejected. The message is Go's.
const NO_TLS: &str = "tls: first record does not look like a TLS handshake";

/// Serves one connection until its end.
pub(crate) async fn connection(
    shared: &Shared,
    stream: Box<dyn Stream>,
    handler: impl Handler,
    phases: &mut latest::Receiver<Phase>,
    open: Arc<Open>,
) {
    let address = stream.peer_addr();
    let options = &shared.options;
    let memory = ConnectionMemory::open(
        options.budget.as_ref(),
        options.endpoint.connection_pool(),
        &address,
    );
    let caller = ConnectionInfo {
        connection: open.slot.id,
        names_member: options.names_member,
        slot: Some(open.slot.clone()),
        address,
        memory,
        _open: Some(open),
        ..ConnectionInfo::default()
    };

    let evicted = caller.evicted();
    let result = tokio::select! {
        biased;
        () = evicted => Err(SHED.into()),
        result = open_and_serve(shared, stream, handler, caller, phases) => result,
    };
    if let Err(error) = result {
        tracing::debug!(%error, "a connection ended early");
    }
}

/// Opens the connection, and serves its requests with the client's version of HTTP.
///
/// The future of each stage is boxed, so that the task only holds memory for the running one.
async fn open_and_serve(
    shared: &Shared,
    stream: Box<dyn Stream>,
    handler: impl Handler,
    mut caller: ConnectionInfo,
    phases: &mut latest::Receiver<Phase>,
) -> Result<(), BoxError> {
    let opened = tokio::select! {
        biased;
        // On shutdown, close the connection immediately, because it has no requests yet.
        () = reached(phases, Phase::Drain) => None,
        opened = Box::pin(opened(shared, stream, &mut caller)) => opened,
    };
    let Some(Opened { socket, is_http2, ahead }) = opened else { return Ok(()) };
    if let Some(identity) = &caller.identity {
        caller.memory.certified(identity.common_name(), shared.options.endpoint.pool());
        caller.confirm();
    }

    let (cork, corked) = cork_reading(socket, ahead, Socket::read_from);
    if is_http2 {
        let runtime = shared.runtime.clone();
        let streams = Streams::new(move || runtime.now());
        caller.starter = Some(streams.starter());
        let caller = Arc::new(caller);
        Box::pin(http2::serve(shared, cork, corked, handler, caller, streams, phases)).await
    } else {
        Box::pin(http1::serve(shared, cork, corked, handler, Arc::new(caller), phases)).await
    }
}

struct Opened {
    socket: Socket,
    is_http2: bool,
    /// The bytes that were read from `socket` to detect the version of HTTP.
    ahead: Bytes,
}

/// Performs the TLS handshake, and detects the HTTP version. Returns `None` if the connection must
/// be closed.
async fn opened(
    shared: &Shared,
    stream: Box<dyn Stream>,
    caller: &mut ConnectionInfo,
) -> Option<Opened> {
    let Options { protocols, head_timeout, .. } = shared.options;
    let mut socket = secured(shared, stream, caller).await?;

    let mut read = BytesMut::new();
    let detection = speaks_http2(protocols, &mut socket, &mut read);
    let Ok(Ok(is_http2)) = timeout(&shared.runtime, head_timeout, detection).await else {
        return None;
    };
    if is_http2 && protocols == Protocols::Http1 {
        let reason = "this port does not serve HTTP/2 or gRPC";
        rejections::connection(shared, &caller.address, Protocol::Http2, &reason);
        return None;
    }
    Some(Opened { socket, is_http2, ahead: read.freeze() })
}

/// Performs the TLS handshake if the listener uses TLS. Returns `None` if the connection must be
/// closed. A failed handshake is logged here.
async fn secured(
    shared: &Shared,
    mut stream: Box<dyn Stream>,
    caller: &mut ConnectionInfo,
) -> Option<Socket> {
    let Options { security, handshake_timeout, head_timeout, .. } = &shared.options;
    let (tls, limit) = match security {
        Security::Plain => return Some(Socket::Plain(Rewound::new(Bytes::new(), stream))),
        Security::Tls(tls) => (tls, handshake_timeout),
        Security::Either(tls) => (tls, head_timeout),
    };

    let mut read = BytesMut::with_capacity(SNIFF_BUFFER);
    let detection = begins_tls(&mut stream, &mut read);
    let Ok(Ok(is_tls)) = timeout(&shared.runtime, *limit, detection).await else { return None };
    let said_nothing = read.is_empty();
    let stream = Rewound::new(read.freeze(), stream);

    let result = if is_tls {
        handshake(shared, tls, stream, caller).await
    } else if matches!(security, Security::Either(_)) {
        Ok(Socket::Plain(stream))
    } else if said_nothing {
        return None;
    } else {
        Err(HandshakeError { error: io::Error::other(NO_TLS), stream: Some(stream) })
    };
    match result {
        Ok(socket) => Some(socket),
        Err(failure) => {
            reject(shared, &caller.address, failure).await;
            None
        }
    }
}

/// Performs the TLS handshake, checks the client's certificate, and stores the client's identity in
/// `caller`.
async fn handshake(
    shared: &Shared,
    tls: &ServerTls,
    stream: Sniffed,
    caller: &mut ConnectionInfo,
) -> Result<Socket, HandshakeError<Sniffed>> {
    let runtime = &shared.runtime;
    let limit = shared.options.handshake_timeout;
    let without_stream = |error| HandshakeError { error, stream: None };

    let prefers_http1 = shared.options.protocols == Protocols::Http1;
    let accepted = match timeout(runtime, limit, tls.accept(stream, prefers_http1)).await {
        Ok(accepted) => accepted?,
        Err(late) => return Err(without_stream(timed_out(late))),
    };

    let (_, session) = accepted.get_ref();
    let check = tls.check_peer(runtime, session, remote_ip(&caller.address));
    caller.identity = match timeout(runtime, limit, check).await {
        Ok(identity) => identity.map_err(without_stream)?,
        Err(late) => return Err(without_stream(timed_out(late))),
    };
    caller.secure = true;

    let revocation = tls.revocation(runtime, session);
    Ok(Socket::Tls(Box::new(Revocable::new(revocation, accepted))))
}

/// Counts, logs and closes a connection whose handshake has failed.
async fn reject(shared: &Shared, remote_addr: &str, failure: HandshakeError<Sniffed>) {
    let HandshakeError { error, stream } = failure;
    // An EOF during the handshake is usually just a port probe.
    if error.kind() == io::ErrorKind::UnexpectedEof {
        tracing::debug!(remote_addr, %error, "rejected connection");
    } else {
        rejections::connection(shared, remote_addr, Protocol::Tls, &error);
    }
    if let Some(stream) = stream {
        linger(&shared.runtime, stream).await;
    }
}

fn timed_out(late: Elapsed) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, late)
}

/// Returns the address from `host:port`.
fn remote_ip(address: &str) -> Option<IpAddr> {
    let (host, _) = address.rsplit_once(':')?;
    host.trim_matches(['[', ']']).parse().ok()
}

/// Closes a stream gracefully, by first reading and discarding its input. Closing with unread input
/// would send a TCP reset, and the client might lose the TLS alert that explains its rejection.
async fn linger<S: AsyncRead + AsyncWrite + Unpin>(runtime: &Runtime, mut stream: S) {
    let closed = timeout(runtime, LINGER_TIME, async {
        stream.shutdown().await?;
        let mut unread = [0; SNIFF_BUFFER];
        for _ in 0..LINGER_READS {
            if stream.read(&mut unread).await? == 0 {
                break;
            }
        }
        io::Result::Ok(())
    });
    // Ignore errors and the timeout, because the stream is dropped either way.
    let _ = closed.await;
}

/// Detects the client's HTTP version. The bytes that it consumes stay in `read`.
async fn speaks_http2(
    protocols: Protocols,
    socket: &mut Socket,
    read: &mut BytesMut,
) -> io::Result<bool> {
    match protocols {
        Protocols::Http2 => Ok(true),
        Protocols::Both if socket.has_negotiated_http2() => Ok(true),
        Protocols::Both | Protocols::Http1 => begins_http2(socket, read).await,
    }
}

/// A stream whose first bytes may have been read to detect TLS.
type Sniffed = Rewound<Box<dyn Stream>>;

/// The socket of a connection, with or without TLS.
enum Socket {
    Plain(Sniffed),
    Tls(Box<Revocable<TlsStream<Masking<Sniffed>>>>),
}

impl Socket {
    fn has_negotiated_http2(&self) -> bool {
        let Self::Tls(revocable) = self else { return false };
        let (_, session) = revocable.get_ref().get_ref();
        session.alpn_protocol() == Some(b"h2")
    }

    /// Reads up to `most` bytes, and passes them to `take`. With TLS, they come directly from the
    /// decrypted record, which saves a copy.
    fn read_from(
        &mut self,
        cx: &mut Context<'_>,
        most: usize,
        take: &mut dyn FnMut(&[u8]),
    ) -> Poll<io::Result<()>> {
        match self {
            Self::Plain(stream) => read_from(stream, cx, most, take),
            Self::Tls(stream) => {
                let mut stream = stream.checked(cx)?;
                let bytes = ready!(stream.as_mut().poll_fill_buf(cx))?;
                let n = bytes.len().min(most);
                take(&bytes[..n]);
                stream.consume(n);
                Poll::Ready(Ok(()))
            }
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut tokio::io::ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
