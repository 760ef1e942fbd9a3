//! Serves a connection with HTTP/2. It uses h2 without hyper, because the budget has to control the
//! windows.
//!
//! Each request is a future of the connection's task. It ends at once, and drops its handler, if
//! the client resets the stream, if its claim is shed, or if its deadline passes while the client
//! does not read.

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
use http_body::Body;
use mainstay_budget::{Claim, Shortage};
use mainstay_runtime::{BoxFuture, Instant, Runtime, buggify, latest, timeout};
use tokio::io::{AsyncRead, AsyncWrite};

use super::body::{Feeder, RequestBody};
use super::memory::{Backlog, Piece, Queued, is_grpc, overloaded};
use super::serve::{Handler, Phase, Shared, reached};
use super::turns::{SHED, admit, turns};
use crate::caller::ConnectionInfo;
use crate::grpc::encoded::trailers;
use crate::grpc::{Deadline, no_memory};
use crate::http2::cork::{Cork, Corked, State};
use crate::http2::keepalive::Pings;
use crate::http2::stream_executor::Streams;
use crate::http2::window::Window;
use crate::options::{Http2, WINDOW_MIN};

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
    (cork, corked): (Cork<T>, Corked<T>),
    mut handler: impl Handler,
    (caller, mut streams): (Arc<ConnectionInfo>, Streams),
    phases: &mut latest::Receiver<Phase>,
) -> Result<(), BoxError> {
    let Shared { runtime, options, .. } = shared;
    cork.correct_authorities();
    cork.meter();
    if !caller.secure {
        let runtime = runtime.clone();
        cork.count(Pings::new(move || runtime.now(), options.ping_interval_min));
    }
    // Size the initial stream window so that the memory pool can hold a full window for each
    // expected stream.
    let pool =
        options.budget.as_ref().map_or(usize::MAX, |budget| budget.limit(options.endpoint.pool()));
    let window =
        |bytes: usize| u32::try_from(bytes.min(WINDOW_MAX)).unwrap_or(u32::MAX).max(WINDOW_MIN);
    let first = window(pool / options.endpoint.streams_expected()).min(options.http2.stream_window);
    let first = buggify!("connection_small_streams", WINDOW_MIN, first);

    let began = runtime.now();
    let mut handshake = pin!(builder(&options.http2, first).handshake::<_, Piece>(corked));
    let handshake = poll_fn(|cx| {
        let done = handshake.as_mut().poll(cx)?;
        cork.end_turn(cx)?;
        done.map(Ok::<_, BoxError>)
    });
    let mut connection = tokio::select! {
        biased;
        () = reached(phases, Phase::Drain) => return Ok(()),
        connection = timeout(runtime, options.head_timeout, handshake) => connection??,
    };
    let mut link = Link {
        pings: connection.ping_pong().expect("nobody else takes the pings"),
        window: Window::new(first),
        announced: first,
        began,
        round_trip: None,
        bytes_read: 0,
        last_read: began,
        pinged: None,
        awaits_pong: false,
        timer: runtime.sleep(options.http2.keepalive_interval),
    };
    let mut backlog = Backlog::default();
    let starter = streams.starter();
    let queued = backlog.queued.clone();
    let mut start = |request: Request<RecvStream>, respond: SendResponse<Piece>| {
        let (mut head, body) = request.into_parts();
        let is_grpc = is_grpc(&head);
        let admitted = admit(shared, &caller, &mut head);
        let Ok(claim) = admitted else { return reject(respond, is_grpc, &queued) };
        let (body, feeder) = RequestBody::http2(body, &claim);
        let call = handler.call(Request::from_parts(head, body));
        let exchange =
            Exchange { feeder, claim, is_grpc, queued: queued.clone(), runtime: runtime.clone() };
        starter.start(Box::pin(exchange.run(call, respond)));
    };
    let turn = |cx: &mut Context<'_>, goes_away: bool| {
        if goes_away {
            connection.graceful_shutdown();
        }
        let mut accept = |cx: &mut Context<'_>| loop {
            let Some((request, respond)) = ready!(connection.poll_accept(cx)).transpose()? else {
                return Poll::Ready(Ok::<_, h2::Error>(()));
            };
            start(request, respond);
        };
        streams.begin_turn();
        streams.poll(cx);
        let mut done = accept(cx);
        // `accept` may have started new requests, and many finish on their first poll. Poll them,
        // and then the connection again, so that their responses leave in this turn.
        if done.is_pending() && streams.poll(cx) {
            done = accept(cx);
        }
        let pinged_too_often = cork.pinged_too_often();
        let written = cork.end_turn(cx);
        if done.is_ready() {
            return done.map_err(Into::into);
        }
        written?;
        let state = cork.state();
        if pinged_too_often {
            return Poll::Ready(Err("got too many pings from the client".into()));
        }
        if state.has_too_many_violations {
            return Poll::Ready(Err("the client has provoked too many resets".into()));
        }
        // Every stream gets the same window, so divide the memory limit by the number of streams. A
        // client with many streams fills the link even with small windows.
        let window_max = window(pool / options.endpoint.largest_windows() / streams.count().max(1));
        link.poll(cx, shared, state, window_max, &mut connection)?;
        backlog.poll_shed(cx, &caller.memory, state.held, state.written).map(|()| Err(SHED.into()))
    };
    turns(shared, &caller, &cork, turn, phases).await
}

