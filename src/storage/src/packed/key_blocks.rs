//! A *key block* holds consecutive entries of [`Table::Keys`] in one page. Neighbouring keys mostly
//! begin alike, so each entry stores only the rest of its key. The first entry stores its whole
//! key.
//!
//! ```text
//!   key block  crc │ entries
//!   entry      shared u8 │ length of the suffix u8 │ suffix │ length of the value (varint) │ value
//! ```
//!
//! A key begins with `shared` bytes of the previous key. The suffix follows them.
//!
//! Invariants:
//! - A key block is stored under its last key, and key blocks do not overlap.
//! - The tree of [`Table::Keys`] keeps the keys that are too long for a key block.

use std::cmp::Ordering;
use std::ops::{Bound, Range, RangeBounds};

use prost::encoding::{decode_varint, encode_varint};

use super::super::error::StorageError;
use super::super::lmdb::{Cursor, Order, RawTxn};
use super::super::schema::Table;
use super::block::{PAGE_HEADER_BYTES, common_prefix};
use super::change_buffer::Change;
use super::rows::bound_key;
use super::{KEY_BLOCKS, PhysicalRows, physical, seal, unseal};

/// The longest key in a key block.
pub(super) const KEY_BYTES_MAX: usize = u8::MAX as usize;

/// A write rebuilds about this many adjacent key blocks at a time, to bound its memory. Keys that
/// are appended after the last block are not limited.
const STREAK_BLOCKS_MAX: usize = 64;

/// The approximate overhead of an entry in an LMDB tree, besides its key and value.
const TREE_ENTRY_BYTES: usize = 40;

const END: Bound<&[u8]> = Bound::Excluded(&[KEY_BLOCKS + 1]);

#[cold]
fn damaged() -> StorageError {
    StorageError::Corruption("a block of table keys cannot be decoded".into())
}

/// Takes the next entry: the length of the shared prefix, the rest of the key, and the value.
#[inline]
fn take_entry<'t>(entries: &mut &'t [u8]) -> Option<(usize, &'t [u8], &'t [u8])> {
    let (&[shared, len], rest) = entries.split_first_chunk()?;
    let (suffix, mut rest) = rest.split_at_checked(len.into())?;
    let len = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
    let value;
    (value, *entries) = rest.split_at_checked(len)?;
    Some((shared.into(), suffix, value))
}

/// The entries of one verified key block.
#[derive(Default)]
struct Decoded<'t> {
    /// The full keys, concatenated.
    keys: Vec<u8>,
    /// For each entry, the range of its key in `keys`, and its value.
    entries: Vec<(Range<usize>, &'t [u8])>,
}

impl<'t> Decoded<'t> {
    /// Verifies and decodes the key block stored under `name`, reusing the buffers.
    fn read(&mut self, name: &[u8], stored: &'t [u8]) -> Result<(), StorageError> {
        let (mut rest, mut last) = (unseal(name, stored)?, 0..0);
        self.keys.clear();
        self.entries.clear();
        while !rest.is_empty() {
            let entry = take_entry(&mut rest).filter(|entry| entry.0 <= last.len());
            let (shared, suffix, value) = entry.ok_or_else(damaged)?;
            self.keys.extend_from_within(last.start..last.start + shared);
            self.keys.extend_from_slice(suffix);
            last = last.end..self.keys.len();
            self.entries.push((last.clone(), value));
        }
        Ok(())
    }

    fn entry(&self, at: usize) -> (&[u8], &'t [u8]) {
        let (key, value) = &self.entries[at];
        (&self.keys[key.clone()], value)
    }

    /// Returns the number of leading entries whose keys satisfy a condition.
    fn count_while(&self, holds: impl Fn(&[u8]) -> bool) -> usize {
        self.entries.partition_point(|(key, _)| holds(&self.keys[key.clone()]))
    }
}

enum Search<'t> {
    Found(&'t [u8]),
    /// The key is absent, and sorts before the first entry.
    Before,
    /// The key is absent, and sorts between two entries.
    Between,
}

