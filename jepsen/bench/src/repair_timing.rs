//! Measures how long a repair takes, and how much a scrub adds to write latency. These cases need
//! root, and run only Mainstay because etcd has neither feature.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use harness::{Cgroup, Disk};

use super::Bench;
use super::load::LoadResult;
use super::subject::Subject;
use super::volumes::{BYTES_PER_SECOND, VALUE_BYTES, random_keys, random_updates};

pub(super) const REPAIR_CASE: &str = "repair";
pub(super) const SCRUB_CASE: &str = "scrub";

/// Memory limit of the member under repair, including its page cache.
const MEMORY_BYTES: u64 = 256_000_000;
/// A scrub reads at the same rate whatever the store's size, so a small store is enough to exercise
/// all its phases.
const SCRUB_KEYS: u64 = 40_000;
/// A scrub's maximum reads per second. On a cloud volume these share one IOPS limit with the
/// writes, but a cgroup limits reads and writes separately. We compensate by subtracting them from
/// the scrubbing member's write limit.
const SCRUB_IOPS: u64 = 5;
const START_TIMEOUT: Duration = Duration::from_secs(600);
/// [`update_until`] checks its stop condition this often.
const SLICE: Duration = Duration::from_secs(2);

impl Bench {
    /// Creates the cgroup for `case`. Returns `None` if the case is not selected, or (with a
    /// SKIPPED note) if the cgroup cannot be created.
    pub(super) fn group_for(&mut self, case: &str, make: fn() -> Result<Cgroup>) -> Option<Cgroup> {
        let group = self.wants(case).then(make)?;
        group.map_err(|error| self.notes.push(format!("SKIPPED: {case}, because {error:#}"))).ok()
    }

    /// Deletes a follower's store (forcing a rebuild) and then its whole data directory (forcing a
    /// rejoin), and times each recovery under write load.
    pub(super) async fn repairs(&mut self, directory: &Path) -> Result<()> {
        const HEADING: &str = "| repair in 256 MB | keys | store MB | seconds until ready | \
            p99 ms of updates |\n|---|--:|--:|--:|--:|";
        let Some(group) = self.group_for(REPAIR_CASE, || Cgroup::with_memory(MEMORY_BYTES)) else {
            return Ok(());
        };
        let own = directory.join(REPAIR_CASE);
        let mut subject = Subject::cluster(&self.options.server, &own).await?;
        let keys = self.options.large_megabytes * 1_000_000 / VALUE_BYTES as u64;
        random_keys(&subject, keys).await?;
        let megabytes = subject.status().await?.db_size_in_use / 1_000_000;
        subject.plans[1].launcher = group.launcher();
        // NB: Below one WAL segment of data, the member rebuilds from its own log, not from a peer.
        for (repair, lost) in [("rebuild", "data/member/snap/store"), ("rejoin", "data")] {
            subject.processes[1].kill();
            fs::remove_dir_all(subject.plans[1].log.with_file_name(lost))?;
            let mut done = LoadResult::default();
            let (process, took) = tokio::select! {
                biased;
                started = subject.plans[1].start_and_wait(START_TIMEOUT) => started?,
                failed = update_until(&subject, keys, &mut done, || false) => return failed,
            };
            subject.processes[1] = process;
            let took = took.as_secs_f64();
            let p99 = p99_ms(&done);
            self.report(
                HEADING,
                format!("| {repair} | {keys} | {megabytes} | {took:.1} | {p99:.1} |"),
            );
        }
        drop(subject);
        Ok(fs::remove_dir_all(own)?)
    }

    /// Compares the write latency of two single members under the same concurrent load, one of
    /// which runs a complete daily scrub.
    pub(super) async fn scrub(&mut self, directory: &Path) -> Result<()> {
        const HEADING: &str = "| scrub at 500 IOPS | updates | p99 ms with a scrub | without | \
            change |\n|---|--:|--:|--:|--:|";
        let Some(group) = self.group_for(SCRUB_CASE, Cgroup::for_disks) else { return Ok(()) };
        let start = async |name: &str, iops| {
            let own = directory.join(name);
            let disk = Disk::create(&own.join("disk.img"), &own.join("data"), 4 << 30)?;
            let subject = Subject::start(&self.options.server, &own, 1, &group.launcher()).await?;
            random_keys(&subject, SCRUB_KEYS).await?;
            group.limit_writes(&disk.device()?, Some([iops, BYTES_PER_SECOND]))?;
            anyhow::Ok((subject, disk))
        };
        let mut both = [start("scrubbed", 500 - SCRUB_IOPS).await?, start("control", 500).await?];
        // A zeroed progress file dates the last scrub to 1970, so one is due immediately. The
        // member overwrites the first eight bytes when the scrub completes.
        let progress = both[0].0.directory.join("data/member/snap/scrub");
        fs::write(&progress, [0; 24])?;
        for (subject, _) in &mut both {
            subject.restart(START_TIMEOUT).await?;
        }
        // A member first checks whether a scrub is due ten seconds after it starts.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let has_ended = || !fs::read(&progress).is_ok_and(|it| it.starts_with(&[0; 8]));
        let (mut with, mut without) = Default::default();
        tokio::try_join!(
            update_until(&both[0].0, SCRUB_KEYS, &mut with, has_ended),
            update_until(&both[1].0, SCRUB_KEYS, &mut without, has_ended),
        )?;
        let count = with.latencies.len();
        let with = p99_ms(&with);
        let without = p99_ms(&without);
        ensure!(count > 0, "the scrub finished before the load began");
        let change = 100.0 * (with / without - 1.0);
        let row = format!("| 200 a second | {count} | {with:.1} | {without:.1} | {change:+.0} % |");
        self.report(HEADING, row);
        Ok(())
    }
}

/// Runs random updates until `has_ended` returns `true`, and adds their latencies to `done`.
async fn update_until(
    subject: &Subject,
    keys: u64,
    done: &mut LoadResult,
    has_ended: impl Fn() -> bool,
) -> Result<()> {
    while !has_ended() {
        done.latencies.extend(random_updates(subject, keys, SLICE).await?.latencies);
        done.latencies.sort();
    }
    Ok(())
}

fn p99_ms(done: &LoadResult) -> f64 {
    f64::from(done.percentile(0.99)) / 1e3
}
