//! The plain refusals of Go's HTTP server, which the pages of all ports share.

use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};

pub async fn not_found() -> Response {
    (StatusCode::NOT_FOUND, [(header::X_CONTENT_TYPE_OPTIONS, "nosniff")], "404 page not found\n")
        .into_response()
}

/// Returns a 405 response for any method except GET, like etcd's probes. `None` means proceed.
pub fn only_get(method: &Method) -> Option<Response> {
    (method != Method::GET).then(|| {
        (
            StatusCode::METHOD_NOT_ALLOWED,
            [(header::ALLOW, "GET"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")],
            "Method Not Allowed\n",
        )
            .into_response()
    })
}
