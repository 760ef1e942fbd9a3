//! Writes to the trees. Each write first verifies the rows around its key (`neighbours.rs`).

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use heed::types::Bytes as Raw;
use heed::{MdbError, PutFlags, RwTxn};
use mainstay_runtime::{buggify, machine_page_bytes};

use super::digests::Digests;
use super::{
    Cursor, Db, Entry, LAYERS, Lmdb, Order, PLAIN_KEY_MAX, RawTable, corruption_in, has_checksum,
};
use crate::checksum::add_checksum;
use crate::data_file;
use crate::error::StorageError;
use crate::long_keys::{self, Place};
use crate::overlay::Write;
use crate::schema::Table;
use crate::spilled::Spilled;
use crate::writeback::in_steps;

/// A transaction that writes more than this many bytes uses incremental writeback (`writeback.rs`).
const LARGE_BYTES: usize = 64 << 10;

/// A write transaction on the physical trees, below the packed format. It stores its first error,
/// like [`WriteTxn`](crate::WriteTxn).
pub(crate) struct RawTxn<'e> {
    lmdb: &'e Lmdb,
    txn: RwTxn<'e>,
    failed: OnceCell<StorageError>,
    /// A buffer for a value with its checksum.
    checksummed: Vec<u8>,
    /// A copy of all writes, recorded only while a defragmentation needs them.
    changes: Option<Spilled>,
    /// The numbers of the pages from which this transaction has deleted rows. A deletion verifies
    /// the adjacent pages, and this set avoids repeating that.
    deleted_in: BTreeSet<u64>,
    /// The size of the written keys and values.
    written_bytes: usize,
    digests: Digests,
    /// An upper estimate of the pages that LMDB holds on the heap, in bytes.
    dirty_bytes: usize,
    /// Above this, the dirty pages are written to the file before the commit.
    pub(crate) dirty_bytes_max: usize,
}

impl<'e> RawTxn<'e> {
    pub(super) fn new(lmdb: &'e Lmdb, txn: RwTxn<'e>) -> Result<Self, StorageError> {
        let digests = Digests::begin(lmdb, &txn)?;
        Ok(Self {
            lmdb,
            txn,
            failed: OnceCell::new(),
            checksummed: Vec::new(),
            changes: None,
            deleted_in: BTreeSet::new(),
            written_bytes: 0,
            digests,
            dirty_bytes: 0,
            dirty_bytes_max: usize::MAX,
        })
    }

    /// Looks up a key. This includes the writes of this transaction.
    pub(crate) fn get(&self, table: Table, key: &[u8]) -> Option<&[u8]> {
        self.keep(self.lmdb.lookup(table, &self.txn, key))?
    }

