//! One of the two servers under comparison, with its process, connection and watch streams.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use harness::{Channel, Plan, Process};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::kv_client::KvClient;
use mainstay_proto::etcdserverpb::lease_client::LeaseClient;
use mainstay_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use mainstay_proto::etcdserverpb::watch_client::WatchClient;
use mainstay_proto::etcdserverpb::watch_request::RequestUnion;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::codegen::tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Streaming};

use super::request::{Error, Request, Response, Synced};

const TIMEOUT: Duration = Duration::from_secs(15);

/// The ID of the first watcher on every stream. It watches the key that we put before each sync.
const SENTINEL: i64 = 1 << 50;

pub(crate) struct Side {
    /// The name of the server in messages.
    pub name: String,
    /// As reported by the `Status` RPC.
    pub version: (u32, u32, u32),
    plan: Plan,
    process: Option<Process>,
    connected: Option<Connected>,
    streams: usize,
}

struct Connected {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    maintenance: MaintenanceClient<Channel>,
    streams: Vec<Stream>,
    /// Set for etcd before 3.5.8, which may send a progress notification ahead of the events that
    /// it covers (3.4.25 has the fix too).
    progress_is_early: bool,
    keep_alive_requests: mpsc::UnboundedSender<pb::LeaseKeepAliveRequest>,
    keep_alive_responses: Streaming<pb::LeaseKeepAliveResponse>,
}

impl Side {
    /// Starts the server with its data in `directory` and opens `streams` watch streams.
    pub(crate) async fn start(
        role: &str,
        binary: &Path,
        directory: &Path,
        extra: &[String],
        streams: usize,
    ) -> Result<Self> {
        let plan = Plan::single(binary, directory, extra)?;
        let mut side = Self {
            name: role.to_owned(),
            version: (0, 0, 0),
            plan,
            process: None,
            connected: None,
            streams,
        };
        side.connect().await.with_context(|| format!("the {role}"))?;
        let maintenance = &mut side.connected()?.maintenance;
        let text = maintenance.status(pb::StatusRequest {}).await?.into_inner().version;
        let mut numbers = text.split(['.', '-', '+']).map(|part| part.parse().unwrap_or(0));
        let mut next = || numbers.next().unwrap_or(0);
        side.version = (next(), next(), next());
        side.name = format!("{role} ({} {text})", binary.display());
        Ok(side)
    }

    async fn connect(&mut self) -> Result<()> {
        let (process, _) = self.plan.start_and_wait(Duration::from_secs(30)).await?;
        self.process = Some(process);
        let channel = self.plan.endpoint.connect(Duration::from_secs(5)).await?;
        let limit = usize::MAX;
        let (keep_alive_requests, receiver) = mpsc::unbounded_channel();
        let mut lease = LeaseClient::new(channel.clone());
        // Queue a request first, because the response headers arrive only with the first message.
        keep_alive_requests.send(pb::LeaseKeepAliveRequest { id: i64::MAX })?;
        let mut keep_alive_responses =
            lease.lease_keep_alive(UnboundedReceiverStream::new(receiver)).await?.into_inner();
        keep_alive_responses.message().await?;
        let mut streams = Vec::new();
        for _ in 0..self.streams {
            streams.push(Stream::open(channel.clone()).await?);
        }
        self.connected = Some(Connected {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(limit),
            lease,
            maintenance: MaintenanceClient::new(channel),
            streams,
            progress_is_early: self.version < (3, 5, 8),
            keep_alive_requests,
            keep_alive_responses,
        });
        Ok(())
    }

    fn connected(&mut self) -> Result<&mut Connected> {
        self.connected.as_mut().ok_or_else(|| anyhow!("not connected"))
    }

    /// Kills the server and starts it again on the same data, with new streams.
    pub(crate) async fn crash(&mut self) -> Result<()> {
        self.connected = None;
        self.process = None;
        self.connect().await.with_context(|| format!("{} after kill -9", self.name))
    }

