//! The *change buffer* has the committed changes of the indexes that their trees do not have yet.
//!
//! Clients choose the keys, so each write would dirty a different page of a large index. Instead, a
//! commit appends its changes to a *journal*, in records called *pieces*, and merges them into this
//! sorted buffer in memory. It also *sweeps*: it moves the next part of the buffer into the trees,
//! in the order of the keys. So each page write carries many changes, and each commit does a
//! similar amount of work. A *round* is one sweep over the whole buffer.
//!
//! ```text
//!   commit ──→ journal: [ piece │ piece │ piece │ new ]      a piece is deleted when the buffer has nothing of it any more
//!          ──→ buffer:  [ a … f │ swept now │ n … z ] ──→ trees
//! ```
//!
//! Invariants:
//! - The journal has all changes since its first piece, so a start can rebuild the buffer. That
//!   repeats some swept changes, which does no harm.
//! - One commit sweeps a limited number of changes ([`Pace`]). A larger backlog is swept in extra
//!   commits.
//! - A buffer never changes. A commit makes a new one, and views keep the old one.

use std::ops::{Bound, Range};

use bytes::Bytes;

use super::super::bloom::BloomFilter;
use super::super::error::StorageError;
use super::super::lmdb::{Order, RawTxn};
use super::super::schema::Table;
use super::block::{compress, decompress};
use super::{BUFFERED, JOURNAL, PhysicalRows, WriteTxn, physical, seal, unseal};

/// A change begins with the lengths of its key and its value (u32, little-endian), and the number
/// of its table.
const HEADER_BYTES: usize = 9;

/// The length that stands for a deletion.
const DELETION: u32 = u32::MAX;

/// A journal record ends after this many bytes of changes.
const PIECE_BYTES: usize = 256 << 10;

/// Added to the length of each journal record when the journal's size is counted. That limits the
/// number of small records.
const PIECE_OVERHEAD: u64 = 1024;

/// The limit on the journal's length, as a multiple of `Pace::round_bytes`. Above it, extra commits
/// first move buffered changes into the indexes.
const ROUNDS_MAX: f64 = 1.5;

/// The Bloom filter has at most this many bytes per change, which gives 3 to 6 % false positives.
const FILTER_BYTES_PER_CHANGE: usize = 4;

/// One write to an index.
#[derive(Clone, Copy)]
pub(crate) struct Change<'a> {
    pub table: Table,
    pub key: &'a [u8],
    /// `None` for a deletion.
    pub value: Option<&'a [u8]>,
}

impl<'a> Change<'a> {
    /// Borrows an entry of a memtable.
    pub(super) fn of(table: Table, key: &'a [u8], value: &'a Option<Bytes>) -> Self {
        Self { table, key, value: value.as_deref() }
    }

    /// Decodes the first change in `bytes`.
    #[inline]
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (&[a, b, c, d, e, f, g, h, table], rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let key_len = u32::from_le_bytes([a, b, c, d]);
        let value_len = u32::from_le_bytes([e, f, g, h]);
        let (key, rest) = rest.split_at_checked(key_len as usize)?;
        let value = match value_len {
            DELETION => None,
            len => Some(rest.get(..len as usize)?),
        };
        Some(Self { table: Table::from_number(table)?, key, value })
    }

    /// Returns its length in the journal.
    pub(super) fn weight(&self) -> usize {
        HEADER_BYTES + self.key.len() + self.value.map_or(0, <[u8]>::len)
    }

    #[inline]
    fn sort_key(&self) -> (Table, &'a [u8]) {
        (self.table, self.key)
    }

    fn is_before(&self, other: &Self) -> bool {
        self.sort_key() < other.sort_key()
    }
}

#[derive(Clone, Copy)]
struct Slot {
    /// The offset of the change in `ChangeBuffer::bytes`.
    at: u32,
    /// The hash of its key, for the Bloom filter.
    hash: u32,
    /// The position of the journal record that contains the change.
    piece: u64,
}

/// A sorted, immutable buffer of the committed index changes that are not in LMDB's trees yet.
#[derive(Default)]
pub(crate) struct ChangeBuffer {
    /// The changes, in the order of tables and keys.
    bytes: Vec<u8>,
    slots: Vec<Slot>,
    /// Answers most lookups of absent keys without a search.
    filter: BloomFilter,
}

fn offset(len: usize) -> u32 {
    u32::try_from(len).expect("large changes pass the buffer by")
}

impl ChangeBuffer {
    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(crate) fn memory(&self) -> usize {
        self.bytes.capacity() + size_of_val(&self.slots[..]) + self.filter.bytes()
    }

