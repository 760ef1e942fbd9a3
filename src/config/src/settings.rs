//! The settings of one server, after all flags have been read and checked.
//!
//! A [`Config`] is plain data with a value in every field. [`super::parse`] makes one from flags.
//! Tests start from [`Config::default`] and change some fields. Values that follow from other
//! settings, such as the number of ticks, are methods, so they cannot contradict the settings that
//! they come from.
//!
//! Invariant: some code outside this module uses every field. For crate-private fields, the line
//! below turns the compiler's dead-code warning into an error. The compiler cannot check `pub`
//! fields, so a test in `tests/mod.rs` does.
#![deny(dead_code)]

use mainstay_types::FormatLevel;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::features::FeatureGates;
use super::goflag::Nanoseconds;
use super::logline::{LogFormat, LogLevel, LogOutput, LogRotation};
use super::url::{self, Url};

/// All settings of one server. NB: Do not derive `PartialEq`. It would read every field, so the
/// dead-code lint could no longer find settings that nothing uses.
#[derive(Clone, Debug)]
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    /// The directory of the WAL. `None` puts the WAL into the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The length of a WAL segment in bytes. `None` derives the length from the size of the disk.
    /// No flag sets this field. The simulator does, because its runs are too short to fill a
    /// segment of the normal length.
    pub log_segment_bytes: Option<u64>,

    /// The URLs where this member listens for the other members.
    pub listen_peer_urls: Vec<Url>,
    pub listen_client_urls: Vec<Url>,
    /// The URLs where this member serves only HTTP to clients. If there are any,
    /// `listen_client_urls` serve only gRPC.
    pub listen_client_http_urls: Vec<Url>,
    /// The URLs where this member serves only metrics and health checks.
    pub listen_metrics_urls: Vec<Url>,
    /// The URLs where the other members reach this one. They are sorted, because the member id is a
    /// hash of them.
    pub initial_advertise_peer_urls: Vec<Url>,
    pub advertise_client_urls: Vec<Url>,

    /// The names and sorted peer URLs of the first members. Only a member without a WAL uses this
    /// field.
    pub initial_cluster: Vec<(String, Vec<Url>)>,
    /// The reason why `--initial-cluster` cannot be parsed. A restarted member ignores that flag,
    /// so a bad value is an error only at bootstrap.
    pub(crate) initial_cluster_error: Option<String>,
    /// Whether `initial_cluster` was derived from the name and the advertised peer URLs of this
    /// member.
    pub initial_cluster_follows: bool,
    /// Whether a member without a WAL creates a cluster or joins one.
    pub initial_cluster_state: ClusterState,
    /// A string that is hashed into the ids of the initial members and of the cluster.
    pub initial_cluster_token: String,

    /// The discovery service that finds the initial members. If it is set, `initial_cluster`
    /// contains only this member.
    pub discovery: Option<Discovery>,
    /// The DNS domain whose SRV records list the initial members, or an empty string. If it is set,
    /// `initial_cluster` is empty until the lookup.
    pub discovery_srv: String,
    /// The suffix of the SRV service name.
    pub discovery_srv_name: String,

    /// Whether this member serves the gRPC API as JSON over HTTP as well.
    pub enable_grpc_gateway: bool,
    /// The further origins whose web pages may use this member. `*` stands for all.
    pub cors: BTreeSet<String>,
    /// The further host names under which web pages may reach this member without TLS. `*` stands
    /// for all.
    pub host_whitelist: BTreeSet<String>,

    pub client_tls: TlsSettings,
    pub peer_tls: TlsSettings,

    /// The length of a Raft tick. The leader sends a heartbeat at every tick.
    pub heartbeat_interval: Duration,
    /// The time without a leader after which a member campaigns. [`Config::election_ticks`] rounds
    /// it to ticks.
    pub election_timeout: Duration,
    /// The time limit for reads on connections between members.
    pub(crate) raft_read_timeout: Duration,
    /// The time limit for writes on connections between members.
    pub(crate) raft_write_timeout: Duration,
    /// The source address of outgoing peer connections. `None` leaves the choice to the kernel.
    pub peer_source_address: Option<IpAddr>,
    /// Whether the wait for the first election is shortened.
    pub initial_election_tick_advance: bool,
    /// Whether a member asks the others for their support before it campaigns.
    pub pre_vote: bool,
    /// The number of applied entries after which the log in memory is trimmed.
    pub snapshot_count: u64,
    /// The number of applied entries that stay in memory for slow followers.
    pub snapshot_catchup_entries: u64,
    /// The store is defragmented at startup if its file has at least this many free megabytes. 0
    /// means never.
    pub bootstrap_defrag_threshold_megabytes: u64,
    /// Whether membership changes are rejected if they could cost the quorum.
    pub strict_reconfig_check: bool,
    pub max_learners: usize,

    pub auth_token: AuthToken,
    pub bcrypt_cost: u32,
    /// How long a simple token is valid after its last use.
    pub auth_token_ttl: Duration,

    /// The highest size of the store in bytes. `None` means no limit.
    pub quota_backend_bytes: Option<u64>,
    /// Whether this member clears its own NOSPACE alarm when space is free again.
    pub auto_disarm_nospace: bool,
    pub backups: Option<Backups>,
    /// The machine or zone that this member fails with, or empty.
    pub failure_domain: String,
    /// Where the member runs, if that is a pod of the Helm chart.
    pub chart_pod: Option<Pod>,
    /// The backup file that fills a new data directory, or empty.
    pub from_snapshot: String,
    /// Whether the member defragments its store when most of the file stays free.
    pub auto_defrag: bool,
    /// Whether the member repairs damaged or lost data without an operator.
    pub auto_repair: bool,
    /// Whether this member serves all requests while it is a learner.
    pub read_replica: bool,
    /// Whether this member gives up the leadership as soon as it can, and is hidden from clients.
    pub arbiter: bool,
    /// Whether a member without data always waits to join a running cluster, and never bootstraps
    /// one, regardless of the other settings.
    pub join: bool,
    /// Whether `--founder` names this member. It is then the only initial member.
    pub is_founder: bool,
    /// Whether an import from etcd discards the keys of the v2 API.
    pub drops_v2_keys: bool,
    /// The name of a setting, from the environment or the configuration file, that turns on a part
    /// of the v2 API in etcd 3.5.
    pub v2_setting: Option<String>,
    /// The URL of the archive from which a new member gets its data, or an empty string.
    pub from_archive: String,
    /// The revision or time to restore from `from_archive`, not yet parsed. Empty means the latest.
    pub at: String,
    /// The longest time before an applied write reaches the store's file. `None` leaves the choice
    /// to the server.
    pub backend_batch_interval: Option<Duration>,
    /// Whether the server skips the syncs of its files.
    pub unsafe_no_fsync: bool,
    /// Whether this member removes all others at its start.
    pub force_new_cluster: bool,
    /// Whether `--force-new-cluster` is set, even if this start ignores it.
    pub has_force_setting: bool,

    pub max_txn_ops: usize,
    /// The highest size of one proposal in bytes.
    pub max_request_bytes: usize,
    /// The highest number of HTTP/2 streams that a client may open on one connection.
    pub max_concurrent_streams: u32,
    /// The shortest interval that is allowed between two pings of a client.
    pub grpc_keepalive_min_time: Duration,
    /// The interval between the pings that the server sends on a silent connection.
    pub grpc_keepalive_interval: Duration,
    /// The time in which a client must respond to a ping.
    pub grpc_keepalive_timeout: Duration,
    /// Whether the kernel must keep the memory of this process out of the swap space.
    pub memory_mlock: bool,
    /// The number of threads that serve clients. 0 means one for each CPU.
    pub serving_threads: u32,
    /// Limits [`Config::supported_level`]. 0 means no limit.
    pub format_level_max: u32,
    /// The memory budget in bytes. `None` derives it from the cgroup's limit or the machine's RAM.
    pub memory_budget_bytes: Option<usize>,
    /// Whether the listening sockets set SO_REUSEPORT.
    pub socket_reuse_port: bool,

    pub auto_compaction: AutoCompaction,
    /// The number of revisions that one step of a compaction removes.
    pub compaction_batch_limit: usize,
    pub compaction_sleep_interval: Duration,
    /// The interval at which the members compare all their keys. `None` means never.
    pub corrupt_check_time: Option<Duration>,
    /// Empty means the usual places.
    pub etcd_programs: Vec<PathBuf>,
    pub switch_port_offset: u32,
    /// The `--config-file` that the settings come from.
    pub file: Option<String>,
    /// An error message for each setting that would have kept somebody out, but has no effect.
    /// Mainstay must not serve while there is one.
    pub dropped_restrictions: Vec<String>,
    /// The interval at which the member checks its store and WAL for damage. `None` means never.
    pub scrub_interval: Option<Duration>,
    /// The interval at which the members compare the hashes of their compactions, if the feature
    /// gate is on.
    pub compact_hash_check_time: Duration,
    /// The interval between progress reports to watchers without events.
    pub watch_progress_notify_interval: Duration,
    /// An entry that takes longer to apply is logged as slow.
    pub warning_apply_duration: Duration,
    /// A unary request that takes longer is logged as slow.
    pub warning_unary_request_duration: Duration,
    pub feature_gates: FeatureGates,

    /// Where traces go. `None` means nowhere.
    pub tracing: Option<Tracing>,

    /// Whether client ports serve the pages under `/debug/pprof/`.
    pub enable_pprof: bool,
    pub enable_status_page: bool,
    pub peer_cert_names_member: bool,
    /// Whether only a certificate named root is served while authentication is off.
    pub require_auth: bool,
    /// `None` if the audit log is off.
    pub audit: Option<crate::AuditSettings>,
    /// Whether the server measures the duration of gRPC calls in a histogram.
    pub metrics_extensive: bool,
    /// The lowest level that the server logs.
    pub log_level: LogLevel,
    pub log_format: LogFormat,
    pub log_outputs: Vec<LogOutput>,
    /// The rotation of the log file. `None` lets it grow.
    pub log_rotation: Option<LogRotation>,
}

