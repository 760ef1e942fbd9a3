//! Records what a power loss may take back. For each file, these are the writes since its last
//! sync. For names, these are the creations, changes and removals since the last sync of their
//! directories.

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
    /// The old content, as far as the file reached.
    pub(super) before: Vec<u8>,
    pub(super) after: Data,
    pub(super) len_before: u64,
    pub(super) len_after: u64,
    pub(super) fate: Fate,
}

/// What a power loss does to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// No sync has covered it yet, so the persistence model decides.
    Open,
    /// Written through a descriptor that syncs each write. It always survives, but it is recorded,
    /// because an older write below it may be taken back.
    Through,
    /// A sync has covered it, but it replaced a part of a write whose sync failed.
    Synced,
    /// Its sync failed. The kernel has marked its pages as clean, so no later sync writes them.
    Forgotten,
}

/// The written data. The log fills new segments with megabytes of zeros, which are not stored as
/// bytes.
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

/// Writes the data. Zeros beyond the end become a hole, which reads the same and takes no memory.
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
    pub(super) fn note(&mut self, offset: u64, data: &[u8], durable: bool) -> io::Result<()> {
        let fate = if durable { Fate::Through } else { Fate::Open };
        if durable && self.undo.is_empty() {
            return Ok(());
        }
        // NB: The caller's descriptor may be open for writing only (LMDB's meta pages), so this
        // uses another one.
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

    /// A sync has succeeded, so all open writes are certain. Data that an earlier failed sync has
    /// lost stays lost.
    pub(super) fn settle(&mut self) {
        if self.undo.iter().all(|write| write.fate != Fate::Forgotten) {
            self.undo.clear();
        }
        for write in self.undo.iter_mut().filter(|write| write.fate != Fate::Forgotten) {
            write.fate = Fate::Synced;
        }
    }

    /// A sync has failed. The kernel still shows the open writes, but never writes them to the
    /// disk.
    pub(super) fn forget(&mut self) {
        for write in self.undo.iter_mut().filter(|write| write.fate == Fate::Open) {
            write.fate = Fate::Forgotten;
        }
    }

    /// How many writes depend on the persistence model.
    pub(super) fn open(&self) -> u64 {
        self.undo.iter().filter(|write| write.fate == Fate::Open).count() as u64
    }

    pub(super) fn lose(&mut self, model: Persistence, rng: &mut Rng) -> u64 {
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
                Fate::Open => {}
                Fate::Through => {
                    let _ = put_at(file, &write.after.bytes(), write.offset);
                    continue;
                }
                Fate::Synced => {
                    let _ = put_at(file, &write.after.bytes(), write.offset);
                    let _ = file.set_len(write.len_after);
                    continue;
                }
                // The file system's journal keeps the length in any case.
                Fate::Forgotten => {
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

/// Splits a write at the disk's sectors.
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

    /// The change can no longer be undone. Frees the space of what it removed or replaced.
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
            // If this fails, the file goes with the run's directory.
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