    #[inline]
    fn change(&self, slot: &Slot) -> Change<'_> {
        Change::parse(&self.bytes[slot.at as usize..]).expect("it was encoded here")
    }

    #[inline]
    fn change_at(&self, at: usize) -> Option<Change<'_>> {
        self.slots.get(at).map(|slot| self.change(slot))
    }

    /// Returns the index of the first change at or after `(table, key)`, or strictly after it if
    /// `includes_key` is set. Only the indexes in `within` are searched.
    fn place(&self, within: Range<usize>, table: Table, key: &[u8], includes_key: bool) -> usize {
        let start = within.start;
        let skipped = self.slots[within].partition_point(|slot| {
            let order = self.change(slot).sort_key().cmp(&(table, key));
            order.is_lt() || (includes_key && order.is_eq())
        });
        start + skipped
    }

    /// Returns the change of a key. `Some(None)` means that it was deleted.
    #[inline]
    pub(crate) fn get(&self, table: Table, key: &[u8]) -> Option<Option<&[u8]>> {
        if !self.filter.may_contain(key) {
            return None;
        }
        let at = self.place(0..self.len(), table, key, /* includes_key */ false);
        let change = self.change_at(at)?;
        if change.sort_key() == (table, key) { Some(change.value) } else { None }
    }

    /// Returns the changes of a table between two bounds.
    pub(crate) fn range(&self, table: Table, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Changes<'_> {
        let all = self.slots.len();
        let first = match from {
            Bound::Included(key) => self.place(0..all, table, key, /* includes_key */ false),
            Bound::Excluded(key) => self.place(0..all, table, key, /* includes_key */ true),
            Bound::Unbounded => self.place(0..all, table, &[], /* includes_key */ false),
        };
        let end = match to {
            Bound::Included(key) => {
                self.place(first..all, table, key, /* includes_key */ true)
            }
            Bound::Excluded(key) => {
                self.place(first..all, table, key, /* includes_key */ false)
            }
            Bound::Unbounded => self.slots.partition_point(|slot| self.change(slot).table <= table),
        };
        Changes { buffer: self, left: first..end }
    }

    /// Appends a change, which must sort after all others. `piece` is the position of its journal
    /// record.
    fn push(&mut self, change: Change<'_>, piece: u64) {
        let Change { table, key, value } = change;
        self.slots.push(Slot { at: offset(self.bytes.len()), hash: BloomFilter::hash(key), piece });
        self.bytes.extend_from_slice(&offset(key.len()).to_le_bytes());
        self.bytes.extend_from_slice(&value.map_or(DELETION, |it| offset(it.len())).to_le_bytes());
        self.bytes.push(table.number());
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value.unwrap_or_default());
    }

    /// Returns the byte offset of change `at`, or the total length if there is no such change.
    fn start(&self, at: usize) -> usize {
        self.slots.get(at).map_or(self.bytes.len(), |slot| slot.at as usize)
    }

    /// Appends a range of another buffer's changes.
    fn extend(&mut self, other: &Self, run: Range<usize>) {
        if run.is_empty() {
            return;
        }
        let old_start = other.start(run.start);
        let new_start = offset(self.bytes.len());
        self.bytes.extend_from_slice(&other.bytes[old_start..other.start(run.end)]);
        let moved = |slot: &Slot| Slot { at: slot.at - offset(old_start) + new_start, ..*slot };
        self.slots.extend(other.slots[run].iter().map(moved));
    }

    /// Builds the Bloom filter. Call it after the last change was added.
    fn with_filter(mut self) -> Self {
        debug_assert!(
            self.slots.iter().map(|slot| self.change(slot)).is_sorted_by(Change::is_before)
        );
        self.filter = BloomFilter::new(FILTER_BYTES_PER_CHANGE * self.slots.len());
        for slot in &self.slots {
            self.filter.insert(slot.hash);
        }
        self
    }

    /// Returns a copy of this buffer merged with `newer`, which wins for equal keys. It omits the
    /// changes in the range `swept`, which have been written to the indexes.
    fn merged(&self, swept: &Range<usize>, newer: &Self) -> Self {
        let all = self.slots.len();
        let swept_bytes = self.start(swept.end) - self.start(swept.start);
        assert!(swept.end <= all, "{swept:?} is swept of {all} changes");
        let mut merged = Self {
            bytes: Vec::with_capacity(self.bytes.len() - swept_bytes + newer.bytes.len()),
            slots: Vec::with_capacity(all - swept.len() + newer.slots.len()),
            filter: BloomFilter::default(),
        };
        let keep_unswept = |merged: &mut Self, run: Range<usize>| {
            merged.extend(self, run.start..run.end.min(swept.start));
            merged.extend(self, run.start.max(swept.end)..run.end);
        };

        // The index of the first own change that is not handled yet.
        let mut next = 0;
        for (at, slot) in newer.slots.iter().enumerate() {
            let change = newer.change(slot);
            let place = self.place_near(next, change);
            keep_unswept(&mut merged, next..place);
            merged.extend(newer, at..at + 1);

            let is_replaced =
                self.change_at(place).is_some_and(|own| own.sort_key() == change.sort_key());
            next = if is_replaced { place + 1 } else { place };
        }
        keep_unswept(&mut merged, next..all);
        merged.with_filter()
    }

    /// Returns the first index from `start` on whose change is not before `change`. That is usually
    /// near, so this is an exponential search.
    fn place_near(&self, start: usize, change: Change<'_>) -> usize {
        let mut reach = 8;
        while self.change_at(start + reach).is_some_and(|own| own.is_before(&change)) {
            reach *= 2;
        }
        let end = self.len().min(start + reach);
        self.place(start..end, change.table, change.key, /* includes_key */ false)
    }

    /// Writes a range of the buffered changes to the indexes.
    fn sweep(&self, txn: &mut WriteTxn<'_>, run: Range<usize>) {
        let changes = Vec::from_iter(self.slots[run].iter().map(|slot| self.change(slot)));
        txn.write_indexes(&changes);
    }
}

