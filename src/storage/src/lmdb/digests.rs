//! Digests detect a stale page in those tables that cannot be cross-checked against other data.
//!
//! If the disk loses a write, a page keeps older rows with valid checksums. The index can be
//! compared with the history, but users, leases and the like cannot. So each commit stores the sum
//! of the checksums of each such table. A write subtracts the old row and adds the new one, so a
//! difference stays even if the stale row is overwritten.
//!
//! The digests are one record in LMDB's list of tables, whose page each commit writes anyway. The
//! record holds the id of the transaction that wrote it. Older releases do not update it, so after
//! one of their commits the id is outdated, and our next commit recomputes the digests. `pages.rs`
//! distinguishes that case from a stale list of tables.
//!
//! ```text
//!   transaction u64 │ a digest u64 for each table        (little-endian)
//! ```

use std::ops::Bound;

use heed::{RoTxn, RwTxn};

use super::{Cursor, Lmdb, Order, ReadTxn, corruption_in};
use crate::error::StorageError;
use crate::schema::{DIGESTS, LEASE_BLOCKS, SUMMARY, Table};

/// The digests of all tables in one transaction.
#[derive(Default)]
pub(super) struct Digests([u64; Table::COUNT]);

impl Digests {
    /// Returns the table towards whose digest a row counts. `Rows` and `Keys` are left out,
    /// because they can be checked against each other. The exception is the packed format's summary
    /// record, which holds the bounds of the journal.
    pub(crate) fn owner(table: Table, key: &[u8]) -> Option<Table> {
        match table {
            Table::Rows if key.starts_with(LEASE_BLOCKS) => Some(Table::LeaseKeys),
            Table::Rows if key != SUMMARY => None,
            Table::Keys => None,
            _ => Some(table),
        }
    }

    /// Returns the digests at the start of `txn`. They are recomputed from the tables if the
    /// previous commit did not store them.
    pub(crate) fn begin(lmdb: &Lmdb, txn: &RwTxn<'_>) -> Result<Self, StorageError> {
        if let Some(stored) = Self::stored(lmdb, txn, txn.id() - 1)? {
            return Ok(stored);
        }
        let mut digests = Self::default();
        for table in Table::ALL {
            digests.0[table.slot()] = compute(lmdb, txn, table)?;
        }
        Ok(digests)
    }

    /// Reads the stored digests. Returns `None` unless transaction `commit` wrote them.
    fn stored(lmdb: &Lmdb, txn: &RoTxn<'_>, commit: usize) -> Result<Option<Self>, StorageError> {
        let record = lmdb.main.get(txn, DIGESTS)?.unwrap_or_default();
        let commit = (commit as u64).to_le_bytes();
        let Some(rest) = record.strip_prefix(&commit) else { return Ok(None) };
        let (words, _) = rest.as_chunks::<8>();
        let Ok(digests) = <[[u8; 8]; Table::COUNT]>::try_from(words) else { return Ok(None) };
        Ok(Some(Self(digests.map(u64::from_le_bytes))))
    }

    /// Updates a table's digest for a row that changes from `old` to `new`.
    pub(crate) fn replace(
        &mut self,
        table: Table,
        key: &[u8],
        old: Option<&[u8]>,
        new: Option<&[u8]>,
    ) {
        let digest = &mut self.0[table.slot()];
        *digest = digest.wrapping_sub(share(key, old)).wrapping_add(share(key, new));
    }

    /// Stores the digests with the id of `txn`. Call it after all other writes of `txn`.
    pub(crate) fn store(&self, lmdb: &Lmdb, txn: &mut RwTxn<'_>) -> Result<(), StorageError> {
        let numbers = [txn.id() as u64].into_iter().chain(self.0);
        let record = Vec::from_iter(numbers.flat_map(u64::to_le_bytes));
        Ok(lmdb.main.put(txn, DIGESTS, &record)?)
    }
}

impl Lmdb {
    /// Returns the stored digest of `table`, or `None` if the last commit stored none. Older
    /// releases do not store digests.
    pub(crate) fn digest(&self, txn: &ReadTxn, table: Table) -> Result<Option<u64>, StorageError> {
        Ok(Digests::stored(self, &txn.txn, txn.txn.id())?.map(|digests| digests.0[table.slot()]))
    }

    /// Recomputes the digest of `table` from its rows, and fails if the stored digest differs.
    pub(crate) fn verify(&self, txn: &ReadTxn, table: Table) -> Result<(), StorageError> {
        let found = compute(self, &txn.txn, table)?;
        match self.digest(txn, table)? {
            Some(stored) if stored != found => {
                Err(corruption_in(table.name(), "does not fit its digest"))
            }
            _ => Ok(()),
        }
    }
}

fn compute(lmdb: &Lmdb, txn: &RoTxn<'_>, table: Table) -> Result<u64, StorageError> {
    match table {
        Table::Rows => Ok(share(SUMMARY, lmdb.db(table).get(txn, SUMMARY)?)),
        Table::Keys => Ok(0),
        Table::LeaseKeys if lmdb.db(Table::Rows).get(txn, LEASE_BLOCKS)?.is_some() => {
            let packed = sum_shares(lmdb, txn, Table::Rows, Bound::Included(LEASE_BLOCKS))?;
            let plain = sum_shares(lmdb, txn, table, Bound::Unbounded)?;
            Ok(packed.wrapping_add(plain))
        }
        _ => sum_shares(lmdb, txn, table, Bound::Unbounded),
    }
}

/// Sums the [`share`] of each row between `from` and the end of the tree of `table`.
fn sum_shares(
    lmdb: &Lmdb,
    txn: &RoTxn<'_>,
    table: Table,
    from: Bound<&[u8]>,
) -> Result<u64, StorageError> {
    let mut rows = Cursor::new(lmdb, table, txn, from, Bound::Unbounded, Order::Ascending)?;
    let mut sum: u64 = 0;
    while let Some((key, value)) = rows.next()? {
        sum = sum.wrapping_add(share(key, Some(value)));
    }
    Ok(sum)
}

/// Returns what a row adds to its table's digest: the square of its CRC, or 0 if it is absent. CRCs
/// are linear, so without the square, equal changes of two rows would cancel out too often.
fn share(key: &[u8], value: Option<&[u8]>) -> u64 {
    let Some(value) = value else { return 0 };
    let crc = crc32c::crc32c_append(crc32c::crc32c(key), value);
    u64::from(crc).pow(2)
}

#[cfg(test)]
mod tests {
    use crate::{Storage, StorageOptions, Table};

    #[test]
    fn commits_of_a_release_without_digests_are_no_damage() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Storage::open_or_create(dir.path(), StorageOptions::default()).unwrap();
        for old_commits in 1..4 {
            let storage = open();
            let keys = || (0..3).map(|key| [key]);
            storage
                .maintenance(|txn| keys().for_each(|key| txn.put(Table::Auth, &key, b"")))
                .unwrap();
            let lmdb = storage.shared.read().lmdb.clone();
            assert!(lmdb.digest(&lmdb.new_reader().unwrap(), Table::Auth).unwrap().is_some());
            storage.verify_digest(Table::Auth, u64::MAX).unwrap();
            for key in keys().take(old_commits) {
                let mut txn = lmdb.env.write_txn().unwrap();
                lmdb.db(Table::Auth).delete(&mut txn, &key).unwrap();
                txn.commit().unwrap();
            }
        }
        open();
    }
}
