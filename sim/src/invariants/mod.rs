//! Invariants that the simulator checks in addition to the history checks of `jepsen/checker`.
//! [`catalogue`] lists all checks of both.

pub mod catalogue;
pub mod leaders;
pub mod monotonic;
pub mod responses;
pub mod storage;

use std::sync::{Arc, Mutex};

use crate::runtime::trace::lock;

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The check's name, as listed in [`catalogue`]. Mutants refer to checks by this name.
    pub checker: String,
    pub message: String,
}

impl Violation {
    pub fn new(checker: &str, message: impl Into<String>) -> Self {
        Self { checker: checker.to_owned(), message: message.into() }
    }
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.checker, self.message)
    }
}

/// Collects the violations detected during a run. Clones share the same list.
#[derive(Clone, Default)]
pub struct Found(Arc<Mutex<Vec<Violation>>>);

impl Found {
    pub fn add(&self, violation: Violation) {
        crate::runtime::recording::broken(&violation.checker);
        lock(&self.0).push(violation);
    }

    pub fn any(&self) -> bool {
        !lock(&self.0).is_empty()
    }

    pub fn take(&self) -> Vec<Violation> {
        std::mem::take(&mut *lock(&self.0))
    }
}

/// Extracts the message from a panic payload.
pub(crate) fn message_of(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("a panic without a message")
        .to_owned()
}
