//! Transactions: which branch runs, and whether it is allowed.
//!
//! The whole path is decided before anything is written. The compares of the outer transaction come
//! first, then those of each nested transaction in the branch that will run. All of them see the
//! state before the transaction. Then every operation on the path is checked: keys that must exist,
//! leases, and revisions to read. Only then does the branch run. So an operation that would fail
//! leaves nothing half done.
//!
//! These quirks are the same as in etcd:
//! - A compare of values is never true for a missing key. Other compares treat the numbers of a
//!   missing key as 0.
//! - An operand of the wrong kind counts as zero or empty. An unknown relation is always true. If
//!   the target is unknown, both sides are equal.
//! - A range in a transaction may have a negative revision. This number is compared with the
//!   compact revision (−1 if there is none), and after that it means "newest".

use std::cmp::Ordering;

use bytes::Bytes;
use mainstay_command::{
    Compare, CompareResult, CompareTarget, KeyRange, Later, LaterOf, OpOutcome, Operand, Range,
    Rejection, Txn, TxnOp, TxnOutcome,
};
use mainstay_types::Revision;

use super::long_read::{Allowance, LongRead};
use super::read::Retry;
use super::read_view::{Corruption, Direction, Flow, Found, ReadView};
use super::scan::{BATCH_KEYS, Scan};
use super::store::{Entered, Store};

/// The branch that runs in a transaction and in its nested transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Path {
    pub succeeded: bool,
    /// The number of evaluated compares.
    pub compared: u64,
    /// The paths of the nested transactions in this branch, in order.
    pub nested: Vec<Path>,
}

/// A source of read views of the state before a transaction, for evaluating its compares.
pub(super) trait ReadViews {
    fn read_view(&self) -> ReadView<'_, '_>;
    /// Reopens the view on the same state. Called after each batch of keys, because an open view
    /// keeps LMDB from reusing old pages. Returns the key after which to continue: `last`, or a
    /// later one if only tombstones lie between them.
    fn next_batch(&mut self, last: &[u8]) -> Bytes;
}

/// Evaluates the compares of a transaction, and of the nested ones in the chosen branch.
pub(super) fn decide(read_views: &mut dyn ReadViews, txn: &Txn) -> Result<Path, Corruption> {
    let mut succeeded = true;
    let mut compared = 0;
    for compare in &txn.compares {
        compared += 1;
        if !holds(read_views, compare)? {
            succeeded = false;
            break;
        }
    }
    let mut nested = Vec::new();
    for op in branch(txn, succeeded) {
        if let TxnOp::Txn(inner) = op {
            nested.push(decide(read_views, inner)?);
        }
    }
    Ok(Path { succeeded, compared, nested })
}

/// Returns the operations that run.
pub(super) fn branch(txn: &Txn, succeeded: bool) -> &[TxnOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

/// Calls `check` for every operation in the branches that `path` has chosen, including nested ones.
/// Stops at the first error.
pub(super) fn check_path<E>(
    txn: &Txn,
    path: &Path,
    check: &mut dyn FnMut(&TxnOp) -> Result<(), E>,
) -> Result<(), E> {
    let mut nested = path.nested.iter();
    for op in branch(txn, path.succeeded) {
        match op {
            TxnOp::Txn(inner) => {
                let path = nested.next().expect("the path has every nested transaction");
                check_path(inner, path, check)?;
            }
            op => check(op)?,
        }
    }
    Ok(())
}

/// Rejects a transaction's range if its revision is in the future or compacted. As in etcd, even a
/// negative revision is compared with the compact revision, which is −1 if there is none.
pub(super) fn check_range(
    range: &Range,
    current: Revision,
    compact: Option<Revision>,
) -> Result<(), Rejection> {
    let asked = range.revision;
    if asked == 0 {
        return Ok(());
    }
    if asked > current.0 {
        return Err(Rejection::FutureRevision);
    }
    if asked < compact.map_or(-1, |compact| compact.0) {
        return Err(Rejection::Compacted(compact.unwrap_or_default()));
    }
    Ok(())
}

/// Tells whether a compare is true for every key of its range. An empty range counts as a missing
/// key.
fn holds(read_views: &mut dyn ReadViews, compare: &Compare) -> Result<bool, Corruption> {
    let mut has_keys = false;
    let mut holds_so_far = true;
    let mut after: Option<Bytes> = None;
    loop {
        let read_view = read_views.read_view();
        let check_key = |_: &[u8], found: Found<'_>| {
            has_keys = true;
            holds_so_far = holds_for(&read_view, compare, &found)?;
            Ok(if holds_so_far { Flow::Go } else { Flow::Stop })
        };
        after = read_view.walk_living(
            &compare.range,
            after.as_deref(),
            Direction::Up,
            BATCH_KEYS,
            check_key,
        )?;
        if !holds_so_far {
            return Ok(false);
        }
        let Some(last) = after else { break };
        after = Some(read_views.next_batch(&last));
    }
    if has_keys {
        return Ok(true);
    }
    // No key exists. As in etcd, a value compare then fails, and other compares see zeros.
    if compare.target == CompareTarget::Value {
        return Ok(false);
    }
    Ok(relates(compare.result, number(compare, &Properties::default())))
}

