//! Tests of server and client together over real sockets.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::routing::any;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::rt::{Read, Write};
use mainstay_metrics::{CODES, Calls, Counter, Protocol, Rejections, Streams};
use mainstay_proto::Codec;
use mainstay_runtime::tokio::{Settings, Tokio};
use mainstay_runtime::{Address, BoxFuture, Executor, Runtime, Stream, timeout};
use mainstay_tls::testing::{Authority, platform};
use mainstay_tls::{ClientTls, ClientTlsOptions, PeerIdentity, ServerTls, ServerTlsOptions};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};
use tonic::codec::CompressionEncoding;
use tonic::{Code, Status};
use tower_service::Service;

use self::certificates::handshake;
use super::grpc::fast_path::FastPath;
use super::grpc::{Grpc, Split};
use super::http2::frames::{DATA, END_HEADERS, END_STREAM, HEAD_LEN, HEADERS, Head, PREFACE};
use super::*;

mod certificates;
mod lifecycle;
mod limits;

/// The number of threads that serve connections.
const THREADS: usize = 3;

pub(crate) fn run<F: Future>(main: impl FnOnce(Runtime) -> F) -> F::Output {
    let settings = Settings { serving_threads: THREADS, ..Settings::default() };
    let limited = Tokio::start(settings, |rt| async move {
        timeout(&rt, Duration::from_secs(30), main(rt.clone())).await.expect("in time")
    });
    limited.expect("a runtime")
}

/// A gRPC service for bytes. `Unary` returns its request. `Hang` never responds. `Slow` responds
/// when it is told to. `Who` returns the caller, and `Where` returns the authority of the request.
/// `Endless` sends one message, and its stream never ends. `Thread` returns the name of the thread.
#[derive(Clone)]
struct Echo {
    go: Arc<Notify>,
    /// Gets a message for each call that has reached its handler.
    entered: mpsc::UnboundedSender<()>,
}

impl<B> Service<Request<B>> for Echo
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError> + Send,
{
    type Response = Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let codec = Codec::<Bytes, Bytes>::default();
            let mut grpc = tonic::server::Grpc::new(codec)
                .max_decoding_message_size(1000)
                .accept_compressed(CompressionEncoding::Gzip)
                .send_compressed(CompressionEncoding::Gzip);
            let method = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
            let authority = request.uri().authority().map(ToString::to_string);
            match method.as_str() {
                "Unary" | "Hang" | "Slow" | "Who" | "Where" | "Thread" => {
                    Ok(grpc.unary(Method { this, method, authority }, request).await)
                }
                "Endless" => Ok(grpc.server_streaming(Endless, request).await),
                _ => Ok(Status::unimplemented("").into_http()),
            }
        })
    }
}

struct Method {
    this: Echo,
    method: String,
    authority: Option<String>,
}

impl tonic::server::UnaryService<Bytes> for Method {
    type Response = Bytes;
    type Future = BoxFuture<'static, Result<tonic::Response<Bytes>, Status>>;

    fn call(&mut self, request: tonic::Request<Bytes>) -> Self::Future {
        let go = self.this.go.clone();
        let method = self.method.clone();
        let entered = self.this.entered.clone();
        let authority = self.authority.clone().unwrap_or_default();
        Box::pin(async move {
            let told = go.notified();
            // Most tests do not read these messages.
            let _ = entered.send(());
            match method.as_str() {
                "Hang" => std::future::pending().await,
                "Slow" => told.await,
                "Thread" => {
                    let name = std::thread::current().name().unwrap_or_default().to_owned();
                    return Ok(tonic::Response::new(name.into()));
                }
                "Where" => return Ok(tonic::Response::new(authority.into())),
                "Who" => {
                    let caller =
                        request.extensions().get::<Arc<ConnectionInfo>>().expect("a caller");
                    let identity = request.extensions().get::<PeerIdentity>();
                    let cn = identity.map_or("nobody", PeerIdentity::common_name);
                    let text = format!("{cn} secure={}", caller.secure);
                    return Ok(tonic::Response::new(text.into()));
                }
                _ => {}
            }
            Ok(tonic::Response::new(request.into_inner()))
        })
    }
}

struct Endless;

