//! The configuration file (`--config-file`): YAML with one key for almost every flag.
//!
//! The file replaces all other sources. etcd then ignores the environment and the other flags, and
//! so does this server. It only warns of unknown keys, because old files contain keys of removed
//! features. `dropped` has the exceptions to both rules.
//!
//! Most keys have the name of their flag. The settings for TLS, sockets and discovery are in
//! sections of their own ([`place`]). A duration is a number of nanoseconds, or unlike in etcd, a
//! text such as `1h`. A list of URLs is one string with commas, but a list of names is a YAML list.
//!
//! As in etcd, keys may have any letter case, and a boolean may be `yes` or `on`. We also accept a
//! number or a boolean where a string is needed.

use std::io::{self, Read as _};

use serde_json::Value;

use super::flags::{FLAGS, Flag, OURS, Slot, VALUES_NOT_FOR_ETCD, find};
use super::goflag::{parse_duration, parse_int, quote};
use super::legacy;
use super::raw::{DROP_V2_KEYS, Raw};
use super::yaml::{self, Scalars};

/// A member that restarts itself passes the text of its file on in this variable. The file may have
/// been edited, and only an operator's restart may put that into effect.
pub const LOADED_FILE: &str = "MAINSTAY_LOADED_CONFIG_FILE";

/// A member that restarts itself sets this variable to the name of its process. Settings that act
/// once, such as `--force-new-cluster`, then have no effect.
pub const RESTARTED: &str = "MAINSTAY_RESTARTED";

/// The name for the one setting that has a key but no flag.
pub(super) const CLIENT_ALLOWED_CN: &str = "client-cert-allowed-cn";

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

/// Returns the text of the file at `path`.
pub(super) fn load(path: &str) -> Result<String, Rejection> {
    let mut text = String::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(yaml::BYTES_MAX as u64 + 1).read_to_string(&mut text));
    let length = read.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => format!("open {path}: no such file or directory"),
        io::ErrorKind::PermissionDenied => format!("open {path}: permission denied"),
        io::ErrorKind::IsADirectory => format!("read {path}: is a directory"),
        _ => format!("read {path}: {error}"),
    })?;
    if length > yaml::BYTES_MAX {
        return Err(format!("read {path}: it has more than {} bytes", yaml::BYTES_MAX).into());
    }
    Ok(text)
}

/// Returns a file that means to etcd what `text` does, but with other values for some top-level
/// keys. Null removes a key. Returns `None` if `text` is no YAML mapping.
pub fn with_overrides(text: &str, overrides: &[(&str, Value)]) -> Option<String> {
    let Value::Object(mut settings) = yaml::parse(text, Scalars::AsInEtcd).ok()?.root else {
        return None;
    };
    for (key, value) in overrides {
        settings.retain(|written, _| written.to_lowercase() != *key);
        if !value.is_null() {
            settings.insert((*key).to_owned(), value.clone());
        }
    }
    Some(Value::Object(settings).to_string())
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

/// Returns the keys that the server would read, in lower case, or `None` if `text` is no YAML
/// mapping.
pub fn top_level_keys(text: &str) -> Option<Vec<String>> {
    let root = yaml::parse(text, Scalars::AsTyped).ok()?.root;
    Some(root.as_object()?.keys().map(|key| key.to_lowercase()).collect())
}

/// Parses the content of a configuration file. Settings that it does not contain keep their
/// defaults.
pub(super) fn parse(text: &str) -> Result<Raw, Rejection> {
    settings(&read(text)?)
}

pub(super) fn read(text: &str) -> Result<yaml::File, Rejection> {
    let file = yaml::parse(text, Scalars::AsTyped);
    file.map_err(|error| format!("error converting YAML to JSON: yaml: {error}").into())
}

pub(super) fn settings(file: &yaml::File) -> Result<Raw, Rejection> {
    let root = &yaml::folded(&file.root);
    if !root.is_object() && !root.is_null() {
        let why = "json: cannot unmarshal string into Go value of type embed.configYAML";
        return Err(format!("error unmarshaling JSON: while decoding JSON: {why}").into());
    }
    let mut raw = Raw::default();
    // With a configuration file, etcd does not require advertised client URLs, and falls back to
    // their default. Mark them as given, so that validation passes.
    raw.given.insert("advertise-client-urls");

    apply_legacy(&mut raw, root)?;
    for (flag, keys) in places() {
        let Some(value) = lookup(root, &keys)? else { continue };
        let key = keys.join(".");
        if let Some(flag) = find(flag) {
            apply(&mut raw, flag, &key, value)?;
        } else {
            raw.client_cert_allowed_cn =
                texts(value).ok_or_else(|| mismatch(value, &key, "[]string"))?;
        }
    }
    let mut known = Vec::from_iter(places().map(|(_, keys)| keys));
    known.extend(legacy::names().map(|name| vec![name]));
    raw.unknown_keys = unknown_keys(root, &[], &known);
    if raw.self_signed_cert_validity == 0 {
        raw.self_signed_cert_validity = 1;
    }
    Ok(raw)
}

/// Returns the value at the end of `keys`. Fails if a section on the way is no mapping.
fn lookup<'a>(root: &'a Value, keys: &[&str]) -> Result<Option<&'a Value>, String> {
    let mut value = root;
    for (depth, key) in keys.iter().enumerate() {
        if depth > 0 && !value.is_object() {
            return Err(mismatch(value, &keys[..depth].join("."), "object"));
        }
        let Some(below) = value.get(key) else { return Ok(None) };
        value = below;
    }
    Ok(Some(value))
}

