//! Counts the keys of a range at a revision, without a walk over all of them if possible.
//!
//! The buckets of `counts` give the current count. A count at an older revision takes the numbers
//! of the buckets in which no key was created or deleted since, and walks the keys of the others.
//! Opening a store counts as a change of all buckets. Each page of a list counts the whole rest,
//! so it starts from the count of the page before, and subtracts the keys in between.
//!
//! A walk can take long, so a [`Count`] advances in steps.

use bytes::Bytes;
use mainstay_command::{KeyRange, RangeEnd};
use mainstay_runtime::buggify;
use mainstay_types::Revision;

use super::counts::{BUCKET_KEYS_MAX, PartialPlan, Plan};
use super::read::{OnCompaction, Stop};
use super::read_view::{ALL_ROWS, Corruption, Direction, ReadView, span};
use super::scan::BATCH_KEYS;
use super::store::Store;

/// How a read gets its response's `count` if its own walk does not cover the whole range.
#[derive(Clone, Copy, Debug)]
pub(super) enum Counting {
    /// The read is at the current revision, so its first batch took the count from the buckets.
    Known(u64),
    /// The read is at an older revision, and needs a [`Count::page`] after its walk.
    Older,
}

impl Plan {
    /// Returns the current number of keys in the range. `read_view` must show the same state of the
    /// store as the one from which the plan was made.
    pub(super) fn count(&self, read_view: &ReadView<'_, '_>) -> Result<u64, Corruption> {
        let mut count = self.whole;
        for (start, end) in &self.edges {
            count += read_view.count(&span(start.clone(), end.clone()))?;
        }
        Ok(count)
    }
}

/// A count that is computed in steps.
#[derive(Clone, Debug, Default)]
pub(super) struct Count {
    sum: u64,
    /// The part of the range that is not counted yet.
    rest: Option<Span>,
    /// The count of an earlier page of the same list. If set, `sum` counts the keys that this page
    /// has before the range, and the result is the difference.
    earlier: Option<u64>,
    /// The range, if its count is to be remembered.
    page: Option<Span>,
}

/// A range, and the number of keys that it had at a revision. That never changes.
pub(super) struct PageCount {
    at: Revision,
    span: Span,
    count: u64,
}

/// The maximum number of concurrent lists that have a [`PageCount`]. With more, each page walks all
/// changed buckets in the rest of its list, which can cost more than in etcd. The bounds of the
/// lists take at most 2 MiB together.
const PAGE_COUNTS_MAX: usize = 256;
const PAGE_KEY_BYTES_MAX: usize = 4096;

#[derive(Clone, Debug)]
struct Span {
    start: Bytes,
    end: RangeEnd,
}

impl Span {
    fn of(range: &KeyRange) -> Self {
        let KeyRange::Span { start, end } = range else { unreachable!("one key fits any limit") };
        Self { start: start.clone(), end: end.clone() }
    }

    /// Copies the bounds, because slices would keep their whole request in memory. Returns `None`
    /// if one is too long to be remembered.
    fn detached(&self) -> Option<Self> {
        let copy =
            |key: &Bytes| (key.len() <= PAGE_KEY_BYTES_MAX).then(|| Bytes::copy_from_slice(key));
        let end = match &self.end {
            RangeEnd::Before(key) => RangeEnd::Before(copy(key)?),
            RangeEnd::Open => RangeEnd::Open,
        };
        Some(Self { start: copy(&self.start)?, end })
    }
}

impl Count {
    pub(super) fn done(sum: u64) -> Self {
        Self { sum, ..Self::default() }
    }

    /// Starts to count a non-empty span from its buckets and keys.
    pub(super) fn walk(range: &KeyRange) -> Self {
        Self { rest: Some(Span::of(range)), ..Self::default() }
    }

