//! `/metrics`: the state of a member in the text format of Prometheus.
//!
//! [`Metrics`] stores counters and histograms. All other values are read when a client requests the
//! page.
//!
//! Names, types, labels and buckets are the same as in etcd. This includes oddities, for example
//! gauges whose names end with `_total`.
//!
//! Some of etcd's metrics have no equivalent in Mainstay. They are absent, because a zero would
//! suppress an alert:
//! - the metrics of the Go runtime
//! - etcd's old store and its proxy
//! - the phases of a bbolt commit
//! - `.snap` files
//!
//! `jepsen/e2e/api/metrics.sh` compares the page with that of a running etcd.

mod memory;
mod network;
mod page;
pub(super) mod repair_metrics;
mod sending;

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use mainstay_command::{KeyRange, Range};
use mainstay_member::frontend::{Levels, LocalMember};
use mainstay_member::status::NodeStatus;
use mainstay_metrics::{Counter, Metrics, seconds};
use mainstay_raft::Role;
use mainstay_types::hex;

use self::page::Page;
use self::sending::Sending;
use super::health::alarm_name;
use crate::grpc::maintenance::SERVER_VERSION;

pub(super) async fn metrics(State(local): State<LocalMember>) -> Response {
    // Begin before rendering, so that the in-flight gauge includes this request.
    let sending = Sending::begin(&local.metrics().pages);
    let kind = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";
    ([(header::CONTENT_TYPE, kind)], sending.body(text(&local))).into_response()
}

pub(super) fn text(local: &LocalMember) -> String {
    let metrics = local.metrics();
    let mut page = Page::default();
    server(&mut page, local, &local.status());
    requests(&mut page, metrics);
    facts(&mut page, local);
    disk(&mut page, local);
    store(&mut page, local);
    watches(&mut page, local);
    leases(&mut page, metrics);
    network::network(&mut page, local);
    network::grpc(&mut page, metrics);
    health(&mut page, metrics);
    settings(&mut page, local);
    process(&mut page, local);
    memory::budget(&mut page, local.budget());
    diagnosis(&mut page, local);
    certificates(&mut page, local);
    clocks(&mut page, local);
    repair_metrics::repairs(&mut page, local.repairs());
    page.into_text()
}

/// Writes what `mainstayctl top` and `doctor` need beyond etcd's metrics.
fn diagnosis(page: &mut Page, local: &LocalMember) {
    let metrics = local.metrics();
    let runtime = local.runtime();
    page.fact("mainstay_version", "The version of Mainstay.", "version", env!("CARGO_PKG_VERSION"));
    let is_fenced = u8::from(local.status().is_fenced);
    page.gauge("mainstay_fenced", "1 while the cluster is returning to etcd.", is_fenced);
    let cluster = local.reader().members().level();
    let levels = Levels::of(local);
    page.gauge("mainstay_format_level_cluster", "The format level of the cluster.", cluster);
    page.gauge(
        "mainstay_format_level_store",
        "The format level of this member's store.",
        levels.store,
    );
    page.gauge(
        "mainstay_format_level_supported",
        "The highest format level that this member supports.",
        levels.supported,
    );
    page.gauge("mainstay_leases", "Leases.", local.reader().with_leases(|leases| leases.len()));
    let timeout = seconds(local.limits().election_timeout);
    page.gauge("mainstay_election_timeout_seconds", "The election timeout.", timeout);
    // `old_leaders` counts the changes before the five-minute window. Subtract at least 1, because
    // learning of the first leader does not count as a change.
    let recent = local.status().leader_changes.saturating_sub(metrics.old_leaders.get().max(1));
    page.gauge(
        "mainstay_leader_changes_recent",
        "Changes of leader seen in the last five minutes.",
        recent,
    );
    let members = local.reader().members();
    // Count all members that the cluster has ever had. Skip this until this member has applied its
    // own addition, because until then it knows only part of the membership.
    let ever =
        members.member(local.id()).map(|_| members.members().count() + members.removed().count());
    page.gauge(
        "mainstay_initial_members_absent",
        "How many more members --initial-cluster names than the cluster has ever had.",
        ever.map_or(0, |ever| local.limits().initial_members.saturating_sub(ever)),
    );
    drop(members);
    page.family(
        "mainstay_flag_info",
        "gauge",
        "The paths and the peer URLs that this member was started with.",
        local
            .limits()
            .flags
            .iter()
            .map(|(flag, value)| ([("flag", *flag), ("value", value.as_str())], 1_u64)),
    );
    let now = runtime.now().0;
    let waited = metrics.log_waits.current(now).max(metrics.store_waits.current(now));
    let help = "How long the oldest unfinished write to the log or the store has taken so far.";
    page.gauge("mainstay_disk_wait_seconds", help, seconds(waited));
    page.gauge(
        "mainstay_backup_last_timestamp_seconds",
        "When the last backup was complete, since the Unix epoch. 0 if there was none since the \
         start.",
        metrics.last_backup.get(),
    );
}

