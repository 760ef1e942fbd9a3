//! Acknowledged writes must survive any power cut.

use std::time::Duration;

use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::scenarios::{Held, calm, must, play};
use crate::world::Phase;

const MODELS: [Persistence; 4] =
    [Persistence::Nothing, Persistence::Prefix, Persistence::Subset, Persistence::Torn];

/// A single member loses power immediately after acknowledging a put.
pub(crate) fn single_member(options: &Options) -> Held {
    play(calm(1, 4), options, async |scene| {
        scene.start_all().await?;
        for round in 0..12 {
            scene.leader().await?;
            for _ in 0..=round % 4 {
                must(scene.put("m1", "k").await, "a put fails on a single member")?;
            }
            let all = scene.names.clone();
            scene.power_cycle(&all, MODELS[round % MODELS.len()]).await?;
        }
        Ok(())
    })
}

/// All members lose power in the middle of a log write. They must all restart without a repair, and
/// lose no acknowledged write.
pub(crate) fn torn_tail(options: &Options) -> Held {
    play(calm(3, 5), options, async |scene| {
        scene.start_all().await?;
        for round in 0..10 {
            let leader = scene.leader().await?;
            for _ in 0..5 {
                scene.put(&leader, "k").await;
            }
            // The next write spans several sectors, and every member loses power during its fsync.
            (0..3).for_each(|i| scene.world.lose_power_in_log_sync(i, 1));
            let put = scene.put_padded(&leader, "k", 1000 * (round + 1)).await;
            must(put.is_err(), "a put is acknowledged although no member has synced it")?;
            let all = scene.names.clone();
            scene.power_cycle(&all, Persistence::Torn).await?;
        }
        Ok(())
    })
}

/// A single member under load loses power at its n-th next disk call, for n from 1 to 40.
pub(crate) fn every_call(options: &Options) -> Held {
    play(calm(1, 6), options, async |scene| {
        scene.start_all().await?;
        for n in 1..=40 {
            let model = MODELS[usize::try_from(n).unwrap_or(0) % MODELS.len()];
            scene.leader().await?;
            let i = scene.at("m1");
            scene.world.die_in_call(i, n, Some(model));
            for _ in 0..60 {
                if matches!(scene.world.phase(i), Phase::Ended(_)) {
                    break;
                }
                scene.put("m1", "k").await;
            }
            // `supervise` reaps the dead process, applies the persistence model and restarts it.
            scene.world.supervise(i).await;
            scene.world.start(i).await;
            scene.all_serve(Duration::from_secs(30)).await?;
        }
        Ok(())
    })
}
