//! Counts the keys of a range without a walk over all of them.
//!
//! The key space is divided into *buckets* of about 64 keys at most. The lower bound of a bucket is
//! its *fence* key. The number of existing keys in each bucket is known exactly. To count a range,
//! the code adds up the buckets that are completely in the range, and walks the keys of the buckets
//! at its two ends. Buckets are combined in groups with a sum for each group, so adding up takes
//! microseconds for any number of keys.
//!
//! Only the fences and counts are in memory, with one fence for about fifty keys. When an entry
//! changes a count, its change set also contains the new count (table `Counts`). So after a
//! restart, the counts are exactly those of the applied position, and nothing has to be counted
//! again.
//!
//! Each bucket also knows since which revision it has had the same keys. That lets reads skip
//! buckets that have only tombstones, and counts at older revisions can skip those without a
//! change.
//!
//! The places of the fences differ between members, because they depend on when deleted keys were
//! removed. They never affect a result. The counts themselves only change when entries are applied.
//!
//! Invariants (see [`Counts::check`])
//! - Fences are strictly ascending. The first one is the empty key, so every key has a bucket.
//! - No group is empty. The sum of a group is the sum of its buckets, and the total is the sum of
//!   the groups.
//!
//! Left out: The number of *dead* keys is only an estimate. These are deleted keys whose tombstone
//! still exists. They only matter for the cost of walking a bucket, never for a count.

mod rebalance;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use mainstay_command::RangeEnd;
use mainstay_runtime::buggify;
use mainstay_types::Revision;
pub(super) use rebalance::{BucketKey, Neighbours};

use super::count_check::CountCheck;
use super::read_view::{Corruption, Direction};

/// A bucket is split if it has more keys than this, including tombstones.
pub(super) const BUCKET_KEYS_MAX: usize = 64;

/// The maximum number of buckets whose counts one batch of a read verifies. A batch only reaches
/// this limit if its buckets have very few live keys.
const COUNT_CHECK_BUCKETS_MAX: usize = 256;

/// The most buckets that a walk or a count skips at once. Commits wait meanwhile.
const SKIPPED_BUCKETS_MAX: usize = 2048;

/// A group with this many buckets is split.
const GROUP_BUCKETS_MAX: usize = 512;

/// The exact number of existing keys in each bucket of the key space.
#[derive(Debug)]
pub(super) struct Counts {
    groups: Vec<Group>,
    total: u64,
    sizes: Sizes,
    /// The writer updates this while it has only shared access to `Counts`, hence the mutex.
    pending_rebalance: Mutex<PendingRebalance>,
}

/// The size limits of buckets and groups. They never affect a result.
#[derive(Clone, Copy, Debug)]
struct Sizes {
    /// See [`BUCKET_KEYS_MAX`].
    bucket: usize,
    /// See [`GROUP_BUCKETS_MAX`].
    group: usize,
}

impl Sizes {
    fn choose() -> Self {
        Self {
            bucket: buggify!("counts_have_small_buckets", 4, BUCKET_KEYS_MAX),
            group: buggify!("counts_have_small_groups", 4, GROUP_BUCKETS_MAX),
        }
    }

    /// Returns the most keys that two neighbouring buckets may have in total to be merged.
    fn merged(self) -> usize {
        self.bucket / 2
    }
}

/// The buckets that the writer still has to split or merge.
#[derive(Debug, Default)]
struct PendingRebalance {
    /// The start keys of the buckets that may be too large.
    large: BTreeSet<Bytes>,
    /// The start key of the last bucket that was split. The search for the next large bucket starts
    /// after it, so that buckets are split round-robin.
    split: Bytes,
    /// The place where the search for buckets to merge continues, or `None` if there is no search.
    sweep: Option<Bytes>,
}

/// Consecutive buckets with the sum of their live keys, so that a count can skip over them.
#[derive(Debug)]
struct Group {
    live: u64,
    buckets: Vec<Bucket>,
}

