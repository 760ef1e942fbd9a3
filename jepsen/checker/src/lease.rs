//! Checks leases against the history's timestamps and what clients saw of their keys.
//!
//! | check | rule |
//! |---|---|
//! | `lease-early` | a lease lasts at least its TTL after the grant and after each successful renewal |
//! | `lease-renew-after-end` | once a client has seen that a lease is gone, renewing it or attaching a key fails |
//! | `lease-ttl` | a grant gives at least the requested TTL, and a reported TTL is between the guaranteed remainder and the granted TTL |
//! | `lease-late` | a lease doesn't outlive the bound computed in lease_expiry.rs |
//!
//! That all of a lease's keys are deleted in one revision is checked by the replay (`lease-atomic`,
//! `lease-revoke`).
//!
//! Timestamps are interpreted in the server's favour, so that network delay can't cause a false
//! alarm. For `lease-early`, a renewal counts from its invocation, the earliest that the server can
//! have seen it, and an expiry counts from when a client first observed it.
//!
//! We skip lease ids that were granted more than once, because we can't tell which grant an
//! operation refers to.

use std::collections::BTreeMap;

use crate::lease_expiry::LeaderIntervals;
use crate::linear::LeaseEnd;
use crate::op::{Operation, Reply, puts};
use crate::ops::{Op, Ops, Outcome};
use crate::verdict::{Options, Verdict, Violation};

const SECOND: u64 = 1_000_000_000;

/// The tolerance of `lease-late`, since each leader change may round a lease up to a whole
/// millisecond.
const LATE_SLACK: u64 = SECOND / 10;

/// The operations that concern one lease id.
#[derive(Default)]
struct LeaseHistory<'a, 'h> {
    grants: Vec<&'a Op<'h>>,
    /// The TTL in the grant's reply, in seconds.
    granted: Option<i64>,
    /// The acknowledged grant and the successful renewals, in order of invocation.
    renewals: Vec<Renewal>,
    /// Record index of the first invocation of a revoke.
    revoke_called: Option<usize>,
    /// Record index of the first acknowledgement of a revoke.
    revoke_done: Option<usize>,
    /// Acknowledged puts that attached a key to the lease.
    attaches: Vec<&'a Op<'h>>,
    /// The operations whose outcome `check_response` has to look at.
    to_check: Vec<&'a Op<'h>>,
    /// Record index of the first invocation of a renewal that failed or has an unknown outcome.
    renewal_lost: Option<usize>,
}

/// An acknowledged grant or renewal. Times are in nanoseconds; `call` and `ret` are record indexes.
struct Renewal {
    /// The lease must last until this time: the invocation plus `ttl`.
    until: u64,
    ttl: u64,
    /// When the reply arrived.
    completed: u64,
    call: usize,
    ret: usize,
}

impl Renewal {
    fn new(op: &Op<'_>, ttl: i64) -> Self {
        let ttl = u64::try_from(ttl).unwrap_or(0).saturating_mul(SECOND);
        let ret = op.ret.unwrap_or(usize::MAX);
        let until = op.call_time.saturating_add(ttl);
        Renewal { until, ttl, completed: op.ret_time, call: op.call, ret }
    }
}

pub(crate) fn check(ops: &Ops<'_>, ends: &[LeaseEnd], options: &Options, verdict: &mut Verdict) {
    let mut leases: BTreeMap<i64, LeaseHistory<'_, '_>> = BTreeMap::new();
    for op in &ops.all {
        collect(op, &mut leases);
    }
    leases.retain(|_, lease| lease.grants.len() == 1);
    verdict.stats.leases = leases.len();
    let intervals = options.lease_late.map(|drift| LeaderIntervals::find(ops, drift));
    for (&id, lease) in &leases {
        let slack = options.lease_slack_ns;
        let mut lease_checker = LeaseChecker { id, lease, slack, found: &mut verdict.violations };
        for end in ends.iter().filter(|end| end.lease == id) {
            if let Some(seen) = ops.first_seen(end.revision) {
                let how = format!("its keys were gone at r{}", end.revision);
                lease_checker.check_not_early(seen.time, seen.record, &how);
                lease_checker.check_not_used_after(seen.record, &how);
            }
        }
        if let Some(done) = lease.revoke_done {
            lease_checker.check_not_used_after(done, "it was revoked");
        }
        for op in &lease.to_check {
            lease_checker.check_response(op);
            if let Some(intervals) = &intervals {
                lease_checker.check_not_late(op, intervals);
            }
        }
    }
}

