//! An operator adds a member, never starts it, removes it, and adds another at the same URL. One
//! partitioned member misses the last two steps, and is the first that the new member asks for the
//! member list. The new member must not adopt the removed member's id.

use std::time::Duration;

use crate::run::Options;
use crate::runtime::time::sleep;
use crate::scenarios::{Held, calm, must, play};

pub(crate) fn run(options: &Options) -> Held {
    play(calm(3, 13), options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        let late = scene.names.iter().find(|name| **name != leader).cloned();
        let late = late.expect("three members");
        scene.settle().await;
        let url = scene.world.peer_url("m4");
        let added = scene.admin.member_add(&leader, &url, true).await;
        let id = added.as_ref().ok().and_then(|reply| reply.member.as_ref()).map_or(0, |m| m.id);
        must(id != 0, format!("a learner was not added: {added:?}"))?;
        sleep(Duration::from_secs(1)).await;

        let host = |name: &str| scene.world.slots[scene.at(name)].host;
        let network = &scene.world.network;
        for other in scene.names.iter().filter(|name| **name != late) {
            network.cut(host(other), host(&late));
            network.cut(host(&late), host(other));
        }
        let removed = scene.admin.member_remove(&leader, id).await;
        must(removed.is_ok(), format!("the learner was not removed: {removed:?}"))?;
        let added = scene.admin.member_add(&leader, &url, true).await;
        let id = added.as_ref().ok().and_then(|reply| reply.member.as_ref()).map_or(0, |m| m.id);
        must(id != 0, format!("a learner was not added again: {added:?}"))?;

        // The new member asks its peers in this order, so put the stale one first.
        let mut names = scene.names.clone();
        names.sort_by_key(|name| *name != late);
        names.push("m4".to_owned());
        let cluster: Vec<String> =
            names.iter().map(|name| format!("{name}={}", scene.world.peer_url(name))).collect();
        let new = scene.at("m4");
        scene.world.prepare_to_join(new, cluster.join(","));
        scene.world.start(new).await;
        scene.names.push("m4".to_owned());
        scene.all_serve(Duration::from_secs(20)).await?;
        let is = scene.id("m4").await;
        must(is == id, format!("the new member has the id {is:x}, and was added as {id:x}"))?;
        scene.world.network.heal_all();
        // Exclude the learner from the final liveness check, because it accepts no puts.
        scene.names.pop();
        Ok(())
    })
}
