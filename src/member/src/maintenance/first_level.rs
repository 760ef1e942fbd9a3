//! Raises a new cluster to the format level of its first stores.
//!
//! The log of a new cluster must begin without a level, because the initial members may run
//! different releases. If most members were created at one level, they propose it as soon as all
//! members support it.

use std::time::Duration;

use mainstay_command::Op;
use mainstay_types::{FormatLevel, NodeId};

use super::Periodic;
use crate::common::ServeError;
use crate::frontend::{Levels, LocalMember, UpgradeStatus};

const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Tries until the cluster has a level.
pub async fn run(mut member: Periodic) {
    let mut pause = PAUSE_MIN;
    while let Some(local) = member.after(pause).await
        && due(&local).is_some()
    {
        // One proposal is enough, so at first only the leader tries. Followers join in at the
        // longest pause, because the leader's store may have come from a snapshot and lack the new
        // level.
        if local.status().leader == Some(local.id()) || pause == PAUSE_MAX {
            // Ignore errors. The loop retries, and `upgrade status` shows the obstacle.
            let _ = attempt(&local, None).await;
        }
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// Raises a new cluster to the format level of this member's store, if all members support it.
/// `lost` is a member that has lost its data. It is not checked, because it can only rejoin with a
/// release that supports the level.
pub async fn attempt(local: &LocalMember, lost: Option<NodeId>) -> Result<(), ServeError> {
    let Some(level) = due(local) else { return Ok(()) };
    // Catch up first, because a lagging member may not know all members.
    local.read_barrier().await?;
    let mut status = UpgradeStatus::ask(local).await;
    // A rejoin sets the level first, so these learners are only the seats that a recovery has left.
    let vacant = local.reader().members().rejoining().clone();
    status.members.retain(|member| Some(member.id) != lost && !vacant.contains(&member.id));
    status.check(level)?;
    if is_new(&status, level) {
        local.propose(Op::FormatLevelSet { level }).await?;
    }
    Ok(())
}

/// Returns `true` if the cluster is new: it has no level, although most members' stores have that
/// level. One such store is not enough, because it may belong to an initial member that joined an
/// older cluster late.
fn is_new(status: &UpgradeStatus, level: FormatLevel) -> bool {
    let ahead =
        status.members.iter().filter(|it| it.levels.as_ref().is_ok_and(|it| it.store >= level));
    status.level == FormatLevel::UNSET && ahead.count() > status.members.len() / 2
}

/// Returns the format level of this member's store, unless the cluster has a level already. From
/// then on, only the operator may raise it, because that ends the chance of a rollback.
fn due(local: &LocalMember) -> Option<FormatLevel> {
    let is_set = local.reader().members().level().is_set();
    if is_set { None } else { Some(Levels::of(local).store) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::MemberLevels;

    #[test]
    fn a_late_founder_does_not_finalize_an_upgrade() {
        let newer = FormatLevel::new(5);
        let member = |store| MemberLevels {
            id: NodeId(1),
            name: String::new(),
            release: None,
            levels: Ok(Levels { supported: newer, store: FormatLevel::new(store) }),
        };
        for (stores, expected) in [([4, 4, 5], false), ([4, 5, 5], true)] {
            let status =
                UpgradeStatus { level: FormatLevel::UNSET, members: stores.map(member).into() };
            assert_eq!(is_new(&status, newer), expected, "{stores:?}");
        }
    }
}
