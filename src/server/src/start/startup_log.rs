//! The log line with the effective settings of a member. Its message and its fields are etcd's.
//! Fields about Go and about etcd's files are absent.

use std::time::Duration;

use mainstay_config::goflag::format_duration;
use mainstay_config::{AutoCompaction, ClusterState, Config, ETCD_VERSION, Feature, texts};
use tracing::info;

/// Logs the settings that the member uses, whatever they come from: a flag, the environment, a file
/// or a default.
///
/// NB: None of them may be a secret. The paths of keys are left out as well.
pub(super) fn log_startup(config: &Config, initialized: bool) {
    let wal_dir = config.wal_dir.as_ref().map(|dir| dir.display().to_string());
    let local_address = config.peer_source_address.map(|address| address.to_string());
    let discovery = config.discovery.as_ref();
    let cluster = config.initial_cluster.iter();
    let cluster = cluster
        .flat_map(|(name, urls)| texts(urls).into_iter().map(move |u| format!("{name}={u}")));
    let (mode, retention) = match config.auto_compaction {
        AutoCompaction::Off => ("periodic", "0s".to_owned()),
        AutoCompaction::Periodic(period) => ("periodic", text(period)),
        AutoCompaction::Revision(revisions) => ("revision", revisions.to_string()),
    };
    let state = match config.initial_cluster_state {
        ClusterState::New => "new",
        ClusterState::Unanimous => "unanimous",
        ClusterState::Existing => "existing",
    };
    info!(
        "etcd-version" = ETCD_VERSION,
        "member-initialized" = initialized,
        name = config.name,
        "data-dir" = %config.data_dir.display(),
        "wal-dir" = wal_dir.as_deref().unwrap_or_default(),
        "member-dir" = %config.data_dir.join("member").display(),
        "force-new-cluster" = config.force_new_cluster,
        "heartbeat-interval" = text(config.heartbeat_interval),
        "election-timeout" = text(config.election_timeout),
        "initial-election-tick-advance" = config.initial_election_tick_advance,
        "snapshot-count" = config.snapshot_count,
        "snapshot-catchup-entries" = config.snapshot_catchup_entries,
        "initial-advertise-peer-urls" = ?texts(&config.initial_advertise_peer_urls),
        "listen-peer-urls" = ?texts(&config.listen_peer_urls),
        "advertise-client-urls" = ?texts(&config.advertise_client_urls),
        "listen-client-urls" = ?texts(&config.listen_client_urls),
        "listen-metrics-urls" = ?texts(&config.listen_metrics_urls),
        "local-address" = local_address.unwrap_or_default(),
        cors = ?config.cors.iter().collect::<Vec<_>>(),
        "host-whitelist" = ?config.host_whitelist.iter().collect::<Vec<_>>(),
        "initial-cluster" = cluster.collect::<Vec<_>>().join(","),
        "initial-cluster-state" = state,
        "initial-cluster-token" = config.initial_cluster_token,
        "quota-backend-bytes" = config.quota_backend_bytes,
        "max-request-bytes" = config.max_request_bytes,
        "max-concurrent-streams" = config.max_concurrent_streams,
        "pre-vote" = config.pre_vote,
        "feature-gates" = %config.feature_gates,
        "initial-corrupt-check" = config.feature_gates.enabled(Feature::InitialCorruptCheck),
        "corrupt-check-time-interval" = text(config.corrupt_check_time.unwrap_or_default()),
        "compact-check-time-interval" = text(config.compact_hash_check_time),
        "auto-compaction-mode" = mode,
        "auto-compaction-retention" = retention,
        "discovery-endpoints" = discovery.map(|it| it.endpoints.join(",")).unwrap_or_default(),
        "max-learners" = config.max_learners,
        // etcd enforces this value, whatever the flag says.
        "v2-deprecation" = "write-only",
        "starting an etcd server"
    );
}

/// Formats a duration as Go does.
fn text(duration: Duration) -> String {
    format_duration(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX))
}
