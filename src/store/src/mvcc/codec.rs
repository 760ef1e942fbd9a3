//! The encodings of the tables: rows, keys and counts.
//!
//! ```text
//! Rows    main u64 BE ‖ sub u32 BE → crc ‖ flags ‖ depth ‖ [prev] ‖ anchors ‖ KeyValue (protobuf)
//!         the head of such a row   → crc ‖ HEAD ‖ omitted bytes ‖ the row without its value
//! Keys    user key                 → crc ‖ flags ‖ row ‖ create ‖ version ‖ lease ‖ depth ‖ anchors
//! Counts  fence (start of a key)   → crc ‖ live keys u32 BE
//! ```
//!
//! - `crc` is a CRC-32C in little-endian order. It covers the key of the row in the table and
//!   everything after the crc. So a damaged row, or a row under a wrong key, cannot be decoded.
//! - Other numbers are LEB128 varints. A row id is the main number followed by the sub number.
//! - The protobuf part of a row is byte for byte what etcd stores: the fields are in the order of
//!   their tags, and zeros are left out. HashKV and the backup file depend on this.
//! - *Anchors* are the rows of a key that serve as skip-list nodes. See [`Chain`].
//! - A *fence* is the lower bound of a bucket of keys (see `counts`).
//!
//! All input comes from a file, so nothing is trusted. A decoder returns `None` for everything that
//! the encoder cannot have written.

use bytes::{Bytes, BytesMut};
use mainstay_command::{KeyValue, RowId};
use mainstay_storage::{HEAD, RowFormat, RowKey};
use mainstay_types::{LeaseId, Revision};

/// The fan-out of the skip list in `Chain`: every fourth node of a level is also on the next level.
/// Readers follow any link to an older row, so stored rows may have another fan-out.
const FAN: u64 = 4;

/// The maximum number of skip-list levels. It is enough for a billion updates of one key.
const LEVELS: usize = 15;

/// A row has at least this many bytes before its protobuf part. The checksum takes four bytes. The
/// flags, the depth and the number of skip-list links take one byte each.
pub(super) const ROW_HEADER_BYTES_MIN: usize = 7;

const TOMBSTONE: u8 = 1;
const HAS_PREV: u8 = 2;

// The protobuf tags (field number and wire type) of the fields of etcd's `KeyValue`.
const TAG_KEY: u8 = 0x0a;
const TAG_CREATE: u8 = 0x10;
const TAG_MODIFIED: u8 = 0x18;
const TAG_VERSION: u8 = 0x20;
const TAG_VALUE: u8 = 0x2a;
const TAG_LEASE: u8 = 0x30;

pub(super) fn row_key(id: RowId) -> [u8; 12] {
    let mut key = [0; 12];
    let main = u64::try_from(id.main.0).expect("revisions of rows are positive");
    key[..8].copy_from_slice(&main.to_be_bytes());
    key[8..].copy_from_slice(&id.sub.to_be_bytes());
    key
}

/// Returns the highest `Rows` key that the revision `main` can have, as an upper bound for scans.
pub fn last_row_key(main: Revision) -> Bytes {
    Bytes::copy_from_slice(&row_key(RowId::new(main, u32::MAX)))
}

pub(super) fn parse_row_key(key: &[u8]) -> Option<RowId> {
    let (main, sub) = key.split_first_chunk::<8>()?;
    let main = i64::try_from(u64::from_be_bytes(*main)).ok()?;
    Some(RowId::new(Revision(main), u32::from_be_bytes(sub.try_into().ok()?)))
}

/// The position of a row among the rows of its key, with skip-list links to older rows.
///
/// The rows of a key are a list from the newest to the oldest. `depth` counts them, beginning with
/// 0 for the oldest. A row whose depth is a multiple of 4 is an anchor of level 1, a multiple of 16
/// is an anchor of level 2, and so on. An anchor contains the id of the previous anchor for each of
/// its levels. A read at an old revision takes the longest shortcut that does not go too far, so it
/// costs a few lookups per level, instead of one per update.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(super) struct Chain {
    /// The number of older rows of the key.
    pub depth: u64,
    /// The skip-list links, lowest level first. In a row, they point to the previous anchor on each
    /// level that the row itself is on. In an entry of `Keys`, they point to the key's newest
    /// anchor on each level.
    pub anchors: Anchors,
}

