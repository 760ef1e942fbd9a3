//! Sleeps with nanosecond precision that register only one timer each.
//!
//! madsim's own `sleep` rounds durations up to a millisecond, and registers another timer every
//! time it is polled, so a `select!` loop with a long timeout would accumulate timers without
//! bound. [`Sleep`] registers its timer once and only updates the waker on later polls.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use madsim::time::{Instant, TimeHandle};

use crate::runtime::memory::Heap;
use crate::runtime::trace::lock;

/// A replaceable waker: a timer wakes the `Alarm`, which wakes the task that was set last.
#[derive(Default)]
pub(crate) struct Alarm {
    waker: Mutex<Option<Waker>>,
}

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        let waker = lock(&self.waker).take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Alarm {
    pub(crate) fn set(&self, waker: &Waker) {
        let mut held = lock(&self.waker);
        if !held.as_ref().is_some_and(|held| held.will_wake(waker)) {
            *held = Some(waker.clone());
        }
    }

    /// Registers a timer for `at`. If that is in the past, wakes the task immediately.
    pub(crate) fn ring_at(self: &Arc<Self>, time: &TimeHandle, at: Instant) {
        // madsim keeps a timer until it fires, even if its sleep was dropped, so don't charge the
        // member for it.
        let _simulator = Heap::NONE.enter();
        let waker = Waker::from(self.clone());
        let mut timer = time.sleep(Duration::ZERO);
        Pin::new(&mut timer).reset(at);
        if Pin::new(&mut timer).poll(&mut Context::from_waker(&waker)).is_ready() {
            waker.wake();
        }
    }
}

/// A future that completes at a given simulated time.
pub struct Sleep {
    time: TimeHandle,
    until: Instant,
    alarm: Arc<Alarm>,
    armed: bool,
}

impl Sleep {
    pub fn until(time: &TimeHandle, until: Instant) -> Self {
        let _simulator = Heap::NONE.enter();
        Self { time: time.clone(), until, alarm: Arc::default(), armed: false }
    }

    pub fn new(time: &TimeHandle, d: Duration) -> Self {
        // Longer than any run, but short enough not to overflow `Instant`.
        let d = d.min(Duration::from_secs(1 << 32));
        Self::until(time, time.now_instant() + d)
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.time.now_instant() >= self.until {
            return Poll::Ready(());
        }
        self.alarm.set(cx.waker());
        if !self.armed {
            self.armed = true;
            self.alarm.ring_at(&self.time, self.until);
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        lock(&self.alarm.waker).take();
    }
}

/// Sleeps for `d` of simulated time.
pub async fn sleep(d: Duration) {
    Sleep::new(&TimeHandle::current(), d).await;
}

/// Awaits `future`, or returns `None` after `limit` of simulated time.
pub async fn within<F: Future>(limit: Duration, future: F) -> Option<F::Output> {
    let mut future = std::pin::pin!(future);
    let mut sleep = std::pin::pin!(sleep(limit));
    tokio::select! {
        biased;
        output = &mut future => Some(output),
        () = &mut sleep => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sleep_below_a_millisecond_is_kept() {
        let runtime = madsim::runtime::Runtime::with_seed_and_config(1, madsim::Config::default());
        runtime.block_on(async {
            let time = TimeHandle::current();
            let before = time.elapsed();
            sleep(Duration::from_micros(100)).await;
            let took = time.elapsed() - before;
            assert!(
                took >= Duration::from_micros(100) && took < Duration::from_micros(102),
                "{took:?}"
            );
            assert_eq!(within(Duration::from_millis(1), std::future::pending::<()>()).await, None);
            assert_eq!(within(Duration::from_millis(1), async { 7 }).await, Some(7));
        });
    }
}
