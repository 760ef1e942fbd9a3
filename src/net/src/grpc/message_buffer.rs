//! Reads the messages of a request, and charges each one before it is allocated.
//!
//! tonic would allocate a message as soon as it has read its length, and decompress it without
//! regard to the budget, so it only gets whole, uncompressed messages from here:
//! 1. The length is checked against the limit. A client with a large message must have
//!    authenticated ([`Intake::authenticate`]).
//! 2. The memory for the message and for its decoded form is reserved. Meanwhile, the stream's
//!    window holds the client back.
//! 3. The message is collected. A compressed one passes these steps once more, with the length from
//!    its gzip trailer.
//!
//! tonic keeps its buffer until the stream ends, so the request stays charged for its largest
//! message.

use std::future::poll_fn;
use std::io::Read;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use bytes::{Buf, Bytes};
use flate2::bufread::GzDecoder;
use http_body::Frame;
use mainstay_budget::{Charge, Claim, PREPAID};
use mainstay_runtime::{BoxFuture, yield_now};
use tonic::Status;

use super::no_memory;

/// The length of a message header. It contains a flag for compression and the length of the
/// message.
const HEAD: usize = 5;
/// The values of the flag for compression.
const PLAIN: u8 = 0;
const COMPRESSED: u8 = 1;
/// The maximum length of a message that a client may send without having authenticated.
const SMALL_BYTES: usize = 64 << 10;
/// The number of bytes that are decompressed before other tasks get their turn.
const INFLATED_BYTES_PER_TURN: u64 = 128 << 10;
/// The estimated memory of a gzip decompressor.
const INFLATER_BYTES: usize = 64 << 10;

/// The size limit and memory cost of the incoming messages of one gRPC call.
pub struct Intake {
    /// The maximum length of a message, before and after its decompression.
    pub bytes_max: usize,
    /// The worst-case bytes of memory per encoded byte, for a message and its decoded form
    /// together.
    pub expansion: usize,
    /// Checks that the client may send messages longer than `SMALL_BYTES`. It is awaited once,
    /// before the first such message. `None` skips the check.
    pub authenticate: Option<BoxFuture<'static, Result<(), Status>>>,
}

/// A request body that yields each gRPC message once it is complete and charged to the budget.
pub(crate) struct MessageBuffer<B>(State<B>);

enum State<B> {
    /// Between two messages.
    Between(Reader<B>),
    /// Inside a message that takes the slow path.
    Inside(BoxFuture<'static, (Reader<B>, Result<Bytes, BoxError>)>),
    Ended,
}

struct Reader<B> {
    body: B,
    intake: Intake,
    accepts_gzip: bool,
    /// How many more messages may be read.
    messages_left: u64,
    /// The bytes that have arrived and were not passed on.
    rest: Bytes,
    charge: Charge,
    /// The bytes that stay charged for the largest message so far, because tonic keeps its buffer.
    kept: usize,
}

impl<B> Drop for Reader<B> {
    fn drop(&mut self) {
        // tonic's buffer outlives this reader, so leave `kept` charged until the request ends.
        self.charge.set(self.kept.min(self.charge.bytes()));
        std::mem::take(&mut self.charge).keep();
    }
}

impl<B> MessageBuffer<B> {
    pub(crate) fn new(body: B, intake: Intake, accepts_gzip: bool, claim: &Claim) -> Self {
        Self(State::Between(Reader {
            body,
            intake,
            accepts_gzip,
            messages_left: u64::MAX,
            rest: Bytes::new(),
            charge: claim.charge(0),
            kept: 0,
        }))
    }

