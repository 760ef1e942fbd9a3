//! Checks that compare the flags with one another. They run in etcd's order, so both servers report
//! the same error first.
//!
//! etcd reports errors in several ways, and [`ValidationError`] has one variant for each way.

use std::path::Path;

use mainstay_types::SERVING_THREADS_MAX;

use super::features::Feature;
use super::goflag::{self, format_duration, quote};
use super::logline::{LogFormat, LogLevel, LogLine, LogOutput, LogRotation, Logging};
use super::raw::Raw;
use super::settings::{AuthToken, AutoCompaction, TlsVersion, duration};
use super::url::{self, Url};

/// The smallest memory budget with which a member works.
const MEMORY_BUDGET_MIN: u64 = 32 << 20;

/// The number of old audit logs that stay if the operator has set no limit.
const AUDIT_FILES_DEFAULT: usize = 10;

/// An error in the settings, by the way in which etcd reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ValidationError {
    /// A warning `failed to verify flags`, then exit code 1.
    Verify(String),
    /// Like `Verify`, with a second warning `advertise client URLs are not set`.
    NoAdvertisedClientUrls,
    /// An error `failed to start`, then exit code 1.
    Start(String),
    /// A panic message of Go on standard error, then exit code 2.
    Panic(String),
}

impl From<String> for ValidationError {
    fn from(text: String) -> ValidationError {
        ValidationError::Verify(text)
    }
}

/// Parses the settings of the log. This comes first, because these settings decide how later errors
/// are reported.
pub(super) fn logging(raw: &Raw) -> Result<Logging, ValidationError> {
    match raw.logger.as_str() {
        "zap" => {}
        "capnslog" => return Err("--logger=capnslog is removed in v3.5".to_owned().into()),
        other => return Err(format!("unknown logger option {}", quote(other)).into()),
    }
    if raw.log_outputs.len() > 1 && raw.log_outputs.contains("default") {
        return Err("multi logoutput for \"default\" is not supported yet".to_owned().into());
    }
    let outputs: Vec<LogOutput> = raw
        .log_outputs
        .iter()
        .map(|output| match output.as_str() {
            "default" | "stderr" => LogOutput::Stderr,
            "stdout" => LogOutput::Stdout,
            "systemd/journal" => LogOutput::Journal,
            file => LogOutput::File(file.to_owned()),
        })
        .collect();
    let mut rotation = None;
    if raw.enable_log_rotation {
        let standard =
            |output: &&LogOutput| matches!(output, LogOutput::Stderr | LogOutput::Stdout);
        let files = outputs.len() - outputs.iter().filter(standard).count();
        // Rotation needs exactly one file. This follows etcd, which reports a missing file only if
        // there is a single output, and so accepts `stderr,stdout`.
        if files > 1 || (files == 0 && outputs.len() == 1) {
            let wants = "requires a single file path when --log-rotate-config-json is defined";
            return Err(format!("--log-outputs {wants}").into());
        }
        rotation = Some(parse_rotation(raw)?);
    }
    let level = LogLevel::parse(&raw.log_level).ok_or_else(|| {
        ValidationError::Panic(format!("unrecognized level: {}", quote(&raw.log_level)))
    })?;
    let format = match raw.log_format.as_str() {
        "json" | "" => LogFormat::Json,
        "console" => LogFormat::Console,
        "text" => LogFormat::Text,
        other => {
            let supported = "supported values json, console";
            return Err(format!("unknown log format: {other}, {supported}").into());
        }
    };
    Ok(Logging { level, format, outputs, rotation, audit: audit(raw)? })
}

fn parse_rotation(raw: &Raw) -> Result<LogRotation, String> {
    let parsed = serde_json::from_str::<Rotation>(&raw.log_rotation_config_json);
    let parsed =
        parsed.map_err(|why| format!("improperly formatted log rotation config: {why}"))?;
    Ok(LogRotation {
        bytes_max: parsed.maxsize.unwrap_or(100).saturating_mul(1 << 20),
        files_max: parsed.maxbackups.filter(|files| *files > 0),
        days_max: parsed.maxage.filter(|days| *days > 0),
    })
}

