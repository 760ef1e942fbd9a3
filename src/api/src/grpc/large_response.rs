//! Large responses. Background threads read and encode them, because doing so on the serving thread
//! would delay all its other requests.
//!
//! gRPC sends a message's length first, so a response may take two passes. The first builds a
//! [`Draft`]: it encodes all keys to find the length, and keeps the leading chunks while the budget
//! has spare memory. The second reads the remaining keys again, at the client's pace. Both passes
//! see the same revision, so they produce the same bytes.

use bytes::{Bytes, BytesMut};
use mainstay_budget::Charge;
use mainstay_command::{
    KeyValue, LaterOf, LongRange, OpOutcome, RangeChunk, Rejection, TxnOutcome,
};
use mainstay_errors::status::rejected;
use mainstay_member::frontend::{CHUNK_BYTES, Caller, Chunked};
use mainstay_net::grpc::encoded::Encoded;
use mainstay_net::grpc::no_memory;
use mainstay_proto::etcdserverpb as pb;
use mainstay_runtime::{Executor, buggify, yield_now};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, message};
use tokio::sync::mpsc;
use tonic::{Response, Status};

use super::send_timeout::{Aborted, SendTimeout};
use super::{Api, convert, fail};

/// Responses with at least this many bytes of keys and values are encoded on another thread.
pub(super) const LARGE_BYTES: usize = 256 << 10;

/// How many operations of a transaction are encoded before the task yields.
const OUTCOMES_PER_TURN: usize = 256;

/// The protobuf field numbers of `TxnResponse.responses` and of the variants of `ResponseOp`.
const RESPONSES: u32 = 3;
const RESPONSE_RANGE: u32 = 1;
const RESPONSE_PUT: u32 = 2;
const RESPONSE_DELETE_RANGE: u32 = 3;
const RESPONSE_TXN: u32 = 4;

/// Estimates the memory of a transaction's response. A deferred range always counts as large.
fn txn_weight(outcome: &TxnOutcome) -> usize {
    let of = |op: &OpOutcome| match op {
        OpOutcome::Range(range) => KeyValue::weight(&range.kvs),
        OpOutcome::Put { prev, .. } => KeyValue::weight(prev.as_slice()),
        OpOutcome::DeleteRange { prevs, .. } => KeyValue::weight(prevs),
        OpOutcome::Txn(inner) => txn_weight(inner),
        OpOutcome::Later(_) => LARGE_BYTES,
    };
    outcome.responses.iter().map(|op| of(op) + KeyValue::OVERHEAD_BYTES).sum()
}

/// What the log says about a response. Get it from [`Summary::of`], because the message of a large
/// response is only a placeholder.
#[derive(Clone, Debug, Default)]
pub(super) struct Summary {
    /// The number of keys in each range, without those of nested transactions.
    pub(super) range_counts: Vec<usize>,
    /// The length of the encoded message.
    pub(super) bytes: usize,
}

impl Summary {
    pub(super) fn of<M: Summarised>(response: &Response<M>) -> Self {
        let encoded = response.extensions().get::<Self>().cloned();
        encoded.unwrap_or_else(|| response.get_ref().summary())
    }
}

/// A message that can be a large response.
pub(super) trait Summarised: Message + Default + 'static {
    fn range_counts(&self) -> Vec<usize> {
        Vec::new()
    }

    fn summary(&self) -> Summary {
        Summary { range_counts: self.range_counts(), bytes: self.encoded_len() }
    }
}

impl Summarised for pb::RangeResponse {
    fn range_counts(&self) -> Vec<usize> {
        vec![self.kvs.len()]
    }
}

impl Summarised for pb::TxnResponse {
    fn range_counts(&self) -> Vec<usize> {
        let count = |op: &pb::ResponseOp| match &op.response {
            Some(pb::response_op::Response::ResponseRange(range)) => Some(range.kvs.len()),
            _ => None,
        };
        self.responses.iter().filter_map(count).collect()
    }
}

impl Summarised for pb::PutResponse {}
impl Summarised for pb::DeleteRangeResponse {}
impl Summarised for pb::LeaseTimeToLiveResponse {}
impl Summarised for pb::LeaseLeasesResponse {}

/// Wraps an already encoded message in a response. `net` sends those bytes in place of the empty
/// `M`.
fn encoded_response<M: Default>(encoded: Encoded, summary: Summary) -> Response<M> {
    let mut response = Response::new(M::default());
    response.extensions_mut().insert(encoded);
    response.extensions_mut().insert(summary);
    response
}

