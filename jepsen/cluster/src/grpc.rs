//! Sends the operations of a history over gRPC, and converts the replies.

use checker::op::{self, Operation, Reply};
use checker::wire;
use harness::Channel;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::kv_client::KvClient;
use mainstay_proto::etcdserverpb::lease_client::LeaseClient;
use tonic::Status;
use tonic::codegen::tokio_stream::{self, StreamExt};

pub(crate) async fn ask(channel: Channel, operation: &Operation) -> Result<Reply, Status> {
    let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let mut leases = LeaseClient::new(channel);
    Ok(match operation {
        Operation::Put(put) => wire::put_reply(kv.put(wire::put(put)).await?.get_ref()),
        Operation::Range(range) => wire::range_reply(kv.range(wire::range(range)).await?.get_ref()),
        Operation::DeleteRange(delete) => {
            wire::delete_range_reply(kv.delete_range(wire::delete_range(delete)).await?.get_ref())
        }
        Operation::Txn(txn) => wire::txn_reply(kv.txn(wire::txn(txn)).await?.get_ref()),
        &Operation::Compact(op::Compact { revision, physical }) => {
            let reply = kv.compact(pb::CompactionRequest { revision, physical }).await?;
            wire::compact_reply(reply.get_ref())
        }
        &Operation::LeaseGrant(op::LeaseGrant { id, ttl }) => {
            let reply = leases.lease_grant(pb::LeaseGrantRequest { id, ttl }).await?;
            wire::grant_reply(reply.get_ref())
        }
        &Operation::LeaseRevoke(op::LeaseRevoke { id }) => {
            wire::revoke_reply(leases.lease_revoke(pb::LeaseRevokeRequest { id }).await?.get_ref())
        }
        &Operation::LeaseKeepAlive(op::LeaseKeepAlive { id }) => {
            let requests = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
            let reply = leases.lease_keep_alive(requests).await?.into_inner().next().await;
            let reply = reply.ok_or_else(|| Status::unavailable("the stream has ended"))??;
            wire::keep_alive_reply(&reply)
        }
        other => unreachable!("no workload has {other:?}"),
    })
}
