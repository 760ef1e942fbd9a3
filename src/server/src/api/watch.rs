//! `etcdserverpb.Watch`: many watchers on one bidirectional stream.
//!
//! Each stream has one task, which reads the requests and writes the responses. So the responses have the order in
//! which the task made its decisions. A watcher's `created` response comes before its events, and nothing follows
//! its `canceled` response.
//!
//! The task takes events from the [`Hub`](mainstay_store::watch::Hub) in portions. If the client does not read, the channel to the client
//! fills up and the task waits. The hub then keeps a limited amount of data for the stream.
//!
//! NB: When the client closes its side of the stream, the server continues to send events. curl and the JSON
//! gateway rely on this. A stream ends in these cases:
//! - The client is gone.
//! - The member stops, or the alarm CORRUPT names it. The client then continues at another member.
//! - The client asked for `hasleader`, and the member has had no leader for three election timeouts.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use mainstay_metrics::WatchResponses;
use mainstay_net as net;
use mainstay_net::grpc::sized;
use mainstay_net::grpc::zero_copy::{Messages, Parts};
use mainstay_proto::etcdserverpb::watch_create_request::FilterType;
use mainstay_proto::etcdserverpb::watch_request::RequestUnion;
use mainstay_proto::watch_server::Watch;
use mainstay_proto::{EVENTS_FIELD, EncodedWatchResponse, WatchHead, etcdserverpb as pb, mvccpb};
use mainstay_runtime::{Executor, Instant};
use mainstay_store::command::{KeyRange, KeyValue};
use mainstay_store::watch::{Delivery, Encoded, RegisterError, WatchSpec};
use mainstay_types::Revision;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::sync::{Notify, mpsc};
use tonic::codegen::tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};

use super::{Api, ServedBy, convert, fail, status, wants_leader};
use crate::common::ServeError;
use crate::frontend::{WatchError, WatchStream, YieldNow};

/// The number of responses that may wait for a slow client.
const RESPONSES_MAX: usize = 16;

/// The number of bytes that the task takes from the hub at a time.
const TAKE_BYTES: usize = 1 << 20;

/// The number of events that the task encodes before other tasks of its thread get their turn. One revision may have many.
const EVENTS_PER_TURN: usize = 256;

/// A stream that requires a leader ends after this number of election timeouts without a leader.
const LEADERLESS_TIMEOUTS: u32 = 3;

type Responses = mpsc::Sender<Result<EncodedWatchResponse, Status>>;

/// Turns the receiver of a channel into the stream type that tonic needs.
pub(super) struct Receiver<T>(pub(super) mpsc::Receiver<T>);

impl<T> Stream for Receiver<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.poll_recv(cx)
    }
}

#[tonic::async_trait]
impl Watch for Api {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<EncodedWatchResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        self.handle.check_not_corrupt().map_err(fail)?;
        let wants_leader = wants_leader(&request);
        let (responses, stream) = mpsc::channel(RESPONSES_MAX);
        let due = Arc::new(Notify::new());
        let watchers = self.handle.open_watch(caller, due.clone());
        let session = Session { api: self.clone(), watchers, responses, due };
        let starter =
            request.extensions().get::<Arc<net::ConnectionInfo>>().map(|it| it.starter.clone());
        let session = Box::pin(session.run(request.into_inner(), wants_leader));
        match starter.flatten() {
            Some(connection) => connection.start(session),
            None => drop(self.handle.runtime().spawn(Executor::Serve, "watch", session)),
        }
        let messages = Messages::new(stream);
        let zero_copy = messages.zero_copy(write_in_parts);
        let mut response = Response::new(Box::pin(messages) as Self::WatchStream);
        response.extensions_mut().insert(zero_copy);
        Ok(response)
    }
}

/// Encodes a response without copying its events.
fn write_in_parts(mut response: EncodedWatchResponse, parts: &mut Parts) {
    let events = std::mem::take(&mut response.events);
    let fields = std::mem::take(&mut response.fields);
    response.encode(parts.buffer()).expect("the buffer grows as needed");
    for event in events {
        encode_key(EVENTS_FIELD, WireType::LengthDelimited, parts.buffer());
        encode_varint(event.len() as u64, parts.buffer());
        parts.push(event);
    }
    parts.push(fields);
}

