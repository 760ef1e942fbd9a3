//! The interface for the services that clients call. A `Handle` is not generic, and cloning it is
//! cheap.
//!
//! Invariant: a method that reads or changes data needs a [`Caller`], and only [`Handle::admit`]
//! creates one. So a service that forgets the checks before a request does not compile. The
//! services have no other way to the store, the watch hub and the machine.

use std::sync::Arc;

use mainstay_budget::{Charge, Claim};
use mainstay_metrics::Metrics;
use mainstay_runtime::{Runtime, latest, timeout};
use mainstay_store::auth::{Auth, Identity, LeaseKeys, Permissions, Principal};
use mainstay_store::cluster::alarms::{CORRUPT, NOSPACE};
use mainstay_store::cluster::{Alarm, Member, Membership};
use mainstay_store::command::{
    AlarmAction, AuthOp, KeyRange, Op, Outcome, Range, RangeOutcome, Rejection, Secret, Sender,
    Txn, TxnOutcome,
};
use mainstay_store::command::{KeyValue, LongRange};
use mainstay_store::machine::LeaseInfo;
use mainstay_store::mvcc::{CostWalk, Read};
use mainstay_types::{ClusterId, LeaseId, NodeId, Origin, Revision, Term};
use tokio::sync::Notify;

use super::admin::Admin;
use super::backup_stream::BackupStream;
use super::chunked::Chunked;
use super::facts::{Availability, Limits};
use super::local_member::LocalMember;
use super::upgrade::UpgradeStatus;
use super::watch_stream::WatchStream;
use crate::common::apply_metrics::count_read_only;
use crate::common::authentication::{Authentication, Credentials};
use crate::common::error::ServeError;
use crate::common::status::NodeStatus;

/// A transaction that reads at most this many keys takes a few milliseconds.
const CHUNK_KEYS: u64 = 4096;

/// The memory for one chunk of a long read, as keys and in its encoded form. A chunk ends with the
/// value that makes it full. If that is a very large one, the rest is charged afterwards.
pub(crate) const CHUNK_BYTES: usize = 2 << 20;
/// The memory for listing a lease.
const LEASE_BYTES: usize = 64;
/// The serving thread reads at most this many keys of leases for a request.
const LEASE_KEYS_MAX: usize = 100;

/// The keys of a lease are read on another thread if they need more memory than this.
const INLINE_LEASE_BYTES: usize = 32 << 10;

/// From this number of alarms on, clients may raise only the known kinds for the cluster's members.
/// Each status lists all alarms.
const ALARMS_MAX: usize = 32;

/// Checks that a user may do something with all keys of a lease.
type LeaseCheck = fn(&Auth, &Identity, LeaseId, LeaseKeys<'_>) -> Result<(), Rejection>;

/// The sender of a request that passed [`Handle::admit`].
///
/// A caller has credentials instead of an identity. A stream may stay open for a long time, so each
/// of its requests is checked against the user's current permissions.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    credentials: Credentials,
    /// Where requests have to wait, their origins are served round-robin.
    pub(super) origin: Origin,
    /// The memory of the request.
    pub(crate) claim: Claim,
}

/// The properties of a request that are checked before its content.
#[derive(Clone, Debug)]
pub(crate) struct Admission {
    /// Learners reject the method, unless they are read replicas.
    pub voters_only: bool,
    /// The client version in the request's header is not readable text.
    pub garbled_version: bool,
    /// The client prefers an error to a response from a member without a leader.
    pub wants_leader: bool,
    /// The client's credentials.
    pub credentials: Credentials,
    /// The connection of the client.
    pub origin: Origin,
    /// The memory of the request.
    pub claim: Claim,
}

/// The interface for the services that clients call. See the module docs.
#[derive(Clone)]
pub(crate) struct Handle {
    pub(super) local: LocalMember,
}

impl Handle {
    /// Makes the handle for the services of this member.
    pub(crate) fn new(local: LocalMember) -> Self {
        Self { local }
    }

    /// Performs the checks that come before every request, in etcd's order.
    ///
    /// # Errors
    /// The first check that fails.
    pub(crate) async fn admit(&self, request: Admission) -> Result<Caller, ServeError> {
        let Availability { stopped, is_learner, has_leader } = self.local.facts().availability();
        if stopped {
            return Err(ServeError::Stopped);
        }
        if request.voters_only && is_learner && !self.limits().read_replica {
            return Err(ServeError::NotForLearner);
        }
        if request.garbled_version {
            return Err(ServeError::GarbledVersion);
        }
        if request.wants_leader && !has_leader && !self.election_succeeds().await {
            return Err(ServeError::NoLeader);
        }
        let authentication = self.local.resources().authentication();
        let (credentials, auth) = (&request.credentials, || self.local.reader().auth());
        // The store may be ahead of the last entry that the driver has finished.
        let finished = || self.local.facts().status.borrow().applied.index;
        let is_new = authentication.made_at(credentials).is_some_and(|at| at > finished())
            || authentication.is_ahead(credentials, || auth().revision());
        if is_new && auth().is_enabled() {
            // Another member issued this token a moment ago, and the driver here has not caught up
            // yet.
            self.local.read_barrier().await?;
        }
        Ok(Caller {
            credentials: request.credentials,
            origin: request.origin,
            claim: request.claim,
        })
    }

