//! The two ends of a stream of Raft messages: the member that dials, and the one that accepts.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_member::outbox::Outbox as _;
use mainstay_metrics::PeerMetrics;
use mainstay_net::Channel;
use mainstay_proto::internal as wire;
use mainstay_proto::internal::peer_client::PeerClient;
use mainstay_runtime::{Backoff, Executor, Instant, LogLimit, Runtime, buggify, timeout};
use mainstay_types::{ClusterId, Index, NodeId, StoreId, hex};
use prost::Message as _;
use tokio::sync::{Notify, mpsc};
use tonic::codegen::tokio_stream::Stream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};
use tracing::{info, warn};

use super::{
    BackLink, CALL_TIMEOUT, Client, Inner, Link, REDIAL_MAX, REDIAL_MIN, Transport, dial,
    encode_batch, limited, lock,
};
use crate::queue::{self, Lane};
use crate::{OTHER_STORE, REMOVED, SIGN_OF_LIFE_INTERVAL};

const LANE_HEADER: &str = "mainstay-lane";

/// The maximum number of batches that wait in one connection.
const CONNECTION_BATCHES_MAX: usize = 2;

/// How often a member that cannot dial a peer checks for a stream that the peer has opened.
const BACK_INTERVAL: Duration = Duration::from_millis(50);

/// How often the round-trip time to a peer is measured.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The shortest time between two lists of watermarks on one stream.
const WATERMARKS_INTERVAL: Duration = Duration::from_millis(200);

/// What the current stream has already told the peer about this member's lineage.
#[derive(Default)]
pub(super) struct Told {
    /// The version of the history in the last hello.
    version: u64,
    watermarks: Vec<(StoreId, Index)>,
    /// When to look for changed watermarks again.
    next_look: Instant,
}

/// Maintains one outgoing connection.
pub(super) struct Dialer {
    pub(super) inner: Arc<Inner>,
    pub(super) id: NodeId,
    pub(super) lane: Lane,
    pub(super) urls: Vec<String>,
    pub(super) link: Arc<Mutex<Option<Link>>>,
    pub(super) peer_metrics: Arc<PeerMetrics>,
    /// Notified when the control stream breaks, so that the bulk stream reconnects too. An idle
    /// bulk stream would otherwise notice the peer's restart only by losing a message.
    pub(super) control_lost: Arc<Notify>,
    pub(super) messages: queue::Receiver,
    pub(super) told: Told,
    /// Limits the rate of log lines about failed connections.
    pub(super) problems: LogLimit,
}

impl Dialer {
    /// Keeps a stream to the peer open. Redials with backoff, trying the URLs round-robin.
    pub(super) async fn run(mut self) {
        let mut backoff = Backoff::new(REDIAL_MIN, REDIAL_MAX);
        let mut attempt = 0;
        if self.lane == Lane::Control {
            self.peer_metrics.dialled.set(0);
        }
        while !self.urls.is_empty() {
            let url = self.urls[attempt % self.urls.len()].clone();
            attempt += 1;
            let ended = self.exchange(&url).await;
            if self.lane == Lane::Control {
                *lock(&self.link) = None;
                self.peer_metrics.dialled.set(0);
            }
            match &ended {
                Ok(()) => {
                    backoff.reset();
                    self.report_broken();
                }
                Err(status) => self.report_not_opened(&url, status),
            }

            // Drop the queued messages, which are outdated by now. Keep them only if the dial
            // failed and they can still go out on a stream that the peer has opened.
            let is_outdated = ended.is_ok() || self.inner.back(self.id, self.lane).is_none();
            if is_outdated {
                while self.messages.discard() {
                    self.peer_metrics.sent_failures.inc();
                }
            }

            let wait = self.inner.runtime.sleep(backoff.pause());
            self.meanwhile(wait).await;
            if buggify!("transport_dials_late") {
                backoff.exhaust();
            }
        }
    }

    /// Reports that a working stream has ended.
    fn report_broken(&self) {
        if self.lane == Lane::Control {
            self.peer_metrics.disconnected.inc();
            self.control_lost.notify_waiters();
        }
        self.inner.broken(self.id, self.lane);
    }

