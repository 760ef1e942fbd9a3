//! A file that may be replaced while we run. Each use reads it, and parses it only if a byte has
//! changed. Its timestamps would be cheaper to compare, but miss two writes within one clock tick.

use std::path::Path;

use super::{TlsError, load};

/// The content of a file at its last read.
#[derive(Debug, Default)]
pub(super) struct Followed {
    /// `None` if the read has failed.
    seen: Option<Vec<u8>>,
    /// Counts the changes. It is 0 before the first read.
    version: u64,
}

impl Followed {
    /// Reads the file. Returns `None` if it is as it was at the last call, readable or not.
    pub(super) fn read_if_changed(&mut self, path: &Path) -> Option<Result<&[u8], TlsError>> {
        let read = load::read(path);
        if self.version > 0 && read.as_ref().ok() == self.seen.as_ref() {
            return None;
        }
        self.version += 1;
        self.seen = None;
        Some(read.map(|bytes| &self.seen.insert(bytes)[..]))
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }
}