fn certificates(page: &mut Page, local: &LocalMember) {
    let lost = local.repairs().lost_revocations.beyond(&local.reader().members().revocations);
    let help = "Certificates that were revoked before a restore, and are valid again.";
    page.gauge("mainstay_revocations_lost", help, lost.len());
    let certificates = local.metrics().certificates.all();
    page.family(
        "mainstay_certificate_not_before_seconds",
        "gauge",
        "When a certificate begins, since the Unix epoch.",
        certificates.iter().map(|(flag, times)| ([("flag", *flag)], times.not_before.get())),
    );
    page.family(
        "mainstay_certificate_not_after_seconds",
        "gauge",
        "When a certificate ends, since the Unix epoch. 0 if its files are not usable.",
        certificates.iter().map(|(flag, times)| ([("flag", *flag)], times.not_after.get())),
    );
}

/// Writes the time of the next backup, and the clock against which tools compare it.
fn clocks(page: &mut Page, local: &LocalMember) {
    let help = "When the next backup in --backup-dir is or was due, or 0.";
    page.gauge("mainstay_backup_due_timestamp_seconds", help, local.metrics().backup_due.get());
    let help = "The clock of this member, since the Unix epoch.";
    page.gauge(
        "mainstay_time_seconds",
        help,
        format_args!("{:.3}", seconds(local.runtime().wall())),
    );
}

fn server(page: &mut Page, local: &LocalMember, status: &NodeStatus) {
    let metrics = local.metrics();
    let has_leader = u8::from(status.leader.is_some());
    page.gauge("etcd_server_has_leader", "1 if a leader is known.", has_leader);
    let leads = u8::from(status.role == Role::Leader);
    page.gauge("etcd_server_is_leader", "1 if this member leads.", leads);
    let is_learner = u8::from(status.is_learner);
    page.gauge("etcd_server_is_learner", "1 if this member has no vote.", is_learner);
    page.counter(
        "etcd_server_leader_changes_seen_total",
        "Changes of leader seen since the start.",
        status.leader_changes,
    );
    page.gauge(
        "etcd_server_proposals_committed_total",
        "The last index known to be committed.",
        status.commit.0,
    );
    page.gauge(
        "etcd_server_proposals_applied_total",
        "The last index applied.",
        status.applied.index.0,
    );
    page.gauge(
        "etcd_server_proposals_pending",
        "Proposals of clients that wait for their outcome.",
        metrics.proposals_pending.get(),
    );
    page.counter(
        "etcd_server_proposals_failed_total",
        "Proposals that were not taken, or got no outcome in time.",
        metrics.proposals_failed.get(),
    );
    page.counter(
        "etcd_server_slow_apply_total",
        "Pages of entries that took long to apply.",
        metrics.slow_applies.get(),
    );
    page.counter(
        "etcd_server_read_indexes_failed_total",
        "Questions for a read index that failed.",
        metrics.reads_failed.get(),
    );
    page.counter(
        "etcd_server_slow_read_indexes_total",
        "Read index requests without a response in time.",
        metrics.reads_late.get(),
    );
    page.counter(
        "etcd_server_heartbeat_send_failures_total",
        "Heartbeats that this member sent too late while it led.",
        metrics.heartbeats_late.get(),
    );
    page.gauge(
        "etcd_server_snapshot_apply_in_progress_total",
        "1 while a snapshot of the leader replaces the state.",
        metrics.snapshot_install.get(),
    );
    let help = "Learners promoted while this member led.";
    page.counter("etcd_server_learner_promote_successes", help, metrics.promotions.get());
    let rejected = metrics.promotions_rejected.all();
    page.family(
        "etcd_server_learner_promote_failures",
        "counter",
        "Promotions rejected while this member led.",
        rejected.iter().map(|(reason, n)| ([("Reason", reason.as_str())], n.get())),
    );
    let well = &metrics.health.succeeded;
    let ill = &metrics.health.failed;
    page.counter("etcd_server_health_success", "Probes of /health that succeeded.", well.get());
    page.counter("etcd_server_health_failures", "Probes of /health that failed.", ill.get());
    let quota = local.limits().quota_bytes.unwrap_or(0);
    page.gauge("etcd_server_quota_backend_bytes", "The store's quota in bytes.", quota);
}

