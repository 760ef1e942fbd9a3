//! Connections that wait, fail, and end with their server.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use mainstay_runtime::{Address, Executor, timeout};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tonic::Code;

use super::{GET_HELLO, call, channel, echo, plain, raw, run, server};
use crate::*;

#[test]
fn shutdown_lets_running_requests_end_and_takes_no_new_ones() {
    run(|rt| async move {
        let mut server = plain(&rt).await;
        let to = server.serving.address().clone();
        let client = channel(&rt, &to);
        let idle = rt.connect(&to).await.expect("connect");
        let slow_page = rt.connect(&to).await.expect("connect");
        let (tell, mut told) = mpsc::channel(2);
        let told_http2 = tell.clone();
        rt.spawn(Executor::Serve, "http2", async move {
            let response = call(&client, "/test.Echo/Slow", Bytes::from("late")).await;
            told_http2.send(response.expect("a response").to_vec()).await.expect("told");
        });
        rt.spawn(Executor::Serve, "http1", async move {
            let mut stream = slow_page;
            stream.write_all(b"GET /slow HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("write");
            let mut response = Vec::new();
            stream.read_to_end(&mut response).await.expect("read");
            tell.send(response).await.expect("told");
        });
        for _ in 0..2 {
            server.entered.recv().await.expect("a request has begun");
        }
        let runtime = rt.clone();
        let go = server.go.clone();
        let address = to.clone();
        rt.spawn(Executor::Serve, "later", async move {
            while runtime.connect(&address).await.is_ok() {
                runtime.sleep(Duration::from_millis(1)).await;
            }
            go.notify_waiters();
        });
        assert!(server.serving.shutdown(Duration::from_secs(10)).await, "all ended by themselves");
        let mut responses = [told.recv().await.expect("first"), told.recv().await.expect("second")];
        responses.sort();
        assert!(responses[0].starts_with(b"HTTP/1.1 200") && responses[0].ends_with(b"slow"));
        assert_eq!(responses[1], b"late");
        drop(idle);
    });
}

#[test]
fn shutdown_drops_what_does_not_end_in_time() {
    run(|rt| async move {
        let mut server = plain(&rt).await;
        let client = channel(&rt, server.serving.address());
        let (tell, mut told) = mpsc::channel(1);
        rt.spawn(Executor::Serve, "hangs", async move {
            let response = call(&client, "/test.Echo/Hang", Bytes::new()).await;
            tell.send(response.expect_err("dropped").code()).await.expect("told");
        });
        server.entered.recv().await.expect("the call has begun");
        assert!(!server.serving.shutdown(Duration::from_millis(50)).await);
        assert_eq!(told.recv().await, Some(Code::Unavailable));
    });
}

#[test]
fn beyond_the_limit_connections_wait_until_one_has_ended() {
    run(|rt| async move {
        let options = Options {
            connections: Connections::at_most(1),
            ..Options::new(Endpoint::Client, Security::Plain)
        };
        let server = server(&rt, &Address::tcp("127.0.0.1", 0), options).await;
        let to = server.serving.address();
        let first = rt.connect(to).await.expect("connect");
        while server.serving.stats().open() == 0 {
            rt.sleep(Duration::from_millis(1)).await;
        }
        let second = raw(&rt, to, GET_HELLO);
        let mut second = std::pin::pin!(second);
        assert!(timeout(&rt, Duration::from_millis(100), &mut second).await.is_err());
        drop(first);
        assert!(second.await.ends_with("hello 0"));
    });
}

#[test]
fn a_channel_reports_a_lost_server_fails_fast_and_comes_back() {
    run(|rt| async move {
        let first = plain(&rt).await;
        let to = first.serving.address().clone();
        let (tell, mut told) = mpsc::unbounded_channel();
        let changes = Arc::new(Mutex::new(Vec::new()));
        let options = ChannelOptions {
            backoff_min: Duration::from_millis(200),
            on_change: Some(Arc::new(move |change: &Change| {
                changes.lock().expect("lock").push(change.clone());
                tell.send(change.clone()).expect("told");
            })),
            ..ChannelOptions::new(to.clone())
        };
        let channel = Channel::new(&rt, options);
        assert!(!channel.is_connected());
        echo(&channel, "a").await.expect("echo");
        assert!(channel.is_connected());
        assert_eq!(told.recv().await, Some(Change::Connected));
        first.serving.shutdown(Duration::ZERO).await;
        assert!(matches!(told.recv().await, Some(Change::Lost(_))));
        assert!(!channel.is_connected());
        let rejected = echo(&channel, "b").await.expect_err("nobody listens");
        assert!(rejected.message().contains(&format!("dial {to}")), "{rejected}");
        assert!(matches!(told.recv().await, Some(Change::Failed(_))));

        let second = server(&rt, &to, Options::new(Endpoint::Client, Security::Plain)).await;
        let fast = echo(&channel, "c").await.expect_err("within the backoff");
        assert_eq!(fast.code(), Code::Unavailable);
        rt.sleep(Duration::from_millis(210)).await;
        assert_eq!(echo(&channel, "d").await.expect("again"), "d");
        drop(channel);
        while second.serving.stats().open() > 0 {
            // Dropping the last channel closes the connection.
            rt.sleep(Duration::from_millis(1)).await;
        }
    });
}

#[test]
fn many_calls_at_once_share_one_connection() {
    run(|rt| async move {
        let server = plain(&rt).await;
        let channel = channel(&rt, server.serving.address());
        let (tell, mut told) = mpsc::channel(1);
        for i in 0..500_u32 {
            let channel = channel.clone();
            let tell = tell.clone();
            rt.spawn(Executor::Serve, "call", async move {
                let body = Bytes::from(i.to_be_bytes().repeat(100));
                let response = call(&channel, "/test.Echo/Unary", body.clone()).await;
                assert_eq!(response.expect("echo"), body);
                tell.send(()).await.expect("told");
            });
        }
        drop(tell);
        let mut done = 0;
        while told.recv().await.is_some() {
            done += 1;
        }
        assert_eq!(done, 500);
        assert_eq!(server.serving.stats().accepted(), 1);
    });
}