    /// Waits for a new leader, until one election timeout has passed since this member lost the
    /// last one.
    ///
    /// NB: A leader that stops sends its clients away just before it transfers leadership. So they
    /// arrive at the other members during that election. If its watch is rejected, kube-apiserver
    /// drops its cache and ends the watches of all its clients.
    async fn election_succeeds(&self) -> bool {
        let mut status = self.watch_status();
        let Some(lost) = status.borrow().leader_lost else { return false };
        let left = (lost + self.limits().election_timeout).saturating_since(self.runtime().now());
        let elected = async {
            while status.borrow_and_update().leader.is_none() {
                if status.changed().await.is_err() {
                    return false;
                }
            }
            true
        };
        // The box keeps the future of every other request small.
        Box::pin(mainstay_runtime::timeout(self.runtime(), left, elected)).await.unwrap_or(false)
    }

    /// Identifies the caller with a table of users.
    pub(super) fn identify(&self, caller: &Caller, auth: &Auth) -> Result<Identity, ServeError> {
        let authentication = self.local.resources().authentication();
        authentication.identify(&caller.credentials, auth, self.local.runtime())
    }

    /// Returns a caller that remains the same user for the rest of a long call about a range. A
    /// token may expire while the call waits. The user's permissions still apply to each operation.
    ///
    /// # Errors
    /// When the caller's token is not valid, or the caller may not read the range.
    pub(crate) fn lasting(&self, caller: &Caller, range: &KeyRange) -> Result<Caller, ServeError> {
        let auth = self.local.reader().auth();
        let who = self.identify(caller, &auth)?;
        let known = auth.recognise(&who, range).map_err(|rejection| self.rejected(rejection))?;
        // A certificate does not depend on the password.
        let known = known.filter(|_| !matches!(caller.credentials, Credentials::Certificate(_)));
        let credentials = known.map_or_else(|| caller.credentials.clone(), Credentials::Known);
        Ok(Caller { credentials, ..caller.clone() })
    }

    /// Rejects a caller without permission. Returns the users and roles that the decision is based
    /// on, for [`Handle::still_permit`].
    fn permit(
        &self,
        caller: &Caller,
        check: impl FnOnce(&Auth, &Identity) -> Result<(), Rejection>,
    ) -> Result<Arc<Auth>, ServeError> {
        let auth = self.local.reader().auth();
        let who = self.identify(caller, &auth)?;
        check(&auth, &who).map_err(|rejection| self.rejected(rejection))?;
        Ok(auth)
    }

    /// Checks the caller again after a read if users or roles have changed since the first check.
    /// The read may have returned data that was written after the change. A caller who has the
    /// permission now could read the same data again, so the read need not be repeated.
    fn still_permit(
        &self,
        caller: &Caller,
        auth: &Auth,
        check: impl FnOnce(&Auth, &Identity) -> Result<(), Rejection>,
    ) -> Result<(), ServeError> {
        if self.local.reader().auth().version() == auth.version() {
            return Ok(());
        }
        self.permit(caller, check).map(drop)
    }

    /// Refuses to serve keys that are wrong, or that etcd may have changed since.
    ///
    /// # Errors
    /// When the alarm CORRUPT names this member, or the cluster is fenced.
    pub(crate) fn check_serves_keys(&self) -> Result<(), ServeError> {
        self.check_not_fenced()?;
        self.check_not_corrupt()
    }

    fn check_not_fenced(&self) -> Result<(), ServeError> {
        let is_fenced = self.local.facts().status.borrow().is_fenced;
        if is_fenced { Err(self.rejected(Rejection::Fenced)) } else { Ok(()) }
    }

    /// Refuses to serve data that is known to be wrong.
    ///
    /// # Errors
    /// When the alarm CORRUPT names this member.
    fn check_not_corrupt(&self) -> Result<(), ServeError> {
        let is_corrupt = self.local.facts().status.borrow().is_corrupt;
        if is_corrupt { Err(ServeError::CorruptMember) } else { Ok(()) }
    }

