//! Finds what applying a command will cost, before it is proposed.
//!
//! A small command can delete a million keys, or copy a large value many times. Every member has to
//! apply a committed entry, so only the proposing member can reject such a command. Average sizes
//! are useless here, because a client can pick the longest keys. So a [`CostWalk`] visits the
//! actual keys, in both branches of a transaction. The state may change before the entry is
//! applied, so the result is only an estimate.

use std::cmp::Reverse;

use bytes::Bytes;
use mainstay_command::{CompareTarget, KeyRange, Op, Put, Txn, TxnOp};

use super::Store;
use super::read_view::{Corruption, Direction, Flow, bounds_after};
use super::scan::BATCH_KEYS;

/// The size of a tombstone's row and index entry, without the key.
const DELETED_KEY_BYTES: usize = 96;
/// About this many copies of a value reused by `ignore_value` are in memory.
const COPIES: usize = 3;
/// Visiting a key takes about as long as reading this many bytes.
const PASSED_KEY_BYTES: usize = 256;
/// A command may read this many bytes, or the whole store twice if that is more.
const READ_BYTES_MAX: usize = 256 << 20;
/// The bytes that [`CostWalk::begin`] scans.
const FIRST_STEP_BYTES: usize = 32 << 10;
/// The bytes that each call of `CostWalk::advance` scans.
const STEP_BYTES: usize = 2 << 20;

/// The cost of applying a command, not counting the memory of the command itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// The memory that it needs until its changes are durable.
    pub memory_bytes: usize,
    /// The size of its tombstones. They need either temporary disk space or memory.
    pub tombstone_bytes: usize,
    /// The bytes of keys, tombstones and values that the command scans while later writes wait.
    pub read_bytes: usize,
}

impl Cost {
    /// Returns the size of the writes that delete a key of `len` bytes. The key is in its row, in
    /// the index, and in the table of its lease's keys.
    pub(crate) fn deleted_key_bytes(len: usize, has_lease: bool) -> usize {
        let copies = if has_lease { 3 } else { 2 };
        DELETED_KEY_BYTES + copies * len
    }

    /// Tells whether the command scans more than `READ_BYTES_MAX`, and also more than twice the
    /// whole store.
    pub fn reads_too_much(self, store: &Store) -> bool {
        if self.read_bytes <= READ_BYTES_MAX {
            return false;
        }
        let row_bytes = store.storage().logical_bytes();
        let key_bytes = store.estimate_keys(&KeyRange::all()) * PASSED_KEY_BYTES as u64;
        self.read_bytes as u64 > 2 * (row_bytes + key_bytes)
    }
}

/// What a command does with each key of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    CompareState,
    CompareValue,
    CopyValue,
    Delete,
}

/// Computes the cost of a command by scanning its key ranges. It holds no view between its steps.
#[derive(Debug, Default)]
pub struct CostWalk {
    /// The ranges that are still to be scanned, as a stack. The last one is next.
    ranges: Vec<(KeyRange, Action)>,
    /// The last visited key of the current range. The next step resumes after it.
    after: Option<Bytes>,
    /// The number of visited keys of the current range.
    passed: usize,
    /// Whether the command has a put, after which deletions may have to visit every tombstone.
    has_put: bool,
    /// The highest key counted as deleted so far. Keys up to it are skipped, so that overlapping
    /// delete ranges are not counted twice.
    highest_deleted: Vec<u8>,
    cost: Cost,
}

impl CostWalk {
    /// Collects the key ranges that `op` would scan. Most commands have none, and their walk is
    /// done from the start.
    pub fn of(op: &Op) -> Self {
        let mut walk = Self::default();
        match op {
            Op::Put(put) => walk.add_put(put),
            Op::DeleteRange(delete) => walk.add_span(&delete.range, Action::Delete),
            Op::Txn(txn) => walk.add_txn(txn),
            _ => {}
        }
        walk.ranges.sort_by_cached_key(|(range, _)| Reverse(range.start().clone()));
        walk
    }

    /// Prepares the walk for the compares of a read-only transaction. Returns an empty walk for at
    /// most two ranges, because they cannot exceed the limit of reading the whole store twice.
    pub fn of_compares(txn: &Txn) -> Self {
        let mut walk = Self::default();
        walk.add_txn(txn);
        if walk.ranges.len() > 2 { walk } else { Self::default() }
    }

    /// Adds `range` to the walk, unless it is empty or a single key.
    fn add_span(&mut self, range: &KeyRange, action: Action) {
        if matches!(range, KeyRange::Span { .. }) && !range.is_empty() {
            self.ranges.push((range.clone(), action));
        }
    }

