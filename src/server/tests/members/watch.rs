//! Watch streams with backlogs and little memory, seen by clients over real sockets.

use futures_util::{StreamExt as _, stream};
use mainstay_budget::Pool;
use mainstay_proto::etcdserverpb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tonic::Streaming;

use super::*;

/// The pool for requests has 10 MiB.
const SMALL: &str = "--memory-budget-bytes=33554432";

/// The client's end of a stream.
struct Watch {
    requests: mpsc::UnboundedSender<RequestUnion>,
    responses: Streaming<pb::WatchResponse>,
}

impl Watch {
    /// Opens a stream with one watcher.
    async fn open(channel: &Channel, first: pb::WatchCreateRequest) -> Self {
        let (requests, mut sent) = mpsc::unbounded_channel();
        requests.send(RequestUnion::CreateRequest(first)).expect("open");
        let sent = stream::poll_fn(move |cx| sent.poll_recv(cx));
        let sent = sent.map(|request| pb::WatchRequest { request_union: Some(request) });
        let responses = WatchClient::new(channel.clone()).watch(sent).await.expect("a stream");
        let mut watch = Self { requests, responses: responses.into_inner() };
        assert!(watch.next().await.created);
        watch
    }

    async fn next(&mut self) -> pb::WatchResponse {
        self.responses.message().await.expect("no error").expect("a response")
    }
}

fn channel(rt: &Runtime, server: &Server) -> Channel {
    Channel::new(rt, ChannelOptions::new(server.client_addresses()[0].clone()))
}

fn keys() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

async fn put(client: &Client, number: usize, bytes: usize) {
    let key = format!("k{number}").into();
    let value = vec![7; bytes].into();
    client.put(pb::PutRequest { key, value, ..Default::default() }, None).await.expect("put");
}

#[test]
fn a_cancel_does_not_wait_behind_the_backlog() {
    const EVENTS: usize = 200;
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        let client = client(&rt, &server);
        for _ in 0..EVENTS {
            put(&client, 0, 200_000).await;
        }
        let history = pb::WatchCreateRequest { start_revision: 1, prev_kv: true, ..keys() };
        let mut watch = Watch::open(&channel(&rt, &server), history).await;
        let mut events = watch.next().await.events.len();
        watch
            .requests
            .send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 0 }))
            .expect("open");
        while let pb::WatchResponse { canceled: false, events: more, .. } = watch.next().await {
            events += more.len();
        }
        assert!(events < EVENTS / 2, "{events} events came first");
        server.stop().await;
    });
}

#[test]
fn events_that_exceed_the_budget_together_reach_all_streams() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[SMALL]), rt.clone()).await.expect("started");
        let client = client(&rt, &server);
        let channel = channel(&rt, &server);
        let mut watches = Vec::new();
        for number in 0..40 {
            let request = pb::WatchCreateRequest { prev_kv: number % 2 == 0, ..keys() };
            watches.push(Watch::open(&channel, request).await);
        }
        let reads = (0..).zip(watches).map(|(number, mut watch)| async move {
            let mut events = Vec::new();
            while events.len() < 3 {
                events.extend(watch.next().await.events.iter().map(|it| it.prev_kv.is_some()));
            }
            assert_eq!(events, [false, number % 2 == 0, number % 2 == 0]);
        });
        let writes = async {
            for bytes in [500_000, 500_000, 200_000] {
                put(&client, 0, bytes).await;
            }
        };
        tokio::join!(futures_util::future::join_all(reads), writes);
        while server.local().budget().used(Pool::Clients) > 100_000 {
            rt.sleep(Duration::from_millis(10)).await;
        }
        server.stop().await;
    });
}

#[test]
fn previous_values_that_exceed_the_budget_arrive_in_fragments_or_end_their_watcher() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[SMALL]), rt.clone()).await.expect("started");
        let client = client(&rt, &server);
        let channel = channel(&rt, &server);
        for number in 0..30 {
            put(&client, number, 500_000).await;
        }
        let pb::WatchCreateRequest { key, range_end, .. } = keys();
        let delete = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
        let deleted = pb::kv_client::KvClient::new(channel.clone()).delete_range(delete).await;
        let start_revision =
            deleted.expect("deleted").into_inner().header.expect("a header").revision;
        let whole = pb::WatchCreateRequest { start_revision, prev_kv: true, ..keys() };

        let mut watch = Watch::open(&channel, whole.clone()).await;
        let end = watch.next().await;
        assert!(end.canceled && end.cancel_reason.contains("--memory-budget-bytes"), "{end:?}");

        let mut watch =
            Watch::open(&channel, pb::WatchCreateRequest { fragment: true, ..whole }).await;
        let mut events = 0;
        while events < 30 {
            let response = watch.next().await;
            events += response.events.iter().filter(|it| it.prev_kv.is_some()).count();
            assert_eq!(response.fragment, events < 30);
        }
        server.stop().await;
    });
}
