//! The ports of a running member. An input contains all bytes that a client sends on one connection: HTTP/1, WebSocket, and
//! HTTP/2 with gRPC.
//!
//! The member runs in this process. After each connection, it must serve another request in time, and its memory must not
//! have grown much.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use harness::{client_flags, flags, free_ports, peer_flags};
use mainstay_config as config;
use mainstay_proto::{etcdserverpb as pb, internal as wire};
use mainstay_runtime::tokio::{Settings, Tokio};
use prost::Message;
use tokio::sync::oneshot;

/// How long the input's connection may be silent before it is closed.
const SILENCE: Duration = Duration::from_millis(3);

/// How long the next request may take. Other programs may need the CPU meanwhile.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(10);

/// The most bytes that are read from a connection. Some requests have an endless response.
const READ_MAX: usize = 1 << 20;

/// The most memory that one connection may cost the process.
const MEMORY_MAX: u64 = 256 << 20;

/// A member in this process.
struct Member {
    client: u16,
    peer: u16,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
    _directory: tempfile::TempDir,
}

static MEMBER: Mutex<Option<Member>> = Mutex::new(None);

fn member() -> MutexGuard<'static, Option<Member>> {
    let mut member = MEMBER.lock().unwrap_or_else(PoisonError::into_inner);
    if member.is_none() {
        *member = Some(start());
    }
    member
}

fn ports() -> (u16, u16) {
    let member = member();
    let member = member.as_ref().expect("it was just started");
    (member.client, member.peer)
}

/// Ends the member, if one runs.
pub fn stop() {
    if let Some(member) = MEMBER.lock().unwrap_or_else(PoisonError::into_inner).take() {
        // The member may have ended by itself.
        let _ = member.stop.send(());
        let _ = member.thread.join();
    }
}

fn start() -> Member {
    let directory = tempfile::tempdir().expect("a directory");
    let [client, peer] = free_ports(2).expect("free ports")[..] else { unreachable!("two ports") };
    let urls = [client, peer].map(|port| format!("http://127.0.0.1:{port}"));
    let mut args = vec!["mainstay".to_owned()];
    args.extend(client_flags(&directory.path().join("data").display().to_string(), &urls[0]));
    args.extend(peer_flags("default", &urls[1]));
    args.extend(flags(&[
        ("initial-cluster", &format!("default={}", urls[1])),
        ("enable-pprof", "true"),
    ]));
    let config = config::parse(&args, &Default::default()).expect("the flags are right").config;
    let (stop, stopped) = oneshot::channel();
    let (ready, is_ready) = mpsc::channel();
    let thread = std::thread::spawn(move || {
        let served = Tokio::start(Settings::default(), |runtime| async move {
            let server = mainstay_server::start(config, runtime).await.expect("the member starts");
            ready.send(()).expect("the caller waits");
            // The end of the sender is the end of the member, too.
            let _ = stopped.await;
            server.stop().await;
        });
        served.expect("the system starts a runtime");
    });
    is_ready.recv().expect("the member serves");
    Member { client, peer, stop, thread, _directory: directory }
}

/// Sends an input, and reads the member's response.
fn converse(port: u16, input: &[u8]) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(SILENCE))?;
    stream.set_write_timeout(Some(RESPONSE_TIME_MAX))?;
    // The first pieces arrive alone, so the member sees incomplete headers.
    let (first, rest) = input.split_at(input.len() / 2);
    stream.write_all(first)?;
    stream.write_all(rest)?;
    let (mut response, mut read) = ([0; 16 << 10], 0);
    while read < READ_MAX {
        match stream.read(&mut response)? {
            0 => break,
            length => read += length,
        }
    }
    Ok(())
}

/// Returns the page of a port.
fn page(port: u16, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(RESPONSE_TIME_MAX))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

fn read(port: u16, input: &[u8]) -> Result<(), String> {
    let before = resident();
    // The member may close the connection at any moment.
    let _ = converse(port, input);
    let asked = Instant::now();
    let response =
        page(port, "/version").map_err(|error| format!("it serves nobody after that: {error}"))?;
    if !response.starts_with("HTTP/1.1 200") {
        return Err(format!("/version is {response:?} after {:?}", asked.elapsed()));
    }
    let grown = resident().saturating_sub(before);
    if grown > MEMORY_MAX { Err(format!("the process has grown by {grown} bytes")) } else { Ok(()) }
}

