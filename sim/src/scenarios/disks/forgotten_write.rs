//! A follower's disk silently drops a log write, and the power fails before anything else is
//! written, so nothing on the disk shows that an acknowledged entry is missing. The leader's
//! memory exposes the loss, and the member must rejoin.

use std::time::Duration;

use crate::run::Options;
use crate::runtime::disk::{Persistence, WriteDamage};
use crate::runtime::time::sleep;
use crate::scenarios::{Act, Held, Scene, calm, must, play};
use crate::world::End;

pub(crate) fn run(options: &Options) -> Held {
    play(calm(3, 21), options, async |scene| forget(scene).await)
}

async fn forget(scene: &mut Scene) -> Act {
    scene.start_all().await?;
    let leader = scene.leader().await?;
    let mut others = scene.names.clone().into_iter().filter(|name| *name != leader);
    let victim = others.next().expect("of three");
    let third = others.next().expect("of three");
    let i = scene.at(&victim);
    let third = scene.at(&third);
    must(scene.put(&leader, "kept").await, "a put fails in a cluster without faults")?;
    sleep(Duration::from_secs(1)).await;
    let id = scene.id(&victim).await;

    // With the third member down, every commit needs the victim's acknowledgement.
    scene.world.stop(third, Duration::from_secs(30)).await;
    let disk = scene.world.slots[i].disk.clone();
    let before = disk.counters().damages;
    disk.damage_write(WriteDamage::Lost, 0);
    // Let the lost write and its fsync complete, so that the member acknowledges the entry, and cut
    // the power at the following fsync.
    scene.world.die_in_call(i, 4, Some(Persistence::Nothing));
    must(scene.put(&leader, "forgotten").await, "a put fails in a cluster without faults")?;
    let mut died = None;
    for _ in 0..20 {
        sleep(Duration::from_millis(50)).await;
        died = scene.world.supervise(i).await;
        if died.is_some() {
            break;
        }
    }
    must(
        died == Some(End::Crashed),
        format!("the member did not die in the planned disk call: {died:?}"),
    )?;
    must(disk.counters().damages > before, "the write was not lost")?;
    scene.world.start(third).await;

    scene.all_serve(Duration::from_secs(60)).await?;
    let reason = scene.record(i).reason;
    must(scene.id(&victim).await != id, "a member has lost acknowledged data, but keeps its id")?;
    must(
        reason.contains("rolled back") || reason.contains("tocommit("),
        format!("a member has lost acknowledged data, but rejoins for another reason: {reason}"),
    )?;
    scene.put_until_done(&leader, "after", Duration::from_secs(10)).await.map(drop)
}
