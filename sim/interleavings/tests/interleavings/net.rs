//! The shared structures of network connections.

use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard};

use shuttle::thread;

#[path = "../../../../src/net/src/http2/stream_executor.rs"]
pub(crate) mod stream_executor;

/// A held lock. After its release, another thread may go on. By itself, shuttle only changes
/// threads when one takes a lock.
pub(crate) struct Held<'a, T>(Option<MutexGuard<'a, T>>);

impl<T> Deref for Held<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("it is held until it is dropped")
    }
}

impl<T> DerefMut for Held<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("it is held until it is dropped")
    }
}

impl<T> Drop for Held<'_, T> {
    fn drop(&mut self) {
        drop(self.0.take());
        thread::yield_now();
    }
}

pub(crate) fn lock<T>(content: &Mutex<T>) -> Held<'_, T> {
    Held(Some(content.lock().expect("nobody panicked")))
}
