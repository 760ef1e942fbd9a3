//! Compares the settings that must be equal on all members, regularly and before the member serves.

use std::time::Duration;

use super::Periodic;
use crate::agreement::{QUOTA, Room};
use crate::frontend::LocalMember;

const FIRST_PAUSE: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(5);

/// Compares the settings for as long as the member runs.
pub async fn run(mut member: Periodic) {
    let mut pause = FIRST_PAUSE;
    while let Some(local) = member.after(pause).await {
        let Some(()) = member.unless_stopped(local.compare_settings()).await else { return };
        pause = INTERVAL;
    }
}

/// Waits while the store exceeds this member's quota, but not that of a peer. The member could only
/// reject writes, so its clients are better off elsewhere. It votes meanwhile.
pub async fn wait_for_quota(local: &LocalMember) {
    loop {
        let obstacle = quota_obstacle(local).await;
        let may_serve = obstacle.is_none();
        local.agreement().set_obstacle(obstacle);
        if may_serve {
            return;
        }
        local.runtime().sleep(INTERVAL).await;
    }
}

async fn quota_obstacle(local: &LocalMember) -> Option<String> {
    let used = local.reader().store().storage().quota_bytes();
    let own = local.limits().quota_bytes.filter(|quota| used >= *quota)?;
    local.compare_settings().await;
    let Room { name, quota } = local.agreement().room_for(used)?;
    Some(format!(
        "the store has {used} bytes, and the quota of this member is only {own}. Restart it with \
         --{QUOTA}={quota}, as {name} has"
    ))
}
