//! The resources that the requests of all clients share, on all serving threads.

use std::sync::{Arc, Mutex, MutexGuard};

use mainstay_runtime::Runtime;
use mainstay_watch::Hub;

use super::background::Background;
use super::compaction_backlog::CompactionBacklog;
use super::proposing::LastLeases;
use crate::authentication::Authentication;

/// The watch hub, the worker threads, and the limits on what slow clients may hold.
pub struct ClientResources {
    /// Wakes `maintenance::erasure`.
    pub(crate) erasure_requested: Arc<tokio::sync::Notify>,
    hub: Arc<Mutex<Hub>>,
    background: Background,
    last_leases: Mutex<LastLeases>,
    raising_alarms: tokio::sync::Mutex<()>,
    compaction_backlog: CompactionBacklog,
    authentication: Arc<Authentication>,
}

impl ClientResources {
    /// Starts the background threads.
    pub fn new(
        runtime: &Runtime,
        hub: Arc<Mutex<Hub>>,
        authentication: Arc<Authentication>,
    ) -> Self {
        let compaction_backlog = CompactionBacklog::default();
        let background = Background::new(runtime);
        Self {
            erasure_requested: Arc::default(),
            last_leases: Mutex::default(),
            raising_alarms: Default::default(),
            hub,
            background,
            compaction_backlog,
            authentication,
        }
    }

    pub fn hub(&self) -> MutexGuard<'_, Hub> {
        self.hub.lock().expect("a panic with this lock held ends the process")
    }

    pub(super) fn background(&self) -> &Background {
        &self.background
    }

    /// Locks the record of the leases that were granted while the memory for leases was nearly
    /// full.
    pub(super) fn last_leases(&self) -> MutexGuard<'_, LastLeases> {
        self.last_leases.lock().expect("a panic with this lock held ends the process")
    }

    /// Returns the lock that makes clients raise alarms one at a time.
    pub(super) fn raising_alarms(&self) -> &tokio::sync::Mutex<()> {
        &self.raising_alarms
    }

    pub(super) fn compaction_backlog(&self) -> &CompactionBacklog {
        &self.compaction_backlog
    }

    pub(super) fn authentication(&self) -> &Authentication {
        &self.authentication
    }
}
