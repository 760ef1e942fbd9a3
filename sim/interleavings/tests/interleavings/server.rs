//! The shared structures of the server.

#[path = "../../../../src/member/src/common/fair_queue.rs"]
mod fair_queue;
#[path = "../../../../src/member/src/common/request_ids.rs"]
pub(crate) mod request_ids;
#[path = "../../../../src/member/src/frontend/stream_waker.rs"]
pub(crate) mod stream_waker;
#[path = "../../../../src/member/src/common/worker_pool.rs"]
pub(crate) mod worker_pool;

mod error {
    /// Stands in for the server's `ServeError`, of which the included files need only one variant.
    #[derive(Debug)]
    pub(crate) enum ServeError {
        Stopped,
    }
}
