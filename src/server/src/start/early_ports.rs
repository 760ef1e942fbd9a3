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
use http::StatusCode;
use mainstay_audit::Audit;
use mainstay_net::grpc::Split;
use mainstay_net::{Options, Protocols, Serving, serve};
use mainstay_peer::routes;
use mainstay_repair_state::Repairs;
use mainstay_runtime::{Address, BoxFuture, Listener, Runtime, Stream};

use super::services::http_service;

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
    pub(super) fn answer_peers(
        &mut self,
        runtime: &Runtime,
        repairs: &Arc<Repairs>,
        audit: &Audit,
    ) {
        let pages = Router::new().fallback(async || StatusCode::SERVICE_UNAVAILABLE);
        let service = Split::new(routes::starting(runtime, repairs, audit), pages);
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