impl tonic::server::ServerStreamingService<Bytes> for Endless {
    type Response = Bytes;
    type ResponseStream =
        Pin<Box<dyn tonic::codegen::tokio_stream::Stream<Item = Result<Bytes, Status>> + Send>>;
    type Future = BoxFuture<'static, Result<tonic::Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: tonic::Request<Bytes>) -> Self::Future {
        use tonic::codegen::tokio_stream::{StreamExt, iter, pending};
        let stream: Self::ResponseStream =
            Box::pin(iter([Ok(request.into_inner())]).chain(pending()));
        Box::pin(async move { Ok(tonic::Response::new(stream)) })
    }
}

/// A server with the echo service and two HTTP pages.
struct Server {
    serving: Serving,
    rejections: Arc<Rejections>,
    /// Lets slow calls and pages respond.
    go: Arc<Notify>,
    /// Gets a message for each gRPC call and slow page that has started.
    entered: mpsc::UnboundedReceiver<()>,
    /// Counts the calls of some methods.
    calls: Arc<Calls>,
}

async fn server(rt: &Runtime, at: &Address, options: Options) -> Server {
    let rejections = options.rejections.clone();
    let go = Arc::new(Notify::new());
    let (entered_tell, entered) = mpsc::unbounded_channel();
    let echo = Echo { go: go.clone(), entered: entered_tell.clone() };
    let others = tonic::service::Routes::default().into_axum_router();
    let routes = FastPath::new("test.Echo", echo, others);
    let slow = go.clone();
    let pages = axum::Router::new()
        .route("/hello", any(|body: Bytes| async move { format!("hello {}", body.len()) }))
        .route(
            "/slow",
            any(move || async move {
                let told = slow.notified();
                let _ = entered_tell.send(());
                told.await;
                "slow"
            }),
        );
    let runtime = rt.clone();
    let pages = pages.route("/switch", any(move |request| switch(runtime.clone(), request)));
    let methods = [
        ("test.Echo", "Unary", Streams::Unary),
        ("test.Echo", "Hang", Streams::Unary),
        ("test.Echo", "Endless", Streams::Server),
    ];
    let calls = Arc::new(Calls::new(&methods, true));
    let grpc = Grpc::new(rt, &["test.Echo"], routes)
        .taking(|_| crate::grpc::Intake { bytes_max: 1000, expansion: 1, authenticate: None })
        .counted_by(calls.clone());
    let service = Split::new(grpc, pages);
    let listener = rt.listen(at).await.expect("listen");
    let threads = Threads::new(rt.for_clients());
    let serving = serve_on(&threads, listener, options, vec![service; THREADS]);
    Server { serving, rejections, go, entered, calls }
}

/// Upgrades the connection and returns all bytes until it ends.
async fn switch(rt: Runtime, request: axum::extract::Request) -> Response<axum::body::Body> {
    let upgrading = hyper::upgrade::on(request);
    rt.spawn(Executor::Serve, "switched", async move {
        let mut stream = upgrading.await.expect("upgraded");
        loop {
            let mut room = [0; 100];
            let mut buf = hyper::rt::ReadBuf::new(&mut room);
            let read = poll_fn(|cx| Pin::new(&mut stream).poll_read(cx, buf.unfilled()));
            read.await.expect("read");
            let bytes = buf.filled();
            if bytes.is_empty() {
                return;
            }
            let written = poll_fn(|cx| Pin::new(&mut stream).poll_write(cx, bytes)).await;
            assert_eq!(written.expect("written"), bytes.len());
            poll_fn(|cx| Pin::new(&mut stream).poll_flush(cx)).await.expect("flushed");
        }
    });
    let switched = Response::builder().status(101).header("upgrade", "echo");
    switched.header("connection", "upgrade").body(axum::body::Body::empty()).expect("response")
}

async fn plain(rt: &Runtime) -> Server {
    let options = Options::new(Endpoint::Client, Security::Plain);
    server(rt, &Address::tcp("127.0.0.1", 0), options).await
}

async fn secure(rt: &Runtime, tls: ServerTlsOptions) -> Server {
    let tls = Arc::new(ServerTls::load(tls, platform()).expect("tls"));
    let options = Options::new(Endpoint::Peer, Security::Tls(tls));
    server(rt, &Address::tcp("127.0.0.1", 0), options).await
}

