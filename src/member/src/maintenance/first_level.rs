//! Gives a new cluster its first format level.
//!
//! The log of a new cluster must begin without a level, because the initial members may run
//! different releases. Once all have responded, it gets the highest level that most of them want
//! ([`Limits::first_level`](crate::frontend::Limits::first_level)) and all of them support.

use std::time::Duration;

use mainstay_command::Op;
use mainstay_errors::ServeError;
use mainstay_runtime::Backoff;
use mainstay_types::{FormatLevel, NodeId};

use super::Periodic;
use crate::frontend::{LocalMember, UpgradeStatus};

const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Tries until the cluster has a level.
pub async fn run(mut member: Periodic) {
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    while let pause = backoff.pause()
        && let Some(local) = member.after(pause).await
        && !local.reader().members().level().is_set()
    {
        // One proposal is enough, so at first only the leader tries. Followers join in at the
        // longest pause, because the leader may not reach all members.
        if local.status().leader == Some(local.id()) || pause == PAUSE_MAX {
            // Ignore errors. The loop retries, and `upgrade status` shows the obstacle.
            let _ = attempt(&local, None).await;
        }
    }
}

/// Gives the cluster its level, unless it has one. From then on, only the operator may raise it,
/// because that ends the chance of a rollback. `lost` is a member that has lost its data. It is not
/// checked, because it can only rejoin with a release that supports the level.
pub async fn attempt(local: &LocalMember, lost: Option<NodeId>) -> Result<(), ServeError> {
    if local.reader().members().level().is_set() {
        return Ok(());
    }
    // Catch up first, because a lagging member may not know all members.
    local.read_barrier().await?;
    let mut status = UpgradeStatus::ask(local).await;
    // A rejoin sets the level first, so these learners are only the seats that a recovery has left.
    let vacant = local.reader().members().rejoining().clone();
    status.members.retain(|member| Some(member.id) != lost && !vacant.contains(&member.id));
    status.check(FormatLevel::OLDEST)?;
    if !status.level.is_set() {
        local.propose(Op::FormatLevelSet { level: choose(&status) }).await?;
    }
    Ok(())
}

/// One member that wants the newest level is not enough, because it may be an initial member that
/// has joined an older cluster late.
fn choose(status: &UpgradeStatus) -> FormatLevel {
    let newest = FormatLevel::NEWEST;
    let in_favour =
        status.members.iter().filter(|it| it.levels.as_ref().is_ok_and(|it| it.store >= newest));
    let is_wanted = in_favour.count() > status.members.len() / 2;
    if is_wanted && status.check(newest).is_ok() { newest } else { FormatLevel::OLDEST }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::{Levels, MemberLevels};

    #[test]
    fn a_late_founder_does_not_finalize_an_upgrade() {
        let newer = FormatLevel::new(5);
        let member = |store| MemberLevels {
            id: NodeId(1),
            name: String::new(),
            release: None,
            levels: Ok(Levels { supported: newer, store: FormatLevel::new(store) }),
        };
        for (stores, expected) in [([4, 4, 5], 4), ([4, 5, 5], 5)] {
            let status =
                UpgradeStatus { level: FormatLevel::UNSET, members: stores.map(member).into() };
            assert_eq!(choose(&status).get(), expected, "{stores:?}");
        }
    }
}
