//! A *key block* holds consecutive entries of an index, usually in one page. Neighbouring keys
//! mostly begin alike, so each entry stores only the rest of its key. The first entry stores its
//! whole key.
//!
//! ```text
//!   key block  crc │ entries
//!   entry      shared u8 │ length of the suffix u8 │ suffix │ length of the value (varint) │ value
//! ```
//!
//! A key begins with `shared` bytes of the previous key. The suffix follows them. If one of the two
//! numbers exceeds 255, both bytes are 0, and two varints follow.
//!
//! Each key block belongs to a [`Run`]. It is stored under its *name*, which is at least its last
//! key and less than the first key of the run's next block. The name is the last key itself if
//! that is short.

use std::cmp::Ordering;
use std::ops::{Bound, Range};

use prost::encoding::encode_varint;

use super::super::error::StorageError;
use super::super::lmdb::{Cursor, Order, RawTxn};
use super::super::long_keys::ROW_KEY_MAX;
use super::super::schema::{RUNS, Table};
use super::block::{PAGE_HEADER_BYTES, common_prefix};
use super::change_buffer::Change;
use super::heads::take_len;
use super::rows::bound_key;
use super::{KEY_BLOCKS, PhysicalRows, physical, seal, unseal};

/// A key block whose last key is longer than this gets a shorter name, if there is one.
const SHORT_KEY_BYTES: usize = u8::MAX as usize;

/// The whole keys of a block take at most this many pages, unless it has only one.
const DECODED_PAGES_MAX: usize = 32;

/// A key block grows by further pages until it has this many entries.
const ENTRIES_MIN: usize = 4;

/// A write rebuilds about this many adjacent key blocks at a time, to bound its memory. Keys that
/// are appended after the last block are not limited.
const STREAK_BLOCKS_MAX: usize = 64;

/// The approximate overhead of an entry in an LMDB tree, besides its key and value.
const TREE_ENTRY_BYTES: usize = 40;

/// Identifies a sorted sequence of key blocks. See `runs.rs`.
#[derive(Clone, Copy)]
pub(crate) struct Run {
    pub(super) table: Table,
    pub(super) number: u32,
}

impl Run {
    /// Returns the LMDB key of the block that is called `name`.
    #[inline]
    fn physical(self, name: &[u8]) -> Vec<u8> {
        match (self.table, self.number) {
            (Table::Keys, 0) => physical(KEY_BLOCKS, name),
            _ => [&[RUNS, self.table.number()][..], &self.number.to_be_bytes(), name].concat(),
        }
    }

    /// Returns the least LMDB key after those of this run.
    fn end(self) -> Vec<u8> {
        match (self.table, self.number) {
            (Table::Keys, 0) => vec![KEY_BLOCKS + 1],
            _ => Self { number: self.number + 1, ..self }.physical(&[]),
        }
    }
}

#[cold]
fn damaged() -> StorageError {
    StorageError::Corruption("a block of table keys cannot be decoded".into())
}

/// An entry as it is stored.
struct Entry<'t> {
    /// How many bytes its key shares with the previous one.
    shared: usize,
    suffix: &'t [u8],
    value: &'t [u8],
}

/// Takes the next entry. Returns `None` if it is damaged.
#[inline(always)]
fn take_entry<'t>(entries: &mut &'t [u8]) -> Option<Entry<'t>> {
    let lengths = entries.split_off(..2)?;
    let mut shared = usize::from(lengths[0]);
    let mut suffix_len = usize::from(lengths[1]);
    if shared == 0 && suffix_len == 0 {
        shared = take_len(entries)?;
        suffix_len = take_len(entries)?;
    }
    let suffix = entries.split_off(..suffix_len)?;
    let value_len = take_len(entries)?;
    let value = entries.split_off(..value_len)?;
    Some(Entry { shared, suffix, value })
}

/// Reverses [`take_entry`].
fn append_entry(Entry { shared, suffix, value }: Entry<'_>, out: &mut Vec<u8>) {
    if let Ok(shared) = u8::try_from(shared)
        && let Ok(suffix_len) = u8::try_from(suffix.len())
    {
        out.extend_from_slice(&[shared, suffix_len]);
    } else {
        out.extend_from_slice(&[0, 0]);
        encode_varint(shared as u64, out);
        encode_varint(suffix.len() as u64, out);
    }
    out.extend_from_slice(suffix);
    encode_varint(value.len() as u64, out);
    out.extend_from_slice(value);
}

