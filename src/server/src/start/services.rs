//! Builds the services of each port from the generated gRPC servers and the HTTP routes.

use std::sync::Arc;

use mainstay_api::grpc::Api;
use mainstay_api::grpc::txn::KvService;
use mainstay_api::http;
use mainstay_api::http::origins::Origins;
use mainstay_config::{Config, LogLevel};
use mainstay_member::frontend::{Handle, LocalMember};
use mainstay_net::grpc::fast_path::FastPath;
use mainstay_net::grpc::traces::Tracer;
use mainstay_net::grpc::{Grpc, Split};
use mainstay_peer::routes;
use mainstay_peer::service::PeerApi;
use mainstay_proto::admin::certificates_server::CertificatesServer;
use mainstay_proto::admin::memory_server::MemoryServer;
use mainstay_proto::admin::upgrade_server::UpgradeServer;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::kv_server::KvServer;
use mainstay_proto::health::health_server::HealthServer;
use mainstay_proto::v3electionpb::election_server::ElectionServer;
use mainstay_proto::v3lockpb::lock_server::LockServer;
use mainstay_proto::watch_server::WatchServer;
use mainstay_runtime::{LogLimit, Runtime};
use tonic::codec::CompressionEncoding;

use super::assemble::Assembled;

/// How far a client's gRPC message may exceed `--max-request-bytes`. The number is etcd's.
const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

/// Clients may compress their requests with gzip, as with etcd. Members do not.
const GZIP: CompressionEncoding = CompressionEncoding::Gzip;

const CLIENT_SERVICES: [&str; 12] = [
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Auth",
    "v3lockpb.Lock",
    "v3electionpb.Election",
    "grpc.health.v1.Health",
    "mainstay.admin.Upgrade",
    "mainstay.admin.Certificates",
    "mainstay.admin.Memory",
];

/// Sets the common options on a generated gRPC server. This is a macro because those servers share
/// no trait.
macro_rules! for_clients {
    ($server:expr, $message_bytes_max:expr) => {
        $server
            .accept_compressed(GZIP)
            .send_compressed(GZIP)
            .max_decoding_message_size($message_bytes_max)
    };
}

pub(super) type ClientGrpc = Grpc<FastPath<KvService>>;

pub(super) fn client_api(config: &Config, local: &LocalMember) -> Api {
    Api::new(Handle::new(local.clone()), config.client_tls.client_cert_auth)
}

pub(super) fn client_grpc(
    config: &Config,
    local: &LocalMember,
    tracer: Option<Arc<Tracer>>,
    rejections: LogLimit,
) -> ClientGrpc {
    let api = client_api(config, local);
    let most = config.max_request_bytes + MESSAGE_OVERHEAD_BYTES;
    let kv = for_clients!(KvServer::new(api.clone()), most).max_encoding_message_size(usize::MAX);
    let watch =
        for_clients!(WatchServer::new(api.clone()), most).max_encoding_message_size(usize::MAX);
    let lease = for_clients!(pb::lease_server::LeaseServer::new(api.clone()), most);
    let cluster = for_clients!(pb::cluster_server::ClusterServer::new(api.clone()), most);
    let maintenance =
        for_clients!(pb::maintenance_server::MaintenanceServer::new(api.clone()), most);
    let auth = for_clients!(pb::auth_server::AuthServer::new(api.clone()), most);
    let lock = for_clients!(LockServer::new(api.clone()), most);
    let election = for_clients!(ElectionServer::new(api.clone()), most);
    let health = for_clients!(HealthServer::new(api.clone()), most);
    let upgrade = for_clients!(UpgradeServer::new(api.clone()), most);
    let certificates = for_clients!(CertificatesServer::new(api.clone()), most);
    let memory = for_clients!(MemoryServer::new(api.clone()), most);
    let routes = tonic::service::Routes::new(watch)
        .add_service(lease)
        .add_service(cluster)
        .add_service(maintenance)
        .add_service(auth)
        .add_service(lock)
        .add_service(election)
        .add_service(health)
        .add_service(upgrade)
        .add_service(certificates)
        .add_service(memory)
        .prepare()
        .into_axum_router();
    let routes =
        FastPath::new("etcdserverpb.KV", KvService { others: kv, api: api.clone() }, routes);
    Grpc::new(local.runtime(), &CLIENT_SERVICES, routes)
        .taking(move |head| api.intake(head, most))
        .counted_by(local.metrics().calls.clone())
        .warning_after(config.warning_unary_request_duration, rejections)
        .traced_by(tracer)
        .observed_by(mainstay_api::grpc::audit::observer(local))
}

/// Returns the HTTP routes for clients. They include the JSON gateway, which calls `grpc`.
pub(super) fn client_http(config: &Config, local: &LocalMember, grpc: &ClientGrpc) -> axum::Router {
    let debugs = config.log_level == LogLevel::Debug;
    let profiles = config.enable_pprof || debugs;
    let mut routes =
        http::routes(local.clone()).merge(http::debug::routes(local.clone(), profiles, debugs));
    if config.enable_grpc_gateway {
        let most = config.max_request_bytes + MESSAGE_OVERHEAD_BYTES;
        routes = routes.merge(http::gateway::routes(grpc.clone(), local, most));
    }
    let routes = http::clean_paths::redirect(routes);
    let routes = Origins::of(config).restrict(routes);
    if config.enable_grpc_gateway && config.client_tls.client_cert_auth {
        http::access::reject_names(routes, local.clone())
    } else {
        routes
    }
}

/// Returns a service with HTTP routes and no gRPC service.
pub(super) fn http_service(
    runtime: &Runtime,
    routes: axum::Router,
) -> Split<Grpc<axum::Router>, axum::Router> {
    Split::new(Grpc::new(runtime, &[], axum::Router::new()), routes)
}

pub(super) fn peer_service(
    runtime: &Runtime,
    local: &LocalMember,
    member: &Assembled,
    pages: axum::Router,
    is_on_trial: bool,
) -> Split<Grpc<axum::Router>, axum::Router> {
    let service = PeerApi::new(
        local.clone(),
        member.transport.clone(),
        member.inbox.clone(),
        member.events.clone(),
        member.stores.clone(),
    );
    let calls = routes::running(runtime, local, service.on_trial(is_on_trial));
    let own_pages = mainstay_peer::pages::routes(local.clone());
    Split::new(calls, own_pages.merge(http::version_route(local.clone())).merge(pages))
}
