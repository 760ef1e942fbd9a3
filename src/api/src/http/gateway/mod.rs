//! The JSON gateway. Clients without gRPC send JSON objects to the paths below `/v3/`.
//!
//! The gateway turns the JSON of a request into protobuf and calls the gRPC services in this
//! process. So the services treat the call like any other one. They check the caller, apply the
//! limits and count the call. Then the gateway turns the response into JSON.
//!
//! - [`paths`] has the table of the paths. All other facts about methods and messages come from the
//!   [descriptors](mainstay_proto::descriptors).
//! - [`request`] and [`response`] translate the bodies. [`reader`] reads the JSON of a message, and
//!   [`writer`] writes it piece by piece.
//!
//! The JSON has protobuf's standard form. 64-bit integers are strings, bytes are base64, and zeros
//! are left out. The names are those of the .proto files, but the client may also write them in
//! camel case. A stream has one line for each message.
//!
//! [`websocket`] serves the same paths to browsers that need a stream in both directions.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Version};
use axum::response::Response;
use axum::routing::any;
use bytes::Bytes;
use mainstay_budget::Claim;
use mainstay_errors::status::status;
use mainstay_member::frontend::LocalMember;
use mainstay_net::{AcceptsChunks, Chunks};
use mainstay_runtime::BoxFuture;
use mainstay_types::Origin;
use prost_reflect::MethodDescriptor;
use tonic::{Code, Status};
use tower_service::Service;

use self::request::{Offload, Requests};
use self::response::{Lines, Messages, Pieces, copy_headers, error, json};

mod paths;
pub mod plain;
mod reader;
mod request;
mod response;
#[cfg(test)]
mod tests;
mod timeout;
mod websocket;
mod writer;

/// The prefixes of the paths. The second one is older.
const PREFIXES: [&str; 2] = ["/v3/", "/v3beta/"];

/// The length of the header of a gRPC message: a flag for compression, and the length of the
/// message.
const HEAD_BYTES: usize = 5;

/// The prefix of HTTP headers that are passed to the service as gRPC metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";

static METHODS: LazyLock<BTreeMap<&str, MethodDescriptor>> = LazyLock::new(paths::methods);

/// Passes calls to gRPC services.
#[derive(Clone)]
struct JsonGateway<G> {
    grpc: G,
    text_bytes_max: usize,
    local: LocalMember,
}

/// Returns the routes of a JSON gateway to `grpc`. `message_bytes_max` limits the size of a gRPC
/// message.
pub fn routes<G, B>(grpc: G, local: &LocalMember, message_bytes_max: usize) -> Router
where
    G: Service<http::Request<Body>, Response = http::Response<B>, Error = Infallible>,
    G: Clone + Send + Sync + 'static,
    G::Future: Send,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    // Allow twice the gRPC limit for JSON: base64 adds a third, and the rest is for field names and
    // white space.
    let text_bytes_max = message_bytes_max.saturating_mul(2);
    let gateway = JsonGateway { grpc, text_bytes_max, local: local.clone() };
    let mut routes = Router::new();
    for prefix in PREFIXES {
        for path in [prefix.to_owned(), format!("{prefix}{{*path}}")] {
            let gateway = gateway.clone();
            let serve = move |request: Request| gateway.clone().serve(request);
            routes = routes.route(&path, any(serve));
        }
    }
    routes
}

/// Returns the response of a member that cannot serve a request to `path`, although others may.
/// Clients such as Patroni try another member only after an error with the code Unavailable.
pub(super) fn unavailable(path: &str, message: &str) -> Response {
    response::unavailable(message, method(path).is_some_and(MethodDescriptor::is_server_streaming))
}

fn method(path: &str) -> Option<&'static MethodDescriptor> {
    METHODS.get(PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))?)
}

