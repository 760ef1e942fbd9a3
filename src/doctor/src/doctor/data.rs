//! The checks of the data: whether the members have the same keys, the alarms, and the quota.

use mainstay_stats::{Verdict, units};

use super::Severity::{Error, Note, Warning};
use super::{Check, Facts, Finding, Gap, runbook};
use crate::probe::{Alarm, Seen};
use crate::supervisor::Action;

/// Reports the members whose keys differ from the others', and those that could not be compared.
pub(super) fn consistency(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    let comparison =
        facts.comparison.as_ref().ok_or_else(|| Gap::unknown("The keys were not compared."))?;
    let notices = comparison.verdict.notices(|id| facts.now.name_of(id.0));
    for (at, notice) in notices.iter().enumerate() {
        let wrong = match &comparison.verdict {
            Verdict::Wrong(ids) => facts.now.member(ids[at].0),
            _ => None,
        };
        let finding = check
            .add(Error, runbook::CORRUPT, format!("{}.", notice.text))
            .why("What a client reads depends on the member that it asks.");
        repair(facts, finding, wrong);
    }
    for reason in &comparison.left_out {
        check.miss(Gap::unknown(reason));
    }
    Ok(())
}

/// Adds advice on replacing the keys of the member `wrong` with those of the majority. `None` means
/// that the faulty member is unknown, so an operator must decide which data to keep.
fn repair(facts: &Facts, finding: &mut Finding, wrong: Option<&Seen>) {
    let Some(seen) = wrong else {
        finding.step(
            "Compare the hashes, and choose the data to keep as the runbook says",
            facts.command("endpoint hashkv --cluster"),
        );
        return;
    };
    let repair = seen.repair();
    let is_progressing = repair.as_ref().is_some_and(|repair| repair.obstacle.is_none());
    if is_progressing || seen.is_away_for_repair() {
        finding.step("It repairs itself. Watch the progress", facts.command("top"));
        return;
    }
    // If the leader's keys are wrong, move the leadership to a healthy voter first, because a
    // repaired member copies them.
    if let Some(leader) = facts.now.leader()
        && facts.is_wrong(leader)
        && let Some(sound) = facts.sound_voter()
        && !facts.is_wrong(sound)
    {
        let command = facts.command_at(&leader.endpoint, &format!("move-leader {}", sound.id()));
        let condition = if leader.member.id == seen.member.id {
            "Let"
        } else {
            "If the leader is still the same, let"
        };
        finding.step(format!("{condition} {} lead", sound.name()), command);
    }
    let dir = Facts::flag(seen, "data-dir");
    if facts.service() == "mainstay" {
        let keep = if repair.is_some() {
            "Keep"
        } else {
            "If it does not repair itself after the next comparison, keep"
        };
        let instruction = format!("{keep} a copy of its data, and fetch the keys of the majority");
        finding.act(facts, seen, instruction, Action::Rebuild(&dir));
    } else {
        finding
            .act(facts, seen, "Stop it, and keep a copy of its data directory", Action::Stop)
            .step(
                "Replace it. This prints how to start the new member",
                facts.command(&format!("member replace {}", seen.id())),
            );
    }
}

/// Reports each active alarm, with the steps that remove its cause.
pub(super) fn alarms(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    facts.now.newest().ok_or_else(|| Gap::unknown("No member responds."))?;
    let alarms = facts.now.alarms();
    // NB: Suggest `alarm disarm` only if all alarms are NOSPACE. It would also clear CORRUPT, and a
    // member with wrong keys would then serve them again.
    let may_disarm = alarms.iter().all(|alarm| alarm.kind == "NOSPACE");
    for Alarm { kind, member_name } in &alarms {
        let problem = format!("The alarm {kind} is on for {member_name}.");
        if kind == "NOSPACE" {
            no_space(facts, check, problem, may_disarm);
        } else {
            corrupt(facts, check, problem, member_name);
        }
    }
    Ok(())
}

fn corrupt(facts: &Facts, check: &mut Check, problem: String, member_name: &str) {
    let finding = check
        .add(Error, runbook::CORRUPT, problem)
        .why("The keys of the members differ. The cluster rejects all writes.");
    let named = facts.now.members.iter().find(|seen| seen.name() == member_name);
    repair(facts, finding, named);
    if facts.service() == "etcd" && named.is_some() {
        finding.step("If the member is replaced, clear the alarm", facts.command("alarm disarm"));
    }
}

