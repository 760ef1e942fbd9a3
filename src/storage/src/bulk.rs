//! Fills a new store from a snapshot of a peer, from a backup, or from another store that is being
//! compacted.
//!
//! The data goes to a separate directory in transactions of limited size. Until the load is
//! finished, the store contains a marker (`META_LOADING`), and opening it returns
//! [`StorageError::Incomplete`]. The last transaction removes the marker and writes the applied
//! position.
//!
//! LMDB syncs only the last transaction, which covers all earlier ones. Nobody opens an unfinished
//! store after a crash, so it may be damaged then. The disk writes the pages of each transaction
//! while the next one is prepared. That would slow the syncs of a WAL on the same disk from 2–5 ms
//! to 9–18 ms. So a load that shares its disk with an active WAL writes the pages in small steps.
//!
//! A load that must survive a restart makes *checkpoints*. From the first one on, each transaction
//! is synced, and the caller decides where it ends. The marker then records how far the load has
//! come.

use std::path::Path;

use bytes::Bytes;
use mainstay_types::LogPosition;

use super::bloom::BloomFilter;
use super::error::StorageError;
use super::flush::{encode_positions, write_applied};
use super::overlay::{Memtable, Write, check_write};
use super::schema::{META_LOADED, META_LOADING, Table};
use super::{SentBlock, Storage, StorageOptions};

/// A store that is being filled. If it is dropped before it is finished, the caller has to delete
/// its directory.
pub struct BulkLoader {
    storage: Storage,
    /// The data that is not written yet.
    pub(super) batch: Memtable,
    /// Compressed blocks of rows that are not written yet. They sort after the rows in `batch`.
    blocks: Vec<SentBlock>,
    block_bytes: usize,
    batch_bytes_max: usize,
    /// The limit on dirty index pages per transaction ([`StorageOptions::dirty_bytes_max`]).
    dirty_bytes_max: usize,
    /// Whether even the last transaction skips its sync.
    unsynced: bool,
    /// Whether this is the copy of a defragmentation. It gets physical records, which must not be
    /// packed again, and its writeback goes in small steps because an active WAL shares the disk.
    pub(super) is_copy: bool,
    /// A filter of the keys added to [`Table::Keys`]. Most rows are the first version of their key,
    /// and the filter avoids an LMDB lookup for those.
    seen: Option<BloomFilter>,
    /// Whether this load was resumed. The `seen` filter is then unused, because it would lack the
    /// keys that were added earlier.
    is_resumed: bool,
    /// Whether the caller ends each transaction by calling `checkpoint`. A full batch is then not
    /// written automatically.
    has_checkpoints: bool,
}

/// The largest size of [`BulkLoader::seen`]. It is enough for about ten million keys.
const SEEN_BYTES_MAX: usize = 8 << 20;

/// The data that one transaction of a load writes. It is large enough that each page is written
/// only once or twice, and small enough to keep in memory. It keeps two CPUs busy, so larger
/// machines take a multiple.
const BATCH_BYTES_MAX: usize = 8 << 20;

impl BulkLoader {
    /// Creates the store in a directory that has none.
    pub fn create(dir: &Path, options: StorageOptions) -> Result<Self, StorageError> {
        let StorageOptions { unsynced, dirty_bytes_max, .. } = options;
        let storage = Storage::create_with(dir, options, /* loading */ true)?;
        storage.shared.read().lmdb.sync_commits(/* synced */ false)?;
        Ok(Self::new(storage, dirty_bytes_max, unsynced))
    }

    /// Reopens an unfinished store, and also returns the value of its last checkpoint. Call it only
    /// if a checkpoint is known to exist: before the first, nothing is synced, so the file may be
    /// damaged.
    pub fn resume(dir: &Path, options: StorageOptions) -> Result<(Self, Bytes), StorageError> {
        let StorageOptions { unsynced, dirty_bytes_max, .. } = options;
        let storage = Storage::open_with(dir, options, /* loading */ true)?;
        let mut loader = Self::new(storage, dirty_bytes_max, unsynced);
        loader.is_resumed = true;
        loader.has_checkpoints = true;
        let checkpoint = loader.get(Table::Meta, META_LOADING)?;
        Ok((loader, checkpoint.ok_or_else(|| StorageError::Exists(dir.to_owned()))?))
    }