fn channel(rt: &Runtime, to: &Address) -> Channel {
    Channel::new(rt, ChannelOptions::new(to.clone()))
}

fn secure_channel(rt: &Runtime, to: &Address, tls: ClientTlsOptions) -> Channel {
    let tls = ClientTls::load(tls, platform()).expect("tls");
    let options = ChannelOptions { tls: Some(Arc::new(tls)), ..ChannelOptions::new(to.clone()) };
    Channel::new(rt, options)
}

async fn call(channel: &Channel, path: &'static str, body: Bytes) -> Result<Bytes, Status> {
    call_within(channel, path, body, None).await
}

async fn call_within(
    channel: &Channel,
    path: &'static str,
    body: Bytes,
    limit: Option<Duration>,
) -> Result<Bytes, Status> {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await?;
    let mut request = tonic::Request::new(body);
    if let Some(limit) = limit {
        request.set_timeout(limit);
    }
    let path = http::uri::PathAndQuery::from_static(path);
    let codec = Codec::<Bytes, Bytes>::default();
    Ok(grpc.unary(request, path, codec).await?.into_inner())
}

async fn echo(channel: &Channel, text: &'static str) -> Result<Bytes, Status> {
    call(channel, "/test.Echo/Unary", Bytes::from_static(text.as_bytes())).await
}

async fn who(channel: &Channel) -> Result<String, Status> {
    let name = call(channel, "/test.Echo/Who", Bytes::new()).await?;
    Ok(String::from_utf8(name.to_vec()).expect("text"))
}

/// Sends bytes and reads until the end.
async fn raw(rt: &Runtime, to: &Address, request: &str) -> String {
    let mut stream = rt.connect(to).await.expect("connect");
    stream.write_all(request.as_bytes()).await.expect("write");
    let mut response = Vec::new();
    // A reset also means that the connection was closed.
    let _ = stream.read_to_end(&mut response).await;
    String::from_utf8_lossy(&response).into_owned()
}

const GET_HELLO: &str = "GET /hello HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";

#[test]
fn calls_are_counted_by_how_they_end() {
    run(|rt| async move {
        let server = plain(&rt).await;
        let channel = channel(&rt, server.serving.address());
        for text in ["", "four"] {
            echo(&channel, text).await.expect("echo");
        }
        let large = Bytes::from(vec![0; 1001]);
        let error = call(&channel, "/test.Echo/Unary", large).await.expect_err("too large");
        assert_eq!(error.code(), Code::ResourceExhausted);
        call(&channel, "/test.Echo/Nothing", Bytes::new()).await.expect_err("no such method");
        let limit = Some(Duration::from_millis(20));
        let late = call_within(&channel, "/test.Echo/Hang", Bytes::new(), limit).await;
        assert_eq!(late.expect_err("late").code(), Code::DeadlineExceeded);
        let mut grpc = tonic::client::Grpc::new(channel.clone());
        grpc.ready().await.expect("ready");
        let path = http::uri::PathAndQuery::from_static("/test.Echo/Endless");
        let request = tonic::Request::new(Bytes::from_static(b"one"));
        let codec = Codec::<Bytes, Bytes>::default();
        let response = grpc.server_streaming(request, path, codec).await.expect("a stream");
        let mut stream = response.into_inner();
        assert_eq!(stream.message().await.expect("a message"), Some(Bytes::from_static(b"one")));
        let calls = server.calls.clone();
        let method = |name: &str| calls.methods().iter().find(|m| m.name == name).expect("listed");
        assert!(method("Endless").handled.iter().all(|n| n.get() == 0), "it goes on");
        drop(stream);
        // The server counts the end of a call after the client has got its response.
        let handled = |name: &str| method(name).handled.iter().map(Counter::get).sum::<u64>();
        while handled("Unary") + handled("Hang") + handled("Endless") < 5 {
            rt.sleep(Duration::from_millis(1)).await;
        }
        let ended = |name: &str| -> Vec<(&str, u64)> {
            let handled = CODES.iter().zip(&method(name).handled);
            handled.filter(|(_, n)| n.get() > 0).map(|(code, n)| (*code, n.get())).collect()
        };
        assert_eq!(ended("Unary"), [("OK", 2), ("ResourceExhausted", 1)]);
        assert_eq!(ended("Hang"), [("DeadlineExceeded", 1)]);
        assert_eq!(ended("Endless"), [("Canceled", 1)]);
        let messages = |name: &str| {
            (method(name).started.get(), method(name).received.get(), method(name).sent.get())
        };
        assert_eq!((messages("Unary").0, messages("Unary").2), (3, 2));
        assert_eq!((messages("Hang"), messages("Endless")), ((1, 1, 0), (1, 1, 1)));
        // The four bytes are in a protobuf message, which adds its own header.
        assert_eq!(calls.sent_bytes.get(), 6 + 5);
        assert_eq!(method("Unary").seconds.as_ref().expect("timed").read().count, 3);
    });
}