    /// Like `walk`, but continues from an earlier page of the same list if there was one.
    pub(super) fn page(store: &Store, range: &KeyRange, at: Revision) -> Self {
        let whole = Span::of(range);
        let page = whole.detached();

        let mut known = store.inner.page_counts();
        let place = known.iter().rposition(|other| {
            other.at == at && other.span.end == whole.end && other.span.start < whole.start
        });
        let Some(place) = place else {
            return Self { sum: 0, rest: Some(whole), earlier: None, page };
        };
        let earlier = known.remove(place);
        let between = Span { start: earlier.span.start, end: RangeEnd::Before(whole.start) };
        Self { sum: 0, rest: Some(between), earlier: Some(earlier.count), page }
    }

    fn finish(&mut self, store: &Store, at: Revision) -> Result<u64, Corruption> {
        let count = match self.earlier {
            Some(all) => all.checked_sub(self.sum).ok_or(Corruption::Meta("number of keys"))?,
            None => self.sum,
        };
        if let Some(span) = self.page.take() {
            let mut known = store.inner.page_counts();
            if known.len() == PAGE_COUNTS_MAX {
                known.remove(0);
            }
            known.push(PageCount { at, span, count });
        }
        Ok(count)
    }

    /// Does a part of the work in one view. Returns the count when it is complete. Within the
    /// revision `at`, only sub-revisions below `rows` are visible.
    pub(super) fn step(
        &mut self,
        store: &Store,
        at: Revision,
        rows: u32,
        on_compaction: OnCompaction,
    ) -> Result<Option<u64>, Stop> {
        let Some(rest) = &self.rest else { return Ok(Some(self.finish(store, at)?)) };
        let published = store.inner.published();
        on_compaction.check(at, published.compact)?;

        // The buckets know nothing about the middle of a revision. Planning at revision 0 makes
        // all of them count as changed, so that they are walked.
        let plan_revision = if rows == ALL_ROWS { at } else { Revision(0) };
        let walks_max = buggify!("read_counts_one_bucket", 1, BATCH_KEYS / BUCKET_KEYS_MAX);
        let PartialPlan { plan, next } =
            published.counts.plan_at(&rest.start, &rest.end, plan_revision, walks_max);
        let mut walks = Vec::with_capacity(plan.edges.len());
        for (start, end) in plan.edges {
            let range = span(start, end);
            let (from, to) = range.bounds();
            let check = published.counts.count_check(from, to, Direction::Up, usize::MAX);
            walks.push((range, check));
        }

        let entered = store.inner.enter_with(published);
        let mut sum = plan.whole;
        for (range, check) in &walks {
            let read_view = ReadView { rows, count_check: Some(check), ..entered.read_view(at) };
            sum += read_view.count(range)?;
        }
        self.sum += sum;
        self.rest = next.map(|start| Span { start, end: rest.end.clone() });
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use mainstay_command::{DeleteRange, Op, Put};

    use super::super::tests::Member;
    use super::*;

    #[test]
    fn lists_that_take_turns_keep_their_own_counts() {
        let mut member = Member::new();
        let key = |n: u8| Bytes::from(vec![b'k', n]);
        let range = |start, end| span(key(start), RangeEnd::Before(key(end)));
        for n in 0..200 {
            member.apply(Op::Put(Put { key: key(n), ..Put::default() }));
        }
        member.apply(Op::DeleteRange(DeleteRange { range: range(10, 190), prev_kv: false }));
        // After a restart, all buckets count as changed.
        member.flush();
        member.restart();
        for start in [0, 7, 7, 70, 3, 119] {
            for (written, end) in [(200, 255), (150, 255), (200, 120)] {
                let at = Revision(1 + i64::from(written));
                let count = member.store().count(&range(start, end), at);
                assert_eq!(count, Ok((end.min(written) - start).into()), "{start}..{end} at {at}");
            }
        }

        // Each first page begins another list.
        for _ in 0..PAGE_COUNTS_MAX {
            assert_eq!(member.store().count(&range(0, 255), Revision(201)), Ok(200));
        }
        assert_eq!(member.store().inner.page_counts().len(), PAGE_COUNTS_MAX);
    }
}