fn requests(page: &mut Page, metrics: &Metrics) {
    page.histograms(
        "etcd_server_request_duration_seconds",
        "How long requests took, from the proposal to the result.",
        metrics
            .requests
            .read()
            .map(|it| ([("success", truth(it.is_ok)), ("type", it.kind)], it.took)),
    );
    page.histograms(
        "etcd_server_apply_duration_seconds",
        "How long it took to apply a command. Commands applied together share their time \
         equally.",
        metrics.applied.read().map(|times| {
            // etcd spells "unknown" in lower case in this metric only.
            let op = if times.kind == "Unknown" { "unknown" } else { times.kind };
            ([("op", op), ("success", truth(times.is_ok)), ("version", "v3")], times.took)
        }),
    );
    page.histograms(
        "etcd_server_range_duration_seconds",
        "How long reads of ranges took.",
        [true, false].map(|ok| ([("success", truth(ok))], metrics.range.of(ok))),
    );
}

/// Writes the results of health checks, and the alarms.
fn health(page: &mut Page, metrics: &Metrics) {
    let checks = metrics.health_checks.all();
    page.family(
        "etcd_server_healthcheck",
        "gauge",
        "1 if the last check of this kind succeeded.",
        checks
            .iter()
            .map(|((kind, name), check)| ([("name", *name), ("type", *kind)], check.last.get())),
    );
    page.family(
        "etcd_server_healthchecks_total",
        "counter",
        "Health checks of this kind.",
        checks.iter().flat_map(|((kind, name), check)| {
            let done =
                [("success", &check.done.succeeded), ("error", &check.done.failed)].into_iter();
            done.filter(|(_, n)| n.get() > 0).map(|(status, n)| {
                ([("name", *name), ("status", status), ("type", *kind)], n.get())
            })
        }),
    );
    let alarms: Vec<_> = metrics
        .alarms
        .all()
        .into_iter()
        .map(|((member, kind), on)| (alarm_name(kind), hex(member), on.get()))
        .collect();
    page.family(
        "etcd_debugging_server_alarms",
        "gauge",
        "1 while this alarm of this member is on.",
        alarms.iter().map(|(kind, member, on)| {
            ([("alarm_type", *kind), ("server_id", member.as_str())], *on)
        }),
    );
}

fn truth(ok: bool) -> &'static str {
    if ok { "true" } else { "false" }
}

/// Writes the feature gates, the versions and the member's id.
fn facts(page: &mut Page, local: &LocalMember) {
    let name = "etcd_server_feature_enabled";
    page.begin(name, "gauge", "1 if the feature is on.");
    for gate in &local.limits().features {
        page.sample(name, &[("name", gate.name), ("stage", gate.stage)], u8::from(gate.is_on));
    }
    page.fact("etcd_server_version", "The server's version.", "server_version", SERVER_VERSION);
    page.fact("etcd_server_id", "The member's id.", "server_id", &hex(local.id()));
    if let Some(version) = local.reader().members().version() {
        let full = version.to_string();
        let short = full.rsplit_once('.').map_or(full.as_str(), |(short, _)| short);
        page.fact("etcd_cluster_version", "The cluster's version.", "cluster_version", short);
    }
}

fn disk(page: &mut Page, local: &LocalMember) {
    let metrics = local.metrics();
    page.histogram(
        "etcd_disk_wal_fsync_duration_seconds",
        "How long it takes to sync a batch of the log.",
        &metrics.log_sync,
    );
    page.histogram(
        "etcd_disk_wal_write_duration_seconds",
        "How long it takes to write a batch of the log, without the sync.",
        &metrics.log_write,
    );
    page.gauge(
        "etcd_disk_wal_write_bytes_total",
        "Bytes of entries written to the log.",
        metrics.log_bytes.get(),
    );
    page.histogram(
        "etcd_disk_backend_commit_duration_seconds",
        "How long it takes to bring a batch of the store to its file.",
        &metrics.store_commit,
    );
    page.histogram(
        "etcd_disk_backend_snapshot_duration_seconds",
        "How long it takes to send the whole store to a client or a member.",
        &metrics.backup,
    );
    page.histogram(
        "etcd_disk_backend_defrag_duration_seconds",
        "How long it takes to defragment the store.",
        &metrics.defragmentation,
    );
    page.gauge(
        "etcd_disk_defrag_inflight",
        "1 while the store is being defragmented.",
        metrics.defragmentations.get(),
    );
    let scrubs = &metrics.scrubs;
    page.gauge(
        "mainstay_scrub_remaining_bytes",
        "Bytes of the store that the current scrub has not compared with the disk yet.",
        scrubs.remaining_bytes.get(),
    );
    page.gauge(
        "mainstay_scrub_completed_timestamp_seconds",
        "When the last complete scrub ended, or 0.",
        scrubs.completed.get(),
    );
    page.family(
        "mainstay_scrub_findings_total",
        "counter",
        "Damage that scrubs have found.",
        [
            ([("part", "store")], scrubs.store_findings.get()),
            ([("part", "wal")], scrubs.wal_findings.get()),
        ],
    );
    if let Some(free) = local.disk_space().free_bytes() {
        page.gauge("mainstay_disk_free_bytes", "Bytes free for log and store.", free);
        let short = u8::from(local.disk_space().is_short());
        page.gauge("mainstay_disk_short", "1 if the disk is nearly full.", short);
    }
}

