//! A client's connection to one server. It uses HTTP/2 over a stream of the runtime, with TLS if
//! required.
//!
//! The generated clients of tonic use a [`Channel`]. It connects at its first use. After a lost
//! connection, it connects again at the next use, but not before the backoff time has passed. Until
//! then, requests fail immediately with `Unavailable`, so that no caller waits for a dead peer.
//! While a connection is being made, requests wait for it.
//!
//! A connection exists when the server has sent its first HTTP/2 settings. Before that, only a
//! kernel or a proxy may have accepted it, and the server behind it may be stopped.
//!
//! Clones share the connection. It is closed when the last clone is dropped.
//! [`ChannelOptions::on_change`] is called for each change of its state. A closed connection is the
//! earliest sign of a dead process, long before any timeout.
//!
//! NB: If a request fails with `Unavailable`, the server may still have executed it, because the
//! connection can break between request and response. The channel never sends a request twice.
//! [`was_not_sent`] recognises the errors of requests that certainly did not leave this process.
//!
//! Left out: several addresses and balancing, proxies, compression.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{Request, Response, Uri};
use http_body::Frame;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use mainstay_runtime::{Address, Executor, Instant, Runtime, latest, timeout};
use mainstay_tls::{self as tls, ClientTls};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tonic::Status;
use tonic::body::Body;
use tower_service::Service;

use super::http1_client::{fetch, field};
use super::http2::cork::{Cork, cork};
use super::http2::frames::{Frames, SETTINGS};
use super::http2::hyper_rt::{Clock, Tasks};
use super::options::{Http2, WINDOW_MIN};
use super::silence::Watched;

/// The size limit for the body of a fetched HTTP page.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// A server that does not respond to a ping within this time is reported by `Channel::silent`.
const PONG_TIMEOUT: Duration = Duration::from_secs(1);

/// A ping timeout so long that it disables hyper's own check. [`Watched`] enforces the real
/// timeout.
const NEVER: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The server and the settings of a channel.
#[derive(Clone)]
pub struct ChannelOptions {
    pub address: Address,
    pub tls: Option<Arc<ClientTls>>,
    /// The HTTP/2 settings. Pings are also sent on idle connections.
    pub http2: Http2,
    /// The time limit for connecting. It includes TLS and the first settings of HTTP/2.
    pub connect_timeout: Duration,
    /// The delay before reconnecting after the first failed attempt. Each further failure doubles
    /// it.
    pub backoff_min: Duration,
    /// The maximum delay between attempts to connect.
    pub backoff_max: Duration,
    /// Called whenever the channel connects, fails to connect, or loses its connection. The
    /// callback must not block, because it runs in a task that serves requests.
    pub on_change: Option<OnChange>,
}

impl ChannelOptions {
    /// Returns default settings for a server without TLS.
    pub fn new(address: Address) -> Self {
        let keepalive_interval = Duration::from_secs(30);
        Self {
            address,
            tls: None,
            http2: Http2 { keepalive_interval, ..Http2::default() },
            connect_timeout: Duration::from_secs(5),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(2),
            on_change: None,
        }
    }

    /// Sets the HTTP/2 stream window: the server may send `bytes` on a stream before the caller has
    /// read them.
    ///
    /// TCP adapts its own window to the bandwidth-delay product, so a large window here only takes
    /// a limit away. It costs memory while the caller reads more slowly than the link delivers. The
    /// connection window is scaled by the same factor.
    #[must_use]
    pub fn with_window(mut self, bytes: usize) -> Self {
        let http2 = &mut self.http2;
        let streams = http2.connection_window / http2.stream_window;
        let window_max = u32::MAX / 2;
        let wanted = u32::try_from(bytes).unwrap_or(window_max);
        http2.stream_window = wanted.clamp(WINDOW_MIN, window_max);
        http2.connection_window = http2.stream_window.saturating_mul(streams).min(window_max);
        self
    }
}

/// A callback that runs when a channel connects, fails to connect, or loses its connection.
pub(crate) type OnChange = Arc<dyn Fn(&Change) + Send + Sync>;

/// A change of a channel's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Connected,
    /// The channel could not connect, for this reason.
    Failed(String),
    Lost(String),
}

