//! How many Kubernetes nodes can a cluster carry?
//!
//! Three apiservers write what the nodes and their pods cause, and watch the objects. Each step has
//! another number of nodes. A step succeeds if 99 % of the lease renewals, and of the events at
//! each apiserver, take less than [`LIMIT`] from the due time of the write. The number of nodes
//! doubles until a step fails. Then the search halves the distance.
//!
//! After the search, the largest successful step runs again while one apiserver starts, which means
//! that it lists everything. This may take longer than a step, and it happens seldom. So it has its
//! own columns, and does not change the number of nodes.
//!
//! The writes come from [`kubernetes_objects`]. They have the rates of the steady state, so a step
//! needs no pods that live for an hour. If all objects would be too large, only a part of the nodes
//! has a status and pods. These change more often.
//!
//! Each member has a disk with the first of the [profiles](super::volumes::Profile). The limits are
//! off while objects are created between two steps.
//!
//! In production, the apiservers have CPUs of their own. So the kernel prefers the client to the
//! servers, if it permits that.

mod watcher;
mod writer;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use harness::{cpu_time, cpu_time_of_all};
use kubernetes_objects::{BYTES_PER_NODE, Kind, WRITES_PER_NODE};
use mainstay_proto::etcdserverpb as pb;

use self::watcher::{Arrivals, LAST, is_watched, watch};
use self::writer::{Load, Seen, Writer};
use super::neighbours::{SMALL_NICE, each_thread};
use super::subject::Subject;
use super::volumes::Volumes;
use super::wire::within;
use super::{Bench, NAMES};

/// The common part of these cases' names, for `--only`.
pub(super) const NODE_CASE: &str = "nodes";

/// The number of apiservers.
const APISERVERS: u64 = 3;
/// The number of nodes in the first step.
const FIRST: u64 = 15_000;
/// The search ends when the next number would differ by less than this part.
const PRECISION: u64 = 10;
/// The longest time for 99 % of the renewals and events.
const LIMIT: Duration = Duration::from_secs(1);
/// The longest time from the end of the load to the last event. More means that the servers were
/// too slow for the load.
const BACKLOG: Duration = Duration::from_millis(500);
/// A server that needs longer for the rest of a load does not work.
const REST: Duration = Duration::from_secs(120);
/// If the client sends 1 % of its requests later than this, it is the limit.
const LATE: Duration = Duration::from_millis(100);

/// The result of a search.
pub(super) struct Capacity {
    case: String,
    server: &'static str,
    /// The largest load that the servers carried.
    best: Option<Step>,
    /// The smallest one that they did not carry.
    beyond: Option<Step>,
    /// The largest one again, while an apiserver started.
    start: Option<Step>,
}

/// The measurements with one number of nodes.
struct Step {
    nodes: u64,
    /// The nodes that have a status and pods.
    complete_nodes: u64,
    /// The median and the 99th percentile.
    renewals: [Duration; 2],
    events: [Duration; 2],
    /// The 99th percentile of how late the client sent its requests.
    late: Duration,
    /// How long a starting apiserver listed objects.
    listed: Duration,
    /// The time from the end of the load to the last event.
    rest: Duration,
    errors: usize,
    writes: usize,
    /// The number of CPUs that the servers, the client and other programs used.
    servers: f64,
    client: f64,
    others: f64,
}

impl Step {
    /// Returns why the step failed.
    fn failure(&self) -> Option<String> {
        let mut reasons = Vec::new();
        for (what, [_, p99]) in [("renewals", self.renewals), ("events", self.events)] {
            if p99 >= LIMIT {
                reasons.push(format!("p99 of the {what} {} ms", millis(p99)));
            }
        }
        if self.rest > BACKLOG {
            reasons.push(format!("{} ms behind at the end", millis(self.rest)));
        }
        if !reasons.is_empty() && self.errors > 0 {
            reasons.push(format!("{} errors", self.errors));
        }
        if !reasons.is_empty() && self.late > LATE {
            reasons.push("the client was the limit".into());
        }
        (!reasons.is_empty()).then(|| reasons.join(", "))
    }
}

