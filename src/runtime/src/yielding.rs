//! Makes a busy serving thread yield its CPU to other threads. Each `sched_yield` is called an
//! *offer*.
//!
//! By default, there are as many serving threads as CPUs. If all of them are busy, the kernel may
//! let `engine` or `log` wait for its next timer tick, which often comes only every 4 ms. One put
//! wakes these threads three times.
//!
//! NB: The CPU may also go to another program, which keeps it for a whole time slice. So after a
//! yield, a thread works for as long as that yield took before it yields again. Without this rule,
//! puts beside a busy program lost a quarter of their rate.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a part of the production runtime"
)]

use std::cell::Cell;
use std::time::{Duration, Instant};

/// A thread works at least this long between two yields of its CPU.
const WORK_MIN: Duration = Duration::from_micros(300);

/// A thread works at most this long between two yields, even after the process was suspended.
const WORK_MAX: Duration = Duration::from_secs(1);

thread_local! {
    /// When this thread should next yield its CPU. `None` on threads that do not serve clients.
    static NEXT_OFFER: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Postpones the next yield after this thread has slept, because other threads have just had the
/// CPU.
pub(super) fn woke_up() {
    NEXT_OFFER.set(NEXT_OFFER.get().max(Some(Instant::now() + WORK_MIN)));
}

/// Yields the CPU if this thread has worked long enough. Call it between two tasks, when the thread
/// holds no lock.
pub(super) fn offer_if_due() {
    let Some(due) = NEXT_OFFER.get() else { return };
    let before = Instant::now();
    if before >= due {
        std::thread::yield_now();
        let after = Instant::now();
        let work = (after - before).clamp(WORK_MIN, WORK_MAX);
        NEXT_OFFER.set(Some(after + work));
    }
}
