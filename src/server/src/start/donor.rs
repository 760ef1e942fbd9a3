//! Sends the state of an old copy to a peer that is older still ([`Step::CatchUp`]).
//!
//! An old copy has no Raft node, but it may be the last holder of some writes, so its temporary
//! peer port serves `Peer/CopyState` straight from the closed store. A transfer cannot be resumed.
//!
//! [`Step::CatchUp`]: mainstay_identity::Step::CatchUp

use std::sync::Arc;

use futures_util::stream::{self, BoxStream};
use mainstay_api::grpc::audit::caller;
use mainstay_member::common::audit::Audit;
use mainstay_member::transport::STALL_MAX;
use mainstay_member::transport::speaker::Speaker;
use mainstay_proto::etcdserverpb::AlarmType;
use mainstay_proto::internal::{CopyStateRequest, SnapshotChunk};
use mainstay_runtime::{BoxFuture, Executor, Runtime, timeout};
use mainstay_store::codec::chunks::{copy_envelope, encode_chunk};
use mainstay_store::datadir::{DataDirPaths, replay, report};
use mainstay_store::machine::Machine;
use mainstay_store::machine::snapshot::Sender;
use mainstay_types::{Index, NodeId};
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};
use tonic::server::ServerStreamingService;
use tonic::{Request, Response, Status};

type Part = Result<SnapshotChunk, Status>;

#[derive(Clone)]
pub(super) struct Donor {
    runtime: Runtime,
    paths: DataDirPaths,
    audit: Audit,
    /// A transfer holds the lock until it has closed the store, because LMDB must not open a file
    /// twice in one process.
    offer: Arc<Mutex<Option<Offer>>>,
}

#[derive(Clone, Copy)]
pub(super) struct Offer {
    pub(super) own: NodeId,
    pub(super) committed: Index,
}

impl Donor {
    pub(super) fn new(runtime: &Runtime, paths: &DataDirPaths, audit: Audit) -> Self {
        Self { runtime: runtime.clone(), paths: paths.clone(), audit, offer: Arc::default() }
    }

    /// Waits for the current transfer, if any. Further requests wait until the guard is dropped,
    /// and then fail unless it holds a new offer. The store must stay closed while it is on offer.
    pub(super) async fn withdraw(&self) -> OwnedMutexGuard<Option<Offer>> {
        let mut offer = self.offer.clone().lock_owned().await;
        *offer = None;
        offer
    }

    async fn send(
        self,
        offer: OwnedMutexGuard<Option<Offer>>,
        request: Request<CopyStateRequest>,
        parts: mpsc::Sender<Part>,
    ) {
        let open = |Offer { own, committed }| {
            Some((
                own,
                report::committed_state(&*self.runtime.disk(), &self.paths, committed).ok()?,
            ))
        };
        let Some((own, machine)) = offer.and_then(open) else {
            return drop(parts.try_send(Err(Status::unavailable("the member is starting"))));
        };
        let speaker = Speaker::of(&request);
        let (_, extensions, request) = request.into_parts();
        if let Err(status) = speaker.check(&machine.reader().members(), NodeId(request.member_id)) {
            drop(parts.try_send(Err(status)));
        } else if fits(&machine, &request) {
            self.audit
                .note("CopyState", |it| caller(it, &extensions).id("target", request.member_id));
            let mut sender = Sender::new(&machine);
            let envelope = copy_envelope(sender.header(), own, NodeId(request.member_id));
            while let Some(part) = sender.next_chunk() {
                let sent = parts.send(Ok(encode_chunk(part, &envelope)));
                if !matches!(timeout(&self.runtime, STALL_MAX, sent).await, Ok(Ok(()))) {
                    break;
                }
            }
        } else {
            drop(parts.try_send(Err(Status::failed_precondition("its store does not fit"))));
        }
        replay::close(machine);
    }
}

/// Makes the checks that a running member makes before it sends its state.
fn fits(machine: &Machine, request: &CopyStateRequest) -> bool {
    let reader = machine.reader();
    let members = machine.reader().members();
    members.cluster_id().0 == request.cluster_id
        && members.member(NodeId(request.member_id)).is_some()
        && machine.applied().index.0 >= request.least_index
        && !request.from_leader
        && !reader.has_alarm(AlarmType::Corrupt as i32)
}

impl ServerStreamingService<CopyStateRequest> for Donor {
    type Response = SnapshotChunk;
    type ResponseStream = BoxStream<'static, Part>;
    type Future = BoxFuture<'static, Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<CopyStateRequest>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let offer = this.offer.clone().lock_owned().await;
            let runtime = this.runtime.clone();
            let (parts, mut received) = mpsc::channel(2);
            let sent = this.send(offer, request, parts);
            drop(runtime.spawn(Executor::Serve, "send old copy", sent));
            let parts = stream::poll_fn(move |context| received.poll_recv(context));
            Ok(Response::<Self::ResponseStream>::new(Box::pin(parts)))
        })
    }
}
