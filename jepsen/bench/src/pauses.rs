//! Measures the longest write stall during a backup or a defragmentation of a large store, under
//! full write load.
//!
//! A *pause* is the time between two successful responses to one closed-loop writer, so a rejected
//! put does not end a pause. Each round also runs the same load with no maintenance, as a baseline
//! for the pauses that the load and the disk cause by themselves. The baseline runs at least as
//! long as the slowest operation did: a disk stalls briefly every few seconds, and a shorter run
//! could miss that.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::sync::watch;

use super::subject::{Subject, list_key, put};
use super::{Bench, NAMES};

/// The substring of these cases' names that selects them with `--only`.
pub(super) const PAUSE_CASE: &str = "pause";

/// Each writer has one put in flight.
const WRITERS: u64 = 100;
/// The writers cycle through this many keys.
const LOAD_KEYS: u64 = 100_000;
/// The size of the values that fill the store.
const FILL_BYTES: usize = 1_000;

/// The maintenance operation that runs during the write load.
#[derive(Clone, Copy)]
enum Work {
    Snapshot,
    Defragment,
    Nothing,
}

impl Work {
    /// `Nothing` must come last, because its duration is taken from the operations before it.
    const ALL: [Self; 3] = [Self::Snapshot, Self::Defragment, Self::Nothing];

    fn name(self) -> &'static str {
        match self {
            Self::Nothing => "nothing",
            Self::Snapshot => "Snapshot",
            Self::Defragment => "Defragment",
        }
    }

    async fn run(self, subject: &Subject, time: Duration) -> Result<()> {
        let channel = subject.plans[0].endpoint.connect(Duration::from_secs(5)).await?;
        let mut client = MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX);
        match self {
            Self::Nothing => tokio::time::sleep(time).await,
            Self::Snapshot => {
                let mut parts = client.snapshot(pb::SnapshotRequest {}).await?.into_inner();
                while parts.message().await?.is_some() {}
            }
            Self::Defragment => {
                client.defragment(pb::DefragmentRequest {}).await?;
            }
        }
        Ok(())
    }
}

/// The results for one operation on one server, accumulated over all rounds.
pub(super) struct Pauses {
    work: Work,
    server: &'static str,
    megabytes: u64,
    responses: usize,
    errors: usize,
    took: Duration,
    /// The longest pause of each round.
    longest: Vec<Duration>,
}

impl Pauses {
    pub(super) const HEADING: &'static str = "| puts beside | server | store MB | puts/s | errors \
                                              | the work took s | longest pause ms, median | each \
                                              round |\n|---|---|--:|--:|--:|--:|--:|---|";

    pub(super) fn row(&self) -> String {
        let millis = |time: &Duration| format!("{:.0}", time.as_secs_f64() * 1e3);
        let mut sorted = self.longest.clone();
        sorted.sort_unstable();
        let took = self.took.as_secs_f64();
        format!(
            "| {} | {} | {} | {:.0} | {} | {:.1} | **{}** | {} |",
            self.work.name(),
            self.server,
            self.megabytes,
            self.responses as f64 / took,
            self.errors,
            took / self.longest.len() as f64,
            sorted.get(sorted.len() / 2).map_or("–".to_owned(), millis),
            self.longest.iter().map(millis).collect::<Vec<_>>().join(", "),
        )
    }
}

impl Bench {
    /// Fills both stores and measures both servers alternately.
    pub(super) async fn pauses(&mut self, directory: &Path) -> Result<()> {
        let megabytes = self.options.pause_megabytes;
        let mut both = Vec::new();
        for (binary, who) in [&self.options.server, &self.options.reference].iter().zip(NAMES) {
            let subject = Subject::single(binary, &directory.join(format!("pause-{who}"))).await?;
            subject.fill("fill", megabytes * 1_000_000 / FILL_BYTES as u64, large_put).await?;
            both.push(subject);
        }
        for subject in &both {
            // The first load after the bulk fill stalls for up to 0.2 s even without maintenance,
            // so we discard it.
            write_during(subject, Work::Nothing, WARM_UP).await?;
        }
        let mut lines = Vec::new();
        for server in NAMES {
            lines.extend(Work::ALL.map(|work| Pauses {
                work,
                server,
                megabytes,
                responses: 0,
                errors: 0,
                took: Duration::ZERO,
                longest: Vec::new(),
            }));
        }
        for round in 0..self.options.rounds {
            for turn in 0..2 {
                let who = (round + turn) % 2;
                let mut time = Duration::from_secs(self.options.seconds.max(3));
                for line in &mut lines[who * Work::ALL.len()..][..Work::ALL.len()] {
                    let what = || format!("{} of {}", line.work.name(), line.server);
                    let stats =
                        write_during(&both[who], line.work, time).await.with_context(what)?;
                    line.responses += stats.responses;
                    line.errors += stats.errors;
                    line.took += stats.took;
                    time = time.max(stats.took);
                    line.longest.push(stats.longest);
                    println!("{}", line.row());
                    // Let the server finish its background work.
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        }
        self.rows.extend(lines.iter().map(|line| (Pauses::HEADING, line.row())));
        Ok(())
    }
}

/// Duration of the unrecorded load between filling the stores and the first measurement.
const WARM_UP: Duration = Duration::from_secs(10);

/// Builds a put with a large value, so that fewer keys are needed to fill the store.
fn large_put(key: String) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: vec![b'v'; FILL_BYTES].into(), ..Default::default() }
}

/// The combined results of all writers in one run.
struct WriterStats {
    responses: usize,
    errors: usize,
    took: Duration,
    longest: Duration,
}

/// Runs `work` under write load. `time` is the duration of [`Work::Nothing`].
async fn write_during(subject: &Subject, work: Work, time: Duration) -> Result<WriterStats> {
    let (stop, stopped) = watch::channel(false);
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| tokio::spawn(write(subject.kv(), writer, stopped.clone())))
        .collect();
    let begun = Instant::now();
    // Let the load ramp up first. It also continues for 500 ms afterwards, to catch a stall at the
    // end of the operation.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let done = work.run(subject, time).await;
    let took = begun.elapsed();
    tokio::time::sleep(Duration::from_millis(500)).await;
    stop.send_replace(true);
    let mut stats = WriterStats { responses: 0, errors: 0, took, longest: Duration::ZERO };
    for writer in writers {
        let (responses, errors, longest) = writer.await?;
        stats.responses += responses;
        stats.errors += errors;
        stats.longest = stats.longest.max(longest);
    }
    done?;
    ensure!(stats.responses > 0, "no put was acknowledged");
    Ok(stats)
}

/// Sends puts until `stopped` is set. Returns `(successes, errors, longest pause)`.
async fn write(
    mut kv: pb::kv_client::KvClient<harness::Channel>,
    writer: u64,
    stopped: watch::Receiver<bool>,
) -> (usize, usize, Duration) {
    let mut responses = 0;
    let mut errors = 0;
    let mut longest = Duration::ZERO;
    let mut completed = Instant::now();
    for number in 0_u64.. {
        let key = list_key("load", (number * WRITERS + writer) % LOAD_KEYS);
        let done = kv.put(put(key)).await;
        longest = longest.max(completed.elapsed());
        if done.is_ok() {
            responses += 1;
            completed = Instant::now();
        } else {
            errors += 1;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        if *stopped.borrow() {
            break;
        }
    }
    (responses, errors, longest)
}
