//! Converts rows to etcd's form and back, for backups.
//!
//! The value of a row in etcd is the protobuf message of the key and its value. Our rows contain
//! the same message, byte for byte. They also contain links to older rows of the key, which are
//! built again when a row is restored.

use bytes::{Bytes, BytesMut};
use mainstay_command::{KeyValue, RowId};
use mainstay_storage::{Table, Write};
use mainstay_types::{LeaseId, Revision};

use super::codec::{self, Body, KeyState, NextRow, Row};
use super::compaction;
use super::hash::etcd_row_key;
use super::read_view::Corruption;
use super::store::{META_COMPACT, META_KEYLESS, META_REVISION, revision_write};

/// A stored row as etcd stores it.
#[derive(Clone, Copy, Debug)]
pub struct EtcdRow<'a> {
    /// etcd's row key: 17 bytes of revision, followed by `t` for a tombstone.
    key: [u8; 18],
    tombstone: bool,
    /// The encoded `KeyValue` message.
    pub value: &'a [u8],
    /// An upper bound for the length of `value`, computed from the size of the stored row alone.
    pub room: usize,
}

/// Returns an upper bound for the size of the `KeyValue` message in a row of `stored_bytes` bytes.
fn room(stored_bytes: usize) -> usize {
    stored_bytes.saturating_sub(codec::ROW_HEADER_BYTES_MIN)
}

impl<'a> EtcdRow<'a> {
    /// Reads a row of table `Rows`.
    ///
    /// # Errors
    /// If it is damaged.
    pub fn read(key: &[u8], stored: &'a [u8]) -> Result<Self, Corruption> {
        let id = codec::parse_row_key(key).ok_or(Corruption::Meta("row key"))?;
        let Row { tombstone, body: value, .. } = super::read_view::decode_row(id, stored)?;
        Ok(Self { key: etcd_row_key(id, tombstone), tombstone, value, room: room(stored.len()) })
    }

    /// Returns a placeholder row for measuring a backup without decoding its rows. It has no value,
    /// only the size bound (`room`) for a stored row of `stored_bytes` bytes.
    ///
    /// # Errors
    /// If the key is damaged.
    pub fn measure(key: &[u8], stored_bytes: usize) -> Result<Self, Corruption> {
        let id = codec::parse_row_key(key).ok_or(Corruption::Meta("row key"))?;
        let room = room(stored_bytes);
        Ok(Self {
            key: etcd_row_key(id, /* tombstone */ false),
            tombstone: false,
            value: &[],
            room,
        })
    }

    /// Returns the empty marker row that etcd's `--bump-revision` adds
    /// ([`StoredFacts::keyless`](super::StoredFacts::keyless)).
    pub fn keyless(revision: Revision) -> Self {
        let key = etcd_row_key(RowId::new(revision, 0), /* tombstone */ false);
        Self { key, tombstone: false, value: &[], room: 0 }
    }