impl Api {
    /// Tells whether a stream of requests ended with an invalid message, and counts it then. Otherwise, the client has
    /// gone. An error of the connection has a source, and an error in a message has none.
    pub(super) fn is_invalid(&self, status: &Status, api: &'static str) -> bool {
        let is_invalid = std::error::Error::source(status).is_none();
        if is_invalid {
            self.handle.metrics().streams_failed.of(api).inc();
        }
        is_invalid
    }

    /// Waits until this member has had no leader for so long that a stream that requires a leader ends.
    pub(super) async fn leaderless(&self) {
        let send_timeout = self.handle.limits().election_timeout * LEADERLESS_TIMEOUTS;
        let clock = self.handle.runtime();
        let mut member = self.handle.watch_status();
        let mut since: Option<Instant> = None;
        loop {
            let (now, leaderless) = (clock.now(), member.borrow_and_update().leader.is_none());
            since = leaderless.then(|| since.unwrap_or(now));
            let left = since.map(|since| (since + send_timeout).saturating_since(now));
            tokio::select! {
                biased;
                () = clock.sleep(left.unwrap_or_default()), if left.is_some() => return,
                changed = member.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// One stream. When it ends, its watchers end, too.
struct Session {
    api: Api,
    watchers: WatchStream,
    responses: Responses,
    due: Arc<Notify>,
}

/// The client is gone.
struct Gone;

impl Session {
    async fn run(self, mut requests: Streaming<pb::WatchRequest>, wants_leader: bool) {
        let clock = self.api.handle.runtime().clone();
        let interval = self.api.handle.limits().watch_progress_interval;
        // Add up to a tenth at random. Otherwise, streams that were opened together would send their progress
        // reports together.
        let spread = clock.random_u64() % 1000;
        let interval = interval + interval.mul_f64(spread_fraction(spread));
        let mut next_progress = clock.now() + interval;
        let mut reading = true;
        let mut member = self.api.handle.watch_status();
        let mut leaderless_since: Option<Instant> = None;
        let send_timeout = self.api.handle.limits().election_timeout * LEADERLESS_TIMEOUTS;
        loop {
            let now = clock.now();
            let mut wake = next_progress;
            if wants_leader {
                // NB: This must not mark the status as seen, because the branch below has to learn of every change.
                let leaderless = member.borrow().leader.is_none();
                leaderless_since = leaderless.then(|| leaderless_since.unwrap_or(now));
                if let Some(since) = leaderless_since {
                    if now - since >= send_timeout {
                        let lost = Err(fail(ServeError::NoLeader));
                        let _ = self.responses.send(lost).await;
                        return;
                    }
                    wake = wake.min(since + send_timeout);
                }
            }
            let done = tokio::select! {
                biased;
                () = self.responses.closed() => Err(Gone),
                request = requests.message(), if reading => match request {
                    Ok(Some(request)) => self.on_request(request).await,
                    Ok(None) => {
                        reading = false;
                        Ok(())
                    }
                    Err(status) => {
                        if self.api.is_invalid(&status, "watch") {
                            let _ = self.responses.send(Err(sized(status))).await;
                        }
                        Err(Gone)
                    }
                },
                () = self.due.notified() => self.deliver().await,
                changed = member.changed() => {
                    let end = if changed.is_err() { Err(ServeError::Stopped) } else { self.may_continue() };
                    self.end_on(end).await
                }
                () = clock.sleep(wake - now) => {
                    let began = clock.now();
                    if began >= next_progress {
                        next_progress = began + interval;
                        self.watchers.progress_tick();
                        let delivered = self.deliver().await;
                        self.responses_took().progress.observe(clock.now() - began);
                        delivered
                    } else {
                        Ok(())
                    }
                }
            };
            if done.is_err() {
                return;
            }
        }
    }

    async fn send(&self, response: impl Into<EncodedWatchResponse>) -> Result<(), Gone> {
        self.responses.send(Ok(response.into())).await.map_err(|_| Gone)
    }

    /// Returns an error if the client has to continue at another member.
    fn may_continue(&self) -> Result<(), ServeError> {
        if self.api.handle.is_ending() {
            Err(ServeError::Stopped)
        } else {
            self.api.handle.check_not_corrupt()
        }
    }

    /// Ends the stream if there is an error.
    async fn end_on(&self, result: Result<(), ServeError>) -> Result<(), Gone> {
        let Err(error) = result else { return Ok(()) };
        let _ = self.responses.send(Err(fail(error))).await;
        Err(Gone)
    }

    /// Sends a response about a created or cancelled watcher.
    async fn send_control(&self, response: WatchHead) -> Result<(), Gone> {
        let clock = self.api.handle.runtime();
        let began = clock.now();
        self.send(response).await?;
        self.responses_took().control.observe(clock.now() - began);
        Ok(())
    }

    fn responses_took(&self) -> &WatchResponses {
        &self.api.handle.metrics().watch_responses
    }

    /// Returns the beginning of a response to a watcher, or to the whole stream if the id is -1.
    fn head(&self, watch_id: i64, revision: Revision) -> WatchHead {
        WatchHead { header: self.api.header(revision), watch_id, ..WatchHead::default() }
    }

    async fn on_request(&self, request: pb::WatchRequest) -> Result<(), Gone> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await,
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id).await,
            Some(RequestUnion::ProgressRequest(_)) => {
                self.watchers.request_progress();
                self.deliver().await
            }
            None => {
                tracing::info!("ignored a watch request of no known kind");
                Ok(())
            }
        }
    }

    async fn create(&self, create: pb::WatchCreateRequest) -> Result<(), Gone> {
        let has = |filter: FilterType| create.filters.contains(&(filter as i32));
        let (no_put, no_delete) = (has(FilterType::Noput), has(FilterType::Nodelete));
        // An empty key means the smallest key. Only watch requests have this rule.
        let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key };
        let spec = WatchSpec {
            range: KeyRange::from_wire(key, create.range_end),
            start: create.start_revision,
            id: create.watch_id,
            no_put,
            no_delete,
            progress_notify: create.progress_notify,
            prev_kv: create.prev_kv,
            fragment: create.fragment,
        };
        let (registered, revision) = self.watchers.register(spec);
        let response = match registered {
            Ok(registered) => {
                WatchHead { created: true, ..self.head(registered.watch_id, registered.revision) }
            }
            Err(error) => WatchHead {
                created: true,
                canceled: true,
                cancel_reason: match error {
                    WatchError::Denied(error) => status::as_message(&fail(error)),
                    WatchError::Unusable(RegisterError::EmptyRange) => {
                        "mvcc: watcher range is empty".to_owned()
                    }
                    WatchError::Unusable(RegisterError::NegativeStart) => {
                        status::COMPACTED.to_owned()
                    }
                    WatchError::Unusable(RegisterError::DuplicateId) => {
                        "mvcc: duplicate watch ID provided on the WatchStream".to_owned()
                    }
                },
                ..self.head(-1, revision)
            },
        };
        self.send_control(response).await
    }

