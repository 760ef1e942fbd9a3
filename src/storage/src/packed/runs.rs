//! An index is a stack of sorted *runs* of key blocks, as in a log-structured merge tree (O'Neil
//! and others, 1996).
//!
//! With random keys, each round of the change buffer rewrites the whole run that it goes to. So
//! when that run outgrows the buffer, a new one is opened on top. Most stores never need a second.
//!
//! - A put goes to the newest run. A read takes the newest run that has the key.
//! - A deletion removes the key from all runs, so there are no tombstones for scans to skip.
//! - A closed run with a quarter of the size of the one below *drains* into it, a part with each
//!   write. The number of runs, and the bytes written for a put, therefore grow only
//!   logarithmically.
//! - The table's own tree stays empty. A store that has entries there does not open.
//!
//! NB: A view may combine a list of runs with the next commit. That is safe because entries only
//! move downwards, and the view has the content of a new run in its memtables or change buffer.

use std::ops::Bound;

use mainstay_runtime::buggify;

use super::super::error::StorageError;
use super::super::lmdb::{Order, RawTxn};
use super::super::schema::Table;
use super::PhysicalRows;
use super::change_buffer::Change;
use super::key_blocks::{KeyBytes, Run, write_keys};

/// The tables that have runs.
pub(crate) const STACKED: [Table; 2] = [Table::Keys, Table::LeaseKeys];

/// A closed run drains unless the one below is more than this many times as large.
const FAN: u64 = 4;

/// A run drains this many times as fast as the index is written.
const DRAIN_SPEED: usize = 2;

/// The most bytes of entries that a drain keeps in memory.
const MOVED_BYTES_MAX: usize = 256 << 10;

#[derive(Clone, Copy)]
struct Stacked {
    run: Run,
    size: KeyBytes,
    /// A restart forgets this, which only postpones the rest of the drain.
    is_draining: bool,
}

impl Stacked {
    fn new(table: Table, number: u32) -> Self {
        Self { run: Run { table, number }, size: KeyBytes::default(), is_draining: false }
    }

