//! The interface for the parts of the member itself: the start, the disk space check, probes, metrics and calls
//! from other members. The services for clients use a [`Handle`](super::Handle), which checks the caller.
//!
//! [`LocalMember`] answer immediately if the local state is enough. If a call needs Raft, they send an event to the driver and
//! receive the outcome through a channel.
//!
//! Invariant: nothing is proposed for a caller that has given up. If Raft did not accept a request, the request is
//! proposed again only while its caller waits. If Raft accepted it and the caller leaves, the request may still be
//! applied.

use std::future::Future;
use std::ops::Deref;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use mainstay_metrics::Metrics;
use mainstay_runtime::{BoxFuture, Executor, Instant, Runtime, latest};
use mainstay_store::auth::{Identity, Principal};
use mainstay_store::cluster::{self, Change, Member, Membership, Reachable, UnsafeChange};
use mainstay_store::command::{self, Command, Op, Outcome, Rejection};
use mainstay_store::lease::{self, Lease, Leases};
use mainstay_store::machine::Reader;
use mainstay_store::machine::snapshot::Sender;
use mainstay_store::watch::Hub;
use mainstay_types::{ClusterId, ConnectionId, Index, LeaseId, NodeId, Term};
use tokio::sync::{Notify, mpsc, oneshot};
use tracing::info;

use super::background::Background;
use super::compaction_backlog::CompactionBacklog;
use super::response_memory::ResponseMemory;
use super::stream_waker::wake_round_robin;
use crate::common::DiskSpace;
use crate::common::authentication::Authentication;
use crate::common::error::ServeError;
use crate::common::request_ids::RequestIds;
use crate::common::status::NodeStatus;
use crate::driver::leases::LEASES_PER_PAGE;
use crate::driver::replies::Reply;
use crate::driver::{CHANGE_TIMEOUT, Event};

/// The time between two checks whether compacted rows are gone.
const COMPACTION_POLL: Duration = Duration::from_millis(10);

/// How long a physical compaction waits for others that read its rows. Short reads end in this time.
const COMPACTION_HELD_MAX: Duration = Duration::from_secs(1);

/// The pause before a membership change is proposed again if Raft did not accept it.
const CHANGE_RETRY: Duration = Duration::from_millis(100);

/// The keys that a member has to hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashOf {
    /// The keys at this revision, with the current compact revision.
    Revision(i64),
    /// The keys that the compaction at this revision has found.
    Compaction(i64),
}

/// The answer of another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerHash {
    /// The hash, and the compact revision that it belongs to.
    Hash {
        /// The hash.
        hash: u32,
        /// The compact revision, or −1 if there is none.
        compact_revision: i64,
    },
    /// The member has applied everything that was committed, and its store has never reached the revision.
    Behind,
}

/// Calls that a member forwards to the leader.
pub trait PeerCalls: Send + Sync {
    /// Renews a lease at the leader. Returns its TTL in seconds, or 0 if there is no such lease.
    fn lease_keep_alive(
        &self,
        leader: NodeId,
        id: LeaseId,
    ) -> BoxFuture<'static, Result<i64, ServeError>>;
    /// Asks the leader for the remaining milliseconds of a lease. Returns `None` if there is no such lease.
    fn lease_remaining(
        &self,
        leader: NodeId,
        id: LeaseId,
    ) -> BoxFuture<'static, Result<Option<u64>, ServeError>>;
    /// Asks another member for the hash of its keys. The error is a text for the log.
    fn keyspace_hash(
        &self,
        member: NodeId,
        of: HashOf,
    ) -> BoxFuture<'static, Result<PeerHash, String>>;
    /// Promotes a learner at the leader.
    fn promote(
        &self,
        leader: NodeId,
        id: NodeId,
        by: Principal,
    ) -> BoxFuture<'static, Result<(), ServeError>>;
    /// Returns the peers that this member is connected to, and the start of each connection.
    fn connected(&self) -> std::collections::BTreeMap<NodeId, Instant>;
}

