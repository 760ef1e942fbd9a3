//! Converts Kubernetes' protobuf to its JSON, with a table of field numbers.
//!
//! The crate k8s-pb is not used, because its generated types can neither list their fields nor
//! convert to JSON, and there are 1,260 of them to compile.
//!
//! `src/kubernetes/generate_fields.py` writes `fields.txt`. Each line has a message and its fields,
//! as `NUMBER:NAME:TYPE`.
//! - JSON merges a field without a name into its parent.
//! - A type that begins with `[]` is a list, and one with `{}` is a map. With `!`, JSON also shows
//!   a zero. A leading dot stands for the package of the message.
//!
//! A field that the table lacks is shown as `#NUMBER`, so the objects of a newer Kubernetes lose
//! only some names.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine};
use prost::encoding::{WireType, decode_key, decode_varint};
use serde_json::{Map, Value};
use time::UtcDateTime;

use crate::budget::{Budget, CONTAINER_BYTES, NODE_BYTES};
use crate::parse_json;

/// The recursion limit for nested messages. Real objects need about a dozen levels.
const DEPTH_MAX: usize = 64;

/// The fallback schema for a kind that the table lacks. All kinds have their metadata in field 1.
const UNKNOWN_KIND: &str = "unknown.Kind 1:metadata:meta/v1.ObjectMeta";

/// The schema from `fields.txt`, by message name and field number.
static MESSAGES: LazyLock<BTreeMap<&str, BTreeMap<u32, Schema>>> = LazyLock::new(|| {
    let field = |text: &'static str| {
        let (number, rest) = text.split_once(':')?;
        let (name, marked_type) = rest.split_once(':')?;
        Some((number.parse().ok()?, Schema { name, marked_type }))
    };
    let lines = include_str!("fields.txt").lines().skip(1).chain([UNKNOWN_KIND]);
    let messages = lines.map(|line| line.split_once(' ').unwrap_or((line, "")));
    messages.map(|(name, fields)| (name, fields.split(' ').filter_map(field).collect())).collect()
});

/// What `fields.txt` says about one field.
struct Schema {
    name: &'static str,
    /// The type, with its prefix `[]`, `{}` or `!`, if it has one.
    marked_type: &'static str,
}

/// How deep the decoding is, and what it may still allocate.
#[derive(Clone, Copy)]
struct Level<'a> {
    depth: usize,
    budget: &'a Budget,
}

impl Level<'_> {
    fn below(self) -> Self {
        Self { depth: self.depth + 1, ..self }
    }

    fn spend(self, bytes: usize) -> Result<(), String> {
        self.budget.spend(bytes).map_err(|limit| limit.to_string())
    }
}

/// The value of a field on the wire.
#[derive(Clone, Copy)]
enum Wire<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// The fields of one protobuf message, as `(field number, value)` in wire order.
struct Fields<'a>(Vec<(u32, Wire<'a>)>);

impl<'a> Fields<'a> {
    /// Splits an encoded message into its fields, without a schema.
    fn read(mut bytes: &'a [u8]) -> Result<Self, String> {
        let mut fields = Vec::new();
        while !bytes.is_empty() {
            let (number, wire_type) = decode_key(&mut bytes).map_err(|error| error.to_string())?;
            let mut varint = || decode_varint(&mut bytes).map_err(|error| error.to_string());
            let length = match wire_type {
                WireType::Varint => {
                    fields.push((number, Wire::Number(varint()?)));
                    continue;
                }
                WireType::LengthDelimited => usize::try_from(varint()?).unwrap_or(usize::MAX),
                WireType::SixtyFourBit => 8,
                WireType::ThirtyTwoBit => 4,
                WireType::StartGroup | WireType::EndGroup => {
                    return Err("the protobuf has a group".to_owned());
                }
            };
            let (value, rest) =
                bytes.split_at_checked(length).ok_or("the protobuf ends too early")?;
            bytes = rest;
            fields.push((number, Wire::Bytes(value)));
        }
        Ok(Self(fields))
    }

