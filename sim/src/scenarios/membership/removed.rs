//! A member is removed while it is paused, so it never receives the entry that removes it. It must
//! learn of the removal from its peers, and exit.

use std::time::Duration;

use crate::run::Options;
use crate::runtime::time::sleep;
use crate::scenarios::{Held, calm, must, play};
use crate::world::{End, Phase};

pub(crate) fn run(options: &Options) -> Held {
    play(calm(3, 11), options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        let victim =
            scene.names.iter().find(|name| **name != leader).cloned().expect("three members");
        let i = scene.at(&victim);
        let id = scene.id(&victim).await;
        scene.settle().await;
        scene.world.pause(i);
        sleep(Duration::from_millis(100)).await;
        let removed = scene.admin.member_remove(&leader, id).await;
        must(removed.is_ok(), format!("the member was not removed: {removed:?}"))?;
        sleep(Duration::from_secs(2)).await;
        scene.world.resume(i);
        let end = scene.wait_for_exit(i, Duration::from_secs(10)).await;
        must(
            end == Phase::Ended(End::Removed),
            format!("a removed member did not end as removed: {end:?}"),
        )?;
        // Its own log may lack the removal, so after a restart the peers have to tell it again.
        scene.world.supervise(i).await;
        scene.world.start(i).await;
        let end = scene.wait_for_exit(i, Duration::from_secs(10)).await;
        let rejected = matches!(&end, Phase::Ended(End::Rejected(text))
            if text.contains("permanently removed"));
        must(
            rejected,
            format!("a removed member was started again and did not end as removed: {end:?}"),
        )?;
        scene.world.wipe(i).await;
        scene.names.retain(|name| *name != victim);
        scene.put_until_done(&leader, "k", Duration::from_secs(10)).await?;
        Ok(())
    })
}

/// `--force-new-cluster` removes two of three members while they are down. When they return, they
/// are a majority of the cluster that they remember. Once the forced member has told them of their
/// removal, they must not use their last second to elect a leader and acknowledge writes.
pub(crate) fn by_force(options: &Options) -> Held {
    play(calm(3, 11), options, async |scene| {
        scene.start_all().await?;
        must(scene.put("m1", "k").await, "a put fails in a cluster without faults")?;
        scene.settle().await;
        let world = scene.world.clone();
        let limit = Duration::from_secs(10);
        for i in 0..3 {
            world.kill(i).await;
        }
        world.override_flags(0, vec![("force-new-cluster", "true".to_owned())]);
        scene.names.truncate(1);
        scene.start_all().await?;
        // The delay lets m1 tell them before they hear from each other.
        world.network.slow(world.slots[1].host, world.slots[2].host, Duration::from_millis(30));
        // Election timeouts are random, so one start may be too short for an election.
        for _ in 0..5 {
            world.start(1).await;
            world.start(2).await;
            for _ in 0..30 {
                must(!scene.put("m2", "k").await, "a removed member has acknowledged a put")?;
                sleep(Duration::from_millis(50)).await;
            }
            for i in [1, 2] {
                let end = scene.wait_for_exit(i, limit).await;
                let is_out = matches!(&end, Phase::Ended(End::Rejected(why))
                    if why.contains("permanently removed"));
                must(is_out, format!("a removed member did not end as removed: {end:?}"))?;
                world.kill(i).await;
            }
        }
        scene.put_until_done("m1", "k", limit).await.map(drop)
    })
}