    /// Sends a request. Transport errors and timeouts are returned as [`Response::Error`] too.
    pub(crate) async fn ask(&mut self, request: &Request) -> Response {
        let connected = self.connected.as_mut().expect("connected between crashes");
        match timeout(TIMEOUT, connected.ask(request)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => Response::Error(error),
            Err(_) => Response::Error(Error {
                code: Code::DeadlineExceeded,
                message: format!("no response within {TIMEOUT:?}"),
            }),
        }
    }

    pub(crate) fn log_tail(&self) -> String {
        self.process.as_ref().map(Process::log_tail).unwrap_or_default()
    }
}

impl Connected {
    async fn ask(&mut self, request: &Request) -> Result<Response, Error> {
        Ok(match request.clone() {
            Request::Put(put) => Response::Put(self.kv.put(put).await?.into_inner()),
            Request::Range(range) => Response::Range(self.kv.range(range).await?.into_inner()),
            Request::RangeStream(range) => self.range_stream(range).await?,
            Request::DeleteRange(delete) => {
                Response::DeleteRange(self.kv.delete_range(delete).await?.into_inner())
            }
            Request::Txn(txn) => Response::Txn(self.kv.txn(txn).await?.into_inner()),
            Request::Compact(compact) => {
                Response::Compact(self.kv.compact(compact).await?.into_inner())
            }
            Request::LeaseGrant(grant) => {
                Response::LeaseGrant(self.lease.lease_grant(grant).await?.into_inner())
            }
            Request::LeaseRevoke(revoke) => {
                Response::LeaseRevoke(self.lease.lease_revoke(revoke).await?.into_inner())
            }
            Request::LeaseKeepAlive(keep_alive) => {
                let closed = || Error { code: Code::Unknown, message: "the stream ended".into() };
                self.keep_alive_requests.send(keep_alive).map_err(|_| closed())?;
                Response::LeaseKeepAlive(
                    self.keep_alive_responses.message().await?.ok_or_else(closed)?,
                )
            }
            Request::LeaseTimeToLive(ask) => {
                Response::LeaseTimeToLive(self.lease.lease_time_to_live(ask).await?.into_inner())
            }
            Request::LeaseLeases => {
                let response = self.lease.lease_leases(pb::LeaseLeasesRequest {}).await?;
                Response::LeaseLeases(response.into_inner())
            }
            Request::HashKv(hash) => {
                Response::HashKv(self.maintenance.hash_kv(hash).await?.into_inner())
            }
            Request::Alarms => {
                let get = pb::AlarmRequest::default();
                Response::Alarms(self.maintenance.alarm(get).await?.into_inner())
            }
            Request::WatchCreate { stream, compacted, request } => {
                self.streams[stream].create(request, compacted).await
            }
            Request::WatchCancel { stream, watch } => self.streams[stream].cancel(watch).await,
            Request::WatchSync { streams, revision, .. } => {
                // The last stream may have future watchers, which suppress its progress
                // notifications.
                let last = self.streams.len() - 1;
                let all = streams.iter().map(|&stream| {
                    self.streams[stream].sync(revision, stream != last, self.progress_is_early)
                });
                Response::Synced(join_all(all.collect()).await)
            }
        })
    }

    /// Merges the chunks of a `RangeStream` into one response, and checks that only the last chunk
    /// has a header.
    async fn range_stream(&mut self, range: pb::RangeRequest) -> Result<Response, Error> {
        let mut chunks = self.kv.range_stream(range).await?.into_inner();
        let mut whole = pb::RangeResponse::default();
        while let Some(chunk) = chunks.message().await? {
            let chunk = chunk.range_response.unwrap_or_default();
            if whole.header.is_some() {
                let message = "a chunk after the one with the header".into();
                return Err(Error { code: Code::Internal, message });
            }
            whole.kvs.extend(chunk.kvs);
            whole.header = chunk.header;
            whole.more = chunk.more;
            whole.count = chunk.count;
        }
        Ok(Response::Range(whole))
    }
}

/// A watch stream. A background task reads its responses into [`Inbox`].
struct Stream {
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    inbox: Arc<(Mutex<Inbox>, Notify)>,
}

