//! `etcdserverpb.Watch`: many watchers on one bidirectional stream.
//!
//! Each stream has one task, which reads the requests and writes the responses. So the responses
//! have the order in which the task made its decisions. A watcher's `created` response comes before
//! its events, and nothing follows its `canceled` response.
//!
//! The task takes events from the [`Hub`](mainstay_watch::Hub) in batches, and takes the
//! next batch once the connection has consumed the last. It serves the client's requests between
//! batches, so they never wait behind a backlog. Each response carries the charge for its memory.
//!
//! The path of an event: the hub notifies `Session::due`, `deliver` takes a batch, `deliver_one`
//! makes a response, `flush` passes the batch's responses on together, and `write_in_parts` hands
//! their bytes to the connection.
//!
//! NB: When the client closes its side of the stream, the server continues to send events. curl and
//! the JSON gateway rely on this. A stream ends in these cases:
//! - The client is gone.
//! - The member stops, or the alarm CORRUPT names it. The client then continues at another member.
//! - The client asked for `hasleader`, and the member has had no leader for three election
//!   timeouts.

use std::collections::VecDeque;
use std::iter::Peekable;
use std::pin::Pin;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mainstay_budget::Charge;
use mainstay_command::{KeyRange, KeyValue};
use mainstay_errors::{ServeError, status};
use mainstay_member::frontend::{WatchError, WatchStream};
use mainstay_metrics::WatchResponses;
use mainstay_net as net;
use mainstay_net::grpc::zero_copy::{Batch, Messages, Parts};
use mainstay_proto::etcdserverpb::watch_create_request::FilterType;
use mainstay_proto::etcdserverpb::watch_request::RequestUnion;
use mainstay_proto::watch_server::Watch;
use mainstay_proto::{EVENTS_FIELD, EncodedWatchResponse, WatchHead, etcdserverpb as pb, mvccpb};
use mainstay_runtime::{Executor, Instant, yield_now};
use mainstay_types::Revision;
use mainstay_watch::{Delivery, Encoded, RegisterError, WatchSpec};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::sync::{Notify, mpsc};
use tonic::codegen::tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};

use super::{Api, ServedBy, convert, fail, wants_leader};

/// The number of batches of responses that may wait for a slow client.
const RESPONSES_MAX: usize = 16;

/// The size of one batch of events that a stream takes from the watch hub.
const TAKE_BYTES: usize = 256 << 10;

/// After this many requests, the session delivers pending events and yields to other tasks.
const REQUESTS_PER_TURN: usize = 128;

/// A response references at most this many of the hub's event buffers without copying them. Further
/// events are copied into one buffer, which the connection writes faster than many small ones.
const SHARED_EVENTS_MAX: usize = 2048;

/// The memory overhead of an event in a response, in addition to its encoded bytes.
const EVENT_BYTES: usize = 2 * size_of::<Bytes>();

/// How many events the session encodes before it yields. A single revision may have far more.
const EVENTS_PER_TURN: usize = 256;

/// For deciding when to yield, this many bytes count as one more event.
const BYTES_PER_EVENT_OF_WORK: usize = 4 << 10;

/// The estimated size of an event's tag and length in a response.
const EVENT_FIELD_BYTES: usize = 8;

/// A stream that requires a leader ends after this number of election timeouts without a leader.
const LEADERLESS_TIMEOUTS: u32 = 3;

type Responses = mpsc::Sender<Result<Batch<EncodedWatchResponse>, Status>>;

#[tonic::async_trait]
impl Watch for Api {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<EncodedWatchResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        self.handle.check_serves_keys().map_err(fail)?;
        let wants_leader = wants_leader(&request);
        let (responses, stream) = mpsc::channel(RESPONSES_MAX);
        let due = Arc::new(Notify::new());
        let watchers = self.handle.open_watch(caller, due.clone());
        let is_compressed = request.metadata().get("grpc-encoding").is_some_and(|it| it == "gzip");
        let session = Session { api: self.clone(), watchers, responses, due, is_compressed };
        let connection = request.extensions().get().cloned();
        self.start_session(connection, session.run(request.into_inner(), wants_leader));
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
    /// Runs a watch session inside its connection's task if the connection supports that, and
    /// spawns it otherwise. Sharing the task saves each message two trips through the thread's run
    /// queue.
    fn start_session(
        &self,
        connection: Option<Arc<net::ConnectionInfo>>,
        session: impl Future<Output = ()> + Send + 'static,
    ) {
        match connection.and_then(|it| it.starter.clone()) {
            Some(starter) => starter.start(Box::pin(session)),
            None => drop(self.handle.runtime().spawn(Executor::Serve, "watch", Box::pin(session))),
        }
    }