    /// Logs a failed dial, and tells the inbox if the peer has rejected this member's identity.
    fn report_not_opened(&self, url: &str, status: &Status) {
        // The bulk lane logs only while the control lane is up, so that a failure of both lanes is
        // reported once.
        if self.lane == Lane::Control || lock(&self.link).is_some() {
            self.warn(url, status);
        }
        if status.code() != tonic::Code::FailedPrecondition {
            return;
        }

        let inbox = &self.inner.inbox;
        match status.message() {
            REMOVED if inbox.store_of(self.id).is_some() => inbox.removed(self.id),
            // A peer that this member has never met may have another history, so its removal counts
            // only after `repair/src/identity.rs` has compared the two.
            REMOVED | OTHER_STORE => inbox.disputed(url),
            _ => {}
        }
    }

    /// Logs why there is no stream to the peer. The message for a peer that does not respond is
    /// etcd's.
    fn warn(&self, url: &str, status: &Status) {
        let remote_peer_id = hex(self.id);
        let error = status.message();
        self.problems.log(url, error, |since, left_out| match status.code() {
            tonic::Code::Unavailable => {
                warn!(
                    remote_peer_id,
                    url, error, since, left_out, "prober detected unhealthy status"
                );
            }
            _ => warn!(remote_peer_id, url, error, since, left_out, "peer rejected the stream"),
        });
    }

    /// Adds to a batch what the peer does not know yet about this member's lineage.
    fn complete(&mut self, batch: &mut wire::PeerBatch) {
        let lineage = &self.inner.repairs.lineage;
        let now = self.inner.runtime.now();
        let version = lineage.version();
        if version != self.told.version {
            self.told.version = version;
            batch.hello = Some(self.inner.hello(self.id));
        }
        batch.durable_index = lineage.watermark().0;
        if self.lane == Lane::Control && now >= self.told.next_look {
            self.told.next_look = now + WATERMARKS_INTERVAL;
            let known = lineage.watermarks();
            let news = known.iter().filter(|it| !self.told.watermarks.contains(it));
            let watermark = |(store, index): &(StoreId, Index)| wire::Watermark {
                store_id: store.0,
                index: index.0,
            };
            batch.watermarks = news.map(watermark).collect();
            self.told.watermarks = known;
        }
        self.peer_metrics.sent_bytes.add_len(batch.encoded_len());
    }