    /// Ignores whatever follows the first message, as grpc-go does in a unary call. tonic would
    /// decode it, and would not run the method until the client has ended its stream.
    pub(crate) fn end_after_first_message(&mut self) {
        if let State::Between(reader) = &mut self.0 {
            reader.messages_left = 1;
        }
    }
}

impl<B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Unpin> Reader<B> {
    /// Waits until there are bytes. Returns `false` at the end of the body.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, BoxError>> {
        while self.rest.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)) else {
                return Poll::Ready(Ok(false));
            };
            self.rest = frame.map_err(Into::into)?.into_data().unwrap_or_default();
        }
        Poll::Ready(Ok(true))
    }

    /// The fast path, which nearly all messages take. Returns the next message if it is small,
    /// uncompressed and complete, and can be charged without waiting.
    fn take_simple(&mut self) -> Option<Bytes> {
        let (&[flag, length @ ..], arrived) = self.rest.split_first_chunk::<HEAD>()?;
        let length = u32::from_be_bytes(length) as usize;
        let is_complete = length <= arrived.len();
        let is_small = length <= SMALL_BYTES.min(self.intake.bytes_max);
        if flag != PLAIN || !is_complete || !is_small {
            return None;
        }

        let cost = length.saturating_mul(self.intake.expansion);
        self.charge_if_small(cost);
        let is_covered = self.charge.try_cover(cost);
        if !is_covered {
            return None;
        }
        self.kept = self.kept.max(cost);
        Some(self.rest.split_to(HEAD + length))
    }

    /// The slow path. Reads the next message, and waits for its data and its memory as needed.
    async fn take(&mut self) -> Result<Bytes, BoxError> {
        let mut message = Vec::new();
        self.collect(&mut message, HEAD).await?;
        let flag = message[0];
        let length = (&message[1..]).get_u32() as usize;
        self.check_head(flag, length)?;

        self.afford(length, 0).await?;
        self.collect(&mut message, HEAD + length).await?;
        if flag == COMPRESSED {
            message = self.inflate(&message[HEAD..]).await?;
        }

        let cost = (message.len() - HEAD).saturating_mul(self.intake.expansion);
        self.kept = self.kept.max(cost);
        Ok(message.into())
    }

    /// Rejects a message that is too long, or in an encoding that the call has not announced.
    fn check_head(&self, flag: u8, length: usize) -> Result<(), Status> {
        if flag == COMPRESSED && !self.accepts_gzip {
            let words = "grpc: compressed flag set with identity or empty encoding";
            return Err(Status::internal(words));
        }
        if flag != PLAIN && flag != COMPRESSED {
            let words = format!("grpc: received unexpected payload format {flag}");
            return Err(Status::internal(words));
        }
        let most = self.intake.bytes_max;
        if length > most {
            let words = format!("grpc: received message larger than max ({length} vs. {most})");
            return Err(Status::resource_exhausted(words));
        }
        Ok(())
    }

    /// Reserves the memory to buffer and decode a message of `length` bytes, plus `more` bytes.
    /// Before the first large message, it also authenticates the client.
    async fn afford(&mut self, length: usize, more: usize) -> Result<(), Status> {
        if length > SMALL_BYTES
            && let Some(authenticate) = self.intake.authenticate.take()
        {
            authenticate.await?;
        }
        // Our copy of the message and tonic's copy briefly coexist, hence a factor of at least 2.
        // Our copy is freed before decoding, so it does not add to `expansion`.
        let cost = length.saturating_mul(self.intake.expansion.max(2)).saturating_add(more);
        self.charge_if_small(cost);
        self.charge.cover(cost).await.map_err(no_memory)
    }

    /// Grows the charge to `cost` bytes without asking the budget, if `cost` is at most `PREPAID`.
    ///
    /// A message that would not wait as a new request does not wait on a busy stream either, where
    /// the responses have used up the prepaid bytes. Otherwise, a request to create or cancel a
    /// watch could stay in the budget's queue while the stream's events overtake it.
    fn charge_if_small(&mut self, cost: usize) {
        if cost <= PREPAID {
            self.charge.set(cost.max(self.charge.bytes()));
        }
    }

    /// Appends bytes from the body until `message` is `length` bytes long.
    async fn collect(&mut self, message: &mut Vec<u8>, length: usize) -> Result<(), BoxError> {
        while message.len() < length {
            let has_bytes = poll_fn(|cx| self.poll_fill(cx)).await?;
            if !has_bytes {
                return Err(Status::internal("unexpected EOF").into());
            }
            let missing = length - message.len();
            let piece = self.rest.split_to(self.rest.len().min(missing));
            // Allocate the full length only after enough data has arrived, so that a length prefix
            // alone cannot cause a large allocation.
            if message.len() + piece.len() >= length.min(SMALL_BYTES) {
                message.reserve_exact(missing);
            }
            message.extend_from_slice(&piece);
            self.charge.claim().note_progress();
        }
        Ok(())
    }

    /// Decompresses a message, and returns it with a new gRPC prefix.
    ///
    /// The last four bytes of gzip data are the uncompressed length of its last member (RFC 1952,
    /// section 2.3.1). There is rarely another member, so we first reserve memory for this length.
    async fn inflate(&mut self, packed: &[u8]) -> Result<Vec<u8>, Status> {
        let trailer = packed.last_chunk().ok_or_else(|| cannot_inflate("unexpected EOF"))?;
        let mut room = u32::from_le_bytes(*trailer) as usize;
        let most = self.intake.bytes_max.min(u32::MAX as usize);
        let mut message = vec![PLAIN; HEAD];
        let mut inflater = None;
        while room <= most {
            self.afford(room, packed.len() + INFLATER_BYTES).await?;
            let inflater = inflater.get_or_insert_with(|| GzDecoder::new(packed));
            // Ask for one extra byte, to detect data that does not fit.
            inflate_up_to(inflater, &mut message, HEAD + room + 1).await?;

            let length = message.len() - HEAD;
            if length <= room {
                let length = u32::try_from(length).expect("`most` fits");
                message[1..HEAD].copy_from_slice(&length.to_be_bytes());
                return Ok(message);
            }
            room = (2 * room).min(most).max(length);
        }
        let words = format!("grpc: received message after decompression larger than max {most}");
        Err(Status::resource_exhausted(words))
    }
}

