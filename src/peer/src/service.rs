//! `mainstay.internal.Peer`: the calls between members.
//!
//! - Raft messages go to the inbox of the transport.
//! - Snapshots go to [`Arrivals`].
//! - Calls that only a leader can serve use the same [`LocalMember`] as this
//!   member's own clients.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::stream::{self, StreamExt};
use mainstay_config::ETCD_VERSION;
use mainstay_datadir::report::seats;
use mainstay_errors::{ServeError, status};
use mainstay_member::driver::event::{Event, Forwarder};
use mainstay_member::frontend::{HashOf, Levels, LocalMember, PeerHash};
use mainstay_member::maintenance::corruption::clear_alarm;
use mainstay_proto::internal as wire;
use mainstay_proto::internal::peer_server::Peer;
use mainstay_runtime::Executor;
use mainstay_store::auth::Principal;
use mainstay_store::cluster::UnsafeChange;
use mainstay_types::{Index, LeaseId, NodeId, Revision, Term};
use tokio::sync::{mpsc, oneshot};
use tonic::codegen::tokio_stream::Stream;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{rejoin, state_copy};
use crate::receive_snapshot::{Arrivals, Target};
use crate::speaker::Speaker;
use crate::transport::{Back, Transport, serve_exchange};
use crate::{CHECKPOINTS_HEADER, Inbox, PARTS_HEADER, STORE_HEADER, TRANSFER_HEADER, number_in};

/// How many renewals of one `RenewLeases` call run concurrently.
const RENEWALS_MAX: usize = 1024;

/// The gRPC service on the peer ports.
pub struct PeerApi {
    local: LocalMember,
    transport: Transport,
    arrivals: Arrivals,
    copies: state_copy::Copies,
    is_on_trial: bool,
}

impl PeerApi {
    /// Makes the service.
    pub fn new(
        local: LocalMember,
        transport: Transport,
        inbox: Arc<dyn Inbox>,
        events: mpsc::UnboundedSender<Event>,
        stores: PathBuf,
    ) -> Self {
        let arrivals = Arrivals::new(Target { local: local.clone(), inbox, events, stores });
        let copies = state_copy::Copies::default();
        Self { local, transport, arrivals, copies, is_on_trial: false }
    }

    /// Says whether the member is on trial in a switch from etcd. It then lets no member rejoin,
    /// because that one would serve clients from a state that may be discarded.
    #[must_use]
    pub fn on_trial(self, is_on_trial: bool) -> Self {
        Self { is_on_trial, ..self }
    }

    /// Rejects a request unless its certificate names the member `id`. For `None`, any member will
    /// do.
    fn check_speaker<T>(&self, request: &Request<T>, id: Option<u64>) -> Result<(), Status> {
        let speaker = Speaker::of(request);
        let members = self.local.reader().members();
        match id {
            Some(id) => speaker.check(&members, NodeId(id)),
            None => speaker.check_among(&seats(&members)),
        }
    }

    /// Rejects a request that is meant for another cluster. An id of 0 matches any cluster.
    fn same_cluster(&self, cluster_id: u64) -> Result<(), Status> {
        if cluster_id != 0 && cluster_id != self.local.cluster_id().0 {
            return Err(Status::failed_precondition("etcdserver: cluster ID mismatch"));
        }
        Ok(())
    }
}

fn fail(error: &ServeError) -> Status {
    status::status(error)
}

#[tonic::async_trait]
impl Peer for PeerApi {
    type ExchangeStream = Back;

    async fn exchange(
        &self,
        request: Request<Streaming<wire::PeerBatch>>,
    ) -> Result<Response<Back>, Status> {
        let speaker = Speaker::of(&request);
        let check = |id| speaker.check(&self.local.reader().members(), id);
        serve_exchange(&self.transport, request, check).await
    }

    type TransferSnapshotStream =
        Pin<Box<dyn Stream<Item = Result<wire::SnapshotProgress, Status>> + Send>>;

