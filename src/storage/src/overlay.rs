//! The applied changes that are not in LMDB yet. They are merged in memory, with the newest value
//! for each key.
//!
//! A [`Memtable`] collects change sets. It stores `None` for a removed key, because LMDB or an
//! older memtable may have a value for the key.
//!
//! The [`Overlay`] has a few memtables in layers, and the newest one that has a key wins. Views
//! share the layers, so no change waits for a view for more than some microseconds:
//!
//! ```text
//!   view ──→ [ frozen, frozen, 5 MB, 1 MB ]          the next change set finds the last layer shared
//!   view ──→ [ frozen, frozen, 5 MB, 1 MB, new ]
//! ```
//!
//! Invariants:
//! - A layer that somebody shares never changes.
//! - The oldest layers may be *frozen*. LMDB gets them in one transaction, and they leave the
//!   overlay together.
//! - There are few layers, because small neighbours are merged.
//! - The spilled writes of a change set (`spilled.rs`) are a layer of their own, directly below the
//!   rest of the set.

use std::collections::{BTreeMap, btree_map};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_runtime::buggify;
use mainstay_types::LogPosition;

use super::schema::{RESERVED, Table};
use super::spilled::Spilled;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub table: Table,
    /// The key. It must not be empty.
    pub key: Bytes,
    /// The new value, or `None` to remove the key.
    pub value: Option<Bytes>,
}

impl Write {
    pub fn put(table: Table, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { table, key: key.into(), value: Some(value.into()) }
    }

    /// Removes a key. Does nothing if the key does not exist.
    pub fn delete(table: Table, key: impl Into<Bytes>) -> Self {
        Self { table, key: key.into(), value: None }
    }
}

/// All changes of one log entry, or of a group of entries. They become visible together and are
/// stored together. If a key is written twice, the later write wins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeSet {
    /// The position of the last log entry that this set covers.
    pub position: LogPosition,
    /// The changes. The list may be empty.
    pub writes: Vec<Write>,
}

/// Checks that the key of a write is neither empty nor reserved. The error says which it is.
pub(super) fn check_write(write: &Write) -> Result<(), &'static str> {
    match (write.table, write.key.first()) {
        (_, None) => Err("an empty key"),
        (Table::Meta, Some(&RESERVED)) => Err("a key that belongs to storage itself"),
        _ => Ok(()),
    }
}

/// The approximate memory that one entry of an ordered map needs in addition to its bytes.
pub(super) const ENTRY_OVERHEAD: usize = 96;

/// Consecutive change sets, merged into one sorted map per table.
#[derive(Clone, Default)]
pub struct Memtable {
    tables: [BTreeMap<Bytes, Option<Bytes>>; Table::COUNT],
    bytes: usize,
    /// The position of the newest change set.
    last: Option<LogPosition>,
    /// The writes of a change set that is too large for `tables`. If this is set, `tables` is
    /// empty, and `bytes` counts only the segments that are not in temporary files.
    spilled: Option<Arc<Spilled>>,
}

impl Memtable {
    /// Wraps sealed `writes` of the change set at `position` as a layer.
    pub(super) fn from_spilled(position: LogPosition, writes: Arc<Spilled>) -> Self {
        Self {
            bytes: writes.heap_bytes,
            last: Some(position),
            spilled: Some(writes),
            ..Self::default()
        }
    }

    #[inline]
    pub(super) fn spilled(&self) -> Option<&Spilled> {
        self.spilled.as_deref()
    }

    /// Merges the next change set. The caller checks its position.
    pub(super) fn add(&mut self, set: ChangeSet) {
        for write in set.writes {
            if let Err(why) = check_write(&write) {
                panic!("table {}, key {:?}: {why}", write.table.name(), write.key);
            }
            self.put(write.table, write.key, write.value);
        }
        self.last = Some(set.position);
    }

