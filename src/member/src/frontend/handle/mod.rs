//! The interface for the services that clients call. A `Handle` is not generic, and cloning it is
//! cheap.
//!
//! Invariant: a method that reads or changes data needs a [`Caller`], and only [`Handle::admit`]
//! creates one. So a service that forgets the checks before a request does not compile. The
//! services have no other way to the store, the watch hub and the machine.

mod access;
mod keys;
mod leases;
mod login;

use std::sync::Arc;

use mainstay_command::{AlarmAction, Op, Outcome, Rejection};
use mainstay_metrics::Metrics;
use mainstay_runtime::{Runtime, latest};
use mainstay_store::auth::{Auth, Requester};
use mainstay_store::cluster::alarms::{CORRUPT, NOSPACE};
use mainstay_store::cluster::{Alarm, Member, Membership};
use mainstay_types::{ClusterId, NodeId, Revision, Term};
use tokio::sync::Notify;

pub(super) use self::access::Permitted;
pub use self::access::{Admission, Caller, StreamGuard};
pub use self::leases::LiveLease;
use mainstay_errors::ServeError;

use super::backup_stream::BackupStream;
use super::chunked::Chunked;
use super::context::Limits;
use super::local_member::LocalMember;
use super::upgrade::UpgradeStatus;
use super::watch_stream::WatchStream;
use crate::status::NodeStatus;

/// The memory reserved for one chunk of a long read, covering its keys and their encoding. A very
/// large last value can exceed this, and the excess is charged afterwards.
pub const CHUNK_BYTES: usize = 2 << 20;

/// Once this many alarms are active, clients may add only NOSPACE and CORRUPT for actual members.
/// This bounds the `Status` response, which lists all alarms.
const ALARMS_MAX: usize = 32;

/// The interface for the services that clients call. See the module docs.
#[derive(Clone)]
pub struct Handle {
    pub(super) local: LocalMember,
}

impl Handle {
    pub fn new(local: LocalMember) -> Self {
        Self { local }
    }

    /// Fails if this member's keys are corrupt, or may be stale because the cluster was fenced for
    /// a return to etcd.
    ///
    /// # Errors
    /// When the alarm CORRUPT names this member, or the cluster is fenced.
    #[inline]
    pub fn check_serves_keys(&self) -> Result<(), ServeError> {
        self.check_not_fenced()?;
        self.check_not_corrupt()
    }

    /// Fails if the cluster is fenced, which means that it has stopped serving to return to etcd.
    fn check_not_fenced(&self) -> Result<(), ServeError> {
        let is_fenced = self.local.context().status.borrow().is_fenced;
        if is_fenced { Err(self.rejected(Rejection::Fenced)) } else { Ok(()) }
    }

    /// Refuses to serve data that is known to be wrong.
    ///
    /// # Errors
    /// When the alarm CORRUPT names this member.
    fn check_not_corrupt(&self) -> Result<(), ServeError> {
        let is_corrupt = self.local.context().status.borrow().is_corrupt;
        if is_corrupt { Err(ServeError::CorruptMember) } else { Ok(()) }
    }

    fn rejected(&self, rejection: Rejection) -> ServeError {
        ServeError::Rejected(rejection, self.local.reader().revision())
    }

    pub fn id(&self) -> NodeId {
        self.local.id()
    }

    pub fn cluster_id(&self) -> ClusterId {
        self.local.cluster_id()
    }

    pub fn revision(&self) -> Revision {
        self.local.reader().revision()
    }

    /// Returns the term of the last applied entry. Response headers carry this term.
    pub fn applied_term(&self) -> Term {
        self.local.context().status.borrow().applied.term
    }

    pub fn limits(&self) -> &Limits {
        self.local.limits()
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        self.local.metrics()
    }

    pub fn runtime(&self) -> &Runtime {
        self.local.runtime()
    }

    /// Returns a receiver that is notified when the leader or this member's role changes, and when
    /// the member stops.
    pub fn watch_status(&self) -> latest::Receiver<NodeStatus> {
        self.local.watch_status()
    }

    /// Tells whether this member is shutting down or has stopped, so that streams must end.
    pub fn is_ending(&self) -> bool {
        self.local.context().status.borrow().is_ending()
    }

    /// Asks all members for their format levels.
    ///
    /// # Errors
    /// When authentication is on and the caller has not authenticated.
    pub async fn upgrade_status(&self, caller: &Caller) -> Result<UpgradeStatus, ServeError> {
        self.require_user(caller)?;
        Ok(UpgradeStatus::ask(&self.local).await)
    }

    /// Returns the state of this member and the size of its store.
    ///
    /// # Errors
    /// When authentication is on and the caller has not authenticated.
    pub fn status(&self, caller: &Caller) -> Result<Status, ServeError> {
        self.require_user(caller)?;
        let reader = self.local.reader();
        let store = reader.store();
        // The published status can lag behind the store. Report at least the store's applied index,
        // because the caller may already have read that state.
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

    /// Runs a few milliseconds of work on a background thread. It may be one piece of a longer
    /// task.
    ///
    /// # Errors
    /// When the member stops, or the work failed.
    pub async fn chunk<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServeError> {
        self.local.resources().background().chunk(caller.origin, work).await
    }

    /// Prepares a long task that a background thread does in chunks.
    pub fn chunked<T: Send + 'static>(&self, caller: &Caller, task: T) -> Chunked<T> {
        Chunked::new(&self.local, caller.origin, task)
    }