/// The entries of one verified key block.
#[derive(Default)]
struct Decoded<'t> {
    /// The full keys, concatenated.
    keys: Vec<u8>,
    entries: Vec<DecodedEntry<'t>>,
}

struct DecodedEntry<'t> {
    /// The range of its key in [`Decoded::keys`].
    key: Range<usize>,
    value: &'t [u8],
}

impl<'t> Decoded<'t> {
    /// Verifies the key block stored under `name`, and decodes its entries between two bounds.
    /// Returns whether it has later entries.
    fn read(
        &mut self,
        name: &[u8],
        stored: &'t [u8],
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
    ) -> Result<bool, StorageError> {
        let all = unseal(name, stored)?;
        let prefix_bytes = if name[0] == KEY_BLOCKS { 1 } else { 2 + size_of::<u32>() };
        let ends_before_to = bound_key(to).is_some_and(|to| *to > name[prefix_bytes..]);
        let place = |key| search(all, key).map(|found| found.bytes).ok_or_else(damaged);
        let start = match from {
            Bound::Included(key) => place(key)?.start,
            Bound::Excluded(key) => place(key)?.end,
            Bound::Unbounded => 0,
        };
        let end = match to {
            _ if ends_before_to => all.len(),
            Bound::Included(key) => place(key)?.end,
            Bound::Excluded(key) => place(key)?.start,
            Bound::Unbounded => all.len(),
        };

        // The bound lies between two entries, so it has the bytes that they share.
        bound_key(from).unwrap_or_default().clone_into(&mut self.keys);
        let mut rest = &all[start.min(end)..end];
        let mut last = 0..self.keys.len();
        self.entries.clear();
        self.entries.reserve(rest.len() / 16);
        self.keys.reserve(2 * rest.len());
        while !rest.is_empty() {
            let Entry { shared, suffix, value } = take_entry(&mut rest).ok_or_else(damaged)?;
            if shared > last.len() {
                return Err(damaged());
            }
            self.keys.extend_from_within(last.start..last.start + shared);
            self.keys.extend_from_slice(suffix);
            last = last.end..self.keys.len();
            self.entries.push(DecodedEntry { key: last.clone(), value });
        }
        Ok(end < all.len())
    }

    fn entry(&self, at: usize) -> (&[u8], &'t [u8]) {
        let DecodedEntry { key, value } = &self.entries[at];
        (&self.keys[key.clone()], value)
    }
}

/// The result of [`search`].
struct Found<'t> {
    /// The bytes that the key's entry occupies, or the empty range where it would be.
    bytes: Range<usize>,
    value: Option<&'t [u8]>,
}

/// Searches prefix-compressed entries without reconstructing their keys. Returns `None` if the
/// entries are damaged.
#[inline]
fn search<'t>(all: &'t [u8], key: &[u8]) -> Option<Found<'t>> {
    // Invariant: the previous entry is less than `key`, and shares `matched` bytes with it.
    let mut matched = 0;
    let mut at = 0;
    let mut rest = all;
    while !rest.is_empty() {
        let Entry { shared, suffix, value } = take_entry(&mut rest)?;
        let end = all.len() - rest.len();
        match shared.cmp(&matched) {
            // This entry differs from `key` just as the previous one does, so it is less too.
            Ordering::Greater => {}
            // This entry exceeds the previous one within the matched bytes, so it is past `key`.
            Ordering::Less => break,
            Ordering::Equal => {
                let common = common_prefix(suffix, &key[matched..]);
                matched += common;
                match suffix.get(common).cmp(&key.get(matched)) {
                    Ordering::Less => {}
                    Ordering::Equal => return Some(Found { bytes: at..end, value: Some(value) }),
                    Ordering::Greater => break,
                }
            }
        }
        at = end;
    }
    Some(Found { bytes: at..at, value: None })
}