impl Capacity {
    pub(super) const HEADING: &'static str = "\
        | case | server | most nodes | writes/s | renewal p50 ms | p99 | event p50 ms | p99 | \
         CPUs of the servers | of the client | of other programs | nodes with pods | an apiserver \
         starts in s | renewal p99 ms meanwhile | event p99 | failed with \
         |\n|---|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|---|";

    pub(super) fn row(&self) -> String {
        let beyond = self.beyond.as_ref().map_or("–".to_owned(), |step| {
            format!("{} nodes: {}", step.nodes, step.failure().unwrap_or_default())
        });
        let (Some(step), Some(start)) = (&self.best, &self.start) else {
            return format!(
                "| {} | {} | 0 |{} {beyond} |",
                self.case,
                self.server,
                " |".repeat(12)
            );
        };
        let times = [step.renewals, step.events].concat().into_iter().map(millis);
        format!(
            "| {} | {} | **{}** | {:.0} | {} | {:.2} | {:.2} | {:.2} | {} | {:.1} | {} | {} | \
             {beyond} |",
            self.case,
            self.server,
            step.nodes,
            step.nodes as f64 * WRITES_PER_NODE,
            times.collect::<Vec<_>>().join(" | "),
            step.servers,
            step.client,
            step.others,
            step.complete_nodes,
            start.listed.as_secs_f64(),
            millis(start.renewals[1]),
            millis(start.events[1]),
        )
    }
}

/// Repeats a call between two steps for up to [`REST`], because a server may still be busy with the
/// writes before it.
async fn patiently<T>(call: impl AsyncFn() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    loop {
        match call().await {
            Err(_) if begun.elapsed() < REST => tokio::time::sleep(Duration::from_secs(1)).await,
            result => return result,
        }
    }
}

/// Formats a time in milliseconds. Requests that fail count as the longest time.
fn millis(time: Duration) -> String {
    if time == Duration::from_micros(u32::MAX.into()) {
        return "∞".into();
    }
    format!("{:.1}", time.as_secs_f64() * 1e3)
}

impl Bench {
    /// Searches the largest number of nodes for each server, with one member and with three.
    pub(super) async fn nodes(&mut self, directory: &Path) -> Result<()> {
        let profile = self.options.profiles[0];
        for (members, name) in [(1, "1 member"), (3, "3 members")] {
            let case = format!("{NODE_CASE}, {name}");
            if !self.wants(&case) {
                continue;
            }
            for (binary, server) in
                [self.options.server.clone(), self.options.reference.clone()].iter().zip(NAMES)
            {
                let own = directory.join(format!("{case}-{server}").replace([' ', ','], "-"));
                let bytes = (4 << 30) + self.options.node_megabytes * 2_000_000;
                let volumes = Volumes::new(profile, &own, members, bytes)
                    .inspect_err(|error| {
                        self.notes
                            .push(format!("SKIPPED: the disk limits of {case}, because {error:#}"))
                    })
                    .ok();
                let case = format!(
                    "{case}, {}",
                    volumes.as_ref().map_or("no disk limits", |_| profile.name())
                );
                let launcher = volumes.as_ref().map(Volumes::launcher).unwrap_or_default();
                let subject = Subject::start(binary, &own, members, &launcher).await?;
                // The servers have started, so they do not inherit this.
                each_thread(SMALL_NICE)?;
                let mut cluster = Cluster::new(
                    subject,
                    volumes,
                    Duration::from_secs(self.options.seconds * 3),
                    self.options.node_megabytes * 1_000_000,
                )
                .await?;
                match cluster.search(case.clone(), server, self.options.nodes).await {
                    Ok(capacity) => self.report(Capacity::HEADING, capacity.row()),
                    // The other servers can still be measured.
                    Err(error) => self.notes.push(format!("{case}, {server}: {error:#}")),
                }
                each_thread(0)?;
                drop(cluster);
                std::fs::remove_dir_all(&own)?;
            }
        }
        Ok(())
    }
}

/// The servers with their apiservers.
struct Cluster {
    subject: Subject,
    volumes: Option<Volumes>,
    writers: Vec<Writer>,
    time: Duration,
    object_bytes_max: u64,
    complete_nodes: u64,
}

