//! Splits buckets that have grown too large, and merges those that have become too small.

use std::ops::Bound;

use bytes::Bytes;
use mainstay_command::RangeEnd;

use super::{Change, Counts, Numbers};
use crate::mvcc::read_view::Corruption;

/// One split reads at most this many full buckets' worth of keys. The remaining keys stay in one
/// bucket, which is split next.
const SPLIT_BUCKETS_MAX: usize = 16;

/// The most buckets that are split while one log entry is applied.
const SPLITS_MAX: usize = 16;

/// An entry may split one extra bucket per this many written keys. So buckets are split faster than
/// they grow, even if every key goes to a different bucket.
const KEYS_PER_SPLIT: usize = 16;

/// An entry of the index in a bucket that is being split.
pub(in crate::mvcc) struct BucketKey {
    pub key: Bytes,
    /// `false` for a tombstone.
    pub is_live: bool,
}

/// Two neighbouring buckets, by their fences.
pub(in crate::mvcc) struct Neighbours {
    pub left: Bytes,
    pub right: Bytes,
    /// The end of the right bucket.
    pub end: RangeEnd,
}

impl Counts {
    /// Returns a short start for the bucket of `key`, which follows the key `previous`. Each change
    /// of a count writes the fence again.
    pub(in crate::mvcc) fn fence_between(previous: &[u8], key: &[u8]) -> Bytes {
        const BYTES_MIN: usize = 16;
        let shared = previous.iter().zip(key).take_while(|(a, b)| a == b).count();
        Bytes::copy_from_slice(&key[..BYTES_MIN.max(shared + 1).min(key.len())])
    }

    /// Returns how many buckets may be split while applying a log entry that writes `keys` keys.
    pub(in crate::mvcc) fn splits(keys: usize) -> usize {
        (1 + keys / KEYS_PER_SPLIT).min(SPLITS_MAX)
    }

    /// Dequeues the next bucket that may need splitting, round-robin, and returns its key range.
    pub(in crate::mvcc) fn next_large(&self) -> Option<(Bytes, RangeEnd)> {
        let mut pending_rebalance = self.pending_rebalance();
        let behind = (Bound::Excluded(&pending_rebalance.split), Bound::Unbounded);
        let large = &pending_rebalance.large;
        let fence = large.range::<Bytes, _>(behind).next().or(large.first())?.clone();
        pending_rebalance.large.remove(&fence);
        pending_rebalance.split = fence.clone();
        Some(self.stretch(self.locate(&fence)))
    }

    /// Splits the bucket that starts at the key `fence`, and adds the new buckets to `changes`.
    ///
    /// `keys` lists the bucket's keys in ascending order, including pending writes. The caller cuts
    /// the list off at [`split_scan_limit`](Self::split_scan_limit) keys. In that case, the last
    /// new bucket may still be too large, and its start key is returned.
    ///
    /// # Errors
    /// If the bucket's count contradicts the existing keys that were found in it.
    pub(in crate::mvcc) fn split(
        &self,
        changes: &mut Vec<Change>,
        fence: &Bytes,
        keys: &[BucketKey],
    ) -> Result<Option<Bytes>, Corruption> {
        let before = self.take_numbers(changes, fence);
        // If `keys` was cut off at the limit, its last key starts a remainder bucket, which gets
        // all unread keys.
        let is_cut_off = keys.len() >= self.split_scan_limit();
        let (keys, rest) = match keys.split_last() {
            Some((last, others)) if is_cut_off => (others, Some(&last.key)),
            _ => (keys, None),
        };

        let sum = self.spread(changes, fence, keys);
        let fits = if is_cut_off { sum.live <= before.live } else { sum.live == before.live };
        if !fits {
            return Err(Corruption::Live { found: sum.live.into(), counted: before.live.into() });
        }
        if let Some(last) = rest {
            let live = before.live - sum.live;
            let now = Numbers { live, dead: before.dead.saturating_sub(sum.dead) };
            changes.push(Change { fence: last.clone(), now: Some(now) });
        }
        Ok(rest.cloned())
    }

