//! Verifies that a search in LMDB has ended at the right place.
//!
//! A checksum proves that a row is right, but not that a key is absent. A damaged key misleads the
//! binary search, which then misses that key and others. But a misled search ends next to the entry
//! that misled it. So the result is right if:
//! - the rows on both sides have valid checksums, which cover their keys;
//! - the key lies between them, which fails if a damaged branch page led to the wrong leaf;
//! - their pages are intact, so that no row between them is hidden (`pages.rs`).
//!
//! This check runs after a lookup that finds nothing, at both ends of a scan, and before a write. A
//! misled write would put a valid row in a wrong place, or replace the evidence. A lookup that
//! finds its key needs only the checksum of that row.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use heed::RoTxn;

use super::checksum::{has_own_checksum, verified};
use super::error::StorageError;
use super::lmdb::{Db, Entry, LAYERS, Map, Order, corruption_in, has_checksum};
use super::pages::Page;
use super::schema::Table;

/// Verifying a shorter row costs no more than remembering it.
const REMEMBERED_BYTES_MIN: usize = 2048;

/// Fingerprints of the keys and checksums of large rows that were found intact. Only the key of a
/// neighbour matters, and the same few blocks are the neighbours of most searches.
#[derive(Default)]
pub(super) struct KnownKeys([AtomicU64; 32]);

/// One LMDB database in one transaction, with the checks that detect damage around a key.
pub(super) struct Tree<'t> {
    pub db: Db,
    pub txn: &'t RoTxn<'t>,
    /// `None` for the `long_keys` database, which holds the nested rows of all tables' long keys.
    table: Option<Table>,
    map: Map,
    pub known: &'t KnownKeys,
    /// Whether the kernel's read-ahead is off, so that each page would be a read of its own.
    pub is_random: bool,
    /// The number of the page that was verified last.
    verified: Cell<u64>,
}

impl<'t> Tree<'t> {
    pub(super) fn new(
        db: Db,
        txn: &'t RoTxn<'t>,
        table: Option<Table>,
        map: Map,
        known: &'t KnownKeys,
        is_random: bool,
    ) -> Self {
        Self { db, txn, table, map, known, is_random, verified: Cell::new(0) }
    }

    /// Verifies the row of `key` if it exists. Otherwise, it verifies the rows on both sides, which
    /// proves that damage does not hide the key.
    pub(super) fn check_place(&self, key: &[u8]) -> Result<(), StorageError> {
        let next = self.db.get_greater_than_or_equal_to(self.txn, key)?;
        self.check_neighbour(next, |next| next >= key)?;
        if next.is_some_and(|(next, _)| next == key) {
            // If a damaged branch page leads to the wrong leaf, the range search above may still
            // find the key by moving on to the next leaf. Exact lookups and writes would miss it,
            // so check an exact lookup too.
            return match self.db.get(self.txn, key)? {
                Some(_) => Ok(()),
                None => Err(self.corruption("is out of order")),
            };
        }

        let previous = match next {
            Some(_) => self.db.get_lower_than(self.txn, key)?,
            None => self.last()?,
        };
        self.check_neighbour(previous, |previous| previous < key)
    }

    /// Verifies the rows around `start`, so that damage cannot make a scan skip its first rows.
    pub(super) fn check_start(
        &self,
        start: Bound<&[u8]>,
        order: Order,
    ) -> Result<(), StorageError> {
        match (start, order) {
            (Bound::Included(key) | Bound::Excluded(key), _) => self.check_place(key),
            (Bound::Unbounded, Order::Ascending) => self.check_place(&[0]),
            (Bound::Unbounded, Order::Descending) => self.last().map(drop),
        }
    }

