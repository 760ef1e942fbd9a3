//! Checks that the order of revisions is consistent with real time.
//!
//! | check | rule |
//! |---|---|
//! | `real-time` | a write's revision is above its floor |
//! | `stale-read` | a linearizable read's revision is at or above its floor |
//! | `watch-stale` | a member doesn't create a watch at a lower revision than it had already returned |
//! | `compaction` | reads below an acknowledged compaction fail, and no read fails as compacted without one |
//!
//! An operation's *floor* is the highest revision that any client had seen before it was invoked
//! (see ops.rs).

use std::collections::BTreeMap;

use crate::history::{Record, WatchRecord, What};
use crate::op::{Operation, Reply};
use crate::ops::{Ops, Outcome};
use crate::verdict::{Options, Violation};

/// Compares the revision in each reply with the operation's floor (`real-time`, `stale-read`).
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

/// Reports watches created at a lower revision than the same member had returned before the watch
/// was requested, since the client would mistake old events for new ones. Watches are not
/// linearizable, so what other members had returned doesn't count.
pub(crate) fn stale_watches(records: &[Record], violations: &mut Vec<Violation>) {
    // For each member, `(record index, revision)` whenever its highest returned revision rose.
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
            // Member id 0 means that the history doesn't say which member responded.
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

/// Returns `true` if the reply depends on the state of the keys at the revision in its header.
pub(crate) fn reads_keys(operation: &Operation) -> bool {
    matches!(operation, Operation::Range(_) | Operation::DeleteRange(_) | Operation::Txn(_))
}

/// Reports linearizable reads that succeed below an already acknowledged compaction, and reads that
/// fail as compacted although no sufficiently high compaction had been requested.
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
