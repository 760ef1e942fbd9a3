//! Wraps gRPC services, so that they behave like grpc-go, with the same codes and messages.
//!
//! [`Grpc`] wraps the routes of tonic and handles these cases:
//! - The client sent a deadline (`grpc-timeout`). When it has passed, the handler is dropped, and
//!   the response is `DeadlineExceeded`, even in the middle of a stream.
//! - Messages are checked against the size limit, charged to the budget and decompressed
//!   (`message_buffer.rs`).
//! - The service or method does not exist. The response contains its name.
//! - Calls are counted, if this is enabled ([`metrics`]).
//! - The request is compressed with gzip. The response is compressed as well (`match_compression`).
//! - The request is not a gRPC request. The response has the HTTP status 415.
//!
//! [`Split`] passes each request on a port either to gRPC or to the HTTP handlers, like etcd.
//!
//! Left out: `grpc-timeout` for clients (tonic's `Request::set_timeout` writes the header, and
//! callers use their own clock). Responses that consist of encoded pieces
//! ([`Encoded`](encoded::Encoded)) are never compressed, because that would take too long here.

pub mod encoded;
pub mod fast_path;
mod message_buffer;
pub mod metrics;
pub mod traces;
pub mod zero_copy;

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body::{Frame, SizeHint};
use mainstay_budget::{Claim, Shortage};
use mainstay_metrics::Calls;
use mainstay_runtime::{BoxFuture, Instant, LogLimit, Runtime};
use tonic::{Code, Status};
use tower_service::Service;

use super::caller::ConnectionInfo;
use super::grpc::encoded::finished_pieces;
pub use super::grpc::message_buffer::Intake;
use super::grpc::message_buffer::MessageBuffer;
use super::grpc::metrics::{Asking, Call, Clock, Observer, ResponseBody, Warning};
use super::grpc::traces::Tracer;
use super::grpc::zero_copy::replace_body;

/// The client's deadline. It is attached to the response as an extension, so that the connection
/// can stop sending when it passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Deadline(pub(crate) Instant);

/// Makes the routes of tonic behave like grpc-go.
#[derive(Clone)]
pub struct Grpc<S> {
    runtime: Runtime,
    services: Arc<[String]>,
    calls: Option<Arc<Calls>>,
    intake: Arc<dyn Fn(&Parts) -> Intake + Send + Sync>,
    slow_call: Option<Duration>,
    /// Rate-limits the log lines about rejected calls. Every call clones this `Arc`, so each
    /// serving thread has a separate one, to avoid contention on the reference count.
    rejections: Option<Arc<LogLimit>>,
    tracer: Option<Arc<Tracer>>,
    observer: Option<Observer>,
    inner: S,
}

impl<S> Grpc<S> {
    /// Wraps routes for `services`, which are full names such as `etcdserverpb.KV`.
    pub fn new(runtime: &Runtime, services: &[&str], inner: S) -> Self {
        let services = services.iter().map(|&name| name.to_owned()).collect();
        Self {
            runtime: runtime.clone(),
            services,
            calls: None,
            intake: Arc::new(|_| Intake {
                bytes_max: usize::MAX,
                expansion: 1,
                authenticate: None,
            }),
            slow_call: None,
            rejections: None,
            tracer: None,
            observer: None,
            inner,
        }
    }

    /// Sets the function that chooses a call's message limits from its request headers.
    #[must_use]
    pub fn taking(self, intake: impl Fn(&Parts) -> Intake + Send + Sync + 'static) -> Self {
        Self { intake: Arc::new(intake), ..self }
    }

    /// Records the metrics of each call in `calls`.
    #[must_use]
    pub fn counted_by(self, calls: Arc<Calls>) -> Self {
        Self { calls: Some(calls), ..self }
    }

    /// Logs rejected calls, and unary calls that take longer than `slow_call`. Has no effect
    /// without `counted_by`.
    #[must_use]
    pub fn warning_after(self, slow_call: Duration, rejections: LogLimit) -> Self {
        Self { slow_call: Some(slow_call), rejections: Some(Arc::new(rejections)), ..self }
    }

    /// Creates tracing spans for calls. Has no effect without `counted_by`.
    #[must_use]
    pub fn traced_by(self, tracer: Option<Arc<Tracer>>) -> Self {
        Self { tracer, ..self }
    }

    /// Shows each call to `observer`. Has no effect without `counted_by`.
    #[must_use]
    pub fn observed_by(self, observer: Option<Observer>) -> Self {
        Self { observer, ..self }
    }

    fn clock(&self) -> Clock {
        let runtime = self.runtime.clone();
        Box::new(move || runtime.now())
    }

