//! Decides which web pages may use a client port.
//!
//! A browser lets a page read the responses of another server only if that server allows it (CORS,
//! `--cors`). The owner of a page can evade this rule with DNS rebinding. The page has a host name
//! of its own, and its owner changes the address of that name to the address of this server. The
//! browser still sends that name, so `--host-whitelist` can reject it. With TLS, the certificate
//! prevents this attack.
//!
//! gRPC requests are not checked, because a browser cannot send them.
//!
//! [`reject_names`] rejects calls of the JSON gateway whose client expects to be authenticated by
//! its certificate.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::health_monitor::REPEAT_INTERVAL;
use mainstay_net::ConnectionInfo;
use mainstay_net::tls::PeerIdentity;
use mainstay_runtime::LogLimit;

/// Means all origins or all host names.
const ALL: &str = "*";

/// The origins and host names that browsers may use.
struct Access {
    origins: BTreeSet<String>,
    hosts: BTreeSet<String>,
}

/// Restricts routes to web pages from these origins, and to requests for these host names.
pub fn restrict(routes: Router, origins: &BTreeSet<String>, hosts: &BTreeSet<String>) -> Router {
    let access = Arc::new(Access { origins: origins.clone(), hosts: hosts.clone() });
    routes.layer(from_fn(move |request: Request, next: Next| {
        let access = access.clone();
        async move { access.respond(request, next).await }
    }))
}

const GATEWAY: [&str; 2] = ["/v3/", "/v3beta/"];

/// While authentication is on, rejects JSON gateway calls whose client certificate has a common
/// name. The JSON gateway ignores that name, so the call would have no user.
pub fn reject_names(routes: Router, local: LocalMember) -> Router {
    let log = LogLimit::new(local.runtime(), REPEAT_INTERVAL);
    routes.layer(from_fn(move |request: Request, next: Next| {
        let identity = request.extensions().get::<PeerIdentity>();
        let has_name = identity.is_some_and(|identity| !identity.common_name().is_empty());
        let calls_gateway = GATEWAY.iter().any(|prefix| request.uri().path().starts_with(prefix));
        let rejected = has_name && calls_gateway && local.reader().auth().is_enabled();
        if rejected {
            let certificate = identity.map(PeerIdentity::common_name).unwrap_or_default();
            log.log(certificate, "", |_, _| {
                tracing::warn!(
                    certificate,
                    "the JSON gateway rejects a certificate with a name. Use one from \
                     `mainstayctl setup --gateway-client NAME`, and log in with a password"
                );
            });
        }
        async move {
            if !rejected {
                return next.run(request).await;
            }
            let text = "CommonName of client sending a request against gateway will be ignored \
                        and not used as expected\n";
            let headers = [(header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
            (StatusCode::BAD_REQUEST, headers, text).into_response()
        }
    }))
}

impl Access {
    /// Checks the host name of a plaintext request, runs the request, and adds the CORS headers.
    async fn respond(&self, request: Request, next: Next) -> Response {
        let secure =
            request.extensions().get::<Arc<ConnectionInfo>>().is_some_and(|caller| caller.secure);
        let host = host(&request);
        if !secure && !allows(&self.hosts, host) {
            return misdirected(host);
        }
        let origin = self.allowed_origin(request.headers());
        let mut response = if request.method() == Method::OPTIONS {
            StatusCode::OK.into_response()
        } else {
            next.run(request).await
        };
        if let Some(origin) = origin {
            let allowed = [
                (header::ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS, PUT, DELETE"),
                (header::ACCESS_CONTROL_ALLOW_HEADERS, "accept, content-type, authorization"),
            ];
            let headers = response.headers_mut();
            headers.extend(allowed.map(|(name, value)| (name, HeaderValue::from_static(value))));
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        }
        response
    }

    /// Returns the value for `Access-Control-Allow-Origin`, or `None` if the request's origin is
    /// not allowed.
    fn allowed_origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if self.origins.contains(ALL) {
            return Some(HeaderValue::from_static(ALL));
        }
        let origin = headers.get(header::ORIGIN)?;
        origin.to_str().is_ok_and(|origin| self.origins.contains(origin)).then(|| origin.clone())
    }
}

fn allows(hosts: &BTreeSet<String>, host: &str) -> bool {
    hosts.is_empty() || hosts.contains(ALL) || hosts.contains(host)
}

/// Returns the host that a request addresses, without its port.
fn host(request: &Request) -> &str {
    let header = || request.headers().get(header::HOST)?.to_str().ok();
    let host = request.uri().authority().map(|it| it.as_str()).or_else(header).unwrap_or_default();
    match host.rsplit_once(':') {
        Some((name, _)) if !name.contains(':') => name,
        // An IPv6 address with a port, as in `[::1]:2379`.
        Some((name, _)) if name.ends_with(']') => name.trim_matches(['[', ']']),
        _ => host,
    }
}

fn misdirected(host: &str) -> Response {
    let text = format!(
        "This server does not accept requests for the host {host:?}, because another site may use \
         that name to reach it (DNS rebinding, CVE-2018-5702).\n\nEither use TLS, or start the \
         server with --host-whitelist={host}\n"
    );
    (StatusCode::MISDIRECTED_REQUEST, [(header::X_CONTENT_TYPE_OPTIONS, "nosniff")], text)
        .into_response()
}
