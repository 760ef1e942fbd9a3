//! The packed format: how a store writes little, in order, and compressed.
//!
//! Readers and writers see ordered tables. Below them:
//! - Rows are packed into compressed blocks (`block.rs`). Their metadata stays readable
//!   (`heads.rs`).
//! - The entries of [`Table::Keys`] and [`Table::LeaseKeys`] are packed into key blocks
//!   (`key_blocks.rs`), which form sorted runs (`runs.rs`).
//! - Changes of the indexes are buffered, and written to their trees in key order
//!   (`change_buffer.rs`).
//!
//! All of it is in the tree of [`Table::Rows`]. The first byte of a key tells what it holds:
//!
//! | key | value |
//! |---|---|
//! | the key of a row, which begins below `0x80` | a *plain* row, which is not in a block yet |
//! | `0x80` ‖ the key of the last row | a block |
//! | `0x81` ‖ the same key | a bitmap of the block's deleted rows |
//! | `0x82` ‖ a position | a piece of the journal |
//! | `0x83` | the summary: the size of the packed rows, the ends of the journal, the size of the first run, `HAS_VERSION`, and the other runs |
//! | `0x84` ‖ a name | a key block in the first run of `Keys` |
//! | `0x85` ‖ table ‖ run ‖ a name | any other key block |
//!
//! Each value begins with a CRC-32C of its key and the rest, like a row. So checks and copies of
//! the tree need no special case.
//!
//! **Rows.** New rows stay plain until there are enough for good blocks. A commit then packs the
//! oldest plain rows. Deleting a packed row only marks it. [`WriteTxn::repack`] later rewrites the
//! blocks that are worth it (`repack.rs`).
//!
//! Invariants:
//! - Blocks do not overlap, and all plain rows come after them.
//! - Every step is one transaction, so a crash leaves a valid store.
//! - A scan never returns a deleted row. A lookup may still find one, because it does not read the
//!   bitmap.

mod block;
mod change_buffer;
mod heads;
mod key_blocks;
mod repack;
mod rows;
mod runs;
mod tree;

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_runtime::{buggify, machine_page_bytes, parallel};

use self::block::{Block, Builder, Reusable};
use self::change_buffer::{Change, Journal, Pace};
pub(super) use self::change_buffer::{ChangeBuffer, Changes};
pub use self::heads::{Detail, HEAD, RowFormat, head_of};
use self::key_blocks::KeyBytes;
pub(super) use self::key_blocks::KeyScan;
pub(super) use self::rows::RowScan;
pub use self::rows::{ExportedBlock, SentBlock};
use self::rows::{OpenBlock, RowCache, is_marked};
use self::runs::Runs;
pub(super) use self::runs::STACKED;
pub(super) use self::tree::PhysicalRows;
use super::checksum::has_own_checksum;
use super::data::Data;
use super::error::StorageError;
use super::lmdb::{Order, RawTxn};
use super::outcome::TxnOutcome;
use super::overlay::Memtable;
use super::schema::{
    FORMAT_VERSION, LEASE_BLOCKS, META_FORMAT, RowKey, SUMMARY, Table, format_row,
};
use super::spilled::Spilled;

// The first byte of an LMDB key tells the kind of its record. See the table in the module docs.
const BLOCKS: u8 = 0x80;
const DELETED: u8 = 0x81;
const JOURNAL: u8 = 0x82;
const KEY_BLOCKS: u8 = 0x84;

/// The tables whose changes go through the change buffer, in ascending order.
pub(super) const BUFFERED: [Table; 4] =
    [Table::Keys, Table::Counts, Table::Leases, Table::LeaseKeys];

/// The usual size of a block.
pub(super) const BLOCK_BYTES: usize = 64 << 10;

/// The ratio of the size of a block to that of a key block. With the default size, a key block
/// fills one page.
const KEY_BLOCKS_PER_BLOCK: usize = 16;

/// New rows are stored singly (*plain*) until they would fill this many blocks without compression.
/// Then they are packed into blocks.
const PLAIN_BLOCKS: usize = 8;

/// While the indexes are no larger than this many blocks, their changes bypass the change buffer.
const DIRECT_BLOCKS: usize = 16;

