//! Decides which web pages may use a client port.
//!
//! A browser sends a page's POST or WebSocket handshake to any server without asking first, and at
//! most hides the response. CORS headers alone therefore protect nothing, and we refuse the request
//! by its `Origin`, which a page can neither omit there nor choose. A request without that header
//! is from no page, or only reads, and is never refused.
//!
//! An `Origin` that equals `Host` is not enough without TLS: the owner of a page can point the
//! page's own name at this server (DNS rebinding). So that host must be one that we know, or an
//! address. With TLS, the certificate proves the name.
//!
//! gRPC requests are not checked, because a browser sends their content type only after a preflight
//! request, which is.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use mainstay_config::Config;
use mainstay_net::ConnectionInfo;
use mainstay_types::text::quoted;

/// Means all origins or all host names.
const ALL: &str = "*";

/// The origins and host names that browsers may use.
pub struct Origins {
    allows_all: bool,
    /// Those of `--cors`.
    listed: Vec<Origin>,
    /// The names in `--host-whitelist` and in the member's URLs, in lower case.
    hosts: BTreeSet<String>,
}

#[derive(Debug, PartialEq, Eq)]
enum Refusal {
    OtherSite,
    /// The page has this server's host, which may be a name of the page's owner.
    UnknownHost(String),
}

impl Origins {
    pub fn of(config: &Config) -> Arc<Self> {
        let urls = [
            &config.advertise_client_urls,
            &config.listen_client_urls,
            &config.listen_client_http_urls,
            &config.listen_metrics_urls,
            &config.initial_advertise_peer_urls,
            &config.listen_peer_urls,
        ];
        let own = urls.into_iter().flatten().map(|url| url.host());
        let hosts = own.chain(config.host_whitelist.iter().map(String::as_str));
        Arc::new(Self {
            allows_all: config.cors.contains(ALL),
            listed: config.cors.iter().filter_map(|it| Origin::parse(it.as_bytes())).collect(),
            hosts: hosts.map(str::to_ascii_lowercase).collect(),
        })
    }

    /// Makes `routes` refuse the pages of other sites.
    pub fn restrict(self: Arc<Self>, routes: Router) -> Router {
        routes.layer(from_fn(move |request, next| self.clone().respond(request, next)))
    }

    /// Runs the request unless it is refused, and adds the CORS headers.
    async fn respond(self: Arc<Self>, request: Request, next: Next) -> Response {
        if let Err(refusal) = self.check(&request) {
            return refusal.into_response();
        }
        let origin = if self.allows_all {
            Some(HeaderValue::from_static(ALL))
        } else {
            request.headers().get(header::ORIGIN).cloned()
        };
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

    fn check(&self, request: &Request) -> Result<(), Refusal> {
        if self.allows_all {
            return Ok(());
        }
        for value in request.headers().get_all(header::ORIGIN) {
            // A sandboxed frame or a local file sends `null`.
            let origin = Origin::parse(value.as_bytes()).ok_or(Refusal::OtherSite)?;
            if self.listed.contains(&origin) || origin.is_loopback() {
                continue;
            }
            if !authority(request).is_some_and(|it| origin.has_authority(&it)) {
                return Err(Refusal::OtherSite);
            }
            if self.may_be_rebound(request) {
                return Err(Refusal::UnknownHost(origin.host));
            }
        }
        Ok(())
    }

    /// Returns `true` if another site may own the name under which `request` has reached us.
    pub(super) fn may_be_rebound(&self, request: &Request) -> bool {
        let connection = request.extensions().get::<Arc<ConnectionInfo>>();
        if connection.is_some_and(|it| it.secure) || self.allows_all || self.hosts.contains(ALL) {
            return false;
        }
        let is_ours = |host: &str| {
            host == "localhost" || host.parse::<IpAddr>().is_ok() || self.hosts.contains(host)
        };
        !authority(request).is_some_and(|it| is_ours(&host_of(&it)))
    }
}

/// An origin in a form that can be compared.
#[derive(PartialEq, Eq)]
struct Origin {
    scheme: String,
    host: String,
    /// `None` for the scheme's default port, which a browser omits and `--cors` demands.
    port: Option<u16>,
}

impl Origin {
    fn parse(text: &[u8]) -> Option<Self> {
        let uri = Uri::try_from(text).ok()?;
        let scheme = uri.scheme_str()?.to_ascii_lowercase();
        let authority = uri.authority()?;
        Some(Self { host: host_of(authority), port: port_of(authority, &scheme), scheme })
    }

    fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse::<IpAddr>().is_ok_and(|it| it.is_loopback())
    }

    /// Ignores the scheme, because a proxy may have ended the TLS.
    fn has_authority(&self, authority: &Authority) -> bool {
        self.host == host_of(authority) && self.port == port_of(authority, &self.scheme)
    }
}

/// Returns the host and the port that a request addresses.
fn authority(request: &Request) -> Option<Authority> {
    let header = || Authority::try_from(request.headers().get(header::HOST)?.as_bytes()).ok();
    request.uri().authority().cloned().or_else(header)
}

/// Returns the host in lower case, and an IPv6 address without its brackets.
fn host_of(authority: &Authority) -> String {
    authority.host().trim_matches(['[', ']']).to_ascii_lowercase()
}

fn port_of(authority: &Authority, scheme: &str) -> Option<u16> {
    let default = if scheme == "https" { 443 } else { 80 };
    authority.port_u16().filter(|port| *port != default)
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let (status, text) = match self {
            Self::OtherSite => (
                StatusCode::FORBIDDEN,
                "This server does not accept requests from the pages of other sites. To allow this \
                 Origin, name it in --cors.\n"
                    .to_owned(),
            ),
            Self::UnknownHost(host) => (
                StatusCode::MISDIRECTED_REQUEST,
                format!(
                    "This server does not accept requests from pages at {host:?}, because another \
                     site may use that name to reach it (DNS rebinding, CVE-2018-5702).\n\nEither \
                     use TLS, or start the server with --host-whitelist={}\n",
                    quoted(&host)
                ),
            ),
        };
        (status, [(header::X_CONTENT_TYPE_OPTIONS, "nosniff")], text).into_response()
    }
}