    /// Tells whether a request stream failed because of an invalid message, and if so, counts that
    /// in the metrics. Connection errors have the code `Unknown`, and mean that the client is gone.
    pub(super) fn is_invalid(&self, status: &Status, api: &'static str) -> bool {
        let is_invalid = status.code() != tonic::Code::Unknown;
        if is_invalid {
            self.handle.metrics().streams_failed.of(api).inc();
        }
        is_invalid
    }

    /// Completes once this member has had no leader for `LEADERLESS_TIMEOUTS` election timeouts.
    pub(super) async fn leaderless(&self) {
        let leaderless_max = self.handle.limits().election_timeout * LEADERLESS_TIMEOUTS;
        let clock = self.handle.runtime();
        let mut member = self.handle.watch_status();
        let mut since: Option<Instant> = None;
        loop {
            let now = clock.now();
            let leaderless = member.borrow_and_update().leader.is_none();
            since = leaderless.then(|| since.unwrap_or(now));
            let left = since.map(|since| (since + leaderless_max).saturating_since(now));
            tokio::select! {
                biased;
                () = clock.sleep(left.unwrap_or_default()), if left.is_some() => return,
                changed = member.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// The server's side of one watch stream. Dropping it cancels the stream's watchers.
struct Session {
    api: Api,
    watchers: WatchStream,
    responses: Responses,
    /// Notified when the hub has something to deliver to this stream.
    due: Arc<Notify>,
    /// Whether tonic copies each response to compress it, so that all its bytes need memory.
    is_compressed: bool,
}

/// The session must end: the client is gone, or has been sent a final error.
struct Gone;

/// The work of a session that is not done yet.
#[derive(Default)]
struct Backlog {
    /// The deliveries that were taken from the hub and are not sent yet.
    deliveries: VecDeque<Delivery>,
    /// Pays for the events in `deliveries`.
    charge: Charge,
    /// The responses that the current `deliver` call has made. Call `Session::flush` before any
    /// other response, and before waiting for the client or for memory.
    outbox: Batch<EncodedWatchResponse>,
    /// The number of events in `outbox`.
    events: usize,
    /// When the work on `outbox` began.
    began: Option<Instant>,
    /// The work since the session last yielded, in units of one small event.
    work: usize,
    /// Whether events or progress reports are waiting, either in `deliveries` or in the hub.
    is_due: bool,
    /// Whether the hub had more deliveries than fitted into the last batch.
    more: bool,
    /// How many bytes the current `deliver` call has encoded for `prev_kv` watchers. The call stops
    /// when this reaches `TAKE_BYTES`.
    encoded: usize,
    /// Counts the client's requests, so that the session yields after every `REQUESTS_PER_TURN`.
    requests: usize,
}

impl Backlog {
    /// Drops the deliveries for one watcher, or with `None`, the stream-wide progress reports.
    /// Returns how many were dropped.
    fn forget(&mut self, watch_id: Option<i64>) -> usize {
        let before = self.deliveries.len();
        self.deliveries.retain(|delivery| delivery.watch_id() != watch_id);
        before - self.deliveries.len()
    }

    /// Adds a response without events to `outbox`.
    fn push_report(&mut self, head: WatchHead) {
        self.outbox.push((head.into(), Charge::default()));
    }

    /// Adds a response with `count` events to `outbox`.
    fn push_events(&mut self, response: EncodedWatchResponse, count: usize, charge: Charge) {
        self.events += count;
        self.outbox.push((response, charge));
    }

    /// Adds `draft` to `outbox`. `fragment` tells the client that more fragments follow.
    fn push_draft(&mut self, draft: Draft, fragment: bool) {
        let Draft { head, events, fields, count, charge, .. } = draft;
        let head = WatchHead { fragment, ..head };
        let response = EncodedWatchResponse { head, events, fields: fields.freeze() };
        self.push_events(response, count, charge);
    }

    /// Adds a response with events as the hub has encoded them. `charge` already covers their
    /// memory.
    fn push_unchanged(&mut self, head: WatchHead, events: &[Arc<Encoded>]) {
        let charged = events.iter().map(|event| event.charged(/* prev_kv */ false)).sum();
        let charge = self.charge.split(charged);
        let wires = events.iter().map(|event| event.wire().clone()).collect();
        let response = EncodedWatchResponse { head, events: wires, fields: Bytes::new() };
        self.push_events(response, events.len(), charge);
    }
}

/// How `Session::send_events` treats the events of one delivery.
struct EventOptions {
    prev_kv: bool,
    fragment: bool,
    /// Whether the events belong to a `Delivery::Bulk`, which is charged as a whole and never
    /// requeued. Otherwise, `Backlog::charge` has a share for each event.
    is_bulk: bool,
}

/// A response that is being filled with events.
struct Draft {
    head: WatchHead,
    events: Vec<Bytes>,
    /// The events beyond `SHARED_EVENTS_MAX`, copied and encoded as protobuf fields.
    fields: BytesMut,
    count: usize,
    /// The revision of the last event.
    last: Revision,
    /// The approximate length of the encoded response, used to decide where to fragment it.
    bytes: usize,
    charge: Charge,
}

impl Draft {
    fn new(head: WatchHead, charge: Charge) -> Self {
        let bytes = head.encoded_len() + 2;
        Self {
            head,
            events: Vec::new(),
            fields: BytesMut::new(),
            count: 0,
            last: Revision(0),
            bytes,
            charge,
        }
    }

    /// Appends an encoded event, and takes over the charge for its memory.
    fn push(&mut self, event: Bytes, revision: Revision, charge: Charge) {
        self.last = revision;
        self.charge.merge(charge);
        self.count += 1;
        self.bytes += event.len() + EVENT_FIELD_BYTES;
        if self.events.len() < SHARED_EVENTS_MAX {
            self.events.push(event);
        } else {
            prost::encoding::bytes::encode(EVENTS_FIELD, &event, &mut self.fields);
        }
    }
}

impl Session {
    /// Serves the stream until it ends. In order of priority, it handles the client's requests,
    /// changes of the member's status, the progress timer, and events.
    async fn run(self, mut requests: Streaming<pb::WatchRequest>, wants_leader: bool) {
        let clock = self.api.handle.runtime().clone();
        let interval = self.api.handle.limits().watch_progress_interval;
        // Add up to 10% of jitter, so that streams opened together do not all report progress at
        // once.
        let spread = clock.random_u64() % 1000;
        let interval = interval + interval.mul_f64(spread_fraction(spread));
        let mut next_progress = clock.now() + interval;

        let mut reading = true;
        let mut backlog = Backlog::default();
        let mut member = self.api.handle.watch_status();
        let mut leaderless_since: Option<Instant> = None;
        let leaderless_max = self.api.handle.limits().election_timeout * LEADERLESS_TIMEOUTS;
        loop {
            let now = clock.now();
            let mut wake = next_progress;
            if wants_leader {
                // NB: Do not use `borrow_and_update`. The `member.changed()` branch below must see
                // every change.
                let leaderless = member.borrow().leader.is_none();
                leaderless_since = leaderless.then(|| leaderless_since.unwrap_or(now));
                if let Some(since) = leaderless_since {
                    if now - since >= leaderless_max {
                        let lost = Err(fail(ServeError::NoLeader));
                        let _ = self.responses.send(lost).await;
                        return;
                    }
                    wake = wake.min(since + leaderless_max);
                }
            }

            let done = tokio::select! {
                biased;
                () = self.responses.closed() => Err(Gone),
                request = requests.message(), if reading => match request {
                    Ok(Some(request)) => self.on_request(request, &mut backlog).await,
                    // The client has closed its sending side, but still receives events.
                    Ok(None) => {
                        reading = false;
                        Ok(())
                    }
                    Err(status) => self.on_request_error(status).await,
                },
                changed = member.changed() => {
                    let end =
                        changed.map_err(|_| ServeError::Stopped).and_then(|()| self.may_continue());
                    self.end_on(end).await
                }
                () = clock.sleep(wake - now) => {
                    let began = clock.now();
                    if began >= next_progress {
                        next_progress = began + interval;
                        self.watchers.progress_tick().await;
                        self.responses_took().progress.observe(clock.now() - began);
                    }
                    Ok(())
                }
                () = self.ready(&mut backlog.is_due) => self.deliver(&mut backlog).await,
            };
            if done.is_err() {
                return;
            }
        }
    }

    async fn send(&self, head: WatchHead) -> Result<(), Gone> {
        let batch = vec![(head.into(), Charge::default())];
        self.responses.send(Ok(batch)).await.map_err(|_| Gone)
    }

    /// Passes the responses in `backlog.outbox` to the connection, and records them in the metrics.
    async fn flush(&self, backlog: &mut Backlog) -> Result<(), Gone> {
        if backlog.outbox.is_empty() {
            return Ok(());
        }
        let batch = std::mem::take(&mut backlog.outbox);
        let responses = batch.len();
        self.responses.send(Ok(batch)).await.map_err(|_| Gone)?;

        let now = self.api.handle.runtime().now();
        let took = now - backlog.began.unwrap_or(now);
        backlog.began = Some(now);
        let events = std::mem::take(&mut backlog.events);
        if events > 0 {
            let each = |count: usize| took / u32::try_from(count).unwrap_or(u32::MAX);
            self.api.handle.metrics().events.add_len(events);
            self.responses_took().events.observe_each(each(responses), responses as u64);
            self.responses_took().per_event.observe_each(each(events), responses as u64);
        }
        Ok(())
    }

    /// Waits until there is something to deliver and the connection has consumed all earlier
    /// responses. `is_due` remembers the notification if `select!` cancels this future.
    async fn ready(&self, is_due: &mut bool) {
        if !*is_due {
            self.due.notified().await;
            *is_due = true;
        }
        self.drained().await;
    }

    /// Waits until the response channel is empty.
    async fn drained(&self) {
        if self.responses.capacity() < RESPONSES_MAX {
            // Reserving every slot succeeds only when the channel is empty. An error means that the
            // client is gone, which `run` notices anyway.
            drop(self.responses.reserve_many(RESPONSES_MAX).await);
        }
    }

    /// Fails if the stream must end: the member is stopping or may not serve keys, or the user's
    /// password has changed.
    fn may_continue(&self) -> Result<(), ServeError> {
        if self.api.handle.is_ending() {
            Err(ServeError::Stopped)
        } else {
            self.watchers.check_password()?;
            self.api.handle.check_serves_keys()
        }
    }

    /// If `result` is an error, sends it to the client and ends the session.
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

    /// Returns the histograms of how long it takes to send watch responses.
    fn responses_took(&self) -> &WatchResponses {
        &self.api.handle.metrics().watch_responses
    }

    /// Returns a response without events for one watcher, or for the whole stream if the id is -1.
    fn head(&self, watch_id: i64, revision: Revision) -> WatchHead {
        WatchHead { header: self.api.header(revision), watch_id, ..WatchHead::default() }
    }

    /// Awaits `wait`, but gives up if the client disconnects first.
    async fn unless_gone<T>(&self, wait: impl Future<Output = T>) -> Result<T, Gone> {
        tokio::select! {
            biased;
            () = self.responses.closed() => Err(Gone),
            result = wait => Ok(result),
        }
    }

    /// Ends the session after an unreadable request, and tells the client unless it is gone.
    async fn on_request_error(&self, status: Status) -> Result<(), Gone> {
        let is_invalid = self.api.is_invalid(&status, "watch");
        if is_invalid {
            let _ = self.responses.send(Err(status)).await;
        }
        Err(Gone)
    }

    /// Handles one create, cancel or progress request.
    async fn on_request(
        &self,
        request: pb::WatchRequest,
        backlog: &mut Backlog,
    ) -> Result<(), Gone> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create, backlog).await?,
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.cancel(cancel.watch_id, String::new(), backlog).await?
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.watchers.request_progress();
                // The hub queues only a few progress reports per stream. So deliver this one at
                // once, unless the channel is full or other deliveries are already waiting.
                if self.responses.capacity() > 0 && !backlog.is_due {
                    self.deliver(backlog).await?;
                }
            }
            None => tracing::info!("ignored a watch request of no known kind"),
        }
        backlog.requests += 1;
        if backlog.requests >= REQUESTS_PER_TURN {
            backlog.requests = 0;
            // Requests have priority in `run`, so a flood of them could starve the events. Wait
            // until the client has read its responses, and deliver one batch.
            self.drained().await;
            self.deliver(backlog).await?;
            yield_now().await;
        }
        Ok(())
    }

