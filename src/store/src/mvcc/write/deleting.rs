//! Deletes ranges and leases with any number of keys.
//!
//! Entries are applied in the order of the log, so a long deletion delays all later ones. That is
//! why it goes through its keys only once, and allocates memory for many rows at a time.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::{Bytes, BytesMut};
use mainstay_command::{KeyRange, KeyValue};
use mainstay_runtime::buggify;
use mainstay_storage::Table;
use mainstay_types::LeaseId;

use super::{Failure, Writer};
use crate::mvcc::codec::KeyState;
use crate::mvcc::lease_keys;
use crate::mvcc::read_view::{
    Before, Copier, Corruption, Direction, Flow, PendingKey, bounds_after,
};
use crate::mvcc::scan::BATCH_KEYS;

/// The size of the buffers for the rows of a long deletion.
pub(super) const ROWS_BUFFER: usize = 64 << 10;

/// The memory of a buffered deletion without its key: the row, the state and the event.
const BUFFERED_KEY_BYTES: usize = 400;

/// A writer spills when its buffered deletions take this much, or as much as the store's caches.
const BUFFERED_BYTES_MAX: usize = 1 << 20;

impl Writer<'_> {
    /// Deletes the existing keys of a range. Returns their number.
    pub(super) fn do_delete(&mut self, range: &KeyRange) -> Result<u64, Failure> {
        let deleted = match range {
            KeyRange::One(key) => self.delete_key(key)?,
            KeyRange::Span { .. } => {
                self.delete_all(|writer, after, batch| writer.next_live_keys(range, after, batch))?
            }
        };
        Ok(deleted)
    }

    /// Deletes one key. Returns 1, or 0 if it does not exist.
    fn delete_key(&mut self, key: &Bytes) -> Result<u64, Corruption> {
        let alive = self.read_view().state(key)?.filter(|state| !state.tombstone);
        let Some(state) = alive else { return Ok(0) };
        self.detach(key, &state);
        let kv = KeyValue { key: key.clone(), ..KeyValue::default() };
        self.write(Some(state), /* tombstone */ true, kv)?;
        Ok(1)
    }

    /// Deletes keys in batches, and returns their number. `fill` adds ascending keys to a batch,
    /// beginning after the `Batch::last` of the previous one.
    pub(super) fn delete_all(
        &mut self,
        fill: impl Fn(&Self, Option<&[u8]>, &mut Batch) -> Result<(), Corruption>,
    ) -> Result<u64, Corruption> {
        let mut after = None;
        let mut deleted = 0;
        let bytes_max = self.store.storage().cache_bytes_max().min(BUFFERED_BYTES_MAX);
        let bytes_max = buggify!("deletion_spills", 0, bytes_max);
        loop {
            let mut batch = Batch { bytes_max, ..Batch::default() };
            fill(self, after.as_deref(), &mut batch)?;
            // If more batches follow, preallocate for a long deletion before its first row.
            let has_more = batch.last.is_some();
            if has_more && deleted == 0 {
                self.buf = BytesMut::with_capacity(ROWS_BUFFER);
            }
            deleted += u64::try_from(batch.live.len()).expect("counts fit");
            let written = batch.live.into_iter().map(|(key, state)| self.tombstone(key, &state));
            let written = written.collect::<Result<_, _>>()?;
            self.buffer_states(written);
            self.deleted_bytes += batch.bytes;
            if self.deleted_bytes > bytes_max {
                self.spill()?;
            }
            after = batch.last;
            if after.is_none() {
                return Ok(deleted);
            }
            self.release_view();
        }
    }

    /// Buffers the row and the event for the deletion of a key, and returns the key's new state.
    fn tombstone(&mut self, key: Bytes, old: &KeyState) -> Result<(Bytes, PendingKey), Corruption> {
        let before = self.pending.keys.get(&key).map_or(Before::Alive, |it| it.before);
        let kv = KeyValue { key, ..KeyValue::default() };
        let (key, state) = self.change(Some(old), /* tombstone */ true, kv)?;
        self.detach(&key, old);
        Ok((key, PendingKey { state, before }))
    }

    /// Adds new key states, given in ascending key order, to the pending writes.
    fn buffer_states(&mut self, written: Vec<(Bytes, PendingKey)>) {
        if written.len() < self.pending.keys.len() / 8 {
            self.pending.keys.extend(written);
        } else {
            // The keys are in ascending order, so building a map of them is much faster than adding
            // each one.
            self.pending.keys.append(&mut BTreeMap::from_iter(written));
        }
    }

    fn next_live_keys(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
        batch: &mut Batch,
    ) -> Result<(), Corruption> {
        let after = after.map(|last| self.skip_empty(last));
        let (from, to) = bounds_after(range, after.as_deref(), Direction::Up);
        self.read_view().walk(from, to, Direction::Up, |key, state| Ok(batch.add(key, state)))
    }

    pub(super) fn next_leased_keys(
        &self,
        lease: LeaseId,
        after: Option<&[u8]>,
        batch: &mut Batch,
    ) -> Result<(), Corruption> {
        let from = lease_keys::row(lease, after.unwrap_or_default());
        let (_, to) = lease_keys::rows(lease);
        let read_view = self.read_view();
        let to = to.as_ref().map(|it| &it[..]);
        for entry in read_view.view.try_scan(Table::LeaseKeys, Bound::Excluded(&from), to) {
            let (row, _) = entry?;
            let (_, key) = lease_keys::parse(&row).ok_or(Corruption::LeaseKeys(lease))?;
            let state = read_view.state(key)?.filter(|it| !it.tombstone && it.lease == lease);
            let flow = batch.add(key, state.ok_or(Corruption::LeaseKeys(lease))?);
            if flow == Flow::Stop {
                break;
            }
        }
        Ok(())
    }
}

/// The next keys to delete.
#[derive(Default)]
pub(super) struct Batch {
    live: Vec<(Bytes, KeyState)>,
    copier: Copier,
    /// The number of visited keys, including tombstones.
    passed: usize,
    /// The memory that the deletion of `live` will take in the writer's buffers.
    bytes: usize,
    bytes_max: usize,
    /// The last visited key if the batch is full, or `None` if no key follows.
    last: Option<Bytes>,
}

impl Batch {
    fn add(&mut self, key: &[u8], state: KeyState) -> Flow {
        if !state.tombstone {
            self.live.push((self.copier.keep(key), state));
            self.bytes += BUFFERED_KEY_BYTES + key.len();
        }
        self.passed += 1;
        if self.passed < BATCH_KEYS && self.bytes <= self.bytes_max {
            return Flow::Go;
        }
        self.last = Some(Bytes::copy_from_slice(key));
        Flow::Stop
    }
}