fn store(page: &mut Page, local: &LocalMember) {
    let metrics = local.metrics();
    let store = local.reader().store();
    page.gauge(
        "etcd_mvcc_db_total_size_in_bytes",
        "Size of the store's file in bytes.",
        store.storage().file_bytes(),
    );
    page.gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Bytes of the store's file that are in use.",
        store.storage().used_bytes(),
    );
    page.gauge(
        "mainstay_store_logical_bytes",
        "Size of the store without compression, which is about that of a backup.",
        store.storage().logical_bytes(),
    );
    page.gauge(
        "mainstay_store_cache_bytes",
        "Memory of the store's decompressed rows and of its change buffer.",
        store.storage().cache_bytes(),
    );
    page.gauge(
        "etcd_mvcc_db_open_read_transactions",
        "Read transactions of the store's file that are in use.",
        store.storage().open_reads(),
    );
    page.counter("etcd_mvcc_put_total", "Puts applied.", metrics.puts.get());
    page.counter("etcd_mvcc_delete_total", "Deletes applied.", metrics.deletes.get());
    let help = "Transactions of more than one operation applied.";
    page.counter("etcd_mvcc_txn_total", help, metrics.txns.get());
    page.counter("etcd_mvcc_range_total", "Ranges read.", metrics.ranges.get());
    page.histogram(
        "etcd_mvcc_hash_rev_duration_seconds",
        "How long it takes to hash the keys at a revision.",
        &metrics.hash,
    );
    page.histogram(
        "etcd_mvcc_hash_duration_seconds",
        "How long it takes to hash the whole store.",
        &metrics.whole_hash,
    );
    compactions(page, metrics);
    let revision = store.revision().0;
    let auth_revision = local.reader().auth().revision();
    page.gauge("etcd_debugging_auth_revision", "The revision of users and roles.", auth_revision);
    page.gauge("etcd_debugging_mvcc_current_revision", "The revision.", revision);
    let compacted = store.compact_revision().map_or(-1, |revision| revision.0);
    page.gauge("etcd_debugging_mvcc_compact_revision", "The compacted revision.", compacted);
    let all = Range { count_only: true, ..Range::newest(KeyRange::all()) };
    if let Ok(all) = store.range(&all) {
        page.gauge("etcd_debugging_mvcc_keys_total", "Keys.", all.count);
    }
    page.gauge(
        "etcd_debugging_mvcc_total_put_size_in_bytes",
        "Bytes of keys and values put.",
        metrics.put_bytes.get(),
    );
}

fn watches(page: &mut Page, local: &LocalMember) {
    let metrics = local.metrics();
    let events = metrics.events.get();
    page.counter("etcd_debugging_mvcc_events_total", "Events sent to watchers.", events);
    let watches = {
        let hub = local.resources().hub();
        hub.counts()
    };
    page.gauge("etcd_debugging_mvcc_watch_stream_total", "Streams of watches.", watches.streams);
    page.gauge("etcd_debugging_mvcc_watcher_total", "Watchers.", watches.watchers);
    let help = "Watchers that are behind.";
    page.gauge("etcd_debugging_mvcc_slow_watcher_total", help, watches.unsynced);
    let help = "Events that wait until watchers take them.";
    page.gauge("etcd_debugging_mvcc_pending_events_total", help, watches.queued_events);
    let responses = &metrics.watch_responses;
    page.histogram(
        "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
        "How long it takes to send a response with events.",
        &responses.events,
    );
    page.histogram(
        "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds",
        "The same, divided by the number of events in the response.",
        &responses.per_event,
    );
    page.histogram(
        "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
        "How long it takes to tell a client about a new or cancelled watcher.",
        &responses.control,
    );
    page.histogram(
        "etcd_debugging_server_watch_send_loop_progress_duration_seconds",
        "How long it takes to send the regular progress reports of a stream.",
        &responses.progress,
    );
}