    /// Sets one key, without any check.
    pub(super) fn put(&mut self, table: Table, key: Bytes, value: Option<Bytes>) {
        debug_assert!(self.spilled.is_none(), "a spilled layer gets another write");
        let fixed = key.len() + ENTRY_OVERHEAD;
        self.bytes += fixed + value.as_ref().map_or(0, Bytes::len);
        if let Some(old) = self.tables[table.slot()].insert(key, value) {
            self.bytes -= fixed + old.map_or(0, |v| v.len());
        }
    }

    fn merge(&mut self, newer: &Self) {
        assert!(self.last <= newer.last, "{:?} is merged into {:?}", newer.last, self.last);
        for table in Table::ALL {
            for (key, value) in newer.table(table) {
                self.put(table, key.clone(), value.clone());
            }
        }
        self.last = newer.last;
    }

    /// Returns the value that this memtable has for a key. `Some(None)` means that the key was
    /// removed.
    #[inline]
    pub(super) fn get(&self, table: Table, key: &[u8]) -> Option<&Option<Bytes>> {
        self.tables[table.slot()].get(key)
    }

    /// Returns the entries of a table between two bounds. The lower bound must not be above the
    /// upper one.
    pub(super) fn range(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Entries<'_> {
        self.tables[table.slot()].range::<[u8], _>((from, to))
    }

    /// Returns all entries of a table in ascending order.
    pub(super) fn table(&self, table: Table) -> &BTreeMap<Bytes, Option<Bytes>> {
        &self.tables[table.slot()]
    }

    /// Returns the worst-case size of the pages that a flush would dirty in the [`INDEXES`]: one
    /// page per entry.
    pub(super) fn index_page_bytes(&self) -> usize {
        INDEXES
            .iter()
            .map(|table| self.tables[table.slot()].len() * mainstay_runtime::machine_page_bytes())
            .sum()
    }

    /// Returns the position of the newest change set, or `None` if there is none.
    pub(super) fn last(&self) -> Option<LogPosition> {
        self.last
    }

    /// Returns the approximate memory of the entries.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The layers of an overlay, the oldest first.
pub(super) type Layers = Arc<Vec<Arc<Memtable>>>;

/// The limit on the combined size of two memtables that are merged. A sixteenth of the overlay is
/// the limit instead if that is more. Merging may have to copy the older memtable, which takes
/// about a millisecond at this size.
const MERGED_BYTES_MAX: usize = 1 << 20;

/// How many times `await_short_views` spins. One spin takes 10 to 50 ns, depending on the CPU.
const SHORT_VIEW_SPINS: u32 = 256;

/// The large tables whose keys clients choose, so that each write may dirty a different page.
pub(super) const INDEXES: [Table; 3] = [Table::Keys, Table::LeaseKeys, Table::Leases];

/// The memory of the changes that are not durable yet, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Unwritten {
    /// All memtables, plus the dirty pages of the running or the next flush, whichever has more. It
    /// does not include `spilled`.
    pub total: usize,
    /// The memtables that wait for the next flush, plus the pages that it will dirty.
    pub next_batch: usize,
    /// The part of the spilled writes that is on the heap and not in temporary files.
    pub spilled: usize,
}

/// The memory that some layers need until they are durable, in bytes.
#[derive(Default)]
struct Footprint {
    memtables: usize,
    /// The dirty pages that LMDB keeps in memory while it writes the memtables.
    dirty: usize,
    /// See [`Unwritten::spilled`].
    spilled: usize,
}

impl Footprint {
    /// `index_bytes` is the size of the [`INDEXES`] in LMDB.
    fn of(layers: &[Arc<Memtable>], index_bytes: usize) -> Self {
        let mut footprint = Self::default();
        let mut index_page_bytes = 0;
        for layer in layers {
            if layer.spilled.is_some() {
                footprint.spilled += layer.bytes();
            } else {
                footprint.memtables += layer.bytes();
            }
            index_page_bytes += layer.index_page_bytes();
        }
        footprint.dirty = footprint.memtables + index_bytes.min(index_page_bytes);
        footprint
    }
}

