//! Holds the pieces of a large message back until the message is complete.
//!
//! tonic allocates memory for a message as soon as it has read the length of the message. So a client could
//! announce two megabytes, send two hundred bytes, and cost the server two megabytes for each request. With
//! this body, a request only costs the memory for the data that has arrived.
//!
//! A message of at most [`PASSED_BYTES`] is passed on in pieces. So is a message over the limit, because tonic
//! rejects it after reading its length.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Frame, SizeHint};

use super::metrics::Heads;

/// The memory that tonic allocates for each request anyway.
const PASSED_BYTES: usize = 8 << 10;

/// A body that passes large messages on only when they are complete.
pub(crate) struct MessageBuffer<B> {
    body: B,
    message_bytes_max: usize,
    heads: Heads,
    /// The pieces of an incomplete message.
    held: Vec<Bytes>,
    /// The pieces that can be passed on.
    ready: VecDeque<Bytes>,
}

impl<B> MessageBuffer<B> {
    /// Wraps the body of a request. `message_bytes_max` is the size limit for messages.
    pub(crate) fn new(body: B, message_bytes_max: usize) -> Self {
        let (heads, held, ready) = (Heads::default(), Vec::new(), VecDeque::new());
        Self { body, message_bytes_max, heads, held, ready }
    }

    /// Handles a piece. Returns it if it can be passed on at once.
    fn take(&mut self, mut piece: Bytes) -> Option<Bytes> {
        let after = self.heads.pass(&piece).after;
        let (missing, len) = self.heads.missing();
        let holds = missing > 0 && (PASSED_BYTES + 1..=self.message_bytes_max).contains(&len);
        if !holds {
            if self.held.is_empty() {
                return Some(piece);
            }
            self.ready.extend(self.held.drain(..));
            self.ready.push_back(piece);
            return None;
        }
        if after > 0 {
            self.ready.extend(self.held.drain(..));
            self.ready.push_back(piece.split_to(after));
        }
        self.held.push(piece);
        None
    }
}

impl<B: http_body::Body<Data = Bytes> + Unpin> http_body::Body for MessageBuffer<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        loop {
            if let Some(piece) = this.ready.pop_front() {
                return Poll::Ready(Some(Ok(Frame::data(piece))));
            }
            match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(piece) => {
                        if let Some(piece) = this.take(piece) {
                            return Poll::Ready(Some(Ok(Frame::data(piece))));
                        }
                    }
                    Err(frame) => return Poll::Ready(Some(Ok(frame))),
                },
                // The stream ended in the middle of a message. Pass the pieces on, so that the reader notices
                // this.
                None if !this.held.is_empty() => this.ready.extend(this.held.drain(..)),
                end => return Poll::Ready(end),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.held.is_empty() && self.ready.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 100_000;

    fn message(len: usize) -> Vec<u8> {
        let head = u32::try_from(len).expect("short").to_be_bytes();
        [&[0][..], &head, &vec![7; len]].concat()
    }

    /// Passes a body in pieces. Returns the number of resulting bytes after each piece.
    fn passed(bytes: &[u8], piece: usize) -> Vec<usize> {
        let mut buffer = MessageBuffer::new((), MAX);
        let mut out = Vec::new();
        let mut sum = 0;
        for piece in bytes.chunks(piece) {
            sum += buffer.take(Bytes::copy_from_slice(piece)).map_or(0, |piece| piece.len());
            sum += buffer.ready.drain(..).map(|piece| piece.len()).sum::<usize>();
            out.push(sum);
        }
        out
    }

    #[test]
    fn nothing_of_a_large_message_passes_before_its_end() {
        let bytes = message(50_000);
        let passed = passed(&bytes, 1000);
        let (last, before) = passed.split_last().expect("there are pieces");
        assert_eq!(*last, bytes.len());
        assert!(before.iter().all(|sum| *sum == 0), "{before:?}");
    }

    #[test]
    fn whole_messages_pass_however_their_bytes_are_cut() {
        let bytes = [message(3), message(20_000), message(0), message(9000)].concat();
        let announced = [bytes.clone(), message(50_000)[..100].to_vec()].concat();
        for piece in [1, 7, 4096, 30_000, 100_000] {
            assert_eq!(passed(&bytes, piece).last(), Some(&bytes.len()), "pieces of {piece}");
            let out = passed(&announced, piece).last().copied().expect("there are pieces");
            assert!((bytes.len()..bytes.len() + 5).contains(&out), "{out} with pieces of {piece}");
        }
    }

    #[test]
    fn a_message_beyond_the_limit_passes_so_that_it_is_rejected() {
        assert_eq!(passed(&message(MAX + 1)[..100], 50), [50, 100]);
    }
}
