//! Fuzzes the ports of a running member with raw bytes. An input is everything that a client sends
//! on one connection. The seeds cover HTTP/1.1, WebSocket, and gRPC over HTTP/2.
//!
//! [`member`] measures what each input costs.

use harness::frame;
use mainstay_proto::{etcdserverpb as pb, internal as wire};
use prost::Message;

use crate::member::{self, Port};

pub(crate) fn read_as_client(input: &[u8]) -> Result<(), String> {
    member::send(Port::Client, input)
}

pub(crate) fn read_as_peer(input: &[u8]) -> Result<(), String> {
    member::send(Port::Peer, input)
}

pub(crate) fn read_as_scraper(input: &[u8]) -> Result<(), String> {
    member::send(Port::Metrics, input)
}

/// Encodes an HTTP/1.1 request. `head` is the method and path, and each line of `headers` must end
/// with CRLF.
pub(crate) fn http1(head: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let head =
        format!("{head} HTTP/1.1\r\nHost: x\r\n{headers}Content-Length: {}\r\n\r\n", body.len());
    [head.as_bytes(), body].concat()
}

/// Encodes a WebSocket handshake, one text frame (with an all-zero mask) and a close frame.
fn websocket(text: &str) -> Vec<u8> {
    let head = "GET /v3/watch HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: \
                websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: Bearer, \
                t.1\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    let length = u8::try_from(text.len()).expect("a short text");
    let frame = [&[0x81, 0x80 | length, 0, 0, 0, 0][..], text.as_bytes()].concat();
    let close = [0x88, 0x80, 0, 0, 0, 0];
    [head.as_bytes(), &frame, &close].concat()
}

/// Encodes the HTTP/2 connection preface, and opens flow-control windows of 1 MiB for responses.
pub(crate) fn preface() -> Vec<u8> {
    let mut bytes = frame::PREFACE.to_vec();
    frame::write(&mut bytes, frame::SETTINGS, 0, 0, &[0, 4, 0, 16, 0, 0]);
    frame::write(&mut bytes, frame::WINDOW_UPDATE, 0, 0, &[0, 16, 0, 0]);
    bytes
}

/// Encodes an HTTP/2 connection with one gRPC call per `(path, message)`.
fn grpc(calls: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let mut bytes = preface();
    for (stream, (path, message)) in (1..).step_by(2).zip(calls) {
        let headers = frame::grpc_headers(
            path,
            "x",
            &[
                ("grpc-timeout", "100m"),
                ("token", "t.1"),
                ("mainstay-lane", "bulk"),
                ("mainstay-transfer", "1"),
            ],
        );
        frame::write(&mut bytes, frame::HEADERS, frame::END_HEADERS, stream, &headers);
        frame::write(
            &mut bytes,
            frame::DATA,
            frame::END_STREAM,
            stream,
            &frame::grpc_message(message, false),
        );
    }
    frame::write(&mut bytes, frame::PING, 0, 0, b"12345678");
    bytes
}

/// Encodes an HPACK bomb: 500 requests that have only headers, in which a single byte refers to a
/// large header in the dynamic table.
fn repeated_headers() -> Vec<u8> {
    let mut bytes = preface();
    // Adds the header `x`, with a 3,000-byte value, to the dynamic table at index 62 (`\xbe`).
    let first = [b"\x83\x86\x84\x40\x01x\x7f\xb9\x16", &[b'v'; 3000][..]].concat();
    frame::write(&mut bytes, frame::HEADERS, frame::END_HEADERS, 1, &first);
    for stream in (3..).step_by(2).take(500) {
        frame::write(
            &mut bytes,
            frame::HEADERS,
            frame::END_HEADERS,
            stream,
            b"\x83\x86\x84\xbe\xbe",
        );
    }
    bytes
}

