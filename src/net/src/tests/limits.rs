//! Tests with clients that misbehave, against a listener with a budget.

use mainstay_budget::{Budget, Pool};

use super::*;
use crate::http2::frames::{RST_STREAM, SETTINGS};

/// Starts a server with 9 MiB for clients.
async fn limited(rt: &Runtime) -> (Server, Budget) {
    let budget = Budget::new(rt, 10 << 20, 0);
    let options =
        Options { budget: Some(budget.clone()), ..Options::new(Endpoint::Client, Security::Plain) };
    (server(rt, &Address::tcp("127.0.0.1", 0), options).await, budget)
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&Head { len: payload.len(), kind, flags, stream }.bytes(), payload].concat()
}

/// Returns the frames of a call to the echo service. `more` are further encoded headers.
fn request(stream: u32, method: &str, more: &[u8], message: &[u8]) -> Vec<u8> {
    let path = format!("/test.Echo/{method}");
    let start = [0x83, 0x86, 0x04, u8::try_from(path.len()).expect("short")];
    let block = [&start, path.as_bytes(), b"\x0f\x10\x10application/grpc", more].concat();
    [frame(HEADERS, END_HEADERS, stream, &block), frame(DATA, END_STREAM, stream, message)].concat()
}

/// Opens a connection whose streams have no window for responses.
async fn stingy(rt: &Runtime, server: &Server) -> Box<dyn Stream> {
    let mut socket = rt.connect(server.serving.address()).await.expect("connect");
    let settings = frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]);
    socket.write_all(&[PREFACE, &settings].concat()).await.expect("write");
    socket
}

async fn until(rt: &Runtime, condition: impl Fn() -> bool) {
    while !condition() {
        rt.sleep(Duration::from_millis(5)).await;
    }
}

#[test]
fn a_flood_of_requests_stays_within_the_pool_and_spares_its_neighbour() {
    run(|rt| async move {
        let (server, budget) = limited(&rt).await;
        let mut socket = stingy(&rt, &server).await;
        let flood: Vec<u8> =
            (0..3000).flat_map(|n| request(2 * n + 1, "Hang", b"", &[0; 5])).collect();
        socket.write_all(&flood).await.expect("write");
        until(&rt, || budget.usage(Pool::Clients).rejections > 2000).await;
        assert!(budget.used(Pool::Clients) <= 9 << 20);
        assert_eq!(
            echo(&channel(&rt, server.serving.address()), "hi").await.expect("served"),
            "hi"
        );
        drop(socket);
        until(&rt, || budget.usage(Pool::Clients).transient() == 0).await;
    });
}

#[test]
fn a_response_that_nobody_reads_ends_at_its_deadline() {
    run(|rt| async move {
        let (server, budget) = limited(&rt).await;
        let mut socket = stingy(&rt, &server).await;
        socket
            .write_all(&request(1, "Unary", b"\x00\x0cgrpc-timeout\x04200m", &[0; 5]))
            .await
            .expect("write");
        loop {
            let mut head = [0; HEAD_LEN];
            socket.read_exact(&mut head).await.expect("a frame");
            let head = Head::read(&head).expect("a head");
            socket.read_exact(&mut vec![0; head.len]).await.expect("a payload");
            // On a busy machine, the deadline can pass before the response begins.
            if head.kind == RST_STREAM || (head.kind == HEADERS && head.flags & END_STREAM != 0) {
                break;
            }
        }
        until(&rt, || budget.usage(Pool::Clients).transient() == 0).await;
    });
}

#[test]
fn a_client_that_provokes_resets_is_sent_away() {
    run(|rt| async move {
        let (server, _) = limited(&rt).await;
        let mut socket = stingy(&rt, &server).await;
        let malformed: Vec<u8> =
            (0..2000).flat_map(|n| frame(HEADERS, END_HEADERS, 2 * n + 1, b"\x84")).collect();
        socket.write_all(&malformed).await.expect("write");
        // This ends, perhaps with an error, only if the server closes the connection.
        let _ = socket.read_to_end(&mut Vec::new()).await;
    });
}