/// Evaluates a compare for one existing key.
fn holds_for(
    read_view: &ReadView<'_, '_>,
    compare: &Compare,
    found: &Found<'_>,
) -> Result<bool, Corruption> {
    let ordering = if compare.target == CompareTarget::Value {
        let operand = match &compare.operand {
            Operand::Value(value) => value.as_ref(),
            _ => &[],
        };
        read_view.with_value(found, |value| value.cmp(operand))?
    } else {
        let properties = Properties {
            version: found.version,
            create: found.create.0,
            modified: found.id.main.0,
            lease: found.lease.0,
        };
        number(compare, &properties)
    };
    Ok(relates(compare.result, ordering))
}

/// The numbers of a key that can be compared. All are 0 for a missing key.
#[derive(Default)]
struct Properties {
    version: i64,
    create: i64,
    modified: i64,
    lease: i64,
}

/// Compares the targeted numeric field of a key with the operand. As in etcd, an operand of the
/// wrong kind counts as 0.
fn number(compare: &Compare, key: &Properties) -> Ordering {
    let field = match compare.target {
        CompareTarget::Version => key.version,
        CompareTarget::Create => key.create,
        CompareTarget::Mod => key.modified,
        CompareTarget::Lease => key.lease,
        CompareTarget::Value | CompareTarget::Unknown(_) => return Ordering::Equal,
    };
    let operand = match (&compare.target, &compare.operand) {
        (CompareTarget::Version, Operand::Version(number))
        | (CompareTarget::Create, Operand::Create(number))
        | (CompareTarget::Mod, Operand::Mod(number))
        | (CompareTarget::Lease, Operand::Lease(number)) => *number,
        _ => 0,
    };
    field.cmp(&operand)
}

/// Tells whether `ordering` satisfies the operator of a compare.
fn relates(result: CompareResult, ordering: Ordering) -> bool {
    match result {
        CompareResult::Equal => ordering.is_eq(),
        CompareResult::NotEqual => ordering.is_ne(),
        CompareResult::Greater => ordering.is_gt(),
        CompareResult::Less => ordering.is_lt(),
        CompareResult::Unknown(_) => true,
    }
}

impl Store {
    /// Runs a transaction that only reads. All reads see the same revision. The transaction
    /// restarts if that revision is compacted meanwhile.
    ///
    /// # Errors
    /// [`Rejection::FutureRevision`] or [`Rejection::Compacted`] for a range that cannot be read,
    /// and [`Rejection::Damaged`].
    ///
    /// # Panics
    /// If the transaction has a write. Such a transaction must go through the log.
    pub fn txn_read_only(&self, txn: &Txn) -> Result<TxnOutcome, Rejection> {
        assert!(txn.is_read_only(), "a transaction that writes goes through the log");
        self.with_retries(|| {
            let published = self.inner.published();
            let current = published.revision;
            let compact = published.compact;
            // A compare over a range may need several views, so protect its revision from
            // compaction while the lock is still held. Compares of single keys use only one view.
            let reading = (!txn.has_only_single_keys()).then(|| self.reading(current));
            let entered = self.inner.enter_with(published);
            let mut before = StateBefore { store: self, entered: Some(entered), at: current };
            let path =
                decide(&mut before, txn).map_err(|damage| Retry::Never(self.damaged(damage)))?;
            drop(before);
            drop(reading);

            check_path(txn, &path, &mut |op| match op {
                TxnOp::Range(range) => check_range(range, current, compact),
                _ => Ok(()),
            })?;
            let outcome = self.run_read_only(txn, &path, current, &mut Allowance::new())?;
            Ok(TxnOutcome { revision: current, ..outcome })
        })
    }

