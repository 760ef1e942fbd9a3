//! Decodes and checks transactions.
//!
//! A transaction within all of etcd's limits can have a million operations, because they can be
//! nested. Each one needs a few bytes in the message, and hundreds afterwards. So the operations
//! are counted and charged before the message is decoded, and a background thread decodes and
//! checks a large transaction.

use std::convert::Infallible;
use std::task::{Context, Poll};

use bytes::Bytes;
use mainstay_budget::Charge;
use mainstay_command::Txn;
use mainstay_net::grpc::no_memory;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::kv_server::KvServer;
use mainstay_proto::{TXN_DEPTH_MAX, Undecoded, decode};
use mainstay_runtime::BoxFuture;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::codec::CompressionEncoding::Gzip;
use tonic::{Request, Response, Status};
use tower_service::Service;

use super::{Api, ServedBy, fail};

/// The memory charged per operation or comparison. It covers the decoded and converted forms, the
/// validation and the outcome.
const OPERATION_BYTES: usize = 1 << 10;
/// A transaction with more operations and comparisons than this is decoded on a background thread.
const INLINE_OPERATIONS_MAX: usize = 512;
/// If a transaction has more protobuf fields than this, even counting its operations is left to a
/// background thread.
const INLINE_FIELDS_MAX: usize = 4 * INLINE_OPERATIONS_MAX;

/// The protobuf field numbers on the path to a nested transaction: `TxnRequest.success`,
/// `TxnRequest.failure` and `RequestOp.request_txn`.
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const REQUEST_TXN: u32 = 4;

/// Counts the operations and comparisons of an encoded transaction, including nested ones, without
/// decoding it. Gives up and returns `None` after `fields_max` protobuf fields.
fn count_operations(txn: &[u8], mut fields_max: usize) -> Option<usize> {
    // `open` is a stack with the unread bytes of each nested message. Its levels alternate between
    // `TxnRequest` and `RequestOp`.
    let mut open = vec![txn];
    let mut count = 0;
    while let Some(rest) = open.last_mut() {
        if rest.is_empty() {
            open.pop();
            continue;
        }
        // If a field is malformed, assume the worst case of one operation per two bytes. The
        // decoder may allocate a lot before it notices the error.
        let Some((number, content)) = next_field(rest) else { return Some(txn.len() / 2) };
        fields_max = fields_max.checked_sub(1)?;

        let depth = open.len();
        let is_txn = depth % 2 == 1;
        if is_txn {
            count += 1;
        }
        let leads_on =
            if is_txn { number == SUCCESS || number == FAILURE } else { number == REQUEST_TXN };
        // Bound the stack. Deeper levels need no count, because the decoder's depth limit is lower.
        if leads_on && depth < 64 * TXN_DEPTH_MAX {
            open.push(content);
        }
    }
    Some(count)
}

/// Consumes the next protobuf field of `message`. Returns the field's number and its content, which
/// is empty unless the field is length-delimited. Returns `None` if the field is malformed.
fn next_field<'a>(message: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (number, kind) = decode_key(message).ok()?;
    if kind != WireType::LengthDelimited {
        skip_field(kind, number, message, DecodeContext::default()).ok()?;
        return Some((number, &[]));
    }
    let length = decode_varint(message).ok()?.try_into().ok()?;
    Some((number, message.split_off(..length)?))
}

/// The service `etcdserverpb.KV`. Unlike the generated one, it does not decode transactions before
/// their handler runs.
#[derive(Clone)]
pub struct KvService {
    /// The generated service, which handles all methods except `Txn`.
    pub others: KvServer<Api>,
    /// The handler of transactions.
    pub api: Api,
}

impl<B> Service<http::Request<B>> for KvService
where
    B: http_body::Body<Error: Into<axum::BoxError> + Send> + Send + 'static,
{
    type Response = http::Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        if request.uri().path() != "/etcdserverpb.KV/Txn" {
            return self.others.call(request);
        }
        let grpc = tonic::server::Grpc::new(Undecoded::<pb::TxnResponse>::default());
        let mut grpc = grpc
            .accept_compressed(Gzip)
            .send_compressed(Gzip)
            .max_decoding_message_size(usize::MAX);
        let method = TxnMethod(self.api.clone());
        Box::pin(async move { Ok(grpc.unary(method, request).await) })
    }
}

struct TxnMethod(Api);

impl tonic::server::UnaryService<Bytes> for TxnMethod {
    type Response = pb::TxnResponse;
    type Future = BoxFuture<'static, Result<Response<pb::TxnResponse>, Status>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        Box::pin(self.0.clone().undecoded_txn(request))
    }
}

struct Decoded {
    txn: Txn,
    is_linearizable: bool,
    /// Pays for the operations of `txn`.
    charge: Charge,
}

impl Api {
    /// Serves a transaction that is still encoded: counts its operations, reserves memory for them,
    /// and only then decodes, validates and runs it.
    pub(super) async fn undecoded_txn(
        self,
        request: Request<Bytes>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let message = request.into_inner();
        let handle = &self.handle;
        let counted = count_operations(&message, INLINE_FIELDS_MAX)
            .filter(|count| *count <= INLINE_OPERATIONS_MAX);
        let count = if let Some(count) = counted {
            count
        } else {
            // A large transaction is costly even to count, so reject unauthenticated callers first.
            handle.authenticated(&caller).await.map_err(fail)?;
            let message = message.clone();
            let count = move || count_operations(&message, usize::MAX).unwrap_or(usize::MAX);
            handle.chunk(&caller, count).await.map_err(fail)?
        };
        let charge =
            caller.claim.reserve(count.saturating_mul(OPERATION_BYTES)).await.map_err(no_memory)?;

        let ops_max = handle.limits().txn_ops_max;
        let convert = move || {
            let request = decode::<pb::TxnRequest>(message)?;
            let is_linearizable = !super::kv::is_serializable(&request);
            let txn = super::convert::txn(request, ops_max)?;
            Ok::<_, Status>(Decoded { txn, is_linearizable, charge })
        };
        let Decoded { txn, is_linearizable, charge } = if counted.is_some() {
            convert()?
        } else {
            handle.job(&caller, convert).await.map_err(fail)??
        };

        // Keep the memory charged until the request ends, because the response may hold some of it
        // until the client has read everything.
        charge.keep();
        self.checked_txn(&caller, txn, is_linearizable).await
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn operations_are_counted_at_every_level_and_values_are_not_mistaken_for_them() {
        use pb::request_op::Request;
        let op = |request| pb::RequestOp { request: Some(request) };
        let value = Bytes::from([SUCCESS as u8 * 8 + 2, 0].repeat(500));
        let put = op(Request::RequestPut(pb::PutRequest { value, ..Default::default() }));
        let inner = pb::TxnRequest {
            compare: vec![Default::default(); 2],
            success: vec![put; 3],
            failure: vec![Default::default(); 5],
        };
        let outer = pb::TxnRequest {
            failure: vec![op(Request::RequestTxn(inner)); 7],
            ..Default::default()
        };
        let bytes = outer.encode_to_vec();
        assert_eq!(count_operations(&bytes, usize::MAX), Some(7 + 7 * 10));
        assert_eq!(count_operations(&bytes, 50), None);
        assert_eq!(
            count_operations(&bytes[..bytes.len() - 1], usize::MAX),
            Some((bytes.len() - 1) / 2)
        );
    }
}
