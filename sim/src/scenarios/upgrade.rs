//! A rolling upgrade with a rollback. Finalizing must fail until all members run the new release.
//! Once it succeeds, the level must survive a power cut, and the old release must reject the data
//! directory.

use std::time::Duration;

use mainstay_types::FormatLevel;

use super::{Act, Held, Scene, calm, must, play};
use crate::run::Options;
use crate::runtime::disk::Persistence;
use crate::runtime::time::sleep;
use crate::world::{End, Phase};

const OLD: FormatLevel = FormatLevel::OLDEST;
const NEW: FormatLevel = FormatLevel::NEWEST;
const LIMIT: Duration = Duration::from_secs(30);

pub(super) fn run(options: &Options) -> Held {
    let mut plan = calm(3, 7);
    plan.rare.old_release = true;
    play(plan, options, async |scene| {
        scene.start_all().await?;
        for (name, release) in [("m1", NEW), ("m2", NEW), ("m1", OLD), ("m1", NEW)] {
            restart(scene, name, release).await?;
        }
        rejected(scene, "supports only level 3").await?;
        restart(scene, "m3", NEW).await?;
        scene.world.kill(scene.at("m3")).await;
        scene.put_until_done("m1", "k", LIMIT).await?;
        rejected(scene, "has not responded").await?;
        restart(scene, "m3", NEW).await?;
        all_reach(scene, OLD).await?;

        let finalized = scene.admin.finalize_upgrade("m1").await;
        must(finalized == Ok(NEW.get()), format!("finalize: {finalized:?}"))?;
        scene.power_cycle(&scene.names.clone(), Persistence::Torn).await?;
        all_reach(scene, NEW).await?;

        let i = scene.at("m2");
        scene.world.kill(i).await;
        scene.world.install(i, OLD);
        scene.world.start(i).await;
        let end = scene.wait_for_exit(i, LIMIT).await;
        let is_clear = matches!(&end, Phase::Ended(End::Rejected(why) | End::Failed(why))
            if why.contains("supports only level 3"));
        must(is_clear, format!("the old release after the upgrade: {end:?}"))?;
        restart(scene, "m2", NEW).await
    })
}

/// Restarts a member with a release, and writes through it.
async fn restart(scene: &mut Scene, name: &str, release: FormatLevel) -> Act {
    let i = scene.at(name);
    scene.world.kill(i).await;
    scene.world.install(i, release);
    scene.world.start(i).await;
    scene.all_serve(LIMIT).await?;
    for key in 0..20 {
        scene.put_until_done(name, &format!("k{key}"), LIMIT).await?;
    }
    scene.settle().await;
    Ok(())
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
