//! Reads the overlay and LMDB together as one consistent view.
//!
//! A [`View`] first takes the lock of the state and *then* begins an LMDB read transaction. In this
//! order, LMDB always has everything that is no longer in the overlay. This holds because a
//! memtable leaves the overlay only after its commit, and only under the write lock. If both have a
//! value for a key, the overlay wins.
//!
//! A view keeps the layers of the overlay and the read transaction, and releases the lock at once.
//! So no change waits for a view for more than some microseconds (`overlay.rs`).
//!
//! A read that meets damage returns it and records it in the store. Other reads go on.
//!
//! LMDB begins no transaction after it has failed to write its meta page. Until the member has
//! stopped, the reads of new views then fail, but the store does not count as damaged.

use std::cell::Cell;
use std::marker::PhantomData;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use mainstay_types::LogPosition;

use super::OpenStore;
use super::data::Data;
use super::error::{Damage, StorageError};
use super::lmdb::{Cursor, Lmdb, Order, ReadTxn};
use super::overlay::{Entries, Layers, Memtable};
use super::packed::{Changes, Detail, ExportedBlock, KeyScan, Packed, PhysicalRows, RowScan};
use super::schema::{RowKey, Table};
use super::spilled::{Records, Spilled};

/// A consistent view of all tables at one position.
pub struct View<'s> {
    shared: &'s OpenStore,
    layers: Layers,
    packed: Arc<Packed>,
    lmdb: Arc<Lmdb>,
    applied: LogPosition,
    /// `None` if LMDB could not begin a transaction.
    txn: Option<ReadTxn>,
    /// Whether a read has failed. After some errors, LMDB rejects all further reads of a
    /// transaction, so it must not return to the pool.
    has_failed: Cell<bool>,
    /// Makes the view `!Send`, so that a `Send` future cannot hold it across an await.
    _local: PhantomData<*const ()>,
}

impl<'s> View<'s> {
    /// Captures the overlay under the lock of the state, together with a read transaction that sees
    /// everything flushed so far. If that transaction cannot begin, the store is poisoned.
    pub(super) fn new(shared: &'s OpenStore) -> Self {
        let state = shared.read();
        let txn = state.lmdb.reader().inspect_err(|error| {
            shared.poison(error);
            shared.is_unreadable.store(true, Ordering::Release);
        });
        Self {
            shared,
            layers: state.overlay.layers(),
            packed: state.packed.clone(),
            lmdb: state.lmdb.clone(),
            applied: state.applied,
            txn: txn.ok(),
            has_failed: Cell::new(false),
            _local: PhantomData,
        }
    }

    #[inline]
    fn txn(&self) -> Result<&ReadTxn, StorageError> {
        self.txn.as_ref().ok_or_else(|| {
            self.shared.check_poison().expect_err("a failure to begin has poisoned the store")
        })
    }

