//! Judges leases by the clock of the history and by what clients saw of their keys.
//!
//! | checker | rule |
//! |---|---|
//! | `lease-early` | a lease exists for at least its TTL after its grant and after each successful renewal |
//! | `lease-renew-after-end` | after somebody saw a lease's end, nobody can renew it or attach a key to it |
//! | `lease-ttl` | a grant gives at least the requested TTL; a TTL response is between the least possible rest and the granted TTL |
//!
//! The replay checks that all keys of an ended lease are removed in one revision (`lease-atomic`,
//! `lease-revoke`).
//!
//! A renewal counts from its invocation, because the server cannot have seen it earlier. An end
//! counts from the moment when somebody was shown it. So a slow network never makes a correct
//! server look wrong.
//!
//! `late.rs` judges leases that end too late. A lease id that was granted twice in one history is
//! left out, because nothing tells its two lives apart.

use std::collections::BTreeMap;

use crate::lease_expiry::LeaderIntervals;
use crate::linear::LeaseEnd;
use crate::op::{Operation, Reply, puts};
use crate::ops::{Op, Ops, Outcome};
use crate::verdict::{Options, Verdict, Violation};

const SECOND: u64 = 1_000_000_000;

/// Each change of leaders may round up to whole milliseconds.
const LATE_SLACK: u64 = SECOND / 10;

/// Everything about one lease.
#[derive(Default)]
struct Life<'a, 'h> {
    grants: Vec<&'a Op<'h>>,
    granted: Option<i64>,
    /// The grant, followed by the acknowledged renewals.
    renewals: Vec<Renewal>,
    /// The record of the earliest invocation of a revoke.
    revoke_called: Option<usize>,
    revoke_done: Option<usize>,
    attaches: Vec<&'a Op<'h>>,
    others: Vec<&'a Op<'h>>,
    /// The earliest renewal with an unknown outcome: the record of its invocation, and the time.
    renewal_lost: Option<usize>,
}

/// A promise that a lease continues.
struct Renewal {
    /// The promised end, counted from the invocation.
    until: u64,
    ttl: u64,
    /// When the response came.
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

/// Judges all leases of a history.
pub(crate) fn check(ops: &Ops<'_>, ends: &[LeaseEnd], options: &Options, verdict: &mut Verdict) {
    let mut lives: BTreeMap<i64, Life<'_, '_>> = BTreeMap::new();
    for op in &ops.all {
        collect(op, &mut lives);
    }
    lives.retain(|_, life| life.grants.len() == 1);
    verdict.stats.leases = lives.len();
    let intervals = options.lease_late.map(|drift| LeaderIntervals::find(ops, drift));
    for (&id, life) in &lives {
        let slack = options.lease_slack_ns;
        let mut judge = Judge { id, life, slack, found: &mut verdict.violations };
        for end in ends.iter().filter(|end| end.lease == id) {
            if let Some(seen) = ops.first_seen(end.revision) {
                let how = format!("its keys were gone at r{}", end.revision);
                judge.gone(seen.time, seen.record, &how);
                judge.renewed_after(seen.record, &how);
            }
        }
        if let Some(done) = life.revoke_done {
            judge.renewed_after(done, "it was revoked");
        }
        for op in &life.others {
            judge.check_response(op);
            if let Some(intervals) = &intervals {
                judge.late(op, intervals);
            }
        }
    }
}

fn collect<'a, 'h>(op: &'a Op<'h>, lives: &mut BTreeMap<i64, Life<'a, 'h>>) {
    if let (Operation::LeaseKeepAlive(keep), Outcome::Fail(_) | Outcome::Unknown) =
        (op.operation, op.outcome)
    {
        let life = lives.entry(keep.id).or_default();
        life.renewal_lost = life.renewal_lost.or(Some(op.call));
    }
    match (op.operation, op.outcome) {
        (_, Outcome::Fail(error)) => {
            // A rejected put may say that the lease is gone. A rejected txn does not tell which
            // lease it means.
            if let Operation::Put(put) = op.operation
                && put.lease != 0
                && error.contains("requested lease not found")
            {
                lives.entry(put.lease).or_default().others.push(op);
            }
        }
        (Operation::LeaseGrant(grant), Outcome::Ok(Reply::LeaseGrant(reply))) => {
            let life = lives.entry(reply.id).or_default();
            life.grants.push(op);
            life.granted = Some(reply.ttl);
            life.renewals.push(Renewal::new(op, reply.ttl));
            if reply.ttl < grant.ttl {
                life.others.push(op);
            }
        }
        (Operation::LeaseGrant(grant), _) if grant.id != 0 => {
            lives.entry(grant.id).or_default().grants.push(op);
        }
        (Operation::LeaseRevoke(revoke), outcome) => {
            let life = lives.entry(revoke.id).or_default();
            life.revoke_called = life.revoke_called.or(Some(op.call));
            if let Outcome::Ok(_) = outcome {
                life.revoke_done = life.revoke_done.min(op.ret).or(op.ret);
            }
        }
        (Operation::LeaseKeepAlive(keep), Outcome::Ok(Reply::LeaseKeepAlive(reply))) => {
            let life = lives.entry(keep.id).or_default();
            if reply.ttl > 0 {
                life.renewals.push(Renewal::new(op, reply.ttl));
            }
            life.others.push(op);
        }
        (Operation::LeaseTimeToLive(ask), Outcome::Ok(_)) => {
            lives.entry(ask.id).or_default().others.push(op);
        }
        (operation, Outcome::Ok(reply)) if reply.changed() => puts(operation, &mut |put| {
            // The record does not show which branch of a txn ran, so this uses only plain puts.
            if put.lease != 0 && matches!(operation, Operation::Put(_)) {
                lives.entry(put.lease).or_default().attaches.push(op);
            }
        }),
        _ => {}
    }
}

struct Judge<'j, 'a, 'h> {
    id: i64,
    life: &'j Life<'a, 'h>,
    slack: u64,
    found: &'j mut Vec<Violation>,
}

