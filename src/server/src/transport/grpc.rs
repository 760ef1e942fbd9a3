//! The transport between members: `mainstay.internal.Peer` over HTTP/2.
//!
//! Each member dials each other one twice, once for each [`Lane`], and sends on its own streams. If
//! a member cannot dial a peer, it sends on the streams that the peer opened, in the other
//! direction. So two members reach each other while at least one of them can dial.
//!
//! ```text
//!   send() → queue of the lane → its task ──── dial, hello, batches ──────→ Exchange handler → Inbox
//!                                       └─ batches, if dialling fails ──→ the peer's own task → Inbox
//! ```
//!
//! Invariants:
//! - [`send`](Transport::send) never waits. If the queue is full, a proposal is rejected. Any other
//!   message is lost, and the inbox is notified.
//! - Before the hello of a stream was accepted ([`Inbox::admit`]), nothing else is read from the
//!   stream, in either direction. The hello is checked again when the members or the level have
//!   changed. Its version must fit too ([`protocol`]).
//! - Both sides close a connection after a time without data from the other side ([`Silence`]).
//!   Otherwise, the kernel could deliver a request long after its caller was told that it failed.
//! - Each side reports a broken stream to its inbox once. Only the control lane suggests that the
//!   peer has crashed.
//! - If this member cannot reach a peer, the log names the URL and the reason at once, and again
//!   every [`WARN_INTERVAL`].
//! - Messages that wait for a lost connection are dropped. They are not sent on the next one,
//!   because they are outdated, and a proposal must not be delivered twice.
//!
//! Left out: a second way for calls to a peer ([`Transport::client`]) and for snapshots. They only
//! work if this member can dial the peer.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mainstay_budget::Budget;
use mainstay_config::Url;
use mainstay_metrics::{Metrics, PeerMetrics};
use mainstay_net::tls::ClientTls;
use mainstay_net::{Channel, ChannelOptions, Http2};
use mainstay_proto::internal as wire;
use mainstay_proto::internal::peer_client::PeerClient;
use mainstay_raft::{Envelope, Message, Rejection};
use mainstay_runtime::{
    Address, BoxFuture, Executor, Instant, LogLimit, Runtime, TaskHandle, buggify, timeout,
};
use mainstay_store::cluster::level;
use mainstay_store::codec::messages::{self, CodecError};
use mainstay_types::{ClusterId, NodeId};
use prost::Message as _;
use tokio::sync::{Notify, mpsc};
use tonic::codegen::tokio_stream::Stream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};
use tracing::{info, warn};

use super::queue::{self, Lane, Queues, WINDOW_BYTES_MAX};
use super::watermarks::Watermarks;
use super::{
    Hello, Inbox, OTHER_STORE, PeerAddress, REMOVED, SIGN_OF_LIFE_INTERVAL, STALL_MAX, protocol,
};
use crate::common::hex;

/// The header that names the lane of a stream.
const LANE_HEADER: &str = "mainstay-lane";

/// The maximum number of batches that wait in one connection.
const CONNECTION_BATCHES_MAX: usize = 2;

/// The pause before a lost connection is dialled again: the first value, and the maximum.
pub(crate) const REDIAL: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// The time limit for a call to another member.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit for the lookup of a member's name, before a call that is not repeated.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// How often the log repeats a problem with a peer.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// How long a connection between two members may be silent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Silence {
    /// After this time without data, the other side gets a ping.
    pub(crate) ping_after: Duration,
    /// The other side has to respond to the ping within this time.
    pub(crate) respond_within: Duration,
}

impl Default for Silence {
    fn default() -> Self {
        Self { ping_after: Duration::from_secs(2), respond_within: Duration::from_secs(5) }
    }
}

impl Silence {
    /// Applies the limits to a connection.
    pub(crate) fn limit(self, http2: &mut Http2) {
        http2.keepalive_interval = self.ping_after;
        http2.keepalive_timeout = self.respond_within;
    }
}

/// How often a member that cannot dial a peer checks for a stream that the peer has opened.
const BACK_INTERVAL: Duration = Duration::from_millis(50);

/// How often the round-trip time to a peer is measured.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum size of a message. Peers may allow larger requests than this member.
pub(crate) const PEER_MESSAGE_BYTES_MAX: usize = 512 << 20;

