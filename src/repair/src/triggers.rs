//! The part of a repair that a running member does. It decides when to stop, and its next start
//! does the repair ([`crate::recovery`]).
//!
//! A member that can still serve leaves only if a peer has an undamaged store, and the others keep
//! a quorum without it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_datadir::findings::{Finding, Repair};
use mainstay_member::driver::event::Replication;
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::Periodic;
use mainstay_member::maintenance::corruption::{Responses, hash_keys, pause};
use mainstay_runtime::Backoff;
use mainstay_stats::Verdict;
use mainstay_store::cluster::Change;
use mainstay_types::{Index, NodeId, hex};
use tracing::{info, warn};

/// How often the tasks check the member's state.
const INTERVAL: Duration = Duration::from_millis(500);

/// A rejoining learner is promoted when it has kept up with the commit index for this time.
const PROMOTE_AFTER: Duration = Duration::from_secs(10);

/// How long a damaged member serves after a failed rebuild, before it leaves for another one.
const RETRY_AFTER: Duration = Duration::from_secs(600);

/// The shortest pause between two comparisons of the keys that a repair causes.
const COMPARE_AFTER: Duration = Duration::from_secs(10);

/// A member that cannot leave yet adds a random time below this to its pause, so that two damaged
/// members don't keep seeing each other's `is_leaving`.
const JITTER_MILLIS: u64 = 2_000;

/// Records damage in the store, and stops this member for its rebuild as soon as that is safe.
pub async fn watch_damage(mut member: Periodic) {
    let runtime = member.runtime().clone();
    // A finding that is still recorded at the start means that the rebuild has failed.
    let has_failed_rebuild =
        member.now().is_some_and(|local| local.repairs().finding() == Some(Finding::Damaged));
    let leaves_not_before =
        runtime.now() + if has_failed_rebuild { RETRY_AFTER } else { Duration::ZERO };
    let mut pause = INTERVAL;
    let mut was_damaged = false;
    while let Some(local) = member.after(pause).await {
        let repairs = local.repairs();
        let damage = local.reader().store().storage().damage().map(|it| it.to_string());
        let Some(damage) = damage else {
            if was_damaged {
                was_damaged = false;
                info!("a snapshot has replaced the damaged store");
                let storage = local.reader().store().storage().clone();
                repairs.clear_store_finding(&storage).await;
                repairs.show(None);
            }
            continue;
        };

        let reason = format!("the store is damaged: {damage}");
        was_damaged = true;
        if repairs.finding() < Some(Finding::Damaged) {
            // Ignore a write error: the driver records the finding again when it stops.
            let _ = repairs.update(|record| record.note(Finding::Damaged, &reason)).await;
        }

        let mut refusal = repairs.refusal();
        if refusal.is_none() && runtime.now() < leaves_not_before {
            refusal =
                Some("the last attempt has failed, and the next one follows within ten minutes");
        }
        // NB: Set the flag before querying the peers. If two members want to leave concurrently, at
        // least one then sees the other's flag.
        repairs.is_leaving.store(refusal.is_none(), Ordering::SeqCst);
        // This runs despite a refusal, so a damaged leader that stays still hands leadership over.
        let prepared = prepare_to_leave(&local).await;
        let Some(obstacle) = prepared.err().or(refusal) else {
            return local.driver().stop_for(Finding::Damaged, reason);
        };
        repairs.is_leaving.store(false, Ordering::SeqCst);
        repairs.show_obstacle(Repair::Rebuild, obstacle, &reason);
        pause = INTERVAL + Duration::from_millis(runtime.random_u64() % JITTER_MILLIS);
    }
}

/// Returns the obstacle if this member cannot leave: no other voter has an undamaged store, a
/// leadership transfer fails, or the others have no quorum without it.
///
/// If this member leads and the best undamaged voter keeps up, transfers leadership to that voter.
/// That comes before the quorum check, so it happens even if this member then has to stay.
async fn prepare_to_leave(local: &LocalMember) -> Result<(), &'static str> {
    let members = local.reader().members();
    let other_voters = members.members().filter(|it| !it.learner && it.id != local.id());
    let responses = join_all(other_voters.map(|member| local.cluster().describe(member))).await;
    let staying: Vec<_> = responses.into_iter().flatten().filter(|it| !it.is_leaving).collect();
    let undamaged = staying.iter().filter(|it| !it.is_damaged);
    let Some(best) = undamaged.max_by_key(|it| it.applied_index) else {
        return Err("no other voter has an undamaged store; if none returns, restore a backup");
    };

    // Since a peer that responds may still be unable to write, ask again after a pause, and count
    // only the peers that have reached this member's applied index.
    let applied = local.status().applied.index.0;
    let staying_voters = staying.iter().filter_map(|it| members.member(NodeId(it.member_id)));
    local.runtime().sleep(INTERVAL).await;
    let later_responses =
        join_all(staying_voters.map(|member| local.cluster().describe(member))).await;
    let mut keeping_up = Vec::new();
    for peer in later_responses.iter().flatten() {
        let has_leader = peer.leader_id != 0;
        if has_leader && peer.applied_index >= applied {
            keeping_up.push(peer.member_id);
        }
    }

    let is_leader = local.status().leader == Some(local.id());
    if is_leader && keeping_up.contains(&best.member_id) {
        let transfer = local.driver().transfer_leader(NodeId(best.member_id)).await;
        transfer.map_err(|_| "no other voter has taken the leadership over")?;
    }
    if !members.is_quorum(|id| keeping_up.contains(&id.0)) {
        return Err("the other voters have no quorum without this member");
    }
    Ok(())
}

