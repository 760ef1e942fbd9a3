//! Threads for long work that clients request, so that this work does not delay other requests.
//!
//! A serving thread handles a request itself only if that takes far less than a millisecond. These
//! threads do everything that may take longer: reading long ranges, hashing the keyspace, encoding
//! large responses.
//!
//! ```text
//!   request → serving thread ── first batch of a read ──→ done: served at once
//!                  │
//!                  ├─ chunk → "chunks" → chunk → … → response   round-robin over reads
//!                  └─ job   → "jobs"   → response               one after the other
//! ```
//!
//! Invariants:
//! - Client connections are served round-robin ([`WorkerPool`]), and long reads do one chunk per
//!   round. So neither a long read nor a client with many requests holds up the others.
//! - Work does not start if its caller has given up. If the caller of a long read gives up, the
//!   read ends after its current chunk.
//! - The threads have the normal priority, because a client waits for them. With a lower one, they
//!   would hardly run while other programs of the machine are busy. There are fewer of them than
//!   CPUs, so they leave time to the other threads.

use mainstay_errors::ServeError;
use mainstay_runtime::Runtime;
use mainstay_types::Origin;

use crate::worker_pool::WorkerPool;

/// The threads for long work. See the module docs.
pub(crate) struct Background {
    chunks: WorkerPool,
    jobs: WorkerPool,
}

impl Background {
    /// Starts one thread per two CPUs for chunks, and one per four CPUs for jobs.
    pub(crate) fn new(runtime: &Runtime) -> Self {
        let pool = |name, cpus_each: usize| {
            let count = (runtime.cpus() / cpus_each).max(1);
            WorkerPool::new((0..count).map(|_| runtime.computer(name, false)).collect())
        };
        Self { chunks: pool("chunks", 2), jobs: pool("jobs", 4) }
    }

    /// Runs a few milliseconds of work, such as one step of a long read, on behalf of the
    /// connection `of`.
    ///
    /// # Errors
    /// When the member stops, or the work failed.
    pub(super) async fn chunk<T: Send + 'static>(
        &self,
        of: Origin,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServeError> {
        self.chunks.run(of, work).await
    }

    /// Runs long work that cannot be split into chunks, on behalf of the connection `of`.
    ///
    /// # Errors
    /// When the member stops, or the work failed.
    pub(super) async fn job<T: Send + 'static>(
        &self,
        of: Origin,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServeError> {
        self.jobs.run(of, work).await
    }
}
