//! The measured server or cluster of three, with a connection to it and its data.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::kv_client::KvClient;

use super::load::each;
use crate::channel::{Channel, mutual_tls};
use crate::process::{Plan, Process, flags, free_ports};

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
        Self::with_flags(binary, directory, &[]).await
    }

    /// Starts one server with further flags.
    pub async fn with_flags(binary: &Path, directory: &Path, extra: &[String]) -> Result<Self> {
        Self::start(Plan::single(binary, directory, &[quota(), extra.to_vec()].concat())?).await
    }

    /// Starts one server that demands mTLS from its clients, with the certificates of `scripts/certs`.
    pub async fn encrypted(
        binary: &Path,
        directory: &Path,
        certificates: &Path,
        extra: &[String],
    ) -> Result<Self> {
        let file = |name: &str| certificates.join(name);
        let mut plan = Plan::single(binary, directory, &[quota(), extra.to_vec()].concat())?;
        for argument in &mut plan.arguments {
            if argument.contains("client-urls") {
                *argument = argument.replace("http:", "https:");
            }
        }
        plan.arguments.extend(flags(&[
            ("cert-file", &file("server.crt").display().to_string()),
            ("key-file", &file("server.key").display().to_string()),
            ("trusted-ca-file", &file("ca.crt").display().to_string()),
            ("client-cert-auth", "true"),
        ]));
        plan.endpoint.tls =
            Some(mutual_tls(&file("ca.crt"), &file("client.crt"), &file("client.key"))?);
        Self::start(plan).await
    }

    async fn start(plan: Plan) -> Result<Self> {
        let (process, _) = plan.start_and_wait(Duration::from_secs(30)).await?;
        let channel = plan.endpoint.connect(Duration::from_secs(5)).await?;
        Ok(Self {
            processes: vec![process],
            directory: plan.log.with_file_name(""),
            plans: vec![plan],
            channel,
        })
    }

    /// Starts three members. The channel leads to the leader.
    pub async fn cluster(binary: &Path, directory: &Path) -> Result<Self> {
        Self::cluster_with(binary, directory, &[]).await
    }

    /// Starts three members with further flags. The first plan and the first process are the leader's.
    pub async fn cluster_with(binary: &Path, directory: &Path, extra: &[String]) -> Result<Self> {
        let ports = free_ports(6)?;
        let peers: Vec<_> =
            (0..3).map(|i| format!("m{i}=http://127.0.0.1:{}", ports[3 + i])).collect();
        let (mut plans, mut processes) = (Vec::new(), Vec::new());
        for i in 0..3 {
            let own = directory.join(format!("m{i}"));
            std::fs::create_dir_all(&own)?;
            let client = format!("http://127.0.0.1:{}", ports[i]);
            let peer = format!("http://127.0.0.1:{}", ports[3 + i]);
            let mut plan = Plan::single(binary, &own, &[])?;
            plan.endpoint = crate::channel::Endpoint::clear(&client);
            plan.arguments = flags(&[
                ("name", &format!("m{i}")),
                ("data-dir", &own.join("data").display().to_string()),
                ("listen-client-urls", &client),
                ("advertise-client-urls", &client),
                ("listen-peer-urls", &peer),
                ("initial-advertise-peer-urls", &peer),
                ("initial-cluster", &peers.join(",")),
                ("log-level", "warn"),
            ]);
            plan.arguments.extend([quota(), extra.to_vec()].concat());
            processes.push(plan.start()?);
            plans.push(plan);
        }
        let until = Instant::now() + Duration::from_secs(30);
        while !plans[0].answers().await {
            ensure!(
                Instant::now() < until,
                "no cluster after 30 s:\n{}",
                processes[0].last_words()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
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

    /// Returns the plan of a further member, and the URL with which it must be added first.
    pub fn newcomer(&self) -> Result<(Plan, String)> {
        let own = self.directory.join("newcomer");
        let mut plan = Plan::single(&self.plans[0].binary, &own, &quota())?;
        let flag = |plan: &Plan, name: &str| {
            let prefix = format!("--{name}=");
            plan.arguments.iter().find_map(|it| it.strip_prefix(&prefix).map(str::to_owned))
        };
        let peer = flag(&plan, "listen-peer-urls").context("a plan without a peer URL")?;
        let cluster = flag(&self.plans[0], "initial-cluster").context("a plan without members")?;
        plan.arguments.retain(|it| !it.starts_with("--initial-cluster="));
        plan.arguments.extend(flags(&[
            ("name", "newcomer"),
            ("initial-cluster", &format!("{cluster},newcomer={peer}")),
            ("initial-cluster-state", "existing"),
        ]));
        Ok((plan, peer))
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
        let answer = self.kv().range(get("none", false)).await?.into_inner();
        Ok(answer.header.map_or(0, |header| header.revision))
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
