//! A disk fills up, suddenly or gradually. The cluster must either keep accepting writes or reject
//! them with `NO_SPACE`, and must lose nothing.

use std::time::Duration;

use checker::history::What;
use checker::op::{DeleteRange, Operation};
use checker::wire;

use crate::run::Options;
use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;
use crate::scenarios::{Act, Held, Scene, calm, must, play};
use crate::workload::number;
use crate::world::Phase;

pub(crate) fn run(options: &Options) -> Held {
    play(calm(3, 8), options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        for _ in 0..20 {
            must(scene.put(&leader, "k").await, "a put fails in a cluster without faults")?;
        }
        let i = scene.at(&leader);
        scene.world.slots[i].disk.set_full(true);
        let other =
            scene.names.iter().find(|name| **name != leader).cloned().expect("three members");
        // The other two members form a quorum, so they must carry on without the old leader.
        scene.put_until_done(&other, "k", Duration::from_secs(30)).await?;
        for _ in 0..100 {
            scene.put(&other, "k").await;
            sleep(Duration::from_millis(20)).await;
        }
        scene.world.slots[i].disk.set_full(false);
        scene.world.supervise(i).await;
        scene.world.start(i).await;
        scene.all_serve(Duration::from_secs(60)).await
    })
}

/// The error that etcd clients recognise as "out of space".
pub(crate) const NO_SPACE: &str = "ResourceExhausted: etcdserver: mvcc: database space exceeded";

/// Slightly more than the free space that the server keeps in reserve.
const FREE_BYTES: u64 = 100 << 20;

const VALUE_BYTES: usize = 64 << 10;

impl Scene {
    /// Returns `true` if the member's status reports a NOSPACE alarm.
    pub(crate) async fn alarmed(&mut self, name: &str) -> bool {
        let status = self.admin.status(name).await;
        status.is_ok_and(|status| status.errors.iter().any(|error| error.contains("NOSPACE")))
    }

    async fn delete(&mut self, name: &str, key: &str) -> Act {
        let node = number(name);
        let delete = DeleteRange { key: key.into(), ..DeleteRange::default() };
        self.history.record(1, node, What::Invoke(Operation::DeleteRange(delete)));
        match self.admin.delete(name, key).await {
            Ok(reply) => {
                self.history.record(1, node, What::Ok(wire::delete_range_reply(&reply)));
                must(reply.deleted == 1, "the key was not deleted")
            }
            Err(text) => {
                self.history.record(1, node, What::Info(text.clone()));
                must(false, format!("a delete is rejected: {text}"))
            }
        }
    }
}

/// A single member's disk fills gradually. It must start rejecting puts before any disk write
/// fails, and must still accept deletes. Once there is space again, it must accept puts without a
/// restart or an operator.
pub(crate) fn filling(options: &Options) -> Held {
    play(calm(1, 9), options, async |scene| {
        scene.start_all().await?;
        let only = scene.names[0].clone();
        let i = scene.at(&only);
        let disk = scene.world.slots[i].disk.clone();
        for key in 0..5 {
            scene.put_padded(&only, &format!("k{key}"), VALUE_BYTES).await.expect("a calm member");
        }
        disk.set_room(Some(FREE_BYTES));
        let mut rejected = None;
        for n in 0..2000 {
            if let Err(text) = scene.put_padded(&only, &format!("k{}", n % 50), VALUE_BYTES).await {
                rejected = Some(text);
                break;
            }
        }
        must(
            rejected.as_deref() == Some(NO_SPACE),
            format!(
                "a member with a filling disk rejects a put with the wrong error: {rejected:?}"
            ),
        )?;
        must(disk.counters().full == 0, "a write to the disk has failed")?;
        sleep(Duration::from_secs(5)).await;
        must(scene.alarmed(&only).await, "the full disk raises no alarm")?;
        for key in 0..5 {
            scene.delete(&only, &format!("k{key}")).await?;
        }
        let rejected = scene.put_padded(&only, "k", 0).await;
        must(
            rejected == Err(NO_SPACE.to_owned()),
            format!("a put without free space was not rejected: {rejected:?}"),
        )?;
        must(scene.world.phase(i) == Phase::Serving, "the member has stopped")?;
        // Puts must still be rejected after a restart.
        must(
            scene.world.stop(i, Duration::from_secs(20)).await.in_time,
            "the member does not stop when asked",
        )?;
        scene.world.start(i).await;
        scene.all_serve(Duration::from_secs(60)).await?;
        sleep(Duration::from_secs(2)).await;
        let rejected = scene.put_padded(&only, "k", 0).await;
        must(
            rejected == Err(NO_SPACE.to_owned()),
            format!("after a restart, a put without free space was not rejected: {rejected:?}"),
        )?;
        disk.set_room(None);
        scene.put_until_done(&only, "k", Duration::from_secs(5)).await?;
        must(!scene.alarmed(&only).await, "the alarm was not cleared")?;
        must(disk.counters().full == 0, "a write to the disk has failed")
    })
}

