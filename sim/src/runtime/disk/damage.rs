//! Faults of a misbehaving disk: read errors, bit flips (in reads, in writes or at rest), lost or
//! misdirected writes, and truncated files.
//!
//! Only writes to the Raft log are damaged. LMDB reads through `mmap`, which we can't intercept, so
//! the crash matrix flips bits in its file instead.
//!
//! A `noise` parameter is a random number that selects the file, offset or bit to damage.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use mainstay_datadir::quarantine::QUARANTINE;

use super::HostDisk;
use crate::runtime::trace::lock;

/// What a disk may do to a write that it reports as successful.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteDamage {
    /// One bit is flipped.
    Corruption,
    /// The data lands at a random sector boundary of the same file.
    Misdirected,
    /// The data is not written at all.
    Lost,
}

/// A pending bit flip in the data that a read returns.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadDamage {
    /// How many reads are left intact first.
    after: u64,
    /// Selects the bit.
    noise: u64,
}

impl HostDisk {
    /// Makes the next `n` reads fail with `EIO`, even across restarts.
    pub fn fail_reads(&self, n: u64) {
        lock(&self.state).fail_reads = n;
    }

    /// Flips a bit in the result of one read, after `after` intact ones and even across restarts.
    /// The file itself is not changed.
    pub fn damage_read(&self, after: u64, noise: u64) {
        lock(&self.state).read_damage = Some(ReadDamage { after, noise });
    }

    /// Silently damages the next write to a Raft log file.
    pub fn damage_write(&self, how: WriteDamage, noise: u64) {
        lock(&self.state).write_damage = Some((how, noise));
    }

    /// Flips a bit in a nonzero byte of a log segment, so that it hits data and not preallocated
    /// space.
    pub fn corrupt_log(&self, noise: u64) {
        let Some(path) = self.pick_segment(noise) else { return };
        let bytes = std::fs::read(&path).expect("a segment is read");
        // Most of a segment is preallocated zeros, which we skip page by page for speed.
        let last_page = bytes.chunks(4096).rposition(|page| page != [0; 4096]).unwrap_or(0);
        let end = bytes.len().min((last_page + 1) * 4096);
        let nonzero: Vec<usize> = (0..end).filter(|at| bytes[*at] != 0).collect();
        if let Some(at) =
            nonzero.get(usize::try_from(noise / 7 % nonzero.len().max(1) as u64).expect("an index"))
        {
            let bit = u8::try_from(noise % 8).expect("below eight");
            self.flip(&path, *at as u64, bit).expect("a segment is written");
            lock(&self.state).counters.damages += 1;
        }
    }

    /// Truncates a log segment at a random length.
    pub fn cut_log(&self, noise: u64) {
        let Some(path) = self.pick_segment(noise) else { return };
        let file = File::options().write(true).open(path).expect("a segment is opened");
        let len = file.metadata().expect("a file has a length").len();
        file.set_len(noise / 7 % len.max(1)).expect("a file is cut");
        lock(&self.state).counters.damages += 1;
    }

    fn pick_segment(&self, noise: u64) -> Option<PathBuf> {
        let mut found = self.files();
        found.retain(|path| is_segment(path));
        let at = noise % found.len().max(1) as u64;
        found.into_iter().nth(usize::try_from(at).expect("an index fits"))
    }

    /// Lists all files outside the quarantine directory, sorted so that the result is
    /// deterministic.
    fn files(&self) -> Vec<PathBuf> {
        let mut found = Vec::new();
        let mut dirs = vec![self.root.clone()];
        while let Some(dir) = dirs.pop() {
            for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
                let path = entry.path();
                if !path.is_dir() {
                    found.push(path);
                } else if !path.ends_with(QUARANTINE) {
                    dirs.push(path);
                }
            }
        }
        found.sort();
        found
    }

    /// Truncates a stopped member's `data.mdb`, leaving at most its two meta pages.
    pub fn cut_store(&self, noise: u64) {
        for path in self.files().into_iter().filter(|path| path.ends_with("data.mdb")) {
            let mut bytes = std::fs::read(&path).expect("a store is read");
            bytes.truncate([0, 100, 4096, 8192][(noise % 4) as usize]);
            std::fs::write(&path, bytes).expect("a store is written");
        }
        lock(&self.state).counters.damages += 1;
    }

    /// Copies all files, like a volume snapshot.
    pub fn save(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let read = |path: PathBuf| (path.clone(), std::fs::read(path).expect("a file is read"));
        // Skip `lock.mdb`: closing any descriptor of it would release a running member's `fcntl`
        // locks.
        self.files().into_iter().filter(|path| !path.ends_with("lock.mdb")).map(read).collect()
    }

    /// Replaces all files of a stopped member with the result of [`HostDisk::save`].
    pub fn roll_back(&self, saved: &[(PathBuf, Vec<u8>)]) {
        self.wipe();
        for (path, bytes) in saved {
            std::fs::create_dir_all(path.parent().expect("a file has one")).expect("it is made");
            std::fs::write(path, bytes).expect("a file is written");
        }
    }

    /// Cancels pending read errors, read and write damage, and crashes in syncs.
    pub fn spare(&self) {
        let mut state = lock(&self.state);
        state.fail_reads = 0;
        state.read_damage = None;
        state.write_damage = None;
        state.crash_in_sync = None;
        state.crash_in_log_sync = None;
    }

    pub(super) fn inject_read_error(&self) -> io::Result<()> {
        let mut state = lock(&self.state);
        if state.fail_reads == 0 {
            return Ok(());
        }
        state.fail_reads -= 1;
        state.counters.errors += 1;
        Err(io::Error::from_raw_os_error(libc::EIO))
    }

    pub(super) fn corrupt_read(&self, data: &mut [u8]) {
        let mut state = lock(&self.state);
        let Some(damage) = &mut state.read_damage else { return };
        if damage.after > 0 || data.is_empty() {
            damage.after = damage.after.saturating_sub(1);
            return;
        }
        flip(data, damage.noise);
        state.read_damage = None;
        state.counters.damages += 1;
    }

    /// Takes the pending damage for this write, if any. All-zero writes are skipped, because they
    /// only preallocate a segment and damaging them would test nothing.
    pub(super) fn next_write_damage(&self, written: &[u8]) -> Option<(WriteDamage, u64)> {
        let mut state = lock(&self.state);
        if state.write_damage.is_none() || written.iter().all(|byte| *byte == 0) {
            return None;
        }
        let damage = state.write_damage.take()?;
        state.counters.damages += 1;
        Some(damage)
    }
}

/// Returns `true` for a log segment, or for a preallocated file that will be renamed to one while
/// it is open.
pub(super) fn is_log(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    is_segment(path) || name.starts_with("spare.") || name.starts_with("new.")
}

fn is_segment(path: &Path) -> bool {
    path.file_name().is_some_and(|name| mainstay_wal::is_segment(&name.to_string_lossy()))
}

/// Flips the bit of `data` that `noise` selects. `data` must not be empty.
pub(super) fn flip(data: &mut [u8], noise: u64) {
    let bits = data.len() as u64 * 8;
    let bit = noise % bits;
    data[usize::try_from(bit / 8).expect("an index fits")] ^= 1 << (bit % 8);
}
