//! Any number of writes in bounded memory, for changes that are too large for a memtable.
//!
//! About each megabyte of writes becomes one sorted *segment* per table. The first segments stay on
//! the heap, and later ones go to temporary files. Segments whose keys continue in ascending order
//! form a *run*, so the tombstones of one range are one run, however many there are.
//!
//! ```text
//!   segment  the records │ the offset of each record │ the end of the last one
//!   record   crc │ length of the key │ 1 if it has a value, u8 │ key │ value
//! ```
//!
//! Numbers are little-endian u32. The crc is seeded with the record's number, counted from 1.

use std::fmt;
use std::ops::{Bound, Range};

use bytes::Bytes;
use mainstay_runtime::buggify;
use mainstay_runtime::swap::{Spool, Swap};

use super::error::StorageError;
use super::lmdb::Order;
use super::overlay::{Write, check_write};
use super::schema::Table;

const OPEN_BYTES_MAX: usize = 1 << 20;

/// A key, with its value or with `None` for a deletion.
type Record<'s> = (&'s [u8], Option<&'s [u8]>);

/// A set of writes. If a key is written twice, the later write wins.
#[derive(Clone, Default)]
pub struct Spilled {
    /// The runs of each table, the oldest first.
    runs: [Vec<Run>; Table::COUNT],
    /// The writes since the last call of `seal`.
    open: Vec<Write>,
    open_bytes: usize,
    swap: Swap,
    pub(super) heap_bytes: usize,
}

impl Spilled {
    pub fn new(swap: Swap) -> Self {
        Self { swap, ..Self::default() }
    }

    /// Adds a write. Readers are only sure to see it after [`Spilled::seal`].
    pub fn push(&mut self, write: Write) {
        assert_eq!(check_write(&write), Ok(()), "{write:?}");
        self.open_bytes +=
            size_of::<Write>() + write.key.len() + write.value.as_ref().map_or(0, Bytes::len);
        self.open.push(write);
        if self.open_bytes >= buggify!("store_spills_small_segments", 0, OPEN_BYTES_MAX) {
            self.seal();
        }
    }

    /// Makes all writes readable. It may wait for the disk.
    pub fn seal(&mut self) {
        let mut tables: [Vec<Write>; Table::COUNT] = Default::default();
        // Newest first, so that the stable sort and the deduplication keep the latest write.
        for write in std::mem::take(&mut self.open).into_iter().rev() {
            tables[write.table.slot()].push(write);
        }
        self.open_bytes = 0;

        for (table, mut writes) in Table::ALL.into_iter().zip(tables) {
            writes.sort_by(|a, b| a.key.cmp(&b.key));
            writes.dedup_by(|a, b| a.key == b.key);
            self.add_segment(table, &writes);
        }
    }

    /// Stores the strictly ascending `writes` of `table` as one segment, unless there are none.
    fn add_segment(&mut self, table: Table, writes: &[Write]) {
        let Some(first) = writes.first() else { return };
        let (bytes, heap_bytes) = encode(writes, Spool::new(self.remaining_swap()));
        self.heap_bytes += heap_bytes;
        // The commit of these writes needs disk space too.
        self.swap.spare_bytes += bytes.len() as u64;

        let runs = &mut self.runs[table.slot()];
        let continues_run = runs.last().is_some_and(|run| run.ends_before(&first.key));
        if !continues_run {
            runs.push(Run::default());
        }
        let run = runs.last_mut().expect("there is one");
        let start = run.len();
        run.0.push(Segment { bytes, records: start..start + writes.len() });
    }

    /// Returns the limits for the next segment, given the heap that the earlier ones use.
    fn remaining_swap(&self) -> Swap {
        let mut swap = self.swap.clone();
        // The entry is committed, so the disk's reserve is better than an OOM kill.
        if self.heap_bytes > swap.heap_bytes_max() {
            swap.spare_bytes = 0;
        }
        swap.heap_bytes = swap.heap_bytes.saturating_sub(self.heap_bytes);
        swap
    }

    /// Returns the last write of a key. `Some(None)` means that the key was removed.
    pub(super) fn get(
        &self,
        table: Table,
        key: &[u8],
    ) -> Result<Option<Option<&[u8]>>, StorageError> {
        for run in self.runs(table) {
            let at = run.partition_point(|it| it < key)?;
            if at < run.len()
                && let (found, value) = run.record(at)?
                && found == key
            {
                return Ok(Some(value));
            }
        }
        Ok(None)
    }

    /// Returns the runs of a table, the newest first.
    pub(super) fn runs(&self, table: Table) -> impl DoubleEndedIterator<Item = &Run> {
        assert!(self.open.is_empty(), "writes are read before they are sealed");
        self.runs[table.slot()].iter().rev()
    }

    /// Returns the segments of a table, the oldest first.
    pub(super) fn segments(&self, table: Table) -> impl Iterator<Item = &Segment> {
        self.runs(table).rev().flat_map(|run| &run.0)
    }

    /// Returns the size of the writes to some tables.
    pub(super) fn bytes(&self, tables: &[Table]) -> usize {
        tables.iter().flat_map(|table| self.segments(*table)).map(|it| it.bytes.len()).sum()
    }
}

impl fmt::Debug for Spilled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Spilled({} bytes on the heap)", self.heap_bytes)
    }
}