impl<'t> PhysicalRows<'t> {
    /// Looks up a key in one run. On a miss, it verifies that damage does not hide the key. The
    /// caller verifies the checksum of a value of [`Table::Keys`].
    pub(super) fn key(self, run: Run, key: &[u8]) -> Result<Option<&'t [u8]>, StorageError> {
        let whole = run.physical(key);
        let prefix = &whole[..whole.len() - key.len()];
        let start = &whole[..whole.len().min(ROW_KEY_MAX)];
        let block = match self.tree.seek(start)? {
            // This row holds several long names, which only a cursor can tell apart.
            Some((name, _)) if name.len() == ROW_KEY_MAX => self.key_blocks(run, key)?.next()?,
            found => found.filter(|(name, _)| name.starts_with(prefix) && *name >= start),
        };

        if let Some((name, stored)) = block {
            let entries = stored.get(4..).ok_or_else(damaged)?;
            let found = search(entries, key).ok_or_else(damaged)?;
            // A value's own checksum does not prove to which run it belongs, so only a hit in the
            // first run of `Keys` skips the block's checksum.
            if found.value.is_some() && prefix == [KEY_BLOCKS] {
                return Ok(found.value);
            }
            unseal(name, stored)?;
            // The block cannot vouch for the absence of a key that precedes all its entries.
            if found.bytes.end > 0 {
                return Ok(found.value);
            }
        }
        self.tree.check_place(start).map(|()| None)
    }

    /// Scans the blocks of a run whose names are at least `from`.
    fn key_blocks(self, run: Run, from: &[u8]) -> Result<Cursor<'t>, StorageError> {
        self.key_blocks_to(run, from, None, Order::Ascending)
    }

    /// Like `key_blocks`, up to the block with the LMDB key `last`.
    fn key_blocks_to(
        self,
        run: Run,
        from: &[u8],
        last: Option<&[u8]>,
        order: Order,
    ) -> Result<Cursor<'t>, StorageError> {
        let from = run.physical(from);
        let end = run.end();
        let to = last.map_or(Bound::Excluded(&end[..]), Bound::Included);
        Ok(self.tree.cursor(Bound::Included(&from), to, order)?.without_read_ahead())
    }

    /// Scans the entries of a run between two bounds.
    pub(crate) fn scan_keys(
        self,
        run: Run,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        order: Order,
    ) -> Result<KeyScan<'t>, StorageError> {
        // A descending scan starts at the first block whose name is at least `to`.
        let last = match (order, bound_key(to)) {
            (Order::Descending, Some(to)) => self.key_blocks(run, to)?.next()?,
            _ => None,
        };
        let first = bound_key(from).unwrap_or_default();
        let last = last.map(|(name, _)| name);
        Ok(KeyScan {
            blocks: Some(self.key_blocks_to(run, first, last, order)?),
            open: Decoded::default(),
            left: 0..0,
            from: from.map(<[u8]>::to_vec),
            to: to.map(<[u8]>::to_vec),
            order,
        })
    }
}

pub(crate) struct KeyScan<'t> {
    /// The remaining key blocks, or `None` once the scan has reached its bound.
    blocks: Option<Cursor<'t>>,
    open: Decoded<'t>,
    left: Range<usize>,
    from: Bound<Vec<u8>>,
    to: Bound<Vec<u8>>,
    order: Order,
}

type KeyAndValue<'t> = (Vec<u8>, &'t [u8]);

impl<'t> KeyScan<'t> {
    #[inline]
    pub(crate) fn next(&mut self) -> Result<Option<KeyAndValue<'t>>, StorageError> {
        while self.left.is_empty() {
            let Some(blocks) = &mut self.blocks else { return Ok(None) };
            let Some((name, stored)) = blocks.next()? else { return Ok(None) };
            let from = self.from.as_ref().map(Vec::as_slice);
            let to = self.to.as_ref().map(Vec::as_slice);
            let has_later = self.open.read(name, stored, from, to)?;
            self.left = 0..self.open.entries.len();
            if self.order == Order::Ascending && has_later {
                self.blocks = None;
            }
        }

        let Some(at) = self.order.take_next(&mut self.left) else { return Ok(None) };
        let (key, value) = self.open.entry(at);
        Ok(Some((key.to_vec(), value)))
    }
}

