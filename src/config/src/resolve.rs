//! The last step from flags to a [`Config`]. A zero that means "the default" is replaced with that
//! default here.

use std::net::IpAddr;
use std::time::Duration;

use super::features::Feature;
use super::goflag::{Nanoseconds, format_duration};
use super::listeners::Tls;
use super::logline::{LogLevel, LogLine, Logging};
use super::raw::{DEFAULT_INITIAL_CLUSTER, DROP_V2_KEYS, Raw};
use super::settings::{
    AuthToken, AutoCompaction, Backups, ClusterState, Config, Discovery, Tracing, duration,
    duration_or_none, path,
};
use super::url::{Url, texts};
use super::validate::{self, ValidationError};
use super::{bootstrap, flags, legacy, listeners};

impl Default for Config {
    fn default() -> Config {
        resolve(&Raw::default(), &Logging::default(), &mut Vec::new())
            .expect("the defaults make a configuration")
    }
}

/// Makes a configuration from values that have passed [`validate::check`]. Warnings go to `log`.
pub(super) fn resolve(
    raw: &Raw,
    logging: &Logging,
    log: &mut Vec<LogLine>,
) -> Result<Config, ValidationError> {
    let tls = listeners::check(raw, log)?;
    let auto_compaction = validate::auto_compaction(raw)?;
    let auth_token = validate::auth_token(&raw.auth_token)?;
    flags::warn_of_no_effect(raw, log);
    legacy::warn(raw, log);
    warn_of_sizes(raw, log);
    validate::warn_of_rotation(raw, log);
    Ok(assemble(raw, logging.clone(), tls, auto_compaction, auth_token, log))
}

/// The shortest time limit on connections between members.
const PEER_TIMEOUT_MIN: Nanoseconds = 5_000_000_000;

/// Raises the time limits on connections between members to their minimum.
pub(super) fn raise_peer_timeouts(raw: &mut Raw, log: &mut Vec<LogLine>) {
    let timeouts = [
        ("raft-read-timeout", &mut raw.raft_read_timeout),
        ("raft-write-timeout", &mut raw.raft_write_timeout),
    ];
    for (flag, timeout) in timeouts {
        if *timeout < PEER_TIMEOUT_MIN {
            *timeout = PEER_TIMEOUT_MIN;
            let floor = format_duration(PEER_TIMEOUT_MIN);
            let text = format!("{flag} increased to minimum value: {floor}");
            log.push(LogLine::new(LogLevel::Info, &text, Vec::new()).early());
        }
    }
}

pub(super) fn warn_of_deprecated(raw: &Raw, log: &mut Vec<LogLine>) {
    let deprecated = [
        (
            "max-snapshots",
            "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
        ),
        (
            "v2-deprecation",
            "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value \
             is enforced, ignoring user input.",
        ),
    ];
    for (flag, text) in deprecated {
        if raw.given.contains(flag) {
            log.push(LogLine::warn(text, Vec::new()));
        }
    }
}

/// etcd warns above these limits.
const REQUEST_BYTES_RECOMMENDED: u64 = 10 * 1024 * 1024;
const QUOTA_BYTES_RECOMMENDED: i64 = 8 * 1024 * 1024 * 1024;

fn warn_of_sizes(raw: &Raw, log: &mut Vec<LogLine>) {
    if raw.max_request_bytes > REQUEST_BYTES_RECOMMENDED {
        log.push(LogLine::warn(
            "exceeded recommended request limit",
            vec![
                ("max-request-bytes", raw.max_request_bytes.into()),
                ("recommended-request-bytes", REQUEST_BYTES_RECOMMENDED.into()),
            ],
        ));
    }
    if raw.quota_backend_bytes > QUOTA_BYTES_RECOMMENDED {
        log.push(LogLine::warn(
            "quota exceeds the maximum value",
            vec![
                ("quota-size-bytes", raw.quota_backend_bytes.into()),
                ("quota-maximum-size-bytes", QUOTA_BYTES_RECOMMENDED.into()),
            ],
        ));
    }
}

/// The default limit for the size of the store.
const QUOTA_BYTES_DEFAULT: u64 = 2 * 1024 * 1024 * 1024;
/// The shortest interval between progress reports.
const PROGRESS_INTERVAL_MIN: Nanoseconds = 100_000_000;

/// The cost that replaces an invalid `--bcrypt-cost`.
const BCRYPT_COST_DEFAULT: u32 = 10;
const BCRYPT_COSTS: std::ops::RangeInclusive<u32> = 4..=31;

