//! Every change ever made to a store, indexed by revision and by key. This determines what a read
//! at any revision must return and what a watch must deliver. Compaction is not modelled here: a
//! timeline keeps everything.
//!
//! Invariants:
//! - Revisions are contiguous from `base + 1`.
//! - `keys[k]` lists the changes to `k` in ascending order, and each change's `mod_revision` is the
//!   revision that it belongs to.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::blob::Blob;
use crate::op::{Change, EventKind, KeyValue, OPEN_END};

/// A log of changes, grouped into revisions. A change's *number* is its index in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timeline {
    base: i64,
    /// `starts[i]` is the number of the first change of revision `base + 1 + i`.
    starts: Vec<u32>,
    changes: Vec<Change>,
    /// The numbers of each key's changes.
    keys: BTreeMap<Blob, Vec<u32>>,
}

impl Default for Timeline {
    fn default() -> Self {
        Timeline::new(1)
    }
}

/// Narrows a change number to `u32`. A history with 2^32 changes wouldn't fit in memory anyway.
fn index(at: usize) -> u32 {
    u32::try_from(at).expect("fewer than 2^32 changes")
}

impl Timeline {
    /// Creates an empty timeline whose first revision will be `base + 1`. A fresh store is at
    /// revision 1.
    pub fn new(base: i64) -> Self {
        Timeline { base, starts: Vec::new(), changes: Vec::new(), keys: BTreeMap::new() }
    }

    pub fn revision(&self) -> i64 {
        self.base + i64::try_from(self.starts.len()).expect("fits")
    }

    /// The revision that the store had before the first recorded change.
    pub fn base(&self) -> i64 {
        self.base
    }

    fn span(&self, revision: i64) -> std::ops::Range<usize> {
        let Some(at) = revision.checked_sub(self.base + 1).and_then(|at| usize::try_from(at).ok())
        else {
            return 0..0;
        };
        match self.starts.get(at) {
            None => 0..0,
            Some(&start) => {
                let end = self.starts.get(at + 1).map_or(self.changes.len(), |&end| end as usize);
                start as usize..end
            }
        }
    }

    /// Returns the changes of `revision` in the order they were made, or an empty slice if the
    /// revision is out of range.
    pub fn at(&self, revision: i64) -> &[Change] {
        &self.changes[self.span(revision)]
    }

    /// Panics if there is no change with this number.
    pub fn change(&self, number: u32) -> &Change {
        &self.changes[number as usize]
    }

    /// Like [`Self::change`], but returns `None` if the change has been removed by [`Self::pop`].
    pub(crate) fn existing(&self, number: u32) -> Option<&Change> {
        self.changes.get(number as usize)
    }

    /// Appends a revision that consists of `changes`.
    pub fn push(&mut self, changes: impl IntoIterator<Item = Change>) {
        self.open();
        changes.into_iter().for_each(|change| {
            self.add(change);
        });
    }

    /// Starts a new, empty revision for [`Self::add`] to fill.
    pub(crate) fn open(&mut self) {
        self.starts.push(index(self.changes.len()));
    }

    /// Removes the latest revision if it has no changes. Returns `true` if it was removed.
    pub(crate) fn close_if_empty(&mut self) -> bool {
        let empty = self.starts.last().is_some_and(|&start| start as usize == self.changes.len());
        if empty {
            self.starts.pop();
        }
        empty
    }

    /// Adds a change to the latest revision and returns its number.
    pub(crate) fn add(&mut self, change: Change) -> u32 {
        let number = index(self.changes.len());
        match self.keys.get_mut(&change.kv.key) {
            Some(list) => list.push(number),
            None => {
                self.keys.insert(change.kv.key.clone(), vec![number]);
            }
        }
        self.changes.push(change);
        number
    }

    /// Removes the latest revision. For each of its changes, newest first, calls `each` with the
    /// change and the number of the previous change to the same key.
    pub(crate) fn pop(&mut self, mut each: impl FnMut(Change, Option<u32>)) {
        let start = self.starts.pop().expect("a revision to undo") as usize;
        while self.changes.len() > start {
            let change = self.changes.pop().expect("longer than start");
            let list = self.keys.get_mut(&change.kv.key).expect("each change is listed");
            list.pop();
            let before = list.last().copied();
            if before.is_none() {
                self.keys.remove(&change.kv.key);
            }
            each(change, before);
        }
    }

    /// The last change of `key` at or before `revision`.
    pub fn last_change(&self, key: &[u8], revision: i64) -> Option<&Change> {
        self.last_of(self.keys.get(key)?, revision)
    }

    fn last_of(&self, list: &[u32], revision: i64) -> Option<&Change> {
        let after = list.partition_point(|&n| self.change(n).kv.mod_revision <= revision);
        Some(self.change(list[after.checked_sub(1)?]))
    }

    /// Returns what a read of `key` at `revision` would return.
    pub fn get(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        self.last_change(key, revision).and_then(alive)
    }

    /// Returns what a read of the range at `revision` would return, in key order.
    pub fn range<'a>(
        &'a self,
        start: &'a [u8],
        end: &'a [u8],
        revision: i64,
    ) -> impl Iterator<Item = &'a KeyValue> {
        scan(&self.keys, start, end)
            .filter_map(move |(_, list)| self.last_of(list, revision).and_then(alive))
    }

    /// Returns the numbers of all changes to keys in the range at or after `revision`, ascending.
    pub fn changes_from(&self, start: &[u8], end: &[u8], revision: i64) -> Vec<u32> {
        let mut all = Vec::new();
        for (_, list) in scan(&self.keys, start, end) {
            let from = list.partition_point(|&n| self.change(n).kv.mod_revision < revision);
            all.extend_from_slice(&list[from..]);
        }
        all.sort_unstable();
        all
    }
}

fn alive(change: &Change) -> Option<&KeyValue> {
    (change.kind == EventKind::Put).then_some(&change.kv)
}

/// Iterates over the entries of `map` whose keys are in the range (see [`crate::op::in_range`]).
pub(crate) fn scan<'a, V>(
    map: &'a BTreeMap<Blob, V>,
    start: &'a [u8],
    end: &'a [u8],
) -> impl Iterator<Item = (&'a Blob, &'a V)> {
    let upper = match end {
        b"" => Bound::Included(start),
        OPEN_END => Bound::Unbounded,
        // `BTreeMap::range` panics on an inverted range, whereas etcd treats it as empty.
        _ if end <= start => Bound::Excluded(start),
        _ => Bound::Excluded(end),
    };
    let lower = match upper {
        Bound::Excluded(edge) if edge == start => None,
        _ => Some(Bound::Included(start)),
    };
    lower.into_iter().flat_map(move |lower| map.range::<[u8], _>((lower, upper)))
}
