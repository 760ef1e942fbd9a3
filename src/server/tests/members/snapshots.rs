//! Snapshots between members.

use tokio::io::{AsyncReadExt as _, copy};
use tokio::net::{UnixListener, UnixStream};

use super::*;

/// Passes connections on to a socket, and breaks each one after this many bytes.
async fn breaking_relay(listener: UnixListener, to: &Path, bytes: u64) {
    let connections = futures_util::stream::unfold(listener, |listener| async {
        Some((listener.accept().await.expect("a connection").0, listener))
    });
    let pass_on = |near: UnixStream| async move {
        let Ok(far) = UnixStream::connect(to).await else { return };
        let (from_near, mut to_near) = near.into_split();
        let (mut from_far, mut to_far) = far.into_split();
        let mut from_near = from_near.take(bytes);
        tokio::select! {
            biased;
            _ = copy(&mut from_far, &mut to_near) => {}
            _ = copy(&mut from_near, &mut to_far) => {}
        }
    };
    futures_util::StreamExt::for_each_concurrent(connections, None, pass_on).await;
}

/// Writes values that do not compress, and returns the last revision.
async fn write_megabytes(rt: &Runtime, client: &Client, megabytes: usize) -> i64 {
    let mut revision = 0;
    for n in 0..10 * megabytes {
        let value = (0..12_500).flat_map(|_| rt.random_u64().to_le_bytes()).collect();
        let put = pb::PutRequest { key: format!("k{n}").into(), value, ..Default::default() };
        revision = client.put(put, None).await.expect("put").header.expect("a header").revision;
    }
    revision
}

#[test]
fn a_snapshot_arrives_over_connections_that_break_before_any_report_of_progress() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let dir = dir.path();
        let url = |name| peer_url(dir, name);
        let flags = |own: &[String]| {
            let shared = ["--heartbeat-interval=100", "--election-timeout=1000"];
            shared.map(str::to_owned).iter().chain(own).cloned().collect::<Vec<_>>()
        };
        let first = flags(&[
            format!("--initial-cluster=default={}", url("a")),
            "--snapshot-count=5".to_owned(),
            "--snapshot-catchup-entries=1".to_owned(),
        ]);
        let a = start(neighbour(dir, "a", &first), rt.clone()).await.expect("started");
        let client = client(&rt, &a);
        let revision = write_megabytes(&rt, &client, 6).await;
        let add = pb::MemberAddRequest { peer_urls: vec![url("relay")], is_learner: true };
        client.member_add(add, None).await.expect("added");

        let second = flags(&[
            "--name=b".to_owned(),
            format!("--initial-advertise-peer-urls={}", url("relay")),
            format!("--initial-cluster=default={},b={}", url("a"), url("relay")),
            "--initial-cluster-state=existing".to_owned(),
        ]);
        let catch_up = async {
            let b = start(neighbour(dir, "b", &second), rt.clone()).await.expect("started");
            while b.local().reader().revision().0 < revision {
                rt.sleep(Duration::from_millis(20)).await;
            }
            gateway::ask(&rt, &b, "GET /metrics", "").await
        };
        let listener = UnixListener::bind(dir.join("relay.sock")).expect("a socket");
        let socket = dir.join("b.sock");
        let metrics = tokio::select! {
            biased;
            metrics = catch_up => metrics,
            () = breaking_relay(listener, &socket, 2_500_000) => unreachable!(),
        };
        let id = a.local().id().0;
        let line = format!("etcd_network_snapshot_receive_success{{From=\"{id:x}\"}} 1");
        assert!(metrics.contains(&line), "{metrics}");
    });
}
