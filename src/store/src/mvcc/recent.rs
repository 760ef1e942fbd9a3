//! The most recently created and deleted keys. With them, a count at a slightly older revision is
//! computed from the current count.
//!
//! Clients that read a list in pages use the revision of the first page for all pages. So they
//! often ask for counts at slightly old revisions. Such a count is the current one, minus the keys
//! created since, plus the keys deleted since. Updates of existing keys do not matter, so they are
//! not stored.
//!
//! Invariants
//! - All changes above [`floor`](Recent::floor) are stored.
//! - The number of changes and the bytes of their keys are limited. When a limit is reached, the
//!   oldest changes are removed, and the floor rises.
//! - Full blocks never change. So a reader can keep references to them and count without a lock.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_command::KeyRange;
use mainstay_types::Revision;

use super::counts::Delta;

const BLOCK: usize = 512;
const BLOCKS_MAX: usize = 64;
const CHANGES_MAX: usize = BLOCK * BLOCKS_MAX;

/// The maximum total size of the keys in the stored changes. With typical key lengths,
/// `CHANGES_MAX` is reached first.
const KEY_BYTES_MAX: usize = 4 << 20;

/// A created key (+1) or a deleted key (−1).
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub revision: Revision,
    pub key: Bytes,
    pub delta: i8,
}

/// The created and deleted keys of one revision.
#[derive(Debug)]
pub(super) enum Changes {
    All(Vec<Change>),
    /// There are more than can be stored. This is the number of created keys minus the number of
    /// deleted keys.
    TooMany(i64),
}

impl Default for Changes {
    fn default() -> Self {
        Self::All(Vec::new())
    }
}

impl Changes {
    /// Collects the keys that `revision` created or deleted. `deltas` is a closure because it is
    /// iterated twice, first to check the size limits.
    pub(super) fn new<'k, I: Iterator<Item = (&'k Bytes, Delta)>>(
        revision: Revision,
        deltas: impl Fn() -> I,
    ) -> Self {
        let changed = || deltas().filter(|(_, delta)| delta.live != 0);
        let (count, bytes) =
            changed().fold((0, 0), |(count, bytes), (key, _)| (count + 1, bytes + key.len()));
        if count > CHANGES_MAX || bytes > KEY_BYTES_MAX {
            return Self::TooMany(changed().map(|(_, delta)| i64::from(delta.live)).sum());
        }
        let change = |(key, delta): (&Bytes, Delta)| Change {
            revision,
            key: Bytes::copy_from_slice(key),
            delta: delta.live,
        };
        Self::All(changed().map(change).collect())
    }

    /// Adds later changes of the same revision.
    pub(super) fn append(&mut self, later: Self) {
        let gained = self.gained() + later.gained();
        if let (Self::All(all), Self::All(later)) = (&mut *self, later) {
            all.extend(later);
            let bytes = all.iter().map(|it| it.key.len()).sum::<usize>();
            if all.len() <= CHANGES_MAX && bytes <= KEY_BYTES_MAX {
                return;
            }
        }
        *self = Self::TooMany(gained);
    }

    /// Returns how many more keys there are after these changes.
    pub(super) fn gained(&self) -> i64 {
        match self {
            Self::All(changes) => changes.iter().map(|change| i64::from(change.delta)).sum(),
            Self::TooMany(gained) => *gained,
        }
    }
}

/// A bounded log of the latest key creations and deletions, for counting keys at older revisions.
#[derive(Debug)]
pub(super) struct Recent {
    /// The log is complete above this revision.
    floor: Revision,
    blocks: VecDeque<Arc<Vec<Change>>>,
    active: Vec<Change>,
    key_bytes: usize,
}

/// A snapshot of the recent key creations and deletions, which a reader can sum up without a lock.
#[derive(Clone, Debug)]
pub(super) struct Since {
    /// Exactly the changes above this revision are included.
    pub after: Revision,
    blocks: Vec<Arc<Vec<Change>>>,
    /// The net key gain from the newest changes, which were not in a full block yet.
    counted: i64,
}

impl Recent {
    /// Creates an empty list that is complete above `floor`.
    pub(super) fn new(floor: Revision) -> Self {
        Self { floor, blocks: VecDeque::new(), active: Vec::with_capacity(BLOCK), key_bytes: 0 }
    }

    /// Returns the revision above which all changes are known.
    #[cfg(test)]
    fn floor(&self) -> Revision {
        self.floor
    }