fn audit(raw: &Raw) -> Result<Option<crate::AuditSettings>, String> {
    let non_empty =
        |list: &[String]| Vec::from_iter(list.iter().filter(|it| !it.is_empty()).cloned());
    let reads = non_empty(&raw.audit_reads);
    let ignored = non_empty(&raw.audit_ignore);
    let output = raw.audit_log.clone();
    let is_strict = raw.audit_strict;
    if output.is_empty() {
        let is_unused = reads.is_empty() && ignored.is_empty() && !is_strict;
        if !is_unused {
            return Err("the other --audit flags need --audit-log".into());
        }
        return Ok(None);
    }
    if raw.log_outputs.contains(&output) && !matches!(&*output, "stdout" | "stderr") {
        return Err("--audit-log and --log-outputs need different files".into());
    }

    let mut rotation = parse_rotation(raw)?;
    // etcd's default keeps all files, which would fill the disk.
    if rotation.files_max.is_none() && rotation.days_max.is_none() {
        rotation.files_max = Some(AUDIT_FILES_DEFAULT);
    }
    Ok(Some(crate::AuditSettings { output, rotation, reads, ignored, is_strict }))
}

/// The value of `--log-rotation-config-json`.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct Rotation {
    /// The highest size of a file in mebibytes. 0 means the default.
    #[serde(deserialize_with = "positive")]
    maxsize: Option<u64>,
    /// The highest age of an old file in days.
    maxage: Option<u32>,
    maxbackups: Option<usize>,
    localtime: bool,
    compress: bool,
}

/// Reads a number. 0 becomes `None`.
fn positive<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    let number: u64 = serde::Deserialize::deserialize(from)?;
    Ok(Some(number).filter(|number| *number > 0))
}

/// Warns about the log rotation settings that the server ignores.
pub(super) fn warn_of_rotation(raw: &Raw, log: &mut Vec<LogLine>) {
    if !raw.enable_log_rotation {
        return;
    }
    let Ok(rotation) = serde_json::from_str::<Rotation>(&raw.log_rotation_config_json) else {
        return;
    };
    let mut warn = |setting: &str, reason: &str| {
        let fields = vec![("setting", setting.into()), ("reason", reason.into())];
        log.push(LogLine::warn("the setting for log rotation has no effect", fields));
    };
    if rotation.localtime {
        warn("localtime", "the names of old log files have their time in UTC");
    }
    if rotation.compress {
        warn("compress", "old log files are not compressed");
    }
}

/// Makes the checks whose errors are reported as `failed to verify flags`.
pub(super) fn check(raw: &Raw, log: &mut Vec<LogLine>) -> Result<(), ValidationError> {
    check_bound_hosts(&raw.listen_peer_urls.urls)?;
    check_bound_hosts(&raw.listen_client_urls.urls)?;
    check_bound_hosts(&raw.listen_client_http_urls.urls)?;
    check_bound_hosts(&raw.listen_metrics_urls.urls)?;
    check_advertised(raw)?;
    check_bootstrap_flags(raw)?;
    check_timing(raw)?;
    if lacks_advertised_client_urls(raw) {
        return Err(ValidationError::NoAdvertisedClientUrls);
    }
    match raw.auto_compaction_mode.as_str() {
        "periodic" | "revision" => {}
        "" => return Err("undefined auto-compaction-mode".to_owned().into()),
        other => return Err(format!("unknown auto-compaction-mode {}", quote(other)).into()),
    }
    check_tracing(raw)?;
    check_lease_checkpoints(raw, log)?;
    if raw.compact_hash_check_time <= 0 {
        let given = format_duration(raw.compact_hash_check_time);
        return Err(format!("--compact-hash-check-time must be >0 (set to {given})").into());
    }
    if raw.name == "default" {
        let text = "it isn't recommended to use default name, please set a value for --name. Note \
                    that etcd might run into issue when multiple members have the same default \
                    name";
        log.push(LogLine::warn(text, vec![("name", raw.name.as_str().into())]));
    }
    check_tls_versions(raw)?;
    check_own_features(raw)?;
    check_own_limits(raw)?;
    Ok(())
}

