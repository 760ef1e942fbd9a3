//! Passes requests to one service without the router.
//!
//! The router of axum finds a service in a tree of patterns. For each request, it also boxes the
//! body of the request, the future of the route and the body of the response. Nearly all requests
//! go to one service, and here a comparison of two strings is enough for them. The others still use
//! the router.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::routing::future::RouteFuture;
use bytes::Bytes;
use http::{Request, Response};
use tower_service::Service;

/// Passes the requests for one gRPC service to it, and all others to a router.
#[derive(Clone)]
pub struct FastPath<S> {
    name: &'static str,
    service: S,
    others: axum::Router,
}

impl<S> FastPath<S> {
    /// Routes requests for `name` (such as `etcdserverpb.KV`) to `service`, and the rest to
    /// `others`.
    pub fn new(name: &'static str, service: S, others: axum::Router) -> Self {
        Self { name, service, others }
    }
}

/// The type that tonic's generated services return.
type Boxed = Pin<Box<dyn Future<Output = Result<Response<tonic::body::Body>, Infallible>> + Send>>;

impl<S, B> Service<Request<B>> for FastPath<S>
where
    S: Service<
            Request<B>,
            Response = Response<tonic::body::Body>,
            Error = Infallible,
            Future = Boxed,
        >,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Taken;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Taken {
        let mut segments = request.uri().path().split('/').skip(1);
        let service = segments.next();
        let method = segments.next().unwrap_or_default();
        if service == Some(self.name) && !method.is_empty() {
            Taken::Service(self.service.call(request))
        } else {
            Taken::Others(Box::pin(self.others.call(request)))
        }
    }
}

pub enum Taken {
    /// A response from the service.
    Service(Boxed),
    /// A response from the router.
    Others(Pin<Box<RouteFuture<Infallible>>>),
}

impl Future for Taken {
    type Output = Result<Response<Body>, Infallible>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.get_mut() {
            Self::Service(future) => {
                future.as_mut().poll(cx).map_ok(|response| response.map(Body::new))
            }
            Self::Others(future) => future.as_mut().poll(cx),
        }
    }
}
