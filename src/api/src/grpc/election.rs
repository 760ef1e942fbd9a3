//! `v3electionpb.Election`: elections among clients. See [`queue`](super::concurrency).
//!
//! The leader may change the value of its key with `Proclaim`. Observers get each leader and each
//! of its values. They may miss a leader that resigns quickly, but they always get the latest one.
//!
//! If an observer may not read the election, it gets an error. In etcd, its stream ends without
//! one.

use std::convert::Infallible;
use std::pin::Pin;

use mainstay_command::{Event, KeyRange, KeyValue, Rejection, Txn, TxnOp};
use mainstay_errors::{ServeError, status};
use mainstay_member::frontend::{CHUNK_BYTES, Caller};
use mainstay_net::grpc::no_memory;
use mainstay_proto::v3electionpb as pb;
use mainstay_proto::v3electionpb::election_server::Election;
use mainstay_runtime::Executor;
use mainstay_types::Revision;
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::Stream;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::concurrency::{Changes, Queue, delete, first_key, if_created_at, put, relayed};
use super::{Api, ServedBy, convert, fail, wants_leader};

const NOT_LEADER: &str = "election: not leader";

/// Validates and returns the `leader` field of a `Proclaim` or `Resign` request.
fn leader_key(leader: Option<pb::LeaderKey>) -> Result<pb::LeaderKey, Status> {
    let leader = leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
    if leader.key.is_empty() {
        return Err(relayed(status::rejected(&Rejection::KeyNotProvided)));
    }
    Ok(leader)
}

#[tonic::async_trait]
impl Election for Api {
    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> Result<Response<pb::CampaignResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let pb::CampaignRequest { name, lease, value } = request.into_inner();
        let queue = Queue::new(&name);
        let owned = self.queue_up(caller, queue, lease, Some(value), NOT_LEADER).await;
        let (place, _) = owned.map_err(relayed)?;
        let rev = place.created.0;
        let lease = place.lease.0;
        let leader = pb::LeaderKey { name, key: place.key, rev, lease };
        // As in etcd, the header has the revision at which the candidate wrote its key, not the one
        // at which it won.
        let header = self.header(place.written);
        Ok(Response::new(pb::CampaignResponse { header, leader: Some(leader) }))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> Result<Response<pb::ProclaimResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let pb::ProclaimRequest { leader, value } = request.into_inner();
        let pb::LeaderKey { key, rev, lease, .. } = leader_key(leader)?;
        // Reject revision 0: the comparison below would succeed for a missing key, and the put
        // would create that key.
        if rev == 0 {
            return Err(Status::unknown(NOT_LEADER));
        }
        let lease = self.lease_of(&caller, lease).await.map_err(relayed)?;
        let proclaim = if_created_at(&key, rev, vec![TxnOp::Put(put(&key, value, lease))]);
        let proclaimed = self.write(&caller, proclaim).await.map_err(relayed)?;
        if !proclaimed.succeeded {
            return Err(Status::unknown(NOT_LEADER));
        }
        Ok(Response::new(pb::ProclaimResponse { header: self.header(proclaimed.revision) }))
    }

    async fn leader(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<pb::LeaderResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let queue = Queue::new(&request.into_inner().name);
        let (revision, leader) = self.leader_of(&caller, &queue).await.map_err(relayed)?;
        let leader = leader.ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(Response::new(self.leader_response(revision, leader)))
    }

    type ObserveStream = Pin<Box<dyn Stream<Item = Result<pb::LeaderResponse, Status>> + Send>>;

    async fn observe(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let wants_leader = wants_leader(&request);
        let queue = Queue::new(&request.into_inner().name);
        let (responses, stream) = mpsc::channel(1);
        let api = self.clone();
        let task = async move {
            let ended = tokio::select! {
                biased;
                () = responses.closed() => return,
                () = api.leaderless(), if wants_leader => fail(ServeError::NoLeader),
                followed = api.follow(&caller, &queue, &responses) => {
                    let Err(status) = followed;
                    relayed(status)
                }
            };
            let _ = responses.send(Err(ended)).await;
        };
        self.handle.runtime().spawn(Executor::Serve, "observe", task);
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn resign(
        &self,
        request: Request<pb::ResignRequest>,
    ) -> Result<Response<pb::ResignResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let pb::LeaderKey { key, rev, .. } = leader_key(request.into_inner().leader)?;
        let resign = if_created_at(&key, rev, vec![TxnOp::DeleteRange(delete(&key))]);
        let resigned = self.write(&caller, resign).await.map_err(relayed)?;
        Ok(Response::new(pb::ResignResponse { header: self.header(resigned.revision) }))
    }
}

