//! A store with many keys: how much memory it takes, and how long a start takes.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use harness::Process;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::kv_client::KvClient;

use super::subject::{Subject, put};
use super::{Bench, Fact};

const START_LIMIT: Duration = Duration::from_secs(120);
const STOP_LIMIT: Duration = Duration::from_secs(30);

/// The measurements of one server.
#[derive(Default)]
struct Seen {
    fill: Duration,
    fill_cpu: Duration,
    /// Resident and anonymous bytes, directly after the keys were written.
    filled: (u64, u64),
    /// The same after a start and one response.
    started: (u64, u64),
    starts: Vec<Duration>,
}

impl Bench {
    /// Fills both stores and measures both servers. Then it starts them several times alternately.
    /// A start lasts until the first linearizable response, and all keys must still be there.
    pub(super) async fn store(&mut self, directory: &Path) -> Result<()> {
        let keys = self.options.store_keys;
        let binaries = [self.options.server.clone(), self.options.reference.clone()];
        let (mut subjects, mut seen) = (Vec::new(), [Seen::default(), Seen::default()]);
        for (who, binary) in binaries.iter().enumerate() {
            let mut subject =
                Subject::single(binary, &directory.join(format!("store-{who}"))).await?;
            let (begun, before) = (Instant::now(), subject.cpu());
            subject.fill("store", keys, put).await?;
            // The measurement includes data that is still written in the background.
            tokio::time::sleep(Duration::from_secs(2)).await;
            seen[who].fill = begun.elapsed();
            seen[who].fill_cpu = subject.cpu() - before;
            seen[who].filled = subject.processes[0].memory();
            stop(&mut subject.processes[0]).await?;
            subjects.push(subject);
        }
        for round in 0..self.options.rounds.max(2) {
            for turn in 0..2 {
                let who = (round + turn) % 2;
                let plan = &subjects[who].plans[0];
                let (mut process, took) = plan.start_and_wait(START_LIMIT).await?;
                seen[who].starts.push(took);
                seen[who].started = process.memory();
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
        seen.iter_mut().for_each(|seen| seen.starts.sort_unstable());
        let mut fact = |what: &str, of: fn(&Seen) -> f64| {
            let fact =
                Fact { what: format!("{what}, {keys} keys"), values: [of(&seen[0]), of(&seen[1])] };
            self.fact(fact);
        };
        fact("start to first linearizable response, median, ms", |seen| {
            seen.starts[seen.starts.len() / 2].as_secs_f64() * 1e3
        });
        fact("resident after the writes, MB", |seen| megabytes(seen.filled.0));
        fact("of that anonymous (not the mapped file), MB", |seen| megabytes(seen.filled.1));
        fact("resident after a start, MB", |seen| megabytes(seen.started.0));
        fact("of that anonymous (not the mapped file), MB", |seen| megabytes(seen.started.1));
        fact("written in txns of 100, server's CPU time, s", |seen| seen.fill_cpu.as_secs_f64());
        fact("written in txns of 100, s for all", |seen| seen.fill.as_secs_f64());
        Ok(())
    }
}

async fn stop(process: &mut Process) -> Result<()> {
    ensure!(
        process.stop(STOP_LIMIT).await,
        "a server did not end within {STOP_LIMIT:?} of SIGTERM"
    );
    Ok(())
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