    async fn cancel(&self, watch_id: i64) -> Result<(), Gone> {
        let Some(revision) = self.watchers.cancel(watch_id) else { return Ok(()) };
        self.send_control(WatchHead { canceled: true, ..self.head(watch_id, revision) }).await
    }

    /// Sends everything that is due. Between two portions, it waits until the client has read. It never waits
    /// while the hub is locked.
    async fn deliver(&self) -> Result<(), Gone> {
        loop {
            let most = mainstay_runtime::buggify!("watch_takes_little", 1, TAKE_BYTES);
            let (taken, ended) = self.watchers.take(most);
            // A busy stream may never come to look at the member's status.
            self.end_on(self.may_continue()).await?;
            for (watch_id, rejection) in ended {
                self.send(WatchHead {
                    canceled: true,
                    cancel_reason: status::as_message(&status::rejected(&rejection)),
                    ..self.head(watch_id, self.api.handle.revision())
                })
                .await?;
            }
            for delivery in taken.deliveries {
                self.deliver_one(delivery).await?;
            }
            if !taken.more {
                return Ok(());
            }
            // Take the next portion only when the client has read this one. Otherwise, each slow client would cost
            // many portions.
            drop(self.responses.reserve_many(RESPONSES_MAX).await.map_err(|_| Gone)?);
        }
    }