    /// Returns the value of a field. If it occurs several times, the last one wins, as in protobuf.
    fn get(&self, number: u32) -> Option<Wire<'a>> {
        self.0.iter().rfind(|(it, _)| *it == number).map(|(_, value)| *value)
    }

    fn bytes(&self, number: u32) -> &'a [u8] {
        if let Some(Wire::Bytes(bytes)) = self.get(number) { bytes } else { &[] }
    }

    fn text(&self, number: u32) -> String {
        String::from_utf8_lossy(self.bytes(number)).into_owned()
    }

    fn integer(&self, number: u32) -> i64 {
        if let Some(Wire::Number(it)) = self.get(number) { it.cast_signed() } else { 0 }
    }
}

/// Decodes a `runtime.Unknown`, the envelope in which Kubernetes wraps each protobuf object. Its
/// field 1 has the API version and the kind, and field 2 has the object.
pub(super) fn decode(envelope: &[u8], budget: &Budget) -> Result<Value, String> {
    let envelope = Fields::read(envelope)?;
    let type_meta = Fields::read(envelope.bytes(1))?;
    let api_version = type_meta.text(1);
    let kind = type_meta.text(2);
    if kind.is_empty() || envelope.get(2).is_none() {
        return Err("the envelope has no object".to_owned());
    }
    let (group, version) = api_version.split_once('/').unwrap_or(("core", &api_version));
    let name = format!("{}/{version}.{kind}", group.split('.').next().unwrap_or(group));
    let name = if MESSAGES.contains_key(&*name) { &name } else { "unknown.Kind" };
    let mut tree = Map::from_iter([
        ("apiVersion".to_owned(), api_version.as_str().into()),
        ("kind".to_owned(), kind.into()),
    ]);
    message(name, envelope.bytes(2), Level { depth: 0, budget }, &mut tree)?;
    Ok(tree.into())
}

/// Returns the `keyID` of an `EncryptedObject`, in which KMS v2 wraps its ciphertext.
pub(super) fn kms_key_id(envelope: &[u8]) -> Result<String, String> {
    Ok(Fields::read(envelope)?.text(2))
}

/// Decodes `bytes` as the message type `name`, and adds its fields to `tree`.
fn message(
    name: &str,
    bytes: &[u8],
    level: Level<'_>,
    tree: &mut Map<String, Value>,
) -> Result<(), String> {
    if level.depth > DEPTH_MAX {
        return Err("the protobuf is nested too deeply".to_owned());
    }
    let package = name.split('.').next().unwrap_or(name);
    level.spend(CONTAINER_BYTES)?;
    for (number, wire) in Fields::read(bytes)?.0 {
        level.spend(2 * NODE_BYTES)?;
        if let Some(schema) = MESSAGES.get(name).and_then(|fields| fields.get(&number)) {
            known_field(schema, package, wire, level, tree)?;
        } else if !matches!(wire, Wire::Number(0) | Wire::Bytes([])) {
            let field = tree.entry(format!("#{number}")).or_insert(Value::Null);
            append(field, unknown(wire, level));
        }
    }
    Ok(())
}

