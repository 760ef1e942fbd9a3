//! The leader of a two-member cluster removes itself, and is destroyed as soon as it reports
//! success, with its last messages still in flight. The remaining member must take over without
//! waiting for the removed member's vote.

use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;

use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::runtime::time::sleep;
use crate::scenarios::{Held, calm, must, play};
use crate::world::{End, Phase};

pub(crate) fn run(options: &Options) -> Held {
    play(calm(2, 12), options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        let other = scene.names.iter().find(|name| **name != leader).cloned().expect("two members");
        let id = scene.id(&leader).await;
        must(scene.put(&leader, "k").await, "a put fails in a cluster without faults")?;
        scene.settle().await;
        let i = scene.at(&leader);
        let j = scene.at(&other);
        let host = |i: usize| scene.world.slots[i].host;
        scene.world.network.slow(host(i), host(j), Duration::from_millis(150));
        let removed = scene.admin.member_remove(&leader, id).await;
        must(removed.is_ok(), format!("the leader was not removed: {removed:?}"))?;
        scene.world.kill(i).await;
        scene.world.wipe(i).await;
        scene.names.retain(|name| *name != leader);
        let gap = scene.put_until_done(&other, "k", Duration::from_secs(20)).await?;
        must(gap < Duration::from_secs(3), format!("writes resumed only after {gap:?}"))
    })
}

/// The follower crashes before learning that the removal has committed, and returns after the
/// leader has exited. Starting the removed leader once more must unblock it.
pub(crate) fn restarts(options: &Options) -> Held {
    miss_the_commit(options, false)
}

/// The follower crashes at the same point, but returns after four seconds. The leader must wait for
/// it before exiting.
pub(crate) fn waits(options: &Options) -> Held {
    miss_the_commit(options, true)
}

fn miss_the_commit(options: &Options, returns_soon: bool) -> Held {
    play(calm(2, 12), options, async move |scene| {
        scene.start_all().await?;
        scene.settle().await;
        let leader = scene.leader().await?;
        let limit = Duration::from_secs(20);
        let i = scene.at(&leader);
        let id = scene.id(&leader).await;
        scene.names.remove(i);
        let other = scene.names[0].clone();
        let world = scene.world.clone();
        let delay = |by| world.network.slow(world.slots[i].host, world.slots[1 - i].host, by);
        delay(Duration::from_millis(300));
        let crash = async {
            sleep(Duration::from_millis(450)).await;
            world.kill(1 - i).await;
            delay(Duration::ZERO);
            if returns_soon {
                sleep(Duration::from_secs(4)).await;
                world.start(1 - i).await;
            }
        };
        // The call may time out, because its response also waits for the follower.
        let removal = scene.admin.try_member_remove(&leader, id);
        if let (Some(Err(error)), ()) = tokio::join!(removal, crash) {
            let is_undecided = error.code() == tonic::Code::Unavailable;
            must(is_undecided, format!("the removal has failed: {error}"))?;
        }
        let end = scene.wait_for_exit(i, limit).await;
        must(end == Phase::Ended(End::Removed), format!("the leader was not removed: {end:?}"))?;
        world.kill(i).await;
        if returns_soon {
            return scene.put_until_done(&other, "k", limit).await.map(drop);
        }
        world.start(1 - i).await;
        scene.settle().await;
        must(world.phase(1 - i) != Phase::Serving, "the other member knows of the removal")?;
        world.start(i).await;
        let end = scene.wait_for_exit(i, limit).await;
        let is_out = matches!(&end, Phase::Ended(End::Rejected(why)) if why.contains("removed"));
        must(is_out, format!("the removed member does not stay out: {end:?}"))?;
        scene.put_until_done(&other, "k", limit).await.map(drop)
    })
}

/// Both voters lose power, so only a learner remembers that the removal has committed. It tells
/// the former leader, which must still help the last voter to commit the removal again.
pub(crate) fn forgets(options: &Options) -> Held {
    play(calm(2, 12), options, async |scene| {
        scene.start_all().await?;
        scene.settle().await;
        let leader = scene.leader().await?;
        let world = scene.world.clone();
        let added = scene.admin.member_add(&leader, &world.peer_url("m3"), true).await;
        must(added.is_ok(), format!("a learner was not added: {added:?}"))?;
        scene.names.push("m3".to_owned());
        world.prepare_to_join(2, world.cluster_flag(&scene.names));
        scene.start_all().await?;
        scene.settle().await;
        let i = scene.at(&leader);
        let id = scene.id(&leader).await;
        scene.names.remove(i);
        let delay = |by| world.network.slow(world.slots[i].host, world.slots[1 - i].host, by);
        delay(Duration::from_millis(300));
        let mut learner = world.endpoint("observer").cluster("m3");
        let local = pb::MemberListRequest { linearizable: false };
        let crash = async {
            while learner.member_list(local).await.is_ok_and(|it| it.get_ref().members.len() == 3) {
                sleep(Duration::from_millis(1)).await;
            }
            world.power_loss(i, Persistence::Nothing).await;
            world.power_loss(1 - i, Persistence::Nothing).await;
        };
        let _ = tokio::join!(scene.admin.try_member_remove(&leader, id), crash);
        delay(Duration::ZERO);
        world.start(1 - i).await;
        scene.settle().await;
        must(world.phase(1 - i) != Phase::Serving, "the other member knows of the removal")?;
        // A start may be too short for an election.
        for _ in 0..5 {
            world.start(i).await;
            scene.wait_for_exit(i, Duration::from_secs(20)).await;
            world.kill(i).await;
        }
        let other = scene.names[0].clone();
        scene.put_until_done(&other, "k", Duration::from_secs(20)).await.map(drop)
    })
}
