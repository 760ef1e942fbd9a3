//! The calls that a member makes to other members for its clients. Most of them go to the leader.

use std::collections::BTreeMap;
use std::future::ready;
use std::pin::pin;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use mainstay_errors::ServeError;
use mainstay_errors::status::read_back;
use mainstay_identity::Report;
use mainstay_member::agreement::Values;
use mainstay_member::driver::event::Forwarder;
use mainstay_member::frontend::{HashOf, Levels, PeerCalls, PeerHash, Renewal};
use mainstay_member::outbox::Outbox as _;
use mainstay_proto::internal as wire;
use mainstay_runtime::{BoxFuture, Executor, Instant, Runtime};
use mainstay_store::auth::Principal;
use mainstay_store::cluster::Member;
use mainstay_types::{ClusterId, FormatLevel, LeaseId, NodeId, Revision};
use tokio::sync::{Semaphore, oneshot};
use tonic::{Code, Response, Status};

use crate::transport::{self as grpc, Client, Transport, survey};

/// The limit on concurrent `PushProgress` calls to one peer. Further pushes are skipped.
const PUSHES_MAX: usize = 16;

/// Implements `PeerCalls` with gRPC calls to the other members.
pub struct Forward {
    transport: Transport,
    /// The permits for `PushProgress` calls to each peer.
    pushes: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
}

impl Forward {
    /// Makes a service that passes calls on over `transport`.
    pub fn new(transport: Transport) -> Self {
        Self { transport, pushes: Mutex::default() }
    }
}

/// Maps the status of a failed call to the leader to the error for this member's client.
fn forwarded(status: &Status) -> ServeError {
    match status.code() {
        Code::FailedPrecondition => ServeError::NotLeader,
        Code::DeadlineExceeded => ServeError::Timeout,
        _ => ServeError::NoLeader,
    }
}

async fn describe(transport: Transport, member: NodeId) -> Result<wire::DescribeResponse, String> {
    let mut client = transport.client(member).ok_or("there is no connection")?;
    let request = wire::DescribeRequest { cluster_id: transport.cluster_id().0 };
    let found = transport.call(client.describe(request)).await;
    let found = found.map_err(|status| status.message().to_owned())?;
    if found.member_id != member.0 {
        return Err("another member responds at its address".to_owned());
    }
    Ok(found)
}

/// Asks another member for the hash of its keys.
async fn keyspace_hash(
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
    let wire::KeyspaceHashResponse { hash, compact_revision, is_independent, .. } = response;
    Ok(PeerHash { hash: (!response.behind).then_some(hash), compact_revision, is_independent })
}

/// Completes when all `callers` have dropped their receivers. A `None` is a caller that already has
/// its response.
async fn abandoned<T>(callers: &mut [Option<oneshot::Sender<T>>]) {
    for caller in callers.iter_mut().flatten() {
        caller.closed().await;
    }
}

/// Sends `request` to the leader, and passes each TTL on to the caller at its position. Returns
/// early if all callers have given up.
async fn relay_renewals(
    client: &mut Client,
    request: wire::RenewLeasesRequest,
    callers: &mut [Option<oneshot::Sender<Result<i64, ServeError>>>],
) -> Result<Response<()>, Status> {
    let response = stream::once(client.renew_leases(request));
    let mut results = pin!(response.map_ok(Response::into_inner).try_flatten());
    loop {
        let next = tokio::select! {
            biased;
            next = results.try_next() => next?,
            () = abandoned(callers) => None,
        };
        let Some(renewed) = next else { return Ok(Response::new(())) };
        let caller = callers.get_mut(renewed.position as usize).and_then(Option::take);
        if let Some(caller) = caller {
            // An error means that the caller has given up.
            let _ = caller.send(Ok(renewed.ttl));
        }
    }
}

