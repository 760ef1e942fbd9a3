//! A member is removed while it is paused, so it never receives the entry that removes it. It must
//! learn of the removal from its peers, and exit.

use std::time::Duration;

use crate::run::Options;
use crate::runtime::time::sleep;
use crate::scenarios::{Held, calm, must, play};
use crate::world::{End, Phase};

pub(crate) fn run(options: &Options) -> Held {
    play(calm(3, 11), options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        let victim =
            scene.names.iter().find(|name| **name != leader).cloned().expect("three members");
        let i = scene.at(&victim);
        let id = scene.id(&victim).await;
        scene.settle().await;
        scene.world.pause(i);
        sleep(Duration::from_millis(100)).await;
        let removed = scene.admin.member_remove(&leader, id).await;
        must(removed.is_ok(), format!("the member was not removed: {removed:?}"))?;
        sleep(Duration::from_secs(2)).await;
        scene.world.resume(i);
        let end = scene.wait_for_exit(i, Duration::from_secs(10)).await;
        must(
            end == Phase::Ended(End::Removed),
            format!("a removed member did not end as removed: {end:?}"),
        )?;
        // Its own log may lack the removal, so after a restart the peers have to tell it again.
        scene.world.supervise(i).await;
        scene.world.start(i).await;
        let end = scene.wait_for_exit(i, Duration::from_secs(10)).await;
        let rejected = matches!(&end, Phase::Ended(End::Rejected(text))
            if text.contains("permanently removed"));
        must(
            rejected,
            format!("a removed member was started again and did not end as removed: {end:?}"),
        )?;
        scene.world.wipe(i).await;
        scene.names.retain(|name| *name != victim);
        scene.put_until_done(&leader, "k", Duration::from_secs(10)).await?;
        Ok(())
    })
}
