//! `etcdserverpb.Lease`: grant, revoke, keep alive, time to live, list.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};

use futures_util::{FutureExt as _, StreamExt as _, stream};
use mainstay_command::{KeyValue, Op, Outcome, Rejection};
use mainstay_errors::ServeError;
use mainstay_member::frontend::{Caller, LiveLease};
use mainstay_member::status::NodeStatus;
use mainstay_net::ConnectionInfo;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::lease_server::Lease;
use mainstay_types::{LeaseId, Revision};
use tonic::codegen::tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};

use super::{Api, ServedBy, fail, wants_leader};

/// How many bytes one lease id adds to the estimated size of a `LeaseLeases` response.
const LEASE_BYTES: usize = 16;

#[tonic::async_trait]
impl Lease for Api {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let request = request.into_inner();
        let Granted { id, ttl, revision } = self.grant(&caller, request.id, request.ttl).await?;
        let header = self.header(revision);
        Ok(Response::new(pb::LeaseGrantResponse { header, id: id.0, ttl, error: String::new() }))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let id = LeaseId(request.into_inner().id);
        match self.handle.lease_revoke(&caller, id).await.map_err(fail)? {
            Outcome::LeaseRevoke { revision } => {
                Ok(Response::new(pb::LeaseRevokeResponse { header: self.header(revision) }))
            }
            other => Err(Status::internal(format!("mainstay: {other:?}"))),
        }
    }

    type LeaseKeepAliveStream =
        Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

    /// Renews a lease for each request on the stream. The stream ends with an error if a renewal
    /// fails, the member stops, or the client requires a leader and there has been none for a
    /// while.
    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let connection = request.extensions().get::<Arc<ConnectionInfo>>();
        let pipeline = connection.map(|it| it.pipeline.clone()).unwrap_or_default();
        let mut leaderless = wants_leader(&request).then(|| {
            let api = self.clone();
            Box::pin(async move { api.leaderless().await })
        });
        let mut member = self.handle.watch_status();
        let ending = Box::pin(async move { member.wait_for(NodeStatus::is_ending).await });
        let mut requests = request.into_inner().take_until(ending).peekable();
        let has_request = Pin::new(&mut requests).peek().now_or_never().is_some();

        let shared = Arc::new((self.clone(), caller));
        let handle = self.handle.clone();
        let renew = move |request| {
            let shared = shared.clone();
            async move {
                let (api, caller) = &*shared;
                api.renew(caller, request).await
            }
        };
        // Run renewals concurrently, so that they share the quorum round trips with which the
        // leader confirms its leadership. One round trip per renewal would limit a client to a few
        // thousand leases.
        let mut renewals = pipeline.run(requests.map(renew));

        let mut has_ended = false;
        let mut responses = stream::poll_fn(move |cx| {
            if has_ended {
                return Poll::Ready(None);
            }
            if let Some(timer) = &mut leaderless
                && timer.poll_unpin(cx).is_ready()
            {
                has_ended = true;
                return Poll::Ready(Some(Err(fail(ServeError::NoLeader))));
            }
            let mut next = ready!(renewals.poll_next_unpin(cx)).flatten();
            if next.is_none() && handle.is_ending() {
                next = Some(Err(fail(ServeError::Stopped)));
            }
            has_ended =
                !matches!(next, Some(Ok(_))) || mainstay_runtime::buggify!("keep_alive_ends");
            Poll::Ready(next)
        })
        .boxed();

        // Many streams carry only one renewal. If it has already arrived, wait for its response, so
        // that the response can share a packet with the headers.
        let first = if has_request { responses.next().await } else { None };
        Ok(Response::new(stream::iter(first).chain(responses).boxed()))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let request = request.into_inner();
        let id = LeaseId(request.id);
        let found = self.handle.lease(&caller, id).await.map_err(fail)?;
        let mut response = pb::LeaseTimeToLiveResponse {
            header: self.header_now(),
            id: id.0,
            ttl: -1,
            granted_ttl: 0,
            keys: Vec::new(),
        };
        if let Some(LiveLease { lease, remaining_millis }) = found {
            let keys = if request.keys {
                self.handle.lease_keys(&caller, &lease).await.map_err(fail)?
            } else {
                Some(Default::default())
            };
            // `_charge` pays for the keys, but may be dropped here: `build_offloaded` below charges
            // for a large response again before it awaits anything.
            if let Some((keys, _charge)) = keys {
                response.ttl = i64::try_from(remaining_millis / 1000).unwrap_or(i64::MAX);
                response.granted_ttl = lease.granted_seconds;
                response.keys = keys;
            }
        }
        let weight = response.keys.iter().map(|key| key.len() + KeyValue::OVERHEAD_BYTES).sum();
        self.build_offloaded(&caller, weight, move || response).await
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let leases = self.handle.leases(&caller).await.map_err(fail)?;
        let header = self.header_now();
        let weight = leases.len() * LEASE_BYTES;
        let make = move || pb::LeaseLeasesResponse {
            header,
            leases: leases.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect(),
        };
        self.build_offloaded(&caller, weight, make).await
    }
}

pub(super) struct Granted {
    pub(super) id: LeaseId,
    ttl: i64,
    revision: Revision,
}

impl Api {
    /// Serves one request of a stream of renewals. Returns `None` if the client has gone.
    async fn renew(
        &self,
        caller: &Caller,
        request: Result<pb::LeaseKeepAliveRequest, Status>,
    ) -> Option<Result<pb::LeaseKeepAliveResponse, Status>> {
        let id = match request {
            Ok(request) => request.id,
            Err(status) => {
                let is_invalid = self.is_invalid(&status, "lease-keepalive");
                return is_invalid.then_some(Err(status));
            }
        };
        // As in etcd, the header has the revision from before the renewal.
        let header = self.header_now();
        let ttl = self.handle.lease_renew(caller, LeaseId(id)).await;
        Some(ttl.map(|ttl| pb::LeaseKeepAliveResponse { header, id, ttl }).map_err(fail))
    }

    /// Grants a lease. If `id` is 0, this member picks a random id.
    pub(super) async fn grant(
        &self,
        caller: &Caller,
        id: i64,
        ttl: i64,
    ) -> Result<Granted, Status> {
        // Raise a short TTL to the minimum. An excessive TTL is passed on unchanged, for the state
        // machine to reject.
        let ttl = if ttl > mainstay_store::lease::TTL_SECONDS_MAX {
            ttl
        } else {
            ttl.max(self.handle.limits().lease_ttl_min)
        };
        loop {
            let drawn = if id == 0 { self.random_lease_id() } else { LeaseId(id) };
            match self.handle.propose(caller, Op::LeaseGrant { id: drawn, ttl }).await {
                Ok(Outcome::LeaseGrant { id, ttl, revision }) => {
                    return Ok(Granted { id, ttl, revision });
                }
                Ok(other) => return Err(Status::internal(format!("mainstay: {other:?}"))),
                // The random id is already in use, so retry with another.
                Err(ServeError::Rejected(Rejection::LeaseExists, _)) if id == 0 => {}
                Err(error) => return Err(fail(error)),
            }
        }
    }

    fn random_lease_id(&self) -> LeaseId {
        loop {
            let id = i64::try_from(self.handle.runtime().random_u64() >> 1).expect("63 bits fit");
            if id != 0 {
                return LeaseId(id);
            }
        }
    }
}
