//! The memory budget, seen by clients over real sockets.

use mainstay_budget::Pool;
use mainstay_proto::etcdserverpb::kv_client::KvClient;
use pb::request_op::Request as Op;

use super::auth::{CHEAP, set_up, told, user};
use super::*;

/// Requests have 14 MiB.
const SMALL: &str = "--memory-budget-bytes=33554432";

fn put(key: impl Into<bytes::Bytes>, bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: vec![7; bytes].into(), ..Default::default() }
}

fn kv(rt: &Runtime, server: &Server) -> KvClient<Channel> {
    let channel = Channel::new(rt, ChannelOptions::new(server.client_addresses()[0].clone()));
    KvClient::new(channel).max_decoding_message_size(usize::MAX)
}

/// Returns a transaction with nested ones. Each level has the next number of operations.
fn tree(widths: &[usize], leaf: &mut impl FnMut() -> Op) -> pb::TxnRequest {
    let mut next =
        || if widths.len() > 1 { Op::RequestTxn(tree(&widths[1..], leaf)) } else { leaf() };
    pb::TxnRequest {
        success: (0..widths[0]).map(|_| pb::RequestOp { request: Some(next()) }).collect(),
        ..Default::default()
    }
}

#[test]
fn an_anonymous_client_cannot_make_the_member_read_a_large_message() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[SMALL, CHEAP]), rt.clone()).await.expect("started");
        let anonymous = client(&rt, &server);
        set_up(&anonymous).await;
        let applied = server.local().status().applied;
        for bytes in [1, 1 << 20] {
            let rejected =
                anonymous.put(put("a", bytes), None).await.map_err(told).expect_err("no user");
            assert_eq!(rejected.1, "etcdserver: user name is empty");
        }
        assert_eq!(server.local().status().applied, applied, "the log has the rejected puts");

        let mut expired = tonic::Request::new(put("a", 1 << 20));
        expired.metadata_mut().insert("token", "unknown.1".parse().expect("ASCII"));
        assert_eq!(
            kv(&rt, &server).put(expired).await.expect_err("no user").code(),
            Code::Unauthenticated
        );
        user(&rt, &server, "alice").put(put("a", 1 << 20), None).await.expect("a user may");
        server.stop().await;
    });
}

#[test]
fn a_burst_that_exceeds_the_budget_is_slowed_down_and_leaves_nothing_behind() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[SMALL]), rt.clone()).await.expect("started");
        let kv = kv(&rt, &server);
        let puts = (0..40).map(|n| (kv.clone(), put(format!("k{n}"), 400 << 10)));
        let puts = puts.map(|(mut kv, put)| async move { kv.put(put).await });
        futures_util::future::try_join_all(puts).await.expect("no put is rejected");
        // The response is larger than the memory for running requests.
        let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        assert_eq!(kv.clone().range(all).await.expect("a list").into_inner().kvs.len(), 40);

        let budget = server.local().budget();
        assert!(budget.usage(Pool::Clients).waits > 0);
        while budget.usage(Pool::Clients).transient() > 0 {
            rt.sleep(Duration::from_millis(10)).await;
        }
        server.stop().await;
    });
}

#[test]
fn a_transaction_is_charged_for_its_operations() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[SMALL]), rt.clone()).await.expect("started");
        let mut keys = 0_u32..;
        let mut leaf =
            || Op::RequestPut(put(keys.next().expect("endless").to_be_bytes().to_vec(), 0));
        let rejected =
            kv(&rt, &server).txn(tree(&[30, 30, 30], &mut leaf)).await.expect_err("too many");
        assert_eq!(rejected.code(), Code::ResourceExhausted);
        assert!(rejected.message().contains("--memory-budget-bytes"), "{rejected}");
        kv(&rt, &server).txn(tree(&[30, 30], &mut leaf)).await.expect("these fit");
        server.stop().await;
    });
}

