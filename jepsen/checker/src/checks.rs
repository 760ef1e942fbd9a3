//! Runs every check on a history and collects the results in one [`Verdict`].

use std::collections::BTreeMap;

use crate::history::Record;
use crate::model::Etcd;
use crate::ops::{self, Outcome};
use crate::timeline::Timeline;
use crate::verdict::{GroundTruth, Options, Verdict, Violation};
use crate::{lease, linear, realtime, registers, serial, watch};

/// Runs all checks on a history.
pub fn check(records: &[Record], options: &Options) -> Verdict {
    check_with_truth(records, options, None)
}

/// Like [`check`], but if `truth` is given, also compares the history with it and uses it to
/// resolve operations with an unknown outcome.
pub fn check_with_truth(
    records: &[Record],
    options: &Options,
    truth: Option<&GroundTruth>,
) -> Verdict {
    let ops = ops::pair(records);
    let mut verdict = Verdict { violations: ops.violations.clone(), ..Verdict::default() };
    let stats = &mut verdict.stats;
    stats.records = records.len();
    stats.operations = ops.all.len();
    for op in &ops.all {
        match op.outcome {
            Outcome::Ok(_) => stats.ok += 1,
            Outcome::Fail(_) => stats.failed += 1,
            Outcome::Unknown => stats.unknown += 1,
        }
    }
    let base = options.initial.as_ref().map_or(1, Etcd::revision);
    let known = truth.and_then(|truth| match timeline(base, truth) {
        Ok(timeline) => Some(timeline),
        Err(violation) => {
            verdict.violations.push(violation);
            None
        }
    });

    realtime::real_time(&ops, &mut verdict.violations);
    realtime::stale_watches(records, &mut verdict.violations);
    let replay = linear::replay(records, &ops, options, known.as_ref());
    verdict.violations.extend(replay.violations);
    verdict.undecided.extend(replay.undecided);
    verdict.stats.revision = replay.store.revision();
    verdict.stats.unclaimed = replay.unclaimed;
    verdict.stats.guessed = replay.guessed.len();

    realtime::reads_below_compaction(&ops, options, &mut verdict.violations);
    let ends = if verdict.undecided.is_empty() { &replay.lease_ends[..] } else { &[] };
    lease::check(&ops, ends, options, &mut verdict);
    let timeline_is_known = known.is_some() || verdict.undecided.is_empty();
    let watch_checker = watch::WatchChecker {
        known: timeline_is_known,
        timeline: known.as_ref().unwrap_or(replay.store.timeline()),
        guessed: &replay.guessed,
        ops: &ops,
        options,
    };
    watch_checker.check(records, &mut verdict);
    registers::check(&ops, options, &mut verdict);
    serial::check(&ops, options, &mut verdict);

    limit(&mut verdict.violations, options.violations_max);
    verdict
}

/// Sorts violations by their evidence, removes duplicates, and keeps the first `most` per check.
fn limit(violations: &mut Vec<Violation>, most: usize) {
    violations.sort_by(|a, b| (&a.evidence, a).cmp(&(&b.evidence, b)));
    violations.dedup();
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    violations.retain(|violation| {
        let count = counts.entry(violation.checker).or_default();
        *count += 1;
        *count <= most
    });
}

/// Converts the revisions of `truth` above `base` to a timeline. Fails if a revision is missing or
/// holds a change with a different `mod_revision`.
fn timeline(base: i64, truth: &GroundTruth) -> Result<Timeline, Violation> {
    let mut timeline = Timeline::new(base);
    for (revision, changes) in &truth.revisions {
        if *revision <= base {
            continue;
        }
        let next = timeline.revision() + 1;
        if *revision != next {
            let message = format!("the ground truth jumps to r{revision}, where r{next} was due");
            return Err(Violation::new("ground-truth", message, Vec::new()));
        }
        if let Some(change) = changes.iter().find(|change| change.kv.mod_revision != next) {
            let message = format!("the ground truth of r{next} holds {change:?}");
            return Err(Violation::new("ground-truth", message, Vec::new()));
        }
        timeline.push(changes.iter().cloned());
    }
    Ok(timeline)
}
