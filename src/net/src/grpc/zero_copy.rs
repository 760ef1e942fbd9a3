//! Streams of messages whose large parts are sent without a copy.
//!
//! tonic copies each message into a buffer of its stream. If a thousand streams get the same large
//! event, it makes a thousand copies, and those of clients that do not read stay in memory. Here,
//! all streams send the same bytes.
//!
//! A service returns a [`Messages`] as its stream, and adds [`Messages::zero_copy`] to the
//! extensions of its response. `replace_body` then replaces tonic's body. A compressed response
//! keeps tonic's body.
//!
//! Each message comes with the budget charge for its memory. The body shrinks that charge as the
//! connection takes the message's chunks.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::Bytes;
use http::Response;
use http_body::Frame;
use mainstay_budget::Charge;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::codegen::tokio_stream::Stream;

use super::encoded::{head, trailers};
use crate::lock;

/// The maximum number of bytes of small messages that are sent together.
const PIECE_BYTES: usize = 32 << 10;

/// Buffers of at least this length are sent without a copy. For shorter ones, a separate frame
/// costs more than the copy.
const LARGE_BYTES: usize = 4 << 10;

/// The connection charges for each chunk that it takes, but a buffer may be a mapped file that is
/// larger than the memory. Above this length, it is sent in slices, and keeps its own charge.
const FRAME_BYTES_MAX: usize = 2 << 20;

/// A queue of byte chunks that together form the encoded messages of a stream.
#[derive(Default)]
pub struct Parts {
    /// The chunks that are ready to be sent.
    whole: VecDeque<Bytes>,
    /// Collects small writes into one chunk, which follows those in `whole`.
    small: Vec<u8>,
    /// The budget charge for the bytes in `whole` and `small`.
    charge: Charge,
}

impl Parts {
    /// Returns a buffer for the bytes that come next.
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.small
    }

    /// Appends a buffer, and copies it only if it is short.
    pub fn push(&mut self, bytes: Bytes) {
        if bytes.len() < LARGE_BYTES {
            self.small.extend_from_slice(&bytes);
        } else {
            self.finish_small();
            self.whole.push_back(bytes);
        }
    }

    /// Turns the collected small writes into a chunk that is ready to be sent.
    fn finish_small(&mut self) {
        if !self.small.is_empty() {
            self.whole.push_back(std::mem::take(&mut self.small).into());
        }
    }

    fn add_charge(&mut self, charge: Charge) {
        if self.charge.bytes() == 0 {
            self.charge = charge;
        } else {
            self.charge.merge(charge);
        }
    }

    /// Takes the next chunk that is ready to be sent, and gives up the charge for it.
    fn next_chunk(&mut self) -> Option<Bytes> {
        let first = self.whole.front_mut()?;
        if first.len() > FRAME_BYTES_MAX {
            return Some(first.split_to(FRAME_BYTES_MAX / 8));
        }

        let chunk = self.whole.pop_front()?;
        let is_last = self.whole.is_empty() && self.small.is_empty();
        let left = if is_last { 0 } else { self.charge.bytes().saturating_sub(chunk.len()) };
        self.charge.set(left);
        Some(chunk)
    }
}

/// The messages of a stream, as they arrive from a channel.
pub struct Messages<T>(Arc<Mutex<Channel<T>>>);

/// Messages that are passed to the connection together, so that they can leave in one write. Each
/// has its budget charge.
pub type Batch<T> = Vec<(T, Charge)>;

struct Channel<T> {
    batches: mpsc::Receiver<Result<Batch<T>, Status>>,
    /// The rest of the last batch.
    rest: std::vec::IntoIter<(T, Charge)>,
}

impl<T> Channel<T> {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<(T, Charge), Status>>> {
        loop {
            if let Some(message) = self.rest.next() {
                return Poll::Ready(Some(Ok(message)));
            }
            // Free the batch's buffer, because the stream may now be idle for hours.
            self.rest = Default::default();
            let Some(batch) = ready!(self.batches.poll_recv(cx)) else { return Poll::Ready(None) };
            self.rest = batch?.into_iter();
        }
    }
}

impl<T: prost::Message + 'static> Messages<T> {
    /// Makes a stream from the receiving side of a channel.
    #[must_use]
    pub fn new(batches: mpsc::Receiver<Result<Batch<T>, Status>>) -> Self {
        Self(Arc::new(Mutex::new(Channel { batches, rest: Default::default() })))
    }

    /// Returns a response extension that sends this stream without tonic's copy. `write` must
    /// encode one message into the `Parts`.
    #[must_use]
    pub fn zero_copy(&self, write: fn(T, &mut Parts)) -> ZeroCopy {
        let parts = Parts::default();
        let body = ZeroCopyBody { messages: Self(self.0.clone()), write, parts, end: End::None };
        ZeroCopy(Arc::new(Mutex::new(Some(Body::new(body)))))
    }
}

impl<T> Stream for Messages<T> {
    type Item = Result<T, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        lock(&self.0).poll_next(cx).map_ok(|(message, _)| message)
    }
}

/// A response extension that carries the zero-copy body.
#[derive(Clone)]
pub struct ZeroCopy(Arc<Mutex<Option<Body>>>);

/// Replaces the body of a response with its `ZeroCopy` extension, unless the response is
/// compressed.
pub(crate) fn replace_body(mut response: Response<Body>) -> Response<Body> {
    let Some(better) = response.extensions_mut().remove::<ZeroCopy>() else { return response };
    let is_compressed = response.headers().contains_key("grpc-encoding");
    match lock(&better.0).take() {
        Some(body) if !is_compressed => response.map(|_| body),
        _ => response,
    }
}

enum End {
    /// More messages may follow.
    None,
    /// The trailers must still be sent.
    Due(Status),
    Sent,
}

