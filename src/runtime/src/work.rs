//! Tells a simulation how long a computation takes.
//!
//! A simulation estimates the time of a computation from its allocations. A loop that allocates
//! nothing calls [`count`] instead, if a client chooses its length. As with
//! [`buggify!`](crate::buggify!), the release server has no such calls.

use std::sync::OnceLock;

static COUNTER: OnceLock<fn(usize)> = OnceLock::new();

/// Reports CPU work to the simulator, which turns it into simulated time. A unit is a small step,
/// such as an allocation or a key lookup. Does nothing in release builds.
#[inline]
pub fn count(units: usize) {
    if cfg!(debug_assertions)
        && let Some(counter) = COUNTER.get()
    {
        counter(units);
    }
}

/// Installs the counter for the whole process. A second call has no effect.
pub fn install(counter: fn(usize)) {
    // Ignore the error: a second simulation in the same process installs the same function.
    let _ = COUNTER.set(counter);
}
