//! The direction from the client to the services. A body with JSON becomes a body with gRPC
//! messages.
//!
//! If the method takes a stream, the client may send several JSON objects one after the other. Each
//! object is passed on as soon as it is complete. Like etcd, a method without a stream takes the
//! first object and ignores the rest. If the body is empty, its message is empty, too. Text that
//! is no valid message ends a stream's requests, but the earlier ones are still served: a watch
//! survives a stray byte after its request.
//!
//! A body that cannot be read ends with an error. The service then drops the call without a
//! response, because it assumes that the client is gone. So [`Requests`] also sends the reason to
//! `response.rs`, which reports it to the client.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body::{Body as _, Frame};
use mainstay_budget::{Charge, Claim};
use mainstay_net::grpc::no_memory;
use mainstay_runtime::BoxFuture;
use prost::Message;
use prost_reflect::MessageDescriptor;
use prost_reflect::MethodDescriptor;
use tokio::sync::oneshot;
use tonic::{Code, Status};

use super::HEAD_BYTES;
use super::reader::from_json;

/// Finds the end of a JSON object whose bytes arrive in pieces. It reads each byte only once.
#[derive(Debug, Default)]
struct Scanner {
    /// The offset up to which the text has been scanned.
    at: usize,
    /// The number of braces that are open.
    depth: usize,
    in_string: bool,
    escaped: bool,
    /// An upper bound on the JSON values seen so far, used to estimate the cost of parsing.
    values: usize,
    /// How many of these values are objects.
    objects: usize,
}

impl Scanner {
    /// Scans the bytes that were appended to `text` since the last call. Returns the length of the
    /// first JSON object once it is complete.
    ///
    /// If the text does not begin with an object, the function treats it as complete, so that the
    /// parser can reject it.
    fn end(&mut self, text: &[u8]) -> Option<usize> {
        while let Some(&byte) = text.get(self.at) {
            self.at += 1;
            if self.in_string {
                self.in_string = self.escaped || byte != b'"';
                self.escaped = !self.escaped && byte == b'\\';
                continue;
            }
            match byte {
                b' ' | b'\t' | b'\r' | b'\n' => {}
                b'{' => {
                    self.depth += 1;
                    self.values += 1;
                    self.objects += 1;
                }
                _ if self.depth == 0 => return Some(text.len()),
                b'"' => self.in_string = true,
                b',' | b'[' => self.values += 1,
                b'}' => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return Some(self.at);
                    }
                }
                _ => {}
            }
        }
        None
    }
}

/// The estimated memory of one parsed JSON value, in addition to its text.
const VALUE_BYTES: usize = 256;
/// The further memory of a parsed object. Its first field allocates a B-tree node for eleven.
const OBJECT_BYTES: usize = 512;
/// A JSON object with more values than this is parsed on a background thread.
const INLINE_VALUES_MAX: usize = 4096;

/// Runs long work on another thread.
pub(super) type Offload = Arc<
    dyn Fn(
            Box<dyn FnOnce() -> Result<Bytes, Status> + Send>,
        ) -> BoxFuture<'static, Result<Bytes, Status>>
        + Send
        + Sync,
>;

/// A body of gRPC messages that is made from a body of JSON objects.
pub(super) struct Requests {
    body: Body,
    method: MethodDescriptor,
    text_bytes_max: usize,
    text: BytesMut,
    scanner: Scanner,
    /// Whether no further message will be read from `body`.
    ended: bool,
    has_passed_message: bool,
    /// Whether the rest of `body` is read only to see its end. A watch outlives invalid text, and
    /// behind unread bytes, nobody would notice that its client has gone.
    is_discarding: bool,
    /// Passes a read or parse error to the response side, which reports it to the client.
    failed: Option<oneshot::Sender<Status>>,
    /// The memory for `text`. Twice its length is charged, because it grows by doubling.
    charge: Charge,
    offload: Option<Offload>,
    /// The pending memory reservation for the bytes last appended to `text`.
    growing: Option<BoxFuture<'static, Result<Charge, Status>>>,
    /// The pending conversion of a complete JSON object to a gRPC message.
    parsing: Option<BoxFuture<'static, Result<Bytes, Status>>>,
}

impl Requests {
    /// Wraps the JSON `body` of a call to `method`. `text_bytes_max` limits the JSON text of one
    /// message. If the body cannot be read or parsed, the returned receiver gets the error.
    pub(super) fn new(
        body: Body,
        method: &MethodDescriptor,
        text_bytes_max: usize,
    ) -> (Self, oneshot::Receiver<Status>) {
        let (failed, reason) = oneshot::channel();
        let requests = Self {
            body,
            method: method.clone(),
            text_bytes_max,
            text: BytesMut::new(),
            scanner: Scanner::default(),
            ended: false,
            has_passed_message: false,
            is_discarding: false,
            failed: Some(failed),
            charge: Charge::default(),
            offload: None,
            growing: None,
            parsing: None,
        };
        (requests, reason)
    }

    /// Charges the memory for buffering and parsing to `claim`, and parses large objects through
    /// `offload`.
    pub(super) fn within(self, claim: &Claim, offload: Offload) -> Self {
        Self { charge: claim.charge(0), offload: Some(offload), ..self }
    }

