//! A member's disk or state machine hangs while it keeps exchanging heartbeats. It must not block
//! the others, and the health endpoints must reflect whether the cluster can commit writes.

use std::time::Duration;

use super::{Act, Held, Scene, calm, must, play};
use crate::plan::Tuning;
use crate::run::Options;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;

const HANG: Duration = Duration::from_secs(60);

/// A member with a stalled disk can't finish receiving its snapshot, while the others write three
/// times their quota and compact as they go. The pending snapshot must not make them hit the quota.
pub(super) fn hanging_receiver(options: &Options) -> Held {
    let mut plan = calm(3, 31);
    plan.tuning = Tuning { snapshot_count: 10, catchup: 5, quota: 4 << 20, ..plan.tuning };
    play(plan, options, async |scene| {
        scene.unrecorded = true;
        scene.start_all().await?;
        scene.settle().await;
        let sick = scene.leader().await?;
        hang_disk(scene, &sick);
        scene.put(&sick, "k").await;
        scene.settle().await;
        let leader = scene.leader().await?;
        must(leader != sick, "a leader without a disk stays")?;
        for round in 0..40 {
            for key in 0..10 {
                let put = scene.put_padded(&leader, &format!("k{key}"), 30_000).await;
                must(put.is_ok(), format!("a put of round {round} fails: {put:?}"))?;
            }
            let header = scene.admin.status(&leader).await.ok().and_then(|it| it.header);
            let compacted = scene.admin.compact(&leader, header.map_or(0, |it| it.revision)).await;
            must(compacted.is_ok(), format!("a compaction fails: {compacted:?}"))?;
            sleep(Duration::from_secs(1)).await;
        }
        sleep(HANG).await;
        Ok(())
    })
}

/// A leader whose applies hang must hand over leadership, but only if some follower is healthy.
pub(super) fn hanging_machine(options: &Options) -> Held {
    play(calm(3, 32), options, async |scene| {
        scene.unrecorded = true;
        scene.start_all().await?;
        for healthy_count in [0, 1] {
            let leader = scene.leader().await?;
            let followers = scene.names.iter().filter(|name| **name != leader);
            let healthy = followers.take(healthy_count).last().cloned();
            for slot in scene.world.slots.iter().filter(|it| Some(&it.name) != healthy.as_ref()) {
                lock(&slot.machine).computing = (HANG, HANG);
            }
            let before = scene.admin.status(&leader).await.map_or(0, |it| it.raft_term);
            // A role change is always applied on a worker, but needs no worker to be proposed.
            let role = mainstay_proto::etcdserverpb::AuthRoleAddRequest {
                name: format!("role{healthy_count}"),
            };
            let mut auth = scene.world.endpoint("administrator").auth(&leader);
            let added = crate::runtime::time::within(Duration::from_secs(5), auth.role_add(role));
            must(added.await.is_none(), "nothing hangs")?;
            for slot in &scene.world.slots {
                lock(&slot.machine).computing = (Duration::ZERO, Duration::ZERO);
            }
            sleep(HANG / 2).await;
            let found = scene.leader().await?;
            let expected = healthy.unwrap_or(leader);
            must(found == expected, format!("{found} leads instead of {expected}"))?;
            sleep(HANG).await;
            let term = scene.admin.status(&found).await.map_or(0, |it| it.raft_term);
            let is_stable = term == before + healthy_count as u64;
            must(is_stable, format!("the term went from {before} to {term}"))?;
        }
        Ok(())
    })
}

/// The followers' disks hang one after the other. After the first, only that member is unready;
/// after the second, all are.
pub(super) fn hanging_majority(options: &Options) -> Held {
    play(calm(3, 33), options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        let all = scene.names.clone();
        sleep(HANG).await;
        check_probes(scene, &[]).await?;
        let followers: Vec<String> = all.iter().filter(|name| **name != leader).cloned().collect();
        for (sick, unready) in followers.iter().zip([&followers[..1], &all]) {
            hang_disk(scene, sick);
            scene.put(&leader, "k").await;
            sleep(Duration::from_secs(10)).await;
            check_probes(scene, unready).await?;
        }
        sleep(HANG).await;
        check_probes(scene, &[]).await
    })
}

fn hang_disk(scene: &Scene, name: &str) {
    let machine = &scene.world.slots[scene.at(name)].machine;
    lock(machine).disk.stalled_until = scene.world.time.elapsed() + HANG;
}

/// Checks that every member is live, and that exactly those in `unready` fail the readiness probes.
async fn check_probes(scene: &Scene, unready: &[String]) -> Act {
    for name in &scene.names {
        let ready = if unready.contains(name) { 503 } else { 200 };
        let alive = [("/livez", 200), ("/health?serializable=true", 200)];
        for (path, expected) in [("/readyz", ready), ("/health", ready)].into_iter().chain(alive) {
            let found = scene.admin.probe(name, path).await;
            let is_right = found.as_ref().is_ok_and(|(status, _)| *status == expected);
            must(is_right, format!("{name} responds to {path} with {found:?}"))?;
        }
    }
    Ok(())
}