impl Cluster {
    async fn new(
        subject: Subject,
        volumes: Option<Volumes>,
        time: Duration,
        object_bytes_max: u64,
    ) -> Result<Self> {
        let mut writers = Vec::new();
        for place in 0..APISERVERS {
            // With three members, each apiserver uses its own, as on the usual control plane.
            let plan = &subject.plans[place as usize % subject.plans.len()];
            writers.push(Writer::connect(&plan.endpoint, place).await?);
        }
        Ok(Self { subject, volumes, writers, time, object_bytes_max, complete_nodes: 0 })
    }

    /// Searches the largest number of nodes, or tries only a `fixed` one.
    async fn search(
        &mut self,
        case: String,
        server: &'static str,
        fixed: Option<u64>,
    ) -> Result<Capacity> {
        let mut result = Capacity { case, server, best: None, beyond: None, start: None };
        let (mut low, mut nodes) = (0, fixed.unwrap_or(FIRST));
        while nodes - low >= nodes / PRECISION && nodes >= 100 {
            let mut step = self.step(nodes, false).await?;
            report(&result, &step);
            if step.failure().is_some() {
                // Another program may have disturbed this step.
                step = self.step(nodes, false).await?;
                report(&result, &step);
            }
            if step.failure().is_none() {
                (low, result.best) = (nodes, Some(step));
            } else {
                result.beyond = Some(step);
            }
            if fixed.is_some() {
                break;
            }
            nodes = result.beyond.as_ref().map_or(low * 2, |step| (low + step.nodes) / 2);
        }
        if low > 0 {
            let step = self.step(low, true).await?;
            report(&result, &step);
            result.start = Some(step);
        }
        Ok(result)
    }

    /// Creates the objects that are missing for this number of nodes. Returns how many nodes have a
    /// status and pods.
    async fn grow(&mut self, nodes: u64) -> Result<u64> {
        // The objects of earlier steps stay.
        let complete =
            nodes.min(self.object_bytes_max / BYTES_PER_NODE as u64).max(self.complete_nodes);
        self.complete_nodes = complete;
        if let Some(volumes) = &mut self.volumes {
            volumes.limit(false)?;
        }
        let mut tasks = Vec::new();
        for mut writer in self.writers.drain(..) {
            tasks.push(tokio::spawn(async move {
                writer.grow(nodes, complete).await?;
                Ok::<_, anyhow::Error>(writer)
            }));
        }
        for task in tasks {
            self.writers.push(task.await??);
        }
        if let Some(volumes) = &mut self.volumes {
            volumes.written().await?;
            volumes.limit(true)?;
        }
        Ok(complete)
    }

    /// Runs the load of this number of nodes. If `starts` is true, one of the apiservers starts at
    /// the same time.
    async fn step(&mut self, nodes: u64, starts: bool) -> Result<Step> {
        let complete_nodes = self.grow(nodes).await?;
        // An apiserver compacts every five minutes, so the store does not grow without limit.
        let revision = patiently(async || {
            // A compaction that has timed out may have happened, and the same revision cannot be
            // compacted twice.
            self.subject
                .kv()
                .put(pb::PutRequest { key: "compact_rev_key".into(), ..Default::default() })
                .await?;
            let revision = self.subject.revision().await?;
            self.subject.kv().compact(pb::CompactionRequest { revision, physical: false }).await?;
            Ok(revision)
        })
        .await?;
        let begun = Instant::now() + Duration::from_millis(200);
        let before = self.used();
        let mut watchers = Vec::new();
        for place in 0..APISERVERS {
            let plan = &self.subject.plans[place as usize % self.subject.plans.len()];
            let (endpoint, from) =
                (plan.endpoint.clone(), (place > 0 || !starts).then_some(revision + 1));
            let work = async move { watch(&endpoint, from, begun).await };
            watchers.push(tokio::spawn(within(self.time + REST, work)));
        }
        let seen = self.write(Load { begun, time: self.time, nodes }).await?;
        let mut arrivals = Vec::new();
        for watcher in watchers {
            arrivals.push(watcher.await??);
        }
        let took = begun.elapsed().as_secs_f64();
        let after = self.used();
        let [servers, client, all] =
            [0, 1, 2].map(|whose| (after[whose] - before[whose]).as_secs_f64() / took);
        let (mut late, mut renewals) = (Vec::new(), Vec::new());
        for seen in &seen {
            late.extend_from_slice(&seen.late);
            renewals.extend_from_slice(&seen.renewals);
        }
        let listed = arrivals.iter().map(|arrivals| arrivals.listed).max().unwrap_or(0);
        // An apiserver that starts does not serve yet.
        arrivals.retain(|arrivals| arrivals.listed == 0);
        let end = arrivals.iter().map(|arrivals| arrivals.end).max().unwrap_or(0);
        Ok(Step {
            nodes,
            complete_nodes,
            renewals: percentiles(renewals),
            events: delays(revision, &seen, &arrivals)?,
            late: percentiles(late)[1],
            listed: Duration::from_micros(listed.into()),
            rest: Duration::from_micros(end.into()).saturating_sub(self.time),
            errors: seen.iter().map(|seen| seen.errors.len()).sum(),
            writes: seen.iter().map(|seen| seen.succeeded).sum(),
            servers,
            client,
            others: all - servers - client,
        })
    }

