//! A disk loses a write of the log but reports success, and the machine dies before it writes
//! anything more. So nothing on the disk shows that an entry is missing. The leader notices it. The
//! member rejoins.

use std::time::Duration;

use crate::run::Options;
use crate::runtime::disk::{Persistence, WriteDamage};
use crate::runtime::time::sleep;
use crate::scenarios::{Act, Held, Scene, calm, must, play};
use crate::world::{End, Phase};

pub(crate) fn run(options: &Options) -> Held {
    play(calm(3, 21), options, async |scene| forget(scene).await)
}

async fn forget(scene: &mut Scene) -> Act {
    scene.raise().await?;
    let leader = scene.leader().await?;
    let mut others = scene.names.clone().into_iter().filter(|name| *name != leader);
    let (victim, third) = (others.next().expect("of three"), others.next().expect("of three"));
    let (i, third) = (scene.at(&victim), scene.at(&third));
    must(scene.put(&leader, "kept").await, "a put fails in a cluster without faults")?;
    sleep(Duration::from_secs(1)).await;

    // Now both other members must acknowledge each put that succeeds.
    scene.world.stop(third, Duration::from_secs(30)).await;
    let disk = scene.world.slots[i].disk.clone();
    let before = disk.counters().damages;
    disk.damage_write(WriteDamage::Lost, 0);
    // Dies in the sync that follows the lost write and its own sync. The member acknowledges after
    // the latter.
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

    let phase = scene.end_of(i, Duration::from_secs(10)).await;
    let Phase::Ended(End::Repair(why)) = &phase else {
        return must(
            false,
            format!("a member has lost acknowledged data, but continues: {phase:?}"),
        );
    };
    must(
        why.contains("tocommit("),
        format!("a member has lost acknowledged data, but stops with another reason: {why}"),
    )?;

    scene.all_serve(Duration::from_secs(60)).await?;
    scene.put_until_done(&leader, "after", Duration::from_secs(10)).await.map(drop)
}