/// One step of [`WriteTxn::repack`], or of packing a backlog of plain rows, reads about this many
/// blocks' worth of rows.
const STEP_BLOCKS: usize = 64;

/// The least size of a key block's page, however small the blocks are.
const KEY_PAGE_BYTES_MIN: usize = 128;

/// A commit may always move this many buffered changes into the indexes, however small the caches
/// are.
const SWEPT_MIN: usize = 16;

/// The most bytes of changes that are journaled during one full sweep of the change buffer. This
/// bounds the journal that a start has to read.
const ROUND_BYTES_MAX: usize = 64 << 20;
const ROUND_BYTES_MIN: usize = 16 << 10;

/// A backup needs this many additional bytes for each row.
const BACKUP_ROW_BYTES: u64 = 24;

/// The number in the summary of a store that has [`FORMAT_VERSION`] and [`LEASE_BLOCKS`]. Any other
/// store has 0 there. Release 0.4.0 also writes 2, which means the same to us.
const HAS_VERSION: u64 = 3;

/// Returns the LMDB key of a packed record: the byte for its kind, followed by `name`.
fn physical(kind: u8, name: &[u8]) -> Vec<u8> {
    [&[kind], name].concat()
}

/// Concatenates `parts`, prefixed with a checksum over `key` and the parts.
fn seal(key: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    let crc = parts.iter().fold(crc32c::crc32c(key), |crc, part| crc32c::crc32c_append(crc, part));
    let len: usize = parts.iter().map(|part| part.len()).sum();
    let mut sealed = Vec::with_capacity(size_of::<u32>() + len);
    sealed.extend_from_slice(&crc.to_le_bytes());
    for part in parts {
        sealed.extend_from_slice(part);
    }
    sealed
}

/// Verifies and strips the checksum that `seal` has added.
fn unseal<'v>(key: &[u8], stored: &'v [u8]) -> Result<&'v [u8], StorageError> {
    if !has_own_checksum(key, stored) {
        return Err(StorageError::Corruption(format!(
            "row \"{}\" of table rows does not fit its checksum",
            key.escape_ascii()
        )));
    }
    Ok(&stored[4..])
}

fn row_key(key: &[u8]) -> Result<RowKey, StorageError> {
    let key = RowKey::try_from(key).ok().filter(|key| key[0] < BLOCKS);
    key.ok_or_else(|| StorageError::Corruption("table rows has a key that is no revision".into()))
}

/// The in-memory state of a store as of one commit.
#[derive(Clone, Default)]
pub(super) struct Packed {
    pub buffer: Arc<ChangeBuffer>,
    /// The decompressed rows, shared by all commits. An installed snapshot gets a new cache,
    /// because its bytes for the same row can differ in the links to the key's earlier rows.
    pub cache: Arc<RowCache>,
    journal: Journal,
    /// The uncompressed size that the live rows in blocks would have in a backup.
    pub row_bytes: u64,
    pub runs: Runs,
    /// See [`HAS_VERSION`]. The first commit makes it `true`.
    has_version: bool,
}

impl Packed {
    /// Returns the size of all key blocks.
    pub(crate) fn key_bytes(&self) -> KeyBytes {
        self.runs.bytes(&STACKED)
    }

    /// Computes how fast commits must sweep the change buffer into the indexes.
    fn pace(&self, sizes: Sizes) -> Pace {
        let index_bytes = sizes.index_bytes + self.key_bytes().stored as usize;
        let memory = sizes.cache_bytes / 2;
        let is_buffered =
            index_bytes > DIRECT_BLOCKS * sizes.block_bytes || !self.buffer.is_empty();
        // One full sweep rewrites the whole index. Spreading it over changes of half the index's
        // size gives a write amplification of about two.
        let round_bytes = if is_buffered {
            (index_bytes / 2).min(memory).clamp(ROUND_BYTES_MIN, ROUND_BYTES_MAX)
        } else {
            0
        };
        // Each change that moves into the index may dirty a page. If the index is larger than
        // `memory`, limit the changes per commit so that their pages fit.
        let swept_max = if index_bytes > memory {
            SWEPT_MIN.max(memory / machine_page_bytes())
        } else {
            usize::MAX
        };
        Pace { round_bytes, swept_max }
    }

