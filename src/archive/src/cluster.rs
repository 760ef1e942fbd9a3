//! The questions to a cluster that the archiver and the checks have in common.

use std::time::Duration;

use bytes::Bytes;
use mainstay_client::{Client, WatchSpec};
use mainstay_proto::etcdserverpb::{
    AuthStatusRequest, HashKvRequest, RangeRequest, ResponseHeader, StatusRequest,
};
use tonic::Code;

use crate::Error;
use crate::format::{Checkpoint, Identity};

/// The time limit of a short call.
pub(crate) const CALL_LIMIT: Duration = Duration::from_secs(5);

/// The time limit of HashKV, which reads the whole store. The calls around it have the same limit,
/// because on a slow link they wait behind the events of the watch.
const HASH_LIMIT: Duration = Duration::from_secs(900);

/// The first key, and as the end of a range, all keys.
pub(crate) const ZERO: Bytes = Bytes::from_static(b"\0");

/// Makes a linearizable read. Afterwards, the member has applied everything that the cluster has
/// acknowledged.
pub(crate) async fn present(client: &Client) -> Result<ResponseHeader, Error> {
    present_within(client, CALL_LIMIT).await
}

async fn present_within(client: &Client, limit: Duration) -> Result<ResponseHeader, Error> {
    let request = RangeRequest { key: ZERO, count_only: true, ..Default::default() };
    Ok(client.range(request, Some(limit)).await?.header.unwrap_or_default())
}

/// Checks that a cluster can have made a revision that was known before it responded.
pub(crate) fn check(found: &ResponseHeader, identity: Identity, known: i64) -> Result<(), Error> {
    if found.cluster_id != identity.cluster_id {
        return Err(other_history(&format!(
            "the archive is of cluster {:x}, and this is cluster {:x}",
            identity.cluster_id, found.cluster_id
        )));
    } else if found.revision < known {
        return Err(other_history(&format!(
            "the archive has revision {known}, and the cluster only {}",
            found.revision
        )));
    }
    Ok(())
}

/// Checks that a cluster has not been restored since its Raft log had this index. Call it after
/// [`present`].
pub(crate) async fn check_raft_index(client: &Client, known: u64) -> Result<(), Error> {
    match client.status(StatusRequest {}, Some(CALL_LIMIT)).await?.raft_index {
        index if index < known => Err(other_history(&format!(
            "the cluster's Raft log went back from index {known} to {index}"
        ))),
        _ => Ok(()),
    }
}

pub(crate) fn other_history(evidence: &str) -> Error {
    Error::Rejected(format!(
        "{evidence}. A new or restored cluster needs an archive of its own: choose another URL"
    ))
}

/// Returns twice the revision of users and roles, plus 1 if authentication is on.
pub(crate) async fn auth_version(client: &Client) -> Result<u64, Error> {
    match client.auth_status(AuthStatusRequest {}, Some(CALL_LIMIT)).await {
        Ok(status) => Ok(status.auth_revision << 1 | u64::from(status.enabled)),
        // etcd 3.4 does not report it.
        Err(error) if error.code() == Code::Unimplemented => Ok(0),
        Err(error) => Err(error.into()),
    }
}

/// Asks for the hash of a revision, with the present compact revision. Returns `None` if the member
/// does not have the revision.
pub(crate) async fn checkpoint(
    client: &Client,
    revision: i64,
) -> Result<Option<Checkpoint>, Error> {
    // For the compact revision itself, etcd 3.5 fails, and later versions return a hash from before
    // the compaction. But it may still be the newest revision.
    let is_compacted = compact_revision_within(client, ZERO, 0, HASH_LIMIT).await? >= revision;
    if is_compacted && present_within(client, HASH_LIMIT).await?.revision != revision {
        return Ok(None);
    }
    let request = HashKvRequest { revision: if is_compacted { 0 } else { revision } };
    let found = match client.hash_kv(request, Some(HASH_LIMIT)).await {
        Err(error) if error.code() == Code::OutOfRange => return Ok(None),
        found => found?,
    };
    if is_compacted && present_within(client, HASH_LIMIT).await?.revision != revision {
        return Ok(None);
    }
    // The first row has revision 2, so a compaction at 1 changes nothing.
    let compacted = Some(found.compact_revision).filter(|it| *it > 1).unwrap_or(0);
    Ok(Some(Checkpoint { revision, compacted, hash: found.hash, digest: Bytes::new() }))
}

/// Returns a cluster's compact revision if it is above 1 and above `known`, and else `known`. The
/// user must be allowed to read `key`.
///
/// # Errors
/// If the cluster does not respond.
pub async fn compact_revision(client: &Client, key: Bytes, known: i64) -> Result<i64, Error> {
    compact_revision_within(client, key, known, CALL_LIMIT).await
}

async fn compact_revision_within(
    client: &Client,
    key: Bytes,
    known: i64,
    limit: Duration,
) -> Result<i64, Error> {
    let revision = known.max(1);
    // Only a rejected watch tells the number. A watch that is not rejected would make the server
    // read its whole history.
    let request =
        RangeRequest { key: key.clone(), revision, count_only: true, ..Default::default() };
    match client.range(request, Some(limit)).await {
        Err(error) if error.code() == Code::OutOfRange => {}
        read => return Ok(read.map(|_| known)?),
    }
    let mut watch = client.watch(WatchSpec { key, revision, ..WatchSpec::default() });
    loop {
        let next = client.unless_silent(limit, watch.next()).await;
        let response = next.map_err(|_| Error::Cluster("a watch is silent".into()))??;
        if response.canceled {
            return Ok(response.compact_revision.max(known));
        }
    }
}