type Responses = mpsc::Sender<Result<pb::LeaderResponse, Status>>;

impl Api {
    fn leader_response(&self, revision: Revision, leader: KeyValue) -> pb::LeaderResponse {
        pb::LeaderResponse { header: self.header(revision), kv: Some(convert::key_value(leader)) }
    }

    /// Returns the revision of the read, and the key of the election's leader if there is one.
    async fn leader_of(
        &self,
        caller: &Caller,
        queue: &Queue,
    ) -> Result<(Revision, Option<KeyValue>), Status> {
        let success = vec![TxnOp::Range(queue.first())];
        let read = Txn { compares: Vec::new(), success, failure: Vec::new() };
        let (read, mut charge) =
            self.handle.txn(caller, read, /* linearizable */ true).await.map_err(fail)?;
        let chunk_bytes = if read.has_later() { CHUNK_BYTES } else { 0 };
        charge.cover(chunk_bytes).await.map_err(no_memory)?;
        let read = self.settled(caller, read).await?;
        let leader = first_key(&read.responses[0]).cloned();
        charge.set(KeyValue::weight(leader.as_slice()));
        Ok((read.revision, leader.map(|kv| KeyValue { value: charge.attach(kv.value), ..kv })))
    }

    /// Serves `Observe`: sends each new leader of the election, and each value that a leader
    /// proclaims. Runs until an error occurs.
    async fn follow(
        &self,
        caller: &Caller,
        queue: &Queue,
        responses: &Responses,
    ) -> Result<Infallible, Status> {
        // Catch up first, so that `pin_user` checks the caller against the current users.
        self.handle.read_barrier(caller).await.map_err(fail)?;
        let caller = &self.handle.pin_user(caller, &queue.range()).map_err(fail)?;
        caller.trail.watches(queue.range(), self.handle.revision());
        loop {
            let (mut revision, current) = self.leader_of(caller, queue).await?;
            let leader = match current {
                Some(leader) => leader,
                None => {
                    let Some(leader) = self.first_put(caller, queue, revision).await? else {
                        continue;
                    };
                    revision = leader.mod_revision;
                    leader
                }
            };
            let key = KeyRange::One(leader.key.clone());
            self.send_leader(responses, revision, leader).await;
            self.follow_one(caller, key, revision, responses).await?;
        }
    }

    /// Waits for the first put into a queue that was empty at revision `after`. That key belongs to
    /// the new leader. Returns `None` if a compaction has removed the changes.
    async fn first_put(
        &self,
        caller: &Caller,
        queue: &Queue,
        after: Revision,
    ) -> Result<Option<KeyValue>, Status> {
        let mut changes =
            Changes::watch(self, caller, &[queue.range()], after, /* only_deletes */ false)?;
        while let Some(events) = changes.next().await? {
            for (_, event) in events {
                if let Event::Put { kv, .. } = event {
                    return Ok(Some(kv));
                }
            }
        }
        Ok(None)
    }

    /// Sends each value that one leader proclaims after revision `after`, until its key is deleted.
    async fn follow_one(
        &self,
        caller: &Caller,
        key: KeyRange,
        after: Revision,
        responses: &Responses,
    ) -> Result<(), Status> {
        let mut changes =
            Changes::watch(self, caller, &[key], after, /* only_deletes */ false)?;
        while let Some(events) = changes.next().await? {
            for (revision, event) in events {
                match event {
                    Event::Put { kv, .. } => self.send_leader(responses, revision, kv).await,
                    Event::Delete { .. } => return Ok(()),
                }
            }
        }
        Ok(())
    }

    /// Sends the leader's key to an observer. Send errors are ignored, because the task in
    /// `observe` ends when the client is gone.
    async fn send_leader(&self, responses: &Responses, revision: Revision, leader: KeyValue) {
        let _ = responses.send(Ok(self.leader_response(revision, leader))).await;
        // Wait until the response has left the channel, so that the caller holds the value's memory
        // charge until then.
        let _ = responses.reserve().await;
    }
}
