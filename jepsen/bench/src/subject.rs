//! Starts the server or cluster under test, and fills it with data.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use harness::{Channel, Plan, Process, flags};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::cluster_client::ClusterClient;
use mainstay_proto::etcdserverpb::kv_client::KvClient;
use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use mainstay_proto::etcdserverpb::request_op::Request;
use tokio::task::JoinSet;

use super::corpus::{Write, random_bytes};

/// A running server or cluster under test.
pub(crate) struct Subject {
    /// In the same order as `plans`.
    pub processes: Vec<Process>,
    /// Index 0 is the member that was the leader at startup. `channel` is connected to it.
    pub plans: Vec<Plan>,
    channel: Channel,
    /// The parent of the members' directories. Cases may put their own files here.
    pub directory: PathBuf,
}

impl Subject {
    pub(crate) async fn single(binary: &Path, directory: &Path) -> Result<Self> {
        Self::start(binary, directory, 1, &[]).await
    }

    /// Starts three members.
    pub(crate) async fn cluster(binary: &Path, directory: &Path) -> Result<Self> {
        Self::start(binary, directory, 3, &[]).await
    }

    /// Starts one member if `members` is 1, and three otherwise. `launcher` is a command prefix for
    /// each member, for example to put it in a cgroup.
    pub(crate) async fn start(
        binary: &Path,
        directory: &Path,
        members: usize,
        launcher: &[String],
    ) -> Result<Self> {
        let mut plans = match members {
            1 => vec![Plan::single(binary, directory, &quota())?],
            _ => Plan::cluster(binary, directory, &quota())?,
        };
        plans.iter_mut().for_each(|plan| plan.launcher = launcher.to_vec());
        Self::launch(plans, directory).await
    }

    /// Starts the members of a new cluster, and waits until they are ready.
    pub(crate) async fn launch(mut plans: Vec<Plan>, directory: &Path) -> Result<Self> {
        let mut processes = plans.iter().map(Plan::start).collect::<Result<Vec<_>>>()?;
        let deadline = Instant::now() + Duration::from_secs(30);

        let mut leader = 0;
        for (index, plan) in plans.iter().enumerate() {
            plan.wait_until_ready(&mut processes[index], deadline, Duration::from_millis(50))
                .await?;
            let channel = plan.endpoint.connect(Duration::from_secs(5)).await?;
            let mut client = MaintenanceClient::new(channel);
            let status = client.status(pb::StatusRequest {}).await?.into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                leader = index;
            }
        }
        // Send the load to the leader, so that results do not depend on who won the election.
        plans.swap(0, leader);
        processes.swap(0, leader);
        let channel = plans[0].endpoint.connect(Duration::from_secs(5)).await?;
        Ok(Self { processes, plans, channel, directory: directory.to_owned() })
    }

    /// Fills the first WAL segment (64 MB in both servers), whose fsyncs are untypical because they
    /// allocate blocks. Then waits for background work to finish.
    pub(crate) async fn warm_up(&self) -> Result<()> {
        let large = |key| pb::PutRequest { value: random_bytes(10_000), ..put(key) };
        self.fill("warm-up", 7_000, large).await?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        Ok(())
    }

    /// Kills member 0 if it is still running, and restarts it. Returns how long it took to become
    /// ready.
    pub(crate) async fn restart(&mut self, timeout: Duration) -> Result<Duration> {
        self.processes[0].kill();
        let (process, took) = self.plans[0].start_and_wait(timeout).await?;
        self.processes[0] = process;
        self.channel = self.plans[0].endpoint.connect(Duration::from_secs(5)).await?;
        Ok(took)
    }

    /// Adds a learner to the membership without starting it. Returns its member ID and its plan.
    pub(crate) async fn plan_learner(&self, name: &str, directory: &Path) -> Result<(u64, Plan)> {
        let mut plan = Plan::local(name, &self.plans[0].binary, directory, &quota())?;
        let entries: Vec<_> = self.plans.iter().chain([&plan]).map(Plan::cluster_entry).collect();
        plan.set_initial_cluster(&entries, "existing");
        let add = pb::MemberAddRequest { peer_urls: vec![plan.peer_url.clone()], is_learner: true };
        let added = ClusterClient::new(self.channel.clone()).member_add(add).await?;
        Ok((added.into_inner().member.context("no member")?.id, plan))
    }

    /// Adds and starts a learner, and returns how long it takes to reach the current revision. The
    /// learner is removed again afterwards.
    pub(crate) async fn add_learner(
        &self,
        directory: &Path,
        launcher: &[String],
    ) -> Result<Duration> {
        let (id, mut plan) = self.plan_learner("newcomer", directory).await?;
        plan.launcher = launcher.to_vec();
        let revision = self.revision().await?;
        let begun = Instant::now();
        let mut process = plan.start()?;
        loop {
            let may_succeed = process.runs() && begun.elapsed() < CATCH_UP_TIMEOUT;
            ensure!(may_succeed, "the new member did not catch up\n{}", process.log_tail());
            tokio::time::sleep(Duration::from_millis(50)).await;
            // After a large snapshot, etcd rejects its own first proposal until it has applied
            // another entry.
            self.kv().put(put("compact_rev_key".into())).await?;
            let Ok(channel) = plan.endpoint.connect(Duration::from_secs(1)).await else { continue };
            let mut client = MaintenanceClient::new(channel);
            let status = tokio::time::timeout(
                Duration::from_millis(200),
                client.status(pb::StatusRequest {}),
            );
            let Ok(Ok(status)) = status.await else { continue };
            if status.into_inner().header.is_some_and(|header| header.revision >= revision) {
                break;
            }
        }
        let took = begun.elapsed();
        ClusterClient::new(self.channel.clone())
            .member_remove(pb::MemberRemoveRequest { id })
            .await?;
        Ok(took)
    }

    /// Returns the total CPU time of all members so far.
    pub(crate) fn cpu(&self) -> Duration {
        self.processes.iter().map(Process::cpu).sum()
    }

    pub(crate) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(crate) async fn revision(&self) -> Result<i64> {
        let response = self.kv().range(get("none", false)).await?.into_inner();
        Ok(response.header.map_or(0, |header| header.revision))
    }

    pub(crate) fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(crate) async fn status(&self) -> Result<pb::StatusResponse> {
        Ok(self.maintenance().status(pb::StatusRequest {}).await?.into_inner())
    }

    /// Compacts up to the current revision, and waits until the old revisions are physically
    /// removed.
    pub(crate) async fn compact(&self) -> Result<()> {
        let revision = self.revision().await?;
        self.kv().compact(pb::CompactionRequest { revision, physical: true }).await?;
        Ok(())
    }

    /// Writes `count` keys under `/registry/{prefix}/`, using `make` to build each put.
    pub(crate) async fn fill(
        &self,
        prefix: &str,
        count: u64,
        make: fn(String) -> pb::PutRequest,
    ) -> Result<()> {
        let puts = (0..count).map(|number| make(list_key(prefix, number)));
        self.load(puts.map(|put| (put.key, Some(put.value)))).await
    }

    /// Bulk-loads `writes` in transactions of up to 100 operations.
    pub(crate) async fn load(&self, writes: impl Iterator<Item = Write>) -> Result<()> {
        self.replay(writes, 100).await
    }

    /// Applies `writes` in transactions of up to `per_txn` operations, with up to 16 transactions
    /// in flight. Writes to the same key stay in order.
    pub(crate) async fn replay(
        &self,
        writes: impl Iterator<Item = Write>,
        per_txn: usize,
    ) -> Result<()> {
        let mut writes = writes.peekable();
        let mut open = JoinSet::new();
        let mut keys = HashSet::new();
        while writes.peek().is_some() {
            let mut txn = pb::TxnRequest::default();
            let mut bytes = 0;
            while txn.success.len() < per_txn
                && bytes < TXN_BYTES
                && let Some((key, value)) = writes.next_if(|(key, _)| keys.insert(key.clone()))
            {
                bytes += value.as_ref().map_or(0, Bytes::len);
                txn.success.push(write_op(key, value));
            }
            // The txn is empty if the next key is already in `keys`, which means that an earlier
            // write to it may still be in flight.
            let must_drain = txn.success.is_empty() || keys.len() > 50_000;
            if !txn.success.is_empty() {
                let mut kv = self.kv();
                open.spawn(async move { kv.txn(txn).await.map(drop) });
            }
            while (must_drain || open.len() >= 16)
                && let Some(done) = open.join_next().await
            {
                done??;
            }
            if must_drain {
                keys.clear();
            }
        }
        Ok(open.join_all().await.into_iter().collect::<Result<_, _>>()?)
    }
}

