//! A client that records every request and its outcome in the history.
//!
//! The invocation is recorded before the request is sent, and the completion after the response
//! arrives. A write counts as definitely failed only if the status code rejects the request itself
//! (see [`failure`]). After any other error its outcome is indeterminate, and we never retry it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use checker::blob::Blob;
use checker::history::{Record, What};
use checker::op::{Operation, Reply};
use harness::{Channel, Endpoint};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::etcdserverpb::auth_client::AuthClient;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::{Code, Status};

use super::fill::ROOT;
use super::outcome::Finding;
use super::{gateway, grpc};

/// The history of everything that clients saw, in order.
#[derive(Clone)]
pub(crate) struct Recorder {
    begun: Instant,
    records: Arc<Mutex<Vec<Record>>>,
}

impl Recorder {
    pub(crate) fn new() -> Self {
        Self { begun: Instant::now(), records: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Record>> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends a record. The clock is read under the lock so that timestamps are monotonic.
    pub(crate) fn note(&self, process: u64, node: u64, what: What) {
        let mut records = self.lock();
        let time = u64::try_from(self.begun.elapsed().as_nanos()).expect("a run is short");
        records.push(Record { time, process, node, what });
    }

    /// Returns the time on the history's clock.
    pub(crate) fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Returns the revision of the last acknowledged write, if its request was sent after `since`.
    pub(crate) fn written_since(&self, since: Duration) -> Option<i64> {
        let records = self.lock();
        let mut recent =
            records.iter().rev().take_while(|it| Duration::from_nanos(it.time) > since);
        let (process, revision) = recent.find_map(|record| match &record.what {
            What::Ok(reply) if reply.changed() => Some((record.process, reply.header().revision)),
            _ => None,
        })?;
        recent.any(|record| record.process == process).then_some(revision)
    }

    pub(crate) fn records(&self) -> Vec<Record> {
        self.lock().clone()
    }
}

/// The default request timeout.
pub(crate) const DEADLINE: Duration = Duration::from_secs(3);

/// One logical client.
pub(crate) struct Client {
    pub random: StdRng,
    pub deadline: Duration,
    /// The mean time between two paced requests.
    pub pace: Duration,
    /// Whether the client uses the JSON gateway. It then authenticates as root.
    pub gateway: bool,
    /// Once this is set, [`Self::rest`] and [`Self::paced`] return `None`.
    pub stop: Arc<AtomicBool>,
    /// Violations that the workload detected itself, without the checker.
    pub findings: Vec<Finding>,
    pub recorder: Recorder,
    process: u64,
    endpoints: Vec<Endpoint>,
    /// The current member, as an index into `endpoints`.
    member: usize,
    pinned: bool,
    channel: Option<Channel>,
    numbers: u64,
}

impl Client {
    /// Creates a client that starts with a random member.
    pub(crate) fn new(
        process: u64,
        endpoints: Vec<Endpoint>,
        seed: u64,
        recorder: Recorder,
    ) -> Self {
        let mut random = StdRng::seed_from_u64(seed ^ (process << 32));
        Self {
            member: random.random_range(0..endpoints.len()),
            random,
            deadline: DEADLINE,
            pace: Duration::ZERO,
            gateway: false,
            stop: Arc::default(),
            findings: Vec::new(),
            recorder,
            process,
            endpoints,
            pinned: false,
            channel: None,
            numbers: 0,
        }
    }

    /// Returns a number that no client has used before.
    pub(crate) fn unique(&mut self) -> i64 {
        self.numbers += 1;
        i64::try_from(self.numbers * 1_000 + self.process).expect("a run is short")
    }

    /// Returns a globally unique value, so that a read identifies the write that it observed.
    pub(crate) fn fresh(&mut self) -> Blob {
        self.unique().to_string().into()
    }

    /// Waits until the next request is due. Returns `None` if the client must stop.
    pub(crate) async fn rest(&mut self) -> Option<()> {
        tokio::time::sleep(self.pace.mul_f64(self.random.random_range(0.2..1.8))).await;
        // Switch members now and then. Otherwise clients would pile up on the members that have
        // gone longest without a fault.
        if !self.pinned && self.random.random_bool(0.02) {
            self.switch_member();
        }
        (!self.stop.load(Ordering::Relaxed)).then_some(())
    }

    /// Waits until the next request is due, and then runs `operation`.
    pub(crate) async fn paced(&mut self, operation: Operation) -> Option<Reply> {
        self.rest().await?;
        self.run(operation).await
    }

    /// Runs `operation`, connecting first if necessary. Returns `None` on any failure.
    pub(crate) async fn run(&mut self, operation: Operation) -> Option<Reply> {
        let channel = self.connection().await?;
        self.run_over(channel, operation).await.ok()
    }

    /// Runs one operation over a channel that [`Self::connection`] has just returned.
    pub(crate) async fn run_over(
        &mut self,
        channel: Channel,
        operation: Operation,
    ) -> Result<Reply, Status> {
        let node = self.member as u64 + 1;
        self.recorder.note(self.process, node, What::Invoke(operation.clone()));
        let response = if self.gateway {
            within(self.deadline, gateway::ask(channel, &operation)).await
        } else {
            within(self.deadline, grpc::ask(channel, &operation)).await
        };
        let what = match &response {
            Ok(reply) => What::Ok(reply.clone()),
            Err(status) => {
                if !(self.pinned && status.code() == Code::DeadlineExceeded) {
                    self.switch_member();
                }
                failure(&operation, status)
            }
        };
        self.recorder.note(self.process, node, what);
        response
    }

    /// Connects only to this member from now on.
    pub(crate) fn pin(&mut self, member: usize) {
        self.member = member;
        self.pinned = true;
        self.channel = None;
    }

    /// Closes the connection. The next one goes to a random member, unless the client is pinned.
    pub(crate) fn switch_member(&mut self) {
        self.channel = None;
        if !self.pinned {
            self.member = self.random.random_range(0..self.endpoints.len());
        }
    }

    /// Returns the current connection, or opens a new one. A failure to connect isn't recorded in
    /// the history, because no request was sent.
    pub(crate) async fn connection(&mut self) -> Option<Channel> {
        for _ in 0..if self.pinned { 1 } else { 3 } {
            if self.channel.is_some() {
                break;
            }
            match self.connect().await {
                Some(channel) => self.channel = Some(channel),
                None => self.switch_member(),
            }
        }
        self.channel.clone()
    }

    async fn connect(&self) -> Option<Channel> {
        let mut channel = self.endpoints[self.member].connect(Duration::from_secs(1)).await.ok()?;
        if self.gateway {
            channel.token = Some(authenticate(channel.clone(), ROOT.0, ROOT.1).await.ok()?);
        }
        Some(channel)
    }
}

/// Classifies an error as `Fail` (the operation definitely had no effect) or `Info`
/// (indeterminate).
fn failure(operation: &Operation, status: &Status) -> What {
    let text = format!("{:?}: {}", status.code(), status.message());
    let rejected = matches!(
        status.code(),
        Code::InvalidArgument
            | Code::NotFound
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::PermissionDenied
    );
    let reads =
        matches!(operation, Operation::Range(_) | Operation::Txn(_)) && !operation.mutates();
    if rejected || reads { What::Fail(text) } else { What::Info(text) }
}

/// Returns a token for a user.
pub(crate) async fn authenticate(
    channel: Channel,
    name: &str,
    password: &str,
) -> Result<http::HeaderValue, Status> {
    let request = pb::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
    let reply = within(DEADLINE, AuthClient::new(channel).authenticate(request)).await?;
    reply.into_inner().token.parse().map_err(|_| Status::internal("the token is not text"))
}

/// Fails `call` with `DeadlineExceeded` if it takes longer than `limit`.
pub(crate) async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let response = tokio::time::timeout(limit, call).await;
    response
        .unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("no response within {limit:?}"))))
}