/// All changes that are not in LMDB. See the documentation of the module.
#[derive(Default)]
pub(super) struct Overlay {
    layers: Layers,
    /// How many of the oldest layers are frozen, which means that a flush is writing them.
    frozen: usize,
}

impl Overlay {
    #[inline]
    pub(super) fn layers(&self) -> Layers {
        self.layers.clone()
    }

    /// Returns the position of the newest change set, or `None` if there is none.
    pub(super) fn last(&self) -> Option<LogPosition> {
        self.layers.last().and_then(|layer| layer.last())
    }

    /// Returns the position of the newest frozen change set, or `None` if there is none.
    pub(super) fn last_frozen(&self) -> Option<LogPosition> {
        self.layers[..self.frozen].last().and_then(|layer| layer.last())
    }

    /// Returns the approximate memory of the entries.
    pub(super) fn bytes(&self) -> usize {
        self.layers.iter().map(|layer| layer.bytes()).sum()
    }

    /// Estimates the memory that the changes need until they are durable. `index_bytes` is the size
    /// of the [`INDEXES`] in LMDB.
    pub(super) fn unwritten(&self, index_bytes: usize) -> Unwritten {
        let frozen = Footprint::of(&self.layers[..self.frozen], index_bytes);
        let open = Footprint::of(&self.layers[self.frozen..], index_bytes);
        Unwritten {
            // Only one flush runs at a time, so only the larger set of dirty pages counts.
            total: frozen.memtables + open.memtables + frozen.dirty.max(open.dirty),
            next_batch: open.memtables + open.dirty,
            spilled: frozen.spilled + open.spilled,
        }
    }

    /// Adds the next change set. The caller checks its position.
    pub(super) fn add(&mut self, set: ChangeSet) {
        self.await_short_views();
        // If a view shares the layers, `make_mut` clones the vector. The newest layer is then
        // shared, so `get_mut` fails and the set starts a new layer.
        let layers = Arc::make_mut(&mut self.layers);
        let newest = layers[self.frozen..].last_mut().and_then(Arc::get_mut);
        if let Some(newest) = newest
            && newest.spilled.is_none()
            && !buggify!("overlay_starts_a_layer")
        {
            newest.add(set);
            return;
        }

        let mut layer = Memtable::default();
        layer.add(set);
        self.push(layer);
    }

    /// Spins for a few microseconds until no view shares the layers, so that the newest one can be
    /// changed in place. The caller holds the write lock, so no new view can begin.
    ///
    /// Most views only look up one key. With many serving threads, one of them is nearly always
    /// open. Without this wait, each change set would start a layer, and all later lookups would
    /// have to search it.
    fn await_short_views(&self) {
        for _ in 0..SHORT_VIEW_SPINS {
            if Arc::strong_count(&self.layers) == 1 || self.layers.len() == self.frozen {
                return;
            }
            std::hint::spin_loop();
        }
    }

    /// Adds the next change sets as a layer.
    pub(super) fn push(&mut self, layer: Memtable) {
        assert!(self.last() <= layer.last, "{:?} is put above {:?}", layer.last, self.last());
        let memtables = self.layers.iter().filter(|layer| layer.spilled.is_none());
        let bytes = memtables.map(|layer| layer.bytes()).sum::<usize>();
        let bytes_max = MERGED_BYTES_MAX.max(bytes / 16);

        let layers = Arc::make_mut(&mut self.layers);
        // Keep the number of layers low: merge the newest two while they are small and the older is
        // at most twice as large.
        while let [.., older, newer] = &layers[self.frozen..]
            && older.spilled.is_none()
            && newer.spilled.is_none()
            && older.bytes() <= 2 * newer.bytes()
            && older.bytes() + newer.bytes() <= bytes_max
        {
            let newer = layers.pop().expect("there are two");
            let older = layers.pop().expect("there are two");
            let mut merged = Arc::unwrap_or_clone(older);
            merged.merge(&newer);
            layers.push(Arc::new(merged));
        }
        layers.push(Arc::new(layer));
    }

