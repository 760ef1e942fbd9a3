//! A client sends one `Lock` to two members, and cancels the slower call once the other one has
//! returned. It must keep the lock.

use std::time::Duration;

use mainstay_proto::etcdserverpb::LeaseGrantRequest;
use mainstay_proto::v3lockpb::LockRequest;

use super::{Held, calm, must, play};
use crate::run::Options;
use crate::runtime::time::sleep;

const PAUSE: Duration = Duration::from_millis(300);

pub(super) fn run(options: &Options) -> Held {
    play(calm(3, 22), options, async |scene| {
        scene.unrecorded = true;
        scene.start_all().await?;
        let fast = scene.leader().await?;
        let slow = scene.names.iter().find(|it| **it != fast).expect("there are three").clone();
        let mut client = scene.world.endpoint("locker");
        let mut calls = Vec::new();
        for (lease, member) in [(1, &fast), (2, &fast), (2, &slow)] {
            // The last call shares its lease.
            let _ =
                client.lease(member).lease_grant(LeaseGrantRequest { id: lease, ttl: 60 }).await;
            let mut service = client.lock(member);
            let request = LockRequest { name: "l".into(), lease };
            calls.push(crate::runtime::spawn(async move { service.lock(request).await.is_ok() }));
            sleep(PAUSE).await;
        }
        scene.world.pause(scene.at(&slow));
        must(scene.admin.delete(&fast, "l/1").await.is_ok(), "the owner cannot unlock")?;
        must(matches!(calls.remove(1).await, Ok(true)), "the faster call does not get the lock")?;
        calls[1].abort();
        sleep(PAUSE).await;
        scene.world.resume(scene.at(&slow));
        sleep(10 * PAUSE).await;
        let key = scene.admin.get(&fast, "l/2").await;
        must(key.is_ok_and(|it| it.count == 1), "the client has lost its lock")
    })
}