fn no_space(facts: &Facts, check: &mut Check, problem: String, may_disarm: bool) {
    let finding = check
        .add(Error, runbook::NOSPACE, problem)
        .why("A quota or a disk was full. The cluster rejects all writes except deletes.");
    let members = &facts.now.members;
    let may_be_near_quota = |seen: &Seen| match facts.stats(seen).store {
        Some(store) => store.is_nearly_full(),
        None => seen.status.is_ok(),
    };
    let disarm = facts.command("alarm disarm");

    if let Some(seen) = members.iter().find(|seen| facts.stats(seen).disk_is_short) {
        finding.step_at(
            seen,
            "Enlarge the disk, or delete files outside the data directory",
            format!("df -h {}", Facts::flag(seen, "data-dir")),
        );
    } else if members.iter().any(may_be_near_quota) {
        make_room(facts, finding);
        if may_disarm && facts.service() == "etcd" {
            finding.step("Clear the alarm", disarm);
        } else if may_disarm {
            finding.step("If the alarm stays after that, clear it", disarm);
        }
    } else if may_disarm {
        finding.step("No store is near its quota any more. Clear the alarm", disarm);
    } else {
        finding.step("Deal with the other alarm first", facts.command("alarm list"));
    }
}

/// Warns of stores that are close to their quota. Also notes if a backup, which is uncompressed,
/// would exceed the quota.
pub(super) fn quota(facts: &Facts, check: &mut Check) -> Result<(), Gap> {
    let has_alarm = facts.now.alarms().iter().any(|alarm| alarm.kind == "NOSPACE");
    check.each_member(facts, |check, seen| {
        Facts::scrape(seen)?;
        let store = facts
            .stats(seen)
            .store
            .ok_or_else(|| Facts::unreported(seen, "the size of its store"))?;

        if let Some(bytes) = seen.metric("mainstay_store_logical_bytes")
            && store.quota_bytes.is_some_and(|quota| bytes > quota)
        {
            let problem = format!(
                "A backup of {} has about {}, which is more than its quota.",
                seen.name(),
                units::bytes(bytes)
            );
            check.add(Note, runbook::BACKUP, problem).why(
                "The store is compressed. To restore such a backup, etcd needs a higher \
                 --quota-backend-bytes.",
            );
        }

        if !store.is_nearly_full() {
            return Ok(());
        }
        let size = units::bytes(store.counted_bytes);
        let quota = units::bytes(store.quota_bytes);
        let name = seen.name();
        let share = units::percent(store.share());
        let finding = check
            .add(
                Warning,
                runbook::NOSPACE,
                format!("The store of {name} has {size}, {share} of its quota of {quota}."),
            )
            .why("At the quota, the cluster rejects all writes except deletes.");
        if !has_alarm {
            make_room(facts, finding);
        }
        finding.step(
            "If it fills again, set --auto-compaction-retention=1h. This shows who writes",
            facts.command("top"),
        );
        Ok(())
    })
}

/// Returns the cluster's revision, unless it is unknown or already compacted.
fn revision_to_compact(facts: &Facts) -> Option<i64> {
    let revision = facts.now.revision()?;
    let (newest, _) = facts.now.newest()?;
    let compacted = newest.metric("etcd_debugging_mvcc_compact_revision");
    compacted.is_none_or(|compacted| revision as f64 > compacted).then_some(revision)
}

/// Adds advice on getting the stores below their quota: compacting, defragmenting or raising the
/// quota. None of the suggested commands deletes a key.
fn make_room(facts: &Facts, finding: &mut Finding) {
    let revision = revision_to_compact(facts);
    if let Some(revision) = revision {
        finding.step(
            "Drop the old revisions. Watchers that still need them must list again",
            facts.command(&format!("compaction --physical {revision}")),
        );
    }

    let members = facts.now.members.iter();
    let stores = Vec::from_iter(members.filter_map(|seen| Some((seen, facts.stats(seen).store?))));
    let has_free_pages = stores
        .iter()
        .any(|(_, store)| store.used_bytes < 0.8 * store.counted_bytes.min(store.file_bytes));
    if facts.service() == "etcd" && (revision.is_some() || has_free_pages) {
        finding.step(
            "Shrink the files. Each member pauses while it does that",
            facts.command("defrag --cluster"),
        );
    } else if revision.is_none() {
        finding.step(
            "No old revisions are left. Look for keys that nobody needs",
            facts.command("du"),
        );
        for (seen, store) in stores {
            let doubled = 2.0 * store.quota_bytes.unwrap_or(store.counted_bytes);
            let instruction = format!(
                "If all keys are needed and the disk has {}, raise the quota",
                units::bytes(3.0 * doubled)
            );
            finding.act(facts, seen, instruction, Action::Set(&[("quota-backend-bytes", doubled)]));
        }
    }
}
