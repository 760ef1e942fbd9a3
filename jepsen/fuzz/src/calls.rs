//! Well-formed calls to a running member, with a random message. The fuzzer would rarely get past
//! the framing and gzip by itself.
//!
//! The first byte of an input chooses the method. The second one says how to blow the rest up, so
//! that a short input can stand for a long request.

use std::io::Write;

use harness::frame;
use mainstay_proto::{etcdserverpb as pb, internal as wire};
use prost::Message;

use crate::member::{self, Port};
use crate::{gateway, peers, ports, requests};

/// The most bytes of messages on one connection. More would exceed the first window of HTTP/2.
const WINDOW: usize = 65_535;
/// The most bytes that a message has before it is compressed. This is just within the member's
/// default limit.
const MESSAGE_BYTES_MAX: usize = 2_000_000;
/// The most bytes in the repeated part of a JSON body.
const JSON_BYTES_MAX: usize = 256 << 10;

/// The services and their methods. The first four methods have the order of [`requests::corpus`].
const SERVICES: &[(&str, &str)] = &[
    ("etcdserverpb.KV", "Put Range DeleteRange Txn RangeStream Compact"),
    ("etcdserverpb.Watch", "Watch"),
    ("etcdserverpb.Lease", "LeaseGrant LeaseKeepAlive LeaseLeases LeaseRevoke LeaseTimeToLive"),
    (
        "etcdserverpb.Auth",
        "Authenticate RoleAdd RoleGet RoleGrantPermission UserAdd UserGet UserGrantRole",
    ),
    ("etcdserverpb.Cluster", "MemberAdd MemberList MemberUpdate"),
    ("etcdserverpb.Maintenance", "Alarm Downgrade HashKV Snapshot Status"),
    ("v3electionpb.Election", "Campaign Leader Observe Proclaim"),
    ("v3lockpb.Lock", "Lock"),
    ("grpc.health.v1.Health", "Check Watch"),
    (
        PEER,
        "CopyState Describe Exchange ForwardLeaseKeepAlive ForwardLeaseTimeToLive InstallSnapshot \
         KeyspaceHash",
    ),
];
const PEER: &str = "mainstay.internal.Peer";

fn methods() -> Vec<(&'static str, &'static str)> {
    SERVICES
        .iter()
        .flat_map(|(service, methods)| methods.split(' ').map(move |method| (*service, method)))
        .collect()
}

/// The bits of an input's second byte.
mod shape {
    /// The message is repeated four to the power of this many times. Protobuf merges the copies, so
    /// lists grow.
    pub(super) const COPIES: u8 = 0x0f;
    pub(super) const GZIP: u8 = 0x10;
    /// Each copy is a message of its own on the stream.
    pub(super) const APART: u8 = 0x20;
    /// The client leaves the stream open.
    pub(super) const OPEN: u8 = 0x40;
    /// The client repeats the call on as many streams as the window allows, up to 32.
    pub(super) const STREAMS: u8 = 0x80;
}

/// Returns gRPC calls of clients and peers. Some of them once cost far more than their size.
pub(crate) fn grpc_corpus() -> Vec<Vec<u8>> {
    let methods = methods();
    let call = |method: &str, shape: u8, message: Vec<u8>| {
        let number = methods.iter().position(|(_, known)| *known == method).expect("a method");
        [vec![u8::try_from(number).expect("few methods"), shape], message].concat()
    };
    let txn = |request, count| pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(request) }; count],
        ..Default::default()
    };
    let read = pb::request_op::Request::RequestRange(pb::RangeRequest {
        key: "k".into(),
        ..Default::default()
    });
    let reads = txn(pb::request_op::Request::RequestTxn(txn(read, 30)), 1).encode_to_vec();
    let hello =
        wire::PeerHello { cluster_id: member::cluster_id(), member_id: 5, ..Default::default() };
    let batch = wire::PeerBatch { hello: Some(hello), ..Default::default() };
    let mut calls = vec![
        call("Txn", 2, reads),
        call("Txn", shape::GZIP | 8, b"\x12\x00".to_vec()),
        call("Watch", shape::APART | shape::OPEN | 5, b"\x0a\x05\x0a\x01k\x18\x01".to_vec()),
        call("Watch", shape::GZIP | shape::OPEN | shape::STREAMS | 7, b"\x7a\x04\0\0\0\0".to_vec()),
        call("LeaseGrant", shape::STREAMS, b"\x08\x05".to_vec()),
        call("Exchange", shape::OPEN, batch.encode_to_vec()),
        call("Exchange", shape::GZIP | 8, b"\x12\x00".to_vec()),
    ];
    calls.extend(
        requests::corpus().iter().map(|request| [&[request[0], 0], &request[1..]].concat()),
    );
    calls.extend(peers::parts().into_iter().map(|part| call("InstallSnapshot", shape::OPEN, part)));
    calls.extend(
        (0_u8..).take(methods.len()).map(|number| [&[number, 0][..], b"\x0a\x01k"].concat()),
    );
    calls
}