fn collect<'a, 'h>(op: &'a Op<'h>, leases: &mut BTreeMap<i64, LeaseHistory<'a, 'h>>) {
    if let (Operation::LeaseKeepAlive(keep), Outcome::Fail(_) | Outcome::Unknown) =
        (op.operation, op.outcome)
    {
        let lease = leases.entry(keep.id).or_default();
        lease.renewal_lost = lease.renewal_lost.or(Some(op.call));
    }
    match (op.operation, op.outcome) {
        (_, Outcome::Fail(error)) => {
            // A put that fails with this error shows that its lease is gone. A failed txn doesn't
            // tell us which of its leases was meant.
            if let Operation::Put(put) = op.operation
                && put.lease != 0
                && error.contains("requested lease not found")
            {
                leases.entry(put.lease).or_default().to_check.push(op);
            }
        }
        (Operation::LeaseGrant(grant), Outcome::Ok(Reply::LeaseGrant(reply))) => {
            let lease = leases.entry(reply.id).or_default();
            lease.grants.push(op);
            lease.granted = Some(reply.ttl);
            lease.renewals.push(Renewal::new(op, reply.ttl));
            if reply.ttl < grant.ttl {
                lease.to_check.push(op);
            }
        }
        (Operation::LeaseGrant(grant), _) if grant.id != 0 => {
            leases.entry(grant.id).or_default().grants.push(op);
        }
        (Operation::LeaseRevoke(revoke), outcome) => {
            let lease = leases.entry(revoke.id).or_default();
            lease.revoke_called = lease.revoke_called.or(Some(op.call));
            if let Outcome::Ok(_) = outcome {
                lease.revoke_done = lease.revoke_done.min(op.ret).or(op.ret);
            }
        }
        (Operation::LeaseKeepAlive(keep), Outcome::Ok(Reply::LeaseKeepAlive(reply))) => {
            let lease = leases.entry(keep.id).or_default();
            if reply.ttl > 0 {
                lease.renewals.push(Renewal::new(op, reply.ttl));
            }
            lease.to_check.push(op);
        }
        (Operation::LeaseTimeToLive(ask), Outcome::Ok(_)) => {
            leases.entry(ask.id).or_default().to_check.push(op);
        }
        (operation, Outcome::Ok(reply)) if reply.changed() => puts(operation, &mut |put| {
            // Only top-level puts count, because `puts` also visits the txn branch that didn't run.
            if put.lease != 0 && matches!(operation, Operation::Put(_)) {
                leases.entry(put.lease).or_default().attaches.push(op);
            }
        }),
        _ => {}
    }
}

struct LeaseChecker<'j, 'a, 'h> {
    id: i64,
    lease: &'j LeaseHistory<'a, 'h>,
    slack: u64,
    found: &'j mut Vec<Violation>,
}

