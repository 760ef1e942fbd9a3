//! Deletes ranges of any length.
//!
//! Entries are applied in the order of the log, so a long deletion delays all later ones. That is
//! why it goes through its keys only once, and allocates memory for many rows at a time.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use mainstay_command::{KeyRange, KeyValue};

use super::{Failure, Writer};
use crate::mvcc::codec::KeyState;
use crate::mvcc::read_view::{
    Before, Copier, Corruption, Direction, Flow, PendingKey, bounds_after,
};
use crate::mvcc::scan::BATCH_KEYS;

/// The size of the buffers for the rows of a long deletion.
pub(super) const ROWS_BUFFER: usize = 64 << 10;

impl Writer<'_> {
    /// Deletes the existing keys of a range. Returns their number.
    pub(super) fn do_delete(&mut self, range: &KeyRange) -> Result<u64, Failure> {
        let mut deleted = 0;
        if let KeyRange::One(key) = range {
            if let Some(state) = self.read_view().state(key)?.filter(|state| !state.tombstone) {
                self.detach(key, &state);
                self.write(
                    Some(state),
                    /* tombstone */ true,
                    KeyValue { key: key.clone(), ..KeyValue::default() },
                )?;
                deleted = 1;
            }
            return Ok(deleted);
        }
        let mut after = None;
        let mut live_keys = Vec::new();
        let mut written = Vec::new();
        loop {
            after = self.next_live_keys(range, after.as_deref(), &mut live_keys)?;
            // If the first batch did not finish the range, preallocate for a long deletion.
            if after.is_some() && deleted == 0 {
                self.buf = BytesMut::with_capacity(ROWS_BUFFER);
            }
            deleted += u64::try_from(live_keys.len()).expect("counts fit");
            if after.is_some() && written.is_empty() {
                let keys = usize::try_from(self.store.estimate_keys(range)).unwrap_or(0);
                written.reserve(keys);
                self.pending.rows.reserve(keys);
                self.events.reserve(keys);
            }
            for (key, state) in live_keys.drain(..) {
                written.push(self.tombstone(key, &state)?);
            }
            if after.is_none() {
                break;
            }
            self.release_view();
        }
        self.buffer_states(written);
        Ok(deleted)
    }

    /// See [`Writer::delete_keys`].
    pub(super) fn delete_each<'k>(
        &mut self,
        keys: impl IntoIterator<Item = &'k Bytes>,
    ) -> Result<u64, Corruption> {
        let (mut deleted, mut written) = (0, Vec::<(Bytes, _)>::new());
        for (at, key) in (1..).zip(keys) {
            if at == BATCH_KEYS {
                self.buf = BytesMut::with_capacity(ROWS_BUFFER);
            }
            if at % BATCH_KEYS == 0 {
                self.release_view();
            }
            // The lookup below does not see the deletions in `written`. A key that is out of order
            // may repeat one of them, so flush them first to avoid deleting it twice.
            if written.last().is_some_and(|(last, _)| last >= key) {
                self.buffer_states(std::mem::take(&mut written));
            }
            if let Some(state) = self.read_view().state(key)?.filter(|state| !state.tombstone) {
                written.push(self.tombstone(Bytes::copy_from_slice(key), &state)?);
                deleted += 1;
            }
        }
        self.buffer_states(written);
        Ok(deleted)
    }

    /// Buffers the row and the event for the deletion of a key, and returns the key's new state.
    fn tombstone(&mut self, key: Bytes, old: &KeyState) -> Result<(Bytes, PendingKey), Corruption> {
        let before = self.pending.keys.get(&key).map_or(Before::Alive, |it| it.before);
        let (key, state) = self.change(
            Some(old),
            /* tombstone */ true,
            KeyValue { key, ..KeyValue::default() },
        )?;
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

    /// Appends the next batch of existing keys to `live_keys`. Returns the key after which to
    /// resume, or `None` at the end of the range.
    fn next_live_keys(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
        live_keys: &mut Vec<(Bytes, KeyState)>,
    ) -> Result<Option<Bytes>, Corruption> {
        let (from, to) = bounds_after(range, after, Direction::Up);
        let (mut passed, mut last) = (0, None);
        // These key copies live only for one batch, because each tombstone row gets its own copy.
        let mut copier = Copier::default();
        self.read_view().walk(from, to, Direction::Up, |key, state| {
            if !state.tombstone {
                live_keys.push((copier.keep(key), state));
            }
            passed += 1;
            if passed < BATCH_KEYS {
                return Ok(Flow::Go);
            }
            last = Some(Bytes::copy_from_slice(key));
            Ok(Flow::Stop)
        })?;
        Ok(last)
    }
}
