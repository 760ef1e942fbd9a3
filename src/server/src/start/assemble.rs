//! Connects the parts of a member: store, log, Raft, watch hub, transport and the frontend for the
//! services.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_api::grpc::METHODS;
use mainstay_audit::Audit;
use mainstay_budget::Budget;
use mainstay_command::Rejection;
use mainstay_config::{Config, Feature, texts};
use mainstay_datadir::{self as datadir, Booted};
use mainstay_member::authentication::{Authentication, TokenKind};
use mainstay_member::disk_space::{self, DiskSpace, Shares};
use mainstay_member::driver::{Channels, Driver, Event, Loaded, Settings, budget_bytes};
use mainstay_member::frontend::{
    ClientResources, DriverLink, Limits, LocalMember, MemberContext, PeerCalls,
};
use mainstay_member::maintenance::Periodic;
use mainstay_member::outbox::Outbox as _;
use mainstay_member::status::NodeStatus;
use mainstay_metrics::Metrics;
use mainstay_peer::forward::Forward;
use mainstay_peer::inbox::PeerInbox;
use mainstay_peer::transport::{Dialling, Silence, Transport};
use mainstay_peer::{Hello, Inbox};
use mainstay_repair::StartError;
use mainstay_repair_state::Repairs;
use mainstay_runtime::{Executor, Lock, Runtime, latest};
use mainstay_store::lease::ClockOptions;
use mainstay_store::machine::Reader;
use mainstay_tls::ClientTls;
use mainstay_types::{FormatLevel, Revision};
use mainstay_watch::{BatchBuilder, CatchUpBatch, Hub, Plan, catch_up};
use tokio::sync::{Notify, mpsc, oneshot};

use super::shared_settings;

/// The number of random bits appended to the boot number, which distinguishes the request ids of
/// different starts. Every log entry carries that number, so more bits would make the log larger.
const BOOT_RANDOM_BITS: u32 = 24;

/// How long compacted history is kept for a synced watcher that has fallen behind. The watcher has
/// between one and two of these periods to catch up before it is cancelled.
const CATCH_UP_GRACE: Duration = Duration::from_secs(5);

/// The time between two readings of the memory limit.
const LIMIT_INTERVAL: Duration = Duration::from_secs(2);

/// The parts that [`assemble`] makes, except the driver.
pub(super) struct Assembled {
    /// The interface for each thread that serves clients.
    pub(super) local: Vec<LocalMember>,
    pub(super) events: mpsc::UnboundedSender<Event>,
    pub(super) status: latest::Receiver<NodeStatus>,
    pub(super) transport: Transport,
    pub(super) inbox: Arc<dyn Inbox>,
    pub(super) lock: Lock,
    pub(super) stores: PathBuf,
}

