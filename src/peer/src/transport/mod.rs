//! The transport between members: `mainstay.internal.Peer` over HTTP/2.
//!
//! Each member dials each other one twice, once for each [`Lane`], and sends on its own streams. If
//! a member cannot dial a peer, it sends on the streams that the peer opened, in the other
//! direction. So two members reach each other while at least one of them can dial.
//!
//! ```text
//!   send() → queue of the lane → its task ──── dial, hello, batches ──────→ Exchange handler →
//!   Inbox
//!                                       └─ batches, if dialling fails ──→ the peer's own task →
//!                                       Inbox
//! ```
//!
//! Invariants:
//! - [`send`](Transport::send) never waits. If the queue is full, a proposal is rejected. Any other
//!   message is lost, and the inbox is notified.
//! - Before the hello of a stream was accepted ([`Inbox::admit`]), nothing else is read from the
//!   stream, in either direction. The hello is checked again when the members or the level have
//!   changed, and the sender repeats it before any message about a new term of its log. Its version
//!   must fit too ([`protocol`]).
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

mod exchange;
mod outbox;
mod reports;
mod send_snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mainstay_budget::Budget;
use mainstay_config::Url;
use mainstay_member::outbox::Outbox as _;
use mainstay_metrics::{Metrics, PeerMetrics};
use mainstay_net::{Channel, ChannelOptions, Http2};
use mainstay_proto::internal as wire;
use mainstay_proto::internal::peer_client::PeerClient;
use mainstay_raft::{Envelope, Message, Rejection};
use mainstay_runtime::{
    Address, Executor, Instant, LogLimit, Runtime, TaskHandle, buggify, timeout,
};
use mainstay_store::cluster::level;
use mainstay_store::codec::messages::{self, CodecError};
use mainstay_tls::ClientTls;
use mainstay_types::{ClusterId, HistoryName, Index, NodeId, StoreId};
use prost::Message as _;
use tokio::sync::{Notify, mpsc};
use tonic::{Response, Status};
use tracing::warn;

pub(super) use self::exchange::Batches;
pub use self::exchange::{Back, serve_exchange};
use self::exchange::{Dialer, Told};
pub use self::reports::survey;
use mainstay_member::outbox::{PeerAddress, STALL_MAX};
use mainstay_repair_state::Repairs;
use mainstay_types::hex;

use super::queue::{self, Lane, Queues, WINDOW_BYTES_MAX};
use super::{Hello, Inbox, SIGN_OF_LIFE_INTERVAL, protocol};

/// The pause before a lost connection is dialled again. It doubles up to `REDIAL_MAX`.
pub const REDIAL_MIN: Duration = Duration::from_millis(50);
pub const REDIAL_MAX: Duration = Duration::from_secs(1);

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit for the DNS lookup in `resolve`.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// How often the log repeats a problem with a peer.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// How long a connection between two members may be silent.
#[derive(Clone, Copy, Debug)]
pub struct Silence {
    /// After this time without data, the other side gets a ping.
    pub ping_after: Duration,
    /// The other side has to respond to the ping within this time.
    pub respond_within: Duration,
}

impl Default for Silence {
    fn default() -> Self {
        Self { ping_after: Duration::from_secs(2), respond_within: Duration::from_secs(5) }
    }
}

impl Silence {
    /// Applies the limits to a connection.
    pub fn limit(self, http2: &mut Http2) {
        http2.keepalive_interval = self.ping_after;
        http2.keepalive_timeout = self.respond_within;
    }
}

/// How a member dials its peers.
pub struct Dialling {
    pub tls: Option<Arc<ClientTls>>,
    pub silence: Silence,
}

/// The maximum size of a message. Peers may allow larger requests than this member.
pub const PEER_MESSAGE_BYTES_MAX: usize = 512 << 20;

/// The transport. See the documentation of the module. Clones share the connections.
#[derive(Clone)]
pub struct Transport {
    inner: Arc<Inner>,
}