    fn new(storage: Storage, dirty_bytes_max: usize, unsynced: bool) -> Self {
        // A load reads only pages that it has written, so a missing page usually means that the
        // page cache is too small. The kernel's read-ahead would then evict even more of the index.
        storage.shared.read().lmdb.advise(/* is_random */ true);
        let bytes = BATCH_BYTES_MAX * (mainstay_runtime::parallel::width() / 2).clamp(1, 4);
        Self {
            storage,
            batch: Memtable::default(),
            blocks: Vec::new(),
            block_bytes: 0,
            batch_bytes_max: bytes.min(dirty_bytes_max),
            dirty_bytes_max,
            unsynced,
            is_copy: false,
            seen: None,
            is_resumed: false,
            has_checkpoints: false,
        }
    }

    /// Makes all added data durable. `value` is the caller's record of its progress, which
    /// [`BulkLoader::resume`] returns after a restart.
    pub fn checkpoint(&mut self, value: &[u8]) -> Result<(), StorageError> {
        self.storage.shared.read().lmdb.sync_commits(!self.unsynced)?;
        self.has_checkpoints = true;
        self.write(|txn| txn.put(Table::Meta, META_LOADING, value)).map(drop)
    }

    /// Tells whether the caller has to make a checkpoint before it adds more data.
    /// `adds_plain_rows` says that the next data has single rows, which cannot follow a compressed
    /// block within one transaction.
    pub fn needs_checkpoint(&self, adds_plain_rows: bool) -> bool {
        self.has_checkpoints && (self.is_full() || (adds_plain_rows && !self.blocks.is_empty()))
    }

    /// Makes a final checkpoint, if this load uses checkpoints. Afterwards, full batches are
    /// written automatically again. A resumed load repeats those writes, so they must be
    /// idempotent.
    pub fn end_checkpoints(&mut self, value: &[u8]) -> Result<(), StorageError> {
        if self.has_checkpoints {
            self.checkpoint(value)?;
        }
        self.has_checkpoints = false;
        Ok(())
    }

    /// Tells whether the batch has reached its limit on size or on dirty index pages.
    fn is_full(&self) -> bool {
        // A batch cannot dirty more pages than the index has, so both must reach the limit.
        let is_dirty = self.batch.index_page_bytes() >= self.dirty_bytes_max
            && self.storage.index_bytes() >= self.dirty_bytes_max;
        is_dirty
            || self.block_bytes >= self.batch_bytes_max
            || self.batch.bytes()
                >= mainstay_runtime::buggify!("bulk_writes_each", 1, self.batch_bytes_max)
    }

    /// Changes how many bytes are collected before they are written.
    #[must_use]
    #[cfg(test)]
    pub fn with_batch_bytes_max(mut self, bytes: usize) -> Self {
        self.batch_bytes_max = bytes;
        self
    }

    /// Adds a write. If a key is written twice, the later write wins. Ascending keys are the
    /// fastest.
    ///
    /// The data comes from outside, so an invalid write is an error, not a panic.
    pub fn add(&mut self, write: Write) -> Result<(), StorageError> {
        check_write(&write).map_err(StorageError::BadWrite)?;
        if write.table == Table::Rows && !self.blocks.is_empty() {
            if self.has_checkpoints {
                return Err(StorageError::BadWrite("a row after a block, without a checkpoint"));
            }
            self.write(|_| ())?;
        }

        if write.table == Table::Keys && !self.is_resumed {
            let new = || BloomFilter::new(SEEN_BYTES_MAX.min(self.dirty_bytes_max / 8));
            self.seen.get_or_insert_with(new).insert(BloomFilter::hash(&write.key));
        }
        self.batch.put(write.table, write.key, write.value);
        if !self.has_checkpoints && self.is_full() {
            self.write(|_| ())?;
        }
        Ok(())
    }

