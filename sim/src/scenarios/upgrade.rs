//! A new cluster gets its format level only once all members have shown that they support it. Until
//! then, finalizing must fail. Afterwards, the level must survive a power cut.

use std::time::Duration;

use mainstay_types::FormatLevel;

use super::{Act, Held, Scene, calm, must, play};
use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::runtime::time::sleep;

const LIMIT: Duration = Duration::from_secs(30);

pub(super) fn run(options: &Options) -> Held {
    play(calm(3, 7), options, async |scene| {
        for name in ["m1", "m2"] {
            scene.world.start(scene.at(name)).await;
        }
        for key in 0..20 {
            scene.put_until_done("m1", &format!("k{key}"), LIMIT).await?;
        }
        scene.settle().await;
        rejected(scene, "has not responded").await?;
        let status = scene.admin.upgrade_status("m1").await;
        let is_unset = status.as_ref().is_ok_and(|it| it.cluster_level == FormatLevel::UNSET.get());
        must(is_unset, format!("m3 has never run: {status:?}"))?;

        scene.world.start(scene.at("m3")).await;
        scene.all_serve(LIMIT).await?;
        all_reach(scene, FormatLevel::NEWEST).await?;
        scene.power_cycle(&scene.names.clone(), Persistence::Torn).await?;
        all_reach(scene, FormatLevel::NEWEST).await?;

        let finalized = scene.admin.finalize_upgrade("m1").await;
        must(finalized == Ok(FormatLevel::NEWEST.get()), format!("finalize: {finalized:?}"))
    })
}

/// Checks that the upgrade cannot be finalized because of m3 alone.
async fn rejected(scene: &mut Scene, why: &str) -> Act {
    let result = scene.admin.finalize_upgrade("m1").await;
    let is_named =
        |text: &String| text.contains("\"m3\"") && text.contains(why) && !text.contains("\"m2\"");
    must(result.as_ref().is_err_and(is_named), format!("m3 {why}, and finalize returns {result:?}"))
}

/// Waits until the cluster and all stores have a level.
async fn all_reach(scene: &mut Scene, level: FormatLevel) -> Act {
    let until = scene.world.time.elapsed() + LIMIT;
    loop {
        let status = scene.admin.upgrade_status("m1").await;
        let is_reached = status.as_ref().is_ok_and(|status| {
            status.cluster_level == level.get()
                && status.members.iter().all(|it| it.store_level == level.get())
        });
        if is_reached || scene.world.time.elapsed() > until {
            return must(is_reached, format!("not at level {level}: {status:?}"));
        }
        sleep(Duration::from_millis(200)).await;
    }
}
