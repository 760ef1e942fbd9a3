//! Counts the keys of a range at a revision, without a walk over all of them if possible.
//!
//! The buckets of `counts` give the current count. The changes since the requested revision lead
//! from there to the count at that revision. `recent.rs` remembers the latest changes. Older ones
//! are in the rows. If the range has fewer keys than there were revisions, a walk over the keys is
//! faster.
//!
//! Reading rows or keys can take long, so a [`Count`] advances in steps.

use std::ops::Bound;

use mainstay_command::{KeyRange, Range, RowId};
use mainstay_runtime::buggify;
use mainstay_storage::Table;
use mainstay_types::Revision;

use super::codec::{self, Body};
use super::counts::Plan;
use super::read::{OnCompaction, Stop};
use super::read_view::{ALL_ROWS, Corruption, GapCheck, ReadView, decode_row, span};
use super::recent::Since;
use super::scan::{BATCH_BYTES, BATCH_KEYS, Scan};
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
pub(super) enum Count {
    Done(u64),
    /// Scans table `Rows` for the creations and deletions that are too old to be cached in memory.
    Rows(Rows),
    /// Walks over the keys.
    Walk(Box<(Range, Scan)>),
}

/// A scan that counts the keys created and deleted in the revisions above `after`, up to `last`.
#[derive(Clone, Debug)]
pub(super) struct Rows {
    /// The current number of keys in the range. Subtracting `gained`, the creations minus the
    /// deletions found so far, gives the count at the older revision.
    now: u64,
    gained: i64,
    after: Revision,
    last: Revision,
    next: RowId,
    gap_check: GapCheck,
}

/// Returns the key count before a net gain of `gained` keys.
fn before(now: u64, gained: i64) -> u64 {
    now.checked_add_signed(-gained).expect("a range never had fewer than no keys")
}

impl Count {
    /// Starts to count the keys that `range` had at the revision `at`. It works backwards from the
    /// current count, `now`, by undoing later creations and deletions. `since` has the most recent
    /// of those.
    pub(super) fn at(range: &KeyRange, at: Revision, since: &Since, now: u64) -> Self {
        let gained = since.gained(range);
        if since.after <= at {
            return Self::Done(before(now, gained));
        }
        // If the range has fewer keys than there are revisions to read, walking the keys is
        // cheaper.
        if buggify!("read_counts_by_walking") || now < since.after.0.abs_diff(at.0) {
            return Self::walk(range, ALL_ROWS);
        }
        Self::Rows(Rows {
            now,
            gained,
            after: at,
            last: since.after,
            next: RowId::new(at.next(), 0),
            gap_check: GapCheck::above(at),
        })
    }

    /// Starts to count by walking the keys. Within the revision being read, only sub-revisions
    /// below `rows` are visible.
    pub(super) fn walk(range: &KeyRange, rows: u32) -> Self {
        let request = Range { keys_only: true, ..Range::newest(range.clone()) };
        let scan = Scan::counting(&request, rows);
        Self::Walk(Box::new((request, scan)))
    }

    /// Does a part of the work in one view. Returns the count when it is complete.
    pub(super) fn step(
        &mut self,
        store: &Store,
        range: &KeyRange,
        at: Revision,
        on_compaction: OnCompaction,
    ) -> Result<Option<u64>, Stop> {
        match self {
            Self::Done(count) => return Ok(Some(*count)),
            Self::Rows(rows) => {
                if rows.step(store, range, on_compaction)? {
                    *self = Self::Done(before(rows.now, rows.gained));
                }
            }
            Self::Walk(walk) => {
                let (request, scan) = &mut **walk;
                store.next_step(request, scan, at, BATCH_BYTES, on_compaction)?;
                if scan.done {
                    *self = Self::Done(scan.seen);
                }
            }
        }
        Ok(None)
    }
}

impl Rows {
    /// Reads the next rows. Returns whether these were the last ones.
    fn step(
        &mut self,
        store: &Store,
        range: &KeyRange,
        on_compaction: OnCompaction,
    ) -> Result<bool, Stop> {
        let entered = store.enter();
        on_compaction.check(self.after, entered.compact)?;
        let mut seen = 0;
        let (from, to) =
            (codec::row_key(self.next), codec::row_key(RowId::new(self.last.next(), 0)));
        let rows = entered.view.try_scan(Table::Rows, Bound::Included(&from), Bound::Excluded(&to));
        for entry in rows.take(BATCH_KEYS) {
            let (key, stored) = entry.map_err(Corruption::from)?;
            let id = codec::parse_row_key(&key).ok_or(Corruption::Meta("row key"))?;
            let row = decode_row(id, &stored)?;
            self.gap_check.see(id)?;
            let body = Body::parse(row.body).ok_or(Corruption::Row(id))?;
            if range.contains(body.key) {
                // A tombstone deletes a key, version 1 creates one, and the rest are updates.
                self.gained += match (row.tombstone, body.version) {
                    (true, _) => -1,
                    (false, 1) => 1,
                    (false, _) => 0,
                };
            }
            self.next = RowId::new(id.main, id.sub + 1);
            seen += 1;
        }
        if seen == BATCH_KEYS {
            return Ok(false);
        }
        self.gap_check.end(self.last)?;
        Ok(true)
    }
}
