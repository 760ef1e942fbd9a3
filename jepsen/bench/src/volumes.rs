//! Measures random updates on disks throttled like cloud volumes: throughput, latency, and the disk
//! writes per put.
//!
//! Each member has its own [`Disk`], and the servers run one after the other. The keys are loaded
//! before throttling begins. During each run we compact the way kube-apiserver does, but more
//! often. Disk writes are attributed to a run until the disk is idle again, so deferred writes
//! count too.
//!
//! NB: cgroup v1 throttles only what the server itself writes and syncs. The kernel's own writes,
//! such as the file system's journal, are counted but not throttled.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::{Cgroup, Disk, Disturbance, Endpoint};
use mainstay_proto::etcdserverpb as pb;

use super::corpus::{Corpus, Write, random_bytes};
use super::load::LoadResult;
use super::subject::{Subject, list_key, until_steady};
use super::wire::{Wire, within};
use super::{Bench, NAMES};

/// The substring of these cases' names that selects them with `--only`.
pub(super) const VOLUME_CASE: &str = "volume";

const HEADING: &str = "| updates | rate ours | etcd | × | p99 ms ours | etcd | KB per put ours | \
                       etcd | writes per put ours | etcd | errors ours | etcd \
                       |\n|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|";

/// The default bandwidth of an AWS gp3 volume.
pub(super) const BYTES_PER_SECOND: u64 = 125_000_000;
/// How long each freeze lasts with [`Profile::SlowSyncs`].
const SLOW_SYNC: Duration = Duration::from_millis(10);
pub(super) const VALUE_BYTES: usize = 500;
/// [`Wire`] sends each request in a single HTTP/2 frame, so larger objects are left out.
const OBJECT_BYTES_MAX: usize = 16_000;
/// Short runs compact more often: every quarter of their duration.
const COMPACTION_PERIOD: Duration = Duration::from_secs(30);
/// How late our own timer may fire. This much of a put's delay is not counted as server latency.
const TIMER_SLACK: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Profile {
    /// 3,000 IOPS and 125 MB/s, the default of AWS gp3.
    #[value(name = "3000")]
    Iops3000,
    /// 500 IOPS and 125 MB/s.
    #[value(name = "500")]
    Iops500,
    /// Three members whose disks accept writes only every 10 ms.
    SlowSyncs,
}

impl Profile {
    fn name(self) -> &'static str {
        match self {
            Self::Iops3000 => "3000 IOPS",
            Self::Iops500 => "500 IOPS",
            Self::SlowSyncs => "slow syncs",
        }
    }

    fn iops(self) -> Option<u64> {
        match self {
            Self::Iops3000 => Some(3_000),
            Self::Iops500 => Some(500),
            Self::SlowSyncs => None,
        }
    }
}

/// The disks of all members of a [`Subject`]. Drop the subject first, because a disk in use cannot
/// be unmounted.
struct Volumes {
    profile: Profile,
    group: Cgroup,
    disturbances: Vec<Disturbance>,
    disks: Vec<Disk>,
    /// With [`Profile::SlowSyncs`], the file systems that hold the images of `disks`. We freeze
    /// these, because freezing a member's own file system would cause extra writes and distort the
    /// count.
    lower: Vec<Disk>,
}

impl Volumes {
    /// Mounts an unthrottled disk of `bytes` for each member under `directory`.
    fn new(profile: Profile, directory: &Path, members: usize, bytes: u64) -> Result<Self> {
        let group = Cgroup::for_disks()?;
        let mut it = Self { profile, group, disturbances: vec![], disks: vec![], lower: vec![] };
        for member in 0..members {
            let own =
                if members == 1 { directory.into() } else { directory.join(format!("m{member}")) };
            let mut image = own.join("disk.img");
            if profile == Profile::SlowSyncs {
                it.lower.push(Disk::create(&image, &own.join("lower"), 2 * bytes)?);
                image = own.join("lower/disk.img");
            }
            it.disks.push(Disk::create(&image, &own.join("data"), bytes)?);
        }
        // Fail now, so that the case is skipped, if this machine cannot throttle disks.
        it.limit(false)?;
        Ok(it)
    }

    /// Returns the command prefix that puts a member into the throttled cgroup.
    fn launcher(&self) -> Vec<String> {
        self.group.launcher()
    }

    /// Turns the profile's limits on or off.
    fn limit(&mut self, is_on: bool) -> Result<()> {
        let limits = self.profile.iops().filter(|_| is_on).map(|iops| [iops, BYTES_PER_SECOND]);
        self.disks.iter().try_for_each(|disk| self.group.limit_writes(&disk.device()?, limits))?;
        self.disturbances.clear();
        for disk in self.lower.iter().filter(|_| is_on) {
            self.disturbances.push(disk.disturb(SLOW_SYNC)?);
        }
        Ok(())
    }