/// Compares this member's keys with its peers' in two cases. If it has a CORRUPT alarm and the
/// peers confirm the difference, stops it for a rebuild. If its store is an unverified copy and all
/// voters agree, records the copy as confirmed.
pub async fn watch_divergence(mut member: Periodic) {
    let mut wait = INTERVAL;
    let mut had_alarm = false;
    let mut backoff = Backoff::new(COMPARE_AFTER, COMPARE_AFTER * 6);
    while let Some(local) = member.after(wait).await {
        wait = INTERVAL;
        let has_alarm = local.status().is_corrupt;
        if had_alarm && !has_alarm {
            local.repairs().show(None);
        }
        had_alarm = has_alarm;

        let copy = local.unconfirmed_copy();
        let has_reason = has_alarm || (copy.is_some() && are_all_voters_connected(&local));
        // Do not compare during an unfinished repair. The alarm then refers to the old store, and
        // the startup code clears it.
        if !has_reason || local.repairs().record().unfinished.is_some() {
            backoff.reset();
            continue;
        }

        let mut hashing = Duration::ZERO;
        let Some(hashed) = member.unless_stopped(hash_keys(&local, &mut hashing)).await else {
            return;
        };
        if let Ok(Some((responses, _))) = hashed {
            if has_alarm {
                let is_leaving = leave_if_refuted(&local, &responses);
                if is_leaving {
                    return;
                }
            }
            if let Some(copy) = copy
                && responses.have_all_voters()
                && responses.verdict() == Verdict::Equal
            {
                // Ignore a write error: the next start then just compares again.
                let _ = local.repairs().update(|record| record.confirmed = copy).await;
                continue;
            }
        }
        wait = pause(backoff.pause(), hashing);
    }
}

fn are_all_voters_connected(local: &LocalMember) -> bool {
    let connected = local.cluster().connected();
    let members = local.reader().members();
    members.voters().all(|id| id == local.id() || connected.contains_key(&id))
}

/// If a majority of voters agree on a keyspace hash that differs from ours, stops this member so
/// that the next start rebuilds its store. Otherwise (or if `Repairs::refusal` forbids that), only
/// shows why the repair is waiting. Returns `true` if the member is stopping.
pub fn leave_if_refuted(local: &LocalMember, responses: &Responses) -> bool {
    let obstacle = match local.repairs().refusal() {
        Some(refusal) => refusal,
        None if responses.refute(local.id()) => {
            let reason = "the keys of this member differ from those of the majority";
            local.driver().stop_for(Finding::Diverged, reason.to_owned());
            return true;
        }
        None => "no majority of independent voters with this release proves this member wrong",
    };
    local.repairs().show_obstacle(Repair::Rebuild, obstacle, "its keys are in doubt");
    false
}

/// How well a rejoining learner follows the log.
struct Pace {
    /// The commit index that it must reach by the next check.
    goal: Index,
    /// For how long it has reached each goal.
    kept_up: Duration,
}

/// While this member leads, promotes each rejoining learner that keeps up with the commit index.
pub async fn promote_rejoined(mut member: Periodic) {
    let mut learners: BTreeMap<NodeId, Pace> = BTreeMap::new();
    let interval = 2 * INTERVAL;
    while let Some(local) = member.after(interval).await {
        let members = local.reader().members();
        let before = std::mem::take(&mut learners);
        for &id in members.rejoining() {
            let progress = local.driver().progress(id).await;
            let Ok(Replication { matched: Some(matched), commit }) = progress else { continue };
            let is_connected = local.cluster().connected().contains_key(&id);
            let kept_up = match before.get(&id) {
                Some(pace) if is_connected && matched >= pace.goal => pace.kept_up + interval,
                _ => Duration::ZERO,
            };
            learners.insert(id, Pace { goal: commit, kept_up });
            if kept_up >= PROMOTE_AFTER {
                match local.cluster().change_members(&Change::Promote(id), None, |_| Ok(())).await {
                    Ok(_) => info!(member_id = hex(id), "promoted a member that has rejoined"),
                    Err(error) => warn!(member_id = hex(id), %error, "failed to promote a member"),
                }
            }
        }
    }
}
