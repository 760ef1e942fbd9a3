//! The state of this member in its cluster: who leads, who the members are, and why this member has
//! to end.
//!
//! The driver publishes a part of it after each turn ([`NodeStatus`]).
//!
//! Invariants:
//! - After a failed write to the log or the store, the member stops, because only a restart can
//!   find out what is on disk. The first failure is the reason that it reports.
//! - A removed member keeps running for a while ([`REMOVED_LINGER`]).

use std::sync::Arc;
use std::time::Duration;

use mainstay_datadir::findings::Finding;
use mainstay_metrics::Metrics;
use mainstay_raft::{Node, SoftState};
use mainstay_runtime::{Instant, latest};
use mainstay_store::cluster::Membership;
use mainstay_store::machine::Reader;
use mainstay_types::{Index, LogPosition, NodeId, Term};
use tracing::{error, info, warn};

use super::logging::log_changes;
use crate::disk_space::DiskSpace;
use crate::driver::Settings;
use crate::driver::applying::stalls::Stall;
use crate::status::{NodeStatus, StopReason};

/// How long a removed member keeps running, so that it can tell the others what is committed. The
/// value is etcd's.
const REMOVED_LINGER: Duration = Duration::from_secs(1);

/// This member's view of its cluster, and its reason to stop, if any.
pub(in crate::driver) struct MemberState {
    own: NodeId,
    status: latest::Sender<NodeStatus>,
    /// The members when their changes were last logged.
    members: Arc<Membership>,
    /// Whether the alarm CORRUPT names this member.
    is_corrupt: bool,
    /// When this member last learned of a new leader.
    leader_since: Option<Instant>,
    /// If this member was removed, the start of its `REMOVED_LINGER` period.
    removed: Option<Instant>,
    failed: Option<StopReason>,
    /// The fault in this member's data that caused `failed`, if that was the cause.
    finding: Option<Finding>,
    contradiction: Option<Contradiction>,
    /// Counts the ticks for which pending entries have not become committed and locally durable.
    log_stall: Stall,
    /// Whether `log_stall` had lasted longer than the request timeout at the last tick.
    is_stall_long: bool,
}

/// The leader of `term` contradicts entries that this member has committed.
#[derive(Clone, Copy)]
struct Contradiction {
    term: Term,
    since: Instant,
}

impl MemberState {
    pub(in crate::driver) fn new(
        own: NodeId,
        reader: &Reader,
        status: latest::Sender<NodeStatus>,
    ) -> Self {
        Self {
            own,
            status,
            members: reader.members(),
            is_corrupt: reader.is_corrupt(own),
            leader_since: None,
            removed: None,
            failed: None,
            finding: None,
            contradiction: None,
            log_stall: Stall::default(),
            is_stall_long: false,
        }
    }

    pub(in crate::driver) fn members(&self) -> &Membership {
        &self.members
    }

    /// Tells whether the alarm CORRUPT names this member.
    pub(in crate::driver) fn is_corrupt(&self) -> bool {
        self.is_corrupt
    }

    /// Returns when this member last learned of a new leader.
    pub(in crate::driver) fn leader_since(&self) -> Option<Instant> {
        self.leader_since
    }

    /// Notes who leads now. Returns whether it is a new leader.
    pub(in crate::driver) fn leader_changed(&mut self, soft: SoftState, now: Instant) -> bool {
        let was = self.status.borrow().leader;
        match soft.leader {
            Some(leader) if was != soft.leader => {
                self.leader_since = Some(now);
                info!(term = soft.term.0, leader = format!("{:x}", leader.0), "elected leader");
                true
            }
            None if was.is_some() => {
                info!(term = soft.term.0, "lost leader");
                // Do not wake subscribers yet. The next `publish` clears the leader and wakes them.
                self.status.send_if_modified(|status| {
                    status.leader_lost = Some(now);
                    false
                });
                false
            }
            _ => false,
        }
    }

    /// Logs the changes of the members.
    pub(in crate::driver) fn members_changed(&mut self, members: &Arc<Membership>) {
        log_changes(&self.members, members, self.own);
        if self.members.fence() != members.fence() {
            warn!(fence = ?members.fence(), "the fence for the return to etcd has changed");
        }
        self.members = members.clone();
    }

    /// Notes whether the alarm CORRUPT names this member now, and which alarms are on.
    pub(in crate::driver) fn alarms_changed(&mut self, reader: &Reader, metrics: &Metrics) {
        self.is_corrupt = reader.is_corrupt(self.own);
        let alarms = &metrics.alarms;
        alarms.all().iter().for_each(|(_, on)| on.set(0));
        for alarm in reader.alarms() {
            alarms.of((NodeId(alarm.member), alarm.kind)).set(1);
        }
    }

    /// Notes that this member was removed from the cluster. It keeps running until `from` plus
    /// [`REMOVED_LINGER`]. Of several calls, the earliest `from` counts.
    ///
    /// NB: If a leader removes itself, it may be the only member that knows that the removal is
    /// committed. The other member of a cluster of two cannot find this out alone. So the leader
    /// must not stop before it has told the others.
    pub(in crate::driver) fn removed(&mut self, from: Instant) {
        if self.removed.is_none() {
            info!("this member was removed from the cluster");
        }
        self.removed = Some(self.removed.unwrap_or(from).min(from));
    }

