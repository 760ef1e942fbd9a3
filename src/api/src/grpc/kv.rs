//! `etcdserverpb.KV`: reads, writes, transactions, compaction.
//!
//! A linearizable read waits for a read barrier, and then this member serves it from its own store.
//! Writes go through the log. A transaction without writes is treated as a read. No code here holds
//! a lock across an await.

use std::pin::Pin;
use std::time::Duration;

use futures_util::StreamExt;
use mainstay_budget::Charge;
use mainstay_command::{
    KeyValue, LaterOf, LongRange, Op, Outcome, Range, RangeChunk, RangeOutcome, SortOrder,
    SortTarget, Txn,
};
use mainstay_member::frontend::Caller;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::kv_server::Kv;
use mainstay_runtime::{Executor, Instant};
use mainstay_store::mvcc::Read;
use prost::Message as _;
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::Stream;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::large_response::{LARGE_BYTES, Summarised, Summary};
use super::send_timeout::{Aborted, SendTimeout};
use super::{Api, ServedBy, convert, fail};

/// The values of the `prefix` field in the log line for a slow read.
const READ_ONLY_RANGE: &str = "read-only range ";
const READ_ONLY_TXN: &str = "read-only txn ";
const RESPONSE_OF: &str = "response of ";

fn unexpected(outcome: &Outcome) -> Status {
    Status::internal(format!("mainstay: the machine responded with {outcome:?}"))
}

/// Tells whether a transaction may skip the read barrier. Only ranges have a `serializable` flag,
/// so there must be at least one operation, and all must be serializable ranges. As in etcd, a
/// nested transaction never counts as serializable.
pub(super) fn is_serializable(request: &pb::TxnRequest) -> bool {
    use pb::request_op::Request;
    let mut ops = request.success.iter().chain(&request.failure).peekable();
    ops.peek().is_some()
        && ops.all(|op| matches!(&op.request, Some(Request::RequestRange(it)) if it.serializable))
}