/// A connection to one server. It is made when it is needed.
pub struct Channel {
    shared: Arc<Connector>,
}

impl Clone for Channel {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

/// Makes the connection of a channel, and knows its state.
struct Connector {
    runtime: Runtime,
    clock: Clock,
    options: ChannelOptions,
    scheme: Scheme,
    authority: Authority,
    state: Mutex<State>,
    /// When the server last sent anything, in milliseconds of the monotonic clock.
    heard: Arc<AtomicU64>,
    /// The bytes that callers have read from the bodies of all responses.
    body_bytes: Arc<AtomicU64>,
}

enum State {
    /// There is no connection, and none is tried before `retry_at`.
    Idle {
        retry_at: Instant,
        failures: u32,
        reason: Arc<str>,
    },
    /// A task is connecting. The receiver is notified when it is done.
    Connecting {
        done: latest::Receiver<()>,
        failures: u32,
    },
    Ready {
        sender: http2::SendRequest<Body>,
    },
}

impl Channel {
    /// Makes a channel. Nothing is sent yet.
    pub fn new(runtime: &Runtime, options: ChannelOptions) -> Self {
        let text = match &options.address {
            Address::Unix(_) => "localhost".to_owned(),
            tcp => tcp.to_string(),
        };
        let authority = text.parse().unwrap_or_else(|_| Authority::from_static("localhost"));
        let scheme = if options.tls.is_some() { Scheme::HTTPS } else { Scheme::HTTP };
        let idle =
            State::Idle { retry_at: Instant::default(), failures: 0, reason: "not tried".into() };
        Self {
            shared: Arc::new(Connector {
                runtime: runtime.clone(),
                clock: Clock::new(runtime.clone()),
                options,
                scheme,
                authority,
                state: Mutex::new(idle),
                heard: Arc::default(),
                body_bytes: Arc::default(),
            }),
        }
    }

    pub fn address(&self) -> &Address {
        &self.shared.options.address
    }

    /// Sends a plain HTTP GET request for `path` to the server's gRPC port.
    ///
    /// # Errors
    /// If there is no connection, or if the server does not respond with the code 200.
    pub async fn page(&self, path: &'static str) -> io::Result<Page> {
        let options = &self.shared.options;
        let tls = options.tls.as_ref();
        // Try HTTP/2 only with TLS, because etcd treats all plaintext HTTP/2 requests as gRPC.
        if tls.is_some() {
            let mut request = Request::new(Body::empty());
            *request.uri_mut() = Uri::from_static(path);
            if let Ok(response) = self.clone().call(request).await {
                return Page::read(response).await;
            }
        }

        // Fall back to HTTP/1, which is all that a member speaks during a repair.
        let (head, body) = fetch(&self.shared.runtime, &options.address, tls, path).await?;
        let date = field(&head, "date").and_then(parse_date);
        Ok(Page { body: body.into(), date })
    }

    /// Sends a request for a page that only Mainstay has, and therefore always with HTTP/2. With a
    /// `body`, the method is POST.
    ///
    /// # Errors
    /// As [`Channel::page`].
    pub async fn own_page(&self, path: &'static str, body: Option<Bytes>) -> io::Result<Page> {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = Uri::from_static(path);
        if let Some(body) = body {
            *request.method_mut() = http::Method::POST;
            *request.body_mut() = Body::new(Full::new(body));
        }
        let response = self.clone().call(request).await;
        Page::read(response.map_err(|it| io::Error::other(it.message().to_owned()))?).await
    }

    /// Tells whether there is a connection, as far as the channel knows. A connection whose server
    /// is silent does not count.
    pub fn is_connected(&self) -> bool {
        matches!(&*self.shared.lock(), State::Ready { sender } if !sender.is_closed())
            && !self.shared.silent_in().is_zero()
    }

    /// Completes when the server has not responded to a ping for a second. The connection stays
    /// open, and a write may still get its response. But the caller can send a read to another
    /// server.
    pub async fn silent(&self) {
        loop {
            let left = self.shared.silent_in();
            if left.is_zero() {
                return;
            }
            self.shared.runtime.sleep(left).await;
        }
    }

