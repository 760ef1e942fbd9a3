//! Lets a thread wait until a maintenance transaction of another thread has either failed or become
//! visible to new views.

use std::sync::{Arc, OnceLock};

/// A handle for waiting until a transaction ends. The default handle never waits.
#[derive(Clone, Debug, Default)]
pub struct TxnOutcome(Option<Arc<OnceLock<()>>>);

impl TxnOutcome {
    /// Blocks until the transaction has ended.
    pub fn wait(&self) {
        if let Some(end) = &self.0 {
            end.wait();
        }
    }
}

/// A guard for a running transaction. Dropping it wakes all who wait on its `TxnOutcome`.
#[derive(Default)]
pub(super) struct Running(Arc<OnceLock<()>>);

impl Running {
    pub(crate) fn outcome(&self) -> TxnOutcome {
        TxnOutcome(Some(self.0.clone()))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.set(());
    }
}