    /// Starts the timer for the header `grpc-timeout`, if the client has sent one.
    fn start_timer(&self, headers: &HeaderMap) -> Result<Option<Timer>, Status> {
        let header = headers.get("grpc-timeout").filter(|header| !header.is_empty());
        let Some(header) = header else { return Ok(None) };
        let Some(timeout) = parse_timeout(header) else {
            let text = header.to_str().unwrap_or_default();
            return Err(Status::internal(format!("malformed grpc-timeout: {text:?}")));
        };
        let deadline = Deadline(self.runtime.now() + timeout);
        Ok(Some(Timer { deadline, sleep: self.runtime.sleep(timeout) }))
    }

    /// Begins to count, trace and observe a call. Returns `None` if calls are not counted, or if
    /// the method is unknown.
    fn begin_call(&self, head: &mut Parts) -> Option<Call> {
        let calls = self.calls.as_ref()?;
        let warning = self.slow_call.map(|after| Warning {
            after,
            rejections: self.rejections.clone(),
            caller: head.extensions.get::<Arc<ConnectionInfo>>().cloned(),
        });
        let mut call = Call::begin(calls, head.uri.path(), warning, || self.clock())?;
        call.asked_by(head.headers.get("client-api-version"));
        if let Some(tracer) = &self.tracer {
            call.trace(tracer.begin(head.uri.path(), &head.headers));
        }
        if let Some(observer) = &self.observer {
            call.on_end = Some(observer(head));
        }
        Some(call)
    }
}

const GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const GRPC_ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");

struct Timer {
    deadline: Deadline,
    /// Completes at `deadline`.
    sleep: BoxFuture<'static, ()>,
}

impl<S, B> Service<Request<B>> for Grpc<S>
where
    S: Service<Request<Asking<B>>, Response = Response<Body>, Error = Infallible>,
{
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = ResponseFuture<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        if let Some(rejection) = rejection(&request) {
            return ResponseFuture::rejected(rejection);
        }
        if let Err(status) = match_compression(request.headers_mut()) {
            return ResponseFuture::rejected(only(*status));
        }
        let timer = match self.start_timer(request.headers()) {
            Ok(timer) => timer,
            Err(status) => return ResponseFuture::rejected(only(status)),
        };

        let (mut head, body) = request.into_parts();
        let path = head.uri.path_and_query().cloned();
        let unknown = Unknown { path, services: self.services.clone() };
        let call = self.begin_call(&mut head);

        let claim = head.extensions.get::<Claim>().cloned().unwrap_or_default();
        let accepts_gzip = head.headers.contains_key(GRPC_ACCEPT_ENCODING);
        let mut messages = MessageBuffer::new(body, (self.intake)(&head), accepts_gzip, &claim);
        if call.as_ref().is_some_and(Call::is_unary) {
            messages.end_after_first_message();
        }
        let body = Asking::new(messages, call.as_ref().map(Call::requests));

        let future = Box::pin(self.inner.call(Request::from_parts(head, body)));
        ResponseFuture(State::Running { future, timer, unknown, call })
    }
}

