//! Starts a member from a configuration and a runtime.
//!
//! The production binary and the simulator both call [`start_with`]. They use the same type of
//! configuration and the same LMDB, and they send the same bytes.
//!
//! The order is the same as in etcd:
//! - Listen on all ports. If a port is in use, the start fails before it changes the disk.
//! - Read the disk, and import or repair it if necessary (`mainstay-repair`).
//! - Serve peers.
//! - Publish this member through the log.
//! - Serve clients. By then, the member has applied everything that a quorum had committed before,
//!   so a restarted member never serves old data.

use std::sync::Arc;

use axum::Router;
use mainstay_audit::Audit;
use mainstay_config::{Config, ETCD_VERSION, Feature, texts};
use mainstay_datadir::salvage::has_store;
use mainstay_datadir::{self as datadir, BootError, Booted, DataDirPaths};
use mainstay_member::authentication::TokenKind;
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::settings;
use mainstay_member::status::StopReason;
use mainstay_net::grpc::traces::Tracer;
use mainstay_repair::boot::boot;
use mainstay_repair::{addresses, finish, remedy};
use mainstay_repair_state::Repairs;
use mainstay_runtime::{BoxFuture, Runtime};
use mainstay_store::auth::ROOT;
use tracing::{info, warn};

use self::assemble::{Assembled, assemble};
pub use self::certificates::{Certificates, files_that_etcd_reads_differently};
use self::corrupt_check::corrupt_check;
pub use mainstay_repair::StartError;
use mainstay_repair::recovery::{Opened, Recovery};

use self::ports::{Listeners, Services};
use self::publish::publish;
pub use self::running::Server;
use self::running::{MemberName, stop_of};
pub use self::staged::run_staged;
pub use self::tokens::token_kind;

mod assemble;
mod certificates;
mod client_ports;
mod corrupt_check;
mod early_ports;
mod expiry;
mod ports;
mod publish;
mod running;
mod services;
mod shared_settings;
pub mod side_ports;
mod srv;
mod staged;
mod startup_log;
mod tasks;
#[cfg(test)]
mod tests;
mod tokens;
mod traces;

/// Starts a member and returns when it serves clients.
///
/// # Errors
/// If the flags, the certificates, the ports or the disk do not allow a start. No data is lost in
/// this case.
///
/// NB: The future is boxed so that the server's code is generated in this crate. An `async fn`
/// would be compiled in the crate that uses its future.
pub fn start(config: Config, runtime: Runtime) -> BoxFuture<'static, Result<Server, StartError>> {
    match Checked::new(config, &runtime) {
        Ok(checked) => start_with(checked, runtime, Audit::default(), None),
        Err(error) => Box::pin(async { Err(error) }),
    }
}

/// Like [`start`], with an audit log, and with further pages on the member's ports.
pub fn start_with(
    checked: Checked,
    runtime: Runtime,
    audit: Audit,
    companion: Option<Companion>,
) -> BoxFuture<'static, Result<Server, StartError>> {
    Box::pin(start_member(checked.0, runtime, audit, companion))
}

/// The settings of a member whose directory has a format that this release opens. That is checked
/// first, because a switch and `--auto-tls` write into the directory.
pub struct Checked(Config);

impl Checked {
    /// # Errors
    /// If the directory is of another format.
    pub fn new(mut config: Config, runtime: &Runtime) -> Result<Self, StartError> {
        let paths = DataDirPaths::new(&config.data_dir, config.wal_dir.as_deref());
        datadir::check_format(&*runtime.disk(), &paths)?;
        addresses::use_default_host(&mut config, runtime);
        Ok(Self(config))
    }

    pub fn config(&self) -> &Config {
        &self.0
    }
}

/// Starts tasks beside a member whose driver runs, before that serves its peers.
pub type Companion =
    Box<dyn FnOnce(&Config, &Runtime, &LocalMember, &Certificates) -> Pages + Send>;

/// What a member serves besides its own API.
#[derive(Default)]
pub struct Pages {
    pub for_peers: Router,
    pub for_clients: Router,
    /// Whether the member's state may still be discarded, so that no other member may rejoin.
    pub is_on_trial: bool,
}

