//! The measured server or cluster of three, with a connection to it and its data.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use harness::{Channel, Plan, Process, flags};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::kv_client::KvClient;

use super::load::each;

/// One server, or a cluster of them, that is being measured.
pub struct Subject {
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
    pub async fn single(binary: &Path, directory: &Path) -> Result<Self> {
        let plan = Plan::single(binary, directory, &quota())?;
        let (process, _) = plan.start_and_wait(Duration::from_secs(30)).await?;
        let channel = plan.endpoint.connect(Duration::from_secs(5)).await?;
        Ok(Self {
            processes: vec![process],
            directory: plan.log.with_file_name(""),
            plans: vec![plan],
            channel,
        })
    }

    /// Starts three members. The channel, the first plan and the first process are the leader's.
    pub async fn cluster(binary: &Path, directory: &Path) -> Result<Self> {
        let mut plans = Plan::cluster(binary, directory, &quota())?;
        let mut processes = plans.iter().map(Plan::start).collect::<Result<Vec<_>>>()?;
        let deadline = Instant::now() + Duration::from_secs(30);
        plans[0].wait_until_ready(&mut processes[0], deadline, Duration::from_millis(50)).await?;
        let mut leader = 0;
        for (place, plan) in plans.iter().enumerate() {
            let channel = plan.endpoint.connect(Duration::from_secs(5)).await?;
            let mut client = pb::maintenance_client::MaintenanceClient::new(channel);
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

    /// Returns the plan of a further member, which must be added to the cluster before it starts.
    pub fn newcomer(&self) -> Result<Plan> {
        let own = self.directory.join("newcomer");
        let mut plan = Plan::local("newcomer", &self.plans[0].binary, &own, &quota())?;
        let entries: Vec<_> = self.plans.iter().chain([&plan]).map(Plan::cluster_entry).collect();
        plan.set_initial_cluster(&entries, "existing");
        Ok(plan)
    }

    /// Returns the CPU time of all its processes so far.
    pub fn cpu(&self) -> Duration {
        self.processes.iter().map(Process::cpu).sum()
    }

    /// Returns a client on the one connection.
    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// Returns `host:port` of the member that gets the load.
    pub fn address(&self) -> &str {
        &self.plans[0].endpoint.address
    }

    /// The store's revision.
    pub async fn revision(&self) -> Result<i64> {
        let response = self.kv().range(get("none", false)).await?.into_inner();
        Ok(response.header.map_or(0, |header| header.revision))
    }

    /// Writes `count` keys in txns of 100. `make` turns each key into its put.
    pub async fn fill(
        &self,
        prefix: &'static str,
        count: u64,
        make: fn(String) -> pb::PutRequest,
    ) -> Result<()> {
        let kv = self.kv();
        each(count / 100, 16, move |hundred| {
            let mut kv = kv.clone();
            let puts = (0..100).map(|place| pb::RequestOp {
                request: Some(pb::request_op::Request::RequestPut(make(list_key(
                    prefix,
                    hundred * 100 + place,
                )))),
            });
            let txn = pb::TxnRequest { success: puts.collect(), ..Default::default() };
            async move { kv.txn(txn).await.map(drop) }
        })
        .await
    }
}

/// Both servers get enough space for everything that is written here.
fn quota() -> Vec<String> {
    flags(&[("quota-backend-bytes", "8589934592")])
}

/// A read of one key.
pub fn get(key: impl Into<Bytes>, serializable: bool) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), serializable, ..Default::default() }
}

/// The value of all puts.
static VALUE: OnceLock<Bytes> = OnceLock::new();

/// Sets the size of the value that all later puts have. Call it before the first put.
pub fn set_value_bytes(bytes: usize) {
    let text = b"twenty-four bytes long..";
    let value: Vec<u8> = text.iter().copied().cycle().take(bytes).collect();
    VALUE.set(value.into()).expect("nobody has used a value yet");
}

/// A put of the value.
pub fn put(key: String) -> pb::PutRequest {
    let value = VALUE.get().expect("the size of values is known").clone();
    pb::PutRequest { key: key.into(), value, ..Default::default() }
}

/// Returns a key of 37 bytes. The keys are not written in their own order.
pub fn list_key(prefix: &str, number: u64) -> String {
    let mixed = number.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31);
    format!("/registry/{prefix}/{mixed:016x}{}", "0".repeat(10 - prefix.len()))
}
