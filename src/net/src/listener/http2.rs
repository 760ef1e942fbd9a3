//! Serves a connection with HTTP/2. It uses h2 without hyper, because the budget has to control the
//! windows.
//!
//! Each request is a future of the connection's task. It returns immediately, and drops its
//! handler, if the client resets the stream, if its claim is shed, or if its deadline passes while
//! the client does not read.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use bytes::Bytes;
use h2::server::{Builder, Connection, SendResponse};
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use http::header::CONTENT_LENGTH;
use http::{Request, Response};
use http_body::{Body, Frame};
use mainstay_budget::{Claim, Shortage};
use mainstay_metrics::Protocol;
use mainstay_runtime::{BoxFuture, Instant, Runtime, buggify, latest, timeout};
use tokio::io::{AsyncRead, AsyncWrite};

use super::body::{Discards, Feeder, Leftover, RequestBody};
use super::memory::{Backlog, Piece, Queued, is_grpc, overloaded};
use super::serve::{Handler, Phase, Shared, reached};
use super::turns::{SHED, admit, turns};
use super::{form, rejections};
use crate::caller::ConnectionInfo;
use crate::grpc::encoded::trailers;
use crate::grpc::{Deadline, no_memory};
use crate::http2::cork::{Cork, Corked, State};
use crate::http2::keepalive::Pings;
use crate::http2::meter::Resets;
use crate::http2::normaliser::Normaliser;
use crate::http2::stream_executor::{Starter, Streams};
use crate::http2::window::Window;
use crate::options::{Http2, Options, WINDOW_MIN};

/// The maximum number of streams that a client may reset before the server has accepted them. It
/// allows cancelling hundreds of watches at once, but stops a flood of resets.
const RESET_STREAMS_MAX: usize = 1024;
/// The largest window of a stream. It is enough for 5 Gbit/s between continents.
const WINDOW_MAX: usize = 64 << 20;
/// The connection-level receive window. It is huge, so that only stream windows ever block a
/// sender. Otherwise, requests that wait for memory could fill it, and block the requests that have
/// to finish first.
const CONNECTION_WINDOW: u32 = 1 << 30;
/// The most bytes of the connection's send window that one stream asks for at a time.
const SEND_BYTES_MAX: usize = 64 << 10;

/// Serves requests until the connection ends.
pub(super) async fn serve<T: AsyncRead + AsyncWrite + Unpin>(
    shared: &Shared,
    cork: Cork<T>,
    corked: Corked<T>,
    mut handler: impl Handler,
    caller: Arc<ConnectionInfo>,
    mut streams: Streams,
    phases: &mut latest::Receiver<Phase>,
) -> Result<(), BoxError> {
    let Shared { runtime, options, .. } = shared;
    cork.normalise(Normaliser::new(options.http2.header_list_max as usize));
    cork.meter();
    if !caller.secure {
        let runtime = runtime.clone();
        cork.count(Pings::new(move || runtime.now(), options.ping_interval_min));
    }

    let pool_bytes = match &options.budget {
        Some(budget) => budget.limit(options.endpoint.pool()),
        None => usize::MAX,
    };
    let window = initial_window(options, pool_bytes);

    let began = runtime.now();
    let mut handshake = pin!(builder(&options.http2, window).handshake::<_, Piece>(corked));
    let handshake = poll_fn(|cx| {
        let done = handshake.as_mut().poll(cx);
        let done = done.map_err(|error| note_failure(shared, &caller, &cork, error))?;
        cork.end_turn(cx)?;
        done.map(Ok::<_, BoxError>)
    });
    let mut connection = tokio::select! {
        biased;
        () = reached(phases, Phase::Drain) => return Ok(()),
        connection = timeout(runtime, options.head_timeout, handshake) => connection??,
    };

    let pings = connection.ping_pong().expect("nobody else takes the pings");
    let mut session = Session {
        shared,
        cork: &cork,
        caller: &caller,
        handler: &mut handler,
        starter: streams.starter(),
        streams: &mut streams,
        pool_bytes,
        backlog: Backlog::default(),
        discards: Discards::default(),
        reported_resets: 0,
        link: Link::new(shared, pings, window, began),
        connection,
    };
    turns(shared, &caller, &cork, |cx, goes_away| session.turn(cx, goes_away), phases).await
}

