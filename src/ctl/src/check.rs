//! `check perf` and `check datascale`: write many keys, judge the performance of the cluster, and
//! delete them again.
//!
//! At the end, and after a signal, both delete all keys with their prefix. That is why they reject
//! a prefix that already has keys.
//!
//! ```text
//!   tickets (a counter) ──→ client 1 … client n, one connection each ──→ latencies ──→ verdict
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::{ArgMatches, Command};
use mainstay_client::Client;
use mainstay_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use mainstay_runtime::{Executor, Instant};
use mainstay_shell::cli::{Args, command, group, switch, text};
use mainstay_shell::failure::{Failure, Outcome, exit};
use mainstay_shell::words::prefix_range;
use mainstay_shell::{Shell, print};
use mainstay_stats::Scrape;
use tokio::sync::mpsc;

use super::defrag;

/// How long `check perf` writes.
const PERF_SECONDS: u64 = 60;

/// The time limit of the deletion at the end of `check perf`.
const CLEANUP_MAX: Duration = Duration::from_secs(30);

/// The pause between two lines about the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The thresholds for passing `check perf`, as in etcdctl: the highest latency and the standard
/// deviation in seconds, and the throughput as a fraction of the target rate.
const SLOWEST_MAX: f64 = 0.5;
const DEVIATION_MAX: f64 = 0.1;
const THROUGHPUT_MIN: f64 = 0.9;

/// A workload size that `--load` can select, by either of its `names`.
struct Load {
    names: [&'static str; 2],
    clients: usize,
    /// The target of `check perf`, in writes per second.
    rate: u32,
    /// The number of keys that `check datascale` writes.
    keys: u64,
}

const LOADS: [Load; 4] = [
    Load { names: ["s", "small"], clients: 50, rate: 150, keys: 10_000 },
    Load { names: ["m", "medium"], clients: 200, rate: 1000, keys: 100_000 },
    Load { names: ["l", "large"], clients: 500, rate: 8000, keys: 1_000_000 },
    Load { names: ["xl", "xLarge"], clients: 1000, rate: 15_000, keys: 3_000_000 },
];

pub fn definition() -> Command {
    let with_flags = |check: Command, prefix: &'static str| {
        check
            .arg(text("load", "s(small), m(medium), l(large) or xl(xLarge)").default_value("s"))
            .arg(text("prefix", "the prefix of the written keys").default_value(prefix))
            .arg(switch("auto-compact", "compact the store at the end"))
            .arg(switch("auto-defrag", "defragment the store at the end"))
    };
    group("check", "Checks properties of the cluster")
        .subcommand(with_flags(
            command("perf", "Checks the performance of the cluster"),
            "/etcdctl-check-perf/",
        ))
        .subcommand(with_flags(
            command("datascale", "Checks how much memory the first endpoint needs for its data"),
            "/etcdctl-check-datascale/",
        ))
}

struct Check<'s> {
    shell: &'s Shell,
    load: &'static Load,
    prefix: String,
    compacts: bool,
    defragments: bool,
    clients: Vec<Client>,
}

/// The results of all writes.
#[derive(Default)]
struct Report {
    /// The latency of each successful write, in seconds.
    latencies: Vec<f64>,
    errors: BTreeMap<String, usize>,
    took: Duration,
}

impl Report {
    /// Returns the completed writes per second, including the failed ones.
    fn rate(&self) -> f64 {
        let errors: usize = self.errors.values().sum();
        (self.latencies.len() + errors) as f64 / self.took.as_secs_f64().max(f64::EPSILON)
    }

    fn slowest(&self) -> f64 {
        self.latencies.iter().copied().fold(0.0, f64::max)
    }

    fn deviation(&self) -> f64 {
        let count = self.latencies.len().max(1) as f64;
        let mean = self.latencies.iter().sum::<f64>() / count;
        let squares: f64 = self.latencies.iter().map(|it| (it - mean).powi(2)).sum();
        (squares / count).sqrt()
    }

    /// Returns the `FAIL` lines for the errors, or an empty string if there were none.
    fn error_lines(&self) -> String {
        if self.errors.is_empty() {
            return String::new();
        }
        let line = |(error, count): (&String, &usize)| format!("FAIL: ERROR({error}) -> {count}\n");
        format!("FAIL: too many errors\n{}", self.errors.iter().map(line).collect::<String>())
    }

    /// Returns the output of `check perf`, and whether the cluster has passed. `rate` is the
    /// target, in writes per second.
    fn verdict(&self, rate: u32) -> (String, bool) {
        let writes = self.rate() as u64 + 1;
        let slowest = self.slowest();
        let deviation = self.deviation();
        let is_fast = self.rate() / f64::from(rate) > THROUGHPUT_MIN;
        let is_prompt = slowest <= SLOWEST_MAX;
        let is_steady = deviation <= DEVIATION_MAX;
        let passed = self.errors.is_empty() && is_fast && is_prompt && is_steady;

        let throughput = if is_fast { "PASS: Throughput is" } else { "FAIL: Throughput too low:" };
        let latency =
            if is_prompt { "PASS: Slowest request took" } else { "Slowest request took too long:" };
        let spread = if is_steady { "PASS: Stddev is" } else { "Stddev too high:" };
        let mut text = self.error_lines();
        text += &format!("{throughput} {writes} writes/s\n");
        text += &format!("{latency} {slowest:.6}s\n");
        text += &format!("{spread} {deviation:.6}s\n");
        text += if passed { "PASS\n" } else { "FAIL\n" };
        (text, passed)
    }
}

