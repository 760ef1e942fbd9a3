//! Makes each message of a stream one HTTP/1.1 chunk or one WebSocket frame, as it is with etcd.
//! Clients such as etcd3gw parse each of these as a JSON document.
//!
//! A chunk begins with its length. Keeping the whole text would take a copy of each large event for
//! each watcher, whereas all watchers share the encoded event. Instead, we translate a long message
//! twice: once to measure its text, and again while the client reads it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures_util::Stream;
use mainstay_budget::Claim;
use mainstay_net::Chunk;
use tonic::Status;

use super::super::writer::{Arrived, Writer};
use super::{LINE_END, Messages, Piece, failure};

/// An encoded message of up to this size was charged as a whole before it came here, so keeping it
/// takes no further memory. A larger one may come in slices from a file that exceeds the memory.
const CHARGED_BYTES_MAX: usize = 4 << 20;

/// The number of pieces that are measured before the task yields.
const PIECES_PER_TURN: usize = 32;

/// The messages of a stream, and its error if it fails.
pub(in super::super) struct Lines {
    messages: Messages,
    state: State,
}

enum State {
    /// The next piece begins a message.
    Between,
    /// This piece begins a message.
    Begun(Piece),
    /// The rest of the encoded message is arriving. `first` is the beginning of its text.
    Receiving {
        first: Bytes,
    },
    Measuring(Box<Measurement>),
    /// There is no memory for the whole encoded message, so each piece is a chunk. That suits most
    /// clients, whereas an error suits none.
    InPieces,
    Ended,
}

struct Measurement {
    first: Bytes,
    /// Produces the text after `first` for the client.
    rest: Rest,
    /// A copy of `rest`, which has produced `bytes` so far.
    trial: Rest,
    bytes: usize,
}

/// Translates the rest of a message that has arrived completely.
#[derive(Clone)]
struct Rest {
    /// `None` after the last piece.
    writer: Option<Writer>,
    encoded: Arrived,
    claim: Claim,
}

impl Iterator for Rest {
    type Item = Result<Bytes, Status>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut text = Vec::new();
        let written = self.writer.as_mut()?.write(&mut self.encoded, &mut text);
        if matches!(written, Ok(true)) {
            self.writer = None;
            text.extend_from_slice(LINE_END);
        }
        // Otherwise the budget would take a slow reader of a long chunk for a stalled one.
        self.claim.note_progress();
        Some(written.map(|_| text.into()))
    }
}

impl Lines {
    /// `first` is the piece that was already read from `messages`.
    pub(in super::super) fn new(messages: Messages, first: Piece) -> Self {
        Self { messages, state: State::Begun(first) }
    }

    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Chunk>, Status>> {
        loop {
            let chunk = match &mut self.state {
                State::Between => {
                    let next = ready!(self.messages.poll_next(cx))?;
                    self.state = next.map_or(State::Ended, State::Begun);
                    None
                }
                State::Begun(piece) => {
                    let piece = Piece { text: std::mem::take(&mut piece.text), ..*piece };
                    self.begin(piece)
                }
                State::Receiving { first } => {
                    let rest = ready!(poll_rest(&mut self.messages, cx))?;
                    let first = std::mem::take(first);
                    let measurement = Measurement { first, trial: rest.clone(), rest, bytes: 0 };
                    self.state = State::Measuring(Box::new(measurement));
                    None
                }
                State::Measuring(measurement) => {
                    let chunk = ready!(measurement.poll(cx))?;
                    self.state = State::Between;
                    Some(chunk)
                }
                State::InPieces => {
                    let piece = ready!(self.messages.poll_next(cx))?.ok_or_else(truncated)?;
                    if piece.is_last {
                        self.state = State::Between;
                    }
                    Some(Chunk::whole(piece.text.into(), piece.is_last))
                }
                State::Ended => return Poll::Ready(Ok(None)),
            };
            if chunk.is_some() {
                return Poll::Ready(Ok(chunk));
            }
        }
    }

    /// Decides how the message with this first piece is sent. Returns a chunk if one is ready.
    fn begin(&mut self, piece: Piece) -> Option<Chunk> {
        let first = Bytes::from(piece.text);
        let Some(writer) = &self.messages.message else {
            self.state = State::Between;
            return Some(Chunk::whole(first, /* ends_message */ true));
        };

        // This only asks the budget. `Messages` charges for the bytes as they arrive.
        let bytes = writer.bytes_left();
        let has_memory =
            bytes <= CHARGED_BYTES_MAX || self.messages.claim.charge(0).try_cover(bytes);
        if has_memory {
            self.state = State::Receiving { first };
            return None;
        }
        self.state = State::InPieces;
        Some(Chunk::whole(first, /* ends_message */ false))
    }
}

/// Waits until the current message has arrived, and takes it out of `messages`.
fn poll_rest(messages: &mut Messages, cx: &mut Context<'_>) -> Poll<Result<Rest, Status>> {
    let bytes = messages.message.as_ref().map_or(0, Writer::bytes_left);
    while messages.arrived.remaining() < bytes {
        let has_more = ready!(messages.poll_receive(cx))?;
        if !has_more {
            return Poll::Ready(Err(truncated()));
        }
    }
    let encoded = messages.arrived.split_to(bytes);
    Poll::Ready(Ok(Rest {
        writer: messages.message.take(),
        encoded,
        claim: messages.claim.clone(),
    }))
}

fn truncated() -> Status {
    Status::internal("the response ends within a message")
}

impl Measurement {
    /// Measures some more pieces, and returns the message once its length is known.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Chunk, Status>> {
        for _ in 0..PIECES_PER_TURN {
            let Some(piece) = self.trial.next() else {
                let later = self.rest.clone().map(|piece| piece.expect("the trial has succeeded"));
                let chunk = Chunk::lazy(self.first.clone(), Box::new(later), self.bytes);
                return Poll::Ready(Ok(chunk));
            };
            self.bytes += piece?.len();
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl Stream for Lines {
    type Item = Result<Chunk, axum::Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let status = match ready!(self.poll_chunk(cx)) {
            Ok(chunk) => return Poll::Ready(chunk.map(Ok)),
            Err(status) => status,
        };
        // Only an aborted response can tell the client that a message is truncated.
        let has_sent_part = matches!(self.state, State::InPieces);
        self.state = State::Ended;
        Poll::Ready(Some(if has_sent_part {
            Err(axum::Error::new(status))
        } else {
            Ok(Chunk::whole(failure(&status).into(), /* ends_message */ true))
        }))
    }
}
