//! The undo log that a power cut rolls back: each file's writes since its last fsync, and the
//! creates, renames and unlinks since the last fsync of their directory.

use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::{Persistence, SECTOR, State, TRACKED};
use crate::runtime::rng::Rng;
use crate::runtime::trace::lock;

#[derive(Default)]
pub(super) struct Tracked {
    pub(super) file: Option<File>,
    pub(super) undo: Vec<Undo>,
}

pub(super) struct Undo {
    pub(super) offset: u64,
    /// The bytes that the write replaced. Shorter than the write if it extended the file.
    pub(super) before: Vec<u8>,
    pub(super) after: Data,
    pub(super) len_before: u64,
    pub(super) len_after: u64,
    pub(super) fate: Fate,
}

/// What a power cut does to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// The [`Persistence`] model decides whether it survives.
    Unsynced,
    /// Written with `O_DSYNC`, so it always survives. We still record it, because rolling back an
    /// older, overlapping write would otherwise erase it.
    WriteThrough,
    /// Durable, but recorded for the same reason: the file has a `SyncFailed` write to roll back.
    Synced,
    /// Always lost. After a failed fsync the kernel marks the pages clean, so no later fsync writes
    /// them.
    SyncFailed,
}

/// The content of a write. The Raft log preallocates segments with megabytes of zeros, for which we
/// store only the length.
pub(super) enum Data {
    Bytes(Vec<u8>),
    Zeros(usize),
}

const ZEROS: [u8; 4096] = [0; 4096];

impl Data {
    fn of(data: &[u8]) -> Self {
        if is_long_zeros(data) { Self::Zeros(data.len()) } else { Self::Bytes(data.to_vec()) }
    }

    fn is_empty(&self) -> bool {
        matches!(self, Self::Bytes(bytes) if bytes.is_empty())
    }

    fn bytes(&self) -> Cow<'_, [u8]> {
        match self {
            Self::Bytes(bytes) => Cow::Borrowed(bytes),
            Self::Zeros(len) => Cow::Owned(vec![0; *len]),
        }
    }
}

fn is_long_zeros(data: &[u8]) -> bool {
    data.len() >= ZEROS.len() && data.chunks(ZEROS.len()).all(|part| *part == ZEROS[..part.len()])
}

/// Like `write_all_at`, but a long run of zeros past the end of the file becomes a sparse hole,
/// which reads the same and takes no space.
pub(super) fn put_at(file: &File, data: &[u8], offset: u64) -> io::Result<()> {
    if is_long_zeros(data) && offset >= file.metadata()?.len() {
        return file.set_len(offset + data.len() as u64);
    }
    file.write_all_at(data, offset)
}

pub(super) enum NameOp {
    Created { dir: PathBuf, path: PathBuf },
    Renamed { from: PathBuf, to: PathBuf, replaced: Option<PathBuf> },
    Removed { path: PathBuf, kept: PathBuf },
}

