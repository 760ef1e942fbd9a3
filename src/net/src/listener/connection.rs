//! Handles one connection: it finds out which protocol the client uses, and polls the connection in turns.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use mainstay_runtime::{Elapsed, Runtime, Stream, buggify, latest, timeout};
use mainstay_types::ConnectionId;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_rustls::server::TlsStream;
use tower_service::Service;

use super::serve::{Open, Phase, Shared, reached};
use super::sniff::{Rewound, begins_http2, begins_tls};
use crate::http2::cork::{Cork, cork_reading, read_from};
use crate::http2::frames::PREFACE;
use crate::http2::keepalive::Pings;
use crate::http2::pipelining::Pipeline;
use crate::http2::stream_executor::{Starter, Streams};
use crate::options::{Endpoint, Http2, Options, Protocols, Security, WINDOW_MIN};
use crate::tls::{PeerIdentity, ServerTls};

/// The maximum number of streams that a client may have reset before the server has handled them. A client may
/// cancel a hundred watches at once, but a client that does nothing else reaches this limit.
const RESET_STREAMS_MAX: usize = 1024;

/// The size of the buffer for the first bytes of a connection.
const SNIFF_BUFFER: usize = 1024;

/// How long to read from a rejected connection before it is closed, and the maximum number of reads.
const LINGER_TIME: Duration = Duration::from_secs(1);
const LINGER_READS: usize = 64;

/// The reason why a client without TLS is rejected. The message is Go's.
const NO_TLS: &str = "tls: first record does not look like a TLS handshake";

/// The sender of a request. Every request has an `Arc` of it as an extension. If the client has a certificate,
/// [`PeerIdentity`] is another extension.
#[derive(Clone, Debug, Default)]
pub struct ConnectionInfo {
    /// The id of the connection.
    pub connection: ConnectionId,
    /// The address of the other side as `host:port`. Empty for a Unix socket.
    pub address: String,
    /// Whether the connection uses TLS.
    pub secure: bool,
    /// The verified certificate of the client, if it has one.
    pub identity: Option<PeerIdentity>,
    /// Starts futures that end with the connection. Only HTTP/2 has it.
    pub starter: Option<Starter>,
    /// Limits the pipelined requests within the streams of the connection.
    pub pipeline: Pipeline,
    /// Counts the connection as open. After an upgrade, the handler must keep its `ConnectionInfo` until it closes the
    /// connection.
    pub(crate) _open: Option<Arc<Open>>,
}

/// Serves one connection until its end.
pub(crate) async fn connection<S, B>(
    shared: &Shared,
    stream: Box<dyn Stream>,
    service: S,
    phases: &mut latest::Receiver<Phase>,
    open: Arc<Open>,
) where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible>,
    S: Clone + Send + Sync + 'static,
    S::Future: Send + 'static,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let address = stream.peer_addr();
    let connection = shared.options.connections.next_id();
    let mut caller =
        ConnectionInfo { connection, address, _open: Some(open), ..ConnectionInfo::default() };
    let opened = tokio::select! {
        biased;
        // The client has not sent a request yet, so the connection can be closed at once.
        () = reached(phases, Phase::Drain) => return,
        opened = opened(shared, stream, &mut caller) => opened,
    };
    let Some((socket, version, ahead)) = opened else { return };
    let secure = caller.secure;
    let has_preface = ahead.len() >= PREFACE.len();
    let (cork, corked) = cork_reading(socket, ahead, Socket::read_from);
    let runtime = shared.runtime.clone();
    let streams = Streams::new(move || runtime.now());
    caller.starter = (version == http::Version::HTTP_2).then(|| streams.starter());
    let service = Tagged { service, caller: Arc::new(caller) };
    let result = match version {
        http::Version::HTTP_2 => {
            cork.correct_authorities();
            if !secure {
                let runtime = shared.runtime.clone();
                cork.count(Pings::new(move || runtime.now(), shared.options.ping_interval_min));
            }
            let builder = http2_builder(shared, streams.starter());
            let connection = builder.serve_connection(corked, service);
            let go_away = http2::Connection::graceful_shutdown;
            // If ALPN or the port has decided the version, nothing was read yet. hyper waits for the preface without a limit.
            let no_preface = async {
                shared.runtime.sleep(shared.options.head_timeout).await;
                if cork.bytes_read() >= PREFACE.len() {
                    std::future::pending::<()>().await;
                }
            };
            let connection = pin!(connection);
            tokio::select! {
                biased;
                result = turns(&cork, connection, streams, go_away, phases) => result,
                () = no_preface, if !has_preface => Err("the preface did not arrive in time".into()),
            }
        }
        _ => {
            let mut builder = http1::Builder::new();
            builder.timer(shared.clock.clone());
            builder.header_read_timeout(shared.options.head_timeout).auto_date_header(false);
            let connection = builder.serve_connection(corked, service).with_upgrades();
            let go_away = http1::UpgradeableConnection::graceful_shutdown;
            turns(&cork, pin!(connection), streams, go_away, phases).await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "a connection ended early");
    }
}

