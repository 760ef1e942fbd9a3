//! The abusive clients. Each request is encoded once, up front, because the abusers compete with
//! the members for CPU.

use std::io::Write;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use checker::abuse::Abuse;
use harness::frame;
use mainstay_proto::etcdserverpb as pb;
use pb::request_op::Request;
use prost::Message;

use super::attack::{Attack, Calls, Port, Reader};

/// The prefix of all keys that the abusers may use.
pub(crate) const PREFIX: &str = "abuse/";

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Requests per [`flood`].
const FLOOD: u32 = 200_000;

/// An abusive client. It runs all its attacks concurrently, disconnects after `round`, and starts
/// over.
pub(crate) struct Abuser {
    pub name: &'static str,
    pub round: Duration,
    pub attacks: Vec<Attack>,
}

/// Returns the transactions that load the abusers' data: 30 values of 1 MB, 20,000 of 100 bytes,
/// and one of 500 kB.
pub(crate) fn data() -> impl Iterator<Item = pb::TxnRequest> {
    let write = |key: String, bytes| Request::RequestPut(put(&key, bytes));
    let large = (0..30).map(move |number| txn([write(format!("large/{number}"), 1_000_000)]));
    let small = (0..200).map(move |hundred| {
        txn((0..100).map(|number| write(format!("small/{number}/{hundred}"), 100)))
    });
    large.chain(small).chain([txn([write("previous".into(), 500_000)])])
}

pub(crate) fn all() -> Vec<Abuser> {
    let abuser = |&abuse: &Abuse| Abuser {
        name: abuse.name(),
        round: round(abuse),
        attacks: attacks(abuse),
    };
    Abuse::ALL.iter().map(abuser).collect()
}

fn round(abuse: Abuse) -> Duration {
    let seconds = match abuse {
        Abuse::HugeTxn | Abuse::ExpiredLists | Abuse::NestedReads => 5,
        Abuse::StalledReaders => 15,
        Abuse::IdleConnections | Abuse::LaggingWatch => 20,
        _ => 10,
    };
    Duration::from_secs(seconds)
}

