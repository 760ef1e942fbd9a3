//! The memory for long responses that clients have not read yet.
//!
//! A client may ask for a large part of the store and then read the response slowly, or not at all. All such responses
//! together may keep [`RESPONSES_BYTES`]. If a response does not fit, only its beginning stays in memory. The rest is
//! fetched from the store again while the client reads it. So every client gets its response, and a slow one costs time
//! instead of memory.
//!
//! Invariant: the sum of all [`UnfinishedResponse`] values is the used memory, plus at most one chunk of a read for
//! each.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The memory for all unfinished responses together. The events of watchers have their own limit, see
/// `HubOptions::streams_bytes`.
const RESPONSES_BYTES: usize = 64 << 20;

/// The account of all unfinished responses.
#[derive(Debug)]
pub(crate) struct ResponseMemory {
    bytes_max: usize,
    used: AtomicUsize,
}

impl Default for ResponseMemory {
    fn default() -> Self {
        Self { bytes_max: RESPONSES_BYTES, used: AtomicUsize::new(0) }
    }
}

impl ResponseMemory {
    /// Starts to account for a response.
    pub(crate) fn begin(self: &Arc<Self>) -> UnfinishedResponse {
        UnfinishedResponse { memory: self.clone(), bytes: 0 }
    }
}

/// The part of the memory that one response uses. Drop it when the client has read the response, or has gone.
#[derive(Debug)]
pub struct UnfinishedResponse {
    memory: Arc<ResponseMemory>,
    bytes: usize,
}

impl UnfinishedResponse {
    /// Adds bytes to the response. Returns `false` if further ones do not fit in the memory.
    pub fn add(&mut self, bytes: usize) -> bool {
        self.bytes += bytes;
        let before = self.memory.used.fetch_add(bytes, Ordering::Relaxed);
        before + bytes
            < mainstay_runtime::buggify!("responses_do_not_fit", 1, self.memory.bytes_max)
    }
}

impl Drop for UnfinishedResponse {
    fn drop(&mut self) {
        let used = self.memory.used.fetch_sub(self.bytes, Ordering::Relaxed);
        assert!(used >= self.bytes, "a response gives back {} of {used} bytes", self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_share_their_memory_and_give_it_back() {
        let memory = Arc::new(ResponseMemory { bytes_max: 100, used: AtomicUsize::new(0) });
        let (mut one, mut other) = (memory.begin(), memory.begin());
        assert!(one.add(60));
        assert!(!other.add(60), "both together are too large");
        drop(one);
        assert!(other.add(10));
        drop(other);
        assert_eq!(memory.used.load(Ordering::Relaxed), 0);
    }
}
