//! Defragmentation: a compact copy replaces the store while the store is in use.
//!
//! LMDB uses free pages again but never returns them, so its file does not shrink. A copy has no
//! free pages.
//!
//! **How it works.** The copy is a new environment in a directory of its own. It is filled in
//! chunks, called *pieces*, in the order of the tables and keys. The *cursor* is the last copied
//! key. Between two pieces, the store flushes its batches as usual, and the copy must reflect their
//! changes too:
//! - Changes up to the cursor are written to the copy, together with the next piece.
//! - Changes after the cursor are not needed. A later piece reads them from the store.
//!
//! ```text
//!   store:   piece | batch | piece | batch | … | last batches, then the switch
//!   copy:    piece |       | piece + changes up to the cursor | …
//! ```
//! When the cursor is past the last key, one job writes the last changes, switches the generation
//! on disk (`generations.rs`), and exchanges the environment under the overlay.
//!
//! **Invariants**
//! - The worker that runs the flush jobs also runs every function here. So no commit comes between
//!   the last changes and the switch.
//! - The copy is at the position of the store's last commit when the switch begins. So a restart
//!   finds the same entries in the old generation and in the new one, and the log has all entries
//!   after them.
//! - The copy cannot be opened before it is complete. It has the marker of an unfinished load until
//!   its last commit.
//! - If the copy fails, the store continues without it. Only a failed switch stops the store,
//!   because nobody knows which generation a restart would find.
//! - A snapshot that is being installed ends the copy ([`Storage::end_copy`]), and the old store
//!   begins no new one. Otherwise, its copy could replace the installed store.
//! - Each row is verified before it is copied.
//! - The copy has as many rows as the store. This finds rows that a damaged page hides from a scan.
//!
//! **Cost.** Only the swap of the environments takes the lock that readers and writers need, for a
//! few pointers. A piece is at least twice as large as the changes since the last one, so the copy
//! ends however much is written.

use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::{Arc, MutexGuard, PoisonError};

use bytes::Bytes;
use mainstay_runtime::Disk;

use super::bulk::BulkLoader;
use super::error::StorageError;
use super::lmdb::{Closing, Lmdb, Order, corruption_in};
use super::overlay::ENTRY_OVERHEAD;
use super::schema::{RESERVED, Table};
use super::spilled::Spilled;
use super::{OpenStore, RowKey, State, Storage, StorageOptions, generations};

/// The bytes to copy per step in an offline defragmentation.
const ALONE_BYTES: usize = 16 << 20;

/// The transaction size for a copy step that was enlarged to keep up with concurrent writes.
const TRANSACTION_BYTES: usize = 2 << 20;

/// The state of the online defragmentation, which builds a compact copy of the store.
#[derive(Default)]
pub(super) enum Defrag {
    #[default]
    No,
    Yes(Box<StoreCopy>),
    /// No copy may begin, because a snapshot is about to replace the store.
    Barred,
}

impl Defrag {
    fn take(&mut self) -> Option<Box<StoreCopy>> {
        match std::mem::take(self) {
            Self::Yes(copy) => Some(copy),
            other => {
                *self = other;
                None
            }
        }
    }
}

/// An unfinished copy.
pub(super) struct StoreCopy {
    loader: BulkLoader,
    /// The store first purges the deleted rows from its blocks. This is the row at which that purge
    /// continues. Copying begins once it is `None`.
    repack_from: Option<RowKey>,
    /// The tables that are not copied completely. The first one is being copied.
    tables: &'static [Table],
    /// The last copied key of `tables[0]`.
    last: Option<Vec<u8>>,
    /// The changes that the store has committed since the last copy step.
    changes: Vec<Spilled>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copied {
    /// There is more to copy.
    Piece,
    /// The copy has everything, and can replace the store.
    All,
    /// The copy was ended, because another store replaces this one.
    Ended,
}

impl StoreCopy {
    /// Tells whether the copy, which proceeds in table and key order, has already passed `key`.
    fn is_copied(&self, table: Table, key: &[u8]) -> bool {
        match self.tables.first() {
            None => true,
            Some(current) if table == *current => {
                self.last.as_ref().is_some_and(|last| key <= &last[..])
            }
            Some(current) => table < *current,
        }
    }

    /// Adds the store's recent changes of already copied keys to the next batch. Returns the size
    /// of all recent changes, including the skipped ones.
    fn add_changes(&mut self) -> Result<usize, StorageError> {
        let mut bytes = 0;
        for changes in std::mem::take(&mut self.changes) {
            for table in Table::ALL {
                for segment in changes.segments(table) {
                    for (key, value) in segment.read()? {
                        bytes += ENTRY_OVERHEAD + key.len() + value.as_ref().map_or(0, Bytes::len);
                        if self.is_copied(table, &key) {
                            self.loader.batch.put(table, key, value);
                        }
                    }
                    if self.loader.batch.bytes() >= TRANSACTION_BYTES {
                        self.loader.write(|_| ())?;
                    }
                }
            }
        }
        Ok(bytes)
    }