/// Whether a member without a WAL creates a cluster or joins one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterState {
    /// The member creates the cluster, together with the others in `--initial-cluster`.
    New,
    /// The member joins a cluster that is already running.
    Existing,
    /// Bootstrap only if all listed members are blank, and otherwise act as with `--join`.
    Unanimous,
}

/// How to reach the discovery service: an existing cluster through which the members of a new
/// cluster find one another.
#[derive(Clone, Debug)]
pub struct Discovery {
    /// The token under which the new cluster's members register in the discovery service.
    pub token: String,
    pub endpoints: Vec<String>,
    pub dial_timeout: Duration,
    /// The time limit for one request. Zero means no limit.
    pub request_timeout: Duration,
    /// The idle time after which the discovery service is pinged.
    pub keepalive_time: Duration,
    /// The time limit for the response to that ping.
    pub keepalive_timeout: Duration,
    /// Whether an endpoint without a scheme is used without TLS.
    pub insecure_transport: bool,
    /// Whether any certificate of the server is accepted.
    pub insecure_skip_tls_verify: bool,
    /// The file with the certificate of this member.
    pub cert_file: Option<PathBuf>,
    /// The file with the key of that certificate.
    pub key_file: Option<PathBuf>,
    /// The file with the CAs that must have signed the certificate of the server.
    pub ca_file: Option<PathBuf>,
    /// The name of the user, or `name:password`.
    pub user: String,
    pub password: String,
}