/// Searches prefix-compressed entries without reconstructing their keys. Returns `None` if the
/// entries are damaged or end before the key.
#[inline]
fn search<'t>(mut entries: &'t [u8], key: &[u8]) -> Option<Search<'t>> {
    // Invariant: the previous entry is less than `key`, and shares `matched` bytes with it.
    let (mut matched, mut absent) = (0, Search::Before);
    loop {
        let (shared, suffix, value) = take_entry(&mut entries)?;
        match shared.cmp(&matched) {
            // This entry differs from `key` just as the previous one does, so it is less too.
            Ordering::Greater => {}
            // This entry exceeds the previous one within the matched bytes, so it is past `key`.
            Ordering::Less => return Some(absent),
            Ordering::Equal => {
                let common = common_prefix(suffix, &key[matched..]);
                matched += common;
                match suffix.get(common).cmp(&key.get(matched)) {
                    Ordering::Less => {}
                    Ordering::Equal => return Some(Search::Found(value)),
                    Ordering::Greater => return Some(absent),
                }
            }
        }
        absent = Search::Between;
    }
}

impl<'t> PhysicalRows<'t> {
    /// Looks up a key in the key blocks. On a miss, it verifies that damage does not hide the key.
    /// On a hit, the caller verifies the value's checksum.
    pub(crate) fn key(self, key: &[u8]) -> Result<Option<&'t [u8]>, StorageError> {
        if key.len() > KEY_BYTES_MAX {
            return Ok(None);
        }
        let start = physical(KEY_BLOCKS, key);
        if let Some((name, stored)) = self.tree.seek(&start)? {
            match stored.get(4..).and_then(|entries| search(entries, key)) {
                Some(Search::Found(value)) => return Ok(Some(value)),
                Some(Search::Before) => {}
                Some(Search::Between) => return unseal(name, stored).map(|_| None),
                None => return Err(damaged()),
            }
        }
        self.tree.check_place(&start).map(|()| None)
    }

    /// Scans the key blocks from the one that ends at or after `from`.
    fn key_blocks(
        self,
        from: &[u8],
        to: Bound<&[u8]>,
        order: Order,
    ) -> Result<Cursor<'t>, StorageError> {
        // No key in a key block exceeds `KEY_BYTES_MAX`, so truncating `from` to one byte more
        // changes no comparison.
        let from = physical(KEY_BLOCKS, &from[..from.len().min(KEY_BYTES_MAX + 1)]);
        Ok(self.tree.cursor(Bound::Included(&from), to, order)?.without_read_ahead())
    }

    /// Scans the entries of the key blocks between two bounds.
    pub(crate) fn scan_keys(
        self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        order: Order,
    ) -> Result<KeyScan<'t>, StorageError> {
        // Key blocks are stored under their last key, so a descending scan must start at the first
        // one that ends at or after `to`.
        let last = match (order, bound_key(to)) {
            (Order::Descending, Some(to)) => self.key_blocks(to, END, Order::Ascending)?.next()?,
            _ => None,
        };
        let last = last.map_or(END, |(name, _)| Bound::Included(name));
        Ok(KeyScan {
            blocks: Some(self.key_blocks(bound_key(from).unwrap_or_default(), last, order)?),
            open: Decoded::default(),
            left: 0..0,
            bounds: (from.map(<[u8]>::to_vec), to.map(<[u8]>::to_vec)),
            order,
        })
    }
}

pub(crate) struct KeyScan<'t> {
    /// The remaining key blocks, or `None` once the scan has reached its bound.
    blocks: Option<Cursor<'t>>,
    open: Decoded<'t>,
    left: Range<usize>,
    bounds: (Bound<Vec<u8>>, Bound<Vec<u8>>),
    order: Order,
}

impl<'t> KeyScan<'t> {
    #[inline]
    pub(crate) fn next(&mut self) -> Result<Option<(Vec<u8>, &'t [u8])>, StorageError> {
        while self.left.is_empty() {
            let block = self.blocks.as_mut().map(Cursor::next).transpose()?;
            let Some((name, stored)) = block.flatten() else { return Ok(None) };
            self.open.read(name, stored)?;
            let [from, to] =
                [&self.bounds.0, &self.bounds.1].map(|it| it.as_ref().map(Vec::as_slice));
            let contains = RangeBounds::<[u8]>::contains;
            self.left = self.open.count_while(|key| !contains(&(from, Bound::Unbounded), key))
                ..self.open.count_while(|key| contains(&(Bound::Unbounded, to), key));
            if self.order == Order::Ascending && self.left.end < self.open.entries.len() {
                self.blocks = None;
            }
        }
        let at =
            if self.order == Order::Ascending { self.left.next() } else { self.left.next_back() };
        Ok(at.map(|at| self.open.entry(at)).map(|(key, value)| (key.to_vec(), value)))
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
    /// The most bytes of entries in a key block, unless it has only one.
    bytes_max: usize,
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
        let (before, shared) = (self.entries.len(), common_prefix(&self.last, key));
        assert!(key.len() <= KEY_BYTES_MAX, "a key of {} bytes in a key block", key.len());
        self.entries.extend_from_slice(&[shared as u8, (key.len() - shared) as u8]);
        self.entries.extend_from_slice(&key[shared..]);
        encode_varint(value.len() as u64, &mut self.entries);
        self.entries.extend_from_slice(value);
        if before > 0 && self.entries.len() > self.bytes_max {
            self.entries.truncate(before);
            self.close();
            return self.add(key, value);
        }
        key.clone_into(&mut self.last);
        self.size.expanded += KeyBytes::of_entry(key, value);
    }