impl Judge<'_, '_, '_> {
    fn report(&mut self, checker: &'static str, message: String, evidence: Vec<usize>) {
        self.found.push(Violation::new(checker, message, evidence));
    }

    /// The record shows that the lease is gone.
    fn gone(&mut self, time: u64, record: usize, how: &str) {
        if self.life.revoke_called.is_some_and(|called| called < record) {
            return;
        }
        // A renewal that was acknowledged later counts as well, because it cannot have succeeded
        // after the end.
        let known = self.life.renewals.iter().filter(|renewal| renewal.call < record);
        if let Some(last) = known.max_by_key(|renewal| renewal.until)
            && last.until > time.saturating_add(self.slack)
        {
            let early = (last.until - time) / 1_000_000;
            let message = format!("lease {}: {how} {early} ms before its time", self.id);
            self.report("lease-early", message, vec![last.call, record]);
        }
    }

    fn renewed_after(&mut self, end: usize, how: &str) {
        let after = |call: usize| call > end;
        let renewal =
            self.life.renewals.iter().map(|renewal| renewal.call).find(|call| after(*call));
        let attach = self.life.attaches.iter().map(|op| op.call).find(|call| after(*call));
        for (call, what) in [(renewal, "renewed"), (attach, "given a key")] {
            if let Some(call) = call {
                let message = format!("lease {} was {what} after {how}", self.id);
                self.report("lease-renew-after-end", message, vec![end, call]);
            }
        }
    }

    /// Judges a response that says that the lease exists, and for how long.
    fn late(&mut self, op: &Op<'_>, intervals: &LeaderIntervals) {
        let left = match op.reply() {
            Some(Reply::LeaseKeepAlive(reply)) if reply.ttl > 0 => 0,
            Some(Reply::LeaseTimeToLive(reply)) if reply.ttl > 0 => {
                u64::try_from(reply.ttl).unwrap_or(0).saturating_mul(SECOND)
            }
            _ => return,
        };
        let end = op.ret.unwrap_or(op.call);
        if self.life.renewal_lost.is_some_and(|lost| lost < end) {
            return;
        }
        let others = self.life.renewals.iter();
        let before = others.filter(|renewal| renewal.call < end && renewal.call != op.call);
        let latest =
            before.map(|renewal| intervals.latest_end(renewal.completed, renewal.ttl, op.ret_time));
        let Some(latest) = latest.max() else { return };
        let lives_until = op.call_time + intervals.fast(left);
        if lives_until > latest + LATE_SLACK {
            let late = (lives_until - latest) / 1_000_000;
            let message = format!("lease {} lives {late} ms longer than it may", self.id);
            self.report("lease-late", message, op.evidence());
        }
    }

    fn check_response(&mut self, op: &Op<'_>) {
        let end = op.ret.unwrap_or(op.call);
        let granted = self.life.granted;
        // If the question came while the grant was in progress, the lease may not have existed yet.
        let born = self.life.grants.iter().any(|grant| grant.ret.is_some_and(|ret| ret < op.call));
        match (op.operation, op.reply()) {
            (Operation::LeaseGrant(grant), Some(Reply::LeaseGrant(reply))) => {
                let message =
                    format!("lease {}: asked {} s, got {}", self.id, grant.ttl, reply.ttl);
                self.report("lease-ttl", message, op.evidence());
            }
            (_, Some(Reply::LeaseKeepAlive(reply))) => {
                if reply.ttl == 0 {
                    if born {
                        self.gone(op.ret_time, end, "a renewal found it gone");
                    }
                } else if granted.is_some_and(|granted| granted != reply.ttl) {
                    let message =
                        format!("lease {}: granted {granted:?}, renewed {}", self.id, reply.ttl);
                    self.report("lease-ttl", message, op.evidence());
                }
            }
            (_, Some(Reply::LeaseTimeToLive(reply))) => {
                if reply.ttl < 0 {
                    if born {
                        self.gone(op.ret_time, end, "a TTL response said it was gone");
                    }
                    return;
                }
                let mut wrong = reply.ttl > reply.granted_ttl;
                wrong |= granted.is_some_and(|granted| granted != reply.granted_ttl);
                // The response has whole seconds, rounded down, so up to one second may be missing.
                let before = self.life.renewals.iter().filter(|renewal| renewal.ret < op.call);
                let until = before.map(|renewal| renewal.until).max().unwrap_or(0);
                let least = until.saturating_sub(op.ret_time.saturating_add(self.slack)) / SECOND;
                let told = u64::try_from(reply.ttl).expect("not negative here");
                let revoked = self.life.revoke_called.is_some_and(|called| called < end);
                wrong |= !revoked && told + 1 < least;
                if wrong {
                    let message = format!(
                        "lease {}: {} s left of {}, granted {granted:?}, at least {least} s must \
                         be left",
                        self.id, reply.ttl, reply.granted_ttl
                    );
                    self.report("lease-ttl", message, op.evidence());
                }
            }
            (_, None) if born => self.gone(op.ret_time, end, "a put was told so and"),
            _ => {}
        }
    }
}
