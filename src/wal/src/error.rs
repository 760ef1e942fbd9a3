//! The errors of the log, with messages for operators.

use std::io;
use std::path::PathBuf;

use mainstay_types::{Index, LogPosition};

/// Why the log could not be opened or written.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    #[error("no log in {}", .0.display())]
    Missing(PathBuf),
    #[error("there is already a log in {}", .0.display())]
    Exists(PathBuf),
    /// Another process has the log open.
    #[error("the log in {} is locked: is another process running on this directory?", .0.display())]
    Locked(PathBuf),
    /// The segment has another format version.
    #[error("{} has log format version {found}; this program knows version {} only. Start the \
        release that wrote it",
        segment.display(), super::record::LOG_VERSION)]
    Version { segment: PathBuf, found: u32 },
    /// Durable data is damaged or missing. The log never repairs this by cutting off its end,
    /// because this member may have promised the later entries to others.
    #[error("the log is damaged in {} at byte {offset}: {what}", segment.display())]
    Corruption { segment: PathBuf, offset: u64, what: &'static str },
    /// A segment between two others is missing, or the first segments are missing.
    #[error("the log in {} lacks segment {number}", dir.display())]
    MissingSegment { dir: PathBuf, number: u64 },
    /// Entries are missing at the beginning of the log, although they were never trimmed.
    #[error("the log in {} lacks the entries from {from} to {upto}", dir.display())]
    MissingEntries { dir: PathBuf, from: Index, upto: Index },
    /// The checksums are correct, but the records contradict each other. This is a bug, not damage.
    #[error("the records of the log contradict each other in {} at byte {offset}: \
        {what}", segment.display())]
    Contradiction { segment: PathBuf, offset: u64, what: &'static str },
    /// The log ends before a position that it is known to have contained.
    #[error("the log ends at {last}, but it contained {known}, so its end was lost")]
    TooShort {
        /// The last entry found.
        last: LogPosition,
        /// The position that it must have contained.
        known: LogPosition,
    },
    #[error("the log's file system, {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// An earlier write or sync failed. Only a restart can find out what is on disk, so the log
    /// rejects all writes until then.
    #[error("the log rejects all writes after an earlier failure: {0}")]
    Poisoned(String),
}

/// Attaches a path to an I/O error.
pub(super) trait At<T> {
    fn at(self, path: &std::path::Path) -> Result<T, WalError>;
}

impl<T> At<T> for io::Result<T> {
    fn at(self, path: &std::path::Path) -> Result<T, WalError> {
        self.map_err(|source| WalError::Io { path: path.to_owned(), source })
    }
}
