//! Lets a simulator see values inside a member without changing the course of the run.
//!
//! Like [`buggify!`](crate::buggify!), this uses a static variable, and does nothing in a build
//! without debug assertions.

use std::any::Any;
use std::sync::OnceLock;

static OBSERVER: OnceLock<fn(&dyn Any)> = OnceLock::new();

/// Installs the observer for the whole process. A second call has no effect.
pub fn install(observer: fn(&dyn Any)) {
    OBSERVER.get_or_init(|| observer);
}

/// Shows `value` to the observer, if there is one.
#[inline]
pub fn report(value: &dyn Any) {
    if cfg!(debug_assertions)
        && let Some(observer) = OBSERVER.get()
    {
        observer(value);
    }
}