/// Builds a put, or a delete if `value` is `None`.
fn write_op(key: Bytes, value: Option<Bytes>) -> pb::RequestOp {
    let request = match value {
        Some(value) => Request::RequestPut(pb::PutRequest { key, value, ..Default::default() }),
        None => Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
    };
    pb::RequestOp { request: Some(request) }
}

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(900);

/// A transaction is closed once its values reach this size. We keep transactions small because etcd
/// holds thousands of them in its log and in memory.
const TXN_BYTES: usize = 64_000;

/// Polls `read` every second until two consecutive results are equal, or for at most two minutes.
/// Returns the last result.
pub(crate) async fn until_steady<T: PartialEq>(read: impl AsyncFn() -> Result<T>) -> Result<T> {
    let mut last = read().await?;
    for _ in 0..120 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        if std::mem::replace(&mut last, read().await?) == last {
            break;
        }
    }
    Ok(last)
}

/// Returns the flag for a 32 GiB quota, which no case reaches.
pub(crate) fn quota() -> Vec<String> {
    flags(&[("quota-backend-bytes", &(32_u64 << 30).to_string())])
}

pub(crate) fn get(key: impl Into<Bytes>, serializable: bool) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), serializable, ..Default::default() }
}

static VALUE_BYTES: OnceLock<usize> = OnceLock::new();

/// Sets the value size for [`put`]. Must be called exactly once, before the first put.
pub(crate) fn set_value_bytes(bytes: usize) {
    VALUE_BYTES.set(bytes).expect("the value size is set only once");
}

/// Builds a put with a fresh random value of `--value-bytes` bytes.
pub(crate) fn put(key: String) -> pb::PutRequest {
    let value = random_bytes(*VALUE_BYTES.get().expect("the size of values is known"));
    pb::PutRequest { key: key.into(), value, ..Default::default() }
}

/// Returns a 37-byte key; `prefix` may have at most 10 bytes. Consecutive numbers give keys in
/// scattered order.
pub(crate) fn list_key(prefix: &str, number: u64) -> String {
    let mixed = number.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31);
    format!("/registry/{prefix}/{mixed:016x}{}", "0".repeat(10 - prefix.len()))
}