    /// Adds a put with `ignore_value`, which copies the key's stored value. Other puts cost nothing
    /// extra.
    fn add_put(&mut self, put: &Put) {
        self.has_put = true;
        if put.ignore_value {
            self.ranges.push((KeyRange::One(put.key.clone()), Action::CopyValue));
        }
    }

    fn add_txn(&mut self, txn: &Txn) {
        for compare in &txn.compares {
            if compare.target != CompareTarget::Value {
                self.add_span(&compare.range, Action::CompareState);
            } else if !compare.range.is_empty() {
                self.ranges.push((compare.range.clone(), Action::CompareValue));
            }
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                TxnOp::Put(put) => self.add_put(put),
                TxnOp::DeleteRange(delete) => self.add_span(&delete.range, Action::Delete),
                TxnOp::Txn(inner) => self.add_txn(inner),
                TxnOp::Range(_) => {}
            }
        }
    }

    pub fn cost(&self) -> Cost {
        self.cost
    }

    pub fn is_done(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Scans the first few keys of the command. It is quick enough for a serving thread.
    pub fn begin(&mut self, store: &Store) {
        self.step(store, FIRST_STEP_BYTES);
    }

    /// Continues the scan for a few milliseconds.
    pub fn advance(&mut self, store: &Store) {
        self.step(store, STEP_BYTES);
    }

    /// Does all remaining steps, and returns the cost.
    #[cfg(test)]
    pub(crate) fn finish(mut self, store: &Store) -> Cost {
        while !self.is_done() {
            self.advance(store);
        }
        self.cost
    }

    /// Scans about `bytes` more, and adds to the cost.
    fn step(&mut self, store: &Store, bytes: usize) {
        let read_bytes_max = self.cost.read_bytes + bytes;
        while self.cost.read_bytes < read_bytes_max && !self.is_done() {
            let scanned = self.scan_batch(store, read_bytes_max);
            // Move on if the range is finished or damaged. Running the command will report the
            // damage.
            if scanned.is_err() || self.after.is_none() {
                self.after = None;
                self.passed = 0;
                self.ranges.pop();
            }
        }
    }

    /// Scans the next keys of the current range in one view. If it pauses before the end of the
    /// range, after a full batch or at `read_bytes_max`, it sets `after`.
    fn scan_batch(&mut self, store: &Store, read_bytes_max: usize) -> Result<(), Corruption> {
        let Self { ranges, after, passed, has_put, highest_deleted, cost } = self;
        let (range, action) = ranges.last().expect("the walk is not done");
        let is_span = matches!(range, KeyRange::Span { .. });

        // Skip tombstones only where the command will: after each full batch.
        let published = store.inner.published();
        let visits_all_tombstones = *has_put && *action == Action::Delete;
        let mut resume_after = after.take();
        if passed.is_multiple_of(BATCH_KEYS) && !visits_all_tombstones {
            let at = published.revision;
            resume_after =
                resume_after.map(|last| published.counts.skip_empty(&last, Direction::Up, at));
        }

        let entered = store.inner.enter_with(published);
        let view = entered.read_view(entered.revision);
        let (from, to) = bounds_after(range, resume_after.as_deref(), Direction::Up);
        cost.read_bytes += PASSED_KEY_BYTES;
        view.walk(from, to, Direction::Up, |key, state| {
            let row_bytes = || view.row_data(state.id).map(|row| row.map_or(0, |row| row.len()));
            cost.read_bytes += PASSED_KEY_BYTES + key.len();
            match action {
                _ if state.tombstone => {}
                Action::CompareValue => cost.read_bytes += row_bytes()?,
                Action::CopyValue => {
                    let bytes = row_bytes()?;
                    cost.read_bytes += bytes;
                    cost.memory_bytes += COPIES * bytes;
                }
                Action::Delete if key > &highest_deleted[..] => {
                    key.clone_into(highest_deleted);
                    cost.tombstone_bytes += Cost::deleted_key_bytes(key.len(), state.lease.0 != 0);
                }
                Action::Delete | Action::CompareState => {}
            }
            *passed += 1;
            let is_full = cost.read_bytes >= read_bytes_max || passed.is_multiple_of(BATCH_KEYS);
            if is_span && is_full {
                *after = Some(Bytes::copy_from_slice(key));
                return Ok(Flow::Stop);
            }
            Ok(Flow::Go)
        })
    }
}