/// The settings for exporting traces to an OpenTelemetry collector.
#[derive(Clone, Debug)]
pub struct Tracing {
    /// The address of the collector, as `host:port`.
    pub address: String,
    pub service_name: String,
    /// The id of this member in the traces, or an empty string.
    pub instance_id: String,
    /// How many requests per million are traced, unless the client has made the sampling decision.
    pub sampled_per_million: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthToken {
    /// Random strings, which are replicated to all members through the Raft log.
    Simple,
    /// Signed tokens with these options.
    Jwt(Vec<(String, String)>),
    Disabled,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// All history: automatic compaction is off.
    Off,
    /// The revisions that are younger than the given duration.
    Periodic(Duration),
    /// The given number of most recent revisions.
    Revision(i64),
}

#[derive(Clone, Debug, Default)]
pub struct TlsSettings {
    /// The file with the server's certificate.
    pub cert_file: Option<PathBuf>,
    /// The file with the key of that certificate.
    pub key_file: Option<PathBuf>,
    /// The files with the certificate and the key for outgoing connections. `None` uses the
    /// server's certificate.
    pub dial_cert_and_key_files: Option<(PathBuf, PathBuf)>,
    /// The file with the CAs that must have signed the certificate of the other side.
    pub trusted_ca_file: Option<PathBuf>,
    /// The file that lists the revoked certificates of the other side.
    pub crl_file: Option<PathBuf>,
    /// Whether the other side must present a certificate. Setting `trusted_ca_file` also requires
    /// one.
    pub client_cert_auth: bool,
    /// The common names that are accepted in a certificate of the other side. An empty list accepts
    /// all names.
    pub allowed_cns: Vec<String>,
    /// The host names that are accepted in a certificate of the other side. An empty list accepts
    /// all names.
    pub allowed_hostnames: Vec<String>,
    /// Whether the server accepts a certificate that does not contain the address of the other
    /// side.
    pub skip_client_san_verification: bool,
    /// Whether the server signs its own certificate if no files are given.
    pub auto_tls: bool,
    /// The number of years for which a self-signed certificate is valid.
    pub self_signed_cert_validity_years: u64,
    /// The oldest accepted version of TLS. `None` leaves the choice to the TLS library.
    pub min_version: Option<TlsVersion>,
    /// The newest accepted version of TLS. `None` accepts the newest version that the TLS library
    /// knows.
    pub max_version: Option<TlsVersion>,
    /// The accepted cipher suites by their IANA names, best first. An empty list accepts the
    /// default suites.
    pub cipher_suites: Vec<String>,
}

impl TlsSettings {
    /// Returns `true` if files with a certificate or a key are given.
    pub fn has_files(&self) -> bool {
        self.cert_file.is_some() || self.key_file.is_some()
    }

