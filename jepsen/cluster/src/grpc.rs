//! Sends the operations of a history over gRPC, and converts the replies.

use checker::blob::Blob;
use checker::op::{self, Operation, Reply};
use harness::Channel;
use mainstay_proto::etcdserverpb::kv_client::KvClient;
use mainstay_proto::etcdserverpb::lease_client::LeaseClient;
use mainstay_proto::etcdserverpb::{self as pb, request_op, response_op};
use mainstay_proto::mvccpb;
use tonic::Status;
use tonic::codegen::tokio_stream::{self, StreamExt};

/// Sends an operation and returns the reply.
pub async fn ask(channel: Channel, operation: &Operation) -> Result<Reply, Status> {
    use request_op::Request;
    let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let mut leases = LeaseClient::new(channel);
    Ok(match *operation {
        Operation::Compact(op::Compact { revision, physical }) => {
            let reply =
                kv.compact(pb::CompactionRequest { revision, physical }).await?.into_inner();
            Reply::Compact(op::PlainReply { header: header(reply.header) })
        }
        Operation::LeaseGrant(op::LeaseGrant { id, ttl }) => {
            let reply = leases.lease_grant(pb::LeaseGrantRequest { id, ttl }).await?.into_inner();
            Reply::LeaseGrant(op::LeaseGrantReply {
                header: header(reply.header),
                id: reply.id,
                ttl: reply.ttl,
            })
        }
        Operation::LeaseRevoke(op::LeaseRevoke { id }) => {
            let reply = leases.lease_revoke(pb::LeaseRevokeRequest { id }).await?.into_inner();
            Reply::LeaseRevoke(op::PlainReply { header: header(reply.header) })
        }
        Operation::LeaseKeepAlive(op::LeaseKeepAlive { id }) => {
            let requests = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
            let reply = leases.lease_keep_alive(requests).await?.into_inner().next().await;
            let reply = reply.ok_or_else(|| Status::unavailable("the stream has ended"))??;
            Reply::LeaseKeepAlive(op::LeaseKeepAliveReply {
                header: header(reply.header),
                ttl: reply.ttl,
            })
        }
        _ => match to_request(operation) {
            Request::RequestPut(put) => put_reply(kv.put(put).await?.into_inner()),
            Request::RequestRange(range) => range_reply(kv.range(range).await?.into_inner()),
            Request::RequestDeleteRange(delete) => {
                delete_reply(kv.delete_range(delete).await?.into_inner())
            }
            Request::RequestTxn(txn) => txn_reply(kv.txn(txn).await?.into_inner()),
        },
    })
}

fn to_request(operation: &Operation) -> request_op::Request {
    let bytes = |blob: &Blob| blob.to_vec().into();
    match operation {
        Operation::Put(put) => request_op::Request::RequestPut(pb::PutRequest {
            key: bytes(&put.key),
            value: bytes(&put.value),
            prev_kv: put.prev_kv,
            lease: put.lease,
            ..Default::default()
        }),
        Operation::Range(range) => request_op::Request::RequestRange(pb::RangeRequest {
            key: bytes(&range.key),
            range_end: bytes(&range.range_end),
            serializable: range.serializable,
            ..Default::default()
        }),
        Operation::DeleteRange(delete) => {
            request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: bytes(&delete.key),
                range_end: bytes(&delete.range_end),
                prev_kv: delete.prev_kv,
            })
        }
        Operation::Txn(txn) => request_op::Request::RequestTxn(pb::TxnRequest {
            compare: txn.compare.iter().map(to_compare).collect(),
            success: txn.success.iter().map(to_inner).collect(),
            failure: txn.failure.iter().map(to_inner).collect(),
        }),
        other => unreachable!("no workload has {other:?} here"),
    }
}

fn to_inner(operation: &Operation) -> pb::RequestOp {
    pb::RequestOp { request: Some(to_request(operation)) }
}

fn to_compare(compare: &op::Compare) -> pb::Compare {
    use pb::compare::{CompareTarget, TargetUnion};
    let (target, union) = match &compare.target {
        op::Target::Mod(revision) => (CompareTarget::Mod, TargetUnion::ModRevision(*revision)),
        op::Target::Value(value) => {
            (CompareTarget::Value, TargetUnion::Value(value.to_vec().into()))
        }
        other => unreachable!("this workload does not compare {other:?}"),
    };
    pb::Compare {
        result: pb::compare::CompareResult::Equal.into(),
        target: target.into(),
        key: compare.key.to_vec().into(),
        target_union: Some(union),
        ..Default::default()
    }
}

/// Converts the header to the history's form.
pub fn header(header: Option<pb::ResponseHeader>) -> op::Header {
    let header = header.unwrap_or_default();
    op::Header { revision: header.revision, member: header.member_id, term: header.raft_term }
}

/// Converts a key to the history's form.
pub fn key_value(kv: mvccpb::KeyValue) -> op::KeyValue {
    op::KeyValue {
        key: Blob::new(&kv.key),
        value: Blob::new(&kv.value),
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}

fn put_reply(put: pb::PutResponse) -> Reply {
    Reply::Put(op::PutReply { header: header(put.header), prev_kv: put.prev_kv.map(key_value) })
}

fn range_reply(range: pb::RangeResponse) -> Reply {
    Reply::Range(op::RangeReply {
        header: header(range.header),
        kvs: range.kvs.into_iter().map(key_value).collect(),
        more: range.more,
        count: range.count,
    })
}

fn delete_reply(delete: pb::DeleteRangeResponse) -> Reply {
    Reply::DeleteRange(op::DeleteRangeReply {
        header: header(delete.header),
        deleted: delete.deleted,
        prev_kvs: delete.prev_kvs.into_iter().map(key_value).collect(),
    })
}

fn txn_reply(txn: pb::TxnResponse) -> Reply {
    let responses = txn.responses.into_iter().filter_map(|response| {
        Some(match response.response? {
            response_op::Response::ResponsePut(put) => put_reply(put),
            response_op::Response::ResponseRange(range) => range_reply(range),
            response_op::Response::ResponseDeleteRange(delete) => delete_reply(delete),
            response_op::Response::ResponseTxn(txn) => txn_reply(txn),
        })
    });
    Reply::Txn(op::TxnReply {
        header: header(txn.header),
        succeeded: txn.succeeded,
        responses: responses.collect(),
    })
}
