//! WebSocket connections to the paths of the JSON gateway, on HTTP/1.1. A browser needs them for
//! bidirectional streams, because it cannot stream a request body.
//!
//! Each message of the client is one JSON object of the request. Each line of the response is one
//! message for the client, in one frame. Only a large list has several. The connection ends with
//! the response, when the client closes it, or when the member stops.
//!
//! A browser cannot set the header `Authorization` here. So, as with etcd, the client may send the
//! subprotocols `Bearer` and its token, or the cookie `token`.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, HeaderMap, HeaderValue, ORIGIN, SEC_WEBSOCKET_ACCEPT,
    SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE,
};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::buf::{Chain, Take};
use bytes::{Buf, Bytes};
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt, stream};
use hyper::upgrade::Upgraded;
use mainstay_budget::{Charge, Claim};
use mainstay_member::frontend::LocalMember;
use mainstay_net::{Chunk, ChunkStream, Chunks, ConnectionInfo};
use mainstay_runtime::{BoxFuture, Executor};
use sha1::{Digest, Sha1};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Message};

/// RFC 6455 defines this string. A server adds it to the client's key, to show that it knows the
/// protocol.
const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The size of the read buffer. It is small because every connection has one, even an idle watch.
const READ_BUFFER_BYTES: usize = 4 << 10;

/// The memory charged for buffered output while a frame is being sent.
const UNWRITTEN_BYTES: usize = 128 << 10;

const WRITE_BYTES_PER_TURN: usize = 256 << 10;

/// Tells whether a client asks for a WebSocket connection.
pub(super) fn is_upgrade(request: &Request) -> bool {
    let upgrade = request.headers().get(UPGRADE);
    request.method() == Method::GET
        && upgrade.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Builds the POST request for the JSON gateway. Its body consists of the client's messages.
fn inner(request: &Request, messages: mpsc::Receiver<Bytes>) -> Request {
    let mut inner = Request::new(Body::new(Messages(messages)));
    *inner.method_mut() = Method::POST;
    inner.uri_mut().clone_from(request.uri());
    let headers = request.headers();
    if let Some(origin) = headers.get(ORIGIN) {
        inner.headers_mut().insert(ORIGIN, origin.clone());
    }
    let token = token(headers).and_then(|token| format!("Bearer {token}").parse().ok());
    if let Some(token) = token {
        inner.headers_mut().insert(AUTHORIZATION, token);
    }
    // The services read the caller from the extensions.
    inner.extensions_mut().extend(request.extensions().clone());
    inner
}

/// Returns the client's token. As in etcd, a cookie has priority.
fn token(headers: &HeaderMap) -> Option<&str> {
    let cookies = headers.get_all(COOKIE).iter().filter_map(|value| value.to_str().ok());
    let mut cookies = cookies.flat_map(|list| list.split(';'));
    if let Some(token) = cookies.find_map(|cookie| cookie.trim().strip_prefix("token=")) {
        return Some(token.trim_matches('"'));
    }
    let protocols = headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    protocols.strip_prefix("Bearer,").map(str::trim)
}

/// Accepts a WebSocket connection and serves it with `respond`, the JSON gateway's handler.
pub(super) fn accept(
    mut request: Request,
    local: &LocalMember,
    message_bytes_max: usize,
    respond: impl FnOnce(Request) -> BoxFuture<'static, Response> + Send + 'static,
) -> Response {
    let Some(key) = request.headers().get(SEC_WEBSOCKET_KEY).cloned() else {
        return (StatusCode::BAD_REQUEST, "Bad Request\n").into_response();
    };
    let protocols = request.headers().get(SEC_WEBSOCKET_PROTOCOL);
    let has_bearer = protocols.is_some_and(|value| value.as_bytes().starts_with(b"Bearer"));
    let (send, messages) = mpsc::channel(1);
    let inner = inner(&request, messages);
    let upgrading = hyper::upgrade::on(&mut request);
    let mut member = local.watch_status();

    let task = async move {
        // Hold on to the `ConnectionInfo`, so that the listener keeps counting this connection.
        let caller = request.extensions().get::<Arc<ConnectionInfo>>().cloned().unwrap_or_default();
        let claim = request.extensions().get::<Claim>().cloned().unwrap_or_default();
        let Ok(_read_buffer) = claim.hold(READ_BUFFER_BYTES) else { return };
        let Ok(upgraded) = upgrading.await else { return };

        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BUFFER_BYTES)
            .max_message_size(Some(message_bytes_max))
            .max_frame_size(Some(message_bytes_max));
        let unread = Arc::new(AtomicUsize::new(0));
        let unsent = Unsent::default();
        let socket = Socket {
            stream: upgraded,
            unsent: unsent.clone(),
            unread: unread.clone(),
            charge: claim.charge(0),
        };
        let socket = WebSocketStream::from_raw_socket(socket, Role::Server, Some(config)).await;
        let (mut outgoing, mut incoming) = socket.split();

        let read = receive(&mut incoming, &send, &unread);
        let write =
            async { send_lines(respond(inner).await, &mut outgoing, &unsent, &claim).await };
        tokio::select! {
            biased;
            () = claim.shed() => {}
            () = caller.evicted() => {}
            () = read => {}
            () = write => {}
            _ = member.wait_for(|status| status.stopped.is_some()) => {}
        }
    };
    local.runtime().spawn(Executor::Serve, "websocket", task);

    switching_protocols(&key, has_bearer)
}

