//! The comparison of the keys before a member serves clients. The feature gate
//! `InitialCorruptCheck` switches it on, and kubeadm does so for every member.
//!
//! It is the comparison of [`corruption`], at this member's own revision. A peer that does not
//! respond in time is left out, so members that restart together do not wait for each other.

use std::time::Duration;

use mainstay_member::frontend::{HashOf, LocalMember};
use mainstay_member::maintenance::corruption;
use mainstay_repair::{StartError, triggers as repair_triggers};
use mainstay_stats::Verdict;
use mainstay_types::Origin;
use tracing::{info, warn};

use super::hex;

/// How long to wait for a peer's hash. The value is etcd's.
const PEER_TIMEOUT: Duration = Duration::from_secs(7);

/// Compares the hash of this member's keys with those of its peers. If they prove this member wrong
/// and a rebuild is safe, the member stops for that rebuild, and this function never returns.
///
/// # Errors
/// If the keys differ, no majority agrees with this member, and a rebuild is not known to be safe.
pub(super) async fn corrupt_check(local: &LocalMember) -> Result<(), StartError> {
    let own = local.id();
    info!("local-member-id" = hex(own.0), "starting initial corruption check");
    let hashed = match local.reader().store().keyspace_hash_job(0) {
        Ok(job) => local.hash(Origin::Internal, job).await.ok().and_then(Result::ok),
        Err(_) => None,
    };
    let Some(mine) = hashed else {
        // Let the start continue. The store has recorded its damage, so the member is rebuilt as
        // soon as that is safe.
        warn!("local-member-id" = hex(own.0), "this member cannot hash its own keys");
        return Ok(());
    };
    let of = HashOf::Revision(mine.hash_revision);
    let responses = corruption::ask(local, of, mine, PEER_TIMEOUT).await;
    match responses.verdict() {
        Verdict::Equal => info!(
            "local-member-id" = hex(own.0),
            "initial corruption checking passed; no corruption"
        ),
        Verdict::Wrong(members) if !members.contains(&own) => {
            for member in members {
                warn!(
                    "remote-peer-id" = hex(member.0),
                    "found different hash values from remote peer"
                );
            }
        }
        _ => {
            let is_leaving = repair_triggers::leave_if_refuted(local, &responses);
            if is_leaving {
                // The caller sees that the member stops for a rebuild, and drops this future.
                return std::future::pending().await;
            }
            return Err(StartError::Bootstrap(format!(
                "{:x} found data inconsistency with peers. Run `mainstayutl rebuild DATA_DIR` for \
                 the member with the wrong data",
                own.0
            )));
        }
    }
    Ok(())
}
