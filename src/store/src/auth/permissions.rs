//! The combined permissions of a user's roles.

use bytes::Bytes;

use crate::command::{KeyRange, Permission, RangeEnd};

/// The ranges that a user may read, and those that the user may write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    /// The user has the `root` role, which permits everything.
    pub root: bool,
    /// The keys that the user may read.
    pub read: Ranges,
    /// The keys that the user may write.
    pub write: Ranges,
}

impl Permissions {
    /// Merges permissions.
    pub fn of<'p>(root: bool, permissions: impl Iterator<Item = &'p Permission> + Clone) -> Self {
        let reads = permissions.clone().filter(|permission| permission.access.reads());
        let writes = permissions.filter(|permission| permission.access.writes());
        Self {
            root,
            read: Ranges::of(reads.map(|permission| &permission.range)),
            write: Ranges::of(writes.map(|permission| &permission.range)),
        }
    }
}

impl Permissions {
    /// Estimates the memory of the ranges. They share their starts with the roles.
    pub(super) fn bytes(&self) -> usize {
        let of = |(start, _): &(Bytes, RangeEnd)| size_of::<(Bytes, RangeEnd)>() + start.len();
        self.read.0.iter().chain(&self.write.0).map(of).sum()
    }

    /// Returns the number of ranges that the user may read or write.
    pub fn count(&self) -> usize {
        self.read.0.len() + self.write.0.len()
    }
}

/// A set of keys, stored as sorted ranges. The ranges neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges(Vec<(Bytes, RangeEnd)>);

impl Ranges {
    /// Merges ranges. It ignores ranges that cannot be granted (see [`is_grantable`]).
    pub fn of<'r>(ranges: impl Iterator<Item = &'r KeyRange>) -> Self {
        let mut sorted: Vec<(Bytes, RangeEnd)> =
            ranges.filter(|range| is_grantable(range)).map(span).collect();
        sorted.sort_by(|a, b| a.0.cmp(&b.0));
        let mut merged: Vec<(Bytes, RangeEnd)> = Vec::new();
        for (start, end) in sorted {
            match merged.last_mut() {
                // If a range begins exactly where the previous one ends, there is no key between them.
                Some((_, last)) if reaches(last, &start) => {
                    if ends_before(last, &end) {
                        *last = end;
                    }
                }
                _ => merged.push((start, end)),
            }
        }
        Self(merged)
    }

    /// Tells whether every key of a range is in the set. For an empty range, this function only checks the start.
    pub fn cover(&self, range: &KeyRange) -> bool {
        self.end_around(range.start()).is_some_and(|own_end| match range {
            KeyRange::One(_) => true,
            KeyRange::Span { end, .. } => !ends_before(own_end, end),
        })
    }

    /// Returns the end of the range that contains a key. The set contains all keys before that end.
    pub fn end_around(&self, key: &[u8]) -> Option<&RangeEnd> {
        let after = self.0.partition_point(|(own, _)| own[..] <= *key);
        let (_, end) = &self.0[after.checked_sub(1)?];
        end.is_after(key).then_some(end)
    }
}

/// Tells whether a permission may have this range. The range needs a first key, and it must not be empty.
pub(super) fn is_grantable(range: &KeyRange) -> bool {
    !range.start().is_empty() && !range.is_empty()
}

/// Returns the start and the end of a range. A single key is the range from the key to its immediate successor.
fn span(range: &KeyRange) -> (Bytes, RangeEnd) {
    match range {
        KeyRange::One(key) => (key.clone(), RangeEnd::Before([key, &[0][..]].concat().into())),
        KeyRange::Span { start, end } => (start.clone(), end.clone()),
    }
}

/// Tells whether there is no key between the end of one range and the start of the next one. The next range must
/// not start before the first one.
fn reaches(end: &RangeEnd, start: &Bytes) -> bool {
    match end {
        RangeEnd::Open => true,
        RangeEnd::Before(end) => start <= end,
    }
}

/// Tells whether `a` comes before `b`.
fn ends_before(a: &RangeEnd, b: &RangeEnd) -> bool {
    match (a, b) {
        (RangeEnd::Open, _) => false,
        (RangeEnd::Before(_), RangeEnd::Open) => true,
        (RangeEnd::Before(a), RangeEnd::Before(b)) => a < b,
    }
}
