//! The measured server or cluster of three, with a connection to it and its data.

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

/// One server, or a cluster of them, that is being measured.
pub(crate) struct Subject {
    /// The servers' processes.
    pub processes: Vec<Process>,
    /// How each process was started. The first one gets the load.
    pub plans: Vec<Plan>,
    channel: Channel,
    /// A directory for files of the load itself.
    pub directory: PathBuf,
}

impl Subject {
    /// Starts one server.
    pub(crate) async fn single(binary: &Path, directory: &Path) -> Result<Self> {
        Self::start(binary, directory, 1, &[]).await
    }

    /// Starts three members.
    pub(crate) async fn cluster(binary: &Path, directory: &Path) -> Result<Self> {
        Self::start(binary, directory, 3, &[]).await
    }

    /// Starts one member or three, through a launcher. The channel, the first plan and the first
    /// process are the leader's.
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
        for (place, plan) in plans.iter().enumerate() {
            plan.wait_until_ready(&mut processes[place], deadline, Duration::from_millis(50))
                .await?;
            let channel = plan.endpoint.connect(Duration::from_secs(5)).await?;
            let mut client = MaintenanceClient::new(channel);
            let status = client.status(pb::StatusRequest {}).await?.into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                leader = place;
            }
        }
        // The load goes to the leader, as with a client that balances well.
        plans.swap(0, leader);
        processes.swap(0, leader);
        let channel = plans[0].endpoint.connect(Duration::from_secs(5)).await?;
        Ok(Self { processes, plans, channel, directory: directory.to_owned() })
    }

    /// Fills the first segment of the WAL, which has 64 MB in both servers. Its syncs allocate
    /// blocks, so they are not typical. Then lets the servers finish their background work.
    pub(crate) async fn warm_up(&self) -> Result<()> {
        let large = |key| pb::PutRequest { value: random_bytes(10_000), ..put(key) };
        self.fill("warm-up", 7_000, large).await?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        Ok(())
    }

    /// Starts the first member again, after it has ended or was told to. Returns the time until it
    /// is ready.
    pub(crate) async fn restart(&mut self, limit: Duration) -> Result<Duration> {
        self.processes[0].kill();
        let (process, took) = self.plans[0].start_and_wait(limit).await?;
        self.processes[0] = process;
        self.channel = self.plans[0].endpoint.connect(Duration::from_secs(5)).await?;
        Ok(took)
    }

    /// Adds a learner without starting it. Returns its id and its plan.
    pub(crate) async fn plan_learner(&self, name: &str, directory: &Path) -> Result<(u64, Plan)> {
        let mut plan = Plan::local(name, &self.plans[0].binary, directory, &quota())?;
        let entries: Vec<_> = self.plans.iter().chain([&plan]).map(Plan::cluster_entry).collect();
        plan.set_initial_cluster(&entries, "existing");
        let add = pb::MemberAddRequest { peer_urls: vec![plan.peer_url.clone()], is_learner: true };
        let added = ClusterClient::new(self.channel.clone()).member_add(add).await?;
        Ok((added.into_inner().member.context("no member")?.id, plan))
    }

    /// Adds a learner, and returns the time until it has the data. Then removes it again.
    pub(crate) async fn add_learner(
        &self,
        directory: &Path,
        launcher: &[String],
    ) -> Result<Duration> {
        let (id, mut plan) = self.plan_learner("newcomer", directory).await?;
        plan.launcher = launcher.to_vec();
        let (revision, begun) = (self.revision().await?, Instant::now());
        let mut process = plan.start()?;
        loop {
            let may_succeed = process.runs() && begun.elapsed() < LEARNER_LIMIT;
            ensure!(may_succeed, "the new member did not get the data\n{}", process.log_tail());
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

    /// Returns the CPU time of all its processes so far.
    pub(crate) fn cpu(&self) -> Duration {
        self.processes.iter().map(Process::cpu).sum()
    }

    /// Returns a client on the one connection.
    pub(crate) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// The store's revision.
    pub(crate) async fn revision(&self) -> Result<i64> {
        let response = self.kv().range(get("none", false)).await?.into_inner();
        Ok(response.header.map_or(0, |header| header.revision))
    }

    /// Returns a client for maintenance on the one connection.
    pub(crate) fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Returns the status of the member that gets the load.
    pub(crate) async fn status(&self) -> Result<pb::StatusResponse> {
        Ok(self.maintenance().status(pb::StatusRequest {}).await?.into_inner())
    }

    /// Compacts the whole history, and waits until it is removed.
    pub(crate) async fn compact(&self) -> Result<()> {
        let revision = self.revision().await?;
        self.kv().compact(pb::CompactionRequest { revision, physical: true }).await?;
        Ok(())
    }

    /// Writes `count` keys. `make` turns each key into its put.
    pub(crate) async fn fill(
        &self,
        prefix: &str,
        count: u64,
        make: fn(String) -> pb::PutRequest,
    ) -> Result<()> {
        let puts = (0..count).map(|number| make(list_key(prefix, number)));
        self.load(puts.map(|put| (put.key, Some(put.value)))).await
    }

    /// Writes quickly, in txns of up to 100 writes.
    pub(crate) async fn load(&self, writes: impl Iterator<Item = Write>) -> Result<()> {
        self.replay(writes, 100).await
    }

    /// Writes in txns of up to `per_txn` writes. Several are in flight, but the writes of each key
    /// keep their order.
    pub(crate) async fn replay(
        &self,
        writes: impl Iterator<Item = Write>,
        per_txn: usize,
    ) -> Result<()> {
        let (mut writes, mut open, mut keys) = (writes.peekable(), JoinSet::new(), HashSet::new());
        while writes.peek().is_some() {
            let (mut txn, mut bytes) = (pb::TxnRequest::default(), 0);
            while txn.success.len() < per_txn
                && bytes < TXN_BYTES
                && let Some((key, value)) = writes.next_if(|(key, _)| keys.insert(key.clone()))
            {
                bytes += value.as_ref().map_or(0, Bytes::len);
                txn.success.push(write_op(key, value));
            }
            // An empty txn means that the next key may still be in flight.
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

/// The longest wait for a new member.
const LEARNER_LIMIT: Duration = Duration::from_secs(900);

/// A txn ends after this many bytes of values. etcd keeps thousands of txns in its log and in
/// memory.
const TXN_BYTES: usize = 64_000;

/// Returns a reading once it has not changed for a second. After two minutes, it returns the latest
/// one.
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

/// Both servers get enough space for everything that is written here.
pub(crate) fn quota() -> Vec<String> {
    flags(&[("quota-backend-bytes", &(32_u64 << 30).to_string())])
}

/// A read of one key.
pub(crate) fn get(key: impl Into<Bytes>, serializable: bool) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), serializable, ..Default::default() }
}

/// The size of each value.
static VALUE_BYTES: OnceLock<usize> = OnceLock::new();

/// Sets the size of all values. Call it before the first put.
pub(crate) fn set_value_bytes(bytes: usize) {
    VALUE_BYTES.set(bytes).expect("nobody has used a value yet");
}

/// A put of a new random value.
pub(crate) fn put(key: String) -> pb::PutRequest {
    let value = random_bytes(*VALUE_BYTES.get().expect("the size of values is known"));
    pb::PutRequest { key: key.into(), value, ..Default::default() }
}

/// Returns a key of 37 bytes. The keys are not written in their own order.
pub(crate) fn list_key(prefix: &str, number: u64) -> String {
    let mixed = number.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31);
    format!("/registry/{prefix}/{mixed:016x}{}", "0".repeat(10 - prefix.len()))
}
