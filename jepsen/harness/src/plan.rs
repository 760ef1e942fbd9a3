//! Starts a server and waits until it is ready.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use mainstay_proto::etcdserverpb::RangeRequest;
use mainstay_proto::etcdserverpb::kv_client::KvClient;

use crate::channel::Endpoint;
use crate::flags::{client_flags, flags, peer_flags};
use crate::ports::free_ports;
use crate::process::{Process, command};

/// How to start (and restart) a server.
#[derive(Clone)]
pub struct Plan {
    /// A command prefix, such as `env A=1`. It must exec the binary rather than fork it, so that
    /// signals reach the server.
    pub launcher: Vec<String>,
    pub binary: PathBuf,
    pub arguments: Vec<String>,
    /// The file to which stdout and stderr are appended.
    pub log: PathBuf,
    /// The member's name.
    pub name: String,
    pub endpoint: Endpoint,
    pub peer_url: String,
}

impl Plan {
    /// Plans a cluster of one member, as [`Plan::local`] does.
    pub fn single(binary: &Path, directory: &Path, extra: &[String]) -> Result<Self> {
        Self::local("default", binary, directory, extra)
    }

    /// Plans a member on free loopback ports, without TLS. Its data and its log are under
    /// `directory`. It is the only member of its cluster, unless [`Plan::set_initial_cluster`] adds
    /// others.
    pub fn local(name: &str, binary: &Path, directory: &Path, extra: &[String]) -> Result<Self> {
        std::fs::create_dir_all(directory)?;
        let ports = free_ports(2)?;
        let [client_url, peer_url] = [0, 1].map(|i| format!("http://127.0.0.1:{}", ports[i]));
        let arguments = [
            client_flags(&directory.join("data").display().to_string(), &client_url),
            peer_flags(name, &peer_url),
            flags(&[("initial-cluster", &format!("{name}={peer_url}")), ("log-level", "warn")]),
            extra.to_vec(),
        ];
        Ok(Self {
            launcher: Vec::new(),
            binary: binary.to_owned(),
            arguments: arguments.concat(),
            log: directory.join("log"),
            name: name.to_owned(),
            endpoint: Endpoint::plaintext(&client_url),
            peer_url,
        })
    }

    /// Plans a new cluster of three members, as [`Plan::local`] does.
    pub fn cluster(binary: &Path, directory: &Path, extra: &[String]) -> Result<Vec<Self>> {
        let plan = |name| Self::local(name, binary, &directory.join(name), extra);
        let mut plans = ["m0", "m1", "m2"].into_iter().map(plan).collect::<Result<Vec<_>>>()?;
        let entries: Vec<_> = plans.iter().map(Self::cluster_entry).collect();
        plans.iter_mut().for_each(|plan| plan.set_initial_cluster(&entries, "new"));
        Ok(plans)
    }

    /// Returns this member's entry in `--initial-cluster`.
    pub fn cluster_entry(&self) -> String {
        format!("{}={}", self.name, self.peer_url)
    }

    /// Sets the initial cluster and its state, which is `new` or `existing`.
    pub fn set_initial_cluster(&mut self, entries: &[String], state: &str) {
        self.arguments.retain(|flag| !flag.starts_with("--initial-cluster"));
        let cluster = entries.join(",");
        self.arguments
            .extend(flags(&[("initial-cluster", &cluster), ("initial-cluster-state", state)]));
    }

    /// Starts the process, which may not be ready yet.
    pub fn start(&self) -> Result<Process> {
        Process::spawn(command(&self.launcher, &self.binary).args(&self.arguments), &self.log)
            .with_context(|| format!("{} does not start", self.binary.display()))
    }

    /// Starts the process and waits until it is ready, at most for `limit`. Returns the process and
    /// its startup time.
    pub async fn start_and_wait(&self, limit: Duration) -> Result<(Process, Duration)> {
        let mut process = self.start()?;
        let started = process.started();
        self.wait_until_ready(&mut process, started + limit, Duration::from_millis(5)).await?;
        Ok((process, started.elapsed()))
    }

    /// Polls this plan's process until it is ready. Fails if the process exits or the deadline
    /// passes.
    pub async fn wait_until_ready(
        &self,
        process: &mut Process,
        deadline: Instant,
        interval: Duration,
    ) -> Result<()> {
        while !self.is_ready().await {
            let binary = self.binary.display();
            let address = &self.endpoint.address;
            if let Some(status) = process.exit_status()? {
                bail!("{binary} at {address} has exited: {status}\n{}", process.log_tail());
            }
            if Instant::now() > deadline {
                bail!("{binary} at {address} did not become ready in time\n{}", process.log_tail());
            }
            tokio::time::sleep(interval).await;
        }
        Ok(())
    }

    /// Returns `true` if the server answers a linearizable read.
    pub async fn is_ready(&self) -> bool {
        let limit = Duration::from_secs(2);
        let Ok(channel) = self.endpoint.connect(limit).await else { return false };
        let request = RangeRequest { key: "health".into(), ..RangeRequest::default() };
        let mut client = KvClient::new(channel);
        matches!(tokio::time::timeout(limit, client.range(request)).await, Ok(Ok(_)))
    }
}