/// Passes the client's messages on to the request's body, until the client closes the connection.
async fn receive(
    incoming: &mut SplitStream<WebSocketStream<Socket>>,
    body: &mpsc::Sender<Bytes>,
    unread: &AtomicUsize,
) {
    while let Some(Ok(message)) = incoming.next().await {
        if message.is_text() || message.is_binary() {
            unread.store(0, Ordering::Relaxed);
            // An error means that the method needs no more messages.
            let _ = body.send(message.into_data()).await;
        }
    }
}

/// Sends each line of a response as one message, and then closes the connection.
async fn send_lines(
    mut response: Response,
    outgoing: &mut SplitSink<WebSocketStream<Socket>, Message>,
    unsent: &Unsent,
    claim: &Claim,
) {
    let is_stream = response.extensions().get::<Chunks>().is_some();
    let mut chunks = Chunks::take(&mut response).unwrap_or_else(|| in_chunks(response.into_body()));
    let mut part = Data::Text;
    while let Some(chunk) = chunks.next().await {
        // After an error, the client has a truncated message. Drop the connection without a close
        // frame, so that the client notices.
        let Ok(chunk) = chunk else { return };
        let is_final = chunk.ends_message;
        let has_newline = if is_stream { is_final } else { chunk.chunk().ends_with(b"\n") };
        let length = chunk.remaining() - usize::from(has_newline);
        let mut head = Vec::new();
        let header = FrameHeader { is_final, opcode: OpCode::Data(part), ..FrameHeader::default() };
        header.format(length as u64, &mut head).expect("memory accepts all bytes");

        let _unwritten = claim.charge(UNWRITTEN_BYTES);
        let sent = unsent.send(Bytes::from(head).chain(chunk.take(length)), outgoing).await;
        if sent.is_err() {
            return;
        }
        part = if is_final { Data::Text } else { Data::Continue };
    }
    let _ = outgoing.close().await;
}

/// Returns a body with one message as chunks. Each waits until we know whether it is the last.
fn in_chunks(body: Body) -> ChunkStream {
    let pieces = Box::pin(body.into_data_stream().peekable());
    Box::pin(stream::unfold(pieces, |mut pieces| async move {
        let piece = pieces.next().await?;
        let is_last = pieces.as_mut().peek().await.is_none();
        Some((piece.map(|piece| Chunk::whole(piece, is_last)), pieces))
    }))
}

