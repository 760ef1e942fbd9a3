//! Changes the reclaim policy in a stored PersistentVolume. This is the only place where we write
//! an object that no API server has encoded, so all other fields keep their bytes.

use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};
use serde_json::Value;

use crate::budget::Budget;
use crate::volumes::ANNOTATION;
use crate::{PROTOBUF, frame, parse_json};

// Field numbers, from `runtime.Unknown` down.
const ENVELOPE_OBJECT: u32 = 2;
const METADATA: u32 = 1;
const SPEC: u32 = 2;
const DELETION_TIMESTAMP: u32 = 9;
const DELETION_GRACE_PERIOD: u32 = 10;
const ANNOTATIONS: u32 = 12;
const RECLAIM_POLICY: u32 = 5;
const MAP_KEY: u32 = 1;
const MAP_VALUE: u32 = 2;

#[derive(Clone, Copy)]
pub(crate) struct VolumeEdit<'a> {
    pub policy: &'a str,
    /// The value of [`ANNOTATION`]. `None` removes it.
    pub saved_policy: Option<&'a str>,
    /// Whether to remove the mark of a deletion that has begun.
    pub ends_deletion: bool,
}

impl VolumeEdit<'_> {
    /// Returns the edited volume, without compression, or `None` unless it is protobuf or JSON.
    pub(crate) fn apply(self, value: &[u8]) -> Option<Vec<u8>> {
        let budget = Budget::default();
        let value = frame::unpack(value, &budget).ok()?;
        let Some(envelope) = value.strip_prefix(PROTOBUF) else {
            return self.to_json(parse_json(&value, &budget)?);
        };
        let envelope = replace(envelope, ENVELOPE_OBJECT, |volume| {
            let volume = replace(volume, METADATA, |metadata| self.to_metadata(metadata))?;
            let policy = |_: &[u8]| Some(self.policy.into());
            replace(&volume, SPEC, |spec| replace(spec, RECLAIM_POLICY, policy))
        })?;
        Some([PROTOBUF, &envelope].concat())
    }

    fn to_metadata(self, metadata: &[u8]) -> Option<Vec<u8>> {
        let mut edited = Vec::new();
        for field in fields(metadata)? {
            let is_dropped = match field.number {
                DELETION_TIMESTAMP | DELETION_GRACE_PERIOD => self.ends_deletion,
                ANNOTATIONS => fields(field.content)?
                    .iter()
                    .any(|it| it.number == MAP_KEY && it.content == ANNOTATION.as_bytes()),
                _ => false,
            };
            if !is_dropped {
                edited.extend(field.encoded);
            }
        }
        if let Some(policy) = self.saved_policy {
            let mut pair = Vec::new();
            append(&mut pair, MAP_KEY, ANNOTATION.as_bytes());
            append(&mut pair, MAP_VALUE, policy.as_bytes());
            append(&mut edited, ANNOTATIONS, &pair);
        }
        Some(edited)
    }

    fn to_json(self, mut volume: Value) -> Option<Vec<u8>> {
        let spec = volume.get_mut("spec")?.as_object_mut()?;
        spec.insert("persistentVolumeReclaimPolicy".to_owned(), self.policy.into());

        let metadata = volume.get_mut("metadata")?.as_object_mut()?;
        if self.ends_deletion {
            metadata.shift_remove("deletionTimestamp");
            metadata.shift_remove("deletionGracePeriodSeconds");
        }
        let annotations = metadata.entry("annotations").or_insert(serde_json::Map::new().into());
        let annotations = annotations.as_object_mut()?;
        match self.saved_policy {
            Some(policy) => annotations.insert(ANNOTATION.to_owned(), policy.into()),
            None => annotations.shift_remove(ANNOTATION),
        };
        Some(volume.to_string().into())
    }
}

struct Field<'a> {
    number: u32,
    /// The whole field, with its tag.
    encoded: &'a [u8],
    /// The bytes after the length. It is empty for a number.
    content: &'a [u8],
}

fn fields(mut message: &[u8]) -> Option<Vec<Field<'_>>> {
    let mut fields = Vec::new();
    while !message.is_empty() {
        let start = message;
        let (number, wire_type) = decode_key(&mut message).ok()?;
        let mut content: &[u8] = &[];
        if wire_type == WireType::LengthDelimited {
            let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
            (content, message) = message.split_at_checked(length)?;
        } else {
            skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
        }
        fields.push(Field { number, encoded: &start[..start.len() - message.len()], content });
    }
    Some(fields)
}

/// Passes the content of the field `number` through `edit`. A missing field counts as empty.
fn replace(
    message: &[u8],
    number: u32,
    edit: impl Fn(&[u8]) -> Option<Vec<u8>>,
) -> Option<Vec<u8>> {
    let fields = fields(message)?;
    let mut edited = Vec::new();
    for field in &fields {
        if field.number == number {
            append(&mut edited, number, &edit(field.content)?);
        } else {
            edited.extend(field.encoded);
        }
    }
    if fields.iter().all(|field| field.number != number) {
        append(&mut edited, number, &edit(&[])?);
    }
    Some(edited)
}

fn append(message: &mut Vec<u8>, number: u32, content: &[u8]) {
    encode_key(number, WireType::LengthDelimited, message);
    encode_varint(content.len() as u64, message);
    message.extend(content);
}
