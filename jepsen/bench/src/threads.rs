//! How much CPU time does each thread of a server need for one operation?
//!
//! A thread cannot use more than one CPU. So on a machine with many CPUs, the thread that needs the most time for
//! an operation limits the rate. The table shows this limit. The machine for the measurement may be small.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use harness::{Endpoint, flags};
use mainstay_proto::etcdserverpb as pb;
use tokio::task::JoinSet;

use super::Bench;
use super::cas_txn::{Response, cas_txn, header_revision};
use super::nodes::{Contents, Kind};
use super::subject::{Subject, get};
use super::wire::{Value, Wire, field};

/// The start of these cases' names. `--only` takes it, or a longer start such as "threads, 4 serving, mTLS".
pub(super) const THREAD_CASE: &str = "threads";

/// The numbers of serving threads, if the server has that flag.
const SERVING_THREADS: [usize; 4] = [1, 2, 4, 8];
/// Four for each serving thread, because a connection may belong to one thread.
const CONNECTIONS: usize = 32;
/// The number of requests in flight on each connection.
const IN_FLIGHT: usize = 16;
/// The load runs for this long before the measurement.
const WARM_UP: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
enum Operation {
    Put,
    /// A linearizable read of one key.
    Get,
    /// The transaction with which a Kubernetes node renews its lease.
    Renewal,
}

const OPERATIONS: [Operation; 3] = [Operation::Put, Operation::Get, Operation::Renewal];

/// A line of the table. Times are in microseconds for one operation.
pub(super) struct Cost {
    case: String,
    rate: f64,
    /// The thread that needs the most time.
    busiest: (String, f64),
    busiest_serving: f64,
    /// All serving threads, `engine`, `log`, `store`, and all others.
    groups: [f64; 5],
}

impl Cost {
    pub(super) const HEADING: &'static str = "| threads of one server | ops/s here | limit of the busiest thread, ops/s | busiest serving thread µs/op | all serving threads | `engine` | `log` | `store` | others |\n|---|--:|--:|--:|--:|--:|--:|--:|--:|";

    pub(super) fn row(&self) -> String {
        let (name, micros) = &self.busiest;
        format!(
            "| {} | {:.0} | **{:.0}** (`{name}`) | {:.2} | {} |",
            self.case,
            self.rate,
            1e6 / micros,
            self.busiest_serving,
            self.groups.map(|micros| format!("{micros:.2}")).join(" | "),
        )
    }
}

/// The server whose threads are measured.
#[derive(Clone, Copy, Debug)]
enum Setup {
    /// A single member.
    Plain,
    /// A single member with mTLS.
    Encrypted,
    /// The leader of three members.
    Leader,
}

impl Setup {
    fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Encrypted => "mTLS",
            Self::Leader => "leader of 3",
        }
    }
}

impl Bench {
    /// Measures each operation, with small and large values, in each setup.
    pub(super) async fn threads(&mut self, directory: &Path) -> Result<()> {
        if !self.wants(THREAD_CASE) && !self.is_only_of(&[THREAD_CASE]) {
            return Ok(());
        }
        let help = std::process::Command::new(&self.options.server).arg("--help").output()?;
        let has_flag =
            [help.stdout, help.stderr].concat().windows(15).any(|it| it == b"serving-threads");
        let counts = if has_flag { SERVING_THREADS.map(Some).to_vec() } else { vec![None] };
        for count in counts {
            for setup in [Setup::Plain, Setup::Encrypted, Setup::Leader] {
                let serving = count.unwrap_or(1);
                let cases: Vec<_> = OPERATIONS
                    .into_iter()
                    .flat_map(|operation| [(operation, 256), (operation, 10_000)])
                    .map(|(operation, bytes)| {
                        let what = format!("{operation:?} of {bytes} bytes");
                        let setup = setup.name();
                        (
                            operation,
                            bytes,
                            format!("{THREAD_CASE}, {serving} serving, {setup}, {what}"),
                        )
                    })
                    .filter(|(.., case)| self.wants(case))
                    .collect();
                if cases.is_empty() {
                    continue;
                }
                let own = directory.join(format!("threads-{count:?}-{setup:?}"));
                let mut extra = Vec::new();
                if let Some(count) = count {
                    extra = flags(&[("serving-threads", &count.to_string())]);
                }
                let server = &self.options.server;
                let subject = match setup {
                    Setup::Plain => Subject::with_flags(server, &own, &extra).await?,
                    Setup::Encrypted => Subject::encrypted(server, &own, &extra).await?,
                    Setup::Leader => Subject::cluster_with(server, &own, &extra).await?,
                };
                for (operation, bytes, case) in cases {
                    let time = Duration::from_secs(self.options.seconds);
                    let cost = measure(&subject, operation, bytes, time, case).await?;
                    println!("{}", cost.row());
                    self.costs.push(cost);
                }
                drop(subject);
                std::fs::remove_dir_all(&own)?;
            }
        }
        Ok(())
    }
}

