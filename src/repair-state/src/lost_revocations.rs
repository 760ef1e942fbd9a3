//! A running member's copy of [`lost_revocations`], which shrinks as root decides about them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

use mainstay_command::Certificate;
use mainstay_datadir::{DataDirPaths, lost_revocations};
use mainstay_runtime::{Executor, Runtime};
use mainstay_store::cluster::revocations::Revocations;
use tracing::warn;

pub struct LostRevocations {
    runtime: Runtime,
    paths: DataDirPaths,
    list: Mutex<Vec<Certificate>>,
    /// Held while the file is written.
    writing: tokio::sync::Mutex<()>,
}

impl LostRevocations {
    pub(super) fn new(runtime: &Runtime, paths: &DataDirPaths) -> Arc<Self> {
        Arc::new(Self {
            runtime: runtime.clone(),
            paths: paths.clone(),
            list: Mutex::default(),
            writing: tokio::sync::Mutex::default(),
        })
    }

    /// Reads the file, which blocks. A damaged reminder must not keep the member from starting.
    pub(super) fn load(&self) {
        match lost_revocations::read(&*self.runtime.disk(), &self.paths) {
            Ok(lost) => *self.list() = lost,
            Err(error) => warn!(%error, "the list of lost revocations cannot be read"),
        }
    }

    /// Returns those that are not in `current`. A member that has caught up by a snapshot has not
    /// seen the entries that revoked them again.
    pub fn beyond(&self, current: &Revocations) -> Vec<Certificate> {
        self.list().iter().filter(|it| !current.contains(&it.id)).cloned().collect()
    }

    /// Drops the certificates that root has revoked or reinstated, and updates the file in the
    /// background. If that fails, they are only reported again after the next start.
    pub fn forget(self: &Arc<Self>, ids: &[String]) {
        let ids = BTreeSet::from_iter(ids);
        let dropped = self.list().extract_if(.., |it| ids.contains(&it.id)).count();
        if dropped > 0 {
            drop(self.runtime.spawn(Executor::Serve, "lost revocations", self.clone().save()));
        }
    }

    async fn save(self: Arc<Self>) {
        let _writing = self.writing.lock().await;
        let disk = self.runtime.disk();
        let paths = self.paths.clone();
        let lost = self.list().clone();
        let worker = self.runtime.worker("lost revocations");
        let written = worker.ask(move || lost_revocations::write(&*disk, &paths, &lost)).await;
        if let Some(Err(error)) = written {
            warn!(%error, "the list of lost revocations cannot be written");
        }
    }

    fn list(&self) -> MutexGuard<'_, Vec<Certificate>> {
        self.list.lock().expect("a panic with this lock held ends the process")
    }
}