pub async fn run_perf(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let check = Check::new(shell, matches).await?;
    let rate = check.load.rate;
    let pause = Duration::from_secs(1) / rate;
    let most = PERF_SECONDS * u64::from(rate);
    let report = check.write(most, pause, /* key_bytes */ 256, /* value_bytes */ 1024).await?;
    check.clean_up(Some(CLEANUP_MAX)).await?;
    let (lines, passed) = report.verdict(rate);
    print(lines.as_bytes())?;
    if passed { Ok(()) } else { Err(Failure::new(exit::ERROR, "")) }
}

pub async fn run_datascale(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let check = Check::new(shell, matches).await?;
    let Load { keys, clients, .. } = *check.load;
    let before = check.resident_bytes("before").await?;
    let heading = format!(
        "Start data scale check for work load [{keys} key-value pairs, 1024 bytes per key-value, \
         {clients} concurrent clients].\n"
    );
    print(heading.as_bytes())?;
    let report =
        check.write(keys, Duration::ZERO, /* key_bytes */ 512, /* value_bytes */ 512).await?;
    let after = check.resident_bytes("after").await;
    check.clean_up(None).await?;
    let used = (after? - before) / f64::from(1 << 20);
    if !report.errors.is_empty() {
        print(report.error_lines().as_bytes())?;
        return Err(Failure::new(exit::ERROR, ""));
    }
    print(format!("PASS: Approximate system memory used : {used:.2} MB.\n").as_bytes())
}

impl<'s> Check<'s> {
    /// Reads the flags and connects. Rejects a prefix that has keys.
    async fn new(shell: &'s Shell, matches: &ArgMatches) -> Outcome<Self> {
        let wanted = matches.string("load");
        let load = LOADS.iter().find(|load| load.names.contains(&wanted));
        let unknown = || Failure::new(exit::BAD_FEATURE, format!("unknown load option {wanted}"));
        let load = load.ok_or_else(unknown)?;
        let prefix = matches.string("prefix").to_owned();
        let clients = (0..load.clients).map(|_| shell.client()).collect::<Outcome<Vec<_>>>()?;
        let compacts = matches.flag("auto-compact");
        let defragments = matches.flag("auto-defrag");
        let check = Self { shell, load, prefix, compacts, defragments, clients };
        let (key, range_end) = prefix_range(&check.prefix);
        let request = RangeRequest { key, range_end, limit: 1, ..RangeRequest::default() };
        if check.clients[0].range(request, shell.limit()).await?.kvs.is_empty() {
            return Ok(check);
        }
        let prefix = &check.prefix;
        Err(Failure::new(
            exit::INVALID_INPUT,
            format!(
                "prefix {prefix:?} has keys. Delete with 'etcdctl del --prefix {}' first",
                mainstay_types::text::quoted(prefix)
            ),
        ))
    }

    /// Writes `most` random keys, spread over all clients and scheduled `pause` apart. On a signal,
    /// it deletes the keys and returns an error.
    async fn write(
        &self,
        most: u64,
        pause: Duration,
        key_bytes: usize,
        value_bytes: usize,
    ) -> Outcome<Report> {
        let runtime = &self.shell.runtime;
        let mut signal = self.shell.signal()?;
        let begun = runtime.now();
        let workload = Arc::new(Workload {
            prefix: self.prefix.clone(),
            key_bytes,
            value: Bytes::from(vec![0; value_bytes]),
            most,
            pause,
            begun,
            tickets: AtomicU64::new(0),
        });
        let (tell, mut results) = mpsc::unbounded_channel();
        let mut tasks = Vec::new();
        for client in &self.clients {
            let writes = workload.clone().write_through(client.clone(), tell.clone());
            tasks.push(runtime.spawn(Executor::Serve, "check", writes));
        }
        drop(tell);

        let mut report = Report::default();
        let mut progress = Box::pin(runtime.sleep(PROGRESS_INTERVAL));
        loop {
            tokio::select! {
                biased;
                _ = &mut signal => {
                    tasks.iter().for_each(|task| task.abort());
                    self.clean_up(Some(CLEANUP_MAX)).await?;
                    return Err(Failure::new(exit::ERROR, "interrupted"));
                }
                () = &mut progress => {
                    let done = report.latencies.len() + report.errors.values().sum::<usize>();
                    eprintln!("{done} of {most} writes");
                    progress = Box::pin(runtime.sleep(PROGRESS_INTERVAL));
                }
                result = results.recv() => match result {
                    Some(Ok(took)) => report.latencies.push(took),
                    Some(Err(error)) => *report.errors.entry(error).or_default() += 1,
                    None => break,
                }
            }
        }
        report.took = runtime.now().saturating_since(begun);
        Ok(report)
    }

