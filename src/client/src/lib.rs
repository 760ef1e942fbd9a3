//! A client for a cluster with several endpoints, with or without TLS.
//!
//! A [`Client`] has a [`Channel`] to each endpoint and sends a request over any connected one. If
//! none is connected, it tries all of them until the deadline of the call. The same happens if a
//! connection breaks before the request was sent. This is always safe, because no server has seen
//! the request.
//!
//! After a request was sent, the rule of etcd's client applies. If the response is `Unavailable`, a
//! read is repeated with the next endpoint. A write is not repeated, because the server may have
//! executed it, and only the caller knows whether a second execution would be wrong.
//!
//! A learner rejects most requests. They go to another endpoint, too.
//!
//! A server may freeze while its connections stay open. The client notices this because the server
//! does not respond to a ping. Then reads, watches and renewals of leases go to another endpoint,
//! and so do new writes.
//!
//! - [`Client`] has methods for the unary calls that the tools need. [`watch`](Client::watch)
//!   returns a watch that survives a broken connection ([`Watcher`](watch::Watcher)), and
//!   [`keep_alive`](Client::keep_alive) renews a lease.
//! - [`queue_up`](Client::queue_up) and [`first_in_queue`](Client::first_in_queue) get locks and
//!   win elections.
//! - [`unless_silent`](Client::unless_silent) and [`patient`](Client::patient) have time limits
//!   that suit a slow link.
//! - [`Credentials`] say who the user is. The client authenticates at its first call.
//! - [`servers`] finds the endpoints of a cluster in DNS.
//! - [`Error`] has the same messages as in etcd's Go client, because scripts depend on them.
//!
//! Left out: load balancing (a call uses the first connected channel).
//!
//! # Example
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use mainstay_client::{Client, Options};
//! use mainstay_proto::etcdserverpb::{PutRequest, RangeRequest};
//! use mainstay_runtime::tokio::{Settings, Tokio};
//!
//! Tokio::start(Settings::default(), |runtime| async move {
//!     let options = Options { endpoints: vec!["localhost:2379".into()], ..Options::default() };
//!     let client = Client::new(&runtime, &options).unwrap();
//!     let timeout = Some(Duration::from_secs(5));
//!
//!     let put = PutRequest { key: "colour".into(), value: "blue".into(), ..Default::default() };
//!     client.put(put, timeout).await.unwrap();
//!     let get = RangeRequest { key: "colour".into(), ..Default::default() };
//!     assert_eq!(client.range(get, timeout).await.unwrap().kvs[0].value, "blue");
//! })
//! .unwrap();
//! ```

#![warn(missing_docs)]
#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod auth;
mod calls;
mod concurrency;
mod dns;
mod endpoint;
mod error;
mod lease;
pub mod recover;
mod silence;
mod snapshot;
mod watch;

use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mainstay_net::{Change, Channel, ChannelOptions, Http2, Page, was_not_sent};
use mainstay_runtime::{Instant, Runtime, timeout};
use mainstay_tls::{ClientTls, ClientTlsOptions, Platform, TlsError};
use tokio::sync::watch as latest;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Response, Status};

pub use self::auth::Credentials;
use self::auth::Token;
pub use self::dns::servers;
pub use self::endpoint::{BadEndpoint, Endpoint};
pub use self::error::{Error, Rejection};
pub use self::watch::WatchSpec;

/// The HTTP/2 stream window, which limits how much of a backup or a large range is in flight. It
/// fills a link of 1 Gbit/s with a round trip of 130 ms.
const WINDOW_BYTES: usize = 16 << 20;

/// Without TLS, a server closes connections that send pings more often than this. It is the default
/// of `--grpc-keepalive-min-time`.
const PLAIN_PING_INTERVAL_MIN: Duration = Duration::from_secs(5);

/// The connection settings of a client.
#[derive(Clone, Debug)]
pub struct Options {
    /// The addresses of the servers. See [`Endpoint`] for their formats.
    pub endpoints: Vec<String>,
    /// How the client proves who its user is.
    pub credentials: Credentials,
    /// The TLS settings.
    pub tls: ClientTlsOptions,
    /// Whether an endpoint without a scheme uses TLS.
    pub tls_by_default: bool,
    /// The time limit for one attempt to connect.
    pub dial_timeout: Duration,
    /// After this time without data on a connection, the client sends a ping. Without TLS, it waits
    /// for at least five seconds.
    pub keepalive_time: Duration,
    /// How long to wait for the response to that ping.
    pub keepalive_timeout: Duration,
    /// The maximum size of a request.
    pub send_bytes_max: usize,
    /// The maximum size of a response.
    pub receive_bytes_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            endpoints: vec!["127.0.0.1:2379".to_owned()],
            tls: ClientTlsOptions::default(),
            credentials: Credentials::None,
            tls_by_default: false,
            dial_timeout: Duration::from_secs(2),
            keepalive_time: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(6),
            send_bytes_max: 2 << 20,
            receive_bytes_max: i32::MAX as usize,
        }
    }
}