fn bcrypt_cost(raw: &Raw, log: &mut Vec<LogLine>) -> u32 {
    let given = u32::try_from(raw.bcrypt_cost).unwrap_or(u32::MAX);
    if BCRYPT_COSTS.contains(&given) {
        return given;
    }
    log.push(LogLine::warn(
        "use default bcrypt cost instead of the invalid given cost",
        vec![
            ("min-cost", (*BCRYPT_COSTS.start()).into()),
            ("max-cost", (*BCRYPT_COSTS.end()).into()),
            ("default-cost", BCRYPT_COST_DEFAULT.into()),
            ("given-cost", raw.bcrypt_cost.into()),
        ],
    ));
    BCRYPT_COST_DEFAULT
}

/// Returns the source address for outgoing peer connections, if the feature gate
/// `SetMemberLocalAddr` is on. It is the first advertised IP that is neither loopback nor
/// unspecified. It matters because peers may check the source address against the certificate.
fn peer_source_address(raw: &Raw, log: &mut Vec<LogLine>) -> Option<IpAddr> {
    if !raw.feature_gates.enabled(Feature::SetMemberLocalAddr) {
        return None;
    }
    let urls = &raw.initial_advertise_peer_urls.urls;
    let listed = || vec![("advertise-peer-urls", texts(urls).into())];
    let line = |text, fields| LogLine::new(LogLevel::Info, text, fields);
    let searching = "searching for a suitable member local address in AdvertisePeerURLs";
    log.push(line(searching, listed()));
    let literals = urls.iter().filter_map(|url| url.host().parse::<IpAddr>().ok());
    let found = literals.into_iter().find(|ip| !ip.is_loopback() && !ip.is_unspecified());
    log.push(match found {
        Some(ip) => {
            line("setting member local address", vec![("LocalAddr", ip.to_string().into())])
        }
        None => LogLine::warn(
            "unable to set a member local address due to lack of suitable local addresses",
            listed(),
        ),
    });
    found
}

fn discovery(raw: &Raw) -> Option<Discovery> {
    if raw.discovery_endpoints.is_empty() {
        return None;
    }
    Some(Discovery {
        token: raw.discovery_token.clone(),
        endpoints: raw.discovery_endpoints.iter().cloned().collect(),
        dial_timeout: duration(raw.discovery_dial_timeout),
        request_timeout: duration(raw.discovery_request_timeout),
        keepalive_time: duration(raw.discovery_keepalive_time),
        keepalive_timeout: duration(raw.discovery_keepalive_timeout),
        insecure_transport: raw.discovery_insecure_transport,
        insecure_skip_tls_verify: raw.discovery_insecure_skip_tls_verify,
        cert_file: path(&raw.discovery_cert),
        key_file: path(&raw.discovery_key),
        ca_file: path(&raw.discovery_cacert),
        user: raw.discovery_user.clone(),
        password: raw.discovery_password.clone(),
    })
}

fn data_dir(raw: &Raw, log: &mut Vec<LogLine>) -> String {
    if !raw.data_dir.is_empty() {
        return raw.data_dir.clone();
    }
    let default = format!("{}.etcd", raw.name);
    let fields = vec![("data-dir", default.as_str().into())];
    log.push(LogLine::warn("'data-dir' was empty; using default", fields));
    default
}

fn is_founder(raw: &Raw) -> bool {
    !raw.founder.is_empty() && raw.founder == raw.name
}

/// Returns `true` if the initial cluster is just this member, with its advertised peer URLs.
fn initial_cluster_follows(raw: &Raw) -> bool {
    is_founder(raw)
        || !raw.discovery_endpoints.is_empty()
        || (raw.name != "default" && raw.initial_cluster == DEFAULT_INITIAL_CLUSTER)
}

/// Returns the peer URLs of each initial member, or why a bootstrap must fail.
fn initial_cluster(raw: &Raw) -> Result<Vec<(String, Vec<Url>)>, String> {
    if raw.discovery_endpoints.is_empty() {
        if raw.given.contains("discovery") && raw.initial_cluster == DEFAULT_INITIAL_CLUSTER {
            // The v2 flag `--discovery` is not supported, so fail the bootstrap. If the flag were
            // ignored, each new member would create a cluster of its own.
            return Err("there is no v2 discovery: use --discovery-endpoints".to_owned());
        }
        if !validate::uses_initial_cluster(raw) {
            return Ok(Vec::new());
        }
    }
    if initial_cluster_follows(raw) {
        let name = if raw.name.is_empty() { "default" } else { raw.name.as_str() };
        return Ok(vec![(name.to_owned(), raw.initial_advertise_peer_urls.urls.clone())]);
    }
    bootstrap::parse_initial_cluster(&raw.initial_cluster)
        .map_err(|why| format!("error setting up initial cluster: {why}"))
}