    /// Registers a watcher and sends its `created` response. A failure is reported as a response
    /// that is both `created` and `canceled`, and the stream stays open.
    async fn create(
        &self,
        create: pb::WatchCreateRequest,
        backlog: &mut Backlog,
    ) -> Result<(), Gone> {
        let (registered, revision) = self.watchers.create(watch_spec(create)).await;
        // NB: The client would apply a pending stream-wide progress report to the new watcher too,
        // which may not have caught up. So drop those reports and request them again.
        let dropped_reports = backlog.forget(None);
        for _ in 0..dropped_reports {
            self.watchers.request_progress();
        }

        let response = match registered {
            Ok(registered) => {
                WatchHead { created: true, ..self.head(registered.watch_id, registered.revision) }
            }
            Err(error) => WatchHead {
                created: true,
                canceled: true,
                cancel_reason: refusal(error),
                ..self.head(-1, revision)
            },
        };
        self.send_control(response).await
    }

    /// Cancels a watcher, drops its unsent events and tells the client. An unknown id is ignored.
    async fn cancel(
        &self,
        watch_id: i64,
        cancel_reason: String,
        backlog: &mut Backlog,
    ) -> Result<(), Gone> {
        let Some(revision) = self.watchers.cancel(watch_id) else { return Ok(()) };
        backlog.forget(Some(watch_id));
        self.send_control(WatchHead {
            canceled: true,
            cancel_reason,
            ..self.head(watch_id, revision)
        })
        .await
    }

