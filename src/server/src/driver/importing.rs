//! Carries out the decisions of [`Imported`], while a member that has replaced etcd gets the state
//! of its cluster.

use mainstay_raft::{Role, SnapshotRequest};
use mainstay_runtime::Instant;
use mainstay_types::{Index, NodeId};
use tracing::info;

use super::Driver;
use super::applying::Task;
use super::imported::{Imported, Step};
use super::snapshots::Staged;

impl Driver {
    /// Tells whether the entries that were held back during an import can be applied now.
    pub(super) fn has_parked_work(&self) -> bool {
        self.applier.is_idle() && self.imported.as_ref().is_some_and(Imported::is_settled)
    }

    /// Applies parked entries until `until`.
    pub(super) fn apply_parked(&mut self, until: Instant) {
        while self.has_parked_work()
            && self.member.failure().is_none()
            && let Some(imported) = &mut self.imported
        {
            if imported.is_empty() {
                info!("this member has the state of the cluster");
                self.imported = None;
                return;
            }
            if self.runtime.now() >= until {
                return;
            }
            let page = imported.next_page();
            self.with_machine(Task::Apply(page));
        }
    }

    /// Carries out the next action of an imported member that lacks the state of the cluster.
    pub(super) fn seek_state(&mut self, now: Instant) {
        let Some(imported) = &mut self.imported else { return };
        match imported.next_step(now, self.consensus.node()) {
            Some(Step::Propose(op)) => self.propose_own(op),
            Some(Step::TransferTo(member)) => self.consensus.transfer_to(member),
            None => {}
        }
    }

    /// Sends the state to members that have asked for it. Only the leader does this.
    pub(super) fn serve_wanted_states(&mut self, wanted: &[NodeId], at_least: Index) {
        let node = self.consensus.node();
        if node.role() != Role::Leader || self.imported.is_some() {
            return;
        }
        for to in wanted.iter().copied().filter(|to| *to != self.settings.id) {
            self.applier.add(Task::Send(SnapshotRequest { to, term: node.term(), at_least }));
        }
    }

    /// Keeps a received snapshot if this imported member needs it to replace only its state, and
    /// not its log. Otherwise, gives it back to the caller.
    ///
    /// If the log lacks the position of the state, the core replaces the log too, as for every
    /// member that is far behind.
    pub(super) fn keep_state(&mut self, state: Staged) -> Option<Staged> {
        let node = self.consensus.node();
        let replaces_log =
            node.wants_snapshot(state.meta.position) || node.status().installing.is_some();
        // Do not keep a state that is no newer than this member's. A leader may send the same
        // placeholder (a snapshot without keys) twice.
        let is_newer = state.meta.position.index > self.applier.applied().index;
        match &mut self.imported {
            Some(imported) if imported.needs_state() && is_newer && !replaces_log => {
                if let Some(older) = imported.keep_state(state) {
                    self.snapshots.remove(older.storage);
                }
                self.use_arrived_state();
                None
            }
            _ => Some(state),
        }
    }

    /// Uses the arrived state once the log has reached its position.
    pub(super) fn use_arrived_state(&mut self) {
        if let Some(state) = self.imported.as_mut().and_then(Imported::take_state) {
            self.snapshots.switch_store(state, true, &mut self.applier);
        }
    }
}