/// The keys from `fence` up to the next bucket's fence. `dead` estimates how many are tombstones.
#[derive(Clone, Debug)]
struct Bucket {
    fence: Bytes,
    live: u32,
    dead: u32,
    /// No later revision has created or deleted one of its keys.
    changed: Revision,
}

/// The place of a bucket in [`Counts`]. Positions are ordered like the fences of their buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    group: usize,
    /// The index within the group.
    bucket: usize,
}

impl Position {
    const FIRST: Self = Self { group: 0, bucket: 0 };
}

/// The new counts of a bucket, or its removal. The change is applied in memory and also stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Change {
    /// The start key of the bucket.
    pub fence: Bytes,
    /// The new counts, or `None` if the bucket was merged into another one.
    pub now: Option<Numbers>,
}

/// How many existing (`live`) and tombstoned (`dead`) keys a bucket has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Numbers {
    pub live: u32,
    pub dead: u32,
}

/// How a write to one key changes its bucket's numbers of live keys and tombstones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Delta {
    pub live: i8,
    pub dead: i8,
}

/// A plan to count a range: the result is `whole` plus the number of existing keys in `edges`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub whole: u64,
    /// The parts of the range that must be walked, each from a key up to an end.
    pub edges: Vec<(Bytes, RangeEnd)>,
}

/// A plan to count the beginning of a range.
pub(super) struct PartialPlan {
    pub plan: Plan,
    /// The start of the rest of the range, or `None` if `plan` covers all of it.
    pub next: Option<Bytes>,
}

impl Default for Counts {
    fn default() -> Self {
        Self::load(std::iter::empty(), Revision(1))
    }
}

impl Counts {
    /// Builds the counts from the stored buckets, given as (start key, live keys) in key order.
    /// `changed` is the store's revision.
    pub(super) fn load(stored: impl Iterator<Item = (Bytes, u32)>, changed: Revision) -> Self {
        let sizes = Sizes::choose();
        // The first bucket must start at the empty key. Add one if none is stored.
        let mut stored = stored.peekable();
        let has_first = stored.peek().is_some_and(|(fence, _)| fence.is_empty());
        let added: Option<(Bytes, u32)> = if has_first { None } else { Some((Bytes::new(), 0)) };

        let mut groups: Vec<Group> = Vec::new();
        let mut pending_rebalance = PendingRebalance::default();
        for (fence, live) in added.into_iter().chain(stored) {
            if usize::try_from(live).is_ok_and(|live| live > sizes.bucket) {
                pending_rebalance.large.insert(fence.clone());
            }
            let bucket = Bucket { fence, live, dead: 0, changed };
            match groups.last_mut() {
                Some(group) if group.buckets.len() < sizes.group / 2 => {
                    group.live += u64::from(live);
                    group.buckets.push(bucket);
                }
                _ => groups.push(Group { live: u64::from(live), buckets: vec![bucket] }),
            }
        }
        let total = live_in_groups(&groups);
        Self { groups, total, sizes, pending_rebalance: Mutex::new(pending_rebalance) }
    }

    /// Returns the number of all existing keys.
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    /// Plans how to count the keys in the non-empty range `start..end`. Fully covered buckets are
    /// summed here. The partly covered ones at both ends are left for the caller to walk.
    pub(super) fn plan(&self, start: &Bytes, end: &RangeEnd) -> Plan {
        let mut plan = Plan { whole: 0, edges: Vec::new() };
        let mut first = self.locate(start);
        // No valid key sorts before `"\0"`. So a range from there covers the first bucket from its
        // start, which is the empty key.
        let least: &[u8] = if start[..] == [0] { &[] } else { start };

        // If the range starts in the middle of a bucket, that part must be walked.
        if *self.bucket(first).fence != *least {
            let Some(next) = self.after_within(first, end) else {
                plan.edges.push((start.clone(), end.clone()));
                return plan;
            };
            plan.edges.push((start.clone(), RangeEnd::Before(self.bucket(next).fence.clone())));
            first = next;
        }

        let RangeEnd::Before(stop) = end else {
            plan.whole = live_in_buckets(&self.groups[first.group].buckets[first.bucket..])
                + live_in_groups(&self.groups[first.group + 1..]);
            return plan;
        };
        let last = self.locate(stop);
        if last >= first {
            plan.whole = self.sum(first, last);
            let last_fence = self.bucket(last).fence.clone();
            // If the range ends in the middle of a bucket, that part must be walked too.
            if last_fence < *stop {
                plan.edges.push((last_fence, end.clone()));
            }
        }
        plan
    }