    /// Sends one batch of events and progress reports. If the backlog is empty, refills it from the
    /// hub first.
    async fn deliver(&self, backlog: &mut Backlog) -> Result<(), Gone> {
        if backlog.deliveries.is_empty() {
            let most = mainstay_runtime::buggify!("watch_takes_little", 1, TAKE_BYTES);
            let (taken, ended) = self.watchers.take(most).await;
            backlog.deliveries = taken.deliveries.into();
            backlog.charge = taken.charge;
            backlog.more = taken.more;
            // Check again before sending events: the member's status may have changed since `run`
            // last saw it.
            self.end_on(self.may_continue()).await?;
            for (watch_id, error) in ended {
                self.send(WatchHead {
                    canceled: true,
                    cancel_reason: status::as_message(&fail(error)),
                    ..self.head(watch_id, self.api.handle.revision())
                })
                .await?;
            }
        }

        // Limit the encoded bytes too, because previous values can make a batch much larger than it
        // was in the hub.
        backlog.encoded = 0;
        backlog.work = 0;
        backlog.began = Some(self.api.handle.runtime().now());
        while backlog.encoded < TAKE_BYTES
            && let Some(delivery) = backlog.deliveries.pop_front()
        {
            self.deliver_one(delivery, backlog).await?;
        }
        self.flush(backlog).await?;

        if backlog.deliveries.is_empty() {
            // Free the memory of the batch.
            backlog.deliveries = VecDeque::new();
            backlog.charge = Charge::default();
        }
        backlog.is_due = backlog.more || !backlog.deliveries.is_empty();
        if backlog.is_due {
            yield_now().await;
        }
        Ok(())
    }

