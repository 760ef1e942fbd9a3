//! Decides when the driver ends, and leaves the data directory ready for the next start.

use std::time::Duration;

use mainstay_datadir::findings::Finding;
use mainstay_raft::{ConfChangeItem, ConfChangeKind, Payload};
use mainstay_runtime::{Instant, timeout};
use mainstay_types::NodeId;
use tokio::sync::oneshot;
use tracing::warn;

use super::consensus::wal_writer::WalReport;
use super::{Driver, Event};
use crate::status::StopReason;

/// How long a member that stops waits until its last changes are in the store's file.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// For how many election timeouts a removed member waits for the last voter, which may be down.
const LAST_VOTER_TIMEOUTS: u32 = 10;

impl Driver {
    /// Begins to stop. A leader first transfers leadership.
    pub(super) fn start_stop(&mut self, done: oneshot::Sender<()>, now: Instant) {
        if let Some(transferee) = self.transfers.start_stop(done, now, &self.consensus) {
            for op in self.pending_requests.leases().hand_over(now) {
                self.propose_own(op);
            }
            self.consensus.transfer_to(transferee);
        }
    }

    /// Schedules this member's stop if it was removed from the cluster.
    pub(super) fn end_if_removed(&mut self) {
        if self.member.members().is_removed(self.settings.id) {
            let timeouts = if self.last_voter().is_some() { LAST_VOTER_TIMEOUTS } else { 0 };
            self.member.removed(self.runtime.now() + self.settings.election_timeout() * timeouts);
        }
    }

    pub(super) fn told_removed(&mut self, peer: NodeId, now: Instant) {
        if self.last_voter().is_none_or(|voter| voter == peer) {
            self.member.removed(now);
        }
        self.pending_requests.told_removed(self.applier.reader());
    }

    /// Returns `true` if a peer has reported a removal that this member's log lacks. The member
    /// must then ignore Raft's messages until it stops, or it could form a quorum with others like
    /// it, such as those that `--force-new-cluster` has left behind. A member that has the entry
    /// goes on, because the remaining voters may need it to commit that entry.
    pub(super) fn has_missed_its_removal(&self) -> bool {
        let id = self.settings.id;
        if self.member.ends_at().is_none() || self.member.members().is_removed(id) {
            return false;
        }

        let node = self.consensus.node();
        let removal = ConfChangeKind::Member(ConfChangeItem::Remove(id));
        let mut unapplied = (node.applied().0 + 1..).map_while(|index| node.entry_at(index.into()));
        !unapplied.any(
            |entry| matches!(&entry.payload, Payload::ConfChange(change) if change.kind == removal),
        )
    }

    /// Returns the only remaining voter, if this member was removed. That voter has no quorum until
    /// it learns that the removal is committed, so this member stays until the voter confirms it.
    fn last_voter(&self) -> Option<NodeId> {
        let members = self.member.members();
        let is_last = members.is_removed(self.settings.id) && members.voters().count() == 1;
        if is_last { members.voters().next() } else { None }
    }

    /// Records a finding for the next start if this member stops because of a fault in its data.
    /// Returns the stop reason to publish.
    pub(super) async fn record_finding(&mut self, reason: StopReason) -> StopReason {
        let Some(finding) = self.finding_behind(&reason) else {
            if let StopReason::Failed(text) = &reason {
                self.record_failed_write(text).await;
            }
            return reason;
        };

        self.member.close_barrier();
        let repairs = self.settings.repairs.clone();
        let text = reason.to_string();
        let recording = repairs.update(|record| record.note(finding, &text));
        match timeout(&self.runtime, STORE_TIMEOUT, recording).await {
            // A fork needs no repair, but the member must run to take an order of `recover`.
            Ok(Ok(())) if repairs.is_automatic || finding == Finding::Forked => {
                StopReason::Repair(text)
            }
            _ => StopReason::Failed(text),
        }
    }

    /// Returns the fault in this member's data that has caused the stop, if any.
    fn finding_behind(&self, reason: &StopReason) -> Option<Finding> {
        if let Some(finding) = self.member.finding() {
            return Some(finding);
        }

        let id = self.settings.id;
        let reader = self.applier.reader();
        match reason {
            StopReason::Failed(_) => {
                let store = reader.store();
                let storage = store.storage();
                let is_damaged = storage.poisoned().is_some() && storage.damage().is_some();
                is_damaged.then_some(Finding::Unusable)
            }
            StopReason::Removed if reader.members().is_replaced(id) => Some(Finding::LostPromises),
            // A removal in another history must not tell the operator to delete this one.
            StopReason::Removed
                if self.settings.repairs.has_conflict() && !reader.members().is_removed(id) =>
            {
                Some(Finding::Forked)
            }
            _ => None,
        }
    }

    /// Records `failure` if a write to the store has failed although the disk has space.
    async fn record_failed_write(&mut self, failure: &str) {
        let is_poisoned = self.applier.reader().store().storage().poisoned().is_some();
        if !is_poisoned || self.settings.disk_space.is_short() {
            return;
        }

        self.member.close_barrier();
        let now = self.runtime.wall().as_secs();
        let recording =
            self.settings.repairs.update(|record| record.note_failed_write(failure, now));
        // Ignore the result: `update` logs errors, and the member stops in any case.
        let _ = timeout(&self.runtime, STORE_TIMEOUT, recording).await;
    }

    /// Writes everything that this member has applied to the store's file. So the tools that read
    /// the directory of a stopped member see its last write. The log has these entries in any case.
    pub(super) async fn store_everything(&mut self) {
        let runtime = self.runtime.clone();
        let store = async {
            while self.applier.is_lent()
                || self.consensus.node().persisted() < self.applier.applied().index
            {
                match self.inbox.recv().await {
                    Some(Event::ApplyFinished(back)) => drop(self.applier.take_back(*back)),
                    Some(Event::Wal(WalReport::Durable { tickets, was_reset })) => {
                        self.consensus.written(tickets, was_reset);
                    }
                    Some(
                        Event::NotUnderstood(_)
                        | Event::ApplyFailed(_)
                        | Event::Wal(WalReport::Failed(_)),
                    )
                    | None => return,
                    // Other events can be dropped, because `end` has responded to all callers.
                    Some(_) => {}
                }
            }
            let _ = self.applier.store_everything().await;
            self.consensus.wal().seal_durably().await;
        };
        if timeout(&runtime, STORE_TIMEOUT, store).await.is_err() {
            warn!("the last changes are only in the log, because the disk is slow");
        }
    }

    /// Returns the reason for leaving the main loop, if it is time to leave.
    pub(super) fn finished(&self) -> Option<StopReason> {
        if let Some(failure) = self.member.failure() {
            return Some(failure.clone());
        }
        let now = self.runtime.now();
        if self.member.ends_at().is_some_and(|at| now >= at) {
            return Some(StopReason::Removed);
        }
        let may_stop = self.transfers.may_stop(now, self.consensus.node());
        may_stop.then_some(StopReason::Stopped)
    }

    /// Fails all pending requests, and publishes that the member has stopped.
    pub(super) fn end(&mut self, reason: &StopReason) {
        // The callers learn from their closed channels that the member has stopped.
        self.requests.close();
        while self.requests.try_recv().is_ok() {}
        self.pending_requests.stop();
        self.transfers.stop();
        self.member.stopped(reason);
    }
}
