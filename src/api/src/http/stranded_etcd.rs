//! Stops the etcd members that are still running after a majority has migrated to Mainstay.
//!
//! Once a majority runs Mainstay, the remaining members of etcd can never have a quorum again. They
//! still accept connections, so their clients wait for ever instead of using a member that serves.
//! Such an etcd keeps asking its peers for a Raft stream, and it exits if a peer responds with "410
//! Gone". It writes nothing about that to its data directory.
//!
//! Invariant: an etcd gets this response only after Mainstay has confirmed a quorum of the cluster
//! that this etcd is a member of. So no etcd is stopped by a member that still waits for a
//! majority, or that was started with `--force-new-cluster`.

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use mainstay_member::frontend::LocalMember;
use mainstay_types::NodeId;
use tracing::info;

use crate::grpc::maintenance::SERVER_VERSION;

/// Handles an etcd member's request for a Raft stream. Responds with 410 Gone, which makes that
/// etcd exit, if it belongs to this cluster and Mainstay has a quorum. Otherwise, responds with
/// 404.
pub(super) async fn stream(State(local): State<LocalMember>, headers: HeaderMap) -> Response {
    let id = |name: &str| u64::from_str_radix(headers.get(name)?.to_str().ok()?, 16).ok();
    // NB: Check the membership only after the read barrier. After `--force-new-cluster`, a member
    // can lead before it has applied the removal of the others.
    if let Some(from) = id("x-server-from")
        && id("x-etcd-cluster-id") == Some(local.cluster_id().0)
        && local.status().leader.is_some()
        && local.read_barrier().await.is_ok()
        // A fenced cluster is returning to etcd. Do not stop the restored etcd, which may have the
        // same ids.
        && !local.reader().is_fenced()
        && local.reader().members().member(NodeId(from)).is_some()
    {
        info!(
            remote_peer_id = format!("{from:x}"),
            "told a member of etcd to stop, because the majority runs Mainstay; replace it too"
        );
        // etcd ignores the status code unless the version header is present.
        return (StatusCode::GONE, [("x-server-version", SERVER_VERSION)]).into_response();
    }
    super::not_found().await
}
