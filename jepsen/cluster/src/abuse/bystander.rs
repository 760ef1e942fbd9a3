//! A well-behaved client, of which each member has one. It never retries, so every error is
//! counted.
//!
//! It issues puts and gets at a fixed rate (open loop), watches its own key, renews a lease and
//! probes `/health`. Everything but the probes shares one connection.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use harness::Channel;
use mainstay_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::tokio_stream::{self, StreamExt};

use super::report::{Kind, Report};
use super::{Access, User};

/// The time between a put and a get.
const PERIOD: Duration = Duration::from_millis(25);
/// The timeout of each request, which matches the default of `etcdctl`.
const DEADLINE: Duration = Duration::from_secs(5);
/// The lease TTL in seconds. Like etcd's client, we renew after a third of it.
const TTL: u64 = 5;

/// The client's state, which survives reconnects.
pub(crate) struct Bystander {
    access: Arc<Access>,
    report: Arc<Report>,
    key: Bytes,
    /// The revision of the newest acknowledged put.
    written: AtomicI64,
    /// The revision of the newest watch event.
    watched_revision: AtomicI64,
    /// The key's version in the newest watch event, or -1 if a compaction made us miss events.
    watched_version: AtomicI64,
    /// The lease ID, or 0 if we have no lease.
    lease: AtomicI64,
}

impl Bystander {
    pub(crate) fn new(access: Arc<Access>, report: Arc<Report>) -> Arc<Self> {
        let key = format!("bystander/{}", access.name).into();
        let (written, watched_revision, watched_version, lease) = Default::default();
        Arc::new(Self { access, report, key, written, watched_revision, watched_version, lease })
    }

    /// Returns `true` once the client has a lease and has received a watch event.
    pub(crate) fn is_ready(&self) -> bool {
        self.lease.load(Relaxed) != 0 && self.watched_revision.load(Relaxed) != 0
    }

