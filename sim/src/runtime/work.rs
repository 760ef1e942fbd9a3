//! Limits the work of a run, so that an endless run has a verdict too.
//!
//! A *step* is one poll of a task, or one read of a process's clock. The number of steps depends on
//! the seed alone, and not on the speed of the machine. A special panic ends a run with more than
//! [`STEPS_MAX`] steps, and the verdict calls this `does-not-end`.
//!
//! Left out: a loop that neither awaits anything nor reads a clock. Nothing here can interrupt it.

use std::cell::Cell;
use std::future::Future;
use std::panic::resume_unwind;
use std::pin::pin;

/// How many steps a run may take. This is much more than the longest seeds need.
pub const STEPS_MAX: u64 = 20_000_000;

/// The payload of the panic that ends an endless run.
pub struct DoesNotEnd;

thread_local! {
    /// The steps done, and how many there may be.
    static STEPS: Cell<(u64, u64)> = const { Cell::new((0, u64::MAX)) };
}

/// Starts a run on this thread.
pub fn begin(steps_max: u64) {
    STEPS.set((0, steps_max));
}

/// Returns how many steps this thread's run has taken.
pub fn steps() -> u64 {
    STEPS.get().0
}

/// Counts one step.
pub fn step() {
    let (done, most) = STEPS.get();
    STEPS.set((done + 1, most));
    // NB: This panics only once, because the destructors that run during the panic take steps as
    // well.
    if done == most {
        resume_unwind(Box::new(DoesNotEnd));
    }
}

/// Counts how often a task is polled.
pub async fn counted<F: Future>(task: F) -> F::Output {
    let mut task = pin!(task);
    std::future::poll_fn(|cx| {
        step();
        task.as_mut().poll(cx)
    })
    .await
}
