//! The leader takes several lease TTLs to apply one entry. Meanwhile it must answer keep-alives
//! promptly, and must account for entries that it hasn't applied yet: a follower has already
//! acknowledged the revocation of one lease, and rejected a duplicate grant of another.

use std::time::Duration;

use checker::op::{LeaseGrant, LeaseKeepAlive, LeaseRevoke, Operation, Reply};

use super::{Held, calm, must, play};
use crate::run::Options;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::world::endpoint::Response;

/// Enough keys that the driver hands their deletion to a worker.
const KEYS: u32 = 1_500;

const TTL: i64 = 3;
const TIMEOUT: Duration = Duration::from_millis(500);

pub(super) fn run(options: &Options) -> Held {
    play(calm(3, 17), options, async |scene| {
        scene.unrecorded = true;
        scene.start_all().await?;
        let leader = scene.leader().await?;
        let follower =
            scene.names.iter().find(|name| **name != leader).expect("there are three").clone();
        for i in 0..KEYS {
            must(
                scene.put(&leader, &format!("k{i:04}")).await,
                "a put fails in a healthy cluster",
            )?;
        }
        let mut client = scene.world.endpoint("owner");
        let mut call = async |at: &str, op| match client.call(at, &op, TIMEOUT).await {
            Response::Ok(reply) => Some(reply),
            _ => None,
        };
        let kept = 1;
        let revoked = 2;
        let expired = 3;
        for id in [kept, revoked, expired] {
            let grant = call(&leader, Operation::LeaseGrant(LeaseGrant { id, ttl: TTL })).await;
            must(grant.is_some(), "a lease grant fails in a healthy cluster")?;
        }
        let slow = scene.at(&leader);
        lock(&scene.world.slots[slow].machine).computing =
            (Duration::from_secs(20), Duration::from_secs(20));
        must(
            scene.admin.delete_from(&follower, "k").await.is_ok(),
            "the delete on the follower fails",
        )?;
        let revoke = call(&follower, Operation::LeaseRevoke(LeaseRevoke { id: revoked })).await;
        must(revoke.is_some(), "the revoke on the follower fails")?;
        let again = call(&follower, Operation::LeaseGrant(LeaseGrant { id: kept, ttl: TTL })).await;
        must(again.is_none(), "a lease is granted twice")?;
        // During a 2.4 s pause the lease's expiry is already written to the log, so the keep-alive
        // has to cancel it.
        for (round, pause) in [500, 2_400, 900, 2_400, 2_400, 900].into_iter().enumerate() {
            sleep(Duration::from_millis(pause)).await;
            let at = [&leader, &follower][round % 2];
            for (id, ttl) in [(kept, TTL), (revoked, 0), (expired, 0)] {
                if id == expired && round < 2 {
                    continue;
                }
                let reply = call(at, Operation::LeaseKeepAlive(LeaseKeepAlive { id })).await;
                let is_right = matches!(&reply, Some(Reply::LeaseKeepAlive(it)) if it.ttl == ttl);
                must(
                    is_right,
                    format!("renewal {round} of lease {id} at {at} resulted in {reply:?}"),
                )?;
            }
        }
        let behind =
            scene.admin.status(&leader).await.map(|it| it.raft_index - it.raft_applied_index);
        must(behind.is_ok_and(|behind| behind > 0), "the entry did not take long")?;
        lock(&scene.world.slots[slow].machine).computing = (Duration::ZERO, Duration::ZERO);
        sleep(Duration::from_secs(15)).await;
        Ok(())
    })
}
