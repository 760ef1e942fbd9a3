//! Flags from the environment: `ETCD_INITIAL_CLUSTER` has the same effect as `--initial-cluster`.

use std::collections::{BTreeMap, BTreeSet};

use super::goflag::{Flags, quote};
use super::logline::{LogLevel, LogLine};
use super::raw::Raw;
use super::secrets::shown;
use super::{flags, legacy};

/// The first part of the name of each variable.
const PREFIX: &str = "ETCD_";

/// The environment variable with which a package or container image changes the default of
/// `--auto-compaction-retention`. `ETCD_AUTO_COMPACTION_RETENTION` is unsuitable for that. It would
/// conflict with an operator's flag, and a duration in it would be invalid if the operator chose
/// the mode `revision`.
const DEFAULT_RETENTION: &str = "MAINSTAY_DEFAULT_COMPACTION_RETENTION";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    /// The same setting is given as both a variable and a flag. The error is already logged.
    Conflict,
    /// The value of a variable is bad, for this reason.
    BadValue(String),
}

/// Returns the name of the variable for a flag.
pub(super) fn variable(flag: &str) -> String {
    format!("{PREFIX}{}", flag.to_uppercase().replace('-', "_"))
}

/// Sets flags from the `ETCD_*` variables in `env`. It is a conflict if such a flag is also on the
/// command line.
///
/// As in etcd, a conflict is reported before a bad value. Among several bad values, the last one in
/// the order of the flags' names is reported.
pub(super) fn apply(
    raw: &mut Raw,
    env: &BTreeMap<String, String>,
    log: &mut Vec<LogLine>,
) -> Result<(), Rejection> {
    let mut env = env.clone();
    // Container images put their version into `ETCD_VERSION`. It must not act like `--version`.
    if let Some(value) = env.get("ETCD_VERSION").filter(|value| !value.is_empty()).cloned() {
        env.remove("ETCD_VERSION");
        let fields = vec![("key", "ETCD_VERSION".into()), ("value", value.into())];
        let text = "cannot set special environment variable";
        log.push(LogLine::warn(text, fields).early());
    }
    let on_command_line: BTreeSet<String> = raw.given.iter().map(|flag| variable(flag)).collect();
    let mut used = BTreeSet::new();
    let mut bad = None;
    let mut names: Vec<&str> =
        flags::FLAGS.iter().map(|flag| flag.name).chain(legacy::names()).collect();
    names.sort_unstable();
    for name in names {
        let key = variable(name);
        let Some(value) = env.get(&key).filter(|value| !value.is_empty()) else { continue };
        if on_command_line.contains(&key) {
            continue;
        }
        match raw.set(name, value) {
            Ok(()) => {
                let fields = vec![
                    ("variable-name", key.as_str().into()),
                    ("variable-value", shown(&key, value).into()),
                ];
                let text = "recognized and used environment variable";
                log.push(LogLine::new(LogLevel::Info, text, fields).early());
            }
            Err(why) => bad = Some(format!("invalid value {} for {key}: {why}", quote(value))),
        }
        used.insert(key);
    }
    for (key, value) in env.iter().filter(|(key, _)| !used.contains(*key)) {
        // NB: An empty variable sets no flag, but still conflicts with the same flag on the command
        // line.
        if on_command_line.contains(key) {
            let text = "conflicting environment variable is shadowed by corresponding \
                        command-line flag (either unset environment variable or disable flag))";
            let fields = vec![("environment-variable", key.as_str().into())];
            log.push(LogLine::new(LogLevel::Fatal, text, fields).early());
            return Err(Rejection::Conflict);
        }
        if key.starts_with(PREFIX) {
            let setting = format!("{key}={}", shown(key, value));
            let fields = vec![("environment-variable", setting.into())];
            let text = "unrecognized environment variable";
            log.push(LogLine::warn(text, fields).early());
        }
    }
    bad.map_or(Ok(()), |text| Err(Rejection::BadValue(text)))
}

/// Returns the pod that the Helm chart's variables describe.
pub(super) fn chart_pod(env: &BTreeMap<String, String>) -> Option<crate::Pod> {
    if env.get("MAINSTAY_SUPERVISOR")? != "helm" {
        return None;
    }
    Some(crate::Pod { namespace: env.get("NAMESPACE")?.clone(), name: env.get("POD")?.clone() })
}

/// Takes the compaction retention from the variable [`DEFAULT_RETENTION`], unless the operator has
/// set a retention or a mode other than `periodic`.
pub(super) fn apply_default_retention(raw: &mut Raw, env: &BTreeMap<String, String>) {
    if let Some(retention) = env.get(DEFAULT_RETENTION)
        && !raw.given.contains("auto-compaction-retention")
        && raw.auto_compaction_mode == "periodic"
    {
        raw.auto_compaction_retention.clone_from(retention);
    }
}