    /// Makes the response for one delivery. Events that do not fit in it go back to the front of
    /// the backlog.
    async fn deliver_one(&self, delivery: Delivery, backlog: &mut Backlog) -> Result<(), Gone> {
        match delivery {
            Delivery::Events { watch_id, revision, events, prev_kv: false, fragment: false }
                if events.len() <= EVENTS_PER_TURN =>
            {
                backlog.push_unchanged(self.head(watch_id, revision), &events);
            }
            Delivery::Events { watch_id, revision, events, prev_kv, fragment } => {
                let head = self.head(watch_id, revision);
                let mut events = events.into_iter().peekable();
                let options = EventOptions { prev_kv, fragment, is_bulk: false };
                self.send_events(head, &mut events, options, backlog).await?;
                if events.peek().is_some() {
                    let events = events.collect();
                    let rest = Delivery::Events { watch_id, revision, events, prev_kv, fragment };
                    backlog.deliveries.push_front(rest);
                }
            }
            // A single revision with many events.
            Delivery::Bulk { watch_id, revision, part, prev_kv, fragment } => {
                let head = self.head(watch_id, revision);
                let charge = backlog.charge.split(part.cost());
                if prev_kv || fragment || self.is_compressed {
                    let mut events = part.events().peekable();
                    let options = EventOptions { prev_kv, fragment, is_bulk: true };
                    return self.send_events(head, &mut events, options, backlog).await;
                }
                let response =
                    EncodedWatchResponse { head, events: Vec::new(), fields: part.wire() };
                backlog.push_events(response, part.len(), charge);
            }
            Delivery::Progress { watch_id, revision } => {
                backlog.push_report(self.head(watch_id, revision));
            }
            Delivery::StreamProgress { revision } => backlog.push_report(self.head(-1, revision)),
            Delivery::Compacted { watch_id, compact_revision } => backlog.push_report(WatchHead {
                canceled: true,
                compact_revision: compact_revision.0,
                ..self.head(watch_id, Revision(0))
            }),
        }
        Ok(())
    }