    /// Returns how many bytes callers have read from response bodies. The count grows with each
    /// frame, so it shows progress even in the middle of a long message.
    pub fn body_bytes(&self) -> u64 {
        self.shared.body_bytes.load(Ordering::Relaxed)
    }

    /// Starts to connect, unless there is a connection or the backoff time has not passed. Does not
    /// wait.
    pub fn connect(&self) {
        // Ignore the result, because there is no request to send or to fail.
        let _ = self.shared.clone().sender_or_wait();
    }
}

/// The response to an HTTP GET request.
#[derive(Debug, Default)]
pub struct Page {
    pub body: Bytes,
    /// The server's clock in whole seconds since the Unix epoch, if the response has the header
    /// `Date`.
    pub date: Option<Duration>,
}

impl Page {
    async fn read(response: Response<ResponseBody>) -> io::Result<Self> {
        if response.status() != http::StatusCode::OK {
            return Err(io::Error::other(format!("the server returned {}", response.status())));
        }
        let date = response.headers().get("date").and_then(|date| parse_date(date.to_str().ok()?));
        let body = Limited::new(response.into_body(), PAGE_BYTES_MAX);
        let collected = body.collect().await.map_err(io::Error::other)?;
        Ok(Self { body: collected.to_bytes(), date })
    }
}

fn parse_date(text: &str) -> Option<Duration> {
    httpdate::parse_http_date(text).ok()?.duration_since(std::time::UNIX_EPOCH).ok()
}

/// A usable connection, or a connection attempt to wait for.
enum Found {
    Sender(http2::SendRequest<Body>),
    Wait(latest::Receiver<()>),
}

impl Connector {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the time left until the server counts as unresponsive, unless it sends something.
    fn silent_in(&self) -> Duration {
        let heard = Instant(Duration::from_millis(self.heard.load(Ordering::Relaxed)));
        let limit = self.options.http2.keepalive_interval.saturating_add(PONG_TIMEOUT);
        (heard + limit).saturating_since(self.runtime.now())
    }

    /// Returns the open connection or the current attempt to connect, and starts an attempt if
    /// necessary. Fails during the backoff time.
    fn sender_or_wait(self: Arc<Self>) -> Result<Found, Status> {
        let now = self.runtime.now();
        let mut state = self.lock();
        if let State::Ready { sender } = &*state
            && sender.is_closed()
        {
            *state = State::Idle { retry_at: now, failures: 0, reason: "closed".into() };
        }

        match &*state {
            State::Ready { sender } => Ok(Found::Sender(sender.clone())),
            State::Connecting { done, .. } => Ok(Found::Wait(done.clone())),
            State::Idle { retry_at, reason, .. } if now < *retry_at => Err(unavailable(reason)),
            State::Idle { failures, .. } => {
                let (attempt_running, done) = latest::channel(());
                *state = State::Connecting { done: done.clone(), failures: *failures };
                drop(state);

                let shared = self.clone();
                self.runtime.spawn(Executor::Serve, "connect", async move {
                    shared.make_connection().await;
                    drop(attempt_running);
                });
                Ok(Found::Wait(done))
            }
        }
    }

    /// Returns the open connection. If there is none, waits for at most one attempt to connect.
    async fn sender(self: &Arc<Self>) -> Result<http2::SendRequest<Body>, Status> {
        match self.clone().sender_or_wait()? {
            Found::Sender(sender) => return Ok(sender),
            // The connecting task signals the end of its attempt by closing `done`, so ignore the
            // result.
            Found::Wait(mut done) => drop(done.changed().await),
        }
        match &*self.lock() {
            State::Ready { sender } => Ok(sender.clone()),
            State::Idle { reason, .. } => Err(unavailable(reason)),
            State::Connecting { .. } => Err(unavailable("connection lost at once")),
        }
    }

    /// Tries to connect once and stores the result in the state.
    async fn make_connection(self: Arc<Self>) {
        let attempt = timeout(&self.runtime, self.options.connect_timeout, self.handshake());
        let result = match attempt.await {
            Ok(result) => result,
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        };
        let change = self.record_attempt(result);
        self.report(&change);
    }

