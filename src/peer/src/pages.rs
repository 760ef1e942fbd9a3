//! The HTTP pages of a peer port, which members of etcd and migration tools call.

use axum::Router;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use mainstay_config::PROGRAM;
use mainstay_member::frontend::LocalMember;
use mainstay_net::pages::{not_found, only_get};

pub fn routes(local: LocalMember) -> Router {
    Router::new().route("/members", any(members)).fallback(unknown_peer_path).with_state(local)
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