/// Checks the restrictions, certificates, keys and revocation lists of a configuration, and the
/// format of its data directory. It opens no port and changes no file, so the member may be
/// running.
///
/// # Errors
/// If one of them cannot be used.
pub fn check_config(config: &Config, runtime: &Runtime) -> Result<(), StartError> {
    check_restrictions(config)?;
    Certificates::load(config, runtime)?;
    certificates::check_revocation_lists(config)?;
    token_kind(config, runtime)?;

    let paths = DataDirPaths::new(&config.data_dir, config.wal_dir.as_deref());
    match datadir::check_format(&*runtime.disk(), &paths) {
        // Whoever checks the settings may lack the permission to read the data.
        Ok(()) | Err(BootError::Io { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Fails if a setting that would have kept somebody out has no effect.
fn check_restrictions(config: &Config) -> Result<(), StartError> {
    if config.dropped_restrictions.is_empty() {
        return Ok(());
    }
    Err(StartError::Bootstrap(config.dropped_restrictions.join(". Also, ")))
}

/// Performs the steps of a start, in the order given in the module docs.
async fn start_member(
    mut config: Config,
    runtime: Runtime,
    audit: Audit,
    companion: Option<Companion>,
) -> Result<Server, StartError> {
    let paths = DataDirPaths::new(&config.data_dir, config.wal_dir.as_deref());
    let Prepared { mut tls, tokens, tracer } = Prepared::load(&config, &runtime)?;
    let listeners = Listeners::bind(&config, &runtime, &tls).await?;
    let exists = datadir::exists(&*runtime.disk(), &paths);
    if !exists && !config.discovery_srv.is_empty() {
        find_members_in_dns(&mut config, &runtime, &mut tls).await?;
    }
    startup_log::log_startup(&config, exists);

    let recover = remedy::recover_command(&config);
    let repairs = Arc::new(Repairs::new(&runtime, &paths, config.auto_repair, recover));
    let mut ports = listeners.into_ports(&config, &runtime, &tls, &repairs, &audit);
    let add_remedy = |error| remedy::add(error, &config, has_store(&*runtime.disk(), &paths));
    let probes = Box::new(|| ports.answer_probes(&runtime, &repairs));
    let recovery =
        Recovery::new(&config, &runtime, &repairs, tls.dial.clone(), audit.clone(), probes)
            .map_err(add_remedy)?;
    let Opened { booted, settings } = boot(recovery).await.map_err(add_remedy)?;
    // Every peer that has called so far was rejected because this member was starting. From now
    // on, a call is only noted if the peer is starting itself, or disagrees with this member.
    repairs.take_callers();
    log_booted(&booted);

    let store_id = booted.store_id;
    let checks_keys =
        !settings.is_new && config.feature_gates.enabled(Feature::InitialCorruptCheck);
    let (member, driver) =
        assemble(&config, &runtime, booted, &repairs, tls.dial.clone(), audit, tokens)
            .map_err(add_remedy)?;
    let local = member.local[0].clone();
    tasks::start_driver(&runtime, driver);
    tasks::start_maintenance(&config, &runtime, &local, &paths);
    tls.apply_revocations_of(&local);
    expiry::monitor(&config, &tls, &local);
    tasks::start_corruption_checks(&config, &runtime, &local);
    tasks::start_repair_tasks(&local, settings, tls.dial.clone());
    let pages = companion.map(|start| start(&config, &runtime, &local, &tls)).unwrap_or_default();

    let services = Services { config: &config, runtime: &runtime, member: &member, pages: &pages };
    let peers = services.serve_peers(ports.peers).await;
    let metrics = services.serve_metrics(ports.metrics, &tls).await;
    log_serving(&config, &local);
    unless_stopped(&member, catch_up(&config, &local, store_id, checks_keys)).await?;
    warn_if_root_is_locked_out(&config, &local);
    tasks::start_late_tasks(&runtime, &local);
    let mut clients = services.serve_clients(ports.clients, tracer.clone()).await;
    clients.extend(metrics);

    let Assembled { events, status, lock, .. } = member;
    let name = MemberName::new(&config);
    let _lock = Arc::new(lock);
    Ok(Server { local, name, events, stopped: status, peers, clients, tracer, _lock })
}

/// The certificates, token keys and tracer that the flags ask for. They are loaded before the log
/// and the store are opened, so that a wrong flag changes no data.
struct Prepared {
    tls: Certificates,
    tokens: TokenKind,
    tracer: Option<Arc<Tracer>>,
}

impl Prepared {
    fn load(config: &Config, runtime: &Runtime) -> Result<Self, StartError> {
        check_restrictions(config)?;
        let tls = Certificates::load(config, runtime)?;
        // As in etcd, the member starts anyway. The list may arrive later.
        if let Err(error) = certificates::check_revocation_lists(config) {
            warn!(%error, "connections with certificates fail until this list is usable");
        }
        let tokens = token_kind(config, runtime)?;
        let tracer = match &config.tracing {
            Some(settings) => {
                Some(traces::start(runtime, settings).map_err(StartError::Bootstrap)?)
            }
            None => None,
        };
        Ok(Self { tls, tokens, tracer })
    }
}

/// Replaces `--initial-cluster` with the members in the SRV records, and `tls` with settings that
/// verify their domain.
async fn find_members_in_dns(
    config: &mut Config,
    runtime: &Runtime,
    tls: &mut Certificates,
) -> Result<(), StartError> {
    let found = srv::find_members(config, runtime).await;
    let domain = found
        .map_err(|why| StartError::Bootstrap(format!("error setting up initial cluster: {why}")))?;
    if domain.is_some() {
        *tls = Certificates::load_for(config, runtime, domain)?;
    }
    Ok(())
}

/// Returns when the member may serve clients: its cluster knows it, it has applied what was
/// committed before, and any repair has ended.
async fn catch_up(
    config: &Config,
    local: &LocalMember,
    store_id: u64,
    checks_keys: bool,
) -> Result<(), StartError> {
    if checks_keys {
        corrupt_check(local).await?;
    }
    publish(config, local, store_id).await;
    finish::finish(local).await;
    settings::wait_for_quota(local).await;
    Ok(())
}

/// Runs `step`, but drops it and fails as soon as the driver of `member` has stopped.
async fn unless_stopped<T>(
    member: &Assembled,
    step: impl Future<Output = Result<T, StartError>>,
) -> Result<T, StartError> {
    let mut status = member.status.clone();
    let reason = tokio::select! {
        biased;
        reason = stop_of(&mut status) => reason,
        result = step => return result,
    };
    match reason {
        StopReason::Removed => Err(StartError::Removed(member.local[0].id().0)),
        reason => Err(StartError::Stopped(reason)),
    }
}

/// A restored backup keeps its users. If root has logged in only with a certificate, it can't log
/// in to a copy that runs without `--client-cert-auth`.
fn warn_if_root_is_locked_out(config: &Config, local: &LocalMember) {
    let auth = local.reader().auth();
    let is_fork = !config.from_snapshot.is_empty() || !config.from_archive.is_empty();
    let lacks_password = auth.user(ROOT).is_some_and(|root| root.no_password);
    if auth.is_enabled() && !config.client_tls.client_cert_auth && (is_fork || lacks_password) {
        warn!(
            "authentication is on. Unless root has a password, it needs --client-cert-auth and a \
             certificate named root, of any CA. `mainstayctl setup NAME=localhost` makes them"
        );
    }
}

fn log_booted(booted: &Booted) {
    let reader = booted.machine.reader();
    info!("bootstrap successfully");
    info!(current_rev = reader.revision().0, "kvstore restored");
    let version = reader.members().version().map(|version| version.to_string());
    info!(
        local_member_id = hex(booted.id.0),
        local_server_version = ETCD_VERSION,
        cluster_id = hex(booted.cluster_id.0),
        cluster_version = version.as_deref().unwrap_or("to_be_decided"),
        "starting etcd server"
    );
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

fn hex(id: u64) -> String {
    format!("{id:x}")
}
