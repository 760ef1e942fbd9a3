//! A deterministic timeout, so that a livelocked run fails instead of hanging.
//!
//! A *step* is one poll of a task or one read of a process's monotonic clock. The step count
//! depends only on the seed, not on the speed of the real machine. After [`STEPS_MAX`] steps we
//! unwind with [`DoesNotEnd`], and the run is reported as `does-not-end`.
//!
//! This can't interrupt a loop that neither awaits nor reads the clock.

use std::cell::Cell;
use std::future::Future;
use std::panic::resume_unwind;
use std::pin::pin;

/// The default step limit, far above what the longest seeds need.
pub const STEPS_MAX: u64 = 20_000_000;

/// The panic payload of a run that exceeded its step limit.
pub struct DoesNotEnd;

thread_local! {
    static STEPS: Cell<u64> = const { Cell::new(0) };
    static LIMIT: Cell<u64> = const { Cell::new(u64::MAX) };
}

/// Resets this thread's step count for a new run.
pub fn begin(steps_max: u64) {
    STEPS.set(0);
    LIMIT.set(steps_max);
}

/// Returns how many steps this thread's run has taken.
pub fn steps() -> u64 {
    STEPS.get()
}

pub fn step() {
    let done = STEPS.get();
    STEPS.set(done + 1);
    // `==` rather than `>=`: destructors take steps too, and a second panic during unwinding would
    // abort.
    if done == LIMIT.get() {
        resume_unwind(Box::new(DoesNotEnd));
    }
}

/// Wraps `task` so that each poll counts as a step.
pub async fn counted<F: Future>(task: F) -> F::Output {
    let mut task = pin!(task);
    std::future::poll_fn(|cx| {
        step();
        task.as_mut().poll(cx)
    })
    .await
}
