//! Spreads a pure computation over the CPUs, for code deep in the store that has no runtime.
//!
//! Only the real programs allow threads here. A simulation computes the parts one after the
//! other, and so stays deterministic.

#![allow(clippy::disallowed_methods, reason = "a part of the production runtime")]

use std::sync::{Mutex, OnceLock};

static CPUS: OnceLock<usize> = OnceLock::new();

/// Allows a thread for each CPU. Only the `main` of a program may call it.
pub fn use_all_cpus() {
    CPUS.get_or_init(crate::tokio::cpus);
}

/// Returns the number of parts that [`for_each`] can compute at the same time.
pub fn width() -> usize {
    CPUS.get().copied().unwrap_or(1)
}

/// Calls `compute` for all `parts`, and waits for it. Each should take at least a millisecond,
/// because it may get a new thread. If the system has none to spare, the caller does the work.
pub fn for_each<T: Send>(parts: &mut [T], compute: impl Fn(&mut T) + Sync) {
    let threads = parts.len().min(width());
    let parts = Mutex::new(parts.iter_mut());
    let take = || parts.lock().expect("an iterator does not panic").next();
    let work = || std::iter::from_fn(take).for_each(&compute);
    if threads > 1 {
        std::thread::scope(|scope| {
            for _ in 0..threads {
                let _ =
                    std::thread::Builder::new().name("parallel".into()).spawn_scoped(scope, work);
            }
        });
    }
    work();
}