/// The store itself fills the disk. A compaction then frees pages inside `data.mdb` without
/// shrinking the file. The member must accept writes again, because LMDB can reuse those pages.
pub(crate) fn free_pages(options: &Options) -> Held {
    let mut plan = calm(1, 11);
    plan.disk_size = Some(64 << 20);
    plan.tuning.segment = 4 << 20;
    play(plan, options, async |scene| {
        scene.unrecorded = true;
        scene.start_all().await?;
        let only = scene.names[0].clone();
        let disk = scene.world.slots[scene.at(&only)].disk.clone();
        let mut rng = Rng::new(0, "values");
        let mut revision = 0;
        disk.set_room(Some(90 << 20));
        while let Ok(put) = scene.admin.put(&only, "k", &rng.text(VALUE_BYTES)).await {
            revision = put.header.map_or(0, |header| header.revision);
            must(revision < 2000, "the disk does not fill")?;
            sleep(Duration::from_millis(20)).await;
        }
        sleep(Duration::from_secs(5)).await;
        must(scene.alarmed(&only).await, "the full disk raises no alarm")?;
        must(scene.admin.compact(&only, revision).await.is_ok(), "the compaction is rejected")?;
        scene.put_until_done(&only, "k", Duration::from_secs(10)).await?;
        // Once the free pages are used up, puts must again be rejected before a disk write fails.
        let mut puts = 0;
        while puts < 2000 && scene.admin.put(&only, "k", &rng.text(VALUE_BYTES)).await.is_ok() {
            puts += 1;
            sleep(Duration::from_millis(20)).await;
        }
        must((100..2000).contains(&puts), format!("{puts} puts fit into the free pages"))?;
        must(disk.counters().full == 0, "a write to the disk has failed")?;
        disk.set_room(None);
        scene.put_until_done(&only, "k", Duration::from_secs(10)).await.map(drop)
    })
}

/// One of three disks is nearly full. Writes must succeed as long as the other two members form a
/// quorum. While one of those is down, the quorum depends on the full member, so the NOSPACE alarm
/// must be raised, and then cleared when it returns.
pub(crate) fn filling_one_of_three(options: &Options) -> Held {
    play(calm(3, 10), options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        let followers: Vec<String> =
            scene.names.iter().filter(|name| **name != leader).cloned().collect();
        let short = followers[0].clone();
        let other = followers[1].clone();
        let at_short = scene.at(&short);
        let at_other = scene.at(&other);
        scene.world.slots[at_short].disk.set_room(Some(90 << 20));
        for _ in 0..100 {
            let done = scene.put_padded(&short, "k", 0).await;
            must(
                done.is_ok(),
                format!(
                    "the cluster rejects a put, although it does not need the full member: {done:?}"
                ),
            )?;
            sleep(Duration::from_millis(50)).await;
        }
        must(
            !scene.alarmed(&leader).await,
            "there is an alarm, although the full member is not needed",
        )?;
        must(
            scene.world.stop(at_other, Duration::from_secs(20)).await.in_time,
            "the member does not stop when asked",
        )?;
        sleep(Duration::from_secs(5)).await;
        must(
            scene.alarmed(&leader).await,
            "there is no alarm, although the full member is needed",
        )?;
        let rejected = scene.put_padded(&leader, "k", 0).await;
        must(
            rejected == Err(NO_SPACE.to_owned()),
            format!("a put was not rejected, although the full member is needed: {rejected:?}"),
        )?;
        scene.world.start(at_other).await;
        scene.all_serve(Duration::from_secs(60)).await?;
        scene.put_until_done(&leader, "k", Duration::from_secs(20)).await?;
        must(!scene.alarmed(&leader).await, "the alarm was not cleared")?;
        scene.world.slots[at_short].disk.set_room(None);
        Ok(())
    })
}

/// A follower with a nearly full disk restarts, and is later partitioned for a while. It lacks
/// connections both times, but the other two members are a quorum, so no put may be rejected.
pub(crate) fn reconnecting(options: &Options) -> Held {
    play(calm(3, 10), options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        let short = (scene.at(&leader) + 1) % 3;
        let world = scene.world.clone();
        let accepts_puts = async |scene: &mut Scene, when: &str| -> Act {
            for _ in 0..200 {
                let done = scene.put_padded(&leader, "k", 0).await;
                must(done.is_ok(), format!("a put fails {when}: {done:?}"))?;
                sleep(Duration::from_millis(50)).await;
            }
            Ok(())
        };
        world.stop(short, Duration::from_secs(20)).await;
        world.slots[short].disk.set_room(Some(90 << 20));
        world.start(short).await;
        accepts_puts(scene, "after the restart").await?;
        for other in [1, 2].map(|offset| world.slots[(short + offset) % 3].host) {
            world.network.cut(other, world.slots[short].host);
            world.network.cut(world.slots[short].host, other);
        }
        for _ in 0..3 {
            accepts_puts(scene, "during the partition").await?;
        }
        world.network.heal_all();
        accepts_puts(scene, "after the partition").await?;
        world.slots[short].disk.set_room(None);
        Ok(())
    })
}