    /// Returns the operations for administrators. This check uses the users that this member knows,
    /// which may be outdated. So each operation is authorised again in log order.
    ///
    /// # Errors
    /// When the caller is not an administrator.
    pub(crate) fn admin<'a>(&'a self, caller: &'a Caller) -> Result<Admin<'a>, ServeError> {
        let by = self.principal(caller, Auth::permits_admin)?;
        Ok(Admin::new(self, caller, by))
    }

    /// Like [`Handle::permit`], but returns the user for later checks.
    fn principal(
        &self,
        caller: &Caller,
        check: impl FnOnce(&Auth, &Identity) -> Result<(), Rejection>,
    ) -> Result<Principal, ServeError> {
        let auth = self.local.reader().auth();
        let who = self.identify(caller, &auth)?;
        check(&auth, &who).map_err(|rejection| self.rejected(rejection))?;
        Ok(auth.principal(who.user))
    }

    /// Authorises an administrator's operation that does not go through the log. The result is that
    /// of [`Handle::permit`].
    ///
    /// The read barrier makes the check see every acknowledged change of users. But an operator
    /// must be able to examine and back up a cluster that has lost its quorum. So a member with
    /// authentication off continues if no leader responds. Until that member learns of a change,
    /// anybody can read its keys with a serializable request anyway.
    pub(super) async fn permit_local_admin(
        &self,
        caller: &Caller,
    ) -> Result<Arc<Auth>, ServeError> {
        let local = &self.local;
        if self.permit(caller, Auth::permits_admin)?.is_enabled() {
            self.read_barrier(caller).await?;
        } else if local.status().leader.is_some() {
            let limit = 2 * self.limits().election_timeout;
            let _ = timeout(self.runtime(), limit, self.read_barrier(caller)).await;
        }
        self.permit(caller, Auth::permits_admin)
    }

    /// Returns a guard for a response that is sent in many messages.
    ///
    /// # Errors
    /// When the caller's token is not valid.
    pub(crate) fn stream_guard(&self, caller: &Caller) -> Result<StreamGuard, ServeError> {
        let user = self.principal(caller, |_, _| Ok(()))?;
        Ok(StreamGuard { handle: self.clone(), caller: caller.clone(), user })
    }

    /// Tells whether this member knows that authentication is on.
    pub(crate) fn is_auth_enabled(&self) -> bool {
        self.local.reader().is_auth_enabled()
    }

    /// Returns the user of credentials, as far as this member knows. Use it only for accounting.
    pub(crate) fn user(&self, credentials: &Credentials) -> Option<String> {
        let (auth, authentication) =
            (self.local.reader().auth(), self.local.resources().authentication());
        let who = authentication.identify(credentials, &auth, self.local.runtime()).ok()?;
        auth.user(&who.user).map(|_| who.user)
    }

    /// Rejects a caller who has not authenticated, before costly work. This member may lag, so it
    /// catches up before it rejects.
    ///
    /// # Errors
    /// When authentication is on and the caller has not authenticated.
    pub(crate) async fn authenticated(&self, caller: &Caller) -> Result<(), ServeError> {
        if self.anybody(caller).is_ok() {
            return Ok(());
        }
        self.read_barrier(caller).await?;
        self.anybody(caller)
    }

    /// Rejects a caller who has not authenticated.
    fn anybody(&self, caller: &Caller) -> Result<(), ServeError> {
        self.permit(caller, |auth, who| auth.permits_anybody(who)).map(drop)
    }

    fn rejected(&self, rejection: Rejection) -> ServeError {
        ServeError::Rejected(rejection, self.local.reader().revision())
    }

    /// Returns this member's id.
    pub(crate) fn id(&self) -> NodeId {
        self.local.id()
    }

