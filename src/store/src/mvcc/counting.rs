//! Counts the keys of a range at a revision, without a walk over all of them if possible.
//!
//! The buckets of `counts` give the current count. The changes since the requested revision lead
//! from there to the count at that revision. `recent.rs` remembers the latest changes. If the
//! revision is older than those, the count walks the keys of the buckets that have changed since.
//! Opening a store counts as a change of all buckets.
//!
//! A walk can take long, so a [`Count`] advances in steps.

use bytes::Bytes;
use mainstay_command::{KeyRange, RangeEnd};
use mainstay_runtime::buggify;
use mainstay_types::Revision;

use super::counts::{BUCKET_KEYS_MAX, Plan};
use super::read::{OnCompaction, Stop};
use super::read_view::{ALL_ROWS, Corruption, Direction, ReadView, span};
use super::recent::Since;
use super::scan::BATCH_KEYS;
use super::store::Store;

/// The inputs for counting a range without visiting all its keys. `plan` yields the current count,
/// and `since` has the recent changes to undo for an older revision.
#[derive(Clone, Debug)]
pub(super) struct Counting {
    pub plan: Plan,
    pub since: Since,
}

impl Counting {
    /// Returns the current number of keys in the range. `read_view` must show the same state of the
    /// store as the one from which `plan` was made.
    pub(super) fn now(&self, read_view: &ReadView<'_, '_>) -> Result<u64, Corruption> {
        let mut count = self.plan.whole;
        for (start, end) in &self.plan.edges {
            count += read_view.count(&span(start.clone(), end.clone()))?;
        }
        Ok(count)
    }
}

/// A count that is computed in steps.
#[derive(Clone, Debug)]
pub(super) struct Count {
    sum: u64,
    /// The part of the range that is not counted yet.
    rest: Option<(Bytes, RangeEnd)>,
}

impl Count {
    pub(super) fn done(sum: u64) -> Self {
        Self { sum, rest: None }
    }

    /// Starts to count the keys that `range` had at the revision `at`. If `since` reaches back that
    /// far, the result follows from the current count, `now`.
    pub(super) fn at(range: &KeyRange, at: Revision, since: &Since, now: u64) -> Self {
        if since.after > at {
            return Self::walk(range);
        }
        let before = now.checked_add_signed(-since.gained(range));
        Self::done(before.expect("a range never had fewer than no keys"))
    }

    /// Starts to count a non-empty span from its buckets and keys.
    pub(super) fn walk(range: &KeyRange) -> Self {
        let KeyRange::Span { start, end } = range else { unreachable!("one key fits any limit") };
        Self { sum: 0, rest: Some((start.clone(), end.clone())) }
    }

    /// Does a part of the work in one view. Returns the count when it is complete. Within the
    /// revision `at`, only sub-revisions below `rows` are visible.
    pub(super) fn step(
        &mut self,
        store: &Store,
        (at, rows): (Revision, u32),
        on_compaction: OnCompaction,
    ) -> Result<Option<u64>, Stop> {
        let Some((start, end)) = &self.rest else { return Ok(Some(self.sum)) };
        let published = store.inner.published();
        on_compaction.check(at, published.compact)?;
        // The buckets know nothing about the middle of a revision.
        let stable = if rows == ALL_ROWS { at } else { Revision(0) };
        let walks_max = buggify!("read_counts_one_bucket", 1, BATCH_KEYS / BUCKET_KEYS_MAX);
        let (Plan { whole: mut sum, edges }, next) =
            published.counts.plan_at((start, end), stable, walks_max);
        let walks = Vec::from_iter(edges.into_iter().map(|(start, end)| {
            let range = span(start, end);
            let (from, to) = range.bounds();
            (published.counts.count_check(from, to, Direction::Up, usize::MAX), range)
        }));
        let entered = store.inner.enter_with(published);
        for (check, range) in &walks {
            sum += ReadView { rows, count_check: Some(check), ..entered.read_view(at) }
                .count(range)?;
        }
        *self = Self { sum: self.sum + sum, rest: next.map(|it| (it, end.clone())) };
        Ok(None)
    }
}
