//! Translates complete bodies, without a connection and without a service. The tests with hostile
//! input use this module.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use axum::body::Body;
use bytes::Bytes;
use http_body::{Body as _, Frame};
use prost_reflect::MethodDescriptor;
use tonic::Status;

use super::request::Requests;
use super::writer::write_json;
use super::{HEAD_BYTES, paths};

/// Translates between JSON and protobuf in the same way as the JSON gateway.
pub struct Translator {
    methods: BTreeMap<&'static str, MethodDescriptor>,
    text_bytes_max: usize,
}

impl Translator {
    /// Creates a translator. `text_bytes_max` limits the JSON text of one message.
    pub fn new(text_bytes_max: usize) -> Self {
        Self { methods: paths::methods(), text_bytes_max }
    }

    /// Returns the paths below `/v3/`.
    pub fn paths(&self) -> impl Iterator<Item = &'static str> {
        self.methods.keys().copied()
    }

    /// Converts a JSON body, split into the chunks `pieces`, to the protobuf requests for `path`.
    ///
    /// # Errors
    /// If there is no such path, or if the body cannot be read.
    pub fn read(&self, path: &str, pieces: Vec<Bytes>) -> Result<Vec<Bytes>, Status> {
        let method = self.methods.get(path).ok_or_else(|| Status::not_found("Not Found"))?;
        let body = Body::new(Pieces(pieces.into()));
        let (mut requests, _failed) = Requests::new(body, method, self.text_bytes_max);
        let mut cx = Context::from_waker(Waker::noop());
        let mut messages = Vec::new();
        while let Poll::Ready(Some(frame)) = Pin::new(&mut requests).poll_frame(&mut cx) {
            let message = frame?.into_data().map_err(|_| Status::internal("not a message"))?;
            messages.push(message.slice(HEAD_BYTES..));
        }
        Ok(messages)
    }

    /// Converts a protobuf request for `path` back into JSON. This is the inverse of `read`.
    ///
    /// # Errors
    /// If there is no such path, or if the bytes are not such a message.
    pub fn write(&self, path: &str, message: Bytes) -> Result<Vec<u8>, Status> {
        let method = self.methods.get(path).ok_or_else(|| Status::not_found("Not Found"))?;
        write_json(method.input(), message)
    }
}

/// A body whose chunks are all in memory, so that it never returns `Pending`.
struct Pieces(VecDeque<Bytes>);

impl http_body::Body for Pieces {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.pop_front().map(|piece| Ok(Frame::data(piece))))
    }
}
