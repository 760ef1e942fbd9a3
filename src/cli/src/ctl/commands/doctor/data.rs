//! The checks of the data: alarms, the quota, and the age of the last backup.

use std::path::Path;

use mainstay_metrics::stats::units;

use super::Severity::{Error, Warning};
use super::{Facts, Finding, Report, quoted};
use crate::ctl::probe::Seen;
use crate::ctl::supervisor::Action;

pub(super) fn alarms(facts: &Facts, report: &mut Report) {
    let service = facts.service();
    for (kind, name) in facts.now.alarms() {
        let finding = report.add(Error, format!("The alarm {kind} is on for {name}."));
        let named = facts.now.members.iter().find(|seen| seen.name() == name);
        if kind == "NOSPACE" {
            make_room(
                facts,
                finding.why(
                    "A quota or a disk was full. The cluster rejects all writes except deletes.",
                ),
            );
        } else {
            finding.why("The keys of the members differ. The cluster rejects all writes.");
            match named {
                Some(_) if service == "mainstay" => finding.act(
                    format!("At {name}, fetch the keys of the majority"),
                    facts,
                    Action::WhileStopped("mainstayutl rebuild DATA_DIR"),
                ),
                Some(seen) => finding.step(
                    format!("Stop {name}, and replace it"),
                    facts.command(&format!("member replace {}", seen.id())),
                ),
                None => finding.step(
                    "Find the member whose hash differs, and replace it",
                    facts.command("endpoint hashkv --cluster"),
                ),
            };
        }
        finding.step("If the alarm stays after that, clear it", facts.command("alarm disarm"));
    }
}

pub(super) fn quota(facts: &Facts, report: &mut Report) {
    let has_alarm = report.findings.iter().any(|it| it.check == "alarms");
    for seen in &facts.now.members {
        let Some(store) = facts.stats(seen).store.filter(|it| it.is_nearly_full()) else {
            continue;
        };
        let (size, quota) = (units::bytes(store.counted_bytes), units::bytes(store.quota_bytes));
        let finding = report
            .add(
                Warning,
                format!(
                    "The store of {} has {size}, {} of its quota of {quota}.",
                    seen.name(),
                    units::percent(store.share())
                ),
            )
            .why("At the quota, the cluster rejects all writes except deletes.");
        if !has_alarm {
            make_room(facts, finding);
        }
        finding.step("If it fills again, set --auto-compaction-retention=1h or raise --quota-backend-bytes. This shows who writes", facts.command("top"));
    }
}

/// Adds the steps that make the stores smaller.
fn make_room(facts: &Facts, finding: &mut Finding) {
    let compacted = facts
        .now
        .newest()
        .and_then(|(seen, _)| seen.metric("etcd_debugging_mvcc_compact_revision"));
    match facts.now.revision().filter(|revision| Some(*revision as f64) > compacted) {
        Some(revision) => finding.step(
            "Drop the old revisions. Watchers that still need them must list again",
            facts.command(&format!("compaction --physical {revision}")),
        ),
        None => finding.step(
            "No old revisions are left. Delete keys that nobody needs, and run the doctor again",
            facts.command("del --prefix PREFIX"),
        ),
    };
    if facts.service() == "etcd" {
        finding.step(
            "Shrink the files. Each member pauses while it does that",
            facts.command("defrag --cluster"),
        );
    }
}

pub(super) fn backup(facts: &Facts, report: &mut Report) {
    let most = facts.backup_age_max.as_secs_f64();
    let problem = match &facts.backups {
        Some((path, Err(error))) => format!("The backups at {path} cannot be read: {error}."),
        Some((path, Ok(None))) => format!("There is no backup at {path}."),
        Some((path, Ok(Some(written)))) => {
            match facts.time.saturating_sub(*written).as_secs_f64() {
                age if age > most => {
                    format!("The newest backup at {path} is {} old.", units::time(age))
                }
                _ => return,
            }
        }
        None => {
            let known: Vec<_> =
                facts.now.members.iter().map(|seen| last_backup(facts, seen)).collect();
            if known.iter().any(|(age, is_exact)| *is_exact && *age <= most) {
                return;
            }
            match known.iter().map(|(age, _)| *age).reduce(f64::min) {
                Some(age) if age > most => {
                    format!("No member has sent a backup for at least {}.", units::time(age))
                }
                _ => {
                    return report.unchecked(
                        "The members do not know when the last one was made. Use --backups.",
                    );
                }
            }
        }
    };
    let dir = facts.backups.as_ref().map(|(path, _)| path.as_str());
    let command = match dir.unwrap_or(".") {
        url if url.contains("://") => format!("archive run --to {}", quoted(url)),
        file if Path::new(file).is_file() => format!("snapshot save {}", quoted(file)),
        dir => format!("snapshot save {}/backup-$(date +%s).db", quoted(dir)),
    };
    report
        .add(Warning, problem)
        .why("After a wrong delete or the loss of all disks, everything since the last backup is gone.")
        .step("Save a backup now, and check the job that should do it", facts.command(&command));
}

/// Returns for how many seconds a member has certainly sent no backup, and whether it sent one then. A member only remembers
/// the time since its start. etcd only counts its backups.
fn last_backup(facts: &Facts, seen: &Seen) -> (f64, bool) {
    let now = seen.metric("mainstay_time_seconds").unwrap_or(facts.time.as_secs_f64());
    let uptime = seen.metric("process_start_time_seconds").map_or(0.0, |start| now - start);
    match seen.metric("mainstay_backup_last_timestamp_seconds") {
        Some(0.0) => (uptime, false),
        Some(time) => (now - time, true),
        None if seen.metric("etcd_disk_backend_snapshot_duration_seconds_count") == Some(0.0) => {
            (uptime, false)
        }
        None => (0.0, false),
    }
}