/// Measures one operation.
async fn measure(
    subject: &Subject,
    operation: Operation,
    bytes: usize,
    time: Duration,
    case: String,
) -> Result<Cost> {
    let done = Arc::new(AtomicU64::new(0));
    let value = Contents::new(1).value(Kind::Status, 1, 1).slice(..bytes);
    let mut clients = JoinSet::new();
    for place in 0..CONNECTIONS {
        let endpoint = subject.plans[0].endpoint.clone();
        let key = format!("/registry/{operation:?}/{bytes}/{place}");
        clients.spawn(client(endpoint, operation, key, value.clone(), done.clone()));
    }
    wait(&mut clients, WARM_UP).await?;
    let process = &subject.processes[0];
    let (begun, count, before) = (Instant::now(), done.load(Ordering::Relaxed), process.threads());
    wait(&mut clients, time).await?;
    let (took, after) = (begun.elapsed(), process.threads());
    let count = (done.load(Ordering::Relaxed) - count) as f64;
    ensure!(count > 0.0, "{case}: no response in {time:?}");
    let mut cost = Cost {
        case,
        rate: count / took.as_secs_f64(),
        busiest: (String::new(), 0.0),
        busiest_serving: 0.0,
        groups: [0.0; 5],
    };
    for (id, (name, used)) in after {
        let used = used - before.get(&id).map_or(Duration::ZERO, |(_, used)| *used);
        let micros = used.as_secs_f64() * 1e6 / count;
        // The main thread is the first serving thread.
        let group = match &*name {
            _ if id == process.id() || name.starts_with("serve-") => 0,
            "engine" => 1,
            "log" => 2,
            "store" => 3,
            _ => 4,
        };
        cost.groups[group] += micros;
        if group == 0 {
            cost.busiest_serving = cost.busiest_serving.max(micros);
        }
        if micros > cost.busiest.1 {
            cost.busiest = (name, micros);
        }
    }
    Ok(cost)
}

/// Waits while the clients work. Fails if one of them fails.
async fn wait(clients: &mut JoinSet<Result<()>>, time: Duration) -> Result<()> {
    match tokio::time::timeout(time, clients.join_next()).await {
        Ok(Some(ended)) => ended?,
        Ok(None) => bail!("no client is left"),
        Err(_) => Ok(()),
    }
}

/// Creates some keys, and then repeats the operation for each of them without a pause.
async fn client(
    endpoint: Endpoint,
    operation: Operation,
    prefix: String,
    value: Bytes,
    done: Arc<AtomicU64>,
) -> Result<()> {
    let mut wire = Wire::connect(&endpoint).await?;
    let txn = wire.method("/etcdserverpb.KV/Txn");
    let put = wire.method("/etcdserverpb.KV/Put");
    let range = wire.method("/etcdserverpb.KV/Range");
    // The key of each request, and whether the request was a transaction.
    let mut waiting = HashMap::new();
    for number in 0..IN_FLIGHT {
        let key = Bytes::from(format!("{prefix}/{number}"));
        let create = cas_txn(key.clone(), 0, Some(value.clone()));
        waiting.insert(wire.request(&txn, &create, true), (key, true));
    }
    let mut responses = Vec::new();
    loop {
        wire.turn(|stream, message| {
            if let Some((key, is_txn)) = waiting.remove(&stream) {
                responses.push((key, message.and_then(|message| revision(message, is_txn))));
            }
        })
        .await?;
        for (key, revision) in responses.drain(..) {
            let revision = revision.with_context(|| format!("a rejected {operation:?}"))?;
            done.fetch_add(1, Ordering::Relaxed);
            let (same, value) = (key.clone(), value.clone());
            let (stream, is_txn) = match operation {
                Operation::Put => {
                    let request = pb::PutRequest { key, value, ..Default::default() };
                    (wire.request(&put, &request, true), false)
                }
                Operation::Get => (wire.request(&range, &get(key, false), true), false),
                Operation::Renewal => {
                    (wire.request(&txn, &cas_txn(key, revision, Some(value)), true), true)
                }
            };
            waiting.insert(stream, (same, is_txn));
        }
    }
}

/// Returns the revision in a response, unless a transaction did not apply.
fn revision(mut message: &[u8], is_txn: bool) -> Option<i64> {
    if is_txn {
        return Response::read(message)
            .filter(|response| response.succeeded)
            .map(|response| response.revision);
    }
    match field(&mut message)? {
        (1, Value::Bytes(header)) => Some(header_revision(header)),
        _ => None,
    }
}