    /// Sends events in one response, or in fragments if they are large and `fragment` is set.
    ///
    /// The response ends early, at a revision boundary, if it has fragments or if previous values
    /// have filled the batch. The rest stays in `events`, and the header does not pass it.
    async fn send_events(
        &self,
        mut head: WatchHead,
        events: &mut Peekable<impl Iterator<Item = Arc<Encoded>>>,
        options: EventOptions,
        backlog: &mut Backlog,
    ) -> Result<(), Gone> {
        let EventOptions { prev_kv, fragment, is_bulk } = options;
        let most = self.api.handle.limits().request_bytes_max + (512 << 10);
        let most = mainstay_runtime::buggify!("watch_sends_each_event", 1, most);
        let mut draft = Draft::new(head.clone(), backlog.charge.split(0));
        let mut has_fragments = false;
        while let Some(event) = events.next() {
            let revision = event.event().revision();
            let share = if is_bulk { 0 } else { event.charged(prev_kv) };
            let mut charge = backlog.charge.split(share);
            let bytes = match self.encode(&event, prev_kv, &mut charge, backlog).await? {
                Ok(bytes) => bytes,
                Err(error) => {
                    if !is_bulk {
                        // Discard the remaining events, or `deliver_one` would requeue them.
                        events.for_each(drop);
                    }
                    let reason = status::as_message(&fail(error));
                    self.flush(backlog).await?;
                    return self.cancel(draft.head.watch_id, reason, backlog).await;
                }
            };

            let is_full = draft.count > 0 && draft.bytes + bytes.len() + EVENT_FIELD_BYTES >= most;
            if fragment && is_full {
                let is_within_revision = draft.last == revision;
                if is_within_revision {
                    // NB: Go's client gives the joined fragments the header of the first one, so
                    // the response must end with this revision.
                    has_fragments = true;
                    head.header = self.api.header(revision);
                }
                let next = Draft::new(head.clone(), charge.split(0));
                let mut full = std::mem::replace(&mut draft, next);
                full.head.header = self.api.header(full.last);
                backlog.push_draft(full, /* fragment */ is_within_revision);
                self.flush(backlog).await?;
                self.drained().await;
            }
            if prev_kv {
                backlog.encoded += bytes.len();
            }
            backlog.work += 1 + bytes.len() / BYTES_PER_EVENT_OF_WORK;
            draft.push(bytes, revision, charge);

            let is_at_boundary = events.peek().is_some_and(|it| it.event().revision() > revision);
            if is_at_boundary && (has_fragments || backlog.encoded >= TAKE_BYTES) {
                draft.head.header = self.api.header(revision);
                break;
            }
            if backlog.work >= EVENTS_PER_TURN {
                backlog.work = 0;
                self.unless_gone(yield_now()).await?;
            }
        }
        backlog.push_draft(draft, /* fragment */ false);
        Ok(())
    }