#[test]
fn the_check_of_a_transaction_does_not_compare_each_put_with_each_delete() {
    let mut keys = 0_u32..;
    let mut key = || bytes::Bytes::from(keys.next().expect("endless").to_be_bytes().to_vec());
    let mut deletes = tree(&[2, 30, 30, 30], &mut || {
        Op::RequestDeleteRange(pb::DeleteRangeRequest { key: key(), ..Default::default() })
    });
    deletes.success.extend(tree(&[2, 30, 30, 30], &mut || Op::RequestPut(put(key(), 0))).success);
    // That would be three billion comparisons.
    assert!(mainstay_api::grpc::convert::txn(deletes.clone(), 128).is_ok());
    let deleted = put(40_000_u32.to_be_bytes().to_vec(), 0);
    deletes.success.push(pb::RequestOp { request: Some(Op::RequestPut(deleted)) });
    assert!(mainstay_api::grpc::convert::txn(deletes, 128).is_err());
}

#[test]
fn a_stream_ends_with_the_reason_why_its_message_was_not_read() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[SMALL]), rt.clone()).await.expect("started");
        let channel = Channel::new(&rt, ChannelOptions::new(server.client_addresses()[0].clone()));
        for (bytes, reason) in [(3 << 20, "larger than max"), (2_096_000, "--memory-budget-bytes")]
        {
            let create =
                pb::WatchCreateRequest { key: vec![1; bytes].into(), ..Default::default() };
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            let requests = futures_util::stream::iter([pb::WatchRequest { request_union }]);
            let stream = pb::watch_client::WatchClient::new(channel.clone()).watch(requests).await;
            let ended =
                stream.expect("a stream").into_inner().message().await.expect_err("an error");
            assert!(ended.message().contains(reason), "{ended}");
        }
        server.stop().await;
    });
}

#[test]
fn compares_are_weighed_by_the_values_that_they_read() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        let mut kv = kv(&rt, &server);
        for key in ["k1", "k2", "k3"] {
            kv.put(put(key, 1 << 20)).await.expect("a put");
        }
        let target = pb::compare::CompareTarget::Value.into();
        let result = pb::compare::CompareResult::NotEqual.into();
        let compare = pb::Compare {
            key: "k".into(),
            range_end: "l".into(),
            target,
            result,
            ..Default::default()
        };
        for writes in [0, 1] {
            let txn = |compares| pb::TxnRequest {
                compare: vec![compare.clone(); compares],
                ..tree(&[writes], &mut || Op::RequestPut(put("a", 0)))
            };
            assert!(kv.txn(txn(3)).await.expect("a few").into_inner().succeeded);
            let rejected = kv.txn(txn(120)).await.expect_err("they would read 360 MB");
            assert_eq!(rejected.message(), "etcdserver: too many operations in txn request");
        }
        server.stop().await;
    });
}

#[test]
fn a_flood_of_grants_leaves_leases_for_other_users() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[SMALL, CHEAP]), rt.clone()).await.expect("started");
        set_up(&client(&rt, &server)).await;
        let flooder = user(&rt, &server, "alice");
        let other = user(&rt, &server, "root");
        let grant = pb::LeaseGrantRequest { id: 0, ttl: 600 };
        flooder.lease_grant(grant, None).await.expect("the first one");
        let flood = || async {
            loop {
                if let Err(error) = flooder.lease_grant(grant, None).await {
                    return told(error);
                }
            }
        };
        for (code, reason) in futures_util::future::join_all((0..50).map(|_| flood())).await {
            assert_eq!(code, Code::ResourceExhausted);
            assert!(reason.contains("further leases of this client"), "{reason}");
        }
        other.lease_grant(grant, None).await.expect("another user has a share");
        server.stop().await;
    });
}

#[test]
fn the_peer_urls_of_a_member_are_limited() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        let peer_urls = (1..1000).map(|port| format!("http://127.0.0.1:{port}")).collect();
        let add = pb::MemberAddRequest { peer_urls, is_learner: true };
        let rejected = client(&rt, &server).member_add(add, None).await.expect_err("too many");
        assert_eq!(rejected.code(), Code::InvalidArgument);
        server.stop().await;
    });
}

