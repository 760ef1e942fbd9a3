//! Noisy-neighbour cases: the latency of a light *probe* client while another client, the
//! neighbour, puts heavy load on the server.
//!
//! The probe is open-loop: it sends a put or a get every 5 ms, whether or not earlier requests have
//! completed. A closed loop would record a one-second stall as a single slow sample (coordinated
//! omission). Failed requests are retried, and their latency counts from the first attempt.
//!
//! In production, clients run on other machines and don't compete with the server for CPU. To
//! approximate that, we set nice values (where permitted) so that the probe takes priority over the
//! servers, and the servers over the neighbour.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use harness::{Channel, Endpoint, set_priority};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use mainstay_proto::etcdserverpb::watch_request::RequestUnion;
use tokio::sync::Semaphore;
use tonic::codegen::tokio_stream::wrappers::UnboundedReceiverStream;

use super::load::for_each_concurrent;
use super::subject::{Subject, get, list_key, put};
use super::{Bench, NAMES};

/// The substring of these cases' names that selects them with `--only`.
pub(super) const NEIGHBOUR_CASE: &str = "neighbour";

/// Interval between probe requests, which alternate between puts and gets.
const PERIOD: Duration = Duration::from_millis(5);

const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Limit on the probe's concurrent requests. Time spent waiting for a permit counts as latency.
const IN_FLIGHT_MAX: usize = 2000;

/// Nice values of the two clients. The servers run at 0.
const PROBE_NICE: i32 = -20;
const NEIGHBOUR_NICE: i32 = 10;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Neighbour {
    None,
    /// Spins on all CPUs without contacting the server. A fully loaded VM can be descheduled for
    /// milliseconds at a time, and this case shows how much of the latency in the other cases is
    /// due to that.
    BusyCpus,
    Lists(usize),
    Transaction,
    UnreadStreams(usize),
    ClosedWatchers(i64),
    Leases(u64),
    Backup,
    NewMember,
    Deletion,
    Compaction,
}

impl Neighbour {
    /// The cases share one store, so the order matters. The deletion and the compaction remove data
    /// that earlier cases need. The leases come last because etcd expires only 1,000 per second,
    /// and its backlog would disturb any later case.
    const ALL: [Self; 12] = [
        Self::None,
        Self::BusyCpus,
        Self::Lists(1),
        Self::Lists(8),
        Self::Transaction,
        Self::UnreadStreams(1000),
        Self::ClosedWatchers(10_000),
        Self::Backup,
        Self::NewMember,
        Self::Deletion,
        Self::Compaction,
        Self::Leases(100_000),
    ];

    fn name(self, keys: u64) -> String {
        match self {
            Self::None => "nobody".into(),
            Self::BusyCpus => "another program that keeps all CPUs busy".into(),
            Self::Lists(1) => format!("a client that lists {keys} keys"),
            Self::Lists(clients) => format!("{clients} clients that list {keys} keys"),
            Self::Transaction => format!("a transaction of eight sorted ranges over {keys} keys"),
            Self::UnreadStreams(streams) => format!("{streams} watch streams that nobody reads"),
            Self::ClosedWatchers(count) => {
                format!("{count} unread watchers on one stream that closes")
            }
            Self::Leases(count) => format!("{count} leases that are granted and end together"),
            Self::Backup => "a backup".into(),
            Self::NewMember => "a snapshot to a new member".into(),
            Self::Deletion => format!("deletion of {keys} keys by one request"),
            Self::Compaction => "compaction of everything".into(),
        }
    }
}

/// The probe's latencies in microseconds, sorted, and its number of failed attempts.
#[derive(Default)]
struct Latencies {
    puts: Vec<u64>,
    gets: Vec<u64>,
    errors: usize,
}

/// One server's result for one case.
pub(super) struct ProbeRow {
    case: String,
    server: &'static str,
    latencies: Latencies,
    elections: u64,
}

impl ProbeRow {
    pub(super) const HEADING: &'static str = "| beside | server | put p50 ms | p99 | worst | get \
                                              p50 ms | p99 | worst | errors | elections \
                                              |\n|---|---|--:|--:|--:|--:|--:|--:|--:|--:|";

