//! Clears the alarm of a switch in the way that a follower of etcd forwards a request: as a Raft
//! message to a peer port. That needs no password, so it works after the command has died.

use mainstay_datadir::live_etcd::Inspection;
use mainstay_identity::switch::Attempt;
use mainstay_net::request;
use mainstay_peer::transport::target;
use mainstay_proto::etcdserverpb::alarm_request::AlarmAction;
use mainstay_proto::{etcdserverpb as pb, raftpb};
use mainstay_runtime::timeout;
use prost::Message as _;

use super::{Board, PEER_TIMEOUT};

/// `MsgProp` in etcd's `raftpb.MessageType`.
const PROPOSAL: u64 = 2;

/// The fields of etcd's `raftpb.Message` that a proposal needs.
#[derive(prost::Message)]
struct Proposal {
    #[prost(uint64, tag = "1")]
    kind: u64,
    #[prost(uint64, tag = "2")]
    to: u64,
    #[prost(uint64, tag = "3")]
    from: u64,
    #[prost(message, repeated, tag = "7")]
    entries: Vec<raftpb::Entry>,
}

/// Proposes to clear the alarm, in the name of the member `etcd`, which runs etcd 3.`minor`. A
/// proposal may get lost, and the next decision then repeats it.
pub(super) async fn lift(board: &Board, etcd: &Inspection, minor: u64, attempt: Attempt) {
    let runtime = &board.runtime;
    // Any member will do, and the one at our own URL may not be reachable from here.
    let pick = |count: usize| runtime.random_u64() as usize % count.max(1);
    let Some(seat) = etcd.seats.get(pick(etcd.seats.len())) else { return };
    let Some(url) = seat.peer_urls.get(pick(seat.peer_urls.len())) else { return };
    let Ok((address, tls)) = target(url, board.dial.as_ref()) else { return };

    let alarm = pb::AlarmRequest {
        action: AlarmAction::Deactivate.into(),
        member_id: attempt.0,
        alarm: pb::AlarmType::Corrupt.into(),
    };
    let command = pb::InternalRaftRequest {
        header: Some(pb::RequestHeader { id: attempt.0, ..Default::default() }),
        alarm: Some(alarm),
        ..Default::default()
    };
    let entry = raftpb::Entry { data: Some(command.encode_to_vec().into()), ..Default::default() };
    let from = etcd.member.0;
    let body = Proposal { kind: PROPOSAL, to: seat.id.0, from, entries: vec![entry] };
    let body = body.encode_to_vec();
    let headers = format!(
        "X-Etcd-Cluster-ID: {:x}\r\nX-Server-From: {from:x}\r\nX-Server-Version: 3.{minor}.0\r\n\
         X-Min-Cluster-Version: 3.0.0\r\n",
        etcd.cluster.0
    );
    let sent = request(runtime, &address, tls.as_ref(), "POST /raft", &headers, &body);
    drop(timeout(runtime, PEER_TIMEOUT / 2, sent).await);
}
