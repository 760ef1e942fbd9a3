//! A follower receives a snapshot over a slow link while writes continue, and the transfer outlasts
//! the normal log retention. The leader must retain the newer entries for it, or the follower would
//! need one snapshot after another and never catch up.

use std::time::Duration;

use super::{Held, calm, must, play};
use crate::plan::{Plan, Tuning};
use crate::run::Options;
use crate::runtime::time::sleep;
use crate::world::Phase;

pub(super) fn run(options: &Options) -> Held {
    let mut plan: Plan = calm(3, 13);
    plan.tuning = Tuning { snapshot_count: 10, catchup: 5, batch_interval: 20, ..plan.tuning };
    plan.network.window = 16 << 10;
    play(plan, options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        let away =
            scene.names.iter().find(|name| **name != leader).cloned().expect("three members");
        scene.world.kill(scene.at(&away)).await;
        for i in 0..100 {
            let put = scene.put_padded(&leader, &format!("k{i}"), 20_000).await;
            must(put.is_ok(), format!("a put fails although two of three members run: {put:?}"))?;
        }
        let from = scene.at(&leader);
        let to = scene.at(&away);
        let world = scene.world.clone();
        let from = world.slots[from].host;
        let host = world.slots[to].host;
        world.network.slow(from, host, Duration::from_millis(40));
        scene.world.start(to).await;
        // Ten puts a second, until the follower serves.
        let began = scene.world.time.elapsed();
        while scene.world.phase(to) != Phase::Serving {
            must(scene.put(&leader, "k0").await, "a put fails while a member catches up")?;
            let took = scene.world.time.elapsed() - began;
            must(took < Duration::from_secs(60), format!("{away} does not catch up in {took:?}"))?;
            sleep(Duration::from_millis(100)).await;
        }
        let took = scene.world.time.elapsed() - began;
        must(took > Duration::from_secs(3), format!("the link was not slow: {took:?}"))?;
        world.network.slow(from, host, Duration::ZERO);
        Ok(())
    })
}