    pub(super) fn row(&self) -> String {
        let summary = |latencies: &[u64]| {
            let at = |per_mille: usize| {
                latencies.get((latencies.len() * per_mille / 1000).min(latencies.len().max(1) - 1))
            };
            [500, 990, 1000].map(|per_mille| {
                at(per_mille)
                    .map_or("–".to_owned(), |micros| format!("{:.2}", *micros as f64 / 1e3))
            })
        };
        let puts = summary(&self.latencies.puts);
        let gets = summary(&self.latencies.gets);
        format!(
            "| {} | {} | {} | {} | {} | {} |",
            self.case,
            self.server,
            puts.join(" | "),
            gets.join(" | "),
            self.latencies.errors,
            self.elections,
        )
    }
}

impl Bench {
    /// Runs the probe next to each neighbour, first on Mainstay and then on etcd.
    pub(super) async fn neighbours(&mut self, directory: &Path) -> Result<()> {
        let keys = self.options.neighbour_keys;
        for members in ["1 member", "3 members"] {
            let name = |who: Neighbour| format!("{} ({NEIGHBOUR_CASE}, {members})", who.name(keys));
            if !Neighbour::ALL.iter().any(|who| self.wants(&name(*who))) {
                continue;
            }
            let mut both = Vec::new();
            for (binary, who) in [&self.options.server, &self.options.reference].iter().zip(NAMES) {
                let own = directory.join(format!("{who}-{members}").replace(' ', "-"));
                let subject = if members == "1 member" {
                    Subject::single(binary, &own).await?
                } else {
                    Subject::cluster(binary, &own).await?
                };
                subject.fill("list", keys, put).await?;
                both.push(subject);
            }
            // Lower our priority only now, because the servers would otherwise inherit it.
            renice_all_threads(NEIGHBOUR_NICE)?;
            for neighbour in Neighbour::ALL {
                let case = name(neighbour);
                if !self.wants(&case) {
                    continue;
                }
                for (subject, server) in both.iter().zip(NAMES) {
                    let seconds = Duration::from_secs(self.options.seconds.max(3));
                    let load = make_noise(subject, neighbour, seconds);
                    let probe = probe_during(subject, 0, load, seconds, case.clone(), server);
                    let result = probe.await.with_context(|| format!("{case}, {server}"))?;
                    self.report(ProbeRow::HEADING, result.row());
                    // Let this server finish its background work, so that it doesn't slow down the
                    // next measurement.
                    tokio::time::sleep(Duration::from_secs(2)).await;
                }
            }
            renice_all_threads(0)?;
        }
        Ok(())
    }
}

/// Sets the nice value of every thread in this process. Missing permission is silently ignored.
fn renice_all_threads(nice: i32) -> Result<()> {
    for thread in std::fs::read_dir("/proc/self/task")? {
        let id = thread?.file_name().to_string_lossy().parse()?;
        set_priority(id, nice);
    }
    Ok(())
}

/// Runs the probe against `subject.plans[member]` until `noise` has completed and at least `time`
/// has passed.
pub(super) async fn probe_during(
    subject: &Subject,
    member: usize,
    noise: impl Future<Output = Result<()>>,
    time: Duration,
    case: String,
    server: &'static str,
) -> Result<ProbeRow> {
    let term = term(subject, member).await?;
    let endpoint = subject.plans[member].endpoint.clone();
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let probe = std::thread::spawn(move || run_probe(&endpoint, &stopped));
    // Warm up the probe's connection before the noise starts.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let begun = Instant::now();
    if let Err(error) = noise.await {
        // A server may reject the neighbour's load. The probe's results are still meaningful.
        println!("{server} rejected the neighbour of this case: {error:#}");
    }
    tokio::time::sleep(time.saturating_sub(begun.elapsed())).await;
    let _ = stop.send(true);
    let latencies = tokio::task::spawn_blocking(move || probe.join()).await?;
    let latencies = latencies.map_err(|_| anyhow::anyhow!("the probe panicked"))??;
    let elections = self::term(subject, member).await?.saturating_sub(term);
    Ok(ProbeRow { case, server, latencies, elections })
}

