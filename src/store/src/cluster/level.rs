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
//! | level | first release | change |
//! |---|---|---|
//! | 3 | 0.3.0 | the oldest level that this release supports |
//! | 4 | 0.4.0 | leaders name their histories (`machine/terms.rs`); rows for the places of members and for replaced ids; the files are in `member/wal` and `member/snap` (`datadir/layout.rs`); blocks of rows have heads (`storage/src/packed/heads.rs`); the indexes are sorted runs of key blocks (`storage/src/packed/runs.rs`) |

use mainstay_types::FormatLevel;

/// The error for a format level that is newer than this member supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster has format level {level}, and this member supports only level {supported}. Start \
     it with a release of Mainstay that supports level {level}, and without a lower \
     --format-level-max. Its data is intact"
)]
pub struct UnsupportedLevel {
    level: FormatLevel,
    supported: FormatLevel,
}

/// Checks that the cluster's `level` is at most `supported`.
pub fn check(level: FormatLevel, supported: FormatLevel) -> Result<(), UnsupportedLevel> {
    if level <= supported { Ok(()) } else { Err(UnsupportedLevel { level, supported }) }
}
