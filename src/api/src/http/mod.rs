//! The HTTP side of a port: health, version, metrics. gRPC requests do not reach this module.
//!
//! Kubelets and load balancers use `/health`, `/livez`, `/readyz`, `/version` and `/metrics`, so
//! paths and messages are the same as in etcd. [`gateway`] serves the gRPC API as JSON, and
//! [`origins`] decides which web pages may use a client port. [`clean_paths`] corrects paths such
//! as `//health`. [`status`] is a page for people.
//!
//! Invariant: a probe runs the same code as a client's request, with a real range and a real read
//! barrier. So a member that cannot serve clients never reports that it is healthy.

pub mod access;
pub mod clean_paths;
pub mod debug;
pub mod gateway;
mod health;
pub(crate) mod metrics;
pub mod origins;
pub mod status;

use std::sync::Arc;

use axum::Router;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use mainstay_config::PROGRAM;
use mainstay_member::frontend::LocalMember;
use mainstay_repair_state::Repairs;

use crate::grpc::maintenance::SERVER_VERSION;

/// Builds the routes of a metrics port. A client port has these routes, too.
pub fn routes(local: LocalMember) -> Router {
    Router::new()
        .route("/health", any(health::health))
        .route("/livez", any(health::livez))
        .route("/livez/{check}", any(health::livez_one))
        .route("/readyz", any(health::readyz))
        .route("/readyz/{check}", any(health::readyz_one))
        .route("/version", any(version))
        .route("/metrics", any(metrics::metrics))
        .fallback(not_found)
        .with_state(local)
}

/// Builds the routes of a member that is starting, importing or being repaired. Liveness probes
/// succeed. Everything else fails with 503, in the format that the path's clients parse.
pub fn repair_routes(repairs: Arc<Repairs>) -> Router {
    let respond = move |uri: Uri| {
        let is_serializable = uri.query().is_some_and(|it| it.contains("serializable=true"));
        let reason = repairs.progress().map_or("START IN PROGRESS", |_| "REPAIR IN PROGRESS");
        let failed = |body: String| (StatusCode::SERVICE_UNAVAILABLE, body).into_response();
        std::future::ready(match uri.path() {
            "/metrics" => metrics::repair_metrics::text(&repairs).into_response(),
            "/livez" | "/livez/serializable_read" => "ok\n".into_response(),
            "/health" if is_serializable => r#"{"health":"true","reason":""}"#.into_response(),
            "/health" => failed(format!(r#"{{"health":"false","reason":"{reason}"}}"#)),
            path if path.starts_with("/readyz") => {
                failed(format!("[-]linearizable_read failed: {reason}\n\n"))
            }
            // This includes `/version`. etcd responds there only once it serves, so scripts and
            // load balancers take a success for readiness.
            path => gateway::unavailable(path, &format!("mainstay: not serving yet: {reason}")),
        })
    };
    Router::new().fallback(respond)
}

/// Builds the HTTP routes of a peer port, which also serves the peer protocol.
pub fn peer_routes(local: LocalMember) -> Router {
    Router::new()
        .route("/version", any(version))
        .route("/members", any(members))
        .fallback(unknown_peer_path)
        .with_state(local)
}

/// Responds to a path that the peer port does not serve. During a migration, an etcd may forward
/// requests here. It would take a 404 to mean that the lease or member does not exist, and its
/// clients would end their sessions.
async fn unknown_peer_path(uri: Uri) -> Response {
    if ["/leases", "/members/promote/"].iter().any(|path| uri.path().starts_with(path)) {
        return (StatusCode::SERVICE_UNAVAILABLE, "this member runs Mainstay\n").into_response();
    }
    not_found().await
}

async fn not_found() -> Response {
    (StatusCode::NOT_FOUND, [(header::X_CONTENT_TYPE_OPTIONS, "nosniff")], "404 page not found\n")
        .into_response()
}

/// Returns a 405 response for any method except GET, like etcd's probes. `None` means proceed.
fn only_get(method: &Method) -> Option<Response> {
    (method != Method::GET).then(|| {
        (
            StatusCode::METHOD_NOT_ALLOWED,
            [(header::ALLOW, "GET"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")],
            "Method Not Allowed\n",
        )
            .into_response()
    })
}

async fn version(
    axum::extract::State(local): axum::extract::State<LocalMember>,
    method: Method,
) -> Response {
    if let Some(rejected) = only_get(&method) {
        return rejected;
    }
    let known = local.reader().members().version().map(|version| version.to_string());
    let text = serde_json::json!({
        "etcdserver": SERVER_VERSION,
        "etcdcluster": known.as_deref().unwrap_or("not_decided"),
        "storage": known.as_deref().unwrap_or("unknown"),
    });
    ([(header::CONTENT_TYPE, "application/json")], text.to_string()).into_response()
}

/// Lists the members for a member that joins. As in etcd, the ids are JSON numbers.
async fn members(
    axum::extract::State(local): axum::extract::State<LocalMember>,
    method: Method,
) -> Response {
    if let Some(rejected) = only_get(&method) {
        return rejected;
    }
    let members: Vec<String> =
        local.reader().members().members().map(|member| member.to_json()).collect();
    (
        [
            (header::CONTENT_TYPE.as_str(), "application/json".to_owned()),
            ("X-Etcd-Cluster-ID", format!("{:x}", local.cluster_id().0)),
            // Lets a new member tell this server from etcd (`repair/src/recovery/survey.rs`).
            ("Server", PROGRAM.to_owned()),
        ],
        format!("[{}]\n", members.join(",")),
    )
        .into_response()
}