    /// Returns `true` if the server signs its own certificate. Files take precedence over
    /// `auto_tls`.
    pub fn makes_certificate(&self) -> bool {
        self.auto_tls && !self.has_files()
    }

    /// Returns `true` if the server can speak TLS with these settings.
    pub fn is_enabled(&self) -> bool {
        self.has_files() || self.auto_tls
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    Tls12,
    Tls13,
}

impl Config {
    pub fn supported_level(&self) -> FormatLevel {
        FormatLevel::newest_up_to(self.format_level_max)
    }

    pub fn election_ticks(&self) -> u32 {
        let ticks = self.election_timeout.as_millis() / self.heartbeat_interval.as_millis().max(1);
        u32::try_from(ticks).unwrap_or(u32::MAX)
    }

    /// Returns the election timeout, rounded down to a whole number of ticks (heartbeat intervals).
    pub fn effective_election_timeout(&self) -> Duration {
        self.heartbeat_interval.saturating_mul(self.election_ticks())
    }

    /// Returns the shortest TTL of a lease in seconds. It is one and a half election timeouts,
    /// rounded up, so that a lease survives a change of leader.
    pub fn min_lease_ttl_seconds(&self) -> i64 {
        let ticks = self.election_ticks().saturating_mul(3) / 2;
        let floor = self.heartbeat_interval.saturating_mul(ticks);
        i64::try_from(floor.as_millis().div_ceil(1000)).unwrap_or(i64::MAX)
    }

