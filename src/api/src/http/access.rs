//! Rejects calls of the JSON gateway whose client expects to be authenticated by its certificate.

use axum::Router;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse;
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::health_monitor::REPEAT_INTERVAL;
use mainstay_runtime::LogLimit;
use mainstay_tls::PeerIdentity;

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
