//! Estimates what applying a command will cost, before it is proposed.
//!
//! A small command can delete a million keys, or copy a large value many times. Every member has to apply a committed entry, so only
//! the proposing member can reject such a command. The state may change before the entry is applied, so the estimate is no guarantee.

use super::read_view::{Direction, Flow, bounds_after};
use super::scan::BATCH_KEYS;
use super::{Read, Store};
use crate::command::{
    CompareTarget, KeyRange, KeyValue, LongRange, Op, Put, Range, RangeChunk, Txn, TxnOp,
};

/// The memory for deleting one key, without its name: row, state, event and dirty pages.
const DELETED_KEY_BYTES: usize = 512;

/// The memory holds about this many copies of a deleted key's name, and of a copied value.
const COPIES: usize = 3;

/// A range with more keys is counted exactly, because the estimate includes keys that are deleted already.
const ESTIMATED_KEYS_MAX: u64 = 1000;

/// The cost of a command beyond its own size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteCost {
    /// The memory that it needs until its changes are durable.
    pub bytes: usize,
    /// The number of keys that its compares of ranges pass.
    pub compared_keys: u64,
}

impl WriteCost {
    /// Returns the memory for deleting a key whose name has this length.
    pub fn deleted_key_bytes(len: usize) -> usize {
        DELETED_KEY_BYTES + COPIES * len
    }
}

/// The compares and deletions of a transaction may read this many bytes, or the whole store twice if that is more.
const COMPARED_BYTES_MAX: usize = 256 << 20;
/// So many compares of single values are never too long.
const COMPARED_VALUES_FREE: usize = 16;

/// The parts of a command whose cost depends on the lengths of stored keys and values. Averages say nothing about those, because
/// a client can choose the longest ones.
#[derive(Debug, Default)]
pub struct Passes {
    deleted: Vec<Range>,
    /// The ranges of compares and of deletions. Many of them may pass the same keys and tombstones.
    compared: Vec<Range>,
}

impl Passes {
    /// Tells whether there is nothing to read.
    pub fn is_empty(&self) -> bool {
        self.deleted.is_empty() && self.compared.is_empty()
    }

    fn delete(&mut self, range: &KeyRange) {
        if matches!(range, KeyRange::Span { .. }) {
            let keys = Range { keys_only: true, ..Range::newest(range.clone()) };
            self.deleted.push(keys.clone());
            self.compared.push(keys);
        }
    }

    fn add(&mut self, txn: &Txn) {
        for compare in &txn.compares {
            let keys_only = compare.target != CompareTarget::Value;
            if !keys_only || matches!(compare.range, KeyRange::Span { .. }) {
                self.compared.push(Range { keys_only, ..Range::newest(compare.range.clone()) });
            }
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                TxnOp::DeleteRange(delete) => self.delete(&delete.range),
                TxnOp::Txn(inner) => self.add(inner),
                TxnOp::Put(_) | TxnOp::Range(_) => {}
            }
        }
    }

    /// Forgets the compares if they are too few to exceed their limit.
    fn without_few_compares(mut self) -> Self {
        let spans =
            self.compared.iter().filter(|it| matches!(it.range, KeyRange::Span { .. })).count();
        if spans <= 2 && self.compared.len() <= COMPARED_VALUES_FREE {
            self.compared.clear();
        }
        self
    }

    /// Returns the passes of a transaction that only reads.
    pub fn of_compares(txn: &Txn) -> Self {
        let mut passes = Self::default();
        passes.add(txn);
        passes.without_few_compares()
    }
}

impl Store {
    /// Returns the passes of a command that could exceed their limits, if it may use `bytes_max` bytes of memory.
    pub fn passes(&self, op: &Op, bytes_max: usize) -> Passes {
        let mut passes = Passes::default();
        match op {
            Op::DeleteRange(delete) => passes.delete(&delete.range),
            Op::Txn(txn) => passes.add(txn),
            _ => {}
        }
        if !passes.deleted.is_empty() && COPIES * self.storage().index_bytes() <= bytes_max {
            passes.deleted.clear();
        }
        passes.without_few_compares()
    }

    /// Returns the memory for the names of the deleted keys. It stops reading when that exceeds `bytes_max`.
    pub fn deleted_name_bytes(&self, passes: &Passes, bytes_max: usize) -> usize {
        COPIES * self.passed_bytes(&passes.deleted, bytes_max / COPIES)
    }

    /// Tells whether the compares and deletions would take too long. It reads about as much as they may.
    pub fn compares_too_much(&self, passes: &Passes) -> bool {
        let all = usize::try_from(self.storage().logical_bytes()).unwrap_or(usize::MAX);
        let most = COMPARED_BYTES_MAX.max(all.saturating_mul(2));
        let mut bytes = 0;
        passes.compared.iter().any(|range| {
            bytes += self.passed_bytes(std::slice::from_ref(range), most - bytes);
            bytes += self.tombstone_bytes(&range.range, most.saturating_sub(bytes));
            bytes > most
        })
    }