/// A response body that batches small messages, and passes large buffers on without a copy.
struct ZeroCopyBody<T> {
    messages: Messages<T>,
    write: fn(T, &mut Parts),
    parts: Parts,
    end: End,
}

impl<T: prost::Message> ZeroCopyBody<T> {
    /// Moves the next message from the channel to `parts`, or notes the end of the stream.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let next = ready!(lock(&self.messages.0).poll_next(cx));
        match next {
            Some(Ok((message, charge))) => self.encode(message, charge),
            Some(Err(status)) => self.end = End::Due(status),
            None => self.end = End::Due(Status::ok("")),
        }
        Poll::Ready(())
    }

    fn encode(&mut self, message: T, charge: Charge) {
        match head(message.encoded_len()) {
            Ok(head) => {
                self.parts.add_charge(charge);
                self.parts.small.extend(head);
                (self.write)(message, &mut self.parts);
            }
            Err(status) => self.end = End::Due(*status),
        }
    }

    /// Returns the trailers once the stream has ended, and `None` after them.
    fn poll_trailers(&mut self) -> Poll<Option<Frame<Bytes>>> {
        match &self.end {
            End::None => Poll::Pending,
            End::Due(status) => {
                let frame = Frame::trailers(trailers(status));
                self.end = End::Sent;
                Poll::Ready(Some(frame))
            }
            End::Sent => Poll::Ready(None),
        }
    }
}

impl<T: prost::Message + 'static> http_body::Body for ZeroCopyBody<T> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        loop {
            if let Some(chunk) = this.parts.next_chunk() {
                return Poll::Ready(Some(Ok(Frame::data(chunk))));
            }

            // Batch small messages until the batch is full, or no further one has arrived.
            let takes_more = matches!(this.end, End::None) && this.parts.small.len() < PIECE_BYTES;
            if takes_more && this.poll_message(cx).is_ready() {
                continue;
            }
            if this.parts.small.is_empty() {
                return this.poll_trailers().map(|frame| frame.map(Ok));
            }
            this.parts.finish_small();
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.end, End::Sent)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use http_body::Body as _;
    use prost::Message as _;

    use super::*;

    /// A message with one field.
    #[derive(Clone, PartialEq, prost::Message)]
    struct Text {
        #[prost(bytes = "bytes", tag = "1")]
        text: Bytes,
    }

    impl Text {
        fn write(self, parts: &mut Parts) {
            prost::encoding::encode_key(
                1,
                prost::encoding::WireType::LengthDelimited,
                parts.buffer(),
            );
            prost::encoding::encode_varint(self.text.len() as u64, parts.buffer());
            parts.push(self.text);
        }
    }

    fn texts() -> Vec<Text> {
        let text = |len: usize, byte: u8| Text { text: vec![byte; len].into() };
        vec![text(3, 1), text(4, 2), text(LARGE_BYTES, 3), text(5, 4), text(100_000, 5), text(6, 6)]
    }

    fn response(end: Option<Status>) -> Response<Body> {
        let (send, messages) = mpsc::channel(10);
        for batch in texts().chunks(4) {
            let batch = batch.iter().map(|text| (text.clone(), Charge::default())).collect();
            send.try_send(Ok(batch)).expect("room");
        }
        end.into_iter().for_each(|end| send.try_send(Err(end)).expect("room"));
        let mut response = Response::new(Body::from("tonic's"));
        response.extensions_mut().insert(Messages::new(messages).zero_copy(Text::write));
        response
    }

    /// Returns the pieces of data, and the final code.
    fn sent(response: Response<Body>) -> (Vec<Bytes>, String) {
        let mut body = response.into_body();
        let mut pieces = Vec::new();
        let cx = &mut Context::from_waker(Waker::noop());
        loop {
            let Poll::Ready(Some(Ok(frame))) = Pin::new(&mut body).poll_frame(cx) else {
                panic!("trailers come before the end")
            };
            match frame.into_data() {
                Ok(data) => pieces.push(data),
                Err(end) => {
                    assert!(matches!(Pin::new(&mut body).poll_frame(cx), Poll::Ready(None)));
                    let end = end.into_trailers().expect("it is no data");
                    let code = end["grpc-status"].to_str().expect("a number").to_owned();
                    return (pieces, code);
                }
            }
        }
    }

    #[test]
    fn messages_arrive_whole_and_only_large_bytes_have_a_piece_of_their_own() {
        let (pieces, code) = sent(replace_body(response(None)));
        let expected: Vec<u8> = texts()
            .iter()
            .flat_map(|text| {
                let bytes = text.encode_to_vec();
                let len = u32::try_from(bytes.len()).expect("short").to_be_bytes();
                [&[0][..], &len, &bytes].concat()
            })
            .collect();
        assert_eq!(pieces.concat(), expected);
        let small = |text: usize| 5 + 2 + text;
        let lens = [small(3) + small(4) + 8, LARGE_BYTES, small(5) + 9, 100_000, small(6)];
        assert_eq!(pieces.iter().map(Bytes::len).collect::<Vec<_>>(), lens);
        assert_eq!(code, "0");
        assert_eq!(sent(replace_body(response(Some(Status::aborted("x"))))).1, "10");
    }

    #[test]
    fn a_compressed_response_keeps_its_body() {
        let mut response = response(None);
        response.headers_mut().insert("grpc-encoding", http::HeaderValue::from_static("gzip"));
        let mut body = replace_body(response).into_body();
        let cx = &mut Context::from_waker(Waker::noop());
        let Poll::Ready(Some(Ok(frame))) = Pin::new(&mut body).poll_frame(cx) else { panic!() };
        assert_eq!(frame.into_data().expect("data"), "tonic's");
    }
}