async fn term(subject: &Subject, member: usize) -> Result<u64> {
    let channel = subject.plans[member].endpoint.connect(Duration::from_secs(5)).await?;
    let status = MaintenanceClient::new(channel).status(pb::StatusRequest {}).await?;
    Ok(status.into_inner().raft_term)
}

/// Sends puts and gets until `stopped` is set. Runs on its own thread and runtime, so that it has
/// its own priority and never queues behind the neighbour's tasks.
fn run_probe(
    endpoint: &Endpoint,
    stopped: &tokio::sync::watch::Receiver<bool>,
) -> Result<Latencies> {
    set_priority(0, PROBE_NICE);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let channel = endpoint.connect(Duration::from_secs(5)).await?;
        let probe = Probe {
            kv: pb::kv_client::KvClient::new(channel),
            permits: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            stopped: stopped.clone(),
        };
        let mut puts = Vec::new();
        let mut gets = Vec::new();
        let mut ticks = tokio::time::interval(PERIOD);
        for number in 0.. {
            if *stopped.borrow() {
                break;
            }
            ticks.tick().await;
            puts.push(tokio::spawn(probe.clone().send(true, number % 100)));
            ticks.tick().await;
            gets.push(tokio::spawn(probe.clone().send(false, number % 100)));
        }
        let mut latencies = Latencies::default();
        for (tasks, sorted) in [(puts, &mut latencies.puts), (gets, &mut latencies.gets)] {
            for response in tasks {
                let (micros, errors) = response.await?;
                sorted.push(micros);
                latencies.errors += errors;
            }
            sorted.sort_unstable();
        }
        Ok(latencies)
    })
}

#[derive(Clone)]
struct Probe {
    kv: pb::kv_client::KvClient<Channel>,
    permits: Arc<Semaphore>,
    stopped: tokio::sync::watch::Receiver<bool>,
}

