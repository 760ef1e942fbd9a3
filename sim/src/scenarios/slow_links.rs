//! Low-bandwidth links between members. A large write must not trigger an election, and a snapshot
//! transfer must resume after a connection reset.

use std::time::Duration;

use super::{Held, Scene, calm, must, play};
use crate::plan::{Plan, Tuning};
use crate::run::Options;
use crate::runtime::network::Bandwidth;
use crate::runtime::time::sleep;
use crate::world::Phase;

/// Limits the directed link to `rate` bytes per second. Returns a closure that reports the
/// bytes sent over it.
pub(super) fn limit(
    scene: &Scene,
    from: &str,
    to: &str,
    rate: usize,
) -> impl Fn() -> usize + use<> {
    let world = scene.world.clone();
    let [from, to] = [from, to].map(|name| world.slots[scene.at(name)].host);
    world.network.limit(from, to, Bandwidth { rate, window: 1 << 20 });
    move || world.network.sent(from, to)
}

/// Each write takes several election timeouts to reach the followers, and must not be
/// retransmitted.
pub(super) fn large_write(options: &Options) -> Held {
    const BYTES: usize = 1_000_000;
    play(calm(3, 13), options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        let followers = scene.names.iter().filter(|name| **name != leader);
        let links: Vec<_> = followers.map(|name| limit(scene, &leader, name, 300_000)).collect();
        let term = scene.admin.status(&leader).await.map(|status| status.raft_term);
        for _ in 0..2 {
            let put = scene.put_padded(&leader, "k0", BYTES).await;
            must(put.is_ok(), format!("a large put fails: {put:?}"))?;
        }
        sleep(Duration::from_secs(10)).await;
        let later = scene.admin.status(&leader).await.map(|status| status.raft_term);
        must(later == term, format!("the term went from {term:?} to {later:?}"))?;
        let sent: Vec<usize> = links.iter().map(|sent| sent()).collect();
        must(
            sent.iter().all(|sent| *sent < 3 * BYTES),
            format!("the links have sent {sent:?} bytes"),
        )
    })
}

/// The snapshot takes twelve minutes, and its connection is reset every two. That is long enough
/// for the entries written meanwhile to be evicted from the leader's memory.
pub(super) fn interrupted_snapshot(options: &Options) -> Held {
    const BYTES: usize = 7_000_000;
    let mut plan: Plan = calm(3, 13);
    plan.tuning = Tuning { snapshot_count: 10, catchup: 5, batch_interval: 20, ..plan.tuning };
    play(plan, options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        let away =
            scene.names.iter().find(|name| **name != leader).cloned().expect("three members");
        let world = scene.world.clone();
        let to = scene.at(&away);
        world.kill(to).await;
        for i in 0..100 {
            let put = scene.put_padded(&leader, &format!("k{i}"), BYTES / 100).await;
            must(put.is_ok(), format!("a put fails although two of three members run: {put:?}"))?;
        }
        let sent = limit(scene, &leader, &away, 10_000);
        world.start(to).await;
        for round in 1.. {
            if world.phase(to) == Phase::Serving {
                return must(round > 120, format!("the link was not slow: {round} rounds"));
            }
            must(scene.put(&leader, "small").await, "a put fails while a member catches up")?;
            must(sent() < 2 * BYTES, format!("{away} does not catch up with {} bytes", sent()))?;
            if round % 24 == 0 {
                world
                    .network
                    .reset_between(world.slots[scene.at(&leader)].host, world.slots[to].host);
            }
            sleep(Duration::from_secs(5)).await;
        }
        Ok(())
    })
}
