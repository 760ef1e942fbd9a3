//! An event that is encoded once for all of its receivers.

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use bytes::{BufMut, Bytes, BytesMut};
use mainstay_command::{Event, KeyValue};
use prost::encoding::{encode_varint, encoded_len_varint};

/// An event and the bytes of its `mvccpb.Event` message, without `prev_kv` (field 3). `api` appends
/// this field for the watchers that asked for it, and their responses share the result.
#[derive(Debug)]
pub struct Encoded {
    event: Event,
    wire: Bytes,
    /// Caches the encoding that includes `prev_kv`, for as long as any response holds it.
    extended: Mutex<Weak<Bytes>>,
}

impl PartialEq for Encoded {
    fn eq(&self, other: &Self) -> bool {
        self.event == other.event && self.wire == other.wire
    }
}

impl Eq for Encoded {}

/// Wraps the shared encoding of an event with `prev_kv`, for `Bytes::from_owner`.
struct Extended(Arc<Bytes>);

impl AsRef<[u8]> for Extended {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Encoded {
    /// Encodes an event. Its key and value share the encoded bytes, so the event does not keep the
    /// memory of its log entry in use.
    pub fn new(event: &Event) -> Self {
        let message = Message::new(event);
        let mut wire = BytesMut::with_capacity(message.len());
        let Offsets { key_at, value_at } = message.write(&mut wire);
        let wire = wire.freeze();
        let mut event = event.clone();
        match &mut event {
            Event::Put { kv, .. } => {
                kv.key = wire.slice(key_at..key_at + kv.key.len());
                kv.value = wire.slice(value_at..value_at + kv.value.len());
            }
            Event::Delete { key, .. } => *key = wire.slice(key_at..key_at + key.len()),
        }
        Self { event, wire, extended: Mutex::default() }
    }

    #[inline]
    pub fn event(&self) -> &Event {
        &self.event
    }

    /// Returns the encoded message.
    #[inline]
    pub fn wire(&self) -> &Bytes {
        &self.wire
    }

    /// Returns the encoded message with `prev_kv`. If another response still holds that encoding,
    /// it is shared. Otherwise, `extend` builds it. Returns `None` if `extend` does.
    pub fn extended(&self, extend: impl FnOnce() -> Option<Bytes>) -> Option<Bytes> {
        let kept = || self.extended.lock().unwrap_or_else(PoisonError::into_inner);
        let known = kept().upgrade();
        let bytes = if let Some(known) = known {
            known
        } else {
            // NB: `extend` may be slow, so it runs without the lock. If another thread finishes
            // first, use that thread's copy.
            let made = Arc::new(extend()?);
            let mut kept = kept();
            kept.upgrade().unwrap_or_else(|| {
                *kept = Arc::downgrade(&made);
                made
            })
        };
        Some(Bytes::from_owner(Extended(bytes)))
    }

    /// Returns the approximate memory of the event in bytes.
    #[inline]
    pub fn cost(&self) -> usize {
        self.wire.len() + 160
    }

    /// Returns the bytes that the event counts against a stream's memory budget. With `prev_kv`,
    /// the cost doubles, on the assumption that the previous value is as large as the new one.
    pub fn charged(&self, prev_kv: bool) -> usize {
        if prev_kv { 2 * self.cost() } else { self.cost() }
    }
}

/// Appends an event to an encoded watch response. Returns the byte range of its key in `to`.
pub(super) fn append(event: &Event, to: &mut BytesMut) -> Range<usize> {
    let message = Message::new(event);
    to.put_u8(EVENTS_TAG);
    encode_varint(as_u64(message.len()), to);
    let key_at = message.write(to).key_at;
    key_at..key_at + event.key().len()
}

/// Where the key and the value of an encoded event begin in its buffer.
struct Offsets {
    key_at: usize,
    value_at: usize,
}

/// An event before it is encoded.
struct Message {
    /// etcd's `EventType`: 0 for a put, 1 for a delete.
    kind: u8,
    kv: KeyValue,
    /// The encoded length of `kv`.
    body: usize,
}

impl Message {
    fn new(event: &Event) -> Self {
        let (kind, kv) = match event {
            Event::Put { kv, .. } => (0, kv.clone()),
            Event::Delete { key, revision, .. } => {
                (1, KeyValue { key: key.clone(), mod_revision: *revision, ..KeyValue::default() })
            }
        };
        let body = body_len(&kv);
        Self { kind, kv, body }
    }