    /// Plans the next part of a count of the non-empty range `start..end` at an older revision.
    /// Buckets that have changed after `at` must be walked, and the plan ends after `walks_max` of
    /// them.
    pub(super) fn plan_at(
        &self,
        start: &Bytes,
        end: &RangeEnd,
        at: Revision,
        walks_max: usize,
    ) -> PartialPlan {
        let mut plan = Plan { whole: 0, edges: Vec::new() };
        let mut walks = 0;
        let buckets = std::iter::successors(Some(self.locate(start)), |it| self.after(*it));
        for (passed, here) in buckets.enumerate() {
            let Bucket { fence, live, changed, .. } = self.bucket(here);
            if walks == walks_max || passed == SKIPPED_BUCKETS_MAX {
                return PartialPlan { plan, next: Some(fence.clone()) };
            }
            let next = self.after_within(here, end);
            // The range's last bucket is always walked, because the range may end inside it.
            let is_covered = fence >= start && next.is_some();
            if is_covered && *changed <= at {
                plan.whole += u64::from(*live);
                continue;
            }

            walks += 1;
            let stop = match next {
                Some(next) => RangeEnd::Before(self.bucket(next).fence.clone()),
                None => end.clone(),
            };
            // Neighbouring buckets share one walk.
            match plan.edges.last_mut() {
                Some((_, last)) if *last == RangeEnd::Before(fence.clone()) => *last = stop,
                _ => plan.edges.push((fence.max(start).clone(), stop)),
            }
            if next.is_none() {
                break;
            }
        }
        PartialPlan { plan, next: None }
    }

    /// Moves the cursor of a walk, which has visited `last`, over the buckets that have no existing
    /// key at the revision `at`. The result counts as visited.
    pub(super) fn skip_empty(&self, last: &[u8], direction: Direction, at: Revision) -> Bytes {
        let step = if direction == Direction::Up { Self::after } else { Self::before };
        let buckets = std::iter::successors(Some(self.locate(last)), |it| step(self, *it));
        let empty =
            buckets.map(|it| self.bucket(it)).take_while(|it| it.live == 0 && it.changed <= at);
        // The fence of the cursor's own bucket may lie behind it, and the first fence is no key.
        let farthest =
            empty.take(SKIPPED_BUCKETS_MAX).skip(1).filter(|it| !it.fence.is_empty()).last();
        farthest.map_or_else(|| Bytes::copy_from_slice(last), |it| it.fence.clone())
    }

    /// Estimates how many keys a walk from `start` up to `end` visits, including tombstones.
    pub(super) fn estimate_keys(&self, start: &Bytes, end: &RangeEnd) -> u64 {
        let from = self.locate(start);
        let to = match end {
            RangeEnd::Before(end) => self.locate(end),
            RangeEnd::Open => {
                let last = self.last();
                Position { bucket: last.bucket + 1, ..last }
            }
        };
        if to <= from {
            return 0;
        }
        // The walk also visits tombstones, but their number is unknown after a restart. So assume
        // that each bucket is at least half full, even if it has few live keys.
        let buckets = if from.group == to.group {
            to.bucket - from.bucket
        } else {
            let in_first_group = self.groups[from.group].buckets.len() - from.bucket;
            let between = self.groups[from.group + 1..to.group].iter().map(|it| it.buckets.len());
            in_first_group + between.sum::<usize>() + to.bucket
        };
        let keys = buckets.saturating_mul(self.sizes.bucket / 2);
        self.sum(from, to).max(u64::try_from(keys).unwrap_or(u64::MAX))
    }