/// Why a client could not be made.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// An endpoint is invalid.
    #[error(transparent)]
    Endpoint(#[from] BadEndpoint),
    /// A certificate or key cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// There are no endpoints.
    #[error("etcdclient: no available endpoints")]
    NoEndpoints,
}

/// Whether a call may be repeated if its result is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The call changes nothing, so it may be repeated.
    Reads,
    /// The call may change something, so it must not be repeated.
    Writes,
}

/// The pause before a read is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// The maximum number of times that a read is repeated.
const RETRIES_MAX: u32 = 100;

/// How often a client without a connection asks its channels to connect. Their backoff decides
/// whether they try.
const CONNECT_PAUSE: Duration = Duration::from_millis(50);

/// A client of one cluster. Clones share the connections.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Channels>,
    /// Whether a call's time limit is an idle timeout instead of a deadline for the whole response.
    is_patient: bool,
}

/// The channels of a client, and what all calls on them use.
struct Channels {
    runtime: Runtime,
    channels: Vec<Channel>,
    /// The index of the preferred channel. It changes when the channel fails.
    first: AtomicUsize,
    /// Incremented whenever a channel connects, fails to connect or disconnects. This wakes the
    /// calls that wait for a connection.
    changes: latest::Receiver<u64>,
    /// Why the last attempt to connect failed.
    failure: Arc<Mutex<Option<String>>>,
    credentials: Credentials,
    token: Mutex<Token>,
    send_bytes_max: usize,
    receive_bytes_max: usize,
}

impl Client {
    /// Makes a client. It reads files but does not connect yet.
    ///
    /// Fails if an endpoint or a TLS file cannot be used.
    pub fn new(runtime: &Runtime, options: &Options) -> Result<Self, ConnectError> {
        let endpoints: Vec<Endpoint> =
            options.endpoints.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
        if endpoints.is_empty() {
            return Err(ConnectError::NoEndpoints);
        }
        let speaks_tls = |it: &Endpoint| it.tls.unwrap_or(options.tls_by_default);
        let tls = if endpoints.iter().any(speaks_tls) {
            Some(Arc::new(ClientTls::load(options.tls.clone(), Platform::of(runtime))?))
        } else {
            None
        };
        let (tell, changes) = latest::channel(0);
        let tell = Arc::new(tell);
        let failure = Arc::new(Mutex::new(None));
        let channels = endpoints.into_iter().map(|endpoint| {
            let tell = tell.clone();
            let failure = failure.clone();
            let tls = if speaks_tls(&endpoint) { tls.clone() } else { None };
            let interval_min = if tls.is_some() { Duration::ZERO } else { PLAIN_PING_INTERVAL_MIN };
            let channel_options = ChannelOptions {
                tls,
                http2: Http2 {
                    keepalive_interval: options.keepalive_time.max(interval_min),
                    keepalive_timeout: options.keepalive_timeout,
                    ..Http2::default()
                },
                connect_timeout: options.dial_timeout,
                on_change: Some(Arc::new(move |change| {
                    if let Change::Failed(reason) | Change::Lost(reason) = change {
                        *failure.lock().unwrap_or_else(PoisonError::into_inner) =
                            Some(reason.clone());
                    }
                    tell.send_modify(|count: &mut u64| *count = count.wrapping_add(1));
                })),
                ..ChannelOptions::new(endpoint.address)
            };
            Channel::new(runtime, channel_options.with_window(WINDOW_BYTES))
        });
        Ok(Self {
            shared: Arc::new(Channels {
                runtime: runtime.clone(),
                channels: channels.collect(),
                first: AtomicUsize::new(0),
                changes,
                failure,
                credentials: options.credentials.clone(),
                token: Mutex::new(Token::Unknown),
                send_bytes_max: options.send_bytes_max,
                receive_bytes_max: options.receive_bytes_max,
            }),
            is_patient: false,
        })
    }

    /// Returns the runtime of the client.
    pub fn runtime(&self) -> &Runtime {
        &self.shared.runtime
    }

    /// Sends a plain HTTP GET request for `path` to the first endpoint.
    ///
    /// # Errors
    /// If the server does not send the page within `limit`.
    pub async fn page(&self, path: &'static str, limit: Option<Duration>) -> io::Result<Page> {
        let deadline = limit.map(|limit| self.shared.runtime.now() + limit);
        let page = self.shared.channels[0].page(path);
        self.until(deadline, page).await.map_err(io::Error::other)?
    }