impl<G, B> JsonGateway<G>
where
    G: Service<http::Request<Body>, Response = http::Response<B>, Error = Infallible>,
    G: Send + 'static,
    G::Future: Send,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    async fn serve(self, request: Request) -> Response {
        if !websocket::is_upgrade(&request) {
            return self.respond(request).await;
        }
        let local = self.local.clone();
        let text_bytes_max = self.text_bytes_max;
        let respond = move |request| Box::pin(self.respond(request)) as BoxFuture<_>;
        websocket::accept(request, &local, text_bytes_max, respond)
    }

    /// Serves one HTTP request by calling the gRPC method that its path maps to.
    async fn respond(mut self, request: Request) -> Response {
        let Some(method) = method(request.uri().path()) else {
            return error(&Status::not_found("Not Found"), /* streams */ false);
        };
        if request.method() != Method::POST {
            return error(&Status::unimplemented("Method Not Allowed"), /* streams */ false);
        }
        let mut headers = HeaderMap::new();
        let streams = method.is_server_streaming();
        match self.call(method, request, &mut headers).await {
            Ok(mut response) => {
                copy_headers(&headers, response.headers_mut());
                response
            }
            // An etcd with a damaged store crashes, which makes its clients use another member.
            // We keep running, so we have to send them there.
            Err(status) if status.code() == Code::DataLoss && self.has_damaged_store() => {
                response::unavailable(status.message(), streams)
            }
            // Copy no headers: in a failed gRPC response, they only carry the status.
            Err(status) => error(&status, streams),
        }
    }

    fn has_damaged_store(&self) -> bool {
        self.local.reader().store().storage().damage().is_some()
    }

    /// Returns a function that runs work as a background job of `origin`.
    fn offload(&self, origin: Origin) -> Offload {
        let local = self.local.clone();
        Arc::new(move |work| {
            let local = local.clone();
            Box::pin(async move { local.job(origin, work).await.map_err(|error| status(&error))? })
        })
    }

    /// Calls the gRPC `method` in this process, translating the request from JSON and the response
    /// to JSON. Stores the gRPC response's headers in `headers`.
    async fn call(
        &mut self,
        method: &MethodDescriptor,
        request: Request,
        headers: &mut HeaderMap,
    ) -> Result<Response, Status> {
        let (parts, body) = request.into_parts();
        let accepts_chunks = parts.extensions.get::<AcceptsChunks>().is_some();
        let (body, failed) = Requests::new(body, method, self.text_bytes_max);
        let claim = parts.extensions.get::<Claim>().cloned().unwrap_or_default();
        let body = body.within(&claim, self.offload(mainstay_net::origin(&parts.extensions)));
        let call = grpc_request(method, parts, Body::new(body))?;

        let Ok(()) = poll_fn(|cx| self.grpc.poll_ready(cx)).await;
        let Ok(response) = self.grpc.call(call).await;
        *headers = response.headers().clone();
        let mut messages = Messages::new(response.map(Body::new), method, failed)?;
        messages.claim = claim;

        let first = poll_fn(|cx| messages.poll_next(cx)).await?;
        let streams = method.is_server_streaming();
        Ok(match first {
            None if streams => json(Body::empty()),
            None => return Err(Status::internal("the response has no message")),
            Some(first) if first.is_last && !streams => {
                // Read the trailers too, because a call can still fail after its message.
                poll_fn(|cx| messages.poll_next(cx)).await?;
                json(first.text)
            }
            Some(first) if streams && accepts_chunks => {
                json(Chunks::response(Box::pin(Lines::new(messages, first))))
            }
            Some(first) => json(Body::new(Pieces::new(messages, first))),
        })
    }
}

fn grpc_request(method: &MethodDescriptor, head: Parts, body: Body) -> Result<Request, Status> {
    let mut call = Request::new(body);
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    *call.uri_mut() = path.parse().expect("the names of services and methods are plain");
    *call.method_mut() = Method::POST;
    *call.version_mut() = Version::HTTP_2;
    *call.headers_mut() = metadata(&head.headers)?;
    // The services read the caller from the extensions.
    *call.extensions_mut() = head.extensions;
    Ok(call)
}

/// Converts the headers of an HTTP request into the headers of the gRPC call.
fn metadata(headers: &HeaderMap) -> Result<HeaderMap, Status> {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = name.as_str().strip_prefix(METADATA_PREFIX);
        // Drop names that gRPC reserves.
        let name = name.filter(|name| !name.starts_with("grpc-"));
        // Like etcd, skip values that gRPC does not allow, instead of rejecting the request.
        let is_printable = value.as_bytes().iter().all(|byte| (b' '..=b'~').contains(byte));
        if is_printable && let Some(name) = name.and_then(|name| HeaderName::try_from(name).ok()) {
            metadata.append(name, value.clone());
        }
    }
    if let Some(header) = headers.get("grpc-timeout")
        && let Some(timeout) = timeout::for_grpc(header)?
    {
        metadata.insert("grpc-timeout", timeout);
    }
    if let Some(token) = headers.get(AUTHORIZATION) {
        metadata.insert(AUTHORIZATION, token.clone());
    }
    metadata.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    metadata.insert("te", HeaderValue::from_static("trailers"));
    // Mark the call as coming from the JSON gateway, so that the services do not identify the
    // caller by its certificate.
    metadata.insert("grpcgateway-accept", HeaderValue::from_static("application/json"));
    Ok(metadata)
}
