//! Splits buckets that have grown too large, and merges those that have become too small.

use std::ops::Bound;

use bytes::Bytes;

use super::{Change, Counts, Numbers};
use crate::command::RangeEnd;
use crate::mvcc::read_view::Corruption;

/// One split reads at most this many full buckets' worth of keys. The remaining keys stay in one
/// bucket, which is split next.
const SPLIT_BUCKETS_MAX: usize = 16;

/// The most buckets that one entry splits.
const SPLITS_MAX: usize = 16;

/// An entry may split one extra bucket per this many written keys. So buckets are split faster than
/// they grow, even if every key goes to a different bucket.
const KEYS_PER_SPLIT: usize = 16;

impl Counts {
    /// Returns how many buckets an entry with this many keys may split.
    pub(in crate::mvcc) fn splits(keys: usize) -> usize {
        (1 + keys / KEYS_PER_SPLIT).min(SPLITS_MAX)
    }

    /// Returns the range of a bucket that may be too large. It returns each such bucket only once.
    pub(in crate::mvcc) fn next_large(&self) -> Option<(Bytes, RangeEnd)> {
        let mut pending_fences = self.pending_fences();
        let behind = (Bound::Excluded(&pending_fences.split), Bound::Unbounded);
        let fence = pending_fences
            .large
            .range::<Bytes, _>(behind)
            .next()
            .or(pending_fences.large.first())?
            .clone();
        pending_fences.large.remove(&fence);
        pending_fences.split = fence.clone();
        Some(self.stretch(self.locate(&fence)))
    }

    /// Splits the bucket with this fence and adds the result to `changes`. `keys` must contain the
    /// first [`split_look`](Self::split_look) keys of the bucket after `changes` in ascending
    /// order, each with whether it exists. If the bucket has more keys, returns the fence of the
    /// last new bucket, which may still be too large.
    ///
    /// # Errors
    /// If the bucket's count contradicts the existing keys that were found in it.
    pub(in crate::mvcc) fn split(
        &self,
        changes: &mut Vec<Change>,
        fence: &Bytes,
        keys: &[(Bytes, bool)],
    ) -> Result<Option<Bytes>, Corruption> {
        let before = self.take_numbers(changes, fence);
        // If `keys` was cut off at the limit, its last key becomes the fence of a remainder bucket,
        // which gets all unread keys.
        let (keys, rest) = match keys.split_last() {
            Some(((last, _), keys)) if keys.len() + 1 >= self.split_look() => (keys, Some(last)),
            _ => (keys, None),
        };
        // If the keys overflow one bucket, spread them evenly over buckets that are at most 3/4
        // full.
        let size = if keys.len() <= self.sizes.bucket {
            keys.len().max(1)
        } else {
            keys.len().div_ceil(keys.len().div_ceil(self.sizes.bucket * 3 / 4))
        };
        let mut sum = Numbers { live: 0, dead: 0 };
        for (piece, keys) in keys.chunks(size).enumerate() {
            let live = keys.iter().filter(|(_, alive)| *alive).count();
            let now = Numbers {
                live: u32::try_from(live).expect("a bucket is small"),
                dead: u32::try_from(keys.len() - live).expect("a bucket is small"),
            };
            sum = Numbers { live: sum.live + now.live, dead: sum.dead + now.dead };
            let fence = if piece == 0 { fence.clone() } else { Bytes::copy_from_slice(&keys[0].0) };
            changes.push(Change { fence, now: Some(now) });
        }
        if keys.is_empty() {
            changes.push(Change { fence: fence.clone(), now: Some(Numbers { live: 0, dead: 0 }) });
        }
        let fits = if rest.is_some() { sum.live <= before.live } else { sum.live == before.live };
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

    /// Returns how many keys the caller of [`split`](Self::split) has to pass at most.
    pub(in crate::mvcc) fn split_look(&self) -> usize {
        self.sizes.bucket * SPLIT_BUCKETS_MAX
    }

    /// Removes the change of a bucket from `changes` and returns its counts. If there is no change,
    /// it returns the current counts.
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
        self.pending_fences().sweep = Some(Bytes::new());
    }

    /// Continues the search with the next few buckets. If a bucket may be merged into the previous
    /// one, returns both fences and the end of the second bucket.
    pub(in crate::mvcc) fn next_small(&self) -> Option<(Bytes, Bytes, RangeEnd)> {
        const LOOKS: usize = 32;
        let mut pending_fences = self.pending_fences();
        let mut at = self.locate(&pending_fences.sweep.take()?);
        for _ in 0..LOOKS {
            let next = self.after(at)?;
            let (left, right) = (self.bucket(at), self.bucket(next));
            let small = left.live.saturating_add(right.live);
            if usize::try_from(small).is_ok_and(|small| small <= self.sizes.merged()) {
                let (left, right) = (left.fence.clone(), right.fence.clone());
                let (_, end) = self.stretch(next);
                // If the buckets are merged, this fence does not exist any more. The search then
                // continues in the left bucket.
                pending_fences.sweep = Some(right.clone());
                return Some((left, right, end));
            }
            at = next;
        }
        pending_fences.sweep = Some(self.bucket(at).fence.clone());
        None
    }

    /// Merges two neighbours if they have few keys after `changes`, and adds the result to
    /// `changes`. `keys` is the number of keys in both, which the caller has counted up to
    /// [`merge_look`](Self::merge_look).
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

    /// Returns how many keys the caller of [`merge`](Self::merge) has to count at most.
    pub(in crate::mvcc) fn merge_look(&self) -> usize {
        self.sizes.merged() + 1
    }
}
