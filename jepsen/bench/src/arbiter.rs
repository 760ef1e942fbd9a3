//! Compares the write latency of three equal members with that of two and a small, distant
//! arbiter. It runs only Mainstay, and needs root.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use harness::{Cgroup, Plan};

use super::Bench;
use super::links::put_behind_relay;
use super::load::LoadResult;
use super::relay::Link;
use super::subject::{Subject, quota};
use super::volumes::{random_keys, random_updates};

pub(super) const ARBITER_CASE: &str = "arbiter";

const HEADING: &str = "| third member | updates | p50 ms | p99 ms |\n|---|--:|--:|--:|";
const MEMORY_BYTES: u64 = 256_000_000;
const KEYS: u64 = 100_000;

/// The relay delays only the connections to the arbiter, so one direction gets the whole 50 ms.
const RELAY_ROUND_TRIP: Duration = Duration::from_millis(100);

impl Bench {
    pub(super) async fn arbiter(&mut self, directory: &Path) -> Result<()> {
        let Some(group) = self.group_for(ARBITER_CASE, || Cgroup::with_memory(MEMORY_BYTES)) else {
            return Ok(());
        };
        let server = self.options.server.clone();
        let own = directory.join(ARBITER_CASE);
        let mut plans = Plan::cluster(&server, &own, &quota())?;
        let _relay = put_behind_relay(&mut plans[2], &Link::new(None, RELAY_ROUND_TRIP))?;
        plans[2].launcher = group.launcher();
        plans[2].arguments.push("--arbiter".to_owned());
        let arbiter = plans[2].name.clone();
        let entries = Vec::from_iter(plans.iter().map(Plan::cluster_entry));
        for plan in &mut plans {
            plan.set_initial_cluster(&entries, "new");
        }
        let with_arbiter = Subject::launch(plans, &own).await?;
        ensure!(with_arbiter.plans[0].name != arbiter, "the arbiter still led; try again");
        let both = [Subject::cluster(&server, &directory.join("equal")).await?, with_arbiter];
        for subject in &both {
            random_keys(subject, KEYS).await?;
            subject.warm_up().await?;
        }

        let mut results = [LoadResult::default(), LoadResult::default()];
        let time = Duration::from_secs(self.options.seconds);
        for round in 0..4 * self.options.rounds {
            for who in [round % 2, 1 - round % 2] {
                let done = random_updates(&both[who], KEYS, time).await?;
                results[who].latencies.extend(done.latencies);
            }
        }
        ensure!(group.kills() == 0, "the arbiter was killed for lack of memory");
        for (third, mut done) in ["equal", "arbiter of 256 MB behind 50 ms"].iter().zip(results) {
            done.latencies.sort_unstable();
            let count = done.latencies.len();
            let [p50, p99] = [0.5, 0.99].map(|it| f64::from(done.percentile(it)) / 1e3);
            self.report(HEADING, format!("| {third} | {count} | {p50:.2} | {p99:.2} |"));
        }
        Ok(())
    }
}