    /// Like [`Client::page`], for [`Channel::own_page`].
    ///
    /// # Errors
    /// If the server does not send the page within `limit`.
    pub async fn own_page(
        &self,
        path: &'static str,
        body: Option<Vec<u8>>,
        limit: Duration,
    ) -> io::Result<Page> {
        let deadline = self.shared.runtime.now() + limit;
        let page = self.shared.channels[0].own_page(path, body.map(Into::into));
        self.until(Some(deadline), page).await.map_err(io::Error::other)?
    }

    /// Waits until one of the channels is connected, and returns it.
    async fn connected(&self) -> Channel {
        let shared = &self.shared;
        let mut changes = shared.changes.clone();
        loop {
            changes.mark_unchanged();
            let count = shared.channels.len();
            let first = shared.first.load(Ordering::Relaxed) % count;
            let mut in_order = (first..count).chain(0..first);
            if let Some(i) = in_order.find(|i| shared.channels[*i].is_connected()) {
                // If this channel fails, `move_on` must choose the one after it.
                shared.first.store(i, Ordering::Relaxed);
                return shared.channels[i].clone();
            }
            shared.channels.iter().for_each(Channel::connect);
            tokio::select! {
                biased;
                // `changed` cannot fail, because the channels keep its sender alive.
                _ = changes.changed() => {}
                () = shared.runtime.sleep(CONNECT_PAUSE) => {}
            }
        }
    }

    /// Waits for `response`, but fails with `Unavailable` if the server stops responding to pings,
    /// so that the caller can try another endpoint. With only one endpoint, it keeps waiting.
    async fn unless_frozen<T>(
        &self,
        channel: &Channel,
        response: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        if self.shared.channels.len() == 1 {
            return response.await;
        }
        tokio::select! {
            biased;
            response = response => response,
            () = channel.silent() => Err(Status::unavailable("the server does not respond to \
                pings")),
        }
    }

    /// Makes the next call prefer the next endpoint. Also starts to reconnect all channels, because
    /// a call would skip a disconnected endpoint.
    fn move_on(&self) {
        self.shared.channels.iter().for_each(Channel::connect);
        self.shared.first.fetch_add(1, Ordering::Relaxed);
    }

    /// Tells whether a learner has rejected a request, and there is another endpoint to try. Such a
    /// request had no effect, so even a write can be repeated.
    fn needs_voter(&self, status: &Status) -> bool {
        Rejection::of(status) == Some(Rejection::Learner) && self.shared.channels.len() > 1
    }

    /// Runs a unary `call` with retries, until it succeeds, fails permanently, or exceeds `limit`.
    /// `effect` says whether to retry a call that the server may already have executed.
    async fn run<T, F, A>(
        &self,
        effect: Effect,
        limit: Option<Duration>,
        mut call: F,
    ) -> Result<T, Error>
    where
        F: FnMut(Channel, Option<AsciiMetadataValue>) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let runtime = &self.shared.runtime;
        let deadline = limit.map(|limit| runtime.now() + limit);
        let mut attempts = 0;
        let mut logins = 0;
        loop {
            let (channel, token) = self.until(deadline, self.authenticated()).await??;
            let response = call(channel.clone(), token);
            let response = async {
                match effect {
                    Effect::Reads => self.unless_frozen(&channel, response).await,
                    Effect::Writes => response.await,
                }
            };
            let response = match limit {
                Some(limit) if self.is_patient => {
                    self.unless_silent(limit, response).await.map_err(|_| Error::Deadline(None))
                }
                _ => self.until(deadline, response).await,
            };
            let status = match response? {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };

            let has_new_login = self.renews_token(status.message(), &mut logins);
            if has_new_login {
                continue;
            }
            attempts += 1;
            let may_repeat = self.needs_voter(&status)
                || (effect == Effect::Reads && status.code() == Code::Unavailable);
            let repeats = was_not_sent(&status) || (may_repeat && attempts < RETRIES_MAX);
            if !repeats {
                return Err(Error::of(status));
            }
            self.move_on();
            self.until(deadline, runtime.sleep(RETRY_PAUSE)).await?;
        }
    }

    /// Waits for a future until a deadline.
    async fn until<T>(
        &self,
        deadline: Option<Instant>,
        future: impl Future<Output = T>,
    ) -> Result<T, Error> {
        let Some(deadline) = deadline else { return Ok(future.await) };
        let runtime = &self.shared.runtime;
        let left = deadline.saturating_since(runtime.now());
        timeout(runtime, left, future).await.map_err(|_| Error::Deadline(self.last_failure()))
    }

    fn last_failure(&self) -> Option<String> {
        self.shared.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[cfg(test)]
mod tests;