    /// Weighs the deleted keys that a walk of a range passes, until they have more than `most` bytes.
    fn tombstone_bytes(&self, range: &KeyRange, most: usize) -> usize {
        let (mut bytes, mut after) = (0, None::<Vec<u8>>);
        while bytes <= most && !range.is_empty() {
            // A view keeps old pages in use, so each one reads only some keys.
            let (entered, start) = (self.inner.enter_with(self.inner.published()), after.take());
            let (from, to) = bounds_after(range, start.as_deref(), Direction::Up);
            let mut passed = 0;
            let walked =
                entered.read_view(entered.revision).walk(from, to, Direction::Up, |key, state| {
                    bytes += if state.tombstone { key.len() + KeyValue::OVERHEAD_BYTES } else { 0 };
                    passed += 1;
                    after = (passed == BATCH_KEYS || bytes > most).then(|| key.to_vec());
                    Ok(if after.is_some() { Flow::Stop } else { Flow::Go })
                });
            if walked.is_err() || after.is_none() {
                break;
            }
        }
        bytes
    }

    /// Reads ranges until they have more than `most` bytes, and returns their bytes. Running the command will report any error.
    fn passed_bytes(&self, ranges: &[Range], most: usize) -> usize {
        let mut bytes = 0;
        for range in ranges {
            match self.read(range) {
                Ok(Read::Done(outcome)) => bytes += KeyValue::weight(&outcome.kvs),
                Ok(Read::Long(mut read)) => {
                    while bytes <= most
                        && let Ok(RangeChunk::Keys(kvs)) = read.next_chunk()
                    {
                        bytes += KeyValue::weight(&kvs);
                    }
                }
                Err(_) => {}
            }
            if bytes > most {
                break;
            }
        }
        bytes
    }

    /// Estimates the cost of a command. It reads a few rows for each large deletion and each put that keeps its value.
    pub fn write_cost(&self, op: &Op) -> WriteCost {
        match op {
            Op::DeleteRange(delete) => {
                WriteCost { bytes: self.deletion_bytes(&delete.range), compared_keys: 0 }
            }
            Op::Put(put) => WriteCost { bytes: self.copied_bytes(put), compared_keys: 0 },
            Op::Txn(txn) => self.txn_cost(txn),
            _ => WriteCost::default(),
        }
    }

    fn txn_cost(&self, txn: &Txn) -> WriteCost {
        let [success, failure] = [&txn.success, &txn.failure].map(|ops| {
            let mut sum = WriteCost::default();
            for op in ops {
                match op {
                    TxnOp::Put(put) => sum.bytes += self.copied_bytes(put),
                    TxnOp::DeleteRange(delete) => sum.bytes += self.deletion_bytes(&delete.range),
                    TxnOp::Txn(inner) => {
                        let inner = self.txn_cost(inner);
                        sum.bytes += inner.bytes;
                        sum.compared_keys += inner.compared_keys;
                    }
                    TxnOp::Range(_) => {}
                }
            }
            sum
        });
        let spans = txn.compares.iter().filter(|it| matches!(it.range, KeyRange::Span { .. }));
        let own: u64 = spans.map(|compare| self.about(&compare.range)).sum();
        WriteCost {
            bytes: success.bytes.max(failure.bytes),
            compared_keys: own + success.compared_keys.max(failure.compared_keys),
        }
    }

    fn deletion_bytes(&self, range: &KeyRange) -> usize {
        if matches!(range, KeyRange::One(_)) {
            return 0;
        }
        let (mut keys, all) = (self.about(range), self.about(&KeyRange::all()));
        if keys > ESTIMATED_KEYS_MAX {
            keys = match self.try_read(&Range { count_only: true, ..Range::newest(range.clone()) })
            {
                Ok(Some(Read::Done(counted))) => counted.count,
                _ => keys,
            };
        }
        let [keys, all] = [keys.min(self.live_keys()), all.max(1)]
            .map(|it| usize::try_from(it).unwrap_or(usize::MAX));
        keys.saturating_mul(WriteCost::deleted_key_bytes(self.storage().index_bytes() / all))
    }

    /// Returns the memory for the value that a put copies from its key's newest row.
    fn copied_bytes(&self, Put { key, ignore_value, .. }: &Put) -> usize {
        if !ignore_value {
            return 0;
        }
        let published = self.inner.published();
        if self.is_deferred(&KeyRange::One(key.clone())) {
            return 0;
        }
        let entered = self.inner.enter_with(published);
        let read_view = entered.read_view(entered.revision);
        // Applying the command will find any damage again.
        let found = read_view.find(key).ok().flatten();
        found
            .and_then(|found| read_view.row_data(found.id).ok()?)
            .map_or(0, |row| COPIES * row.len())
    }
}
