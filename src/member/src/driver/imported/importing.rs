//! Carries out the decisions of [`Imported`], while a member that has replaced etcd gets the state
//! of its cluster.

use mainstay_raft::{Role, SnapshotRequest};
use mainstay_runtime::Instant;
use mainstay_types::{Index, NodeId};
use tracing::info;

use super::{Imported, Step};
use crate::driver::Driver;
use crate::driver::applying::Task;
use crate::driver::snapshots::Staged;

impl Driver {
    /// Tells whether the entries that were held back during an import can be applied now.
    pub(in crate::driver) fn has_parked_work(&self) -> bool {
        self.applier.is_idle() && self.imported.as_ref().is_some_and(Imported::is_settled)
    }

    /// Applies the entries that were held back during an import from etcd, stopping at the deadline
    /// `until`. Ends the import when none are left.
    pub(in crate::driver) fn apply_parked(&mut self, until: Instant) {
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
    pub(in crate::driver) fn seek_state(&mut self, now: Instant) {
        let Some(imported) = &mut self.imported else { return };
        match imported.next_step(now, self.consensus.node()) {
            Some(Step::Propose(op)) => self.propose_own(op),
            Some(Step::TransferTo(member)) => self.consensus.transfer_to(member),
            None => {}
        }
    }

    /// If this member leads, sends a snapshot to each imported member in `wanted`. Those members
    /// have asked for one with a `StateWanted` entry. A leader that is still completing its own
    /// import sends nothing. Each snapshot must include the entry at `at_least`.
    pub(in crate::driver) fn serve_wanted_states(&mut self, wanted: &[NodeId], at_least: Index) {
        let node = self.consensus.node();
        if node.role() != Role::Leader || self.imported.is_some() {
            return;
        }
        for to in wanted.iter().copied().filter(|to| *to != self.settings.id) {
            self.applier.add(Task::Send(SnapshotRequest { to, term: node.term(), at_least }));
        }
    }

    /// Intercepts a received snapshot that a member imported from etcd is waiting for. Such a
    /// snapshot replaces the state but not the log. Returns `None` if the snapshot was kept.
    /// Otherwise, returns it for the normal installation.
    ///
    /// A snapshot whose position is not in the log takes the normal path, which replaces the log
    /// too.
    pub(in crate::driver) fn keep_state(&mut self, state: Staged) -> Option<Staged> {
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

    /// Installs the snapshot that `keep_state` has kept, once the log is committed up to its
    /// position.
    pub(in crate::driver) fn use_arrived_state(&mut self) {
        if let Some(state) = self.imported.as_mut().and_then(Imported::take_state) {
            self.snapshots.switch_store(state, /* keeps_log */ true, &mut self.applier);
        }
    }
}