    #[inline]
    fn physical(&self) -> Result<PhysicalRows<'_>, StorageError> {
        Ok(PhysicalRows::new(&self.lmdb, self.txn()?))
    }

    /// Lets this view alone see uncommitted `writes`, which must be sealed.
    pub fn include(&mut self, writes: Arc<Spilled>) {
        let layer = Memtable::from_spilled(self.applied, writes);
        Arc::make_mut(&mut self.layers).push(Arc::new(layer));
    }

    /// Returns the position of the newest change set in this view.
    pub fn applied(&self) -> LogPosition {
        self.applied
    }

    /// Looks up a key. It may still find a row that
    /// [`Storage::maintenance`](super::Storage) or a flush has deleted, because lookups ignore the
    /// blocks' deletion bitmaps. Scans never return such a row.
    #[inline]
    pub fn try_get(&self, table: Table, key: &[u8]) -> Result<Option<Data<'_>>, Damage> {
        self.lookup(table, key, Detail::Whole).map_err(|error| self.failed(error))
    }

    /// Like [`View::try_get`] for [`Table::Rows`].
    #[inline]
    pub fn try_get_row(&self, key: &RowKey, detail: Detail) -> Result<Option<Data<'_>>, Damage> {
        self.lookup(Table::Rows, key, detail).map_err(|error| self.failed(error))
    }

    /// Searches the overlay, then the packed structures, and then the table's tree.
    #[inline]
    fn lookup(
        &self,
        table: Table,
        key: &[u8],
        detail: Detail,
    ) -> Result<Option<Data<'_>>, StorageError> {
        for layer in self.layers.iter().rev() {
            if let Some(written) = layer.get(table, key) {
                return Ok(written.as_ref().map(Data::Shared));
            }
            if let Some(spilled) = layer.spilled()
                && let Some(written) = spilled.get(table, key)?
            {
                return Ok(written.map(Data::Mapped));
            }
        }

        let packed = &self.packed;
        let physical = self.physical()?;
        if table == Table::Rows {
            return physical.row(key, detail, &packed.cache);
        }
        if !packed.buffer.is_empty()
            && let Some(change) = packed.buffer.get(table, key)
        {
            return Ok(change.map(Data::Mapped));
        }
        if let Some(value) = packed.runs.get(physical, table, key)? {
            return Ok(Some(Data::Mapped(value)));
        }
        Ok(self.lmdb.get(self.txn()?, table, key)?.map(Data::Mapped))
    }

    /// Records the error of a read. A read only follows pages in memory, so any error is damage.
    #[cold]
    fn failed(&self, error: StorageError) -> Damage {
        let damage = match error {
            StorageError::Corruption(what) => Damage::new(what),
            other => Damage::new(other),
        };
        self.has_failed.set(true);
        self.shared.report_damage(damage.clone());
        damage
    }

    /// Scans a table in ascending order. If the lower bound is above the upper one, there are no
    /// entries.
    #[inline]
    pub fn try_scan(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Scan<'_> {
        Scan::new(self, table, from, to, Order::Ascending, Detail::Whole)
    }

    /// Like [`View::try_scan`] for [`Table::Rows`], with [`Detail::Head`].
    pub fn try_scan_heads(&self, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Scan<'_> {
        Scan::new(self, Table::Rows, from, to, Order::Ascending, Detail::Head)
    }

    /// Scans a table in descending order. The entries are the same as those of [`View::try_scan`].
    #[inline]
    pub fn try_scan_rev(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Scan<'_> {
        Scan::new(self, table, from, to, Order::Descending, Detail::Whole)
    }

    /// Returns the first block that ends after the row `after`, for sending in a snapshot.
    ///
    /// Its value is `None` if the block cannot be sent whole, because it has rows outside
    /// `(after, last]` or only deleted rows. The caller then sends the rows one by one.
    pub fn block_after(&self, after: &[u8], last: &[u8]) -> Result<Option<ExportedBlock>, Damage> {
        let format = self.shared.format.get().copied();
        let block = self.physical().and_then(|rows| rows.export(after, last, format));
        block.map_err(|error| self.failed(error))
    }

    /// Returns the keys and sizes of the rows after the row `after`, up to the end of a block. It
    /// decompresses nothing. The result is empty if no further rows are packed.
    pub fn packed_rows_after(&self, after: &[u8]) -> Result<Vec<(RowKey, u64)>, Damage> {
        self.physical().and_then(|rows| rows.row_sizes(after)).map_err(|error| self.failed(error))
    }

    /// Copies all entries of a table that fits into memory.
    pub fn read_table(&self, table: Table) -> Result<Vec<(Bytes, Bytes)>, Damage> {
        let entries = self.try_scan(table, Bound::Unbounded, Bound::Unbounded);
        entries.map(|entry| entry.map(|(key, value)| (key.to_bytes(), value.to_bytes()))).collect()
    }
}

/// Reads for tests whose stores are intact.
#[cfg(any(test, feature = "testing"))]
impl View<'_> {
    pub fn get(&self, table: Table, key: &[u8]) -> Option<Data<'_>> {
        self.try_get(table, key).expect("the store is intact")
    }

    pub fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
    ) -> std::vec::IntoIter<Entry<'_>> {
        Vec::from_iter(self.try_scan(table, from, to).map(|it| it.expect("intact"))).into_iter()
    }

    pub fn scan_rev(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
    ) -> std::vec::IntoIter<Entry<'_>> {
        Vec::from_iter(self.try_scan_rev(table, from, to).map(|it| it.expect("intact"))).into_iter()
    }
}

