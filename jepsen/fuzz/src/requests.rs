//! Fuzzes the conversion of client requests to commands, and the decoder for log entries.
//!
//! Every member applies a command by decoding it from the Raft log, so any command that a request
//! can produce must survive an encode/decode round trip unchanged.

use bytes::Bytes;
use mainstay_api::grpc::convert;
use mainstay_command::{Command, Op, RequestId};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::compare::TargetUnion;
use mainstay_proto::etcdserverpb::request_op::Request;
use prost::Message;

/// etcd's default for `--max-txn-ops`.
const TXN_OPS_MAX: usize = 128;

fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest {
        key: key.into(),
        value: "value".into(),
        lease: 7,
        prev_kv: true,
        ..Default::default()
    }
}

fn range(key: &'static str) -> pb::RangeRequest {
    let range_end = "z".into();
    let limit = 5;
    let revision = 3;
    pb::RangeRequest {
        key: key.into(),
        range_end,
        limit,
        revision,
        sort_order: 2,
        sort_target: 3,
        ..Default::default()
    }
}

fn delete(key: &'static str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into(), range_end: "\0".into(), prev_kv: true }
}

fn txn() -> pb::TxnRequest {
    let op = |request| pb::RequestOp { request: Some(request) };
    let compare = |target, target_union| {
        let target_union = Some(target_union);
        pb::Compare { result: 2, target, key: "k".into(), range_end: "l".into(), target_union }
    };
    let inner = pb::TxnRequest {
        success: vec![op(Request::RequestRange(range("b"))), op(Request::RequestPut(put("a")))],
        ..Default::default()
    };
    pb::TxnRequest {
        compare: vec![
            compare(2, TargetUnion::ModRevision(7)),
            compare(3, TargetUnion::Value("v".into())),
        ],
        success: vec![op(Request::RequestPut(put("b"))), op(Request::RequestTxn(inner))],
        failure: vec![op(Request::RequestDeleteRange(delete("c")))],
    }
}

/// Seed inputs for [`read`]. The first byte selects the type: put, range, delete range or txn.
pub(crate) fn corpus() -> Vec<Vec<u8>> {
    let requests = [
        put("a").encode_to_vec(),
        range("a").encode_to_vec(),
        delete("a").encode_to_vec(),
        txn().encode_to_vec(),
    ];
    (0_u8..).zip(requests).map(|(kind, request)| [vec![kind], request].concat()).collect()
}

/// Converts a request to a command, and checks the command's round trip.
pub(crate) fn read(input: &[u8]) -> Result<(), String> {
    let Some((kind, request)) = input.split_first() else { return Ok(()) };
    let op = match kind % 4 {
        0 => pb::PutRequest::decode(request).ok().and_then(|it| convert::put(it).ok()).map(Op::Put),
        1 => {
            // Reads don't go through the log, so there is no round trip to check.
            drop(pb::RangeRequest::decode(request).ok().map(convert::range));
            None
        }
        2 => {
            let request = pb::DeleteRangeRequest::decode(request).ok();
            request.and_then(|it| convert::delete_range(it).ok()).map(Op::DeleteRange)
        }
        _ => {
            let request = pb::TxnRequest::decode(request).ok();
            request.and_then(|it| convert::txn(it, TXN_OPS_MAX).ok()).map(Op::Txn)
        }
    };
    let Some(op) = op else { return Ok(()) };
    let command = Command {
        user: "u".to_owned(),
        auth_revision: 3,
        ..Command::unmarked(RequestId::anonymous(1), op)
    };
    check_round_trip(&command)
}

fn check_round_trip(command: &Command) -> Result<(), String> {
    let again =
        Command::decode(&command.encode()).map_err(|error| format!("{error}: {command:?}"))?;
    if again == *command { Ok(()) } else { Err(format!("{command:?} becomes {again:?}")) }
}

/// Seed inputs for [`read_entry`]: log entries with and without Mainstay's extension field.
pub(crate) fn entries() -> Vec<Vec<u8>> {
    let request = |kind: fn(&mut pb::InternalRaftRequest)| {
        let header = pb::RequestHeader {
            id: 9,
            username: "root".to_owned(),
            auth_revision: 2,
            ..Default::default()
        };
        let mut request = pb::InternalRaftRequest { header: Some(header), ..Default::default() };
        kind(&mut request);
        request.encode_to_vec()
    };
    let origin = mainstay_proto::internal::RequestOrigin {
        member: 5,
        boot: 3,
        sequence: 9,
        knows_enums: true,
    };
    let extension =
        mainstay_proto::internal::Extension { origin: Some(origin), ..Default::default() };
    let ours = pb::InternalRaftRequest {
        mainstay: Some(extension),
        put: Some(put("a")),
        ..Default::default()
    };
    vec![
        ours.encode_to_vec(),
        request(|it| it.put = Some(put("a"))),
        request(|it| it.delete_range = Some(delete("a"))),
        request(|it| it.txn = Some(txn())),
        request(|it| it.compaction = Some(pb::CompactionRequest { revision: 3, physical: true })),
        request(|it| it.lease_grant = Some(pb::LeaseGrantRequest { id: 7, ttl: 60 })),
        request(|it| it.alarm = Some(pb::AlarmRequest { action: 1, member_id: 5, alarm: 1 })),
        request(|it| it.auth_role_add = Some(pb::AuthRoleAddRequest { name: "r".to_owned() })),
    ]
}

/// Decodes a log entry, as received from a peer or read from disk, and checks its round trip.
pub(crate) fn read_entry(input: &[u8]) -> Result<(), String> {
    Command::decode(&Bytes::copy_from_slice(input))
        .map_or(Ok(()), |command| check_round_trip(&command))
}