    /// Returns the live-key counts of the buckets that lie entirely between `from` and `to`, so
    /// that a walk can verify that it misses no key. The list ends once it covers `keys_max` keys,
    /// because the walk goes no further.
    pub(super) fn count_check(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        direction: Direction,
        keys_max: usize,
    ) -> CountCheck {
        // The first bucket that begins within the range, and the bucket that contains the end of
        // the range.
        let first = match from {
            // `"\0"` is the smallest valid key, so such a range includes the start of the first
            // bucket.
            Bound::Unbounded | Bound::Included([] | [0]) => Some(Position::FIRST),
            Bound::Included(key) => self.begins_at(key, /* equal */ true),
            Bound::Excluded(key) => self.begins_at(key, /* equal */ false),
        };
        let end = match to {
            Bound::Unbounded => None,
            Bound::Included(key) | Bound::Excluded(key) => Some(self.locate(key)),
        };
        let Some(first) = first else { return CountCheck::default() };
        match direction {
            Direction::Up => self.count_check_up(first, end, keys_max),
            Direction::Down => self.count_check_down(first, end, keys_max),
        }
    }

    /// Lists the buckets in `first..end` in ascending order, until they have `keys_max` keys.
    fn count_check_up(
        &self,
        first: Position,
        end: Option<Position>,
        keys_max: usize,
    ) -> CountCheck {
        let mut check = CountCheck::default();
        let mut keys: usize = 0;
        let mut next = Some(first);
        while let Some(here) = next
            && end.is_none_or(|end| here < end)
        {
            let bucket = self.bucket(here);
            check.bounds.push(bucket.fence.clone());
            check.lives.push(bucket.live);
            keys += usize::try_from(bucket.live).expect("a bucket is small");
            next = self.after(here);
            if keys >= keys_max || check.lives.len() >= COUNT_CHECK_BUCKETS_MAX {
                break;
            }
        }
        // The last listed bucket ends at the fence of the next one.
        if let Some(next) = next
            && !check.lives.is_empty()
        {
            check.bounds.push(self.bucket(next).fence.clone());
        }
        check
    }

    /// Lists the buckets in `first..end` in descending order, until they have `keys_max` keys.
    fn count_check_down(
        &self,
        first: Position,
        end: Option<Position>,
        keys_max: usize,
    ) -> CountCheck {
        let mut check = CountCheck { begun: end.is_none(), ..CountCheck::default() };
        check.bounds.push(end.map_or(Bytes::new(), |end| self.bucket(end).fence.clone()));
        let mut keys: usize = 0;
        let mut next = match end {
            Some(end) => self.before(end),
            None => Some(self.last()),
        };
        while let Some(here) = next
            && here >= first
        {
            let bucket = self.bucket(here);
            check.bounds.push(bucket.fence.clone());
            check.lives.push(bucket.live);
            keys += usize::try_from(bucket.live).expect("a bucket is small");
            next = self.before(here);
            if keys >= keys_max || check.lives.len() >= COUNT_CHECK_BUCKETS_MAX {
                break;
            }
        }
        check
    }

    /// Returns the first bucket that starts after `key`. With `equal`, a bucket that starts exactly
    /// at `key` also qualifies.
    fn begins_at(&self, key: &[u8], equal: bool) -> Option<Position> {
        let at = self.locate(key);
        if equal && self.bucket(at).fence[..] == *key { Some(at) } else { self.after(at) }
    }

    /// Sums the live keys of the buckets in `from..to`.
    fn sum(&self, from: Position, to: Position) -> u64 {
        if from.group == to.group {
            return live_in_buckets(&self.groups[from.group].buckets[from.bucket..to.bucket]);
        }
        live_in_buckets(&self.groups[from.group].buckets[from.bucket..])
            + live_in_groups(&self.groups[from.group + 1..to.group])
            + live_in_buckets(&self.groups[to.group].buckets[..to.bucket])
    }