    /// Stores the new connection, or after a failure the time of the next attempt.
    fn record_attempt(&self, result: io::Result<http2::SendRequest<Body>>) -> Change {
        let mut state = self.lock();
        let failures = match &*state {
            State::Connecting { failures, .. } => *failures,
            State::Idle { .. } | State::Ready { .. } => 0,
        };
        match result {
            Ok(sender) => {
                *state = State::Ready { sender };
                Change::Connected
            }
            Err(error) => {
                let reason = format!("dial {}: {error}", self.options.address);
                let retry_at = self.runtime.now() + self.backoff(failures);
                let failures = failures.saturating_add(1);
                *state = State::Idle { retry_at, failures, reason: reason.as_str().into() };
                Change::Failed(reason)
            }
        }
    }

    /// Returns the pause before the next attempt. It doubles with each failure. It is then reduced
    /// by a random part of up to a quarter, so that the clients of a lost server do not all connect
    /// at the same time.
    fn backoff(&self, failures: u32) -> Duration {
        let ChannelOptions { backoff_min, backoff_max, .. } = self.options;
        let full = backoff_min.saturating_mul(1 << failures.min(16)).min(backoff_max);
        let full = mainstay_runtime::buggify!("channel_waits_long", backoff_max, full);
        let parts = u32::try_from(self.runtime.random_u64() % 256).unwrap_or(0);
        full - full / 1024 * parts
    }

    async fn handshake(self: &Arc<Self>) -> io::Result<http2::SendRequest<Body>> {
        if mainstay_runtime::buggify!("channel_does_not_connect") {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let stream = self.runtime.connect(&self.options.address).await?;
        let Some(tls) = &self.options.tls else { return self.speak_http2(stream).await };

        let host = match &self.options.address {
            Address::Tcp { host, .. } => host.as_str(),
            Address::Unix(_) => "localhost",
        };
        let stream = tls.connect(host, stream).await?;
        let (_, session) = stream.get_ref();
        let revocation = tls.revocation(&self.runtime, session);
        self.speak_http2(tls::Revocable::new(revocation, stream)).await
    }

    /// Performs the HTTP/2 handshake, waits for the server's first SETTINGS frame, and spawns a
    /// task that reports the loss of the connection.
    async fn speak_http2<S>(self: &Arc<Self>, socket: S) -> io::Result<http2::SendRequest<Body>>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let Http2 { keepalive_interval, keepalive_timeout, .. } = self.options.http2;
        let silence_max = keepalive_interval.saturating_add(keepalive_timeout).min(NEVER);
        let socket = Watched::new(&self.runtime, socket, silence_max);
        let (cork, corked) = cork(socket, Bytes::new());
        let greeted = self.listen(&cork);
        let cork = Arc::new(cork);

        let builder = self.http2_builder(TurnTasks::new(&self.runtime, cork.clone()));
        let (sender, connection) = builder.handshake(corked).await.map_err(io::Error::other)?;
        let mut ended = Box::pin(async move {
            let result = connection.await;
            End::of_connection(result, cork.read_error().as_deref())
        });
        tokio::select! {
            biased;
            Ok(()) = greeted => {}
            end = &mut ended => return Err(self.preface_error(&end)),
        }

        let connector = Arc::downgrade(self);
        self.runtime.spawn(Executor::Serve, "channel", async move {
            let reason = ended.await.to_string();
            // If the channel was dropped, there is nobody to notify.
            if let Some(connector) = connector.upgrade() {
                connector.lost(reason);
            }
        });
        Ok(sender)
    }

    /// Returns the error for a connection that ended before the server's first SETTINGS frame.
    fn preface_error(&self, end: &End) -> io::Error {
        // With TLS 1.3, the server checks our certificate only after our side of the handshake is
        // done. If it rejects the certificate, it may just close the connection without an alert.
        let has_certificate =
            self.options.tls.as_ref().is_some_and(|tls| tls.presents_certificate());
        let hint = if has_certificate && matches!(end, End::Closed) {
            ", perhaps because it rejects the certificate of this client"
        } else {
            ""
        };
        io::Error::other(format!("error reading server preface: {end}{hint}"))
    }

