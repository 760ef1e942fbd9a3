//! Logs changes of the membership and of the cluster's version, with etcd's messages and fields.
//!
//! Changes arrive in log entries or in a snapshot, which may contain many of them. So this module
//! compares the states before and after.

use mainstay_store::cluster::{Membership, Version};
use mainstay_types::NodeId;
use tracing::info;

/// Logs the differences between two states of the membership, as the member `own` sees them.
pub fn log_changes(before: &Membership, after: &Membership, own: NodeId) {
    if before.level() != after.level() {
        info!(
            from = before.level().get(),
            to = after.level().get(),
            "raised the format level of the cluster"
        );
    }
    let cluster = hex(after.cluster_id().0);
    let own = hex(own.0);
    log_removed(before, after, &cluster, &own);
    log_added_and_updated(before, after, &cluster, &own);
    log_version(before, after, &cluster, &own);
}

fn log_removed(before: &Membership, after: &Membership, cluster: &str, own: &str) {
    for member in before.members().filter(|member| after.member(member.id).is_none()) {
        info!(
            cluster_id = cluster,
            local_member_id = own,
            removed_remote_peer_id = hex(member.id.0),
            removed_remote_peer_urls = ?member.peer_urls,
            removed_remote_peer_is_learner = member.learner,
            "removed member"
        );
    }
}

fn log_added_and_updated(before: &Membership, after: &Membership, cluster: &str, own: &str) {
    for member in after.members() {
        let id = hex(member.id.0);
        match before.member(member.id) {
            None => info!(
                cluster_id = cluster,
                local_member_id = own,
                added_peer_id = id,
                added_peer_peer_urls = ?member.peer_urls,
                added_peer_is_learner = member.learner,
                "added member"
            ),
            Some(was) => {
                if was.learner && !member.learner {
                    info!(
                        cluster_id = cluster,
                        local_member_id = own,
                        promoted_member_id = id,
                        "promote member"
                    );
                }
                if was.peer_urls != member.peer_urls {
                    info!(
                        cluster_id = cluster,
                        local_member_id = own,
                        updated_remote_peer_id = id,
                        updated_remote_peer_urls = ?member.peer_urls,
                        updated_remote_peer_is_learner = member.learner,
                        "updated member"
                    );
                }
            }
        }
    }
}

fn log_version(before: &Membership, after: &Membership, cluster: &str, own: &str) {
    match (before.version(), after.version()) {
        (None, Some(version)) => info!(
            cluster_id = cluster,
            local_member_id = own,
            cluster_version = short(version),
            "set initial cluster version"
        ),
        (Some(from), Some(to)) if from != to => info!(
            cluster_id = cluster,
            local_member_id = own,
            from = short(from),
            to = short(to),
            "updated cluster version"
        ),
        _ => {}
    }
}

fn hex(id: u64) -> String {
    format!("{id:x}")
}

/// Formats a cluster version as `major.minor`.
fn short(version: Version) -> String {
    format!("{}.{}", version.major, version.minor)
}
