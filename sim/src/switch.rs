//! Enables mutants. This is the stub for normal builds, which contain none: `scripts/long/mutation`
//! replaces it with `sim/mutants/copy/sim/src/switch.rs`.

/// Whether mutants are compiled into this binary.
pub const HAS_MUTANTS: bool = false;

/// Returns the start of a replay command.
pub fn program() -> String {
    // Without `-p sim`, Cargo resolves the same features as for `cargo test`, and can reuse the
    // dependencies that it built for the tests.
    "cargo run --bin sim --".to_owned()
}

/// Enables exactly the mutants `ids` on the current thread.
pub fn activate(ids: &[String]) {
    assert!(ids.is_empty(), "this binary has no mutants; build one with scripts/long/mutation");
}
