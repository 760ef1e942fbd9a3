//! Pairs invocations with their completions, and computes each operation's *floor*.
//!
//! The floor is the highest revision that any client had seen, in a reply or a watch message,
//! before the operation was invoked. Since the store had reached that revision by then, a write
//! must get a revision above its floor, and a linearizable read must return a revision at or above
//! it. These two comparisons capture all real-time constraints, and a single pass over the records
//! is enough to compute the floors.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Record, WatchRecord, What};
use crate::op::{Operation, Reply};
use crate::verdict::Violation;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Outcome<'h> {
    Ok(&'h Reply),
    Fail(&'h str),
    Unknown,
}

/// An invocation paired with its completion.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Op<'h> {
    /// Index of the `invoke` record.
    pub call: usize,
    /// Index of the `ok` or `fail` record. `None` if the outcome is unknown: an `info` record
    /// doesn't bound when the operation may take effect.
    pub ret: Option<usize>,
    pub call_time: u64,
    /// `u64::MAX` if the outcome is unknown.
    pub ret_time: u64,
    pub operation: &'h Operation,
    pub outcome: Outcome<'h>,
    /// The highest revision that any client had seen before the invocation.
    pub floor: i64,
}

impl<'h> Op<'h> {
    pub(crate) fn reply(&self) -> Option<&'h Reply> {
        match self.outcome {
            Outcome::Ok(reply) => Some(reply),
            _ => None,
        }
    }

    /// The indexes of this operation's records, for [`Violation::evidence`].
    pub(crate) fn evidence(&self) -> Vec<usize> {
        std::iter::once(self.call).chain(self.ret).collect()
    }
}

/// An operation that may have created a revision, without a reply that says which: a write with an
/// unknown outcome, or an acknowledged lease revoke.
pub(crate) struct UnplacedOp {
    /// Index into [`Ops::all`].
    pub op: usize,
    pub floor: i64,
    /// The highest revision that it can have created: the one in the reply for an acknowledged
    /// revoke, otherwise `i64::MAX`.
    pub latest: i64,
    /// Revisions at which a client saw a key and value that this operation puts.
    pub sightings: BTreeSet<i64>,
}

/// A record that raised the highest revision seen by any client.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seen {
    pub revision: i64,
    pub record: usize,
    pub time: u64,
}

/// The operations of a history in the order of their invocations.
pub(crate) struct Ops<'h> {
    pub all: Vec<Op<'h>>,
    /// Ascending in both revision and record.
    pub seen: Vec<Seen>,
    /// Breaches of the recording rules, which indicate a bug in the recorder.
    pub violations: Vec<Violation>,
}

impl Ops<'_> {
    /// Returns the first record in which any client saw `revision` or a later one.
    pub(crate) fn first_seen(&self, revision: i64) -> Option<Seen> {
        let at = self.seen.partition_point(|seen| seen.revision < revision);
        self.seen.get(at).copied()
    }

    /// Returns the highest revision that any client saw, or 0.
    pub(crate) fn greatest(&self) -> i64 {
        self.seen.last().map_or(0, |seen| seen.revision)
    }
}

/// Pairs each invocation with its completion. Records that break the rules in [`crate::history`]
/// are reported as `history` violations.
pub(crate) fn pair(records: &[Record]) -> Ops<'_> {
    let mut ops = Ops { all: Vec::new(), seen: Vec::new(), violations: Vec::new() };
    let mut open: BTreeMap<u64, usize> = BTreeMap::new();
    let mut time = 0;
    for (number, record) in records.iter().enumerate() {
        let mut malformed = |message: String| {
            ops.violations.push(Violation::new("history", message, vec![number]));
        };
        if record.time < time {
            malformed(format!("time goes back from {time} to {}", record.time));
        }
        time = record.time;
        match &record.what {
            What::Invoke(operation) => {
                if let Some(&other) = open.get(&record.process) {
                    let call = ops.all[other].call;
                    malformed(format!(
                        "process {} invokes while its operation of record {call} is open",
                        record.process
                    ));
                }
                open.insert(record.process, ops.all.len());
                ops.all.push(Op {
                    call: number,
                    ret: None,
                    call_time: record.time,
                    ret_time: u64::MAX,
                    operation,
                    outcome: Outcome::Unknown,
                    floor: ops.seen.last().map_or(0, |seen| seen.revision),
                });
            }
            What::Ok(_) | What::Fail(_) | What::Info(_) => {
                let Some(at) = open.remove(&record.process) else {
                    malformed(format!("process {} has no open operation to end", record.process));
                    continue;
                };
                let op = &mut ops.all[at];
                if let What::Ok(reply) = &record.what {
                    if !is_valid_reply(op.operation, reply) {
                        malformed(format!("{reply:?} is not a reply to {:?}", op.operation));
                        continue;
                    }
                    op.outcome = Outcome::Ok(reply);
                    note_seen(&mut ops.seen, reply.header().revision, number, record.time);
                } else if let What::Fail(error) = &record.what {
                    op.outcome = Outcome::Fail(error);
                } else {
                    continue;
                }
                op.ret = Some(number);
                op.ret_time = record.time;
            }
            What::Watch(watch) => {
                let revision = match watch {
                    WatchRecord::Events { events, .. } => {
                        // Use the events' revisions rather than the header's, which should be at
                        // least as high but is itself under test in watch.rs.
                        events.iter().map(|event| event.kv.mod_revision).max().unwrap_or(0)
                    }
                    WatchRecord::Progress { header, .. } | WatchRecord::Created { header, .. } => {
                        header.revision
                    }
                    _ => 0,
                };
                note_seen(&mut ops.seen, revision, number, record.time);
            }
        }
    }
    ops
}

fn note_seen(seen: &mut Vec<Seen>, revision: i64, record: usize, time: u64) {
    if revision > seen.last().map_or(0, |seen| seen.revision) {
        seen.push(Seen { revision, record, time });
    }
}

/// Returns `true` if `reply` is of the variant that belongs to `operation`.
fn is_valid_reply(operation: &Operation, reply: &Reply) -> bool {
    matches!(
        (operation, reply),
        (Operation::Put(_), Reply::Put(_))
            | (Operation::Range(_), Reply::Range(_))
            | (Operation::DeleteRange(_), Reply::DeleteRange(_))
            | (Operation::Txn(_), Reply::Txn(_))
            | (Operation::Compact(_), Reply::Compact(_))
            | (Operation::LeaseGrant(_), Reply::LeaseGrant(_))
            | (Operation::LeaseRevoke(_), Reply::LeaseRevoke(_))
            | (Operation::LeaseKeepAlive(_), Reply::LeaseKeepAlive(_))
            | (Operation::LeaseTimeToLive(_), Reply::LeaseTimeToLive(_))
    )
}