/// A cursor over the buffered changes in a key range.
pub(crate) struct Changes<'b> {
    buffer: &'b ChangeBuffer,
    left: Range<usize>,
}

impl<'b> Changes<'b> {
    #[inline]
    pub(crate) fn next(&mut self, order: Order) -> Option<Change<'b>> {
        let at = order.take_next(&mut self.left)?;
        Some(self.buffer.change(&self.buffer.slots[at]))
    }
}

/// How fast commits move buffered changes into the indexes.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    /// The whole buffer is moved into the indexes once per about this many bytes of new changes.
    /// With 0, changes bypass the buffer.
    pub round_bytes: usize,
    /// The most changes that one commit moves into the indexes. Each may dirty a page, which the
    /// transaction keeps in memory.
    pub swept_max: usize,
}

impl Pace {
    /// Empties the buffer in one commit.
    pub(super) const AT_ONCE: Self = Self { round_bytes: 0, swept_max: usize::MAX };

    /// Tells whether a commit with `bytes` of changes is large enough to bypass the buffer.
    pub(super) fn is_direct(self, bytes: usize) -> bool {
        bytes >= self.round_bytes / 2
    }
}

/// The extent of the journal, which is the durable copy of the change buffer, and the progress of
/// the sweep, which moves buffered changes into the indexes.
#[derive(Clone, Default)]
pub(super) struct Journal {
    /// The position of the oldest journal record, and that of the next one to be written. Each
    /// record advances the position by its uncompressed length plus `PIECE_OVERHEAD`.
    pub positions: Range<u64>,
    /// The index in the buffer where the sweep continues.
    sweep_at: usize,
}

/// Returns the LMDB key of the journal record at `position`.
fn piece_key(position: u64) -> Vec<u8> {
    physical(JOURNAL, &position.to_be_bytes())
}

#[cold]
fn damaged() -> StorageError {
    StorageError::Corruption("the journal of the indexes lacks a piece".into())
}

/// Reads, verifies and decompresses the journal record at `position`.
fn read_piece(physical: PhysicalRows<'_>, position: u64) -> Result<Vec<u8>, StorageError> {
    let key = piece_key(position);
    let stored = physical.tree.get(&key)?.ok_or_else(damaged)?;
    physical.tree.read_ahead(stored);
    let frame = unseal(&key, stored)?;
    decompress(frame, &[], u32::MAX.into()).ok_or_else(damaged)
}

impl Journal {
    /// Rebuilds the change buffer from the journal records in `positions`.
    pub(crate) fn load(
        physical: PhysicalRows<'_>,
        positions: Range<u64>,
    ) -> Result<(Self, ChangeBuffer), StorageError> {
        let mut pieces = Vec::new();
        let mut position = positions.start;
        while position < positions.end {
            let piece = read_piece(physical, position)?;
            let next = position + PIECE_OVERHEAD + piece.len() as u64;
            pieces.push((position, piece));
            position = next;
        }

        // Newest first, so that the stable sort and the deduplication keep the latest change of
        // each key.
        let mut changes = Vec::new();
        for (position, piece) in pieces.iter().rev() {
            let mut rest = &piece[..];
            while !rest.is_empty() {
                let change = Change::parse(rest).ok_or_else(damaged)?;
                changes.push((change, *position));
                rest = &rest[change.weight()..];
            }
        }
        changes.sort_by_key(|(change, _)| change.sort_key());
        changes.dedup_by_key(|(change, _)| change.sort_key());

        let mut buffer = ChangeBuffer::default();
        buffer.bytes.reserve_exact(changes.iter().map(|(change, _)| change.weight()).sum());
        for (change, position) in changes {
            buffer.push(change, position);
        }
        Ok((Self { positions, sweep_at: 0 }, buffer.with_filter()))
    }