    /// Tells whether the change buffer's backlog is so large that [`WriteTxn::sweep`] must reduce
    /// it before the memtables in `layers` are committed.
    pub(crate) fn is_behind(&self, layers: &[&Memtable], sizes: Sizes) -> bool {
        let mut bytes = 0;
        for layer in layers {
            bytes += buffered_changes(layer).map(|change| change.weight()).sum::<usize>();
            if let Some(spilled) = layer.spilled() {
                bytes += spilled.bytes(&BUFFERED);
            }
        }
        self.journal.is_behind(&self.buffer, bytes, self.pace(sizes))
    }

    /// Removes row `at` of `block`, which has been deleted, from the cache and from `row_bytes`.
    fn forget_row(&mut self, block: &Block<'_>, at: usize) -> Result<(), StorageError> {
        let bytes = block.size(at)?.expanded;
        self.cache.forget(&block.key(at));
        self.row_bytes = self.row_bytes.saturating_sub(BACKUP_ROW_BYTES + bytes);
        Ok(())
    }

    /// Loads the state from the stored summary record, and rebuilds the change buffer from the
    /// journal.
    pub(crate) fn load(physical: PhysicalRows<'_>) -> Result<Self, StorageError> {
        let damaged = || StorageError::Corruption("the summary of the blocks is missing".into());
        let summary = unseal(SUMMARY, physical.tree.get(SUMMARY)?.ok_or_else(damaged)?)?;
        let (words, _) = summary.as_chunks::<8>();
        let numbers = Vec::from_iter(words.iter().copied().map(u64::from_le_bytes));
        let [row_bytes, first, next, stored, expanded, version, ref runs @ ..] = numbers[..] else {
            return Err(damaged());
        };

        let runs = Runs::decode(KeyBytes { stored, expanded }, runs).ok_or_else(damaged)?;
        let (journal, buffer) = Journal::load(physical, first..next)?;
        Ok(Self {
            has_version: version != 0,
            buffer: Arc::new(buffer),
            cache: Arc::default(),
            journal,
            row_bytes,
            runs,
        })
    }

    /// Encodes the summary record that `load` reads.
    fn summary(&self) -> Vec<u8> {
        let journal = &self.journal.positions;
        let keys = self.runs.first_size();
        let fixed =
            [self.row_bytes, journal.start, journal.end, keys.stored, keys.expanded, HAS_VERSION];
        let numbers = fixed.into_iter().chain(self.runs.encode_others());
        let summary = Vec::from_iter(numbers.flat_map(u64::to_le_bytes));
        seal(SUMMARY, &[&summary])
    }
}

/// Returns the writes of `memtable` to the [`BUFFERED`] tables, in the order of tables and keys.
fn buffered_changes(memtable: &Memtable) -> impl Iterator<Item = Change<'_>> {
    BUFFERED.into_iter().flat_map(move |table| {
        memtable.table(table).iter().map(move |(key, value)| Change::of(table, key, value))
    })
}

/// Returns the newest value of each key of `table`, in ascending order. `layers` has the oldest
/// memtable first.
fn newest_entries<'m>(
    layers: &[&'m Memtable],
    table: Table,
) -> Vec<(&'m Bytes, &'m Option<Bytes>)> {
    let mut entries = Vec::from_iter(layers.iter().rev().flat_map(|&layer| layer.table(table)));
    // The sort is stable and the newest layer comes first, so its value survives.
    if layers.len() > 1 {
        entries.sort_by_key(|(key, _)| *key);
        entries.dedup_by_key(|(key, _)| *key);
    }
    entries
}

/// The oldest rows that are not in blocks yet.
struct PlainRows<'t> {
    bytes: usize,
    /// Empty if there are no rows.
    last_key: &'t [u8],
}

impl<'t> PlainRows<'t> {
    /// Counts plain rows until they have `enough` bytes, or none is left.
    fn measure(physical: PhysicalRows<'t>, enough: usize) -> Result<Self, StorageError> {
        let mut rows = physical.plain(Bound::Unbounded, Bound::Unbounded, Order::Ascending)?;
        let mut plain = Self { bytes: 0, last_key: &[] };
        while plain.bytes < enough
            && let Some((key, row)) = rows.next()?
        {
            plain.bytes += row.len();
            plain.last_key = key;
        }
        Ok(plain)
    }
}