    /// Awaits `work`, which is a dial or the pause before one. In the meantime, sends queued
    /// messages on the stream that the peer has opened, if there is one.
    async fn meanwhile<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            let back = self.inner.back(self.id, self.lane);
            let Some(back) = back else {
                match timeout(&self.inner.runtime, BACK_INTERVAL, &mut work).await {
                    Ok(done) => return done,
                    Err(_) => continue,
                }
            };
            tokio::select! {
                biased;
                done = &mut work => return done,
                next = next_batch(&mut self.messages, &back) => match next {
                    Some((place, mut batch)) => {
                        batch.hello = Some(self.inner.hello(self.id));
                        self.complete(&mut batch);
                        place.send(Ok(batch));
                    }
                    None if back.is_closed() => {}
                    None => return work.await,
                },
            }
        }
    }

    /// Dials the peer and sends messages until the connection breaks. Returns an error if no stream
    /// could be opened.
    async fn exchange(&mut self, url: &str) -> Result<(), Status> {
        let runtime = self.inner.runtime.clone();
        let channel = dial(
            &runtime,
            url,
            self.inner.tls.as_ref(),
            self.inner.silence,
            self.inner.queues.window_bytes(),
        )?;

        let room = buggify!("transport_waits_for_each_batch", 1, CONNECTION_BATCHES_MAX);
        let (batches, stream) = mpsc::channel(room);
        let version = self.inner.repairs.lineage.version();
        let hello =
            wire::PeerBatch { hello: Some(self.inner.hello(self.id)), ..Default::default() };
        batches.try_send(hello).expect("the channel is new");

        let client = limited(PeerClient::new(channel.clone()));
        let mut opener = client.clone();
        let mut request = Request::new(Batches(stream));
        request.metadata_mut().insert(LANE_HEADER, MetadataValue::from_static(self.lane.name()));
        let open = timeout(&runtime, CALL_TIMEOUT, opener.exchange(request));
        let Ok(opened) = self.meanwhile(open).await else {
            return Err(Status::unavailable("the stream was not opened in time"));
        };
        let back = opened?.into_inner();

        self.problems.clear();
        self.told = Told { version, ..Told::default() };
        if self.lane == Lane::Control {
            self.peer_metrics.dialled.set(1);
            // The message is etcd's, because Bitnami's start script waits for it.
            info!(
                peer = hex(self.id),
                url, "established TCP streaming connection with remote peer"
            );
            *lock(&self.link) = Some(Link { since: runtime.now(), url: url.to_owned(), channel });
        }
        self.use_stream(url, &client, &batches, back).await;
        Ok(())
    }

    /// Sends queued messages to `batches` and receives from `back`, until the stream breaks. The
    /// bulk lane also sends keepalives, and the control lane measures the round-trip time.
    async fn use_stream(
        &mut self,
        url: &str,
        client: &Client,
        batches: &mpsc::Sender<wire::PeerBatch>,
        mut back: Streaming<wire::PeerBatch>,
    ) {
        let runtime = self.inner.runtime.clone();
        let is_control = self.lane == Lane::Control;
        let mut sign_of_life = runtime.sleep(SIGN_OF_LIFE_INTERVAL);
        let control_lost = self.control_lost.clone();
        let mut control_lost = std::pin::pin!(control_lost.notified());
        let mut probing: Option<Probe> = None;
        let mut probe_at = Box::pin(runtime.sleep(PROBE_INTERVAL));
        loop {
            tokio::select! {
                biased;
                // The peer uses this direction if it cannot dial this member.
                said = back.message() => match said {
                    Ok(Some(batch)) => self.hear(batch),
                    end => {
                        let reason = end.err().map(|status| status.message().to_owned());
                        let peer = hex(self.id);
                        let lane = self.lane.name();
                        info!(peer, url, lane, error = reason, "lost the stream to a peer");
                        return;
                    }
                },
                () = &mut control_lost => return,
                next = next_batch(&mut self.messages, batches) => {
                    let Some((place, mut batch)) = next else { return };
                    if buggify!("transport_hangs_up") {
                        return;
                    }
                    self.complete(&mut batch);
                    place.send(batch);
                }
                () = &mut sign_of_life, if !is_control => {
                    // Send an empty batch as a keepalive. If the stream is full, its data serves
                    // that purpose.
                    let _ = batches.try_send(wire::PeerBatch::default());
                    sign_of_life = runtime.sleep(SIGN_OF_LIFE_INTERVAL);
                }
                took = async { probing.as_mut().expect("the arm's condition").await },
                    if probing.is_some() =>
                {
                    if let Some(took) = took {
                        self.peer_metrics.round_trip.observe(took);
                    }
                    probing = None;
                    let pause = Duration::from_millis(20);
                    let pause = buggify!("transport_probes_early", pause, PROBE_INTERVAL);
                    probe_at = Box::pin(runtime.sleep(pause));
                }
                () = &mut probe_at, if is_control && probing.is_none() => {
                    probing = Some(probe(&runtime, client.clone(), self.inner.own.cluster_id));
                }
            }
        }
    }

    /// Handles a batch that the peer has sent on the response side of this member's stream. Each
    /// such batch must carry a valid handshake, or it is dropped.
    fn hear(&self, mut batch: wire::PeerBatch) {
        // NB: A member that lost its data is rejected when it dials. Reject its messages here too.
        if let Some(hello) = batch.hello.take()
            && hello.member_id == self.id.0
            && self.inner.admit(&hello).is_ok()
        {
            self.inner.deliver(&hello, &self.peer_metrics, batch);
        }
    }
}

/// Waits until `stream` has room and messages are queued. Returns the permit to send, and the
/// encoded batch. Returns `None` if the stream or the queue has ended. Cancel-safe.
async fn next_batch<'a, T>(
    messages: &mut queue::Receiver,
    stream: &'a mpsc::Sender<T>,
) -> Option<(mpsc::Permit<'a, T>, wire::PeerBatch)> {
    let place = stream.reserve().await.ok()?;
    tokio::select! {
        biased;
        () = stream.closed() => None,
        batch = messages.batch() => Some((place, encode_batch(&batch?))),
    }
}

/// A running measurement of the round-trip time. Returns `None` if there was no response.
type Probe = Pin<Box<dyn Future<Output = Option<Duration>> + Send>>;

/// Measures the round-trip time to a peer with a small request on the control connection.
fn probe(runtime: &Runtime, mut client: PeerClient<Channel>, cluster_id: ClusterId) -> Probe {
    let runtime = runtime.clone();
    Box::pin(async move {
        let began = runtime.now();
        let request = wire::DescribeRequest { cluster_id: cluster_id.0 };
        client.describe(request).await.ok().map(|_| runtime.now() - began)
    })
}

/// Turns the receiver of a channel into the stream that tonic requires.
pub(crate) struct Batches<T>(pub(crate) mpsc::Receiver<T>);

