//! Redirects requests whose path has superfluous slashes or dots, as etcd does.
//!
//! Programs often add a path such as `/health` to a URL that already ends with a slash. Then they
//! ask for `//health`. The status 307 tells the client to send the same request again, with its
//! method and body, to the right path.

use std::fmt::Write;

use axum::Router;
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};

/// Adds a layer that redirects a path such as `//health` to its normalised form.
pub fn redirect(routes: Router) -> Router {
    routes.layer(from_fn(|request: Request, next: Next| async move {
        let path = request.uri().path();
        let mut right = clean(path);
        if right == path {
            return next.run(request).await;
        }
        if let Some(query) = request.uri().query() {
            write!(right, "?{query}").expect("a string grows as needed");
        }
        moved(request.method(), right)
    }))
}

/// Builds a 307 redirect to `to`. For a GET request, the body is an HTML link.
fn moved(method: &Method, to: String) -> Response {
    let headers = [(header::CONTENT_TYPE, "text/html; charset=utf-8")];
    let location = [(header::LOCATION, to.clone())];
    let status = StatusCode::TEMPORARY_REDIRECT;
    if method != Method::GET {
        return (status, location).into_response();
    }
    let link =
        to.replace('&', "&amp;").replace('"', "&#34;").replace('<', "&lt;").replace('>', "&gt;");
    (status, headers, location, format!("<a href=\"{link}\">Temporary Redirect</a>.\n\n"))
        .into_response()
}

/// Returns the path without empty parts, `.` and `..`. A slash at the end stays.
fn clean(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let end = if path.ends_with('/') && !parts.is_empty() { "/" } else { "" };
    format!("/{}{end}", parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::clean;

    #[test]
    fn only_superfluous_parts_of_a_path_go() {
        for path in ["/", "/health", "/v3/kv/range", "/livez/", "/a.b/..c"] {
            assert_eq!(clean(path), path);
        }
        for (path, right) in [
            ("//health", "/health"),
            ("/v3//kv/./range", "/v3/kv/range"),
            ("/v3/x/../kv//", "/v3/kv/"),
            ("/../..", "/"),
            ("//", "/"),
        ] {
            assert_eq!(clean(path), right);
        }
    }
}