/// Makes tonic compress the response if, and only if, the request is compressed. This is what
/// grpc-go does. By itself, tonic would compress the response for every client that accepts this.
fn match_compression(headers: &mut HeaderMap) -> Result<(), Box<Status>> {
    let encodings = headers.get_all(GRPC_ENCODING);
    let is_named = |name: &str| encodings.iter().any(|encoding| encoding == name);
    let is_gzip = is_named("gzip");
    let is_known = is_gzip || is_named("identity") || is_named("");
    if !is_known && let Some(other) = headers.get(GRPC_ENCODING) {
        let other = String::from_utf8_lossy(other.as_bytes());
        let words = format!("grpc: Decompressor is not installed for grpc-encoding \"{other}\"");
        return Err(Box::new(Status::unimplemented(words)));
    }

    if is_gzip {
        headers.insert(GRPC_ENCODING, HeaderValue::from_static("gzip"));
        headers.insert(GRPC_ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
    } else {
        headers.remove(GRPC_ENCODING); // tonic would reject an empty value.
        headers.remove(GRPC_ACCEPT_ENCODING);
    }
    Ok(())
}

/// Returns an error response if the request is not a gRPC request.
fn rejection<B>(request: &Request<B>) -> Option<Response<Body>> {
    if !request.headers().get_all(CONTENT_TYPE).iter().any(is_grpc) {
        let header = request.headers().get(CONTENT_TYPE);
        let text = header.map(HeaderValue::as_bytes).unwrap_or_default();
        let text = String::from_utf8_lossy(text);
        let words = format!("invalid gRPC request content-type \"{text}\"");
        let mut response = only(Status::invalid_argument(words));
        *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        return Some(response);
    }
    if request.method() != Method::POST {
        let method = request.method();
        let words =
            format!("Received a HEADERS frame with :method \"{method}\" which should be POST");
        let mut response = only(Status::internal(words));
        *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
        return Some(response);
    }
    None
}

/// Accepts `application/grpc`, optionally with a subtype or parameters.
fn is_grpc(content_type: &HeaderValue) -> bool {
    let rest = content_type.as_bytes().strip_prefix(b"application/grpc");
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// Makes a response with a status and no body (gRPC's "Trailers-Only").
pub(super) fn only(status: Status) -> Response<Body> {
    status.into_http()
}

/// Returns the status for a request that was denied memory. A temporary shortage becomes
/// `Unavailable`, because that is the only code that etcd's clients retry.
#[must_use]
pub fn no_memory(shortage: Shortage) -> Status {
    let code = if shortage == Shortage::Busy { Code::Unavailable } else { Code::ResourceExhausted };
    Status::new(code, format!("mainstay: {shortage}"))
}

/// Parses a `grpc-timeout`. It has at most 8 digits and a unit.
fn parse_timeout(value: &HeaderValue) -> Option<Duration> {
    let text = value.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let n: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(n * 3600)),
        "M" => Some(Duration::from_secs(n * 60)),
        "S" => Some(Duration::from_secs(n)),
        "m" => Some(Duration::from_millis(n)),
        "u" => Some(Duration::from_micros(n)),
        "n" => Some(Duration::from_nanos(n)),
        _ => None,
    }
}

/// Builds grpc-go's error for an unknown service or method.
struct Unknown {
    path: Option<http::uri::PathAndQuery>,
    services: Arc<[String]>,
}

impl Unknown {
    fn status(&self) -> Status {
        let path = self.path.as_ref().map_or("", http::uri::PathAndQuery::path);
        Status::unimplemented(match path.strip_prefix('/').and_then(|p| p.rsplit_once('/')) {
            None => format!("malformed method name: {path:?}"),
            Some((service, method)) if self.services.iter().any(|known| known == service) => {
                format!("unknown method {method} for service {service}")
            }
            Some((service, _)) => format!("unknown service {service}"),
        })
    }
}

pub struct ResponseFuture<F>(State<F>);

impl<F> ResponseFuture<F> {
    fn rejected(response: Response<Body>) -> Self {
        Self(State::Rejected(Some(response)))
    }
}

#[expect(clippy::large_enum_variant, reason = "nearly every call runs")]
enum State<F> {
    Rejected(Option<Response<Body>>),
    Running { future: Pin<Box<F>>, timer: Option<Timer>, unknown: Unknown, call: Option<Call> },
}

impl<F> Future for ResponseFuture<F>
where
    F: Future<Output = Result<Response<Body>, Infallible>>,
{
    type Output = Result<Response<ResponseBody>, Infallible>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.get_mut().0 {
            State::Rejected(response) => {
                let response = response.take().expect("a future is not polled after its end");
                Poll::Ready(Ok(response.map(ResponseBody::plain)))
            }
            State::Running { future, timer, unknown, call } => {
                let response = if let Poll::Ready(Ok(response)) = future.as_mut().poll(cx) {
                    finished(response, timer.take(), unknown)
                } else {
                    let Some(timer) = timer else { return Poll::Pending };
                    ready!(timer.sleep.as_mut().poll(cx));
                    only(too_late())
                };
                Poll::Ready(Ok(counted(response, call.take())))
            }
        }
    }
}

/// Arranges for the result of `call` to be recorded in the metrics. A status in the headers
/// ("Trailers-Only") is recorded at once. Otherwise, the body records it from the trailers.
fn counted(response: Response<Body>, call: Option<Call>) -> Response<ResponseBody> {
    let Some(mut call) = call else { return response.map(ResponseBody::plain) };
    if response.headers().contains_key("grpc-status") {
        call.end_by(response.headers());
    }
    response.map(|body| ResponseBody::counted(body, call))
}

fn too_late() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Post-processes a handler's response. Swaps in a pre-encoded or zero-copy body if there is one,
/// applies `timer` to the body, and uses grpc-go's error for an unknown method.
fn finished(response: Response<Body>, timer: Option<Timer>, unknown: &Unknown) -> Response<Body> {
    // If the headers contain a status, they are the whole response. tonic sends errors in this way.
    if let Some(code) = response.headers().get("grpc-status") {
        // tonic reports an unknown path as `Unimplemented` (12) without a message.
        let is_unknown_path = code == "12" && !has_message(response.headers());
        return if is_unknown_path { only(unknown.status()) } else { response };
    }

    let mut response = replace_body(finished_pieces(response));
    let Some(Timer { deadline, sleep }) = timer else { return response };
    response.extensions_mut().insert(deadline);
    response.map(|body| Body::new(Limited { body, deadline: Some(sleep) }))
}