fn check_lease_checkpoints(raw: &Raw, log: &mut Vec<LogLine>) -> Result<(), String> {
    let checkpoints = raw.feature_gates.enabled(Feature::LeaseCheckpoint);
    let persists = raw.feature_gates.enabled(Feature::LeaseCheckpointPersist);
    if persists && !checkpoints {
        let text = "enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
                    LeaseCheckpoint";
        return Err(text.to_owned());
    }
    if checkpoints && !persists {
        let text = "Detected that checkpointing is enabled without persistence. Consider enabling \
                    feature gate LeaseCheckpointPersist";
        log.push(LogLine::warn(text, Vec::new()));
    }
    Ok(())
}

/// Checks the flags of the features that etcd does not have.
fn check_own_features(raw: &Raw) -> Result<(), String> {
    if raw.enable_status_page && raw.listen_metrics_urls.texts.iter().all(String::is_empty) {
        let text =
            "--enable-status-page needs --listen-metrics-urls, because the page is served there";
        return Err(text.to_owned());
    }
    if !raw.founder.is_empty() && !raw.join {
        return Err("--founder needs --join".to_owned());
    }
    if !raw.from_snapshot.is_empty() && !raw.from_archive.is_empty() {
        return Err("--from-snapshot and --from-archive exclude each other".to_owned());
    }
    if raw.backup_count == 0 || raw.backup_interval < 1_000_000_000 {
        let text = "--backup-count must be at least 1, and --backup-interval at least 1s";
        return Err(text.to_owned());
    }
    check_local("backup-dir", &raw.backup_dir, "For a bucket, use `mainstayctl archive run`")?;
    check_local("audit-log", &raw.audit_log, "Let a log collector ship that file")?;
    let has_backups = |dir: &str| !dir.is_empty() && Path::new(&raw.backup_dir).starts_with(dir);
    if has_backups(&raw.data_dir) || has_backups(&raw.wal_dir) {
        let text =
            "--backup-dir must be outside --data-dir and --wal-dir, which a restore needs empty";
        return Err(text.to_owned());
    }
    if !raw.at.is_empty() && raw.from_archive.is_empty() {
        return Err("--at needs --from-archive".to_owned());
    }
    Ok(())
}

/// Rejects a URL or a `host:path`, which would become a local folder with a colon in its name.
fn check_local(flag: &str, path: &str, advice: &str) -> Result<(), String> {
    if path.split('/').next().is_some_and(|first| first.contains(':')) {
        return Err(format!("--{flag} takes a path on this machine, and no URL. {advice}"));
    }
    Ok(())
}

/// Checks the ranges of the limits that etcd does not have.
fn check_own_limits(raw: &Raw) -> Result<(), String> {
    let oldest = mainstay_types::FormatLevel::OLDEST;
    if (1..oldest.get()).contains(&raw.format_level_max) {
        return Err(format!("--format-level-max must be 0, or at least {oldest}"));
    }
    if (1..MEMORY_BUDGET_MIN).contains(&raw.memory_budget_bytes) {
        let given = raw.memory_budget_bytes;
        return Err(format!(
            "--memory-budget-bytes must be 0 or at least {MEMORY_BUDGET_MIN}, which is 32 MiB \
             (set to {given})"
        ));
    }
    if raw.serving_threads as usize > SERVING_THREADS_MAX {
        let given = raw.serving_threads;
        let most = SERVING_THREADS_MAX;
        return Err(format!("--serving-threads must be at most {most} (set to {given})"));
    }
    Ok(())
}

