//! The shared structures of the server.

#[path = "../../../../src/server/src/common/fair_queue.rs"]
mod fair_queue;
#[path = "../../../../src/server/src/common/request_ids.rs"]
pub(crate) mod request_ids;
#[path = "../../../../src/server/src/frontend/stream_waker.rs"]
pub(crate) mod stream_waker;
#[path = "../../../../src/server/src/common/worker_pool.rs"]
pub(crate) mod worker_pool;

mod error {
    /// The only error that these structures know.
    #[derive(Debug)]
    pub(crate) enum ServeError {
        /// The member stops.
        Stopped,
    }
}
