//! Responses that a service has encoded itself.
//!
//! tonic encodes a response as a whole, on the serving thread. For a large response, this takes
//! long and needs much memory. So a service can encode it on another thread and pass it on in
//! chunks, called *pieces* here. The last pieces may not exist yet when the first ones are sent.
//! Only the length of the message must be known, because it comes first.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use http_body::Frame;
use tokio::sync::mpsc;
use tonic::Status;

use super::only;
use crate::lock;

/// The maximum size of a chunk that is passed to the connection. Larger chunks are split.
const PIECE_BYTES: usize = 64 << 10;

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// A pre-encoded response message, in chunks. If a response has this extension, the chunks replace
/// the message that tonic would send.
#[derive(Clone)]
pub struct Encoded(Arc<Mutex<Option<Pieces>>>);

impl Encoded {
    /// Makes a response from an encoded message, given as consecutive chunks.
    #[must_use]
    pub fn new(pieces: Vec<Bytes>) -> Self {
        Self::of(pieces.iter().map(Bytes::len).sum(), pieces.into(), None)
    }

    /// Makes a response whose chunks arrive through `pieces` while it is being sent. Their lengths
    /// must add up to `bytes`.
    #[must_use]
    pub fn streamed(bytes: usize, pieces: mpsc::Receiver<Result<Bytes, Status>>) -> Self {
        Self::of(bytes, VecDeque::new(), Some(pieces))
    }

    fn of(
        bytes: usize,
        pieces: VecDeque<Bytes>,
        rest: Option<mpsc::Receiver<Result<Bytes, Status>>>,
    ) -> Self {
        let pieces = Pieces { left: bytes, pieces, rest, ended: false };
        Self(Arc::new(Mutex::new(Some(pieces))))
    }
}

/// Replaces the body of a response with its `Encoded` extension, if it has one.
pub(crate) fn finished_pieces(mut response: Response<Body>) -> Response<Body> {
    let encoded = response.extensions_mut().remove::<Encoded>();
    let Some(mut pieces) = encoded.and_then(|encoded| lock(&encoded.0).take()) else {
        return response;
    };
    let head = match head(pieces.left) {
        Ok(head) => Bytes::copy_from_slice(&head),
        Err(status) => return only(*status),
    };
    pieces.left += head.len();
    pieces.pieces.push_front(head);
    response.map(|_| Body::new(pieces))
}

/// Returns the five-byte gRPC prefix of an uncompressed message of `len` bytes.
pub(crate) fn head(len: usize) -> Result<[u8; 5], Box<Status>> {
    let Ok(wire) = u32::try_from(len) else {
        let words =
            format!("grpc: trying to send message larger than max ({len} vs. {})", u32::MAX);
        return Err(Box::new(Status::resource_exhausted(words)));
    };
    let [a, b, c, d] = wire.to_be_bytes();
    Ok([0, a, b, c, d])
}

/// Returns the trailers that end a response.
pub(crate) fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    if status.code() == tonic::Code::Ok {
        trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"));
    } else {
        // Ignore the error: our own status messages are always valid header values.
        let _ = status.add_header(&mut trailers);
    }
    trailers
}

/// A body of pre-encoded chunks. It drops each chunk after passing it on.
struct Pieces {
    /// The number of bytes that must still follow.
    left: usize,
    pieces: VecDeque<Bytes>,
    /// Delivers the chunks that are still being encoded.
    rest: Option<mpsc::Receiver<Result<Bytes, Status>>>,
    ended: bool,
}

impl Pieces {
    /// Ends the body: drops any unsent chunks, and returns the trailers for `status`.
    fn end(&mut self, status: &Status) -> Frame<Bytes> {
        self.ended = true;
        self.pieces = VecDeque::new();
        self.rest = None;
        Frame::trailers(trailers(status))
    }

    /// Takes at most [`PIECE_BYTES`] from the first queued chunk.
    fn next_part(&mut self) -> Option<Bytes> {
        let piece = self.pieces.front_mut()?;
        let part = piece.split_to(piece.len().min(PIECE_BYTES));
        if piece.is_empty() {
            self.pieces.pop_front();
        }
        Some(part)
    }

    /// Returns the status for the trailers, once no more chunks can be sent.
    fn final_status(&self) -> Status {
        if self.left == 0 && self.pieces.is_empty() {
            return Status::ok("");
        }
        // The length prefix has already been sent, and the chunks do not match it. All we can do
        // is fail the call.
        Status::internal("mainstay: the response has another length than announced")
    }
}

impl http_body::Body for Pieces {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        if this.ended {
            return Poll::Ready(None);
        }

        loop {
            if let Some(part) = this.next_part() {
                if part.len() > this.left {
                    break;
                }
                this.left -= part.len();
                return Poll::Ready(Some(Ok(Frame::data(part))));
            }
            let Some(rest) = &mut this.rest else { break };
            match ready!(rest.poll_recv(cx)) {
                Some(Ok(piece)) if piece.is_empty() => {}
                Some(Ok(piece)) => this.pieces.push_back(piece),
                Some(Err(status)) => return Poll::Ready(Some(Ok(this.end(&status)))),
                None => this.rest = None,
            }
        }
        let status = this.final_status();
        Poll::Ready(Some(Ok(this.end(&status))))
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Waker;

    use http_body::Body as _;

    use super::*;

    /// Returns the bytes of a response and its final code.
    fn sent(encoded: Encoded) -> (Vec<u8>, Vec<u8>) {
        let mut response = Response::new(Body::empty());
        response.extensions_mut().insert(encoded);
        let mut body = finished_pieces(response).into_body();
        let mut bytes = Vec::new();
        let mut context = Context::from_waker(Waker::noop());
        loop {
            let mut frame = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx));
            let Poll::Ready(frame) = Pin::new(&mut frame).poll(&mut context) else {
                panic!("all pieces are there")
            };
            let frame = frame.expect("trailers come before the end").expect("no error");
            match frame.into_data() {
                Ok(data) => bytes.extend_from_slice(&data),
                Err(end) => {
                    let trailers = end.into_trailers().expect("it is no data");
                    return (bytes, trailers["grpc-status"].as_bytes().to_vec());
                }
            }
        }
    }

    #[test]
    fn a_response_has_its_length_and_all_pieces_in_order() {
        let pieces = vec![Bytes::from(vec![1; 70_000]), Bytes::new(), Bytes::from(vec![2; 3])];
        let expected = [&[0, 0, 1, 0x11, 0x73][..], &vec![1; 70_000], &[2; 3]].concat();
        assert_eq!(sent(Encoded::new(pieces.clone())), (expected.clone(), b"0".to_vec()));
        let streamed = |bytes| {
            let (send, stream) = mpsc::channel(8);
            pieces.iter().for_each(|piece| send.try_send(Ok(piece.clone())).expect("room"));
            Encoded::streamed(bytes, stream)
        };
        assert_eq!(sent(streamed(70_003)), (expected, b"0".to_vec()));
        for wrong in [70_002, 70_004] {
            assert_eq!(sent(streamed(wrong)).1, b"13", "a wrong length is an error");
        }
    }
}
