//! Updates the member's metrics after applied entries and read-only transactions.
//!
//! The machine itself does not count. Outcomes and events contain all that is necessary, and they
//! are the same at every member. So the metrics are the same too.

use std::time::Duration;

use mainstay_command::{Event, Later, LaterOf, OpOutcome, Outcome, TxnOutcome};
use mainstay_metrics::Metrics;
use mainstay_store::lease::Change;
use mainstay_store::machine::{Applied, Changes};

/// Operations on keys, by kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Ops {
    /// The comparisons in transactions. Each one reads a range.
    compares: u64,
    ranges: u64,
    puts: u64,
    deletes: u64,
    /// The keys that these deletes removed.
    deleted: u64,
}

impl Ops {
    fn of(outcome: &Outcome) -> Self {
        match outcome {
            Outcome::Put { .. } => Self { puts: 1, ..Self::default() },
            Outcome::DeleteRange { deleted, .. } => {
                Self { deletes: 1, deleted: *deleted, ..Self::default() }
            }
            Outcome::Txn(txn) => {
                let mut ops = Self::default();
                ops.add_txn(txn);
                ops
            }
            Outcome::Later(later) => {
                let mut ops = Self::default();
                ops.add_later(later);
                ops
            }
            // etcd's metrics count one range for a compaction, because it looks up stored metadata.
            Outcome::Compact { .. } => Self { ranges: 1, ..Self::default() },
            _ => Self::default(),
        }
    }

    /// Counts an operation whose response is built only after its entry has been applied.
    fn add_later(&mut self, later: &Later) {
        match later.of {
            LaterOf::Range => self.ranges += 1,
            LaterOf::Put => self.puts += 1,
            LaterOf::DeleteRange(deleted) => {
                self.deletes += 1;
                self.deleted += deleted;
            }
        }
    }

    fn add_txn(&mut self, txn: &TxnOutcome) {
        self.compares += txn.compared;
        for response in &txn.responses {
            match response {
                OpOutcome::Range(_) => self.ranges += 1,
                OpOutcome::Later(later) => self.add_later(later),
                OpOutcome::Put { .. } => self.puts += 1,
                OpOutcome::DeleteRange { deleted, .. } => {
                    self.deletes += 1;
                    self.deleted += deleted;
                }
                OpOutcome::Txn(txn) => self.add_txn(txn),
            }
        }
    }
}

/// Counts a read-only transaction. It bypasses the log, so `count` never sees it.
pub(crate) fn count_read_only(metrics: &Metrics, txn: &TxnOutcome) {
    let mut ops = Ops::default();
    ops.add_txn(txn);
    let ranges = ops.compares + ops.ranges;
    metrics.ranges.add(ranges);
    if ranges > 1 {
        metrics.txns.inc();
    }
}

/// Counts a batch of applied entries in the same way as etcd:
/// - A key that is deleted with its lease counts as one delete.
/// - A transaction counts only if it did more than one operation.
/// - The comparisons of a transaction that writes count as another transaction.
///
/// There is one difference. etcd also counts a range when a put or a delete returns the previous
/// value. Here, an outcome does not show that.
pub(crate) fn count(metrics: &Metrics, applied: &Applied) {
    let deleted_keys = count_events(metrics, applied);
    count_ops(metrics, applied, deleted_keys);
    count_leases(metrics, applied);
}

/// Counts the bytes that were put. Returns the number of keys that were deleted.
fn count_events(metrics: &Metrics, applied: &Applied) -> u64 {
    let mut deleted = 0;
    let mut put_bytes = 0;
    for (_, changes) in &applied.events {
        let events = match changes {
            Changes::Listed(events) => events,
            Changes::Unlisted(unlisted) => {
                deleted += unlisted.keys;
                put_bytes += unlisted.put_bytes;
                continue;
            }
        };
        for event in events {
            match event {
                Event::Put { kv, .. } => put_bytes += kv.key.len() + kv.value.len(),
                Event::Delete { .. } => deleted += 1,
            }
        }
    }
    metrics.put_bytes.add_len(put_bytes);
    deleted
}

/// Counts operations and transactions. `deleted_keys` includes the keys that ended with a lease.
fn count_ops(metrics: &Metrics, applied: &Applied, deleted_keys: u64) {
    let mut all = Ops::default();
    for (_, outcome) in &applied.outcomes {
        let ops = Ops::of(outcome);
        all.ranges += ops.compares + ops.ranges;
        all.puts += ops.puts;
        all.deletes += ops.deletes;
        all.deleted += ops.deleted;
        for done in [ops.compares, ops.ranges + ops.puts + ops.deletes] {
            if done > 1 {
                metrics.txns.inc();
            }
        }
    }

    metrics.ranges.add(all.ranges);
    metrics.puts.add(all.puts);
    let deleted_with_leases = deleted_keys.saturating_sub(all.deleted);
    metrics.deletes.add(all.deletes + deleted_with_leases);
}

fn count_leases(metrics: &Metrics, applied: &Applied) {
    for change in &applied.leases {
        match change {
            Change::Granted(_, lease) => {
                metrics.leases_granted.inc();
                metrics.lease_ttl.observe_number(u64::try_from(lease.granted_seconds).unwrap_or(0));
            }
            Change::Revoked(_) => metrics.leases_revoked.inc(),
            Change::Checkpointed(..) | Change::Spared(_) => {}
        }
    }
    let expired = applied.outcomes.iter().map(|(_, outcome)| match outcome {
        Outcome::LeaseExpire { revoked, .. } => revoked.len(),
        _ => 0,
    });
    metrics.leases_expired.add_len(expired.sum());
}