    /// Runs the ranges in the branches that `path` has chosen. The outcome's revision is left at 0,
    /// and the caller sets it for the outermost transaction.
    fn run_read_only(
        &self,
        txn: &Txn,
        path: &Path,
        current: Revision,
        allowance: &mut Allowance,
    ) -> Result<TxnOutcome, Retry> {
        let mut nested = path.nested.iter();
        let mut responses = Vec::new();
        for op in branch(txn, path.succeeded) {
            responses.push(match op {
                TxnOp::Range(range) => self.range_pinned(range, current, allowance)?,
                TxnOp::Txn(inner) => {
                    let path = nested.next().expect("the path has every nested transaction");
                    OpOutcome::Txn(self.run_read_only(inner, path, current, allowance)?)
                }
                TxnOp::Put(_) | TxnOp::DeleteRange(_) => unreachable!("the caller looked"),
            });
        }
        let Path { succeeded, compared, .. } = *path;
        Ok(TxnOutcome { revision: Revision(0), succeeded, compared, responses })
    }

    /// Reads one range of a read-only transaction that is pinned to the revision `current`. If the
    /// range is long or `allowance` is spent, it returns `OpOutcome::Later`, which is read while
    /// the response is sent.
    fn range_pinned(
        &self,
        request: &Range,
        current: Revision,
        allowance: &mut Allowance,
    ) -> Result<OpOutcome, Retry> {
        let wants_newest = request.revision <= 0;
        let at = if wants_newest { current } else { Revision(request.revision) };
        let reads_later = allowance.is_spent() || self.is_long(request);

        // No compaction can pass `at` while we hold this lock, which `begin` releases.
        let published = self.inner.published();
        if let Some(compact) = published.compact
            && at < compact
        {
            let rejection = Rejection::Compacted(compact);
            return Err(if wants_newest {
                Retry::Again(rejection)
            } else {
                Retry::Never(rejection)
            });
        }
        if reads_later {
            let guard = self.reading(at);
            let read = LongRead::new(self.clone(), request.clone(), at, current, guard);
            return Ok(OpOutcome::Later(Later::new(read, LaterOf::Range)));
        }

        // Even a span of few keys becomes a long read if its first batch finds large values. So
        // protect its revision from compaction now.
        let is_span = matches!(request.range, KeyRange::Span { .. });
        let span_guard = is_span.then(|| self.reading(at));
        let stopped = |stop| self.stopped(stop, wants_newest);
        let scan = Scan::new(request, self.sorting_bytes(request));
        let begun = self.begin(request, at, published, scan).map_err(stopped)?;
        if let Some(guard) = span_guard
            && !begun.is_short()
        {
            allowance.spend_all();
            let read = LongRead::new(self.clone(), request.clone(), at, current, guard);
            return Ok(OpOutcome::Later(Later::new(read.begun(begun), LaterOf::Range)));
        }

        let read = self.complete(request, begun, at, current).map_err(stopped)?;
        allowance.spend(&read.kvs);
        Ok(OpOutcome::Range(read))
    }
}

/// The state at the revision `at`, against which a read-only transaction evaluates its compares. If
/// the view may be reopened, the caller must hold a [`Reading`](super::compaction::Reading) to
/// protect `at` from compaction.
struct StateBefore<'s> {
    store: &'s Store,
    /// `None` only while the view is replaced.
    entered: Option<Entered<'s>>,
    at: Revision,
}

impl ReadViews for StateBefore<'_> {
    fn read_view(&self) -> ReadView<'_, '_> {
        self.entered.as_ref().expect("there is a view").read_view(self.at)
    }

    fn next_batch(&mut self, last: &[u8]) -> Bytes {
        self.entered = None;
        let published = self.store.inner.published();
        let last = published.counts.skip_empty(last, Direction::Up, self.at);
        self.entered = Some(self.store.inner.enter_with(published));
        last
    }
}