/// Builds a member from its opened data directory. The caller must spawn the returned driver.
#[expect(clippy::too_many_lines, reason = "it connects all parts of a member with each other")]
pub(super) fn assemble(
    config: &Config,
    runtime: &Runtime,
    booted: Booted,
    repairs: &Arc<Repairs>,
    tls: Option<Arc<ClientTls>>,
    audit: Audit,
    tokens: TokenKind,
) -> Result<(Assembled, Driver), StartError> {
    let paths = &repairs.paths;
    let stores = paths.stores.clone();
    repairs.lineage.restore(datadir::report::of_member(&booted).history.unwrap_or_default());
    let Booted { id, cluster_id, boot, store_id, log, machine, restored, lock, .. } = booted;
    // Append random bits, so that request ids stay unique even if a rolled-back data directory
    // repeats a boot number.
    let boot = (boot << BOOT_RANDOM_BITS) | (runtime.random_u64() >> (64 - BOOT_RANDOM_BITS));
    let (events, own_events) = mpsc::unbounded_channel();
    let (requests, requested) = mpsc::unbounded_channel();
    let reader = machine.reader();
    let own = Hello {
        cluster_id,
        member_id: id,
        to: id,
        to_store_id: None,
        name: config.name.clone(),
        peer_urls: texts(&config.initial_advertise_peer_urls),
        store_id,
        boot,
        origin: None,
        history: None,
        is_arbiter: config.arbiter,
    };
    let inbox: Arc<dyn Inbox> = Arc::new(PeerInbox::new(
        runtime,
        &own,
        repairs.clone(),
        events.clone(),
        reader.clone(),
        config.supported_level(),
    ));
    let metrics = Arc::new(Metrics::new(METHODS, config.metrics_extensive));
    let budget = budget(config, runtime);
    let transport = Transport::new(
        runtime.for_peers(),
        own,
        repairs.clone(),
        Dialling { tls, silence: silence(config) },
        metrics.clone(),
        budget.clone(),
        inbox.clone(),
    );
    transport.set_peers(mainstay_member::driver::peer_addresses(&reader.members(), id));
    let hub = start_hub(runtime, &reader, &budget);
    let (status, published) = latest::channel(NodeStatus::new(machine.applied()));
    // Find out whether this member's NOSPACE alarm is on, counting entries not yet applied.
    let ahead = restored.entries.iter().filter(|entry| entry.index > restored.applied);
    let alarm =
        disk_space::is_alarm_raised(id, &reader.alarms(), ahead.map(|entry| &entry.payload));
    let disk_space = Arc::new(DiskSpace::new(alarm, Shares::of(&*runtime.disk(), paths)));
    let agreement = Arc::new(shared_settings::of_flags(config, &tokens));
    let authentication = Arc::new(Authentication::new(runtime, tokens, config.bcrypt_cost));
    let driver = Driver::new(
        runtime,
        Settings {
            id,
            heartbeat_interval: config.heartbeat_interval,
            request_timeout: config.request_timeout(),
            catchup_entries: config.snapshot_catchup_entries,
            trim_every: config.snapshot_count,
            quota_bytes: config.quota_backend_bytes,
            priority_requests: config.feature_gates.enabled(Feature::PriorityRequest),
            election_ticks: config.election_ticks(),
            pre_vote: config.pre_vote,
            initial_election_tick_advance: config.initial_election_tick_advance,
            flush_interval: config.backend_batch_interval,
            compaction_rows: config.compaction_batch_limit,
            compaction_pause: config.compaction_sleep_interval,
            slow_apply: config.warning_apply_duration,
            boot,
            lease_clock: ClockOptions::default(),
            disk_space: disk_space.clone(),
            paths: paths.clone(),
            repairs: repairs.clone(),
            audit: audit.clone(),
            budget: budget.clone(),
            metrics: metrics.clone(),
            authentication: authentication.clone(),
        },
        Arc::new(transport.clone()),
        Loaded { machine, restored, wal: log, stores: stores.clone() },
        hub.clone(),
        Channels { events: events.clone(), inbox: own_events, requests: requested, status },
    )?;
    let status = published.clone();
    let has_served = reader.members().store_of(id).is_some();
    let context = Arc::new(MemberContext {
        id,
        cluster_id,
        reader,
        status,
        limits: limits(config, has_served),
        disk_space,
        agreement,
        repairs: repairs.clone(),
        audit,
        budget,
        metrics,
    });
    let link = DriverLink::new(runtime, context.clone(), events.clone(), requests, driver.ids());
    let peers: Arc<dyn PeerCalls> = Arc::new(Forward::new(transport.clone()));
    let resources = Arc::new(ClientResources::new(runtime, hub, authentication));
    let local = LocalMember::for_threads(runtime, &context, &link, &peers, &resources);
    let member = Assembled { local, events, status: published, transport, inbox, lock, stores };
    Ok((member, driver))
}