#[derive(Default)]
struct Inbox {
    /// Responses to create and cancel requests, not yet consumed.
    controls: VecDeque<pb::WatchResponse>,
    /// The revision of the latest stream-wide progress notification.
    progress: i64,
    synced: Synced,
    /// The revision of each watcher's latest event.
    reached: BTreeMap<i64, i64>,
    /// For each watcher, the revision up to which a progress notification has ruled out further
    /// events.
    promised: BTreeMap<i64, i64>,
    /// The watchers created with `progress_notify`. Their notifications come from a ten-minute
    /// timer, so we accept them but don't compare them.
    notified: BTreeSet<i64>,
    /// Set by every message, and cleared by [`Stream::sync`] while it waits for silence.
    got_message: bool,
    /// Whether each watcher's latest response was a fragment.
    partial: BTreeMap<i64, bool>,
}

impl Stream {
    async fn open(channel: Channel) -> Result<Self> {
        let (requests, receiver) = mpsc::unbounded_channel();
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        // Some servers send no headers before their first message.
        requests.send(ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})))?;
        let first = pb::WatchCreateRequest {
            key: "\0sentinel".into(),
            watch_id: SENTINEL,
            ..Default::default()
        };
        requests.send(ask(RequestUnion::CreateRequest(first)))?;
        let mut responses =
            client.watch(UnboundedReceiverStream::new(receiver)).await?.into_inner();
        let inbox = Arc::new((Mutex::new(Inbox::default()), Notify::new()));
        let reader_inbox = inbox.clone();
        tokio::spawn(async move {
            loop {
                let message = responses.message().await;
                let mut inbox = lock(&reader_inbox.0);
                match message {
                    Ok(Some(response)) => inbox.note(response),
                    Ok(None) => inbox.synced.broken.push("the stream ended".into()),
                    Err(status) => inbox.synced.broken.push(format!("the stream broke: {status}")),
                }
                let over =
                    inbox.synced.broken.last().is_some_and(|why| why.starts_with("the stream"));
                drop(inbox);
                reader_inbox.1.notify_one();
                if over {
                    return;
                }
            }
        });
        let mut stream = Self { requests, inbox };
        stream.control(Duration::from_secs(5)).await.context("no response to a first watch")?;
        Ok(stream)
    }

    fn send(&self, union: RequestUnion) {
        // A broken stream is reported by the reader task.
        let _ = self.requests.send(ask(union));
    }

    /// Waits until `look` finds something in the received messages.
    async fn wait<T>(
        &self,
        until: Instant,
        mut look: impl FnMut(&mut Inbox) -> Option<T>,
    ) -> Option<T> {
        loop {
            if let Some(found) = look(&mut lock(&self.inbox.0)) {
                return Some(found);
            }
            timeout_at(until, self.inbox.1.notified()).await.ok()?;
        }
    }

    async fn control(&mut self, limit: Duration) -> Option<pb::WatchResponse> {
        self.wait(Instant::now() + limit, |inbox| inbox.controls.pop_front()).await
    }

    async fn create(&mut self, request: pb::WatchCreateRequest, compacted: bool) -> Response {
        let notify = request.progress_notify;
        self.send(RequestUnion::CreateRequest(request));
        let mut responses = Vec::new();
        responses.extend(self.control(TIMEOUT / 3).await);
        let created = responses.first().filter(|first| first.created && !first.canceled).cloned();
        if let (true, Some(created)) = (notify, &created) {
            lock(&self.inbox.0).notified.insert(created.watch_id);
        }
        if let (true, Some(created)) = (compacted, created) {
            responses.extend(self.control(TIMEOUT / 3).await);
            // Cancel the compacted watcher as a real client would. Until then, etcd sends no
            // progress notifications on this stream.
            self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest {
                watch_id: created.watch_id,
            }));
            responses.extend(self.control(TIMEOUT / 6).await);
        }
        Response::Watch(responses)
    }

    async fn cancel(&mut self, watch: i64) -> Response {
        self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: watch }));
        Response::Watch(self.control(TIMEOUT / 3).await.into_iter().collect())
    }

    /// Waits for all events up to `revision`, which must be that of a put to the sentinel key, and
    /// returns what has arrived since the last sync. With `progress`, we poll for a progress
    /// notification. Without it, we wait for the sentinel's event and then for a short silence.
    async fn sync(&self, revision: i64, progress: bool, progress_is_early: bool) -> Synced {
        let until = Instant::now() + TIMEOUT / 2;
        let synced = |inbox: &mut Inbox| {
            let at = if progress {
                inbox.progress
            } else {
                inbox.reached.get(&SENTINEL).copied().unwrap_or(0)
            };
            (at >= revision).then_some(())
        };
        while Instant::now() < until {
            if progress {
                self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
            }
            let soon = Instant::now() + Duration::from_millis(30);
            if self.wait(soon, synced).await.is_some() {
                break;
            }
        }
        if !progress || progress_is_early {
            let quiet = Duration::from_millis(if progress_is_early { 300 } else { 40 });
            while self
                .wait(Instant::now() + quiet, |inbox| {
                    std::mem::take(&mut inbox.got_message).then_some(())
                })
                .await
                .is_some()
            {}
        }
        let mut inbox = lock(&self.inbox.0);
        let mut synced = std::mem::take(&mut inbox.synced);
        synced.progress = if progress { inbox.progress } else { 0 };
        synced
    }
}

