//! The switches of the mutants. Only the copy of the source that `scripts/long/mutation` builds has
//! this module.
//!
//! The set of active mutants belongs to the thread, so that several threads can test different
//! mutants. A new thread begins with the mutants that the environment variable `MUTANT` names, for
//! tests that know of no mutant.

use std::cell::RefCell;

thread_local! {
    static ACTIVE: RefCell<Vec<String>> = RefCell::new(from_environment());
}

fn from_environment() -> Vec<String> {
    std::env::var("MUTANT").map(|id| vec![id]).unwrap_or_default()
}

/// Tells whether a mutant is switched on for this thread.
pub fn active(id: &str) -> bool {
    ACTIVE.with_borrow(|set| set.iter().any(|on| on == id))
}

/// Switches on exactly these mutants for this thread. Without any, the thread has those of `MUTANT`
/// again.
pub fn activate(ids: &[String]) {
    ACTIVE.set(if ids.is_empty() { from_environment() } else { ids.to_vec() });
}
