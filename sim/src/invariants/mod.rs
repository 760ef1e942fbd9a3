//! The properties that must always hold, one in each file. The checker of the history has more.

pub mod catalogue;
pub mod leaders;
pub mod monotonic;
pub mod responses;
pub mod storage;

use std::sync::{Arc, Mutex};

use crate::runtime::trace::lock;

/// A violation of a property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the check that found it. Mutation testing depends on it.
    pub checker: String,
    /// What is wrong.
    pub message: String,
}

impl Violation {
    /// Creates the violation that a check has found.
    pub fn new(checker: &str, message: impl Into<String>) -> Self {
        Self { checker: checker.to_owned(), message: message.into() }
    }
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.checker, self.message)
    }
}

/// Collects the violations that are found during the run. Clones share them.
#[derive(Clone, Default)]
pub struct Found(Arc<Mutex<Vec<Violation>>>);

impl Found {
    /// Adds one.
    pub fn add(&self, violation: Violation) {
        crate::runtime::recording::broken(&violation.checker);
        lock(&self.0).push(violation);
    }

    /// Says whether there is any.
    pub fn any(&self) -> bool {
        !lock(&self.0).is_empty()
    }

    /// Takes all of them.
    pub fn take(&self) -> Vec<Violation> {
        std::mem::take(&mut *lock(&self.0))
    }
}

/// Returns the message of a panic.
pub(crate) fn message_of(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("a panic without a message")
        .to_owned()
}