impl PeerCalls for Forward {
    fn renew_leases(&self, leader: NodeId, via: Forwarder, renewals: Vec<Renewal>) {
        let transport = self.transport.clone();
        drop(self.transport.runtime().spawn(Executor::Serve, "renew leases", async move {
            let Some(mut client) = transport.client(leader) else { return };
            let (ids, mut callers): (_, Vec<_>) =
                renewals.into_iter().map(|Renewal { id, reply }| (id.0, Some(reply))).unzip();
            let request = wire::RenewLeasesRequest {
                cluster_id: transport.cluster_id().0,
                member_id: via.member.0,
                term: via.term.0,
                ids,
            };
            let call = relay_renewals(&mut client, request, &mut callers);
            if let Err(status) = transport.call(call).await {
                for caller in callers.into_iter().flatten() {
                    // An error means that the caller has given up.
                    let _ = caller.send(Err(forwarded(&status)));
                }
            }
        }));
    }

    fn push_progress(&self, runtime: &Runtime, key: &Bytes, revision: Revision) {
        let connected = self.transport.connected();
        let mut pushes = self.pushes.lock().expect("a panic with this lock held ends the process");
        pushes.retain(|peer, _| connected.contains_key(peer));
        for peer in connected.into_keys() {
            let permits =
                pushes.entry(peer).or_insert_with(|| Arc::new(Semaphore::new(PUSHES_MAX)));
            let Some(mut client) = self.transport.client(peer) else { continue };
            let Ok(permit) = permits.clone().try_acquire_owned() else { continue };
            let transport = self.transport.clone();
            // Copy the key, because a shared slice would keep the client's whole request in memory.
            let key = Bytes::copy_from_slice(key);
            let request = wire::PushProgressRequest {
                cluster_id: transport.cluster_id().0,
                key,
                revision: revision.0,
            };
            drop(runtime.spawn(Executor::Serve, "push progress", async move {
                // Ignore errors: without the push, the client requests a progress report itself.
                let _ = transport.call(client.push_progress(request)).await;
                drop(permit);
            }));
        }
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

    fn levels(&self, member: NodeId) -> BoxFuture<'static, Result<Levels, String>> {
        let found = describe(self.transport.clone(), member);
        Box::pin(async move {
            let found = found.await?;
            Ok(Levels {
                supported: FormatLevel::new(found.supported_level),
                store: FormatLevel::new(found.store_level),
            })
        })
    }

    fn settings(&self, member: NodeId) -> BoxFuture<'static, Option<Values>> {
        let found = describe(self.transport.clone(), member);
        Box::pin(async move {
            let settings = found.await.ok()?.settings;
            Some(settings.into_iter().map(|it| (it.flag, it.value)).collect())
        })
    }

    fn describe<'a>(&'a self, member: &'a Member) -> BoxFuture<'a, Option<wire::DescribeResponse>> {
        let transport = &self.transport;
        Box::pin(async move {
            for url in &member.peer_urls {
                if let Ok(found) = grpc::describe(transport.runtime(), url, transport.tls()).await {
                    return (found.member_id == member.id.0).then_some(found);
                }
            }
            None
        })
    }

    fn report_at(&self, urls: Vec<String>) -> BoxFuture<'_, Option<Report>> {
        let transport = &self.transport;
        Box::pin(async move {
            let responses =
                survey(transport.runtime(), transport.repairs(), transport.tls(), urls, &[]);
            responses.filter_map(|(_, report)| ready(report.ok())).next().await
        })
    }

    fn keyspace_hash(
        &self,
        member: NodeId,
        of: HashOf,
    ) -> BoxFuture<'static, Result<PeerHash, String>> {
        let transport = self.transport.clone();
        Box::pin(async move {
            // Dial if there is no connection yet, as is the case just after a start.
            let dial = || transport.dial_again(member).ok();
            let client = transport.client(member).or_else(dial).ok_or("there is no connection")?;
            let response = keyspace_hash(client, transport.cluster_id(), of).await;
            response.map_err(|status| status.message().to_owned())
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

    fn is_arbiter(&self, member: NodeId) -> bool {
        self.transport.is_arbiter(member)
    }
}
