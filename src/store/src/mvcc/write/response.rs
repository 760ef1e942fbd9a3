//! The keys in the response to a write: the results of a transaction's ranges, and previous states.
//!
//! Every member applies every entry, and applies it again after a crash. So an entry does only what
//! changes the state. Its reads are for one client, and a small request can ask for the whole store
//! many times.
//!
//! Invariants:
//! - A member without the waiting client reads nothing for the response.
//! - The member with the client reads only single keys while it applies the entry, up to an
//!   [`Allowance`]. It reads all others after the commit, while the client reads the response
//!   ([`Later`]).
//! - A read sees exactly the earlier writes of its transaction, whenever it runs.

use mainstay_command::{
    DeleteRange, KeyRange, Later, LaterOf, OpOutcome, Put, Range, RangeOutcome,
};
use mainstay_types::Revision;

use super::{Failure, Rest, Writer};
use crate::mvcc::long_read::{Allowance, LongRead};
use crate::mvcc::read_view::{ALL_ROWS, ReadView};
use crate::mvcc::scan::{BATCH_BYTES, BATCH_KEYS, Scan};

/// A point within a transaction, at which a read sees the store.
#[derive(Clone, Copy)]
struct ReadPoint {
    at: Revision,
    /// The number of writes of the revision `at` that are visible.
    rows: u32,
}

impl ReadPoint {
    fn end_of(at: Revision) -> Self {
        Self { at, rows: ALL_ROWS }
    }
}

impl Writer<'_> {
    /// Sets whether a client of this member waits for the outcome of the current entry. If none
    /// does, no key-value pairs are read for the outcome.
    pub fn set_awaited(&mut self, is_awaited: bool) {
        self.allowance = is_awaited.then(Allowance::new);
    }

    /// Postpones all reads for the current entry's response until after the commit. Call this when
    /// earlier entries have used up the allowance for inline reads.
    pub fn defer_response_reads(&mut self) {
        if let Some(allowance) = &mut self.allowance {
            allowance.spend_all();
        }
    }

    /// Runs a range of a transaction. `rest` are the operations after it.
    pub(super) fn range_op(
        &mut self,
        request: &Range,
        rest: &Rest<'_>,
    ) -> Result<OpOutcome, Failure> {
        // No client waits on this member, so nobody needs the result.
        if self.allowance.is_none() {
            return Ok(OpOutcome::Range(RangeOutcome::default()));
        }
        let point = if request.revision > 0 {
            ReadPoint::end_of(Revision(request.revision))
        } else if rest.changes(&request.range) {
            self.read_point()
        } else {
            // No later operation changes the range, so the read may see the whole revision. That
            // lets it use the bucket counts.
            ReadPoint::end_of(self.revision())
        };
        if self.reads_later(&request.range) {
            return Ok(self.later(request.clone(), point, LaterOf::Range));
        }
        self.read_key(request, point.at).map(OpOutcome::Range)
    }

    /// Runs a put. If the allowance for inline reads is spent, `prev_kv` is read after the commit.
    pub(super) fn put_op(&mut self, put: &Put) -> Result<OpOutcome, Failure> {
        let before = self.read_point();
        let is_later = put.prev_kv && self.allowance.is_some_and(Allowance::is_spent);
        let prev = self.do_put(put, !is_later)?;
        if is_later {
            let request = Range::newest(KeyRange::One(put.key.clone()));
            return Ok(self.later(request, before, LaterOf::Put));
        }
        if let Some(allowance) = &mut self.allowance {
            allowance.spend(prev.as_slice());
        }
        Ok(OpOutcome::Put { revision: self.revision(), prev })
    }

    /// Runs a deletion, and reads the previous values if a client wants them, either now or after
    /// the commit.
    pub(super) fn delete_op(&mut self, delete: &DeleteRange) -> Result<OpOutcome, Failure> {
        let before = self.read_point();
        let wanted = delete.prev_kv && self.allowance.is_some();
        let is_later = wanted && self.reads_later(&delete.range);
        let request = || Range::newest(delete.range.clone());
        let prevs = if wanted && !is_later {
            self.read_key(&request(), before.at)?.kvs
        } else {
            Vec::new()
        };
        let deleted = self.do_delete(&delete.range)?;
        if is_later && deleted > 0 {
            return Ok(self.later(request(), before, LaterOf::DeleteRange(deleted)));
        }
        Ok(OpOutcome::DeleteRange { revision: self.revision(), deleted, prevs })
    }

    /// Returns the point at which a read sees exactly the writes made so far.
    fn read_point(&self) -> ReadPoint {
        match self.next_sub() {
            0 => ReadPoint::end_of(self.base),
            rows => ReadPoint { at: self.base.next(), rows },
        }
    }

    /// Tells whether reading `range` for the response must wait until after the commit.
    fn reads_later(&self, range: &KeyRange) -> bool {
        matches!(range, KeyRange::Span { .. }) || self.allowance.is_some_and(Allowance::is_spent)
    }

    /// Returns an outcome that runs `request` after the commit. That read sees the store as it
    /// was at `point`. `of` is the kind of response to build.
    fn later(&self, request: Range, point: ReadPoint, of: LaterOf) -> OpOutcome {
        let ReadPoint { at, rows } = point;
        // Protect the revision before this entry too. A compaction at the new revision would remove
        // the rows that this entry replaces, and the read may need them.
        let reading = self.store.reading(at.min(self.base));
        let read = LongRead::new(self.store.clone(), request, at, self.revision(), reading);
        OpOutcome::Later(Later::new(read.within(rows), of))
    }

    /// Reads a single key as this entry sees it.
    fn read_key(&mut self, request: &Range, at: Revision) -> Result<RangeOutcome, Failure> {
        let read_view = ReadView { at, ..self.read_view() };
        let mut scan = Scan::new(request, usize::MAX);
        scan.step(request, &read_view, BATCH_KEYS, BATCH_BYTES)?;
        let kvs = if scan.is_sorted() {
            scan.read_sorted(request, &read_view, BATCH_KEYS, BATCH_BYTES)?
        } else {
            scan.take(request)
        };
        if let Some(allowance) = &mut self.allowance {
            allowance.spend(&kvs);
        }
        Ok(RangeOutcome { kvs, count: scan.seen, more: false, revision: self.revision() })
    }
}
