//! The interface for the member's own tasks: the start, the disk space check, probes, metrics and
//! calls from other members. The services for clients use a [`Handle`](super::Handle), which checks
//! the caller.
//!
//! A [`LocalMember`] connects four parts:
//! - [`MemberContext`] has what can be read without waiting.
//! - [`DriverLink`] proposes commands and waits for read barriers.
//! - [`ClusterLink`] sends requests to the leader and to other members.
//! - [`ClientResources`] has the threads, the memory and the watch hub that clients share.

use std::sync::{Arc, Weak};
use std::time::Duration;

use mainstay_audit::Audit;
use mainstay_budget::Budget;
use mainstay_command::{Op, Outcome};
use mainstay_datadir::DataDirPaths;
use mainstay_errors::ServeError;
use mainstay_identity::Report;
use mainstay_metrics::Metrics;
use mainstay_repair_state::{Repairs, Running};
use mainstay_runtime::{Executor, Runtime, latest};
use mainstay_store::lease::{self, Lease, Leases};
use mainstay_store::machine::Reader;
use mainstay_types::{ClusterId, LeaseId, NodeId, Origin};
use tokio::sync::{Notify, mpsc};
use tracing::info;

use super::client_resources::ClientResources;
use super::cluster_link::{ClusterLink, Levels, PeerCalls};
use super::context::{Limits, MemberContext};
use super::driver_link::DriverLink;
use super::stream_waker::{StreamWaker, wake_round_robin};
use crate::agreement::Agreement;
use crate::disk_space::DiskSpace;
use crate::driver::Event;
use crate::driver::requests::leases::LEASES_PER_PAGE;
use crate::status::NodeStatus;

/// The time between two checks whether compacted rows are gone.
const COMPACTION_POLL: Duration = Duration::from_millis(10);

/// How long `wait_for_compaction` keeps waiting while readers block the deletion of rows. Short
/// reads finish within this time.
const COMPACTION_HELD_MAX: Duration = Duration::from_secs(1);

/// The interface to the running member. Each serving thread has its own instance.
///
/// NB: Each request clones the inner `Arc`. If all threads shared one, they would contend for its
/// reference count.
#[derive(Clone)]
pub struct LocalMember(Arc<Parts>);

struct Parts {
    driver: DriverLink,
    context: Arc<MemberContext>,
    cluster: ClusterLink,
    resources: Arc<ClientResources>,
    runtime: Runtime,
    /// Queues this thread's watch streams for waking when they have something to deliver.
    streams_due: mpsc::UnboundedSender<Arc<Notify>>,
}

/// A pointer that keeps no part of the member alive, so a stopped member can close its store.
pub(crate) struct WeakMember(Weak<Parts>);

impl WeakMember {
    pub(crate) fn upgrade(&self) -> Option<LocalMember> {
        self.0.upgrade().map(LocalMember)
    }
}

impl LocalMember {
    /// Builds one `LocalMember` per serving thread. The member's own tasks use the first one.
    pub fn for_threads(
        runtime: &Runtime,
        context: &Arc<MemberContext>,
        driver: &DriverLink,
        peers: &Arc<dyn PeerCalls>,
        resources: &Arc<ClientResources>,
    ) -> Vec<Self> {
        let connect = |(thread, runtime): (usize, Runtime)| {
            let (streams_due, due) = mpsc::unbounded_channel();
            drop(runtime.spawn(Executor::Serve, "watch streams", wake_round_robin(due)));
            let driver = driver.for_thread(thread, runtime.clone());
            let context = context.clone();
            let resources = resources.clone();
            let cluster =
                ClusterLink::new(runtime.clone(), context.clone(), driver.clone(), peers.clone());
            Self(Arc::new(Parts { driver, context, cluster, resources, runtime, streams_due }))
        };
        runtime.for_clients().into_iter().enumerate().map(connect).collect()
    }

    pub(crate) fn downgrade(&self) -> WeakMember {
        WeakMember(Arc::downgrade(&self.0))
    }

    pub(crate) fn context(&self) -> &MemberContext {
        &self.0.context
    }

    pub fn driver(&self) -> &DriverLink {
        &self.0.driver
    }

    pub fn cluster(&self) -> &ClusterLink {
        &self.0.cluster
    }

    pub fn resources(&self) -> &ClientResources {
        &self.0.resources
    }

    /// Returns the waker for a watch stream on this thread.
    pub(super) fn stream_waker(&self, stream: Arc<Notify>) -> StreamWaker {
        StreamWaker::new(stream, self.0.streams_due.clone())
    }

    pub fn id(&self) -> NodeId {
        self.context().id
    }

    pub fn cluster_id(&self) -> ClusterId {
        self.context().cluster_id
    }

    pub fn reader(&self) -> &Reader {
        &self.context().reader
    }

    pub fn agreement(&self) -> &Arc<Agreement> {
        &self.context().agreement
    }

    pub fn limits(&self) -> &Limits {
        &self.context().limits
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.context().metrics
    }

    /// Runs long work for a client's connection on a background thread.
    pub async fn job<T: Send + 'static>(
        &self,
        of: Origin,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServeError> {
        self.resources().background().job(of, work).await
    }

    pub fn audit(&self) -> &Audit {
        &self.context().audit
    }

    pub fn budget(&self) -> &Budget {
        &self.context().budget
    }

    pub fn disk_space(&self) -> &Arc<DiskSpace> {
        &self.context().disk_space
    }

    pub fn repairs(&self) -> &Arc<Repairs> {
        &self.context().repairs
    }