    /// Adds buckets for `keys` to `changes`, of which the first starts at `fence`. Returns the sum
    /// of their counts.
    fn spread(&self, changes: &mut Vec<Change>, fence: &Bytes, keys: &[BucketKey]) -> Numbers {
        let mut sum = Numbers { live: 0, dead: 0 };
        if keys.is_empty() {
            changes.push(Change { fence: fence.clone(), now: Some(sum) });
            return sum;
        }

        // If the keys overflow one bucket, spread them evenly over buckets that are at most 3/4
        // full.
        let size = if keys.len() <= self.sizes.bucket {
            keys.len()
        } else {
            let buckets = keys.len().div_ceil(self.sizes.bucket * 3 / 4);
            keys.len().div_ceil(buckets)
        };
        for (piece, part) in keys.chunks(size).enumerate() {
            let live = part.iter().filter(|it| it.is_live).count();
            let now = Numbers {
                live: u32::try_from(live).expect("a bucket is small"),
                dead: u32::try_from(part.len() - live).expect("a bucket is small"),
            };
            sum = Numbers { live: sum.live + now.live, dead: sum.dead + now.dead };
            let fence = if piece == 0 {
                fence.clone()
            } else {
                Self::fence_between(&keys[piece * size - 1].key, &part[0].key)
            };
            changes.push(Change { fence, now: Some(now) });
        }
        sum
    }

    /// Returns the maximum number of keys to read for one call of [`split`](Self::split).
    pub(in crate::mvcc) fn split_scan_limit(&self) -> usize {
        self.sizes.bucket * SPLIT_BUCKETS_MAX
    }

    /// Returns the latest counts of the bucket that starts at `fence`. If `changes` has an entry
    /// for that bucket, the entry is removed, so that the caller can replace it.
    fn take_numbers(&self, changes: &mut Vec<Change>, fence: &Bytes) -> Numbers {
        if let Some(at) = changes.iter().position(|change| change.fence == *fence) {
            return changes.remove(at).now.expect("the bucket is there");
        }
        let bucket = self.bucket(self.locate(fence));
        assert!(bucket.fence == *fence, "no bucket begins at {fence:?}");
        Numbers { live: bucket.live, dead: bucket.dead }
    }

    /// Starts a search for buckets to merge, which [`next_small`](Self::next_small) continues. Call
    /// this after dead keys were removed.
    pub(in crate::mvcc) fn start_sweep(&self) {
        self.pending_rebalance().sweep = Some(Bytes::new());
    }

    /// Examines the next few buckets for two neighbours that may be small enough to merge. Returns
    /// `None` if this call found no such pair.
    pub(in crate::mvcc) fn next_small(&self) -> Option<Neighbours> {
        const LOOKS: usize = 32;
        let mut pending_rebalance = self.pending_rebalance();
        let mut at = self.locate(&pending_rebalance.sweep.take()?);
        for _ in 0..LOOKS {
            let next = self.after(at)?;
            let left = self.bucket(at);
            let right = self.bucket(next);
            let small = left.live.saturating_add(right.live);
            if usize::try_from(small).is_ok_and(|small| small <= self.sizes.merged()) {
                let left = left.fence.clone();
                let right = right.fence.clone();
                let (_, end) = self.stretch(next);
                // Resume at `right` next time. If the caller merges the two buckets, that key lies
                // in the merged bucket, so the search resumes there.
                pending_rebalance.sweep = Some(right.clone());
                return Some(Neighbours { left, right, end });
            }
            at = next;
        }
        pending_rebalance.sweep = Some(self.bucket(at).fence.clone());
        None
    }

    /// Merges the neighbouring buckets that start at `left` and `right` if they are small enough,
    /// and records that in `changes`. `keys` is their total number of keys, including tombstones.
    /// The caller may stop counting at [`merge_scan_limit`](Self::merge_scan_limit).
    pub(in crate::mvcc) fn merge(
        &self,
        changes: &mut Vec<Change>,
        left: &Bytes,
        right: &Bytes,
        keys: usize,
    ) {
        if keys > self.sizes.merged() {
            return;
        }
        let live = self.take_numbers(changes, left).live + self.take_numbers(changes, right).live;
        let dead = u32::try_from(keys).expect("few").saturating_sub(live);
        changes.push(Change { fence: right.clone(), now: None });
        changes.push(Change { fence: left.clone(), now: Some(Numbers { live, dead }) });
    }

    /// Returns the smallest key count that rules out a [`merge`](Self::merge). The caller can stop
    /// counting there.
    pub(in crate::mvcc) fn merge_scan_limit(&self) -> usize {
        self.sizes.merged() + 1
    }
}
