//! Feeds the normaliser's output to h2, and checks which requests come out.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use proptest::prelude::*;
use tokio::io::AsyncReadExt;

use super::super::frames::DATA;
use super::super::hpack::{Literal, Name, Representation, STATIC_NAMES};
use super::*;

const LIST_BYTES_MAX: usize = 32 << 10;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&Head { len: payload.len(), kind, flags, stream }.bytes(), payload].concat()
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Header {
    name: String,
    value: String,
}

fn header(name: &str, value: &str) -> Header {
    Header { name: name.to_owned(), value: value.to_owned() }
}

/// A client's HPACK encoder, which uses its dynamic table wherever it can.
struct Encoder {
    /// The newest entry comes first.
    table: Vec<Header>,
    table_bytes_max: usize,
}

impl Encoder {
    fn new() -> Self {
        Self { table: Vec::new(), table_bytes_max: 4096 }
    }

    fn resize(&mut self, bytes: usize, block: &mut Vec<u8>) {
        Representation::TableSize(bytes).write(block);
        self.table_bytes_max = bytes;
        self.evict();
    }

    fn evict(&mut self) {
        let size = |header: &Header| header.name.len() + header.value.len() + 32;
        while self.table.iter().map(size).sum::<usize>() > self.table_bytes_max {
            self.table.pop();
        }
    }

    fn encode(&mut self, header: &Header, is_added: bool, block: &mut Vec<u8>) {
        if let Some(age) = self.table.iter().position(|old| old == header) {
            return Representation::Indexed(62 + age).write(block);
        }
        let dynamic = self.table.iter().position(|old| old.name == header.name).map(|age| 62 + age);
        let fixed = STATIC_NAMES.iter().position(|name| *name == header.name).map(|at| at + 1);
        let name = match dynamic.or(fixed) {
            Some(index) => Name::Indexed(index),
            None => Name::Text(header.name.as_bytes().into()),
        };
        let value = header.value.as_bytes().into();
        Representation::Literal(Literal { name, value, is_added }).write(block);
        if is_added {
            self.table.insert(0, header.clone());
            self.evict();
        }
    }

    /// Encodes a POST whose path names `stream`, with further headers.
    fn request(&mut self, stream: u32, more: &[Header]) -> Vec<u8> {
        let mut block = Vec::new();
        self.encode(&header(":method", "POST"), true, &mut block);
        self.encode(&header(":path", &format!("/{stream}")), false, &mut block);
        for header in more {
            self.encode(header, true, &mut block);
        }
        block
    }
}

/// What h2 has made of a connection.
#[derive(Debug, Default)]
struct Outcome {
    /// The headers of each request, sorted by name, by its path.
    requests: BTreeMap<String, Vec<Header>>,
    is_closed: bool,
    problem: Option<Problem>,
}

/// Passes the preface and `frames` through a normaliser in pieces of this size, and then to h2.
fn serve(frames: &[Vec<u8>], piece: usize) -> Outcome {
    let sent = [PREFACE, &frame(SETTINGS, 0, 0, &[]), &frames.concat()].concat();
    let mut normaliser = Normaliser::new(LIST_BYTES_MAX);
    let mut passed = Vec::new();
    for piece in sent.chunks(piece) {
        normaliser.pass(piece, &mut |bytes| passed.extend_from_slice(bytes));
    }

    let (silence, _open) = tokio::io::duplex(1);
    let socket = tokio::io::join(AsyncReadExt::chain(&passed[..], silence), tokio::io::sink());
    let cx = &mut Context::from_waker(Waker::noop());
    let Poll::Ready(Ok(mut connection)) = pin!(h2::server::handshake(socket)).poll(cx) else {
        panic!("the preface is there")
    };
    let mut outcome = Outcome { problem: normaliser.take_problem(), ..Outcome::default() };
    let mut streams = Vec::new();
    while let Poll::Ready(accepted) = connection.poll_accept(cx) {
        let Some(Ok((request, respond))) = accepted else {
            outcome.is_closed = true;
            break;
        };
        let authority = request.uri().authority().map(|it| header(":authority", it.as_str()));
        let fields = request.headers().iter();
        let fields = fields.map(|(name, value)| {
            header(name.as_str(), std::str::from_utf8(value.as_bytes()).expect("text was sent"))
        });
        let mut headers: Vec<_> = authority.into_iter().chain(fields).collect();
        headers.sort_by(|a, b| a.name.cmp(&b.name));
        outcome.requests.insert(request.uri().path().to_owned(), headers);
        streams.push((request, respond));
    }
    outcome
}

