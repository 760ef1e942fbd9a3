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
use super::change_buffer::{Change, weight};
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
            taken += weight(&(table, &key, Some(value)));
            entries.push((key, value.to_vec()));
        }
        drop(scan);
        let puts = entries.iter().map(|(key, value)| (table, &key[..], Some(&value[..])));
        below.write(txn, &Vec::from_iter(puts.clone()), page_bytes)?;
        self.write(txn, &Vec::from_iter(puts.map(|it| (table, it.1, None))), page_bytes)
    }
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

    /// Returns the size of the first run of [`Table::Keys`], and the table, number and size of each
    /// other run with entries.
    pub(super) fn encode(&self) -> (KeyBytes, Vec<[u64; 4]>) {
        let others = self.0.iter().flatten().skip(1).filter(|it| it.size.stored > 0);
        let encode = |Stacked { run, size, .. }: &Stacked| {
            [run.table.number().into(), run.number.into(), size.stored, size.expanded]
        };
        (self.0[0][0].size, others.map(encode).collect())
    }

    /// Reverses [`Runs::encode`].
    pub(super) fn decode(first: KeyBytes, others: &[[u64; 4]]) -> Option<Self> {
        let mut runs = Self::default();
        runs.0[0][0].size = first;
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
        self.of(table).find_map(|run| physical.key(run, key).transpose()).transpose()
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
        let Some(&(table, ..)) = changes.first() else { return Ok(()) };
        let stack = self.stack_mut(table).expect("the table has runs");
        let last = stack[stack.len() - 1];
        if run_bytes.is_some_and(|it| last.size.stored > buggify!("store_opens_a_run", 0, it)) {
            stack.push(Stacked::new(table, last.run.number + 1));
        }
        let (newest, closed) = stack.split_last_mut().expect("run 0 always exists");
        newest.write(txn, changes, page_bytes)?;
        for older in &mut *closed {
            let mut present = Vec::new();
            for deletion in changes.iter().filter(|it| it.2.is_none()) {
                present.extend(txn.physical().key(older.run, deletion.1)?.map(|_| *deletion));
            }
            older.write(txn, &present, page_bytes)?;
        }
        for at in (1..closed.len()).filter(|_| run_bytes.is_some()) {
            let [below, above] = closed.get_disjoint_mut([at - 1, at]).expect("they differ");
            above.is_draining |= !below.is_draining && FAN * above.size.stored >= below.size.stored;
            let mut left = DRAIN_SPEED * changes.iter().map(weight).sum::<usize>();
            while above.is_draining && above.size.stored > 0 && left > 0 {
                above.drain(txn, below, left.min(MOVED_BYTES_MAX), page_bytes)?;
                left = left.saturating_sub(MOVED_BYTES_MAX);
            }
        }
        stack.retain(|it| it.run.number == 0 || it.size.stored > 0);
        Ok(())
    }
}