impl LeaseChecker<'_, '_, '_> {
    fn report(&mut self, checker: &'static str, message: String, evidence: Vec<usize>) {
        self.found.push(Violation::new(checker, message, evidence));
    }

    /// Reports `lease-early` if the lease should still have existed at `time`, when `record` showed
    /// that it was gone. A revoke invoked before then excuses this.
    fn check_not_early(&mut self, time: u64, record: usize, how: &str) {
        if self.lease.revoke_called.is_some_and(|called| called < record) {
            return;
        }
        // Renewals still in flight at `record` count too: they succeeded, so the server must have
        // handled them before the lease expired.
        let known = self.lease.renewals.iter().filter(|renewal| renewal.call < record);
        if let Some(last) = known.max_by_key(|renewal| renewal.until)
            && last.until > time.saturating_add(self.slack)
        {
            let early = (last.until - time) / 1_000_000;
            let message = format!("lease {}: {how} {early} ms before its TTL ran out", self.id);
            self.report("lease-early", message, vec![last.call, record]);
        }
    }

    fn check_not_used_after(&mut self, end: usize, how: &str) {
        let after = |call: usize| call > end;
        let renewal =
            self.lease.renewals.iter().map(|renewal| renewal.call).find(|call| after(*call));
        let attach = self.lease.attaches.iter().map(|op| op.call).find(|call| after(*call));
        for (call, what) in [(renewal, "renewed"), (attach, "given a key")] {
            if let Some(call) = call {
                let message = format!("lease {} was {what} after {how}", self.id);
                self.report("lease-renew-after-end", message, vec![end, call]);
            }
        }
    }

    /// Reports `lease-late` if the reply to `op` implies that the lease lasts longer than its
    /// earlier renewals allow.
    fn check_not_late(&mut self, op: &Op<'_>, intervals: &LeaderIntervals) {
        let left = match op.reply() {
            Some(Reply::LeaseKeepAlive(reply)) if reply.ttl > 0 => 0,
            Some(Reply::LeaseTimeToLive(reply)) if reply.ttl > 0 => {
                u64::try_from(reply.ttl).unwrap_or(0).saturating_mul(SECOND)
            }
            _ => return,
        };
        let end = op.ret.unwrap_or(op.call);
        if self.lease.renewal_lost.is_some_and(|lost| lost < end) {
            return;
        }
        let others = self.lease.renewals.iter();
        let before = others.filter(|renewal| renewal.call < end && renewal.call != op.call);
        let latest =
            before.map(|renewal| intervals.latest_end(renewal.completed, renewal.ttl, op.ret_time));
        let Some(latest) = latest.max() else { return };
        let lives_until = op.call_time + intervals.shortest_real_time(left);
        if lives_until > latest + LATE_SLACK {
            let late = (lives_until - latest) / 1_000_000;
            let message = format!("lease {} lives {late} ms longer than it may", self.id);
            self.report("lease-late", message, op.evidence());
        }
    }

    fn check_response(&mut self, op: &Op<'_>) {
        let end = op.ret.unwrap_or(op.call);
        let granted = self.lease.granted;
        // "Not found" proves an expiry only if the grant had completed before `op` was invoked.
        let grant_completed =
            self.lease.grants.iter().any(|grant| grant.ret.is_some_and(|ret| ret < op.call));
        match (op.operation, op.reply()) {
            (Operation::LeaseGrant(grant), Some(Reply::LeaseGrant(reply))) => {
                let message =
                    format!("lease {}: asked {} s, got {}", self.id, grant.ttl, reply.ttl);
                self.report("lease-ttl", message, op.evidence());
            }
            (_, Some(Reply::LeaseKeepAlive(reply))) => {
                if reply.ttl == 0 {
                    if grant_completed {
                        self.check_not_early(op.ret_time, end, "a renewal found it gone");
                    }
                } else if granted.is_some_and(|granted| granted != reply.ttl) {
                    let message =
                        format!("lease {}: granted {granted:?}, renewed {}", self.id, reply.ttl);
                    self.report("lease-ttl", message, op.evidence());
                }
            }
            (_, Some(Reply::LeaseTimeToLive(reply))) => {
                if reply.ttl < 0 {
                    if grant_completed {
                        self.check_not_early(op.ret_time, end, "a TTL response said it was gone");
                    }
                    return;
                }
                let mut wrong = reply.ttl > reply.granted_ttl;
                wrong |= granted.is_some_and(|granted| granted != reply.granted_ttl);
                // The reply is rounded down to whole seconds, so allow it to be one second short.
                let before = self.lease.renewals.iter().filter(|renewal| renewal.ret < op.call);
                let until = before.map(|renewal| renewal.until).max().unwrap_or(0);
                let least = until.saturating_sub(op.ret_time.saturating_add(self.slack)) / SECOND;
                let reported = u64::try_from(reply.ttl).expect("not negative here");
                let revoked = self.lease.revoke_called.is_some_and(|called| called < end);
                wrong |= !revoked && reported + 1 < least;
                if wrong {
                    let message = format!(
                        "lease {}: {} s left of {}, granted {granted:?}, at least {least} s must \
                         be left",
                        self.id, reply.ttl, reply.granted_ttl
                    );
                    self.report("lease-ttl", message, op.evidence());
                }
            }
            (_, None) if grant_completed => {
                self.check_not_early(op.ret_time, end, "a put found it gone")
            }
            _ => {}
        }
    }
}
