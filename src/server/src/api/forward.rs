//! Calls that only the leader can serve. Other members pass them on to the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_proto::internal as wire;
use mainstay_runtime::{BoxFuture, Instant, timeout};
use mainstay_store::auth::Principal;
use mainstay_types::{ClusterId, LeaseId, NodeId};
use tonic::{Code, Status};

use super::status::read_back;
use crate::common::ServeError;
use crate::frontend::{HashOf, PeerCalls, PeerHash};
use crate::transport::grpc::{Client, Transport};

/// How long another member may take to hash its keys. It reads all of them.
const HASH_TIMEOUT: Duration = Duration::from_secs(600);

/// Calls that are passed on to the leader.
pub(crate) struct Forward {
    transport: Transport,
}

impl Forward {
    /// Makes a service that passes calls on over `transport`.
    pub(crate) fn new(transport: Transport) -> Self {
        Self { transport }
    }
}

fn forwarded(status: &Status) -> ServeError {
    match status.code() {
        Code::FailedPrecondition => ServeError::NotLeader,
        Code::DeadlineExceeded => ServeError::Timeout,
        _ => ServeError::NoLeader,
    }
}

/// Asks another member for the hash of its keys.
pub(crate) async fn keyspace_hash(
    mut client: Client,
    cluster_id: ClusterId,
    of: HashOf,
) -> Result<PeerHash, Status> {
    let (HashOf::Revision(revision) | HashOf::Compaction(revision)) = of;
    let request = wire::KeyspaceHashRequest {
        cluster_id: cluster_id.0,
        revision,
        of_compaction: matches!(of, HashOf::Compaction(_)),
    };
    let response = client.keyspace_hash(request).await?.into_inner();
    if response.behind {
        return Ok(PeerHash::Behind);
    }
    if !response.exact {
        return Err(Status::unimplemented("an older release computes another kind of hash"));
    }
    Ok(PeerHash::Hash { hash: response.hash, compact_revision: response.compact_revision })
}

impl PeerCalls for Forward {
    fn lease_keep_alive(
        &self,
        leader: NodeId,
        id: LeaseId,
    ) -> BoxFuture<'static, Result<i64, ServeError>> {
        let transport = self.transport.clone();
        Box::pin(async move {
            let mut client = transport.client(leader).ok_or(ServeError::NoLeader)?;
            let request = wire::ForwardLeaseKeepAliveRequest {
                cluster_id: transport.cluster_id().0,
                id: id.0,
            };
            let call = client.forward_lease_keep_alive(request);
            transport.call(call).await.map(|response| response.ttl).map_err(|s| forwarded(&s))
        })
    }

    fn lease_remaining(
        &self,
        leader: NodeId,
        id: LeaseId,
    ) -> BoxFuture<'static, Result<Option<u64>, ServeError>> {
        let transport = self.transport.clone();
        Box::pin(async move {
            let mut client = transport.client(leader).ok_or(ServeError::NoLeader)?;
            let request = wire::ForwardLeaseTimeToLiveRequest {
                cluster_id: transport.cluster_id().0,
                id: id.0,
                keys: false,
            };
            let call = client.forward_lease_time_to_live(request);
            let response = transport.call(call).await.map_err(|status| forwarded(&status))?;
            Ok(u64::try_from(response.ttl).ok().map(|seconds| seconds * 1000))
        })
    }

    fn keyspace_hash(
        &self,
        member: NodeId,
        of: HashOf,
    ) -> BoxFuture<'static, Result<PeerHash, String>> {
        let transport = self.transport.clone();
        Box::pin(async move {
            let client = transport.client(member).ok_or("there is no connection")?;
            let (cluster_id, runtime) = (transport.cluster_id(), transport.runtime());
            let call = keyspace_hash(client, cluster_id, of);
            match timeout(runtime, HASH_TIMEOUT, call).await {
                Ok(response) => response.map_err(|status| status.message().to_owned()),
                Err(_) => Err("it took too long".to_owned()),
            }
        })
    }

    fn promote(
        &self,
        leader: NodeId,
        id: NodeId,
        by: Principal,
    ) -> BoxFuture<'static, Result<(), ServeError>> {
        let transport = self.transport.clone();
        Box::pin(async move {
            let mut client = transport.client(leader).ok_or(ServeError::NoLeader)?;
            let request = wire::ForwardMemberPromoteRequest {
                cluster_id: transport.cluster_id().0,
                id: id.0,
                user: by.user,
                credential: Some(by.credential),
            };
            let call = client.forward_member_promote(request);
            transport
                .call(call)
                .await
                .map(drop)
                .map_err(|status| read_back(&status).unwrap_or_else(|| forwarded(&status)))
        })
    }

    fn connected(&self) -> BTreeMap<NodeId, Instant> {
        self.transport.connected()
    }
}
