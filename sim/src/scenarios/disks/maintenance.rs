//! An unattended cluster: auto-compaction is on, but no operator ever runs `compact`, `defrag` or
//! `alarm disarm`.
//!
//! One client writes steadily, and every morning a runaway client exhausts the quota. The cluster
//! must clear the NOSPACE alarm on its own, shrink its files, and accept every write for the rest
//! of the day.

use std::time::Duration;

use super::full_disk::NO_SPACE;
use crate::invariants::Violation;
use crate::plan::Tuning;
use crate::run::Options;
use crate::runtime::rng::Rng;
use crate::runtime::time::sleep;
use crate::scenarios::{Act, Held, Scene, calm, must, play};

const QUOTA_BYTES: u64 = 48 << 20;

/// The auto-compaction retention in minutes. A revision is compacted after at most twice this time.
const RETENTION: u64 = 5;

const PUTS_PER_MINUTE: u64 = 12;

/// Three members for one hour, which is enough for the files to shrink again.
pub(crate) fn morning(options: &Options) -> Held {
    run(options, 3, 1, 60)
}

/// One member for seven whole days.
pub(crate) fn week(options: &Options) -> Held {
    run(&Options { steps_max: Some(u64::MAX), ..options.clone() }, 1, 7, 24 * 60)
}

fn run(options: &Options, members: u32, days: u32, minutes: u64) -> Held {
    let mut plan = calm(members, 12);
    plan.tuning = Tuning {
        // Slow heartbeats make a simulated day cheaper in real time.
        heartbeat: 1_000,
        election: 5_000,
        segment: 4 << 20,
        quota: QUOTA_BYTES,
        auto_compaction: Some(("periodic", format!("{RETENTION}m"))),
        ..plan.tuning
    };
    plan.fault_duration = Duration::from_secs(60 * minutes) * days;
    play(plan, options, async move |scene| {
        scene.unrecorded = true;
        scene.start_all().await?;
        for day in 1..=days {
            scene.day(day, minutes).await?;
        }
        Ok(())
    })
}

impl Scene {
    async fn day(&mut self, day: u32, minutes: u64) -> Act {
        let leader = self.leader().await?;
        let mut rng = Rng::new(day.into(), "values");
        for _ in 0..200 {
            if self.admin.put(&leader, "runaway", &rng.text(512 << 10)).await.is_err() {
                break;
            }
            sleep(Duration::from_millis(200)).await;
        }
        must(self.alarmed(&leader).await, "the runaway client does not reach the quota")?;
        let full = self.largest_file().await?;
        let mut rejected = 0;
        for put in 0..minutes * PUTS_PER_MINUTE {
            let key = format!("k{}", put % 50);
            let value = format!("{put:010000}");
            if let Err(error) = self.admin.put(&leader, &key, &value).await {
                let minute = put / PUTS_PER_MINUTE;
                must(
                    error == NO_SPACE && minute <= 2 * RETENTION + 1,
                    format!("minute {minute}: {error}"),
                )?;
                rejected += 1;
            }
            sleep(Duration::from_secs(60 / PUTS_PER_MINUTE)).await;
        }
        let small = self.largest_file().await?;
        println!(
            "day {day}: the alarm lasted {} s, and the largest file shrank from {} to {} MiB",
            rejected * 60 / PUTS_PER_MINUTE,
            full >> 20,
            small >> 20
        );
        must(small < full / 4, format!("a file still has {small} of {full} bytes"))
    }

    async fn largest_file(&mut self) -> Result<i64, Violation> {
        let mut largest = 0;
        for name in &self.names {
            let status = self.admin.status(name).await;
            largest = largest.max(status.map_err(|text| Violation::new("scenario", text))?.db_size);
        }
        Ok(largest)
    }
}