fn total_bytes(rows: &[(RowKey, Bytes)]) -> usize {
    rows.iter().map(|(_, row)| row.len()).sum()
}

/// Takes the first rows that have at least `bytes` together, or all.
fn take_rows<'r>(rows: &mut &'r [(RowKey, Bytes)], bytes: usize) -> &'r [(RowKey, Bytes)] {
    let mut count = 0;
    let mut taken_bytes = 0;
    while taken_bytes < bytes
        && let Some((_, row)) = rows.get(count)
    {
        taken_bytes += row.len();
        count += 1;
    }
    rows.split_off(..count).expect("they were counted")
}

/// Consecutive rows that one thread compresses.
struct Part<'r> {
    builder: Builder,
    rows: &'r [(RowKey, Bytes)],
}

impl Part<'_> {
    fn compress(&mut self, reusable: &Reusable) {
        for (key, row) in self.rows {
            self.builder.add(key, row.clone(), reusable.get(key));
        }
    }
}

/// The decompressed rows of one block, without the deleted ones.
struct LiveRows {
    /// The key under which the block is stored, which is that of its last row.
    name: RowKey,
    rows: Vec<(RowKey, Bytes)>,
    reusable: Reusable,
}

/// The limits of a store's size. Near them, a store changes how it repacks its rows.
#[derive(Clone, Copy, Default)]
pub struct Space {
    pub quota_bytes: Option<u64>,
    /// Whether the disk is nearly full. New blocks need contiguous free pages, so the file may grow
    /// although it has many free pages.
    pub is_disk_tight: bool,
}

impl Space {
    fn is_near_quota(self, used_bytes: u64) -> bool {
        self.quota_bytes.is_some_and(|quota| used_bytes >= quota / 10 * 9)
    }
}

/// The sizes that a write transaction works with.
#[derive(Clone, Copy)]
pub(super) struct Sizes {
    /// See [`Storage::set_block_bytes`](super::Storage::set_block_bytes).
    pub block_bytes: usize,
    /// See [`StorageOptions::cache_bytes`](super::StorageOptions).
    pub cache_bytes: usize,
    /// The size of the indexes' trees, without the key blocks.
    pub index_bytes: usize,
    /// See [`Storage::used_bytes`](super::Storage::used_bytes).
    pub used_bytes: u64,
    pub space: Space,
}

/// A write transaction. It has no effect if it is dropped.
///
/// The transaction stores its first error. After an error, all writes do nothing, all reads find
/// nothing, and the commit stores nothing and returns the error. So the caller does not have to
/// check each step.
pub struct WriteTxn<'e> {
    pub(super) raw: RawTxn<'e>,
    packed: Packed,
    sizes: Sizes,
    /// This transaction's writes to the [`BUFFERED`] tables. `finish` passes them to the change
    /// buffer.
    pending: Memtable,
    /// Whether this transaction copies the records of another store, including its summary.
    is_verbatim: bool,
    pub(super) format: Option<RowFormat>,
    pub(super) outcome: TxnOutcome,
}

impl<'e> WriteTxn<'e> {
    pub(super) fn new(mut raw: RawTxn<'e>, packed: Packed, mut sizes: Sizes) -> Self {
        raw.dirty_bytes_max = (sizes.cache_bytes / 2).max(1 << 20);
        sizes.block_bytes = buggify!("store_packs_small_blocks", 64, sizes.block_bytes);
        Self {
            raw,
            packed,
            sizes,
            pending: Memtable::default(),
            is_verbatim: false,
            format: None,
            outcome: TxnOutcome::default(),
        }
    }

    /// Returns a handle with which another thread can wait for this maintenance transaction.
    pub fn outcome(&self) -> TxnOutcome {
        self.outcome.clone()
    }

    /// Tells whether a step has failed, so that nothing will be committed.
    pub fn has_failed(&self) -> bool {
        self.raw.keep(Ok(())).is_none()
    }

