//! The standard library with the locks and atomic numbers of shuttle. Shuttle runs all threads of a
//! test one at a time, and chooses at each lock and each atomic number which one goes on.
//!
//! A program that names this crate `std` can compile a source file of the server as it is. The file
//! then uses these locks.

/// The standard library itself.
pub use std as real;
pub use std::*;

/// See [`std::sync`].
pub mod sync {
    pub use std::sync::*;

    pub use shuttle::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard, atomic};
}