/// Makes a gRPC call.
pub(crate) fn grpc(input: &[u8]) -> Result<(), String> {
    let [method, shape, message @ ..] = input else { return Ok(()) };
    let methods = methods();
    let (service, method) = methods[usize::from(*method) % methods.len()];
    let has = |bit: u8| shape & bit != 0;
    let repeat =
        |bytes: &[u8], most: usize| bytes.repeat(copies(*shape).min(most / bytes.len().max(1)));
    let wrap = |message: &[u8]| {
        let packed = has(shape::GZIP).then(|| gzip(message));
        frame::grpc_message(packed.as_deref().unwrap_or(message), packed.is_some())
    };
    let mut body = if has(shape::APART) {
        repeat(&wrap(message), WINDOW)
    } else {
        wrap(&repeat(message, if has(shape::GZIP) { MESSAGE_BYTES_MAX } else { WINDOW - 5 }))
    };
    body.truncate(WINDOW);
    let streams = if has(shape::STREAMS) { (WINDOW / body.len().max(1)).min(32) } else { 1 };
    let headers =
        frame::grpc_headers(&format!("/{service}/{method}"), "x", &[("grpc-encoding", "gzip")]);
    let mut bytes = ports::preface();
    for stream in (1..).step_by(2).take(streams) {
        frame::write(&mut bytes, frame::HEADERS, frame::END_HEADERS, stream, &headers);
        body.chunks(16_384)
            .for_each(|piece| frame::write(&mut bytes, frame::DATA, 0, stream, piece));
        if !has(shape::OPEN) {
            frame::write(&mut bytes, frame::DATA, frame::END_STREAM, stream, &[]);
        }
    }
    member::send(if service == PEER { Port::Peer } else { Port::Client }, &bytes)
}

/// Returns requests to the JSON gateway.
pub(crate) fn json_corpus() -> Vec<Vec<u8>> {
    let blown_up = [
        ("kv/txn", 7, r#"{"compare":[|{},|{}]}"#),
        ("kv/txn", 3, r#"{"success":[|{"request_range":{"key":"aw=="}},|{}]}"#),
        ("kv/txn", 7, r#"{"success":[|{"request_range":{"key":"aw=="}},|{}]}"#),
        ("kv/range", 7, r#"{"key":"aw==","unknown":[|[],|0]}"#),
        ("watch", 4, r#"|{"create_request":{"key":"aw==","start_revision":1}}|"#),
    ];
    let mut inputs = gateway::corpus();
    inputs
        .extend(blown_up.map(|(path, shape, body)| {
            [&[gateway::number(path), shape], body.as_bytes()].concat()
        }));
    inputs
}

/// Posts a body to the JSON gateway. The part between the first two bars is repeated.
pub(crate) fn json(input: &[u8]) -> Result<(), String> {
    let [path, shape, body @ ..] = input else { return Ok(()) };
    let body = match body.splitn(3, |byte| *byte == b'|').collect::<Vec<_>>()[..] {
        [before, part, after] => {
            [before, &part.repeat(copies(*shape).min(JSON_BYTES_MAX / part.len().max(1))), after]
                .concat()
        }
        _ => body.to_vec(),
    };
    member::send(
        Port::Client,
        &ports::http1(&format!("POST /v3/{}", gateway::path(*path)), "", &body),
    )
}

fn copies(shape: u8) -> usize {
    1 << (2 * (shape & shape::COPIES))
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).and_then(|()| encoder.finish()).expect("a vector grows")
}
