//! The check for damaged data before a member serves clients. It compares the keys of this member with those of
//! its peers. The feature gate `InitialCorruptCheck` switches it on, and kubeadm does so for every member.
//!
//! Only a member with existing data runs this check. It hashes its keys at its own revision, and asks each peer
//! for the hash at that revision. If a peer has the same compact revision but another hash, one of the two members
//! has damaged data. This member then refuses to serve, because it cannot know which of the two it is.
//!
//! A member whose data was just imported from etcd skips the check, because all members are about to get copies of one
//! state. Its peers could only respond after that transfer, and clients would wait meanwhile.
//!
//! In these cases, the check cannot compare the hashes and only logs a warning:
//! - The peer does not respond.
//! - The peer has another compact revision.
//!
//! So members that restart together do not wait for each other. `maintenance/corruption.rs` has the checks of a running
//! member.

use std::time::Duration;

use futures_util::future::{FutureExt, join_all};
use mainstay_runtime::{Runtime, timeout};
use mainstay_store::cluster::Member;
use mainstay_types::Origin;
use tracing::{info, warn};

use super::{Certificates, StartError, hex};
use crate::api::forward::keyspace_hash;
use crate::frontend::{HashOf, LocalMember, PeerHash};
use crate::transport::grpc::client_at;

/// How long a peer may take. The value is etcd's.
const PEER_TIMEOUT: Duration = Duration::from_secs(7);

/// Compares this member's keys with those of its peers.
///
/// # Errors
/// If a peer has other keys at the same revision.
pub(super) async fn corrupt_check(
    runtime: &Runtime,
    local: &LocalMember,
    tls: &Certificates,
) -> Result<(), StartError> {
    let own = local.id();
    info!("local-member-id" = hex(own.0), "starting initial corruption check");
    let unable = || StartError::Bootstrap(format!("{:x} cannot hash its own keys", own.0));
    let job = local.reader().store().keyspace_hash_job(0).map_err(|_| unable())?;
    let Ok(Ok(mine)) = local.hash(Origin::Internal, job).await else { return Err(unable()) };
    let members = local.reader().members();
    let mut differ = 0;
    // The data of a member with the alarm CORRUPT is known to be wrong, so it must not stop the start of others.
    let sound = |member: &&Member| member.id != own && !local.reader().is_corrupt(member.id);
    let peers: Vec<&Member> = members.members().filter(sound).collect();
    // All peers compute their hashes at the same time, so a peer that does not respond delays the start only once.
    let revision = mine.hash_revision;
    let asked = peers.iter().map(|peer| ask(runtime, local, tls, peer, revision).boxed());
    let responses = join_all(asked).await;
    for (peer, response) in peers.iter().zip(responses) {
        let remote_peer_id = hex(peer.id.0);
        let hash = match response {
            Err(error) => {
                warn!("remote-peer-id" = remote_peer_id, error, "failed hash kv request");
                continue;
            }
            Ok(PeerHash::Hash { compact_revision, .. })
                if compact_revision != mine.compact_revision =>
            {
                warn!(
                    "remote-peer-id" = remote_peer_id,
                    "local-member-compact-revision" = mine.compact_revision,
                    "remote-peer-compact-revision" = compact_revision,
                    "the hashes cannot be compared: the compactions differ"
                );
                continue;
            }
            Ok(PeerHash::Hash { hash, .. }) => Some(hash),
            Ok(PeerHash::Behind) => None,
        };
        if hash != Some(mine.hash) {
            differ += 1;
            warn!(
                "remote-peer-id" = remote_peer_id,
                "local-member-revision" = mine.hash_revision,
                "local-member-hash" = mine.hash,
                "remote-peer-hash" = hash,
                "found different hash values from remote peer"
            );
        }
    }
    if differ > 0 {
        let text = format!(
            "{:x} found data inconsistency with peers. Run `mainstayutl rebuild DATA_DIR` for the member with the wrong data",
            own.0
        );
        return Err(StartError::Bootstrap(text));
    }
    info!("local-member-id" = hex(own.0), "initial corruption checking passed; no corruption");
    Ok(())
}

/// Asks a peer at each of its URLs until it responds.
async fn ask(
    runtime: &Runtime,
    local: &LocalMember,
    tls: &Certificates,
    peer: &Member,
    revision: i64,
) -> Result<PeerHash, String> {
    let mut response = Err("it has no URL".to_owned());
    for url in &peer.peer_urls {
        let call = async {
            let client = client_at(runtime, url, tls.dial.as_ref())?;
            keyspace_hash(client, local.cluster_id(), HashOf::Revision(revision)).await
        };
        response = match timeout(runtime, PEER_TIMEOUT, call).await {
            Ok(response) => response.map_err(|status| status.message().to_owned()),
            Err(_) => Err("context deadline exceeded".to_owned()),
        };
        if response.is_ok() {
            break;
        }
    }
    response
}