/// Logs and counts the failure of a connection if h2 has closed it because of the client's frames.
fn note_failure<T: AsyncRead + AsyncWrite + Unpin>(
    shared: &Shared,
    caller: &ConnectionInfo,
    cork: &Cork<T>,
    error: h2::Error,
) -> BoxError {
    if error.is_library() {
        let reason = cork.take_problem().map_or_else(|| error.to_string(), |it| it.to_string());
        rejections::connection(shared, &caller.address, Protocol::Http2, &reason);
    }
    error.into()
}

/// Sizes the first stream window so that the memory pool can hold a full window for each expected
/// stream.
fn initial_window(options: &Options, pool_bytes: usize) -> u32 {
    let share = pool_bytes / options.endpoint.streams_expected();
    let window = clamped_window(share).min(options.http2.stream_window);
    buggify!("connection_small_streams", WINDOW_MIN, window)
}

fn clamped_window(bytes: usize) -> u32 {
    u32::try_from(bytes.min(WINDOW_MAX)).unwrap_or(u32::MAX).max(WINDOW_MIN)
}

/// A connection after its handshake.
struct Session<'a, T, H> {
    shared: &'a Shared,
    cork: &'a Cork<T>,
    caller: &'a Arc<ConnectionInfo>,
    handler: &'a mut H,
    streams: &'a mut Streams,
    starter: Starter,
    /// The size of the memory pool that pays for requests by default.
    pool_bytes: usize,
    backlog: Backlog,
    discards: Discards,
    /// How many of the connection's [`Resets`] have been logged and counted.
    reported_resets: usize,
    link: Link,
    connection: Connection<Corked<T>, Piece>,
}

impl<T: AsyncRead + AsyncWrite + Unpin, H: Handler> Session<'_, T, H> {
    /// Polls the connection and its requests once, and flushes the socket. Completes when the
    /// connection has ended or must be closed.
    fn turn(&mut self, cx: &mut Context<'_>, goes_away: bool) -> Poll<Result<(), BoxError>> {
        if goes_away {
            self.connection.graceful_shutdown();
        }
        // A turn can read more tiny requests than it has time to start, so they would pile up.
        if self.streams.is_behind() {
            self.cork.skip_reads();
        }
        let done = self.poll_requests(cx);
        let pinged_too_often = self.cork.pinged_too_often();
        let written = self.cork.end_turn(cx);
        let state = self.cork.state();
        self.note_resets(state.resets);
        if done.is_ready() {
            return done.map_err(|error| note_failure(self.shared, self.caller, self.cork, error));
        }
        written?;

        if pinged_too_often {
            return Poll::Ready(Err(self.dismiss("got too many pings from the client")));
        }
        if state.has_too_many_violations {
            return Poll::Ready(Err(self.dismiss("the client has provoked too many resets")));
        }

        let window_max = self.window_max();
        self.link.on_turn(cx, self.shared, state, window_max, &mut self.connection);
        self.link.keep_alive(cx, self.shared)?;

        ready!(self.backlog.poll_shed(cx, &self.caller.memory, state.held, state.written));
        Poll::Ready(Err(SHED.into()))
    }

    /// Logs and counts the streams that h2 has reset since the last call.
    fn note_resets(&mut self, resets: Resets) {
        let count = resets.count - self.reported_resets;
        if count == 0 {
            return;
        }
        self.reported_resets = resets.count;
        let reason = match self.cork.take_problem() {
            Some(problem) => problem.to_string(),
            None => Reason::from(resets.last_code).to_string(),
        };
        rejections::streams(self.shared, &self.caller.address, count, &reason);
    }

    /// Logs and counts that the connection is closed for this reason, and returns it as an error.
    fn dismiss(&self, reason: &'static str) -> BoxError {
        rejections::connection(self.shared, &self.caller.address, Protocol::Http2, &reason);
        reason.into()
    }

    /// Polls the running requests and starts new ones. Completes when the connection has ended.
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        self.streams.begin_turn();
        self.streams.poll(cx);
        let done = self.accept(cx);
        if done.is_ready() {
            return done;
        }

        // `accept` may have started new requests, and many finish on their first poll. Poll them,
        // and then the connection again, so that their responses leave in this turn.
        let has_new_requests = self.streams.poll(cx);
        if has_new_requests { self.accept(cx) } else { Poll::Pending }
    }

    /// Lets h2 read and write, and starts each request that has arrived.
    fn accept(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        while let Some(accepted) = ready!(self.connection.poll_accept(cx)) {
            let (request, respond) = accepted?;
            self.start(request, respond);
        }
        Poll::Ready(Ok(()))
    }

    fn start(&mut self, request: Request<RecvStream>, respond: SendResponse<Piece>) {
        let (mut head, body) = request.into_parts();
        let is_grpc = is_grpc(&head);
        let queued = &self.backlog.queued;
        let admitted = admit(self.shared, self.caller, &mut head);
        let Ok(claim) = admitted else { return reject(respond, is_grpc, queued) };

        let (mut body, feeder) = RequestBody::http2(body, &claim);
        let leftover = if is_grpc { Leftover::default() } else { body.leftover() };
        let call = self.handler.call(Request::from_parts(head, body));
        let runtime = self.shared.runtime.clone();
        let call = leftover.discard_during(call, self.discards.clone(), runtime.clone());
        let exchange = Exchange { feeder, claim, is_grpc, queued: queued.clone(), runtime };
        self.starter.start(Box::pin(exchange.run(call, respond)));
    }

    /// Every stream gets the same window, so the memory limit is divided by the number of streams.
    /// A client with many streams fills the link even with small windows.
    fn window_max(&self) -> u32 {
        let connection_bytes = self.pool_bytes / self.shared.options.endpoint.largest_windows();
        let stream_bytes = connection_bytes / self.streams.count().max(1);
        clamped_window(stream_bytes)
    }
}

