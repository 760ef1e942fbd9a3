//! Measures memory use and startup time for a store with many keys.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use harness::Process;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::kv_client::KvClient;

use super::subject::{Subject, put};
use super::{Bench, CostRow};

const START_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
struct ServerStats {
    fill: Duration,
    fill_cpu: Duration,
    /// `(resident, anonymous)` bytes after the keys were written.
    filled: (u64, u64),
    /// `(resident, anonymous)` bytes after a restart and the first response.
    started: (u64, u64),
    starts: Vec<Duration>,
}

impl Bench {
    /// Fills each server, and then restarts them several times in alternating order. A start is
    /// timed until the first linearizable response, after which we check that no key is missing.
    pub(super) async fn store(&mut self, directory: &Path) -> Result<()> {
        let keys = self.options.store_keys;
        let binaries = [self.options.server.clone(), self.options.reference.clone()];
        let mut subjects = Vec::new();
        let mut stats = [ServerStats::default(), ServerStats::default()];
        for (who, binary) in binaries.iter().enumerate() {
            let mut subject =
                Subject::single(binary, &directory.join(format!("store-{who}"))).await?;
            let begun = Instant::now();
            let before = subject.cpu();
            subject.fill("store", keys, put).await?;
            // Wait for background writes, so that their cost is included.
            tokio::time::sleep(Duration::from_secs(2)).await;
            stats[who].fill = begun.elapsed();
            stats[who].fill_cpu = subject.cpu() - before;
            stats[who].filled = subject.processes[0].memory();
            stop(&mut subject.processes[0]).await?;
            subjects.push(subject);
        }
        for round in 0..self.options.rounds.max(2) {
            for turn in 0..2 {
                let who = (round + turn) % 2;
                let plan = &subjects[who].plans[0];
                let (mut process, took) = plan.start_and_wait(START_TIMEOUT).await?;
                stats[who].starts.push(took);
                stats[who].started = process.memory();
                let channel = plan.endpoint.connect(Duration::from_secs(5)).await?;
                let count = pb::RangeRequest {
                    key: "/registry/store/".into(),
                    range_end: "/registry/store0".into(),
                    count_only: true,
                    ..Default::default()
                };
                let counted = KvClient::new(channel).range(count).await?.into_inner().count;
                ensure!(
                    counted == i64::try_from(keys)?,
                    "{counted} keys after a start, not {keys}"
                );
                stop(&mut process).await?;
            }
        }
        stats.iter_mut().for_each(|stats| stats.starts.sort_unstable());
        let mut fact = |what: &str, of: fn(&ServerStats) -> f64| {
            let fact = CostRow {
                what: format!("{what}, {keys} keys"),
                values: [of(&stats[0]), of(&stats[1])],
            };
            self.report_cost(fact);
        };
        fact("start to first linearizable response, median, ms", |stats| {
            stats.starts[stats.starts.len() / 2].as_secs_f64() * 1e3
        });
        fact("resident after the writes, MB", |stats| megabytes(stats.filled.0));
        fact("of that anonymous (not the mapped file), MB", |stats| megabytes(stats.filled.1));
        fact("resident after a start, MB", |stats| megabytes(stats.started.0));
        fact("of that anonymous (not the mapped file), MB", |stats| megabytes(stats.started.1));
        fact("written in txns of 100, server's CPU time, s", |stats| stats.fill_cpu.as_secs_f64());
        fact("written in txns of 100, s for all", |stats| stats.fill.as_secs_f64());
        Ok(())
    }
}

async fn stop(process: &mut Process) -> Result<()> {
    ensure!(
        process.stop(STOP_TIMEOUT).await,
        "a server did not exit within {STOP_TIMEOUT:?} of SIGTERM"
    );
    Ok(())
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