    /// Appends the changes of one revision, and evicts the oldest changes if a limit is exceeded.
    pub(super) fn push(&mut self, changes: impl IntoIterator<Item = Change>) {
        for change in changes {
            self.key_bytes += change.key.len();
            self.active.push(change);
            if self.active.len() == BLOCK {
                let full = std::mem::replace(&mut self.active, Vec::with_capacity(BLOCK));
                self.blocks.push_back(Arc::new(full));
            }
        }
        if mainstay_runtime::buggify!("recent_forgets_all")
            && let Some(newest) = self.active.last()
        {
            self.floor = newest.revision;
            self.key_bytes = 0;
            self.blocks.clear();
            self.active.clear();
        }
        while self.blocks.len() > BLOCKS_MAX
            || (self.key_bytes > KEY_BYTES_MAX && !self.blocks.is_empty())
        {
            let gone = self.blocks.pop_front().expect("there is a block");
            self.floor = gone.last().expect("a block is full").revision;
            self.key_bytes -= gone.iter().map(|change| change.key.len()).sum::<usize>();
        }
        if let Some(newest) = self.active.last().filter(|_| self.key_bytes > KEY_BYTES_MAX) {
            self.forget_up_to(newest.revision);
        }
    }

    /// Asserts the invariants. `current` is the revision of the store.
    pub(super) fn check(&self, current: Revision) {
        let all = || self.blocks.iter().flat_map(|block| block.iter()).chain(&self.active);
        let key_bytes: usize = all().map(|change| change.key.len()).sum();
        assert_eq!(key_bytes, self.key_bytes, "the bytes of the keys are counted wrongly");
        assert!(key_bytes <= KEY_BYTES_MAX, "the keys have {key_bytes} bytes");
        assert!(self.blocks.len() <= BLOCKS_MAX, "{} blocks are stored", self.blocks.len());
        assert!(all().is_sorted_by_key(|change| change.revision), "the changes are out of order");
        let (oldest, newest) = (all().next(), all().last());
        assert!(
            oldest.is_none_or(|change| change.revision >= self.floor),
            "{oldest:?} is below the floor {}",
            self.floor
        );
        let last = newest.map_or(self.floor, |change| change.revision);
        assert!(last <= current, "the changes of {last} are known at {current}");
    }

    /// Empties the log, so that it is complete only above `revision`. This is for a revision with
    /// more changes than can be stored.
    pub(super) fn forget_up_to(&mut self, revision: Revision) {
        self.floor = revision;
        self.key_bytes = 0;
        self.blocks.clear();
        self.active.clear();
    }

    /// Returns a snapshot of the changes in `range` after `revision`, as far back as they are still
    /// stored. The block that is still being filled is summed here. Full blocks are immutable, so
    /// the reader can sum them later without the lock.
    pub(super) fn since(&self, revision: Revision, range: &KeyRange) -> Since {
        let after = revision.max(self.floor);
        let first = self
            .blocks
            .partition_point(|block| block.last().expect("a block is full").revision <= after);
        let blocks = self.blocks.range(first..).cloned().collect();
        Since { after, blocks, counted: sum(&self.active, after, range) }
    }
}

impl Since {
    /// Returns the net number of keys that the range has gained since the revision `after`.
    pub(super) fn gained(&self, range: &KeyRange) -> i64 {
        let frozen = self.blocks.iter().map(|block| sum(block, self.after, range));
        self.counted + frozen.sum::<i64>()
    }
}

/// Returns the creations minus the deletions in `range` above the revision `after`.
fn sum(changes: &[Change], after: Revision, range: &KeyRange) -> i64 {
    changes
        .iter()
        .rev()
        .take_while(|change| change.revision > after)
        .filter(|change| range.contains(&change.key))
        .map(|change| i64::from(change.delta))
        .sum()
}

#[cfg(test)]
mod tests {
    use mainstay_command::RangeEnd;

    use super::*;

    #[test]
    fn what_happened_since_is_exact_down_to_the_floor() {
        let range = KeyRange::Span {
            start: Bytes::from_static(b"k3"),
            end: RangeEnd::Before(Bytes::from_static(b"k7")),
        };
        let mut recent = Recent::new(Revision(1));
        let mut all = Vec::new();
        for number in 0..50_000i64 {
            let change = Change {
                revision: Revision(2 + number / 3),
                key: Bytes::from(format!("k{}", number % 10)),
                delta: if number % 7 < 4 { 1 } else { -1 },
            };
            all.push(change.clone());
            recent.push([change]);
        }
        let top = all.last().expect("many").revision.0;
        assert!(recent.floor() > Revision(1), "older changes are dropped");
        for back in [0, 1, 2, 100, 5_000, 10_000, top] {
            let since = recent.since(Revision(top - back), &range);
            assert_eq!(since.after, Revision(top - back).max(recent.floor()));
            let expected: i64 = all
                .iter()
                .filter(|change| change.revision > since.after && range.contains(&change.key))
                .map(|change| i64::from(change.delta))
                .sum();
            assert_eq!(since.gained(&range), expected, "{back} back");
        }
    }

    #[test]
    fn a_few_long_keys_do_not_exceed_the_limit() {
        let mut recent = Recent::new(Revision(1));
        for revision in (2..20).map(Revision) {
            recent.push([Change { revision, key: vec![0; 1 << 20].into(), delta: 1 }]);
            recent.check(revision);
        }
    }
}