    fn write(
        &mut self,
        txn: &mut RawTxn<'_>,
        changes: &[Change<'_>],
        page_bytes: usize,
    ) -> Result<(), StorageError> {
        write_keys(txn, self.run, changes, page_bytes, &mut self.size)
    }

    /// Applies those deletions among `changes` whose keys this run has.
    fn apply_deletions(
        &mut self,
        txn: &mut RawTxn<'_>,
        changes: &[Change<'_>],
        page_bytes: usize,
    ) -> Result<(), StorageError> {
        let mut deletions = Vec::new();
        for change in changes {
            if change.value.is_none() && txn.physical().key(self.run, change.key)?.is_some() {
                deletions.push(*change);
            }
        }
        self.write(txn, &deletions, page_bytes)
    }

    /// Moves the first entries, of about `bytes`, into the run `below`.
    fn drain(
        &mut self,
        txn: &mut RawTxn<'_>,
        below: &mut Self,
        bytes: usize,
        page_bytes: usize,
    ) -> Result<(), StorageError> {
        let table = self.run.table;
        let all = Bound::Unbounded;
        let mut entries = Vec::new();
        let mut taken = 0;
        let mut scan = txn.physical().scan_keys(self.run, all, all, Order::Ascending)?;
        while taken < bytes
            && let Some((key, value)) = scan.next()?
        {
            taken += Change { table, key: &key, value: Some(value) }.weight();
            entries.push((key, value.to_vec()));
        }
        drop(scan);

        let puts =
            entries.iter().map(|(key, value)| Change { table, key, value: Some(&value[..]) });
        let puts = Vec::from_iter(puts);
        below.write(txn, &puts, page_bytes)?;
        let deletions = Vec::from_iter(puts.iter().map(|put| Change { value: None, ..*put }));
        self.write(txn, &deletions, page_bytes)
    }
}

/// Moves about `bytes` of entries from each of the `closed` runs that drains into the one below.
fn drain_closed(
    txn: &mut RawTxn<'_>,
    closed: &mut [Stacked],
    bytes: usize,
    page_bytes: usize,
) -> Result<(), StorageError> {
    for at in 1..closed.len() {
        let [below, above] = closed.get_disjoint_mut([at - 1, at]).expect("they differ");
        if !below.is_draining && FAN * above.size.stored >= below.size.stored {
            above.is_draining = true;
        }
        let mut left = bytes;
        while above.is_draining && above.size.stored > 0 && left > 0 {
            above.drain(txn, below, left.min(MOVED_BYTES_MAX), page_bytes)?;
            left = left.saturating_sub(MOVED_BYTES_MAX);
        }
    }
    Ok(())
}

/// The runs of each table in [`STACKED`], the oldest first. Run 0 always exists.
#[derive(Clone)]
pub(crate) struct Runs([Vec<Stacked>; 2]);

impl Default for Runs {
    fn default() -> Self {
        Self(STACKED.map(|table| vec![Stacked::new(table, 0)]))
    }
}

impl Runs {
    #[inline]
    fn stack(&self, table: Table) -> &[Stacked] {
        STACKED.iter().position(|it| *it == table).map_or(&[], |at| &self.0[at])
    }

    fn stack_mut(&mut self, table: Table) -> Option<&mut Vec<Stacked>> {
        STACKED.iter().position(|it| *it == table).map(|at| &mut self.0[at])
    }

    /// Returns the runs of any table, the newest first.
    #[inline]
    pub(crate) fn of(&self, table: Table) -> impl Iterator<Item = Run> {
        let stack = match self.stack(table) {
            [only] if table == Table::LeaseKeys && only.size.stored == 0 => &[],
            stack => stack,
        };
        stack.iter().rev().map(|it| it.run)
    }

    /// Returns the size of all runs of `tables`.
    pub(crate) fn bytes(&self, tables: &[Table]) -> KeyBytes {
        let sizes = || tables.iter().flat_map(|it| self.stack(*it)).map(|it| it.size);
        KeyBytes {
            stored: sizes().map(|it| it.stored).sum(),
            expanded: sizes().map(|it| it.expanded).sum(),
        }
    }

    /// Returns the size of the first run of [`Table::Keys`], which the summary stores separately.
    pub(super) fn first_size(&self) -> KeyBytes {
        self.stack(Table::Keys)[0].size
    }

    /// Encodes the table, number and size of each other run with entries.
    pub(super) fn encode_others(&self) -> Vec<u64> {
        let mut numbers = Vec::new();
        for Stacked { run, size, .. } in self.0.iter().flatten().skip(1) {
            if size.stored > 0 {
                let table = u64::from(run.table.number());
                numbers.extend([table, u64::from(run.number), size.stored, size.expanded]);
            }
        }
        numbers
    }

    /// Reverses [`Runs::first_size`] and [`Runs::encode_others`].
    pub(super) fn decode(first_size: KeyBytes, others: &[u64]) -> Option<Self> {
        let mut runs = Self::default();
        runs.stack_mut(Table::Keys)?[0].size = first_size;
        let (others, _) = others.as_chunks::<4>();
        for &[table, number, stored, expanded] in others {
            let table = Table::from_number(table.try_into().ok()?)?;
            let stack = runs.stack_mut(table)?;
            let number = number.try_into().ok()?;
            stack.retain(|it| it.run.number != number);
            let size = KeyBytes { stored, expanded };
            stack.push(Stacked { size, ..Stacked::new(table, number) });
        }
        Some(runs)
    }

    #[inline]
    pub(crate) fn get<'t>(
        &self,
        physical: PhysicalRows<'t>,
        table: Table,
        key: &[u8],
    ) -> Result<Option<&'t [u8]>, StorageError> {
        for run in self.of(table) {
            if let Some(value) = physical.key(run, key)? {
                return Ok(Some(value));
            }
        }
        Ok(None)
    }

    /// Writes the sorted `changes` of one table. A run is closed above `run_bytes`. With `None`,
    /// no run is opened or drained.
    pub(super) fn write(
        &mut self,
        txn: &mut RawTxn<'_>,
        changes: &[Change<'_>],
        page_bytes: usize,
        run_bytes: Option<u64>,
    ) -> Result<(), StorageError> {
        let Some(&Change { table, .. }) = changes.first() else { return Ok(()) };
        let stack = self.stack_mut(table).expect("the table has runs");
        let last = stack[stack.len() - 1];
        if let Some(run_bytes) = run_bytes
            && last.size.stored > buggify!("store_opens_a_run", 0, run_bytes)
        {
            stack.push(Stacked::new(table, last.run.number + 1));
        }

        let (newest, closed) = stack.split_last_mut().expect("run 0 always exists");
        newest.write(txn, changes, page_bytes)?;
        for older in &mut *closed {
            older.apply_deletions(txn, changes, page_bytes)?;
        }

        if run_bytes.is_some() {
            let written_bytes = changes.iter().map(Change::weight).sum::<usize>();
            drain_closed(txn, closed, DRAIN_SPEED * written_bytes, page_bytes)?;
        }
        stack.retain(|it| it.run.number == 0 || it.size.stored > 0);
        Ok(())
    }
}