/// The configuration values that request handlers use.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The largest encoded command, in bytes.
    pub request_bytes_max: usize,
    /// The most operations in a transaction.
    pub txn_ops_max: usize,
    /// The maximum number of learners.
    pub learners_max: u32,
    /// Whether membership changes that endanger the quorum are rejected.
    pub strict_reconfig: bool,
    /// The store's quota in bytes; `None` for no limit.
    pub quota_bytes: Option<u64>,
    /// The feature gates: their names, their stages, and whether they are on.
    pub features: Vec<(&'static str, &'static str, bool)>,
    /// The quota as configured. The Status method reports this value.
    pub quota_configured: i64,
    /// The election timeout.
    pub election_timeout: Duration,
    /// How long a request may wait for Raft.
    pub request_timeout: Duration,
    /// The shortest lease, in seconds.
    pub lease_ttl_min: i64,
    /// A read that takes longer is logged.
    pub slow_read: Duration,
    /// The time between progress notices of a watch.
    pub watch_progress_interval: Duration,
}

/// The parts of a running member.
pub(crate) struct MemberParts {
    pub(crate) id: NodeId,
    pub(crate) cluster_id: ClusterId,
    /// The member's own events.
    pub(crate) events: mpsc::UnboundedSender<Event>,
    /// The requests of clients.
    pub(crate) requests: mpsc::UnboundedSender<Event>,
    pub(crate) ids: Arc<RequestIds>,
    pub(crate) reader: Reader,
    pub(crate) hub: Arc<Mutex<Hub>>,
    pub(crate) status: latest::Receiver<NodeStatus>,
    pub(crate) limits: Limits,
    pub(crate) peers: Arc<dyn PeerCalls>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) background: Background,
    pub(crate) response_memory: Arc<ResponseMemory>,
    pub(crate) compaction_backlog: CompactionBacklog,
    pub(crate) authentication: Arc<Authentication>,
}

/// The parts of the member, as one of the threads that serve clients uses them.
///
/// NB: Each request clones pointers. If all threads cloned the same pointer, they would wait for each other to change its
/// counter. So each thread has a pointer of its own.
pub(crate) struct OnThread {
    member: Arc<MemberParts>,
    /// The runtime of the thread.
    pub(crate) runtime: Runtime,
    /// The number of the thread, see [`Runtime::for_clients`].
    number: usize,
    /// The thread's watch streams that have something to take.
    pub(crate) streams_due: mpsc::UnboundedSender<Arc<Notify>>,
}

impl Deref for OnThread {
    type Target = MemberParts;

    fn deref(&self) -> &MemberParts {
        &self.member
    }
}

/// The interface for the parts of the member itself. See the module's text.
#[derive(Clone)]
pub struct LocalMember {
    pub(crate) shared: Arc<OnThread>,
}

/// Sends an event with a channel for the answer, and waits for the answer.
async fn answered<T>(
    driver: &mpsc::UnboundedSender<Event>,
    event: impl FnOnce(oneshot::Sender<Result<T, ServeError>>) -> Event,
) -> Result<T, ServeError> {
    let (reply, answer) = oneshot::channel();
    driver.send(event(reply)).map_err(|_| ServeError::Stopped)?;
    answer.await.unwrap_or(Err(ServeError::Stopped))
}

impl LocalMember {
    /// Connects the parts of a member with each thread that serves clients. Returns the interface for each of them. The
    /// first one is also for everybody else.
    pub(crate) fn for_threads(shared: MemberParts, runtime: &Runtime) -> Vec<Self> {
        let member = Arc::new(shared);
        let connect = |(number, runtime): (usize, Runtime)| {
            let (streams_due, due) = mpsc::unbounded_channel();
            drop(runtime.spawn(Executor::Serve, "watch streams", wake_round_robin(due)));
            let shared = OnThread { member: member.clone(), runtime, number, streams_due };
            Self { shared: Arc::new(shared) }
        };
        runtime.for_clients().into_iter().enumerate().map(connect).collect()
    }

    /// Returns this member's id.
    pub fn id(&self) -> NodeId {
        self.shared.id
    }

    /// Returns the cluster's id.
    pub fn cluster_id(&self) -> ClusterId {
        self.shared.cluster_id
    }

    /// Returns the machine's reading side.
    pub fn reader(&self) -> &Reader {
        &self.shared.reader
    }

    /// Returns the watch hub.
    pub fn hub(&self) -> &Arc<Mutex<Hub>> {
        &self.shared.hub
    }

