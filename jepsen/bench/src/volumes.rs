//! Random updates on disks with the limits of cloud volumes: the rate, the latency, and what the
//! disks had to write.
//!
//! Each member has a [`Disk`] of its own. The servers run one after the other. Each first gets its
//! keys without limits. During each load, the store is compacted as an apiserver does it, but more
//! often. The writes of a load count until the disk is quiet again.
//!
//! NB: A cgroup of version 1 limits only what the server writes and syncs itself. The kernel's own
//! writes, such as the journal of the file system, are counted but not limited.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::{Cgroup, Disk, Disturbance, Endpoint};
use mainstay_proto::etcdserverpb as pb;

use super::corpus::{Corpus, Write, random_bytes};
use super::load::Done;
use super::subject::{Subject, list_key, until_steady};
use super::wire::{Wire, within};
use super::{Bench, NAMES};

/// The common part of these cases' names, for `--only`.
pub(super) const VOLUME_CASE: &str = "volume";

const HEADING: &str = "| updates | rate ours | etcd | × | p99 ms ours | etcd | KB per put ours | \
                       etcd | writes per put ours | etcd | errors ours | etcd \
                       |\n|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|";

/// The bandwidth of an AWS gp3 volume by default.
pub(super) const BYTES_PER_SECOND: u64 = 125_000_000;
/// A disk with slow syncs takes writes only after pauses of this length.
const SLOW_SYNC: Duration = Duration::from_millis(10);
/// The size of a random value.
pub(super) const VALUE_BYTES: usize = 500;
/// The largest object that fits into a request of [`Wire`].
const OBJECT_BYTES_MAX: usize = 16_000;
/// The time between two compactions, unless the load is short.
const COMPACTION_PERIOD: Duration = Duration::from_secs(30);
/// A timer may be this late. That part of a delay is not the server's fault.
const TIMER_SLACK: Duration = Duration::from_millis(2);

/// A kind of disk.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Profile {
    /// 3,000 writes and 125 MB a second, the default of AWS gp3.
    #[value(name = "3000")]
    Iops3000,
    /// 500 writes and 125 MB a second.
    #[value(name = "500")]
    Iops500,
    /// Three members, whose disks take writes only every 10 ms.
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

/// The disks of all members of a [`Subject`]. Drop them after it.
struct Volumes {
    profile: Profile,
    group: Cgroup,
    disturbances: Vec<Disturbance>,
    disks: Vec<Disk>,
    /// For slow syncs, these hold the images of `disks`, and freeze. Freezing a member's own file
    /// system would make it write more.
    lower: Vec<Disk>,
}

impl Volumes {
    /// Mounts a disk of this size for each member under `directory`. It has no limits yet.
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
        // This fails early if limits are impossible.
        it.limit(false)?;
        Ok(it)
    }

    /// Returns the launcher for the members.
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

    /// Waits until the disks are quiet. Returns the operations and bytes that they have written, as
    /// a mean of the members.
    async fn written(&self) -> Result<[f64; 2]> {
        let each =
            until_steady(async || self.disks.iter().map(Disk::written).collect::<Result<Vec<_>>>())
                .await?;
        Ok([0, 1]
            .map(|what| each.iter().map(|it| it[what] as f64).sum::<f64>() / each.len() as f64))
    }
}

/// The kinds of values.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Values {
    /// 500 random bytes, which are new in each put.
    Random,
    /// Kubernetes objects, from the corpus.
    Objects,
}

/// The keys of a case, with their values.
struct Data {
    keys: u64,
    /// A corpus, and the objects to use. Without it, values are random.
    objects: Option<(Arc<Corpus>, Vec<Vec<usize>>)>,
}

impl Data {
    /// Returns a new value for one of the keys.
    fn write(&self, number: u64) -> Write {
        let Some((corpus, objects)) = &self.objects else {
            return (list_key("volume", number).into(), Some(random_bytes(VALUE_BYTES)));
        };
        let (copy, object) = (number / objects.len() as u64, number as usize % objects.len());
        let versions = &objects[object];
        corpus.copy(versions[rand::random_range(0..versions.len())], copy, rand::random())
    }

    /// Returns a size of the disk that is enough for the keys, their history and the log.
    fn disk_bytes(&self) -> u64 {
        if self.objects.is_some() {
            (8 << 30) + self.keys * 6_000
        } else {
            (4 << 30) + self.keys * 1_200
        }
    }
}

/// The result of one load.
struct Seen {
    done: Done,
    errors: u64,
    /// The operations and bytes for each put.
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
        let (mut data, mut case) = (Data { keys, objects: None }, case.to_owned());
        if self.options.values == Values::Objects {
            let Some(corpus) = self.corpus_for(&case)? else { return Ok(()) };
            let fits = |place: &usize| {
                corpus.writes[*place].1.as_ref().is_some_and(|it| it.len() < OBJECT_BYTES_MAX)
            };
            let objects = corpus.objects.iter().filter(|it| it.iter().all(fits)).cloned().collect();
            case = format!("{case}, recorded objects");
            data.objects = Some((corpus, objects));
        }
        let (data, members) = (Arc::new(data), if profile == Profile::SlowSyncs { 3 } else { 1 });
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
                both[who].push(Seen { done, errors, written });
                before = after;
            }
            drop((subject, volumes));
            std::fs::remove_dir_all(own)?;
        }
        for (place, rate) in self.options.rates.clone().into_iter().enumerate() {
            let [ours, theirs] = [&both[0][place], &both[1][place]];
            let pair = |digits: usize, of: fn(&Seen) -> f64| {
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

/// Compacts periodically, each time up to the revision of the time before. Returns the number of
/// errors.
async fn compact_meanwhile(subject: &Subject, time: Duration) -> Result<u64> {
    let (period, end) = (COMPACTION_PERIOD.min(time / 4), Instant::now() + time);
    let (mut compacted, mut errors) = (0, 0);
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

/// Updates 200 keys a second. Each update must succeed.
pub(super) async fn random_updates(subject: &Subject, keys: u64, time: Duration) -> Result<Done> {
    let data = Arc::new(Data { keys, objects: None });
    let load = updates(subject.plans[0].endpoint.clone(), data, 200, 200, time);
    let (done, errors) = within(time + Duration::from_secs(120), load).await?;
    ensure!(errors == 0, "{errors} updates have failed");
    Ok(done)
}

/// Updates random keys at a rate, or as fast as possible if that is 0. Also returns the number of
/// errors.
///
/// A latency counts from the due time of its put. So a server that stalls cannot avoid being
/// measured.
async fn updates(
    endpoint: Endpoint,
    data: Arc<Data>,
    rate: u32,
    in_flight: usize,
    time: Duration,
) -> Result<(Done, u64)> {
    let mut wire = Wire::connect(&endpoint).await?;
    let method = wire.method("/etcdserverpb.KV/Put");
    let (mut open, mut latencies, mut errors) = (HashMap::new(), Vec::new(), 0);
    let (begun, period) = (Instant::now(), Duration::from_secs(1).checked_div(rate));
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
    Ok((Done { count: latencies.len() as u64, took, latencies }, errors))
}