    /// Returns when a removed leader stops waiting for a successor, and sends the membership
    /// responses that it has held back.
    pub(in crate::driver) fn release_at(&self) -> Option<Instant> {
        self.removed.map(|since| since + REMOVED_LINGER / 2)
    }

    /// Returns when this member stops because it was removed.
    pub(in crate::driver) fn ends_at(&self) -> Option<Instant> {
        self.removed.map(|since| since + REMOVED_LINGER)
    }

    /// Stops this member, because a write or a check of its data has failed.
    pub(in crate::driver) fn fail(&mut self, reason: &str, disk_space: &DiskSpace) {
        // Mention the free space, because LMDB may report a full disk as a plain I/O error.
        let reason = match disk_space.free_bytes() {
            Some(free) if disk_space.is_short() => {
                format!("{reason} (the disk is full, or nearly: {free} bytes are free)")
            }
            _ => reason.to_owned(),
        };
        error!(error = reason, "stopping: only a restart can tell what is on disk");
        self.failed.get_or_insert(StopReason::Failed(reason));
    }

    /// Stops this member because of a fault in its data. Only the first failure is kept.
    pub(in crate::driver) fn found(&mut self, finding: Finding, reason: String) {
        if self.failed.is_none() {
            error!(?finding, error = reason, "stopping because of the data of this member");
            self.finding = Some(finding);
            self.failed = Some(StopReason::Failed(reason));
        }
    }

    /// Stops this member, so that it starts again.
    pub(in crate::driver) fn restart(&mut self, reason: String) {
        warn!(reason, "restarting");
        self.failed.get_or_insert(StopReason::Repair(reason));
    }

    /// Returns the fault in this member's data that makes it stop, if any.
    pub(in crate::driver) fn finding(&self) -> Option<Finding> {
        self.finding
    }

    /// Notes that the leader of `term` contradicts an entry that this member has committed. Returns
    /// the time since the first contradiction in that term.
    pub(in crate::driver) fn contradicted(&mut self, term: Term, now: Instant) -> Duration {
        let since = match self.contradiction {
            Some(known) if known.term == term => known.since,
            _ => now,
        };
        self.contradiction = Some(Contradiction { term, since });
        now - since
    }

    pub(in crate::driver) fn failure(&self) -> Option<&StopReason> {
        self.failed.as_ref()
    }

    /// Checks whether the log has made no progress for longer than the request timeout. Called once
    /// per heartbeat interval.
    pub(in crate::driver) fn tick(&mut self, node: &Node, settings: &Settings) {
        self.log_stall.tick(written(node), node.last().index);
        let lasted = settings.heartbeat_interval * self.log_stall.ticks(written(node));
        self.is_stall_long = lasted > settings.request_timeout;
    }

    /// Publishes the state. The driver does this before it sends responses.
    pub(in crate::driver) fn publish(&self, node: &Node, applied: LogPosition) {
        self.status.send_if_modified(|published| {
            published.is_stalled = self.is_stall_long && self.log_stall.ticks(written(node)) > 0;

            let is_fenced = self.members.fence().is_some();
            let service_changed =
                published.is_corrupt != self.is_corrupt || published.is_fenced != is_fenced;
            published.is_corrupt = self.is_corrupt;
            published.is_fenced = is_fenced;

            let leadership_changed = published.update(node, applied, self.own);
            service_changed || leadership_changed
        });
    }

    /// See [`NodeStatus::barrier_is_open`].
    pub(in crate::driver) fn barrier_is_open(&self) -> bool {
        self.status.borrow().barrier_is_open
    }

    /// Makes linearizable reads go through the driver again. The only member of a cluster lets them
    /// skip the read barrier while it has applied all committed entries.
    pub(in crate::driver) fn close_barrier(&self) {
        if self.barrier_is_open() {
            self.status.send_if_modified(|status| {
                status.barrier_is_open = false;
                false
            });
        }
    }

    /// Publishes that this member is about to stop.
    pub(in crate::driver) fn drain(&self) {
        self.status.send_modify(|status| status.is_draining = true);
    }

    /// Publishes why this member has stopped.
    pub(in crate::driver) fn stopped(&self, reason: &StopReason) {
        self.close_barrier();
        self.status.send_modify(|status| status.stopped = Some(reason.clone()));
    }

    /// Asserts that the cached members and alarm match the state machine. Call it only when the
    /// driver has handled the results of all applied entries.
    pub(in crate::driver) fn check(&self, reader: &Reader) {
        assert!(self.status.borrow().stopped.is_none(), "a stopped member takes another turn");
        assert_eq!(self.members, reader.members(), "a change of the members was missed");
        let is_corrupt = reader.is_corrupt(self.own);
        assert_eq!(self.is_corrupt, is_corrupt, "a change of the alarms was missed");
        assert!(
            self.removed.is_some() || !self.members.is_removed(self.own),
            "this member was removed and does not know it"
        );
    }
}

/// Returns the last entry that is durable both on a quorum and on this member.
fn written(node: &Node) -> Index {
    node.commit().min(node.persisted())
}