    /// Uses the member until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let sessions = async {
            loop {
                let Err(error) = self.session().await;
                self.fail(&error);
                sleep(Duration::from_millis(200)).await;
            }
        };
        let probes = async {
            loop {
                self.measure(Kind::Health, self.probe()).await;
                sleep(Duration::from_millis(500)).await;
            }
        };
        tokio::join!(sessions, probes);
    }

    /// Waits long enough for pending requests and the lease to time out, and then reports an error
    /// if the watch hasn't delivered every put acknowledged before the wait.
    pub(crate) async fn finish(&self) {
        let written = self.written.load(Relaxed);
        sleep(DEADLINE).await;
        if self.watched_revision.load(Relaxed) < written {
            self.fail(&anyhow!("watch: it has not reported the last puts"));
        }
    }

    /// Uses one connection until its lease stream or its watch stream fails.
    async fn session(self: &Arc<Self>) -> Result<Infallible> {
        let channel = self.access.connect(User::Bystander).await.context("connect")?;
        tokio::select! {
            biased;
            ended = self.renew(channel.clone()) => ended.context("lease"),
            ended = self.watch(channel.clone()) => ended.context("watch"),
            never = self.puts_and_gets(channel) => Ok(never),
        }
    }

    async fn puts_and_gets(self: &Arc<Self>, channel: Channel) -> Infallible {
        let mut ticks = interval(PERIOD);
        let mut requests = JoinSet::new();
        loop {
            for kind in [Kind::Put, Kind::Get] {
                ticks.tick().await;
                while requests.try_join_next().is_some() {}
                let this = self.clone();
                let kv = KvClient::new(channel.clone());
                requests.spawn(async move {
                    match kind {
                        Kind::Put => this.measure(kind, this.put(kv)).await,
                        _ => this.measure(kind, this.get(kv)).await,
                    }
                });
            }
        }
    }

    async fn put(&self, mut kv: KvClient<Channel>) -> Result<()> {
        let request = pb::PutRequest {
            key: self.key.clone(),
            value: "a small value".into(),
            ..Default::default()
        };
        let header = kv.put(request).await?.into_inner().header.context("no header")?;
        self.written.fetch_max(header.revision, Relaxed);
        self.report.saw_term(header.raft_term);
        Ok(())
    }

    async fn get(&self, mut kv: KvClient<Channel>) -> Result<()> {
        let written = self.written.load(Relaxed);
        let request = pb::RangeRequest { key: self.key.clone(), ..Default::default() };
        let found = kv.range(request).await?.into_inner().kvs;
        if found.first().map_or(0, |found| found.mod_revision) < written {
            self.report.wrong_results.add("a get returned an old value");
        }
        Ok(())
    }

    async fn watch(&self, channel: Channel) -> Result<Infallible> {
        let revision = &self.watched_revision;
        let version = &self.watched_version;
        let start_revision = revision.load(Relaxed) + 1;
        let create =
            pb::WatchCreateRequest { key: self.key.clone(), start_revision, ..Default::default() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let requests =
            tokio_stream::once(pb::WatchRequest { request_union }).chain(tokio_stream::pending());
        let mut responses =
            pb::watch_client::WatchClient::new(channel).watch(requests).await?.into_inner();
        loop {
            let response = responses.message().await?.context("the stream has ended")?;
            if response.compact_revision != 0 {
                // The events in between are lost, so the next version is unknown.
                revision.store(response.compact_revision, Relaxed);
                version.store(-1, Relaxed);
            }
            ensure!(response.compact_revision == 0, "it fell behind a compaction");
            ensure!(!response.canceled, "it was cancelled: {}", response.cancel_reason);
            for written in response.events.iter().filter_map(|event| event.kv.as_ref()) {
                revision.store(written.mod_revision, Relaxed);
                let before = version.swap(written.version, Relaxed);
                if before >= 0 && written.version != before + 1 {
                    self.report.wrong_results.add("a watch skipped or repeated an event");
                }
            }
        }
    }

    async fn renew(&self, channel: Channel) -> Result<Infallible> {
        let mut client = LeaseClient::new(channel);
        if self.lease.load(Relaxed) == 0 {
            let grant = client.lease_grant(pb::LeaseGrantRequest { ttl: TTL as i64, id: 0 });
            self.lease.store(timeout(DEADLINE, grant).await??.into_inner().id, Relaxed);
        }
        let request = pb::LeaseKeepAliveRequest { id: self.lease.load(Relaxed) };
        let (requests, receiver) = tokio::sync::mpsc::channel(1);
        // Queue a request before opening the stream, because etcd sends the response headers only
        // with its first message.
        requests.send(request).await?;
        let mut sent = Instant::now();
        let opened = client.lease_keep_alive(ReceiverStream::new(receiver));
        let mut responses = timeout(DEADLINE, opened).await??.into_inner();
        loop {
            let response = timeout(DEADLINE, responses.message()).await??;
            self.report.note_latency(Kind::Renewal, sent.elapsed());
            if response.context("the stream has ended")?.ttl <= 0 {
                self.lease.store(0, Relaxed);
                self.report.lost_leases.fetch_add(1, Relaxed);
                anyhow::bail!("it has expired");
            }
            sleep(Duration::from_secs(TTL) / 3).await;
            sent = Instant::now();
            requests.send(request).await?;
        }
    }

    async fn probe(&self) -> Result<()> {
        let mut socket = TcpStream::connect(&self.access.endpoint.address).await?;
        socket.write_all(b"GET /health HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").await?;
        let mut response = String::new();
        socket.read_to_string(&mut response).await?;
        let first = response.lines().next();
        let last = response.lines().last();
        ensure!(
            response.starts_with("HTTP/1.1 200"),
            "{} {}",
            first.unwrap_or("no response"),
            last.unwrap_or("")
        );
        Ok(())
    }

    /// Runs `request` under [`DEADLINE`], and records its latency whether or not it succeeds.
    async fn measure(&self, kind: Kind, request: impl Future<Output = Result<()>>) {
        let sent = Instant::now();
        let outcome = timeout(DEADLINE, request).await.unwrap_or_else(|late| Err(late.into()));
        self.report.note_latency(kind, sent.elapsed());
        if let Err(error) = outcome {
            self.fail(&error.context(kind.name()));
        }
    }

    fn fail(&self, error: &anyhow::Error) {
        let cause = match error.downcast_ref::<tonic::Status>() {
            Some(status) => format!("{:?} ({})", status.code(), status.message()),
            None => error.chain().nth(1).map(ToString::to_string).unwrap_or_default(),
        };
        let message = format!("{error}: {cause}");
        if self.report.errors.add(&message) == 1 {
            self.report.event(&format!("{}: {message}", self.access.name));
        }
    }
}
