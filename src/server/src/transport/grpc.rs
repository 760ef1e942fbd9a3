//! The transport between members: `mainstay.internal.Peer` over HTTP/2.
//!
//! Each member dials each other one and sends on its own stream. So each pair has two connections. If a
//! member cannot dial a peer, it sends on the stream that the peer opened, in the other direction. So two
//! members reach each other while at least one of them can dial.
//!
//! ```text
//!   send() → queue of the peer → its task ──── dial, hello, batches ──────→ Exchange handler → Inbox
//!                                       └─ batches, if dialling fails ──→ the peer's own task → Inbox
//! ```
//!
//! Invariants:
//! - [`send`](Transport::send) never waits. If the queue is full, the message is lost, and the inbox is
//!   notified.
//! - Before the hello of a stream was accepted ([`Inbox::admit`]), nothing else is read from the stream, in
//!   either direction. The hello is checked again when the members have changed. Its version must fit too ([`protocol`]).
//! - Both sides close a connection after a time without data from the other side ([`Silence`]). Otherwise, the
//!   kernel could deliver a request long after its caller was told that it failed.
//! - Each side reports a broken stream to its inbox once.
//! - If this member cannot reach a peer, the log names the URL and the reason at once, and again every [`WARN_INTERVAL`].
//! - Messages that wait for a lost connection are dropped. They are not sent on the next one, because they are
//!   outdated, and a proposal must not be delivered twice.
//!
//! Left out: a second way for calls to a peer ([`Transport::client`]) and for snapshots. They only work if
//! this member can dial the peer.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mainstay_config::Url;
use mainstay_metrics::{Metrics, PeerMetrics, Transfer};
use mainstay_net::tls::ClientTls;
use mainstay_net::{Channel, ChannelOptions, Http2};
use mainstay_proto::internal as wire;
use mainstay_proto::internal::peer_client::PeerClient;
use mainstay_raft::Envelope;
use mainstay_runtime::{
    Address, BoxFuture, Executor, Instant, LogLimit, Runtime, TaskHandle, buggify, timeout,
};
use mainstay_store::codec::chunks::encode_chunk;
use mainstay_store::codec::messages::{self, CodecError};
use mainstay_store::machine::snapshot::Chunk;
use mainstay_types::{ClusterId, NodeId};
use prost::Message as _;
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};
use tracing::{info, warn};

use super::{Hello, Inbox, PeerAddress, REMOVED, protocol};
use crate::common::hex;

/// The maximum number of messages that wait for one peer. Further messages are lost.
const QUEUE_MESSAGES_MAX: usize = 4096;

/// The maximum number of messages in one batch.
const BATCH_MESSAGES_MAX: usize = 256;

/// The maximum number of batches that wait in one connection.
const CONNECTION_BATCHES_MAX: usize = 16;

/// The pause before a lost connection is dialled again: the first value, and the maximum.
const REDIAL: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// The time limit for a call to another member.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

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

/// The maximum size of a message. It is enough for the entries of an append.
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
    /// The log lines about peers that do not follow the protocol or reject snapshots.
    problems: LogLimit,
    /// The number of changes of the members. After a change, a peer may not be allowed any more.
    changes: AtomicU64,
    inbox: Arc<dyn Inbox>,
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    /// Members that have connected but are not yet in a configuration that this member knows.
    introduced: Mutex<BTreeMap<NodeId, PeerAddress>>,
    /// The opposite direction of the streams that peers have opened.
    backs: Mutex<BTreeMap<NodeId, BackLink>>,
}

/// The opposite direction of a stream that a peer has opened.
struct BackLink {
    since: Instant,
    batches: mpsc::Sender<Result<wire::PeerBatch, Status>>,
}

impl Inner {
    /// Returns the sender for a stream that the peer has opened, if there is one.
    fn back(&self, id: NodeId) -> Option<mpsc::Sender<Result<wire::PeerBatch, Status>>> {
        lock(&self.backs).get(&id).map(|back| back.batches.clone())
    }