    pub(crate) fn table(&self, table: Table) -> RawTable<'_> {
        RawTable { lmdb: self.lmdb, txn: &self.txn, table }
    }

    /// Scans a table. This includes the writes of this transaction.
    pub(crate) fn cursor(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        order: Order,
    ) -> Result<Cursor<'_>, StorageError> {
        Cursor::new(self.lmdb, table, &self.txn, from, to, order)
    }

    /// Like [`Self::cursor`], but an error ends the scan and fails this transaction.
    pub(crate) fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        order: Order,
    ) -> impl Iterator<Item = Entry<'_>> + use<'_, 'e> {
        let mut cursor = self.keep(self.cursor(table, from, to, order));
        std::iter::from_fn(move || self.keep(cursor.as_mut()?.next())?)
    }

    /// Records the first error. Returns the value only if no step of this transaction has failed.
    pub(crate) fn keep<T>(&self, result: Result<T, StorageError>) -> Option<T> {
        match result {
            Ok(value) if self.failed.get().is_none() => Some(value),
            Ok(_) => None,
            Err(error) => {
                let _ = self.failed.set(error);
                None
            }
        }
    }

    pub(crate) fn put(&mut self, table: Table, key: &[u8], value: &[u8]) {
        self.remember(table, key, Some(value));
        self.attempt(|txn| txn.set(table, key, Some(value)));
    }

    /// Removes a key. Returns whether it existed.
    pub(crate) fn delete(&mut self, table: Table, key: &[u8]) -> bool {
        let exists = self.get(table, key).is_some();
        if exists {
            self.remember(table, key, None);
            self.attempt(|txn| txn.set(table, key, None));
        }
        exists
    }

    /// Starts recording all writes, for a running defragmentation.
    pub(crate) fn remember_changes(&mut self, into: Spilled) {
        self.changes = Some(into);
    }

    /// Takes the writes recorded since `remember_changes`.
    pub(crate) fn changes(&mut self) -> Option<Spilled> {
        let mut changes = self.changes.take()?;
        changes.seal();
        Some(changes)
    }

    /// Updates the byte count, the digest and the recorded changes. Call it before the write,
    /// because the digest needs the old value.
    fn remember(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) {
        self.written_bytes += key.len() + value.map_or(0, <[u8]>::len);
        if let Some(owner) = Digests::owner(table, key)
            && let Some(old) = self.keep(self.lmdb.lookup(table, &self.txn, key))
        {
            self.digests.replace(owner, key, old, value);
        }
        if let Some(changes) = &mut self.changes {
            let key = Bytes::copy_from_slice(key);
            let value = value.map(Bytes::copy_from_slice);
            changes.push(Write { table, key, value });
        }
    }

    /// Writes many keys of one table. They must be in ascending order, which makes this fast.
    pub(crate) fn write_sorted<'a>(
        &mut self,
        table: Table,
        entries: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + Clone,
    ) {
        // Keys must be unique too, because a duplicate would count twice in the digest.
        let keys = entries.clone().map(|(key, _)| key);
        assert!(keys.is_sorted_by(|a, b| a < b), "{table:?} gets unsorted keys");
        for (key, value) in entries.clone() {
            self.remember(table, key, value);
        }
        self.attempt(|txn| txn.set_sorted(table, entries));
    }

    /// Stores and syncs everything. If this or any earlier step failed, it stores nothing.
    pub(crate) fn commit(mut self) -> Result<(), StorageError> {
        // LMDB skips an empty commit and keeps its transaction id, so the stored digests need no
        // update then.
        if self.written_bytes > 0 {
            self.attempt(|txn| txn.digests.store(txn.lmdb, &mut txn.txn));
        }
        match self.failed.into_inner() {
            None if self.written_bytes > LARGE_BYTES => {
                Ok(in_steps(&data_file(self.lmdb.dir()), || self.txn.commit())?)
            }
            None => Ok(self.txn.commit()?),
            Some(error) => Err(error),
        }
    }

    /// Runs `work` unless an earlier step has failed, and records its error.
    fn attempt(&mut self, work: impl FnOnce(&mut Self) -> Result<(), StorageError>) {
        if self.failed.get().is_none() {
            let result = work(self);
            self.keep(result);
        }
    }

    /// Makes LMDB write its dirty pages to the file and free them. The transaction stays atomic,
    /// because no committed page refers to them.
    ///
    /// LMDB does that by itself only at 512 MB, and has no call for it. But it also spills to make
    /// room for a large value, before it checks that the key may have one. We therefore ask for a
    /// huge value under the name of a table, which it then rejects without failing the transaction.
    fn spill_pages(&mut self) -> Result<(), StorageError> {
        self.dirty_bytes = 0;
        // LMDB has room for 2^17 pages, and reserves twice what a value needs.
        let bytes = (machine_page_bytes() << 16).min(u32::MAX as usize);
        let name = Table::Meta.name().as_bytes();
        let refuse = std::io::ErrorKind::Unsupported;
        match self.lmdb.main.put_reserved(&mut self.txn, name, bytes, |_| Err(refuse.into())) {
            Err(heed::Error::Mdb(MdbError::Incompatible)) => Ok(()),
            other => Ok(other?),
        }
    }

    /// Writes a key of any length, or deletes it if `value` is `None`.
    fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) -> Result<(), StorageError> {
        if self.dirty_bytes > self.dirty_bytes_max || buggify!("store_spills_pages") {
            self.spill_pages()?;
        }
        self.dirty_bytes += machine_page_bytes() + key.len() + value.map_or(0, <[u8]>::len);

        if key.len() > PLAIN_KEY_MAX {
            return long_keys::set(&mut LongRows { txn: self, table }, key, value);
        }
        match value {
            Some(value) => {
                let db = self.checked(Some(table), key)?;
                Ok(db.put(&mut self.txn, key, stored(table, key, value, &mut self.checksummed))?)
            }
            None => self.remove(Some(table), key),
        }
    }

    /// Verifies the rows around a physical key before a write, and returns its database. `None` for
    /// `table` selects the database with the nested rows of long keys.
    fn checked(&self, table: Option<Table>, key: &[u8]) -> Result<Db, StorageError> {
        let tree = self.lmdb.tree(table, &self.txn);
        tree.check_place(key)?;
        Ok(tree.db)
    }

    /// Deletes a physical row. It first verifies the adjacent pages, which LMDB may rebalance.
    fn remove(&mut self, table: Option<Table>, key: &[u8]) -> Result<(), StorageError> {
        let db = self.checked(table, key)?;
        // Only pages in the map can be verified, and this transaction's dirty pages are not there.
        // So check the siblings through a read transaction.
        let committed = self.lmdb.env.read_txn()?;
        self.lmdb.tree(table, &committed).check_siblings(key, &mut self.deleted_in)?;
        db.delete(&mut self.txn, key)?;
        Ok(())
    }

    fn set_sorted<'a>(
        &mut self,
        table: Table,
        entries: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> Result<(), StorageError> {
        // Use LMDB's append mode for keys that sort after the last existing one. It needs no
        // search, and leaves full pages instead of half-full ones.
        let last = self.lmdb.tree(Some(table), &self.txn).last()?.map(|(key, _)| key.to_vec());
        let appends = |(key, value): &(&[u8], Option<&[u8]>)| {
            value.is_some()
                && key.len() <= PLAIN_KEY_MAX
                && last.as_ref().is_none_or(|last| key[..] > last[..])
        };

        let mut entries = entries.peekable();
        while entries.peek().is_some() {
            while let Some((key, value)) = entries.next_if(|entry| !appends(entry)) {
                self.set(table, key, value)?;
            }
            let mut cursor = self.lmdb.db(table).iter_mut(&mut self.txn)?;
            while let Some((key, Some(value))) = entries.next_if(appends) {
                let value = stored(table, key, value, &mut self.checksummed);
                // SAFETY: key and value cannot point into this transaction's pages, because it is
                // borrowed mutably.
                unsafe { cursor.put_current_with_options::<Raw>(PutFlags::APPEND, key, value)? };
            }
        }
        Ok(())
    }
}