fn limits(config: &Config, has_served: bool) -> Limits {
    let quota_configured = match config.quota_backend_bytes {
        Some(quota) => i64::try_from(quota).unwrap_or(i64::MAX),
        None => -1,
    };
    Limits {
        request_bytes_max: config.max_request_bytes,
        txn_ops_max: config.max_txn_ops,
        supported_level: config.supported_level(),
        first_level: if has_served { FormatLevel::OLDEST } else { config.supported_level() },
        learners_max: u32::try_from(config.max_learners).unwrap_or(u32::MAX),
        read_replica: config.read_replica,
        requires_auth: config.require_auth,
        asks_for_certificates: asks_for_certificates(config),
        strict_reconfig: config.strict_reconfig_check,
        quota_bytes: config.quota_backend_bytes,
        quota_configured,
        features: config.feature_gates.all().collect(),
        flags: reported_flags(config),
        initial_members: config.initial_cluster.len(),
        election_timeout: config.effective_election_timeout(),
        request_timeout: config.request_timeout(),
        lease_ttl_min: config.min_lease_ttl_seconds(),
        slow_read: config.warning_apply_duration,
        watch_progress_interval: config.watch_progress_notify_interval,
    }
}

fn asks_for_certificates(config: &Config) -> bool {
    let mut urls = config.listen_client_urls.iter().chain(&config.listen_client_http_urls);
    let tls = &config.client_tls;
    urls.any(|url| url.is_tls()) && (tls.client_cert_auth || tls.trusted_ca_file.is_some())
}

/// Creates the watch hub, and starts its tasks.
fn start_hub(runtime: &Runtime, reader: &Reader, budget: &Budget) -> Arc<Mutex<Hub>> {
    let unsynced = Arc::new(Notify::new());
    let mut hub = Hub::with_budget(reader.store().revision(), budget, unsynced.clone());
    let history = reader.clone();
    hub.guard_history_with(Box::new(move |from| {
        Some(Box::new(history.store().guard_history(from)?))
    }));
    let hub = Arc::new(Mutex::new(hub));
    start_catching_up(runtime, &hub, reader, unsynced);
    start_expiring_guards(runtime, &hub);
    hub
}

fn budget(config: &Config, runtime: &Runtime) -> Budget {
    let budget = Budget::new(runtime, budget_bytes(config, runtime), config.max_request_bytes);
    log_budget(&budget);
    budget
}

/// Resizes the budget when the memory limit changes, as in Kubernetes' in-place resize. `chosen` is
/// the value of `--memory-budget-bytes`.
pub(super) async fn follow_memory_limit(mut member: Periodic, chosen: Option<usize>) {
    let worker = member.runtime().worker("memory limit");
    let mut last = None;
    while let Some(budget) = member.after(LIMIT_INTERVAL).await.map(|it| it.budget().clone()) {
        let runtime = member.runtime().clone();
        let Some(memory) = worker.ask(move || runtime.memory()).await else { return };
        // A file that cannot be read looks like no limit, so a rise must be seen twice.
        let is_certain = last >= Some(memory.usable());
        last = Some(memory.usable());
        if is_certain && memory.usable() != budget.usable() {
            budget.resize(chosen.unwrap_or_else(|| Budget::default_bytes(memory)), memory.usable());
            log_budget(&budget);
        }
    }
}

fn log_budget(budget: &Budget) {
    let budget_bytes = budget.bytes();
    let usable_bytes = budget.usable();
    if budget_bytes > usable_bytes / 5 * 4 {
        tracing::warn!(
            budget_bytes,
            usable_bytes,
            "the memory budget leaves too little for the rest of the process; lower \
             --memory-budget-bytes, or give the member more memory"
        );
    } else {
        tracing::info!(budget_bytes, usable_bytes, "set the memory budget");
    }
}

/// Returns how long a connection to another member may be silent.
pub(super) fn silence(config: &Config) -> Silence {
    Silence { respond_within: config.peer_timeout(), ..Silence::default() }
}