    /// Returns the last row, after verifying it.
    pub(super) fn last(&self) -> Result<Option<Entry<'t>>, StorageError> {
        let last = self.db.last(self.txn)?;
        if last.is_none() && !self.db.is_empty(self.txn)? {
            return Err(self.corruption("has fewer rows than its count"));
        }
        self.check_neighbour(last, |_| true)?;
        Ok(last)
    }

    /// Verifies the two pages next to the page of `key`, before `key` is deleted. A deletion may
    /// make LMDB rebalance these pages. The result would look intact, but lack any rows that damage
    /// had hidden. `done` collects the pages whose siblings are already verified.
    pub(super) fn check_siblings(
        &self,
        key: &[u8],
        done: &mut BTreeSet<u64>,
    ) -> Result<(), StorageError> {
        let row = self.db.get_greater_than_or_equal_to(self.txn, key)?;
        let Some((found, _)) = row else { return Ok(()) };
        let Some((number, page)) = self.map.page_of(found) else { return Ok(()) };
        let is_new = done.insert(number);
        if !is_new {
            return Ok(());
        }

        let Some((first, last)) = Page(page).ends() else { return Ok(()) };
        let before = self.db.get_lower_than(self.txn, first)?;
        let after = self.db.get_greater_than(self.txn, last)?;
        for (neighbour, _) in before.into_iter().chain(after) {
            self.check_page(neighbour)?;
        }
        Ok(())
    }

    /// Verifies the page, the checksum and the key order of a row, if there is one.
    fn check_neighbour(
        &self,
        row: Option<Entry<'t>>,
        is_in_order: impl FnOnce(&[u8]) -> bool,
    ) -> Result<(), StorageError> {
        let Some((key, stored)) = row else { return Ok(()) };
        self.check_page(key)?;
        self.check_key(key, stored)?;
        if is_in_order(key) { Ok(()) } else { Err(self.corruption("is out of order")) }
    }

    /// Verifies the page into which `key`, a slice borrowed from LMDB, points. A dirty page of this
    /// transaction is skipped, because it was verified before it was changed.
    #[inline]
    pub(super) fn check_page(&self, key: &[u8]) -> Result<(), StorageError> {
        match self.map.page_of(key) {
            Some((number, page)) if number != self.verified.get() => {
                if !Page(page).is_intact_leaf(number) {
                    return Err(self.corruption(&format!("has a damaged page {number}")));
                }
                self.verified.set(number);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Verifies the key of a physical row whose value is not needed.
    pub(super) fn check_key(&self, key: &[u8], stored: &[u8]) -> Result<(), StorageError> {
        if stored.len() < REMEMBERED_BYTES_MIN {
            return self.check_row(key, stored);
        }
        // The checksum is at one of the two ends.
        let ends = crc32c::crc32c_append(crc32c::crc32c(&stored[..4]), &stored[stored.len() - 4..]);
        let fingerprint = u64::from(crc32c::crc32c(key)) << 32 | u64::from(ends);
        let slot = &self.known.0[ends as usize % self.known.0.len()];
        if slot.load(Relaxed) != fingerprint {
            if self.is_random {
                self.map.read_ahead(stored, 0);
            }
            self.check_row(key, stored)?;
            slot.store(fingerprint, Relaxed);
        }
        Ok(())
    }

    /// Verifies the checksum of a physical row.
    pub(super) fn check_row(&self, key: &[u8], stored: &[u8]) -> Result<(), StorageError> {
        let is_valid = match self.table {
            Some(table) if has_checksum(table, key) => verified(table, key, stored).is_some(),
            Some(_) => self.map.opaque_rows || has_own_checksum(key, stored),
            // The checksum covers the table, which a nested row does not record, so try each.
            None => Table::ALL.into_iter().any(|table| verified(table, key, stored).is_some()),
        };
        if is_valid {
            return Ok(());
        }
        Err(self.corruption(&format!("has a row \"{}\" with a wrong checksum", key.escape_ascii())))
    }

    #[cold]
    pub(super) fn corruption(&self, what: &str) -> StorageError {
        corruption_in(self.table.map_or(LAYERS, Table::name), what)
    }
}