#[test]
fn connections_are_spread_over_the_threads() {
    run(|rt| async move {
        let server = plain(&rt).await;
        let mut threads = BTreeMap::<Bytes, usize>::new();
        let mut channels = Vec::new();
        for _ in 0..2 * THREADS {
            let channel = channel(&rt, server.serving.address());
            for expected in 1..=2 {
                let thread = call(&channel, "/test.Echo/Thread", Bytes::new()).await;
                let requests = threads.entry(thread.expect("a response")).or_default();
                *requests += 1;
                assert_eq!(*requests % 2, expected % 2, "a connection stays on its thread");
            }
            channels.push(channel);
        }
        assert_eq!(threads.into_values().collect::<Vec<_>>(), [4; THREADS]);
    });
}

#[test]
fn one_port_serves_http1_and_http2() {
    run(|rt| async move {
        let server = plain(&rt).await;
        let to = server.serving.address();
        let response = raw(&rt, to, GET_HELLO).await;
        assert!(
            response.starts_with("HTTP/1.1 200 OK") && response.ends_with("hello 0"),
            "{response}"
        );
        let channel = channel(&rt, to);
        assert_eq!(echo(&channel, "hi").await.expect("echo"), "hi");
        assert_eq!(who(&channel).await.expect("who"), "nobody secure=false");
        assert_eq!(server.serving.stats().accepted(), 2);
    });
}

#[test]
fn a_unix_socket_serves_as_a_port_does() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let at = Address::Unix(dir.path().join("s"));
        let server = server(&rt, &at, Options::new(Endpoint::Client, Security::Plain)).await;
        assert!(raw(&rt, &at, GET_HELLO).await.ends_with("hello 0"));
        assert_eq!(echo(&channel(&rt, &at), "hi").await.expect("echo"), "hi");
        assert!(server.serving.shutdown(Duration::from_secs(5)).await);
    });
}