/// Returns the resident memory of this process.
fn resident() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = pages.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok());
    pages.unwrap_or(0) * 4096
}

/// Sends an input to the port for clients.
pub fn read_as_client(input: &[u8]) -> Result<(), String> {
    read(ports().0, input)
}

/// Sends an input to the port for peers.
pub fn read_as_peer(input: &[u8]) -> Result<(), String> {
    read(ports().1, input)
}

fn http1(head: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let head =
        format!("{head} HTTP/1.1\r\nHost: x\r\n{headers}Content-Length: {}\r\n\r\n", body.len());
    [head.as_bytes(), body].concat()
}

/// Returns a WebSocket connection with one text frame, whose mask is zero.
fn websocket(text: &str) -> Vec<u8> {
    let head = "GET /v3/watch HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                Sec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: Bearer, t.1\r\n\
                Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    let length = u8::try_from(text.len()).expect("a short text");
    let frame = [&[0x81, 0x80 | length, 0, 0, 0, 0][..], text.as_bytes()].concat();
    let close = [0x88, 0x80, 0, 0, 0, 0];
    [head.as_bytes(), &frame, &close].concat()
}

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a short frame").to_be_bytes();
    [&length[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
}

/// Returns an HTTP/2 connection with one gRPC call for each message.
fn grpc(calls: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(4, 0, 0, &[0, 4, 0, 1, 0, 0]));
    for (stream, (path, message)) in (1_u8..).step_by(2).zip(calls) {
        // POST and http are in HPACK's static table. The other headers are literals.
        let mut block = vec![0x83, 0x86];
        for (name, value) in [
            (":path", *path),
            (":authority", "x"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            ("grpc-timeout", "100m"),
            ("token", "t.1"),
        ] {
            block.push(0);
            for text in [name, value] {
                block.push(u8::try_from(text.len()).expect("a short text"));
                block.extend(text.as_bytes());
            }
        }
        let length = u32::try_from(message.len()).expect("a short message").to_be_bytes();
        let data = [&[0][..], &length, message].concat();
        bytes.extend([frame(1, 4, stream, &block), frame(0, 1, stream, &data)].concat());
    }
    bytes.extend(frame(6, 0, 0, b"12345678"));
    bytes
}

/// Returns the connections of clients.
pub fn for_clients() -> Vec<Vec<u8>> {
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
    let chunked = "POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n5\r\n{\"key\r\n8\r\n\":\"aw\"} \r\n0\r\n\r\n";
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

/// Returns the connections of peers. They know the cluster's id, because the member tells it to everybody.
pub fn for_peers() -> Vec<Vec<u8>> {
    let members = page(ports().1, "/members").unwrap_or_default().to_lowercase();
    let id =
        members.split_once("x-etcd-cluster-id: ").and_then(|(_, rest)| rest.split('\r').next());
    let cluster_id =
        id.and_then(|id| u64::from_str_radix(id, 16).ok()).expect("the page names the cluster");
    let hello = wire::PeerHello {
        cluster_id,
        member_id: 5,
        to_member_id: 6,
        name: "m".to_owned(),
        ..Default::default()
    };
    let batch = wire::PeerBatch { hello: Some(hello), messages: Vec::new() };
    let hash = wire::KeyspaceHashRequest { cluster_id, revision: 1, of_compaction: false };
    let lease = wire::ForwardLeaseTimeToLiveRequest { cluster_id, id: 7, keys: true };
    let copy = wire::CopyStateRequest { cluster_id, member_id: 5, ..Default::default() };
    let mut connections = vec![
        http1("GET /members", "", b""),
        grpc(&[("/mainstay.internal.Peer/Exchange", batch.encode_to_vec())]),
        grpc(&[
            ("/mainstay.internal.Peer/KeyspaceHash", hash.encode_to_vec()),
            ("/mainstay.internal.Peer/ForwardLeaseTimeToLive", lease.encode_to_vec()),
            ("/mainstay.internal.Peer/CopyState", copy.encode_to_vec()),
            ("/mainstay.internal.Peer/Describe", Vec::new()),
        ]),
    ];
    for part in super::peers::parts() {
        connections.push(grpc(&[("/mainstay.internal.Peer/InstallSnapshot", part)]));
    }
    connections
}