/// The size of the key blocks.
#[derive(Clone, Copy, Default)]
pub(crate) struct KeyBytes {
    pub stored: u64,
    /// The estimated size of the same entries in a plain LMDB tree, without prefix compression.
    pub expanded: u64,
}

impl KeyBytes {
    fn of_entry(key: &[u8], value: &[u8]) -> u64 {
        (TREE_ENTRY_BYTES + key.len() + value.len()) as u64
    }
}

/// Rebuilds a sequence of adjacent key blocks with changes applied.
#[derive(Default)]
struct Streak {
    /// What the LMDB keys of the run begin with.
    prefix: Vec<u8>,
    page_bytes: usize,
    /// The most bytes of `entries`.
    bytes_max: usize,
    /// The number of `entries`, and the length of their whole keys.
    count: usize,
    decoded_bytes: usize,
    /// The LMDB keys of the replaced key blocks.
    old: Vec<Vec<u8>>,
    /// The LMDB keys and values of the complete key blocks.
    new: Vec<(Vec<u8>, Vec<u8>)>,
    /// The encoded entries of the key block that is being filled.
    entries: Vec<u8>,
    /// The last key in `entries`.
    last: Vec<u8>,
    size: KeyBytes,
}

impl Streak {
    /// Appends an entry. If it does not fit, it starts a new key block.
    fn add(&mut self, key: &[u8], value: &[u8]) {
        let before = self.entries.len();
        let shared = common_prefix(&self.last, key);
        append_entry(Entry { shared, suffix: &key[shared..], value }, &mut self.entries);
        self.decoded_bytes += key.len();
        if self.count < ENTRIES_MIN {
            // A name that is too long for LMDB is stored with the block.
            let name_bytes = if shared >= ROW_KEY_MAX { key.len() + TREE_ENTRY_BYTES } else { 0 };
            let extra = PAGE_HEADER_BYTES + size_of::<u32>() + name_bytes;
            self.bytes_max = (self.entries.len() + extra).next_multiple_of(self.page_bytes) - extra;
        }
        self.count += 1;

        let is_full = self.entries.len() > self.bytes_max
            || self.decoded_bytes > DECODED_PAGES_MAX * self.page_bytes;
        if before > 0 && is_full {
            self.entries.truncate(before);
            self.close(&key[..key.len() - 1]);
            return self.add(key, value);
        }

        key.clone_into(&mut self.last);
        self.size.expanded += KeyBytes::of_entry(key, value);
    }