    /// Adds a compressed block of rows from a snapshot. Its rows must sort after all rows that were
    /// added so far.
    pub fn add_block(&mut self, block: SentBlock) -> Result<(), StorageError> {
        self.block_bytes += block.bytes();
        self.blocks.push(block);
        if !self.has_checkpoints && self.block_bytes >= self.batch_bytes_max {
            self.write(|_| ())?;
        }
        Ok(())
    }

    /// See [`Storage::compress_by`].
    pub fn compress_by(&self, format: super::RowFormat) {
        self.storage.compress_by(format);
    }

    /// Adds a value. See [`BulkLoader::add`].
    pub fn put(
        &mut self,
        table: Table,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<(), StorageError> {
        self.add(Write::put(table, key, value))
    }

    /// Returns the value that was added for a key, whether it is already written or not.
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if table == Table::Keys && !self.is_resumed {
            let may_exist = self.seen.as_ref().is_some_and(|seen| seen.may_contain(key));
            if !may_exist {
                return Ok(None);
            }
        }
        match self.batch.get(table, key) {
            Some(value) => Ok(value.clone()),
            None => Ok(self.storage.view().try_get(table, key)?.map(|data| data.to_bytes())),
        }
    }

    /// Returns the unfinished store, without the data that is still buffered in the loader.
    pub fn storage(&self) -> &Storage {
        &self.storage
    }

    /// Tells whether a row exists. Unlike [`BulkLoader::get`], it never finds a deleted one.
    pub fn has_row(&self, key: &[u8]) -> Result<bool, StorageError> {
        if let Some(row) = self.batch.get(Table::Rows, key) {
            return Ok(row.is_some());
        }
        let view = self.storage.view();
        let only = std::ops::Bound::Included(key);
        Ok(view.try_scan(Table::Rows, only, only).next().transpose()?.is_some())
    }

    /// Writes the collected data. Returns the unfinished store, so that the caller can read the
    /// data that it has added.
    pub fn written(&mut self) -> Result<&Storage, StorageError> {
        self.write(|_| ())?;
        Ok(&self.storage)
    }

    /// Completes the store at `position` and makes it durable.
    pub fn finish(self, position: LogPosition) -> Result<Storage, StorageError> {
        // There is no earlier commit to fall back to, so `position` also serves as the previous
        // one.
        self.finish_as(position, position, Some(position))
    }

    /// Like `finish`, for a defragmentation, which carries two more positions over from the old
    /// store. `before` is that of the previous commit, and `loaded` is the value of
    /// `Storage::loaded`.
    pub(super) fn finish_as(
        mut self,
        position: LogPosition,
        before: LogPosition,
        loaded: Option<LogPosition>,
    ) -> Result<Storage, StorageError> {
        self.write(|_| ())?;
        if !self.unsynced {
            self.storage.shared.read().lmdb.sync_commits(/* synced */ true)?;
        }
        let used = self.write(|txn| {
            txn.delete(Table::Meta, META_LOADING);
            if let Some(loaded) = loaded {
                txn.put(Table::Meta, META_LOADED, &encode_positions(loaded, loaded));
            }
            write_applied(&mut txn.raw, position, before);
        })?;
        assert!(self.batch.bytes() == 0 && self.blocks.is_empty(), "a load ends unwritten");
        self.storage.stand_at(position, before, loaded, used);
        Ok(self.storage)
    }

    /// Writes the buffered data and the changes that `more` makes in one transaction. Returns the
    /// store's used bytes.
    pub(super) fn write(
        &mut self,
        more: impl FnOnce(&mut super::WriteTxn<'_>),
    ) -> Result<u64, StorageError> {
        let batch = std::mem::take(&mut self.batch);
        let blocks = std::mem::take(&mut self.blocks);
        self.block_bytes = 0;
        self.storage.maintenance(|txn| {
            if self.is_copy {
                txn.write_verbatim(&batch)
            } else {
                txn.write_batch(&[&batch])
            }
            for block in &blocks {
                txn.append_block(block);
            }
            more(txn);
        })?;
        if !self.unsynced {
            let lmdb = self.storage.shared.read().lmdb.clone();
            lmdb.writeback(self.is_copy);
        }
        Ok(self.storage.used_bytes())
    }
}