/// Applies the settings that only an older etcd has.
fn apply_legacy(raw: &mut Raw, root: &Value) -> Result<(), Rejection> {
    for name in legacy::names() {
        let Some(value) = root.get(name) else { continue };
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

/// Returns the keys in the `section` at `path` that lead to none of the `known` places.
fn unknown_keys(section: &Value, path: &[&str], known: &[Vec<&str>]) -> Vec<String> {
    let mut unknown = Vec::new();
    for (key, value) in section.as_object().into_iter().flatten() {
        let path = [path, &[key]].concat();
        match known.iter().find(|place| place.starts_with(&path)) {
            Some(place) if *place == path => {}
            Some(_) => unknown.extend(unknown_keys(value, &path, known)),
            None => unknown.push(path.join(".")),
        }
    }
    unknown
}

/// Returns each setting with each of its places in the file. A later place overrides an earlier
/// one.
fn places() -> impl Iterator<Item = (&'static str, Vec<&'static str>)> {
    // etcd has no key for revocation lists, but reads them under the names of its Go fields.
    let go_fields = [
        ("client-crl-file", vec!["clienttlsinfo", "crlfile"]),
        ("peer-crl-file", vec!["peertlsinfo", "crlfile"]),
    ];
    let names = FLAGS.iter().map(|flag| flag.name).chain([CLIENT_ALLOWED_CN]);
    go_fields.into_iter().chain(names.filter_map(|name| Some((name, place(name)?))))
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
        CLIENT_ALLOWED_CN => Some(vec!["client-transport-security", "allowed-cn"]),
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

/// Sets `flag` from a YAML `value`. `key` is the YAML path, for errors.
fn apply(raw: &mut Raw, flag: &Flag, key: &str, value: &Value) -> Result<(), Rejection> {
    let is_ours = OURS.split_whitespace().any(|it| it == flag.name);
    let wrong = |kind| if is_ours { expected(key, flag.slot) } else { mismatch(value, key, kind) };
    let integer = integer(value);
    match flag.slot {
        Slot::Forgotten => return Ok(()),
        Slot::Bool(at) => *at(raw) = boolean(value).ok_or_else(|| wrong("bool"))?,
        Slot::Duration(at) => {
            let nanoseconds = integer.and_then(|it| i64::try_from(it).ok());
            let with_unit = || parse_duration(value.as_str()?).ok();
            *at(raw) = nanoseconds.or_else(with_unit).ok_or_else(|| wrong("time.Duration"))?;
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

/// Reads a boolean. Like etcd, it also accepts the YAML 1.1 spellings, such as `yes` and `off`.
fn boolean(value: &Value) -> Option<bool> {
    value.as_bool().or_else(|| match value.as_str()?.to_lowercase().as_str() {
        "y" | "yes" | "on" => Some(true),
        "n" | "no" | "off" => Some(false),
        _ => None,
    })
}

/// Reads a whole number. Like etcd, it also accepts `8_000_000_000`, the octal `0644`, and `8e+09`,
/// which Helm makes of a large number.
fn integer(value: &Value) -> Option<i128> {
    match value {
        Value::Number(_) => text(value)?.parse().ok(),
        Value::String(text) if text.contains('_') || text.starts_with('0') => {
            let digits = text.replace('_', "");
            parse_int(&digits).map(i128::from).ok().or_else(|| digits.parse().ok())
        }
        _ => None,
    }
}

/// Reads a string, or writes a number or a boolean as one.
pub(super) fn text(value: &Value) -> Option<String> {
    match value {
        Value::Bool(value) => Some(value.to_string()),
        Value::Number(number) if number.is_f64() => number.as_f64().map(|it| it.to_string()),
        Value::Number(number) => Some(number.to_string()),
        Value::String(text) => Some(text.clone()),
        _ => None,
    }
}

fn texts(value: &Value) -> Option<Vec<String>> {
    value.as_array()?.iter().map(text).collect()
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
fn mismatch(value: &Value, key: &str, kind: &str) -> String {
    let found = match value {
        Value::Bool(_) => "bool".to_owned(),
        Value::Number(number) => format!("number {number}"),
        Value::Array(_) => "array".to_owned(),
        Value::Object(_) => "object".to_owned(),
        _ => "string".to_owned(),
    };
    format!(
        "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal {found} into Go \
         struct field configYAML.Config.{key} of type {kind}"
    )
}