/// Skip-list links to rows of the same key, one per level (see `Chain`). Most keys have none, so
/// the list is usually not allocated.
pub(super) type Anchors = Vec<RowId>;

/// Returns the number of skip-list levels that include a row of this depth (see `Chain`). It is 0
/// for the first row of a key.
pub(super) fn levels_of(depth: u64) -> usize {
    if depth == 0 {
        return 0;
    }
    let mut levels = 0;
    let mut rest = depth;
    while rest.is_multiple_of(FAN) && levels < LEVELS {
        rest /= FAN;
        levels += 1;
    }
    levels
}

/// The newest state of one user key.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(super) struct KeyState {
    /// Its newest row.
    pub id: RowId,
    /// Whether that row deleted the key. If so, `create`, `version` and `lease` are 0.
    pub tombstone: bool,
    /// The revision that created the key. A new put after a delete creates the key again.
    pub create: Revision,
    /// The number of writes since the key was created.
    pub version: i64,
    pub lease: LeaseId,
    /// The number of older rows, and a link to the newest row on each skip-list level.
    pub chain: Chain,
}

/// The skip-list links after a row was appended to the history of a key.
#[derive(Default)]
pub(super) struct Links {
    pub in_row: Chain,
    /// For the key's updated entry in `Keys`.
    pub in_keys: Chain,
}

impl KeyState {
    /// Computes the skip-list links for appending the row `id` to this key's history.
    pub(super) fn link(&self, id: RowId) -> Links {
        let depth = self.chain.depth + 1;
        let levels = levels_of(depth);
        let mut newest = self.chain.anchors.clone();
        let before = newest[..levels.min(newest.len())].to_vec();
        for level in 0..levels {
            match newest.get_mut(level) {
                Some(anchor) => *anchor = id,
                None => newest.push(id),
            }
        }
        Links {
            in_row: Chain { depth, anchors: before },
            in_keys: Chain { depth, anchors: newest },
        }
    }

    /// Encodes the state, using the empty `buf` as scratch space.
    pub(super) fn encode(&self, key: &[u8], buf: &mut BytesMut) -> Bytes {
        debug_assert!(buf.is_empty());
        buf.extend_from_slice(&[0; 4]);
        buf.extend_from_slice(&[if self.tombstone { TOMBSTONE } else { 0 }]);
        put_row_id(buf, self.id);
        put_i64(buf, self.create.0);
        put_i64(buf, self.version);
        put_i64(buf, self.lease.0);
        put_chain(buf, &self.chain);
        add_checksum(key, buf)
    }

    /// Decodes the state. Returns `None` if it is damaged.
    pub(super) fn decode(key: &[u8], stored: &[u8]) -> Option<Self> {
        let mut rest = strip_checksum(key, stored)?;
        let flags = take_u8(&mut rest)?;
        let state = Self {
            tombstone: flags & TOMBSTONE != 0,
            id: take_row_id(&mut rest)?,
            create: Revision(take_i64(&mut rest)?),
            version: take_i64(&mut rest)?,
            lease: LeaseId(take_i64(&mut rest)?),
            chain: take_chain(&mut rest)?,
        };
        rest.is_empty().then_some(state)
    }
}

/// A stored row. It borrows the stored bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row<'a> {
    pub tombstone: bool,
    /// The previous row of the key. It may be gone if it is older than the last compaction.
    pub prev: Option<RowId>,
    /// The number of older rows of the key, and skip-list links to some of them.
    pub chain: Chain,
    /// etcd's `KeyValue` message.
    pub body: &'a [u8],
    /// The offset of `body` in the stored value.
    pub body_at: usize,
}

impl<'a> Row<'a> {
    /// Decodes a row. Returns `None` if it is damaged.
    pub(super) fn decode(row_key: &[u8], stored: &'a [u8]) -> Option<Self> {
        strip_checksum(row_key, stored)?;
        Self::decode_unchecked(stored)
    }

