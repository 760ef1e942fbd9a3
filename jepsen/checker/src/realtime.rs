//! Compares the order of revisions with the order in real time.
//!
//! | checker | rule |
//! |---|---|
//! | `real-time` | a write gets a revision above everything that was shown before it was invoked |
//! | `stale-read` | a linearizable response is not older than anything that was shown before the request |
//! | `watch-stale` | a member creates no watch at an older revision than it had shown before the request |
//! | `compaction` | nobody reads below an acknowledged compaction, and nobody is rejected as compacted without one |
//!
//! The greatest revision that was shown before an operation is its *floor* (ops.rs).

use std::collections::BTreeMap;

use crate::history::{Record, WatchRecord, What};
use crate::op::{Operation, Reply};
use crate::ops::{Ops, Outcome};
use crate::verdict::{Options, Violation};

/// The rules that compare an operation's revision with what was shown before it began.
pub(crate) fn real_time(ops: &Ops<'_>, violations: &mut Vec<Violation>) {
    for op in &ops.all {
        let Some(reply) = op.reply() else { continue };
        let revision = reply.header().revision;
        let seen = || ops.first_seen(op.floor).map_or(0, |seen| seen.record);
        let evidence = || op.evidence().into_iter().chain([seen()]).collect();
        if reply.changed() {
            if revision <= op.floor {
                let message = format!(
                    "a write got r{revision}, and r{} had been shown before it was invoked",
                    op.floor
                );
                violations.push(Violation::new("real-time", message, evidence()));
            }
        } else if reads_keys(op.operation) && !op.operation.serializable() && revision < op.floor {
            let message = format!(
                "a linearizable response at r{revision}, and r{} had been shown before it was \
                 asked for",
                op.floor
            );
            violations.push(Violation::new("stale-read", message, evidence()));
        }
    }
}

/// Finds watches that begin before a revision which their member has shown. Their clients would
/// take old events for new ones. Watches are not linearizable, so the responses of other members do
/// not count.
pub(crate) fn stale_watches(records: &[Record], violations: &mut Vec<Violation>) {
    // For each member, the records in which it first showed a higher revision, with this revision.
    let mut shown: BTreeMap<u64, Vec<(usize, i64)>> = BTreeMap::new();
    let mut requested = BTreeMap::new();
    for (number, record) in records.iter().enumerate() {
        match &record.what {
            What::Ok(
                reply @ (Reply::Range(_) | Reply::Put(_) | Reply::DeleteRange(_) | Reply::Txn(_)),
            ) => {
                let header = reply.header();
                let shown = shown.entry(header.member).or_default();
                if shown.last().is_none_or(|(_, revision)| *revision < header.revision) {
                    shown.push((number, header.revision));
                }
            }
            What::Watch(WatchRecord::Create { watch, .. }) => {
                requested.insert(*watch, number);
            }
            // A store without member ids does not say who has responded.
            What::Watch(WatchRecord::Created { watch, header }) if header.member != 0 => {
                let Some(&call) = requested.get(watch) else { continue };
                let mut shown = shown.get(&header.member).into_iter().flatten();
                if let Some(&(seen, floor)) = shown.rfind(|(seen, _)| *seen < call)
                    && header.revision < floor
                {
                    let message = format!(
                        "a watch was created at r{}, and its member had shown r{floor} before it \
                         was asked for",
                        header.revision
                    );
                    violations.push(Violation::new(
                        "watch-stale",
                        message,
                        vec![seen, call, number],
                    ));
                }
            }
            _ => {}
        }
    }
}

/// Returns whether the response shows keys as they were at one revision.
pub(crate) fn reads_keys(operation: &Operation) -> bool {
    matches!(operation, Operation::Range(_) | Operation::DeleteRange(_) | Operation::Txn(_))
}

/// Finds linearizable reads below a revision whose compaction was acknowledged before
/// (`compaction`). Also finds rejections as compacted without such a compaction.
pub(crate) fn reads_below_compaction(
    ops: &Ops<'_>,
    options: &Options,
    violations: &mut Vec<Violation>,
) {
    let mut asked: Vec<(usize, i64)> = Vec::new();
    let mut done: Vec<(usize, i64)> = Vec::new();
    for op in &ops.all {
        let Operation::Compact(compact) = op.operation else { continue };
        if !matches!(op.outcome, Outcome::Fail(_)) {
            asked.push((op.call, compact.revision));
        }
        if let (Some(ret), Outcome::Ok(_)) = (op.ret, op.outcome) {
            done.push((ret, compact.revision));
        }
    }
    let before = |list: &[(usize, i64)], record: usize| {
        list.iter().filter(|(at, _)| *at < record).map(|(_, revision)| *revision).max()
    };
    for op in &ops.all {
        let Operation::Range(range) = op.operation else { continue };
        if range.revision <= 0 {
            continue;
        }
        match op.outcome {
            Outcome::Ok(_) if !range.serializable => {
                if let Some(compacted) = before(&done, op.call).filter(|r| *r > range.revision) {
                    let message =
                        format!("read at r{}, compacted at r{compacted} before", range.revision);
                    violations.push(Violation::new("compaction", message, op.evidence()));
                }
            }
            Outcome::Fail(error) if error.contains("has been compacted") => {
                let end = op.ret.unwrap_or(usize::MAX);
                let compacted = before(&asked, end).unwrap_or(-1);
                if !options.auto_compaction && compacted <= range.revision {
                    let message = format!(
                        "read at r{} rejected as compacted, and only r{compacted} can be",
                        range.revision
                    );
                    violations.push(Violation::new("compaction", message, op.evidence()));
                }
            }
            _ => {}
        }
    }
}