struct Inner {
    runtime: Runtime,
    own: Hello,
    repairs: Arc<Repairs>,
    tls: Option<Arc<ClientTls>>,
    silence: Silence,
    metrics: Arc<Metrics>,
    /// Limits the rate of log lines about peers that do not follow the protocol.
    problems: LogLimit,
    /// Counts membership changes. After each one, open streams check again whether their peer is
    /// still allowed.
    changes: AtomicU64,
    inbox: Arc<dyn Inbox>,
    queues: Arc<Queues>,
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    /// Members that have connected but are not yet in a configuration that this member knows.
    introduced: Mutex<BTreeMap<NodeId, PeerAddress>>,
    /// The response streams of the connections that peers have opened. They carry this member's
    /// messages while it cannot dial the peer.
    backs: Mutex<BTreeMap<(NodeId, Lane), BackLink>>,
    /// The peers whose last handshake had `is_arbiter`.
    arbiters: Mutex<BTreeSet<NodeId>>,
}

/// The response stream of a connection that a peer has opened. It is the fallback for sending to
/// that peer.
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
        let backs = lock(&self.backs);
        let batches = &backs.get(&(id, lane))?.batches;
        if batches.is_closed() { None } else { Some(batches.clone()) }
    }

    /// Builds the handshake message that identifies this member to the peer `to`.
    fn hello(&self, to: NodeId) -> wire::PeerHello {
        let own = &self.own;
        let to_store_id = self.inbox.store_of(to);
        let lineage = &self.repairs.lineage;
        wire::PeerHello {
            to_store_id: to_store_id.unwrap_or(0),
            to_durable_index: to_store_id.map_or(0, |id| lineage.watermark_of(StoreId(id)).0),
            origin: self.repairs.origin().unwrap_or_default().0,
            history: Some((&lineage.history()).into()),
            cluster_id: own.cluster_id.0,
            member_id: own.member_id.0,
            to_member_id: to.0,
            name: own.name.clone(),
            peer_urls: own.peer_urls.clone(),
            version: protocol::version(self.inbox.supported_level()),
            min_version: protocol::version_min(self.inbox.cluster_level()),
            store_id: own.store_id,
            boot: own.boot,
            is_arbiter: own.is_arbiter,
            release: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// Checks a peer's handshake, and returns the peer's id if it may send messages. Stops this
    /// member if the handshake reveals a rolled-back WAL or an unsupported format level.
    fn admit(&self, wire: &wire::PeerHello) -> Result<NodeId, Status> {
        let hello = read_hello(wire);
        self.inbox.admit(&hello).map_err(Status::failed_precondition)?;
        self.check_watermark(wire.to_durable_index).map_err(Status::failed_precondition)?;

        let supported = self.inbox.supported_level();
        // A peer that lags may still name an older level.
        if let Err(error) = level::check_not_newer(protocol::cluster_level(wire), supported) {
            self.inbox.unreadable(error.to_string());
        }
        if let Err(error) = protocol::check(wire, supported, self.inbox.cluster_level()) {
            let remote_peer_id = hex(hello.member_id);
            self.problems.log(&remote_peer_id, "version", |since, left_out| {
                warn!(remote_peer_id, error, since, left_out, "rejected stream from remote peer");
            });
            return Err(Status::failed_precondition(error));
        }

        self.metrics.peer(hello.member_id).set_release(&wire.release);
        if hello.is_arbiter {
            lock(&self.arbiters).insert(hello.member_id);
        } else {
            lock(&self.arbiters).remove(&hello.member_id);
        }
        let committed = hello.history.map(|it| it.position(it.committed)).unwrap_or_default();
        let has_changed = self.repairs.lineage.note_commit(hello.member_id, committed);
        if has_changed {
            self.inbox.committed_elsewhere();
        }
        Ok(hello.member_id)
    }

    /// Stops this member if a peer remembers a higher watermark than its WAL has reached.
    fn check_watermark(&self, remembered: u64) -> Result<(), String> {
        let checked = self.repairs.lineage.check_watermark(Index(remembered));
        checked.inspect_err(|proof| self.inbox.rolled_back(proof.clone()))
    }

    /// Reports a broken stream to the driver. Only a broken control lane suggests that the peer has
    /// crashed. A broken bulk lane just means lost messages.
    fn broken(&self, peer: NodeId, lane: Lane) {
        match lane {
            Lane::Control => self.inbox.connection_lost(peer),
            Lane::Bulk => self.inbox.unreachable(peer),
        }
    }

    /// Tells the driver about an outgoing message that was dropped because its queue is full.
    fn refused(&self, envelope: Envelope) {
        let Envelope { from, to, term, message } = envelope;
        let Message::Propose { proposals } = message else { return self.inbox.unreachable(to) };
        // These proposals were never sent, so reject them now instead of letting them time out.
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
        self.repairs.lineage.note_watermark(StoreId(hello.store_id), Index(batch.durable_index));
        for &wire::Watermark { store_id, index } in &batch.watermarks {
            if store_id != self.own.store_id {
                self.repairs.lineage.note_watermark(StoreId(store_id), Index(index));
            } else if self.check_watermark(index).is_err() {
                return;
            }
        }

        peer_metrics.received_bytes.add_len(batch.encoded_len());
        let messages = self.decode(from, peer_metrics, batch);
        if !messages.is_empty() && !buggify!("transport_loses_a_batch") {
            self.inbox.messages(messages);
        }
    }

    /// Returns the valid messages of a batch from the peer `from`, and reports the others.
    fn decode(
        &self,
        from: NodeId,
        peer_metrics: &PeerMetrics,
        batch: wire::PeerBatch,
    ) -> Vec<Envelope> {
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
                // Stop the member. If the entry were just dropped, the leader would resend it for
                // ever.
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
        messages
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
        is_arbiter: hello.is_arbiter,
        origin: HistoryName::new(hello.origin),
        history: hello.history.as_ref().map(Into::into),
    }
}

fn encode_batch(messages: &[Envelope]) -> wire::PeerBatch {
    let messages = messages.iter().map(messages::encode).collect();
    wire::PeerBatch { messages, ..wire::PeerBatch::default() }
}

struct Peer {
    address: PeerAddress,
    control: Outlet,
    bulk: Outlet,
    link: Arc<Mutex<Option<Link>>>,
    peer_metrics: Arc<PeerMetrics>,
}

/// The queue of one lane to a peer, and the task that empties it.
struct Outlet {
    queue: queue::Sender,
    task: TaskHandle,
}

impl Peer {
    fn queue(&self, lane: Lane) -> &queue::Sender {
        match lane {
            Lane::Control => &self.control.queue,
            Lane::Bulk => &self.bulk.queue,
        }
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.control.task.abort();
        self.bulk.task.abort();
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
    pub fn new(
        runtime: Runtime,
        own: Hello,
        repairs: Arc<Repairs>,
        Dialling { tls, silence }: Dialling,
        metrics: Arc<Metrics>,
        budget: Budget,
        inbox: Arc<dyn Inbox>,
    ) -> Self {
        Self {
            inner: Arc::new(Inner {
                problems: LogLimit::new(&runtime, WARN_INTERVAL),
                runtime,
                own,
                repairs,
                tls,
                silence,
                metrics,
                changes: AtomicU64::new(0),
                inbox,
                queues: Queues::new(budget),
                peers: Mutex::default(),
                introduced: Mutex::default(),
                backs: Mutex::default(),
                arbiters: Mutex::default(),
            }),
        }
    }

    /// Adds a peer that has connected but is not in this member's configuration. A new member
    /// starts with an empty configuration, and could otherwise not respond to its leader.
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
        let link = Arc::new(Mutex::new(None));
        let peer_metrics = self.inner.metrics.peer(id);
        let control_lost = Arc::new(Notify::new());
        let start_lane = |lane| {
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
                told: Told::default(),
                problems: LogLimit::new(&self.inner.runtime, WARN_INTERVAL),
            };
            let task = self.inner.runtime.spawn(Executor::Serve, "peer", dialer.run());
            Outlet { queue, task }
        };
        let control = start_lane(Lane::Control);
        let bulk = start_lane(Lane::Bulk);
        Peer { address, control, bulk, link, peer_metrics }
    }

    /// Returns a client for calls to a peer, if there is a connection at the moment.
    pub fn client(&self, id: NodeId) -> Option<Client> {
        let peers = lock(&self.inner.peers);
        let channel = lock(&peers.get(&id)?.link).as_ref()?.channel.clone();
        Some(limited(PeerClient::new(channel)))
    }

    /// Returns a client for the peer `id` on a new connection, separate from those for Raft
    /// messages.
    pub fn dial_again(&self, id: NodeId) -> Result<Client, Status> {
        let Inner { runtime, tls, silence, peers, .. } = &*self.inner;
        // Prefer the URL that the control lane is connected to. Without a connection, use the
        // peer's first URL.
        let url = lock(peers).get(&id).and_then(|peer| {
            let working = lock(&peer.link).as_ref().map(|link| link.url.clone());
            working.or_else(|| peer.address.urls.first().cloned())
        });
        let url = url.ok_or_else(|| Status::failed_precondition("the peer has no address"))?;

        let channel = dial(runtime, &url, tls.as_ref(), *silence, self.window_bytes())?;
        Ok(limited(PeerClient::new(channel)))
    }

    pub fn cluster_id(&self) -> ClusterId {
        self.inner.own.cluster_id
    }

    /// Returns the store id of a member, if it is known.
    pub fn store_of(&self, id: NodeId) -> Option<u64> {
        let own = &self.inner.own;
        if id == own.member_id { Some(own.store_id) } else { self.inner.inbox.store_of(id) }
    }

    pub(crate) fn repairs(&self) -> &Repairs {
        &self.inner.repairs
    }

    pub(crate) fn tls(&self) -> Option<&Arc<ClientTls>> {
        self.inner.tls.as_ref()
    }

    /// Runs a call with the time limit for calls between members.
    pub async fn call<T>(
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
pub fn target(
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
        // NB: Never fall back to plaintext. Anybody could respond at that address.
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
    // Use the runtime for peers, because only it knows the source address to connect from.
    Ok(Channel::new(&runtime.for_peers(), options.with_window(window_bytes)))
}

/// Sets a client's limits on the message size to `PEER_MESSAGE_BYTES_MAX`.
fn limited(client: Client) -> Client {
    client
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
}

/// Resolves the name in `url` with a longer timeout than a call has, so that slow DNS does not make
/// a running member look absent. The next call reuses the result.
async fn resolve(runtime: &Runtime, url: &str, tls: Option<&Arc<ClientTls>>) -> Result<(), Status> {
    if let (Address::Tcp { host, .. }, _) = target(url, tls)? {
        drop(timeout(runtime, LOOKUP_TIMEOUT, runtime.resolve(&host)).await);
    }
    Ok(())
}

/// Asks the member at `url` to describe its cluster.
pub async fn describe(
    runtime: &Runtime,
    url: &str,
    tls: Option<&Arc<ClientTls>>,
) -> Result<wire::DescribeResponse, Status> {
    resolve(runtime, url, tls).await?;
    let call = async {
        let mut client = client_at(runtime, url, tls)?;
        client.describe(wire::DescribeRequest { cluster_id: 0 }).await
    };
    in_time(runtime, call).await
}

/// A client for calls to another member.
pub type Client = PeerClient<Channel>;

/// Makes a client for the member at a URL. A member uses it before its transport runs.
///
/// # Errors
/// If the URL is invalid.
pub fn client_at(
    runtime: &Runtime,
    url: &str,
    tls: Option<&Arc<ClientTls>>,
) -> Result<Client, Status> {
    Ok(limited(PeerClient::new(dial(runtime, url, tls, Silence::default(), WINDOW_BYTES_MAX)?)))
}

/// Sends keepalive calls to a peer while that peer streams a long response. Never completes.
pub async fn show_life<T>(runtime: &Runtime, client: Client) -> T {
    loop {
        runtime.sleep(SIGN_OF_LIFE_INTERVAL).await;
        let clock = runtime.clone();
        let mut client = client.clone();
        // Spawn each call instead of awaiting it, because its response queues behind the stream's
        // data.
        drop(runtime.spawn(Executor::Serve, "sign of life", async move {
            let call = client.describe(wire::DescribeRequest::default());
            let _ = timeout(&clock, STALL_MAX, call).await;
        }));
    }
}
