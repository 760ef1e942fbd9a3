//! Reads the keys and values of a Kubernetes API server.
//!
//! A value is protobuf, JSON or CBOR, and it may be compressed and encrypted. [`decode`] gives the
//! same tree for all but ciphertext: the JSON that `kubectl get -o json` shows, without the
//! resource version, which is not stored. Nothing here decrypts a value.
//!
//! [`restore`] plans how old versions come back, and [`volumes`] protects the data meanwhile. This
//! crate does no I/O of its own.
//!
//! The server treats all values as bytes, so only `mainstayctl` uses this crate. It decodes with a
//! generated table of field numbers. Old versions are written back unchanged, and only the reclaim
//! policy of volumes is ever edited (`edit.rs`).

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod budget;
mod changes;
mod edit;
mod frame;
mod key;
mod protobuf;
mod resources;
pub mod restore;
#[cfg(test)]
mod tests;
pub mod volumes;
mod yaml;

use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine};
use cbor4ii::core::Value as Cbor;
use cbor4ii::core::dec::{self, Decode as _};
use cbor4ii::core::utils::SliceReader;
use mainstay_stats::units::size;
use serde_json::Value;

pub use self::budget::TooLarge;
use self::budget::{Budget, NODE_BYTES};
pub use self::changes::{Author, FieldChange, author, field_changes};
pub use self::key::{DEFAULT_ROOT, ObjectKey, root_of};
pub use self::resources::{DEFINITIONS, Resource};
pub use self::yaml::yaml;

const ENCRYPTED: &[u8] = b"k8s:enc:";
const PROTOBUF: &[u8] = b"k8s\0";
/// The "self-described CBOR" tag, which starts each CBOR value (RFC 8949, section 3.4.6).
const CBOR: &[u8] = b"\xd9\xd9\xf7";

/// The content of a value.
#[derive(Debug)]
pub enum Content {
    Object(Object),
    /// An object that is encrypted at rest, with the provider and the name of its key.
    Encrypted(String),
    /// The value begins like an object, but cannot be decoded. The text says why.
    Damaged(String),
    /// The value looks like an object, but its tree would take too much memory.
    TooLarge(TooLarge),
    /// The value does not belong to Kubernetes.
    Other,
}

#[derive(Debug)]
pub struct Object {
    /// `protobuf`, `JSON` or `CBOR`.
    pub encoding: &'static str,
    /// The fields, as kubectl shows them.
    pub tree: Value,
}

/// What an object is called in reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Title {
    /// Such as `Pod`.
    pub kind: String,
    /// The name with its namespace, such as `shop/db-0`.
    pub name: String,
}

impl Title {
    fn new(kind: &str, namespace: &str, name: &str) -> Self {
        let name =
            if namespace.is_empty() { name.to_owned() } else { format!("{namespace}/{name}") };
        Self { kind: kind.to_owned(), name }
    }
}

impl fmt::Display for Title {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.name)
    }
}

/// Decodes a stored value. It never fails: bytes that cannot be decoded give another variant than
/// `Object`.
pub fn decode(value: &[u8]) -> Content {
    if let Some(rest) = value.strip_prefix(ENCRYPTED) {
        // The prefix continues with `PROVIDER:VERSION:KEY:`.
        let parts = Vec::from_iter(rest.splitn(4, |byte| *byte == b':'));
        let text = String::from_utf8_lossy;
        return match parts[..] {
            // With KMS v2, the prefix has only the name of the plugin, which outlives its keys.
            [b"kms", b"v2", plugin, envelope] => match protobuf::kms_key_id(envelope) {
                Ok(key) => Content::Encrypted(format!("kms {}, key {key}", text(plugin))),
                Err(reason) => Content::Damaged(reason),
            },
            [provider, _version, key, _ciphertext] => {
                Content::Encrypted(format!("{}, key {}", text(provider), text(key)))
            }
            _ => Content::Damaged("the prefix of the encryption is incomplete".to_owned()),
        };
    }

    let budget = Budget::default();
    let content = match frame::unpack(value, &budget) {
        Ok(plaintext) => decode_plaintext(&plaintext, &budget),
        Err(reason) => Content::Damaged(reason),
    };
    match budget.check() {
        Err(limit) if is_probable(&[], value) || has_api_version(value) => Content::TooLarge(limit),
        _ => content,
    }
}