#[test]
fn the_unread_value_of_a_leader_is_charged() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        kv(&rt, &server).put(put("election/1", 1 << 20)).await.expect("a put");
        let address = server.client_addresses()[0].clone();
        let (sender, connection) =
            h2::client::handshake(rt.connect(&address).await.expect("a socket"))
                .await
                .expect("HTTP/2");
        let _connection = rt.spawn(mainstay_runtime::Executor::Serve, "connection", async {
            drop(connection.await)
        });
        let mut unread = Vec::new();
        for _ in 0..8 {
            let head = http::Request::post("http://member/v3electionpb.Election/Leader");
            let head = head.header("content-type", "application/grpc").body(()).expect("a request");
            let mut sender = sender.clone().ready().await.expect("it is open");
            let (response, mut body) = sender.send_request(head, false).expect("a stream");
            body.send_data(b"\0\0\0\0\x0a\x0a\x08election"[..].into(), true).expect("a body");
            unread.push(response.await.expect("a response"));
        }
        assert!(server.local().budget().used(Pool::Clients) >= 8 << 20);
        server.stop().await;
    });
}

#[test]
fn the_keys_of_a_lease_are_charged_before_they_are_read() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[SMALL]), rt.clone()).await.expect("started");
        let client = client(&rt, &server);
        client.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }, None).await.expect("a lease");
        for key in 0..20 {
            let put = pb::PutRequest { lease: 7, ..put(vec![key + 1; 100_000], 0) };
            client.put(put, None).await.expect("a put");
        }
        // Each response needs 4 MB, and so they have to wait for each other.
        let channel = Channel::new(&rt, ChannelOptions::new(server.client_addresses()[0].clone()));
        let leases = pb::lease_client::LeaseClient::new(channel);
        let ask = |_| async {
            leases
                .clone()
                .lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 7, keys: true })
                .await
        };
        futures_util::future::try_join_all((0..10).map(ask)).await.expect("none is shed");
        assert!(server.local().budget().usage(Pool::Clients).waits > 0);
        server.stop().await;
    });
}

#[test]
fn invented_alarms_are_limited_and_real_ones_are_not() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        let channel = Channel::new(&rt, ChannelOptions::new(server.client_addresses()[0].clone()));
        let maintenance = pb::maintenance_client::MaintenanceClient::new(channel);
        let raise = |member_id, alarm| {
            let mut maintenance = maintenance.clone();
            async move { maintenance.alarm(pb::AlarmRequest { action: 1, member_id, alarm }).await }
        };
        let raised = futures_util::future::join_all((1..100).map(|member| raise(member, 77))).await;
        assert_eq!(raised.iter().flatten().count(), 32);
        raise(server.local().id().0, 1).await.expect("it is about a member");
        server.stop().await;
    });
}

#[test]
fn a_defragmentation_right_after_a_compaction_drops_the_compacted_values() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let flags = ["--compaction-batch-limit=1", "--compaction-sleep-interval=50ms"];
        let server = start(config(dir.path(), &flags), rt.clone()).await.expect("started");
        let mut kv = kv(&rt, &server);
        for _ in 0..20 {
            kv.put(put("secret", 100_000)).await.expect("a put");
        }
        kv.compact(pb::CompactionRequest { revision: 21, physical: false }).await.expect("done");
        let channel = Channel::new(&rt, ChannelOptions::new(server.client_addresses()[0].clone()));
        let mut maintenance = pb::maintenance_client::MaintenanceClient::new(channel);
        maintenance.defragment(pb::DefragmentRequest {}).await.expect("done");
        assert!(!server.local().reader().store().compaction_pending());
        server.stop().await;
    });
}

#[test]
fn the_quota_bounds_data_that_compresses_to_nothing() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let flags = ["--quota-backend-bytes=1000000", "--backend-batch-interval=1ms"];
        let server = start(config(dir.path(), &flags), rt.clone()).await.expect("started");
        let mut kv = kv(&rt, &server);
        let store = server.local().reader().store();
        let mut puts = 0;
        while puts < 250 && kv.put(put("k", 250_000)).await.is_ok() {
            puts += 1;
            while store.storage().overlay_bytes() > 0 {
                rt.sleep(Duration::from_millis(1)).await;
            }
        }
        assert!((100..=200).contains(&puts), "{puts} puts fit");
        drop(store);
        server.stop().await;
    });
}