#[test]
fn messages_larger_than_every_buffer_pass_both_ways() {
    run(|rt| async move {
        let server = plain(&rt).await;
        let mut channel = channel(&rt, server.serving.address());
        let big = Bytes::from(vec![7; 9 << 20]);
        let body = tonic::body::Body::new(http_body_util::Full::new(big.clone()));
        let request = Request::post("/hello").body(body).expect("request");
        // HTTP/2 without gRPC's content type gets an error at once. The server does not wait for
        // the body.
        let response = channel.call(request).await.expect("response");
        assert_eq!(response.status(), 415);
        assert_eq!(response.headers()["grpc-status"], "3");
        assert_eq!(response.headers()["grpc-message"], r#"invalid gRPC request content-type """#);
        let request = format!(
            "POST /hello HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{}",
            1 << 20,
            "x".repeat(1 << 20)
        );
        assert!(raw(&rt, server.serving.address(), &request).await.ends_with("hello 1048576"));
    });
}

#[test]
fn grpc_errors_have_grpc_gos_words() {
    run(|rt| async move {
        let server = plain(&rt).await;
        let channel = channel(&rt, server.serving.address());
        let fails = async |path, len: usize| {
            let status = call(&channel, path, Bytes::from(vec![1; len])).await.expect_err("error");
            (status.code(), status.message().to_owned())
        };
        let exhausted = |words: &str| (Code::ResourceExhausted, words.to_owned());
        let unimplemented = |words: &str| (Code::Unimplemented, words.to_owned());
        assert_eq!(
            fails("/test.Echo/Unary", 1001).await,
            exhausted("grpc: received message larger than max (1004 vs. 1000)")
        );
        assert_eq!(
            fails("/test.Echo/Nothing", 1).await,
            unimplemented("unknown method Nothing for service test.Echo")
        );
        assert_eq!(
            fails("/test.Other/Unary", 1).await,
            unimplemented("unknown service test.Other")
        );
        assert_eq!(fails("/lone", 1).await, unimplemented("malformed method name: \"/lone\""));
    });
}

#[test]
fn a_compressed_request_gets_a_compressed_response_and_must_not_unpack_to_more_than_the_limit() {
    run(|rt| async move {
        let server = plain(&rt).await;
        let channel = channel(&rt, server.serving.address());
        let send = async |zeros: usize, compressed: bool| {
            // Like Go's clients, it always accepts compressed responses.
            let mut grpc = tonic::client::Grpc::new(channel.clone())
                .accept_compressed(CompressionEncoding::Gzip);
            if compressed {
                grpc = grpc.send_compressed(CompressionEncoding::Gzip);
            }
            grpc.ready().await?;
            let request = tonic::Request::new(Bytes::from(vec![0; zeros]));
            let path = http::uri::PathAndQuery::from_static("/test.Echo/Unary");
            let response = grpc.unary(request, path, Codec::<Bytes, Bytes>::default()).await?;
            let encoding = response.metadata().get("grpc-encoding").cloned();
            let encoding = encoding.map(|it| it.to_str().expect("ASCII").to_owned());
            Ok::<_, Status>((response.into_inner().len(), encoding))
        };
        assert_eq!(send(900, false).await.expect("a response"), (900, None));
        let gzip = Some("gzip".to_owned());
        assert_eq!(send(900, true).await.expect("a response"), (900, gzip));
        // This request has about 500 bytes.
        let status = send(400_000, true).await.expect_err("too large");
        assert_eq!(status.code(), Code::ResourceExhausted);
        let words = "grpc: received message after decompression larger than max 1000";
        assert_eq!(status.message(), words);
    });
}

#[test]
fn a_deadline_ends_a_call_and_a_stream() {
    run(|rt| async move {
        let server = plain(&rt).await;
        let channel = channel(&rt, server.serving.address());
        let limit = Some(Duration::from_millis(50));
        let late = call_within(&channel, "/test.Echo/Hang", Bytes::new(), limit).await;
        let late = late.expect_err("late");
        assert_eq!(late.code(), Code::DeadlineExceeded);
        assert_eq!(late.message(), "context deadline exceeded");
        let soon = call_within(&channel, "/test.Echo/Unary", Bytes::from("x"), limit).await;
        assert_eq!(soon.expect("in time"), "x");

        let mut grpc = tonic::client::Grpc::new(channel);
        grpc.ready().await.expect("ready");
        let mut request = tonic::Request::new(Bytes::from("once"));
        request.set_timeout(Duration::from_millis(50));
        let path = http::uri::PathAndQuery::from_static("/test.Echo/Endless");
        let codec = Codec::<Bytes, Bytes>::default();
        let response = grpc.server_streaming(request, path, codec).await.expect("response");
        let mut stream = response.into_inner();
        assert_eq!(stream.message().await.expect("first").expect("some"), "once");
        let late = stream.message().await.expect_err("late");
        assert_eq!(
            (late.code(), late.message()),
            (Code::DeadlineExceeded, "context deadline exceeded")
        );
    });
}

#[test]
fn http1_keeps_a_connection_for_several_requests() {
    run(|rt| async move {
        let server = plain(&rt).await;
        let two = format!("GET /hello HTTP/1.1\r\nHost: x\r\n\r\n{GET_HELLO}");
        let response = raw(&rt, server.serving.address(), &two).await;
        assert_eq!(response.matches("hello 0").count(), 2, "{response}");
        assert_eq!(server.serving.stats().accepted(), 1);
    });
}

#[test]
fn over_tls_http2_without_grpc_is_for_the_pages() {
    run(|rt| async move {
        let ca = Authority::new("ca");
        let server = secure(&rt, ca.server()).await;
        let client = ClientTlsOptions { trusted_ca_file: Some(ca.ca_file()), ..Default::default() };
        let mut channel = secure_channel(&rt, server.serving.address(), client);
        let request = Request::get("/hello").body(tonic::body::Body::empty()).expect("request");
        let response = channel.call(request).await.expect("response");
        assert_eq!(response.status(), 200);
        assert_eq!(response.into_body().collect().await.expect("body").to_bytes(), "hello 0");
    });
}

#[test]
fn a_client_that_pings_too_often_is_sent_away() {
    run(|rt| async move {
        let server = plain(&rt).await;
        let mut stream = rt.connect(server.serving.address()).await.expect("connect");
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("write");
        stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.expect("settings");
        for _ in 0..4 {
            let ping = [0, 0, 8, 6, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];
            stream.write_all(&ping).await.expect("ping");
        }
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.expect("closed");
        assert!(response.ends_with(b"\0\0\0\x0btoo_many_pings"), "{response:?}");
    });
}

#[test]
fn an_upgraded_connection_is_flushed_by_its_handler() {
    run(|rt| async move {
        let server = plain(&rt).await;
        let mut stream = rt.connect(server.serving.address()).await.expect("connect");
        let request =
            "GET /switch HTTP/1.1\r\nHost: x\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
        stream.write_all(request.as_bytes()).await.expect("write");
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            assert!(stream.read_buf(&mut response).await.expect("read") > 0);
        }
        assert!(response.starts_with(b"HTTP/1.1 101"));
        for word in [b"one", b"two"] {
            stream.write_all(word).await.expect("write");
            let mut echoed = [0; 3];
            stream.read_exact(&mut echoed).await.expect("read");
            assert_eq!(&echoed, word);
        }
    });
}