fn has_message(headers: &HeaderMap) -> bool {
    Status::from_header_map(headers).is_some_and(|status| !status.message().is_empty())
}

/// A stream of responses that ends at the deadline.
struct Limited {
    body: Body,
    deadline: Option<BoxFuture<'static, ()>>,
}

impl http_body::Body for Limited {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        let Some(deadline) = &mut this.deadline else { return Poll::Ready(None) };
        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) {
            return Poll::Ready(frame);
        }
        ready!(deadline.as_mut().poll(cx));
        this.deadline = None;
        this.body = Body::empty(); // This drops the handler's stream.
        let mut trailers = HeaderMap::new();
        // Ignore the error: this ASCII message is always a valid header value.
        let _ = too_late().add_header(&mut trailers);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.deadline.is_none() || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Passes each request on a port to gRPC or to the HTTP handlers. Without TLS, all HTTP/2 requests
/// go to gRPC, as in etcd, except those for our own pages below `/mainstay/`. With TLS, only those
/// with gRPC's content type do. HTTP/1 requests never do.
#[derive(Clone)]
pub struct Split<G, H> {
    grpc: G,
    http: H,
}

impl<G, H> Split<G, H> {
    /// Combines both services on one port.
    pub fn new(grpc: G, http: H) -> Self {
        Self { grpc, http }
    }
}

impl<G, H, B> Service<Request<B>> for Split<G, H>
where
    G: Service<Request<B>, Response = Response<ResponseBody>, Error = Infallible>,
    H: Service<Request<B>, Response = Response<Body>, Error = Infallible>,
{
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = Either<G::Future, H::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        ready!(self.grpc.poll_ready(cx))?;
        self.http.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let secure =
            request.extensions().get::<Arc<ConnectionInfo>>().is_some_and(|caller| caller.secure);
        let may_be_page = secure || request.uri().path().starts_with("/mainstay/");
        let is_grpc = !may_be_page || mentions_grpc(request.headers());
        if request.version() == Version::HTTP_2 && is_grpc {
            Either::Grpc(Box::pin(self.grpc.call(request)))
        } else {
            Either::Http(Box::pin(self.http.call(request)))
        }
    }
}

/// Returns `true` if `application/grpc` occurs anywhere in the content type.
fn mentions_grpc(headers: &HeaderMap) -> bool {
    const GRPC: &[u8] = b"application/grpc";
    let Some(content_type) = headers.get(CONTENT_TYPE) else { return false };
    content_type.as_bytes().windows(GRPC.len()).any(|part| part == GRPC)
}

pub enum Either<A, B> {
    Grpc(Pin<Box<A>>),
    /// A response from the HTTP handlers.
    Http(Pin<Box<B>>),
}

impl<A, B> Future for Either<A, B>
where
    A: Future<Output = Result<Response<ResponseBody>, Infallible>>,
    B: Future<Output = Result<Response<Body>, Infallible>>,
{
    type Output = Result<Response<ResponseBody>, Infallible>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.get_mut() {
            Self::Grpc(future) => future.as_mut().poll(cx),
            Self::Http(future) => {
                let response = ready!(future.as_mut().poll(cx))?;
                Poll::Ready(Ok(response.map(ResponseBody::plain)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_known_encoding_is_enough_and_an_empty_one_means_none() {
        let is_compressed = |encodings: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for encoding in encodings {
                headers.append(GRPC_ENCODING, HeaderValue::from_static(encoding));
            }
            match_compression(&mut headers).ok()?;
            Some(headers.contains_key(GRPC_ACCEPT_ENCODING))
        };
        assert_eq!(is_compressed(&[]), Some(false));
        assert_eq!(is_compressed(&[""]), Some(false));
        assert_eq!(is_compressed(&["zstd", "identity"]), Some(false));
        assert_eq!(is_compressed(&["zstd", "gzip"]), Some(true));
        assert_eq!(is_compressed(&["zstd"]), None);
    }

    #[test]
    fn one_content_type_of_grpc_is_enough() {
        let other = || Request::post("/").header(CONTENT_TYPE, "text/plain");
        let both = other().header(CONTENT_TYPE, "application/grpc");
        assert!(rejection(&both.body(()).expect("valid")).is_none());
        assert!(rejection(&other().body(()).expect("valid")).is_some());
    }
}