/// The result is incomplete if it exhausts `budget`.
fn decode_plaintext(value: &[u8], budget: &Budget) -> Content {
    if let Some(envelope) = value.strip_prefix(PROTOBUF) {
        return match protobuf::decode(envelope, budget) {
            Ok(tree) => Content::Object(Object { encoding: "protobuf", tree }),
            Err(reason) => Content::Damaged(reason),
        };
    }
    let (encoding, tree) = match value.strip_prefix(CBOR) {
        Some(item) => {
            let mut reader = CborReader { slice: SliceReader::new(item), budget };
            ("CBOR", Cbor::decode(&mut reader).ok().map(from_cbor))
        }
        None => ("JSON", parse_json(value, budget)),
    };
    match tree {
        Some(tree) if has_object_fields(&tree) => Content::Object(Object { encoding, tree }),
        _ => Content::Other,
    }
}

fn parse_json(json: &[u8], budget: &Budget) -> Option<Value> {
    budget.spend_on_json(json).ok()?;
    serde_json::from_slice(json).ok()
}

fn has_api_version(json: &[u8]) -> bool {
    const FIELD: &[u8] = b"\"apiVersion\"";
    json.windows(FIELD.len()).any(|bytes| bytes == FIELD)
}

/// Ends the decoding when `budget` is exhausted.
struct CborReader<'a> {
    slice: SliceReader<'a>,
    budget: &'a Budget,
}

impl<'de> dec::Read<'de> for CborReader<'de> {
    type Error = <SliceReader<'de> as dec::Read<'de>>::Error;

    fn fill<'b>(&'b mut self, want: usize) -> Result<dec::Reference<'de, 'b>, Self::Error> {
        self.slice.fill(want)
    }

    fn advance(&mut self, bytes: usize) {
        self.slice.advance(bytes);
    }

    /// cbor4ii calls this once for each item, and twice for a list or a map.
    fn step_in(&mut self) -> bool {
        self.budget.spend(size_of::<Cbor>() + NODE_BYTES).is_ok() && self.slice.step_in()
    }

    fn step_out(&mut self) {
        self.slice.step_out();
    }
}

fn has_object_fields(tree: &Value) -> bool {
    tree["apiVersion"].is_string() && tree["kind"].is_string() && tree["metadata"].is_object()
}

pub fn is_encrypted(value: &[u8]) -> bool {
    value.starts_with(ENCRYPTED)
}

/// Tells whether a key and its value look like those of Kubernetes. Unlike [`decode`], it reads
/// only the first bytes.
pub fn is_probable(key: &[u8], value: &[u8]) -> bool {
    let starts: [&[u8]; 6] =
        [ENCRYPTED, PROTOBUF, CBOR, frame::MAGIC, b"{\"apiVersion\":", b"{\"kind\":"];
    key.starts_with(DEFAULT_ROOT.as_bytes()) || starts.iter().any(|start| value.starts_with(start))
}