/// Does everything before the first request: the TLS handshake, and finding out the version of HTTP.
async fn opened(
    shared: &Shared,
    stream: Box<dyn Stream>,
    caller: &mut ConnectionInfo,
) -> Option<(Socket, http::Version, Bytes)> {
    let mut socket = secured(shared, stream, caller).await?;
    let limit = shared.options.head_timeout;
    let spoken = timeout(&shared.runtime, limit, spoken(shared, &mut socket)).await;
    let (version, ahead) = spoken.ok()?.ok()?;
    Some((socket, version?, ahead))
}

fn http2_builder(shared: &Shared, streams: Starter) -> http2::Builder<Starter> {
    let Http2 {
        stream_window,
        connection_window,
        frame_max,
        streams_max,
        header_list_max,
        send_buffer_max,
        keepalive_interval,
        keepalive_timeout,
    } = shared.options.http2;
    let mut builder = http2::Builder::new(streams);
    builder
        .timer(shared.clock.clone())
        .initial_stream_window_size(buggify!("connection_small_streams", WINDOW_MIN, stream_window))
        .initial_connection_window_size(connection_window)
        .max_frame_size(frame_max)
        .max_concurrent_streams((streams_max != u32::MAX).then_some(streams_max))
        .max_header_list_size(header_list_max)
        .max_send_buf_size(buggify!("connection_buffers_little", 1024, send_buffer_max))
        .max_pending_accept_reset_streams(RESET_STREAMS_MAX)
        // NB: h2 counts these resets over the whole life of a connection, and each late frame of an expired call causes one.
        .max_local_error_reset_streams(None)
        .keep_alive_interval(keepalive_interval)
        .keep_alive_timeout(keepalive_timeout)
        .auto_date_header(false);
    builder
}

/// Does the TLS handshake if the listener uses TLS. Returns `None` if the connection must be closed. The reason
/// is in the log.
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
    let begins = timeout(&shared.runtime, *limit, begins_tls(&mut stream, &mut read)).await;
    let begins = begins.ok()?.ok()?;
    let said_nothing = read.is_empty();
    let stream = Rewound::new(read.freeze(), stream);
    let (error, stream) = match (begins, security) {
        (true, _) => match handshake(shared, tls, stream, caller).await {
            Ok(socket) => return Some(socket),
            Err(failure) => failure,
        },
        (false, Security::Either(_)) => return Some(Socket::Plain(stream)),
        (false, _) if said_nothing => return None,
        (false, _) => (io::Error::other(NO_TLS), Some(stream)),
    };
    shared.stats.rejected.fetch_add(1, Ordering::Relaxed);
    log_rejected(shared, &caller.address, &error);
    if let Some(stream) = stream {
        linger(&shared.runtime, stream).await;
    }
    None
}

/// Does the TLS handshake and checks the client's certificate. A failure contains the stream if the client can still read
/// from it.
async fn handshake(
    shared: &Shared,
    tls: &ServerTls,
    stream: Rewound<Box<dyn Stream>>,
    caller: &mut ConnectionInfo,
) -> Result<Socket, (io::Error, Option<Rewound<Box<dyn Stream>>>)> {
    let limit = shared.options.handshake_timeout;
    let accepted = timeout(&shared.runtime, limit, tls.accept(stream)).await;
    let accepted = accepted.unwrap_or_else(|late| Err((timed_out(late), None)))?;
    let remote = remote_ip(&caller.address);
    let checked = tls.check_peer(&shared.runtime, accepted.get_ref().1, remote);
    let checked = timeout(&shared.runtime, limit, checked).await;
    let identity = checked.unwrap_or_else(|late| Err(timed_out(late)));
    caller.identity = identity.map_err(|error| (error, None))?;
    caller.secure = true;
    Ok(Socket::Tls(Box::new(accepted)))
}

