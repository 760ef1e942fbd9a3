//! Temporary servers for a member's ports while it is starting.
//!
//! - The peer ports report what the member holds, and take the orders of `mainstayctl recover`.
//!   They reject other calls, and note who has called, so a member without data learns where its
//!   cluster is even if its flags name no peer.
//! - During a wait, a repair or an import, the other ports answer probes, or a supervisor would
//!   kill the member. They speak only HTTP/1, so gRPC clients fail to connect and use another
//!   member.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use http::{Response, StatusCode};
use mainstay_api::grpc::identity::IdentityApi;
use mainstay_member::transport::STORE_HEADER;
use mainstay_net::grpc::{Grpc, Split};
use mainstay_net::{Options, Protocols, Serving, serve};
use mainstay_proto::internal::PeerBatch;
use mainstay_proto::internal::identity_server::IdentityServer;
use mainstay_repair_state::Repairs;
use mainstay_runtime::{Address, BoxFuture, Listener, Runtime, Stream};
use tonic::codec::Codec as _;
use tonic::{Status, Streaming};

use super::services::{PEER_SERVICES, http_service};

/// The size limit for the first message of a peer's stream, which carries its `Hello`.
const HELLO_BYTES_MAX: usize = 32 << 10;

/// A listening socket, and the temporary server that uses it while the member starts.
pub(super) struct Port {
    socket: Socket,
    options: Options,
    early: Option<Serving>,
}

impl Port {
    pub(super) fn new(listener: Box<dyn Listener>, options: Options) -> Self {
        let socket = Socket { address: listener.local_addr(), listener: Arc::new(listener.into()) };
        Self { socket, options, early: None }
    }

    /// Starts a temporary server for peers.
    pub(super) fn answer_peers(&mut self, runtime: &Runtime, repairs: &Arc<Repairs>) {
        let identity = IdentityServer::new(IdentityApi { repairs: repairs.clone(), local: None });
        let repairs = repairs.clone();
        let calls = tonic::service::Routes::new(identity)
            .into_axum_router()
            .fallback(move |call: Request| reject(call, repairs.clone()));
        let pages = Router::new().fallback(async || StatusCode::SERVICE_UNAVAILABLE);
        let service = Split::new(Grpc::new(runtime, &PEER_SERVICES, calls), pages);
        self.early =
            Some(serve(runtime, Box::new(self.socket.clone()), self.options.clone(), service));
    }

    /// Starts a temporary server for health probes, unless the port already has one.
    pub(super) fn answer_probes(&mut self, runtime: &Runtime, repairs: &Arc<Repairs>) {
        self.early.get_or_insert_with(|| {
            let mut options = self.options.clone();
            options.protocols = Protocols::Http1;
            let service = http_service(runtime, mainstay_api::http::repair_routes(repairs.clone()));
            serve(runtime, Box::new(self.socket.clone()), options, service)
        });
    }

    /// Stops the temporary server, and returns the socket and its options for the real server.
    pub(super) async fn hand_over(self) -> (Box<dyn Listener>, Options) {
        if let Some(early) = self.early {
            early.shutdown(Duration::ZERO).await;
        }
        (Box::new(self.socket), self.options)
    }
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

/// A shared listener, so that the port stays bound when the real server replaces the temporary one.
#[derive(Clone)]
struct Socket {
    address: Address,
    listener: Arc<tokio::sync::Mutex<Box<dyn Listener>>>,
}

impl Listener for Socket {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async { self.listener.lock().await.accept().await })
    }

    fn local_addr(&self) -> Address {
        self.address.clone()
    }
}