/// Starts a task that sends old events to unsynced watchers. A worker reads them, because a
/// revision may have many events.
fn start_catching_up(
    runtime: &Runtime,
    hub: &Arc<Mutex<Hub>>,
    reader: &Reader,
    unsynced: Arc<Notify>,
) {
    let hub = Arc::downgrade(hub);
    let reader = reader.clone();
    let clock = runtime.clone();
    let worker = runtime.computer("history", false);
    let task = async move {
        loop {
            unsynced.notified().await;
            if mainstay_runtime::buggify!("watchers_catch_up_late") {
                clock.sleep(Duration::from_millis(50)).await;
            }
            loop {
                // If the hub is gone, the member has stopped.
                let Some(hub) = hub.upgrade() else { return };
                let reader = reader.clone();
                let (done, more) = oneshot::channel();
                worker.run(move || {
                    let more = catch_up(&hub, |plan| read_history(&reader, plan));
                    // An error means that the member has stopped.
                    let _ = done.send(more);
                });
                if !more.await.unwrap_or(false) {
                    break;
                }
            }
        }
    };
    drop(runtime.spawn(Executor::Serve, "watch catch-up", task));
}

/// Starts a task that limits how long slow watchers keep compacted history.
fn start_expiring_guards(runtime: &Runtime, hub: &Arc<Mutex<Hub>>) {
    let hub = Arc::downgrade(hub);
    let clock = runtime.clone();
    let task = async move {
        loop {
            clock.sleep(CATCH_UP_GRACE).await;
            let Some(hub) = hub.upgrade() else { return };
            hub.lock().expect("a panic with this lock held ends the process").expire_guards();
        }
    };
    drop(runtime.spawn(Executor::Serve, "watch guards", task));
}

/// Reads one batch of events for the watchers of `plan`. If those events are compacted,
/// the error is the compact revision.
fn read_history(reader: &Reader, plan: &Plan) -> Result<CatchUpBatch, Revision> {
    let store = reader.store();
    let from = plan.from;
    let budget = mainstay_store::mvcc::Budget::default();
    let mut batch = BatchBuilder::new(store.storage().swap());
    let next = match store.skip_unwanted(from, |key| plan.may_want(key)) {
        Some(next) => Ok(next),
        None => store.retained_history(from, budget, &mut |event| batch.push(event)),
    };
    match next {
        Ok(next) => {
            let compact = store.compact_revision().unwrap_or_default();
            Ok(batch.finish(next).compacted_at(compact))
        }
        Err(Rejection::Compacted(revision)) => Err(revision),
        // The store is damaged. Return an empty batch that ends at `from` again. The hub cancels a
        // watcher whose batch makes no progress.
        Err(_) => Ok(CatchUpBatch::new(Vec::new(), from)),
    }
}

/// Returns the flags for `mainstay_flag_info`. Relative paths are omitted, because a reader of the
/// metrics does not know the working directory.
fn reported_flags(config: &Config) -> Vec<(&'static str, String)> {
    let client = &config.client_tls;
    let peer = &config.peer_tls;
    let dial = peer.dial_cert_and_key_files.as_ref();
    let paths = [
        ("data-dir", Some(&config.data_dir)),
        ("cert-file", client.cert_file.as_ref()),
        ("key-file", client.key_file.as_ref()),
        ("trusted-ca-file", client.trusted_ca_file.as_ref()),
        ("peer-cert-file", peer.cert_file.as_ref()),
        ("peer-key-file", peer.key_file.as_ref()),
        ("peer-trusted-ca-file", peer.trusted_ca_file.as_ref()),
        ("peer-client-cert-file", dial.map(|files| &files.0)),
        ("peer-client-key-file", dial.map(|files| &files.1)),
    ];
    let mut flags = Vec::new();
    for (flag, path) in paths {
        if let Some(path) = path
            && path.is_absolute()
            && let Some(text) = path.components().as_path().to_str()
        {
            flags.push((flag, text.to_owned()));
        }
    }

    let urls = texts(&config.initial_advertise_peer_urls).join(",");
    flags.push(("initial-advertise-peer-urls", urls));
    if config.arbiter {
        flags.push(("arbiter", "true".to_owned()));
    }
    if config.read_replica {
        flags.push(("read-replica", "true".to_owned()));
    }
    if !config.failure_domain.is_empty() {
        flags.push(("failure-domain", config.failure_domain.clone()));
    }
    flags
}