    async fn deliver_one(&self, delivery: Delivery) -> Result<(), Gone> {
        match delivery {
            Delivery::Events { watch_id, revision, events, prev_kv, fragment } => {
                let head = self.head(watch_id, revision);
                self.send_events(head, events.len(), events.into_iter(), prev_kv, fragment).await
            }
            Delivery::Bulk { watch_id, revision, part, prev_kv, fragment } => {
                let head = self.head(watch_id, revision);
                if prev_kv || fragment {
                    let events = part.events().map(Arc::new);
                    return self.send_events(head, part.len(), events, prev_kv, fragment).await;
                }
                let began = self.api.handle.runtime().now();
                let (fields, events) = (part.wire(), Vec::new());
                self.send(EncodedWatchResponse { head, fields, events }).await?;
                self.sent_events(part.len(), began);
                Ok(())
            }
            Delivery::Progress { watch_id, revision } => {
                self.send(self.head(watch_id, revision)).await
            }
            Delivery::StreamProgress { revision } => self.send(self.head(-1, revision)).await,
            Delivery::Compacted { watch_id, compact_revision } => {
                self.send(WatchHead {
                    canceled: true,
                    compact_revision: compact_revision.0,
                    ..self.head(watch_id, Revision(0))
                })
                .await
            }
        }
    }

    /// Sends events in one response, or in several if the client permits that and there are many.
    async fn send_events(
        &self,
        head: WatchHead,
        count: usize,
        events: impl Iterator<Item = Arc<Encoded>>,
        prev_kv: bool,
        fragment: bool,
    ) -> Result<(), Gone> {
        let began = self.api.handle.runtime().now();
        let mut encoded = Vec::with_capacity(count);
        for (at, event) in (1..).zip(events) {
            // Like etcd, leave out a previous value that a compaction has deleted in the meantime.
            let previous = || self.watchers.previous(event.event());
            let extend = || previous().map(|previous| with_previous(event.wire(), previous));
            let extended = prev_kv.then(|| event.extended(extend)).flatten();
            encoded.push(extended.unwrap_or_else(|| event.wire().clone()));
            if at % EVENTS_PER_TURN == 0 {
                YieldNow::default().await;
            }
        }
        let response = EncodedWatchResponse { head, events: encoded, ..Default::default() };
        if fragment {
            self.send_fragments(response).await?;
        } else {
            self.send(response).await?;
        }
        self.sent_events(count, began);
        Ok(())
    }

    /// Counts events that were sent, and the time since the beginning of their response.
    fn sent_events(&self, count: usize, began: Instant) {
        self.api.handle.metrics().events.add_len(count);
        let took = self.api.handle.runtime().now() - began;
        self.responses_took().events.observe(took);
        let count = u32::try_from(count.max(1)).unwrap_or(u32::MAX);
        self.responses_took().per_event.observe(took / count);
    }

    /// Sends a response in several fragments if it is larger than a client's message may be. It never splits an
    /// event.
    async fn send_fragments(&self, response: EncodedWatchResponse) -> Result<(), Gone> {
        let most = self.api.handle.limits().request_bytes_max + (512 << 10);
        let most = mainstay_runtime::buggify!("watch_sends_each_event", 1, most);
        if response.encoded_len() < most || response.events.len() < 2 {
            return self.send(response).await;
        }
        let EncodedWatchResponse { head, events, .. } = response;
        let empty = EncodedWatchResponse::from(WatchHead { fragment: true, ..head });
        let (mut part, mut bytes) = (empty.clone(), empty.encoded_len());
        for event in events {
            let more = event.len() + 8;
            if bytes + more >= most && !part.events.is_empty() {
                self.send(std::mem::replace(&mut part, empty.clone())).await?;
                bytes = empty.encoded_len();
            }
            bytes += more;
            part.events.push(event);
        }
        part.head.fragment = false;
        self.send(part).await
    }
}

/// Adds the previous key-value pair to an encoded event. In protobuf, fields that are appended to an encoded
/// message become part of the message.
fn with_previous(event: &Bytes, previous: KeyValue) -> Bytes {
    let prev_kv = Some(convert::key_value(previous));
    let field = mvccpb::Event { prev_kv, ..mvccpb::Event::default() };
    let mut bytes = BytesMut::with_capacity(event.len() + field.encoded_len());
    bytes.extend_from_slice(event);
    field.encode(&mut bytes).expect("the buffer grows as needed");
    bytes.freeze()
}

/// Converts a random number below 1000 into a fraction between 0 and 0.1.
fn spread_fraction(draw: u64) -> f64 {
    f64::from(u16::try_from(draw).unwrap_or(0)) / 10_000.0
}