    /// Appends the puts among `changes`. Deletions produce no entry.
    fn apply(&mut self, changes: &[Change<'_>]) {
        for (_, key, value) in changes {
            value.iter().for_each(|value| self.add(key, value));
        }
    }

    /// Finishes the key block that is being filled, unless it is empty.
    fn close(&mut self) {
        if !self.entries.is_empty() {
            let name = physical(KEY_BLOCKS, &self.last);
            let stored = seal(&name, &[&self.entries]);
            self.size.stored += stored.len() as u64;
            self.new.push((name, stored));
            self.entries.clear();
            self.last.clear();
        }
    }

    /// Merges changes into the key block of the first change. It continues with the following
    /// blocks while they have changes too, or fit into the unfinished block. Returns the remaining
    /// changes.
    fn merge<'c, 'a>(
        &mut self,
        physical: PhysicalRows<'_>,
        mut changes: &'c [Change<'a>],
    ) -> Result<&'c [Change<'a>], StorageError> {
        let mut blocks = physical.key_blocks(changes[0].1, END, Order::Ascending)?;
        let mut block = match blocks.next()? {
            // The changes sort after all existing keys, so extend the last key block.
            None => physical.key_blocks(&[], END, Order::Descending)?.next()?,
            first => first,
        };
        let mut decoded = Decoded::default();
        while let Some((name, stored)) = block {
            decoded.read(name, stored)?;
            self.old.push(name.to_vec());
            self.size.stored = self.size.stored.saturating_sub(stored.len() as u64);
            for (key, value) in (0..decoded.entries.len()).map(|at| decoded.entry(at)) {
                self.size.expanded =
                    self.size.expanded.saturating_sub(KeyBytes::of_entry(key, value));
                let (own, rest) =
                    changes.split_at(changes.iter().take_while(|it| it.1 <= key).count());
                self.apply(own);
                if own.last().is_none_or(|change| change.1 != key) {
                    self.add(key, value);
                }
                changes = rest;
            }
            block = blocks.next()?;
            if let Some((name, stored)) = block {
                let is_changed = changes.first().is_some_and(|change| *change.1 <= name[1..]);
                let fits =
                    !self.entries.is_empty() && self.entries.len() + stored.len() <= self.bytes_max;
                if !(fits || (is_changed && self.old.len() < STREAK_BLOCKS_MAX)) {
                    return Ok(changes);
                }
            }
        }
        self.apply(changes);
        Ok(&[])
    }
}

/// Writes sorted `changes` into key blocks of `page_bytes` each, and updates their total `size`. No
/// key may be longer than `KEY_BYTES_MAX`.
///
/// Adjacent changed key blocks are refilled together, so that all but the last fill a page. A small
/// last block can share its page.
pub(super) fn write_keys(
    txn: &mut RawTxn<'_>,
    mut changes: &[Change<'_>],
    page_bytes: usize,
    size: &mut KeyBytes,
) -> Result<(), StorageError> {
    assert!(changes.iter().all(|it| it.0 == Table::Keys), "another table gets key blocks");
    assert!(changes.is_sorted_by(|a, b| a.1 < b.1), "the changes of keys are out of order");
    while !changes.is_empty() {
        let bytes_max = page_bytes - PAGE_HEADER_BYTES - size_of::<u32>();
        let mut streak = Streak { bytes_max, size: *size, ..Streak::default() };
        changes = streak.merge(txn.physical(), changes)?;
        streak.close();
        *size = streak.size;
        for name in &streak.old {
            if streak.new.binary_search_by(|new| new.0.cmp(name)).is_err() {
                txn.delete(Table::Rows, name);
            }
        }
        streak.new.iter().for_each(|(name, stored)| txn.put(Table::Rows, name, stored));
    }
    Ok(())
}