fn builder(settings: &Http2, window: u32) -> Builder {
    let mut builder = Builder::new();
    builder
        .initial_window_size(window)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(settings.header_list_max)
        .max_send_buffer_size(buggify!("connection_buffers_little", 1024, settings.send_buffer_max))
        .max_pending_accept_reset_streams(RESET_STREAMS_MAX)
        // Disable h2's limit on the resets that it sends, because it also counts harmless late
        // frames. `Meter` limits real protocol violations instead.
        .max_local_error_reset_streams(None);
    if settings.streams_max != u32::MAX {
        builder.max_concurrent_streams(settings.streams_max);
    }
    builder
}

/// The round-trip time, receive window and keepalive state of a connection.
struct Link {
    window: Window,
    /// The stream window that was last announced to the client.
    announced: u32,
    /// When the server sent its SETTINGS frame. The delay until the ack is the `round_trip`.
    began: Instant,
    round_trip: Option<Duration>,
    bytes_read: usize,
    last_read: Instant,
    pings: PingPong,
    /// When the server sent a keepalive ping, if nothing has arrived since then.
    pinged: Option<Instant>,
    awaits_pong: bool,
    timer: BoxFuture<'static, ()>,
}

impl Link {
    fn new(shared: &Shared, pings: PingPong, window: u32, began: Instant) -> Self {
        Self {
            window: Window::new(window),
            announced: window,
            began,
            round_trip: None,
            bytes_read: 0,
            last_read: began,
            pings,
            pinged: None,
            awaits_pong: false,
            timer: shared.runtime.sleep(shared.options.http2.keepalive_interval),
        }
    }

