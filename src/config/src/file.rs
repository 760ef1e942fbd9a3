//! The configuration file (`--config-file`): YAML with one key for almost every flag.
//!
//! The file replaces all other sources. etcd then ignores the environment and the other flags, and
//! so does this server. It only warns of unknown keys, because old files contain keys of removed
//! features.
//!
//! Most keys have the name of their flag. The settings for TLS, sockets and discovery are in
//! sections of their own ([`place`]). A duration is a number of nanoseconds, or unlike in etcd, a
//! text such as `1h`. A list of URLs is one string with commas, but a list of names is a YAML list.
//!
//! The crate saphyr parses YAML 1.2. etcd's parser also accepts the booleans of YAML 1.1, such as
//! `yes` and `on`, and it accepts a number or a boolean where a string is needed. This module does
//! the same.

use std::io;

use saphyr::{LoadableYamlNode, Scalar, Yaml};

use super::flags::{FLAGS, Flag, OURS, Slot, VALUES_NOT_FOR_ETCD, find};
use super::goflag::{parse_duration, quote};
use super::legacy;
use super::raw::{DROP_V2_KEYS, Raw};

/// A member that restarts itself passes the text of its file on in this variable. The file may have
/// been edited, and only an operator's restart may put that into effect.
pub const LOADED_FILE: &str = "MAINSTAY_LOADED_CONFIG_FILE";

/// A member that restarts itself sets this variable to the name of its process. Settings that act
/// once, such as `--force-new-cluster`, then have no effect.
pub const RESTARTED: &str = "MAINSTAY_RESTARTED";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    /// etcd reports this error like a bad combination of flags.
    Verify(String),
    /// etcd writes this error to standard error and does not log it.
    Print(String),
}

impl From<String> for Rejection {
    fn from(text: String) -> Rejection {
        Rejection::Verify(text)
    }
}

pub(super) fn load(path: &str) -> Result<Raw, Rejection> {
    let text = std::fs::read_to_string(path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => format!("open {path}: no such file or directory"),
        io::ErrorKind::PermissionDenied => format!("open {path}: permission denied"),
        io::ErrorKind::IsADirectory => format!("read {path}: is a directory"),
        _ => format!("read {path}: {error}"),
    })?;
    parse(&text)
}

/// Returns the configuration file `text` with other values for some top-level keys, or `None` if it
/// has an unusual form. A value is in YAML's flow style, and `None` removes its key.
///
/// It edits the text, because etcd reads `yes` and `"yes"` differently.
pub fn with_overrides(text: &str, overrides: &[(&str, Option<String>)]) -> Option<String> {
    let mut text = text.to_owned();
    let mut pairs = Vec::new();
    for (key, value) in overrides {
        text = without_key(&text, key);
        pairs.extend(value.as_ref().map(|value| format!("{key}: {value}")));
    }

    let before = top_level_keys(&text)?;
    if overrides.iter().any(|(key, _)| before.iter().any(|it| it == key)) {
        return None;
    }
    let as_block = format!("{text}\n{}", pairs.join("\n"));
    let as_json = text.replacen('{', &format!("{{{}, ", pairs.join(", ")), 1);
    let wanted = before.len() + pairs.len();
    [as_block, as_json]
        .into_iter()
        .find(|it| top_level_keys(it).is_some_and(|it| it.len() == wanted))
}

/// Returns the keys of the configuration file `text` that have one of the [`VALUES_NOT_FOR_ETCD`].
pub fn keys_not_for_etcd(text: &str) -> Vec<&'static str> {
    let Ok(raw) = parse(text) else { return Vec::new() };
    let is_set = |key, value| find(key).is_some_and(|flag| flag.slot.print(&raw) == value);
    let found = VALUES_NOT_FOR_ETCD.into_iter().filter(|(key, value)| is_set(key, *value));
    found.map(|(key, _)| key).collect()
}

/// Checks the types of the values in a part of a configuration file.
///
/// # Errors
/// The message for a wrong value, or for a key that the server would ignore.
pub fn check_file(text: &str) -> Result<(), String> {
    let raw = parse(text).map_err(|(Rejection::Verify(why) | Rejection::Print(why))| why)?;
    match raw.unknown_keys.first() {
        Some(key) => Err(format!("there is no setting {key}")),
        None => Ok(()),
    }
}