    /// Returns the CPU time of the servers, of this client, and of all programs.
    fn used(&self) -> [Duration; 3] {
        [self.subject.cpu(), cpu_time("self"), cpu_time_of_all()]
    }

    /// Runs all writers. Then writes the last object of each watched kind, which ends the watches.
    async fn write(&mut self, load: Load) -> Result<Vec<Seen>> {
        let mut tasks = Vec::new();
        for mut writer in self.writers.drain(..) {
            tasks.push(tokio::spawn(within(load.time + REST, async move {
                let seen = writer.run(load).await?;
                Ok((writer, seen))
            })));
        }
        let mut all = Vec::new();
        for task in tasks {
            let (writer, seen) = task.await??;
            self.writers.push(writer);
            all.push(seen);
        }
        for kind in Kind::ALL.into_iter().filter(is_watched) {
            let key = format!("{}{LAST}", kind.prefix()).into();
            self.subject.kv().put(pb::PutRequest { key, ..Default::default() }).await?;
        }
        Ok(all)
    }
}

/// Returns the median and the 99th percentile of the times from the due time of a write to its
/// event at each apiserver.
fn delays(revision: i64, seen: &[Seen], arrivals: &[Arrivals]) -> Result<[Duration; 2]> {
    let place = |of: i64| usize::try_from(of - revision).unwrap_or(0);
    let last = seen.iter().flat_map(|seen| &seen.writes).map(|write| place(write.0)).max();
    // The revisions are dense, so a list finds the write of each one.
    let mut writes = vec![None; last.unwrap_or(0) + 1];
    for write in seen.iter().flat_map(|seen| &seen.writes) {
        writes[place(write.0)] = Some(write.1);
    }
    // The deletion of an object that does not exist has an older revision.
    writes[0] = None;
    let mut delays = Vec::new();
    for arrivals in arrivals {
        let before = delays.len();
        for (revision, arrived) in &arrivals.events {
            if let Some(due) = writes.get(place(*revision)).copied().flatten() {
                delays.push(arrived.saturating_sub(due));
            }
        }
        let (events, writes) = (delays.len() - before, writes.iter().flatten().count());
        ensure!(events == writes, "an apiserver got {events} events of {writes} writes");
    }
    Ok(percentiles(delays))
}

/// Returns the median and the 99th percentile.
fn percentiles(mut times: Vec<u32>) -> [Duration; 2] {
    times.sort_unstable();
    [50, 99].map(|percent| {
        let micros = times.get(times.len() * percent / 100).copied().unwrap_or(0);
        Duration::from_micros(micros.into())
    })
}

fn report(search: &Capacity, step: &Step) {
    let start = if step.listed.is_zero() {
        String::new()
    } else {
        format!(", beside the start of an apiserver in {:.1} s", step.listed.as_secs_f64())
    };
    eprintln!(
        "{}, {}: {} nodes{start}: {} writes, {} errors, p99 of renewals {} ms, of events {} ms, \
         {:.2} CPUs for the servers, {:.2} for the client and {:.2} for other programs, sent {} \
         ms late: {}",
        search.case,
        search.server,
        step.nodes,
        step.writes,
        step.errors,
        millis(step.renewals[1]),
        millis(step.events[1]),
        step.servers,
        step.client,
        step.others,
        millis(step.late),
        step.failure().unwrap_or("carried".into()),
    );
}
