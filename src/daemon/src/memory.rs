//! Gives free memory back to the kernel, on a thread of its own.
//!
//! The allocator keeps memory that was freed, and gives it back a second later. By default, the thread that needs new memory
//! just then has to do this. After a busy time, one such call took 75 ms, and all clients waited for that thread. So
//! the allocator waits for a time that never comes, and a worker does this instead.

#![allow(unsafe_code)]

use std::ffi::c_long;
use std::time::Duration;

use libmimalloc_sys::{mi_collect, mi_option_get, mi_option_set, mi_option_t};
use mainstay_runtime::{Executor, Runtime};

/// The option with the milliseconds until free memory is given back. The library has no name for it.
const PURGE_DELAY: mi_option_t = 15;

/// The value of the option if nobody has set it.
const DEFAULT_DELAY: c_long = 1000;

/// An hour, which never passes, because each round begins the time again. With 0 or less, nothing would be noted for the worker.
const NEVER: c_long = 3_600_000;

/// The longest time between two rounds. With a shorter time, the server would often have to get the same memory again.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// With little memory, the pause is a millisecond for each so many bytes. Under large writes, the longest pause leaves about 60 MB
/// of free memory with the allocator, which a small container cannot spare.
const BYTES_PER_MILLISECOND: usize = 2 << 20;

/// Says that only the worker gives memory back, unless the operator has set `MIMALLOC_PURGE_DELAY`. Call this before there are
/// other threads, and [`give_back`] if it returns `true`.
pub(crate) fn leave_to_worker() -> bool {
    // SAFETY: There is no other thread, and the functions only read and write the number of an option.
    unsafe {
        let is_default = mi_option_get(PURGE_DELAY) == DEFAULT_DELAY;
        if is_default {
            mi_option_set(PURGE_DELAY, NEVER);
        }
        is_default
    }
}

/// Starts the worker.
pub(crate) fn give_back(runtime: &Runtime) {
    let millis = (runtime.memory().usable() / BYTES_PER_MILLISECOND).max(50);
    let pause = PAUSE_MAX.min(Duration::from_millis(millis as u64));
    // With a low priority, the worker would hardly run while the member is busy.
    let (worker, clock) = (runtime.computer("memory", pause == PAUSE_MAX), runtime.clone());
    drop(runtime.spawn(Executor::Serve, "give memory back", async move {
        loop {
            clock.sleep(pause).await;
            // SAFETY: Any thread may call this function at any time.
            worker.run(|| unsafe { mi_collect(true) });
        }
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of the option may change with the library. Then its default is most likely different, too.
    #[test]
    fn the_option_is_the_one_for_the_delay() {
        // SAFETY: The function only reads a number.
        assert_eq!(unsafe { mi_option_get(PURGE_DELAY) }, DEFAULT_DELAY);
    }
}
