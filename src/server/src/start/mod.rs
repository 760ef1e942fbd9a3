//! Starts a member from a configuration and a runtime.
//!
//! The production binary and the simulator both call [`start_with`]. They use the same type of
//! configuration and the same LMDB, and they send the same bytes.
//!
//! The order is the same as in etcd:
//! - Listen on all ports. If a port is in use, the start fails before it changes the disk.
//! - Read the disk, and [`import`] or repair it if necessary ([`recovery`]).
//! - Serve peers.
//! - Publish this member through the log.
//! - Serve clients. By then, the member has applied everything that a quorum had committed before.
//!   So a restarted member never serves old data.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mainstay_api::grpc::Api;
use mainstay_api::http;
use mainstay_config::{AutoCompaction, Config, ETCD_VERSION, Feature, Url, texts};
use mainstay_identity::Settings;
use mainstay_member::common::audit::Audit;
use mainstay_member::common::{NodeStatus, Repairs, StopReason};
use mainstay_member::driver::{Event, log_changes};
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::auto_compaction::{self, Retention};
use mainstay_member::maintenance::corruption::{self, Check};
use mainstay_member::maintenance::scrub::Scrubber;
use mainstay_member::maintenance::{
    Periodic, auto_backup, auto_defrag, disk_monitor, erasure, first_level, health_monitor,
    identity, old_files, repair_triggers,
};
use mainstay_net::grpc::Split;
use mainstay_net::grpc::traces::Tracer;
use mainstay_net::tls::TlsError;
use mainstay_net::{Connections, Endpoint, Options, Serving, Threads, serve, serve_on};
use mainstay_raft as raft;
use mainstay_runtime::{
    Address, BoxFuture, Disk, Executor, Listener, Lock, LogLimit, Runtime, latest, timeout,
};
use mainstay_storage::Storage;
use mainstay_store::cluster::{Membership, Version};
use mainstay_store::datadir::force_new_cluster::stand_alone;
use mainstay_store::datadir::import::ImportError;
use mainstay_store::datadir::salvage::Loss;
use mainstay_store::datadir::{self, BootError, Booted, DataDirPaths, exchange};
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

use self::assemble::{Assembled, assemble, silence};
use self::certificates::Certificates;
use self::client_ports::{Traffic, client_ports};
use self::corrupt_check::corrupt_check;
use self::early_ports::Port;
use self::publish::publish;
use self::recovery::Recovery;
use self::services::{client_grpc, client_http, http_service, peer_service};
pub use self::switch::Launcher;
use self::tokens::token_kind;

mod addresses;
mod assemble;
mod certificates;
mod client_ports;
mod corrupt_check;
mod discovery;
mod early_ports;
mod expiry;
mod finish;
mod import;
mod inspect;
mod new_member;
mod publish;
mod rebuild;
mod recovery;
mod remedy;
mod services;
mod srv;
mod startup_log;
mod steps;
mod survey;
mod switch;
#[cfg(test)]
mod tests;
mod tokens;
mod traces;
mod waiting;

/// How long running requests get to finish when the member stops.
const DRAIN: Duration = Duration::from_secs(2);

/// How long the remaining requests get to deliver their errors after the driver has stopped.
const LAST_RESPONSES: Duration = Duration::from_millis(200);

/// The file descriptors reserved for peer connections and files, out of reach of clients. The
/// number is etcd's.
const DESCRIPTORS_RESERVED: usize = 150;