/// Seed inputs for the client port.
pub(crate) fn for_clients() -> Vec<Vec<u8>> {
    let create = pb::WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        start_revision: 1,
        ..Default::default()
    };
    let union = pb::watch_request::RequestUnion::CreateRequest(create);
    let watch = pb::WatchRequest { request_union: Some(union) };
    let put =
        pb::PutRequest { key: "k".into(), value: "v".into(), prev_kv: true, ..Default::default() };
    let range = pb::RangeRequest {
        key: "k".into(),
        range_end: "\0".into(),
        limit: 5,
        ..Default::default()
    };
    let authenticate =
        pb::AuthenticateRequest { name: "root".to_owned(), password: "p".to_owned() };
    let grant = pb::LeaseGrantRequest { ttl: 5, id: 0 };
    let chunked = "POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: \
                   chunked\r\n\r\n5\r\n{\"key\r\n8\r\n\":\"aw\"} \r\n0\r\n\r\n";
    vec![
        http1("GET /health?serializable=true", "", b""),
        http1("GET /metrics", "Accept-Encoding: gzip\r\nConnection: keep-alive\r\n", b""),
        http1("OPTIONS /v3/kv/put", "Origin: http://x\r\n", b""),
        http1(
            "POST /v3/kv/put",
            "Authorization: t.1\r\nGrpc-Timeout: 1S\r\n",
            br#"{"key":"aw==","value":"dg=="}"#,
        ),
        http1("POST /v3/watch", "", br#"{"create_request":{"key":"aw==","start_revision":"1"}}"#),
        http1("GET /debug/pprof/threads?seconds=0", "", b""),
        chunked.as_bytes().to_vec(),
        repeated_headers(),
        websocket(r#"{"create_request":{"key":"aw==","start_revision":"1"}}"#),
        grpc(&[
            ("/etcdserverpb.KV/Put", put.encode_to_vec()),
            ("/etcdserverpb.KV/Range", range.encode_to_vec()),
        ]),
        grpc(&[
            ("/etcdserverpb.KV/RangeStream", range.encode_to_vec()),
            ("/etcdserverpb.Watch/Watch", watch.encode_to_vec()),
        ]),
        grpc(&[
            ("/etcdserverpb.Auth/Authenticate", authenticate.encode_to_vec()),
            ("/etcdserverpb.Lease/LeaseGrant", grant.encode_to_vec()),
        ]),
        grpc(&[
            ("/etcdserverpb.Maintenance/Status", Vec::new()),
            ("/etcdserverpb.Maintenance/Hash", Vec::new()),
        ]),
    ]
}

/// Seed inputs for the metrics port.
pub(crate) fn for_scrapers() -> Vec<Vec<u8>> {
    let get = |path: &str| http1(&format!("GET {path}"), "", b"");
    vec![get("/metrics"), get("/health"), get("/readyz?verbose").repeat(20), repeated_headers()]
}

/// Seed inputs for the peer port. They use the real cluster id, which an attacker can get from any
/// response header.
pub(crate) fn for_peers() -> Vec<Vec<u8>> {
    let cluster_id = member::cluster_id();
    let hello = wire::PeerHello {
        cluster_id,
        member_id: 5,
        to_member_id: 6,
        name: "m".to_owned(),
        ..Default::default()
    };
    let batch = wire::PeerBatch { hello: Some(hello), ..Default::default() };
    let hash = wire::KeyspaceHashRequest { cluster_id, revision: 1, of_compaction: false };
    let lease = wire::ForwardLeaseTimeToLiveRequest { cluster_id, id: 7, keys: true };
    let copy = wire::CopyStateRequest { cluster_id, member_id: 5, ..Default::default() };
    let mut connections = vec![
        http1("GET /members", "", b""),
        repeated_headers(),
        grpc(&[("/mainstay.internal.Peer/Exchange", batch.encode_to_vec())]),
        grpc(&[
            ("/mainstay.internal.Peer/KeyspaceHash", hash.encode_to_vec()),
            ("/mainstay.internal.Peer/ForwardLeaseTimeToLive", lease.encode_to_vec()),
            ("/mainstay.internal.Peer/CopyState", copy.encode_to_vec()),
            ("/mainstay.internal.Peer/Describe", Vec::new()),
        ]),
    ];
    for part in super::peers::parts() {
        connections.push(grpc(&[("/mainstay.internal.Peer/TransferSnapshot", part)]));
    }
    connections
}