/// Rejects the options that `RangeStream` does not support.
fn check_streamable(range: &Range) -> Result<(), Status> {
    // Only ascending key order may be requested. As in etcd, the order `None` is accepted with any
    // sort target.
    let (order, target) = range.sort;
    let allowed =
        order == SortOrder::None || (order == SortOrder::Ascend && target == SortTarget::Key);
    if !allowed {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }
    if [range.min_mod, range.max_mod, range.min_create, range.max_create] != [0; 4] {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

#[tonic::async_trait]
impl Kv for Api {
    /// Serves a read. A short result is returned directly. A long one is read and encoded in chunks
    /// on a background thread (`large_response.rs`).
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let serializable = request.get_ref().serializable;
        let kind = if serializable { ServedBy::Anyone } else { ServedBy::Voter };
        let began = self.handle.runtime().now();
        let caller = self.admit(&request, kind).await?;
        let range = convert::range(request.into_inner())?;
        let response = match self.handle.range(&caller, &range, !serializable).await {
            Ok((Read::Done(outcome), charge)) => {
                let header = self.header(outcome.revision);
                let mut response = Response::new(convert::range_response(outcome, header));
                if charge.bytes() >= LARGE_BYTES {
                    // Compressing a large response would block the serving thread for too long.
                    response.disable_compression();
                }
                Ok(response)
            }
            // Box this rare path to keep the handler's future small, because that future is copied
            // for every request.
            Ok((Read::Long(read), charge)) => {
                Box::pin(self.long_range(&caller, LaterOf::Range, read, Some(charge))).await
            }
            Err(error) => Err(fail(error)),
        };
        self.note_read(began, READ_ONLY_RANGE, || range.summary(), &response);
        response
    }

    type RangeStreamStream =
        Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let request = request.into_inner();
        let serializable = request.serializable;
        let range = convert::range(request)?;
        check_streamable(&range)?;
        let (read, charge) =
            self.handle.range(&caller, &range, !serializable).await.map_err(fail)?;
        let guard = self.handle.stream_guard(&caller).map_err(fail)?;

        let (chunks, stream) = mpsc::channel(2);
        let api = self.clone();
        self.handle.runtime().spawn(Executor::Serve, "range stream", async move {
            let permit =
                || guard.check(|auth, who| auth.permits_read(who, &range.range)).map_err(fail);
            let sent = tokio::select! {
                biased;
                () = chunks.closed() => return,
                sent = api.stream_range(&caller, read, charge, &chunks, &permit) => sent,
            };
            if let Err(status) = sent {
                let _ = chunks.send(Err(status)).await;
            }
        });
        Ok(Response::new(Box::pin(
            ReceiverStream::new(stream).map(|next| next.map(|(chunk, _charge)| chunk)),
        )))
    }

    /// Validates a put, proposes it to Raft, and responds once this member has applied it.
    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let put = convert::put(request.into_inner())?;
        match self.handle.propose(&caller, Op::Put(put)).await.map_err(fail)? {
            Outcome::Put { revision, prev } => Ok(Response::new(pb::PutResponse {
                header: self.header(revision),
                prev_kv: prev.map(convert::key_value),
            })),
            // The put is applied, but reading its `prev_kv` was deferred until now.
            Outcome::Later(later) => {
                let read = self.long_range(&caller, later.of, later.begin(), None);
                Box::pin(self.read_after_write("put", read)).await
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let delete = convert::delete_range(request.into_inner())?;
        match self.handle.propose(&caller, Op::DeleteRange(delete)).await.map_err(fail)? {
            Outcome::DeleteRange { revision, deleted, prevs } => {
                self.delete_response(&caller, self.header(revision), deleted, prevs).await
            }
            // The delete is applied, but reading its `prev_kvs` was deferred until now.
            Outcome::Later(later) => {
                let read = self.long_range(&caller, later.of, later.begin(), None);
                Box::pin(self.read_after_write("delete_range", read)).await
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        // `KvService` routes network requests directly to `undecoded_txn`. Any other caller takes
        // the same path by re-encoding its request.
        self.clone().undecoded_txn(request.map(|txn| txn.encode_to_vec().into())).await
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let pb::CompactionRequest { revision, physical } = request.into_inner();
        let compacted = self.handle.propose(&caller, Op::Compact { revision, physical }).await;
        if physical {
            self.handle.wait_for_compaction(&caller).await.map_err(fail)?;
        }
        match compacted.map_err(fail)? {
            Outcome::Compact { revision } => {
                Ok(Response::new(pb::CompactionResponse { header: self.header(revision) }))
            }
            other => Err(unexpected(&other)),
        }
    }
}

impl Api {
    /// Serves a transaction that is already decoded and validated.
    pub(super) async fn checked_txn(
        &self,
        caller: &Caller,
        txn: Txn,
        linearizable: bool,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        if !txn.is_read_only() {
            let (outcome, _charge) =
                self.handle.txn(caller, txn, linearizable).await.map_err(fail)?;
            let reads_now = outcome.has_later();
            let response = self.txn_response(caller, outcome);
            if reads_now {
                return Box::pin(self.read_after_write("txn", response)).await;
            }
            return response.await;
        }
        let began = self.handle.runtime().now();
        let compares = txn.compares.len();
        let success = txn.success.len();
        let failure = txn.failure.len();
        let response = match self.handle.txn(caller, txn, linearizable).await {
            Ok((outcome, _charge)) => self.txn_response(caller, outcome).await,
            Err(error) => Err(fail(error)),
        };
        let request = || format!("compare:<{compares}> success:<{success}> failure:<{failure}>");
        self.note_read(began, READ_ONLY_TXN, request, &response);
        response
    }

    /// Records a read in the metrics, and logs it in etcd's format if it was slow. `request`
    /// formats the request for that log line.
    fn note_read<M: Summarised>(
        &self,
        began: Instant,
        prefix: &'static str,
        request: impl FnOnce() -> String,
        response: &Result<Response<M>, Status>,
    ) {
        let metrics = self.handle.metrics();
        let took = self.handle.runtime().now() - began;
        let is_txn = prefix == READ_ONLY_TXN;
        let kind = if is_txn { "ReadonlyTxn" } else { "Range" };
        metrics.requests.observe(kind, response.is_ok(), took);
        if !is_txn {
            metrics.range.of(response.is_ok()).observe(took);
        }
        let describe = |summary: &Summary| describe(summary, is_txn);
        self.warn_if_slow(took, prefix, request, response, describe);
    }

    /// Awaits `read`, which reads the keys that the response to a write has left for later, and
    /// logs it if it was slow.
    async fn read_after_write<M: Summarised>(
        &self,
        request: &'static str,
        read: impl Future<Output = Result<Response<M>, Status>>,
    ) -> Result<Response<M>, Status> {
        let began = self.handle.runtime().now();
        let response = read.await;
        let took = self.handle.runtime().now() - began;
        let describe = |summary: &Summary| format!("size:{}", summary.bytes);
        self.warn_if_slow(took, RESPONSE_OF, || request.to_owned(), &response, describe);
        response
    }

    fn warn_if_slow<M: Summarised>(
        &self,
        took: Duration,
        prefix: &'static str,
        request: impl FnOnce() -> String,
        response: &Result<Response<M>, Status>,
        describe: impl FnOnce(&Summary) -> String,
    ) {
        let expected = self.handle.limits().slow_read;
        if took <= expected {
            return;
        }

        self.handle.metrics().slow_applies.inc();
        let error = response.as_ref().err().map(Status::message);
        let summary = response.as_ref().map(Summary::of);
        let response = summary.map(|it| describe(&it)).unwrap_or_default();
        tracing::warn!(
            ?took,
            "expected-duration" = ?expected,
            prefix,
            request = request(),
            response,
            error,
            "apply request took too long"
        );
    }
}

/// Formats a response for the log as etcd does.
fn describe(summary: &Summary, is_txn: bool) -> String {
    let Summary { range_counts, bytes } = summary;
    let counts: Vec<_> =
        range_counts.iter().map(|count| format!("range_response_count:{count}")).collect();
    let counts = counts.join(" ");
    if is_txn {
        format!("responses:<{counts}> size:{bytes}")
    } else {
        format!("{counts} size:{bytes}")
    }
}

type Chunks = mpsc::Sender<Result<(pb::RangeStreamResponse, Charge), Status>>;

/// Checks that the client may still read the range.
type Permit<'a> = &'a (dyn Fn() -> Result<(), Status> + Sync);

fn chunk(response: pb::RangeResponse) -> pb::RangeStreamResponse {
    pb::RangeStreamResponse { range_response: Some(response) }
}

/// Cuts a response into chunks of about `bytes_max` bytes. The last chunk also has the header, the
/// count and `more`.
fn cut(mut response: pb::RangeResponse, bytes_max: usize) -> Vec<pb::RangeResponse> {
    let mut chunks = Vec::new();
    let mut chunk = Vec::new();
    let mut bytes = 0;
    for kv in std::mem::take(&mut response.kvs) {
        if bytes >= bytes_max {
            let kvs = std::mem::take(&mut chunk);
            chunks.push(pb::RangeResponse { kvs, ..pb::RangeResponse::default() });
            bytes = 0;
        }
        bytes += kv.key.len() + kv.value.len() + 32;
        chunk.push(kv);
    }
    chunks.push(pb::RangeResponse { kvs: chunk, ..response });
    chunks
}

impl Api {
    /// Sends a range in chunks. All chunks show the same revision, and the last one also has the
    /// header, the count and `more`. For a slow client, this member keeps only a few chunks in
    /// memory.
    ///
    /// NB: The header must come together with the last key, as in etcd. Kubernetes stops reading
    /// once it has as many keys as it has asked for.
    ///
    /// NB: A sort applies to the whole range. etcd sorts each chunk separately, and so loses or
    /// repeats keys.
    async fn stream_range(
        &self,
        caller: &Caller,
        read: Read,
        charge: Charge,
        chunks: &Chunks,
        permit: Permit<'_>,
    ) -> Result<(), Status> {
        let bytes_max = self.handle.limits().request_bytes_max;
        let mut send_timeout = SendTimeout::new(self.handle.runtime());
        let range = match read {
            Read::Done(outcome) => {
                let header = self.header(outcome.revision);
                let all = cut(convert::range_response(outcome, header), bytes_max);
                return send_chunks(all, charge, chunks, &mut send_timeout, permit).await;
            }
            Read::Long(read) => read,
        };
        let header = self.header(range.revision());
        let mut range = self.chunked(caller, range, Some(charge)).await?;
        // The last key that was read, and its charge. We hold it back until we know whether more
        // follow.
        let mut held = Vec::new();
        let mut held_charge = caller.claim.charge(0);
        loop {
            let (chunk, charge) = range.next(|range| range.next_chunk()).await?;
            match chunk {
                RangeChunk::Keys(more_kvs) => {
                    let mut kvs = held;
                    kvs.extend(more_kvs);
                    held = kvs.pop().into_iter().collect();
                    held_charge.set(KeyValue::weight(&held));
                    if kvs.is_empty() {
                        continue;
                    }
                    let outcome = RangeOutcome { kvs, ..RangeOutcome::default() };
                    let part = cut(convert::range_response(outcome, None), bytes_max);
                    send_chunks(part, charge, chunks, &mut send_timeout, permit).await?;
                }
                RangeChunk::End { count, more } => {
                    let outcome = RangeOutcome { kvs: held, count, more, ..Default::default() };
                    let last = vec![convert::range_response(outcome, header)];
                    drop(charge);
                    return send_chunks(last, held_charge, chunks, &mut send_timeout, permit).await;
                }
            }
        }
    }
}

/// Sends chunks at the client's pace, and rechecks the client's permission before each one.
/// `charge` is split among the chunks, so that memory is released as they are sent.
async fn send_chunks(
    part: Vec<pb::RangeResponse>,
    mut charge: Charge,
    to: &Chunks,
    send_timeout: &mut SendTimeout,
    permit: Permit<'_>,
) -> Result<(), Status> {
    let weight = |response: &pb::RangeResponse| {
        response.encoded_len() + response.kvs.len() * KeyValue::OVERHEAD_BYTES
    };
    charge.set(part.iter().map(weight).sum());
    for response in part {
        permit()?;
        let bytes = response.encoded_len();
        let charge = charge.split(weight(&response));
        match send_timeout.send(to, bytes, Ok((chunk(response), charge))).await {
            Ok(()) => {}
            Err(Aborted::Failed(status)) => return Err(status),
            Err(Aborted::ClientGone) => break,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mainstay_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn only_serializable_ranges_skip_the_read_barrier() {
        use pb::request_op::Request::{RequestRange, RequestTxn};
        let range =
            |serializable| RequestRange(pb::RangeRequest { serializable, ..Default::default() });
        let txn = |ops: Vec<_>| pb::TxnRequest {
            compare: vec![pb::Compare::default()],
            success: Vec::new(),
            failure: ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect(),
        };
        assert!(is_serializable(&txn(vec![range(true), range(true)])));
        assert!(!is_serializable(&txn(vec![range(true), range(false)])));
        assert!(!is_serializable(&txn(Vec::new())));
        assert!(!is_serializable(&txn(vec![range(true), RequestTxn(txn(Vec::new()))])));
    }

    #[test]
    fn a_cut_response_keeps_every_key_in_order_and_ends_with_the_header() {
        let kv = |n: u8| KeyValue {
            key: vec![n].into(),
            value: vec![0; 67].into(),
            ..KeyValue::default()
        };
        for (keys, bytes_max, sizes) in
            [(0, 100, vec![0]), (1, 100, vec![1]), (5, 200, vec![2, 2, 1]), (4, 1, vec![1; 4])]
        {
            let kvs: Vec<_> = (0..keys).map(kv).collect();
            let header = Some(pb::ResponseHeader { revision: 9, ..Default::default() });
            let response = pb::RangeResponse { header, kvs: kvs.clone(), more: true, count: 77 };
            let chunks = cut(response, bytes_max);
            assert_eq!(chunks.iter().map(|chunk| chunk.kvs.len()).collect::<Vec<_>>(), sizes);
            let (last, others) = chunks.split_last().expect("one at least");
            assert!(last.header.is_some() && last.more && last.count == 77);
            assert!(others.iter().all(|it| it.header.is_none() && !it.more && it.count == 0));
            assert_eq!(chunks.into_iter().flat_map(|chunk| chunk.kvs).collect::<Vec<_>>(), kvs);
        }
    }
}
