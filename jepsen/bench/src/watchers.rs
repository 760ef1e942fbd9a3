//! Watch fan-out cases: many watchers on a single key.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::{Channel, Plan, flags};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::watch_client::WatchClient;
use mainstay_proto::etcdserverpb::watch_request::RequestUnion;
use tonic::codegen::tokio_stream::wrappers::UnboundedReceiverStream;

use super::Bench;
use super::load::{LoadResult, closed_loop};
use super::subject::Subject;

pub(super) const REPLICA_CASE: &str = "replicas";

impl Bench {
    /// Measures delivered events per second, and the latency from the start of a put until a
    /// watcher receives its event.
    pub(super) async fn watchers(&mut self, both: &[Subject; 2]) -> Result<()> {
        let time = Duration::from_secs(self.options.seconds);
        for watchers in [100, 1000] {
            let case = format!("watch, {watchers} watchers of one key, 10 puts in flight");
            self.measure(case, both, |who| {
                fan_out(&both[who], &both[who].plans, watchers, time, None)
            })
            .await?;
        }
        Ok(())
    }

    /// Compares the leader's CPU use and the event latency when the leader serves 10,000 watchers
    /// itself, and when two read replicas serve them.
    pub(super) async fn replicas(&mut self, directory: &Path) -> Result<()> {
        const WATCHERS: usize = 10_000;
        if !self.wants(REPLICA_CASE) {
            return Ok(());
        }
        let own = tempfile::tempdir_in(directory)?;
        let plans = Plan::cluster(
            &self.options.server,
            own.path(),
            &flags(&[("max-learners", "2"), ("strict-reconfig-check", "false")]),
        )?;
        let mut cluster = Subject::launch(plans, own.path()).await?;
        for name in ["r0", "r1"] {
            let (_, mut plan) = cluster.plan_learner(name, &own.path().join(name)).await?;
            plan.arguments.push("--read-replica".to_owned());
            cluster.processes.push(plan.start_and_wait(Duration::from_secs(30)).await?.0);
            cluster.plans.push(plan);
        }
        let time = Duration::from_secs(3 * self.options.seconds);
        let pause = Duration::from_millis(25);
        for (name, servers) in
            [("the leader", &cluster.plans[..1]), ("two read replicas", &cluster.plans[3..])]
        {
            let before = cluster.processes[0].cpu();
            let mut done = fan_out(&cluster, servers, WATCHERS, time, Some(pause)).await?;
            let share = (cluster.processes[0].cpu() - before).div_duration_f64(done.took);
            done.latencies.sort_unstable();
            let rate = done.rate();
            let p99 = f64::from(done.percentile(0.99)) / 1e3;
            self.report(
                "| watchers | events/s | p99, ms | leader's CPU, % of a core |\n|---|--:|--:|--:|",
                format!("| {WATCHERS} on {name} | {rate:.0} | {p99:.1} | {:.1} |", 100.0 * share),
            );
        }
        Ok(())
    }
}

/// Creates `watchers` watchers of one key on `servers` (ten per stream), and writes that key for
/// `time`. With `pause`, a single writer sleeps that long before each put; otherwise ten puts are
/// in flight. Each value holds its send time, from which the watchers compute the latency.
async fn fan_out(
    subject: &Subject,
    servers: &[Plan],
    watchers: usize,
    time: Duration,
    pause: Option<Duration>,
) -> Result<LoadResult> {
    let started = Instant::now();
    let received = Arc::new(AtomicU64::new(0));
    let mut streams = Vec::new();
    let mut tasks = Vec::new();
    let latencies = Arc::new(Mutex::new(Vec::<u32>::new()));
    // Spread the streams over four connections, because a single one could be the bottleneck.
    let mut channels: Vec<Channel> = Vec::new();
    for server in servers.iter().cycle().take(4) {
        channels.push(server.endpoint.connect(Duration::from_secs(5)).await?);
    }
    for stream in 0..watchers / 10 {
        let (requests, receiver) = tokio::sync::mpsc::unbounded_channel();
        for _ in 0..10 {
            let create = pb::WatchCreateRequest { key: "fan-out".into(), ..Default::default() };
            requests.send(pb::WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            })?;
        }
        let mut client = WatchClient::new(channels[stream % channels.len()].clone());
        let mut responses =
            client.watch(UnboundedReceiverStream::new(receiver)).await?.into_inner();
        for _ in 0..10 {
            let created = responses.message().await?.context("the stream ended")?;
            ensure!(created.created && !created.canceled, "a watcher was rejected");
        }
        streams.push(requests);
        let received = received.clone();
        let latencies = latencies.clone();
        tasks.push(tokio::spawn(async move {
            while let Ok(Some(response)) = responses.message().await {
                let now = started.elapsed();
                let mut latencies = latencies.lock().unwrap_or_else(PoisonError::into_inner);
                for event in response.events {
                    let value = event.kv.map(|kv| kv.value).unwrap_or_default();
                    let sent =
                        std::str::from_utf8(&value).ok().and_then(|text| text.parse::<u64>().ok());
                    let sent = Duration::from_micros(sent.unwrap_or(0));
                    latencies.push(
                        u32::try_from(now.saturating_sub(sent).as_micros()).unwrap_or(u32::MAX),
                    );
                    received.fetch_add(1, Ordering::Relaxed);
                }
            }
        }));
    }
    let kv = subject.kv();
    let begun = Instant::now();
    let puts = closed_loop(if pause.is_some() { 1 } else { 10 }, time, move |_| {
        let mut kv = kv.clone();
        async move {
            if let Some(pause) = pause {
                tokio::time::sleep(pause).await;
            }
            let value = started.elapsed().as_micros().to_string().into();
            let put = pb::PutRequest { key: "fan-out".into(), value, ..Default::default() };
            kv.put(put).await.map(drop)
        }
    })
    .await?;
    // Wait until all events have been delivered; that time counts towards the result.
    let expected = puts.count * watchers as u64;
    let until = Instant::now() + Duration::from_secs(60);
    while received.load(Ordering::Relaxed) < expected {
        ensure!(
            Instant::now() < until,
            "only {} of {expected} events arrived",
            received.load(Ordering::Relaxed)
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let took = begun.elapsed();
    drop(streams);
    // Closing the request side does not end a watch stream, so abort the readers.
    tasks.iter().for_each(|task| task.abort());
    let latencies = std::mem::take(&mut *latencies.lock().unwrap_or_else(PoisonError::into_inner));
    Ok(LoadResult { count: expected, took, latencies })
}