/// Converts CBOR to JSON. Kubernetes encodes text as CBOR byte strings, and marks binary data with
/// tag 22, "expected conversion to base64" (RFC 8949, section 3.4.5.2).
fn from_cbor(item: Cbor) -> Value {
    match item {
        Cbor::Bool(it) => it.into(),
        Cbor::Integer(it) => serde_json::Number::from_i128(it).into(),
        Cbor::Float(it) => it.into(),
        Cbor::Bytes(it) => String::from_utf8_lossy(&it).into(),
        Cbor::Text(it) => it.into(),
        Cbor::Array(items) => items.into_iter().map(from_cbor).collect(),
        Cbor::Map(pairs) => {
            // NB: A key that is not a string becomes "". Printing it as JSON instead would double
            // the escapes at each level of nested keys, so the output could grow exponentially.
            let pairs = pairs
                .into_iter()
                .map(|(key, value)| (string(&from_cbor(key)).to_owned(), from_cbor(value)));
            let mut map: serde_json::Map<_, _> = pairs.collect();
            // Sort the fields, because Kubernetes stores them in random order.
            map.sort_keys();
            map.into()
        }
        Cbor::Tag(tag, item) => match *item {
            Cbor::Bytes(bytes) if tag == 22 => BASE64_STANDARD.encode(bytes).into(),
            item => from_cbor(item),
        },
        _ => Value::Null,
    }
}

/// Returns a string without quotes, and anything else as JSON.
fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Returns the items of a JSON array, or an empty slice for any other value.
fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the content of a JSON string, or "" for any other value.
fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl Content {
    /// Returns the object, if it is readable.
    pub fn object(&self) -> Option<&Object> {
        if let Self::Object(object) = self { Some(object) } else { None }
    }

    /// Tells whether the object has a `deletionTimestamp`, which means that its deletion has begun.
    /// Returns `false` for an encrypted object, because the field cannot be read.
    pub fn is_terminating(&self) -> bool {
        self.object().is_some_and(|it| it.metadata()["deletionTimestamp"].is_string())
    }

    /// Returns `None` if the value does not belong to Kubernetes. If the value is unreadable or has
    /// no name, the title has the resource and the name from `key`.
    pub fn title(&self, key: &[u8]) -> Option<Title> {
        match self {
            Self::Object(object) if object.metadata()["name"].is_string() => {
                let namespace = string(&object.metadata()["namespace"]);
                Some(Title::new(object.kind(), namespace, string(&object.metadata()["name"])))
            }
            Self::Other => None,
            _ => {
                let key = ObjectKey::parse(key)?;
                Some(Title::new(&key.resource, key.namespace.unwrap_or_default(), key.name))
            }
        }
    }
}

impl Object {
    /// Returns the kind, such as `Pod`.
    pub fn kind(&self) -> &str {
        string(&self.tree["kind"])
    }

    pub fn metadata(&self) -> &Value {
        &self.tree["metadata"]
    }

    /// Returns `metadata.uid`, or "" if there is none. Every object that an API server has stored
    /// has a UID.
    pub fn uid(&self) -> &str {
        string(&self.metadata()["uid"])
    }

    /// Tells whether a field of this object may hold a secret. `path` names the field from the top.
    ///
    /// NB: The annotations of a Secret count too, because `kubectl apply` stores a copy of the data
    /// there.
    fn is_secret(&self, path: &[&str]) -> bool {
        self.kind() == "Secret"
            && !matches!(path, [] | ["apiVersion" | "kind" | "type" | "immutable" | "metadata"])
            && !matches!(path, ["metadata", field, ..] if *field != "annotations")
    }

    /// Returns a copy of the object that is safe to show: a Secret's values are replaced by their
    /// sizes.
    pub fn redacted(&self) -> Value {
        self.redacted_at(&mut Vec::new(), &self.tree)
    }

    /// Like [`Object::redacted`], for the part of the object at `path`.
    fn redacted_at<'a>(&self, path: &mut Vec<&'a str>, value: &'a Value) -> Value {
        if let Value::Object(fields) = value {
            let each = |(name, value): (&'a String, &'a Value)| {
                path.push(name);
                let value = self.redacted_at(path, value);
                path.pop();
                (name.clone(), value)
            };
            return fields.iter().map(each).collect();
        } else if !self.is_secret(path) {
            return value.clone();
        }
        let text = plain(value);
        // The values under `data` are base64, so report their decoded size.
        let bytes =
            if path[0] == "data" { text.trim_end_matches('=').len() * 3 / 4 } else { text.len() };
        format!("<redacted {}>", size(bytes as u64)).into()
    }
}
