//! Measures a small client while another client, the neighbour, causes a heavy load.
//!
//! The small client sends a put or a get every five milliseconds, whether or not the earlier ones
//! have completed. If it waited for them, a server that stops for a second would be measured only
//! once in this second. After an error, the client repeats the request, and the response counts
//! from the first attempt.
//!
//! In production, clients run on other machines. So the kernel prefers the small client to the
//! servers, and the servers to the neighbour's client, if it permits that.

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

use super::load::each;
use super::subject::{Subject, get, list_key, put};
use super::{Bench, NAMES};

/// The common part of these cases' names, for `--only`.
pub(super) const NEIGHBOUR_CASE: &str = "neighbour";

/// The small client sends a request every time this has passed.
const PERIOD: Duration = Duration::from_millis(5);

/// How long the small client waits after an error.
const REPEAT: Duration = Duration::from_millis(20);

/// The small client's maximum number of requests at a time. Further ones wait, and this counts too.
const IN_FLIGHT_MAX: usize = 2000;

/// The priorities of the two clients. A lower number is preferred, and the servers have 0.
const SMALL_NICE: i32 = -20;
const NEIGHBOUR_NICE: i32 = 10;

/// The heavy loads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Neighbour {
    None,
    /// A program that has nothing to do with the server. A virtual machine whose CPUs are all busy
    /// may lose each of them for some milliseconds at a time. This case shows how much of the other
    /// latencies comes from that.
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
    /// The order matters, because a deletion and a compaction leave less data for the next ones.
    /// The leases come last, because etcd ends only a thousand of them in a second, and would
    /// disturb the next case.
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

/// The latencies of the small client, in microseconds and sorted.
#[derive(Default)]
struct Waits {
    puts: Vec<u64>,
    gets: Vec<u64>,
    errors: usize,
}

/// The part of a table line that belongs to one server.
pub(super) struct Noise {
    case: String,
    server: &'static str,
    waits: Waits,
    elections: u64,
}

impl Noise {
    pub(super) const HEADING: &'static str = "| beside | server | put p50 ms | p99 | worst | get \
                                              p50 ms | p99 | worst | errors | elections \
                                              |\n|---|---|--:|--:|--:|--:|--:|--:|--:|--:|";

    pub(super) fn row(&self) -> String {
        let summary = |waits: &[u64]| {
            let at =
                |part: usize| waits.get((waits.len() * part / 1000).min(waits.len().max(1) - 1));
            [500, 990, 1000].map(|part| {
                at(part).map_or("–".to_owned(), |micros| format!("{:.2}", *micros as f64 / 1e3))
            })
        };
        let (puts, gets) = (summary(&self.waits.puts), summary(&self.waits.gets));
        format!(
            "| {} | {} | {} | {} | {} | {} |",
            self.case,
            self.server,
            puts.join(" | "),
            gets.join(" | "),
            self.waits.errors,
            self.elections,
        )
    }
}

impl Bench {
    /// Measures the small client beside each neighbour, on both servers alternately.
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
            // The servers have started, so they do not inherit this.
            each_thread(NEIGHBOUR_NICE)?;
            for neighbour in Neighbour::ALL {
                let case = name(neighbour);
                if !self.wants(&case) {
                    continue;
                }
                for (subject, server) in both.iter().zip(NAMES) {
                    let seconds = Duration::from_secs(self.options.seconds.max(3));
                    let load = make_noise(subject, neighbour, seconds);
                    let noise = beside(subject, 0, load, seconds, case.clone(), server);
                    let noise = noise.await.with_context(|| format!("{case}, {server}"))?;
                    self.report(Noise::HEADING, noise.row());
                    // Waits, because the first server may still have work to do. That must not slow
                    // down the second one.
                    tokio::time::sleep(Duration::from_secs(2)).await;
                }
            }
            each_thread(0)?;
        }
        Ok(())
    }
}

/// Sets the priority of every thread of this program. Without the permission, nothing changes.
fn each_thread(nice: i32) -> Result<()> {
    for thread in std::fs::read_dir("/proc/self/task")? {
        let id = thread?.file_name().to_string_lossy().parse()?;
        set_priority(id, nice);
    }
    Ok(())
}

/// Measures the small client at one member while `noise` happens, for at least `time`.
pub(super) async fn beside(
    subject: &Subject,
    member: usize,
    noise: impl Future<Output = Result<()>>,
    time: Duration,
    case: String,
    server: &'static str,
) -> Result<Noise> {
    let term = term(subject, member).await?;
    let endpoint = subject.plans[member].endpoint.clone();
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let small = std::thread::spawn(move || small_client(&endpoint, &stopped));
    // Gets some responses before the load begins, so that the connection is already in use.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let begun = Instant::now();
    if let Err(error) = noise.await {
        // The small client shows what that meant for others.
        println!("{server} rejected the neighbour of this case: {error:#}");
    }
    tokio::time::sleep(time.saturating_sub(begun.elapsed())).await;
    let _ = stop.send(true);
    let waits = tokio::task::spawn_blocking(move || small.join()).await?;
    let waits = waits.map_err(|_| anyhow::anyhow!("the small client panicked"))??;
    let elections = self::term(subject, member).await?.saturating_sub(term);
    Ok(Noise { case, server, waits, elections })
}