    /// Returns the cluster's id.
    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.local.cluster_id()
    }

    /// Returns the store's revision.
    pub(crate) fn revision(&self) -> Revision {
        self.local.reader().revision()
    }

    /// Returns the term of the last applied entry. Response headers carry this term.
    pub(crate) fn applied_term(&self) -> Term {
        self.local.facts().status.borrow().applied.term
    }

    /// Returns the limits for requests.
    pub(crate) fn limits(&self) -> &Limits {
        self.local.limits()
    }

    /// Returns the counters of this member.
    pub(crate) fn metrics(&self) -> &Arc<Metrics> {
        self.local.metrics()
    }

    /// Returns the runtime of this member.
    pub(crate) fn runtime(&self) -> &Runtime {
        self.local.runtime()
    }

    /// Returns a receiver that is notified of another leader, another role, and the end of this
    /// member.
    pub(crate) fn watch_status(&self) -> latest::Receiver<NodeStatus> {
        self.local.watch_status()
    }

    /// See [`NodeStatus::is_ending`].
    pub(crate) fn is_ending(&self) -> bool {
        self.local.facts().status.borrow().is_ending()
    }

    /// Asks all members for their format levels.
    ///
    /// # Errors
    /// When authentication is on and the caller has not authenticated.
    pub(crate) async fn upgrade_status(
        &self,
        caller: &Caller,
    ) -> Result<UpgradeStatus, ServeError> {
        self.anybody(caller)?;
        Ok(UpgradeStatus::ask(&self.local).await)
    }

    /// Returns the state of this member and the size of its store.
    ///
    /// # Errors
    /// When authentication is on and the caller has not authenticated.
    pub(crate) fn status(&self, caller: &Caller) -> Result<Status, ServeError> {
        self.anybody(caller)?;
        let reader = self.local.reader();
        let store = reader.store();
        // The caller may have read entries that the driver has not finished yet.
        let mut node = self.local.status();
        node.applied = node.applied.max(reader.applied());
        node.commit = node.commit.max(node.applied.index);
        Ok(Status {
            node,
            alarms: reader.alarms(),
            members: reader.members(),
            file_bytes: store.storage().file_bytes(),
            used_bytes: store.storage().used_bytes(),
        })
    }

    /// Reads a range. A linearizable read first waits until this member has applied everything that
    /// was committed when the read came in.
    ///
    /// The size of a result is unknown before it is read. So if its first batch does not fit into
    /// the budget, that is dropped, and read again when there is room. The charge covers the
    /// result, or the first chunk of a long one.
    ///
    /// # Errors
    /// When the store rejects the range, or when the wait fails.
    pub(crate) async fn range(
        &self,
        caller: &Caller,
        range: &Range,
        linearizable: bool,
    ) -> Result<(Read, Charge), ServeError> {
        if linearizable {
            self.read_barrier(caller).await?;
        }
        self.check_serves_keys()?;
        self.local.metrics().ranges.inc();
        let check = |auth: &Auth, who: &Identity| auth.permits_read(who, &range.range);
        let auth = self.permit(caller, check)?;
        let store = self.local.reader().store();
        let mut charge = caller.claim.charge(0);
        loop {
            let read = match store.try_read(range).transpose() {
                Some(read) => read,
                None => {
                    charge.cover(CHUNK_BYTES).await?;
                    let (store, range) = (store.clone(), range.clone());
                    self.job(caller, move || store.read(&range)).await?
                }
            };
            let read =
                read.map_err(|rejection| ServeError::Rejected(rejection, store.revision()))?;
            let bytes = match &read {
                Read::Done(outcome) => 2 * KeyValue::weight(&outcome.kvs),
                Read::Long(read) => read.working_bytes() + CHUNK_BYTES,
            };
            if charge.try_cover(bytes) {
                // The result stays at its revision, so later changes of permissions do not matter.
                self.still_permit(caller, &auth, check)?;
                if linearizable && let Read::Done(outcome) = &read {
                    self.push_progress(range, outcome);
                }
                return Ok((read, charge));
            }
            drop(read);
            charge.cover(bytes).await?;
        }
    }

    /// Recognises the read with which Kubernetes learns the current revision, and reports this
    /// revision to the watcher that will be awaited next. That watcher may be on any member,
    /// because clients spread their calls over all endpoints.
    ///
    /// The read asks for one missing key with a limit of 1. Other clients set no limit for one key,
    /// so their reads cost nothing extra.
    fn push_progress(&self, range: &Range, outcome: &RangeOutcome) {
        const KEY_BYTES_MAX: usize = 512;
        if let Range { range: KeyRange::One(key), limit: 1, revision: ..=0, .. } = range
            && outcome.count == 0
            && key.len() <= KEY_BYTES_MAX
        {
            self.local.resources().hub().push_progress(key, outcome.revision);
            self.local.cluster().push_progress(key, outcome.revision);
        }
    }

    /// Reads one piece of a longer response. It does not wait for a read barrier, and metrics do
    /// not count it as a request.
    ///
    /// # Errors
    /// When the store rejects the range, or the caller may not read it.
    pub(crate) async fn page(
        &self,
        caller: &Caller,
        range: &Range,
    ) -> Result<RangeOutcome, ServeError> {
        self.check_serves_keys()?;
        let check = |auth: &Auth, who: &Identity| auth.permits_read(who, &range.range);
        let auth = self.permit(caller, check)?;
        let (store, wanted) = (self.local.reader().store(), range.clone());
        let page = move || {
            let page = store.range(&wanted);
            page.map_err(|rejection| ServeError::Rejected(rejection, store.revision()))
        };
        let mut charge = self.reserve(caller, CHUNK_BYTES).await?;
        let mut page = self.chunk(caller, page).await??;
        charge.set(KeyValue::weight(&page.kvs));
        if let Some(first) = page.kvs.first_mut() {
            first.value = charge.attach(std::mem::take(&mut first.value));
        }
        self.still_permit(caller, &auth, check)?;
        Ok(page)
    }

    /// Runs a few milliseconds of work on a background thread. It may be one piece of a longer
    /// task.
    ///
    /// # Errors
    /// When the member stops, or the work failed.
    pub(crate) async fn chunk<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServeError> {
        self.local.resources().background().chunk(caller.origin, work).await
    }

    /// Prepares a long task that a background thread does in chunks.
    pub(crate) fn chunked<T: Send + 'static>(&self, caller: &Caller, task: T) -> Chunked<T> {
        Chunked::new(&self.local, caller.origin, task)
    }

    /// Charges memory to a request before it is allocated. Waits while the budget is short.
    ///
    /// # Errors
    /// When the request gets no memory.
    pub(crate) async fn reserve(
        &self,
        caller: &Caller,
        bytes: usize,
    ) -> Result<Charge, ServeError> {
        Ok(caller.claim.reserve(bytes).await?)
    }

    /// Runs long work on a background thread, if the work cannot be split.
    ///
    /// # Errors
    /// When the member stops, or the work failed.
    pub(crate) async fn job<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServeError> {
        self.local.resources().background().job(caller.origin, work).await
    }

    /// Carries out a transaction. A transaction that only reads uses this member's store and does
    /// not go through the log.
    ///
    /// # Errors
    /// As for [`Handle::propose`] and [`Handle::range`].
    pub(crate) async fn txn(
        &self,
        caller: &Caller,
        txn: Txn,
        linearizable: bool,
    ) -> Result<(TxnOutcome, Charge), ServeError> {
        let mut charge = caller.claim.charge(0);
        if !txn.is_read_only() {
            return match self.propose(caller, Op::Txn(txn)).await? {
                Outcome::Txn(outcome) => Ok((outcome, charge)),
                other => unreachable!("a transaction came to {other:?}"),
            };
        }
        if linearizable {
            self.read_barrier(caller).await?;
        }
        self.check_serves_keys()?;
        // A transaction without writes does not affect leases, so the check needs no lease keys.
        let txn = Arc::new(txn);
        let check = |auth: &Auth, who: &Identity| auth.permits_txn(who, &txn, &|_, _| None);
        let auth = self.permit(caller, check)?;
        let store = self.local.reader().store();
        let reading = || (store.clone(), txn.clone());
        let walk = CostWalk::of_compares(&txn);
        if !walk.is_done() {
            Box::pin(super::proposing::afford(&self.local, caller, walk)).await?;
        }
        loop {
            let prompt = if txn.has_only_single_keys() {
                store.try_txn_read_only(&txn)
            } else {
                charge.cover(CHUNK_BYTES).await?;
                let (store, txn) = reading();
                let try_read = move || {
                    if store.estimate_txn_keys(&txn) <= CHUNK_KEYS {
                        store.try_txn_read_only(&txn)
                    } else {
                        Ok(None)
                    }
                };
                self.chunk(caller, try_read).await?
            };
            let outcome = match prompt.transpose() {
                Some(outcome) => outcome,
                None => {
                    charge.cover(CHUNK_BYTES).await?;
                    let (store, txn) = reading();
                    self.job(caller, move || store.txn_read_only(&txn)).await?
                }
            };
            let outcome =
                outcome.map_err(|rejection| ServeError::Rejected(rejection, store.revision()))?;
            let bytes = 2 * outcome.data_bytes();
            if charge.try_cover(bytes) {
                self.still_permit(caller, &auth, check)?;
                count_read_only(self.local.metrics(), &outcome);
                charge.set(bytes);
                return Ok((outcome, charge));
            }
            drop(outcome);
            charge.cover(bytes).await?;
        }
    }

    /// Proposes a command and returns its outcome. The machine checks the caller's permissions.
    ///
    /// Users or roles may change before the command is applied. Then the machine rejects it,
    /// because the identity in it is outdated. A rejected command has no effect. So if the caller's
    /// credentials are still valid, the member proposes the command again with the new identity. A
    /// signed token keeps its identity, so its user has to authenticate again.
    ///
    /// # Errors
    /// As for [`LocalMember::propose`], and when the caller has no permission.
    pub(crate) async fn propose(&self, caller: &Caller, mut op: Op) -> Result<Outcome, ServeError> {
        let identify = |auth: &Auth| -> Result<_, ServeError> {
            let who = self.identify(caller, auth)?;
            Ok((auth.credential(&who.user), who))
        };
        let mut auth = self.local.reader().auth();
        let is_anonymous = matches!(caller.credentials, Credentials::Nothing) && auth.is_enabled();
        if is_anonymous && matches!(op, Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_)) {
            // Otherwise, anybody could fill the logs of all members.
            Box::pin(self.authenticated(caller)).await?;
            auth = self.local.reader().auth();
        }
        let (mut credential, mut who) = identify(&auth)?;
        loop {
            // A member of an earlier release would take such a command without a user for that of a
            // member.
            auth.permits_anybody_to(&who, &op).map_err(|rejection| self.rejected(rejection))?;
            let (of, sender) = (caller.origin, Sender::Client { credential });
            let driver = self.local.driver();
            driver.check_space(&op).await?;
            let command = Arc::new(driver.command(sender, who.clone(), op));
            let (data, charge) = super::proposing::encode(&self.local, caller, &command).await?;
            let outdated = match driver.submit(of, &command, data, charge).await {
                Err(ServeError::Rejected(why, at)) if is_about_identity(&why) => (why, at),
                result => return result,
            };
            auth = self.local.reader().auth();
            let now = identify(&auth)?;
            if now == (credential, who) {
                return Err(ServeError::Rejected(outdated.0, outdated.1));
            }
            (credential, who) = now;
            op = Arc::unwrap_or_clone(command).op;
        }
    }

    /// Raises an alarm for a client.
    ///
    /// # Errors
    /// As for [`Handle::propose`], and when there are too many alarms.
    pub(crate) async fn raise_alarm(
        &self,
        caller: &Caller,
        alarm: Alarm,
    ) -> Result<Outcome, ServeError> {
        // Otherwise, many requests would pass the check together.
        let _turn = self.local.resources().raising_alarms().lock().await;
        let reader = self.local.reader();
        let is_real = matches!(alarm.kind, NOSPACE | CORRUPT)
            && (alarm.member == 0 || reader.members().member(NodeId(alarm.member)).is_some());
        let alarms = reader.alarms();
        if alarms.len() >= ALARMS_MAX && !is_real && !alarms.contains(&alarm) {
            return Err(ServeError::TooManyAlarms);
        }
        let Alarm { member, kind } = alarm;
        self.propose(caller, Op::Alarm { action: AlarmAction::Activate, member, alarm: kind }).await
    }

    /// Authenticates a user and returns a token.
    ///
    /// # Errors
    /// When authentication is off, when user or password is wrong, or when no leader responds in
    /// time.
    pub(crate) async fn authenticate(
        &self,
        caller: &Caller,
        user: String,
        password: Secret,
    ) -> Result<Secret, ServeError> {
        let (reader, runtime) = (self.local.reader(), self.local.runtime());
        let authentication = self.local.resources().authentication();
        self.local.read_barrier().await?;
        loop {
            let auth = reader.auth();
            let known = match auth.user(&user) {
                _ if !auth.is_enabled() => Err(Rejection::AuthNotEnabled),
                None => Err(Rejection::AuthFailed),
                Some(known) if known.no_password => Err(Rejection::NoPasswordUser),
                Some(known) => Ok(known.password.clone()),
            };
            let hashed = known.map_err(|rejection| self.rejected(rejection))?;
            if !authentication.matches(caller.origin, password.clone(), hashed).await? {
                return Err(self.rejected(Rejection::AuthFailed));
            }
            let who = Identity { user: user.clone(), revision: auth.revision() };
            let (token, revision) = match authentication.signed(&who, &auth, runtime) {
                Some(token) => (token?, reader.auth().revision()),
                None => {
                    let letters = Authentication::letters(runtime);
                    let op = Op::Auth(AuthOp::Authenticate { user: user.clone(), token: letters });
                    super::proposing::check_tables(&self.local, &caller.claim, &op)?;
                    match self.local.propose(op).await? {
                        Outcome::Authenticated { token, auth_revision, .. } => {
                            (token, auth_revision)
                        }
                        other => unreachable!("an authentication came to {other:?}"),
                    }
                }
            };
            // The password may have changed while it was compared.
            if revision == auth.revision() {
                return Ok(token);
            }
        }
    }

    /// Returns the bcrypt hash of a new password.
    ///
    /// # Errors
    /// When the password is too long, or authentication is on and the caller has not authenticated.
    pub(crate) async fn hash_password(
        &self,
        caller: &Caller,
        password: Secret,
    ) -> Result<Secret, ServeError> {
        self.anybody(caller)?;
        let runtime = self.local.runtime();
        self.local.resources().authentication().hash(caller.origin, password, runtime).await
    }

    /// Returns the users and roles, if `check` permits it.
    ///
    /// # Errors
    /// When `check` rejects the caller, or no leader responds in time.
    pub(crate) async fn auth(
        &self,
        caller: &Caller,
        check: impl FnOnce(&Auth, &Identity) -> Result<(), Rejection>,
    ) -> Result<Arc<Auth>, ServeError> {
        self.local.read_barrier().await?;
        self.permit(caller, check)
    }

    /// Waits until this member has applied everything that was committed at the time of the call.
    ///
    /// # Errors
    /// When no leader confirms it in time.
    pub(crate) async fn read_barrier(&self, _caller: &Caller) -> Result<(), ServeError> {
        self.local.driver().read_barrier_for_client().await
    }

    /// Waits until this member's store has deleted the rows of all compactions so far.
    ///
    /// # Errors
    /// When the member stops.
    pub(crate) async fn wait_for_compaction(&self, _caller: &Caller) -> Result<(), ServeError> {
        self.local.wait_for_compaction().await
    }

    /// Starts a backup of the newest state that this member has.
    ///
    /// # Errors
    /// When the store is damaged, when the member stops, or when the caller is not an
    /// administrator.
    pub(crate) async fn backup(&self, caller: &Caller) -> Result<BackupStream, ServeError> {
        self.check_not_corrupt()?;
        let auth = self.permit_local_admin(caller).await?;
        let backup = BackupStream::open(self.local.clone(), caller.origin).await?;
        self.still_permit(caller, &auth, Auth::permits_admin)?;
        Ok(backup)
    }

    /// Opens a stream of watchers. `due` is notified when the stream has something to deliver.
    pub(crate) fn open_watch(&self, caller: Caller, due: Arc<Notify>) -> WatchStream {
        WatchStream::open(self.clone(), caller, due)
    }

    /// Ends a lease and deletes its keys.
    ///
    /// Renewals of the lease wait until the entry is applied. So a caller without permission must
    /// not get it into the log.
    ///
    /// # Errors
    /// As for [`Handle::propose`].
    pub(crate) async fn lease_revoke(
        &self,
        caller: &Caller,
        id: LeaseId,
    ) -> Result<Outcome, ServeError> {
        let leases = [id];
        let permit = || self.permit_leases(caller, &leases, Auth::permits_lease_end);
        if let Err(ServeError::Rejected(..)) = permit().await {
            // This member may not know the permission yet.
            self.read_barrier(caller).await?;
            permit().await?;
        }
        self.propose(caller, Op::LeaseRevoke { id }).await
    }

    /// Renews a lease and returns its TTL in seconds, or 0 if there is no such lease. The leader
    /// decides.
    ///
    /// # Errors
    /// When no leader responds in time, or the caller may not write the lease's keys.
    pub(crate) async fn lease_renew(
        &self,
        caller: &Caller,
        id: LeaseId,
    ) -> Result<i64, ServeError> {
        self.permit_leases(caller, &[id], Auth::permits_lease_end).await?;
        self.local.cluster().lease_renew(id).await
    }

    /// Rejects a caller without permission for all keys of some leases. The result is that of
    /// [`Handle::permit`].
    ///
    /// The check of a lease reads one key for each permission of the user. If these are many keys,
    /// another thread reads them in chunks.
    async fn permit_leases(
        &self,
        caller: &Caller,
        leases: &[LeaseId],
        check: LeaseCheck,
    ) -> Result<Arc<Auth>, ServeError> {
        let auth = self.permit(caller, |auth, who| auth.permits_anybody(who))?;
        let who = self.identify(caller, &auth)?;
        if auth.permits_admin(&who).is_ok() {
            return Ok(auth);
        }
        let keys = 1 + auth.permissions_of(&who.user).map_or(0, Permissions::count);
        let is_short = leases.len().saturating_mul(keys) <= LEASE_KEYS_MAX;
        for leases in leases.chunks((10 * LEASE_KEYS_MAX / keys).max(1)) {
            let (auth, who, leases) = (auth.clone(), who.clone(), leases.to_vec());
            let reader = self.local.reader().clone();
            let check = move || {
                let is_damaged = std::cell::Cell::new(false);
                let key_from = |id, from: &[u8]| {
                    reader.lease_key_from(id, from).map_err(|_| is_damaged.set(true)).ok()?
                };
                leases.into_iter().try_for_each(|id| check(&auth, &who, id, &key_from))?;
                if is_damaged.get() { Err(Rejection::Damaged) } else { Ok(()) }
            };
            let checked = if is_short { check() } else { self.chunk(caller, check).await? };
            checked.map_err(|rejection| self.rejected(rejection))?;
        }
        Ok(auth)
    }

    /// Returns a lease and the milliseconds that it has left, or `None` if there is no such lease.
    ///
    /// # Errors
    /// When no leader responds in time, or the caller has not authenticated.
    pub(crate) async fn lease(
        &self,
        caller: &Caller,
        id: LeaseId,
    ) -> Result<Option<(LeaseInfo, u64)>, ServeError> {
        self.anybody(caller)?;
        let left = self.local.cluster().lease_remaining(id).await?;
        // The remaining time came from the leader's clock. This member reads the lease itself, so
        // its state must be at least as new.
        self.read_barrier(caller).await?;
        self.anybody(caller)?;
        self.check_not_fenced()?;
        Ok(left.and_then(|millis| Some((self.local.reader().lease(id)?, millis))))
    }

    /// Returns the keys that are attached to a lease, in byte order, and the charge for a response
    /// with them. Returns `None` if the lease has ended meanwhile.
    ///
    /// # Errors
    /// When the caller may not read them, or gets no memory for them.
    pub(crate) async fn lease_keys(
        &self,
        caller: &Caller,
        lease: &LeaseInfo,
    ) -> Result<Option<(Vec<bytes::Bytes>, Charge)>, ServeError> {
        let id = lease.id;
        let auth = self.permit_leases(caller, &[id], Auth::permits_lease_read).await?;
        let reader = self.local.reader().clone();
        // The keys and their encoded form.
        let weight = |len| 2 * (len + KeyValue::OVERHEAD_BYTES);
        let mut bytes = reader.weigh_lease(id, INLINE_LEASE_BYTES, weight);
        let is_short = bytes <= INLINE_LEASE_BYTES;
        if !is_short {
            let reader = reader.clone();
            bytes = self.job(caller, move || reader.weigh_lease(id, usize::MAX, weight)).await?;
        }
        let charge = self.reserve(caller, bytes).await?;
        let (who, version) = (self.identify(caller, &auth)?, auth.version());
        let read = move || {
            // Somebody may have attached another key since the check.
            let keys = reader.lease_keys(id).map_err(|_| Rejection::Damaged)?;
            let key_from =
                |_, from: &[u8]| keys.get(keys.partition_point(|key| key < from)).cloned();
            auth.permits_lease_read(&who, id, &key_from).map(|()| (keys, charge))
        };
        let found = if is_short { read() } else { self.job(caller, read).await? };
        let found = found.map_err(|rejection| self.rejected(rejection))?;
        if self.local.reader().auth().version() != version {
            // The read may have returned a key that was added after the change.
            self.permit_leases(caller, &[id], Auth::permits_lease_read).await?;
        }
        // A lease goes together with its keys, and another one with the same id has another mark.
        Ok(self.local.reader().lease(id).filter(|now| now.mark == lease.mark).map(|_| found))
    }

    /// Returns the ids of all leases. The one that ends first comes first, as far as this member
    /// knows.
    ///
    /// # Errors
    /// When no leader responds in time, or the caller may not read all keys that are attached to
    /// leases.
    pub(crate) async fn leases(&self, caller: &Caller) -> Result<Vec<LeaseId>, ServeError> {
        self.read_barrier(caller).await?;
        self.anybody(caller)?;
        self.check_not_fenced()?;
        self.reserve(caller, LEASE_BYTES * self.local.reader().with_leases(|leases| leases.len()))
            .await?
            .keep();
        let leases = self.local.leases(caller.origin).await?;
        self.permit_leases(caller, &leases, Auth::permits_lease_read).await?;
        Ok(leases)
    }

    /// Returns all members of the cluster.
    ///
    /// # Errors
    /// When authentication is on and the caller has not authenticated.
    pub(crate) fn members(&self, caller: &Caller) -> Result<Vec<Member>, ServeError> {
        self.anybody(caller)?;
        Ok(self.local.reader().members().members().cloned().collect())
    }
}

