//! Acknowledged writes survive any power loss.

use std::time::Duration;

use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::scenarios::{Held, calm, must, play};
use crate::world::Phase;

const MODELS: [Persistence; 4] =
    [Persistence::Nothing, Persistence::Prefix, Persistence::Subset, Persistence::Torn];

/// One member acknowledges a put, and loses its power in the same instant.
pub(crate) fn single_member(options: &Options) -> Held {
    play(calm(1, 4), options, async |scene| {
        scene.raise().await?;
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

/// All members lose their power with half-written logs. All of them start again, and no
/// acknowledged write is lost.
pub(crate) fn torn_tail(options: &Options) -> Held {
    play(calm(3, 5), options, async |scene| {
        scene.raise().await?;
        for round in 0..10 {
            let leader = scene.leader().await?;
            for _ in 0..5 {
                scene.put(&leader, "k").await;
            }
            // The next write spans several sectors, and no member completes its sync.
            (0..3).for_each(|i| scene.world.lose_power_in_log_sync(i, 1));
            let put = scene.put_padded(&leader, "k", 1000 * (round + 1)).await;
            must(put.is_err(), "a put is acknowledged although no member has synced it")?;
            let all = scene.names.clone();
            scene.power_cycle(&all, Persistence::Torn).await?;
        }
        Ok(())
    })
}

/// A single member loses its power in each of its next disk calls in turn.
pub(crate) fn every_call(options: &Options) -> Held {
    play(calm(1, 6), options, async |scene| {
        scene.raise().await?;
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
            // Cleans up after the dead process, applies the persistence model, and starts the
            // member again.
            scene.world.supervise(i).await;
            scene.world.start(i).await;
            scene.all_serve(Duration::from_secs(30)).await?;
        }
        Ok(())
    })
}