/// The reasons why a member could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The flags do not describe a cluster that this member can be part of.
    #[error("{0}")]
    Bootstrap(String),
    #[error("listen tcp {address}: bind: {error}")]
    Listen { address: String, error: String },
    /// The discovery service did not admit this member to the new cluster. This error is already
    /// logged.
    #[error("failed to join discovery cluster ({0})")]
    Discovery(String),
    /// The etcd that this process has run as its child has exited.
    #[error("etcd has exited")]
    EtcdExited,
    #[error(
        "this directory belongs to a cluster of {0}, which must keep running until `mainstayctl \
         switch`. Name that program with --etcd-programs, or use the image mainstay/migration"
    )]
    NeedsEtcd(String),
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The settings for tokens are not valid.
    #[error("{0}")]
    Auth(String),
    /// The disk cannot be used.
    #[error(transparent)]
    Boot(#[from] BootError),
    /// The log and the store do not belong together.
    #[error(transparent)]
    Restore(#[from] raft::RestoreError),
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The start failed on a data directory that came from etcd. The fields are the cause, and
    /// advice on whether etcd or Mainstay can use the directory now.
    #[error("{0}. {1}")]
    OnEtcdData(Box<Self>, &'static str),
    /// The directory is blank, and a cluster knows that this member has run before.
    #[error("member {0:x} has already been bootstrapped, and has no data. Check --data-dir")]
    Known(u64),
    /// Part of the data directory must not be used, because of a recorded fault or an operator's
    /// request. The fields say which part, and why.
    #[error("{1}")]
    Recorded(Loss, String),
    /// A part of the data directory is lost or damaged.
    #[error("{error}. {remedy}")]
    DataLost {
        /// The error that revealed the loss.
        error: Box<Self>,
        /// The commands for the operator.
        remedy: String,
    },
    /// The member of this data directory was removed from the cluster.
    #[error(
        "server is stopping: member {0:x} has been permanently removed from the cluster; the data \
         directory must be removed"
    )]
    Removed(u64),
    /// Another process runs as this member.
    #[error(
        "member {id:x} is already running: another process responds at {url}. Is {} a copy of its \
         data directory? Two processes \
         must not be one member. To look into a copy, start it alone with \
         --force-new-cluster", data_dir.display()
    )]
    DuplicateMember {
        id: u64,
        /// The peer URL of the other process.
        url: String,
        data_dir: PathBuf,
    },
    /// The member stopped before it could serve.
    #[error("the member stopped before it could serve: {0}")]
    Stopped(StopReason),
}

impl StartError {
    fn needs_etcd(version: Option<Version>) -> Self {
        Self::NeedsEtcd(version.map_or("etcd".to_owned(), |it| format!("etcd 3.{}", it.minor)))
    }

    /// Returns the part of the data directory that this error reports as lost.
    fn loss(&self) -> Option<Loss> {
        match self {
            Self::Boot(error) => error.loss(),
            Self::Restore(_) | Self::Known(_) => Some(Loss::Promises),
            Self::Recorded(loss, _) => Some(*loss),
            _ => None,
        }
    }

    /// Returns the message of the log line that reports this error. `None` means that the log
    /// already contains the error.
    pub fn log_message(&self) -> Option<&'static str> {
        match self {
            Self::Discovery(_) => None,
            Self::Stopped(_) | Self::Removed(_) => Some("listener failed"),
            Self::Bootstrap(_) | Self::Known(_) => Some("discovery failed"),
            Self::Listen { .. } => Some("failed to listen on a port"),
            _ => Some("failed to start"),
        }
    }
}

/// A running member. Dropping it without [`Server::stop`] is like a crash.
pub struct Server {
    local: LocalMember,
    name: MemberName,
    events: mpsc::UnboundedSender<Event>,
    stopped: latest::Receiver<NodeStatus>,
    peers: Vec<Serving>,
    clients: Vec<Serving>,
    tracer: Option<Arc<Tracer>>,
    _lock: Arc<Lock>,
}

struct MemberName {
    name: String,
    data_dir: String,
    peer_urls: Vec<String>,
    client_urls: Vec<String>,
}

impl MemberName {
    fn new(config: &Config) -> Self {
        Self {
            name: config.name.clone(),
            data_dir: config.data_dir.display().to_string(),
            peer_urls: texts(&config.initial_advertise_peer_urls),
            client_urls: texts(&config.advertise_client_urls),
        }
    }
}

impl Server {
    /// Returns the interface that the member's own parts use.
    pub fn local(&self) -> &LocalMember {
        &self.local
    }

    pub fn client_addresses(&self) -> Vec<Address> {
        self.clients.iter().map(|serving| serving.address().clone()).collect()
    }

