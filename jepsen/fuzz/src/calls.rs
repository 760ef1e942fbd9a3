//! Fuzzes a running member with well-framed gRPC and JSON calls that carry an arbitrary message.
//! Mutating raw connection bytes, as [`ports`] does, rarely gets past HTTP/2 framing and gzip.
//!
//! The first byte of an input selects the method. The second (see [`shape`]) says how to expand the
//! rest, so that a short input can produce a large request.

use std::io::Write;

use harness::frame;
use mainstay_proto::{etcdserverpb as pb, internal as wire};
use prost::Message;

use crate::member::{self, Port};
use crate::{gateway, peers, ports, requests};

/// HTTP/2's initial flow-control window. We never wait for a `WINDOW_UPDATE`, so all messages on a
/// connection must fit in it.
const WINDOW: usize = 65_535;
/// The maximum size of a message before compression, just under the member's default limit.
const MESSAGE_BYTES_MAX: usize = 2_000_000;
/// The maximum size of the repeated part of a JSON body, after expansion.
const JSON_BYTES_MAX: usize = 256 << 10;

/// Each service with its space-separated methods. The first four methods must stay in the order of
/// [`requests::corpus`], whose first byte we reuse as the method number.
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
        "CopyState Describe Exchange ForwardLeaseTimeToLive TransferSnapshot \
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

/// The bit fields of an input's second byte.
mod shape {
    /// With `n` in these bits, the message is repeated 4^n times. Protobuf merges concatenated
    /// messages, so their repeated fields grow.
    pub(super) const COPIES: u8 = 0x0f;
    pub(super) const GZIP: u8 = 0x10;
    /// Send each copy as a separate gRPC message instead of concatenating them.
    pub(super) const APART: u8 = 0x20;
    /// Don't send `END_STREAM`.
    pub(super) const OPEN: u8 = 0x40;
    /// Repeat the call on as many streams as fit in the window, up to 32.
    pub(super) const STREAMS: u8 = 0x80;
}

/// Seed inputs for [`grpc`], including calls that used to cost far more than their size.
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
    calls
        .extend(peers::parts().into_iter().map(|part| call("TransferSnapshot", shape::OPEN, part)));
    calls.extend(
        (0_u8..).take(methods.len()).map(|number| [&[number, 0][..], b"\x0a\x01k"].concat()),
    );
    calls
}

/// Expands `input` to a gRPC call, and sends it to the client or peer port.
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

/// Seed inputs for [`json`].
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

/// Posts a body to the JSON gateway. A body of the form `a|b|c` is sent as `a`, many copies of `b`,
/// and `c`.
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
