//! A misconfigured second cluster lists `m1` as its third member. `m1` even has the id that they
//! expect, because it follows from the URL. Neither cluster may be affected by the other.
//!
//! Random seeds only check that `m1` does not follow the other leader, because their faults can
//! also keep the second cluster from electing one.

use std::time::Duration;

use crate::run::Options;
use crate::runtime::time::sleep;
use crate::scenarios::{Act, Held, Scene, calm, must, play};

pub(super) fn story(seed: u64, options: &Options) -> Held {
    let mut plan = calm(3, seed);
    plan.rare.foreign_cluster = true;
    play(plan, options, async |scene| {
        scene.start_all().await?;
        for _ in 0..30 {
            must(scene.put("m1", "k").await, "a put fails in a healthy cluster")?;
        }

        // The second cluster would refuse to begin if it reached `m1`.
        let world = scene.world.clone();
        world.kill(scene.at("m1")).await;
        let listed = world.cluster_flag(&["m1", "m5", "m6"].map(String::from));
        for i in world.foreign_members() {
            world.prepare_bootstrap(i, listed.clone());
            world.start(i).await;
        }
        second_cluster_serves(scene, "without m1").await?;

        world.start(scene.at("m1")).await;
        second_cluster_serves(scene, "with m1").await?;

        for i in world.foreign_members() {
            world.kill(i).await;
            world.start(i).await;
        }
        second_cluster_serves(scene, "after a restart").await?;

        must(scene.put("m1", "k").await, "a put fails in the first cluster")?;
        for i in world.foreign_members() {
            world.wipe(i).await;
        }
        Ok(())
    })
}

/// Leaves time for an election, and writes to the second cluster.
async fn second_cluster_serves(scene: &mut Scene, when: &str) -> Act {
    sleep(Duration::from_secs(15)).await;
    let put = scene.admin.put("m5", "k", "foreign").await;
    must(put.is_ok(), format!("a put fails in the second cluster {when}: {put:?}"))
}