    /// Returns the hello for a stream to a peer.
    fn hello(&self, to: NodeId) -> wire::PeerHello {
        let own = &self.own;
        wire::PeerHello {
            cluster_id: own.cluster_id.0,
            member_id: own.member_id.0,
            to_member_id: to.0,
            name: own.name.clone(),
            peer_urls: own.peer_urls.clone(),
            version: protocol::VERSION.to_owned(),
            min_version: protocol::VERSION_MIN.to_owned(),
            store_id: own.store_id,
            boot: own.boot,
            release: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// Decides whether the sender of a hello may send messages to this member, and notes its release.
    fn admit(&self, wire: &wire::PeerHello) -> Result<Hello, Status> {
        let hello = read_hello(wire);
        self.inbox.admit(&hello).map_err(Status::failed_precondition)?;
        protocol::check(wire).map_err(|error| {
            let remote_peer_id = hex(hello.member_id);
            self.problems.log(&remote_peer_id, "version", |since, left_out| {
                warn!(remote_peer_id, error, since, left_out, "rejected stream from remote peer");
            });
            Status::failed_precondition(error)
        })?;
        self.metrics.peer(hello.member_id).set_release(&wire.release);
        Ok(hello)
    }

    /// Passes a peer's batch on to the inbox.
    fn deliver(&self, from: NodeId, peer_metrics: &PeerMetrics, batch: wire::PeerBatch) {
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
                        warn!(peer = hex(from), %error, since, left_out, "a message from a peer cannot be decoded");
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
        name: hello.name.clone(),
        peer_urls: hello.peer_urls.clone(),
        store_id: hello.store_id,
        boot: hello.boot,
    }
}

fn encode_batch(messages: &mut Vec<Envelope>) -> wire::PeerBatch {
    let messages = messages.drain(..).map(|message| messages::encode(&message)).collect();
    wire::PeerBatch { hello: None, messages }
}

struct Peer {
    address: PeerAddress,
    queue: mpsc::Sender<Envelope>,
    link: Arc<Mutex<Link>>,
    peer_metrics: Arc<PeerMetrics>,
    task: TaskHandle,
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The current connection.
struct Link {
    since: Option<Instant>,
    channel: Option<Channel>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic with this lock held ends the process")
}

impl Transport {
    /// Makes a transport without peers.
    pub fn new(
        runtime: Runtime,
        own: Hello,
        tls: Option<Arc<ClientTls>>,
        silence: Silence,
        metrics: Arc<Metrics>,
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
                peers,
                introduced,
                backs,
            }),
        }
    }

    /// Stores the address of an accepted member if it is unknown. A new member has an empty configuration.
    /// Without this, it could not respond to its leader, not even to ask for a snapshot.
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
        let (queue, messages) = mpsc::channel(QUEUE_MESSAGES_MAX);
        let link = Arc::new(Mutex::new(Link { since: None, channel: None }));
        let peer_metrics = self.inner.metrics.peer(id);
        let dialer = Dialer {
            inner: self.inner.clone(),
            id,
            urls: address.urls.clone(),
            link: link.clone(),
            peer_metrics: peer_metrics.clone(),
            messages,
            problems: LogLimit::new(&self.inner.runtime, WARN_INTERVAL),
        };
        let task = self.inner.runtime.spawn(Executor::Serve, "peer", dialer.run());
        Peer { address, queue, link, peer_metrics, task }
    }

    /// Returns a client for calls to a peer, if there is a connection at the moment.
    pub(crate) fn client(&self, id: NodeId) -> Option<Client> {
        let peers = lock(&self.inner.peers);
        let channel = lock(&peers.get(&id)?.link).channel.clone()?;
        Some(limited(PeerClient::new(channel)))
    }

    /// Returns the cluster's id.
    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.inner.own.cluster_id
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
) -> Result<Channel, Status> {
    let (address, tls) = target(url, tls)?;
    let mut options = ChannelOptions { tls, ..ChannelOptions::new(address) };
    silence.limit(&mut options.http2);
    // Only this runtime knows from which address this member has to connect.
    Ok(Channel::new(&runtime.for_peers(), options))
}

fn limited(client: Client) -> Client {
    client
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
}