/// The transport. See the documentation of the module. Clones share the connections.
#[derive(Clone)]
pub(crate) struct Transport {
    inner: Arc<Inner>,
}

struct Inner {
    runtime: Runtime,
    own: Hello,
    tls: Option<Arc<ClientTls>>,
    silence: Silence,
    metrics: Arc<Metrics>,
    /// The log lines about peers that do not follow the protocol.
    problems: LogLimit,
    /// The number of changes of the members. After a change, a peer may not be allowed any more.
    changes: AtomicU64,
    inbox: Arc<dyn Inbox>,
    queues: Arc<Queues>,
    watermarks: Watermarks,
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    /// Members that have connected but are not yet in a configuration that this member knows.
    introduced: Mutex<BTreeMap<NodeId, PeerAddress>>,
    /// The opposite direction of the streams that peers have opened.
    backs: Mutex<BTreeMap<(NodeId, Lane), BackLink>>,
}

/// The opposite direction of a stream that a peer has opened.
struct BackLink {
    since: Instant,
    batches: mpsc::Sender<Result<wire::PeerBatch, Status>>,
}

impl Inner {
    /// Returns the sender for a stream that the peer has opened, if there is one.
    fn back(
        &self,
        id: NodeId,
        lane: Lane,
    ) -> Option<mpsc::Sender<Result<wire::PeerBatch, Status>>> {
        lock(&self.backs)
            .get(&(id, lane))
            .map(|back| back.batches.clone())
            .filter(|back| !back.is_closed())
    }

