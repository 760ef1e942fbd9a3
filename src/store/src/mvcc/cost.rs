//! Estimates what applying a command will cost, before it is proposed.
//!
//! A small command can delete a million keys, or copy a large value many times. Every member has to apply a committed entry, so only
//! the proposing member can reject such a command. The state may change before the entry is applied, so the estimate is no guarantee.

use super::{Read, Store};
use crate::command::{KeyRange, Op, Put, Range, Txn, TxnOp};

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

impl Store {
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
        found.and_then(|found| read_view.row_data(found.id)).map_or(0, |row| COPIES * row.len())
    }
}