    /// Runs long work on a background thread, if the work cannot be split.
    ///
    /// # Errors
    /// When the member stops, or the work failed.
    pub async fn job<T: Send + 'static>(
        &self,
        caller: &Caller,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServeError> {
        self.local.resources().background().job(caller.origin, work).await
    }

    /// Raises an alarm for a client.
    ///
    /// # Errors
    /// As for [`Handle::propose`], and when there are too many alarms.
    pub async fn raise_alarm(&self, caller: &Caller, alarm: Alarm) -> Result<Outcome, ServeError> {
        // Raise one alarm at a time, or concurrent requests could all pass the `ALARMS_MAX` check.
        let _exclusive = self.local.resources().raising_alarms().lock().await;
        let reader = self.local.reader();
        let alarm = Alarm { member: reader.members().current_id(NodeId(alarm.member)).0, ..alarm };
        let is_real = matches!(alarm.kind, NOSPACE | CORRUPT)
            && (alarm.member == 0 || reader.members().member(NodeId(alarm.member)).is_some());
        let alarms = reader.alarms();
        if alarms.len() >= ALARMS_MAX && !is_real && !alarms.contains(&alarm) {
            return Err(ServeError::TooManyAlarms);
        }
        let Alarm { member, kind } = alarm;
        self.propose(caller, Op::Alarm { action: AlarmAction::Activate, member, alarm: kind }).await
    }

    /// Clears an alarm for a client. If the alarm is not on and its member has rejoined under a new
    /// id, clears that member's alarm instead.
    ///
    /// # Errors
    /// As for [`Handle::propose`].
    pub async fn clear_alarm(&self, caller: &Caller, alarm: Alarm) -> Result<Outcome, ServeError> {
        let action = AlarmAction::Deactivate;
        let clear = |member| self.propose(caller, Op::Alarm { action, member, alarm: alarm.kind });
        let outcome = clear(alarm.member).await?;
        let current = self.local.reader().members().current_id(NodeId(alarm.member)).0;
        let was_off = matches!(&outcome, Outcome::Alarm { alarms, .. } if alarms.is_empty());
        if was_off && current != alarm.member { clear(current).await } else { Ok(outcome) }
    }

    /// Waits for a read barrier, and returns the current users and roles if the caller passes
    /// `check`.
    ///
    /// # Errors
    /// When `check` rejects the caller, or no leader responds in time.
    pub async fn auth(
        &self,
        caller: &Caller,
        check: impl FnOnce(&Auth, &Requester) -> Result<(), Rejection>,
    ) -> Result<Arc<Auth>, ServeError> {
        self.local.read_barrier().await?;
        let auth = self.permit(caller, check)?;
        caller.trail.announce().await?;
        Ok(auth)
    }

    /// Waits until this member has applied everything that was committed at the time of the call.
    ///
    /// # Errors
    /// When no leader confirms it in time.
    pub async fn read_barrier(&self, _caller: &Caller) -> Result<(), ServeError> {
        self.local.driver().read_barrier_for_client().await
    }

    /// Waits until this member's store has deleted the rows of all compactions so far.
    ///
    /// # Errors
    /// When the member stops.
    pub async fn wait_for_compaction(&self, _caller: &Caller) -> Result<(), ServeError> {
        self.local.wait_for_compaction().await
    }

    /// Starts a backup of the newest state that this member has.
    ///
    /// # Errors
    /// When the store is damaged, when the member stops, or when the caller is not an
    /// administrator.
    pub async fn backup(&self, caller: &Caller) -> Result<BackupStream, ServeError> {
        self.check_not_corrupt()?;
        let auth = self.permit_local_admin(caller).await?;
        caller.trail.announce().await?;
        let backup = BackupStream::open(self.local.clone(), caller.origin).await?;
        self.recheck_permission(caller, &auth, Auth::permits_admin)?;
        Ok(backup)
    }

    /// Opens a stream of watchers. `due` is notified when the stream has something to deliver.
    pub fn open_watch(&self, caller: Caller, due: Arc<Notify>) -> WatchStream {
        WatchStream::open(self.clone(), caller, due)
    }

    /// Returns `true` if `member` is known to run with `--arbiter`.
    pub fn is_arbiter(&self, member: NodeId) -> bool {
        self.local.cluster().is_arbiter(member)
    }

    /// Returns all members of the cluster.
    ///
    /// # Errors
    /// When authentication is on and the caller has not authenticated.
    pub fn members(&self, caller: &Caller) -> Result<Vec<Member>, ServeError> {
        self.require_user(caller)?;
        Ok(self.local.reader().members().members().cloned().collect())
    }
}

/// The state of a member, as the Status method reports it.
#[derive(Debug)]
pub struct Status {
    /// The member's Raft role, term and log indexes.
    pub node: NodeStatus,
    pub alarms: Vec<Alarm>,
    /// The membership, including cluster-wide state such as the cluster version.
    pub members: Arc<Membership>,
    pub file_bytes: u64,
    /// The part of the file that holds data.
    pub used_bytes: u64,
}