    /// Records the bytes that have arrived in this turn, and grows the window if it limits the
    /// client.
    fn on_turn<T: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        cx: &mut Context<'_>,
        shared: &Shared,
        state: State,
        window_max: u32,
        connection: &mut Connection<T, Piece>,
    ) {
        if state.read == self.bytes_read {
            return;
        }
        let now = shared.runtime.now();
        if state.has_acknowledged {
            let round_trip = *self.round_trip.get_or_insert(now - self.began);
            self.window.on_read(state.read - self.bytes_read, now, round_trip, window_max);
        }
        self.bytes_read = state.read;

        // Any byte proves that the client is alive, because a pong may be queued behind a lot of
        // data.
        self.last_read = now;
        self.pinged = None;

        let window = self.window.bytes();
        if window == self.announced {
            return;
        }
        // This fails until the client has acknowledged the previous change, so a later read tries
        // again.
        let announcement = connection.set_initial_window_size(window);
        if announcement.is_ok() {
            self.announced = window;
            cx.waker().wake_by_ref();
        }
    }

    /// Pings a silent client, and fails if it stays silent for `keepalive_timeout` after that.
    fn keep_alive(&mut self, cx: &mut Context<'_>, shared: &Shared) -> Result<(), BoxError> {
        let Http2 { keepalive_interval, keepalive_timeout, .. } = shared.options.http2;
        while self.timer.as_mut().poll(cx).is_ready() {
            let now = shared.runtime.now();
            let ping_due = self.last_read + keepalive_interval;
            if self.pinged.is_none() && now >= ping_due {
                self.pinged = Some(now);
                self.ping(cx)?;
            }

            let due = match self.pinged {
                Some(pinged) => pinged + keepalive_timeout,
                None => ping_due,
            };
            if now >= due {
                return Err("the client does not respond to pings".into());
            }
            // Sleep for at most one interval: if the client responds, the next ping may have to be
            // sent before this ping's timeout.
            self.timer = shared.runtime.sleep((due - now).min(keepalive_interval));
        }
        Ok(())
    }

    fn ping(&mut self, cx: &mut Context<'_>) -> Result<(), h2::Error> {
        // h2 allows one ping at a time, so an unanswered earlier ping stands for this one.
        if self.awaits_pong && self.pings.poll_pong(cx).is_pending() {
            return Ok(());
        }
        self.pings.send_ping(Ping::opaque())?;
        self.awaits_pong = true;
        cx.waker().wake_by_ref();
        Ok(())
    }
}

/// Responds with an "overloaded" error, for a request that the memory budget has rejected or shed.
fn reject(mut respond: SendResponse<Piece>, is_grpc: bool, queued: &Queued) {
    let (mut head, body) = overloaded(is_grpc).into_parts();
    form::unescape_message(&mut head.headers);
    let Ok(mut stream) = respond.send_response(Response::from_parts(head, ()), is_grpc) else {
        return;
    };
    let text = pin!(body).poll_frame(&mut Context::from_waker(std::task::Waker::noop()));
    if let Poll::Ready(Some(Ok(frame))) = text
        && let Ok(text) = frame.into_data()
    {
        // Ignore the error: it means that the client has disconnected or reset the stream.
        let _ = stream.send_data(queued.piece(text, 0), true);
    }
}

/// One request and its response.
struct Exchange {
    feeder: Option<Feeder>,
    claim: Claim,
    is_grpc: bool,
    queued: Queued,
    runtime: Runtime,
}

enum Abort {
    /// The client has reset the stream, or the connection has ended.
    Gone,
    Shed,
    Reset(Reason),
}

impl From<h2::Error> for Abort {
    fn from(_: h2::Error) -> Self {
        Self::Gone
    }
}

impl Exchange {
    /// Moves newly arrived data into the request body. Fails if the memory budget has shed the
    /// request. Call it on every poll, whatever the exchange is waiting for.
    fn attend(&self, cx: &mut Context<'_>) -> Result<(), Abort> {
        if let Some(feeder) = &self.feeder {
            feeder.poll(cx);
        }
        if self.claim.poll_shed(cx).is_ready() { Err(Abort::Shed) } else { Ok(()) }
    }

    /// Awaits the handler and sends its response, unless the request is reset or shed first.
    async fn run<B: Body<Data = Bytes>>(
        self,
        call: impl Future<Output = Result<Response<B>, std::convert::Infallible>>,
        mut respond: SendResponse<Piece>,
    ) {
        let response = {
            let mut call = pin!(call);
            poll_fn(|cx| {
                self.attend(cx)?;
                match call.as_mut().poll(cx) {
                    Poll::Ready(Ok(response)) => Poll::Ready(Ok(response)),
                    Poll::Pending => respond.poll_reset(cx).map(|_| Err(Abort::Gone)),
                }
            })
            .await
        };
        let (mut head, body) = match response {
            Ok(response) => response.into_parts(),
            Err(Abort::Shed) => return reject(respond, self.is_grpc, &self.queued),
            Err(_) => return,
        };

        form::unescape_message(&mut head.headers);
        if !self.is_grpc {
            form::add_date(&mut head.headers, self.runtime.wall());
        }
        let is_empty = body.is_end_stream();
        if !is_empty && let Some(length) = body.size_hint().exact() {
            head.headers.entry(CONTENT_LENGTH).or_insert_with(|| length.into());
        }
        let deadline = head.extensions.remove::<Deadline>();
        let Ok(mut stream) = respond.send_response(Response::from_parts(head, ()), is_empty) else {
            return;
        };
        if is_empty {
            return;
        }

        if let Err(abort) = self.send_body(pin!(body), &mut stream, deadline).await {
            self.end_early(&mut stream, abort);
        }
    }