/// Makes the headers of a request for `/test.Echo/Where` with this encoded authority.
fn asking(authority: &[u8]) -> Vec<u8> {
    let path = b"/test.Echo/Where";
    let mut block = vec![0x83, 0x86, 0x04, u8::try_from(path.len()).expect("short")];
    block.extend(path);
    block.extend(authority);
    block.extend(b"\x0f\x10\x10application/grpc\x00\x02te\x08trailers");
    block
}

/// Sends a request and returns the string in its response.
async fn response_to<S>(stream: &mut S, id: u32, block: &[u8]) -> String
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let message = [0; 5];
    let mut frames = Vec::new();
    let head = |kind, flags, len| Head { len, kind, flags, stream: id };
    frames.extend(head(HEADERS, END_HEADERS, block.len()).bytes());
    frames.extend(block);
    frames.extend(head(DATA, END_STREAM, message.len()).bytes());
    frames.extend(message);
    // Send it in two pieces that are split within the block.
    let (one, two) = frames.split_at(HEAD_LEN + block.len() / 2);
    for piece in [one, two] {
        stream.write_all(piece).await.expect("write");
        stream.flush().await.expect("flush");
    }
    loop {
        let mut head = [0; HEAD_LEN];
        stream.read_exact(&mut head).await.expect("a frame");
        let head = Head::read(&head).expect("a head");
        let mut payload = vec![0; head.len];
        stream.read_exact(&mut payload).await.expect("a payload");
        if head.stream == id && head.kind == DATA {
            // The message has a string in field 1. It follows the five bytes of gRPC, the number of
            // the field and the length. An empty string is left out.
            let text = payload.get(message.len() + 2..).unwrap_or_default();
            return String::from_utf8(text.to_vec()).expect("text");
        }
        assert!(head.stream == 0 || head.kind == HEADERS, "frame {}: {payload:?}", head.kind);
    }
}

/// Sends requests like a client that uses a URL as authority. The handler sees no authority then.
async fn old_client<S: AsyncRead + AsyncWrite + Unpin>(stream: &mut S) {
    stream.write_all(PREFACE).await.expect("write");
    stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.expect("settings");
    // The first value is `http://127.0.0.1:24379` in Huffman code, and it is added to the table.
    // The second request uses its index.
    let coded = b"A\x90\x9d)\xae\xe3\x0c\x04N\xae\x05\xc0\xb8n\t\xa6]\x7f";
    assert_eq!(response_to(stream, 1, &asking(coded)).await, "");
    assert_eq!(response_to(stream, 3, &asking(b"\xbe\x40\x01x\x01y")).await, "");
    assert_eq!(response_to(stream, 5, &asking(b"\xbf")).await, "");
    assert_eq!(response_to(stream, 7, &asking(b"\x01\x0ehttps://host:1")).await, "");
    assert_eq!(response_to(stream, 9, &asking(b"\x01\x04host")).await, "host");
}