    /// Returns the hello for a stream to a peer.
    fn hello(&self, to: NodeId) -> wire::PeerHello {
        let (own, to_store_id) = (&self.own, self.inbox.store_of(to));
        wire::PeerHello {
            to_store_id: to_store_id.unwrap_or(0),
            to_durable_index: to_store_id.map_or(0, |id| self.watermarks.of_peer(to, id)),
            cluster_id: own.cluster_id.0,
            member_id: own.member_id.0,
            to_member_id: to.0,
            name: own.name.clone(),
            peer_urls: own.peer_urls.clone(),
            version: protocol::version(self.inbox.supported_level()),
            min_version: protocol::version_min(self.inbox.cluster_level()),
            store_id: own.store_id,
            boot: own.boot,
            release: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// Decides whether the sender of a hello may send messages to this member, and notes its
    /// release. Returns its id.
    fn admit(&self, wire: &wire::PeerHello) -> Result<NodeId, Status> {
        let hello = read_hello(wire);
        self.inbox.admit(&hello).map_err(Status::failed_precondition)?;
        if let Err(proof) = self.watermarks.check(wire.to_durable_index) {
            self.inbox.rolled_back(proof.clone());
            return Err(Status::failed_precondition(proof));
        }
        let supported = self.inbox.supported_level();
        if let Err(error) = level::check("cluster", protocol::cluster_level(wire), supported) {
            self.inbox.unreadable(error.to_string());
        }
        protocol::check(wire, supported, self.inbox.cluster_level()).map_err(|error| {
            let remote_peer_id = hex(hello.member_id);
            self.problems.log(&remote_peer_id, "version", |since, left_out| {
                warn!(remote_peer_id, error, since, left_out, "rejected stream from remote peer");
            });
            Status::failed_precondition(error)
        })?;
        self.metrics.peer(hello.member_id).set_release(&wire.release);
        Ok(hello.member_id)
    }

    /// Reports a broken stream.
    fn broken(&self, peer: NodeId, lane: Lane) {
        match lane {
            Lane::Control => self.inbox.connection_lost(peer),
            Lane::Bulk => self.inbox.unreachable(peer),
        }
    }

    /// Reports a message that has not fitted into its queue.
    fn refused(&self, envelope: Envelope) {
        let Envelope { from, to, term, message } = envelope;
        let Message::Propose { proposals } = message else { return self.inbox.unreachable(to) };
        // They are certainly in no log, so their clients need not wait for a timeout.
        let rejections = proposals.into_iter().map(|proposal| {
            let message =
                Message::ProposeRejected { id: proposal.id, reason: Rejection::Overloaded };
            Envelope { from: to, to: from, term, message }
        });
        self.inbox.messages(rejections.collect());
    }

    /// Passes a peer's batch on to the inbox.
    fn deliver(&self, hello: &wire::PeerHello, peer_metrics: &PeerMetrics, batch: wire::PeerBatch) {
        let from = NodeId(hello.member_id);
        self.watermarks.note_peer(from, hello.store_id, batch.durable_index);
        peer_metrics.received_bytes.add_len(batch.encoded_len());
        let mut messages = Vec::with_capacity(batch.messages.len());
        for message in batch.messages {
            match messages::decode(message) {
                // A peer may only send messages in its own name.
                Ok(message) if message.from == from => messages.push(message),
                Ok(message) => {
                    peer_metrics.received_failures.inc();
                    let claimed = hex(message.from);
                    self.problems.log(&hex(from), "another name", |since, left_out| {
                        warn!(
                            peer = hex(from),
                            claimed,
                            since,
                            left_out,
                            "a peer sent a message in the name of another member"
                        );
                    });
                }
                // The leader would repeat this entry forever.
                Err(error @ CodecError::Entry(..)) => self.inbox.unreadable(error.to_string()),
                // The message may come from a newer release. It counts as lost.
                Err(error) => {
                    peer_metrics.received_failures.inc();
                    self.problems.log(&hex(from), &error.to_string(), |since, left_out| {
                        warn!(peer = hex(from), %error, since, left_out, "a message from a peer \
                            cannot be decoded");
                    });
                }
            }
        }
        if !messages.is_empty() && !buggify!("transport_loses_a_batch") {
            self.inbox.messages(messages);
        }
    }
}

fn read_hello(hello: &wire::PeerHello) -> Hello {
    Hello {
        cluster_id: ClusterId(hello.cluster_id),
        member_id: NodeId(hello.member_id),
        to: NodeId(hello.to_member_id),
        to_store_id: Some(hello.to_store_id).filter(|id| *id != 0),
        name: hello.name.clone(),
        peer_urls: hello.peer_urls.clone(),
        store_id: hello.store_id,
        boot: hello.boot,
    }
}

fn encode_batch(messages: &[Envelope]) -> wire::PeerBatch {
    let messages = messages.iter().map(messages::encode).collect();
    wire::PeerBatch { messages, ..wire::PeerBatch::default() }
}

struct Peer {
    address: PeerAddress,
    /// The queue and the task of each lane.
    lanes: [(queue::Sender, TaskHandle); 2],
    link: Arc<Mutex<Option<Link>>>,
    peer_metrics: Arc<PeerMetrics>,
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.lanes.iter().for_each(|(_, task)| task.abort());
    }
}

/// The connection of the control lane.
struct Link {
    since: Instant,
    url: String,
    channel: Channel,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic with this lock held ends the process")
}

impl Transport {
    /// Makes a transport without peers.
    pub(crate) fn new(
        runtime: Runtime,
        own: Hello,
        tls: Option<Arc<ClientTls>>,
        silence: Silence,
        metrics: Arc<Metrics>,
        budget: Budget,
        inbox: Arc<dyn Inbox>,
    ) -> Self {
        let (peers, introduced) = (Mutex::new(BTreeMap::new()), Mutex::new(BTreeMap::new()));
        let backs = Mutex::new(BTreeMap::new());
        Self {
            inner: Arc::new(Inner {
                problems: LogLimit::new(&runtime, WARN_INTERVAL),
                runtime,
                own,
                tls,
                silence,
                metrics,
                changes: AtomicU64::new(0),
                inbox,
                queues: Queues::new(budget),
                watermarks: Watermarks::default(),
                peers,
                introduced,
                backs,
            }),
        }
    }

    /// Stores the address of an accepted member if it is unknown. A new member has an empty
    /// configuration. Without this, it could not respond to its leader, not even to ask for a
    /// snapshot.
    fn introduce(&self, id: NodeId, urls: Vec<String>) {
        let mut peers = lock(&self.inner.peers);
        if urls.is_empty() || peers.contains_key(&id) {
            return;
        }
        let address = PeerAddress { urls };
        lock(&self.inner.introduced).insert(id, address.clone());
        peers.insert(id, self.start_peer(id, address));
    }