/// Returns the frames of requests on the streams 1, 3, 5 and so on.
fn requests(all: &[&[Header]]) -> Vec<Vec<u8>> {
    let mut encoder = Encoder::new();
    let mut frames = Vec::new();
    for (stream, more) in (1..).step_by(2).zip(all) {
        let head = Head { len: 0, kind: HEADERS, flags: END_STREAM, stream };
        put_block(head, &encoder.request(stream, more), &mut |bytes| frames.push(bytes.to_vec()));
    }
    frames
}

#[test]
fn any_authority_gets_in_on_any_request() {
    let plain = [header(":authority", "etcd:2379")];
    for authority in [
        "10.0.0.1:2379,10.0.0.2:2379",
        "#initially=[10.0.0.1:2379]",
        "http://127.0.0.1:2379",
        "run%2Fetcd.sock",
        "/run/etcd.sock",
        "münchen",
        "",
    ] {
        let odd = [header(":authority", authority)];
        let outcome = serve(&requests(&[&plain, &odd, &odd, &plain]), usize::MAX);
        let expected = [&plain[..], &[], &[], &plain];
        assert_eq!(outcome.requests.values().collect::<Vec<_>>(), expected, "{authority}");
    }
}

#[test]
fn an_invalid_header_ends_only_its_own_request() {
    let good = [header("token", "good")];
    for (bad, problem) in [
        (header("token", "line\nbreak"), Problem::InvalidValue),
        (header("Token", "good"), Problem::InvalidName),
        (header("", ""), Problem::InvalidName),
        (header(":novel", "x"), Problem::InvalidName),
        (header("large", &"x".repeat(LIST_BYTES_MAX)), Problem::TooLarge),
    ] {
        let bad = [bad];
        let outcome = serve(&requests(&[&bad, &good, &bad, &good]), usize::MAX);
        assert_eq!(outcome.requests.keys().collect::<Vec<_>>(), ["/3", "/7"], "{problem}");
        assert!(outcome.requests.values().all(|headers| *headers == good));
        assert_eq!(outcome.problem, Some(problem));
        assert!(!outcome.is_closed);
    }
}

#[test]
fn a_block_may_have_many_frames_and_padding_and_any_priority() {
    let more = [header("token", "0123456789")];
    let block = Encoder::new().request(1, &more);
    let depends_on_itself = [0, 0, 0, 1, 0];
    let first = [&[3][..], &depends_on_itself, &block[..2], &[0; 3]].concat();
    let mut frames = vec![
        frame(PRIORITY_FRAME, 0, 1, &depends_on_itself),
        frame(HEADERS, PADDED | PRIORITY, 1, &first),
    ];
    frames.extend(block[2..].chunks(1).map(|byte| frame(CONTINUATION, 0, 1, byte)));
    frames.push(frame(CONTINUATION, END_HEADERS, 1, b""));
    frames.push(frame(DATA, END_STREAM, 1, b"body"));
    for piece in [1, 2, 9, 10, usize::MAX] {
        assert_eq!(serve(&frames, piece).requests["/1"], more, "in pieces of {piece}");
    }
}

#[test]
fn settings_that_we_do_not_need_may_have_any_value() {
    let settings = [[0, 2, 0, 0, 0, 2], [0, 5, 0, 0, 0, 1], [0, 8, 0, 0, 0, 9]].concat();
    let frames = [vec![frame(SETTINGS, 0, 0, &settings)], requests(&[&[]])].concat();
    assert_eq!(serve(&frames, usize::MAX).requests.len(), 1);
}

#[test]
fn frames_without_an_effect_are_no_error() {
    let needless = vec![
        frame(SETTINGS, ACK, 0, b"").repeat(2),
        frame(WINDOW_UPDATE, 0, 9, &[0, 0, 0, 1]),
        frame(RST_STREAM, 0, 9, &[0, 0, 0, 8]),
    ];
    assert_eq!(serve(&[needless, requests(&[&[]])].concat(), 5).requests.len(), 1);
}

