//! A *list*: the long keys of one row, in order, with their values (see `long_keys.rs`).
//!
//! ```text
//! count: u32 | end of entry 0, 1, …: u32 each | entry 0 | entry 1 | …        (little-endian)
//! entry: key length: u32 | the whole key | value
//! ```
//! - The ends count from the beginning of the first entry.
//! - An entry contains the whole key, although all keys of a row have the same beginning. So a scan
//!   can return the key without copying it out of LMDB's map.
//! - The list has one checksum (`checksum.rs`). Every read still checks its bounds. So a damaged
//!   list is [`StorageError::Corruption`], and never a panic or a wrong slice of memory.

use std::ops::Range;

use super::error::StorageError;

#[derive(Clone, Copy)]
pub(super) struct LongKeyList<'t> {
    ends: &'t [u8],
    entries: &'t [u8],
}

impl<'t> LongKeyList<'t> {
    /// The list without entries, which is never stored.
    pub(super) const EMPTY: Self = Self { ends: &[], entries: &[] };

    /// Decodes the outer structure of a stored list.
    pub(super) fn parse(stored: &'t [u8]) -> Result<Self, StorageError> {
        let (count, rest) = stored.split_first_chunk::<4>().ok_or_else(corruption)?;
        let table = to_usize(*count).checked_mul(4).ok_or_else(corruption)?;
        let (ends, entries) = rest.split_at_checked(table).ok_or_else(corruption)?;
        Ok(Self { ends, entries })
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len() / 4
    }

    /// Returns the offset in `entries` at which entry `at` ends.
    fn end(&self, at: usize) -> Result<usize, StorageError> {
        let bytes = self.ends.get(at * 4..).and_then(|ends| ends.first_chunk::<4>());
        bytes.copied().map(to_usize).ok_or_else(corruption)
    }

    /// Returns the total size of the entries in an index range.
    pub(super) fn bytes(&self, part: &Range<usize>) -> Result<usize, StorageError> {
        let start = if part.start == 0 { 0 } else { self.end(part.start - 1)? };
        let end = if part.end == 0 { 0 } else { self.end(part.end - 1)? };
        end.checked_sub(start).ok_or_else(corruption)
    }

    /// Returns the key and value at an index below [`LongKeyList::len`].
    pub(super) fn entry(&self, at: usize) -> Result<(&'t [u8], &'t [u8]), StorageError> {
        let start = if at == 0 { 0 } else { self.end(at - 1)? };
        let entry = self.entries.get(start..self.end(at)?).ok_or_else(corruption)?;
        let (key_len, rest) = entry.split_first_chunk::<4>().ok_or_else(corruption)?;
        rest.split_at_checked(to_usize(*key_len)).ok_or_else(corruption)
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<&'t [u8]>, StorageError> {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = low + (high - low) / 2;
            let (found, value) = self.entry(middle)?;
            match found.cmp(key) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
                std::cmp::Ordering::Equal => return Ok(Some(value)),
            }
        }
        Ok(None)
    }
}

/// Copies a list with `key` set to `value`, or removed if `value` is `None`. Returns `None` if no
/// entry is left.
pub(super) fn merge(
    old: LongKeyList<'_>,
    key: &[u8],
    value: Option<&[u8]>,
) -> Result<Option<Vec<u8>>, StorageError> {
    let mut out = Builder::default();
    let mut new = value;
    for at in 0..old.len() {
        let (kept, kept_value) = old.entry(at)?;
        if kept >= key
            && let Some(value) = new.take()
        {
            out.push(key, value)?;
        }
        if kept != key {
            out.push(kept, kept_value)?;
        }
    }
    if let Some(value) = new {
        out.push(key, value)?;
    }
    Ok(out.finish())
}

/// Encodes the entries in the index range `part` as a new list. The range must not be empty.
pub(super) fn part(list: LongKeyList<'_>, part: Range<usize>) -> Result<Vec<u8>, StorageError> {
    let mut out = Builder::default();
    for at in part {
        let (key, value) = list.entry(at)?;
        out.push(key, value)?;
    }
    Ok(out.finish().expect("the part has an entry"))
}

#[derive(Default)]
struct Builder {
    ends: Vec<u8>,
    entries: Vec<u8>,
}

impl Builder {
    fn push(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        self.entries.extend_from_slice(&to_u32(key.len())?);
        self.entries.extend_from_slice(key);
        self.entries.extend_from_slice(value);
        self.ends.extend_from_slice(&to_u32(self.entries.len())?);
        Ok(())
    }

    fn finish(self) -> Option<Vec<u8>> {
        if self.ends.is_empty() {
            return None;
        }
        let count = to_u32(self.ends.len() / 4).expect("fewer entries than bytes");
        Some([&count[..], &self.ends, &self.entries].concat())
    }
}

fn to_usize(bytes: [u8; 4]) -> usize {
    usize::try_from(u32::from_le_bytes(bytes)).expect("a pointer has 32 bits at least")
}

fn to_u32(n: usize) -> Result<[u8; 4], StorageError> {
    let n = u32::try_from(n)
        .map_err(|_| StorageError::Engine("long keys with one beginning exceed 4 GiB".into()))?;
    Ok(n.to_le_bytes())
}

pub(super) fn corruption() -> StorageError {
    StorageError::Corruption("a row of long keys cannot be decoded".into())
}