    fn start_peer(&self, id: NodeId, address: PeerAddress) -> Peer {
        let (link, peer_metrics) = (Arc::new(Mutex::new(None)), self.inner.metrics.peer(id));
        let control_lost = Arc::new(Notify::new());
        let lanes = Lane::BOTH.map(|lane| {
            let (queue, messages) = self.inner.queues.open(lane);
            let dialer = Dialer {
                inner: self.inner.clone(),
                id,
                lane,
                urls: address.urls.clone(),
                link: link.clone(),
                control_lost: control_lost.clone(),
                peer_metrics: peer_metrics.clone(),
                messages,
                problems: LogLimit::new(&self.inner.runtime, WARN_INTERVAL),
            };
            (queue, self.inner.runtime.spawn(Executor::Serve, "peer", dialer.run()))
        });
        Peer { address, lanes, link, peer_metrics }
    }

    /// Returns a client for calls to a peer, if there is a connection at the moment.
    pub(crate) fn client(&self, id: NodeId) -> Option<Client> {
        let peers = lock(&self.inner.peers);
        let channel = lock(&peers.get(&id)?.link).as_ref()?.channel.clone();
        Some(limited(PeerClient::new(channel)))
    }

    /// Returns a client with a connection of its own.
    pub(crate) fn dial_again(&self, id: NodeId) -> Result<Client, Status> {
        let Inner { runtime, tls, silence, peers, .. } = &*self.inner;
        // The control lane may still wait for its next attempt, or it has found a URL that works.
        let url = lock(peers).get(&id).and_then(|peer| {
            let working = lock(&peer.link).as_ref().map(|link| link.url.clone());
            working.or_else(|| peer.address.urls.first().cloned())
        });
        let url = url.ok_or_else(|| Status::failed_precondition("the peer has no address"))?;

        Ok(limited(PeerClient::new(dial(
            runtime,
            &url,
            tls.as_ref(),
            *silence,
            self.window_bytes(),
        )?)))
    }

    /// Returns how many bytes of appends may be in flight to one peer.
    pub(crate) fn window_bytes(&self) -> usize {
        self.inner.queues.window_bytes()
    }

    /// Returns the cluster's id.
    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.inner.own.cluster_id
    }

    /// Returns the data directory of a member, if it is known.
    pub(crate) fn store_of(&self, id: NodeId) -> Option<u64> {
        let own = &self.inner.own;
        if id == own.member_id { Some(own.store_id) } else { self.inner.inbox.store_of(id) }
    }

    /// Returns the watermarks that travel with the messages.
    pub(crate) fn watermarks(&self) -> &Watermarks {
        &self.inner.watermarks
    }

    /// Returns the runtime.
    pub(crate) fn runtime(&self) -> &Runtime {
        &self.inner.runtime
    }

    /// Runs a call with the time limit for calls between members.
    pub(crate) async fn call<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Status> {
        in_time(&self.inner.runtime, call).await
    }
}

/// Runs a call to another member with the time limit for such calls.
async fn in_time<T>(
    runtime: &Runtime,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    match timeout(runtime, CALL_TIMEOUT, call).await {
        Ok(outcome) => outcome.map(Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("context deadline exceeded")),
    }
}

/// Returns the address and the TLS settings for a URL of a peer.
///
/// # Errors
/// If the URL is invalid, or if it needs TLS and this member has no settings for it.
pub(crate) fn target(
    url: &str,
    tls: Option<&Arc<ClientTls>>,
) -> Result<(Address, Option<Arc<ClientTls>>), Status> {
    let url = Url::parse(url).map_err(Status::invalid_argument)?;
    let address = match url.socket_path() {
        Some(path) => Address::Unix(path.into()),
        None => Address::tcp(url.host(), url.port().unwrap_or(0)),
    };
    match tls {
        _ if !url.is_tls() => Ok((address, None)),
        Some(tls) => Ok((address, Some(tls.clone()))),
        // NB: Never send anything without TLS instead. Anybody could respond at that address.
        None => Err(Status::failed_precondition("this member has no TLS settings for its peers")),
    }
}

/// Makes a channel to a URL. It connects when it is first used.
fn dial(
    runtime: &Runtime,
    url: &str,
    tls: Option<&Arc<ClientTls>>,
    silence: Silence,
    window_bytes: usize,
) -> Result<Channel, Status> {
    let (address, tls) = target(url, tls)?;
    let mut options = ChannelOptions { tls, ..ChannelOptions::new(address) };
    silence.limit(&mut options.http2);
    // Only this runtime knows from which address this member has to connect.
    Ok(Channel::new(&runtime.for_peers(), options.with_window(window_bytes)))
}