    /// Reads a row without looking at its checksum, and so without touching most of it.
    pub(super) fn decode_unchecked(stored: &'a [u8]) -> Option<Self> {
        let mut rest = stored.get(4..)?;
        let flags = take_u8(&mut rest).filter(|flags| *flags != HEAD)?;
        let depth = take_u64(&mut rest)?;
        let prev = if flags & HAS_PREV != 0 { Some(take_row_id(&mut rest)?) } else { None };
        let anchors = take_anchors(&mut rest)?;
        Some(Self {
            tombstone: flags & TOMBSTONE != 0,
            prev,
            chain: Chain { depth, anchors },
            body: rest,
            body_at: stored.len() - rest.len(),
        })
    }

    /// Returns `true` if the key existed before this row, whose parsed body is `body`. It did if
    /// this row deletes the key or writes a version above 1.
    pub(super) fn follows_living(&self, body: &Body<'_>) -> bool {
        self.tombstone || body.version > 1
    }
}

/// A row that was read with [`Detail::Head`](mainstay_storage::Detail), so that its body may lack
/// the value.
pub(super) struct Head<'a> {
    pub row: Row<'a>,
    /// The bytes of the row before its body. They begin with the checksum of the whole row.
    pub header: &'a [u8],
    /// How many bytes `row.body` lacks.
    pub omitted: usize,
}

impl<'a> Head<'a> {
    /// Decodes a head or a whole row. Returns `None` if it is damaged.
    pub(super) fn decode(row_key: &[u8], stored: &'a [u8]) -> Option<Self> {
        strip_checksum(row_key, stored)?;
        Self::decode_unchecked(stored)
    }

    /// Like `decode`, but ignores the checksum, so `stored` may end anywhere in the body.
    pub(super) fn decode_unchecked(mut stored: &'a [u8]) -> Option<Self> {
        let mut omitted = 0;
        if let [_, _, _, _, HEAD, rest @ ..] = stored {
            stored = rest;
            omitted = usize::try_from(take_u64(&mut stored)?).ok()?;
        }
        let row = Row::decode_unchecked(stored)?;
        Some(Self { header: &stored[..row.body_at], row, omitted })
    }
}

/// Tells `storage` how to pack rows.
pub const ROW_FORMAT: RowFormat = RowFormat { user_key, value: value_field };

/// Returns the user key of a stored row, without verifying it.
fn user_key(stored: &[u8]) -> Option<&[u8]> {
    Some(Body::parse(Row::decode_unchecked(stored)?.body)?.key)
}

/// Verifies a row, and finds its value with the tag and the length before it.
fn value_field(row_key: &RowKey, stored: &[u8]) -> Option<std::ops::Range<usize>> {
    let value = Body::parse(Row::decode(row_key, stored)?.body)?.value;
    let start = std::ptr::from_ref(value.first()?).addr() - stored.as_ptr().addr();
    let tag_and_length = 1 + prost::length_delimiter_len(value.len());
    Some(start - tag_and_length..start + value.len())
}

/// Encodes a row. `kv` is what etcd would store, which is only the key for a tombstone. Returns the
/// encoded row and the byte ranges of key and value in it, so that the caller can slice them
/// without a copy.
pub(super) fn encode_row(
    id: RowId,
    tombstone: bool,
    prev: Option<RowId>,
    chain: &Chain,
    kv: &KeyValue,
    buf: &mut BytesMut,
) -> (Bytes, Fields) {
    debug_assert!(buf.is_empty());
    buf.reserve(kv.key.len() + kv.value.len() + 96);
    buf.extend_from_slice(&[0; 4]);
    let mut flags = 0;
    if tombstone {
        flags |= TOMBSTONE;
    }
    if prev.is_some() {
        flags |= HAS_PREV;
    }
    buf.extend_from_slice(&[flags]);
    put_u64(buf, chain.depth);
    if let Some(prev) = prev {
        put_row_id(buf, prev);
    }
    put_anchors(buf, &chain.anchors);
    let fields = put_key_value(buf, kv);
    (add_checksum(&row_key(id), buf), fields)
}

