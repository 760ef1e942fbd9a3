//! The combined permissions of a user's roles.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_command::{KeyRange, Permission, RangeEnd};

/// The ranges that a user may read, and those that the user may write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    /// The user has the `root` role, which permits everything.
    pub root: bool,
    pub read: Ranges,
    pub write: Ranges,
}

impl Permissions {
    /// Merges the permissions of one role.
    pub(super) fn of_role(permissions: &[Permission]) -> Self {
        let reads = permissions.iter().filter(|permission| permission.access.reads());
        let writes = permissions.iter().filter(|permission| permission.access.writes());
        Self {
            root: false,
            read: Ranges::of(reads.map(|permission| &permission.range)),
            write: Ranges::of(writes.map(|permission| &permission.range)),
        }
    }

    /// Combines the roles of a user. Their range lists are shared rather than copied, so a grant to
    /// a role costs no memory per user.
    pub(super) fn of_user<'p>(root: bool, roles: impl Iterator<Item = &'p Self> + Clone) -> Self {
        Self {
            root,
            read: Ranges::union(roles.clone().map(|role| &role.read)),
            write: Ranges::union(roles.map(|role| &role.write)),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let of = |(start, _): &(Bytes, RangeEnd)| size_of::<(Bytes, RangeEnd)>() + start.len();
        self.lists().flat_map(|list| list.iter()).map(of).sum()
    }

    /// Returns the number of ranges that the user may read or write.
    pub fn count(&self) -> usize {
        self.lists().map(|list| list.len()).sum()
    }

    fn lists(&self) -> impl Iterator<Item = &List> {
        self.read.0.iter().chain(&self.write.0)
    }
}

/// Sorted ranges that neither overlap nor touch.
type List = Arc<[(Bytes, RangeEnd)]>;

/// A set of keys: the union of some lists of ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges(Vec<List>);

impl Ranges {
    /// Merges ranges. It ignores ranges that cannot be granted (see [`is_grantable`]).
    pub fn of<'r>(ranges: impl Iterator<Item = &'r KeyRange>) -> Self {
        let mut sorted: Vec<(Bytes, RangeEnd)> =
            ranges.filter(|range| is_grantable(range)).map(span).collect();
        sorted.sort_by(|(a, _), (b, _)| a.cmp(b));
        let mut merged: Vec<(Bytes, RangeEnd)> = Vec::new();
        for (start, end) in sorted {
            match merged.last_mut() {
                // Merge ranges that overlap, or where one begins exactly at the other's end.
                Some((_, last)) if reaches(last, &start) => {
                    if ends_before(last, &end) {
                        *last = end;
                    }
                }
                _ => merged.push((start, end)),
            }
        }
        Self(vec![merged.into()])
    }

    /// Returns the union of sets, without copying their ranges.
    pub(super) fn union<'r>(sets: impl Iterator<Item = &'r Self>) -> Self {
        Self(sets.flat_map(|set| &set.0).filter(|list| !list.is_empty()).cloned().collect())
    }

    /// Tells whether every key of a range is in the set. For an empty range, this function only
    /// checks the start.
    pub fn cover(&self, range: &KeyRange) -> bool {
        self.ends_from(range.start()).any(|own_end| match range {
            KeyRange::One(_) => true,
            KeyRange::Span { end, .. } => !ends_before(own_end, end),
        })
    }

    /// Returns the end of the contiguous range of the set that contains `key`, or `None` if the set
    /// does not contain it.
    pub fn end_around(&self, key: &[u8]) -> Option<&RangeEnd> {
        self.ends_from(key).last()
    }

    /// Yields the end of a range that contains `key`, then the end of a range that contains that
    /// end, and so on. This chains adjacent or overlapping ranges of different roles.
    fn ends_from(&self, key: &[u8]) -> impl Iterator<Item = &RangeEnd> {
        let around = |key: &[u8]| {
            self.0.iter().find_map(|list| {
                let after = list.partition_point(|(own, _)| own[..] <= *key);
                let (_, end) = &list[after.checked_sub(1)?];
                end.is_after(key).then_some(end)
            })
        };
        std::iter::successors(around(key), move |end| match end {
            RangeEnd::Open => None,
            RangeEnd::Before(next) => around(next),
        })
    }
}

/// Tells whether a permission may have this range. The range needs a first key, and it must not be
/// empty.
pub(super) fn is_grantable(range: &KeyRange) -> bool {
    !range.start().is_empty() && !range.is_empty()
}

/// Returns the start and the end of a range. A single key is the range from the key to its
/// immediate successor.
fn span(range: &KeyRange) -> (Bytes, RangeEnd) {
    match range {
        KeyRange::One(key) => (key.clone(), RangeEnd::Before([key, &[0][..]].concat().into())),
        KeyRange::Span { start, end } => (start.clone(), end.clone()),
    }
}

/// Tells whether a range that ends at `end` overlaps or touches the next range, which begins at
/// `start`. The ranges must be sorted by their starts.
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

#[cfg(test)]
mod tests {
    use mainstay_command::Access;

    use super::*;

    #[test]
    fn the_users_of_a_role_share_its_ranges() {
        let permission = Permission { access: Access::ReadWrite, range: KeyRange::One("k".into()) };
        let role = Permissions::of_role(&[permission]);
        let user = Permissions::of_user(false, [&role].into_iter());
        assert_eq!(user.count(), 2);
        assert!(user.lists().zip(role.lists()).all(|(a, b)| Arc::ptr_eq(a, b)));
    }
}