fn limited(client: Client) -> Client {
    client
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
}

/// Asks the member at a URL for the members of its cluster, and what has become of `subject`.
pub(crate) async fn describe(
    runtime: &Runtime,
    url: &str,
    tls: Option<&Arc<ClientTls>>,
    subject: Option<NodeId>,
) -> Result<wire::DescribeResponse, Status> {
    // A slow name server must not make a running member look absent. The call reuses the answer.
    if let (Address::Tcp { host, .. }, _) = target(url, tls)? {
        drop(timeout(runtime, LOOKUP_TIMEOUT, runtime.resolve(&host)).await);
    }
    let call = async {
        let mut client = client_at(runtime, url, tls)?;
        let request =
            wire::DescribeRequest { cluster_id: 0, subject_id: subject.map_or(0, |id| id.0) };
        client.describe(request).await
    };
    in_time(runtime, call).await
}

/// A client for calls to another member.
pub(crate) type Client = PeerClient<Channel>;

/// Makes a client for the member at a URL. A member uses it before its transport runs.
///
/// # Errors
/// If the URL is invalid.
pub(crate) fn client_at(
    runtime: &Runtime,
    url: &str,
    tls: Option<&Arc<ClientTls>>,
) -> Result<Client, Status> {
    Ok(limited(PeerClient::new(dial(runtime, url, tls, Silence::default(), WINDOW_BYTES_MAX)?)))
}

/// Shows a member that this one is alive, while it sends a long response. It never completes.
pub(crate) async fn show_life<T>(runtime: &Runtime, client: Client) -> T {
    loop {
        runtime.sleep(SIGN_OF_LIFE_INTERVAL).await;
        let (clock, mut client) = (runtime.clone(), client.clone());
        // The responses wait behind the data, so the calls overlap.
        drop(runtime.spawn(Executor::Serve, "sign of life", async move {
            drop(
                timeout(&clock, STALL_MAX, client.describe(wire::DescribeRequest::default())).await,
            );
        }));
    }
}

impl Transport {
    /// Sends each message to the peer in its envelope. It never blocks. If a peer is slow or cannot
    /// be reached, its messages are lost, and the driver gets an event.
    pub(crate) fn send(&self, messages: Vec<Envelope>) {
        let peers = lock(&self.inner.peers);
        let mut refused = Vec::new();
        for envelope in messages {
            let Some(peer) = peers.get(&envelope.to) else {
                self.inner.inbox.unreachable(envelope.to);
                continue;
            };
            peer.lanes[Lane::of(&envelope.message) as usize].0.push(envelope, &mut refused);
            for envelope in refused.drain(..) {
                peer.peer_metrics.sent_failures.inc();
                self.inner.refused(envelope);
            }
        }
    }

    /// Sets all allowed peers. Connections to others are closed.
    pub(crate) fn set_peers(&self, mut addresses: BTreeMap<NodeId, PeerAddress>) {
        self.inner.changes.fetch_add(1, Ordering::Release);
        let mut introduced = lock(&self.inner.introduced);
        // A member whose URL now belongs to another one was removed or replaced.
        introduced.retain(|id, known| {
            !addresses.contains_key(id) && addresses.values().all(|address| address != known)
        });
        addresses.extend(introduced.iter().map(|(id, address)| (*id, address.clone())));
        drop(introduced);
        let mut peers = lock(&self.inner.peers);
        peers.retain(|id, peer| addresses.get(id) == Some(&peer.address));
        for (id, address) in addresses {
            peers.entry(id).or_insert_with(|| self.start_peer(id, address));
        }
    }

    /// Returns the connected peers, each with the start of its connection.
    pub(crate) fn connected(&self) -> BTreeMap<NodeId, Instant> {
        let peers = lock(&self.inner.peers);
        let backs = lock(&self.inner.backs);
        let since = |id: &NodeId, peer: &Peer| {
            let dialled = lock(&peer.link).as_ref().map(|link| link.since);
            dialled.into_iter().chain(backs.get(&(*id, Lane::Control)).map(|back| back.since)).min()
        };
        peers.iter().filter_map(|(id, peer)| Some((*id, since(id, peer)?))).collect()
    }
}