/// Renames `key`, so that etcd ignores it. The same word within a value stays.
fn without_key(text: &str, key: &str) -> String {
    let mut edited = text.to_owned();
    for (at, _) in text.rmatch_indices(key) {
        let before = text[..at].trim_end_matches(['"', '\'', ' ', '\t']);
        let after = text[at + key.len()..].trim_start_matches(['"', '\'', ' ', '\t']);
        if (before.is_empty() || before.ends_with(['\n', '{', ','])) && after.starts_with(':') {
            edited.insert_str(at, "old-");
        }
    }
    edited
}

/// Returns the keys that the server would read, or `None` if `text` is no YAML mapping.
pub fn top_level_keys(text: &str) -> Option<Vec<String>> {
    let documents = Yaml::load_from_str(text).ok()?;
    let keys = documents.first()?.as_mapping()?.keys();
    Some(keys.map(|it| it.as_str().unwrap_or_default().to_owned()).collect())
}

/// Parses the content of a configuration file. Settings that it does not contain keep their
/// defaults.
pub(super) fn parse(text: &str) -> Result<Raw, Rejection> {
    let documents = Yaml::load_from_str(text)
        .map_err(|error| format!("error converting YAML to JSON: yaml: {error}"))?;
    let mut raw = Raw::default();
    // With a configuration file, etcd does not require advertised client URLs, and falls back to
    // their default. Mark them as given, so that validation passes.
    raw.given.insert("advertise-client-urls");
    let Some(root) = documents.first() else { return Ok(raw) };
    if !matches!(root, Yaml::Mapping(_) | Yaml::Value(Scalar::Null)) {
        let why = "json: cannot unmarshal string into Go value of type embed.configYAML";
        return Err(format!("error unmarshaling JSON: while decoding JSON: {why}").into());
    }

    apply_legacy(&mut raw, root)?;
    for flag in FLAGS {
        let Some(keys) = place(flag.name) else { continue };
        let value = keys.iter().try_fold(root, |value, key| value.as_mapping_get(key));
        if let Some(value) = value {
            apply(&mut raw, flag, &keys.join("."), value)?;
        }
    }
    raw.unknown_keys = unknown_keys(root);

    // This key has no corresponding flag, so the loop over `FLAGS` has not read it.
    let key = "client-transport-security.allowed-cn";
    let names = key.split('.').try_fold(root, |value, key| value.as_mapping_get(key));
    if let Some(names) = names.filter(|names| !is_null(names)) {
        let names = texts(names).ok_or_else(|| mismatch(names, key, "[]string"))?;
        raw.client_cert_allowed_cn = names;
    }
    if raw.self_signed_cert_validity == 0 {
        raw.self_signed_cert_validity = 1;
    }
    Ok(raw)
}

/// Applies the settings that only an older etcd has.
fn apply_legacy(raw: &mut Raw, root: &Yaml<'_>) -> Result<(), Rejection> {
    for name in legacy::names() {
        let Some(value) = root.as_mapping_get(name).filter(|it| !is_null(it)) else { continue };
        if let Some(flag) = legacy::successor(name) {
            apply(raw, flag, name, value)?;
            raw.given.insert(name);
        } else if let Some(value) = boolean(value).map(|on| on.to_string()).or_else(|| text(value))
        {
            legacy::set(raw, name, &value)?;
        }
    }
    Ok(())
}

/// Returns the top-level keys that belong to no setting.
fn unknown_keys(root: &Yaml<'_>) -> Vec<String> {
    let keys = root.as_mapping().into_iter().flatten().filter_map(|(key, _)| key.as_str());
    let is_known = |key: &str| {
        legacy::names().any(|name| name == key)
            || FLAGS.iter().any(|flag| place(flag.name).is_some_and(|keys| keys[0] == key))
    };
    keys.filter(|key| !is_known(key)).map(str::to_owned).collect()
}