/// Asks the member at a URL for the members of the cluster. A member does this before it starts.
pub async fn describe(
    runtime: &Runtime,
    url: &str,
    tls: Option<&Arc<ClientTls>>,
    cluster_id: Option<ClusterId>,
) -> Result<wire::DescribeResponse, Status> {
    let call = async {
        let channel = dial(runtime, url, tls, Silence::default())?;
        let request = wire::DescribeRequest { cluster_id: cluster_id.map_or(0, |id| id.0) };
        limited(PeerClient::new(channel)).describe(request).await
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
    Ok(limited(PeerClient::new(dial(runtime, url, tls, Silence::default())?)))
}

impl Transport {
    /// Sends each message to the peer in its envelope. It never blocks. If a peer is slow or cannot be reached,
    /// its messages are lost, and the driver gets an event.
    pub(crate) fn send(&self, messages: Vec<Envelope>) {
        let peers = lock(&self.inner.peers);
        for message in messages {
            let (to, peer) = (message.to, peers.get(&message.to));
            let peer = peer.filter(|_| !buggify!("transport_queue_is_full"));
            let sent = peer.map(|peer| peer.queue.try_send(message));
            if !matches!(sent, Some(Ok(()))) {
                if let Some(peer) = peer {
                    peer.peer_metrics.sent_failures.inc();
                }
                self.inner.inbox.unreachable(to);
            }
        }
    }

    /// Sets all allowed peers. Connections to others are closed.
    pub(crate) fn set_peers(&self, mut addresses: BTreeMap<NodeId, PeerAddress>) {
        self.inner.changes.fetch_add(1, Ordering::Relaxed);
        let mut introduced = lock(&self.inner.introduced);
        introduced.retain(|id, _| !addresses.contains_key(id));
        addresses.extend(introduced.iter().map(|(id, address)| (*id, address.clone())));
        drop(introduced);
        let mut peers = lock(&self.inner.peers);
        peers.retain(|id, peer| addresses.get(id) == Some(&peer.address));
        for (id, address) in addresses {
            peers.entry(id).or_insert_with(|| self.start_peer(id, address));
        }
    }

    /// Sends a snapshot to the peer that `envelope` names: the parts, and this message. Returns true if the peer
    /// has received and staged everything.
    pub(crate) fn send_snapshot(
        &self,
        envelope: Envelope,
        mut chunks: mpsc::Receiver<Chunk>,
    ) -> impl Future<Output = bool> + Send + 'static {
        let client = self.client(envelope.to);
        let (runtime, peer_metrics) =
            (self.inner.runtime.clone(), self.inner.metrics.peer(envelope.to));
        let inner = self.inner.clone();
        async move {
            let (began, transfer) = (runtime.now(), Transfer::begin(&peer_metrics.snapshots_sent));
            let Some(mut client) = client else { return false };
            let (pieces, stream) = mpsc::channel(2);
            let feed = async {
                while let Some(chunk) = chunks.recv().await {
                    if pieces.send(encode_chunk(chunk, &envelope)).await.is_err() {
                        break;
                    }
                }
                drop(pieces);
            };
            let response = tokio::join!(biased; client.install_snapshot(Batches(stream)), feed).0;
            match response {
                Ok(_) => {
                    transfer.succeed(runtime.now() - began);
                    true
                }
                Err(status) => {
                    let (peer, error) = (hex(envelope.to), status.message());
                    inner.problems.log(&peer, error, |since, left_out| {
                        warn!(peer, error, since, left_out, "snapshot rejected");
                    });
                    false
                }
            }
        }
    }

    /// Returns the connected peers, each with the start of its connection.
    pub(crate) fn connected(&self) -> BTreeMap<NodeId, Instant> {
        let peers = lock(&self.inner.peers);
        let backs = lock(&self.inner.backs);
        let since = |id: &NodeId, peer: &Peer| {
            let dialled = lock(&peer.link).since;
            dialled.into_iter().chain(backs.get(id).map(|back| back.since)).min()
        };
        peers.iter().filter_map(|(id, peer)| Some((*id, since(id, peer)?))).collect()
    }
}

/// Maintains one outgoing connection.
struct Dialer {
    inner: Arc<Inner>,
    id: NodeId,
    urls: Vec<String>,
    link: Arc<Mutex<Link>>,
    peer_metrics: Arc<PeerMetrics>,
    messages: mpsc::Receiver<Envelope>,
    /// The log lines about failed connections.
    problems: LogLimit,
}