    /// Waits until the member has stopped by itself, and returns the reason.
    pub fn stopped(&mut self) -> impl Future<Output = StopReason> + Send {
        stop_of(&mut self.stopped)
    }

    /// Sends clients away, finishes their running requests, transfers leadership, and stops. Each
    /// step has a time limit.
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(self.end())
    }

    async fn end(mut self) {
        let MemberName { name, data_dir, peer_urls, client_urls } = self.name;
        info!(
            name,
            data_dir,
            advertise_peer_urls = ?peer_urls,
            advertise_client_urls = ?client_urls,
            "closing etcd server"
        );
        // NB: Send GOAWAY before ending the streams. Otherwise, clients would reopen them on the
        // same connection.
        self.clients.iter().for_each(Serving::drain);
        // An error means that the driver has stopped by itself, which ends the streams too.
        let _ = self.events.send(Event::Drain);
        let drained = futures_util::future::join_all(self.clients.iter_mut().map(Serving::drained));
        if timeout(self.local.runtime(), DRAIN, drained).await.is_err() {
            info!("stopping although some clients are still connected");
        }
        let (done, is_done) = oneshot::channel();
        if self.events.send(Event::Stop { done }).is_ok() {
            // An error means that the driver has stopped by itself.
            let _ = is_done.await;
        }
        // etcd logs this line when its version monitor stops, and some tools wait for it. Here, the
        // driver does that monitor's work, and has just stopped.
        info!("server has stopped; stopping cluster version's monitor");
        for serving in self.clients {
            serving.shutdown(LAST_RESPONSES).await;
        }
        for serving in self.peers {
            let address = serving.address().to_string();
            info!(address, "stopping serving peer traffic");
            serving.shutdown(Duration::ZERO).await;
            info!(address, "stopped serving peer traffic");
        }
        if let Some(tracer) = &self.tracer {
            tokio::select! {
                biased;
                () = tracer.flush() => {}
                () = self.local.runtime().sleep(DRAIN) => warn!("the last traces are lost"),
            }
        }
        info!(
            name,
            data_dir,
            advertise_peer_urls = ?peer_urls,
            advertise_client_urls = ?client_urls,
            "closed etcd server"
        );
    }
}

/// Starts a member and returns when it serves clients.
///
/// # Errors
/// If the flags, the certificates, the ports or the disk do not allow a start. No data is lost in
/// this case.
///
/// NB: The future is boxed so that the server's code is generated in this crate. An `async fn`
/// would be compiled in the crate that uses its future.
pub fn start(config: Config, runtime: Runtime) -> BoxFuture<'static, Result<Server, StartError>> {
    start_with(config, runtime, None, Audit::default())
}

/// Like [`start`]. With a `launcher`, the member can take part in `mainstayctl switch`. On the
/// directory of an etcd cluster, this then runs etcd, and returns only after the switch.
pub fn start_with(
    config: Config,
    runtime: Runtime,
    launcher: Option<Arc<dyn Launcher>>,
    audit: Audit,
) -> BoxFuture<'static, Result<Server, StartError>> {
    let disk = runtime.disk();
    let paths = DataDirPaths::new(&config.data_dir, config.wal_dir.as_deref());
    Box::pin(async move {
        let was_etcds = exchange::belongs_to_etcd(&*disk, &paths).unwrap_or(false);
        assemble_server(config, runtime, launcher, audit).await.map_err(|error| {
            if !was_etcds
                || matches!(
                    error,
                    StartError::Stopped(StopReason::Repair(_))
                        | StartError::Removed(_)
                        | StartError::EtcdExited
                )
            {
                return error;
            }
            let advice = match (
                exchange::belongs_to_etcd(&*disk, &paths),
                exchange::barrier(&*disk, &paths),
            ) {
                (Ok(true), Ok(None) | Err(_)) => {
                    "The files of etcd are unchanged, so etcd can start again"
                }
                _ => "etcd is locked out, and Mainstay has all data. Start Mainstay again",
            };
            StartError::OnEtcdData(Box::new(error), advice)
        })
    })
}