/// Returns `value` as it is stored: with a checksum appended in `buf`, unless the values of `table`
/// carry their own.
fn stored<'b>(table: Table, key: &[u8], value: &'b [u8], buf: &'b mut Vec<u8>) -> &'b [u8] {
    if has_checksum(table, key) { add_checksum(table, key, value, buf) } else { value }
}

/// The rows of long keys of one table in a write transaction.
struct LongRows<'w, 'e> {
    txn: &'w mut RawTxn<'e>,
    table: Table,
}

impl long_keys::Rows for LongRows<'_, '_> {
    fn get(&self, place: &Place) -> Result<Option<&[u8]>, StorageError> {
        self.txn.lmdb.long_row(self.table, &self.txn.txn, place)
    }

    fn put(&mut self, place: &Place, value: &[u8]) -> Result<(), StorageError> {
        let db = self.txn.checked(place.table(self.table), &place.key)?;
        let RawTxn { txn, checksummed, .. } = &mut *self.txn;
        Ok(db.put(txn, &place.key, add_checksum(self.table, &place.key, value, checksummed))?)
    }

    fn delete(&mut self, place: &Place) -> Result<(), StorageError> {
        self.txn.remove(place.table(self.table), &place.key)
    }

    fn last_layer(&self) -> Result<u64, StorageError> {
        let last = self.txn.lmdb.tree(None, &self.txn.txn).last()?;
        let Some((key, _)) = last else { return Ok(0) };
        let number =
            key.first_chunk().ok_or_else(|| corruption_in(LAYERS, "has a key without a layer"))?;
        Ok(u64::from_be_bytes(*number))
    }
}
