//! Makes a busy serving thread offer its CPU to other threads.
//!
//! By default, there are as many serving threads as CPUs. If all of them are busy, the kernel may
//! let `engine` or `log` wait for its next timer tick, which often comes only every 4 ms. One put
//! wakes these threads three times.
//!
//! NB: The CPU may also go to another program, which keeps it for a whole time slice. So a thread
//! works as long as it has waited before its next offer. Without this rule, puts beside a busy
//! program lost a quarter of their rate.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a part of the production runtime"
)]

use std::cell::Cell;
use std::time::{Duration, Instant};

/// A thread works at least this long between two offers.
const WORK_MIN: Duration = Duration::from_micros(300);

/// A thread works at most this long between two offers, even after the process was suspended.
const WORK_MAX: Duration = Duration::from_secs(1);

thread_local! {
    /// The time of this thread's next offer. Only threads that serve clients have one.
    static NEXT_OFFER: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Notes that this serving thread has slept. Other threads could use the CPU meanwhile.
pub(super) fn woke_up() {
    NEXT_OFFER.set(NEXT_OFFER.get().max(Some(Instant::now() + WORK_MIN)));
}

/// Offers the CPU if this thread has worked long enough. Call it between two tasks, when the thread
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