    async fn transfer_snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotChunk>>,
    ) -> Result<Response<Self::TransferSnapshotStream>, Status> {
        let number = |name| number_in(request.metadata(), name);
        // NB: Reject a snapshot that is meant for another data directory (store id). After an
        // operator has restored this member, the old cluster's leader still sends snapshots to this
        // address.
        let own = self.transport.store_of(self.local.id());
        if number(STORE_HEADER).is_some_and(|expected| Some(expected) != own) {
            return Err(Status::failed_precondition("the snapshot is for another data directory"));
        }
        let id = number(TRANSFER_HEADER);
        let id = id.ok_or_else(|| Status::invalid_argument("the transfer has no id"))?;
        let reports = ReceiverStream::new(self.arrivals.receive(
            id,
            Speaker::of(&request),
            request.into_inner(),
        ));
        let mut response = Response::<Self::TransferSnapshotStream>::new(Box::pin(reports));
        // Tell the sender that this transfer can resume after a restart. That is only the case
        // during a repair.
        if self.local.repairs().progress().is_some() {
            response.metadata_mut().insert(CHECKPOINTS_HEADER, 1_u64.into());
        }
        Ok(response)
    }

    /// Reports this member's view of the cluster.
    async fn describe(
        &self,
        request: Request<wire::DescribeRequest>,
    ) -> Result<Response<wire::DescribeResponse>, Status> {
        let request = request.into_inner();
        self.same_cluster(request.cluster_id)?;
        let reader = self.local.reader();
        let state = self.local.status();
        let membership = reader.members();
        let levels = Levels::of(&self.local);
        let settings = self.local.agreement().own().into_iter();
        let connected = self.local.cluster().connected();
        let is_reached = |id: NodeId| id == self.local.id() || connected.contains_key(&id);
        Ok(Response::new(wire::DescribeResponse {
            lacks_quorum: !membership.is_quorum(is_reached),
            cluster_id: self.local.cluster_id().0,
            member_id: self.local.id().0,
            leader_id: state.leader.map_or(0, |leader| leader.0),
            applied_index: state.applied.index.0,
            version: ETCD_VERSION.to_owned(),
            cluster_version: membership.version().map(|v| v.to_string()).unwrap_or_default(),
            cluster_level: membership.level().get(),
            supported_level: levels.supported.get(),
            store_level: levels.store.get(),
            is_damaged: self.local.is_damaged(),
            is_leaving: self.local.repairs().is_leaving.load(Ordering::SeqCst),
            settings: settings.map(|(flag, value)| wire::Setting { flag, value }).collect(),
        }))
    }

    async fn keyspace_hash(
        &self,
        request: Request<wire::KeyspaceHashRequest>,
    ) -> Result<Response<wire::KeyspaceHashResponse>, Status> {
        let request = request.into_inner();
        self.same_cluster(request.cluster_id)?;
        let revision = request.revision;
        let of = if request.of_compaction {
            HashOf::Compaction(revision)
        } else {
            HashOf::Revision(revision)
        };
        let response = self.local.hash_for_peer(of).await.map_err(|error| fail(&error))?;
        let PeerHash { hash, compact_revision, is_independent } =
            response.ok_or_else(|| Status::out_of_range(status::COMPACTED))?;
        Ok(Response::new(wire::KeyspaceHashResponse {
            hash: hash.unwrap_or(0),
            compact_revision,
            behind: hash.is_none(),
            is_independent,
        }))
    }

    async fn rejoin(
        &self,
        request: Request<wire::RejoinRequest>,
    ) -> Result<Response<wire::RejoinResponse>, Status> {
        if self.is_on_trial {
            return Err(Status::unavailable("the switch from etcd is not decided yet"));
        }
        let mut wanted = seats(&self.local.reader().members());
        wanted.retain(|it| it.is_at(&request.get_ref().peer_urls));
        // NB: After `recover`, a member has no seat. Only a revocation keeps such a caller out.
        for seat in &wanted {
            Speaker::of(&request).check_among(std::slice::from_ref(seat))?;
        }
        let (_, extensions, request) = request.into_parts();
        self.same_cluster(request.cluster_id)?;
        let member_id = rejoin::replace(&self.local, self.transport.tls(), &request).await?.0;
        self.local
            .audit()
            .note("Rejoin", |it| mainstay_audit::caller(it, &extensions).id("target", member_id));
        Ok(Response::new(wire::RejoinResponse { member_id }))
    }

    type CopyStateStream = Pin<Box<dyn Stream<Item = Result<wire::SnapshotChunk, Status>> + Send>>;

    /// Streams this member's state to a peer. Resumes an interrupted transfer if the request's
    /// headers identify one that still exists.
    async fn copy_state(
        &self,
        request: Request<wire::CopyStateRequest>,
    ) -> Result<Response<Self::CopyStateStream>, Status> {
        let number = |name| number_in(request.metadata(), name);
        let transfer_id = number(TRANSFER_HEADER);
        let parts_received = number(PARTS_HEADER);
        let respond = |id: u64, parts| {
            let mut response =
                Response::<Self::CopyStateStream>::new(Box::pin(ReceiverStream::new(parts)));
            response.metadata_mut().insert(TRANSFER_HEADER, id.into());
            response
        };

        self.check_speaker(&request, Some(request.get_ref().member_id))?;
        let (_, extensions, request) = request.into_parts();
        self.same_cluster(request.cluster_id)?;
        let own = self.local.id();
        let to = NodeId(request.member_id);
        if !self.local.reader().members().members().any(|member| member.id == to) {
            return Err(fail(&ServeError::UnsafeChange(UnsafeChange::Unknown)));
        }
        if request.from_leader && self.local.status().leader != Some(own) {
            return Err(fail(&ServeError::NotLeader));
        }

        if self.local.status().leader.is_some() {
            // The peer is replacing its store with this copy, so clear its CORRUPT alarm to let
            // writes resume. If this fails, the peer clears the alarm itself once it has the copy.
            let _ = clear_alarm(&self.local, to).await;
        }
        let least = Index(request.least_index);
        if let Some(id) = transfer_id
            && let Some(received) = parts_received
            && !self.local.is_damaged()
            && let Some(parts) = self.copies.resume(to, id, received, least).await
        {
            return Ok(respond(id, parts));
        }

        let copy = self.local.driver().copy_state(to).await.map_err(|error| fail(&error))?;
        if copy.sender.header().position.index < least {
            return Err(Status::failed_precondition("this member is behind the one that asks"));
        }
        self.local
            .audit()
            .note("CopyState", |it| mainstay_audit::caller(it, &extensions).id("target", to.0));
        let (id, parts) = self.copies.begin(&self.local, self.transport.clone(), copy, to);
        Ok(respond(id, parts))
    }

    type RenewLeasesStream = Pin<Box<dyn Stream<Item = Result<wire::RenewedLease, Status>> + Send>>;

    async fn renew_leases(
        &self,
        request: Request<wire::RenewLeasesRequest>,
    ) -> Result<Response<Self::RenewLeasesStream>, Status> {
        self.check_speaker(&request, Some(request.get_ref().member_id))?;
        let wire::RenewLeasesRequest { cluster_id, member_id, term, ids } = request.into_inner();
        self.same_cluster(cluster_id)?;
        let local = self.local.clone();
        let via = Some(Forwarder { member: NodeId(member_id), term: Term(term) });
        let renewals = stream::iter((0..).zip(ids)).map(move |(position, id)| {
            let local = local.clone();
            async move {
                let ttl = local.cluster().lease_renew_here(LeaseId(id), via).await;
                ttl.map(|ttl| wire::RenewedLease { position, ttl }).map_err(|error| fail(&error))
            }
        });
        // Wait for the first result before sending the headers, so that one packet usually carries
        // the whole response.
        let (first, rest) = renewals.buffer_unordered(RENEWALS_MAX).into_future().await;
        Ok(Response::new(Box::pin(stream::iter(first).chain(rest))))
    }

    async fn forward_lease_time_to_live(
        &self,
        request: Request<wire::ForwardLeaseTimeToLiveRequest>,
    ) -> Result<Response<wire::ForwardLeaseTimeToLiveResponse>, Status> {
        self.check_speaker(&request, None)?;
        let request = request.into_inner();
        self.same_cluster(request.cluster_id)?;
        let id = LeaseId(request.id);
        let millis =
            self.local.cluster().lease_remaining_here(id).await.map_err(|error| fail(&error))?;
        // Each member lists the keys from its own store, within its client's budget.
        let mut response =
            wire::ForwardLeaseTimeToLiveResponse { ttl: -1, granted_ttl: 0, keys: Vec::new() };
        if let Some(millis) = millis
            && let Some(lease) = self.local.reader().lease(id)
        {
            response.ttl = i64::try_from(millis / 1000).unwrap_or(i64::MAX);
            response.granted_ttl = lease.granted_seconds;
        }
        Ok(Response::new(response))
    }

    async fn push_progress(
        &self,
        request: Request<wire::PushProgressRequest>,
    ) -> Result<Response<wire::PushProgressResponse>, Status> {
        let wire::PushProgressRequest { cluster_id, key, revision } = request.into_inner();
        self.same_cluster(cluster_id)?;
        let local = self.local.clone();
        let (done, pushed) = oneshot::channel::<()>();
        // Lock the watch hub in a task on a serving thread. Peer calls run on the driver's thread,
        // which handles heartbeats and must not block.
        drop(self.local.runtime().spawn(Executor::Serve, "push progress", async move {
            local.resources().hub().push_progress(&key, Revision(revision));
            drop(done);
        }));
        // Respond only when the task is done, so that the sender's limit on open calls also bounds
        // the number of these tasks.
        drop(pushed.await);
        Ok(Response::new(wire::PushProgressResponse {}))
    }

    async fn forward_member_promote(
        &self,
        request: Request<wire::ForwardMemberPromoteRequest>,
    ) -> Result<Response<wire::ForwardMemberPromoteResponse>, Status> {
        self.check_speaker(&request, None)?;
        let request = request.into_inner();
        self.same_cluster(request.cluster_id)?;
        let by =
            Principal { user: request.user, credential: request.credential.unwrap_or_default() };
        self.local
            .cluster()
            .promote_here(NodeId(request.id), &by)
            .await
            .map_err(|error| fail(&error))?;
        Ok(Response::new(wire::ForwardMemberPromoteResponse {
            applied_index: self.local.status().applied.index.0,
        }))
    }
}