impl<T> Stream for Batches<T> {
    type Item = T;

    fn poll_next(
        mut self: Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<T>> {
        self.0.poll_recv(cx)
    }
}

/// The opposite direction of a stream that a peer has opened. This member uses it if it cannot dial
/// the peer.
pub type Back = Pin<Box<dyn Stream<Item = Result<wire::PeerBatch, Status>> + Send>>;

/// Handles an incoming stream. It checks the hello and then passes all messages to the inbox.
pub async fn serve_exchange(
    transport: &Transport,
    request: Request<Streaming<wire::PeerBatch>>,
    check_speaker: impl FnOnce(NodeId) -> Result<(), Status>,
) -> Result<Response<Back>, Status> {
    let named = request.metadata().get(LANE_HEADER);
    let lane = Lane::BOTH.into_iter().find(|lane| named.is_some_and(|name| name == lane.name()));
    let lane = lane.ok_or_else(|| Status::invalid_argument("the stream names no lane"))?;
    let mut batches = request.into_inner();
    let first = batches.message().await?;
    let Some(hello) = first.and_then(|batch| batch.hello) else {
        return Err(Status::invalid_argument("the stream begins without a hello"));
    };

    check_speaker(NodeId(hello.member_id))?;
    let from = transport.inner.admit(&hello)?;
    transport.introduce(from, hello.peer_urls.clone());

    let peer_metrics = transport.inner.metrics.peer(from);
    let (alive, back) = mpsc::channel(CONNECTION_BATCHES_MAX);
    let inner = transport.inner.clone();
    let link = BackLink { since: inner.runtime.now(), batches: alive.clone() };
    lock(&inner.backs).insert((from, lane), link);
    let acceptor = Acceptor { inner, lane, hello, peer_metrics, batches, alive };
    drop(transport.runtime().spawn(Executor::Serve, "peer stream", acceptor.run()));
    Ok(Response::new(Box::pin(Batches(back))))
}

/// Reads one stream that a peer has opened.
struct Acceptor {
    inner: Arc<Inner>,
    lane: Lane,
    /// The peer's latest hello on this stream.
    hello: wire::PeerHello,
    peer_metrics: Arc<PeerMetrics>,
    batches: Streaming<wire::PeerBatch>,
    /// The stream's other direction.
    alive: mpsc::Sender<Result<wire::PeerBatch, Status>>,
}

impl Acceptor {
    async fn run(mut self) {
        self.deliver_batches().await;
        // Unregister only this stream, because the peer may have opened a newer one meanwhile.
        lock(&self.inner.backs).retain(|_, back| !back.batches.same_channel(&self.alive));
        self.inner.broken(NodeId(self.hello.member_id), self.lane);
        drop(self.alive);
    }

    /// Passes batches to the inbox, until the stream breaks or the peer is no longer admitted.
    async fn deliver_batches(&mut self) {
        let mut checked_changes = self.inner.changes.load(Ordering::Acquire);
        let mut sign_of_life = self.inner.runtime.sleep(SIGN_OF_LIFE_INTERVAL);
        loop {
            let received = tokio::select! {
                biased;
                () = self.alive.closed() => return,
                () = &mut sign_of_life, if self.lane == Lane::Bulk => {
                    // Send an empty batch as a keepalive. If the stream is full, its data serves
                    // that purpose.
                    let _ = self.alive.try_send(Ok(wire::PeerBatch::default()));
                    sign_of_life = self.inner.runtime.sleep(SIGN_OF_LIFE_INTERVAL);
                    continue;
                }
                received = self.batches.message() => received,
            };
            let mut batch = match received {
                Ok(Some(batch)) => batch,
                Ok(None) => return,
                Err(_) => {
                    self.peer_metrics.received_failures.inc();
                    return;
                }
            };
            if buggify!("transport_stops_listening") {
                return;
            }

            // NB: A removed member that does not know of its removal continues to send on its
            // existing stream. End this stream, because the member is only told about its removal
            // when it dials again (scenario removed-while-away).
            let changes = self.inner.changes.load(Ordering::Acquire);
            let mut needs_check = changes != checked_changes;
            checked_changes = changes;
            if let Some(renewed) = batch.hello.take()
                && renewed.member_id == self.hello.member_id
            {
                self.hello = renewed;
                needs_check = true;
            }
            if needs_check && self.inner.admit(&self.hello).is_err() {
                return;
            }
            self.inner.deliver(&self.hello, &self.peer_metrics, batch);
        }
    }
}
