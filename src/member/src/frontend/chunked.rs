//! A long task for a client that another thread does in chunks.

use mainstay_errors::ServeError;
use mainstay_types::Origin;

use super::local_member::LocalMember;

/// A long task that runs on background threads one chunk at a time, so that other work can run in
/// between (`background.rs`).
pub struct Chunked<T> {
    local: LocalMember,
    of: Origin,
    /// `None` while a background thread runs a chunk. It stays `None` if that chunk failed or the
    /// future of `next` was dropped.
    task: Option<T>,
}

impl<T: Send + 'static> Chunked<T> {
    pub fn new(local: &LocalMember, of: Origin, task: T) -> Self {
        Self { local: local.clone(), of, task: Some(task) }
    }

    /// Runs `chunk` on the task, on a background thread. It should take only a few milliseconds.
    ///
    /// # Errors
    /// When the member stops, or the work failed.
    pub async fn next<R: Send + 'static>(
        &mut self,
        chunk: impl FnOnce(&mut T) -> R + Send + 'static,
    ) -> Result<R, ServeError> {
        let mut task = self.task.take().ok_or(ServeError::Stopped)?;
        let work = move || {
            let done = chunk(&mut task);
            (task, done)
        };
        let (task, done) = self.local.resources().background().chunk(self.of, work).await?;
        self.task = Some(task);
        Ok(done)
    }

    /// Returns the task's state, or `None` if a failed or cancelled `next` has lost it.
    pub(super) fn task(&self) -> Option<&T> {
        self.task.as_ref()
    }
}