/// Adds one occurrence of a field to `tree`. `package` is that of the field's message.
fn known_field(
    schema: &Schema,
    package: &str,
    wire: Wire<'_>,
    level: Level<'_>,
    tree: &mut Map<String, Value>,
) -> Result<(), String> {
    let &Schema { name, marked_type } = schema;
    let is_map = marked_type.starts_with("{}");
    let is_list = marked_type.starts_with("[]");
    let shows_zero = marked_type.starts_with('!');
    let kind = marked_type.trim_start_matches(['[', ']', '{', '}', '!']);
    let kind = if kind.starts_with('.') { &format!("{package}{kind}") } else { kind };

    match wire {
        Wire::Bytes(bytes) if name.is_empty() => message(kind, bytes, level.below(), tree)?,
        Wire::Bytes(bytes) if is_map => {
            let entry = Fields::read(bytes)?;
            let value = value(kind, entry.get(2).unwrap_or(Wire::Bytes(&[])), level)?;
            if let Value::Object(map) = tree.entry(name).or_insert(Map::new().into()) {
                map.insert(entry.text(1), value);
            }
        }
        _ if is_list => {
            if let Value::Array(list) = tree.entry(name).or_insert(Value::Array(Vec::new())) {
                list.push(value(kind, wire, level)?);
            }
        }
        _ => {
            let value = value(kind, wire, level)?;
            let is_zero = value == 0
                || value == false
                || value == ""
                || value.as_object().is_some_and(Map::is_empty);
            if !value.is_null() && (!is_zero || shows_zero) {
                tree.insert(name.to_owned(), value);
            }
        }
    }
    Ok(())
}

/// Converts one field value to JSON. `kind` is its type in `fields.txt`; message types have a dot.
fn value(kind: &str, wire: Wire<'_>, level: Level<'_>) -> Result<Value, String> {
    let bytes = match wire {
        Wire::Number(number) if kind == "bool" => return Ok((number != 0).into()),
        Wire::Number(number) => return Ok(number.cast_signed().into()),
        Wire::Bytes(bytes) => bytes,
    };
    if kind.contains('.') {
        let mut tree = Map::new();
        message(kind, bytes, level.below(), &mut tree)?;
        return Ok(tree.into());
    }
    let fields = || Fields::read(bytes);
    Ok(match kind {
        "string" => String::from_utf8_lossy(bytes).into(),
        "strings" => {
            let Fields(items) = fields()?;
            level.spend(items.len() * NODE_BYTES)?;
            items.into_iter().map(|(_, it)| value("string", it, level)).collect::<Result<_, _>>()?
        }
        "quantity" => fields()?.text(1).into(),
        "int-or-string" if fields()?.integer(1) == 0 => fields()?.integer(2).into(),
        "int-or-string" => fields()?.text(3).into(),
        "json" => {
            parse_json(fields()?.bytes(1), level.budget).unwrap_or_else(|| unknown(wire, level))
        }
        "time" | "micro-time" if bytes.is_empty() => Value::Null,
        "time" | "micro-time" => {
            let seconds = fields()?.integer(1);
            let nanoseconds = fields()?.integer(2).try_into().unwrap_or(0);
            timestamp(seconds, nanoseconds, kind == "micro-time").into()
        }
        _ => BASE64_STANDARD.encode(bytes).into(),
    })
}

/// Formats a time as Kubernetes does in JSON.
fn timestamp(seconds: i64, nanoseconds: u32, shows_micros: bool) -> Option<String> {
    let time =
        UtcDateTime::from_unix_timestamp(seconds).ok()?.replace_nanosecond(nanoseconds).ok()?;
    let (hour, minute, second, micros) = time.as_hms_micro();
    let fraction = if shows_micros { format!(".{micros:06}") } else { String::new() };
    Some(format!("{}T{hour:02}:{minute:02}:{second:02}{fraction}Z", time.date()))
}

/// Converts a field that is missing from the schema by guessing its type: a number, text, a nested
/// message, or else bytes in base64.
fn unknown(wire: Wire<'_>, level: Level<'_>) -> Value {
    let bytes = match wire {
        Wire::Number(number) => return number.cast_signed().into(),
        Wire::Bytes(bytes) => bytes,
    };
    let mut tree = Map::new();
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => text.into(),
        _ if message("", bytes, level.below(), &mut tree).is_ok() => tree.into(),
        Ok(text) => text.into(),
        Err(_) => BASE64_STANDARD.encode(bytes).into(),
    }
}

/// Adds a value to an unknown field. A second value turns the field into a list.
fn append(field: &mut Value, value: Value) {
    match field {
        Value::Null => *field = value,
        Value::Array(list) => list.push(value),
        first => *first = Value::Array(vec![first.take(), value]),
    }
}