/// Maintains one outgoing connection.
struct Dialer {
    inner: Arc<Inner>,
    id: NodeId,
    lane: Lane,
    urls: Vec<String>,
    link: Arc<Mutex<Option<Link>>>,
    peer_metrics: Arc<PeerMetrics>,
    /// An idle bulk lane would notice the restart of its peer only by losing a message. So it ends
    /// with the control lane.
    control_lost: Arc<Notify>,
    messages: queue::Receiver,
    /// The log lines about failed connections.
    problems: LogLimit,
}

impl Dialer {
    async fn run(mut self) {
        let (mut pause, mut attempt) = (REDIAL.0, 0);
        if self.lane == Lane::Control {
            self.peer_metrics.dialled.set(0);
        }
        while !self.urls.is_empty() {
            let url = self.urls[attempt % self.urls.len()].clone();
            attempt += 1;
            let is_control = self.lane == Lane::Control;
            let ended = self.exchange(&url).await;
            if is_control {
                *lock(&self.link) = None;
                self.peer_metrics.dialled.set(0);
            }
            match &ended {
                Ok(()) => {
                    pause = REDIAL.0;
                    if is_control {
                        self.peer_metrics.disconnected.inc();
                        self.control_lost.notify_waiters();
                    }
                    self.inner.broken(self.id, self.lane);
                }
                Err(status) => {
                    // If both lanes fail, one line is enough.
                    if is_control || lock(&self.link).is_some() {
                        self.warn(&url, status);
                    }
                    match (status.code(), status.message()) {
                        (tonic::Code::FailedPrecondition, REMOVED) => self.inner.inbox.removed(),
                        (tonic::Code::FailedPrecondition, OTHER_STORE) => {
                            self.inner.inbox.disputed(&url)
                        }
                        _ => {}
                    }
                }
            }
            // The messages that waited for the lost connection are outdated. Others may wait for
            // the peer's stream.
            let is_outdated = ended.is_ok() || self.inner.back(self.id, self.lane).is_none();
            while is_outdated && self.messages.discard() {
                self.peer_metrics.sent_failures.inc();
            }
            let wait = self.inner.runtime.sleep(pause);
            self.meanwhile(wait).await;
            pause = buggify!("transport_dials_late", REDIAL.1, (pause * 2).min(REDIAL.1));
        }
    }