/// Returns `--watch-progress-notify-interval`, raised to its minimum unless it means the default.
fn progress_interval(raw: &Raw, log: &mut Vec<LogLine>) -> Nanoseconds {
    let given = raw.watch_progress_notify_interval;
    if given <= 0 || given >= PROGRESS_INTERVAL_MIN {
        return given;
    }
    let least = format_duration(PROGRESS_INTERVAL_MIN);
    log.push(LogLine::warn(
        "adjusting watch progress notify interval to minimum period",
        vec![("min-watch-progress-notify-interval", least.into())],
    ));
    PROGRESS_INTERVAL_MIN
}

struct Keepalive {
    interval: Duration,
    timeout: Duration,
}

fn keepalive(raw: &Raw) -> Keepalive {
    // NB: If the keepalive interval or timeout is zero, etcd ignores both, and the defaults of its
    // gRPC library apply.
    if raw.grpc_keepalive_interval <= 0 || raw.grpc_keepalive_timeout <= 0 {
        return Keepalive { interval: Duration::from_secs(7200), timeout: Duration::from_secs(20) };
    }
    Keepalive {
        interval: duration(raw.grpc_keepalive_interval),
        timeout: duration(raw.grpc_keepalive_timeout),
    }
}

/// Builds the `Config` from validated flags, and replaces zeros and empty values with defaults.
#[expect(clippy::too_many_lines, reason = "a flat table with one row for each setting")]
fn assemble(
    raw: &Raw,
    logging: Logging,
    tls: Tls,
    auto_compaction: AutoCompaction,
    auth_token: AuthToken,
    log: &mut Vec<LogLine>,
) -> Config {
    let size = |value: u64| usize::try_from(value).unwrap_or(usize::MAX);
    let or_default = |value: i64, default: usize| match usize::try_from(value) {
        Ok(0) | Err(_) => default,
        Ok(value) => value,
    };
    let or_millis = |nanoseconds: Nanoseconds, default: u64| {
        duration_or_none(nanoseconds).unwrap_or(Duration::from_millis(default))
    };

    let data_dir = data_dir(raw, log);
    let discovery = discovery(raw);
    let is_founder = is_founder(raw);
    let initial_cluster = initial_cluster(raw);
    let bcrypt_cost = bcrypt_cost(raw, log);
    let progress = progress_interval(raw, log);
    let keepalive = keepalive(raw);
    Config {
        name: raw.name.clone(),
        data_dir: data_dir.into(),
        wal_dir: path(&raw.wal_dir),
        log_segment_bytes: None,
        listen_peer_urls: raw.listen_peer_urls.urls.clone(),
        listen_client_urls: raw.listen_client_urls.urls.clone(),
        listen_client_http_urls: raw.listen_client_http_urls.urls.clone(),
        listen_metrics_urls: raw.listen_metrics_urls.urls.clone(),
        initial_advertise_peer_urls: raw.initial_advertise_peer_urls.urls.clone(),
        advertise_client_urls: raw.advertise_client_urls.urls.clone(),
        initial_cluster_error: initial_cluster.as_ref().err().cloned(),
        initial_cluster: initial_cluster.unwrap_or_default(),
        initial_cluster_follows: initial_cluster_follows(raw),
        initial_cluster_state: match raw.initial_cluster_state.as_str() {
            "existing" => ClusterState::Existing,
            "unanimous" => ClusterState::Unanimous,
            _ => ClusterState::New,
        },
        initial_cluster_token: match &discovery {
            Some(discovery) => discovery.token.clone(),
            None => raw.initial_cluster_token.clone(),
        },
        discovery,
        discovery_srv: raw.discovery_srv.clone(),
        discovery_srv_name: raw.discovery_srv_name.clone(),
        enable_grpc_gateway: raw.enable_grpc_gateway,
        cors: raw.cors.texts.clone(),
        host_whitelist: raw.host_whitelist.clone(),
        client_tls: tls.client,
        peer_tls: tls.peer,
        heartbeat_interval: Duration::from_millis(raw.heartbeat_interval),
        election_timeout: Duration::from_millis(raw.election_timeout),
        raft_read_timeout: duration(raw.raft_read_timeout),
        raft_write_timeout: duration(raw.raft_write_timeout),
        peer_source_address: peer_source_address(raw, log),
        initial_election_tick_advance: raw.initial_election_tick_advance,
        pre_vote: raw.pre_vote,
        snapshot_count: if raw.snapshot_count == 0 { 10_000 } else { raw.snapshot_count },
        snapshot_catchup_entries: match raw.snapshot_catchup_entries {
            0 => 5_000,
            entries => entries,
        },
        bootstrap_defrag_threshold_megabytes: raw.bootstrap_defrag_threshold_megabytes,
        strict_reconfig_check: raw.strict_reconfig_check,
        max_learners: usize::try_from(raw.max_learners).unwrap_or(0),
        auth_token,
        bcrypt_cost,
        auth_token_ttl: Duration::from_secs(raw.auth_token_ttl),
        quota_backend_bytes: match u64::try_from(raw.quota_backend_bytes) {
            Ok(0) => Some(QUOTA_BYTES_DEFAULT),
            Ok(bytes) => Some(bytes),
            Err(_) => None,
        },
        from_archive: raw.from_archive.clone(),
        at: raw.at.clone(),
        from_snapshot: raw.from_snapshot.clone(),
        backups: (!raw.backup_dir.is_empty()).then(|| Backups {
            dir: raw.backup_dir.as_str().into(),
            interval: duration_or_none(raw.backup_interval).expect("it was validated"),
            count: raw.backup_count as usize,
        }),
        failure_domain: raw.failure_domain.clone(),
        chart_pod: None,
        dropped_restrictions: Vec::new(),
        auto_defrag: raw.auto_defrag,
        auto_repair: raw.auto_repair,
        read_replica: raw.read_replica,
        arbiter: raw.arbiter,
        join: raw.join && !is_founder,
        is_founder,
        drops_v2_keys: raw.v2_deprecation.iter().any(|it| it == DROP_V2_KEYS),
        v2_setting: legacy::v2_setting(raw).map(str::to_owned),
        auto_disarm_nospace: raw.auto_disarm_nospace,
        backend_batch_interval: duration_or_none(raw.backend_batch_interval),
        unsafe_no_fsync: raw.unsafe_no_fsync,
        force_new_cluster: raw.force_new_cluster && !raw.is_restart,
        has_force_setting: raw.force_new_cluster,
        max_txn_ops: size(raw.max_txn_ops),
        max_request_bytes: size(raw.max_request_bytes),
        max_concurrent_streams: raw.max_concurrent_streams,
        grpc_keepalive_min_time: or_millis(raw.grpc_keepalive_min_time, 300_000),
        grpc_keepalive_interval: keepalive.interval,
        grpc_keepalive_timeout: keepalive.timeout,
        memory_mlock: raw.memory_mlock,
        serving_threads: raw.serving_threads,
        format_level_max: raw.format_level_max,
        memory_budget_bytes: Some(size(raw.memory_budget_bytes)).filter(|bytes| *bytes > 0),
        socket_reuse_port: raw.socket_reuse_port,
        auto_compaction,
        compaction_batch_limit: or_default(raw.compaction_batch_limit, 1_000),
        compaction_sleep_interval: or_millis(raw.compaction_sleep_interval, 10),
        etcd_programs: raw
            .etcd_programs
            .iter()
            .filter(|it| !it.is_empty())
            .map(Into::into)
            .collect(),
        file: Some(raw.config_file.clone()).filter(|it| !it.is_empty()),
        switch_port_offset: raw.switch_port_offset,
        scrub_interval: duration_or_none(raw.scrub_interval),
        corrupt_check_time: duration_or_none(raw.corrupt_check_time),
        compact_hash_check_time: duration(raw.compact_hash_check_time),
        watch_progress_notify_interval: or_millis(progress, 600_000),
        warning_apply_duration: duration(raw.warning_apply_duration),
        warning_unary_request_duration: match raw.warning_unary_request_duration {
            0 => Duration::from_millis(300),
            given => duration(given),
        },
        feature_gates: raw.feature_gates.clone(),
        tracing: raw.enable_distributed_tracing.then(|| Tracing {
            address: raw.distributed_tracing_address.clone(),
            service_name: raw.distributed_tracing_service_name.clone(),
            instance_id: raw.distributed_tracing_instance_id.clone(),
            sampled_per_million: u32::try_from(raw.distributed_tracing_sampling_rate).unwrap_or(0),
        }),
        enable_status_page: raw.enable_status_page,
        enable_pprof: raw.enable_pprof,
        metrics_extensive: raw.metrics == "extensive",
        peer_cert_names_member: raw.peer_cert_names_member,
        require_auth: raw.require_auth,
        audit: logging.audit,
        log_level: logging.level,
        log_format: logging.format,
        log_outputs: logging.outputs,
        log_rotation: logging.rotation,
    }
}