fn encode(writes: &[Write], mut spool: Spool) -> (Bytes, usize) {
    let number = |it: usize| u32::try_from(it).expect("a segment is small").to_le_bytes();
    let mut offsets = vec![number(0)];
    let mut body = Vec::new();
    for (index, Write { key, value, .. }) in (1..).zip(writes) {
        body.clear();
        body.extend(number(key.len()));
        body.push(value.is_some().into());
        body.extend_from_slice(key);
        body.extend_from_slice(value.as_deref().unwrap_or_default());
        spool.push(&crc32c::crc32c_append(index, &body).to_le_bytes());
        spool.push(&body);
        offsets.push(number(spool.end()));
    }
    spool.push(offsets.as_flattened());
    spool.finish()
}

#[derive(Clone)]
pub(super) struct Segment {
    bytes: Bytes,
    /// The indexes of its records in the run.
    records: Range<usize>,
}

impl Segment {
    /// Returns all records in ascending order.
    pub(super) fn read(&self) -> Result<Vec<(Bytes, Option<Bytes>)>, StorageError> {
        let share = |part| self.bytes.slice_ref(part);
        let records = self.records.clone().map(|at| self.record(at));
        records.map(|it| it.map(|(key, value)| (share(key), value.map(share)))).collect()
    }

    fn record(&self, at: usize) -> Result<Record<'_>, StorageError> {
        self.parse_record(at)
            .ok_or_else(|| StorageError::Corruption("a temporary file is damaged".into()))
    }

    /// Decodes and verifies the record with the index `at` in the run.
    fn parse_record(&self, at: usize) -> Option<Record<'_>> {
        let record = self.bytes.get(self.offset(at)..self.offset(at + 1))?;
        let (crc, body) = record.split_first_chunk::<4>()?;
        let number = u32::try_from(at - self.records.start + 1).ok()?;
        if crc32c::crc32c_append(number, body).to_le_bytes() != *crc {
            return None;
        }

        let (key_len, rest) = body.split_first_chunk::<4>()?;
        let (&has_value, rest) = rest.split_first()?;
        let (key, value) = rest.split_at_checked(u32::from_le_bytes(*key_len) as usize)?;
        Some((key, (has_value == 1).then_some(value)))
    }

    /// Returns the offset of record `at`. For `records.end`, that is the end of the last record.
    fn offset(&self, at: usize) -> usize {
        let (_, words) = self.bytes.as_rchunks::<4>();
        let later_words = self.records.end - at;
        u32::from_le_bytes(words[words.len() - 1 - later_words]) as usize
    }
}

/// Segments whose keys are strictly ascending.
#[derive(Clone, Default)]
pub(super) struct Run(Vec<Segment>);

impl Run {
    fn len(&self) -> usize {
        self.0.last().map_or(0, |it| it.records.end)
    }

    fn record(&self, at: usize) -> Result<Record<'_>, StorageError> {
        self.0[self.0.partition_point(|it| it.records.end <= at)].record(at)
    }

    /// Returns `true` if the last record is intact, and its key is less than `key`.
    fn ends_before(&self, key: &[u8]) -> bool {
        self.record(self.len() - 1).is_ok_and(|(last, _)| last < key)
    }

    fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> Result<usize, StorageError> {
        // Most reads are for keys outside the run, so try its ends first.
        let mut left = 0..self.len();
        let mut ends = [self.len() - 1, 0].into_iter();
        while !left.is_empty() {
            let at = ends.next().unwrap_or(left.start.midpoint(left.end));
            let (key, _) = self.record(at)?;
            if is_before(key) {
                left.start = at + 1;
            } else {
                left.end = at;
            }
        }
        Ok(left.start)
    }

    pub(super) fn range(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
    ) -> Result<Records<'_>, StorageError> {
        let start = self.partition_point(|key| match from {
            Bound::Included(from) => key < from,
            Bound::Excluded(from) => key <= from,
            Bound::Unbounded => false,
        })?;
        let end = self.partition_point(|key| match to {
            Bound::Included(to) => key <= to,
            Bound::Excluded(to) => key < to,
            Bound::Unbounded => true,
        })?;
        Ok(Records { run: self, left: start..end })
    }
}

/// A cursor over a part of a run.
pub(super) struct Records<'s> {
    run: &'s Run,
    left: Range<usize>,
}

impl<'s> Records<'s> {
    pub(super) fn next(&mut self, order: Order) -> Result<Option<Record<'s>>, StorageError> {
        let Some(at) = order.take_next(&mut self.left) else { return Ok(None) };
        self.run.record(at).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_heap_stays_bounded_on_a_disk_that_has_only_its_reserve() {
        let dir = tempfile::tempdir().expect("a directory");
        let swap = Swap { dir: Some(dir.path().into()), heap_bytes: 0, spare_bytes: 1 << 62 };
        let mut spilled = Spilled::new(swap);
        (0..30).for_each(|key| spilled.push(Write::delete(Table::Keys, vec![key; 1 << 20])));
        assert_eq!(spilled.heap_bytes >> 20, 24);
    }

    #[test]
    fn no_flipped_bit_goes_unnoticed() {
        let writes = [Write::put(Table::Keys, "a", "1"), Write::delete(Table::Keys, "b")];
        let (intact, _) = encode(&writes, Spool::new(Swap::default()));
        let read = |bytes| Segment { bytes, records: 3..5 }.read().ok();
        assert_eq!(read(intact.clone()), Some(writes.map(|it| (it.key, it.value)).to_vec()));
        for bit in 0..8 * intact.len() {
            let mut bytes = intact.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read(bytes.into()), None, "bit {bit}");
        }
    }
}
