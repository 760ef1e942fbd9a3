//! The direction from the client to the services. A body with JSON becomes a body with gRPC messages.
//!
//! If the method takes a stream, the client may send several JSON objects one after the other. Each object is
//! passed on as soon as it is complete. Like etcd, a method without a stream takes the first object and ignores
//! the rest. If the body is empty, its message is empty, too.
//!
//! A body that cannot be read ends with an error. The service then drops the call without a response, because it
//! assumes that the client is gone. So [`Requests`] also sends the reason to the part of the gateway that responds
//! the client.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body::{Body as _, Frame};
use prost::Message;
use prost_reflect::MethodDescriptor;
use tokio::sync::oneshot;
use tonic::Status;

use super::HEAD_BYTES;
use super::reader::from_json;

/// Finds the end of a JSON object whose bytes arrive in pieces. It reads each byte only once.
#[derive(Debug, Default)]
struct Scanner {
    /// The number of bytes that were read.
    at: usize,
    /// The number of braces that are open.
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl Scanner {
    /// Continues to read. Returns the length of the object if it is complete.
    ///
    /// If the text does not begin with an object, the function treats it as complete, so that the parser can
    /// reject it.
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
                b'{' => self.depth += 1,
                _ if self.depth == 0 => return Some(text.len()),
                b'"' => self.in_string = true,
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

/// A body of gRPC messages that is made from a body of JSON objects.
pub(super) struct Requests {
    body: Body,
    method: MethodDescriptor,
    text_bytes_max: usize,
    text: BytesMut,
    scanner: Scanner,
    /// Whether the last message was passed on.
    ended: bool,
    failed: Option<oneshot::Sender<Status>>,
}

impl Requests {
    /// Reads the messages for a method. The text of a message may have at most `text_bytes_max` bytes. If the body
    /// cannot be read, the receiver gets the reason.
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
            failed: Some(failed),
        };
        (requests, reason)
    }

    /// Returns the next message, or `None` at the end.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            if self.ended {
                return Poll::Ready(Ok(None));
            }
            if let Some(end) = self.scanner.end(&self.text) {
                self.scanner = Scanner::default();
                let text = self.text.split_to(end);
                return Poll::Ready(self.message(&text).map(Some));
            }
            if self.text.len() > self.text_bytes_max {
                let most = self.text_bytes_max;
                let words = format!("the JSON text of a message is longer than {most} bytes");
                return Poll::Ready(Err(Status::resource_exhausted(words)));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => {
                    if let Ok(piece) = frame.into_data() {
                        self.text.extend_from_slice(&piece);
                    }
                }
                Some(Err(error)) => return Poll::Ready(Err(Status::cancelled(error.to_string()))),
                None => {
                    self.ended = true;
                    let text = self.text.split();
                    if !text.trim_ascii().is_empty() {
                        return Poll::Ready(self.message(&text).map(Some));
                    }
                    if !self.method.is_client_streaming() {
                        return Poll::Ready(self.message(b"{}").map(Some));
                    }
                }
            }
        }
    }

    /// Makes a gRPC message with its header.
    fn message(&mut self, text: &[u8]) -> Result<Bytes, Status> {
        self.ended |= !self.method.is_client_streaming();
        let message = from_json(&self.method.input(), text)?;
        let length = message.encoded_len();
        let mut framed = BytesMut::with_capacity(HEAD_BYTES + length);
        framed.extend_from_slice(&[0]);
        let head = u32::try_from(length).map_err(|_| Status::resource_exhausted("too large"))?;
        framed.extend_from_slice(&head.to_be_bytes());
        message.encode(&mut framed).expect("the buffer grows as needed");
        Ok(framed.freeze())
    }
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
            Ok(message) => message.map(|message| Ok(Frame::data(message))),
            Err(status) => {
                this.ended = true;
                if let Some(failed) = this.failed.take() {
                    // An error means that the client is gone.
                    let _ = failed.send(status.clone());
                }
                Some(Err(status))
            }
        })
    }
}