    /// Updates `heard` whenever the server sends anything. The returned receiver completes on the
    /// server's first SETTINGS frame.
    fn listen<S>(&self, cork: &Cork<S>) -> oneshot::Receiver<()>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let (greet, greeted) = oneshot::channel();
        let mut greet = Some(greet);
        let mut frames = Frames::default();
        let runtime = self.runtime.clone();
        let heard = self.heard.clone();
        cork.listen(move |mut bytes| {
            let now = u64::try_from(runtime.now().0.as_millis()).unwrap_or(u64::MAX);
            heard.store(now, Ordering::Relaxed);

            if greet.is_none() {
                return;
            }
            let Some(first_frame) = frames.next(&mut bytes) else { return };
            let greet = greet.take().expect("checked above");
            // The first frame of a server is always SETTINGS. After any other bytes, HTTP/2 closes
            // the connection.
            if first_frame.kind == SETTINGS {
                // An error means that the attempt to connect has timed out.
                let _ = greet.send(());
            }
        });
        greeted
    }

    fn http2_builder<S>(&self, tasks: TurnTasks<S>) -> http2::Builder<TurnTasks<S>> {
        let settings = &self.options.http2;
        let stream_window =
            mainstay_runtime::buggify!("channel_small_streams", WINDOW_MIN, settings.stream_window);
        let mut builder = http2::Builder::new(tasks);
        builder
            .timer(self.clock.clone())
            .initial_stream_window_size(stream_window)
            .initial_connection_window_size(settings.connection_window)
            .max_header_list_size(settings.header_list_max)
            .max_send_buf_size(settings.send_buffer_max)
            // Disable the limit on resets, as the server does. Otherwise, late frames of cancelled
            // calls could end the connection.
            .max_local_error_reset_streams(None)
            .keep_alive_interval(settings.keepalive_interval)
            .keep_alive_timeout(NEVER)
            .keep_alive_while_idle(true);
        builder
    }

    /// Handles a lost connection: allows an immediate reconnect, and calls `on_change`.
    fn lost(&self, reason: String) {
        {
            let mut state = self.lock();
            // Reset the state only if it still holds the closed connection. A request may have
            // noticed the loss first, and started to reconnect.
            if matches!(&*state, State::Ready { sender } if sender.is_closed()) {
                let retry_at = self.runtime.now();
                *state = State::Idle { retry_at, failures: 0, reason: reason.as_str().into() };
            }
        }
        self.report(&Change::Lost(reason));
    }

    fn report(&self, change: &Change) {
        if let Some(on_change) = &self.options.on_change {
            on_change(change);
        }
    }

    /// Adds scheme and authority to a request that only has a path.
    fn address_request(&self, request: &mut Request<Body>) {
        let mut parts = std::mem::take(request.uri_mut()).into_parts();
        parts.scheme = Some(self.scheme.clone());
        parts.authority = Some(self.authority.clone());
        parts.path_and_query.get_or_insert_with(|| PathAndQuery::from_static("/"));
        *request.uri_mut() = Uri::from_parts(parts).expect("all three parts are there");
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<ResponseBody>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Status>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        self.shared.address_request(&mut request);
        let shared = self.shared.clone();
        Box::pin(async move {
            let mut sender = shared.sender().await.map_err(not_sent)?;
            let response = sender.try_send_request(request).await.map_err(|error| {
                let status = unavailable(&explain(error.error()));
                // hyper returns the request with the error if the connection closed before it was
                // sent.
                if error.message().is_some() { not_sent(status) } else { status }
            });
            Ok(response?.map(|body| ResponseBody { body, bytes_read: shared.body_bytes.clone() }))
        })
    }
}