fn attacks(abuse: Abuse) -> Vec<Attack> {
    let calls = match abuse {
        Abuse::UnreadResponses => return unread_responses(),
        Abuse::Resets => return resets(),
        Abuse::IdleConnections => return idle_connections(),
        Abuse::JsonBodies => return json_bodies(),
        Abuse::GzipWatches => {
            // An unknown protobuf field (number 15) with 2,000,000 bytes of zeros.
            let padding = [&[0x7a, 0x80, 0x89, 0x7a][..], &vec![0; 2_000_000]].concat();
            vec![Calls { streams: 600, stays_open: true, ..gzip(WATCH, &padding) }]
        }
        Abuse::RejectedPuts => {
            vec![Calls { repeat: every(250), ..gzip(PUT, &rejected_put().encode_to_vec()) }]
        }
        Abuse::HugeTxn => vec![gzip(TXN, &huge_txn().encode_to_vec())],
        Abuse::UnfinishedPuts => {
            let upload = plain(PUT, &put("upload", 1_400_000));
            let body = upload.body.slice(..1_399_000);
            vec![Calls { body, streams: 100, stays_open: true, ..upload }]
        }
        Abuse::ExpiredLists => vec![Calls { deadline: Some("20m"), ..lists("large/", 2000) }],
        Abuse::SortedLists => vec![sorted_lists("large/"), sorted_lists("small/")],
        Abuse::NestedReads => {
            let range = pb::RangeRequest { key: key("large/0"), ..Default::default() };
            let reads = txn(vec![Request::RequestRange(range); 63]);
            let nested_reads = txn(vec![Request::RequestTxn(reads); 63]);
            vec![Calls { reader: Reader::Slow, ..plain(TXN, &nested_reads) }]
        }
        Abuse::LargeValues => {
            vec![Calls { repeat: every(250), ..plain(PUT, &put("value", 1_000_000)) }]
        }
        Abuse::PreviousValues => {
            let previous =
                pb::PutRequest { prev_kv: true, ignore_value: true, ..put("previous", 0) };
            vec![Calls { streams: 100, reader: Reader::StallsStreams, ..plain(PUT, &previous) }]
        }
        Abuse::LeaseGrants => vec![Calls {
            streams: 50,
            repeat: every(50),
            ..plain("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl: 60, id: 0 })
        }],
        Abuse::ManyWatchers => {
            let mut number = 0_u32;
            let fan_out = tree(&[30, 60], &mut || {
                number += 1;
                Request::RequestPut(put(&format!("fan/{number}"), 0))
            });
            vec![watches("fan/", 20_000), Calls { repeat: every(4000), ..plain(TXN, &fan_out) }]
        }
        Abuse::LaggingWatch => vec![
            Calls { reader: Reader::Slow, ..watches("busy", 2) },
            Calls { repeat: every(100), ..plain(PUT, &put("busy", 100_000)) },
        ],
        Abuse::StalledReaders => vec![
            Calls { reader: Reader::StallsStreams, ..lists("large/", 50) },
            Calls { reader: Reader::StallsStreams, ..lists("large/1", 50) },
            Calls { reader: Reader::StallsSocket, ..lists("small/", 50) },
            Calls { reader: Reader::StallsStreams, streams: 500, ..watches("", 1) },
            Calls { reader: Reader::StallsSocket, streams: 500, ..watches("", 1) },
        ],
    };
    calls.into_iter().map(Attack::Calls).collect()
}

fn unread_responses() -> Vec<Attack> {
    let headers = |port, block: &[u8]| {
        flood(port, |bytes, stream| {
            frame::write(bytes, frame::HEADERS, frame::END_HEADERS, stream, block)
        })
    };
    vec![headers(Port::Metrics, b"\x82\x86\x84"), headers(Port::Client, b"\x83")]
}

/// Either we cancel each stream, or we provoke the member into resetting it with an illegal
/// WINDOW_UPDATE of 0.
fn resets() -> Vec<Attack> {
    let range = frame::grpc_headers(RANGE, "a", &[]);
    let opened_and = |kind, payload: [u8; 4]| {
        flood(Port::Client, |bytes, stream| {
            frame::write(bytes, frame::HEADERS, frame::END_HEADERS, stream, &range);
            frame::write(bytes, kind, 0, stream, &payload);
        })
    };
    vec![opened_and(frame::RST_STREAM, [0, 0, 0, 8]), opened_and(frame::WINDOW_UPDATE, [0; 4])]
}

fn idle_connections() -> Vec<Attack> {
    let idle =
        |greeting: &[u8]| Attack::Idle { connections: 600, greeting: greeting.to_vec().into() };
    vec![idle(b""), idle(&preface()), idle(b"GET /version HTTP/1.1\r\nHost: a\r\n")]
}

fn json_bodies() -> Vec<Attack> {
    let json =
        |path, connections, body: String| Attack::Json { path, connections, body: body.into() };
    let text = |bytes: &[u8]| BASE64_STANDARD.encode(bytes);
    let zeros = rejected_put();
    let large = list("large/");
    let put =
        format!(r#"{{"key":"{}","lease":1,"value":"{}"}}"#, text(&zeros.key), text(&zeros.value));
    let txn = format!(r#"{{"compare":[{}{{}}]}}"#, "{},".repeat(500_000));
    let range =
        format!(r#"{{"key":"{}","range_end":"{}"}}"#, text(&large.key), text(&large.range_end));
    vec![json("kv/put", 20, put), json("kv/txn", 2, txn), json("kv/range", 10, range)]
}

/// Lease 1 doesn't exist, so this put fails even for an authorized user, but not until it is
/// applied.
fn rejected_put() -> pb::PutRequest {
    pb::PutRequest { value: vec![0; 1_500_000].into(), lease: 1, ..put("rejected", 0) }
}

fn every(millis: u64) -> Option<Duration> {
    Some(Duration::from_millis(millis))
}

fn lists(prefix: &str, streams: usize) -> Calls {
    Calls { streams, ..plain(RANGE, &list(prefix)) }
}

fn sorted_lists(prefix: &str) -> Calls {
    let request = pb::RangeRequest { sort_order: 2, sort_target: 4, limit: 10, ..list(prefix) };
    Calls { streams: 10, repeat: every(2000), ..plain(RANGE, &request) }
}

fn watches(prefix: &str, count: usize) -> Calls {
    let one = plain(WATCH, &watch(prefix));
    Calls { body: one.body.repeat(count).into(), stays_open: true, ..one }
}

fn key(name: &str) -> Bytes {
    format!("{PREFIX}{name}").into()
}

fn put(name: &str, bytes: usize) -> pb::PutRequest {
    let mut value = vec![0; bytes];
    rand::fill(&mut value[..]);
    pb::PutRequest { key: key(name), value: value.into(), ..Default::default() }
}

fn list(prefix: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key(prefix),
        range_end: key(&format!("{prefix}~")),
        ..Default::default()
    }
}

fn watch(prefix: &str) -> pb::WatchRequest {
    let pb::RangeRequest { key, range_end, .. } = list(prefix);
    let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
    pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) }
}

fn txn(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) });
    pb::TxnRequest { success: success.collect(), ..Default::default() }
}