/// An encoded row, and the state of its key after it.
pub(super) struct NextRow {
    pub row: Bytes,
    pub fields: Fields,
    pub state: KeyState,
}

/// Encodes a new row of a key, linked to the key's previous state `old`.
pub(super) fn encode_next_row(
    id: RowId,
    old: Option<&KeyState>,
    tombstone: bool,
    kv: &KeyValue,
    buf: &mut BytesMut,
) -> NextRow {
    let Links { in_row, in_keys } = old.map(|old| old.link(id)).unwrap_or_default();
    let (row, fields) = encode_row(id, tombstone, old.map(|old| old.id), &in_row, kv, buf);
    let state = KeyState {
        id,
        tombstone,
        create: kv.create_revision,
        version: kv.version,
        lease: kv.lease,
        chain: in_keys,
    };
    NextRow { row, fields, state }
}

/// The byte ranges of the key and the value in a stored row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Fields {
    /// The key's bytes.
    pub key: std::ops::Range<usize>,
    /// The value's bytes.
    pub value: std::ops::Range<usize>,
}

/// Encodes a key-value pair in etcd's protobuf form.
fn put_key_value(buf: &mut BytesMut, kv: &KeyValue) -> Fields {
    let mut fields = Fields::default();
    if !kv.key.is_empty() {
        fields.key = put_bytes_field(buf, TAG_KEY, &kv.key);
    }
    put_number_field(buf, TAG_CREATE, kv.create_revision.0);
    put_number_field(buf, TAG_MODIFIED, kv.mod_revision.0);
    put_number_field(buf, TAG_VERSION, kv.version);
    if !kv.value.is_empty() {
        fields.value = put_bytes_field(buf, TAG_VALUE, &kv.value);
    }
    put_number_field(buf, TAG_LEASE, kv.lease.0);
    fields
}

/// Appends a length-delimited protobuf field, and returns the range of its payload in `buf`.
fn put_bytes_field(buf: &mut BytesMut, tag: u8, bytes: &[u8]) -> std::ops::Range<usize> {
    buf.extend_from_slice(&[tag]);
    put_u64(buf, u64::try_from(bytes.len()).expect("lengths fit"));
    let at = buf.len();
    buf.extend_from_slice(bytes);
    at..buf.len()
}

fn put_number_field(buf: &mut BytesMut, tag: u8, number: i64) {
    if number != 0 {
        buf.extend_from_slice(&[tag]);
        put_i64(buf, number);
    }
}

/// A decoded row body. The byte strings are borrowed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Body<'a> {
    pub key: &'a [u8],
    pub create: Revision,
    pub modified: Revision,
    pub version: i64,
    pub value: &'a [u8],
    pub lease: LeaseId,
}

impl<'a> Body<'a> {
    /// Decodes etcd's protobuf form. It only accepts the canonical form, because the encoder writes
    /// no other.
    pub(super) fn parse(body: &'a [u8]) -> Option<Self> {
        let mut rest = body;
        let mut parsed = Body::default();
        let mut last = 0;
        while let Some((&tag, tail)) = rest.split_first() {
            rest = tail;
            if tag <= last {
                return None;
            }
            last = tag;
            match tag {
                TAG_KEY => parsed.key = take_bytes(&mut rest)?,
                TAG_CREATE => parsed.create = Revision(take_i64(&mut rest)?),
                TAG_MODIFIED => parsed.modified = Revision(take_i64(&mut rest)?),
                TAG_VERSION => parsed.version = take_i64(&mut rest)?,
                TAG_VALUE => parsed.value = take_bytes(&mut rest)?,
                TAG_LEASE => parsed.lease = LeaseId(take_i64(&mut rest)?),
                _ => return None,
            }
        }
        Some(parsed)
    }

    /// Makes a key-value pair that shares the bytes of `body`. `body` must be the bytes that were
    /// parsed.
    pub(super) fn to_key_value(self, body: &Bytes) -> KeyValue {
        let slice = |part: &[u8]| if part.is_empty() { Bytes::new() } else { body.slice_ref(part) };
        KeyValue {
            key: slice(self.key),
            create_revision: self.create,
            mod_revision: self.modified,
            version: self.version,
            value: slice(self.value),
            lease: self.lease,
        }
    }
}