    /// Runs `work` and records its error. Returns the default value if the transaction has failed.
    fn attempt<T: Default>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, StorageError>,
    ) -> T {
        let result = work(self);
        self.raw.keep(result).unwrap_or_default()
    }

    /// Looks up a key, including the writes of this transaction. It does not find rows that are
    /// packed into blocks, so use `scan_rows` for those.
    pub fn get(&self, table: Table, key: &[u8]) -> Option<&[u8]> {
        if let Some(value) = self.pending.get(table, key) {
            return value.as_deref();
        }
        if let Some(value) = self.packed.buffer.get(table, key) {
            return value;
        }
        let in_runs = self.packed.runs.get(self.raw.physical(), table, key);
        if let Some(Some(value)) = self.raw.keep(in_runs) {
            return Some(value);
        }
        self.raw.get(table, key)
    }

    /// Scans the rows in ascending order. This includes the writes of this transaction.
    pub fn scan_rows(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        detail: Detail,
    ) -> impl Iterator<Item = (Data<'_>, Data<'_>)> + use<'_, 'e> {
        let mut rows = self.raw.keep(self.raw.physical().scan(from, to, Order::Ascending, detail));
        std::iter::from_fn(move || self.raw.keep(rows.as_mut()?.next())?)
    }

    pub fn put(&mut self, table: Table, key: &[u8], value: &[u8]) {
        match table {
            Table::Rows => self.attempt(|txn| txn.put_row(&row_key(key)?, value)),
            _ if BUFFERED.contains(&table) => {
                self.pending.put(
                    table,
                    Bytes::copy_from_slice(key),
                    Some(Bytes::copy_from_slice(value)),
                );
            }
            _ => self.raw.put(table, key, value),
        }
    }

    /// Removes a key. Does nothing if the key does not exist.
    pub fn delete(&mut self, table: Table, key: &[u8]) {
        if BUFFERED.contains(&table) {
            self.pending.put(table, Bytes::copy_from_slice(key), None);
        } else {
            self.remove(table, key);
        }
    }

    /// Removes a key. Returns whether it existed.
    pub fn remove(&mut self, table: Table, key: &[u8]) -> bool {
        match table {
            Table::Rows => self.attempt(|txn| txn.delete_rows(&[row_key(key)?])) > 0,
            _ if BUFFERED.contains(&table) => {
                let exists = self.get(table, key).is_some();
                self.delete(table, key);
                exists
            }
            _ => self.raw.delete(table, key),
        }
    }

    /// Writes memtables, the oldest one first.
    pub(super) fn write_batch(&mut self, layers: &[&Memtable]) {
        assert_eq!(self.pending.bytes(), 0, "a batch overtakes earlier changes");
        let mut changes = Vec::new();
        for table in Table::ALL {
            let entries = newest_entries(layers, table);
            if table == Table::Rows {
                self.attempt(|txn| txn.write_rows(&entries));
            } else if BUFFERED.contains(&table) {
                changes.extend(entries.iter().map(|&(key, value)| Change::of(table, key, value)));
            } else if !entries.is_empty() {
                let slices = entries.iter().map(|&(key, value)| (&key[..], value.as_deref()));
                self.raw.write_sorted(table, slices);
            }
        }
        self.write_changes(&changes);
    }

    /// Writes rows and index entries, one segment at a time.
    pub(super) fn write_spilled(&mut self, spilled: &Spilled) {
        let mut pace = self.packed.pace(self.sizes);
        // Each segment alone would go to the change buffer, which would then hold all of them.
        if pace.is_direct(spilled.bytes(&BUFFERED)) {
            pace = Pace::AT_ONCE;
        }
        for table in Table::ALL {
            for segment in spilled.segments(table) {
                let Some(records) = self.raw.keep(segment.read()) else { return };
                if table == Table::Rows {
                    let rows = Vec::from_iter(records.iter().map(|(key, row)| (key, row)));
                    self.attempt(|txn| txn.write_rows(&rows));
                } else {
                    let changes = records.iter().map(|(key, value)| Change::of(table, key, value));
                    self.advance_journal(&Vec::from_iter(changes), pace);
                }
            }
        }
    }

    /// Writes the physical records of another store as they are, for a defragmentation.
    pub(super) fn write_verbatim(&mut self, records: &Memtable) {
        self.is_verbatim = true;
        for table in Table::ALL.into_iter().filter(|table| !records.table(*table).is_empty()) {
            let records = records.table(table).iter();
            self.raw.write_sorted(table, records.map(|(key, value)| (&key[..], value.as_deref())));
        }
    }

    fn write_changes(&mut self, changes: &[Change<'_>]) {
        if !changes.is_empty() {
            self.advance_journal(changes, self.packed.pace(self.sizes));
        }
    }

    /// Moves the next part of the change buffer into the indexes.
    pub(super) fn sweep(&mut self) {
        self.advance_journal(&[], self.packed.pace(self.sizes));
    }

    /// Adds `changes` to the journal and the change buffer, and moves a part of the older buffered
    /// changes into the indexes.
    fn advance_journal(&mut self, changes: &[Change<'_>], pace: Pace) {
        let mut journal = self.packed.journal.clone();
        let old = self.packed.buffer.clone();
        self.packed.buffer = Arc::new(journal.commit(self, &old, changes, pace));
        self.packed.journal = journal;
    }

    /// Writes ascending changes into the trees and the key blocks.
    fn write_indexes(&mut self, changes: &[Change<'_>]) {
        let Sizes { block_bytes, cache_bytes, space, .. } = self.sizes;
        let page_bytes = (block_bytes / KEY_BLOCKS_PER_BLOCK).max(KEY_PAGE_BYTES_MIN);
        // That is two rounds of the largest change buffer.
        let run_bytes = cache_bytes.min(2 * ROUND_BYTES_MAX).max(DIRECT_BLOCKS * block_bytes);
        let run_bytes = if space.is_disk_tight { None } else { Some(run_bytes as u64) };

        for changes in changes.chunk_by(|a, b| a.table == b.table) {
            let table = changes[0].table;
            if STACKED.contains(&table) {
                let written = self.packed.runs.write(&mut self.raw, changes, page_bytes, run_bytes);
                self.raw.keep(written);
            } else {
                self.raw
                    .write_sorted(table, changes.iter().map(|change| (change.key, change.value)));
            }
        }
    }

    fn write_pending(&mut self) {
        let pending = std::mem::take(&mut self.pending);
        let changes = Vec::from_iter(buffered_changes(&pending));
        self.write_changes(&changes);
    }

    /// Writes the pending index changes and the summary. Returns the raw transaction to commit, and
    /// the packed state to publish afterwards.
    pub(super) fn finish(mut self) -> (RawTxn<'e>, Packed) {
        self.write_pending();
        if !self.is_verbatim {
            self.write_summary();
        }
        (self.raw, self.packed)
    }

    fn write_summary(&mut self) {
        if !self.packed.has_version {
            self.raw.put(Table::Meta, META_FORMAT, &format_row(FORMAT_VERSION));
            self.raw.put(Table::Rows, LEASE_BLOCKS, &seal(LEASE_BLOCKS, &[]));
            self.packed.has_version = true;
        }
        let summary = self.packed.summary();
        if self.raw.get(Table::Rows, SUMMARY) != Some(&summary) {
            self.raw.put(Table::Rows, SUMMARY, &summary);
        }
    }

    /// Writes sorted rows, where `None` deletes a row. If enough plain (unpacked) rows have
    /// accumulated, it also packs the oldest ones into blocks.
    fn write_rows(&mut self, entries: &[(&Bytes, &Option<Bytes>)]) -> Result<(), StorageError> {
        let is_sorted = entries.is_sorted_by(|(a, _), (b, _)| a < b);
        assert!(is_sorted, "the rows of a batch are out of order");

        let last_block =
            self.raw.physical().blocks(&[], Bound::Unbounded, Order::Descending)?.next()?;
        let last_packed = last_block.map(|(key, _)| key[1..].to_vec()).unwrap_or_default();
        let mut new: Vec<(RowKey, Bytes)> = Vec::new();
        for (key, row) in entries {
            match row {
                Some(row) if **key > last_packed => new.push((row_key(key)?, row.clone())),
                Some(row) => self.put_row(&row_key(key)?, row)?,
                None => _ = self.delete_rows(&[row_key(key)?])?,
            }
        }

        let new_bytes = total_bytes(&new);
        let block_bytes = self.sizes.block_bytes;
        let step_bytes = STEP_BLOCKS * block_bytes;
        let plain = PlainRows::measure(self.raw.physical(), step_bytes)?;
        let is_enough = plain.bytes + new_bytes >= PLAIN_BLOCKS * block_bytes;

        // New rows go straight into blocks only if all plain rows precede them and are packed in
        // this step too. Otherwise, store them as plain rows.
        let follows_plain = new.first().is_none_or(|(key, _)| key[..] > *plain.last_key);
        let goes_into_blocks = is_enough && plain.bytes < step_bytes && follows_plain;
        if !goes_into_blocks {
            self.write_plain(&new);
            new = Vec::new();
        }

        // Pack `step_bytes` more than this batch adds, so that a backlog shrinks with each commit.
        if is_enough {
            self.pack(step_bytes + new_bytes, new)?;
        }
        Ok(())
    }

    fn builder(&self) -> Builder {
        Builder::new(self.sizes.block_bytes, self.format)
    }

    fn write_plain(&mut self, rows: &[(RowKey, Bytes)]) {
        if !rows.is_empty() {
            self.raw.write_sorted(
                Table::Rows,
                rows.iter().map(|(key, row)| (&key[..], Some(&row[..]))),
            );
        }
    }

    /// Packs about `bytes_max` of plain rows, and then `new`, which must sort after all plain rows.
    fn pack(&mut self, bytes_max: usize, new: Vec<(RowKey, Bytes)>) -> Result<(), StorageError> {
        let mut plain =
            self.raw.physical().plain(Bound::Unbounded, Bound::Unbounded, Order::Ascending)?;
        let mut rows = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some((key, row)) = plain.next()?
        {
            plain.check_current()?;
            rows.push((row_key(key)?, Bytes::copy_from_slice(row)));
            bytes += row.len();
        }
        let is_left = plain.next()?.is_some();
        drop(plain);
        assert!(!is_left || new.is_empty(), "new rows are packed before plain ones");

        for (key, _) in &rows {
            self.raw.delete(Table::Rows, key);
        }
        rows.extend(new);
        self.packed.row_bytes += BACKUP_ROW_BYTES * rows.len() as u64 + total_bytes(&rows) as u64;
        self.write_blocks(&rows, &Reusable::new());
        Ok(())
    }

    /// Deletes a block with its bitmap of deleted rows.
    fn delete_block(&mut self, name: &RowKey) {
        self.raw.delete(Table::Rows, &physical(BLOCKS, name));
        self.raw.delete(Table::Rows, &physical(DELETED, name));
    }

    /// Packs `rows` into new blocks. Many rows are compressed in parallel parts.
    fn write_blocks(&mut self, mut rows: &[(RowKey, Bytes)], reusable: &Reusable) {
        let Sizes { block_bytes, cache_bytes, .. } = self.sizes;
        let bytes = total_bytes(rows);
        let part_bytes_max = STEP_BLOCKS * block_bytes;
        let parts_needed = bytes.div_ceil(part_bytes_max);
        let parts_in_memory = cache_bytes / 4 / part_bytes_max;
        let cpus = buggify!("store_packs_in_parts", 3, parallel::width());
        let threads = parts_needed.min(parts_in_memory).clamp(1, cpus);
        let part_bytes = if threads == 1 {
            block_bytes
        } else {
            bytes.div_ceil(parts_needed.next_multiple_of(threads))
        };

        let mut open = self.builder();
        while !rows.is_empty() {
            // The first part continues the open block, and the last one leaves its block open.
            let mut parts = Vec::with_capacity(threads);
            parts.push(Part { builder: open, rows: take_rows(&mut rows, part_bytes) });
            for _ in 1..threads {
                let builder = self.builder();
                parts.push(Part { builder, rows: take_rows(&mut rows, part_bytes) });
            }
            parallel::for_each(&mut parts, |part| part.compress(reusable));

            open = parts.pop().expect("there is a part").builder;
            for part in parts {
                self.put_blocks(part.builder.finish());
            }
            self.put_blocks(open.take_complete());
        }
        self.put_blocks(open.finish());
    }

    fn put_blocks(&mut self, blocks: Vec<(Vec<u8>, Vec<u8>)>) {
        for (key, block) in blocks {
            self.raw.put(Table::Rows, &key, &block);
        }
    }

    /// Reads the first block that ends at or after `from`.
    fn read_block(&self, from: &RowKey) -> Result<Option<LiveRows>, StorageError> {
        let physical = self.raw.physical();
        let Some((key, stored)) = physical.block_from(from)? else { return Ok(None) };
        physical.tree.read_ahead(stored);
        unseal(key, stored)?;
        let block = Block::parse(stored)?;
        let mut rows = Vec::new();
        let deleted = physical.deleted(&block.name())?;
        let mut open = OpenBlock::new(block, deleted);
        while let Some((key, row)) = open.next(Order::Ascending, Detail::Whole)? {
            rows.push((key, row.to_bytes()));
        }
        Ok(Some(LiveRows { name: block.name(), rows, reusable: block.reusable(deleted) }))
    }

    /// Writes one row. If it belongs in an existing block, that block is rewritten.
    fn put_row(&mut self, key: &RowKey, row: &[u8]) -> Result<(), StorageError> {
        self.delete_rows(&[*key])?;
        self.packed.cache.forget(key);
        let Some(LiveRows { name, mut rows, .. }) = self.read_block(key)? else {
            self.raw.put(Table::Rows, key, row);
            return Ok(());
        };

        let at = rows.partition_point(|(other, _)| other < key);
        rows.insert(at, (*key, Bytes::copy_from_slice(row)));
        self.delete_block(&name);
        // NB: Reuse no payload, because the row may have been a dictionary with other bytes.
        self.write_blocks(&rows, &Reusable::new());
        self.packed.row_bytes += BACKUP_ROW_BYTES + row.len() as u64;
        Ok(())
    }

    /// Removes rows, and returns how many of them existed. Ascending `keys` are the fastest.
    pub fn remove_rows(&mut self, keys: &[RowKey]) -> u64 {
        self.attempt(|txn| txn.delete_rows(keys))
    }

    /// Deletes plain rows, and marks packed rows in the bitmaps of their blocks.
    fn delete_rows(&mut self, mut keys: &[RowKey]) -> Result<u64, StorageError> {
        let mut count = 0;
        while let Some(first) = keys.split_off_first() {
            let rows = self.raw.physical();
            let Some((block, at)) = rows.locate(first)? else {
                let existed = self.raw.delete(Table::Rows, first);
                if existed {
                    count += 1;
                } else {
                    self.raw.physical().check_absence(first)?;
                }
                continue;
            };

            let mut deleted = rows.deleted(&block.name())?.to_vec();
            deleted.resize(block.rows().div_ceil(8), 0);

            // Also take the following keys in this block, so that its bitmap is written once.
            let name = block.name();
            let others = Vec::from_iter(keys.iter().map_while(|key| block.find(key, &name)));
            keys = &keys[others.len()..];

            let mut marked = 0;
            for at in [at].into_iter().chain(others) {
                if !is_marked(&deleted, at) {
                    deleted[at / 8] |= 1 << (at % 8);
                    self.packed.forget_row(&block, at)?;
                    marked += 1;
                }
            }
            if marked > 0 {
                let key = physical(DELETED, &name);
                self.raw.put(Table::Rows, &key, &seal(&key, &[&deleted]));
                count += marked;
            }
        }
        Ok(count)
    }

    /// Stores a block from a peer's snapshot without recompressing it. Its rows must sort after all
    /// existing rows.
    pub(super) fn append_block(&mut self, sent: &SentBlock) {
        self.attempt(|txn| {
            txn.pack(usize::MAX, Vec::new())?;
            let block = sent.block();
            txn.raw.put(Table::Rows, &physical(BLOCKS, &block.name()), &sent.stored);
            for at in 0..block.rows() {
                txn.packed.row_bytes += BACKUP_ROW_BYTES + block.size(at)?.expanded;
            }
            Ok(())
        });
    }
}