/// Records the duration of a batch of applied commands. Reading the clock for each command would
/// cost more than most commands do, so they share the time equally.
pub(crate) fn time(metrics: &Metrics, applied: &Applied, took: Duration) {
    let count: u64 = applied.counts.iter().map(|some| some.count).sum();
    let each = took / u32::try_from(count.max(1)).unwrap_or(u32::MAX);
    for some in &applied.counts {
        metrics.applied.observe_each(some.kind, some.ok, each, some.count);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mainstay_command::{KeyValue, RangeOutcome, RequestId};
    use mainstay_store::machine::CommandCount;
    use mainstay_types::{LeaseId, Revision};

    use super::*;

    fn put(key: &'static str, value: &'static str) -> Event {
        let key = Bytes::from_static(key.as_bytes());
        let value = Bytes::from_static(value.as_bytes());
        Event::Put { kv: KeyValue { key, value, ..KeyValue::default() }, sub: 0, prev: None }
    }

    fn delete(key: &'static str) -> Event {
        let key = Bytes::from_static(key.as_bytes());
        Event::Delete { key, revision: Revision(1), sub: 0, prev: None }
    }

    #[test]
    fn compares_and_ranges_of_transactions_are_counted_as_etcd_counts_them() {
        let range = || OpOutcome::Range(RangeOutcome::default());
        let put = || OpOutcome::Put { revision: Revision(2), prev: None };
        let txn = |compared, responses| TxnOutcome { compared, responses, ..TxnOutcome::default() };
        let metrics = Metrics::new(&[], false);
        let counted = || (metrics.ranges.get(), metrics.txns.get());
        // The numbers are those of an etcd that ran the same transactions.
        count_read_only(&metrics, &txn(1, vec![range(), range()]));
        assert_eq!(counted(), (3, 1));
        count_read_only(&metrics, &txn(0, vec![range()]));
        assert_eq!(counted(), (4, 1));
        count_read_only(&metrics, &txn(1, vec![range()]));
        assert_eq!(counted(), (6, 2));
        let outcomes = vec![(RequestId::anonymous(1), Outcome::Txn(txn(2, vec![put()])))];
        count(&metrics, &Applied { outcomes, ..Applied::default() });
        assert_eq!(counted(), (8, 3));
    }

    #[test]
    fn operations_are_counted_as_etcd_counts_them() {
        let revision = Revision(1);
        let deleted = |deleted| OpOutcome::DeleteRange { revision, deleted, prevs: Vec::new() };
        let inner = TxnOutcome { responses: vec![deleted(0)], ..TxnOutcome::default() };
        let responses =
            vec![OpOutcome::Put { revision, prev: None }, deleted(2), OpOutcome::Txn(inner)];
        let single = vec![OpOutcome::Put { revision, prev: None }];
        let outcomes = vec![
            Outcome::Put { revision, prev: None },
            Outcome::DeleteRange { revision, deleted: 0, prevs: Vec::new() },
            Outcome::Txn(TxnOutcome { responses, ..TxnOutcome::default() }),
            Outcome::Txn(TxnOutcome { responses: single, ..TxnOutcome::default() }),
            Outcome::LeaseExpire { revision, revoked: vec![LeaseId(7)] },
            Outcome::Compact { revision },
        ];
        let applied = Applied {
            // The last delete removes a key that was attached to the lease.
            events: vec![
                (revision, Changes::Listed(vec![put("a", "12")])),
                (revision, Changes::Listed(vec![put("b", ""), delete("c"), delete("d")])),
                (revision, Changes::Listed(vec![put("e", "1")])),
                (revision, Changes::Listed(vec![delete("f")])),
            ],
            outcomes: outcomes
                .into_iter()
                .map(|outcome| (RequestId::anonymous(1), outcome))
                .collect(),
            leases: vec![Change::Revoked(LeaseId(7))],
            ..Applied::default()
        };
        let metrics = Metrics::new(&[], false);
        count(&metrics, &applied);
        assert_eq!((metrics.puts.get(), metrics.put_bytes.get()), (3, 6));
        assert_eq!(metrics.deletes.get(), 3 + 1);
        assert_eq!((metrics.txns.get(), metrics.ranges.get()), (1, 1));
        assert_eq!((metrics.leases_revoked.get(), metrics.leases_expired.get()), (1, 1));
    }

    #[test]
    fn commands_of_one_page_share_its_time() {
        let some = |kind, ok, count| CommandCount { kind, ok, count };
        let counts = vec![some("Put", true, 3), some("Txn", false, 1), some("Put", true, 4)];
        let metrics = Metrics::new(&[], false);
        time(&metrics, &Applied { counts, ..Applied::default() }, Duration::from_secs(8));
        let read = metrics.applied.read().map(|it| (it.kind, it.is_ok, it.took.read().sum));
        assert_eq!(read.collect::<Vec<_>>(), [("Put", true, 7.0), ("Txn", false, 1.0)]);
        time(&metrics, &Applied::default(), Duration::from_secs(8));
    }
}
