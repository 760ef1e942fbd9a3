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
use mainstay_member::frontend::LocalMember;
use mainstay_net::pages::{not_found, only_get};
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

/// Builds the route of `/version` alone, which every port of etcd has.
pub fn version_route(local: LocalMember) -> Router {
    Router::new().route("/version", any(version)).with_state(local)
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
