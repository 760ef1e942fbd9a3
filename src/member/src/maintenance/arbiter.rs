//! An *arbiter* (`--arbiter`) is an ordinary voter that leads only as long as it must.
//!
//! It has to campaign like any other voter. If it has committed a write together with A, and A
//! dies, then B lacks that write and cannot win an election. The arbiter wins it, and this task
//! transfers the leadership as soon as B has caught up.
//!
//! Writes wait during a transfer, so the successor must have proven that it keeps up, both in its
//! log and in its store. That also keeps the leadership from a member that has just given it away
//! because its disk hangs. It must also reach a quorum, or its election would only unseat us.

use std::time::Duration;

use futures_util::future::select_ok;
use mainstay_raft::Role;
use mainstay_runtime::{Backoff, timeout};
use mainstay_store::cluster::Member;
use mainstay_types::{Index, NodeId, hex};
use tracing::{info, warn};

use super::Periodic;
use crate::frontend::LocalMember;

const INTERVAL: Duration = Duration::from_millis(100);

/// After a failed transfer, the arbiter waits for twice as many election timeouts as the last
/// time, up to this many.
const BACKOFF_MAX: u32 = 64;

/// An arbiter that has led for this many intervals logs a warning.
const WARN_AFTER_INTERVALS: u64 = 300;

/// Transfers leadership whenever this member has it and another voter is fit to lead.
pub async fn give_way(mut member: Periodic) {
    // What this leader had applied one interval ago.
    let mut goal = None;
    let mut intervals_led = 0;
    let Some(election) = member.now().map(|it| it.limits().election_timeout) else { return };
    let mut backoff = Backoff::new(election * 2, election * BACKOFF_MAX);
    while let Some(local) = member.after(INTERVAL).await {
        if let Some(goal) = goal {
            let Some(handover) = member.unless_stopped(hand_over(&local, goal)).await else {
                return;
            };
            match handover {
                Handover::NoSuccessor => {}
                Handover::Done => backoff.reset(),
                Handover::Failed => {
                    let Some(_) = member.after(backoff.pause()).await else { return };
                }
            }
        }
        // Until it has applied an entry of its own term, a leader may not know all commits.
        let status = local.status();
        let leads = status.role == Role::Leader && status.applied.term == status.term;
        goal = leads.then_some(status.applied.index);

        intervals_led = if leads { intervals_led + 1 } else { 0 };
        if intervals_led == WARN_AFTER_INTERVALS {
            warn!(
                "this arbiter keeps the leadership, because no other voter has caught up, \
                 reaches a quorum, and responds at its peer URL"
            );
        }
    }
}

enum Handover {
    NoSuccessor,
    Done,
    Failed,
}

/// Transfers leadership to the first voter that turns out to have reached `goal`, if any.
async fn hand_over(local: &LocalMember, goal: Index) -> Handover {
    let members = local.reader().members();
    let mut checks = Vec::new();
    for member in members.members() {
        if !member.learner && !local.cluster().is_arbiter(member.id) {
            checks.push(Box::pin(confirm_fit(local, member, goal)));
        }
    }
    if checks.is_empty() {
        return Handover::NoSuccessor;
    }
    let limit = local.limits().election_timeout;
    let Ok(Ok((to, _))) = timeout(local.runtime(), limit, select_ok(checks)).await else {
        return Handover::NoSuccessor;
    };
    info!(to = hex(to), "giving leadership away, because this member is an arbiter");
    if let Err(error) = local.driver().transfer_leader(to).await {
        warn!(%error, to = hex(to), "leadership transfer failed");
        return Handover::Failed;
    }
    Handover::Done
}

/// Returns the id of `voter` if it has stored and applied the entry `goal`, and could win and lead.
async fn confirm_fit(local: &LocalMember, voter: &Member, goal: Index) -> Result<NodeId, ()> {
    let progress = local.driver().progress(voter.id).await.map_err(drop)?;
    if progress.matched < Some(goal) || local.reader().is_corrupt(voter.id) {
        return Err(());
    }
    let found = local.cluster().describe(voter).await.ok_or(())?;
    let has_obstacle = found.is_damaged || found.is_leaving || found.lacks_quorum;
    let is_fit = found.applied_index >= goal.0 && !has_obstacle;
    if is_fit { Ok(voter.id) } else { Err(()) }
}