    /// Adds the rows after the last copied key to the next batch, up to about `bytes_max` bytes.
    fn add_rows(&mut self, lmdb: &Lmdb, bytes_max: usize) -> Result<(), StorageError> {
        let reader = lmdb.new_reader()?;
        let enough = self.loader.batch.bytes() + bytes_max;
        while let Some(&table) = self.tables.first() {
            let from = self.last.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let mut rows = lmdb.cursor(&reader, table, from, Bound::Unbounded, Order::Ascending)?;
            while let Some((key, value)) = rows.next()? {
                rows.check_current()?;
                if table != Table::Meta || key[0] != RESERVED {
                    let value = Bytes::copy_from_slice(value);
                    self.loader.batch.put(table, Bytes::copy_from_slice(key), Some(value));
                }
                if self.loader.batch.bytes() >= enough {
                    self.last = Some(key.to_vec());
                    return Ok(());
                }
            }
            self.tables = &self.tables[1..];
            self.last = None;
        }
        Ok(())
    }
}

impl Storage {
    /// Begins a defragmentation, which copies the store into the empty directory `dir`. An earlier
    /// unfinished copy is abandoned.
    ///
    /// Returns [`StorageError::Replaced`] while a snapshot is being installed.
    pub fn begin_copy(&self, dir: &Path, options: StorageOptions) -> Result<(), StorageError> {
        self.shared.check_poison()?;
        let mut defrag = self.shared.defrag();
        if matches!(*defrag, Defrag::Barred) {
            return Err(StorageError::Replaced);
        }

        let data_bytes = self.used_bytes();
        let opaque_rows = self.shared.read().lmdb.has_opaque_rows();
        let mut loader =
            BulkLoader::create(dir, StorageOptions { data_bytes, opaque_rows, ..options })?;
        loader.is_copy = true;
        *defrag = Defrag::Yes(Box::new(StoreCopy {
            loader,
            repack_from: Some(RowKey::default()),
            tables: &Table::ALL,
            last: None,
            changes: Vec::new(),
        }));
        Ok(())
    }

    /// Does the next step of a defragmentation. It copies about `bytes_max` bytes, or more if much
    /// was written since the last call. An error abandons the copy.
    pub fn copy_piece(&self, bytes_max: usize) -> Result<Copied, StorageError> {
        self.shared.check_poison()?;
        let is_repacking = self.repack_for_copy().inspect_err(|_| self.abandon_copy())?;
        if is_repacking {
            return Ok(Copied::Piece);
        }

        let mut defrag = self.shared.defrag();
        let Some(mut copy) = defrag.take() else { return Ok(Copied::Ended) };
        let lmdb = self.shared.read().lmdb.clone();
        let changed = copy.add_changes()?;
        // Copy at least twice as much as was written meanwhile, so that the copy always finishes.
        let mut left = bytes_max.max(2 * changed);
        loop {
            let bytes = left.min(bytes_max.max(TRANSACTION_BYTES));
            copy.add_rows(&lmdb, bytes).inspect_err(|error| self.shared.report_if_damage(error))?;
            copy.loader.write(|_| ())?;
            left -= bytes;
            if left == 0 || copy.tables.is_empty() {
                break;
            }
        }

        let progress = if copy.tables.is_empty() { Copied::All } else { Copied::Piece };
        *defrag = Defrag::Yes(copy);
        Ok(progress)
    }

    /// Does one step of removing deleted rows from blocks. Returns whether more steps remain.
    fn repack_for_copy(&self) -> Result<bool, StorageError> {
        let from = match &*self.shared.defrag() {
            Defrag::Yes(copy) => copy.repack_from,
            Defrag::No | Defrag::Barred => None,
        };
        let Some(from) = from else { return Ok(false) };
        let next = self.maintenance(|txn| txn.repack(&from, /* is_thorough */ true))?;
        if let Defrag::Yes(copy) = &mut *self.shared.defrag() {
            copy.repack_from = next;
            copy.changes = Vec::new();
        }
        Ok(next.is_some())
    }

    /// Replaces the store with its defragmented copy. The two callbacks change which directory a
    /// restart opens: `prepare` gets the copy's directory and may fail harmlessly, and `switch`
    /// makes the change. If `switch` fails, the store is poisoned.
    ///
    /// Returns an object to wait until the old environment is closed. Its directory may be deleted
    /// then.
    ///
    /// # Panics
    /// If the copy is not complete.
    pub fn finish_copy(
        &self,
        prepare: impl FnOnce(&Path) -> io::Result<()>,
        switch: impl FnOnce() -> io::Result<()>,
    ) -> Result<Closing, StorageError> {
        self.shared.check_poison()?;
        let mut copy = self.shared.defrag().take().ok_or(StorageError::Replaced)?;
        assert!(copy.tables.is_empty(), "the copy lacks {:?}", copy.tables);
        copy.add_changes()?;

        let state = self.shared.read();
        let lmdb = state.lmdb.clone();
        let State { durable, before, loaded, .. } = *state;
        drop(state);

        let copy = copy.loader.finish_as(durable, before, loaded)?;
        let new = copy.shared.read().lmdb.clone();
        check_rows(&lmdb, &new).inspect_err(|error| self.shared.report_if_damage(error))?;
        drop(lmdb);
        drop(new);

        self.shared.crash_point("copy_before_switch");
        // `prepare` does everything that needs disk space. So a full disk fails here, harmlessly,
        // and not in `switch`, which would poison the store.
        prepare(&copy.dir())?;
        switch().map_err(StorageError::Io).inspect_err(|error| {
            self.shared.poison(error);
        })?;
        self.shared.crash_point("copy_switched");
        Ok(self.replace_lmdb(copy))
    }