    /// Ends a response whose body could not be sent completely.
    fn end_early(&self, stream: &mut SendStream<Piece>, abort: Abort) {
        match abort {
            Abort::Gone => {}
            Abort::Reset(reason) => stream.send_reset(reason),
            // Reset the stream instead of sending an error status. Plain HTTP has no status
            // trailers, and gRPC's would wait behind the queued data, which a reset frees at once.
            Abort::Shed if !self.is_grpc || self.queued.bytes() > 0 => {
                stream.send_reset(Reason::INTERNAL_ERROR)
            }
            // Nothing is queued, so send a gRPC status. This only fails if the client has gone.
            Abort::Shed => {
                let mut trailers = trailers(&no_memory(Shortage::Busy));
                form::unescape_message(&mut trailers);
                drop(stream.send_trailers(trailers));
            }
        }
    }

    async fn send_body<B: Body<Data = Bytes>>(
        &self,
        mut body: Pin<&mut B>,
        stream: &mut SendStream<Piece>,
        deadline: Option<Deadline>,
    ) -> Result<(), Abort> {
        loop {
            let next = poll_fn(|cx| self.poll_frame(cx, body.as_mut(), stream)).await?;
            let Some(frame) = next else {
                return self.send_data(stream, Bytes::new(), /* is_last */ true, deadline).await;
            };
            let data = match frame.into_data() {
                Ok(data) => data,
                Err(frame) => {
                    let mut trailers = frame.into_trailers().unwrap_or_default();
                    form::unescape_message(&mut trailers);
                    return Ok(stream.send_trailers(trailers)?);
                }
            };
            let is_last = body.is_end_stream();
            self.send_data(stream, data, is_last, deadline).await?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Polls for the next frame of the response, unless the request is reset or shed first.
    fn poll_frame<B: Body<Data = Bytes>>(
        &self,
        cx: &mut Context<'_>,
        body: Pin<&mut B>,
        stream: &mut SendStream<Piece>,
    ) -> Poll<Result<Option<Frame<Bytes>>, Abort>> {
        self.attend(cx)?;
        match body.poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => Poll::Ready(Ok(Some(frame))),
            Poll::Ready(Some(Err(_))) => Poll::Ready(Err(Abort::Reset(Reason::INTERNAL_ERROR))),
            Poll::Ready(None) => Poll::Ready(Ok(None)),
            Poll::Pending => stream.poll_reset(cx).map(|_| Err(Abort::Gone)),
        }
    }

    /// Sends `data`, but gives h2 only as much as the client's window allows. The rest stays here,
    /// charged to the request, so that it can be dropped at any time.
    async fn send_data(
        &self,
        stream: &mut SendStream<Piece>,
        mut data: Bytes,
        is_last: bool,
        deadline: Option<Deadline>,
    ) -> Result<(), Abort> {
        let whole = data.len();
        let mut charge = None;
        let mut timer = None;
        self.claim.note_progress();
        poll_fn(|cx| {
            loop {
                stream.reserve_capacity(data.len().min(SEND_BYTES_MAX));
                let room = stream.capacity();
                if room >= data.len() {
                    let piece = self.queued.piece(std::mem::take(&mut data), whole);
                    return Poll::Ready(Ok(stream.send_data(piece, is_last)?));
                }

                if charge.is_none() {
                    charge = Some(self.claim.charge(whole));
                }
                if room > 0 {
                    self.claim.note_progress();
                    stream.send_data(self.queued.piece(data.split_to(room), 0), false)?;
                    continue;
                }

                // The window is shut. Wait until it opens, but not beyond the deadline.
                self.attend(cx)?;
                if let Some(Deadline(at)) = deadline {
                    let timer =
                        timer.get_or_insert_with(|| self.runtime.sleep(at - self.runtime.now()));
                    if timer.as_mut().poll(cx).is_ready() {
                        return Poll::Ready(Err(Abort::Reset(Reason::CANCEL)));
                    }
                }
                let Some(Ok(_)) = ready!(stream.poll_capacity(cx)) else {
                    return Poll::Ready(Err(Abort::Gone));
                };
            }
        })
        .await
    }
}