    /// Deletes the written keys. Then compacts and defragments the store, if that was requested.
    async fn clean_up(&self, limit: Option<Duration>) -> Outcome {
        let (key, range_end) = prefix_range(&self.prefix);
        let request = DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() };
        let deleted = match self.clients[0].delete_range(request, limit).await {
            Ok(deleted) => deleted,
            Err(error) => {
                let text = format!("FAIL: Cleanup failed during key deletion: ERROR({error})\n");
                return print(text.as_bytes());
            }
        };
        if self.compacts {
            let revision = deleted.header.map_or(0, |header| header.revision);
            let request = CompactionRequest { revision, physical: true };
            self.clients[0].compact(request, None).await?;
            print(format!("Compacted with revision {revision}\n").as_bytes())?;
        }
        if self.defragments {
            defrag::members(self.shell, self.shell.globals.given_endpoints.clone(), None).await?;
        }
        Ok(())
    }

    /// Returns the resident memory of the first endpoint, from its metrics. `when` is "before" or
    /// "after", for the error message.
    async fn resident_bytes(&self, when: &str) -> Outcome<f64> {
        let first = self.shell.globals.endpoints.iter().take(1).cloned().collect();
        let page = self.shell.client_of(first)?.page("/metrics", self.shell.limit()).await;
        let metrics = Scrape::parse(&String::from_utf8_lossy(&page.unwrap_or_default().body));
        match metrics.value("process_resident_memory_bytes") {
            Some(value) => Ok(value),
            None => {
                print(
                    format!(
                        "FAIL: Could not read process_resident_memory_bytes {when} the put \
                         operations.\n"
                    )
                    .as_bytes(),
                )?;
                Err(Failure::new(exit::ERROR, ""))
            }
        }
    }
}

/// The writes of one check, which all its clients share.
struct Workload {
    prefix: String,
    key_bytes: usize,
    value: Bytes,
    most: u64,
    /// The time between the starts of two writes. Zero means no rate limit.
    pause: Duration,
    begun: Instant,
    /// Each write takes the next number, which sets its start time.
    tickets: AtomicU64,
}

impl Workload {
    /// Writes until no ticket is left. Sends each latency in seconds, or the error, to `results`.
    async fn write_through(
        self: Arc<Self>,
        client: Client,
        results: mpsc::UnboundedSender<Result<f64, String>>,
    ) {
        let runtime = client.runtime();
        while let Some(early) = self.take_ticket(runtime.now()) {
            if early > Duration::ZERO {
                runtime.sleep(early).await;
            }
            let key =
                format!("{}{:0width$x}", self.prefix, runtime.random_u64(), width = self.key_bytes);
            let request =
                PutRequest { key: key.into(), value: self.value.clone(), ..Default::default() };
            let sent = runtime.now();
            let result = client.put(request, None).await;
            let took = runtime.now().saturating_since(sent).as_secs_f64();
            // Sending fails only after a signal, when the results no longer matter.
            let _ = results.send(result.map(|_| took).map_err(|error| error.to_string()));
        }
    }

    /// Returns how long to wait before the next write, or `None` if the workload is over.
    fn take_ticket(&self, now: Instant) -> Option<Duration> {
        let ticket = self.tickets.fetch_add(1, Ordering::Relaxed);
        let elapsed = now.saturating_since(self.begun);
        // With a rate limit, stop when the planned duration is over, even if a slow cluster has not
        // received all writes yet.
        let is_late = !self.pause.is_zero() && elapsed > self.pause.mul_f64(self.most as f64);
        if ticket >= self.most || is_late {
            return None;
        }
        let start = self.pause.saturating_mul(u32::try_from(ticket).unwrap_or(u32::MAX));
        Some(start.saturating_sub(elapsed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_passes_only_if_everything_is_good() {
        let good = Report {
            latencies: vec![0.002; 9000],
            errors: BTreeMap::new(),
            took: Duration::from_secs(60),
        };
        let expected = "PASS: Throughput is 151 writes/s\nPASS: Slowest request took \
                        0.002000s\nPASS: Stddev is 0.000000s\nPASS\n";
        assert_eq!(good.verdict(150), (expected.to_owned(), true));

        let mut latencies = vec![0.002; 4000];
        latencies.extend([2.0; 400]);
        let errors = BTreeMap::from([("etcdserver: too many requests".to_owned(), 3)]);
        let bad = Report { latencies, errors, took: Duration::from_secs(60) };
        let (lines, passed) = bad.verdict(150);
        assert!(!passed);
        for line in [
            "FAIL: too many errors\nFAIL: ERROR(etcdserver: too many requests) -> 3\n",
            "FAIL: Throughput too low: 74 writes/s\n",
            "Slowest request took too long: 2.000000s\n",
            "Stddev too high: 0.5",
            "s\nFAIL\n",
        ] {
            assert!(lines.contains(line), "{lines}");
        }
    }
}
