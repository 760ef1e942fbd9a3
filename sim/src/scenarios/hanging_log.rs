//! A follower's log writes hang while its store stays writable. It must still serve linearizable
//! reads, and must survive a power cut in that state.

use std::time::Duration;

use super::{Held, calm, must, play};
use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;

pub(super) fn run(options: &Options) -> Held {
    play(calm(3, 23), options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        let follower =
            scene.names.iter().find(|name| **name != leader).expect("there are three").clone();
        let machine = scene.world.slots[scene.at(&follower)].machine.clone();
        scene.settle().await;
        let hang = Duration::from_secs(4);
        lock(&machine).disk.log_stalled_until = scene.world.time.elapsed() + hang;
        must(scene.put(&leader, "k").await, "a put fails although a quorum can write")?;
        scene.admin.set_timeout(hang / 8);
        let read = scene.admin.get(&follower, "k").await.map(|response| response.count);
        must(read == Ok(1), format!("the follower's read gives {read:?}"))?;
        // Long enough for the store's next flush to come due.
        sleep(hang / 2).await;
        scene.admin.set_timeout(hang);
        scene.power_cycle(&[follower], Persistence::Torn).await
    })
}
