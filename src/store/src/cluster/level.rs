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
//! | level | release | adds |
//! |---|---|---|
//! | 4 | 0.4.0 | |
//! | 5 | 0.5.0 | the entries and rows of [`revocations`](super::revocations) |
//!
//! A new cluster has no level until all its members have run (`maintenance/first_level.rs`). Until
//! then, it records no terms, names no histories, and remembers neither places nor the successors
//! of replaced ids. NB: Release 0.4.0 applies entries by the same rule, so changing it needs a new
//! level.

use mainstay_types::{FormatLevel, UPGRADE_PATH};

/// The error for a format level that this member does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedLevel {
    #[error("the cluster still has format level {0}. {UPGRADE_PATH}")]
    TooOld(FormatLevel),
    #[error(
        "the cluster has format level {level}, and this member supports only level {supported}. \
         Start it with a release of Mainstay that supports level {level}, and without a lower \
         --format-level-max. Its data is intact"
    )]
    TooNew { level: FormatLevel, supported: FormatLevel },
}

/// Checks that the cluster's `level` is not set yet, or lies between [`FormatLevel::OLDEST`] and
/// `supported`.
pub fn check(level: FormatLevel, supported: FormatLevel) -> Result<(), UnsupportedLevel> {
    if level.is_set() && level < FormatLevel::OLDEST {
        return Err(UnsupportedLevel::TooOld(level));
    }
    check_not_newer(level, supported)
}

/// Like [`check`], for a `level` that the cluster may have left behind already.
pub fn check_not_newer(level: FormatLevel, supported: FormatLevel) -> Result<(), UnsupportedLevel> {
    if level <= supported { Ok(()) } else { Err(UnsupportedLevel::TooNew { level, supported }) }
}