    /// Returns the journal's length as a multiple of `Pace::round_bytes`.
    fn rounds(&self, pace: Pace) -> f64 {
        (self.positions.end - self.positions.start) as f64 / pace.round_bytes as f64
    }

    /// Tells whether an extra commit must drain a part of `buffer` before `bytes` of new changes
    /// are committed. That is so if `buffer` is too large for one commit, and either the journal is
    /// too long or the new changes are to bypass the buffer.
    pub(crate) fn is_behind(&self, buffer: &ChangeBuffer, bytes: usize, pace: Pace) -> bool {
        buffer.len() > pace.swept_max && (pace.is_direct(bytes) || self.rounds(pace) > ROUNDS_MAX)
    }

    /// Journals the sorted `changes`, and moves a proportional part of the `old` buffer into the
    /// indexes (the *sweep*). Returns the new buffer. Without changes, it sweeps as much as `pace`
    /// allows. A large batch of changes goes straight into the indexes, after all of `old`.
    pub(crate) fn commit(
        &mut self,
        txn: &mut WriteTxn<'_>,
        old: &ChangeBuffer,
        changes: &[Change<'_>],
        pace: Pace,
    ) -> ChangeBuffer {
        assert!(
            changes.is_sorted_by(Change::is_before),
            "the changes of a commit are out of order"
        );
        assert!(changes.iter().all(|it| BUFFERED.contains(&it.table)), "a table is not buffered");
        assert!(old.is_empty() || !self.positions.is_empty(), "the journal lacks the buffer");

        let bytes = changes.iter().map(Change::weight).sum::<usize>();
        let buffer = if pace.is_direct(bytes) && old.len() <= pace.swept_max {
            old.sweep(txn, 0..old.len());
            txn.write_indexes(changes);
            ChangeBuffer::default()
        } else {
            let newer = self.append(&mut txn.raw, changes);
            let swept = self.next_sweep(old.len(), bytes, pace);
            old.sweep(txn, swept.clone());
            let buffer = old.merged(&swept, &newer);
            self.sweep_at = match old.change_at(swept.end) {
                Some(Change { table, key, .. }) => {
                    buffer.place(0..buffer.len(), table, key, /* includes_key */ false)
                }
                None => 0,
            };
            buffer
        };

        let oldest_piece = buffer.slots.iter().map(|slot| slot.piece).min();
        self.trim(&mut txn.raw, oldest_piece.unwrap_or(self.positions.end));
        buffer
    }

    /// Returns which of the `buffered` changes to sweep in a commit that has journaled `new_bytes`.
    fn next_sweep(&self, buffered: usize, new_bytes: usize, pace: Pace) -> Range<usize> {
        let wanted = if new_bytes == 0 {
            buffered
        } else {
            // The keys just ahead of the sweep have waited longest and have twice the average
            // density of changes, hence the factor 2.
            let share = 2.0 * (new_bytes as f64 + PIECE_OVERHEAD as f64) / pace.round_bytes as f64;
            // Sweep faster if the journal is too long.
            let haste = self.rounds(pace).max(1.0).powi(2);
            ((share * haste).min(1.0) * buffered as f64) as usize + 1
        };
        let start = if self.sweep_at < buffered { self.sweep_at } else { 0 };
        let end = start + wanted.min(pace.swept_max);
        start..end.min(buffered)
    }

    /// Writes changes as new journal records, and returns them as a buffer without a filter.
    fn append(&mut self, txn: &mut RawTxn<'_>, changes: &[Change<'_>]) -> ChangeBuffer {
        let mut buffer = ChangeBuffer::default();
        let mut written = 0;
        let mut frame = Vec::new();
        for (at, change) in changes.iter().enumerate() {
            buffer.push(*change, self.positions.end);
            let piece = &buffer.bytes[written..];
            if piece.len() >= PIECE_BYTES || at + 1 == changes.len() {
                let key = piece_key(self.positions.end);
                compress(piece, &[], /* expects_small */ false, &mut frame);
                txn.put(Table::Rows, &key, &seal(&key, &[&frame]));
                self.positions.end += PIECE_OVERHEAD + piece.len() as u64;
                written = buffer.bytes.len();
            }
        }
        buffer
    }

    /// Deletes the journal records before position `first`.
    fn trim(&mut self, txn: &mut RawTxn<'_>, first: u64) {
        if first <= self.positions.start {
            return;
        }
        let from = piece_key(self.positions.start);
        let to = piece_key(first);
        let old =
            txn.scan(Table::Rows, Bound::Included(&from), Bound::Excluded(&to), Order::Ascending);
        let keys = Vec::from_iter(old.map(|(key, _)| key.to_vec()));
        for key in keys {
            txn.delete(Table::Rows, &key);
        }
        self.positions.start = first;
    }
}
