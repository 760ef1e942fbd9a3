//! The leader is killed between writes. Writes must resume quickly, and no acknowledged write may
//! be lost.

use std::time::Duration;

use super::{Held, calm, must, play};
use crate::run::Options;

pub(super) fn run(options: &Options) -> Held {
    play(calm(3, 1), options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        let others: Vec<String> = scene.names.iter().filter(|n| **n != leader).cloned().collect();
        for i in 0..50 {
            must(scene.put(&others[i % 2], "k").await, "a put fails in a cluster without faults")?;
        }
        scene.world.kill(scene.at(&leader)).await;
        // With a short timeout, we measure when a fresh put first succeeds. Puts that were in
        // flight to the dead leader are the subject of `lost_writes.rs`.
        scene.admin.set_timeout(Duration::from_millis(300));
        let gap = scene.put_until_done(&others[0], "k", Duration::from_secs(10)).await?;
        // The kernel closes a killed process's connections, so its peers notice without waiting for
        // a timeout.
        must(gap < Duration::from_millis(2_500), format!("writes resumed only after {gap:?}"))?;
        for i in 0..50 {
            must(
                scene.put(&others[i % 2], "k").await,
                "a put fails although two of three members run",
            )?;
        }
        scene.world.start(scene.at(&leader)).await;
        scene.all_serve(Duration::from_secs(30)).await
    })
}