    /// Gives up an unfinished copy, if there is one. The caller deletes its directory when it is
    /// closed.
    pub fn abandon_copy(&self) {
        drop(self.shared.defrag().take());
    }

    /// Cancels a running defragmentation, because a snapshot is about to replace this store. No new
    /// one can begin in this store.
    pub fn end_copy(&self) {
        *self.shared.defrag() = Defrag::Barred;
    }

    /// Switches to the LMDB environment of `copy`, and keeps the unflushed changes in the overlay.
    /// Views that are already open keep reading the old environment.
    fn replace_lmdb(&self, copy: Self) -> Closing {
        let copy = Arc::into_inner(copy.shared).expect("the copy has one handle");
        let copy = copy.state.into_inner().expect("nobody panicked while filling it");
        let mut state = self.shared.write();
        let from = state.durable;
        let to = copy.applied;
        assert!(from == to, "the copy stands at {to}, the store at {from}");
        let closing = state.lmdb.closing();
        state.used_bytes = copy.used_bytes;
        let old = std::mem::replace(&mut state.lmdb, copy.lmdb);
        drop(state);
        old.close();
        closing
    }

    /// Defragments a store that nobody else uses. `stores` is the directory with its generations.
    pub fn defragment(&self, disk: &dyn Disk, stores: &Path) -> Result<(), StorageError> {
        let needed = self.used_bytes();
        let free = disk.free_bytes(stores)?;
        if free < needed {
            return Err(StorageError::NoSpace { needed, free });
        }

        let old = self.dir();
        let new = generations::fresh(disk, stores)?;
        let switched = self.copy_and_switch(disk, stores, &new);

        // A failed switch poisons the store. Then either generation may be the current one, so
        // delete neither.
        if self.poisoned().is_none() {
            self.abandon_copy();
            let useless = if switched.is_ok() { old } else { new };
            if let Some(closing) = super::closing(&useless) {
                closing.wait();
            }
            disk.remove_dir_all(&useless)?;
        }
        switched.map(drop)
    }

    /// Copies the whole store into the generation `new`, and makes that the current one.
    fn copy_and_switch(
        &self,
        disk: &dyn Disk,
        stores: &Path,
        new: &Path,
    ) -> Result<Closing, StorageError> {
        self.begin_copy(new, StorageOptions::default())?;
        while self.copy_piece(ALONE_BYTES)? == Copied::Piece {}
        self.finish_copy(
            |dir| generations::prepare(disk, stores, dir),
            || generations::switch_prepared(disk, stores),
        )
    }
}

/// Checks that each table of the copy has the same digest and number of physical rows as in the
/// store.
fn check_rows(store: &Lmdb, copy: &Lmdb) -> Result<(), StorageError> {
    let old = store.new_reader()?;
    let new = copy.new_reader()?;
    store.verify(&old, Table::Meta)?;
    // Skip `Meta`, whose reserved rows legitimately differ between the store and the copy.
    for table in Table::ALL.into_iter().filter(|table| *table != Table::Meta) {
        let rows = store.rows(table)?;
        let copied = copy.rows(table)?;
        if rows != copied {
            let text =
                format!("table {} has {rows} rows, and {copied} of them are found", table.name());
            return Err(StorageError::Corruption(text));
        }
        let digest = store.digest(&old, table)?;
        if digest.is_some() && digest != copy.digest(&new, table)? {
            return Err(corruption_in(table.name(), "does not fit its digest"));
        }
    }
    Ok(())
}

impl OpenStore {
    pub(super) fn defrag(&self) -> MutexGuard<'_, Defrag> {
        self.defrag.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells whether a defragmentation is running, so that commits must record their changes for
    /// its copy.
    pub(super) fn is_copied(&self) -> bool {
        matches!(*self.defrag(), Defrag::Yes(_))
    }

    /// Queues committed changes for the copy of a running defragmentation, if there is one.
    pub(super) fn committed(&self, changes: Spilled) {
        if let Defrag::Yes(copy) = &mut *self.defrag() {
            copy.changes.push(changes);
        }
    }
}

#[cfg(test)]
impl StoreCopy {
    /// Deletes a row from the copy but not from the store, to simulate a lost row.
    pub(super) fn lose(&mut self, table: Table, key: &[u8]) {
        self.loader.write(|txn| _ = txn.raw.delete(table, key)).expect("deleted");
    }
}
