//! The requests that involve other members. Lease renewals and membership changes go to the leader,
//! which may be this member.
//!
//! Invariant: nothing is proposed for a caller that has given up. If Raft did not accept a request,
//! the request is proposed again only while its caller waits. If Raft accepted it and the caller
//! leaves, the request may still be applied.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use mainstay_command::Rejection;
use mainstay_errors::ServeError;
use mainstay_identity::Report;
use mainstay_proto::internal::DescribeResponse;
use mainstay_runtime::{BoxFuture, Executor, Instant, Runtime, buggify};
use mainstay_store::auth::Principal;
use mainstay_store::cluster::{self, Change, Member, Membership, Reachable, UnsafeChange};
use mainstay_types::{FormatLevel, Index, LeaseId, NodeId, Revision};
use tokio::sync::oneshot;

use super::context::MemberContext;
use super::driver_link::DriverLink;
use crate::agreement::Values;
use crate::driver::event::{Forwarder, Replication};
use crate::driver::{CHANGE_TIMEOUT, Event};

/// The pause before a membership change is proposed again if Raft did not accept it.
const CHANGE_RETRY: Duration = Duration::from_millis(100);

/// The pause before a call for the leader is repeated after a leadership error.
const LEADER_RETRY: Duration = Duration::from_millis(50);

/// How long a peer must have been connected to count as `Reachable::settled`.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

/// Selects which hash of its keys a member is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashOf {
    /// The keys at this revision, with the current compact revision.
    Revision(i64),
    /// The hash that belongs to the compaction at this revision.
    Compaction(i64),
}

/// A peer's response to a request for the hash of its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerHash {
    /// The hash, or `None` if the peer lacks the requested revision although it has applied
    /// everything that was committed.
    pub hash: Option<u32>,
    /// The compact revision that the hash belongs to, or −1 if there is none.
    pub compact_revision: i64,
    /// Whether the hash counts as independent evidence. It does not if the peer has copied its
    /// state from another member, until all voters have agreed with that copy.
    pub is_independent: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Levels {
    /// The highest level that the member's release supports.
    pub supported: FormatLevel,
    /// The level in the member's state. Until that has one, it is the level that the member wants a
    /// new cluster to get (`Limits::first_level`).
    pub store: FormatLevel,
}

/// A renewal that waits to be forwarded to the leader.
pub struct Renewal {
    pub id: LeaseId,
    /// Gets the new TTL in seconds, or 0 if there is no such lease.
    pub reply: oneshot::Sender<Result<i64, ServeError>>,
}

/// The calls that a member makes to other members.
pub trait PeerCalls: Send + Sync {
    /// Spawns a task that sends `renewals` to the leader in one call.
    ///
    /// `via` is this member's id and term. The leader counts it as a confirmation of its
    /// leadership, so the term must be read after the last of these renewals arrived.
    fn renew_leases(&self, leader: NodeId, via: Forwarder, renewals: Vec<Renewal>);
    /// Asks all connected peers to report `revision` as progress to their watchers under the prefix
    /// `key`. The calls run in tasks on `runtime`, and are best effort.
    fn push_progress(&self, runtime: &Runtime, key: &Bytes, revision: Revision);

    /// Asks the leader for the remaining milliseconds of a lease. Returns `None` if there is no
    /// such lease.
    fn lease_remaining(
        &self,
        leader: NodeId,
        id: LeaseId,
    ) -> BoxFuture<'static, Result<Option<u64>, ServeError>>;
    /// Asks another member for the hash of its keys. The error is a message for the log.
    fn keyspace_hash(
        &self,
        member: NodeId,
        of: HashOf,
    ) -> BoxFuture<'static, Result<PeerHash, String>>;
    /// Asks another member for its format levels. The error is a message for the operator.
    fn levels(&self, member: NodeId) -> BoxFuture<'static, Result<Levels, String>>;
    /// Asks another member for the settings that must agree. `None` if it does not respond.
    fn settings(&self, member: NodeId) -> BoxFuture<'static, Option<Values>>;
    /// Asks a member about itself, on a new connection, at each of its URLs until it responds.
    fn describe<'a>(&'a self, member: &'a Member) -> BoxFuture<'a, Option<DescribeResponse>>;
    /// Asks all `urls` for a report, and returns the first one.
    fn report_at(&self, urls: Vec<String>) -> BoxFuture<'_, Option<Report>>;
    /// Promotes a learner at the leader.
    fn promote(
        &self,
        leader: NodeId,
        id: NodeId,
        by: Principal,
    ) -> BoxFuture<'static, Result<(), ServeError>>;
    /// Returns the connected peers, each with the time when its connection was established.
    fn connected(&self) -> BTreeMap<NodeId, Instant>;
    /// Returns `true` if `member` is known to run with `--arbiter`.
    fn is_arbiter(&self, member: NodeId) -> bool;
}