/// Checks the permission again before each message of a long response.
///
/// The response outlives the expiry of its token and changes to other users. It ends when its user
/// is deleted, gets another password, or loses the permission.
pub(crate) struct StreamGuard {
    handle: Handle,
    caller: Caller,
    user: Principal,
}

impl StreamGuard {
    /// Checks the user against the current users and roles.
    ///
    /// # Errors
    /// When the response must end.
    pub(crate) fn check(
        &self,
        check: impl Fn(&Auth, &Identity) -> Result<(), Rejection>,
    ) -> Result<(), ServeError> {
        let auth = self.handle.local.reader().auth();
        if auth.verify(&self.user).and_then(|who| check(&auth, &who)).is_ok() {
            return Ok(());
        }
        // A certificate may still identify the caller, for example if authentication was off at the
        // start.
        self.handle.permit(&self.caller, check).map(drop)
    }
}

/// Tells whether the machine rejected an identity, and not the permissions of its user.
fn is_about_identity(rejection: &Rejection) -> bool {
    matches!(rejection, Rejection::AuthOldRevision | Rejection::UserEmpty)
}

/// The state of a member, as the Status method reports it.
#[derive(Debug)]
pub(crate) struct Status {
    /// Role, term and positions.
    pub node: NodeStatus,
    /// All alarms that are on.
    pub alarms: Vec<Alarm>,
    /// The members, and the state that they share.
    pub members: Arc<Membership>,
    /// The size of the store's file.
    pub file_bytes: u64,
    /// The part of the file that holds data.
    pub used_bytes: u64,
}
