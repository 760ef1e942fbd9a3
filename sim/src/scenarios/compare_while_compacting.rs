//! A client compacts after every put, while the leader compares the members' hashes. The leader and
//! a peer then often hash at different compact revisions, so their hashes differ although their
//! keys are equal. That must not raise a CORRUPT alarm, which would reject the client's next put.
//!
//! The window is one trip over the network, so random seeds hardly ever hit it.

use std::time::Duration;

use crate::invariants::Violation;
use crate::run::Options;
use crate::scenarios::{Held, calm, must, play};
use crate::world::{COMPARING, COMPARING_SEED};

/// The leader compares the hashes every two seconds.
const DURATION: Duration = Duration::from_secs(10);

/// A compaction stays this many revisions behind, or the peer would reject the hash request.
const KEPT_REVISIONS: i64 = 10;

pub(super) fn story(seed: u64, options: &Options) -> Held {
    let plan = calm(3, seed.wrapping_mul(COMPARING) + COMPARING_SEED);
    play(plan, options, async |scene| {
        scene.unrecorded = true;
        scene.start_all().await?;
        let leader = scene.leader().await?;

        let until = scene.world.time.elapsed() + DURATION;
        while scene.world.time.elapsed() < until {
            let put = scene.admin.put(&leader, "key", "value").await;
            let put = put.map_err(|text| Violation::new("scenario", format!("put: {text}")))?;
            let revision = put.header.map_or(0, |header| header.revision);
            if revision > KEPT_REVISIONS {
                let compacted = scene.admin.compact(&leader, revision - KEPT_REVISIONS).await;
                must(compacted.is_ok(), format!("compaction: {compacted:?}"))?;
            }
        }
        Ok(())
    })
}
