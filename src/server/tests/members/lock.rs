//! The lock and election services, seen by clients over real sockets.

use std::pin::pin;

use mainstay_net::{Channel, ChannelOptions};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::v3electionpb::election_client::ElectionClient;
use mainstay_proto::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use mainstay_proto::v3lockpb::lock_client::LockClient;
use mainstay_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use mainstay_runtime::timeout;
use tonic::{Code, Request, Status};

use super::*;

/// A time in which a waiting call would certainly return if it did not have to wait.
const A_WHILE: Duration = Duration::from_millis(300);

fn channel(rt: &Runtime, server: &Server) -> Channel {
    Channel::new(rt, ChannelOptions::new(server.client_addresses()[0].clone()))
}

async fn lock(channel: Channel, lease: i64) -> Result<LockResponse, Status> {
    let request = LockRequest { name: "n".into(), lease };
    LockClient::new(channel).lock(request).await.map(tonic::Response::into_inner)
}

async fn unlock(channel: Channel, key: bytes::Bytes) {
    LockClient::new(channel).unlock(UnlockRequest { key }).await.expect("unlocked");
}

fn told(status: &Status) -> (Code, &str) {
    (status.code(), status.message())
}

async fn grant(rt: &Runtime, server: &Server, id: i64) {
    let grant = pb::LeaseGrantRequest { id, ttl: 100 };
    client(rt, server).lease_grant(grant, None).await.expect("a lease");
}

/// Waits until the queue has this number of keys.
async fn until_keys(rt: &Runtime, server: &Server, count: usize) {
    let all = pb::RangeRequest { key: "n/".into(), range_end: "n0".into(), ..Default::default() };
    while client(rt, server).range(all.clone(), None).await.expect("keys").kvs.len() != count {
        rt.sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn a_lock_has_one_owner_and_passes_on_in_order() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        for id in [0xa, 0xb, 0xc] {
            grant(&rt, &server, id).await;
        }
        let channel = || channel(&rt, &server);
        let first = lock(channel(), 0xa).await.expect("it is free");
        assert_eq!(first.key, "n/a");
        // The owner may ask again.
        assert_eq!(lock(channel(), 0xa).await.expect("it is the owner").key, "n/a");
        let mut third = pin!(lock(channel(), 0xc));
        {
            let mut second = pin!(lock(channel(), 0xb));
            assert!(timeout(&rt, A_WHILE, &mut second).await.is_err(), "there are two owners");
            assert!(timeout(&rt, A_WHILE, &mut third).await.is_err(), "there are two owners");
            until_keys(&rt, &server, 3).await;
        }
        // The second client has left, so its key disappears.
        until_keys(&rt, &server, 2).await;
        assert!(timeout(&rt, A_WHILE, &mut third).await.is_err(), "there are two owners");
        unlock(channel(), first.key).await;
        let third = third.await.expect("it is the next one");
        assert_eq!(third.key, "n/c");
        assert!(third.header.expect("a header").revision > first.header.expect("one").revision);
        server.stop().await;
    });
}

#[test]
fn a_repeated_request_keeps_its_place_when_the_first_one_is_given_up() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        let channel = || channel(&rt, &server);
        grant(&rt, &server, 0xa).await;
        let owner = lock(channel(), 0).await.expect("it is free");
        let mut again = pin!(lock(channel(), 0xa));
        {
            let mut given_up = pin!(lock(channel(), 0xa));
            assert!(timeout(&rt, A_WHILE, &mut given_up).await.is_err());
            assert!(timeout(&rt, A_WHILE, &mut again).await.is_err());
        }
        rt.sleep(A_WHILE).await;
        unlock(channel(), owner.key).await;
        assert_eq!(again.await.expect("it is the next one").key, "n/a");
        until_keys(&rt, &server, 1).await;
        server.stop().await;
    });
}

