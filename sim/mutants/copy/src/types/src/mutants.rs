//! The switches of the planted defects. Only the copy of the source that `scripts/hunt` builds has this module.
//!
//! The set of active defects belongs to the thread, so that several threads can hunt different defects. A new thread
//! begins with the defects that the environment variable `PLANTED` names, for tests that know of no defect.

use std::cell::RefCell;

thread_local! {
    static ACTIVE: RefCell<Vec<String>> = RefCell::new(planted());
}

fn planted() -> Vec<String> {
    std::env::var("PLANTED").map(|id| vec![id]).unwrap_or_default()
}

/// Tells whether a defect is switched on for this thread.
pub fn active(id: &str) -> bool {
    ACTIVE.with_borrow(|set| set.iter().any(|on| on == id))
}

/// Switches on exactly these defects for this thread. Without any, the thread has those of `PLANTED` again.
pub fn activate(ids: &[String]) {
    ACTIVE.set(if ids.is_empty() { planted() } else { ids.to_vec() });
}