impl Probe {
    /// Sends one put or get, retrying until it succeeds or the probe is stopped. Returns the total
    /// latency in microseconds and the number of failed attempts.
    async fn send(mut self, is_put: bool, number: u64) -> (u64, usize) {
        let sent = Instant::now();
        let key = list_key("small", number);
        let _permit = self.permits.acquire().await;
        let mut errors = 0;
        loop {
            let is_completed = if is_put {
                self.kv.put(put(key.clone())).await.is_ok()
            } else {
                self.kv.range(get(key.clone(), false)).await.is_ok()
            };
            errors += usize::from(!is_completed);
            if is_completed || *self.stopped.borrow() {
                return (u64::try_from(sent.elapsed().as_micros()).unwrap_or(u64::MAX), errors);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

async fn connect(subject: &Subject) -> Result<Channel> {
    subject.plans[0].endpoint.connect(Duration::from_secs(5)).await
}

/// Returns a range over all keys that [`Bench::neighbours`] filled the store with.
fn everything() -> pb::RangeRequest {
    let key = "/registry/list/".into();
    let range_end = "/registry/list0".into();
    pb::RangeRequest { key, range_end, ..Default::default() }
}

async fn make_noise(subject: &Subject, neighbour: Neighbour, time: Duration) -> Result<()> {
    let client =
        |channel| pb::kv_client::KvClient::new(channel).max_decoding_message_size(usize::MAX);
    match neighbour {
        Neighbour::None => {}
        Neighbour::BusyCpus => {
            // The threads inherit the neighbour's priority.
            let threads = std::thread::available_parallelism()?.get();
            let until = Instant::now() + time;
            let spin = || while Instant::now() < until {};
            tokio::task::block_in_place(|| {
                std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(spin))));
            });
        }
        Neighbour::Lists(clients) => {
            let mut lists = Vec::new();
            for _ in 0..clients {
                let mut kv = client(connect(subject).await?);
                lists.push(tokio::spawn(async move {
                    let begun = Instant::now();
                    while begun.elapsed() < time {
                        kv.range(everything()).await?;
                    }
                    Ok::<_, tonic::Status>(())
                }));
            }
            for list in lists {
                list.await??;
            }
        }
        Neighbour::Transaction => {
            let sorted = pb::RangeRequest { sort_order: 2, sort_target: 4, ..everything() };
            let sorted = pb::request_op::Request::RequestRange(sorted);
            let write = pb::request_op::Request::RequestPut(put(list_key("txn", 1)));
            let mut ops = vec![pb::RequestOp { request: Some(sorted) }; 8];
            ops.push(pb::RequestOp { request: Some(write) });
            let txn = pb::TxnRequest { success: ops, ..Default::default() };
            // The server may reject or cancel this request; only the probe's latency matters.
            let _ = client(connect(subject).await?).txn(txn).await;
        }
        Neighbour::Deletion => {
            let pb::RangeRequest { key, range_end, .. } = everything();
            let delete = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
            let _ = client(connect(subject).await?).delete_range(delete).await;
        }
        Neighbour::Compaction => subject.compact().await?,
        Neighbour::UnreadStreams(streams) => unread(subject, streams, time).await?,
        Neighbour::ClosedWatchers(count) => closed_watchers(subject, count).await?,
        Neighbour::Leases(count) => leases(subject, count).await?,
        Neighbour::Backup => {
            let mut client = MaintenanceClient::new(connect(subject).await?);
            let mut parts = client.snapshot(pb::SnapshotRequest {}).await?.into_inner();
            while parts.message().await?.is_some() {}
        }
        Neighbour::NewMember => {
            subject.add_learner(&subject.directory.join("newcomer"), &[]).await?;
        }
    }
    Ok(())
}

/// Creates `count` watchers on one stream, generates events for them, and closes the stream without
/// reading any.
async fn closed_watchers(subject: &Subject, count: i64) -> Result<()> {
    let (requests, receiver) = tokio::sync::mpsc::unbounded_channel();
    for _ in 0..count {
        let key = "/registry/".into();
        let range_end = "/registry0".into();
        let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
        requests
            .send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })?;
    }
    let mut client = pb::watch_client::WatchClient::new(connect(subject).await?);
    let responses = client.watch(UnboundedReceiverStream::new(receiver)).await?.into_inner();
    let mut kv = pb::kv_client::KvClient::new(connect(subject).await?);
    for number in 0..100 {
        kv.put(put(list_key("closed", number))).await?;
    }
    drop((requests, responses));
    Ok(())
}

/// Grants `count` leases with a TTL of 2 s, and waits 4 s for them to expire.
async fn leases(subject: &Subject, count: u64) -> Result<()> {
    let client = pb::lease_client::LeaseClient::new(connect(subject).await?);
    for_each_concurrent(count, 200, move |_| {
        let mut client = client.clone();
        async move { client.lease_grant(pb::LeaseGrantRequest { ttl: 2, id: 0 }).await.map(drop) }
    })
    .await?;
    tokio::time::sleep(Duration::from_secs(4)).await;
    Ok(())
}

/// Opens watch streams on `/registry/` (50 per connection) and never reads them, while writing 10
/// KB values under that prefix for `time`.
async fn unread(subject: &Subject, streams: usize, time: Duration) -> Result<()> {
    let mut open = Vec::new();
    for _ in 0..streams / 50 {
        let channel = connect(subject).await?;
        for _ in 0..50 {
            let (requests, receiver) = tokio::sync::mpsc::unbounded_channel();
            let key = "/registry/".into();
            let range_end = "/registry0".into();
            let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
            let request_union = Some(RequestUnion::CreateRequest(create));
            requests.send(pb::WatchRequest { request_union })?;
            let mut client = pb::watch_client::WatchClient::new(channel.clone());
            let responses =
                client.watch(UnboundedReceiverStream::new(receiver)).await?.into_inner();
            open.push((requests, responses));
        }
    }
    let mut kv = pb::kv_client::KvClient::new(connect(subject).await?);
    let begun = Instant::now();
    for number in 0.. {
        if begun.elapsed() >= time {
            break;
        }
        let value = vec![b'v'; 10_000].into();
        let key = list_key("noise", number % 1000).into();
        kv.put(pb::PutRequest { key, value, ..Default::default() }).await?;
    }
    Ok(())
}