    pub fn paths(&self) -> &DataDirPaths {
        &self.repairs().paths
    }

    /// Returns what this member tells its peers about itself.
    pub fn report(&self) -> Report {
        let NodeStatus { leader, is_corrupt, .. } = self.status();
        let store_level = Levels::of(self).store;
        let reader = self.reader();
        let running = Running { id: self.id(), reader, leader, is_corrupt, store_level };
        self.repairs().report(Some(running))
    }

    /// Tells whether this member's data is known to be damaged or wrong.
    pub fn is_damaged(&self) -> bool {
        self.reader().is_corrupt(self.id()) || self.reader().store().storage().damage().is_some()
    }

    /// Returns the error for a client whose request has met a failed read of the store.
    pub(super) fn read_failure(&self) -> ServeError {
        ServeError::Rejected(self.reader().store().read_failure(), self.reader().revision())
    }

    pub fn runtime(&self) -> &Runtime {
        &self.0.runtime
    }

    pub fn status(&self) -> NodeStatus {
        self.context().status.borrow().clone()
    }

    /// Returns a receiver that is notified when the leader or this member's role changes, and when
    /// the member stops.
    pub fn watch_status(&self) -> latest::Receiver<NodeStatus> {
        self.context().status.clone()
    }

    /// Returns a member's version of Mainstay, if that member has reported it.
    pub fn release_of(&self, member: NodeId) -> Option<String> {
        if member == self.id() {
            return Some(env!("CARGO_PKG_VERSION").to_owned());
        }
        self.metrics().known_peer(member)?.release()
    }

    /// Proposes a command of the member itself, which needs no permission. Returns its outcome.
    ///
    /// # Errors
    /// [`ServeError::TooLarge`] comes before anything is proposed. After [`ServeError::Timeout`]
    /// and [`ServeError::Stopped`], the command may still be applied. A write is rejected when the
    /// store has reached its quota or the disk is nearly full.
    pub async fn propose(&self, op: Op) -> Result<Outcome, ServeError> {
        super::quota::check_write(self, &op).await?;
        self.driver().submit_own(op).await
    }

    /// Waits until this member has applied everything that was committed when it was called.
    pub async fn read_barrier(&self) -> Result<(), ServeError> {
        self.driver().read_barrier().await
    }

    /// Replaces this member's store with a compact copy, while the member serves.
    ///
    /// # Errors
    /// When the disk has no space for the copy, a disk error occurs, or the member stops.
    pub async fn defragment(&self) -> Result<(), ServeError> {
        self.driver().defragment().await
    }

    /// Waits until this member's store has deleted the rows of all compactions so far. Returns `Ok`
    /// early if a reader blocks the deletion for `COMPACTION_HELD_MAX`, because that reader may be
    /// a stalled client.
    ///
    /// # Errors
    /// When the member stops.
    pub async fn wait_for_compaction(&self) -> Result<(), ServeError> {
        let Some(target) = self.reader().store().compact_revision() else { return Ok(()) };
        let mut held = Duration::ZERO;
        while self.reader().store().finished_compaction() < Some(target) {
            if self.context().status.borrow().stopped.is_some() {
                return Err(ServeError::Stopped);
            }
            if self.reader().store().storage().damage().is_some() {
                return Err(self.read_failure());
            }
            if held >= COMPACTION_HELD_MAX {
                info!(
                    "compacted rows are deleted later, because a backup or another reader needs \
                     them"
                );
                break;
            }
            self.runtime().sleep(COMPACTION_POLL).await;
            let is_held = self.reader().store().compaction_is_held();
            held = if is_held { held + COMPACTION_POLL } else { Duration::ZERO };
        }
        Ok(())
    }

    /// Returns the ids of all leases, ordered by their remaining time as this member knows it.
    ///
    /// # Errors
    /// When the member stops.
    pub(super) async fn leases(&self, of: Origin) -> Result<Vec<LeaseId>, ServeError> {
        // Fetch the deadlines from the driver's lease clock, one page of leases at a time.
        let mut deadlines: Vec<(Duration, LeaseId)> = Vec::new();
        loop {
            let after = deadlines.last().map(|(_, id)| *id);
            let page = self.driver().ask(|reply| Event::Deadlines { after, reply }).await?;
            let is_next = page.first().is_none_or(|(_, id)| Some(*id) > after);
            assert!(is_next, "the leases after {after:?} begin with {:?}", page.first());
            deadlines.extend(&page);
            if page.len() < LEASES_PER_PAGE {
                break;
            }
        }
        let reader = self.reader().clone();
        let few = reader.with_leases(Leases::len) <= LEASES_PER_PAGE;
        let sort = move || lease::by_remaining(&lives(&reader), deadlines);
        if few { Ok(sort()) } else { self.resources().background().job(of, sort).await }
    }
}

/// Returns each lease's remaining time according to the lease table, in id order. Reads a page at a
/// time, because no entry can be applied while the table is locked.
fn lives(reader: &Reader) -> Vec<(LeaseId, Duration)> {
    let mut lives: Vec<(LeaseId, Duration)> = Vec::new();
    loop {
        let before = lives.len();
        let after = lives.last().map(|(id, _)| *id);
        reader.with_leases(|leases| {
            let life = |(id, lease): (LeaseId, &Lease)| (id, lease.life(leases.time()));
            lives.extend(leases.after(after).take(LEASES_PER_PAGE).map(life));
        });
        if lives.len() < before + LEASES_PER_PAGE {
            return lives;
        }
    }
}
