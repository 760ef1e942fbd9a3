//! Places where the code sometimes takes an unusual but correct path. In production this is rare or
//! never happens, and a simulation makes it frequent.
//!
//! Examples are a full queue, a batch of one, a repeated message, and a page that ends early.
//! Callers must handle all of these, but none of them happens on its own in a run of a few seconds.
//! `buggify!("site")` at such a place is false, unless a simulator has installed a [`Decider`] that
//! returns true. The idea and the name come from FoundationDB (Zhou and others, SIGMOD 2021, §4).
//!
//! Rules for a site:
//! - The unusual path must be *correct*. It must not break any promise to a client, a peer or the
//!   disk.
//! - The name of a site is unique. `sim buggify` lists all sites with the numbers of times they
//!   were reached and taken.
//!
//! Without debug assertions (in the release server), a site is the constant `false`, and its name
//! is not in the program. The decider is a static variable, although everything else comes from the
//! value of the runtime. The reason is that a site deep in the store or in HTTP has no access to
//! the runtime. The variable contains a plain function and no state of a run.

use std::sync::OnceLock;

/// Decides whether to take the unusual path at the site with this name.
pub type Decider = fn(&'static str) -> bool;

static DECIDER: OnceLock<Decider> = OnceLock::new();

/// Tells whether to take the unusual path at this place. See [the module docs](mod@crate::buggify).
#[macro_export]
macro_rules! buggify {
    ($site:literal) => {
        cfg!(debug_assertions) && $crate::buggify::decide($site)
    };
    // Evaluates to `$rare` if the simulator picks the unusual path, and to `$else` otherwise.
    ($site:literal, $rare:expr, $else:expr) => {
        if $crate::buggify!($site) { $rare } else { $else }
    };
}

/// Installs the decider for the whole process. A second call has no effect.
pub fn install(decider: Decider) {
    // Ignore the error: a second simulation in the same process installs the same function.
    let _ = DECIDER.set(decider);
}

/// Asks the simulator whether to take the unusual path at `site`. Always false outside a
/// simulation.
pub fn decide(site: &'static str) -> bool {
    DECIDER.get().is_some_and(|decider| decider(site))
}
