//! The accept loop. It passes the requests of all connections to a service.
//!
//! Each connection is a task on one of the listener's [`Threads`]. It finds out the protocol (with
//! or without TLS, and HTTP/2 or HTTP/1). Then it polls the connection in turns over a
//! [corked](crate::http2::cork) socket. Each request is a future, which runs as a part of the same
//! task.
//!
//! There are three phases, and all connections are notified of each change:
//! - *Serve*.
//! - *Drain*: the listener is closed, clients are told to disconnect (GOAWAY, `Connection: close`),
//!   and running requests may finish.
//! - *Abort*: all connections are dropped.
//!
//! [`Serving::shutdown`] goes through these phases. Dropping [`Serving`] aborts at once.
//!
//! Invariants:
//! - A slow or silent client needs one task and limited memory, and it does not delay other
//!   clients. The handshake and the detection of the protocol happen in the task of the connection,
//!   with a time limit.
//! - If the limit [`Options::connections`] is reached, a new connection waits until another one has
//!   ended or given way. Further connections wait in the queue of the kernel.
//! - An error of `accept` never ends the loop.
//! - Clients cannot fill the log. A listener writes one line per [`WARN_INTERVAL`] about each
//!   problem, and a limited number about all problems together ([`LogLimit`]).
//!
//! Left out: HTTP/2 after `Upgrade: h2c` (such requests are served as HTTP/1, as in etcd), and
//! HTTP/3.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use mainstay_runtime::{Address, Executor, Listener, LogLimit, Runtime, Stream, latest, timeout};
use tokio::sync::mpsc;
use tower_service::Service;

use super::body::RequestBody;
use super::connection::connection;
use super::threads::{Place, Threads};
use crate::connections::Slot;
use crate::http2::hyper_rt::Clock;
use crate::options::Options;

/// The pause after a failed `accept`, which usually means that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How often a listener logs that it has no free connections or descriptors, or that it rejects a
/// client.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// How long to wait for the end of aborted connections.
const ABORT_WAIT: Duration = Duration::from_secs(2);

/// A service that responds to requests. It must always be ready, because nobody calls `poll_ready`.
pub trait Handler:
    Service<
        Request<RequestBody>,
        Response = Response<Self::Body>,
        Error = Infallible,
        Future: Send + 'static,
    > + Clone
    + Send
    + Sync
    + 'static
{
    /// The body of its responses.
    type Body: http_body::Body<Data = Bytes, Error: Into<axum::BoxError>> + Send + 'static;
}

impl<S, B> Handler for S
where
    S: Service<
            Request<RequestBody>,
            Response = Response<B>,
            Error = Infallible,
            Future: Send + 'static,
        > + Clone
        + Send
        + Sync
        + 'static,
    B: http_body::Body<Data = Bytes, Error: Into<axum::BoxError>> + Send + 'static,
{
    type Body = B;
}

#[derive(Debug, Default)]
pub(crate) struct Stats {
    open: AtomicUsize,
    accepted: AtomicU64,
}

impl Stats {
    #[cfg(test)]
    pub(crate) fn open(&self) -> usize {
        self.open.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(crate) fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Serve,
    Drain,
    Abort,
}

/// A running listener. Dropping it drops its connections.
pub struct Serving {
    runtime: Runtime,
    address: Address,
    #[cfg(test)]
    stats: Arc<Stats>,
    phase: latest::Sender<Phase>,
    /// This channel is closed when the accept loop and all connections have ended.
    gone: mpsc::Receiver<Infallible>,
}

impl Serving {
    pub fn address(&self) -> &Address {
        &self.address
    }

    #[cfg(test)]
    pub(crate) fn stats(&self) -> &Arc<Stats> {
        &self.stats
    }

    /// Stops accepting connections, and tells the clients to disconnect when their requests have
    /// ended.
    pub fn drain(&self) {
        self.phase.send_modify(|phase| *phase = Phase::Drain);
    }

