//! Two large members and a distant arbiter survive the loss of each one.

use std::time::Duration;

use super::{Act, Held, Scene, calm, must, play};
use crate::invariants::Violation;
use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::runtime::time::sleep;
use crate::world::ARBITER_SEED;

const ARBITER: &str = "m3";
const DISTANCE: Duration = Duration::from_millis(25);
const LIMIT: Duration = Duration::from_secs(30);

pub(super) fn run(options: &Options) -> Held {
    play(calm(3, ARBITER_SEED), options, async |scene| {
        scene.start_all().await?;
        heal(scene);
        scene.settle().await;
        let members = scene.admin.member_list("m1").await.unwrap_or_default();
        let hidden = members.iter().filter(|it| it.client_urls.is_empty()).map(|it| &it.name);
        must(hidden.eq([ARBITER]), format!("clients get this list: {members:?}"))?;

        for other_lags in [false, true] {
            lose_leader(scene, other_lags).await?;
        }
        for lost in ["m1", "m2", ARBITER] {
            scene.world.power_loss(scene.at(lost), Persistence::Nothing).await;
            let survivor = if lost == "m1" { "m2" } else { "m1" };
            scene.put_until_done(survivor, "k", LIMIT).await?;
            large_leader(scene).await?;
            scene.start_all().await?;
        }
        Ok(())
    })
}

/// Of five members, two are down, and two reach only the arbiter. Neither could win an election.
pub(super) fn in_the_middle(options: &Options) -> Held {
    play(calm(5, ARBITER_SEED), options, async |scene| {
        let world = scene.world.clone();
        scene.start_all().await?;
        for lost in ["m2", "m5"] {
            world.kill(scene.at(lost)).await;
        }
        let [near, far] = ["m1", "m4"].map(|name| world.slots[scene.at(name)].host);
        world.network.cut(near, far);
        world.network.cut(far, near);
        sleep(LIMIT).await;

        let before = scene.admin.status(ARBITER).await.map(|it| it.raft_term);
        sleep(4 * LIMIT).await;
        let after = scene.admin.status(ARBITER).await.map(|it| it.raft_term);
        must(before.is_ok() && before == after, format!("term {before:?} became {after:?}"))?;
        must(scene.put("m1", "k").await, "a put has failed")?;

        world.network.heal_all();
        sleep(LIMIT).await;
        large_leader(scene).await?;
        scene.start_all().await
    })
}

/// With the arbiter as the only voter, clients must not get a list without any URL.
pub(super) fn alone(options: &Options) -> Held {
    play(calm(3, ARBITER_SEED), options, async |scene| {
        scene.start_all().await?;
        for large in ["m1", "m2"] {
            scene.settle().await;
            let id = scene.id(large).await;
            let removed = scene.admin.member_remove(ARBITER, id).await;
            must(removed.is_ok(), format!("{large} was not removed: {removed:?}"))?;
        }
        scene.settle().await;
        scene.is_over = true;
        let members = scene.admin.member_list(ARBITER).await.unwrap_or_default();
        let has_url = members.iter().any(|it| !it.client_urls.is_empty());
        must(has_url, format!("clients get this list: {members:?}"))
    })
}

/// Cuts the leader's power. If the other large member lags, only the arbiter can win the election.
async fn lose_leader(scene: &mut Scene, other_lags: bool) -> Act {
    let world = scene.world.clone();
    let leader = large_leader(scene).await?;
    let other = if leader == "m1" { "m2" } else { "m1" };
    if other_lags {
        let [from, to] = [&leader, other].map(|name| world.slots[scene.at(name)].host);
        world.network.cut(from, to);
        world.network.cut(to, from);
    }
    for _ in 0..20 {
        let began = world.time.elapsed();
        must(scene.put(&leader, "k").await, "a put has failed")?;
        let took = world.time.elapsed() - began;
        must(other_lags || took < 2 * DISTANCE, format!("a put has waited for {took:?}"))?;
    }

    world.power_loss(scene.at(&leader), Persistence::Nothing).await;
    let lost_at = world.time.elapsed();
    let next = scene.leader().await?;
    let took = world.time.elapsed() - lost_at;
    let limit = 3 * Duration::from_millis(world.plan.tuning.election);
    must(took < limit, format!("there was no leader for {took:?}"))?;
    must(!other_lags || next == ARBITER, format!("{next} leads without the last writes"))?;

    scene.put_until_done(other, "k", LIMIT).await?;
    must(large_leader(scene).await? == other, "the other large member does not lead")?;
    heal(scene);
    scene.start_all().await
}

/// Returns the leader after a moment, which must not be the arbiter any more.
async fn large_leader(scene: &mut Scene) -> Result<String, Violation> {
    sleep(Duration::from_secs(4)).await;
    let leader = scene.leader().await?;
    must(leader != ARBITER, "the arbiter keeps the leadership")?;
    Ok(leader)
}

/// Ends all partitions, and keeps the arbiter at its distance.
fn heal(scene: &Scene) {
    let network = &scene.world.network;
    network.heal_all();
    for large in ["m1", "m2"] {
        let [near, far] = [large, ARBITER].map(|name| scene.world.slots[scene.at(name)].host);
        network.slow(near, far, DISTANCE);
        network.slow(far, near, DISTANCE);
    }
}
