//! Tests of the translation between JSON and protobuf.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use axum::body::Body;
use bytes::{Buf as _, Bytes};
use futures_util::StreamExt as _;
use http_body::{Body as _, Frame};
use mainstay_proto::mvccpb::{Event, KeyValue};
use mainstay_proto::{TXN_DEPTH_MAX, descriptors, etcdserverpb as pb};
use proptest::prelude::*;
use prost::Message;
use prost_reflect::{
    DynamicMessage, Kind, MessageDescriptor, ReflectMessage as _, SerializeOptions, Value,
};
use tokio::sync::oneshot;
use tonic::{Code, Status};

use super::paths::methods;
use super::reader::from_json;
use super::request::Requests;
use super::response::{Lines, Messages, Pieces as ResponseBody};
use super::writer::{PIECE_BYTES, write_json};

fn kind(name: &str) -> MessageDescriptor {
    descriptors().get_message_by_name(&format!("etcdserverpb.{name}")).expect("it is declared")
}

/// Reads a message of a generated type.
fn read<M: Message + Default>(name: &str, json: &str) -> M {
    let message = from_json(&kind(name), json.as_bytes()).unwrap_or_else(|e| panic!("{json}: {e}"));
    M::decode(&message.encode_to_vec()[..]).expect("both know the same message")
}

fn rejected(name: &str, json: &str) -> Status {
    from_json(&kind(name), json.as_bytes()).expect_err(json)
}

fn written(message: &DynamicMessage) -> String {
    let json = write_json(message.descriptor(), message.encode_to_vec().into());
    String::from_utf8(json.expect("a valid message")).expect("JSON is text")
}

/// Returns the JSON that a library writes for the message as a whole.
fn written_by_library(message: &DynamicMessage) -> String {
    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut json = Vec::new();
    let mut serializer = serde_json::Serializer::new(&mut json);
    message.serialize_with_options(&mut serializer, &options).expect("memory accepts all bytes");
    String::from_utf8(json).expect("JSON is text")
}

/// Returns the JSON of a message of a generated type.
fn show(name: &str, message: &impl Message) -> String {
    let bytes = &message.encode_to_vec()[..];
    written(&DynamicMessage::decode(kind(name), bytes).expect("both know the same message"))
}

