//! Replaces this member's state with a snapshot that has arrived.

use mainstay_datadir::findings::Finding;
use mainstay_runtime::buggify;
use mainstay_store::machine::terms;

use super::{Arrived, Opened, Staged};
use crate::driver::Driver;

impl Driver {
    /// Stages an arrived snapshot and tells the core, which decides at once whether to install it.
    pub(in crate::driver) fn snapshot_arrived(&mut self, arrived: Arrived) {
        let Arrived { envelope, state, staged } = arrived;
        self.snapshots.discard_staged();
        if buggify!("snapshot_is_thrown_away") {
            self.snapshots.remove(state.storage);
            return;
        }
        let applied = self.applier.applied();
        let is_from_current_leader = envelope.term >= self.consensus.node().term();
        if is_from_current_leader
            && self.settings.repairs.lineage.has_forked_from(&terms::stored(&state.storage))
        {
            let text = format!(
                "leader {:x} lacks the committed entry {}",
                envelope.from.0, applied.index.0
            );
            self.member.found(Finding::Forked, text);
            self.snapshots.remove(state.storage);
            return;
        }
        self.snapshots.stage(state);
        self.consensus.receive([envelope]);
        // An error means that the sender has given up, so nobody needs the response.
        let _ = staged.send(());
        self.pump_until(|_| false);
        // If the snapshot is still staged, the core does not want it.
        self.snapshots.discard_staged();
    }

    /// Finishes installing a snapshot whose directory is now the current one: replaces the
    /// machine's store, and resets the WAL.
    pub(in crate::driver) fn install(&mut self, opened: Opened) {
        let Opened { state: Staged { meta, storage }, switched } = opened;
        if let Err(error) = switched {
            self.fail(&format!("a snapshot could not be put in force: {error}"));
            return;
        }
        let old = match self.applier.install(storage, meta.position) {
            Ok(old) => old,
            Err(error) => {
                self.fail(&format!("a snapshot could not be installed: {error}"));
                return;
            }
        };
        self.pending_requests.snapshot_installed();
        self.snapshots.remove(old);
        self.applier.restore_watchers();

        self.consensus.restart_wal(meta, terms::stored(self.applier.reader().store().storage()));
        self.members_changed();
        self.alarms_changed();
    }
}
