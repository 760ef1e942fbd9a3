//! A continuous backup of a cluster in an object store. It uses only etcd's public API, so it works
//! for etcd too.
//!
//! ```text
//!   cluster ──watch────→ archiver ──→ log/…/1 ← 2 ← 3 ← 4 ← 5 ← …     segments, each with the hash of the one before
//!           ──snapshot─→          ──→ bases/1 ─┘     bases/4 ─┘       backups in etcd's format, each tied to a segment
//! ```
//!
//! A *base* is a full backup. The *log* is a chain of *segments*, which hold the watch events. A
//! base and the segments after it can restore every later revision. If the cluster compacts
//! revisions before they are archived, the log has a *gap*, which counts as lost history. The
//! segments between two gaps are a *run*, and each run needs a base of its own.
//!
//! - [`archiver`] writes an archive.
//! - [`Archive`] reads one: a restore point as a backup, and the history of keys. It also reports
//!   on its health, verifies it, and gives up old or lost history.
//! - [`Keys`] encrypt and authenticate the objects.
//! - [`Bucket`] is the object store. `mainstayctl` has the real ones, and the simulator has one
//!   that fails.
//!
//! The archiver keeps no local state. Each segment carries the evidence that a reader needs: the
//! cluster's last HashKV, a digest of the events, the spans of the clock, and the state of bases
//! and verifications. `health.rs` turns that into one verdict for `archive status`, `doctor` and
//! the metrics.
//!
//! # Invariants
//! - An object never changes. An archiver creates a segment only if its number is free, so the
//!   bucket decides who writes.
//! - A segment has whole revisions. Within a run, each revision is in exactly one segment, in
//!   order.
//! - A reader returns exactly the restore point that the caller asks for, or an error. It never
//!   returns an older one instead.
//! - All segments of a run come from the same cluster history. The log records the cluster's
//!   HashKV, and each starting archiver and each restore checks it.
//! - History may be missing only if a *waiver* records its expiry or its accepted loss. Any other
//!   missing object is an error.
//!
//! # What is not exact
//! - Times come from the archiver's clock. If that clock went back, readers reject the times that
//!   occurred twice.
//! - Every key keeps its lease, and each lease starts again with its whole TTL. A lease without
//!   keys can be missing if it is less than ten seconds old. One that has ended can come back, and
//!   then expires again.
//! - A change of users or roles causes a new base, because the API does not show password hashes.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod archiver;
mod bucket;
mod clock;
mod cluster;
mod format;
mod health;
mod keys;
mod reader;
mod retention;
mod spool;
mod verify;

use std::io;
use std::time::Duration;

pub use bucket::{Bucket, Object};
pub use cluster::compact_revision;
pub use health::{Depth, Problem, Report};
pub use keys::Keys;
use mainstay_client as client;
use mainstay_etcdfile::FileError;
use mainstay_runtime::Worker;
pub use reader::{
    Archive, Change, Inventory, LogEnd, RestorePoint, Staleness, State, Window, Written,
};
pub use retention::Expired;
pub use spool::{Scratch, Spool};
pub use verify::Verified;

/// The precision of a restore by time. A restore to time T may return any state that was still
/// current this long before T.
const TOLERANCE_MS: u64 = 1000;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the bucket has failed: {0}")]
    Bucket(io::Error),
    #[error("a local file has failed (TMPDIR is the place of temporary ones): {0}")]
    Local(#[from] io::Error),
    #[error("the cluster has failed: {0}")]
    Cluster(String),
    /// The wall clock has jumped.
    #[error("the clock has jumped")]
    Clock,
    /// A backup is not a valid etcd database.
    #[error(transparent)]
    File(#[from] FileError),
    /// An object is missing, is damaged, or belongs to another archive.
    #[error("the object {name} {problem}")]
    Object { name: String, problem: Defect },
    /// The archive does not have the restore point.
    #[error("{0}")]
    RestorePoint(String),
    /// The archive's objects are intact, but they do not restore what the cluster had.
    #[error("{0}")]
    Mismatch(String),
    /// A permanent error, such as a wrong key or the wrong cluster. Retrying does not help.
    #[error("{0}")]
    Rejected(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Defect {
    #[error("is missing")]
    Missing,
    /// The content does not match its checksum.
    #[error("is damaged: its checksum is wrong")]
    Damaged,
    /// The listing shows a size that the object cannot have.
    #[error("is damaged: its size is wrong")]
    WrongSize,
    #[error("is damaged: it expands to more than {bytes_max} bytes")]
    Oversized { bytes_max: usize },
    /// The object was written for another archive, or under another name.
    #[error("does not belong to this archive, or not to this place in it")]
    Foreign,
    /// None of the keys authenticates the object.
    #[error("is forged or damaged: no holder of the keys has stored it here")]
    Forged,
    /// None of the keys decrypts the object.
    #[error("needs another key, or is damaged")]
    NoKey,
    /// A segment breaks the chain of hashes or revisions.
    #[error("does not continue the segment before it")]
    Disconnected,
    /// The header cannot be read, and there is no base from which to recover the archive's
    /// identity.
    #[error("is not readable; delete it")]
    Unreadable,
    /// Another process has just stored a different waiver under the same name.
    #[error("was just written by somebody else; try again")]
    Taken,
}

impl Error {
    fn object(name: &str, problem: Defect) -> Self {
        Self::Object { name: name.to_owned(), problem }
    }
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Self {
        Self::Cluster(error.detail())
    }
}

/// Runs long work on a worker, so that the caller's other tasks go on.
async fn offload<T: Send + 'static>(
    worker: &Worker,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    worker.ask(work).await.expect("a worker lives as long as its owner")
}

/// Formats milliseconds since the Unix epoch, in a form that `--at` accepts.
pub fn date(ms: u64) -> String {
    format!("{}Z", &mainstay_runtime::timestamp(Duration::from_millis(ms))[..23])
}

/// Converts a time to milliseconds, the unit of all times in an archive.
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