    /// Returns etcd's key for the row. Only a tombstone has the 18th byte, the marker `t`.
    pub fn key(&self) -> &[u8] {
        if self.tombstone { &self.key } else { &self.key[..17] }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EtcdRowError {
    /// The message does not have the form that etcd writes.
    #[error("an unreadable revision of a key")]
    Form,
    /// The row contradicts the previous row of the key.
    #[error("a revision that does not follow the key's last one")]
    Order,
}

#[derive(Debug)]
pub struct RowImport {
    /// The changes of tables `Rows` and `Keys`.
    pub writes: Vec<Write>,
    pub key: Bytes,
    /// The key's lease before this row, or 0.
    pub lease_before: LeaseId,
    /// The key's lease after this row, or 0.
    pub lease: LeaseId,
}

/// Converts etcd's rows, which must come in revision order. It also finishes etcd's last
/// compaction, which may have been interrupted. Our store would mistake a half-compacted history
/// for corruption.
#[derive(Debug)]
pub struct RowImporter {
    buffer: BytesMut,
    compact: Revision,
}

impl RowImporter {
    /// Creates an importer for the rows of a store with this compact revision.
    pub fn new(compact: Option<Revision>) -> Self {
        Self { buffer: BytesMut::new(), compact: compact.unwrap_or_default() }
    }

    /// Returns the user key of a row.
    ///
    /// # Errors
    /// If the row cannot be read.
    pub fn key_of(value: &[u8]) -> Result<&[u8], EtcdRowError> {
        let body = Body::parse(value).ok_or(EtcdRowError::Form)?;
        if body.key.is_empty() { Err(EtcdRowError::Form) } else { Ok(body.key) }
    }

    /// Adds a row. `before` is the current entry of its key in table `Keys`.
    ///
    /// # Errors
    /// If the row is malformed, or cannot follow the previous row of its key.
    pub fn import(
        &mut self,
        id: RowId,
        tombstone: bool,
        value: &Bytes,
        before: Option<&[u8]>,
    ) -> Result<RowImport, EtcdRowError> {
        let body = Body::parse(value).filter(|it| !it.key.is_empty()).ok_or(EtcdRowError::Form)?;
        let before = match before {
            Some(stored) => Some(KeyState::decode(body.key, stored).ok_or(EtcdRowError::Order)?),
            None => None,
        };
        let kv = body.to_key_value(value);
        check(id, tombstone, &kv, before.as_ref(), self.compact)?;

        let NextRow { row, state, .. } =
            codec::encode_next_row(id, before.as_ref(), tombstone, &kv, &mut self.buffer);
        // HashKV covers the encoded bytes, so reject a row that does not re-encode identically.
        let is_identical = Row::decode_unchecked(&row).is_some_and(|it| it.body == &value[..]);
        if !is_identical {
            return Err(EtcdRowError::Form);
        }
        let key = Bytes::copy_from_slice(&kv.key);
        let entry = state.encode(&key, &mut self.buffer);

        let mut writes = Vec::with_capacity(3);
        // Finish etcd's last compaction: drop the rows that `compaction.rs` would delete. Below the
        // compact revision, those are the tombstones, and the rows replaced at or below it.
        if let Some(before) = &before
            && id.main <= self.compact
            && before.id.main < self.compact
        {
            writes.push(Write::delete(Table::Rows, row_key(before.id)));
        }
        if tombstone && id.main < self.compact {
            writes.push(Write::delete(Table::Keys, key.clone()));
        } else {
            writes.push(Write::put(Table::Rows, row_key(id), row));
            writes.push(Write::put(Table::Keys, key.clone(), entry));
        }
        let alive = before.as_ref().filter(|state| !state.tombstone);
        let lease_before = alive.map(|state| state.lease).unwrap_or_default();
        Ok(RowImport { writes, key, lease_before, lease: state.lease })
    }
}

pub(crate) fn row_key(id: RowId) -> Bytes {
    Bytes::copy_from_slice(&codec::row_key(id))
}

/// Validates an imported row, and checks that it can follow `before`, its key's previous state. Up
/// to the revision `compact`, versions may have gaps, because compaction has removed rows.
fn check(
    id: RowId,
    tombstone: bool,
    kv: &KeyValue,
    before: Option<&KeyState>,
    compact: Revision,
) -> Result<(), EtcdRowError> {
    if before.is_some_and(|state| state.id >= id) {
        return Err(EtcdRowError::Order);
    }
    let alive = before.filter(|state| !state.tombstone);
    if tombstone {
        let bare = KeyValue { key: kv.key.clone(), ..KeyValue::default() };
        if *kv != bare {
            return Err(EtcdRowError::Form);
        }
        // A tombstone must follow a live row, unless compaction may have removed that row.
        if alive.is_none() && id.main > compact {
            return Err(EtcdRowError::Order);
        }
        return Ok(());
    }
    if kv.mod_revision != id.main || kv.version < 1 || kv.create_revision > id.main {
        return Err(EtcdRowError::Form);
    }
    let follows = match alive {
        Some(state) => kv.create_revision == state.create && kv.version == state.version + 1,
        None => kv.create_revision == id.main && kv.version == 1,
    };
    if follows || id.main <= compact { Ok(()) } else { Err(EtcdRowError::Order) }
}

/// Returns the rows of table `Meta` for a store whose last compaction is complete. `keyless` is the
/// revision of the marker row from `--bump-revision`, if there is one.
pub fn facts(
    revision: Revision,
    compact: Option<Revision>,
    keyless: Option<Revision>,
) -> Vec<Write> {
    let mut writes = vec![revision_write(META_REVISION, revision)];
    writes.extend(keyless.map(|keyless| revision_write(META_KEYLESS, keyless)));
    if let Some(compact) = compact {
        writes.push(revision_write(META_COMPACT, compact));
        writes.push(compaction::finished_compaction_write(compact));
    }
    writes
}