/// Rejects host names other than `localhost` in the URLs of listeners.
fn check_bound_hosts(urls: &[Url]) -> Result<(), String> {
    let bound = |url: &Url| {
        let host = url.host();
        url.is_unix() || host == "localhost" || host.parse::<std::net::IpAddr>().is_ok()
    };
    match urls.iter().find(|url| !bound(url)) {
        Some(url) => Err(format!("expected IP in URL for binding ({url})")),
        None => Ok(()),
    }
}

/// Rejects advertised TCP URLs with an empty host.
fn check_advertised(raw: &Raw) -> Result<(), String> {
    let check = |flag: &str, urls: &[Url], form: &str| {
        let Some(url) = urls.iter().find(|url| !url.is_unix() && url.host().is_empty()) else {
            return Ok(());
        };
        let given = quote(&url::texts(urls).join(","));
        Err(format!("--{flag} {given} must be {form} (unexpected empty host ({url}))"))
    };
    let peer = &raw.initial_advertise_peer_urls.urls;
    check("initial-advertise-peer-urls", peer, "\"host:port\"")?;
    if lacks_advertised_client_urls(raw) {
        return Ok(());
    }
    let form = "in the format \"host:port\", \"unix:/path/to/socket\" or \"unixs:/path/to/socket\"";
    check("advertise-client-urls", &raw.advertise_client_urls.urls, form)
}

/// Returns `true` if the initial members come from `--initial-cluster`. If discovery is configured,
/// the flag counts only if it was set explicitly.
pub(super) fn uses_initial_cluster(raw: &Raw) -> bool {
    let discovers = !raw.discovery_endpoints.is_empty()
        || !raw.discovery_srv.is_empty()
        || !raw.discovery_srv_name.is_empty();
    !raw.initial_cluster.is_empty() && (!discovers || raw.given.contains("initial-cluster"))
}

/// Checks that at most one bootstrap method is chosen, and that the discovery flags are complete.
fn check_bootstrap_flags(raw: &Raw) -> Result<(), String> {
    let endpoints = !raw.discovery_endpoints.is_empty();
    let ways = [uses_initial_cluster(raw), !raw.discovery_srv.is_empty(), endpoints];
    if ways.into_iter().filter(|way| *way).count() > 1 {
        let choice = "\"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"";
        let text = "multiple discovery or bootstrap flags are set.";
        return Err(format!("{text} Choose one of {choice}"));
    }
    let has_token = !raw.discovery_token.is_empty();
    if endpoints != has_token {
        return Err("both --discovery-token and --discovery-endpoints must be set".to_owned());
    }
    if raw.discovery_endpoints.iter().any(|endpoint| endpoint.trim().is_empty()) {
        return Err("--discovery-endpoints must not contain empty endpoints".to_owned());
    }
    Ok(())
}

/// The longest election timeout, in milliseconds.
const ELECTION_TIMEOUT_MAX: u64 = 50_000;

fn check_timing(raw: &Raw) -> Result<(), String> {
    let heartbeat = raw.heartbeat_interval;
    let election = raw.election_timeout;
    if heartbeat == 0 {
        return Err("--heartbeat-interval must be >0 (set to 0ms)".to_owned());
    }
    if election == 0 {
        return Err("--election-timeout must be >0 (set to 0ms)".to_owned());
    }
    if heartbeat.saturating_mul(5) > election {
        return Err(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat}ms]"
        ));
    }
    if election > ELECTION_TIMEOUT_MAX {
        return Err(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than \
             {ELECTION_TIMEOUT_MAX}ms"
        ));
    }
    Ok(())
}

/// Returns `true` if the operator chose the client listeners, but not the advertised client URLs.
fn lacks_advertised_client_urls(raw: &Raw) -> bool {
    raw.given.contains("listen-client-urls") && !raw.given.contains("advertise-client-urls")
}

