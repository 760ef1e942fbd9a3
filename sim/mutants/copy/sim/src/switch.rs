//! Replaces `sim/src/switch.rs` in the mutated copy that `scripts/long/mutation` builds.

/// Whether mutants are compiled into this binary.
pub const HAS_MUTANTS: bool = true;

/// Returns the start of a replay command. `cargo run` would build the unmutated source, so this is
/// the path of the current binary.
pub fn program() -> String {
    std::env::current_exe().map_or("sim".to_owned(), |path| path.display().to_string())
}

/// Enables exactly the mutants `ids` on the current thread.
pub fn activate(ids: &[String]) {
    mainstay_types::mutants::activate(ids);
}