    /// Returns the new counts of the buckets that `deltas` affect. The keys must be in ascending
    /// order, with one delta for each.
    pub(super) fn changes<'a>(
        &self,
        deltas: impl Iterator<Item = (&'a Bytes, Delta)>,
    ) -> Result<Vec<Change>, Corruption> {
        self.changes_after(&BTreeMap::new(), deltas)
    }

    /// Like [`Self::changes`], if the same entry has already given some buckets `earlier` numbers.
    pub(super) fn changes_after<'a>(
        &self,
        earlier: &BTreeMap<Bytes, Numbers>,
        deltas: impl Iterator<Item = (&'a Bytes, Delta)>,
    ) -> Result<Vec<Change>, Corruption> {
        let mut changes: Vec<Change> = Vec::new();
        let mut end: Option<&Bytes> = None;
        for (key, delta) in deltas {
            // The keys ascend, so look up a new bucket only when a key reaches `end`, the end of
            // the current bucket.
            if changes.is_empty() || end.is_some_and(|end| key >= end) {
                let at = self.locate(key);
                let bucket = self.bucket(at);
                end = self.after(at).map(|next| &self.bucket(next).fence);
                let now = Numbers { live: bucket.live, dead: bucket.dead };
                let now = *earlier.get(&bucket.fence).unwrap_or(&now);
                changes.push(Change { fence: bucket.fence.clone(), now: Some(now) });
            }
            let change = changes.last_mut().expect("one was just made");
            let now = change.now.as_mut().expect("it has numbers");
            now.live = now
                .live
                .checked_add_signed(i32::from(delta.live))
                .ok_or_else(|| Corruption::Count(change.fence.clone()))?;
            now.dead = now.dead.saturating_add_signed(i32::from(delta.dead));
        }
        Ok(changes)
    }

    /// Updates, inserts or removes the buckets that `changes` lists.
    pub(super) fn apply(&mut self, changes: &[Change], revision: Revision) {
        for change in changes {
            match change.now {
                Some(now) => self.set(&change.fence, now, revision),
                None => self.remove(&change.fence),
            }
        }
    }

    /// Returns the start key and the number of live keys of each bucket, in key order.
    pub(super) fn buckets(&self) -> impl Iterator<Item = (&Bytes, u32)> {
        self.groups
            .iter()
            .flat_map(|group| &group.buckets)
            .map(|bucket| (&bucket.fence, bucket.live))
    }

