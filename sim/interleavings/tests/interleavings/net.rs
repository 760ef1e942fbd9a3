//! The shared structures of `mainstay-net`, and a replacement for the `lock` helper that they call.

use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard};

use shuttle::thread;

#[path = "../../../../src/net/src/http2/stream_executor.rs"]
pub(crate) mod stream_executor;

/// A mutex guard that yields after unlocking, so that another thread can run right after the
/// critical section.
pub(crate) struct YieldingGuard<'a, T>(Option<MutexGuard<'a, T>>);

impl<T> Deref for YieldingGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("it is held until it is dropped")
    }
}

impl<T> DerefMut for YieldingGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("it is held until it is dropped")
    }
}

impl<T> Drop for YieldingGuard<'_, T> {
    fn drop(&mut self) {
        drop(self.0.take());
        thread::yield_now();
    }
}

pub(crate) fn lock<T>(content: &Mutex<T>) -> YieldingGuard<'_, T> {
    YieldingGuard(Some(content.lock().expect("not poisoned")))
}