/// Encodes key-value pairs as the field `kvs`, `prev_kv` or `prev_kvs`, depending on `of`.
fn keys(of: LaterOf, kvs: Vec<KeyValue>) -> Bytes {
    let tag = if matches!(of, LaterOf::DeleteRange(_)) { 3 } else { 2 };
    let kvs: Vec<_> = kvs.into_iter().map(convert::key_value).collect();
    let mut bytes = Vec::with_capacity(message::encoded_len_repeated(tag, &kvs));
    message::encode_repeated(tag, &kvs, &mut bytes);
    bytes.into()
}

/// Encodes the fields of a response that come before its keys.
fn head(of: LaterOf, header: Option<pb::ResponseHeader>) -> Bytes {
    let bytes = match of {
        LaterOf::Range => pb::RangeResponse { header, ..Default::default() }.encode_to_vec(),
        LaterOf::Put => pb::PutResponse { header, prev_kv: None }.encode_to_vec(),
        LaterOf::DeleteRange(deleted) => {
            let deleted = i64::try_from(deleted).unwrap_or(i64::MAX);
            pb::DeleteRangeResponse { header, deleted, prev_kvs: Vec::new() }.encode_to_vec()
        }
    };
    bytes.into()
}

/// A part of a message.
enum Part {
    Bytes(Bytes),
    /// Keys that were not kept in memory, and are read again while sending.
    Keys {
        of: LaterOf,
        rest: Box<dyn LongRange>,
        /// Pays for the sort state of `rest`.
        _charge: Charge,
    },
}

/// One chunk of a range in the first pass.
struct EncodedChunk {
    bytes: Bytes,
    key_count: usize,
    /// Whether `bytes` are the fields that follow the last key.
    is_end: bool,
    /// A copy of the read from before this chunk.
    fork: Option<Box<dyn LongRange>>,
}

impl EncodedChunk {
    fn read(range: &mut dyn LongRange, of: LaterOf, forks: bool) -> Result<Self, Rejection> {
        let fork = forks.then(|| range.fork());
        let chunk = range.next_chunk()?;
        let is_end = matches!(chunk, RangeChunk::End { .. });
        let key_count = if let RangeChunk::Keys(kvs) = &chunk { kvs.len() } else { 0 };
        let bytes = match chunk {
            RangeChunk::Keys(kvs) => keys(of, kvs),
            RangeChunk::End { count, more } if of == LaterOf::Range => end(count, more),
            RangeChunk::End { .. } => Bytes::new(),
        };
        Ok(Self { bytes, key_count, is_end, fork })
    }
}

/// A response whose encoded length is known, although some of its keys may not be in memory.
#[derive(Default)]
struct Draft {
    bytes: usize,
    parts: Vec<Part>,
    /// See [`Summary::range_counts`].
    range_counts: Vec<usize>,
}

impl Draft {
    fn push(&mut self, bytes: Bytes) {
        self.bytes += bytes.len();
        if !bytes.is_empty() {
            self.parts.push(Part::Bytes(bytes));
        }
    }

    /// Appends `message` as a length-delimited protobuf field with the number `tag`.
    fn field(&mut self, tag: u32, message: Self) {
        let mut head = BytesMut::new();
        encode_key(tag, WireType::LengthDelimited, &mut head);
        encode_varint(message.bytes as u64, &mut head);
        self.push(head.freeze());
        self.bytes += message.bytes;
        self.parts.extend(message.parts);
    }
}

/// A long range that another thread reads in chunks.
pub(super) struct ChunkedRange {
    range: Chunked<Box<dyn LongRange>>,
    /// Pays for the state that the read keeps between chunks, for example for sorting.
    working: Charge,
    /// The memory for the next chunk, if it is reserved already.
    next: Option<Charge>,
}

impl ChunkedRange {
    /// Runs `read` on a background thread to get the next chunk. `read` may also encode the chunk:
    /// the returned charge covers both the keys and their encoding.
    pub(super) async fn next<T: Send + 'static>(
        &mut self,
        read: impl FnOnce(&mut dyn LongRange) -> Result<T, Rejection> + Send + 'static,
    ) -> Result<(T, Charge), Status> {
        let mut charge = self.next.take().unwrap_or_else(|| self.working.split(0));
        charge.cover(CHUNK_BYTES).await.map_err(no_memory)?;
        let chunk = self.range.next(move |range| read(&mut **range)).await.map_err(fail)?;
        Ok((chunk.map_err(|rejection| rejected(&rejection))?, charge))
    }
}

