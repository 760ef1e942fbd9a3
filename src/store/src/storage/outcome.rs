//! Lets a thread wait until a maintenance transaction of another thread has failed, or new views
//! see it.

use std::sync::{Arc, OnceLock};

/// The future end of a transaction. The default one has ended already.
#[derive(Clone, Debug, Default)]
pub struct TxnOutcome(Option<Arc<OnceLock<()>>>);

impl TxnOutcome {
    /// Blocks until the transaction has ended.
    pub fn wait(&self) {
        self.0.iter().for_each(|end| _ = end.wait());
    }
}

/// A transaction that runs until this is dropped.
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
