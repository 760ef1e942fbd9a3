//! Reads the short body of a request before a route may respond to it.
//!
//! Some routes respond without the body, for example if they reject the request. HTTP/2 then resets
//! the stream, and HTTP/1.1 closes the connection. Some clients (curl 7.88) lose the response if
//! the reset arrives together with it.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use mainstay_budget::Claim;

/// Bodies up to this size are read before the handler runs. With a longer body, the handler may
/// respond before it has all arrived, and the client may lose that response.
const SHORT_BYTES: usize = 64 << 10;

/// Adds a layer that reads a short request body completely before the handler runs.
pub fn read_first(routes: Router) -> Router {
    routes.layer(from_fn(respond))
}

async fn respond(request: Request, next: Next) -> Response {
    // NB: Do not wait for a body without a length. It may be a JSON gateway stream, whose client
    // waits for responses before it sends more.
    let length = request.headers().get(header::CONTENT_LENGTH);
    let length = length.and_then(|it| it.to_str().ok()?.parse::<usize>().ok());
    if !length.is_some_and(|length| (1..=SHORT_BYTES).contains(&length)) {
        return next.run(request).await;
    }
    let (head, body) = request.into_parts();
    if let Some(claim) = head.extensions.get::<Claim>() {
        claim.charge(length.unwrap_or_default()).keep();
    }
    match to_bytes(body, length.unwrap_or_default()).await {
        Ok(body) => next.run(Request::from_parts(head, Body::from(body))).await,
        Err(error) => (StatusCode::BAD_REQUEST, format!("{error}\n")).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use tower_service::Service;

    use super::*;

    /// Returns the immediate response of the routes to a request whose body has not arrived.
    fn status_before_body(length: Option<usize>) -> Option<StatusCode> {
        let mut routes = read_first(Router::new().fallback(|| async { StatusCode::NOT_FOUND }));
        let never = http_body_util::StreamBody::new(futures_util::stream::pending::<
            Result<http_body::Frame<bytes::Bytes>, std::convert::Infallible>,
        >());
        let mut request = Request::new(Body::new(never));
        if let Some(length) = length {
            request.headers_mut().insert(header::CONTENT_LENGTH, length.into());
        }
        let future = pin!(routes.call(request));
        match future.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(response)) => Some(response.status()),
            Poll::Ready(Err(never)) => match never {},
            Poll::Pending => None,
        }
    }

    #[test]
    fn only_short_bodies_are_awaited() {
        assert_eq!(status_before_body(Some(14)), None);
        assert_eq!(status_before_body(Some(SHORT_BYTES)), None);
        for at_once in [None, Some(0), Some(SHORT_BYTES + 1)] {
            assert_eq!(status_before_body(at_once), Some(StatusCode::NOT_FOUND), "{at_once:?}");
        }
    }
}
