//! Connects hyper with [`Runtime`]. hyper needs to run futures and to sleep.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use mainstay_runtime::{Executor, Runtime};

/// Runs hyper's futures as tasks on the serving executor.
#[derive(Clone)]
pub(crate) struct Tasks(pub(crate) Runtime);

impl<F> hyper::rt::Executor<F> for Tasks
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    fn execute(&self, future: F) {
        self.0.spawn(Executor::Serve, "http", async move {
            future.await;
        });
    }
}

/// Gives hyper the runtime's clock.
#[derive(Clone)]
pub(crate) struct Clock {
    runtime: Runtime,
    /// An instant of the standard library that represents the origin of the runtime's clock,
    /// because hyper uses this type.
    origin: Instant,
}

impl Clock {
    pub(crate) fn new(runtime: Runtime) -> Self {
        // NB: The value of `origin` does not matter. hyper only uses differences between instants,
        // and those come from the runtime's clock.
        #[allow(clippy::disallowed_methods, reason = "an arbitrary origin, not a reading of time")]
        let origin = Instant::now();
        Self { runtime, origin }
    }
}

impl Timer for Clock {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        Box::pin(Sleeping(Mutex::new(Box::pin(self.runtime.sleep(duration)))))
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(deadline.saturating_duration_since(self.now()))
    }

    fn now(&self) -> Instant {
        self.origin + self.runtime.now().0
    }
}

/// A sleep of the runtime. The mutex is never locked. It is only needed because hyper requires
/// `Sync`.
struct Sleeping<F>(Mutex<Pin<Box<F>>>);

impl<F: Future<Output = ()> + Send + 'static> Sleep for Sleeping<F> {}

impl<F: Future<Output = ()>> Future for Sleeping<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let sleep = self.get_mut().0.get_mut().unwrap_or_else(PoisonError::into_inner);
        sleep.as_mut().poll(cx)
    }
}