#[test]
fn a_client_that_says_url_for_authority_is_understood() {
    run(|rt| async move {
        let server = plain(&rt).await;
        let mut stream = rt.connect(server.serving.address()).await.expect("connect");
        old_client(&mut stream).await;
        let ca = Authority::new("ca");
        let server = secure(&rt, ca.server()).await;
        let stream = handshake(&rt, server.serving.address(), &ca, &["h2"]).await;
        old_client(&mut stream.expect("connect")).await;
    });
}

/// A client stalls at each stage before its first request. Only the limit of that stage is short.
#[test]
fn every_stage_before_a_request_has_a_deadline() {
    /// The beginning of a TLS record.
    const HELLO: &[u8] = &[22, 3, 1, 2, 0, 1];
    const HEAD: &[u8] = b"GET /hello HTTP/1.1\r\nHost:";
    const SHORT: Duration = Duration::from_millis(200);
    async fn is_closed(
        rt: &Runtime,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        sent: &[u8],
    ) -> bool {
        stream.write_all(sent).await.expect("write");
        stream.flush().await.expect("flush");
        // A reset also means that the connection was closed.
        timeout(rt, Duration::from_secs(5), stream.read_to_end(&mut Vec::new())).await.is_ok()
    }
    run(|rt| async move {
        let ca = Authority::new("ca");
        let tls = Arc::new(ServerTls::load(ca.server(), platform()).expect("tls"));
        let only = Security::Tls(tls.clone());
        let either = Security::Either(tls);
        let listen = async |security: &Security, protocols, in_handshake| {
            let mut options = Options::new(Endpoint::Client, security.clone());
            options.protocols = protocols;
            *if in_handshake {
                &mut options.handshake_timeout
            } else {
                &mut options.head_timeout
            } = SHORT;
            server(&rt, &Address::tcp("127.0.0.1", 0), options).await
        };
        let both = options::Protocols::Both;
        let http2 = options::Protocols::Http2;
        for (stage, security, protocols, in_handshake, sent) in [
            ("silence", &Security::Plain, both, false, &[][..]),
            ("silence before TLS", &only, both, true, &[]),
            ("silence before optional TLS", &either, both, false, &[]),
            ("handshake", &only, both, true, HELLO),
            ("optional handshake", &either, both, true, HELLO),
            ("preface", &Security::Plain, both, false, &PREFACE[..10]),
            ("preface on a port for gRPC", &Security::Plain, http2, false, &PREFACE[..10]),
            ("headers", &Security::Plain, both, false, HEAD),
            (
                "next request",
                &Security::Plain,
                both,
                false,
                b"GET /hello HTTP/1.1\r\nHost: x\r\n\r\n",
            ),
        ] {
            let server = listen(security, protocols, in_handshake).await;
            let stream = rt.connect(server.serving.address()).await.expect("connect");
            assert!(is_closed(&rt, stream, sent).await, "{stage}");
        }
        let server = listen(&only, both, false).await;
        let to = server.serving.address();
        for (alpn, sent) in
            [("h2", &[][..]), ("h2", &PREFACE[..10]), ("http/1.1", &[]), ("http/1.1", HEAD)]
        {
            let stream = handshake(&rt, to, &ca, &[alpn]).await.expect("handshake");
            assert!(is_closed(&rt, stream, sent).await, "{alpn} after {sent:?}");
        }
        // A connection that has sent its preface stays open.
        let mut stream = handshake(&rt, to, &ca, &["h2"]).await.expect("handshake");
        stream.write_all(&[PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat()).await.expect("write");
        stream.flush().await.expect("flush");
        assert!(timeout(&rt, 5 * SHORT, stream.read_to_end(&mut Vec::new())).await.is_err());
    });
}