/// Encodes a value of table `Counts`: the number of live keys in the bucket that starts at the key
/// `fence`.
pub(super) fn encode_count(fence: &[u8], live: u32) -> Bytes {
    let mut buf = BytesMut::with_capacity(8);
    buf.extend_from_slice(&[0; 4]);
    buf.extend_from_slice(&live.to_be_bytes());
    add_checksum(fence, &mut buf)
}

/// Decodes the count of a bucket. Returns `None` if it is damaged.
pub(super) fn decode_count(fence: &[u8], stored: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(strip_checksum(fence, stored)?.try_into().ok()?))
}

/// Encodes a value of table `Meta`.
pub(super) fn encode_fact(key: &[u8], fact: &[u8]) -> Bytes {
    let mut buf = BytesMut::with_capacity(4 + fact.len());
    buf.extend_from_slice(&[0; 4]);
    buf.extend_from_slice(fact);
    add_checksum(key, &mut buf)
}

/// Decodes a value of table `Meta`. Returns `None` if it is damaged.
pub(super) fn decode_fact<'a>(key: &[u8], stored: &'a [u8]) -> Option<&'a [u8]> {
    strip_checksum(key, stored)
}

/// Writes the checksum into the first four bytes of `buf`, and takes the finished value out of it.
fn add_checksum(key: &[u8], buf: &mut BytesMut) -> Bytes {
    let crc = crc32c::crc32c_append(crc32c::crc32c(key), &buf[4..]);
    buf[..4].copy_from_slice(&crc.to_le_bytes());
    buf.split().freeze()
}

/// Verifies the leading checksum and returns the bytes after it, or `None` on a mismatch.
fn strip_checksum<'a>(key: &[u8], stored: &'a [u8]) -> Option<&'a [u8]> {
    let (crc, rest) = stored.split_first_chunk::<4>()?;
    let computed = crc32c::crc32c_append(crc32c::crc32c(key), rest);
    (computed == u32::from_le_bytes(*crc)).then_some(rest)
}

fn put_chain(buf: &mut BytesMut, chain: &Chain) {
    put_u64(buf, chain.depth);
    put_anchors(buf, &chain.anchors);
}

fn take_chain(rest: &mut &[u8]) -> Option<Chain> {
    Some(Chain { depth: take_u64(rest)?, anchors: take_anchors(rest)? })
}

fn put_anchors(buf: &mut BytesMut, anchors: &[RowId]) {
    let count = u8::try_from(anchors.len()).expect("a chain has few levels");
    buf.extend_from_slice(&[count]);
    for anchor in anchors {
        put_row_id(buf, *anchor);
    }
}

fn take_anchors(rest: &mut &[u8]) -> Option<Anchors> {
    let count = usize::from(take_u8(rest)?);
    if count > LEVELS {
        return None;
    }
    let mut anchors = Anchors::with_capacity(count);
    for _ in 0..count {
        anchors.push(take_row_id(rest)?);
    }
    Some(anchors)
}

fn put_row_id(buf: &mut BytesMut, id: RowId) {
    put_i64(buf, id.main.0);
    put_u64(buf, u64::from(id.sub));
}

fn take_row_id(rest: &mut &[u8]) -> Option<RowId> {
    let main = Revision(take_i64(rest)?);
    Some(RowId::new(main, u32::try_from(take_u64(rest)?).ok()?))
}

/// Writes a signed number like protobuf's int64: as a varint of its two's complement.
fn put_i64(buf: &mut BytesMut, number: i64) {
    put_u64(buf, number.cast_unsigned());
}

fn take_i64(rest: &mut &[u8]) -> Option<i64> {
    take_u64(rest).map(u64::cast_signed)
}

#[inline]
fn put_u64(buf: &mut BytesMut, mut number: u64) {
    while number >= 0x80 {
        buf.extend_from_slice(&[number.to_le_bytes()[0] | 0x80]);
        number >>= 7;
    }
    buf.extend_from_slice(&[number.to_le_bytes()[0]]);
}