/// Appends the output of `inflater` to `message`, until it ends or `message` has `length` bytes.
async fn inflate_up_to(
    inflater: &mut GzDecoder<&[u8]>,
    message: &mut Vec<u8>,
    length: usize,
) -> Result<(), Status> {
    message.reserve_exact(length - message.len());
    loop {
        let wanted = INFLATED_BYTES_PER_TURN.min((length - message.len()) as u64);
        let inflated = inflater.take(wanted).read_to_end(message).map_err(cannot_inflate)?;
        let has_member_ended = (inflated as u64) < wanted;
        let rest = *inflater.get_ref();
        if message.len() == length || (has_member_ended && rest.is_empty()) {
            return Ok(());
        }
        if has_member_ended {
            *inflater = GzDecoder::new(rest);
        }
        // Also yield between members, because a message may consist of thousands of empty ones.
        yield_now().await;
    }
}

fn cannot_inflate(why: impl std::fmt::Display) -> Status {
    Status::internal(format!("grpc: failed to decompress the received message: {why}"))
}

impl<B> http_body::Body for MessageBuffer<B>
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Unpin + Send + 'static,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let state = &mut self.get_mut().0;
        loop {
            match state {
                State::Ended => return Poll::Ready(None),
                State::Inside(reading) => {
                    let (reader, message) = ready!(reading.as_mut().poll(cx));
                    *state = if message.is_ok() { State::Between(reader) } else { State::Ended };
                    return Poll::Ready(Some(message.map(Frame::data)));
                }
                State::Between(reader) => {
                    reader.charge.set(reader.kept);
                    if reader.messages_left == 0 {
                        return Poll::Ready(None);
                    }
                    let has_bytes = ready!(reader.poll_fill(cx))?;
                    if !has_bytes {
                        return Poll::Ready(None);
                    }
                    reader.messages_left -= 1;
                    if let Some(message) = reader.take_simple() {
                        return Poll::Ready(Some(Ok(Frame::data(message))));
                    }
                    // The slow path is a future that owns the reader, and returns it at its end.
                    if let State::Between(mut reader) = std::mem::replace(state, State::Ended) {
                        *state = State::Inside(Box::pin(async move {
                            let message = reader.take().await;
                            (reader, message)
                        }));
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use http_body::Body as _;
    use http_body_util::StreamBody;
    use mainstay_budget::{Budget, Pool};
    use tonic::codegen::tokio_stream::{self, StreamExt as _};

    use super::*;

    /// Returns the messages of a client that has sent `bytes` and keeps its stream open.
    fn unfinished(
        bytes: Vec<u8>,
    ) -> MessageBuffer<impl http_body::Body<Data = Bytes, Error = BoxError> + Unpin + Send> {
        let frames = tokio_stream::iter([Ok(Frame::data(Bytes::from(bytes)))]);
        let body = StreamBody::new(frames.chain(tokio_stream::pending()));
        let intake = Intake { bytes_max: 1000, expansion: 1, authenticate: None };
        MessageBuffer::new(body, intake, true, &Claim::default())
    }

    #[test]
    fn a_unary_request_ends_with_its_first_message() {
        let mut messages = unfinished(vec![0, 0, 0, 0, 1, 7, 0xff]);
        messages.end_after_first_message();
        let mut cx = Context::from_waker(Waker::noop());
        assert!(matches!(Pin::new(&mut messages).poll_frame(&mut cx), Poll::Ready(Some(Ok(_)))));
        assert!(matches!(Pin::new(&mut messages).poll_frame(&mut cx), Poll::Ready(None)));
    }

    #[test]
    fn a_compressed_message_may_have_several_members() {
        let mut packed = Vec::new();
        for member in [&[7; 600][..], &[7; 400], &[]] {
            let mut encoder = flate2::bufread::GzEncoder::new(member, flate2::Compression::fast());
            encoder.read_to_end(&mut packed).expect("memory");
        }
        let length = u32::try_from(packed.len()).expect("short").to_be_bytes();
        let mut messages = unfinished([&[COMPRESSED][..], &length, &packed].concat());
        let mut cx = Context::from_waker(Waker::noop());
        let next =
            (0..100).map(|_| Pin::new(&mut messages).poll_frame(&mut cx)).find(Poll::is_ready);
        let Some(Poll::Ready(Some(Ok(frame)))) = next else { panic!("the message is complete") };
        let expected = [&[PLAIN][..], &1000_u32.to_be_bytes(), &[7; 1000]].concat();
        assert_eq!(frame.into_data().expect("a message"), expected);
    }

    #[test]
    fn only_long_messages_wait_for_the_memory_that_responses_hold() {
        crate::tests::run(|rt| async move {
            // Requests have room for 8 MiB, and a neighbour holds most of it.
            let account = Budget::new(&rt, 10 << 20, 0).account(Pool::Clients, "client");
            let _neighbour = account.claim().charge(7 << 20);
            let is_read = |length: u32, frame_bytes| {
                let claim = account.claim();
                let _responses = claim.charge(100_000);
                let message = [&[0][..], &length.to_be_bytes(), &vec![0; length as usize]].concat();
                let frame = |part| Ok::<_, BoxError>(Frame::data(Bytes::copy_from_slice(part)));
                let frames: Vec<_> = message.chunks(frame_bytes).map(frame).collect();
                let intake = Intake { bytes_max: 1 << 20, expansion: 9, authenticate: None };
                let body = StreamBody::new(tokio_stream::iter(frames));
                let mut messages = MessageBuffer::new(body, intake, false, &claim);
                let next =
                    Pin::new(&mut messages).poll_frame(&mut Context::from_waker(Waker::noop()));
                matches!(next, Poll::Ready(Some(Ok(_))))
            };
            assert!(is_read(100, usize::MAX) && is_read(100, 50));
            assert!(!is_read(10_000, usize::MAX));
        });
    }
}