    /// Returns an encoded event, with its previous value if `prev_kv` is set, and grows `charge` to
    /// cover it. If memory is short, drops the previous value, waits, and reads it again.
    ///
    /// The inner error cancels the watcher, and the outer one ends the session.
    async fn encode(
        &self,
        event: &Encoded,
        prev_kv: bool,
        charge: &mut Charge,
        backlog: &mut Backlog,
    ) -> Result<Result<Bytes, ServeError>, Gone> {
        loop {
            let encoded =
                if prev_kv { self.encode_with_previous(event) } else { Ok(event.wire().clone()) };
            let bytes = match encoded {
                Ok(bytes) => bytes,
                Err(error) => return Ok(Err(error)),
            };
            let needed = bytes.len() + EVENT_BYTES;
            let is_covered = charge.try_cover(needed);
            if is_covered {
                return Ok(Ok(bytes));
            }

            drop(bytes);
            self.flush(backlog).await?;
            let missing = needed - charge.bytes();
            let reserved = Box::pin(self.unless_gone(self.watchers.reserve_rest(missing))).await?;
            match reserved {
                Ok(more) => charge.merge(more),
                Err(shortage) => return Ok(Err(shortage.into())),
            }
        }
    }

    /// Like etcd, leaves out a previous value that a compaction has deleted in the meantime.
    fn encode_with_previous(&self, event: &Encoded) -> Result<Bytes, ServeError> {
        let mut failure = None;
        let extended = event.extended(|| match self.watchers.previous(event.event()) {
            Ok(previous) => previous.map(|previous| with_previous(event.wire(), previous)),
            Err(error) => {
                failure = Some(error);
                None
            }
        });
        if let Some(error) = failure {
            return Err(error);
        }
        Ok(extended.unwrap_or_else(|| event.wire().clone()))
    }
}

fn watch_spec(create: pb::WatchCreateRequest) -> WatchSpec {
    let has = |filter: FilterType| create.filters.contains(&(filter as i32));
    let no_put = has(FilterType::Noput);
    let no_delete = has(FilterType::Nodelete);
    // An empty key means the smallest key. Only watch requests have this rule.
    let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key };
    WatchSpec {
        range: KeyRange::from_wire(key, create.range_end),
        start: create.start_revision,
        id: create.watch_id,
        no_put,
        no_delete,
        progress_notify: create.progress_notify,
        prev_kv: create.prev_kv,
        fragment: create.fragment,
    }
}

/// Returns the `cancel_reason` for a watcher that could not be created.
fn refusal(error: WatchError) -> String {
    match error {
        WatchError::Denied(error) => status::as_message(&fail(error)),
        WatchError::Unusable(error @ RegisterError::NoMemory) => error.to_string(),
        WatchError::Unusable(RegisterError::EmptyRange) => {
            "mvcc: watcher range is empty".to_owned()
        }
        WatchError::Unusable(RegisterError::NegativeStart) => status::COMPACTED.to_owned(),
        WatchError::Unusable(RegisterError::DuplicateId) => {
            "mvcc: duplicate watch ID provided on the WatchStream".to_owned()
        }
    }
}

/// Adds the previous key-value pair to an encoded event. In protobuf, fields that are appended to
/// an encoded message become part of the message.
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
