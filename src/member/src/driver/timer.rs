//! The timer that wakes the driver's loop.

use std::time::Duration;

use mainstay_runtime::{BoxFuture, Instant, Runtime};

/// Creating a sleep may cost a system call, so this reuses one until the deadline changes.
pub(super) struct Timer {
    sleep: BoxFuture<'static, ()>,
    /// `None` before the first [`Timer::set`], and once `sleep` has completed.
    deadline: Option<Instant>,
}

impl Timer {
    pub(super) fn new(runtime: &Runtime) -> Self {
        Self { sleep: runtime.sleep(Duration::ZERO), deadline: None }
    }

    pub(super) fn set(&mut self, runtime: &Runtime, now: Instant, deadline: Instant) {
        if self.deadline != Some(deadline) {
            self.sleep = runtime.sleep(deadline - now);
            self.deadline = Some(deadline);
        }
    }

    /// Completes at the deadline. Call [`Timer::set`] before each call. This is cancel-safe.
    pub(super) async fn expired(&mut self) {
        self.sleep.as_mut().await;
        self.deadline = None;
    }
}