fn check_tracing(raw: &Raw) -> Result<(), String> {
    if !raw.enable_distributed_tracing {
        return Ok(());
    }
    let why = match raw.distributed_tracing_sampling_rate {
        ..0 => "tracing sampling rate must be positive",
        0..=1_000_000 => return Ok(()),
        _ => "tracing sampling rate must be less than 1000000",
    };
    Err(format!("distributed tracing configurition is not valid: ({why})"))
}

pub(super) fn tls_version(text: &str) -> Result<Option<TlsVersion>, String> {
    match text {
        "" => Ok(None),
        "TLS1.2" => Ok(Some(TlsVersion::Tls12)),
        "TLS1.3" => Ok(Some(TlsVersion::Tls13)),
        other => {
            let known = "must be one of: TLS1.2, TLS1.3";
            Err(format!("unexpected TLS version {} ({known})", quote(other)))
        }
    }
}

fn check_tls_versions(raw: &Raw) -> Result<(), String> {
    let oldest = tls_version(&raw.tls_min_version)?;
    let newest = tls_version(&raw.tls_max_version)?;
    if newest.is_some() && oldest > newest {
        let oldest = &raw.tls_min_version;
        let newest = &raw.tls_max_version;
        return Err(format!("min version ({oldest}) is greater than max version ({newest})"));
    }
    if oldest == Some(TlsVersion::Tls13) && !raw.cipher_suites.is_empty() {
        let text = "cipher suites cannot be configured when only TLS1.3 is enabled";
        return Err(text.to_owned());
    }
    Ok(())
}

/// Parses the retention: a number of revisions, a number of hours, or a duration.
pub(super) fn auto_compaction(raw: &Raw) -> Result<AutoCompaction, ValidationError> {
    let text = if raw.auto_compaction_retention.is_empty() {
        "0"
    } else {
        raw.auto_compaction_retention.as_str()
    };
    let periodic = raw.auto_compaction_mode == "periodic";
    // `amount` is in nanoseconds in periodic mode, and otherwise a number of revisions.
    let amount = match text.parse::<i64>() {
        Ok(hours) if hours >= 0 && periodic => hours.saturating_mul(3_600_000_000_000),
        Ok(revisions) if revisions >= 0 => revisions,
        _ => goflag::parse_duration(text).map_err(|why| {
            ValidationError::Start(format!("error parsing CompactionRetention: {why}"))
        })?,
    };
    Ok(match (amount, periodic) {
        (..=0, _) => AutoCompaction::Off,
        (_, true) => AutoCompaction::Periodic(duration(amount)),
        // Reject a duration in revision mode. etcd would take its nanoseconds as the number of
        // revisions to keep, and so never compact.
        (_, false) if text.parse::<i64>().is_err() => {
            return Err(ValidationError::Start(format!(
                "--auto-compaction-retention={text} is a duration, but \
                 --auto-compaction-mode=revision needs a number of revisions. Give a number, or \
                 set --auto-compaction-mode=periodic"
            )));
        }
        (_, false) => AutoCompaction::Revision(amount),
    })
}

/// Parses `--auth-token`, which has the form `type,key=value,…`.
pub(super) fn auth_token(text: &str) -> Result<AuthToken, ValidationError> {
    let invalid = || ValidationError::Start("auth: invalid auth options".to_owned());
    let mut parts = text.split(',');
    let kind = parts.next().unwrap_or_default();
    let mut options: Vec<(String, String)> = Vec::new();
    for part in parts {
        let (key, value) = part.split_once('=').ok_or_else(invalid)?;
        if value.contains('=') || options.iter().any(|(known, _)| known == key) {
            return Err(invalid());
        }
        options.push((key.to_owned(), value.to_owned()));
    }
    match kind {
        "simple" => Ok(AuthToken::Simple),
        "jwt" => Ok(AuthToken::Jwt(options)),
        "" => Ok(AuthToken::Disabled),
        _ => Err(invalid()),
    }
}
