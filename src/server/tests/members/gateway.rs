//! Tests of the JSON gateway and the rules for web pages, on the client port of a running member.

use futures_util::{SinkExt, StreamExt};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::*;

/// Sends one request over HTTP/1.1 and returns the whole response. `head` contains the method and
/// the path, and may contain more headers after them.
pub(super) async fn ask(rt: &Runtime, server: &Server, head: &str, body: &str) -> String {
    let mut stream = rt.connect(&server.client_addresses()[0]).await.expect("connect");
    let (line, headers) = head.split_once('\n').unwrap_or((head, "Host: x"));
    let length = body.len();
    let request = format!(
        "{line} HTTP/1.1\r\n{headers}\r\nConnection: close\r\nContent-Length: \
         {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).await.expect("write");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("a response");
    response
}

/// Sends JSON and returns the status and the JSON of the response.
async fn post(rt: &Runtime, server: &Server, path: &str, body: &str) -> (u16, String) {
    let response = ask(rt, server, &format!("POST /v3/{path}"), body).await;
    let (head, body) = response.split_once("\r\n\r\n").expect("a head and a body");
    (head[9..12].parse().expect("a status"), body.to_owned())
}

#[test]
fn a_client_without_grpc_writes_reads_and_gets_errors() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let flags = ["--max-request-bytes=100000"];
        let server = start(config(dir.path(), &flags), rt.clone()).await.expect("started");
        let post = |path, body: &str| {
            let rt = &rt;
            let server = &server;
            let body = body.to_owned();
            async move { post(rt, server, path, &body).await }
        };
        let (status, put) = post("kv/put", r#"{"key":"YQ==","value":"Yg=="}"#).await;
        assert!(status == 200 && put.contains(r#""revision":"2""#), "{status} {put}");
        let (_, range) = post("kv/range", r#"{"key":"YQ"}"#).await;
        let kv = r#""kvs":[{"key":"YQ==","create_revision":"2","mod_revision":"2","version":"1","value":"Yg=="}],"count":"1"}"#;
        assert!(range.ends_with(kv), "{range}");
        let large = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "YWFh".repeat(30_000));
        assert_eq!(post("kv/put", &large).await.0, 200);

        let error = |status, code: u8, text: &str| {
            (status, format!(r#"{{"code":{code},"message":"{text}"}}"#))
        };
        for (path, body, expected) in [
            ("kv/put", "", error(400, 3, "etcdserver: key is not provided")),
            ("lease/revoke", r#"{"ID":7}"#, error(404, 5, "etcdserver: requested lease not found")),
            (
                "kv/range",
                r#"{"key":"YQ==","revision":99}"#,
                error(400, 11, "etcdserver: mvcc: required revision is a future revision"),
            ),
            ("kv/nothing", "{}", error(404, 5, "Not Found")),
        ] {
            assert_eq!(post(path, body).await, expected, "{path}");
        }
        assert_eq!(post("kv/put", "{").await.0, 400);
        let huge = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "YWFh".repeat(250_000));
        let (status, said) = post("kv/put", &huge).await;
        assert!(status == 429 && said.contains("received message larger than max"), "{said}");
        let wrong = ask(&rt, &server, "GET /v3/kv/range", "").await;
        assert!(wrong.starts_with("HTTP/1.1 501 "), "{wrong}");
        let timeout = "POST /v3/kv/range\nHost: x\r\nGrpc-Timeout: soon";
        let wrong = ask(&rt, &server, timeout, "").await;
        assert!(wrong.ends_with(r#""message":"invalid grpc-timeout: soon"}"#), "{wrong}");
        server.stop().await;
    });
}

#[test]
fn a_watch_responds_line_by_line_and_goes_on_after_its_request() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        let stream = rt.connect(&server.client_addresses()[0]).await.expect("connect");
        let mut stream = BufReader::new(stream);
        let watches = r#"{"create_request":{"key":"YQ=="}} {"createRequest":{"key":"Yg=="}}"#;
        let length = watches.len();
        let request = format!(
            "POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{watches}"
        );
        stream.write_all(request.as_bytes()).await.expect("write");
        let mut lines = stream.lines();
        let mut next = async || loop {
            let line = lines.next_line().await.expect("a line").expect("the stream goes on");
            if line.starts_with('{') {
                return line;
            }
        };
        for id in ["", r#""watch_id":"1","#] {
            let created = next().await;
            assert!(created.ends_with(&format!(r#"}},{id}"created":true}}}}"#)), "{created}");
        }
        post(&rt, &server, "kv/put", r#"{"key":"Yg==","value":"YQ=="}"#).await;
        let event = next().await;
        assert!(event.starts_with(r#"{"result":{"header":{"#), "{event}");
        assert!(event.contains(r#""events":[{"kv":{"key":"Yg==","#), "{event}");

        let (status, cut) = post(&rt, &server, "watch", r#"{"create_request":{"#).await;
        assert_eq!(status, 400);
        assert!(cut.contains(r#"{"error":{"code":3,"#), "{cut}");
        let (status, ended) = post(&rt, &server, "lease/keepalive", r#"{"ID":7}"#).await;
        assert!(status == 200 && ended.contains(r#"{"result":{"header":"#), "{ended}");
        server.stop().await;
    });
}

#[test]
fn a_browser_sends_and_receives_on_one_websocket() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        let mut stream = rt.connect(&server.client_addresses()[0]).await.expect("connect");
        let head = "GET /v3/watch HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: \
                    websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: \
                    dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
        stream.write_all(head.as_bytes()).await.expect("write");
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.expect("a response"));
        }
        let head = String::from_utf8(head).expect("text");
        assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
        // RFC 6455 has this key and its response as an example.
        assert!(head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{head}");
        let mut socket = WebSocketStream::from_raw_socket(stream, Role::Client, None).await;
        for (key, id) in [("YQ==", ""), ("Yg==", r#""watch_id":"1","#)] {
            let create = format!(r#"{{"create_request":{{"key":"{key}"}}}}"#);
            socket.send(Message::text(create)).await.expect("sent");
            let created = socket.next().await.expect("a message").expect("no error").into_data();
            let created = String::from_utf8_lossy(&created).into_owned();
            assert!(created.ends_with(&format!(r#"}},{id}"created":true}}}}"#)), "{created}");
        }
        post(&rt, &server, "kv/put", r#"{"key":"Yg==","value":"YQ=="}"#).await;
        let event = socket.next().await.expect("a message").expect("no error").into_data();
        assert!(String::from_utf8_lossy(&event).contains(r#""events":[{"kv":{"key":"Yg==","#));
        server.stop().await;
    });
}

#[test]
fn web_pages_are_restricted_by_their_origin_and_by_the_host() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let flags =
            ["--cors=http://good:81", "--host-whitelist=me,::1", "--enable-grpc-gateway=false"];
        let server = start(config(dir.path(), &flags), rt.clone()).await.expect("started");
        let good = "\r\nAccess-Control-Allow-Origin: http://good:81\r\n";
        for (head, status, allowed) in [
            ("GET /version\nHost: me:1\r\nOrigin: http://good:81", 200, true),
            ("GET /version\nHost: [::1]:1\r\nOrigin: http://bad", 403, false),
            ("OPTIONS /any\nHost: me\r\nOrigin: http://good:81", 200, true),
            ("GET /version\nHost: other\r\nOrigin: http://good:81", 200, true),
            ("GET /version\nHost: other\r\nOrigin: http://other", 421, false),
            ("POST /v3/kv/range\nHost: me", 404, false),
        ] {
            let response = ask(&rt, &server, head, "").await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{head}: {response}");
            assert_eq!(response.contains(good), allowed, "{head}: {response}");
        }
        server.stop().await;
    });
}

#[test]
fn a_path_with_two_slashes_leads_to_the_right_one() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        for (head, location) in [
            ("GET //health?exclude=NOSPACE", "/health?exclude=NOSPACE"),
            ("POST /v3//kv/range", "/v3/kv/range"),
        ] {
            let response = ask(&rt, &server, head, "").await;
            assert!(response.starts_with("HTTP/1.1 307 "), "{response}");
            assert!(response.contains(&format!("\r\nLocation: {location}\r\n")), "{response}");
        }
        server.stop().await;
    });
}

#[test]
fn the_only_voter_cannot_be_promoted() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        let (_, list) = post(&rt, &server, "cluster/member/list", "").await;
        let (_, id) = list.split_once(r#""ID":""#).expect("a member");
        let (id, _) = id.split_once('"').expect("the end of the id");
        let (status, text) =
            post(&rt, &server, "cluster/member/promote", &format!(r#"{{"ID":"{id}"}}"#)).await;
        assert_eq!(status, 400);
        assert_eq!(text, r#"{"code":9,"message":"etcdserver: can only promote a learner member"}"#);
        server.stop().await;
    });
}

#[test]
fn a_member_that_stops_ends_its_streams_and_finishes_accepted_writes() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        let address = server.client_addresses()[0].clone();
        let channel = Channel::new(&rt, ChannelOptions::new(address.clone()));
        let mut watch = pb::watch_client::WatchClient::new(channel.clone());
        let watch = watch.watch(futures_util::stream::pending()).await;
        let mut lease = pb::lease_client::LeaseClient::new(channel);
        let renewals = lease.lease_keep_alive(futures_util::stream::pending()).await;
        let mut watch = watch.expect("a stream").into_inner();
        let mut renewals = renewals.expect("a stream").into_inner();

        // The member asks for the body of the put, so it has accepted the request.
        let body = r#"{"key":"YQ=="}"#;
        let mut put = BufReader::new(rt.connect(&address).await.expect("connect"));
        let length = body.len();
        let head = format!(
            "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: \
             {length}\r\n\r\n"
        );
        put.write_all(head.as_bytes()).await.expect("write");
        let mut response = String::new();
        put.read_line(&mut response).await.expect("a line");
        assert_eq!(response, "HTTP/1.1 100 Continue\r\n");

        let client = async {
            assert_eq!(watch.message().await.expect_err("it ends").code(), Code::Unavailable);
            assert_eq!(renewals.message().await.expect_err("it ends").code(), Code::Unavailable);
            put.write_all(body.as_bytes()).await.expect("write");
            put.read_to_string(&mut response).await.expect("a response");
        };
        tokio::join!(server.stop(), client);
        assert!(
            response.contains("200 OK") && response.contains(r#""revision":"2""#),
            "{response}"
        );
    });
}
