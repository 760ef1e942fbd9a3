//! Asks the peers for the settings that must be equal on all members.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_store::cluster::Member;

use super::Periodic;
use crate::common::agreement::Values;
use crate::frontend::LocalMember;

const FIRST_PAUSE: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(5);

const QUOTA: &str = "quota-backend-bytes";

/// Compares the settings for as long as the member runs.
pub async fn run(mut member: Periodic) {
    let mut pause = FIRST_PAUSE;
    while let Some(local) = member.after(pause).await {
        let Some(members) = member.unless_stopped(ask_all(&local)).await else { return };
        local.agreement().compare(&members, local.runtime().now());
        pause = INTERVAL;
    }
}

/// Returns the settings of each member that responds, by its name.
async fn ask_all(local: &LocalMember) -> BTreeMap<String, Values> {
    let ask = async |member: &Member| {
        let values = if member.id == local.id() {
            local.agreement().own()
        } else {
            local.cluster().settings(member.id).await?
        };
        let name = if member.name.is_empty() { member.id.to_string() } else { member.name.clone() };
        Some((name, values))
    };
    let membership = local.reader().members();
    join_all(membership.members().map(ask)).await.into_iter().flatten().collect()
}

/// Waits while the store exceeds this member's quota, but not that of a peer. The first write of a
/// client would raise NOSPACE, which stops the writes on all members. The member votes meanwhile.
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
    // A quota of -1 is no limit.
    let fits = |quota: &String| quota.parse().ok().is_none_or(|bytes: u64| used < bytes);
    let members = ask_all(local).await;
    let (name, values) = members.iter().find(|(_, it)| it.get(QUOTA).is_some_and(fits))?;
    Some(format!(
        "the store has {used} bytes, and the quota of this member is only {own}. Restart it with \
         --{QUOTA}={}, as {name} has",
        values[QUOTA]
    ))
}