/// The link from one serving thread to the leader and the other members.
pub struct ClusterLink {
    driver: DriverLink,
    context: Arc<MemberContext>,
    peers: Arc<dyn PeerCalls>,
    runtime: Runtime,
    /// The lease renewals that wait to be forwarded as one batch, keyed by the leader to call.
    renewals: Arc<Mutex<BTreeMap<NodeId, Vec<Renewal>>>>,
}

impl ClusterLink {
    pub(super) fn new(
        runtime: Runtime,
        context: Arc<MemberContext>,
        driver: DriverLink,
        peers: Arc<dyn PeerCalls>,
    ) -> Self {
        Self { driver, context, peers, runtime, renewals: Arc::default() }
    }

    /// Returns the connected peers, each with the time when its connection was established.
    pub fn connected(&self) -> BTreeMap<NodeId, Instant> {
        self.peers.connected()
    }

    /// Returns `true` if `member` is known to run with `--arbiter`.
    pub fn is_arbiter(&self, member: NodeId) -> bool {
        self.peers.is_arbiter(member)
    }

    /// Asks the other members to report `revision` as progress to their watchers under the prefix
    /// `key`. Does not wait for them.
    pub(super) fn push_progress(&self, key: &Bytes, revision: Revision) {
        self.peers.push_progress(&self.runtime, key, revision);
    }

    /// Renews a lease through the leader. Returns its TTL in seconds, or 0 if there is no such
    /// lease.
    pub(crate) async fn lease_renew(&self, id: LeaseId) -> Result<i64, ServeError> {
        self.on_leader(
            |leader| self.forward_renewal(leader, id),
            || self.lease_renew_here(id, None),
        )
        .await
    }

