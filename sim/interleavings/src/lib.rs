//! A drop-in replacement for `std` whose locks and atomics come from shuttle. Shuttle runs the
//! threads of a test one at a time, and may switch threads at each lock or atomic operation.
//!
//! With `extern crate interleaved_std as std`, a test can compile the server's source files
//! unchanged, and they use shuttle's primitives.

/// The real standard library.
pub use std as real;
pub use std::*;

/// [`std::sync`], with shuttle's locks and atomics.
pub mod sync {
    pub use std::sync::*;

    pub use shuttle::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard, atomic};
}
