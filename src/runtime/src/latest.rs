//! A channel for a single value. Receivers wait for changes and read the newest state.
//!
//! Tokio's `watch` channel distributes its waiting receivers over eight lists with a random number
//! that no seed controls. So the order in which they wake differs between two runs of the same
//! simulation. Here, they wake in the order in which they began to wait.
//!
//! Invariants:
//! - A receiver that calls [`Receiver::changed`] misses no change. It always gets the newest state
//!   at least once.
//! - It may skip states in between.
//! - When the sender is gone, receivers first get the last state and then the end.

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use tokio::sync::Notify;

/// The value with the number of its changes.
struct Versioned<T> {
    value: RwLock<T>,
    /// The number of changes. It is only written while the value is locked.
    version: AtomicU64,
    closed: AtomicBool,
    waiters: Notify,
}

/// The side that changes the value.
pub struct Sender<T>(Arc<Versioned<T>>);

/// The side that reads the value.
pub struct Receiver<T> {
    shared: Arc<Versioned<T>>,
    /// The last version that this receiver has seen.
    seen: u64,
}

/// The sender is gone, and the receiver has seen the last state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Closed;

/// A reference to the value. The sender has to wait while it exists.
pub struct Ref<'a, T>(RwLockReadGuard<'a, T>);

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// Creates a channel. The initial `value` does not count as a change for `Receiver::changed`.
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let shared = Arc::new(Versioned {
        value: RwLock::new(value),
        version: AtomicU64::new(0),
        closed: AtomicBool::new(false),
        waiters: Notify::new(),
    });
    (Sender(shared.clone()), Receiver { shared, seen: 0 })
}

impl<T> Versioned<T> {
    fn read_value(&self) -> Ref<'_, T> {
        Ref(self.value.read().unwrap_or_else(PoisonError::into_inner))
    }
}

impl<T> Sender<T> {
    /// Returns a reference to the value.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.0.read_value()
    }

    /// Changes the value.
    pub fn send_modify(&self, change: impl FnOnce(&mut T)) {
        self.send_if_modified(|value| {
            change(value);
            true
        });
    }

    /// Changes the value. Receivers are only notified if `change` returns true. Returns that
    /// result.
    pub fn send_if_modified(&self, change: impl FnOnce(&mut T) -> bool) -> bool {
        let mut value = self.0.value.write().unwrap_or_else(PoisonError::into_inner);
        let matters = change(&mut value);
        if matters {
            self.0.version.fetch_add(1, Ordering::Release);
        }
        drop(value);
        if matters {
            self.0.waiters.notify_waiters();
        }
        matters
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.closed.store(true, Ordering::Release);
        self.0.waiters.notify_waiters();
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), seen: self.seen }
    }
}

impl<T> Receiver<T> {
    /// Returns a reference to the value, without marking it as seen.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.shared.read_value()
    }

    /// Returns a reference to the value, which then counts as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let value = self.shared.read_value();
        // The read lock is held, so this version belongs to `value`.
        self.seen = self.shared.version.load(Ordering::Acquire);
        value
    }

    /// Waits for an unseen change, which then counts as seen. Returns an error if the sender is
    /// gone.
    pub async fn changed(&mut self) -> Result<(), Closed> {
        loop {
            // NB: Create the `Notified` future before reading the version, so that no later change
            // is missed.
            let woken = self.shared.waiters.notified();
            let closed = self.shared.closed.load(Ordering::Acquire);
            let version = self.shared.version.load(Ordering::Acquire);
            if version != self.seen {
                self.seen = version;
                return Ok(());
            }
            if closed {
                return Err(Closed);
            }
            woken.await;
        }
    }

    /// Waits until `wanted` returns true for the value, or until the sender is gone.
    pub async fn wait_for(&mut self, wanted: impl Fn(&T) -> bool) -> Result<(), Closed> {
        loop {
            if wanted(&self.borrow_and_update()) {
                return Ok(());
            }
            self.changed().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::sync::Mutex;
    use std::task::{Context, Poll, Wake, Waker};

    use super::*;

    struct Noted(usize, Arc<Mutex<Vec<usize>>>);

    impl Wake for Noted {
        fn wake(self: Arc<Self>) {
            self.1.lock().unwrap().push(self.0);
        }
    }

    fn poll<F: Future>(future: std::pin::Pin<&mut F>) -> Poll<F::Output> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn waiters_wake_in_the_order_in_which_they_came() {
        let (sender, receiver) = channel(0);
        let woken = Arc::new(Mutex::new(Vec::new()));
        let mut receivers: Vec<_> = (0..50).map(|_| receiver.clone()).collect();
        let mut waits: Vec<_> = receivers.iter_mut().map(|r| Box::pin(r.changed())).collect();
        for (i, wait) in waits.iter_mut().enumerate() {
            let waker = Waker::from(Arc::new(Noted(i, woken.clone())));
            assert!(wait.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        }
        sender.send_modify(|value| *value = 1);
        assert_eq!(*woken.lock().unwrap(), (0..50).collect::<Vec<_>>());
    }

    #[test]
    fn a_change_is_told_once_and_one_that_does_not_matter_is_not() {
        let (sender, mut receiver) = channel(0);
        assert!(!sender.send_if_modified(|value| {
            *value = 7;
            false
        }));
        assert!(poll(pin!(receiver.changed())).is_pending());
        sender.send_modify(|value| *value += 1);
        sender.send_modify(|value| *value += 1);
        assert_eq!(poll(pin!(receiver.changed())), Poll::Ready(Ok(())));
        assert_eq!(*receiver.borrow(), 9);
        assert!(poll(pin!(receiver.changed())).is_pending());
    }

    #[test]
    fn the_last_state_is_told_before_the_end() {
        let (sender, mut receiver) = channel(0);
        let mut late = receiver.clone();
        sender.send_modify(|value| *value = 1);
        drop(sender);
        assert_eq!(poll(pin!(receiver.changed())), Poll::Ready(Ok(())));
        assert_eq!(poll(pin!(receiver.changed())), Poll::Ready(Err(Closed)));
        assert_eq!(poll(pin!(late.wait_for(|value| *value == 1))), Poll::Ready(Ok(())));
        assert_eq!(poll(pin!(late.wait_for(|value| *value == 2))), Poll::Ready(Err(Closed)));
    }
}