    /// Appends the puts among `changes`. Deletions produce no entry.
    fn apply(&mut self, changes: &[Change<'_>]) {
        for change in changes {
            if let Some(value) = change.value {
                self.add(change.key, value);
            }
        }
    }

    /// Finishes the key block that is being filled, unless it is empty. `separator` is less than
    /// all later keys. If the last key is long and does not exceed it, its beginning is the name.
    fn close(&mut self, separator: &[u8]) {
        if self.entries.is_empty() {
            return;
        }
        let shared = common_prefix(separator, &self.last);
        let separator = separator.get(..=shared).unwrap_or(separator);
        let is_better = self.last.len() > SHORT_KEY_BYTES && self.last[..] <= *separator;
        let name = if is_better { separator } else { &self.last[..] };

        let key = [&self.prefix[..], name].concat();
        let stored = seal(&key, &[&self.entries]);
        self.size.stored += stored.len() as u64;
        self.new.push((key, stored));

        self.entries.clear();
        self.last.clear();
        self.count = 0;
        self.decoded_bytes = 0;
    }

    /// Merges changes into the key block of the first change. It continues with the following
    /// blocks while they have changes too, or fit into the unfinished block. Returns the remaining
    /// changes.
    fn merge<'c, 'a>(
        &mut self,
        physical: PhysicalRows<'_>,
        run: Run,
        mut changes: &'c [Change<'a>],
    ) -> Result<&'c [Change<'a>], StorageError> {
        let mut blocks = physical.key_blocks(run, changes[0].key)?;
        let mut block = match blocks.next()? {
            // The changes sort after all existing keys, so extend the last key block.
            None => physical.key_blocks_to(run, &[], None, Order::Descending)?.next()?,
            first => first,
        };

        let mut decoded = Decoded::default();
        while let Some((name, stored)) = block {
            decoded.read(name, stored, Bound::Unbounded, Bound::Unbounded)?;
            self.old.push(name.to_vec());
            self.size.stored = self.size.stored.saturating_sub(stored.len() as u64);

            let own = take_up_to(&mut changes, &name[self.prefix.len()..]);
            self.merge_block(&decoded, own);

            block = blocks.next()?;
            if let Some((name, stored)) = block
                && !self.continues_with(name, stored, changes)
            {
                return Ok(changes);
            }
        }
        self.apply(changes);
        Ok(&[])
    }

    /// Appends the entries of an `old` key block, with `changes` applied to them.
    fn merge_block(&mut self, old: &Decoded<'_>, mut changes: &[Change<'_>]) {
        for at in 0..old.entries.len() {
            let (key, value) = old.entry(at);
            self.size.expanded = self.size.expanded.saturating_sub(KeyBytes::of_entry(key, value));
            let applied = take_up_to(&mut changes, key);
            self.apply(applied);
            let is_changed = applied.last().is_some_and(|change| change.key == key);
            if !is_changed {
                self.add(key, value);
            }
        }
        self.apply(changes);
    }

    /// Returns `true` if the next key block, which is stored under `name`, should be rebuilt too.
    fn continues_with(&self, name: &[u8], stored: &[u8], changes: &[Change<'_>]) -> bool {
        let last_key = name.get(self.prefix.len()..);
        let is_changed = changes.first().is_some_and(|change| Some(change.key) <= last_key);
        let fits = !self.entries.is_empty()
            && self.entries.len() + stored.len() <= self.bytes_max
            && 4 * self.decoded_bytes < DECODED_PAGES_MAX * self.page_bytes;
        (fits || is_changed) && self.old.len() < STREAK_BLOCKS_MAX
    }

    /// Finishes the last key block, with a name that keeps it before the run's next block.
    fn close_last(&mut self) {
        let old_name = self.old.last().map(|key| key[self.prefix.len()..].to_vec());
        match old_name {
            Some(old_name) if old_name >= self.last => self.close(&old_name),
            // Only at the end of the run can a key exceed the old name.
            _ => self.close(&[u8::MAX]),
        }
    }

    /// Replaces the old key blocks with the new ones. A block that is unchanged is not written.
    fn store(&self, txn: &mut RawTxn<'_>) {
        for name in &self.old {
            let is_reused = self.new.binary_search_by(|(new, _)| new.cmp(name)).is_ok();
            if !is_reused {
                txn.delete(Table::Rows, name);
            }
        }
        for (name, stored) in &self.new {
            if !self.old.contains(name) || txn.get(Table::Rows, name) != Some(stored) {
                txn.put(Table::Rows, name, stored);
            }
        }
    }
}

/// Takes the first of the sorted `changes`, whose keys are at most `last`.
fn take_up_to<'c, 'a>(changes: &mut &'c [Change<'a>], last: &[u8]) -> &'c [Change<'a>] {
    let count = changes.iter().take_while(|change| change.key <= last).count();
    changes.split_off(..count).expect("they were counted")
}

/// Writes sorted `changes` into a run, and updates its `size`.
///
/// Adjacent changed key blocks are refilled together, so that all but the last fill a page. A small
/// last block can share its page.
pub(super) fn write_keys(
    txn: &mut RawTxn<'_>,
    run: Run,
    mut changes: &[Change<'_>],
    page_bytes: usize,
    size: &mut KeyBytes,
) -> Result<(), StorageError> {
    assert!(changes.iter().all(|it| it.table == run.table), "a run gets the keys of another table");
    assert!(changes.is_sorted_by(|a, b| a.key < b.key), "the changes of keys are out of order");
    while !changes.is_empty() {
        let prefix = run.physical(&[]);
        let mut streak = Streak { prefix, page_bytes, size: *size, ..Streak::default() };
        changes = streak.merge(txn.physical(), run, changes)?;
        streak.close_last();
        *size = streak.size;
        streak.store(txn);
    }
    Ok(())
}
