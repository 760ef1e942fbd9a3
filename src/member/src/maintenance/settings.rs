//! Asks the peers for the settings that must be equal on all members.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_store::cluster::Member;

use super::Periodic;
use crate::common::agreement::{QUOTA, Room, Values};
use crate::frontend::LocalMember;

const FIRST_PAUSE: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(5);

/// Compares the settings for as long as the member runs.
pub async fn run(mut member: Periodic) {
    let mut pause = FIRST_PAUSE;
    while let Some(local) = member.after(pause).await {
        let Some(()) = member.unless_stopped(compare(&local)).await else { return };
        pause = INTERVAL;
    }
}

async fn compare(local: &LocalMember) {
    let members = ask_all(local).await;
    local.agreement().compare(&members, local.runtime().now());
}

/// Returns the settings of each member by its name. One that is down keeps those that it had.
async fn ask_all(local: &LocalMember) -> BTreeMap<String, Values> {
    let ask = async |member: &Member| {
        let name = if member.name.is_empty() { member.id.to_string() } else { member.name.clone() };
        if member.id == local.id() {
            return Some((name, local.agreement().own()));
        }
        let reported = local.cluster().settings(member.id).await;
        let values = reported.or_else(|| local.agreement().last_of(&name))?;
        Some((name, values))
    };
    let membership = local.reader().members();
    join_all(membership.members().map(ask)).await.into_iter().flatten().collect()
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
    compare(local).await;
    let Room { name, quota } = local.agreement().room_for(used)?;
    Some(format!(
        "the store has {used} bytes, and the quota of this member is only {own}. Restart it with \
         --{QUOTA}={quota}, as {name} has"
    ))
}
