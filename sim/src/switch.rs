//! Switches mutants on. This build has none. `scripts/long/mutation` builds a copy of the source
//! with all mutants, and replaces this file there.

/// Whether this build has mutants.
pub const HAS_MUTANTS: bool = false;

/// Returns the command that runs this program again.
pub fn program() -> String {
    // NB: The command builds with the workspace's features. So nothing is compiled again after the
    // tests.
    "cargo run --bin sim --".to_owned()
}

/// Switches on exactly these mutants for this thread.
pub fn activate(ids: &[String]) {
    assert!(ids.is_empty(), "this program has no mutants; use scripts/long/mutation");
}
