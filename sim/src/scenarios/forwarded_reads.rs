//! Linearizable reads and keep-alives on followers and learners must be fast, and never stale.

use std::time::Duration;

use checker::op::{LeaseGrant, LeaseKeepAlive, LeaseRevoke, Operation, Reply};
use mainstay_proto::etcdserverpb as pb;

use super::{Act, Held, Scene, calm, must, play};
use crate::run::Options;
use crate::runtime::time::{sleep, within};
use crate::world::READ_REPLICA_SEED;
use crate::world::endpoint::{Endpoint, Requests, Response};

const LIMIT: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(1);

/// With three voters, a follower's read must take only one round trip to the leader, and so must a
/// batch of 20 keep-alives.
pub(super) fn one_round_trip(options: &Options) -> Held {
    const ROUND_TRIP: Duration = Duration::from_millis(200);
    play(calm(3, 41), options, async |scene| {
        scene.unrecorded = true;
        scene.start_all().await?;
        let leader = scene.leader().await?;
        let world = scene.world.clone();
        let followers = followers(scene, &leader);
        let mut client = world.endpoint("owner");
        for id in 1..=20 {
            grant(&mut client, &followers[0], id, 100 + id).await?;
        }
        for follower in &followers {
            let [from, to] = [&leader, follower].map(|name| world.slots[scene.at(name)].host);
            world.network.slow(from, to, ROUND_TRIP);
        }
        let read = within(ROUND_TRIP * 3 / 2, scene.admin.get(&followers[0], "k")).await;
        must(matches!(read, Some(Ok(_))), format!("the read resulted in {read:?}"))?;

        let renew = async {
            let requests = (1..=20).map(|id| pb::LeaseKeepAliveRequest { id });
            let mut lease = client.lease(&followers[0]);
            let mut ttls = Vec::new();
            let responses = lease.lease_keep_alive(tonic::codegen::tokio_stream::iter(requests));
            let mut responses = responses.await.ok()?.into_inner();
            while let Some(response) = responses.message().await.ok()? {
                ttls.push(response.ttl);
            }
            Some(ttls)
        };
        let ttls = within(ROUND_TRIP * 3 / 2, renew).await.flatten();
        must(ttls == Some((101..=120).collect()), format!("the renewals resulted in {ttls:?}"))
    })
}

/// A read replica (a permanent learner) serves all kinds of requests. When it is partitioned
/// together with a deposed leader, the two must not act as a quorum.
pub(super) fn read_replica(options: &Options) -> Held {
    play(calm(3, READ_REPLICA_SEED), options, async |scene| {
        scene.unrecorded = true;
        scene.start_all().await?;
        scene.settle().await;
        let leader = scene.leader().await?;
        let world = scene.world.clone();
        let followers = followers(scene, &leader);
        let replica = "m4";
        let added = scene.admin.member_add(&leader, &world.peer_url(replica), true).await;
        must(added.is_ok(), format!("a learner was not added: {added:?}"))?;
        scene.names.push(replica.to_owned());
        world.prepare_to_join(scene.at(replica), world.cluster_flag(&scene.names));
        scene.start_all().await?;

        let ready = scene.admin.probe(replica, "/readyz").await;
        must(matches!(ready, Ok((200, _))), format!("the replica is not ready: {ready:?}"))?;
        must(scene.put(replica, "k").await, "the replica forwards no put")?;
        let mut client = world.endpoint("owner");
        grant(&mut client, replica, 1, 100).await?;
        must(renew(&mut client, replica).await == Some(100), "the replica renews no lease")?;
        let (_send, requests) = Requests::<pb::WatchRequest>::new();
        let request = super::requiring_leader(requests);
        let Ok(watch) = client.watch(replica).watch(request).await else {
            return must(false, "the replica rejects a watch");
        };

        // Pause both, so that neither notices that the others elect a new leader.
        let minority = [scene.at(&leader), scene.at(replica)];
        for i in minority {
            world.pause(i);
            for follower in &followers {
                let [near, far] = [i, scene.at(follower)].map(|i| world.slots[i].host);
                world.network.cut(near, far);
                world.network.cut(far, near);
            }
        }
        scene.put_until_done(&followers[0], "k", LIMIT).await?;
        let revoke = Operation::LeaseRevoke(LeaseRevoke { id: 1 });
        let revoked = client.call(&followers[0], &revoke, TIMEOUT).await;
        must(matches!(revoked, Response::Ok(_)), "the majority revokes no lease")?;
        minority.into_iter().for_each(|i| world.resume(i));
        let (read, ttl) = tokio::join!(scene.admin.get(replica, "k"), renew(&mut client, replica));
        must(read.is_err(), format!("a stale read: {read:?}"))?;
        must(ttl.is_none(), format!("a revoked lease was renewed: {ttl:?}"))?;
        let end = within(LIMIT, watch.into_inner().message()).await;
        let has_ended = matches!(&end, Some(Err(it)) if it.message() == "etcdserver: no leader");
        must(has_ended, format!("the watch resulted in {end:?}"))?;
        let ready = scene.admin.probe(replica, "/readyz").await;
        must(!matches!(ready, Ok((200, _))), "the replica is ready without a leader")?;
        world.network.heal_all();

        // A wiped voter is promoted again after it rejoins, but a wiped replica must stay a
        // learner.
        sleep(LIMIT).await;
        world.wipe(scene.at(replica)).await;
        scene.start_all().await?;
        sleep(LIMIT).await;
        let status = scene.admin.status(replica).await;
        must(status.is_ok_and(|status| status.is_learner), "the replica was promoted")
    })
}

fn followers(scene: &Scene, leader: &str) -> Vec<String> {
    scene.names.iter().filter(|name| *name != leader).cloned().collect()
}

async fn grant(client: &mut Endpoint, member: &str, id: i64, ttl: i64) -> Act {
    let grant = client.call(member, &Operation::LeaseGrant(LeaseGrant { id, ttl }), TIMEOUT).await;
    must(matches!(grant, Response::Ok(_)), format!("{member} grants no lease"))
}

/// Renews lease 1, and returns its TTL, or `None` if the request fails.
async fn renew(client: &mut Endpoint, member: &str) -> Option<i64> {
    match client.call(member, &Operation::LeaseKeepAlive(LeaseKeepAlive { id: 1 }), TIMEOUT).await {
        Response::Ok(Reply::LeaseKeepAlive(renewed)) => Some(renewed.ttl),
        _ => None,
    }
}
