//! The settings of listeners and of HTTP/2.

use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use mainstay_budget::{Account, Budget, Pool, RequestKind};
use mainstay_metrics::Rejections;
use mainstay_tls::ServerTls;

use super::caller::ConnectionInfo;
use super::connections::Connections;

#[derive(Clone)]
pub struct Options {
    /// The kind of client that connects here. It determines the memory pool, the window sizes and
    /// the log messages.
    pub endpoint: Endpoint,
    pub security: Security,
    pub protocols: Protocols,
    /// See [`ConnectionInfo::names_member`].
    pub names_member: bool,
    pub http2: Http2,
    /// The minimum interval between the pings of a client. See `http2/keepalive.rs`.
    pub ping_interval_min: Duration,
    /// The limit on connections. Several listeners share it.
    pub connections: Arc<Connections>,
    /// The budget that connections and requests are charged to.
    pub budget: Option<Budget>,
    /// Chooses the budget account that pays for each request. If `None`, the connection's account
    /// in the endpoint's default pool pays.
    pub payers: Option<Payers>,
    /// Counts what the listener rejects before it becomes a request.
    pub rejections: Arc<Rejections>,
    pub handshake_timeout: Duration,
    /// The time limit for the headers of a request, and for the first bytes of a connection.
    pub head_timeout: Duration,
}

impl Options {
    /// Returns etcd's settings for a listener.
    pub fn new(endpoint: Endpoint, security: Security) -> Self {
        Self {
            endpoint,
            security,
            protocols: Protocols::Both,
            http2: match endpoint {
                Endpoint::Peer => Http2::default(),
                Endpoint::Client | Endpoint::Metrics => Http2::with_window(REQUEST_WINDOW),
            },
            ping_interval_min: Duration::from_secs(5),
            connections: Connections::at_most(usize::MAX),
            budget: None,
            payers: None,
            rejections: Arc::default(),
            names_member: false,
            handshake_timeout: Duration::from_secs(10),
            head_timeout: Duration::from_secs(300),
        }
    }
}

/// Returns the account that pays for a request, and the kind of the request.
pub type Payers =
    Arc<dyn Fn(&Parts, &ConnectionInfo) -> (Option<Account>, RequestKind) + Send + Sync>;

/// The kind of client that connects to a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    Client,
    /// Other members.
    Peer,
    /// Programs that read metrics and health.
    Metrics,
}

impl Endpoint {
    /// Returns the memory pool that pays for a connection until its client is identified.
    pub(super) fn connection_pool(self) -> Pool {
        if self == Self::Peer { Pool::Peers } else { Pool::Unauthenticated }
    }

    /// Returns the memory pool that pays for requests by default.
    pub(super) fn pool(self) -> Pool {
        match self {
            Self::Client => Pool::Clients,
            Self::Peer => Pool::Peers,
            Self::Metrics => Pool::Unauthenticated,
        }
    }

    /// Returns how many initial stream windows should fit into the endpoint's pool.
    pub(super) fn streams_expected(self) -> usize {
        if self == Self::Peer { 16 } else { 2048 }
    }

    /// Returns how many fully grown stream windows should fit into the endpoint's pool.
    pub(super) fn largest_windows(self) -> usize {
        if self == Self::Peer { 4 } else { 16 }
    }
}

#[derive(Clone)]
pub enum Security {
    Plain,
    /// Only TLS. Other connections are closed without a response.
    Tls(Arc<ServerTls>),
    /// With or without TLS. The first byte shows which.
    Either(Arc<ServerTls>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocols {
    /// HTTP/1 and HTTP/2. ALPN or the preface shows which.
    Both,
    /// Only HTTP/1. If a connection begins with the preface of HTTP/2, it is closed.
    Http1,
    /// Only HTTP/2. The server sends its settings first, whatever the client sends.
    Http2,
}

/// The window of a stream before the settings are known (RFC 9113, section 6.9.2).
///
/// NB: h2 0.4 cannot handle a smaller window. When the other side applies it, the window of a
/// stream becomes smaller than the data that was already read. The window only grows when more data
/// is read, but no more data can arrive.
pub(super) const WINDOW_MIN: u32 = 65_535;

/// The stream window for receiving Raft messages, snapshots and responses. A smaller window would
/// limit their throughput between distant machines.
const STREAM_WINDOW: u32 = 1 << 20;

/// The initial stream window for client requests. It is smaller than `STREAM_WINDOW`, because even
/// an unauthenticated client can make the server buffer this much.
const REQUEST_WINDOW: u32 = 256 << 10;

/// The connection window, as a multiple of the stream window. As in grpc-go, only the stream window
/// should make a sender wait.
///
/// NB: h2 counts 256 bytes for each small unread frame, and it ends the connection when they reach
/// half of this window. A stream of renewals or watch requests has one frame per message, which may
/// have only five bytes.
const STREAM_WINDOWS: u32 = 128;

/// The settings of HTTP/2 for both sides of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Http2 {
    /// The number of bytes that a stream may receive before an acknowledgement. At least
    /// [`WINDOW_MIN`].
    pub stream_window: u32,
    /// The number of bytes that all streams of a client's connection may receive together.
    pub connection_window: u32,
    /// The maximum number of open streams per client. `u32::MAX` means no limit.
    pub streams_max: u32,
    pub header_list_max: u32,
    /// The maximum number of bytes that a stream may queue while the window of the other side is
    /// closed.
    pub send_buffer_max: usize,
    /// After this time without data, the other side gets a ping.
    pub keepalive_interval: Duration,
    /// How long to wait for the response to that ping.
    pub keepalive_timeout: Duration,
}

impl Default for Http2 {
    fn default() -> Self {
        Self::with_window(STREAM_WINDOW)
    }
}

impl Http2 {
    fn with_window(stream_window: u32) -> Self {
        Self {
            stream_window,
            connection_window: STREAM_WINDOWS * stream_window,
            streams_max: u32::MAX,
            header_list_max: 32 << 10,
            send_buffer_max: 256 << 10,
            keepalive_interval: Duration::from_secs(2 * 60 * 60),
            keepalive_timeout: Duration::from_secs(20),
        }
    }
}