/// The body of a response. An error while it is read becomes a [`Status`] with the code
/// `Unavailable`.
pub struct ResponseBody {
    body: Incoming,
    /// The counter behind [`Channel::body_bytes`].
    bytes_read: Arc<AtomicU64>,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, bytes_read } = self.get_mut();
        let polled = Pin::new(body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            let length = frame.data_ref().map_or(0, Bytes::len);
            bytes_read.fetch_add(length as u64, Ordering::Relaxed);
        }
        polled.map_err(|error| {
            unavailable(&format!("error reading from server: {}", explain(&error)))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}

/// The reason for the end of a connection.
enum End {
    /// The server closed it without a reason.
    Closed,
    Error(String),
}

impl End {
    /// Prefers `read_error`, which the cork has recorded, because hyper does not pass on the
    /// socket's error.
    fn of_connection(result: hyper::Result<()>, read_error: Option<&io::Error>) -> Self {
        if let Some(error) = read_error {
            return Self::of_socket(error);
        }
        match result {
            Ok(()) => Self::Closed,
            Err(error) => Self::Error(explain(&error)),
        }
    }

    fn of_socket(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => Self::Closed,
            _ => Self::Error(tls::rejection(error).unwrap_or_else(|| error.to_string())),
        }
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed => f.write_str("the server closed the connection"),
            Self::Error(text) => f.write_str(text),
        }
    }
}

/// Marks the errors of requests that were not sent.
#[derive(Debug, thiserror::Error)]
#[error("the request was not sent")]
struct NotSent;

fn not_sent(mut status: Status) -> Status {
    status.set_source(Arc::new(NotSent));
    status
}

/// Tells whether a request certainly did not leave this process. Then it can be sent again, also if
/// it is a write.
pub fn was_not_sent(status: &Status) -> bool {
    std::error::Error::source(status).is_some_and(|source| source.is::<NotSent>())
}

fn unavailable(reason: &str) -> Status {
    Status::unavailable(format!("connection error: desc = \"transport: {reason}\""))
}

/// Returns the message of an error with all of its causes. hyper's own message alone does not
/// explain the problem.
fn explain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(": ");
        text.push_str(&error.to_string());
        cause = error.source();
    }
    text
}

/// Runs the tasks of hyper's client. After each poll of the first task, it flushes the corked
/// socket (`Cork::end_turn`).
///
/// NB: The first task that hyper starts is the one that reads and writes the socket. The other
/// tasks only fill streams and wake the first one. If they ended turns too, the socket would wake
/// them instead of the first task.
struct TurnTasks<S> {
    tasks: Arc<Tasks>,
    cork: Arc<Cork<S>>,
    /// Whether hyper has already spawned its first task, which drives the socket.
    begun: Arc<AtomicBool>,
    /// Whether hyper has spawned a task for a request since the socket's task was last polled.
    has_new_request: Arc<AtomicBool>,
}

impl<S> TurnTasks<S> {
    fn new(runtime: &Runtime, cork: Arc<Cork<S>>) -> Self {
        Self {
            tasks: Arc::new(Tasks(runtime.clone())),
            cork,
            begun: Arc::default(),
            has_new_request: Arc::default(),
        }
    }
}

impl<S> Clone for TurnTasks<S> {
    fn clone(&self) -> Self {
        Self {
            tasks: self.tasks.clone(),
            cork: self.cork.clone(),
            begun: self.begun.clone(),
            has_new_request: self.has_new_request.clone(),
        }
    }
}

impl<S, F> hyper::rt::Executor<F> for TurnTasks<S>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future + Send + 'static,
    F::Output: Send,
{
    fn execute(&self, future: F) {
        let is_request_task = self.begun.swap(true, Ordering::Relaxed);
        if is_request_task {
            self.has_new_request.store(true, Ordering::Relaxed);
            return self.tasks.execute(future);
        }

        let cork = self.cork.clone();
        let has_new_request = self.has_new_request.clone();
        self.tasks.execute(async move {
            let mut future = std::pin::pin!(future);
            let mut delays_flush = false;
            let turns = std::future::poll_fn(|cx| {
                let done = future.as_mut().poll(cx).map(drop);

                // After a new request, delay the flush by one poll. The request's task can then add
                // the body, so that headers and body leave in one packet.
                let is_after_request = has_new_request.swap(false, Ordering::Relaxed);
                let delayed_last_flush = delays_flush;
                delays_flush = is_after_request && !delayed_last_flush;
                if delays_flush && done.is_pending() {
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }

                match cork.end_turn(cx) {
                    // Dropping the task closes the connection, and hyper notifies the waiting
                    // requests.
                    Err(_) => Poll::Ready(()),
                    Ok(()) => done,
                }
            });
            turns.await;
            // Try to send the last bytes, for example a GOAWAY. An error does not matter here.
            let _ = cork.emptied().await;
        });
    }
}
