//! An arbiter must apply whatever the other members admit, so its size bounds the cluster's.

use mainstay_stats::units;

use super::Severity::Warning;
use super::{Check, Facts, runbook};
use crate::probe::Seen;
use crate::supervisor::Action;

/// Leases, users and roles should take at most this part of an arbiter's memory budget.
const TABLES_SHARE_MAX: f64 = 0.5;

/// Disks count as equally large if the smaller one has this part of the other's room.
const EQUAL_DISK_SHARE: f64 = 0.9;

/// Warns of each arbiter whose disk or memory is too small.
pub(super) fn sizes(facts: &Facts, check: &mut Check) {
    let voters = facts.now.members.iter().filter(|it| !it.member.is_learner);
    let (arbiters, others): (Vec<_>, Vec<_>) = voters.partition(|it| it.is_arbiter());
    for arbiter in arbiters {
        disk(check, arbiter, &others);
        memory(facts, check, arbiter, &others);
    }
}

/// Returns the bytes to which a member's store could grow.
fn room(seen: &Seen) -> Option<f64> {
    let file = seen.metric("etcd_mvcc_db_total_size_in_bytes")?;
    Some(file + seen.metric("mainstay_disk_free_bytes")?)
}

/// Returns the room that an arbiter needs for what `seen` admits. A snapshot is a second store.
fn room_for(seen: &Seen) -> Option<f64> {
    let quota = seen.metric("etcd_server_quota_backend_bytes").filter(|it| *it > 0.0);
    Some((2.0 * quota.unwrap_or(f64::INFINITY)).min(EQUAL_DISK_SHARE * room(seen)?))
}

fn disk(check: &mut Check, arbiter: &Seen, others: &[&Seen]) {
    let Some(has) = room(arbiter) else { return };
    let needs = others.iter().filter_map(|it| room_for(it)).fold(0.0, f64::max);
    if has < needs {
        let problem = format!(
            "The arbiter {} has {} of disk for its store, and needs {}.",
            arbiter.name(),
            units::bytes(has),
            units::bytes(needs)
        );
        let advice = "Enlarge this disk, or lower --quota-backend-bytes on all members";
        check
            .add(Warning, runbook::ARBITER, problem)
            .why("It stores whatever the others admit, and stops on a full disk.")
            .step_at(arbiter, advice, format!("df -h {}", Facts::flag(arbiter, "data-dir")));
    }
}

fn memory(facts: &Facts, check: &mut Check, arbiter: &Seen, others: &[&Seen]) {
    let Some(budget) = arbiter.metric("mainstay_memory_budget_bytes") else { return };
    let tables = |seen: &&Seen| {
        seen.scrape()?.sum("mainstay_memory_used_bytes", Some(("pool", &["tables"])))
    };
    let used = others.iter().chain([&arbiter]).filter_map(tables).fold(0.0, f64::max);
    if used > TABLES_SHARE_MAX * budget {
        let problem = format!(
            "The arbiter {} has a memory budget of {}, and leases, users and roles take {}.",
            arbiter.name(),
            units::bytes(budget),
            units::bytes(used)
        );
        let advice = "Raise its memory limit and any --memory-budget-bytes, and restart it";
        check
            .add(Warning, runbook::ARBITER, problem)
            .why("It holds whatever the others admit, and may be killed for that.")
            .act(facts, arbiter, advice, Action::Restart);
    }
}