/// Checks the certificates, keys and revocation lists of a configuration, and the format of its
/// data directory. It opens no port and changes no file, so the member may be running.
///
/// # Errors
/// If one of them cannot be used.
pub fn check_config(config: &Config, runtime: &Runtime) -> Result<(), StartError> {
    Certificates::load(config, runtime)?;
    certificates::check_revocation_lists(config)?;
    token_kind(config, runtime)?;

    let paths = DataDirPaths::new(&config.data_dir, config.wal_dir.as_deref());
    match datadir::check_format(&*runtime.disk(), &paths) {
        // Whoever checks the settings may lack the permission to read the data.
        Ok(()) | Err(datadir::BootError::Io { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Performs the steps of a start, in the order given in the module docs.
#[expect(clippy::too_many_lines, reason = "it shows the order of a whole start in one place")]
#[expect(clippy::cognitive_complexity, reason = "each step of the start has an `.await`")]
async fn assemble_server(
    mut config: Config,
    runtime: Runtime,
    launcher: Option<Arc<dyn Launcher>>,
    audit: Audit,
) -> Result<Server, StartError> {
    // This comes first, because a switch and `--auto-tls` write into the directory.
    let paths = DataDirPaths::new(&config.data_dir, config.wal_dir.as_deref());
    datadir::check_format(&*runtime.disk(), &paths)?;
    addresses::use_default_host(&mut config, &runtime);
    if let Some(launcher) = &launcher {
        switch::parent::run(&config, &runtime, &**launcher).await?;
    }
    let mut tls = Certificates::load(&config, &runtime)?;
    // As in etcd, the member starts anyway. The list may arrive later.
    if let Err(error) = certificates::check_revocation_lists(&config) {
        tracing::warn!(%error, "connections with certificates fail until this list is usable");
    }
    let tokens = token_kind(&config, &runtime)?;
    let tracer = config.tracing.as_ref().map(|settings| traces::start(&runtime, settings));
    let tracer = tracer.transpose().map_err(StartError::Bootstrap)?;
    info!(
        listen_peer_urls = ?texts(&config.listen_peer_urls),
        "configuring peer listeners"
    );
    let peer_listeners = listen(&runtime.for_peers(), &config.listen_peer_urls).await?;
    info!(
        listen_client_urls = ?texts(&config.listen_client_urls),
        "configuring client listeners"
    );
    let client_ports = client_ports(&config, &tls);
    let client_urls: Vec<Url> = client_ports.iter().map(|port| port.url.clone()).collect();
    let client_listeners = listen(&runtime, &client_urls).await?;
    let metrics_listeners = listen(&runtime, &config.listen_metrics_urls).await?;

    let exists = datadir::exists(&*runtime.disk(), &paths);
    if !exists && !config.discovery_srv.is_empty() {
        let found = srv::find_members(&mut config, &runtime).await;
        let domain = found.map_err(|why| {
            StartError::Bootstrap(format!("error setting up initial cluster: {why}"))
        })?;
        if domain.is_some() {
            tls = Certificates::load_for(&config, &runtime, domain)?;
        }
    }
    startup_log::log_startup(&config, exists);
    let add_remedy =
        |error| remedy::add(error, &config, datadir::salvage::has_store(&*runtime.disk(), &paths));
    let [for_clients, for_peers, for_metrics] = connection_limits(runtime.descriptors_max());
    let dial = tls.dial.clone();
    let recover = remedy::recover_command(&config);
    let repairs =
        Arc::new(Repairs::new(&runtime, &paths, config.auto_repair, dial, recover, audit));
    let mut peer_sockets = Vec::new();
    let mut metrics_sockets = Vec::new();
    let mut client_sockets = Vec::new();
    for (url, listener) in config.listen_peer_urls.iter().zip(peer_listeners) {
        let mut options = Options::new(Endpoint::Peer, tls.peer_security(url));
        silence(&config).limit(&mut options.http2);
        options.connections = for_peers.clone();
        options.names_member = config.peer_cert_names_member;
        let mut socket = Port::new(listener, options);
        socket.answer_peers(&runtime.for_peers(), &repairs);
        peer_sockets.push(socket);
    }
    for (url, listener) in config.listen_metrics_urls.iter().zip(metrics_listeners) {
        let mut options = Options::new(Endpoint::Metrics, tls.client_security(&[url]));
        options.connections = for_metrics.clone();
        metrics_sockets.push(Port::new(listener, options));
    }
    for (port, listener) in client_ports.iter().zip(client_listeners) {
        let mut options = port.options(&config);
        options.connections = for_clients.clone();
        client_sockets.push(Port::new(listener, options));
    }
    let probed = metrics_sockets.iter_mut().chain(&mut client_sockets).collect();
    let recovery = Recovery::new(&config, &runtime, &repairs, probed).map_err(add_remedy)?;
    let (booted, settings) = boot(recovery).await.map_err(add_remedy)?;
    // Every peer that has called so far was rejected because this member was starting. From now
    // on, a call is only noted if the peer is starting itself, or disagrees with this member.
    repairs.take_callers();
    info!("bootstrap successfully");
    info!(current_rev = booted.machine.reader().revision().0, "kvstore restored");
    let version = booted.machine.reader().members().version().map(|version| version.to_string());
    info!(
        local_member_id = hex(booted.id.0),
        local_server_version = ETCD_VERSION,
        cluster_id = hex(booted.cluster_id.0),
        cluster_version = version.as_deref().unwrap_or("to_be_decided"),
        "starting etcd server"
    );
    let store_id = booted.store_id;
    let checks = !settings.is_new && config.feature_gates.enabled(Feature::InitialCorruptCheck);
    let (member, driver) =
        assemble(&config, &runtime, booted, &repairs, tokens).map_err(add_remedy)?;
    let local = member.local[0].clone();
    drop(runtime.spawn(Executor::Engine, "driver", async move {
        driver.run().await;
    }));
    start_maintenance(&config, &runtime, &local, &paths);
    expiry::monitor(&config, &tls, &local);
    start_corruption_checks(&config, &runtime, &local);

    start_repair_tasks(&local, settings);
    let board = switch::Board::new(&config, &runtime, tls.dial.clone());
    launcher.into_iter().for_each(|it| switch::back::start(&config, &local, &board, it));

    let mut peers = Vec::new();
    for (url, socket) in config.listen_peer_urls.iter().zip(peer_sockets) {
        let (listener, mut options) = socket.hand_over().await;
        options.budget = Some(local.budget().clone());
        options.rejections = local.metrics().rejections.clone();
        let service = peer_service(&runtime.for_peers(), &local, &member, board.routes());
        info!(address = url.address(), "serving peer traffic");
        peers.push(serve(&runtime.for_peers(), listener, options, service));
    }
    let mut pages = http::routes(local.clone());
    if config.enable_status_page {
        // Do not reveal keys on a plaintext metrics port if clients need a certificate to read
        // them.
        let is_open = config.listen_metrics_urls.iter().any(|url| !url.is_tls());
        let hides_keys = is_open && tls.clients_need_certificates();
        pages = pages.merge(http::status::routes(&local, hides_keys));
    }
    let mut metrics = Vec::new();
    for (url, socket) in config.listen_metrics_urls.iter().zip(metrics_sockets) {
        let (listener, mut options) = socket.hand_over().await;
        options.budget = Some(local.budget().clone());
        options.rejections = local.metrics().rejections.clone();
        options.payers = Some(Api::payers_for_metrics());
        let routes = http::clean_paths::redirect(pages.clone());
        let service = http_service(&runtime, routes);
        info!(address = url.address(), "serving metrics");
        metrics.push(serve(&runtime, listener, options, service));
    }
    log_serving(&config, &local);
    let mut stopped = member.status.clone();
    tokio::select! {
        biased;
        reason = stop_of(&mut stopped) => return Err(match reason {
            StopReason::Removed => StartError::Removed(local.id().0),
            reason => StartError::Stopped(reason),
        }),
        checked = async {
            if checks {
                corrupt_check(&local).await?;
            }
            publish(&config, &local, store_id).await;
            finish::finish(&local).await;
            Ok::<(), StartError>(())
        } => checked?,
    }
    drop(runtime.spawn(Executor::Serve, "first-level", first_level::run(Periodic::new(&local))));
    let task = identity::publish_place_later(Periodic::new(&local));
    drop(runtime.spawn(Executor::Serve, "place", task));
    let task = old_files::watch(Periodic::new(&local));
    drop(runtime.spawn(Executor::Serve, "quarantine", task));
    let rejections = LogLimit::new(&runtime, health_monitor::REPEAT_INTERVAL);
    let services = member.local.iter().map(|local| {
        let grpc = client_grpc(&config, local, tracer.clone(), rejections.clone());
        let http = client_http(&config, local, &grpc);
        (grpc, http)
    });
    let (grpc, http): (Vec<_>, Vec<_>) = services.unzip();
    let threads = Threads::new(runtime.for_clients());
    let mut clients = Vec::new();
    for (port, socket) in client_ports.iter().zip(client_sockets) {
        let (listener, mut options) = socket.hand_over().await;
        options.budget = Some(local.budget().clone());
        options.rejections = local.metrics().rejections.clone();
        options.payers = Some(services::client_api(&config, &local).payers());
        info!("ready to serve client requests");
        port.log(&listener.local_addr());
        let http = http.iter().cloned();
        clients.push(if port.traffic == Traffic::Http {
            let services = http.map(|routes| http_service(&runtime, routes)).collect();
            serve_on(&threads, listener, options, services)
        } else {
            let only_grpc = port.traffic == Traffic::Grpc;
            let http =
                http.map(
                    |routes| if only_grpc { board.routes() } else { routes.merge(board.routes()) },
                );
            let both = grpc.iter().cloned().zip(http);
            let services = both.map(|(grpc, routes)| Split::new(grpc, routes)).collect();
            serve_on(&threads, listener, options, services)
        });
    }
    clients.extend(metrics);
    let Assembled { events, status, lock, .. } = member;
    let name = MemberName::new(&config);
    let _lock = Arc::new(lock);
    Ok(Server { local, name, events, stopped: status, peers, clients, tracer, _lock })
}

/// Reports that this member serves its peers, and which URLs it has.
fn log_serving(config: &Config, local: &LocalMember) {
    info!(
        local_member_id = hex(local.id().0),
        initial_advertise_peer_urls = ?texts(&config.initial_advertise_peer_urls),
        listen_peer_urls = ?texts(&config.listen_peer_urls),
        advertise_client_urls = ?texts(&config.advertise_client_urls),
        listen_client_urls = ?texts(&config.listen_client_urls),
        listen_metrics_urls = ?texts(&config.listen_metrics_urls),
        "now serving peer/client/metrics"
    );
}

/// Starts the tasks with which a member looks after its store and reports its problems.
fn start_maintenance(
    config: &Config,
    runtime: &Runtime,
    local: &LocalMember,
    paths: &DataDirPaths,
) {
    let watch = disk_monitor::watch(
        runtime.clone(),
        local.clone(),
        paths.clone(),
        config.auto_disarm_nospace,
    );
    drop(runtime.spawn(Executor::Serve, "disk-space", watch));
    let task = assemble::follow_memory_limit(Periodic::new(local), config.memory_budget_bytes);
    drop(runtime.spawn(Executor::Serve, "memory limit", task));
    drop(runtime.spawn(Executor::Serve, "erasure", erasure::run(Periodic::new(local))));
    let retention = match config.auto_compaction {
        AutoCompaction::Off => None,
        AutoCompaction::Periodic(period) => Some(Retention::Period(period)),
        AutoCompaction::Revision(revisions) => Some(Retention::Revisions(revisions)),
    };
    if let Some(retention) = retention {
        let compactions = auto_compaction::run(Periodic::new(local), retention);
        drop(runtime.spawn(Executor::Serve, "auto-compaction", compactions));
    }
    let scrubber = Scrubber::new(Periodic::new(local), &paths.snap(), config.scrub_interval);
    drop(runtime.spawn(Executor::Serve, "scrub", scrubber.run()));
    if let Some(backups) = config.backups.clone() {
        let task = auto_backup::run(Periodic::new(local), backups, config.name.clone());
        drop(runtime.spawn(Executor::Serve, "auto-backup", task));
    }
    if config.auto_defrag {
        drop(runtime.spawn(Executor::Serve, "auto-defrag", auto_defrag::run(Periodic::new(local))));
    }
    drop(runtime.spawn(Executor::Serve, "monitor", health_monitor::run(Periodic::new(local))));
}

/// Starts the tasks that compare the members with each other.
fn start_corruption_checks(config: &Config, runtime: &Runtime, local: &LocalMember) {
    let compactions = config.feature_gates.enabled(Feature::CompactHashCheck);
    let checks = [
        (Check::Keys, config.corrupt_check_time),
        (Check::Compactions, compactions.then_some(config.compact_hash_check_time)),
    ];
    for (check, interval) in checks {
        if let Some(interval) = interval {
            let task = corruption::run(runtime.clone(), local.clone(), check, interval);
            drop(runtime.spawn(Executor::Serve, "corruption-check", task));
        }
    }
    let task = corruption::step_aside(runtime.clone(), local.clone());
    drop(runtime.spawn(Executor::Serve, "step-aside", task));
}

/// Divides the file descriptors of the process, so that no kind of port can starve another one or
/// the files. Returns the limits for the ports of clients, peers and metrics, in that order.
fn connection_limits(descriptors: usize) -> [Arc<Connections>; 3] {
    let reserved = DESCRIPTORS_RESERVED.min(descriptors / 2);
    let metrics = ((descriptors - reserved) / 32).clamp(1, 1024);
    [descriptors - reserved - metrics, reserved * 2 / 3, metrics].map(Connections::at_most)
}

/// Starts the tasks that detect when this member needs a repair, and the one that promotes rejoined
/// learners.
fn start_repair_tasks(local: &LocalMember, settings: Settings) {
    let runtime = local.runtime();
    let member = || Periodic::new(local);
    drop(runtime.spawn(Executor::Serve, "identity", identity::check(member(), settings)));
    drop(runtime.spawn(Executor::Serve, "damage", repair_triggers::watch_damage(member())));
    drop(runtime.spawn(Executor::Serve, "divergence", repair_triggers::watch_divergence(member())));
    drop(runtime.spawn(Executor::Serve, "promotion", repair_triggers::promote_rejoined(member())));
}

/// Waits until the driver has stopped, and returns the reason.
async fn stop_of(status: &mut latest::Receiver<NodeStatus>) -> StopReason {
    loop {
        if let Some(reason) = status.borrow_and_update().stopped.clone() {
            return reason;
        }
        if status.changed().await.is_err() {
            return StopReason::Stopped;
        }
    }
}

fn hex(id: u64) -> String {
    format!("{id:x}")
}

async fn listen(runtime: &Runtime, urls: &[Url]) -> Result<Vec<Box<dyn Listener>>, StartError> {
    let mut listeners = Vec::new();
    for url in urls {
        let at = match url.socket_path() {
            Some(path) => Address::Unix(path.into()),
            None => Address::tcp(url.host(), url.port().unwrap_or(0)),
        };
        let listener = runtime.listen(&at).await.map_err(|error| StartError::Listen {
            address: at.to_string(),
            error: match error.kind() {
                std::io::ErrorKind::AddrInUse => "address already in use. Stop the process that \
                                                  has this port, or change the --listen flags"
                    .to_owned(),
                std::io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
                std::io::ErrorKind::AddrNotAvailable => {
                    "cannot assign requested address".to_owned()
                }
                _ => error.to_string(),
            },
        })?;
        listeners.push(listener);
    }
    Ok(listeners)
}

/// Defragments the store if enough of its file is free. A failure is only logged, and the member
/// starts with the store as it is.
fn defragment(config: &Config, disk: &dyn Disk, paths: &DataDirPaths, storage: &Storage) {
    let threshold = config.bootstrap_defrag_threshold_megabytes.saturating_mul(1 << 20);
    let size = storage.file_bytes();
    let used = storage.used_bytes();
    if threshold == 0 {
        return;
    }
    if size.saturating_sub(used) < threshold {
        info!(
            "current-db-size-bytes" = size,
            "current-db-size-in-use-bytes" = used,
            "bootstrap-defrag-threshold-bytes" = threshold,
            "Skipping defragmentation"
        );
        return;
    }
    let path = storage.dir().display().to_string();
    info!(
        path,
        "current-db-size-bytes" = size,
        "current-db-size-in-use-bytes" = used,
        "defragmenting"
    );
    match storage.defragment(disk, &paths.stores) {
        Ok(()) => info!(
            path = %storage.dir().display(),
            "current-db-size-bytes" = storage.file_bytes(),
            "current-db-size-in-use-bytes" = storage.used_bytes(),
            "finished defragmenting directory"
        ),
        Err(error) => warn!(%error, "failed to defragment"),
    }
}

/// Reports the state of a restarted member, or the initial members of a new cluster.
fn log_members(booted: &Booted, is_new: bool) {
    if is_new {
        let members = booted.machine.reader().members();
        log_changes(&Membership::new(booted.cluster_id), &members, booted.id);
        return;
    }
    info!(
        cluster_id = hex(booted.cluster_id.0),
        local_member_id = hex(booted.id.0),
        commit_index = booted.restored.hard_state.commit.0,
        "restarting local member"
    );
    let storage = booted.machine.storage();
    let members = booted.machine.reader().members();
    info!(
        backend_size_bytes = storage.file_bytes(),
        backend_size_in_use_bytes = storage.used_bytes(),
        "recovered v3 backend"
    );
    for member in members.members() {
        info!(
            cluster_id = hex(booted.cluster_id.0),
            local_member_id = hex(booted.id.0),
            recovered_remote_peer_id = hex(member.id.0),
            recovered_remote_peer_urls = ?member.peer_urls,
            recovered_remote_peer_is_learner = member.learner,
            "recovered/added member from store"
        );
    }
}

/// Opens the data directory, creating or repairing it if necessary, and applies
/// `--force-new-cluster`. Fails if the member's own data says that it was removed.
async fn boot(recovery: Recovery<'_>) -> Result<(Booted, Settings), StartError> {
    let Recovery { config, runtime, repairs, .. } = recovery;
    let disk = &*runtime.disk();
    let paths = &repairs.paths;
    if config.unsafe_no_fsync {
        warn!(
            "--unsafe-no-fsync is set: files are not synced, and a power loss or a crash of the \
             machine loses acknowledged writes or the whole data directory"
        );
    }
    let (mut booted, settings) = recovery.run().await?;
    log_members(&booted, settings.is_new);
    if !settings.is_new && config.force_new_cluster {
        let before = booted.machine.reader().members();
        stand_alone(&mut booted, || runtime.random_u64())?;
        let after = booted.machine.reader().members();
        let mut removed = before.voters().filter(|id| after.is_removed(*id));
        let abandoned = std::array::from_fn(|_| removed.next().map_or(0, |id| id.0));
        if abandoned[0] != 0 {
            // Record some of the removed voters. Their cluster may still be running, and a later
            // repair must not copy from it. A write error is already logged, and must not prevent
            // the start.
            let _ = repairs.update(|record| record.abandoned = abandoned).await;
        }
    }
    let membership = booted.machine.reader().members();
    // A removed member normally must not start. The exception is when only one voter remains: that
    // voter may not know yet that the removal is committed, and then still needs this member for a
    // quorum. The driver stops this member afterwards.
    let is_needed = membership.voters().count() == 1 && !config.force_new_cluster;
    if membership.is_removed(booted.id) && !is_needed {
        return Err(StartError::Removed(booted.id.0));
    }
    let storage = booted.machine.storage();
    defragment(config, disk, paths, &storage);
    let most = storage.bytes_max();
    if let Some(quota) = config.quota_backend_bytes.filter(|quota| *quota > most) {
        warn!(quota, most, "the address space is limited, so the store has a lower quota");
    }
    Ok((booted, settings))
}
