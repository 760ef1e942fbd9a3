//! The shared structures of the server.

#[path = "../../../../src/member/src/fair_queue.rs"]
pub(crate) mod fair_queue;
#[path = "../../../../src/member/src/request_ids.rs"]
pub(crate) mod request_ids;
#[path = "../../../../src/member/src/frontend/stream_waker.rs"]
pub(crate) mod stream_waker;
#[path = "../../../../src/member/src/worker_pool.rs"]
pub(crate) mod worker_pool;