    fn pending_rebalance(&self) -> MutexGuard<'_, PendingRebalance> {
        self.pending_rebalance.lock().expect("nobody panicked over the pending fences")
    }

    pub(super) fn check(&self) {
        assert!(self.groups.iter().all(|group| !group.buckets.is_empty()), "an empty group");
        assert!(
            self.bucket(Position::FIRST).fence.is_empty(),
            "the first fence is not the empty key"
        );
        let fences: Vec<_> = self.buckets().map(|(fence, _)| fence).collect();
        assert!(fences.is_sorted_by(|a, b| a < b), "fences out of order");
        for group in &self.groups {
            let sum = live_in_buckets(&group.buckets);
            assert!(sum == group.live, "a group's sum is {}, not {sum}", group.live);
        }
        let total = live_in_groups(&self.groups);
        assert!(total == self.total, "the total is {}, not {total}", self.total);
    }

    /// Returns the bucket that contains `key`.
    fn locate(&self, key: &[u8]) -> Position {
        let group = self.groups.partition_point(|group| group.buckets[0].fence[..] <= *key);
        let group = group.checked_sub(1).expect("the first fence is the empty key");
        let buckets = &self.groups[group].buckets;
        let bucket = buckets.partition_point(|bucket| bucket.fence[..] <= *key);
        let bucket = bucket.checked_sub(1).expect("a group begins with its first fence");
        Position { group, bucket }
    }

    fn bucket(&self, at: Position) -> &Bucket {
        &self.groups[at.group].buckets[at.bucket]
    }

    fn after(&self, at: Position) -> Option<Position> {
        if at.bucket + 1 < self.groups[at.group].buckets.len() {
            return Some(Position { bucket: at.bucket + 1, ..at });
        }
        let group = at.group + 1;
        (group < self.groups.len()).then_some(Position { group, bucket: 0 })
    }

    /// Returns the bucket after `at`, if it starts before `end`.
    fn after_within(&self, at: Position, end: &RangeEnd) -> Option<Position> {
        self.after(at).filter(|next| end.is_after(&self.bucket(*next).fence))
    }

    fn before(&self, at: Position) -> Option<Position> {
        if let Some(bucket) = at.bucket.checked_sub(1) {
            return Some(Position { bucket, ..at });
        }
        Some(self.last_in(at.group.checked_sub(1)?))
    }

    fn last(&self) -> Position {
        self.last_in(self.groups.len() - 1)
    }

    fn last_in(&self, group: usize) -> Position {
        Position { group, bucket: self.groups[group].buckets.len() - 1 }
    }

    /// Returns the key range of a bucket.
    fn stretch(&self, at: Position) -> (Bytes, RangeEnd) {
        let end = match self.after(at) {
            Some(next) => RangeEnd::Before(self.bucket(next).fence.clone()),
            None => RangeEnd::Open,
        };
        (self.bucket(at).fence.clone(), end)
    }

    /// Sets the counts of the bucket at `fence`, and inserts the bucket if it is new. Splits a full
    /// group at once, and queues an oversized bucket for a later split.
    fn set(&mut self, fence: &Bytes, now: Numbers, changed: Revision) {
        let at = self.locate(fence);
        let group = &mut self.groups[at.group];
        let found = &mut group.buckets[at.bucket];
        if found.fence == *fence {
            group.live = group.live - u64::from(found.live) + u64::from(now.live);
            self.total = self.total - u64::from(found.live) + u64::from(now.live);
            found.live = now.live;
            found.dead = now.dead;
            found.changed = changed;
        } else {
            let new = Bucket { fence: fence.clone(), live: now.live, dead: now.dead, changed };
            group.buckets.insert(at.bucket + 1, new);
            group.live += u64::from(now.live);
            self.total += u64::from(now.live);
            if group.buckets.len() >= self.sizes.group {
                let right = group.buckets.split_off(self.sizes.group / 2);
                let live = live_in_buckets(&right);
                group.live -= live;
                self.groups.insert(at.group + 1, Group { live, buckets: right });
            }
        }
        let keys = usize::try_from(u64::from(now.live) + u64::from(now.dead));
        if keys.is_ok_and(|keys| keys > self.sizes.bucket) {
            self.pending_rebalance().large.insert(fence.clone());
        }
    }

    /// Removes the bucket that starts at the key `fence`, and its group if that becomes empty.
    fn remove(&mut self, fence: &Bytes) {
        self.pending_rebalance().large.remove(fence);
        let at = self.locate(fence);
        let group = &mut self.groups[at.group];
        let gone = group.buckets.remove(at.bucket);
        assert!(gone.fence == *fence && !fence.is_empty(), "no bucket begins at {fence:?}");
        group.live -= u64::from(gone.live);
        self.total -= u64::from(gone.live);
        if group.buckets.is_empty() {
            self.groups.remove(at.group);
        }
    }
}

fn live_in_buckets(buckets: &[Bucket]) -> u64 {
    buckets.iter().map(|bucket| u64::from(bucket.live)).sum()
}

