//! Every member takes five election timeouts to apply one entry, but is otherwise healthy. No
//! election may start, and requests that don't depend on the entry must still be served.

use std::time::Duration;

use checker::history::What;
use checker::op::{DeleteRange, Operation};
use checker::wire;

use super::{Held, calm, must, play};
use crate::run::Options;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::workload::number;

/// Enough keys that the driver hands their deletion to a worker.
const KEYS: u32 = 1_500;

pub(super) fn run(options: &Options) -> Held {
    play(calm(3, 17), options, async |scene| {
        scene.start_all().await?;
        let leader = scene.leader().await?;
        for i in 0..KEYS {
            let put = scene.put(&leader, &format!("k{i:04}")).await;
            must(put, "a put fails in a healthy cluster")?;
        }
        let before = scene.admin.status(&leader).await.map(|status| status.raft_term);
        let computing = (Duration::from_secs(5), Duration::from_secs(5));
        for slot in &scene.world.slots {
            lock(&slot.machine).computing = computing;
        }
        let mut operator = scene.admin.clone();
        let at = leader.clone();
        operator.set_timeout(Duration::from_secs(30));
        let deletion = crate::runtime::spawn(async move { operator.delete_from(&at, "k").await });
        let range =
            DeleteRange { key: "k".into(), range_end: "\0".into(), ..DeleteRange::default() };
        scene.history.record(2, number(&leader), What::Invoke(Operation::DeleteRange(range)));
        let began = scene.world.time.elapsed();
        // The deletion takes two worker jobs of 5 s each: one to estimate its cost, one to apply
        // it.
        while scene.world.time.elapsed() - began < Duration::from_secs(9) {
            sleep(Duration::from_millis(100)).await;
            for name in scene.names.clone() {
                let now = scene.admin.status(&name).await.map(|status| status.raft_term);
                must(now == before, format!("{name} is in term {now:?} and not in {before:?}"))?;
            }
        }
        must(!deletion.is_finished(), "the entry did not take long")?;
        let reply = deletion.await.expect("the task is never aborted");
        let Ok(reply) = reply else {
            return must(false, format!("the deletion failed: {reply:?}"));
        };
        scene.history.record(2, number(&leader), What::Ok(wire::delete_range_reply(&reply)));
        must(reply.deleted == i64::from(KEYS), format!("{} keys were deleted", reply.deleted))?;
        for slot in &scene.world.slots {
            lock(&slot.machine).computing = (Duration::ZERO, Duration::ZERO);
        }
        // A member that had missed heartbeats while applying would campaign now.
        sleep(Duration::from_secs(3)).await;
        for name in scene.names.clone() {
            let now = scene.admin.status(&name).await.map(|status| status.raft_term);
            must(now == before, format!("{name} is in term {now:?} and not in {before:?}"))?;
        }
        Ok(())
    })
}
