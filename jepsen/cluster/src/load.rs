//! Runs the clients and watchers of one cluster, and checks their history.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::BufWriter;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use checker::history::{self, Record, What};
use checker::op::Reply;
use checker::verdict::{FinalState, Verdict};
use checker::wire;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::kv_client::KvClient;
use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::task::JoinHandle;

use super::client::{Client, Recorder};
use super::members::{Members, name};
use super::outcome::Finding;
use super::watcher;
use super::workload::{Workload, lists, prefix, update};

/// How long a healthy cluster may take for any step. It is generous because the machine may be
/// busy.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The running clients and watchers.
pub(crate) struct Load {
    pub recorder: Recorder,
    workloads: Vec<Workload>,
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<Vec<Finding>>>,
    last_revision: tokio::sync::watch::Sender<i64>,
    watchers: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts one client for each workload, and three watchers.
    pub(crate) fn start(
        members: &Members,
        workloads: Vec<Workload>,
        pace: Duration,
        seed: u64,
    ) -> Result<Self> {
        let recorder = Recorder::new();
        let stop = Arc::<AtomicBool>::default();
        let mut clients = Vec::new();
        for (process, workload) in (0..).zip(&workloads) {
            let mut endpoints = members.endpoints();
            if *workload == Workload::Gateway {
                // The gateway rejects certificates that name a user.
                let tls = members.authority.client("gateway", None)?;
                endpoints.iter_mut().for_each(|endpoint| endpoint.tls = Some(tls.clone()));
            }
            let mut client = Client::new(process, endpoints, seed, recorder.clone());
            client.pace = pace;
            client.stop = stop.clone();
            clients.push(tokio::spawn(workload.run(client)));
        }
        let (last_revision, last) = tokio::sync::watch::channel(0);
        let watch =
            |process| watcher::watch(process, members.endpoints(), recorder.clone(), last.clone());
        let watchers = (1_000..1_003).map(watch).map(tokio::spawn).collect();
        Ok(Self { recorder, workloads, stop, clients, last_revision, watchers })
    }

    /// Stops the clients, and returns the violations that they detected themselves.
    pub(crate) async fn stop(&mut self) -> Result<Vec<Finding>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut findings = Vec::new();
        for client in self.clients.drain(..) {
            findings.extend(client.await?);
        }
        Ok(findings)
    }

    /// Waits until all leases have expired, every member has accepted a write and the watchers have
    /// caught up. Returns each member's final state.
    pub(crate) async fn finish(&mut self, members: &Members) -> Result<Vec<FinalState>> {
        let mut client = Client::new(999, members.endpoints(), 0, self.recorder.clone());
        let mut revision = 0;
        for place in members.places() {
            client.pin(place);
            let closed = eventually(async || close(&mut client).await).await;
            revision = closed.with_context(|| format!("{} at the end", name(place)))?;
        }
        self.last_revision.send_replace(revision);
        for watcher in self.watchers.drain(..) {
            let ended = tokio::time::timeout(TIMEOUT, watcher).await;
            ended.context("a watcher does not get the last event")??;
        }
        eventually(async || final_states(members).await).await
    }

    /// Returns the workloads that never had a successful request, and so have tested nothing.
    pub(crate) fn idle(&self, records: &[Record]) -> Vec<Workload> {
        let completed = records.iter().filter(|record| matches!(record.what, What::Ok(_)));
        let completed: BTreeSet<_> = completed.map(|record| record.process).collect();
        let idle = (0..).zip(&self.workloads).filter(|(process, _)| !completed.contains(process));
        idle.map(|(_, workload)| *workload).filter(|it| !matches!(it, Workload::Probe(_))).collect()
    }
}

/// Writes the history to `history.jsonl` in `directory`, and runs all checks on it.
pub(crate) fn judge(
    records: &[Record],
    options: &checker::Options,
    directory: &Path,
) -> Result<Verdict> {
    history::write(BufWriter::new(File::create(directory.join("history.jsonl"))?), records)?;
    let mut verdict = checker::check(records, options);
    verdict.violations.extend(lists::check(records).into_iter().take(options.violations_max));
    verdict.violations.extend(watcher::check(records).into_iter().take(options.violations_max));
    Ok(verdict)
}

/// Retries `attempt` until it succeeds, or returns its last error after [`TIMEOUT`].
pub(crate) async fn eventually<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let until = Instant::now() + TIMEOUT;
    loop {
        let result = tokio::time::timeout(TIMEOUT / 4, attempt()).await;
        let result = result.context("no response").and_then(|result| result);
        if result.is_ok() || Instant::now() > until {
            return result;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Checks that no leased key remains, reads the set, and makes a final write, whose revision it
/// returns.
async fn close(client: &mut Client) -> Result<i64> {
    let leased = client.run(prefix("session")).await.context("a read fails")?;
    ensure!(
        matches!(&leased, Reply::Range(range) if range.kvs.is_empty()),
        "leases remain: {leased:?}"
    );
    client.run(prefix("set")).await.context("a read fails")?;
    let write = update(&format!("/closing/{}", client.unique()).into(), 0, client.fresh());
    Ok(client.run(write).await.context("a write fails")?.header().revision)
}

/// Reads every member's keys and hash, all at the same revision.
async fn final_states(members: &Members) -> Result<Vec<FinalState>> {
    let mut states = Vec::new();
    let mut revision = 0;
    for place in members.places() {
        let channel = members.plans[place].endpoint.connect(Duration::from_secs(5)).await?;
        let all = pb::RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            revision,
            ..Default::default()
        };
        let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let range = kv.range(all).await?.into_inner();
        if revision == 0 {
            revision = range.header.map_or(0, |header| header.revision);
        }
        let hash = MaintenanceClient::new(channel)
            .hash_kv(pb::HashKvRequest { revision })
            .await?
            .into_inner();
        states.push(FinalState {
            node: place as u64 + 1,
            revision,
            compact_revision: hash.compact_revision,
            hash: Some(hash.hash),
            kvs: Some(range.kvs.iter().map(wire::key_value).collect()),
        });
    }
    Ok(states)
}
