//! Each follower is asked to remove itself. The request must succeed, even though the leader stops
//! replicating to the follower before telling it that the removal has committed.

use crate::run::Options;
use crate::scenarios::{Held, calm, must, play};

pub(crate) fn run(options: &Options) -> Held {
    play(calm(3, 14), options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        for follower in scene.names.clone().into_iter().filter(|name| *name != leader) {
            scene.settle().await;
            let id = scene.id(&follower).await;
            let removed = scene.admin.member_remove(&follower, id).await;
            must(removed.is_ok(), format!("{follower} responds with {removed:?}"))?;
            scene.world.wipe(scene.at(&follower)).await;
            scene.names.retain(|name| *name != follower);
        }
        Ok(())
    })
}