    /// Returns the encoded length. A put has no type field, because protobuf omits zeros.
    fn len(&self) -> usize {
        let kind = if self.kind == 0 { 0 } else { 2 };
        kind + 1 + encoded_len_varint(as_u64(self.body)) + self.body
    }

    /// Appends the encoded event to `to`.
    fn write(&self, to: &mut BytesMut) -> Offsets {
        if self.kind != 0 {
            to.put_slice(&[TYPE_TAG, self.kind]);
        }
        to.put_u8(KV_TAG);
        encode_varint(as_u64(self.body), to);
        put_body(&self.kv, to)
    }
}

const EVENTS_TAG: u8 = 11 << 3 | 2;
const TYPE_TAG: u8 = 1 << 3;
const KV_TAG: u8 = 2 << 3 | 2;
const KEY_TAG: u8 = 1 << 3 | 2;
const CREATE_REVISION_TAG: u8 = 2 << 3;
const MOD_REVISION_TAG: u8 = 3 << 3;
const VERSION_TAG: u8 = 4 << 3;
const VALUE_TAG: u8 = 5 << 3 | 2;
const LEASE_TAG: u8 = 6 << 3;

/// Returns the protobuf-encoded length of `kv`. Empty and zero fields are omitted.
fn body_len(kv: &KeyValue) -> usize {
    let field = |len: usize| if len == 0 { 0 } else { 1 + encoded_len_varint(as_u64(len)) + len };
    let number = |n: i64| {
        if n == 0 { 0 } else { 1 + encoded_len_varint(u64::from_ne_bytes(n.to_ne_bytes())) }
    };
    field(kv.key.len())
        + number(kv.create_revision.0)
        + number(kv.mod_revision.0)
        + number(kv.version)
        + field(kv.value.len())
        + number(kv.lease.0)
}

/// Writes the fields of the message in ascending order and leaves out zeros.
fn put_body(kv: &KeyValue, to: &mut BytesMut) -> Offsets {
    let key_at = put_field(KEY_TAG, &kv.key, to);
    put_number(CREATE_REVISION_TAG, kv.create_revision.0, to);
    put_number(MOD_REVISION_TAG, kv.mod_revision.0, to);
    put_number(VERSION_TAG, kv.version, to);
    let value_at = put_field(VALUE_TAG, &kv.value, to);
    put_number(LEASE_TAG, kv.lease.0, to);
    Offsets { key_at, value_at }
}

/// Appends a length-delimited field unless it is empty. Returns the offset of its payload.
fn put_field(tag: u8, bytes: &Bytes, to: &mut BytesMut) -> usize {
    if !bytes.is_empty() {
        to.put_u8(tag);
        encode_varint(as_u64(bytes.len()), to);
    }
    let at = to.len();
    to.put_slice(bytes);
    at
}

fn put_number(tag: u8, n: i64, to: &mut BytesMut) {
    if n != 0 {
        to.put_u8(tag);
        encode_varint(u64::from_ne_bytes(n.to_ne_bytes()), to);
    }
}

fn as_u64(len: usize) -> u64 {
    u64::try_from(len).expect("a length fits 64 bits")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_watchers_of_an_event_share_its_previous_value() {
        let kv = KeyValue { key: "a".into(), ..KeyValue::default() };
        let event = Encoded::new(&Event::Put { kv, sub: 0, prev: None });
        let extend = || Some(Bytes::from(vec![7; 100]));
        let first = event.extended(extend).expect("there is one");
        let second = event.extended(|| panic!("it is there")).expect("there is one");
        assert_eq!((first.as_ptr(), &first[..]), (second.as_ptr(), &[7; 100][..]));
        drop((first, second));
        assert_eq!(event.extended(|| None), None, "the event itself does not keep the bytes");
    }
}
