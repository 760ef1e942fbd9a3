//! Keeps the memory of one entry bounded, however many keys it deletes.
//!
//! When a deletion has filled the writer's buffers, their content moves to a [`Spilled`] set, which
//! the writer's view then includes. The events are dropped, and watchers read them from the store.
//!
//! Invariant: when a writer spills never affects an outcome or a row.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_command::{Event, KeyRange};
use mainstay_storage::Spilled;

use super::Writer;
use crate::mvcc::counts::{self, Numbers};
use crate::mvcc::read_view::Corruption;
use crate::mvcc::store::Publish;

/// Summarises a revision that has too many events to list them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unlisted {
    /// A range that contains all changed keys.
    pub range: KeyRange,
    /// The number of deleted keys.
    pub keys: u64,
    /// The size of the keys and values that were put.
    pub put_bytes: usize,
}

/// The changes of the current entry that have left the writer's buffers.
#[derive(Default)]
pub(super) struct Spill {
    pub(super) writes: Arc<Spilled>,
    pub(super) rows: usize,
    /// The new numbers of the changed buckets, by their fences.
    counts: BTreeMap<Bytes, Numbers>,
    gained_keys: i64,
    lowest_key: Bytes,
    highest_key: Bytes,
    deleted: u64,
    put_bytes: usize,
}

impl Writer<'_> {
    /// Empties the buffers.
    pub(super) fn spill(&mut self) -> Result<(), Corruption> {
        assert!(self.group.rows == 0, "{} spills the rows of earlier entries", self.position);
        self.check_rows();
        self.check_keys();
        let keys = &self.pending.keys;
        let storage = self.store.storage();
        let Some((low, high)) = keys.keys().next().zip(keys.keys().next_back()) else {
            return Ok(());
        };
        let mut spill = self.spill.take().unwrap_or_else(|| {
            let writes = Arc::new(Spilled::new(storage.swap()));
            Box::new(Spill { writes, lowest_key: low.clone(), ..Spill::default() })
        });
        spill.lowest_key = low.min(&spill.lowest_key).clone();
        spill.highest_key = high.max(&spill.highest_key).clone();

        let deltas = keys.iter().filter_map(|(key, written)| Some((key, written.delta()?)));
        let counts = self.store.inner.published().counts.changes_after(&spill.counts, deltas)?;
        spill.counts.extend(counts.into_iter().filter_map(|it| Some((it.fence, it.now?))));
        spill.gained_keys += self.pending.gained_keys();
        spill.rows += self.pending.rows.len();

        mainstay_runtime::observe::report(&self.events);
        for event in self.events.drain(..) {
            match event {
                Event::Put { kv, .. } => spill.put_bytes += kv.key.len() + kv.value.len(),
                Event::Delete { .. } => spill.deleted += 1,
            }
        }

        self.view = None;
        let writes = Arc::get_mut(&mut spill.writes).expect("only the view shared them");
        self.drain_writes(|write| writes.push(write));
        writes.seal();
        self.spill = Some(spill);
        self.deleted_bytes = 0;
        self.release_view();
        Ok(())
    }
}

impl Spill {
    pub(super) fn finish(self, publish: &mut Publish) -> Unlisted {
        let change = |(fence, now)| counts::Change { fence, now: Some(now) };
        publish.counts = self.counts.into_iter().map(change).collect();
        publish.gained_keys = self.gained_keys;
        publish.spilled = Some(self.writes);
        let end = [&self.highest_key[..], &[0]].concat();
        let range = KeyRange::from_wire(self.lowest_key, end.into());
        Unlisted { range, keys: self.deleted, put_bytes: self.put_bytes }
    }
}