    /// Returns how long a peer may take to respond to a ping. A silent peer stalls both reads and
    /// writes, so the shorter of the two timeouts applies.
    pub fn peer_timeout(&self) -> Duration {
        self.raft_read_timeout.min(self.raft_write_timeout)
    }

    /// Returns the time limit of a request: five seconds for queues and disks, and two election
    /// timeouts.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + self.effective_election_timeout().saturating_mul(2)
    }

    /// Returns `true` if a default advertised URL must be replaced with an address of this machine.
    ///
    /// That is the case if the matching listener is bound to `0.0.0.0`. The caller then finds the
    /// source address of the default route and passes it to [`Config::use_default_host`].
    pub fn needs_default_host(&self) -> bool {
        self.peer_needs_host() || self.client_needs_host()
    }

    /// Replaces the host of each default advertised URL whose listener is bound to `0.0.0.0`.
    pub fn use_default_host(&mut self, host: &str) {
        let address = |listen: &[Url]| {
            let port = listen.first().map_or("", Url::port_text);
            url::join_host_port(host, port)
        };
        if self.peer_needs_host() {
            let scheme = self.initial_advertise_peer_urls[0].scheme();
            let address = address(&self.listen_peer_urls);
            self.initial_advertise_peer_urls = vec![Url::from_parts(scheme, &address)];
            // Update the initial cluster only if it was derived from the advertised URLs. NB: A
            // member named `default` keeps the default cluster, which lacks the new URL. Its
            // bootstrap then fails, as in etcd.
            if self.initial_cluster_follows {
                let urls = self.initial_advertise_peer_urls.clone();
                self.initial_cluster = vec![(self.name.clone(), urls)];
            }
        }
        if self.client_needs_host() {
            let scheme = self.advertise_client_urls[0].scheme();
            let address = address(&self.listen_client_urls);
            self.advertise_client_urls = vec![Url::from_parts(scheme, &address)];
        }
    }

    fn peer_needs_host(&self) -> bool {
        let default = "http://localhost:2380";
        bound_to_all(&self.listen_peer_urls) && is_only(&self.initial_advertise_peer_urls, default)
    }

    fn client_needs_host(&self) -> bool {
        let default = "http://localhost:2379";
        bound_to_all(&self.listen_client_urls) && is_only(&self.advertise_client_urls, default)
    }
}

fn bound_to_all(listen: &[Url]) -> bool {
    listen.first().is_some_and(|url| url.host() == "0.0.0.0")
}

fn is_only(urls: &[Url], text: &str) -> bool {
    matches!(urls, [url] if url.as_str() == text)
}

/// Converts the duration of a flag. A negative duration becomes zero.
pub(super) fn duration(nanoseconds: Nanoseconds) -> Duration {
    Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(0))
}

/// Converts the duration of a flag. Zero and negative durations become `None`.
pub(super) fn duration_or_none(nanoseconds: Nanoseconds) -> Option<Duration> {
    Some(duration(nanoseconds)).filter(|duration| !duration.is_zero())
}

/// Converts the path of a flag. An empty path becomes `None`.
pub(super) fn path(text: &str) -> Option<PathBuf> {
    (!text.is_empty()).then(|| PathBuf::from(text))
}

/// The backups that a member saves by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backups {
    pub dir: PathBuf,
    pub interval: Duration,
    /// How many stay. It is at least 1.
    pub count: usize,
}

/// A Kubernetes pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    /// The namespace of the chart's release.
    pub namespace: String,
    /// The name within that namespace.
    pub name: String,
}
