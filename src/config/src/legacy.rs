//! The settings of etcd 3.5 and 3.6 that 3.7 has renamed or removed. A member that replaces such an
//! etcd keeps its flags, variables and file.

use super::flags::{self, Flag, Slot};
use super::goflag::parse_bool;
use super::logline::LogLine;
use super::raw::Raw;

/// What has become of an old setting.
#[derive(Clone, Copy)]
enum Fate {
    /// The setting has only lost its prefix `experimental-`.
    Stable,
    /// The setting was renamed to the given flag.
    Renamed(&'static str),
    /// The setting was replaced by the given feature gate.
    Gate(&'static str),
    /// The setting turns on a part of the v2 API.
    V2,
    /// The setting is ignored, because it has no effect on a member that already has data.
    Unused,
}

use Fate::{Gate, Renamed, Stable, Unused, V2};

const SETTINGS: &[(&str, Fate)] = &[
    ("experimental-bootstrap-defrag-threshold-megabytes", Stable),
    ("experimental-compact-hash-check-time", Stable),
    ("experimental-compaction-batch-limit", Stable),
    ("experimental-compaction-sleep-interval", Stable),
    ("experimental-corrupt-check-time", Stable),
    ("experimental-distributed-tracing-address", Stable),
    ("experimental-distributed-tracing-instance-id", Stable),
    ("experimental-distributed-tracing-sampling-rate", Stable),
    ("experimental-distributed-tracing-service-name", Stable),
    ("experimental-downgrade-check-time", Stable),
    ("experimental-enable-distributed-tracing", Stable),
    ("experimental-max-learners", Stable),
    ("experimental-memory-mlock", Stable),
    ("experimental-peer-skip-client-san-verification", Stable),
    ("experimental-snapshot-catchup-entries", Stable),
    ("experimental-warning-apply-duration", Stable),
    ("experimental-warning-unary-request-duration", Stable),
    ("experimental-watch-progress-notify-interval", Stable),
    ("experimental-snapshot-catch-up-entries", Renamed("snapshot-catchup-entries")),
    ("experimental-compact-hash-check-enabled", Gate("CompactHashCheck")),
    ("experimental-enable-lease-checkpoint", Gate("LeaseCheckpoint")),
    ("experimental-enable-lease-checkpoint-persist", Gate("LeaseCheckpointPersist")),
    ("experimental-initial-corrupt-check", Gate("InitialCorruptCheck")),
    ("experimental-stop-grpc-service-on-defrag", Gate("StopGRPCServiceOnDefrag")),
    ("experimental-txn-mode-write-with-shared-buffer", Gate("TxnModeWriteWithSharedBuffer")),
    ("enable-v2", V2),
    ("experimental-enable-v2v3", V2),
    ("proxy", V2),
    ("discovery", Unused),
    ("discovery-proxy", Unused),
    ("proxy-dial-timeout", Unused),
    ("proxy-failure-wait", Unused),
    ("proxy-read-timeout", Unused),
    ("proxy-refresh-interval", Unused),
    ("proxy-write-timeout", Unused),
];

pub(super) fn names() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().map(|(name, _)| *name)
}

fn find(name: &str) -> Option<(&'static str, Fate)> {
    SETTINGS.iter().copied().find(|(known, _)| *known == name)
}

pub(super) fn successor(name: &str) -> Option<&'static Flag> {
    let (_, fate) = find(name)?;
    match fate {
        Stable => flags::find(name.strip_prefix("experimental-")?),
        Renamed(new) => flags::find(new),
        _ => None,
    }
}

/// Returns whether an old flag needs no value, or `None` if there was no such flag.
pub(super) fn is_boolean(name: &str) -> Option<bool> {
    let (_, fate) = find(name)?;
    let is_switch = successor(name).is_some_and(|flag| matches!(flag.slot, Slot::Bool(_)));
    Some(is_switch || name == "enable-v2" || matches!(fate, Gate(_)))
}

/// Stores the value of an old setting. A value under the new name takes precedence.
pub(super) fn set(raw: &mut Raw, name: &str, value: &str) -> Result<(), String> {
    let (name, fate) = find(name).ok_or_else(|| format!("no such flag -{name}"))?;
    let is_off = matches!(value, "" | "off") || parse_bool(value) == Some(false);
    match (successor(name), fate) {
        (Some(flag), _) if !raw.given.contains(flag.name) => flag.slot.set(raw, value)?,
        (_, Gate(gate)) => raw.feature_gates.set(&format!("{gate}={value}"))?,
        (_, V2 | Unused) if is_off => return Ok(()),
        _ => {}
    }
    raw.given.insert(name);
    Ok(())
}

/// Returns the name of a setting in `raw` that enables a part of the v2 API, if there is one.
pub(super) fn v2_setting(raw: &Raw) -> Option<&'static str> {
    raw.given.iter().copied().find(|name| matches!(find(name), Some((_, V2))))
}

/// Warns about each old setting, and says what to use instead.
pub(super) fn warn(raw: &Raw, log: &mut Vec<LogLine>) {
    for (name, fate) in raw.given.iter().filter_map(|name| find(name)) {
        let advice = match (successor(name), fate) {
            (Some(flag), _) => format!("use --{}", flag.name),
            (_, Gate(gate)) => format!("use --feature-gates={gate}=BOOL"),
            _ => "it has no effect, because there is no v2 API".to_owned(),
        };
        let fields = vec![("flag", name.into()), ("advice", advice.into())];
        log.push(LogLine::warn("the flag is one of an older etcd", fields));
    }
}
