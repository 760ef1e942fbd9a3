//! A client opens more connections than the member has file descriptors. The member must still be
//! able to create new log segments.

use std::time::Duration;

use super::{Held, calm, must, play};
use crate::run::Options;
use crate::runtime::time::sleep;

pub(super) fn run(options: &Options) -> Held {
    let mut plan = calm(1, 31);
    plan.descriptors = Some(200);
    plan.tuning.segment = 64 << 10;
    play(plan, options, async |scene| {
        scene.start_all().await?;
        scene.leader().await?;
        let _idle = scene.world.idle_connections("m1", 220, Duration::from_secs(5));
        sleep(Duration::from_millis(500)).await;
        for _ in 0..20 {
            let put = scene.put_padded("m1", "k", 30_000).await;
            must(put.is_ok(), format!("a put beside idle connections fails: {put:?}"))?;
        }
        Ok(())
    })
}