impl Drop for View<'_> {
    fn drop(&mut self) {
        let Some(txn) = self.txn.take() else { return };
        if !self.has_failed.get() {
            self.lmdb.give_back(txn);
        }
    }
}

/// A scan of one table. It merges ordered sources, and the newest one wins.
/// It ends after an error.
pub struct Scan<'v> {
    view: &'v View<'v>,
    /// An error from opening the scan, which the first call of `next` returns.
    damage: Option<Damage>,
    /// The sources other than the table's LMDB tree, the newest first. Exhausted ones are removed.
    layers: Vec<Layer<'v>>,
    /// The cursor over the table's LMDB tree.
    stored: Option<Cursor<'v>>,
    /// The next key and value from `stored`.
    stored_head: Option<(&'v [u8], &'v [u8])>,
    order: Order,
}

type Entry<'v> = (Data<'v>, Data<'v>);

/// The next entry of one source.
struct Head<'v> {
    key: Data<'v>,
    /// `None` for a deletion.
    value: Option<Data<'v>>,
}

impl<'v> Head<'v> {
    #[inline]
    fn mapped(key: &'v [u8], value: Option<&'v [u8]>) -> Self {
        Self { key: Data::Mapped(key), value: value.map(Data::Mapped) }
    }
}

/// One source of a scan, with its next entry.
struct Layer<'v> {
    rest: Source<'v>,
    head: Head<'v>,
}