fn builder(settings: &Http2, window: u32) -> Builder {
    let mut builder = Builder::new();
    builder
        .initial_window_size(window)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(settings.frame_max)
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
    /// Grows the window and runs the keepalive timer, at the end of each turn. Any incoming byte
    /// proves that the client is alive, because a pong may be queued behind a lot of data.
    fn poll<T: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        cx: &mut Context<'_>,
        Shared { runtime, options, .. }: &Shared,
        state: State,
        window_max: u32,
        connection: &mut Connection<T, Piece>,
    ) -> Result<(), BoxError> {
        if state.read != self.bytes_read {
            let now = runtime.now();
            if state.has_acknowledged {
                let round_trip = *self.round_trip.get_or_insert(now - self.began);
                self.window.on_read(state.read - self.bytes_read, now, round_trip, window_max);
            }
            self.bytes_read = state.read;
            self.last_read = now;
            self.pinged = None;
            // Announce a changed window. This fails until the client has acknowledged the previous
            // change, so a later read tries again.
            let window = self.window.bytes();
            if window != self.announced && connection.set_initial_window_size(window).is_ok() {
                self.announced = window;
                cx.waker().wake_by_ref();
            }
        }
        let Http2 { keepalive_interval, keepalive_timeout, .. } = options.http2;
        while self.timer.as_mut().poll(cx).is_ready() {
            let now = runtime.now();
            if self.pinged.is_none() && now >= self.last_read + keepalive_interval {
                self.pinged = Some(now);
                // h2 allows one ping at a time, so an unanswered earlier ping stands for this one.
                if !self.awaits_pong || self.pings.poll_pong(cx).is_ready() {
                    self.pings.send_ping(Ping::opaque())?;
                    self.awaits_pong = true;
                    cx.waker().wake_by_ref();
                }
            }
            let due = self
                .pinged
                .map_or(self.last_read + keepalive_interval, |at| at + keepalive_timeout);
            if now >= due {
                return Err("the client does not respond to pings".into());
            }
            // Sleep for at most one interval: if the client responds, the next ping may have to be
            // sent before this ping's timeout.
            self.timer = runtime.sleep((due - now).min(keepalive_interval));
        }
        Ok(())
    }
}

/// Responds with an "overloaded" error, for a request that the memory budget has rejected or shed.
fn reject(mut respond: SendResponse<Piece>, is_grpc: bool, queued: &Queued) {
    let (head, body) = overloaded(is_grpc).into_parts();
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
        let is_empty = body.is_end_stream();
        if let Some(length) = body.size_hint().exact().filter(|_| !is_empty) {
            head.headers.entry(CONTENT_LENGTH).or_insert_with(|| length.into());
        }
        let deadline = head.extensions.remove::<Deadline>();
        let Ok(mut stream) = respond.send_response(Response::from_parts(head, ()), is_empty) else {
            return;
        };
        if is_empty {
            return;
        }
        match self.send_body(pin!(body), &mut stream, deadline).await {
            Ok(()) | Err(Abort::Gone) => {}
            Err(Abort::Reset(reason)) => stream.send_reset(reason),
            // Reset the stream instead of sending an error status. Plain HTTP has no status
            // trailers, and gRPC's would wait behind the queued data, which a reset frees at once.
            Err(Abort::Shed) if !self.is_grpc || self.queued.bytes() > 0 => {
                stream.send_reset(Reason::INTERNAL_ERROR)
            }
            // Nothing is queued, so send a gRPC status. This only fails if the client has gone.
            Err(Abort::Shed) => drop(stream.send_trailers(trailers(&no_memory(Shortage::Busy)))),
        }
    }

    async fn send_body<B: Body<Data = Bytes>>(
        &self,
        mut body: Pin<&mut B>,
        stream: &mut SendStream<Piece>,
        deadline: Option<Deadline>,
    ) -> Result<(), Abort> {
        loop {
            let frame = poll_fn(|cx| {
                self.attend(cx)?;
                match body.as_mut().poll_frame(cx) {
                    Poll::Ready(frame) => Poll::Ready(
                        frame.transpose().map_err(|_| Abort::Reset(Reason::INTERNAL_ERROR)),
                    ),
                    Poll::Pending => stream.poll_reset(cx).map(|_| Err(Abort::Gone)),
                }
            });
            let (data, is_last) = match frame.await?.map(http_body::Frame::into_data) {
                Some(Ok(data)) => (data, body.is_end_stream()),
                Some(Err(frame)) => {
                    return Ok(stream.send_trailers(frame.into_trailers().unwrap_or_default())?);
                }
                None => (Bytes::new(), true),
            };
            self.send_data(stream, data, is_last, deadline).await?;
            if is_last {
                return Ok(());
            }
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
                charge.get_or_insert_with(|| self.claim.charge(whole));
                if room > 0 {
                    self.claim.note_progress();
                    stream.send_data(self.queued.piece(data.split_to(room), 0), false)?;
                    continue;
                }
                self.attend(cx)?;
                if let Some(Deadline(at)) = deadline {
                    let timer =
                        timer.get_or_insert_with(|| self.runtime.sleep(at - self.runtime.now()));
                    if timer.as_mut().poll(cx).is_ready() {
                        return Poll::Ready(Err(Abort::Reset(Reason::CANCEL)));
                    }
                }
                ready!(stream.poll_capacity(cx)).ok_or(Abort::Gone)??;
            }
        })
        .await
    }
}