#[test]
fn requests_are_read_by_the_rules_of_protobuf() {
    let put: pb::PutRequest = read("PutRequest", r#"{"key":"+/8=","value":"-_8","lease":"-7"}"#);
    assert_eq!(
        (&put.key[..], &put.value[..], put.lease),
        (&[0xfb, 0xff][..], &[0xfb, 0xff][..], -7)
    );
    for json in [r#"{"prev_kv":true,"lease":7}"#, r#"{"prevKv":true,"lease":"7","new":[{}]}"#] {
        let put: pb::PutRequest = read("PutRequest", json);
        assert!(put.prev_kv && put.lease == 7, "{json}");
    }
    for json in [r#"{"sort_order":"DESCEND"}"#, r#"{"sortOrder":2,"key":null}"#] {
        let range: pb::RangeRequest = read("RangeRequest", json);
        assert_eq!(range.sort_order, 2, "{json}");
    }
    let lease: pb::LeaseGrantRequest = read("LeaseGrantRequest", r#"{"TTL":5,"ID":6}"#);
    assert_eq!((lease.ttl, lease.id), (5, 6));
    let add: pb::MemberAddRequest = read("MemberAddRequest", r#"{"peerURLs":["http://a"]}"#);
    assert_eq!(add.peer_urls, ["http://a"]);
    for wrong in [r#"{"key":7}"#, r#"{"key":"?"}"#, r#"{"prev_kv":"true"}"#, "[]", "{", "x", ""] {
        assert_eq!(rejected("PutRequest", wrong).code(), Code::InvalidArgument, "{wrong}");
    }
}

#[test]
fn base64_has_one_alphabet_and_all_of_its_padding_or_none() {
    let key = |text: &str| {
        let message = from_json(&kind("PutRequest"), format!("{{\"key\":\"{text}\"}}").as_bytes());
        let key = message.ok()?.get_field_by_name("key")?.as_bytes()?.to_vec();
        Some(String::from_utf8_lossy(&key).into_owned())
    };
    for right in ["YWI=", "YWI", "YWJ=", "\\u0059WI", "\\r\\nYWI", "Y\\r\\n\\r\\nWI="] {
        assert_eq!(key(right).as_deref(), Some("ab"), "{right}");
    }
    for wrong in ["YQ=", "YQ===", "YWI==", "=", "====", "A", "+_8=", "Y Q=", "YWI=\\n", "YQ==YQ=="]
    {
        assert_eq!(key(wrong), None, "{wrong}");
    }
}

#[test]
fn a_number_may_be_written_in_every_way_if_it_is_an_integer() {
    let limit = |text: &str| {
        let message = from_json(&kind("RangeRequest"), format!("{{\"limit\":{text}}}").as_bytes());
        message.ok()?.get_field_by_name("limit")?.as_i64()
    };
    for (text, value) in [
        ("1.0", 1),
        ("\"1.0\"", 1),
        ("\"1e2\"", 100),
        ("10e-1", 1),
        ("0.10e1", 1),
        ("1.10E+1", 11),
        ("100000000000000000000e-2", 1_000_000_000_000_000_000),
        ("-0", 0),
        ("0.0e999999999999", 0),
        ("\"-9223372036854775808\"", i64::MIN),
    ] {
        assert_eq!(limit(text), Some(value), "{text}");
    }
    for wrong in ["1.5", "15e-1", "9223372036854775808", "1e99999999999", "true", "[1]", "{}", "01"]
    {
        assert_eq!(limit(wrong), None, "{wrong}");
    }
    for wrong in ["", " 1", "1 ", "+1", "01", "1.", ".5", "1e", "1e+", "0x1", "null", "1,"] {
        assert_eq!(limit(&format!("\"{wrong}\"")), None, "{wrong}");
    }
}

#[test]
fn a_field_comes_once_and_a_oneof_has_one_value() {
    for (name, json, reason) in [
        ("PutRequest", r#"{"key":"YQ==","key":"YQ=="}"#, r#"(line 1:15): duplicate field "key""#),
        ("PutRequest", "{\"key\":null,\n\"key\":\"\"}", r#"(line 2:1): duplicate field "key""#),
        ("RangeRequest", r#"{"range_end":"","rangeEnd":""}"#, r#"duplicate field "rangeEnd""#),
        (
            "RequestOp",
            r#"{"request_put":{},"request_range":{}}"#,
            "\"request_range\", oneof etcdserverpb.RequestOp.request is already set",
        ),
        ("TxnRequest", r#"{"success":[null]}"#, "syntax error (line 1:13): unexpected token null"),
        ("PutRequest", r#"{"key":7}"#, "(line 1:8): invalid value for bytes field key: 7"),
        ("RangeRequest", r#"{"sort_order":1.5}"#, "invalid value for enum field sortOrder: 1.5"),
        ("PutRequest", r#"{"x":["\ud800"]}"#, "invalid escape code in string"),
    ] {
        let status = rejected(name, json);
        assert!(status.message().contains(reason), "{json}: {}", status.message());
    }
    let op: pb::RequestOp = read("RequestOp", r#"{"request_put":null,"request_range":{}}"#);
    assert!(matches!(op.request, Some(pb::request_op::Request::RequestRange(_))));
    let range: pb::RangeRequest =
        read("RangeRequest", r#"{"x":1,"x":{"a":[{}]},"sort_order":"?"}"#);
    assert_eq!(range, pb::RangeRequest::default());
}

#[test]
fn responses_have_the_names_of_the_proto_files_and_no_zeros() {
    let member = pb::Member {
        id: u64::MAX,
        peer_urls: vec!["http://a".into()],
        client_urls: vec!["http://b".into()],
        ..pb::Member::default()
    };
    let json = r#"{"ID":"18446744073709551615","peerURLs":["http://a"],"clientURLs":["http://b"]}"#;
    assert_eq!(show("Member", &member), json);
    let alarm = pb::AlarmMember { member_id: 1, alarm: pb::AlarmType::Nospace as i32 };
    assert_eq!(show("AlarmMember", &alarm), r#"{"memberID":"1","alarm":"NOSPACE"}"#);
    let hash = pb::HashKvResponse { header: None, hash: 7, compact_revision: 8, hash_revision: 0 };
    assert_eq!(show("HashKVResponse", &hash), r#"{"hash":7,"compact_revision":"8"}"#);
}

#[test]
fn deep_nesting_is_rejected() {
    let deep = |levels: usize| {
        let open = r#"{"success":[{"request_txn":"#.repeat(levels);
        format!("{open}{{}}{}", "}]}".repeat(levels))
    };
    let deepest: pb::TxnRequest = read("TxnRequest", &deep(TXN_DEPTH_MAX - 1));
    assert_eq!(pb::TxnRequest::decode(&deepest.encode_to_vec()[..]), Ok(deepest));
    let unknown = format!("{{\"x\":{}", "[".repeat(100_000));
    for json in [deep(10_000), unknown] {
        assert_eq!(rejected("TxnRequest", &json).code(), Code::InvalidArgument);
    }
    // This is the error of a transaction that the gateway can read and the service rejects.
    let text = "etcdserver: too many operations in txn request";
    assert_eq!(rejected("TxnRequest", &deep(200)).message(), text);
}

/// The body of a gRPC response. It counts the pieces that were taken.
struct Response {
    frames: std::vec::IntoIter<Frame<Bytes>>,
    taken: Arc<AtomicUsize>,
}

impl http_body::Body for Response {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.taken.fetch_add(1, Ordering::Relaxed);
        Poll::Ready(self.frames.next().map(Ok))
    }
}

/// Returns the JSON of a response that arrives in pieces of 10,000 bytes and ends with this status.
/// Also returns the counter.
fn respond(path: &str, message: &[u8], status: &'static str) -> (Messages, Arc<AtomicUsize>) {
    let length = u32::try_from(message.len()).expect("short").to_be_bytes();
    let bytes = [&[0][..], &length, message].concat();
    let mut frames: Vec<_> =
        bytes.chunks(10_000).map(|piece| Frame::data(Bytes::copy_from_slice(piece))).collect();
    let status = http::HeaderValue::from_static(status);
    frames.push(Frame::trailers(
        [("grpc-status".parse().expect("a name"), status)].into_iter().collect(),
    ));
    let taken = Arc::<AtomicUsize>::default();
    let body = Response { frames: frames.into_iter(), taken: taken.clone() };
    let response = http::Response::new(Body::new(body));
    let (_, failed) = oneshot::channel();
    (Messages::new(response, &methods()[path], failed).expect("no error yet"), taken)
}

/// Returns everything that is ready now.
fn ready<T>(poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    match std::pin::pin!(poll_fn(poll)).as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => panic!("all pieces are there"),
    }
}

#[test]
fn a_large_response_is_translated_only_as_far_as_the_client_takes_it() {
    let kv = KeyValue {
        key: "a".into(),
        value: (0..=255).cycle().take(1_000_000).collect::<Vec<u8>>().into(),
        ..Default::default()
    };
    let range = pb::RangeResponse { kvs: vec![kv.clone(), kv], count: 2, ..Default::default() };
    let expected = show("RangeResponse", &range);
    let (mut messages, taken) = respond("kv/range", &range.encode_to_vec(), "0");
    let first = ready(|cx| messages.poll_next(cx)).expect("no error").expect("a piece");
    assert!(!first.is_last);
    let mut body = ResponseBody::new(messages, first);
    let mut text = Vec::new();
    while let Some(frame) = ready(|cx| Pin::new(&mut body).poll_frame(cx)) {
        let piece = frame.expect("no error").into_data().expect("no trailers");
        assert!(piece.len() < PIECE_BYTES + 100, "{} bytes", piece.len());
        text.extend_from_slice(&piece);
        let needed = text.len() / 4 * 3 / 10_000 + 2;
        assert!(taken.load(Ordering::Relaxed) <= needed + 1, "after {} bytes", text.len());
    }
    assert!(text == expected.as_bytes(), "the pieces are the whole message");
}

#[test]
fn a_message_of_a_stream_is_one_chunk_whose_text_is_not_in_memory() {
    for value_bytes in [1, 6_000, 6_200, 1_000_000, 5_000_000] {
        let kv = KeyValue { value: vec![7; value_bytes].into(), ..Default::default() };
        let events = vec![Event { kv: Some(kv), ..Default::default() }];
        let response = pb::WatchResponse { events, ..Default::default() };
        let (mut messages, _) = respond("watch", &response.encode_to_vec(), "14");
        let first = ready(|cx| messages.poll_next(cx)).expect("no error").expect("a piece");
        let mut lines = Lines::new(messages, first);
        let mut chunks = Vec::new();
        loop {
            match lines.poll_next_unpin(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Some(chunk)) => chunks.push(chunk.expect("no error")),
                Poll::Ready(None) => break,
                // The stream only yields, because all pieces are there.
                Poll::Pending => {}
            }
        }

        assert!(chunks.iter().all(|chunk| chunk.chunk().len() < PIECE_BYTES + 100));
        let texts: Vec<_> = chunks.iter_mut().map(|it| it.copy_to_bytes(it.remaining())).collect();
        let message = format!("{{\"result\":{}}}\n", show("WatchResponse", &response));
        assert!(texts == [&message, "{\"error\":{\"code\":14}}\n"], "{value_bytes} bytes");
    }
}

#[test]
fn a_response_that_fails_within_a_message_ends_with_an_error_of_the_connection() {
    let text = |path: &str, message: &[u8], status| {
        let (mut messages, _) = respond(path, message, status);
        let first = ready(|cx| messages.poll_next(cx)).expect("no error").expect("a piece");
        let mut body = ResponseBody::new(messages, first);
        let mut text = Vec::new();
        while let Some(frame) = ready(|cx| Pin::new(&mut body).poll_frame(cx)) {
            text.extend_from_slice(&frame.ok()?.into_data().expect("no trailers"));
        }
        Some(String::from_utf8(text).expect("JSON is text"))
    };
    let kv = KeyValue { key: vec![0; 20_000].into(), ..Default::default() };
    let events = vec![Event { kv: Some(kv.clone()), ..Default::default() }];
    let event = pb::WatchResponse { events, ..Default::default() }.encode_to_vec();
    assert!(text("watch", &event, "0").is_some_and(|text| text.ends_with("}}]}}\n")));
    let failed = text("watch", &event, "14").expect("the message is whole");
    assert!(failed.ends_with("}}]}}\n{\"error\":{\"code\":14}}\n"), "the last line has the error");
    let range = pb::RangeResponse { kvs: vec![kv], ..Default::default() }.encode_to_vec();
    assert!(text("kv/range", &range, "0").is_some());
    assert_eq!(text("kv/range", &range, "4"), None);
}

/// A body that arrives in pieces.
struct Pieces(std::vec::IntoIter<Bytes>);

impl http_body::Body for Pieces {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(self.0.next().map(|piece| Ok(Frame::data(piece))))
    }
}

/// Returns the gRPC messages that the gateway makes from a body, and the error at the end.
fn passed(path: &str, text: &[u8], piece: usize, most: usize) -> (Vec<Bytes>, Option<Status>) {
    let pieces: Vec<Bytes> = text.chunks(piece).map(Bytes::copy_from_slice).collect();
    let body = Body::new(Pieces(pieces.into_iter()));
    let (mut requests, mut reason) = Requests::new(body, &methods()[path], most);
    let mut messages = Vec::new();
    let mut next = || {
        let mut future = std::pin::pin!(poll_fn(|cx| Pin::new(&mut requests).poll_frame(cx)));
        match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(frame) => frame,
            Poll::Pending => panic!("all pieces are there"),
        }
    };
    loop {
        match next() {
            Some(Ok(frame)) => messages.push(frame.into_data().expect("there are no trailers")),
            Some(Err(status)) => {
                let told = reason.try_recv().expect("the gateway learns the reason");
                assert_eq!((told.code(), told.message()), (status.code(), status.message()));
                assert!(next().is_none(), "nothing follows an error");
                return (messages, Some(status));
            }
            None => return (messages, None),
        }
    }
}

#[test]
fn an_error_does_not_quote_a_password() {
    let json = r#"{"name":"a","password":7715}"#;
    for kind in ["AuthenticateRequest", "AuthUserAddRequest", "AuthUserChangePasswordRequest"] {
        let status = rejected(kind, json);
        let text = status.message();
        assert!(text.starts_with("the request is not valid at line 1 column "), "{kind}: {text}");
        assert!(!text.contains("7715"), "{kind}: {text}");
    }
    assert!(rejected("PutRequest", r#"{"lease":true}"#).message().contains("true"));
}

#[test]
fn a_stream_takes_all_objects_and_a_unary_method_the_first() {
    let text = br#" {"ID":"1","x":"}\"{\\"} {"ID":2}{} "#;
    let one = |id: u8| Bytes::copy_from_slice(&[0, 0, 0, 0, 2, 8, id]);
    let empty = Bytes::from_static(&[0; 5]);
    for piece in [1, 2, 5, 100] {
        let (messages, error) = passed("lease/keepalive", text, piece, 100);
        assert_eq!(messages, [one(1), one(2), empty.clone()], "pieces of {piece}");
        assert!(error.is_none());
        let (messages, error) = passed("lease/revoke", text, piece, 100);
        assert_eq!((messages, error.is_none()), (vec![one(1)], true));
    }
    assert_eq!(passed("lease/keepalive", b" \n", 1, 100).0, [] as [Bytes; 0]);
    assert_eq!(passed("lease/revoke", b" \n", 1, 100).0, [empty]);
}

#[test]
fn metadata_that_is_not_ascii_is_left_out() {
    let mut headers = http::HeaderMap::new();
    headers.insert("grpc-metadata-a", "plain text".parse().expect("a value"));
    headers.insert("grpc-metadata-b", http::HeaderValue::from_bytes(b"\xff").expect("a value"));
    let metadata = super::metadata(&headers).expect("no error");
    assert_eq!(metadata["a"], "plain text");
    assert!(!metadata.contains_key("b"));
}

#[test]
fn a_stream_serves_the_requests_before_invalid_text() {
    for rest in ["\0", ",{}", "{", r#"{"ID":true}{}"#] {
        let text = format!("{{}}{rest}");
        let (messages, error) = passed("lease/keepalive", text.as_bytes(), 1, 100);
        assert_eq!(messages.len(), 1, "{rest}");
        assert!(error.is_none(), "{rest}");
    }
}

#[test]
fn a_body_that_is_cut_or_too_long_ends_with_the_reason() {
    for path in ["lease/keepalive", "lease/revoke"] {
        let code = |text: &[u8]| passed(path, text, 10, 50).1.expect("an error").code();
        assert_eq!(code(br#"{"ID":"1""#), Code::InvalidArgument);
        assert_eq!(code(b"7"), Code::InvalidArgument);
        assert_eq!(code(b"}"), Code::InvalidArgument);
        assert_eq!(
            code(format!("{{\"x\":\"{}", "a".repeat(100)).as_bytes()),
            Code::ResourceExhausted
        );
        assert_eq!(code(&[b' '; 100]), Code::ResourceExhausted);
    }
}

/// Makes a message whose fields depend on `choices`.
fn message(
    kind: &MessageDescriptor,
    choices: &mut impl Iterator<Item = u8>,
    depth: u8,
) -> DynamicMessage {
    let mut message = DynamicMessage::new(kind.clone());
    for field in kind.fields() {
        let full = |other: &DynamicMessage| {
            let others = field.containing_oneof();
            others.is_some_and(|oneof| oneof.fields().any(|field| other.has_field(&field)))
        };
        if depth == 0 || choices.next().unwrap_or(0).is_multiple_of(2) || full(&message) {
            continue;
        }
        let mut one = || value(&field.kind(), choices, depth - 1);
        let value = if field.is_list() { Value::List(vec![one(), one()]) } else { one() };
        if value.is_valid_for_field(&field) {
            message.set_field(&field, value);
        }
    }
    message
}

fn value(kind: &Kind, choices: &mut impl Iterator<Item = u8>, depth: u8) -> Value {
    let mut eight = || std::array::from_fn(|_| choices.next().unwrap_or(0));
    match kind {
        Kind::Message(kind) => Value::Message(message(kind, choices, depth)),
        Kind::Enum(kind) => {
            let number = usize::from(choices.next().unwrap_or(0)) % kind.values().len();
            Value::EnumNumber(kind.values().nth(number).expect("it is in the list").number())
        }
        Kind::Bool => Value::Bool(eight()[0] % 2 == 1),
        Kind::String => Value::String(String::from_utf8_lossy(&eight()).into_owned()),
        Kind::Bytes => Value::Bytes(Bytes::copy_from_slice(&eight()[..5])),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(i64::from_be_bytes(eight())),
        Kind::Uint64 | Kind::Fixed64 => Value::U64(u64::from_be_bytes(eight())),
        Kind::Uint32 | Kind::Fixed32 => Value::U32(u64::from_be_bytes(eight()) as u32),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => {
            Value::I32(i64::from_be_bytes(eight()) as i32)
        }
        Kind::Double | Kind::Float => unreachable!("etcd's messages have no such field"),
    }
}

/// Pieces of JSON that a request may have, in any order.
const WORDS: [&str; 18] = [
    "{",
    "}",
    "[",
    "]",
    ":",
    ",",
    "\"",
    "\\",
    "\"key\"",
    "\"compare\"",
    "\"create_request\"",
    "\"success\"",
    "\"request_put\"",
    "\"YQ==\"",
    "-1e999",
    "null",
    "\\ud800",
    "\u{1F600}",
];

proptest! {
    #[test]
    fn messages_survive_the_way_through_json(
        choices in proptest::collection::vec(any::<u8>(), 400)
    ) {
        for method in methods().values() {
            for kind in [method.input(), method.output()] {
                let message = message(&kind, &mut choices.iter().copied(), 6);
                let json = written(&message);
                prop_assert_eq!(&json, &written_by_library(&message));
                let read = from_json(&kind, json.as_bytes()).map_err(|error| error.to_string());
                // Compare the bytes, because a zero that was set and a zero that was left out are
                // encoded alike.
                let read = read.map(|message| message.encode_to_vec());
                prop_assert_eq!(read, Ok(message.encode_to_vec()), "{}", json);
            }
        }
    }

    #[test]
    fn nonsense_is_rejected_and_panics_nobody(
        words in proptest::collection::vec(proptest::sample::select(&WORDS[..]), 0..40),
        noise in proptest::collection::vec(any::<u8>(), 0..40),
    ) {
        for text in [words.concat().into_bytes(), noise] {
            for path in ["kv/txn", "watch"] {
                let whole = passed(path, &text, 100, 1000);
                let cut = passed(path, &text, 1, 1000);
                prop_assert_eq!(whole.0, cut.0);
            }
        }
    }

    #[test]
    fn a_cut_object_is_rejected(
        choices in proptest::collection::vec(any::<u8>(), 100), at in any::<usize>()
    ) {
        let kind = kind("TxnRequest");
        let json = written(&message(&kind, &mut choices.iter().copied(), 5));
        prop_assert!(from_json(&kind, &json.as_bytes()[..at % json.len()]).is_err());
    }
}
