//! Format levels, which let the members of a cluster run different releases.
//!
//! The cluster's level is replicated state, and one kind of log entry raises it. Until then, a
//! newer release stores and sends only what the releases of that level understand. So each member
//! can go back to such a release.
//!
//! Invariants:
//! - The cluster's level never falls.
//! - A store switches to a newer format only after that entry is committed. The exception is the
//!   first store of a new cluster, which has no earlier release to go back to.
//! - A member applies no entry and installs no snapshot of a level that it does not support. It
//!   stops instead.
//! - No backup and no hash depends on a level.
//!
//! This module translates between levels and the formats of [`Storage`].
//!
//! | level | first release | change |
//! |---|---|---|
//! | 1 | 0.1.0 | |
//! | 2 | 0.2.0 | the store is packed |
//! | 3 | 0.3.0 | one entry can replace a member; fences; placeholders; the store keeps its format |

use mainstay_storage::{Storage, StorageOptions};
use mainstay_types::FormatLevel;

/// The first format level at which the store packs its rows into compressed blocks.
pub const PACKED: FormatLevel = FormatLevel::new(2);

/// The first level at which a member that has lost its WAL rejoins without an operator.
pub const SELF_HEALING: FormatLevel = FormatLevel::new(3);

/// The error for a format level that is newer than this member supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the {of} has format level {level}, and this member supports only level {supported}. Start it \
     with a release of Mainstay that supports level {level}, and without a lower \
     --format-level-max. Its data is intact"
)]
pub struct UnsupportedLevel {
    of: &'static str,
    level: FormatLevel,
    supported: FormatLevel,
}

/// Checks that `level` is at most `supported`. `of` says what has that level, such as "cluster",
/// for the error message.
pub fn check(
    of: &'static str,
    level: FormatLevel,
    supported: FormatLevel,
) -> Result<(), UnsupportedLevel> {
    if level <= supported { Ok(()) } else { Err(UnsupportedLevel { of, level, supported }) }
}

/// Returns the options for a new store of a level.
pub fn store_options(level: FormatLevel) -> StorageOptions {
    StorageOptions { is_packed: level >= PACKED, ..StorageOptions::default() }
}

/// Returns the lowest format level that can read `storage`.
pub fn of_store(storage: &Storage) -> FormatLevel {
    if storage.is_packed() { PACKED } else { FormatLevel::FIRST }
}

/// Tells whether a store is still converting its data from an older format.
pub fn is_converting(storage: &Storage) -> bool {
    storage.is_converting()
}

/// Upgrades the store to the format of `level`, if necessary. It never downgrades.
pub(crate) fn raise_store(storage: &Storage, level: FormatLevel) {
    if level >= PACKED {
        storage.pack();
    }
}
