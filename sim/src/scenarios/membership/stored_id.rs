//! An operator stores a member's id, and keeps using it after the member has rejoined under new
//! ones.

use std::time::Duration;

use mainstay_proto::etcdserverpb::alarm_request::AlarmAction;
use mainstay_proto::etcdserverpb::{AlarmMember, AlarmType};

use crate::run::Options;
use crate::runtime::time::sleep;
use crate::scenarios::{Act, Held, Scene, calm, must, play};

const LIMIT: Duration = Duration::from_secs(60);

pub(crate) fn run(options: &Options) -> Held {
    play(calm(3, 49), options, async |scene| {
        scene.start_all().await?;
        let stored = scene.id("m3").await;
        let url = scene.world.peer_url("m3");
        rejoin(scene).await?;
        rejoin(scene).await?;
        scene.leader().await?;
        let current = scene.id("m3").await;
        must(current != stored && current != 0, "the member has not rejoined")?;

        let updated = scene.admin.member_update("m1", stored, &url).await;
        must(updated.is_ok(), format!("the update fails: {updated:?}"))?;
        let promoted = scene.admin.member_promote("m1", stored).await;
        let is_voter = promoted.as_ref().is_err_and(|it| it.ends_with("promote a learner member"));
        must(is_voter, format!("the promotion of a voter yields {promoted:?}"))?;
        let alarm = |member_id| AlarmMember { member_id, alarm: AlarmType::Nospace.into() };
        for action in [AlarmAction::Activate, AlarmAction::Deactivate] {
            let changed = scene.admin.alarm("m1", action, alarm(stored)).await;
            must(changed == Ok(vec![alarm(current)]), format!("{action:?} yields {changed:?}"))?;
        }
        let leader = scene.leader().await?;
        let moved = scene.admin.move_leader(&leader, stored).await;
        must(moved.is_ok() && scene.leader().await? == "m3", format!("no transfer: {moved:?}"))?;

        scene.settle().await;
        let removed = scene.admin.member_remove("m1", stored).await;
        must(removed.is_ok(), format!("the removal fails: {removed:?}"))?;
        scene.names.pop();
        scene.settle().await;
        // A member that is added at the same URL is no successor, so a late retry must spare it.
        let added = scene.admin.member_add("m1", &url, true).await;
        must(added.is_ok(), format!("the URL is still taken: {added:?}"))?;
        let again = scene.admin.member_remove("m1", stored).await;
        let is_gone = again.as_ref().is_err_and(|it| it.ends_with("member not found"));
        must(is_gone, format!("a repeated removal yields {again:?}"))
    })
}

/// The removal arrives at a member that has not applied the rejoin yet. "Member not found" would
/// make the operator believe that the member is gone.
pub(crate) fn at_lagging_member(options: &Options) -> Held {
    play(calm(5, 50), options, async |scene| {
        scene.start_all().await?;
        let stored = scene.id("m3").await;
        let first = scene.id("m1").await;
        let leader = scene.leader().await?;
        must(scene.admin.move_leader(&leader, first).await.is_ok(), "m1 does not lead")?;
        scene.settle().await;
        let host = |name| scene.world.slots[scene.at(name)].host;
        let leader = host("m1");
        let lagging = host("m2");
        scene.world.network.slow(leader, lagging, Duration::from_millis(800));
        scene.world.wipe(scene.at("m3")).await;
        scene.world.start(scene.at("m3")).await;
        let until = scene.world.time.elapsed() + LIMIT;
        while scene.admin.member_list("m1").await.is_ok_and(|it| it.iter().any(|m| m.id == stored))
        {
            must(scene.world.time.elapsed() < until, "the member does not rejoin")?;
            sleep(Duration::from_millis(10)).await;
        }
        let removed = scene.admin.member_remove("m2", stored).await;
        must(removed.is_ok(), format!("the removal fails: {removed:?}"))?;
        scene.world.network.slow(leader, lagging, Duration::ZERO);
        scene.world.kill(scene.at("m3")).await;
        scene.names.retain(|name| name != "m3");
        let members = scene.admin.member_list("m1").await.unwrap_or_default();
        must(members.len() == 4, format!("the members are {members:?}"))
    })
}

async fn rejoin(scene: &mut Scene) -> Act {
    scene.settle().await;
    scene.world.wipe(scene.at("m3")).await;
    scene.world.start(scene.at("m3")).await;
    scene.all_serve(LIMIT).await
}