    /// Logs why there is no stream to the peer. The message for a peer that does not respond is
    /// etcd's.
    fn warn(&self, url: &str, status: &Status) {
        let (remote_peer_id, error) = (hex(self.id), status.message());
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

    /// Waits for `work`. Until then, this member has no connection of its own to the peer. So it
    /// sends messages on the stream that the peer has opened, if there is one.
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
                        batch.durable_index = self.inner.watermarks.own();
                        self.peer_metrics.sent_bytes.add_len(batch.encoded_len());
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
        let hello =
            wire::PeerBatch { hello: Some(self.inner.hello(self.id)), ..Default::default() };
        batches.try_send(hello).expect("the channel is new");
        let client = limited(PeerClient::new(channel.clone()));
        let mut opener = client.clone();
        let mut request = Request::new(Batches(stream));
        request.metadata_mut().insert(LANE_HEADER, MetadataValue::from_static(self.lane.name()));
        let open = timeout(&runtime, CALL_TIMEOUT, opener.exchange(request));
        let opened = self.meanwhile(open).await;
        let mut back = opened
            .map_err(|_| Status::unavailable("the stream was not opened in time"))??
            .into_inner();
        self.problems.clear();
        let is_control = self.lane == Lane::Control;
        if is_control {
            self.peer_metrics.dialled.set(1);
            // The message is etcd's, because Bitnami's start script waits for it.
            info!(
                peer = hex(self.id),
                url, "established TCP streaming connection with remote peer"
            );
            *lock(&self.link) = Some(Link { since: runtime.now(), url: url.to_owned(), channel });
        }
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
                        let (peer, lane) = (hex(self.id), self.lane.name());
                        info!(peer, url, lane, error = reason, "lost the stream to a peer");
                        return Ok(());
                    }
                },
                () = &mut control_lost => return Ok(()),
                next = next_batch(&mut self.messages, &batches) => {
                    let next = next.filter(|_| !buggify!("transport_hangs_up"));
                    let Some((place, mut batch)) = next else { return Ok(()) };
                    batch.durable_index = self.inner.watermarks.own();
                    self.peer_metrics.sent_bytes.add_len(batch.encoded_len());
                    place.send(batch);
                }
                () = &mut sign_of_life, if !is_control => {
                    // If the stream is full, its data is the sign.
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

    /// Handles messages from the peer on the stream that this member has opened. Each such batch
    /// has a hello.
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

/// Waits until a stream has room and there are messages for it. Returns `None` if the stream or the
/// queue has ended. The wait can be cancelled without a loss.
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

/// Sends a small request to a peer over the connection that also transports the messages.
fn probe(runtime: &Runtime, mut client: PeerClient<Channel>, cluster_id: ClusterId) -> Probe {
    let runtime = runtime.clone();
    Box::pin(async move {
        let began = runtime.now();
        let request = wire::DescribeRequest { cluster_id: cluster_id.0, subject_id: 0 };
        client.describe(request).await.ok().map(|_| runtime.now() - began)
    })
}

/// Turns the receiver of a channel into the stream that tonic requires.
pub(super) struct Batches<T>(pub(super) mpsc::Receiver<T>);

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
pub(crate) type Back = Pin<Box<dyn Stream<Item = Result<wire::PeerBatch, Status>> + Send>>;

/// Handles an incoming stream. It checks the hello and then passes all messages to the inbox.
pub(crate) async fn serve_exchange(
    transport: &Transport,
    request: Request<Streaming<wire::PeerBatch>>,
) -> Result<Response<Back>, Status> {
    let named = request.metadata().get(LANE_HEADER);
    let lane = Lane::BOTH.into_iter().find(|lane| named.is_some_and(|name| name == lane.name()));
    let lane = lane.ok_or_else(|| Status::invalid_argument("the stream names no lane"))?;
    let mut batches = request.into_inner();
    let first = batches.message().await?;
    let hello = first.and_then(|batch| batch.hello);
    let hello =
        hello.ok_or_else(|| Status::invalid_argument("the stream begins without a hello"))?;
    let from = transport.inner.admit(&hello)?;
    transport.introduce(from, hello.peer_urls.clone());
    let peer_metrics = transport.inner.metrics.peer(from);
    let (alive, back) = mpsc::channel(CONNECTION_BATCHES_MAX);
    let inner = transport.inner.clone();
    let link = BackLink { since: inner.runtime.now(), batches: alive.clone() };
    lock(&inner.backs).insert((from, lane), link);
    let reader: BoxFuture<'static, ()> = Box::pin(async move {
        let mut changes = inner.changes.load(Ordering::Acquire);
        let mut sign_of_life = inner.runtime.sleep(SIGN_OF_LIFE_INTERVAL);
        loop {
            let batch = tokio::select! {
                biased;
                () = alive.closed() => break,
                () = &mut sign_of_life, if lane == Lane::Bulk => {
                    // If the stream is full, its data is the sign.
                    let _ = alive.try_send(Ok(wire::PeerBatch::default()));
                    sign_of_life = inner.runtime.sleep(SIGN_OF_LIFE_INTERVAL);
                    continue;
                }
                batch = batches.message() => batch,
            };
            let batch = match batch {
                Ok(Some(batch)) => batch,
                Ok(None) => break,
                Err(_) => {
                    peer_metrics.received_failures.inc();
                    break;
                }
            };
            if buggify!("transport_stops_listening") {
                break;
            }
            // NB: A removed member that does not know of its removal continues to send on its
            // existing stream. End this stream, because the member is only told about its removal
            // when it dials again (scenario removed-while-away).
            let now = inner.changes.load(Ordering::Acquire);
            if std::mem::replace(&mut changes, now) != now && inner.admit(&hello).is_err() {
                break;
            }
            inner.deliver(&hello, &peer_metrics, batch);
        }
        // The peer may have opened a newer stream in the meantime.
        lock(&inner.backs).retain(|_, back| !back.batches.same_channel(&alive));
        inner.broken(from, lane);
        drop(alive);
    });
    drop(transport.runtime().spawn(Executor::Serve, "peer stream", reader));
    Ok(Response::new(Box::pin(Batches(back))))
}