fn compactions(page: &mut Page, metrics: &Metrics) {
    let compactions = &metrics.compactions;
    page.histogram(
        "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
        "How long one step of a compaction takes.",
        &compactions.step,
    );
    page.histogram(
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        "How long a whole compaction takes, with its pauses.",
        &compactions.total,
    );
    page.counter(
        "etcd_debugging_mvcc_db_compaction_keys_total",
        "Revisions of keys that compactions removed.",
        compactions.rows.get(),
    );
    page.gauge(
        "etcd_debugging_mvcc_db_compaction_last",
        "When the last compaction ended, since the Unix epoch. 0 if there was none since the \
         start.",
        compactions.last.get(),
    );
}

fn leases(page: &mut Page, metrics: &Metrics) {
    let mut counter = |name: &str, help: &str, counter: &Counter| {
        page.counter(name, help, counter.get());
    };
    let granted = &metrics.leases_granted;
    let revoked = &metrics.leases_revoked;
    counter("etcd_debugging_lease_granted_total", "Leases granted.", granted);
    counter("etcd_debugging_lease_revoked_total", "Leases that ended.", revoked);
    let help = "Leases renewed by this member.";
    counter("etcd_debugging_lease_renewed_total", help, &metrics.leases_renewed);
    let help = "Leases that ended by their time.";
    counter("etcd_debugging_server_lease_expired_total", help, &metrics.leases_expired);
    let help = "TTLs of granted leases, in seconds.";
    page.histogram("etcd_debugging_lease_ttl_total", help, &metrics.lease_ttl);
}

fn settings(page: &mut Page, local: &LocalMember) {
    let now = local.runtime().now();
    let differences = local.agreement().differences();
    page.family(
        "mainstay_setting_differs_seconds",
        "gauge",
        "How long the members have disagreed on a setting that must be equal.",
        differences.iter().map(|(flag, it)| {
            ([("flag", flag.as_str()), ("values", &it.values)], (now - it.since).as_secs())
        }),
    );
    let help = "1 while this member serves no clients, because a setting would harm the cluster.";
    page.gauge(
        "mainstay_waits_for_setting",
        help,
        u8::from(local.agreement().obstacle().is_some()),
    );
}

fn process(page: &mut Page, local: &LocalMember) {
    let pages = &local.metrics().pages;
    page.gauge(
        "promhttp_metric_handler_requests_in_flight",
        "Responses of this page that are being sent.",
        pages.running.get(),
    );
    page.family(
        "promhttp_metric_handler_requests_total",
        "counter",
        "Responses of this page.",
        [([("code", "200")], pages.sent.get())],
    );
    let help = "Lines of the audit log that could not be written.";
    page.counter("mainstay_audit_lines_lost_total", help, local.audit().lost_lines());
    let help = "1 while a strict audit log rejects requests, because it cannot be written.";
    page.gauge("mainstay_audit_blocking", help, u8::from(local.audit().is_blocking()));
    let Some(process) = local.runtime().process() else { return };
    let help = "Log lines that could not be written.";
    page.counter("mainstay_log_lines_lost_total", help, process.lost_lines);
    let open = process.descriptors;
    let most = process.descriptors_max;
    page.gauge("os_fd_used", "Open descriptors.", open);
    page.gauge("os_fd_limit", "The most descriptors that may be open.", most);
    let cpu = seconds(process.cpu);
    page.counter("process_cpu_seconds_total", "CPU time used, in seconds.", cpu);
    page.gauge("process_max_fds", "The most descriptors that may be open.", most);
    let received = process.received_bytes;
    page.counter("process_network_receive_bytes_total", "Bytes received over IP.", received);
    let sent = process.sent_bytes;
    page.counter("process_network_transmit_bytes_total", "Bytes sent over IP.", sent);
    page.gauge("process_open_fds", "Open descriptors.", open);
    page.gauge("process_resident_memory_bytes", "Memory in use.", process.resident_bytes);
    let started = seconds(process.started);
    page.gauge("process_start_time_seconds", "When it began, since the Unix epoch.", started);
    page.gauge("process_virtual_memory_bytes", "Address space in use.", process.virtual_bytes);
    let most = process.virtual_bytes_max;
    page.gauge("process_virtual_memory_max_bytes", "The most of it that may be in use.", most);
}