    /// Returns the limits.
    pub fn limits(&self) -> &Limits {
        &self.shared.limits
    }

    /// Returns the counters of this member.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.shared.metrics
    }

    /// Returns the state of the disk space.
    pub fn disk_space(&self) -> &Arc<DiskSpace> {
        &self.shared.disk_space
    }

    /// Returns the runtime of this member.
    pub fn runtime(&self) -> &Runtime {
        &self.shared.runtime
    }

    /// Returns the last published status.
    pub fn status(&self) -> NodeStatus {
        self.shared.status.borrow().clone()
    }

    /// Returns the term of the last applied entry. Response headers carry this term.
    pub fn applied_term(&self) -> Term {
        self.shared.status.borrow().applied.term
    }

    /// Returns the index of the last entry that the driver has finished. The store may be ahead of it.
    pub(super) fn finished(&self) -> Index {
        self.shared.status.borrow().applied.index
    }

    /// Returns whether the member has stopped, whether it is a learner, and whether a leader is known. Every
    /// request is checked against these three values.
    pub fn admission(&self) -> (bool, bool, bool) {
        let status = self.shared.status.borrow();
        (status.stopped.is_some(), status.is_learner, status.leader.is_some())
    }

    /// Tells whether the alarm CORRUPT names this member.
    pub fn status_is_corrupt(&self) -> bool {
        self.shared.status.borrow().is_corrupt
    }

    /// Returns a receiver that is notified of another leader, another role, and the end of this member.
    pub fn watch_status(&self) -> latest::Receiver<NodeStatus> {
        self.shared.status.clone()
    }

    /// Returns the peers that this member is connected to, and the start of each connection.
    pub fn connected(&self) -> std::collections::BTreeMap<NodeId, Instant> {
        self.shared.peers.connected()
    }

    /// Returns a member's version of Mainstay, if that member has told it.
    pub fn release_of(&self, member: NodeId) -> Option<String> {
        if member == self.id() {
            return Some(env!("CARGO_PKG_VERSION").to_owned());
        }
        self.metrics().known_peer(member)?.release()
    }

    async fn ask<T>(
        &self,
        event: impl FnOnce(oneshot::Sender<Result<T, ServeError>>) -> Event,
    ) -> Result<T, ServeError> {
        answered(&self.shared.events, event).await
    }

    /// Like [`LocalMember::ask`], for a request of a client. The driver handles the member's own events first.
    async fn ask_for_client<T>(
        &self,
        event: impl FnOnce(oneshot::Sender<Result<T, ServeError>>) -> Event,
    ) -> Result<T, ServeError> {
        answered(&self.shared.requests, event).await
    }

    /// Makes the channel for a frequent answer to a caller on this thread.
    fn reply<T>(&self, to: oneshot::Sender<Result<T, ServeError>>) -> Reply<T> {
        Reply::new(self.shared.number, to)
    }

    /// Proposes a command of the member itself, which needs no permission. Returns its outcome.
    ///
    /// # Errors
    /// [`ServeError::TooLarge`] comes before anything is proposed. After [`ServeError::Timeout`] and
    /// [`ServeError::Stopped`], the command may still be applied. A write is rejected when the store has reached
    /// its quota or the disk is nearly full.
    pub async fn propose(&self, op: Op) -> Result<Outcome, ServeError> {
        self.propose_as(ConnectionId(0), command::Sender::Member, Identity::default(), op).await
    }

    /// Like [`LocalMember::propose`], for any sender. The machine checks the permissions of a client.
    pub(super) async fn propose_as(
        &self,
        of: ConnectionId,
        sender: command::Sender,
        who: Identity,
        op: Op,
    ) -> Result<Outcome, ServeError> {
        super::quota::check_write(self, &op).await?;
        self.submit(of, sender, who, op).await
    }

    /// Proposes a command without checking the quota and the disk space.
    pub(super) async fn submit(
        &self,
        of: ConnectionId,
        sender: command::Sender,
        who: Identity,
        op: Op,
    ) -> Result<Outcome, ServeError> {
        let id = self.shared.ids.next();
        // As in etcd, because the end of a lease can free much.
        let urgent = matches!(op, Op::LeaseRevoke { .. });
        let kind = op.kind();
        // An operator must be able to list and clear alarms in an overloaded cluster.
        let passes = matches!(op, Op::Alarm { .. });
        let command = Command { id, sender, user: who.user, auth_revision: who.revision, op };
        let data: Bytes = command.encode();
        if data.len() > self.shared.limits.request_bytes_max {
            return Err(ServeError::TooLarge);
        }
        let began = self.shared.runtime.now();
        let outcome = if of == ConnectionId(0) || passes {
            let of = ConnectionId(0);
            let propose = |reply| Event::Propose { of, id, data, urgent, reply: self.reply(reply) };
            self.ask(propose).await
        } else {
            let propose = |reply| Event::Propose { of, id, data, urgent, reply: self.reply(reply) };
            self.ask_for_client(propose).await
        };
        let took = self.shared.runtime.now() - began;
        // As in etcd, a request that has a result is successful, even if the result is a rejection.
        let has_result = matches!(outcome, Ok(_) | Err(ServeError::Rejected(..)));
        self.shared.metrics.requests.observe(kind, has_result, took);
        outcome
    }

    /// Waits until this member has applied everything that was committed when it was called.
    pub async fn read_barrier(&self) -> Result<(), ServeError> {
        self.ask(|reply| Event::Read { reply: self.reply(reply) }).await
    }

    /// Like [`LocalMember::read_barrier`], for a read of a client. In a cluster of one, it usually need not ask the driver.
    pub(super) async fn read_barrier_for_client(&self) -> Result<(), ServeError> {
        if self.shared.status.borrow().barrier_is_open {
            return Ok(());
        }
        self.ask_for_client(|reply| Event::Read { reply: self.reply(reply) }).await
    }

    /// Waits until the rows of every compaction so far are gone from this member's store. If somebody still reads them, they go
    /// later. The caller does not wait for that, because the reader may be a client that has stalled.
    ///
    /// # Errors
    /// When the member stops.
    pub async fn wait_for_compaction(&self) -> Result<(), ServeError> {
        let Some(target) = self.shared.reader.store().compact_revision() else { return Ok(()) };
        let mut held = Duration::ZERO;
        while self.shared.reader.store().finished_compaction() < Some(target) {
            if self.shared.status.borrow().stopped.is_some() {
                return Err(ServeError::Stopped);
            }
            if held >= COMPACTION_HELD_MAX {
                info!(
                    "compacted rows are deleted later, because a backup or another reader needs them"
                );
                break;
            }
            self.shared.runtime.sleep(COMPACTION_POLL).await;
            let is_held = self.shared.reader.store().compaction_is_held();
            held = if is_held { held + COMPACTION_POLL } else { Duration::ZERO };
        }
        Ok(())
    }

    /// Starts a copy of this member's whole state, for another member.
    ///
    /// # Errors
    /// When the member stops, or when its state is known to be wrong.
    pub async fn copy_state(&self) -> Result<Sender, ServeError> {
        if self.status().is_corrupt {
            return Err(ServeError::CorruptMember);
        }
        self.ask(|reply| Event::CopyState { reply }).await
    }

    /// Renews a lease through the leader. Returns its TTL in seconds, or 0 if there is no such lease.
    pub async fn lease_renew(&self, id: LeaseId) -> Result<i64, ServeError> {
        self.on_leader(
            |leader| self.shared.peers.lease_keep_alive(leader, id),
            || self.lease_renew_here(id),
        )
        .await
    }

    /// Renews a lease at this member, which must lead.
    pub async fn lease_renew_here(&self, id: LeaseId) -> Result<i64, ServeError> {
        let arrived = self.shared.runtime.now();
        let renew = || self.ask(|reply| Event::Renew { id, arrived, reply: self.reply(reply) });
        let mut renewed = renew().await;
        if renewed == Err(ServeError::NotPrimaryLessor)
            && self.shared.status.borrow().leader == Some(self.shared.id)
        {
            // The clock of a new leader starts when it has applied the entries of its predecessors.
            self.read_barrier().await?;
            renewed = renew().await;
        }
        if renewed.as_ref().is_ok_and(|ttl| *ttl > 0) {
            self.shared.metrics.leases_renewed.inc();
        }
        renewed
    }

    /// Asks the leader for the remaining milliseconds of a lease. Returns `None` if there is no such lease.
    pub async fn lease_remaining(&self, id: LeaseId) -> Result<Option<u64>, ServeError> {
        self.on_leader(
            |leader| self.shared.peers.lease_remaining(leader, id),
            || self.lease_remaining_here(id),
        )
        .await
    }

    /// Returns the remaining milliseconds of a lease by the clock of this member, which must lead.
    pub async fn lease_remaining_here(&self, id: LeaseId) -> Result<Option<u64>, ServeError> {
        self.read_barrier().await?;
        self.ask(|reply| Event::Remaining { id, reply }).await
    }

    /// Returns the ids of all leases. The one that ends first comes first, as far as this member knows.
    ///
    /// # Errors
    /// When the member stops.
    pub async fn leases(&self, of: ConnectionId) -> Result<Vec<LeaseId>, ServeError> {
        let mut deadlines: Vec<(Duration, LeaseId)> = Vec::new();
        loop {
            let after = deadlines.last().map(|(_, id)| *id);
            let page = self.ask(|reply| Event::Deadlines { after, reply }).await?;
            let is_next = page.first().is_none_or(|(_, id)| Some(*id) > after);
            assert!(is_next, "the leases after {after:?} begin with {:?}", page.first());
            deadlines.extend(&page);
            if page.len() < LEASES_PER_PAGE {
                break;
            }
        }
        let reader = self.shared.reader.clone();
        let few = reader.with_leases(Leases::len) <= LEASES_PER_PAGE;
        let sort = move || lease::by_remaining(&lives(&reader), deadlines);
        if few { Ok(sort()) } else { self.job(of, sort).await }
    }

    /// Runs `here` if this member leads, and `there` otherwise. Repeats that until one works or the time is up.
    async fn on_leader<T, F>(
        &self,
        there: impl Fn(NodeId) -> BoxFuture<'static, Result<T, ServeError>>,
        here: impl Fn() -> F,
    ) -> Result<T, ServeError>
    where
        F: Future<Output = Result<T, ServeError>>,
    {
        let deadline = self.shared.runtime.now() + self.shared.limits.request_timeout;
        loop {
            let leader = self.shared.status.borrow().leader;
            let outcome = match leader {
                _ if mainstay_runtime::buggify!("handle_knows_no_leader") => {
                    Err(ServeError::NoLeader)
                }
                Some(leader) if leader == self.shared.id => here().await,
                Some(leader) => tokio::select! {
                    biased;
                    outcome = there(leader) => outcome,
                    // A frozen leader does not answer, but the others soon elect another one.
                    () = self.no_longer_leads(leader) => Err(ServeError::NotLeader),
                },
                None => Err(ServeError::NoLeader),
            };
            match outcome {
                Err(
                    ServeError::NoLeader | ServeError::NotLeader | ServeError::NotPrimaryLessor,
                ) if self.shared.runtime.now() < deadline => {
                    self.shared.runtime.sleep(Duration::from_millis(50)).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Completes when this member knows that `leader` has lost its office.
    async fn no_longer_leads(&self, leader: NodeId) {
        let mut status = self.watch_status();
        while status.borrow_and_update().leader == Some(leader) {
            if status.changed().await.is_err() {
                // This member stops, and its callers get an error.
                std::future::pending::<()>().await;
            }
        }
    }

    pub(crate) fn reachable(&self) -> Reachable {
        let now = self.shared.runtime.now();
        let connected = self.shared.peers.connected();
        let settled = connected
            .iter()
            .filter(|(_, since)| now - **since >= Duration::from_secs(5))
            .map(|(id, _)| *id)
            .collect();
        Reachable { own: self.shared.id, settled, connected: connected.into_keys().collect() }
    }

    /// Proposes a membership change. Returns all members afterwards.
    ///
    /// Raft does not accept a change while there is no leader or while another change is pending. This method
    /// proposes the change again as long as the caller waits. Each time, `check` decides about the change again, because
    /// members may have left or lost their connections meanwhile.
    pub(super) async fn change_members(
        &self,
        change: &Change,
        by: &Principal,
        check: impl Fn(&Membership) -> Result<(), UnsafeChange>,
    ) -> Result<Vec<Member>, ServeError> {
        let deadline = self.shared.runtime.now() + CHANGE_TIMEOUT;
        loop {
            if self.shared.limits.strict_reconfig {
                check(&self.shared.reader.members()).map_err(ServeError::UnsafeChange)?;
            }
            let (change, by) = (change.clone(), by.clone());
            if let Some(members) = self.ask(|reply| Event::Member { change, by, reply }).await? {
                return Ok(members);
            }
            if self.shared.runtime.now() >= deadline {
                return Err(ServeError::Deadline);
            }
            self.shared.runtime.sleep(CHANGE_RETRY).await;
        }
    }

    /// Promotes a learner to a voter. Asks the leader, because only the leader knows how much of the log the learner
    /// has.
    pub(super) async fn promote(&self, id: NodeId, by: &Principal) -> Result<(), ServeError> {
        let there = |leader| self.shared.peers.promote(leader, id, by.clone());
        self.on_leader(there, || self.promote_here(id, by)).await
    }

    /// Promotes a learner at this member, which must lead.
    pub async fn promote_here(&self, id: NodeId, by: &Principal) -> Result<(), ServeError> {
        let promoted = self.try_promote(id, by).await;
        let metrics = &self.shared.metrics;
        match &promoted {
            Ok(()) => metrics.promotions.inc(),
            Err(ServeError::NotLeader) => {}
            Err(error) => metrics.promotions_rejected.of(rejection_label(error)).inc(),
        }
        promoted
    }

    async fn try_promote(&self, id: NodeId, by: &Principal) -> Result<(), ServeError> {
        let (matched, commit) = self.ask(|reply| Event::Progress { of: id, reply }).await?;
        let check = |members: &Membership| {
            // A learner that was added a moment ago may be in the membership but not yet among the leader's peers.
            // Such a learner is not in sync, but it is not an unknown member either (scenario
            // `promoted-too-soon`). The leader is not among its own peers. It has the whole log, and the change is
            // rejected because the leader is a voter.
            let member = members.members().find(|member| member.id == id);
            let absent = member.map(|member| if member.learner { Index(0) } else { commit });
            let strict = self.shared.limits.strict_reconfig;
            cluster::may_promote(members, matched.or(absent), commit, strict)
        };
        check(&self.shared.reader.members()).map_err(ServeError::UnsafeChange)?;
        self.change_members(&Change::Promote(id), by, check).await.map(drop)
    }

    /// Replaces this member's store with a compact copy, while the member serves.
    ///
    /// # Errors
    /// When the disk has no space for the copy, a disk error occurs, or the member stops.
    pub async fn defragment(&self) -> Result<(), ServeError> {
        self.ask(|reply| Event::Defragment { reply }).await
    }

    /// Transfers leadership to another voter. This member must lead.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), ServeError> {
        self.ask(|reply| Event::Transfer { to, reply }).await
    }
}

/// Returns the remaining time of each lease according to the table, by id. It reads a few leases at a time, because no entry
/// can be applied meanwhile.
fn lives(reader: &Reader) -> Vec<(LeaseId, Duration)> {
    let mut lives: Vec<(LeaseId, Duration)> = Vec::new();
    loop {
        let (before, after) = (lives.len(), lives.last().map(|(id, _)| *id));
        reader.with_leases(|leases| {
            let life = |(id, lease): (LeaseId, &Lease)| (id, lease.life(leases.time()));
            lives.extend(leases.after(after).take(LEASES_PER_PAGE).map(life));
        });
        if lives.len() < before + LEASES_PER_PAGE {
            return lives;
        }
    }
}

/// Returns the text with which etcd's metrics name the reason for rejecting a promotion.
fn rejection_label(error: &ServeError) -> String {
    match error {
        ServeError::UnsafeChange(UnsafeChange::LearnerNotReady)
        | ServeError::Rejected(Rejection::LearnerNotReady, _) => {
            "etcdserver: can only promote a learner member which is in sync with leader".to_owned()
        }
        ServeError::UnsafeChange(UnsafeChange::Unknown)
        | ServeError::Rejected(Rejection::MemberNotFound, _) => {
            "membership: ID not found".to_owned()
        }
        ServeError::Rejected(Rejection::NotLearner, _) => {
            "membership: can only promote a learner member".to_owned()
        }
        error => format!("etcdserver: {error}"),
    }
}