    /// Waits until all connections have ended after [`Serving::drain`].
    pub async fn drained(&mut self) {
        self.gone.recv().await;
    }

    /// Stops accepting connections. Running requests may finish within the time `drain`, and the
    /// others are dropped. Returns whether all connections ended on their own.
    pub async fn shutdown(mut self, drain: Duration) -> bool {
        self.drain();
        let drained = timeout(&self.runtime, drain, self.gone.recv()).await.is_ok();
        self.phase.send_modify(|phase| *phase = Phase::Abort);
        if drained {
            return true;
        }
        let aborted = timeout(&self.runtime, ABORT_WAIT, self.gone.recv()).await;
        if aborted.is_err() {
            tracing::warn!("some connections did not end in time");
        }
        false
    }
}

/// Serves a listener's connections with clones of `service`, on the runtime's serving executor.
pub fn serve<S: Handler>(
    runtime: &Runtime,
    listener: Box<dyn Listener>,
    options: Options,
    service: S,
) -> Serving {
    serve_on(&Threads::new(vec![runtime.clone()]), listener, options, vec![service])
}

/// Serves a listener's connections on several threads. Each thread has a service of its own. The
/// first thread also accepts the connections, so it must be the one on which the listener was
/// opened.
///
/// # Panics
/// If there is not one service for each thread.
pub fn serve_on<S: Handler>(
    threads: &Arc<Threads>,
    listener: Box<dyn Listener>,
    options: Options,
    services: Vec<S>,
) -> Serving {
    let stats = Arc::new(Stats::default());
    let (phase, phases) = latest::channel(Phase::Serve);
    let (alive, gone) = mpsc::channel(1);
    let address = listener.local_addr();
    let runtimes = threads.runtimes();
    assert_eq!(runtimes.len(), services.len(), "each thread needs a service");
    let runtime = &runtimes[0];
    let problems = Arc::new(LogLimit::new(runtime, WARN_INTERVAL));

    let sites = runtimes.iter().zip(services).map(|(runtime, service)| {
        let shared = Shared {
            runtime: runtime.clone(),
            clock: Clock::new(runtime.clone()),
            options: options.clone(),
            stats: stats.clone(),
            problems: problems.clone(),
            gate: Default::default(),
        };
        Site { shared: Arc::new(shared), service }
    });

    let accepting = accept(threads.clone(), sites.collect(), listener, phases, alive);
    runtime.spawn(Executor::Serve, "accept", accepting);
    Serving {
        runtime: runtime.clone(),
        address,
        #[cfg(test)]
        stats,
        phase,
        gone,
    }
}

/// A thread's service, and what its connections share.
struct Site<S> {
    shared: Arc<Shared>,
    service: S,
}

impl<S: Handler> Site<S> {
    /// Serves a connection on this thread, until it ends or the listener aborts. `moves` means that
    /// another thread has accepted it.
    fn spawn_connection(
        &self,
        stream: Box<dyn Stream>,
        moves: bool,
        mut phases: latest::Receiver<Phase>,
        open: Open,
    ) {
        let shared = self.shared.clone();
        let service = self.service.clone();
        let open = Arc::new(open);
        self.shared.runtime.spawn(Executor::Serve, "connection", async move {
            let Some(stream) = moved(stream, moves) else { return };
            let mut aborts = phases.clone();
            tokio::select! {
                biased;
                () = reached(&mut aborts, Phase::Abort) => {}
                () = connection(&shared, stream, service, &mut phases, open) => {}
            }
        });
    }
}

/// The data that the connections of one thread share.
pub(crate) struct Shared {
    pub(crate) runtime: Runtime,
    pub(crate) clock: Clock,
    pub(crate) options: Options,
    pub(crate) stats: Arc<Stats>,
    /// Rate-limits the log lines about rejected clients.
    pub(crate) problems: Arc<LogLimit>,
    /// The queue in which the thread's CPU-heavy connections wait to run.
    pub(crate) gate: std::sync::Mutex<super::turns::Gate>,
}

/// Accepts connections until shutdown begins, and spawns each one on the least loaded thread.
/// `sites` has one entry per thread. Each connection holds a clone of `alive`, so that channel
/// closes when this loop and all connections have ended.
async fn accept<S: Handler>(
    threads: Arc<Threads>,
    sites: Vec<Site<S>>,
    mut listener: Box<dyn Listener>,
    mut phases: latest::Receiver<Phase>,
    alive: mpsc::Sender<Infallible>,
) {
    let address = listener.local_addr().to_string();
    let shared = &*sites[0].shared;
    let runtime = &shared.runtime;
    // NB: Use a rate limiter other than `Shared::problems`, so that a flood of rejected clients
    // cannot suppress these warnings.
    let problems = LogLimit::new(runtime, WARN_INTERVAL);
    loop {
        let accepted = tokio::select! {
            biased;
            () = reached(&mut phases, Phase::Drain) => {
                // NB: Drop the listener before `alive`. Once `alive` closes, the caller may bind
                // the same Unix socket path again, and a later drop would remove the new socket
                // file.
                drop(listener);
                return;
            }
            accepted = accept_one(shared, &mut *listener, &address, &problems) => accepted,
        };
        let (stream, slot) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                problems.log("", &error.to_string(), |since, left_out| {
                    tracing::warn!(address, %error, since, left_out, "accepting a connection \
                        failed");
                });
                runtime.sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        if mainstay_runtime::buggify!("accept_hangs_up") {
            continue;
        }

        let place = threads.choose();
        let site = &sites[place.number];
        let moves = place.number != 0;
        let open = Open::new(&shared.stats, &alive, slot, place);
        site.spawn_connection(stream, moves, phases.clone(), open);
    }
}

/// Waits for a new connection on the listener at `address`, and then for a slot for it.
async fn accept_one(
    shared: &Shared,
    listener: &mut dyn Listener,
    address: &str,
    problems: &LogLimit,
) -> std::io::Result<(Box<dyn Stream>, Slot)> {
    let stream = listener.accept().await?;
    let connections = &shared.options.connections;
    if connections.is_full() {
        let max = connections.max;
        problems.log("", "too many connections", |since, left_out| {
            tracing::warn!(
                address,
                max,
                since,
                left_out,
                "too many connections; new ones displace those without a login, or wait"
            );
        });
    }
    let slot = connections.enter(&shared.runtime, &stream.peer_addr()).await;
    Ok((stream, slot))
}

/// Registers `stream` with the current thread if `moves` is set, which means that another thread
/// accepted it. Returns `None` if that fails.
fn moved(stream: Box<dyn Stream>, moves: bool) -> Option<Box<dyn Stream>> {
    if !moves {
        return Some(stream);
    }
    let from = stream.peer_addr();
    let moved = stream.move_here();
    moved.inspect_err(|error| tracing::warn!(from, %error, "a connection was lost")).ok()
}

/// A guard that counts a connection as open: in the statistics, the connection limit and its
/// thread's load. Shutdown waits until all guards are dropped.
#[derive(Debug)]
pub(crate) struct Open {
    stats: Arc<Stats>,
    _alive: mpsc::Sender<Infallible>,
    pub(super) slot: Arc<Slot>,
    _place: Place,
}

impl Open {
    fn new(stats: &Arc<Stats>, alive: &mpsc::Sender<Infallible>, slot: Slot, place: Place) -> Self {
        stats.open.fetch_add(1, Ordering::Relaxed);
        stats.accepted.fetch_add(1, Ordering::Relaxed);
        Self { stats: stats.clone(), _alive: alive.clone(), slot: Arc::new(slot), _place: place }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.stats.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Waits until the listener reaches `phase` or a later one, or until `Serving` is dropped.
pub(crate) async fn reached(phases: &mut latest::Receiver<Phase>, phase: Phase) {
    let _ = phases.wait_for(|now| *now >= phase).await;
}