/// Runs futures concurrently on this task, and returns the results in order.
async fn join_all<F: Future>(futures: Vec<F>) -> Vec<F::Output> {
    let mut open: Vec<_> = futures.into_iter().map(|future| (Box::pin(future), None)).collect();
    std::future::poll_fn(move |context| {
        for (future, result) in open.iter_mut().filter(|(_, result)| result.is_none()) {
            if let Poll::Ready(output) = future.as_mut().poll(context) {
                *result = Some(output);
            }
        }
        if open.iter().any(|(_, result)| result.is_none()) {
            return Poll::Pending;
        }
        Poll::Ready(
            std::mem::take(&mut open).into_iter().filter_map(|(_, result)| result).collect(),
        )
    })
    .await
}

impl Inbox {
    fn note(&mut self, response: pb::WatchResponse) {
        self.got_message = true;
        let watch = response.watch_id;
        let revision = response.header.map_or(0, |header| header.revision);
        if response.created || response.canceled {
            self.reached.remove(&watch);
            self.promised.remove(&watch);
            if response.created && !response.canceled {
                self.promised.insert(watch, 0);
            }
            self.controls.push_back(response);
            return;
        }
        if response.events.is_empty() {
            if watch == -1 {
                if revision < self.progress {
                    self.synced
                        .broken
                        .push(format!("progress fell from {} to {revision}", self.progress));
                }
                self.progress = revision;
                self.promised.values_mut().for_each(|promised| *promised = revision);
            } else if self.notified.contains(&watch) {
                self.promised.insert(watch, revision);
            } else {
                self.synced.broken.push(format!("watcher {watch}: an unsolicited empty response"));
            }
            return;
        }
        let reached = self.reached.entry(watch).or_default();
        for event in &response.events {
            let at = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if at > revision {
                let text =
                    format!("watcher {watch}: an event of revision {at} under header {revision}");
                self.synced.broken.push(text);
            }
            if at < *reached {
                self.synced.broken.push(format!("watcher {watch}: revision {at} after {reached}"));
            }
            let promised = self.promised.get(&watch).copied().unwrap_or(0);
            if at <= promised {
                let text = format!("watcher {watch}: revision {at} after progress {promised}");
                self.synced.broken.push(text);
            }
        }
        let first = response.events[0].kv.as_ref().map_or(0, |kv| kv.mod_revision);
        let last = response
            .events
            .last()
            .and_then(|event| event.kv.as_ref())
            .map_or(0, |kv| kv.mod_revision);
        if first == *reached && !self.partial.get(&watch).copied().unwrap_or(false) {
            self.synced
                .broken
                .push(format!("watcher {watch}: revision {first} is split over responses"));
        }
        *reached = last;
        self.partial.insert(watch, response.fragment);
        // The sentinel's events are only markers, so we don't compare them.
        if watch != SENTINEL {
            self.synced.events.entry(watch).or_default().extend(response.events);
        }
    }
}

fn ask(union: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(union) }
}

fn lock(inbox: &Mutex<Inbox>) -> MutexGuard<'_, Inbox> {
    inbox.lock().unwrap_or_else(PoisonError::into_inner)
}
