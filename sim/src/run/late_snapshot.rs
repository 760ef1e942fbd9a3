//! Forces a snapshot transfer at the end of a run.
//!
//! If a snapshot is installed incorrectly in the middle of a run, a later compaction often removes
//! the evidence before the disks are checked. After this snapshot, there is no compaction.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::plan::{Kind, Load};
use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::workload::draw::Draw;
use crate::workload::{self, ClientContext};
use crate::world::admin::Admin;
use crate::world::{Phase, World};

/// We skip the late snapshot if it would take more entries than this to make the leader trim its
/// log.
const LATE_ENTRIES_MAX: u64 = 300;

/// The time limit for the whole procedure.
const LATE_LIMIT: Duration = Duration::from_secs(30);

/// Kills a follower of the healed cluster, writes until the leader has trimmed the entries that the
/// follower needs, and restarts it. Returns how many snapshots were sent.
pub(super) async fn late_snapshot(
    world: &Arc<World>,
    names: &[String],
    shared: ClientContext,
) -> u64 {
    let plan = &world.plan;
    let entries = plan.tuning.snapshot_count + plan.tuning.catchup + 20;
    let compacts = plan.tuning.auto_compaction.is_some();
    if names.len() < 3 || entries > LATE_ENTRIES_MAX || compacts {
        return 0;
    }
    let mut rng = Rng::new(plan.seed, "late");
    let mut admin = Admin::new(world.endpoint("late admin"), Duration::from_secs(1));
    let until = world.time.elapsed() + LATE_LIMIT;
    let leader = loop {
        if let Some(leader) = admin.leader(names).await {
            break leader;
        }
        if world.time.elapsed() > until {
            // The liveness checks that follow will report the missing leader.
            return 0;
        }
        sleep(Duration::from_millis(100)).await;
    };
    let others: Vec<&String> = names.iter().filter(|name| **name != leader).collect();
    let away = (*rng.pick(&others)).clone();
    let Some(place) = world.slot(&away) else { return 0 };
    world.kill(place).await;
    let before = snapshots_sent(&admin, names).await;
    let first = admin.status(&leader).await.map_or(0, |status| status.raft_applied_index);
    *lock(&shared.members) = names.iter().filter(|name| **name != away).cloned().collect();
    // Deletes plus compactions produce keys for which the snapshot has only a tombstone.
    let mix = vec![
        (Kind::Put, 4),
        (Kind::Delete, 4),
        (Kind::Txn, 1),
        (Kind::Lease, 1),
        (Kind::Compact, 4),
    ];
    let load = Load { mix, lull: (0, 0), ..plan.load.clone() };
    let draw = Draw::new(Rng::new(plan.seed, "load late"), load, LATE_CLIENT);
    let client = crate::runtime::spawn(workload::client(
        LATE_CLIENT,
        world.endpoint("late"),
        draw,
        (1, 5),
        Duration::from_secs(5),
        100_000,
        shared.clone(),
    ));
    while world.time.elapsed() < until {
        let applied = admin.status(&leader).await.map_or(0, |status| status.raft_applied_index);
        if applied >= first + entries {
            break;
        }
        sleep(Duration::from_millis(50)).await;
    }
    shared.stop.store(true, Ordering::SeqCst);
    // The client returns after its current operation.
    let _ = client.await;
    world.start(place).await;
    while world.phase(place) != Phase::Serving && world.time.elapsed() < until {
        sleep(Duration::from_millis(50)).await;
    }
    snapshots_sent(&admin, names).await.saturating_sub(before)
}

/// The process id, in the history, of the client that writes while the follower is down.
const LATE_CLIENT: u64 = 600;

/// Sums the members' metrics of sent snapshots, which count from each process's start.
async fn snapshots_sent(admin: &Admin, names: &[String]) -> u64 {
    let mut sum = 0;
    for name in names {
        let Ok((_, body)) = admin.probe(name, "/metrics").await else { continue };
        let sent =
            body.lines().filter(|line| line.starts_with("etcd_network_snapshot_send_success"));
        let counts = sent.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok());
        sum += counts.sum::<u64>();
    }
    sum
}