/// Logs a connection that was rejected before its first request. The messages are etcd's.
fn log_rejected(shared: &Shared, remote_addr: &str, error: &io::Error) {
    // A connection that only tests the port is not worth a warning.
    if error.kind() == io::ErrorKind::UnexpectedEof {
        return tracing::debug!(remote_addr, %error, "rejected connection");
    }
    let host = remote_addr.rsplit_once(':').map_or(remote_addr, |(host, _)| host);
    let reason = error.to_string();
    shared.problems.log(host, &reason, |since, left_out| match shared.options.endpoint {
        Endpoint::Client | Endpoint::Metrics => {
            tracing::warn!(
                remote_addr,
                error = reason,
                since,
                left_out,
                "rejected connection on client endpoint"
            );
        }
        Endpoint::Peer => {
            tracing::warn!(
                remote_addr,
                error = reason,
                since,
                left_out,
                "rejected connection on peer endpoint"
            );
        }
    });
}

fn timed_out(late: Elapsed) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, late)
}

/// Returns the address from `host:port`.
fn remote_ip(address: &str) -> Option<IpAddr> {
    let (host, _) = address.rsplit_once(':')?;
    host.trim_matches(['[', ']']).parse().ok()
}

/// Closes a stream so that the last written bytes arrive. If there were unread bytes, closing would reset the
/// connection, and the other side might not get the alert with the reason.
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
    // The connection is closed in any case.
    let _ = closed.await;
}

/// Finds out the HTTP version. Returns it with the bytes that were read for this, or `None` if this listener
/// does not support it.
async fn spoken(
    shared: &Shared,
    socket: &mut Socket,
) -> io::Result<(Option<http::Version>, Bytes)> {
    let mut read = BytesMut::new();
    let protocols = shared.options.protocols;
    let http2 = match socket {
        _ if protocols == Protocols::Http2 => true,
        Socket::Tls(stream) if stream.get_ref().1.alpn_protocol() == Some(b"h2") => true,
        _ => begins_http2(socket, &mut read).await?,
    };
    let version = match (http2, protocols) {
        (true, Protocols::Http1) => None,
        (true, _) => Some(http::Version::HTTP_2),
        (false, _) => Some(http::Version::HTTP_11),
    };
    Ok((version, read.freeze()))
}

/// Polls a connection until its end. It writes to the socket once per turn.
async fn turns<C, S>(
    cork: &Cork<S>,
    mut connection: Pin<&mut C>,
    mut streams: Streams,
    go_away: fn(Pin<&mut C>),
    phases: &mut latest::Receiver<Phase>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>>
where
    C: Future<Output = hyper::Result<()>>,
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut draining = false;
    loop {
        let turn = std::future::poll_fn(|cx| {
            if buggify!("connection_goes_away") {
                go_away(connection.as_mut());
            }
            streams.begin_turn();
            streams.poll(cx);
            let mut done = connection.as_mut().poll(cx).map_err(Into::into);
            // The connection may have read new requests. Many of them can be handled at once.
            if done.is_pending() && streams.poll(cx) {
                done = connection.as_mut().poll(cx).map_err(Into::into);
            }
            if done.is_pending() && cork.pinged_too_often() {
                return Poll::Ready(Err("got too many pings from the client".into()));
            }
            match cork.end_turn(cx) {
                Err(error) if done.is_pending() => Poll::Ready(Err(error.into())),
                _ => done,
            }
        });
        tokio::select! {
            biased;
            () = reached(phases, Phase::Drain), if !draining => {
                go_away(connection.as_mut());
                draining = true;
            }
            ended = turn => {
                // After an upgrade, a handler uses the connection, and it does not call `end_turn`.
                cork.release();
                cork.emptied().await?;
                return ended;
            }
        }
    }
}

/// Adds the caller to each request.
#[derive(Clone)]
struct Tagged<S> {
    service: S,
    caller: Arc<ConnectionInfo>,
}

/// NB: This does not call `poll_ready`, because our services are always ready. With that call, service and
/// request would have to be moved into another future for each request.
impl<S> hyper::service::Service<Request<Incoming>> for Tagged<S>
where
    S: Service<Request<Incoming>> + Clone,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        if let Some(identity) = &self.caller.identity {
            request.extensions_mut().insert(identity.clone());
        }
        request.extensions_mut().insert(self.caller.clone());
        self.service.clone().call(request)
    }
}

/// The socket of a connection, with or without TLS.
enum Socket {
    Plain(Rewound<Box<dyn Stream>>),
    Tls(Box<TlsStream<Rewound<Box<dyn Stream>>>>),
}

impl Socket {
    /// Passes received bytes on. With TLS, they come directly from the decrypted record.
    fn read_from(
        &mut self,
        cx: &mut Context<'_>,
        most: usize,
        take: &mut dyn FnMut(&[u8]),
    ) -> Poll<io::Result<()>> {
        match self {
            Self::Plain(stream) => read_from(stream, cx, most, take),
            Self::Tls(stream) => {
                let mut stream = Pin::new(&mut **stream);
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