/// Returns a tree of nested transactions with `widths[n]` operations per transaction at depth `n`.
fn tree(widths: &[usize], leaf: &mut dyn FnMut() -> Request) -> pb::TxnRequest {
    let inner = &widths[1..];
    txn((0..widths[0])
        .map(|_| if inner.is_empty() { leaf() } else { Request::RequestTxn(tree(inner, leaf)) }))
}

/// Returns a transaction with 108,000 deletes and 108,000 puts, which would stall a duplicate-key
/// check that compares every pair.
fn huge_txn() -> pb::TxnRequest {
    let widths = [4, 30, 30, 30];
    let mut number = 0_u32;
    let delete = pb::DeleteRangeRequest { key: "d".into(), ..Default::default() };
    let mut all = tree(&widths, &mut || Request::RequestDeleteRange(delete.clone()));
    let puts = tree(&widths, &mut || {
        number += 1;
        let key = Bytes::copy_from_slice(&number.to_be_bytes()[1..]);
        Request::RequestPut(pb::PutRequest { key, ..Default::default() })
    });
    all.success.extend(puts.success);
    all
}

/// Returns a single uncompressed call whose response is read normally.
fn plain(method: &'static str, request: &impl Message) -> Calls {
    let body = frame::grpc_message(&request.encode_to_vec(), false).into();
    Calls { method, body, streams: 1, ..Default::default() }
}

fn gzip(method: &'static str, message: &[u8]) -> Calls {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    let packed =
        encoder.write_all(message).and_then(|()| encoder.finish()).expect("a vector grows");
    Calls { body: frame::grpc_message(&packed, true).into(), ..plain(method, &()) }
}

/// Returns the opening bytes of an HTTP/2 connection, including a SETTINGS ACK sent without reading
/// the member's settings. (The ACK flag has the same value as `END_STREAM`.)
fn preface() -> Vec<u8> {
    let mut bytes = frame::PREFACE.to_vec();
    frame::write(&mut bytes, frame::SETTINGS, 0, 0, &[]);
    frame::write(&mut bytes, frame::SETTINGS, frame::END_STREAM, 0, &[]);
    bytes
}

/// Returns an attack that sends the frames written by `request` on [`FLOOD`] successive streams of
/// one connection.
fn flood(port: Port, request: impl Fn(&mut Vec<u8>, u32)) -> Attack {
    let mut bytes = preface();
    (0..FLOOD).for_each(|number| request(&mut bytes, 2 * number + 1));
    Attack::Frames { port, requests: FLOOD.into(), bytes: bytes.into() }
}