/// A data frame that is being written. It bypasses the WebSocket library, which would need the
/// whole payload in memory, and would keep a buffer of that size until it is closed.
#[derive(Clone, Default)]
struct Unsent(Arc<Mutex<Option<OutgoingFrame>>>);

/// The head of a frame, and its payload.
type OutgoingFrame = Chain<Bytes, Take<Chunk>>;

impl Unsent {
    fn frame(&self) -> MutexGuard<'_, Option<OutgoingFrame>> {
        self.0.lock().expect("a panic with this lock held ends the process")
    }

    async fn send(
        &self,
        frame: OutgoingFrame,
        outgoing: &mut SplitSink<WebSocketStream<Socket>, Message>,
    ) -> Result<(), tungstenite::Error> {
        // The library may be in the middle of a frame of its own, such as a pong.
        outgoing.flush().await?;
        *self.frame() = Some(frame);
        outgoing.flush().await
    }
}

/// Returns the response that completes the handshake. `has_bearer` means that the client has asked
/// for the subprotocol `Bearer`.
fn switching_protocols(key: &HeaderValue, has_bearer: bool) -> Response {
    let accept_key = Sha1::new().chain_update(key.as_bytes()).chain_update(KEY_SUFFIX).finalize();
    let accept_key =
        HeaderValue::try_from(BASE64_STANDARD.encode(accept_key)).expect("base64 is text");
    let mut response = StatusCode::SWITCHING_PROTOCOLS.into_response();
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(SEC_WEBSOCKET_ACCEPT, accept_key);
    if has_bearer {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }
    response
}

/// The client's messages as the body of a request.
struct Messages(mpsc::Receiver<Bytes>);

impl http_body::Body for Messages {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, Infallible>>> {
        self.0
            .poll_recv(cx)
            .map(|message| message.map(|message| Ok(http_body::Frame::data(message))))
    }
}

/// Adapts hyper's I/O traits to tokio's, and accounts for the WebSocket library's read buffers.
struct Socket {
    stream: Upgraded,
    /// Our own frame, which is written before any further bytes of the library.
    unsent: Unsent,
    /// The bytes read since the last complete message.
    unread: Arc<AtomicUsize>,
    /// Follows the peak of `unread`, because the library never shrinks its buffers.
    charge: Charge,
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut read = hyper::rt::ReadBuf::new(buf.initialize_unfilled());
        ready!(hyper::rt::Read::poll_read(Pin::new(&mut self.stream), cx, read.unfilled()))?;
        let length = read.filled().len();
        buf.advance(length);
        let unread = self.unread.fetch_add(length, Ordering::Relaxed) + length;
        // Charge for three buffers: the raw frames, the assembled message and the previous message.
        let bytes = self.charge.bytes().max(3 * unread);
        self.charge.set(bytes);
        Poll::Ready(Ok(()))
    }
}

impl Socket {
    /// Writes the rest of `unsent`, but yields after `WRITE_BYTES_PER_TURN`.
    fn poll_unsent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut unsent = self.unsent.frame();
        let mut bytes = 0;
        while let Some(frame) = unsent.as_mut().filter(|frame| frame.has_remaining()) {
            if bytes >= WRITE_BYTES_PER_TURN {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let stream = Pin::new(&mut self.stream);
            let written = ready!(hyper::rt::Write::poll_write(stream, cx, frame.chunk()))?;
            frame.advance(written);
            bytes += written;
        }
        *unsent = None;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_unsent(cx))?;
        let written = ready!(hyper::rt::Write::poll_write(Pin::new(&mut self.stream), cx, bytes))?;
        // The library does not flush its reply to a close frame. Any error shows in the next call.
        let _ = self.poll_flush(cx);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_unsent(cx))?;
        hyper::rt::Write::poll_flush(Pin::new(&mut self.stream), cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        hyper::rt::Write::poll_shutdown(Pin::new(&mut self.stream), cx)
    }
}