    /// Sends a renewal to the leader. The first renewal of a batch spawns the task that sends it,
    /// and others on this thread join the batch until that task runs.
    fn forward_renewal(
        &self,
        leader: NodeId,
        id: LeaseId,
    ) -> BoxFuture<'static, Result<i64, ServeError>> {
        let (reply, ttl) = oneshot::channel();
        let mut waiting = self.renewals.lock().expect("nobody panics with this lock held");
        let batch = waiting.entry(leader).or_default();
        batch.push(Renewal { id, reply });
        if batch.len() == 1 {
            let waiting = self.renewals.clone();
            let context = self.context.clone();
            let peers = self.peers.clone();
            drop(self.runtime.spawn(Executor::Serve, "forward renewals", async move {
                let batch =
                    waiting.lock().expect("nobody panics with this lock held").remove(&leader);
                // The leader counts `via` as proof that this member has not moved on to a newer
                // term. The published status is fresh enough for that: the driver updates it before
                // sending any vote or acknowledgement in a new term.
                let via = Forwarder { member: context.id, term: context.status.borrow().term };
                peers.renew_leases(leader, via, batch.unwrap_or_default());
            }));
        }
        Box::pin(async { ttl.await.unwrap_or(Err(ServeError::NoLeader)) })
    }

    /// Renews a lease at this member, which must be the leader. If a peer forwarded the renewal,
    /// `via` is that peer's id and term.
    pub async fn lease_renew_here(
        &self,
        id: LeaseId,
        via: Option<Forwarder>,
    ) -> Result<i64, ServeError> {
        let arrived = self.runtime.now();
        let renew = || self.driver.renew(id, arrived, via);
        let mut renewed = renew().await;
        if renewed == Err(ServeError::NotPrimaryLessor)
            && self.context.status.borrow().leader == Some(self.context.id)
        {
            // A new leader starts its lease clock only after applying the entries of earlier terms.
            // Wait for that, and retry.
            self.driver.read_barrier().await?;
            renewed = renew().await;
        }
        if renewed.as_ref().is_ok_and(|ttl| *ttl > 0) {
            self.context.metrics.leases_renewed.inc();
        }
        renewed
    }

    /// Asks the leader for the remaining milliseconds of a lease. Returns `None` if there is no
    /// such lease.
    pub(crate) async fn lease_remaining(&self, id: LeaseId) -> Result<Option<u64>, ServeError> {
        self.on_leader(
            |leader| self.peers.lease_remaining(leader, id),
            || self.lease_remaining_here(id),
        )
        .await
    }

    /// Returns the remaining milliseconds of a lease by the clock of this member, which must lead.
    pub async fn lease_remaining_here(&self, id: LeaseId) -> Result<Option<u64>, ServeError> {
        self.driver.read_barrier().await?;
        self.driver.ask(|reply| Event::Remaining { id, reply }).await
    }

    /// Runs `here` if this member leads, and otherwise `there` with the leader's id. Retries after
    /// leadership errors until the request timeout.
    async fn on_leader<T, F>(
        &self,
        there: impl Fn(NodeId) -> BoxFuture<'static, Result<T, ServeError>>,
        here: impl Fn() -> F,
    ) -> Result<T, ServeError>
    where
        F: Future<Output = Result<T, ServeError>>,
    {
        let deadline = self.runtime.now() + self.context.limits.request_timeout;
        loop {
            let leader = self.context.status.borrow().leader;
            let outcome = match leader {
                _ if buggify!("handle_knows_no_leader") => Err(ServeError::NoLeader),
                Some(leader) if leader == self.context.id => here().await,
                Some(leader) => tokio::select! {
                    biased;
                    outcome = there(leader) => outcome,
                    // A frozen leader never responds, so abandon the call when the leader changes.
                    () = self.no_longer_leads(leader) => Err(ServeError::NotLeader),
                },
                None => Err(ServeError::NoLeader),
            };

            let reader = &self.context.reader;
            if outcome.is_err() && reader.is_fenced() {
                return Err(ServeError::Rejected(Rejection::Fenced, reader.revision()));
            }
            let lacks_leader = matches!(
                outcome,
                Err(ServeError::NoLeader | ServeError::NotLeader | ServeError::NotPrimaryLessor)
            );
            if !lacks_leader || self.runtime.now() >= deadline {
                return outcome;
            }
            self.runtime.sleep(LEADER_RETRY).await;
        }
    }

    /// Completes when this member knows that `leader` has lost its leadership.
    async fn no_longer_leads(&self, leader: NodeId) {
        let mut status = self.context.status.clone();
        while status.borrow_and_update().leader == Some(leader) {
            if status.changed().await.is_err() {
                // This member is stopping, which is no change of leader, so never complete.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Asks another member for the hash of its keys. The error is a message for the log.
    pub(crate) fn keyspace_hash(
        &self,
        member: NodeId,
        of: HashOf,
    ) -> BoxFuture<'static, Result<PeerHash, String>> {
        self.peers.keyspace_hash(member, of)
    }

    /// Asks another member for its format levels. The error is a message for the operator.
    pub(super) fn levels(&self, member: NodeId) -> BoxFuture<'static, Result<Levels, String>> {
        self.peers.levels(member)
    }

    /// Asks another member for the settings that must agree. `None` if it does not respond.
    pub(crate) fn settings(&self, member: NodeId) -> BoxFuture<'static, Option<Values>> {
        self.peers.settings(member)
    }

    /// Asks a member about itself, on a new connection, at each of its URLs until it responds.
    pub async fn describe(&self, member: &Member) -> Option<DescribeResponse> {
        self.peers.describe(member).await
    }

    /// Asks all `urls` for a report, and returns the first one.
    pub(crate) async fn report_at(&self, urls: Vec<String>) -> Option<Report> {
        self.peers.report_at(urls).await
    }

    /// Returns the connected peers, for the quorum check of a membership change.
    pub(crate) fn reachable(&self) -> Reachable {
        let now = self.runtime.now();
        let connected = self.peers.connected();
        let settled = connected
            .iter()
            .filter(|(_, since)| now - **since >= SETTLED_AFTER)
            .map(|(id, _)| *id)
            .collect();
        Reachable { own: self.context.id, settled, connected: connected.into_keys().collect() }
    }

    /// Proposes a membership change. Returns all members afterwards.
    ///
    /// Raft does not accept a change while there is no leader or while another change is pending.
    /// This method proposes the change again as long as the caller waits. Each time, `check`
    /// decides about the change again, because members may have left or lost their connections
    /// meanwhile.
    ///
    /// `by` is the requesting user, or `None` if this member initiates the change itself.
    pub async fn change_members(
        &self,
        change: &Change,
        by: Option<&Principal>,
        check: impl Fn(&Membership) -> Result<(), UnsafeChange>,
    ) -> Result<Vec<Member>, ServeError> {
        let deadline = self.runtime.now() + CHANGE_TIMEOUT;
        loop {
            if self.context.limits.strict_reconfig {
                check(&self.context.reader.members()).map_err(ServeError::UnsafeChange)?;
            }
            let event = |reply| Event::Member { change: change.clone(), by: by.cloned(), reply };
            if let Some(members) = self.driver.ask(event).await? {
                if by.is_none() {
                    let audit = &self.context.audit;
                    audit.note("MemberChange", |it| it.text("action", &format!("{change:?}")));
                }
                return Ok(members);
            }
            if self.runtime.now() >= deadline {
                return Err(ServeError::Deadline);
            }
            self.runtime.sleep(CHANGE_RETRY).await;
        }
    }

    /// Promotes a learner to a voter. Asks the leader, because only the leader knows how much of
    /// the log the learner has.
    pub(super) async fn promote(&self, id: NodeId, by: &Principal) -> Result<(), ServeError> {
        let there = |leader| self.peers.promote(leader, id, by.clone());
        self.on_leader(there, || self.promote_here(id, by)).await
    }

    /// Promotes a learner at this member, which must lead.
    pub async fn promote_here(&self, id: NodeId, by: &Principal) -> Result<(), ServeError> {
        let promoted = self.try_promote(id, by).await;
        let metrics = &self.context.metrics;
        match &promoted {
            Ok(()) => metrics.promotions.inc(),
            Err(ServeError::NotLeader) => {}
            Err(error) => metrics.promotions_rejected.of(rejection_label(error)).inc(),
        }
        promoted
    }

    /// Checks that the learner `id` has caught up with this leader's log, and proposes its
    /// promotion.
    async fn try_promote(&self, id: NodeId, by: &Principal) -> Result<(), ServeError> {
        let Replication { matched, commit } = self.driver.progress(id).await?;
        let check = |members: &Membership| {
            // Raft has no match index for two kinds of member, so supply one. Otherwise, they would
            // be reported as unknown. A learner that was just added gets index 0, so it is not in
            // sync (scenario `promoted-too-soon`). The leader itself gets the commit index, and is
            // rejected later for being a voter.
            let member = members.members().find(|member| member.id == id);
            let absent = member.map(|member| if member.learner { Index(0) } else { commit });
            let strict = self.context.limits.strict_reconfig;
            cluster::may_promote(members, matched.or(absent), commit, strict)
        };
        check(&self.context.reader.members()).map_err(ServeError::UnsafeChange)?;
        self.change_members(&Change::Promote(id), Some(by), check).await.map(drop)
    }
}

/// Returns the label with which etcd's metrics name the reason for rejecting a promotion.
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
