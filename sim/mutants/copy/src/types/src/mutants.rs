//! Runtime switches for the mutants. This module exists only in the mutated copy that
//! `scripts/long/mutation` builds.
//!
//! The set of active mutants is thread-local, so that the simulator can test different mutants in
//! parallel. Each thread starts with the mutant named in the `MUTANT` environment variable, which
//! is how `scripts/long/jepsen --mutants` enables one in a real server process.

use std::cell::RefCell;

thread_local! {
    static ACTIVE: RefCell<Vec<String>> = RefCell::new(from_environment());
}

fn from_environment() -> Vec<String> {
    std::env::var("MUTANT").map(|id| vec![id]).unwrap_or_default()
}

/// Returns `true` if mutant `id` is enabled on the current thread.
pub fn active(id: &str) -> bool {
    ACTIVE.with_borrow(|set| set.iter().any(|on| on == id))
}

/// Enables exactly the mutants `ids` on the current thread. An empty list restores the default from
/// `MUTANT`.
pub fn activate(ids: &[String]) {
    ACTIVE.set(if ids.is_empty() { from_environment() } else { ids.to_vec() });
}