impl Dialer {
    async fn run(mut self) {
        let (mut pause, mut attempt) = (REDIAL.0, 0);
        while !self.urls.is_empty() {
            let url = self.urls[attempt % self.urls.len()].clone();
            attempt += 1;
            self.peer_metrics.dialled.set(0);
            match self.exchange(&url).await {
                Ok(()) => {
                    pause = REDIAL.0;
                    self.peer_metrics.disconnected.inc();
                    self.inner.inbox.connection_lost(self.id);
                }
                Err(status) => {
                    self.warn(&url, &status);
                    if status.code() == tonic::Code::FailedPrecondition
                        && status.message() == REMOVED
                    {
                        self.inner.inbox.removed();
                    }
                }
            }
            *lock(&self.link) = Link { since: None, channel: None };
            // The messages that waited for the lost connection are outdated.
            while self.messages.try_recv().is_ok() {
                self.peer_metrics.sent_failures.inc();
            }
            let wait = self.inner.runtime.sleep(pause);
            self.meanwhile(wait).await;
            pause = buggify!("transport_dials_late", REDIAL.1, (pause * 2).min(REDIAL.1));
        }
    }

    /// Logs why there is no stream to the peer. The message for a peer that does not respond is etcd's.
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

    /// Waits for `work`. Until then, this member has no connection of its own to the peer. So it sends messages
    /// on the stream that the peer has opened, if there is one.
    async fn meanwhile<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        let mut waiting = Vec::new();
        loop {
            let back = self.inner.back(self.id);
            tokio::select! {
                biased;
                done = &mut work => return done,
                n = self.messages.recv_many(&mut waiting, BATCH_MESSAGES_MAX), if back.is_some() => {
                    if n == 0 {
                        return work.await;
                    }
                    let mut batch = encode_batch(&mut waiting);
                    batch.hello = Some(self.inner.hello(self.id));
                    self.peer_metrics.sent_bytes.add_len(batch.encoded_len());
                    if back.is_none_or(|back| back.try_send(Ok(batch)).is_err()) {
                        self.peer_metrics.sent_failures.inc();
                        self.inner.inbox.unreachable(self.id);
                    }
                }
                () = self.inner.runtime.sleep(BACK_INTERVAL), if back.is_none() => {}
            }
        }
    }

    /// Dials the peer and sends messages until the connection breaks. Returns an error if no stream could be
    /// opened.
    async fn exchange(&mut self, url: &str) -> Result<(), Status> {
        let runtime = self.inner.runtime.clone();
        let channel = dial(&runtime, url, self.inner.tls.as_ref(), self.inner.silence)?;
        let room = buggify!("transport_waits_for_each_batch", 1, CONNECTION_BATCHES_MAX);
        let (batches, stream) = mpsc::channel(room);
        let hello =
            wire::PeerBatch { hello: Some(self.inner.hello(self.id)), messages: Vec::new() };
        batches.try_send(hello).expect("the channel is new");
        let client = limited(PeerClient::new(channel.clone()));
        let mut opener = client.clone();
        let open = timeout(&runtime, CALL_TIMEOUT, opener.exchange(Batches(stream)));
        let opened = self.meanwhile(open).await;
        let mut back = opened
            .map_err(|_| Status::unavailable("the stream was not opened in time"))??
            .into_inner();
        self.problems.clear();
        self.peer_metrics.dialled.set(1);
        info!(peer = hex(self.id), url, "established the stream to a peer");
        *lock(&self.link) = Link { since: Some(runtime.now()), channel: Some(channel) };
        let mut waiting = Vec::new();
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
                        info!(peer = hex(self.id), url, error = reason, "lost the stream to a peer");
                        return Ok(());
                    }
                },
                n = self.messages.recv_many(
                    &mut waiting,
                    buggify!("transport_sends_one_by_one", 1, BATCH_MESSAGES_MAX),
                ) => {
                    if n == 0 || buggify!("transport_hangs_up") {
                        return Ok(());
                    }
                    let batch = encode_batch(&mut waiting);
                    self.peer_metrics.sent_bytes.add_len(batch.encoded_len());
                    // If the stream accepts no more data, it may end. So also wait for its end here.
                    let mut send = std::pin::pin!(batches.send(batch));
                    loop {
                        tokio::select! {
                            biased;
                            sent = &mut send => match sent {
                                Ok(()) => break,
                                Err(_) => return Ok(()),
                            },
                            said = back.message() => match said {
                                Ok(Some(batch)) => self.hear(batch),
                                _ => return Ok(()),
                            },
                        }
                    }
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
                () = &mut probe_at, if probing.is_none() => {
                    probing = Some(probe(&runtime, client.clone(), self.inner.own.cluster_id));
                }
            }
        }
    }

    /// Handles messages from the peer on the stream that this member has opened. Each such batch has a hello.
    fn hear(&self, batch: wire::PeerBatch) {
        // NB: A member that lost its data is rejected when it dials. Reject its messages here too.
        let admitted = batch
            .hello
            .as_ref()
            .is_some_and(|hello| hello.member_id == self.id.0 && self.inner.admit(hello).is_ok());
        if admitted {
            self.inner.deliver(self.id, &self.peer_metrics, batch);
        }
    }
}