#[test]
fn what_cannot_be_decoded_closes_the_connection_before_any_later_request() {
    let begun = frame(HEADERS, 0, 1, b"\x83");
    let endless = frame(CONTINUATION, 0, 1, b"").repeat(BLOCK_BYTES_MAX / HEAD_LEN);
    for (broken, problem) in [
        (frame(HEADERS, END_HEADERS, 1, b"\xbe"), Problem::InvalidBlock),
        (frame(HEADERS, END_HEADERS, 1, b"\x80"), Problem::InvalidBlock),
        (frame(HEADERS, END_HEADERS, 1, b"\x3f\xe2\x1f"), Problem::InvalidBlock),
        (frame(HEADERS, END_HEADERS, 1, b"\x41\x05ab"), Problem::InvalidBlock),
        (frame(HEADERS, END_HEADERS | PADDED, 1, b"\x09\x83"), Problem::InvalidFrame),
        (frame(HEADERS, END_HEADERS, 1, &[0x83; PAYLOAD_MAX + 1]), Problem::InvalidFrame),
        (frame(CONTINUATION, END_HEADERS, 1, b"\x83"), Problem::InvalidFrame),
        ([begun.clone(), frame(DATA, 0, 1, b"")].concat(), Problem::InvalidFrame),
        (frame(PUSH_PROMISE, END_HEADERS, 1, b"\0\0\0\x02\x83"), Problem::InvalidFrame),
        ([begun, endless].concat(), Problem::TooLarge),
    ] {
        let later = frame(HEADERS, END_HEADERS, 3, &Encoder::new().request(3, &[]));
        let outcome = serve(&[broken, later], 1000);
        assert!(outcome.is_closed && outcome.requests.is_empty(), "{problem}: {outcome:?}");
        assert_eq!(outcome.problem, Some(problem));
    }
}

/// A header, and what a handler should see of it.
#[derive(Clone, Debug)]
enum Drawn {
    Kept(Header),
    LeftOut(Header),
    Invalid(Header),
}

#[derive(Clone, Debug)]
struct DrawnRequest {
    table_bytes: Option<usize>,
    headers: Vec<Drawn>,
}

fn any_request() -> impl Strategy<Value = DrawnRequest> {
    let named = |names: &'static str, values: &'static str| {
        (names, values).prop_map(|(name, value)| Header { name, value })
    };
    let authority = prop_oneof![
        named(":authority", "[ab]:1").prop_map(Drawn::Kept),
        named(":authority", "[ab]:1,c:2|").prop_map(Drawn::LeftOut),
    ];
    let other = prop_oneof![
        20 => named("[abc]|user-agent", "[xy]{0,2}|z{900}|z{4090}").prop_map(Drawn::Kept),
        10 => named("te|upgrade|content-length", "[xy]{0,2}|z{900}").prop_map(Drawn::LeftOut),
        1 => named("[abcD]", "\n|\nz{4090}").prop_map(Drawn::Invalid),
    ];
    let table_bytes = prop::option::weighted(0.1, prop_oneof![Just(4096), 0..300_usize]);
    (table_bytes, authority, prop::collection::vec(other, 0..6)).prop_map(
        |(table_bytes, authority, others)| DrawnRequest {
            table_bytes,
            headers: [vec![authority], others].concat(),
        },
    )
}

impl DrawnRequest {
    fn sent(&self) -> Vec<Header> {
        let sent = |drawn: &Drawn| match drawn {
            Drawn::Kept(it) | Drawn::LeftOut(it) | Drawn::Invalid(it) => it.clone(),
        };
        self.headers.iter().map(sent).collect()
    }

    /// Returns `None` if the request must be rejected.
    fn seen(&self) -> Option<Vec<Header>> {
        let mut seen = Vec::new();
        for drawn in &self.headers {
            match drawn {
                Drawn::Kept(kept) => seen.push(kept.clone()),
                Drawn::LeftOut(_) => {}
                Drawn::Invalid(_) => return None,
            }
        }
        seen.sort_by(|a, b| a.name.cmp(&b.name));
        Some(seen)
    }
}

proptest! {
    #[test]
    #[ignore = "slow; scripts/check runs it"]
    fn each_request_has_its_own_headers_whatever_was_left_out_of_the_table(
        drawn in prop::collection::vec(any_request(), 1..40),
        piece in 50_usize..5000,
    ) {
        let mut encoder = Encoder::new();
        let mut frames = Vec::new();
        let mut expected = BTreeMap::new();
        for (stream, request) in (1..).step_by(2).zip(&drawn) {
            let mut block = Vec::new();
            if let Some(bytes) = request.table_bytes {
                encoder.resize(bytes, &mut block);
            }
            block.extend(encoder.request(stream, &request.sent()));
            let head = Head { len: 0, kind: HEADERS, flags: END_STREAM, stream };
            put_block(head, &block, &mut |bytes| frames.push(bytes.to_vec()));
            expected.extend(request.seen().map(|seen| (format!("/{stream}"), seen)));
        }
        let outcome = serve(&frames, piece);
        prop_assert!(!outcome.is_closed);
        prop_assert_eq!(outcome.requests, expected);
    }

    #[test]
    fn nothing_panics(
        blocks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..9), 0..9),
    ) {
        let streams = (1..).step_by(2).zip(&blocks);
        let frames = streams.map(|(stream, block)| frame(HEADERS, END_HEADERS, stream, block));
        serve(&frames.collect::<Vec<_>>(), 7);
    }
}