/// Consumes a LEB128 varint. Returns `None` if it is truncated, too large or not minimal.
#[inline]
fn take_u64(rest: &mut &[u8]) -> Option<u64> {
    let mut number = 0u64;
    for shift in (0..64).step_by(7) {
        let byte = take_u8(rest)?;
        let part = u64::from(byte & 0x7f);
        if shift == 63 && part > 1 {
            return None;
        }
        number |= part << shift;
        if byte & 0x80 == 0 {
            // Reject a trailing zero byte, because the encoder always writes the shortest form.
            return (byte != 0 || shift == 0).then_some(number);
        }
    }
    None
}

#[inline]
fn take_u8(rest: &mut &[u8]) -> Option<u8> {
    let (&first, tail) = rest.split_first()?;
    *rest = tail;
    Some(first)
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_u64(rest)?).ok()?;
    let (bytes, tail) = rest.split_at_checked(len)?;
    *rest = tail;
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    fn row_id() -> impl Strategy<Value = RowId> {
        (0..i64::MAX, any::<u32>()).prop_map(|(main, sub)| RowId::new(Revision(main), sub))
    }

    fn number() -> impl Strategy<Value = i64> {
        prop_oneof![Just(0), Just(i64::MIN), Just(-1), any::<i64>(), 0..300i64]
    }

    fn bytes(max: usize) -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(any::<u8>(), 0..max).prop_map(Bytes::from)
    }

    fn key_value() -> impl Strategy<Value = KeyValue> {
        (bytes(40), number(), number(), number(), bytes(300), number()).prop_map(
            |(key, create, modified, version, value, lease)| KeyValue {
                key,
                create_revision: Revision(create),
                mod_revision: Revision(modified),
                version,
                value,
                lease: LeaseId(lease),
            },
        )
    }

    proptest! {
        #[test]
        fn a_row_reads_back_and_its_body_is_what_protobuf_makes(
            id in row_id(), prev in proptest::option::of(row_id()), tombstone: bool, depth: u64,
            anchors in proptest::collection::vec(row_id(), 0..4), kv in key_value(),
        ) {
            let chain = Chain { depth, anchors };
            let (stored, fields) =
                encode_row(id, tombstone, prev, &chain, &kv, &mut BytesMut::new());
            let row = Row::decode(&row_key(id), &stored).expect("it was just written");
            prop_assert_eq!((row.tombstone, row.prev, &row.chain), (tombstone, prev, &chain));
            let expected = mainstay_proto::mvccpb::KeyValue {
                key: kv.key.clone(),
                create_revision: kv.create_revision.0,
                mod_revision: kv.mod_revision.0,
                version: kv.version,
                value: kv.value.clone(),
                lease: kv.lease.0,
            };
            prop_assert_eq!(row.body, expected.encode_to_vec());
            let body = stored.slice(row.body_at..);
            let parsed = Body::parse(&body).expect("it was just written");
            prop_assert_eq!(parsed.to_key_value(&body), kv.clone());
            prop_assert_eq!(&stored[fields.key], &kv.key[..]);
            prop_assert_eq!(&stored[fields.value], &kv.value[..]);
        }

        #[test]
        fn a_key_state_reads_back(
            key in bytes(30), id in row_id(), tombstone: bool, create in number(),
            version in number(), lease in number(), depth: u64,
            anchors in proptest::collection::vec(row_id(), 0..4),
        ) {
            let state = KeyState {
                id,
                tombstone,
                create: Revision(create),
                version,
                lease: LeaseId(lease),
                chain: Chain { depth, anchors },
            };
            let stored = state.encode(&key, &mut BytesMut::new());
            prop_assert_eq!(KeyState::decode(&key, &stored), Some(state));
        }

        #[test]
        fn a_flipped_bit_or_another_key_never_reads(
            id in row_id(), other in row_id(), kv in key_value(), at: prop::sample::Index, bit in
                0..8u32,
        ) {
            let (stored, _) =
                encode_row(id, false, None, &Chain::default(), &kv, &mut BytesMut::new());
            let mut corrupted = stored.to_vec();
            corrupted[at.index(stored.len())] ^= 1u8 << bit;
            prop_assert_eq!(Row::decode(&row_key(id), &corrupted), None);
            if other != id {
                prop_assert_eq!(Row::decode(&row_key(other), &stored), None);
            }
            prop_assert_eq!(Row::decode(&row_key(id), &stored[..stored.len() - 1]), None);
        }

        #[test]
        fn hostile_bytes_do_not_panic(junk in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = Body::parse(&junk);
            let _ = Row::decode(b"k", &junk);
            let _ = KeyState::decode(b"k", &junk);
            let _ = decode_count(b"k", &junk);
            let _ = parse_row_key(&junk);
            let mut checksummed = BytesMut::from(&[&[0; 4][..], &junk].concat()[..]);
            let checksummed = add_checksum(b"k", &mut checksummed);
            let _ = Row::decode(b"k", &checksummed).map(|row| Body::parse(row.body).is_some());
            let _ = KeyState::decode(b"k", &checksummed);
            let _ = decode_count(b"k", &checksummed);
        }
    }

    #[test]
    fn rows_sort_by_main_then_sub() {
        let ids = [(1, 0), (1, 1), (1, 256), (2, 0), (255, 0), (256, 0), (1 << 40, 3)];
        let keys: Vec<_> = ids.iter().map(|&(m, s)| row_key(RowId::new(Revision(m), s))).collect();
        assert!(keys.is_sorted());
        for (key, (main, sub)) in keys.iter().zip(ids) {
            assert_eq!(parse_row_key(key), Some(RowId::new(Revision(main), sub)));
        }
    }

    #[test]
    fn a_chain_reaches_any_of_its_rows_in_few_steps() {
        const ROWS: i64 = 5000;
        let mut state = KeyState::default();
        let mut rows = vec![(None, Chain::default())];
        for main in 1..ROWS {
            let id = RowId::new(Revision(main), 0);
            let Links { in_row, in_keys } = state.link(id);
            rows.push((Some(state.id), in_row));
            state = KeyState { id, chain: in_keys, ..KeyState::default() };
        }
        let at = |id: RowId| usize::try_from(id.main.0).expect("small");
        for target in [0, 1, 15, 16, 17, 255, 256, 300, 4095, 4096, 4097, 4998, 4999] {
            let mut steps = 0;
            let mut here = state.id;
            if let Some(start) = state.chain.anchors.iter().rev().find(|a| a.main.0 > target) {
                here = *start;
            }
            while here.main.0 > target {
                let (prev, chain) = &rows[at(here)];
                here = *chain
                    .anchors
                    .iter()
                    .rev()
                    .find(|anchor| anchor.main.0 > target)
                    .unwrap_or(prev.as_ref().expect("the first row is not beyond the target"));
                steps += 1;
            }
            assert_eq!(here.main.0, target);
            assert!(steps <= 7 * 4 + 2, "{steps} steps to {target}");
        }
    }

    #[test]
    fn the_stored_bytes_are_these() {
        let kv = KeyValue {
            key: Bytes::from_static(b"k"),
            create_revision: Revision(2),
            mod_revision: Revision(300),
            version: 2,
            value: Bytes::from_static(b"v"),
            lease: LeaseId(7),
        };
        let id = RowId::new(Revision(300), 1);
        let prev = Some(RowId::new(Revision(2), 0));
        let chain = Chain { depth: 1, anchors: vec![] };
        let (stored, _) = encode_row(id, false, prev, &chain, &kv, &mut BytesMut::new());
        assert_eq!(
            format!("{:02x?}", &stored[..]).replace(", ", ""),
            "[75261dcd020102000".to_owned() + "00a016b100218ac0220022a01763007]"
        );
    }

    #[test]
    fn storage_finds_the_user_key_of_a_row() {
        let kv = KeyValue { key: "k".repeat(200).into(), value: "v".into(), ..KeyValue::default() };
        let mut state = None;
        for main in 1..600 {
            let id = RowId::new(Revision(main), 300);
            let NextRow { row, state: next, .. } =
                encode_next_row(id, state.as_ref(), false, &kv, &mut BytesMut::new());
            assert_eq!(user_key(&row), Some(&kv.key[..]), "{id}");
            state = Some(next);
        }
    }
}