/// A running measurement of the round-trip time. Returns `None` if there was no response.
type Probe = Pin<Box<dyn Future<Output = Option<Duration>> + Send>>;

/// Sends a small request to a peer over the connection that also transports the messages.
fn probe(runtime: &Runtime, mut client: PeerClient<Channel>, cluster_id: ClusterId) -> Probe {
    let runtime = runtime.clone();
    Box::pin(async move {
        let began = runtime.now();
        let request = wire::DescribeRequest { cluster_id: cluster_id.0 };
        client.describe(request).await.ok().map(|_| runtime.now() - began)
    })
}

/// Turns the receiver of a channel into the stream that tonic requires.
struct Batches<T>(mpsc::Receiver<T>);

impl<T> Stream for Batches<T> {
    type Item = T;

    fn poll_next(
        mut self: Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<T>> {
        self.0.poll_recv(cx)
    }
}

/// The opposite direction of a stream that a peer has opened. This member uses it if it cannot dial the peer.
pub(crate) type Back = Pin<Box<dyn Stream<Item = Result<wire::PeerBatch, Status>> + Send>>;

/// Handles an incoming stream. It checks the hello and then passes all messages to the inbox.
pub(crate) async fn serve_exchange(
    transport: &Transport,
    inbox: &Arc<dyn Inbox>,
    request: Request<Streaming<wire::PeerBatch>>,
) -> Result<Response<Back>, Status> {
    let mut batches = request.into_inner();
    let first = batches.message().await?;
    let hello = first.as_ref().and_then(|batch| batch.hello.as_ref());
    let hello =
        hello.ok_or_else(|| Status::invalid_argument("the stream begins without a hello"))?;
    let hello = transport.inner.admit(hello)?;
    let from = hello.member_id;
    transport.introduce(from, hello.peer_urls.clone());
    let peer_metrics = transport.inner.metrics.peer(from);
    let (alive, back) = mpsc::channel(CONNECTION_BATCHES_MAX);
    let (inbox, inner) = (inbox.clone(), transport.inner.clone());
    let link = BackLink { since: inner.runtime.now(), batches: alive.clone() };
    lock(&inner.backs).insert(from, link);
    let reader: BoxFuture<'static, ()> = Box::pin(async move {
        let mut changes = inner.changes.load(Ordering::Relaxed);
        loop {
            let batch = tokio::select! {
                biased;
                () = alive.closed() => break,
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
            // NB: A removed member that does not know of its removal continues to send on its existing stream.
            // End this stream, because the member is only told about its removal when it dials again (scenario
            // removed-while-away).
            let now = inner.changes.load(Ordering::Relaxed);
            if std::mem::replace(&mut changes, now) != now && inbox.admit(&hello).is_err() {
                break;
            }
            inner.deliver(from, &peer_metrics, batch);
        }
        let mut backs = lock(&inner.backs);
        // The peer may have opened a newer stream in the meantime.
        if backs.get(&from).is_some_and(|back| back.batches.same_channel(&alive)) {
            backs.remove(&from);
        }
        drop(backs);
        inbox.connection_lost(from);
        drop(alive);
    });
    drop(transport.runtime().spawn(Executor::Serve, "peer stream", reader));
    Ok(Response::new(Box::pin(Batches(back))))
}