#[test]
fn what_never_becomes_a_request_is_counted() {
    run(|rt| async move {
        let (server, _) = limited(&rt).await;
        let count = |protocol| server.rejections.of(protocol).get();
        echo(&channel(&rt, server.serving.address()), "innocent").await.expect("served");

        let mut socket = stingy(&rt, &server).await;
        let invalid_name = request(1, "Unary", b"\x00\x01X\x00", &[0; 5]);
        socket.write_all(&invalid_name).await.expect("write");
        until(&rt, || count(Protocol::Http2) == 1).await;
        let invalid_index = frame(HEADERS, END_HEADERS, 3, b"\x80");
        socket.write_all(&invalid_index).await.expect("write");
        until(&rt, || count(Protocol::Http2) == 2).await;

        let mut socket = rt.connect(server.serving.address()).await.expect("connect");
        socket.write_all(b"no request\r\n\r\n").await.expect("write");
        until(&rt, || count(Protocol::Http1) == 1).await;
        assert_eq!(count(Protocol::Http2), 2);
    });
}

#[test]
fn a_client_that_closes_its_side_only_gets_the_quick_response_to_a_get() {
    run(|rt| async move {
        let (server, _) = limited(&rt).await;
        for (path, status) in [("hello", Some("HTTP/1.1 200 OK")), ("slow", None)] {
            let mut socket = rt.connect(server.serving.address()).await.expect("connect");
            let request = format!("GET /{path} HTTP/1.1\r\nHost: a\r\n\r\n");
            socket.write_all(request.as_bytes()).await.expect("write");
            socket.shutdown().await.expect("shutdown");
            let mut response = String::new();
            socket.read_to_string(&mut response).await.expect("closed");
            assert_eq!(response.lines().next(), status);
        }

        // A POST is dropped without a delay, so it cannot finish when it is told to a little later.
        let mut server = limited(&rt).await.0;
        let mut socket = rt.connect(server.serving.address()).await.expect("connect");
        socket.write_all(b"POST /slow HTTP/1.1\r\nHost: a\r\n\r\n").await.expect("write");
        server.entered.recv().await;
        socket.shutdown().await.expect("shutdown");
        echo(&channel(&rt, server.serving.address()), "a little later").await.expect("served");
        server.go.notify_waiters();
        assert_eq!(socket.read(&mut [0]).await.expect("closed"), 0);
    });
}

#[test]
fn idle_connections_give_way_to_new_ones_before_busy_ones_do() {
    run(|rt| async move {
        let (server, budget) = limited(&rt).await;
        let busy = channel(&rt, server.serving.address());
        echo(&busy, "before").await.expect("served");
        let mut idle = Vec::new();
        for _ in 0..400 {
            idle.push(rt.connect(server.serving.address()).await.expect("connect"));
        }
        assert_eq!(idle[0].read(&mut [0]).await.expect("closed"), 0);
        until(&rt, || budget.used(Pool::Unauthenticated) <= 8 << 20).await;
        assert!(busy.is_connected());
        echo(&channel(&rt, server.serving.address()), "after").await.expect("served");
    });
}

#[test]
fn a_false_length_in_a_gzip_trailer_does_not_evade_the_size_limit() {
    use std::io::Write;
    run(|rt| async move {
        let (server, _) = limited(&rt).await;
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        packed.write_all(&[0; 500_000]).expect("memory");
        let mut packed = packed.finish().expect("memory");
        packed.extend(900_u32.to_le_bytes());
        let head = u32::try_from(packed.len()).expect("short").to_be_bytes();
        let body = http_body_util::Full::new(Bytes::from([&[1][..], &head, &packed].concat()));
        let request = Request::post("/test.Echo/Unary").header("content-type", "application/grpc");
        let request = request.header("grpc-encoding", "gzip").body(tonic::body::Body::new(body));
        let response = channel(&rt, server.serving.address()).call(request.expect("valid")).await;
        let status =
            Status::from_header_map(response.expect("a response").headers()).expect("an error");
        assert!(status.message().ends_with("after decompression larger than max 1000"), "{status}");
    });
}