impl Tracked {
    pub(super) fn record_write(
        &mut self,
        offset: u64,
        data: &[u8],
        durable: bool,
    ) -> io::Result<()> {
        let fate = if durable { Fate::WriteThrough } else { Fate::Unsynced };
        if durable && self.undo.is_empty() {
            return Ok(());
        }
        // Read through our own descriptor, because the caller's may be write-only (as LMDB's is for
        // its meta pages).
        let file = self.file.as_ref().expect("a tracked file is open from the beginning");
        let len_before = file.metadata()?.len();
        let reached = usize::try_from(len_before.saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut before = vec![0; data.len().min(reached)];
        let mut have = 0;
        while have < before.len() {
            match FileExt::read_at(file, &mut before[have..], offset + have as u64)? {
                0 => break,
                n => have += n,
            }
        }
        let len_after = len_before.max(offset + data.len() as u64);
        self.undo.push(Undo { offset, before, after: Data::of(data), len_before, len_after, fate });
        Ok(())
    }

    /// Makes all unsynced writes durable. Writes lost by an earlier failed fsync stay lost.
    pub(super) fn mark_synced(&mut self) {
        if self.undo.iter().all(|write| write.fate != Fate::SyncFailed) {
            self.undo.clear();
        }
        for write in self.undo.iter_mut().filter(|write| write.fate != Fate::SyncFailed) {
            write.fate = Fate::Synced;
        }
    }

    /// Dooms all unsynced writes: they stay readable in the page cache, but never reach the disk.
    pub(super) fn mark_sync_failed(&mut self) {
        for write in self.undo.iter_mut().filter(|write| write.fate == Fate::Unsynced) {
            write.fate = Fate::SyncFailed;
        }
    }

    pub(super) fn unsynced_writes(&self) -> u64 {
        self.undo.iter().filter(|write| write.fate == Fate::Unsynced).count() as u64
    }

    pub(super) fn apply_power_loss(&mut self, model: Persistence, rng: &mut Rng) -> u64 {
        let undo = std::mem::take(&mut self.undo);
        let Some(file) = &self.file else { return 0 };
        for write in undo.iter().rev() {
            let _ = file.write_all_at(&write.before, write.offset);
            let _ = file.set_len(write.len_before);
        }
        let keep = match model {
            Persistence::Nothing => 0,
            Persistence::Prefix => rng.index(undo.len() + 1),
            _ => undo.len(),
        };
        let mut lost = 0;
        for (i, write) in undo.iter().enumerate() {
            match write.fate {
                Fate::Unsynced => {}
                Fate::WriteThrough => {
                    let _ = put_at(file, &write.after.bytes(), write.offset);
                    continue;
                }
                Fate::Synced => {
                    let _ = put_at(file, &write.after.bytes(), write.offset);
                    let _ = file.set_len(write.len_after);
                    continue;
                }
                // The file system journals the new length even though the data is lost.
                Fate::SyncFailed => {
                    let _ = file.set_len(write.len_after);
                    lost += 1;
                    continue;
                }
            }
            if i >= keep || (model == Persistence::Subset && rng.below(2) == 0) {
                lost += 1;
                continue;
            }
            if model != Persistence::Torn || write.after.is_empty() {
                let _ = put_at(file, &write.after.bytes(), write.offset);
                let _ = file.set_len(write.len_after);
                continue;
            }
            let mut whole = true;
            for (offset, sector) in sectors(write.offset, &write.after.bytes()) {
                if rng.below(3) == 0 {
                    whole = false;
                } else {
                    let _ = file.write_all_at(sector, offset);
                }
            }
            lost += u64::from(!whole);
        }
        lost
    }
}

/// Splits a write at sector boundaries into `(offset, data)` pieces.
fn sectors(mut offset: u64, mut data: &[u8]) -> Vec<(u64, &[u8])> {
    let mut parts = Vec::new();
    while !data.is_empty() {
        let room = SECTOR - usize::try_from(offset % SECTOR as u64).expect("less than a sector");
        let (part, rest) = data.split_at(room.min(data.len()));
        parts.push((offset, part));
        offset += part.len() as u64;
        data = rest;
    }
    parts
}

impl NameOp {
    pub(super) fn dirs(&self) -> [Option<&Path>; 2] {
        match self {
            Self::Created { dir, .. } => [Some(dir), None],
            Self::Renamed { from, to, .. } => [from.parent(), to.parent()],
            Self::Removed { path, .. } => [path.parent(), None],
        }
    }

    /// Called once the operation is durable. Deletes the unlinked or replaced files that we had
    /// kept in case of an undo.
    pub(super) fn settle(self, state: &mut State) {
        let (Self::Removed { kept, .. } | Self::Renamed { replaced: Some(kept), .. }) = self else {
            return;
        };
        let mut paths = vec![kept];
        while let Some(path) = paths.pop() {
            let Ok(meta) = std::fs::metadata(&path) else { continue };
            if meta.is_dir() {
                paths.extend(
                    std::fs::read_dir(&path).into_iter().flatten().flatten().map(|e| e.path()),
                );
                continue;
            }
            let id = (meta.dev(), meta.ino());
            state.files.remove(&id);
            lock(&TRACKED).remove(&id);
            // On failure, the file is deleted later with the run's temporary directory.
            let _ = std::fs::remove_file(&path);
        }
    }

    pub(super) fn undo(self) {
        match self {
            Self::Created { path, .. } => {
                let _ = std::fs::remove_file(&path);
                let _ = std::fs::remove_dir_all(&path);
            }
            Self::Renamed { from, to, replaced } => {
                let _ = std::fs::rename(&to, &from);
                if let Some(kept) = replaced {
                    let _ = std::fs::rename(kept, to);
                }
            }
            Self::Removed { path, kept } => {
                let _ = std::fs::rename(kept, path);
            }
        }
    }
}