/// Resizes `charge` to the length of `bytes`, and attaches it so that dropping the bytes releases
/// it.
fn charged(bytes: Bytes, mut charge: Charge) -> Bytes {
    charge.set(bytes.len());
    charge.attach(bytes)
}

impl Api {
    /// Prepares a long range for reading in chunks, and reserves the memory for that. `first` is
    /// the charge that `Handle::range` has already reserved, if the read came from there.
    pub(super) async fn chunked(
        &self,
        caller: &Caller,
        range: Box<dyn LongRange>,
        first: Option<Charge>,
    ) -> Result<ChunkedRange, Status> {
        let working_bytes = range.working_bytes();
        // Reserve the working memory and the first chunk in one step. With two steps, requests
        // could each get their working memory, and then all deadlock waiting for a chunk.
        let mut next = first.unwrap_or_else(|| caller.claim.charge(0));
        next.cover(working_bytes + CHUNK_BYTES).await.map_err(no_memory)?;
        let working = next.split(working_bytes);
        Ok(ChunkedRange { range: self.handle.chunked(caller, range), working, next: Some(next) })
    }

    /// Builds the response for a long range, or for the previous values of a write. The keys are
    /// read in chunks, interleaved with other long reads. `first` is any memory already reserved
    /// for the read.
    pub(super) async fn long_range<M: Default>(
        &self,
        caller: &Caller,
        of: LaterOf,
        range: Box<dyn LongRange>,
        first: Option<Charge>,
    ) -> Result<Response<M>, Status> {
        let header = self.header(range.revision());
        let draft = self.draft_range(caller, of, range, header, first).await?;
        Ok(self.send(caller, draft))
    }

    /// Encodes the whole range once to find the response's length, which gRPC sends first.
    ///
    /// Encoded chunks stay in the draft while there is spare memory. When that runs out, the draft
    /// gets a copy of the read's cursor instead, and `stream` later rereads the keys from there.
    async fn draft_range(
        &self,
        caller: &Caller,
        of: LaterOf,
        range: Box<dyn LongRange>,
        header: Option<pb::ResponseHeader>,
        first: Option<Charge>,
    ) -> Result<Draft, Status> {
        let mut draft = Draft::default();
        draft.push(head(of, header));
        let has_spare = || !buggify!("responses_do_not_fit") && caller.claim.has_spare(CHUNK_BYTES);
        // Keep the first chunk only if it is already paid for or there is spare memory, because a
        // transaction may have thousands of ranges.
        let mut fits = first.is_some() || has_spare();
        let mut has_rest = false;
        let mut range = self.chunked(caller, range, first).await?;
        let mut has_begun = false;
        let mut keys_so_far = 0;
        loop {
            // Fork the read before the first chunk that is not kept, so that `stream` can reread
            // from this position.
            let begins_rest = !fits && !has_rest;
            let (chunk, charge) =
                range.next(move |range| EncodedChunk::read(range, of, begins_rest)).await?;
            let EncodedChunk { bytes, key_count, is_end, fork } = chunk;
            if let Some(rest) = fork {
                let state_bytes = if has_begun { range.working.bytes() } else { 0 };
                draft.parts.push(Part::Keys {
                    of,
                    rest,
                    _charge: caller.claim.charge(state_bytes),
                });
                has_rest = true;
            }
            has_begun = true;
            keys_so_far += key_count;

            if is_end {
                if of == LaterOf::Range {
                    draft.range_counts.push(keys_so_far);
                }
                draft.push(bytes);
                return Ok(draft);
            }
            if has_rest {
                // Only count this chunk's length. `stream` reads it again when sending.
                draft.bytes += bytes.len();
            } else if !bytes.is_empty() {
                draft.push(charged(bytes, charge));
                fits = has_spare();
            }
        }
    }