#[test]
fn a_client_that_cannot_get_the_lock_does_not_wait() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        let channel = || channel(&rt, &server);
        let unknown = lock(channel(), 77).await.expect_err("there is no such lease");
        assert_eq!(told(&unknown), (Code::Unknown, "etcdserver: requested lease not found"));
        lock(channel(), 0).await.expect("it is free");
        grant(&rt, &server, 0xb).await;
        let mut waiting = pin!(lock(channel(), 0xb));
        assert!(timeout(&rt, A_WHILE, &mut waiting).await.is_err(), "there are two owners");
        let revoke = pb::LeaseRevokeRequest { id: 0xb };
        client(&rt, &server).lease_revoke(revoke, None).await.expect("revoked");
        let expired = waiting.await.expect_err("its lease has ended");
        assert_eq!(told(&expired), (Code::Unknown, "mutex: session is expired"));

        let mut late = Request::new(LockRequest { name: "n".into(), lease: 0 });
        late.set_timeout(A_WHILE);
        let late = LockClient::new(channel()).lock(late).await.expect_err("it has an owner");
        assert_eq!(told(&late), (Code::DeadlineExceeded, "context deadline exceeded"));
        until_keys(&rt, &server, 1).await;
        let empty = LockClient::new(channel()).unlock(UnlockRequest::default()).await;
        let empty = empty.expect_err("there is no key");
        assert_eq!(told(&empty), (Code::Unknown, "etcdserver: key is not provided"));
        server.stop().await;
    });
}

#[test]
fn an_observer_sees_each_leader_and_its_proposals() {
    let dir = tempfile::tempdir().expect("dir");
    run(|rt| async move {
        let server = start(config(dir.path(), &[]), rt.clone()).await.expect("started");
        let election = || ElectionClient::new(channel(&rt, &server));
        let name = || LeaderRequest { name: "e".into() };
        let nobody = election().leader(name()).await.expect_err("nobody leads");
        assert_eq!(told(&nobody), (Code::Unknown, "election: no leader"));
        let mut observer = election();
        let observed = observer.observe(name());
        let campaign = |value: &'static str| async move {
            let request = CampaignRequest { name: "e".into(), lease: 0, value: value.into() };
            let won = election().campaign(request).await.map(tonic::Response::into_inner);
            won.expect("it wins").leader.expect("its key")
        };
        let first = campaign("one").await;
        let mut observed = observed.await.expect("a stream").into_inner();
        let mut second = Box::pin(campaign("three"));
        assert!(timeout(&rt, A_WHILE, &mut second).await.is_err(), "there are two leaders");
        let proclaim = |leader: &LeaderKey| ProclaimRequest {
            leader: Some(leader.clone()),
            value: "two".into(),
        };
        let outsider = LeaderKey { key: "n/outsider".into(), rev: 0, ..first.clone() };
        let rejected =
            election().proclaim(proclaim(&outsider)).await.expect_err("it has not campaigned");
        assert_eq!(told(&rejected), (Code::Unknown, "election: not leader"));
        election().proclaim(proclaim(&first)).await.expect("it leads");
        let resign = ResignRequest { leader: Some(first.clone()) };
        election().resign(resign.clone()).await.expect("it leads");
        let second = second.await;
        // To resign again has no effect.
        election().resign(resign).await.expect("no error");
        let late = election().proclaim(proclaim(&first)).await.expect_err("it has resigned");
        assert_eq!(told(&late), (Code::Unknown, "election: not leader"));
        let leader = election().leader(name()).await.expect("there is one").into_inner();
        assert_eq!(leader.kv.expect("its key").key, second.key);
        for value in ["one", "two", "three"] {
            let seen = observed.message().await.expect("no error").expect("a leader");
            assert_eq!(seen.kv.expect("its key").value, value);
        }
        let missing = election().resign(ResignRequest::default()).await.expect_err("no leader");
        assert_eq!(told(&missing), (Code::Unknown, "\"leader\" field must be provided"));
        server.stop().await;
    });
}
