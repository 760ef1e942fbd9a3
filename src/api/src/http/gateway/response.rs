//! The direction from the services to the client. gRPC messages and errors become JSON.
//!
//! The gateway translates a response while the client reads it. So the JSON of a large response is
//! never in memory as a whole, and the events of a slow watcher wait as for every other client.

mod lines;

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::{Buf, Bytes};
use http_body::{Body as _, Frame};
use mainstay_budget::Claim;
use prost_reflect::{MessageDescriptor, MethodDescriptor};
use tokio::sync::oneshot;
use tonic::{Code, Status};

pub(super) use self::lines::Lines;
use super::HEAD_BYTES;
use super::writer::{Arrived, PIECE_BYTES, Writer};

/// What follows each message of a stream.
const LINE_END: &[u8] = b"}\n";

/// Translates a gRPC response to JSON incrementally. Each message of a stream becomes one line.
pub(super) struct Messages {
    body: Body,
    kind: MessageDescriptor,
    streams: bool,
    arrived: Arrived,
    /// The writer for the message that is being translated.
    message: Option<Writer>,
    /// JSON output, buffered until it reaches `PIECE_BYTES` or the message ends.
    text: Vec<u8>,
    /// Receives the reason if the body of the request could not be read.
    failed: oneshot::Receiver<Status>,
    /// The request's memory claim, which is charged for the bytes in `arrived`.
    pub(super) claim: Claim,
}

/// A chunk of one message's JSON text.
pub(super) struct Piece {
    pub(super) text: Vec<u8>,
    /// Whether the message is complete.
    pub(super) is_last: bool,
}

impl Messages {
    /// Wraps the gRPC `response` of `method`. An error from `failed`, which reports an unreadable
    /// request body, takes precedence over the response's own status.
    pub(super) fn new(
        response: http::Response<Body>,
        method: &MethodDescriptor,
        mut failed: oneshot::Receiver<Status>,
    ) -> Result<Self, Status> {
        // A status in the headers means that the call ended before sending any message.
        if let Some(status) = Status::from_header_map(response.headers()) {
            return Err(failed.try_recv().unwrap_or(status));
        }
        Ok(Self {
            body: response.into_body(),
            kind: method.output(),
            streams: method.is_server_streaming(),
            arrived: Arrived::default(),
            message: None,
            text: Vec::new(),
            failed,
            claim: Claim::default(),
        })
    }

    /// Returns the next chunk of JSON, or `None` after the last message of a successful call.
    pub(super) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Piece>, Status>> {
        loop {
            if let Some(piece) = self.take()? {
                return Poll::Ready(Ok(Some(piece)));
            }
            let has_more = ready!(self.poll_receive(cx))?;
            if !has_more {
                return Poll::Ready(Ok(None));
            }
        }
    }

    /// Adds the response's next bytes to `arrived`. Returns `false` if the call has succeeded.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, Status>> {
        let end = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(piece) => {
                    self.arrived.push(self.claim.charge(piece.len()).attach(piece));
                    return Poll::Ready(Ok(true));
                }
                Err(frame) => frame.into_trailers().ok(),
            },
            Some(Err(error)) => return Poll::Ready(Err(Status::unknown(error.to_string()))),
            None => None,
        };
        if let Ok(status) = self.failed.try_recv() {
            return Poll::Ready(Err(status));
        }
        let status = end.as_ref().and_then(Status::from_header_map);
        let status = status.unwrap_or_else(|| Status::internal("the response has no status"));
        Poll::Ready(if status.code() == Code::Ok { Ok(false) } else { Err(status) })
    }

    /// Translates the bytes received so far. Returns `None` unless the output reaches `PIECE_BYTES`
    /// or completes a message.
    fn take(&mut self) -> Result<Option<Piece>, Status> {
        if self.message.is_none() {
            if self.arrived.remaining() < HEAD_BYTES {
                return Ok(None);
            }
            let _is_compressed = self.arrived.get_u8();
            let length = self.arrived.get_u32() as usize;
            if self.streams {
                self.text.extend_from_slice(br#"{"result":"#);
            }
            self.message = Some(Writer::new(self.kind.clone(), length, &mut self.text));
        }
        let message = self.message.as_mut().expect("it has begun");
        let is_last = message.write(&mut self.arrived, &mut self.text)?;
        if is_last {
            self.message = None;
            if self.streams {
                self.text.extend_from_slice(LINE_END);
            }
        } else if self.text.len() < PIECE_BYTES {
            return Ok(None);
        }
        Ok(Some(Piece { text: std::mem::take(&mut self.text), is_last }))
    }

    /// Tells whether a message is only partly translated.
    fn is_inside(&self) -> bool {
        self.message.is_some()
    }
}

