//! The gRPC services of a peer port.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::Response;
use mainstay_audit::Audit;
use mainstay_member::frontend::LocalMember;
use mainstay_net::grpc::Grpc;
use mainstay_proto::internal::PeerBatch;
use mainstay_proto::internal::identity_server::IdentityServer;
use mainstay_proto::internal::peer_server::PeerServer;
use mainstay_repair_state::Repairs;
use mainstay_runtime::Runtime;
use tonic::codec::Codec as _;
use tonic::service::Routes;
use tonic::{Status, Streaming};

use crate::STORE_HEADER;
use crate::identity::IdentityApi;
use crate::service::PeerApi;
use crate::transport::PEER_MESSAGE_BYTES_MAX;

const SERVICES: [&str; 2] = ["mainstay.internal.Identity", "mainstay.internal.Peer"];

/// The size limit for the first message of a peer's stream, which carries its `Hello`.
const HELLO_BYTES_MAX: usize = 32 << 10;

/// Returns the services of a running member.
pub fn running(runtime: &Runtime, local: &LocalMember, peer: PeerApi) -> Grpc<Router> {
    let peer = PeerServer::new(peer)
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
    let identity = IdentityApi {
        repairs: local.repairs().clone(),
        audit: local.audit().clone(),
        local: Some(local.clone()),
    };
    let routes = Routes::new(peer).add_service(IdentityServer::new(identity));
    Grpc::new(runtime, &SERVICES, routes.prepare().into_axum_router())
}

/// Returns the services of a member that starts or waits. They give its report and take orders.
pub fn starting(runtime: &Runtime, repairs: &Arc<Repairs>, audit: &Audit) -> Grpc<Router> {
    let identity = IdentityApi { repairs: repairs.clone(), audit: audit.clone(), local: None };
    let repairs = repairs.clone();
    let calls = Routes::new(IdentityServer::new(identity))
        .into_axum_router()
        .fallback(move |call: Request| reject(call, repairs.clone()));
    Grpc::new(runtime, &SERVICES, calls)
}

/// Rejects a peer's call, and records the peer's URLs if it opens a Raft stream. The response's
/// headers give the store id of the directory to create, so that the leader can verify a request to
/// rejoin.
async fn reject(call: Request, repairs: Arc<Repairs>) -> Response<Body> {
    if call.uri().path().ends_with("/Exchange") {
        let decoder = mainstay_proto::Codec::<(), PeerBatch>::default().decoder();
        let mut batches =
            Streaming::new_request(decoder, call.into_body(), None, Some(HELLO_BYTES_MAX));
        if let Ok(Some(PeerBatch { hello: Some(hello), .. })) = batches.message().await {
            repairs.note_caller(hello.peer_urls);
        }
    }
    let state = if repairs.progress().is_some() { "being repaired" } else { "starting" };
    let mut status = Status::unavailable(format!("the member is {state}"));
    status.metadata_mut().insert(STORE_HEADER, repairs.record().new_store.into());
    status.into_http()
}