    /// Turns a draft into a response. If some keys must be read again, a new task streams the body.
    fn send<M: Default>(&self, caller: &Caller, draft: Draft) -> Response<M> {
        let Draft { bytes, parts, range_counts } = draft;
        let summary = Summary { range_counts, bytes };
        if parts.iter().all(|part| matches!(part, Part::Bytes(_))) {
            let pieces = parts.into_iter().filter_map(|part| match part {
                Part::Bytes(bytes) => Some(bytes),
                Part::Keys { .. } => None,
            });
            return encoded_response(Encoded::new(pieces.collect()), summary);
        }
        let (pieces, stream) = mpsc::channel(1);
        let api = self.clone();
        let caller = caller.clone();
        self.handle.runtime().spawn(Executor::Serve, "large response", async move {
            let sent = tokio::select! {
                biased;
                () = pieces.closed() => return,
                sent = api.stream(&caller, parts, &pieces) => sent,
            };
            if let Err(Aborted::Failed(status)) = sent {
                // A send error only means that the client is gone.
                let _ = pieces.send(Err(status)).await;
            }
        });
        encoded_response(Encoded::streamed(bytes, stream), summary)
    }

    /// Sends the parts of a draft while the client reads them.
    async fn stream(
        &self,
        caller: &Caller,
        parts: Vec<Part>,
        pieces: &mpsc::Sender<Result<Bytes, Status>>,
    ) -> Result<(), Aborted> {
        let mut send_timeout = SendTimeout::new(self.handle.runtime());
        for part in parts {
            let (of, mut range) = match part {
                Part::Bytes(bytes) => {
                    send_timeout.send(pieces, bytes.len(), Ok(bytes)).await?;
                    continue;
                }
                Part::Keys { of, rest, _charge } => (of, self.chunked(caller, rest, None).await?),
            };
            let read_chunk = move |range: &mut dyn LongRange| match range.next_chunk()? {
                RangeChunk::Keys(kvs) => Ok(Some(keys(of, kvs))),
                // The trailing fields (`count` and `more`) are already in the draft.
                RangeChunk::End { .. } => Ok(None),
            };
            while let (Some(bytes), charge) = range.next(read_chunk).await? {
                send_timeout.send(pieces, bytes.len(), Ok(charged(bytes, charge))).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn txn_response(
        &self,
        caller: &Caller,
        outcome: TxnOutcome,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let header = self.header(outcome.revision);
        let weight = txn_weight(&outcome);
        if weight < LARGE_BYTES {
            return Ok(Response::new(convert::txn_response(outcome, header)));
        }
        if !outcome.has_later() {
            let make = move || convert::txn_response(outcome, header);
            return self.build_offloaded(caller, weight, make).await;
        }
        let draft = self.draft_txn(caller, outcome, header).await?;
        Ok(self.send(caller, draft))
    }

    /// Like `draft_range`, for a transaction with deferred ranges. The future is boxed because
    /// nested transactions recurse.
    fn draft_txn<'a>(
        &'a self,
        caller: &'a Caller,
        outcome: TxnOutcome,
        header: Option<pb::ResponseHeader>,
    ) -> std::pin::Pin<Box<dyn Future<Output = Result<Draft, Status>> + Send + 'a>> {
        Box::pin(async move {
            let TxnOutcome { succeeded, responses, .. } = outcome;
            let head = pb::TxnResponse { header, succeeded, responses: Vec::new() };
            let mut draft = Draft::default();
            draft.push(head.encode_to_vec().into());
            for (at, response) in (1..).zip(responses) {
                if at % OUTCOMES_PER_TURN == 0 {
                    yield_now().await;
                }
                let mut op = Draft::default();
                match response {
                    OpOutcome::Later(later) => {
                        let header = convert::inner_header(later.revision().0);
                        let inner =
                            self.draft_range(caller, later.of, later.begin(), header, None).await?;
                        let tag = match later.of {
                            LaterOf::Range => RESPONSE_RANGE,
                            LaterOf::Put => RESPONSE_PUT,
                            LaterOf::DeleteRange(_) => RESPONSE_DELETE_RANGE,
                        };
                        draft.range_counts.extend(&inner.range_counts);
                        op.field(tag, inner);
                    }
                    OpOutcome::Txn(inner) if inner.has_later() => {
                        let header = convert::inner_header(0);
                        let inner = self.draft_txn(caller, inner, header).await?;
                        op.field(RESPONSE_TXN, inner);
                    }
                    // Encode the other outcomes on this thread. Their size is bounded, because the
                    // store defers large reads.
                    response => {
                        if let OpOutcome::Range(range) = &response {
                            draft.range_counts.push(range.kvs.len());
                        }
                        let bytes = Bytes::from(convert::op_response(response).encode_to_vec());
                        op.push(caller.claim.charge(bytes.len()).attach(bytes));
                    }
                }
                draft.field(RESPONSES, op);
            }
            Ok(draft)
        })
    }

    /// Completes a transaction's outcome by reading, on a background thread, the long ranges that
    /// the store has deferred.
    pub(super) async fn settled(
        &self,
        caller: &Caller,
        outcome: TxnOutcome,
    ) -> Result<TxnOutcome, Status> {
        if !outcome.has_later() {
            return Ok(outcome);
        }
        let settled = self.handle.job(caller, move || outcome.settled()).await.map_err(fail)?;
        settled.map_err(|rejection| rejected(&rejection))
    }

    pub(super) async fn delete_response(
        &self,
        caller: &Caller,
        header: Option<pb::ResponseHeader>,
        deleted: u64,
        prevs: Vec<KeyValue>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let weight = KeyValue::weight(&prevs);
        let make = move || pb::DeleteRangeResponse {
            header,
            deleted: i64::try_from(deleted).unwrap_or(i64::MAX),
            prev_kvs: prevs.into_iter().map(convert::key_value).collect(),
        };
        self.build_offloaded(caller, weight, make).await
    }

    /// Builds a response with `make`. If `weight`, its estimated size in bytes, is large, a
    /// background thread builds and encodes it.
    pub(super) async fn build_offloaded<M: Summarised>(
        &self,
        caller: &Caller,
        weight: usize,
        make: impl FnOnce() -> M + Send + 'static,
    ) -> Result<Response<M>, Status> {
        if weight < LARGE_BYTES {
            return Ok(Response::new(make()));
        }
        Box::pin(self.encode_offloaded(caller, weight, make)).await
    }

    /// Builds and encodes a response of about `weight` bytes on a background thread.
    async fn encode_offloaded<M: Summarised>(
        &self,
        caller: &Caller,
        weight: usize,
        make: impl FnOnce() -> M + Send + 'static,
    ) -> Result<Response<M>, Status> {
        // The data is already in memory, so charge for it at once instead of waiting for room.
        let charge = caller.claim.charge(2 * weight);
        let encode = move || {
            let message = make();
            let bytes = charged(message.encode_to_vec().into(), charge);
            (bytes, message.summary())
        };
        let (bytes, summary) = self.handle.job(caller, encode).await.map_err(fail)?;
        Ok(encoded_response(Encoded::new(vec![bytes]), summary))
    }
}

/// Encodes the fields of a range that follow its keys.
fn end(count: u64, more: bool) -> Bytes {
    let count = i64::try_from(count).unwrap_or(i64::MAX);
    pb::RangeResponse { count, more, ..pb::RangeResponse::default() }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use mainstay_types::Revision;

    use super::*;

    #[test]
    fn a_draft_of_a_transaction_has_the_bytes_of_its_message() {
        let range = pb::RangeResponse {
            header: convert::inner_header(7),
            kvs: vec![stored("a"), stored("b")],
            more: true,
            count: 9,
        };
        let response = pb::response_op::Response::ResponseRange(range.clone());
        let header = convert::inner_header(8);
        let responses = vec![pb::ResponseOp { response: Some(response) }];
        let whole = pb::TxnResponse { header, succeeded: true, responses };

        let mut drafted = Draft::default();
        let header_only = pb::RangeResponse { header: range.header, ..Default::default() };
        drafted.push(header_only.encode_to_vec().into());
        for key in ["a", "b"] {
            let kv = KeyValue { key: key.into(), mod_revision: Revision(3), ..KeyValue::default() };
            drafted.push(keys(LaterOf::Range, vec![kv]));
        }
        drafted.push(end(9, true));
        let mut op = Draft::default();
        let mut txn = Draft::default();
        op.field(RESPONSE_RANGE, drafted);
        let head = pb::TxnResponse { header, succeeded: true, responses: Vec::new() };
        txn.push(head.encode_to_vec().into());
        txn.field(RESPONSES, op);
        let bytes: Vec<u8> = txn
            .parts
            .iter()
            .flat_map(|part| match part {
                Part::Bytes(bytes) => bytes.to_vec(),
                Part::Keys { .. } => unreachable!("everything is in memory"),
            })
            .collect();
        assert_eq!(txn.bytes, bytes.len());
        assert_eq!(pb::TxnResponse::decode(&bytes[..]), Ok(whole));
    }

    fn stored(key: &'static str) -> mainstay_proto::mvccpb::KeyValue {
        mainstay_proto::mvccpb::KeyValue { key: key.into(), mod_revision: 3, ..Default::default() }
    }
}