/// A response body that is translated to JSON as the client reads it.
pub(super) struct Pieces {
    messages: Messages,
    /// The first chunk of JSON. It was read in advance, because the HTTP status depends on it.
    first: Option<Piece>,
    ended: bool,
}

impl Pieces {
    /// Creates a body that yields `first`, and then the rest of `messages`.
    pub(super) fn new(messages: Messages, first: Piece) -> Self {
        Self { messages, first: Some(first), ended: false }
    }
}

/// Returns the last line of a stream that failed.
fn failure(status: &Status) -> Vec<u8> {
    format!("{{\"error\":{}}}\n", error_json(status)).into_bytes()
}

impl http_body::Body for Pieces {
    type Data = Bytes;
    type Error = Status;

    /// NB: A failure in the middle of a message is returned as a body error, which aborts the
    /// response. That is the only way to tell the client that its JSON is truncated.
    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if this.ended {
            return Poll::Ready(None);
        }
        let next = match this.first.take() {
            Some(first) => Ok(Some(first)),
            None => ready!(this.messages.poll_next(cx)),
        };
        this.ended = !matches!(next, Ok(Some(_)));
        Poll::Ready(match next {
            Ok(piece) => piece.map(|piece| Ok(Frame::data(piece.text.into()))),
            Err(status) if this.messages.streams && !this.messages.is_inside() => {
                Some(Ok(Frame::data(failure(&status).into())))
            }
            Err(status) => Some(Err(status)),
        })
    }
}

fn error_json(status: &Status) -> serde_json::Value {
    let mut json = serde_json::Map::new();
    // Protobuf's JSON omits default values, so omit an empty message. An error's code is never 0.
    json.insert("code".to_owned(), (status.code() as i32).into());
    if !status.message().is_empty() {
        json.insert("message".to_owned(), status.message().into());
    }
    json.into()
}

/// Returns the response to a call that failed before its first message. `streams` selects the error
/// format of server-streaming methods.
pub(super) fn error(status: &Status, streams: bool) -> Response {
    let body = if streams { failure(status) } else { error_json(status).to_string().into_bytes() };
    let mut response = json(body);
    *response.status_mut() = http_status(status.code());
    if status.code() == Code::Unauthenticated
        && let Ok(reason) = HeaderValue::from_str(status.message())
    {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, reason);
    }
    response
}

/// Like [`error`], for the code Unavailable. A stream's error also has the code as `grpc_code`,
/// which is where clients that were written for etcd 3.5 look for it.
pub(super) fn unavailable(message: &str, streams: bool) -> Response {
    if !streams {
        return error(&Status::unavailable(message), streams);
    }
    let code = Code::Unavailable as i32;
    let error = serde_json::json!({ "code": code, "grpc_code": code, "message": message });
    (StatusCode::SERVICE_UNAVAILABLE, json(format!("{{\"error\":{error}}}\n"))).into_response()
}

/// Returns a successful response with this body.
pub(super) fn json(body: impl IntoResponse) -> Response {
    let mut response = body.into_response();
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

/// Copies the headers of a gRPC response, except its status. Their names get a prefix, as in etcd.
pub(super) fn copy_headers(from: &HeaderMap, to: &mut HeaderMap) {
    for (name, value) in from.iter().filter(|(name, _)| !name.as_str().starts_with("grpc-")) {
        let name = format!("grpc-metadata-{name}");
        if let Ok(name) = header::HeaderName::try_from(name) {
            to.append(name, value.clone());
        }
    }
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        // Many servers use this number when the client has cancelled the request. The HTTP standard
        // does not define it.
        Code::Cancelled => StatusCode::from_u16(499).expect("three digits"),
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}