    /// Returns the next message, or `None` at the end.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            if let Some(parsing) = &mut self.parsing {
                let message = ready!(parsing.as_mut().poll(cx));
                self.parsing = None;
                return Poll::Ready(message.map(Some));
            }
            if let Some(growing) = &mut self.growing {
                let more = ready!(growing.as_mut().poll(cx));
                self.growing = None;
                self.charge.merge(more?);
            }
            if self.ended {
                return Poll::Ready(Ok(None));
            }
            if self.is_discarding {
                return self.poll_discard(cx).map_ok(|()| None);
            }

            if let Some(end) = self.scanner.end(&self.text) {
                let text = self.text.split_to(end).freeze();
                if self.text.is_empty() {
                    // Release the old allocation, so that an idle stream does not keep it.
                    self.text = BytesMut::new();
                }
                self.parse(text);
                continue;
            }
            if self.text.len() > self.text_bytes_max {
                let most = self.text_bytes_max;
                let words = format!("the JSON text of a message is longer than {most} bytes");
                return Poll::Ready(Err(Status::resource_exhausted(words)));
            }

            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => {
                    if let Ok(piece) = frame.into_data() {
                        self.append(&piece);
                    }
                }
                Some(Err(error)) => return Poll::Ready(Err(Status::cancelled(error.to_string()))),
                None => self.parse_rest(),
            }
        }
    }

    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        while let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            frame.map_err(|error| Status::cancelled(error.to_string()))?;
        }
        self.ended = true;
        Poll::Ready(Ok(()))
    }

    /// Appends `piece` to `text`. If its memory is not available now, starts to wait for it.
    fn append(&mut self, piece: &[u8]) {
        self.text.extend_from_slice(piece);
        let bytes = 2 * self.text.len();
        let is_covered = self.charge.try_cover(bytes);
        if is_covered {
            return;
        }
        let claim = self.charge.claim().clone();
        let more = bytes - self.charge.bytes();
        self.growing = Some(Box::pin(async move { claim.reserve(more).await.map_err(no_memory) }));
    }

    /// Parses the text that is left at the end of the body.
    fn parse_rest(&mut self) {
        self.ended = true;
        let text = self.text.split().freeze();
        if !text.trim_ascii().is_empty() {
            self.parse(text);
        } else if !self.method.is_client_streaming() {
            self.parse(Bytes::from_static(b"{}"));
        }
    }

    /// Starts converting one JSON object to a gRPC message, and stores that future in
    /// `self.parsing`.
    fn parse(&mut self, text: Bytes) {
        self.ended |= !self.method.is_client_streaming();
        let Scanner { values, objects, .. } = std::mem::take(&mut self.scanner);
        // Take over the buffer's whole charge, unless the buffer still holds further text.
        let mut charge = self.charge.split(if self.text.is_empty() { usize::MAX } else { 0 });
        let kind = self.method.input();
        let offload = self.offload.clone();
        self.parsing = Some(Box::pin(async move {
            // Reserve for three copies of the data: the JSON text, the parsed message and its
            // protobuf encoding.
            let bytes = 3 * text.len() + values * VALUE_BYTES + objects * OBJECT_BYTES;
            charge.cover(bytes).await.map_err(no_memory)?;
            let parse = move || {
                let message = framed(&kind, &text)?;
                charge.set(message.len());
                Ok(charge.attach(message))
            };
            match offload {
                Some(offload) if values > INLINE_VALUES_MAX => offload(Box::new(parse)).await,
                _ => parse(),
            }
        }));
    }
}

/// Converts a JSON object to a length-prefixed gRPC message.
fn framed(kind: &MessageDescriptor, text: &[u8]) -> Result<Bytes, Status> {
    let message = from_json(kind, text)?;
    let length = message.encoded_len();
    let mut framed = BytesMut::with_capacity(HEAD_BYTES + length);
    framed.extend_from_slice(&[0]);
    let head = u32::try_from(length).map_err(|_| Status::resource_exhausted("too large"))?;
    framed.extend_from_slice(&head.to_be_bytes());
    message.encode(&mut framed).expect("the buffer grows as needed");
    Ok(framed.freeze())
}

impl http_body::Body for Requests {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        Poll::Ready(match ready!(this.poll_next(cx)) {
            Ok(None) => None,
            Ok(Some(message)) => {
                this.has_passed_message = true;
                Some(Ok(Frame::data(message)))
            }
            Err(status) if this.has_passed_message && status.code() == Code::InvalidArgument => {
                if this.method.name() == "Watch" {
                    this.is_discarding = true;
                    return Pin::new(this).poll_frame(cx);
                }
                this.ended = true;
                None
            }
            Err(status) => {
                this.ended = true;
                this.growing = None;
                if let Some(failed) = this.failed.take() {
                    // An error means that the client is gone.
                    let _ = failed.send(status.clone());
                }
                // tonic takes `Cancelled` for the regular end of the requests, which a watch
                // outlives. `Unknown` tells the service that the client is gone.
                let is_gone = status.code() == Code::Cancelled;
                Some(Err(if is_gone { Status::unknown(status.message()) } else { status }))
            }
        })
    }
}