    /// Freezes all layers for a flush, and returns them. Returns `None` if the overlay is empty, or
    /// if the previous flush has not finished.
    pub(super) fn freeze(&mut self) -> Option<Layers> {
        if self.frozen > 0 || self.layers.is_empty() {
            return None;
        }
        self.frozen = self.layers.len();
        Some(self.layers())
    }

    /// Tells whether `layers` are exactly the layers that this overlay has frozen for a flush.
    pub(super) fn is_frozen(&self, layers: &Layers) -> bool {
        self.frozen == layers.len()
            && self.layers.iter().zip(&**layers).all(|(own, other)| Arc::ptr_eq(own, other))
    }

    /// Removes the frozen layers, because LMDB has them.
    pub(super) fn remove_frozen(&mut self) {
        assert!(self.frozen > 0, "no layer is frozen");
        drop(Arc::make_mut(&mut self.layers).drain(..self.frozen));
        self.frozen = 0;
    }
}

/// How many times [`outlive_views`] polls before it gives up.
const OUTLIVE_TRIES: u32 = 1000;

/// Waits briefly until `is_shared` is false, that is, until views have dropped their references to
/// a large value. The caller is then the last owner, and spares a serving thread the cost of
/// freeing it. Views on serving threads last far less than a millisecond, so a short wait is
/// enough.
pub(super) fn outlive_views(is_shared: impl Fn() -> bool) {
    for _ in 0..OUTLIVE_TRIES {
        if !is_shared() {
            return;
        }
        std::thread::yield_now();
    }
}

/// The entries of one table of a memtable.
pub(super) type Entries<'a> = btree_map::Range<'a, Bytes, Option<Bytes>>;

#[cfg(test)]
mod tests {
    use mainstay_types::{Index, Term};
    use proptest::prelude::*;

    use super::*;

    /// Returns the value that the newest layer has for a key.
    fn find(layers: &Layers, key: &[u8]) -> Option<Option<Bytes>> {
        layers.iter().rev().find_map(|layer| layer.get(Table::Keys, key)).cloned()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// Each step adds a change set, and may open a view, end one, or freeze the overlay or
        /// remove the frozen part.
        #[test]
        fn views_keep_their_state_and_there_are_few_layers(
            steps in proptest::collection::vec((0..40u8, 0..8u8, 1..2000usize), 1..400),
        ) {
            let mut overlay = Overlay::default();
            let mut now = BTreeMap::new();
            let mut views = Vec::new();
            let mut batch = None;
            for (index, (key, act, len)) in (1..).zip(steps) {
                let key = Bytes::from(vec![key + 1]);
                let value = Some(Bytes::from(vec![act; len]));
                let position = LogPosition::new(Index(index), Term(1));
                let writes =
                    vec![Write { table: Table::Keys, key: key.clone(), value: value.clone() }];
                overlay.add(ChangeSet { position, writes });
                now.insert(key, value);
                match act {
                    0..=3 => views.push((overlay.layers(), now.clone())),
                    4 => drop(views.pop()),
                    5 if batch.is_none() => batch = overlay.freeze(),
                    6 => if let Some(batch) = batch.take() {
                        prop_assert!(overlay.is_frozen(&batch));
                        overlay.remove_frozen();
                        now.retain(|key, _| find(&overlay.layers(), key).is_some());
                    },
                    _ => {}
                }
                prop_assert_eq!(overlay.last().is_none_or(|last| last == position), true);
                prop_assert!(overlay.layers.len() <= 24, "{} layers", overlay.layers.len());
            }
            views.push((overlay.layers(), now));
            for (layers, expected) in views {
                for (key, value) in expected {
                    prop_assert_eq!(find(&layers, &key), Some(value));
                }
            }
        }
    }
}
