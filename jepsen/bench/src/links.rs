//! Measures puts, reads, a snapshot transfer and a backup over low-bandwidth and high-latency
//! links.
//!
//! Each member's peer port sits behind a [`Relay`], while clients connect directly. For the
//! snapshot, a learner joins a single member, and we time how long it takes to catch up. The backup
//! also goes through a relay, using the `mainstayctl` or `etcdctl` in the server binary's
//! directory.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::{Plan, flags};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::cluster_client::ClusterClient;
use mainstay_proto::etcdserverpb::kv_client::KvClient;
use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;

use super::corpus::random_bytes;
use super::load::closed_loop;
use super::relay::{Link, Relay};
use super::subject::{get, put};
use super::{Bench, CostRow, NAMES};

pub(super) const LINK_CASE: &str = "links";

/// Returns `(name, link, MB of data for the snapshot and the backup)` for each link.
fn links() -> [(&'static str, Link, usize); 3] {
    [
        ("10 Mbit/s", Link::new(Some(1.25e6), Duration::ZERO), 10),
        ("10 ms round trip", Link::new(None, Duration::from_millis(10)), 200),
        ("100 ms round trip", Link::new(None, Duration::from_millis(100)), 200),
    ]
}

/// How long each put workload runs. Read workloads run half as long.
const LOAD_TIME: Duration = Duration::from_secs(3);

/// Timeout for a member to start or catch up, and for a backup.
const TIMEOUT: Duration = Duration::from_secs(60);

/// One server's results as `(label, value)` pairs.
type Results = Vec<(String, f64)>;

impl Bench {
    pub(super) async fn links(&mut self, directory: &Path) -> Result<()> {
        if !self.wants(LINK_CASE) || (self.options.quick && self.options.only.is_none()) {
            return Ok(());
        }
        for (index, (name, link, megabytes)) in links().iter().enumerate() {
            let mut both = Vec::new();
            let mut elections = Vec::new();
            let servers =
                [(&self.options.server, "mainstayctl"), (&self.options.reference, "etcdctl")];
            for (who, (server, tool)) in servers.into_iter().enumerate() {
                let own = directory.join(format!("link-{index}-{who}"));
                let context = || format!("{name}, {}", NAMES[who]);
                let (mut results, terms) =
                    puts(server, &own.join("puts"), link).await.with_context(context)?;
                results.extend(
                    transfers(server, tool, &own, link, *megabytes).await.with_context(context)?,
                );
                std::fs::remove_dir_all(own)?;
                both.push(results);
                elections.push(terms);
            }
            for ((what, ours), (_, theirs)) in both[0].iter().zip(&both[1]) {
                let fact = CostRow { what: format!("{name}: {what}"), values: [*ours, *theirs] };
                self.report_cost(fact);
            }
            self.notes.push(format!(
                "{name}: Mainstay had {} elections, and etcd had {}.",
                elections[0], elections[1]
            ));
        }
        Ok(())
    }
}

/// Starts a relay in front of the member's peer port, and makes the member advertise the relay's
/// address.
pub(super) fn put_behind_relay(plan: &mut Plan, link: &Link) -> Result<Relay> {
    let relay = Relay::start(plan.peer_url.trim_start_matches("http://"), link)?;
    plan.peer_url = format!("http://{}", relay.address);
    plan.arguments.retain(|flag| !flag.starts_with("--initial-advertise-peer-urls"));
    plan.arguments.extend(flags(&[("initial-advertise-peer-urls", &plan.peer_url)]));
    Ok(relay)
}

pub(super) async fn status(plan: &Plan) -> Result<pb::StatusResponse> {
    let mut client = MaintenanceClient::new(plan.endpoint.connect(Duration::from_secs(1)).await?);
    Ok(tokio::time::timeout(Duration::from_secs(1), client.status(pb::StatusRequest {}))
        .await??
        .into_inner())
}

/// Returns a put with an incompressible value.
fn large_put(key: String, bytes: usize) -> pb::PutRequest {
    pb::PutRequest { value: random_bytes(bytes), ..put(key) }
}

/// Measures puts at the leader and linearizable reads at a follower of a three-member cluster. Also
/// returns how many terms passed meanwhile, as a count of elections.
async fn puts(server: &Path, directory: &Path, link: &Link) -> Result<(Results, u64)> {
    let mut plans = Plan::cluster(server, directory, &[])?;
    let _relays =
        plans.iter_mut().map(|plan| put_behind_relay(plan, link)).collect::<Result<Vec<_>>>()?;
    let entries: Vec<_> = plans.iter().map(Plan::cluster_entry).collect();
    plans.iter_mut().for_each(|plan| plan.set_initial_cluster(&entries, "new"));
    let mut processes = plans.iter().map(Plan::start).collect::<Result<Vec<_>>>()?;
    let deadline = Instant::now() + TIMEOUT;
    let mut leader = None;
    for (plan, process) in plans.iter().zip(&mut processes) {
        plan.wait_until_ready(process, deadline, Duration::from_millis(50)).await?;
        let status = status(plan).await?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            leader = Some((plan, status.raft_term));
        }
    }
    let (leader, term) = leader.context("no leader")?;
    let kv = KvClient::new(leader.endpoint.connect(TIMEOUT).await?);
    let mut results = Results::new();
    let follower = plans.iter().find(|plan| plan.name != leader.name).context("no follower")?;
    let follower = KvClient::new(follower.endpoint.connect(TIMEOUT).await?);
    for in_flight in [1, 100] {
        let kv = follower.clone();
        let done = closed_loop(in_flight, LOAD_TIME / 2, move |_| {
            let mut kv = kv.clone();
            async move { kv.range(get("small", false)).await.map(drop) }
        });
        let name = format!("p50 of a follower's read, {in_flight} at a time, ms");
        results.push((name, f64::from(done.await?.percentile(0.5)) / 1e3));
    }
    let small = put("small".to_owned());
    let large = large_put("large".to_owned(), 1_400_000);
    for (size, request, many) in [("small", small, 100), ("1.4 MB", large, 2)] {
        for in_flight in [1, many] {
            let kv = kv.clone();
            let request = request.clone();
            let done = closed_loop(in_flight, LOAD_TIME, move |_| {
                let mut kv = kv.clone();
                let request = request.clone();
                async move { kv.put(request).await.map(drop) }
            });
            // Report a failure as NaN, so that the remaining measurements still run.
            let done = done
                .await
                .inspect_err(|error| eprintln!("{}: {size} puts: {error}", server.display()));
            results.push(if in_flight == 1 {
                (
                    format!("p50 of a {size} put, ms"),
                    done.map_or(f64::NAN, |done| f64::from(done.percentile(0.5)) / 1e3),
                )
            } else {
                (
                    format!("{size} puts, {many} at a time, ms per 100"),
                    done.map_or(f64::NAN, |done| 1e5 / done.rate()),
                )
            });
        }
    }
    Ok((results, status(leader).await?.raft_term - term))
}