async fn term(subject: &Subject, member: usize) -> Result<u64> {
    let channel = subject.plans[member].endpoint.connect(Duration::from_secs(5)).await?;
    let status = MaintenanceClient::new(channel).status(pb::StatusRequest {}).await?;
    Ok(status.into_inner().raft_term)
}

/// Puts and gets until told to stop.
fn small_client(
    endpoint: &Endpoint,
    stopped: &tokio::sync::watch::Receiver<bool>,
) -> Result<Waits> {
    set_priority(0, SMALL_NICE);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let channel = endpoint.connect(Duration::from_secs(5)).await?;
        let small = Small {
            kv: pb::kv_client::KvClient::new(channel),
            free: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            stopped: stopped.clone(),
        };
        let (mut puts, mut gets) = (Vec::new(), Vec::new());
        let mut ticks = tokio::time::interval(PERIOD);
        for number in 0.. {
            if *stopped.borrow() {
                break;
            }
            ticks.tick().await;
            puts.push(tokio::spawn(small.clone().ask(true, number % 100)));
            ticks.tick().await;
            gets.push(tokio::spawn(small.clone().ask(false, number % 100)));
        }
        let mut waits = Waits::default();
        for (asked, sorted) in [(puts, &mut waits.puts), (gets, &mut waits.gets)] {
            for response in asked {
                let (micros, errors) = response.await?;
                sorted.push(micros);
                waits.errors += errors;
            }
            sorted.sort_unstable();
        }
        Ok(waits)
    })
}

#[derive(Clone)]
struct Small {
    kv: pb::kv_client::KvClient<Channel>,
    free: Arc<Semaphore>,
    stopped: tokio::sync::watch::Receiver<bool>,
}

impl Small {
    /// Sends one request. Returns how long its response took, in microseconds, and how many errors
    /// came before.
    async fn ask(mut self, writes: bool, number: u64) -> (u64, usize) {
        let (sent, key) = (Instant::now(), list_key("small", number));
        let _place = self.free.acquire().await;
        let mut errors = 0;
        loop {
            let is_completed = if writes {
                self.kv.put(put(key.clone())).await.is_ok()
            } else {
                self.kv.range(get(key.clone(), false)).await.is_ok()
            };
            errors += usize::from(!is_completed);
            if is_completed || *self.stopped.borrow() {
                return (u64::try_from(sent.elapsed().as_micros()).unwrap_or(u64::MAX), errors);
            }
            tokio::time::sleep(REPEAT).await;
        }
    }
}

async fn connect(subject: &Subject) -> Result<Channel> {
    subject.plans[0].endpoint.connect(Duration::from_secs(5)).await
}

/// Returns the range of all keys in the store.
fn everything() -> pb::RangeRequest {
    let (key, range_end) = ("/registry/list/".into(), "/registry/list0".into());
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
            // The server may reject or cancel this request. Only the small client's latency
            // matters.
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

/// Registers watchers on one stream, reads nothing while they have events, and closes the stream.
async fn closed_watchers(subject: &Subject, count: i64) -> Result<()> {
    let (requests, receiver) = tokio::sync::mpsc::unbounded_channel();
    for _ in 0..count {
        let (key, range_end) = ("/registry/".into(), "/registry0".into());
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

/// Grants leases of two seconds, and waits until they have ended.
async fn leases(subject: &Subject, count: u64) -> Result<()> {
    let client = pb::lease_client::LeaseClient::new(connect(subject).await?);
    each(count, 200, move |_| {
        let mut client = client.clone();
        async move { client.lease_grant(pb::LeaseGrantRequest { ttl: 2, id: 0 }).await.map(drop) }
    })
    .await?;
    tokio::time::sleep(Duration::from_secs(4)).await;
    Ok(())
}

/// Opens watch streams on all keys, reads nothing from them, and makes writes that they would
/// report.
async fn unread(subject: &Subject, streams: usize, time: Duration) -> Result<()> {
    let mut open = Vec::new();
    for _ in 0..streams / 50 {
        let channel = connect(subject).await?;
        for _ in 0..50 {
            let (requests, receiver) = tokio::sync::mpsc::unbounded_channel();
            let (key, range_end) = ("/registry/".into(), "/registry0".into());
            let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
            let request_union = Some(RequestUnion::CreateRequest(create));
            requests.send(pb::WatchRequest { request_union })?;
            let mut client = pb::watch_client::WatchClient::new(channel.clone());
            let responses =
                client.watch(UnboundedReceiverStream::new(receiver)).await?.into_inner();
            open.push((requests, responses));
        }
    }
    let (mut kv, begun) = (pb::kv_client::KvClient::new(connect(subject).await?), Instant::now());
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