enum Source<'v> {
    Memtable(Entries<'v>),
    Spilled(Records<'v>),
    Buffer(Changes<'v>),
    Rows(Box<RowScan<'v>>),
    Keys(Box<KeyScan<'v>>),
}

impl<'v> Source<'v> {
    #[inline]
    fn next(&mut self, order: Order) -> Result<Option<Head<'v>>, StorageError> {
        Ok(match self {
            Self::Memtable(entries) => order.take_next(entries).map(|(key, value)| Head {
                key: Data::Mapped(key),
                value: value.as_ref().map(Data::Shared),
            }),
            Self::Spilled(records) => {
                records.next(order)?.map(|(key, value)| Head::mapped(key, value))
            }
            Self::Buffer(changes) => {
                changes.next(order).map(|change| Head::mapped(change.key, change.value))
            }
            Self::Rows(rows) => rows.next()?.map(|(key, row)| Head { key, value: Some(row) }),
            Self::Keys(keys) => keys.next()?.map(|(key, value)| Head {
                key: Data::Assembled(key),
                value: Some(Data::Mapped(value)),
            }),
        })
    }
}

impl<'v> Scan<'v> {
    fn new(
        view: &'v View<'_>,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        order: Order,
        detail: Detail,
    ) -> Self {
        let mut scan =
            Self { view, damage: None, layers: Vec::new(), stored: None, stored_head: None, order };
        if is_crossed(from, to) {
            return scan;
        }
        if let Err(error) = scan.open(table, from, to, detail) {
            scan.damage = Some(scan.fail(error));
        }
        scan
    }

    /// Opens all sources of the table, the newest first.
    fn open(
        &mut self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        detail: Detail,
    ) -> Result<(), StorageError> {
        let view = self.view;
        let order = self.order;
        for layer in view.layers.iter().rev() {
            self.add(Source::Memtable(layer.range(table, from, to)))?;
            for run in layer.spilled().into_iter().flat_map(|it| it.runs(table)) {
                self.add(Source::Spilled(run.range(from, to)?))?;
            }
        }

        if table == Table::Rows {
            let rows = view.physical()?.scan(from, to, order, detail)?;
            return self.add(Source::Rows(Box::new(rows)));
        }

        self.add(Source::Buffer(view.packed.buffer.range(table, from, to)))?;
        for run in view.packed.runs.of(table) {
            let keys = view.physical()?.scan_keys(run, from, to, order)?;
            self.add(Source::Keys(Box::new(keys)))?;
        }
        self.stored = Some(view.lmdb.cursor(view.txn()?, table, from, to, order)?);
        self.advance_stored()
    }

    /// Ends the scan, and records the error as damage.
    #[cold]
    fn fail(&mut self, error: StorageError) -> Damage {
        self.layers.clear();
        self.stored_head = None;
        self.view.failed(error)
    }

    fn add(&mut self, mut rest: Source<'v>) -> Result<(), StorageError> {
        if let Some(head) = rest.next(self.order)? {
            self.layers.push(Layer { rest, head });
        }
        Ok(())
    }

    /// Takes the next entry of source `at`, and removes the source if that was its last one.
    #[inline]
    fn advance(&mut self, at: usize) -> Result<Head<'v>, StorageError> {
        let Layer { rest, head } = &mut self.layers[at];
        Ok(match rest.next(self.order)? {
            Some(next) => std::mem::replace(head, next),
            None => self.layers.remove(at).head,
        })
    }

    #[inline]
    fn advance_stored(&mut self) -> Result<(), StorageError> {
        self.stored_head = match &mut self.stored {
            Some(cursor) => cursor.next()?,
            None => None,
        };
        Ok(())
    }

    /// Returns the index and the key of the layer whose head comes first in the scan. If several
    /// have that key, it is the newest of them.
    #[inline]
    fn leading_layer(&self) -> Option<(usize, &[u8])> {
        let mut leader = 0;
        let mut leading_key = self.layers.first()?.head.key.as_slice();
        for (at, layer) in self.layers.iter().enumerate().skip(1) {
            let key = layer.head.key.as_slice();
            if self.order.is_before(key, leading_key) {
                leader = at;
                leading_key = key;
            }
        }
        Some((leader, leading_key))
    }

    /// Returns the next entry by merging all sources. It skips deleted keys and shadowed values.
    fn next_merged(&mut self) -> Result<Option<Entry<'v>>, StorageError> {
        let order = self.order;
        loop {
            let Some((newest, key)) = self.leading_layer() else { return self.next_stored() };
            if self.stored_head.is_some_and(|(stored, _)| order.is_before(stored, key)) {
                return self.next_stored();
            }
            // The comparison above relied on the key of LMDB's current row, which could be damaged.
            // That row is not returned now, so the caller cannot verify it. Verify it here.
            if let Some(cursor) = &mut self.stored {
                cursor.check_current()?;
            }

            // Skip the entries that older sources have for this key.
            for older in (newest + 1..self.layers.len()).rev() {
                if self.layers[older].head.key == self.layers[newest].head.key {
                    self.advance(older)?;
                }
            }
            let Head { key, value } = self.advance(newest)?;
            if self.stored_head.is_some_and(|(stored, _)| key == *stored) {
                self.advance_stored()?;
            }

            if let Some(value) = value {
                return Ok(Some((key, value)));
            }
        }
    }

    /// Takes the next entry from the table's LMDB tree, ignoring the other sources.
    #[inline]
    fn next_stored(&mut self) -> Result<Option<Entry<'v>>, StorageError> {
        let Some((key, value)) = self.stored_head else { return Ok(None) };
        self.advance_stored()?;
        Ok(Some((Data::Mapped(key), Data::Mapped(value))))
    }
}

impl<'v> Iterator for Scan<'v> {
    type Item = Result<Entry<'v>, Damage>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        // With only one source left, skip the merge, unless its next entry is a deletion.
        let next = match self.layers.len() {
            0 => self.next_stored(),
            1 if self.stored_head.is_none() && self.layers[0].head.value.is_some() => {
                self.advance(0).map(|Head { key, value }| Some((key, value?)))
            }
            _ => self.next_merged(),
        };
        match next {
            Ok(Some(entry)) => Some(Ok(entry)),
            Ok(None) => self.damage.take().map(Err),
            Err(error) => Some(Err(self.fail(error))),
        }
    }
}

/// Whether no key can lie between these bounds, because they are in the wrong order.
#[inline]
pub fn is_crossed(from: Bound<&[u8]>, to: Bound<&[u8]>) -> bool {
    match (from, to) {
        (Bound::Included(a), Bound::Included(b)) => a > b,
        (Bound::Included(a) | Bound::Excluded(a), Bound::Included(b) | Bound::Excluded(b)) => {
            a >= b
        }
        _ => false,
    }
}
