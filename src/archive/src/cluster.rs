//! Requests to the cluster that the archiver, the health report and the verification share.

use std::time::Duration;

use bytes::Bytes;
use mainstay_client::{Client, WatchSpec};
use mainstay_proto::admin::RevocationStatusRequest;
use mainstay_proto::etcdserverpb::{
    AuthStatusRequest, HashKvRequest, RangeRequest, ResponseHeader, StatusRequest,
};
use tonic::Code;

use crate::Error;
use crate::format::{ArchiveIdentity, Checkpoint, revocations_hash};

pub(crate) const CALL_LIMIT: Duration = Duration::from_secs(5);

/// The time limit of HashKV, which reads the whole store. The calls around it have the same limit,
/// because on a slow link they wait behind the events of the watch.
const HASH_LIMIT: Duration = Duration::from_secs(900);

/// The smallest key. As a `range_end`, it means that the range has no upper bound.
pub(crate) const ZERO: Bytes = Bytes::from_static(b"\0");

/// Returns the cluster's id and current revision, from a linearizable read. Afterwards, the member
/// has applied everything that the cluster has acknowledged.
pub(crate) async fn present(client: &Client) -> Result<ResponseHeader, Error> {
    present_within(client, CALL_LIMIT).await
}

async fn present_within(client: &Client, limit: Duration) -> Result<ResponseHeader, Error> {
    let request = RangeRequest { key: ZERO, count_only: true, ..Default::default() };
    Ok(client.range(request, Some(limit)).await?.header.unwrap_or_default())
}

/// Checks that a response comes from the archived cluster, and has at least revision `known`. The
/// caller must have learned `known` before it sent the request.
pub(crate) fn check(
    found: &ResponseHeader,
    identity: ArchiveIdentity,
    known: i64,
) -> Result<(), Error> {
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

/// Fails if the cluster's Raft index is below `known`, which means that the cluster was restored.
/// Call [`present`] first, so that the member has caught up.
pub(crate) async fn check_raft_index(client: &Client, known: u64) -> Result<(), Error> {
    match client.status(StatusRequest {}, Some(CALL_LIMIT)).await?.raft_index {
        index if index < known => Err(other_history(&format!(
            "the cluster's Raft log went back from index {known} to {index}"
        ))),
        _ => Ok(()),
    }
}

/// Returns the permanent error for a cluster whose history differs from the archive's.
pub(crate) fn other_history(evidence: &str) -> Error {
    Error::Rejected(format!(
        "{evidence}. A new or restored cluster needs an archive of its own: choose another URL"
    ))
}

/// Returns a number that changes whenever users or roles change, or authentication is enabled or
/// disabled. It is twice the auth revision, plus 1 if authentication is on.
pub(crate) async fn auth_version(client: &Client) -> Result<u64, Error> {
    match client.auth_status(AuthStatusRequest {}, Some(CALL_LIMIT)).await {
        Ok(status) => Ok(status.auth_revision << 1 | u64::from(status.enabled)),
        // etcd 3.4 has no AuthStatus call.
        Err(error) if error.code() == Code::Unimplemented => Ok(0),
        Err(error) => Err(error.into()),
    }
}

/// Returns the [`revocations_hash`] that a backup would have now.
pub(crate) async fn revocations(client: &Client) -> Result<Bytes, mainstay_client::Error> {
    match client.revocation_status(RevocationStatusRequest {}, Some(CALL_LIMIT)).await {
        Ok(status) => {
            let ids = status.revoked.into_iter().map(|it| Bytes::from(it.id));
            Ok(revocations_hash(&Vec::from_iter(ids)))
        }
        // The backups of etcd and of release 0.5.0 have no revocations.
        Err(error) if error.code() == Code::Unimplemented => Ok(Bytes::new()),
        Err(error) => Err(error),
    }
}

/// Calls HashKV for `revision`. Returns `None` if the member cannot hash that revision, usually
/// because it is compacted. The result's `digest` is left empty.
pub(crate) async fn checkpoint(
    client: &Client,
    revision: i64,
) -> Result<Option<Checkpoint>, Error> {
    // HashKV of the compact revision itself fails in etcd 3.5, and returns a hash from before the
    // compaction in later versions. If that revision is still the newest, hash revision 0 (the
    // latest) instead, and check before and after that no write has happened.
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
    // The first write has revision 2, so a compaction at 1 removes nothing. Report it as 0 (never
    // compacted).
    let compacted = if found.compact_revision > 1 { found.compact_revision } else { 0 };
    Ok(Some(Checkpoint { revision, compacted, hash: found.hash, digest: Bytes::new() }))
}

/// Returns the cluster's compact revision. `known` is the last value that the caller has seen. It
/// is returned unchanged unless the cluster has compacted beyond both `known` and revision 1. The
/// query reads `key`, so the user needs read permission for it.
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
    // To learn the compact revision, watch a compacted revision: the cancellation reports it. But
    // if the watch were accepted, the server would read its whole history, so first check with a
    // cheap range that `revision` is compacted.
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
