//! Times a restart, a compaction, a backup and the addition of a member on a store with gigabytes
//! of Kubernetes objects.
//!
//! Each Mainstay member runs under a cgroup memory limit that includes its page cache, while etcd
//! is unlimited. The servers run one after the other and the backup is discarded as it arrives, so
//! the disk only needs room for one server and its new member.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::Cgroup;
use mainstay_proto::etcdserverpb as pb;

use super::corpus::{Corpus, Write};
use super::subject::Subject;
use super::{Bench, CostRow, NAMES};

pub(super) const LARGE_CASE: &str = "large";

/// Timeout for starting or stopping a server.
const TIMEOUT: Duration = Duration::from_secs(900);

impl Bench {
    pub(super) async fn large(&mut self, directory: &Path) -> Result<()> {
        if !self.wants(LARGE_CASE) {
            return Ok(());
        }
        let Some(corpus) = self.corpus_for(LARGE_CASE)? else { return Ok(()) };
        let megabytes = self.options.large_megabytes;
        let memory = self.options.large_memory_megabytes;
        // An estimate of etcd's disk usage for the objects, their history and its WAL.
        let needed = megabytes * 1_600_000 + 1_000_000_000;
        let free = free_bytes(directory)?;
        ensure!(
            needed <= free,
            "{LARGE_CASE} needs {} MB of disk, but {} are free: lower --large-megabytes, or use \
             another --directory",
            needed / 1_000_000,
            free / 1_000_000
        );
        let groups = [(); 2].map(|()| Cgroup::with_memory(memory * 1_000_000));
        let launchers = match &groups {
            [Ok(first), Ok(second)] => [first.launcher(), second.launcher()],
            [Err(error), _] | [_, Err(error)] => {
                self.notes.push(format!("SKIPPED: {LARGE_CASE}, because {error:#}"));
                return Ok(());
            }
        };
        let own = directory.join(LARGE_CASE);
        let mut both = Vec::new();
        let servers = [
            (self.options.server.clone(), launchers),
            (self.options.reference.clone(), Default::default()),
        ];
        for ((binary, [first, second]), who) in servers.into_iter().zip(NAMES) {
            let mut subject = Subject::start(&binary, &own, 1, &first).await?;
            let results = measure(&mut subject, &corpus, megabytes * 1_000_000).await;
            let mut results = results.with_context(|| {
                format!("{LARGE_CASE}, {who}\n{}", subject.processes[0].log_tail())
            })?;
            eprintln!("{LARGE_CASE}, {who}: {results:.2?}");
            results.push(("new member, s", self.time_new_member(&subject, &second, who).await?));
            both.push(results);
            drop(subject);
            std::fs::remove_dir_all(&own)?;
        }
        for ((what, ours), (_, theirs)) in both[0].iter().zip(&both[1]) {
            self.report_cost(CostRow {
                what: format!("{megabytes} MB of recorded objects: {what}"),
                values: [*ours, *theirs],
            });
        }
        self.notes.push(format!(
            "{LARGE_CASE}: each Mainstay member had {memory} MB of memory, and etcd had no limit."
        ));
        Ok(())
    }

    /// Adds a learner and returns the seconds that it takes to catch up, or NaN if neither
    /// directory has room for it.
    async fn time_new_member(
        &mut self,
        subject: &Subject,
        launcher: &[String],
        who: &str,
    ) -> Result<f64> {
        let needed = u64::try_from(subject.status().await?.db_size)? + 1_000_000_000;
        for place in
            [Some(&subject.directory), self.options.spare_directory.as_ref()].into_iter().flatten()
        {
            if free_bytes(place)? >= needed {
                if *place != subject.directory {
                    self.notes.push(format!(
                        "{LARGE_CASE}: the new member of {who} used {}.",
                        place.display()
                    ));
                }
                let own = tempfile::tempdir_in(place)?;
                return Ok(subject.add_learner(own.path(), launcher).await?.as_secs_f64());
            }
        }
        self.notes.push(format!(
            "SKIPPED: the new member of {who}, because it needs {} MB more; set --spare-directory.",
            needed / 1_000_000
        ));
        Ok(f64::NAN)
    }
}

/// Loads `bytes` of objects and runs all single-member measurements. Returns `(label, value)`
/// pairs.
async fn measure(
    subject: &mut Subject,
    corpus: &Corpus,
    bytes: u64,
) -> Result<Vec<(&'static str, f64)>> {
    let mut results = Vec::new();
    let begun = Instant::now();
    let newest = |copy| {
        corpus.objects.iter().filter_map(|it| it.last()).map(move |it| corpus.copy(*it, copy, copy))
    };
    subject.load(up_to(bytes, (0..).flat_map(newest))).await?;
    results.push(("load, s", begun.elapsed().as_secs_f64()));
    results.push(("file, MB", subject.status().await?.db_size as f64 / 1e6));

    ensure!(subject.processes[0].stop(TIMEOUT).await, "the server did not stop");
    results.push(("start after a stop, ms", subject.restart(TIMEOUT).await?.as_secs_f64() * 1e3));

    // Add 10 % of history for the compaction to remove. The `kill` iterator sends SIGKILL while the
    // last transactions are still in flight, so errors after that point are expected.
    let history = |copy| (0..corpus.writes.len()).map(move |it| corpus.copy(it, copy, copy));
    let mut is_killed = false;
    let kill = std::iter::from_fn(|| {
        subject.processes[0].signal(libc::SIGKILL);
        is_killed = true;
        None
    });
    let loaded = subject.load(up_to(bytes / 10, (0..).flat_map(history)).chain(kill)).await;
    if !is_killed {
        loaded?;
    }
    results.push(("start after kill -9, ms", subject.restart(TIMEOUT).await?.as_secs_f64() * 1e3));

    let begun = Instant::now();
    subject.compact().await?;
    results.push(("compaction, s", begun.elapsed().as_secs_f64()));

    let begun = Instant::now();
    let mut received = 0;
    let mut parts = subject.maintenance().snapshot(pb::SnapshotRequest {}).await?.into_inner();
    while let Some(part) = parts.message().await? {
        received += part.blob.len();
    }
    results.push(("backup, s", begun.elapsed().as_secs_f64()));
    results.push(("backup, MB", received as f64 / 1e6));
    Ok(results)
}

/// Truncates `writes` to at most `bytes` of keys and values.
fn up_to(bytes: u64, writes: impl Iterator<Item = Write>) -> impl Iterator<Item = Write> {
    let mut sum = 0;
    writes.take_while(move |(key, value)| {
        sum += (key.len() + value.as_ref().map_or(0, |it| it.len())) as u64;
        sum <= bytes
    })
}

pub(super) fn free_bytes(directory: &Path) -> Result<u64> {
    let output = Command::new("df").args(["-B1", "--output=avail"]).arg(directory).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let number = text.split_whitespace().last().and_then(|it| it.parse().ok());
    number.with_context(|| format!("cannot get the free space of {} from df", directory.display()))
}