/// Times a backup, and the snapshot transfer to a new learner.
async fn transfers(
    server: &Path,
    tool: &str,
    directory: &Path,
    link: &Link,
    megabytes: usize,
) -> Result<Results> {
    let short_log = flags(&[("snapshot-count", "10"), ("snapshot-catchup-entries", "2")]);
    let first = Plan::local("first", server, &directory.join("first"), &short_log)?;
    let _first = first.start_and_wait(TIMEOUT).await?;
    let channel = first.endpoint.connect(TIMEOUT).await?;
    let mut kv = KvClient::new(channel.clone());
    for number in 0..megabytes {
        kv.put(large_put(format!("large{number}"), 1_000_000)).await?;
    }
    let mut revision = 0;
    for _ in 0..30 {
        revision = kv
            .put(put("small".to_owned()))
            .await?
            .into_inner()
            .header
            .map_or(0, |header| header.revision);
    }
    tokio::time::sleep(Duration::from_secs(1)).await;

    let relay = Relay::start(&first.endpoint.address, link)?;
    let mut backup = tokio::process::Command::new(server.with_file_name(tool));
    backup.args(["--endpoints", &relay.address, "snapshot", "save"]).arg(directory.join("backup"));
    let began = Instant::now();
    let output = tokio::time::timeout(TIMEOUT, backup.kill_on_drop(true).output())
        .await?
        .with_context(|| tool.to_owned())?;
    ensure!(output.status.success(), "{tool}: {}", String::from_utf8_lossy(&output.stderr));
    let backup = began.elapsed();

    let mut second = Plan::local("second", server, &directory.join("second"), &short_log)?;
    let _relay = put_behind_relay(&mut second, link)?;
    second.set_initial_cluster(&[first.cluster_entry(), second.cluster_entry()], "existing");
    let add = pb::MemberAddRequest { peer_urls: vec![second.peer_url.clone()], is_learner: true };
    ClusterClient::new(channel).member_add(add).await?;
    let began = Instant::now();
    let _second = second.start()?;
    let has_all = |status: pb::StatusResponse| {
        status.header.is_some_and(|header| header.revision >= revision)
    };
    while !status(&second).await.is_ok_and(has_all) {
        ensure!(began.elapsed() < TIMEOUT, "the new member did not catch up in time");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let times = [("snapshot", began.elapsed()), ("backup", backup)];
    Ok(times
        .map(|(what, took)| (format!("{what} of {megabytes} MB, s"), took.as_secs_f64()))
        .into())
}
