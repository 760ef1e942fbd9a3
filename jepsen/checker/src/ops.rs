//! Pairs records into operations, and finds out what each operation must know.
//!
//! The *floor* of an operation is the greatest revision that anybody was shown before the
//! invocation, by any reply or watch message. The store had reached that revision by then. So a
//! write must get a revision above its floor, and a linearizable response must not be older than
//! its floor. These two comparisons are all the rules about real time, and one pass over the
//! records finds the floors.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Record, WatchRecord, What};
use crate::op::{Operation, Reply};
use crate::verdict::Violation;

/// How an operation ended.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Outcome<'h> {
    Ok(&'h Reply),
    Fail(&'h str),
    Unknown,
}

/// One operation of a client.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Op<'h> {
    /// Record of the invocation.
    pub call: usize,
    /// The record of the response. `None` if the outcome is unknown, because the effect may come at
    /// any later time.
    pub ret: Option<usize>,
    pub call_time: u64,
    pub ret_time: u64,
    pub operation: &'h Operation,
    pub outcome: Outcome<'h>,
    /// The greatest revision that anybody was shown before the invocation.
    pub floor: i64,
}

impl<'h> Op<'h> {
    /// The reply, if there was one.
    pub(crate) fn reply(&self) -> Option<&'h Reply> {
        match self.outcome {
            Outcome::Ok(reply) => Some(reply),
            _ => None,
        }
    }

    /// Returns the records that a reader should look at.
    pub(crate) fn evidence(&self) -> Vec<usize> {
        std::iter::once(self.call).chain(self.ret).collect()
    }
}

/// An operation that may have made the revision of a gap.
pub(crate) struct Unknown {
    /// Its place among all operations.
    pub op: usize,
    pub floor: i64,
    /// If the operation happened, then at this revision or before, as with an acknowledged revoke.
    pub latest: i64,
    /// Gaps at which somebody saw a value that only this operation writes.
    pub sightings: BTreeSet<i64>,
}

/// A moment at which the greatest revision shown grew.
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
    pub violations: Vec<Violation>,
}

impl Ops<'_> {
    /// Returns the first moment at which anybody was shown `revision` or a later one.
    pub(crate) fn first_seen(&self, revision: i64) -> Option<Seen> {
        let at = self.seen.partition_point(|seen| seen.revision < revision);
        self.seen.get(at).copied()
    }

    /// Returns the greatest revision that anybody was shown.
    pub(crate) fn greatest(&self) -> i64 {
        self.seen.last().map_or(0, |seen| seen.revision)
    }
}

/// Pairs invocations with their ends. Reports a history that breaks the rules for recorders.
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
                        malformed(format!("{reply:?} is no reply to {:?}", op.operation));
                        continue;
                    }
                    op.outcome = Outcome::Ok(reply);
                    show(&mut ops.seen, reply.header().revision, number, record.time);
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
                        // The header of a response is at least as new, but it may be wrong, which
                        // the checker of watches finds out. The events themselves are certain.
                        events.iter().map(|event| event.kv.mod_revision).max().unwrap_or(0)
                    }
                    WatchRecord::Progress { header, .. } | WatchRecord::Created { header, .. } => {
                        header.revision
                    }
                    _ => 0,
                };
                show(&mut ops.seen, revision, number, record.time);
            }
        }
    }
    ops
}

fn show(seen: &mut Vec<Seen>, revision: i64, record: usize, time: u64) {
    if revision > seen.last().map_or(0, |seen| seen.revision) {
        seen.push(Seen { revision, record, time });
    }
}

/// Whether the reply is of the kind the operation asks for.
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