    /// Waits until the disks are idle. Returns `[write operations, bytes]` so far, averaged over
    /// the members.
    async fn written(&self) -> Result<[f64; 2]> {
        let each =
            until_steady(async || self.disks.iter().map(Disk::written).collect::<Result<Vec<_>>>())
                .await?;
        Ok([0, 1]
            .map(|what| each.iter().map(|it| it[what] as f64).sum::<f64>() / each.len() as f64))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Values {
    /// 500 fresh random bytes for each put.
    Random,
    /// Kubernetes objects from --corpus.
    Objects,
}

/// Generates the keys and values of a case.
struct Data {
    keys: u64,
    /// The corpus and the usable subset of its [`Corpus::objects`], or `None` for random values.
    objects: Option<(Arc<Corpus>, Vec<Vec<usize>>)>,
}

impl Data {
    /// Returns a write of a fresh value to the key with this `number`.
    fn write(&self, number: u64) -> Write {
        let Some((corpus, objects)) = &self.objects else {
            return (list_key("volume", number).into(), Some(random_bytes(VALUE_BYTES)));
        };
        let copy = number / objects.len() as u64;
        let object = number as usize % objects.len();
        let versions = &objects[object];
        corpus.copy(versions[rand::random_range(0..versions.len())], copy, rand::random())
    }

    /// Returns a disk size with enough room for the keys, their history and the WAL.
    fn disk_bytes(&self) -> u64 {
        if self.objects.is_some() {
            (8 << 30) + self.keys * 6_000
        } else {
            (4 << 30) + self.keys * 1_200
        }
    }
}

/// One server's result at one rate.
struct RateResult {
    done: LoadResult,
    errors: u64,
    /// `[write operations, bytes]` on the disk per put.
    written: [f64; 2],
}

impl Bench {
    /// Measures each profile with each number of keys.
    pub(super) async fn volumes(&mut self, directory: &Path) -> Result<()> {
        for profile in self.options.profiles.clone() {
            for keys in self.options.volume_keys.clone() {
                let case = format!("{VOLUME_CASE} with {}, {keys} keys", profile.name());
                if self.wants(&case) {
                    self.volume(&case, profile, keys, &directory.join(VOLUME_CASE)).await?;
                }
            }
        }
        Ok(())
    }

    async fn volume(&mut self, case: &str, profile: Profile, keys: u64, own: &Path) -> Result<()> {
        let mut data = Data { keys, objects: None };
        let mut case = case.to_owned();
        if self.options.values == Values::Objects {
            let Some(corpus) = self.corpus_for(&case)? else { return Ok(()) };
            let fits = |index: &usize| {
                corpus.writes[*index].1.as_ref().is_some_and(|it| it.len() < OBJECT_BYTES_MAX)
            };
            let objects = corpus.objects.iter().filter(|it| it.iter().all(fits)).cloned().collect();
            case = format!("{case}, recorded objects");
            data.objects = Some((corpus, objects));
        }
        let data = Arc::new(data);
        let members = if profile == Profile::SlowSyncs { 3 } else { 1 };
        let time = Duration::from_secs(self.options.volume_seconds);
        let mut both = [Vec::new(), Vec::new()];
        for (who, binary) in [&self.options.server, &self.options.reference].into_iter().enumerate()
        {
            let mut volumes = match Volumes::new(profile, own, members, data.disk_bytes()) {
                Ok(volumes) => volumes,
                Err(error) => {
                    self.notes.push(format!("SKIPPED: {case}, because {error:#}"));
                    return Ok(());
                }
            };
            let subject = Subject::start(binary, own, members, &volumes.launcher()).await?;
            subject.load((0..keys).map(|number| data.write(number))).await?;
            let mut before = volumes.written().await?;
            volumes.limit(true)?;
            for &rate in &self.options.rates {
                let endpoint = subject.plans[0].endpoint.clone();
                let load = updates(endpoint, data.clone(), rate, self.options.in_flight, time);
                let load = tokio::spawn(within(time + Duration::from_secs(120), load));
                let (load, compactions) = tokio::join!(load, compact_meanwhile(&subject, time));
                let context = || format!("{case}, {}", NAMES[who]);
                let (done, errors) = load?.with_context(context)?;
                let errors = errors + compactions.with_context(context)?;
                let after = volumes.written().await?;
                let written = [0, 1].map(|what| (after[what] - before[what]) / done.count as f64);
                eprintln!(
                    "{}: {:.0} a second, p99 {} µs, {:.3} writes and {:.0} bytes per put",
                    context(),
                    done.rate(),
                    done.percentile(0.99),
                    written[0],
                    written[1]
                );
                both[who].push(RateResult { done, errors, written });
                before = after;
            }
            drop((subject, volumes));
            std::fs::remove_dir_all(own)?;
        }
        for (index, rate) in self.options.rates.clone().into_iter().enumerate() {
            let [ours, theirs] = [&both[0][index], &both[1][index]];
            let pair = |digits: usize, of: fn(&RateResult) -> f64| {
                format!("{:.digits$} | {:.digits$}", of(ours), of(theirs))
            };
            let load = if rate == 0 {
                format!("{} in flight", self.options.in_flight)
            } else {
                format!("{rate} a second")
            };
            let row = format!(
                "| {case}, {load} | {} | **{:.2}** | {} | {} | {} | {} |",
                pair(0, |it| it.done.rate()),
                ours.done.rate() / theirs.done.rate(),
                pair(1, |it| f64::from(it.done.percentile(0.99)) / 1e3),
                pair(2, |it| it.written[1] / 1e3),
                pair(3, |it| it.written[0]),
                pair(0, |it| it.errors as f64),
            );
            self.report(HEADING, row);
        }
        Ok(())
    }
}

/// Compacts periodically for `time`, each time up to the revision seen one period earlier. Returns
/// the number of failed compactions.
pub(super) async fn compact_meanwhile(subject: &Subject, time: Duration) -> Result<u64> {
    let period = COMPACTION_PERIOD.min(time / 4);
    let end = Instant::now() + time;
    let mut compacted = 0;
    let mut errors = 0;
    while Instant::now() + period < end {
        let revision = subject.status().await?.header.map_or(0, |header| header.revision);
        tokio::time::sleep(period).await;
        if revision > std::mem::replace(&mut compacted, revision) {
            let compaction = pb::CompactionRequest { revision, physical: false };
            errors += u64::from(subject.kv().compact(compaction).await.is_err());
        }
    }
    Ok(errors)
}

/// Fills a store for [`random_updates`].
pub(super) async fn random_keys(subject: &Subject, keys: u64) -> Result<()> {
    let data = Data { keys, objects: None };
    subject.load((0..keys).map(|number| data.write(number))).await
}

/// Updates random keys at 200 per second for `time`. Fails if any update fails.
pub(super) async fn random_updates(
    subject: &Subject,
    keys: u64,
    time: Duration,
) -> Result<LoadResult> {
    let data = Arc::new(Data { keys, objects: None });
    let load = updates(subject.plans[0].endpoint.clone(), data, 200, 200, time);
    let (done, errors) = within(time + Duration::from_secs(120), load).await?;
    ensure!(errors == 0, "{errors} updates failed");
    Ok(done)
}

/// Updates random keys at `rate` per second (0 means unthrottled). Also returns the number of
/// failed puts.
///
/// With a rate, latency counts from when a put was due rather than from when it was sent. Otherwise
/// a stalled server would delay the sends and hide its stall (coordinated omission).
async fn updates(
    endpoint: Endpoint,
    data: Arc<Data>,
    rate: u32,
    in_flight: usize,
    time: Duration,
) -> Result<(LoadResult, u64)> {
    let mut wire = Wire::connect(&endpoint).await?;
    let method = wire.method("/etcdserverpb.KV/Put");
    let mut open = HashMap::new();
    let mut latencies = Vec::new();
    let mut errors = 0;
    let begun = Instant::now();
    let period = Duration::from_secs(1).checked_div(rate);
    let mut due = begun;
    loop {
        let now = Instant::now();
        let is_over = now - begun >= time;
        if is_over && open.is_empty() {
            break;
        }
        while !is_over && due <= now && open.len() < in_flight {
            let (key, value) = data.write(rand::random_range(0..data.keys));
            let put =
                pb::PutRequest { key, value: value.unwrap_or_default(), ..Default::default() };
            let since = period.map_or(now, |_| now.min(due + TIMER_SLACK));
            open.insert(wire.request(&method, &put), since);
            due += period.unwrap_or_default();
        }
        let may_send = !is_over && open.len() < in_flight;
        let turn = wire.turn(|stream, message| {
            if let Some(since) = open.remove(&stream) {
                match message {
                    Some(_) => latencies
                        .push(u32::try_from(since.elapsed().as_micros()).unwrap_or(u32::MAX)),
                    None => errors += 1,
                }
            }
        });
        tokio::select! {
            biased;
            turn = turn => turn?,
            () = tokio::time::sleep_until(due.into()), if may_send => {}
        }
    }
    let took = begun.elapsed();
    latencies.sort_unstable();
    Ok((LoadResult { count: latencies.len() as u64, took, latencies }, errors))
}
