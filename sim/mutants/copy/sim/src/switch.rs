//! Switches mutants on, in the copy of the source that `scripts/long/mutation` builds.

/// Whether this build has mutants.
pub const HAS_MUTANTS: bool = true;

/// Returns the command that runs this program again.
pub fn program() -> String {
    std::env::current_exe().map_or("sim".to_owned(), |path| path.display().to_string())
}

/// Switches on exactly these mutants for this thread.
pub fn activate(ids: &[String]) {
    mainstay_types::mutants::activate(ids);
}
