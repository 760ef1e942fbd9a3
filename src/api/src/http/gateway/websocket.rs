//! WebSocket connections to the paths of the JSON gateway, on HTTP/1.1. A browser needs them for
//! bidirectional streams, because it cannot stream a request body.
//!
//! Each message of the client is one JSON object of the request. Each line of the response is one
//! message for the client, and a long one has several frames. The connection ends with the
//! response, when the client closes it, or when the member stops.
//!
//! A browser cannot set the header `Authorization` here. So, as with etcd, the client may send the
//! subprotocols `Bearer` and its token.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{
    AUTHORIZATION, CONNECTION, HeaderValue, ORIGIN, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, UPGRADE,
};
use axum::http::{Method, StatusCode, Version};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use http_body::Body as _;
use http_body_util::BodyExt;
use hyper::upgrade::Upgraded;
use mainstay_budget::{Charge, Claim};
use mainstay_member::frontend::LocalMember;
use mainstay_net::ConnectionInfo;
use mainstay_runtime::{BoxFuture, Executor};
use sha1::{Digest, Sha1};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

/// RFC 6455 defines this string. A server adds it to the client's key, to show that it knows the
/// protocol.
const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The size of the read buffer. It is small because every connection has one, even an idle watch.
const READ_BUFFER_BYTES: usize = 4 << 10;

/// The memory charged for buffered output while a frame is being sent.
const UNWRITTEN_BYTES: usize = 128 << 10;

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
    // Like HTTP/2, WebSocket hides its frames from the application, so no line must be sent whole.
    *inner.version_mut() = Version::HTTP_2;
    inner.uri_mut().clone_from(request.uri());
    let headers = request.headers();
    if let Some(origin) = headers.get(ORIGIN) {
        inner.headers_mut().insert(ORIGIN, origin.clone());
    }
    let token = headers.get(SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.to_str().ok());
    let token = token.and_then(|value| value.strip_prefix("Bearer,"));
    let token = token.and_then(|token| format!("Bearer {}", token.trim()).parse().ok());
    if let Some(token) = token {
        inner.headers_mut().insert(AUTHORIZATION, token);
    }
    // The services read the caller from the extensions.
    inner.extensions_mut().extend(request.extensions().clone());
    inner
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
        let socket = Socket { stream: upgraded, unread: unread.clone(), charge: claim.charge(0) };
        let socket = WebSocketStream::from_raw_socket(socket, Role::Server, Some(config)).await;
        let (mut outgoing, mut incoming) = socket.split();

        let read = receive(&mut incoming, &send, &unread);
        let write = async {
            let body = respond(inner).await.into_body();
            send_lines(body, &mut outgoing, &claim).await;
        };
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

/// Sends each line of `body` as one message, and then closes the connection.
async fn send_lines(
    mut body: Body,
    outgoing: &mut SplitSink<WebSocketStream<Socket>, Message>,
    claim: &Claim,
) {
    // A long line arrives in several body chunks, which become the frames of one message.
    let mut part = Data::Text;
    let mut write_buffer = claim.charge(0);
    while let Some(frame) = body.frame().await {
        // After a body error, the client has a truncated message. Drop the connection without a
        // close frame, so that the client notices.
        let Ok(frame) = frame else { return };
        let Ok(mut piece) = frame.into_data() else { continue };
        let ends_line = piece.ends_with(b"\n");
        if ends_line {
            piece.truncate(piece.len() - 1);
        }
        let is_last = ends_line || body.is_end_stream();

        write_buffer.set(write_buffer.bytes().max(piece.len()));
        let _unwritten = claim.charge(UNWRITTEN_BYTES);
        let frame = Frame::message(piece, OpCode::Data(part), is_last);
        let sent = outgoing.send(Message::Frame(frame)).await;
        if sent.is_err() {
            return;
        }
        part = if is_last { Data::Text } else { Data::Continue };
    }

    if part == Data::Continue {
        let end = Frame::message(Bytes::new(), OpCode::Data(part), true);
        let _ = outgoing.send(Message::Frame(end)).await;
    }
    let _ = outgoing.close().await;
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

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        hyper::rt::Write::poll_write(Pin::new(&mut self.stream), cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        hyper::rt::Write::poll_flush(Pin::new(&mut self.stream), cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        hyper::rt::Write::poll_shutdown(Pin::new(&mut self.stream), cx)
    }
}