/// Returns the path of YAML keys for a flag, or `None` if the file cannot set that flag.
pub(super) fn place(flag: &'static str) -> Option<Vec<&'static str>> {
    let discovery = |rest: &[&'static str]| Some([&["discovery-config"], rest].concat());
    match flag {
        "config-file" | "version" | "raft-read-timeout" | "raft-write-timeout"
        | "discovery-fallback" => None,
        // This key is our own addition: etcd's file has none for certificate revocation lists.
        "client-crl-file" => Some(vec!["client-transport-security", "crl-file"]),
        "socket-reuse-port" => Some(vec!["socket-options", "reuse-port"]),
        "socket-reuse-address" => Some(vec!["socket-options", "reuse-address"]),
        "cert-file" | "key-file" | "client-cert-file" | "client-key-file" | "client-cert-auth"
        | "trusted-ca-file" | "auto-tls" => Some(vec!["client-transport-security", flag]),
        "client-cert-allowed-hostname" => {
            Some(vec!["client-transport-security", "allowed-hostname"])
        }
        "peer-cert-names-member" => Some(vec![flag]),
        "peer-cert-allowed-cn" => Some(vec!["peer-transport-security", "allowed-cn"]),
        "peer-cert-allowed-hostname" => Some(vec!["peer-transport-security", "allowed-hostname"]),
        "discovery-token" => discovery(&["token"]),
        "discovery-endpoints" => discovery(&["client", "endpoints"]),
        "discovery-dial-timeout" => discovery(&["client", "dial-timeout"]),
        "discovery-request-timeout" => discovery(&["client", "request-timeout"]),
        "discovery-keepalive-time" => discovery(&["client", "keepalive-time"]),
        "discovery-keepalive-timeout" => discovery(&["client", "keepalive-timeout"]),
        "discovery-insecure-transport" => discovery(&["client", "secure", "insecure-transport"]),
        "discovery-insecure-skip-tls-verify" => {
            discovery(&["client", "secure", "insecure-skip-tls-verify"])
        }
        "discovery-cert" => discovery(&["client", "secure", "cert"]),
        "discovery-key" => discovery(&["client", "secure", "key"]),
        "discovery-cacert" => discovery(&["client", "secure", "cacert"]),
        "discovery-user" => discovery(&["client", "auth", "username"]),
        "discovery-password" => discovery(&["client", "auth", "password"]),
        _ => match flag.strip_prefix("peer-") {
            Some(key) => Some(vec!["peer-transport-security", key]),
            None => Some(vec![flag]),
        },
    }
}

/// Sets `flag` from a YAML `value`, unless that is null. `key` is the YAML path, for errors.
fn apply(raw: &mut Raw, flag: &Flag, key: &str, value: &Yaml<'_>) -> Result<(), Rejection> {
    if is_null(value) {
        return Ok(());
    }
    let is_ours = OURS.split_whitespace().any(|it| it == flag.name);
    let wrong = |kind| if is_ours { expected(key, flag.slot) } else { mismatch(value, key, kind) };
    let integer = integer(value);
    match flag.slot {
        Slot::Forgotten => return Ok(()),
        Slot::Bool(at) => *at(raw) = boolean(value).ok_or_else(|| wrong("bool"))?,
        Slot::Duration(at) => {
            let with_unit = || parse_duration(value.as_str()?).ok();
            *at(raw) = integer.or_else(with_unit).ok_or_else(|| wrong("time.Duration"))?;
        }
        Slot::Uint(_) | Slot::Uint32(_) | Slot::Int(_) => {
            let kind = if matches!(flag.slot, Slot::Int(_)) { "int" } else { "uint" };
            let number = integer.ok_or_else(|| wrong(kind))?;
            flag.slot.set(raw, &number.to_string()).map_err(|_| wrong(kind))?;
        }
        Slot::List(at) => *at(raw) = texts(value).ok_or_else(|| wrong("[]string"))?,
        Slot::Set(at) if flag.name != "host-whitelist" => {
            let texts = texts(value).ok_or_else(|| wrong("[]string"))?;
            *at(raw) = texts.into_iter().collect();
        }
        Slot::Text(at) => *at(raw) = text(value).ok_or_else(|| wrong("string"))?,
        Slot::Set(_) | Slot::Urls(_) | Slot::Choice(..) | Slot::Choices(..) | Slot::Gates(_) => {
            let text = text(value).ok_or_else(|| wrong("string"))?;
            // As in etcd, an empty string keeps the default, and a bad `v2-deprecation` is no
            // error. Only one value of `v2-deprecation` has an effect, so ignore all others.
            if text.is_empty() || (flag.name == "v2-deprecation" && text != DROP_V2_KEYS) {
                return Ok(());
            }
            flag.slot.set(raw, &text).map_err(|why| match flag.slot {
                Slot::Urls(_) => {
                    Rejection::Print(format!("unexpected error setting up {key}: {why}\n"))
                }
                Slot::Choice(..) => format!("unexpected clusterState {}", quote(&text)).into(),
                _ => why.into(),
            })?;
        }
    }
    raw.given.insert(flag.name);
    Ok(())
}

fn is_null(value: &Yaml<'_>) -> bool {
    matches!(value, Yaml::Value(Scalar::Null))
}

/// Reads a boolean. Like etcd, it also accepts the YAML 1.1 spellings, such as `yes` and `off`.
fn boolean(value: &Yaml<'_>) -> Option<bool> {
    match value {
        Yaml::Value(Scalar::Boolean(value)) => Some(*value),
        Yaml::Value(Scalar::String(text)) => match text.to_lowercase().as_str() {
            "y" | "yes" | "on" => Some(true),
            "n" | "no" | "off" => Some(false),
            _ => None,
        },
        _ => None,
    }
}

/// Reads a whole number. Like etcd, it also accepts `8_000_000_000`, and `8e+09`, which Helm makes
/// of a large number.
fn integer(value: &Yaml<'_>) -> Option<i64> {
    match value {
        Yaml::Value(Scalar::Integer(number)) => Some(*number),
        Yaml::Value(Scalar::FloatingPoint(number)) => number.to_string().parse().ok(),
        Yaml::Value(Scalar::String(text)) if text.contains('_') => {
            text.replace('_', "").parse().ok()
        }
        _ => None,
    }
}

/// Reads a string. Like etcd, it also accepts a number or a boolean.
fn text(value: &Yaml<'_>) -> Option<String> {
    match value {
        Yaml::Value(Scalar::Boolean(value)) => Some(value.to_string()),
        Yaml::Value(Scalar::Integer(value)) => Some(value.to_string()),
        Yaml::Value(Scalar::FloatingPoint(value)) => Some(value.to_string()),
        Yaml::Value(Scalar::String(text)) => Some(text.clone().into_owned()),
        _ => None,
    }
}

fn texts(value: &Yaml<'_>) -> Option<Vec<String>> {
    value.as_sequence()?.iter().map(text).collect()
}

/// Returns the message for a value of the wrong type in a setting that etcd does not have.
fn expected(key: &str, slot: Slot) -> String {
    let form = match slot {
        Slot::Bool(_) => "true or false",
        Slot::Duration(_) => "a duration such as 90s or 1h30m",
        Slot::Uint(_) | Slot::Uint32(_) | Slot::Int(_) => "a whole number without a unit or sign",
        Slot::List(_) => "a list such as [a, b]",
        _ => "one string",
    };
    format!("{key} in the configuration file must be {form}")
}

/// Returns etcd's message for a value of the wrong type. The message contains Go type names from
/// etcd's source, and tools match it.
fn mismatch(value: &Yaml<'_>, key: &str, kind: &str) -> String {
    let found = match value {
        Yaml::Value(Scalar::Boolean(_)) => "bool".to_owned(),
        Yaml::Value(Scalar::Integer(number)) => format!("number {number}"),
        Yaml::Value(Scalar::FloatingPoint(number)) => format!("number {number}"),
        Yaml::Sequence(_) => "array".to_owned(),
        Yaml::Mapping(_) => "object".to_owned(),
        _ => "string".to_owned(),
    };
    format!(
        "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal {found} into Go \
         struct field configYAML.Config.{key} of type {kind}"
    )
}
