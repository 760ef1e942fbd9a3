//! Builds the index from rows that come from a peer's snapshot or from a backup.
//!
//! Only the rows are transferred, exactly as they are stored. `Keys` and `Counts` are computed from
//! them. The rows must be in ascending order. Each row costs one lookup, and the memory does not
//! depend on the number of keys.
//!
//! Compaction may have removed the beginning of a key's chain. So this index may have fewer
//! shortcuts to old rows than the sender's index. Reads of old revisions then take more steps, but
//! their results are the same.
//!
//! The bytes are not trusted. Invalid bytes are [`Corruption`], and the caller has to reject them.

use bytes::{Bytes, BytesMut};
use mainstay_command::RowId;
use mainstay_storage::{Table, Write};
use mainstay_types::{LeaseId, Revision};

use super::codec::{self, Body, Chain, KeyState};
use super::counts::Counts;
use super::read_view::{Corruption, decode_row};

/// Decodes a key of table `Rows`.
///
/// # Errors
/// If this program cannot have written the key.
pub fn row_id(key: &[u8]) -> Result<RowId, Corruption> {
    codec::parse_row_key(key).ok_or(Corruption::Meta("row key"))
}

/// A received row with a valid checksum. It keeps only the fields that the index needs.
#[derive(Debug)]
pub struct ImportedRow {
    id: RowId,
    key: Bytes,
    tombstone: bool,
    prev: Option<RowId>,
    depth: u64,
    create: Revision,
    version: i64,
    lease: LeaseId,
}

/// The result of indexing a row: its key's new index entry, and the change of the key's lease.
#[derive(Debug)]
pub struct Indexed {
    /// The new value of the key in table `Keys`.
    pub entry: Bytes,
    /// The lease of the key before this row, or 0 for none.
    pub lease_before: LeaseId,
    /// The lease of the key after this row, or 0 for none.
    pub lease: LeaseId,
}

impl ImportedRow {
    /// Decodes a row of table `Rows`.
    ///
    /// # Errors
    /// If this program cannot have written the row.
    pub fn read(key: &[u8], stored: &[u8]) -> Result<Self, Corruption> {
        let id = row_id(key)?;
        let row = decode_row(id, stored)?;
        let body = Body::parse(row.body).filter(|body| !body.key.is_empty());
        let Body { key, create, version, lease, .. } = body.ok_or(Corruption::Row(id))?;
        Ok(Self {
            id,
            key: Bytes::copy_from_slice(key),
            tombstone: row.tombstone,
            prev: row.prev,
            depth: row.chain.depth,
            create,
            version,
            lease,
        })
    }

    /// Returns the revision of the row.
    pub fn id(&self) -> RowId {
        self.id
    }

    pub fn key(&self) -> &Bytes {
        &self.key
    }

    pub(crate) fn prev(&self) -> Option<RowId> {
        self.prev
    }

    /// Returns the key's lease if the index entry `entry` points to this row, and otherwise `None`.
    pub(crate) fn lease_if_newest(&self, entry: &[u8]) -> Result<Option<LeaseId>, Corruption> {
        let state = KeyState::decode(&self.key, entry).ok_or(Corruption::Row(self.id))?;
        Ok((state.id == self.id).then_some(state.lease))
    }

    /// Makes the new index entry of the key. `before` is the entry after the previous rows.
    ///
    /// # Errors
    /// If `before` is damaged or newer than this row.
    pub fn index(&self, before: Option<&[u8]>) -> Result<Indexed, Corruption> {
        let damaged = || Corruption::Key(self.key.clone());
        let before = match before {
            Some(stored) => Some(KeyState::decode(self.key(), stored).ok_or_else(damaged)?),
            None => None,
        };
        if before.as_ref().is_some_and(|state| state.id >= self.id) {
            return Err(damaged());
        }
        let alive = before.as_ref().filter(|state| !state.tombstone);
        let lease_before = alive.map_or(LeaseId(0), |state| state.lease);
        let state = KeyState {
            id: self.id,
            tombstone: self.tombstone,
            create: self.create,
            version: self.version,
            lease: self.lease,
            chain: self.chain(before.as_ref()),
        };
        let entry = state.encode(self.key(), &mut BytesMut::with_capacity(32));
        Ok(Indexed { entry, lease_before, lease: state.lease })
    }

    /// Returns the skip-list links for the key's new index entry. If this row directly follows
    /// `before`, the key's previous entry, they extend that entry's links.
    fn chain(&self, before: Option<&KeyState>) -> Chain {
        let depth = self.depth;
        let follows = before.filter(|state| {
            self.prev == Some(state.id) && state.chain.depth.checked_add(1) == Some(depth)
        });
        match follows {
            Some(state) => state.link(self.id).in_keys,
            // This row has no direct predecessor here: it is the key's first row, or compaction
            // removed the previous one. Start new links at this row.
            None => Chain { depth, anchors: vec![self.id; codec::levels_of(depth)] },
        }
    }
}

/// Builds table `Counts` from the entries of `Keys`, which must come in the order of the keys.
#[derive(Debug, Default)]
pub struct CountsBuilder {
    fence: Bytes,
    last: Vec<u8>,
    keys: usize,
    live: u32,
}

/// The number of keys in a new bucket. It is half the maximum, to leave room for growth.
const BUCKET_KEYS: usize = super::counts::BUCKET_KEYS_MAX / 2;

impl CountsBuilder {
    /// Counts the next key. If this completes a bucket, returns the row with its count.
    ///
    /// # Errors
    /// If the entry is damaged.
    pub fn add(&mut self, key: &[u8], entry: &[u8]) -> Result<Option<Write>, Corruption> {
        let state = KeyState::decode(key, entry)
            .ok_or_else(|| Corruption::Key(Bytes::copy_from_slice(key)))?;
        let mut write = None;
        if self.keys == BUCKET_KEYS {
            write = Some(self.write());
            self.fence = Counts::fence_between(&self.last, key);
            self.keys = 0;
            self.live = 0;
        }
        key.clone_into(&mut self.last);
        self.keys += 1;
        self.live += u32::from(!state.tombstone);
        Ok(write)
    }

    /// Returns the row for the last bucket.
    pub fn finish(self) -> Write {
        self.write()
    }

    /// Returns the write that stores the current bucket's count under its start key. The first
    /// bucket starts at the empty key, which tables do not allow, so it is stored under `"\0"`.
    fn write(&self) -> Write {
        let fence =
            if self.fence.is_empty() { Bytes::from_static(&[0]) } else { self.fence.clone() };
        let value = codec::encode_count(&fence, self.live);
        Write::put(Table::Counts, fence, value)
    }
}
