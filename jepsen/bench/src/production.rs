//! The production-like cases: three members, with etcd's Go client balancing over all of them.
//!
//! Each round starts fresh clusters, and each workload has a warm-up. The rounds alternate which
//! server is started and measured first, so that neither is always the one disturbed by the other's
//! startup.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::{Authority, Plan, flags, free_ports};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::subject::{Subject, quota};
use super::{Bench, NAMES, RateRow, ServerResult};

/// The substring of these cases' names that selects them with `--only`.
pub(super) const PRODUCTION_CASE: &str = "Go client";

const HANDSHAKE: &str = "handshake";

/// The workloads of `jepsen/e2e/load`, each with its number of requests in flight.
const LOADS: [(&str, usize); 11] = [
    ("put", 1),
    ("linearizable get", 1),
    ("serializable get", 1),
    ("lease renewal", 1),
    ("put", 100),
    ("transaction", 100),
    ("linearizable get", 100),
    ("lease renewal", 100),
    ("put", 1000),
    (HANDSHAKE, 1),
    (HANDSHAKE, 10),
];

impl Bench {
    pub(super) async fn production(&mut self, directory: &Path) -> Result<()> {
        let authority = Authority::create(&directory.join("certs"))?;
        let reported = self.rows.len();
        authority.issue("member", Some("member"), &["127.0.0.1"])?;
        for (security, tls) in [("mTLS", Some(&authority)), ("plain", None)] {
            let mut lines = Vec::from(LOADS.map(|load @ (workload, in_flight)| {
                let case =
                    format!("{workload}, {in_flight} in flight, {PRODUCTION_CASE}, {security}");
                (load, RateRow { case, cells: Default::default() })
            }));
            lines.retain(|(_, line)| self.wants(&line.case));
            lines.retain(|((workload, _), _)| tls.is_some() || *workload != HANDSHAKE);
            if lines.is_empty() {
                continue;
            }
            for round in 0..self.options.rounds {
                let own = tempfile::tempdir_in(directory)?;
                let mut clusters = Vec::new();
                for who in [round % 2, 1 - round % 2] {
                    let server = [&self.options.server, &self.options.reference][who];
                    clusters.push((who, start(server, &own.path().join(NAMES[who]), tls).await?));
                }

                for (load, line) in &mut lines {
                    for (who, cluster) in &clusters {
                        let cell = self.go_load(cluster, tls, *load).await;
                        let cell =
                            cell.with_context(|| format!("{}, {}", line.case, NAMES[*who]))?;
                        line.cells[*who].add(cell);
                    }
                }
            }
            lines.iter().for_each(|(_, line)| self.report(RateRow::HEADING, line.row()));
        }
        if self.rows.len() > reported {
            self.floors(directory)?;
        }
        Ok(())
    }

    /// Runs one workload with `jepsen-load`, the Go program that `scripts/bench` builds next to
    /// this binary. It prints `begin` and `end` around the measured period, and one latency per
    /// line.
    async fn go_load(
        &self,
        cluster: &Subject,
        tls: Option<&Authority>,
        (workload, in_flight): (&str, usize),
    ) -> Result<ServerResult> {
        let program = std::env::current_exe()?.with_file_name("jepsen-load");
        let mut command = tokio::process::Command::new(program);
        command.args(flags(&[
            ("workload", workload),
            ("in-flight", &in_flight.to_string()),
            ("warm-up", "500ms"),
            ("duration", &format!("{}s", self.options.seconds)),
        ]));
        if let Some(authority) = tls {
            command.arg("--ca").arg(authority.file("ca"));
            command.arg("--identity").arg(authority.file("client"));
        }
        command.args(cluster.plans.iter().map(|plan| &plan.endpoint.address));
        let client = command.stdout(Stdio::piped()).kill_on_drop(true).spawn();
        let mut client = client.context("cannot start jepsen-load; scripts/bench builds it")?;
        let mut output = BufReader::new(client.stdout.take().expect("it is piped")).lines();
        let mut cell = ServerResult::default();
        let mut began = (Instant::now(), Duration::ZERO);
        while let Some(line) = output.next_line().await? {
            match line.as_str() {
                "begin" => began = (Instant::now(), cluster.cpu()),
                "end" => {
                    cell.done.took = began.0.elapsed();
                    cell.cpu = cluster.cpu() - began.1;
                }
                latency => cell.done.latencies.push(latency.parse()?),
            }
        }
        ensure!(client.wait().await?.success(), "jepsen-load failed");
        cell.done.count = cell.done.latencies.len() as u64;
        Ok(cell)
    }

    /// Reports a lower bound for the latency of a single request: the fsyncs and TCP round trips
    /// that it cannot avoid, as timed on this machine.
    fn floors(&mut self, directory: &Path) -> Result<()> {
        let sync = sync_micros(directory)?;
        let round_trip = round_trip_micros()?;
        // Two thirds of the puts arrive at a follower, which forwards them.
        for (request, syncs, round_trips) in [
            ("put", 1.0, 2.0 + 2.0 / 3.0),
            ("linearizable get, lease renewal", 0.0, 2.0),
            ("serializable get", 0.0, 1.0),
        ] {
            let floor = syncs * sync + round_trips * round_trip;
            self.report(
                "| lone request | syncs | round trips | floor, µs |\n|---|--:|--:|--:|",
                format!("| {request} | {syncs} | {round_trips:.1} | {floor:.0} |"),
            );
        }
        Ok(())
    }
}

/// Starts three members with `--listen-client-http-urls`, so that their client ports serve only
/// gRPC. With TLS, etcd is faster in that configuration.
async fn start(server: &Path, directory: &Path, tls: Option<&Authority>) -> Result<Subject> {
    let mut plans = Plan::cluster(server, directory, &quota())?;
    for plan in &mut plans {
        let url = format!("http://127.0.0.1:{}", free_ports(1)?[0]);
        plan.arguments.extend(flags(&[("listen-client-http-urls", &url)]));
        if let Some(authority) = tls {
            for text in plan.arguments.iter_mut().chain([&mut plan.peer_url]) {
                *text = text.replace("http://", "https://");
            }
            plan.arguments.extend(authority.server_flags("", "member"));
            plan.arguments.extend(authority.server_flags("peer-", "member"));
            plan.endpoint.tls = Some(authority.client("client", Some("client"))?);
        }
    }
    let cluster = Subject::launch(plans, directory).await?;
    cluster.warm_up().await?;
    Ok(cluster)
}

/// Runs `work` 2,000 times, and returns its median duration in microseconds.
fn median_micros(mut work: impl FnMut() -> std::io::Result<()>) -> Result<f64> {
    let mut times = Vec::new();
    for _ in 0..2_000 {
        let began = Instant::now();
        work()?;
        times.push(began.elapsed());
    }
    times.sort_unstable();
    Ok(times[times.len() / 2].as_secs_f64() * 1e6)
}

fn sync_micros(directory: &Path) -> Result<f64> {
    let file = tempfile::tempfile_in(directory)?;
    median_micros(|| file.write_all_at(&[1; 512], 0).and_then(|()| file.sync_data()))
}

fn round_trip_micros() -> Result<f64> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut near = TcpStream::connect(listener.local_addr()?)?;
    let (far, _) = listener.accept()?;
    std::thread::spawn(move || std::io::copy(&mut &far, &mut &far));
    median_micros(|| near.write_all(&[1]).and_then(|()| near.read_exact(&mut [0])))
}