fn live_in_groups(groups: &[Group]) -> u64 {
    groups.iter().map(|group| group.live).sum()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// The keys of a store, including dead ones, and the counts for them.
    #[derive(Default)]
    struct World {
        keys: BTreeMap<Bytes, bool>,
        counts: Counts,
        stored: BTreeMap<Bytes, u32>,
    }

    impl World {
        fn take(&mut self, changes: Vec<Change>) {
            self.counts.apply(&changes, Revision(1));
            for change in changes {
                match change.now {
                    Some(now) => self.stored.insert(change.fence, now.live),
                    None => self.stored.remove(&change.fence),
                };
            }
            self.counts.check();
        }

        fn set(&mut self, batch: &BTreeMap<Bytes, bool>) {
            let mut deltas = BTreeMap::new();
            for (key, &alive) in batch {
                let before = self.keys.insert(key.clone(), alive);
                let delta = match (before, alive) {
                    (None, true) => Delta { live: 1, dead: 0 },
                    (None, false) => Delta { live: 0, dead: 1 },
                    (Some(false), true) => Delta { live: 1, dead: -1 },
                    (Some(true), false) => Delta { live: -1, dead: 1 },
                    (Some(true), true) | (Some(false), false) => continue,
                };
                deltas.insert(key.clone(), delta);
            }
            let changes =
                self.counts.changes(deltas.iter().map(|(key, delta)| (key, *delta))).unwrap();
            self.take(changes);
        }

        fn physical_compaction(&mut self) {
            self.keys.retain(|_, alive| *alive);
            self.counts.start_sweep();
        }

        fn stretch(&self, from: &Bytes, end: &RangeEnd) -> Vec<BucketKey> {
            self.keys
                .range(from.clone()..)
                .take_while(|(key, _)| end.is_after(key))
                .map(|(key, alive)| BucketKey { key: key.clone(), is_live: *alive })
                .collect()
        }

        fn maintain(&mut self) {
            while let Some((fence, end)) = self.counts.next_large() {
                let mut keys = self.stretch(&fence, &end);
                keys.truncate(self.counts.split_scan_limit());
                let mut changes = Vec::new();
                self.counts.split(&mut changes, &fence, &keys).unwrap();
                self.take(changes);
            }
            if let Some(Neighbours { left, right, end }) = self.counts.next_small() {
                let keys = self.stretch(&left, &end).len().min(self.counts.merge_scan_limit());
                let mut changes = Vec::new();
                self.counts.merge(&mut changes, &left, &right, keys);
                self.take(changes);
            }
        }

        fn count(&self, start: &Bytes, end: &RangeEnd) -> u64 {
            let plan = self.counts.plan(start, end);
            assert!(plan.edges.len() <= 2);
            let edges = plan.edges.iter().map(|(from, to)| {
                let keys = self.stretch(from, to);
                u64::try_from(keys.iter().filter(|it| it.is_live).count()).expect("few")
            });
            plan.whole + edges.sum::<u64>()
        }

        fn check_all(&self) {
            let bounds: Vec<Bytes> = self
                .keys
                .keys()
                .step_by(self.keys.len() / 12 + 1)
                .flat_map(|key| [key.clone(), Bytes::from([key, &[0][..]].concat())])
                .chain(self.counts.buckets().map(|(fence, _)| fence.clone()).take(12))
                .chain([Bytes::new(), Bytes::from_static(&[0]), Bytes::from_static(&[0xff; 3])])
                .collect();
            for start in &bounds {
                let ends = bounds.iter().filter(|end| *end > start).cloned().map(RangeEnd::Before);
                for end in ends.chain([RangeEnd::Open]) {
                    let keys = self.stretch(start, &end);
                    let expected = keys.iter().filter(|it| it.is_live).count();
                    let count = self.count(start, &end);
                    assert_eq!(count, u64::try_from(expected).expect("few"), "{start:?}..{end:?}");
                }
            }
        }

        fn reload(&mut self) {
            let stored = self.stored.iter().map(|(fence, live)| (fence.clone(), *live));
            let loaded = Counts::load(stored, Revision(1));
            loaded.check();
            let before: Vec<_> = self.counts.buckets().filter(|(_, n)| *n > 0).collect();
            let after: Vec<_> = loaded.buckets().filter(|(_, n)| *n > 0).collect();
            assert_eq!(before, after);
            self.counts = loaded;
        }
    }

    fn key(number: u32) -> Bytes {
        Bytes::from(format!("k{number:05}"))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        #[ignore = "slow; scripts/check runs it"]
        fn counts_are_those_of_a_walk(
            steps in proptest::collection::vec((0..4000u32, 1..400u32, 1..7u32, 0..8u8), 1..40)
        ) {
            let mut world = World::default();
            for (from, many, stride, kind) in steps {
                let keys = (0..many).map(|n| key(from + n * stride));
                match kind {
                    0..=3 => world.set(&keys.map(|key| (key, true)).collect()),
                    4..=5 => {
                        let known = keys.filter(|key| world.keys.contains_key(key));
                        let batch = known.map(|key| (key, false)).collect();
                        world.set(&batch);
                    }
                    6 => world.physical_compaction(),
                    _ => world.reload(),
                }
                for _ in 0..many / 8 {
                    world.maintain();
                }
                world.check_all();
            }
        }
    }

    #[test]
    fn buckets_split_and_merge_and_stay_few() {
        let mut world = World::default();
        for number in 0..20_000 {
            world.set(&BTreeMap::from([(key(number), true)]));
            world.maintain();
        }
        let many = world.counts.buckets().count();
        assert!((20_000 / 64..=20_000 / 30).contains(&many), "{many} buckets");
        assert!(world.counts.buckets().all(|(_, live)| live <= 65));
        for number in 0..20_000 {
            world.set(&BTreeMap::from([(key(number), false)]));
            world.maintain();
        }
        assert_eq!(world.counts.total(), 0);
        world.physical_compaction();
        while world.counts.pending_rebalance().sweep.is_some() {
            world.maintain();
        }
        let left = world.counts.buckets().count();
        assert!(left <= 2, "{left} buckets are left of nothing");
        world.check_all();
    }

    /// Large transactions add keys in all buckets. With one split for each of them, the last
    /// buckets had grown to hundreds of thousands of keys, and the next write split one of these at
    /// once.
    #[test]
    fn buckets_stay_small_when_each_write_adds_keys_everywhere() {
        let mut world = World::default();
        for write in 0..400 {
            let keys = (0..100).map(|place| (key(place * 400 + write * 7 % 400), true));
            world.set(&keys.collect());
            for _ in 0..Counts::splits(100) {
                let Some((fence, end)) = world.counts.next_large() else { break };
                let keys = world.stretch(&fence, &end);
                assert!(keys.len() <= 500, "a bucket has {} keys", keys.len());
                let mut changes = Vec::new();
                world.counts.split(&mut changes, &fence, &keys).unwrap();
                world.take(changes);
            }
        }
        assert!(world.counts.buckets().all(|(_, live)| live <= 100));
        assert_eq!(world.counts.total(), 40_000);
    }

    #[test]
    fn a_huge_bucket_is_split_in_steps() {
        let mut world = World::default();
        world.set(&(0..40_000).map(|number| (key(number), true)).collect());
        assert_eq!(world.counts.buckets().count(), 1);
        world.reload();
        world.maintain();
        world.check_all();
        assert!(world.counts.buckets().all(|(_, live)| live <= 64));
    }

    #[test]
    fn counting_touches_at_most_two_buckets_keys() {
        let mut world = World::default();
        for number in 0..5_000 {
            world.set(&BTreeMap::from([(key(number), true)]));
            world.maintain();
        }
        let plan = world.counts.plan(&key(1), &RangeEnd::Before(key(4_999)));
        let looked: usize = plan.edges.iter().map(|(from, to)| world.stretch(from, to).len()).sum();
        assert!(looked <= 2 * BUCKET_KEYS_MAX, "{looked} keys looked at");
        let everything = world.counts.plan(&Bytes::from_static(&[0]), &RangeEnd::Open);
        assert_eq!(everything, Plan { whole: 5_000, edges: vec![] });
    }
}
