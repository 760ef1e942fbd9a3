//! Files that are ready to become segments. They are recycled segments or new files that were
//! filled with zeros. So a write to the log never changes the length of a file and never allocates
//! space.
//!
//! File names: `<number>.wal` is a segment, `spare.<n>` is ready to become one, and `new.<n>` is
//! still being filled. A file only changes its kind by a rename, so its content is always complete
//! for its name.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use mainstay_runtime::{Disk, OpenMode, buggify};

use super::error::{At, WalError};

/// The most preallocated files that are kept. Further recycled files are deleted.
const PREALLOCATED_MAX: usize = 2;

/// The chunk size for zero-filling. Each chunk is synced before the next, because a sync of the log
/// waits for all pending disk writes. Small chunks cut that wait from 24 ms to 3–10 ms.
const ZEROS: usize = 1 << 20;

/// The space that must remain free on the disk after a new preallocated file. A nearly full disk
/// should keep its space for entries and for the store, not for zeros.
const LEAVES_FREE: u64 = 64 << 20;

/// The log asks for a preallocated file after each batch. After a failed attempt, this many
/// requests are ignored.
const ATTEMPTS_PASSED_OVER: u32 = 1000;

/// The preallocated files of one log, shared with the jobs that make them.
#[derive(Clone)]
pub(super) struct PreallocatedFiles {
    pool: Arc<Mutex<Pool>>,
    dir: PathBuf,
}

struct Pool {
    ready: Vec<PathBuf>,
    /// Whether a job is running.
    making: bool,
    /// The number of calls of `job` that are still to be ignored after a failed attempt.
    passed_over: u32,
    /// The number in the name of the next file.
    next: u64,
}

impl Pool {
    /// Returns an unused number for the name of a file.
    fn take_number(&mut self) -> u64 {
        let number = self.next;
        self.next += 1;
        number
    }
}

impl PreallocatedFiles {
    /// Takes over the files that an earlier process left in the directory. Preallocated files of
    /// the right size are kept. Files that were still being filled are deleted.
    pub(super) fn adopt(disk: &dyn Disk, dir: &Path, bytes: u64) -> Result<Self, WalError> {
        let mut pool = Pool { ready: Vec::new(), making: false, passed_over: 0, next: 1 };
        for name in disk.list(dir).at(dir)? {
            let path = dir.join(&name);
            if let Some(n) = name.strip_prefix("spare.").and_then(|n| n.parse::<u64>().ok()) {
                pool.next = pool.next.max(n.saturating_add(1));
                let len = disk.open(&path, OpenMode::Read).and_then(|file| file.len()).at(&path)?;
                if len == bytes && pool.ready.len() < PREALLOCATED_MAX {
                    pool.ready.push(path);
                } else {
                    disk.remove_file(&path).at(&path)?;
                }
            } else if name.starts_with("new.") {
                disk.remove_file(&path).at(&path)?;
            }
        }
        Ok(Self { pool: Arc::new(Mutex::new(pool)), dir: dir.to_owned() })
    }

    fn pool(&self) -> std::sync::MutexGuard<'_, Pool> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn take(&self) -> Option<PathBuf> {
        if buggify!("preallocated_file_is_not_taken") { None } else { self.pool().ready.pop() }
    }

    /// Deletes the files that are ready, because recycled ones still have their old entries.
    pub(super) fn discard(&self, disk: &dyn Disk) -> Result<(), WalError> {
        let ready = std::mem::take(&mut self.pool().ready);
        ready.iter().try_for_each(|path| disk.remove_file(path).at(path))
    }

    /// Turns a segment that is not needed any more into a preallocated file, or deletes it. When
    /// this returns, the old name is gone, even after a crash.
    pub(super) fn recycle(
        &self,
        disk: &dyn Disk,
        dir: &Path,
        segment: &Path,
        bytes: u64,
    ) -> Result<(), WalError> {
        let len = disk.open(segment, OpenMode::Read).and_then(|file| file.len()).at(segment)?;
        let mut pool = self.pool();
        let kept = len == bytes && pool.ready.len() < PREALLOCATED_MAX;
        if kept && !buggify!("preallocated_file_is_not_kept") {
            let ready_file = dir.join(format!("spare.{}", pool.take_number()));
            disk.rename(segment, &ready_file).at(segment)?;
            disk.sync_dir(dir).at(dir)?;
            pool.ready.push(ready_file);
        } else {
            disk.remove_file(segment).at(segment)?;
            disk.sync_dir(dir).at(dir)?;
        }
        Ok(())
    }

    /// Returns a name for a new file that becomes a segment without preallocation.
    pub(super) fn new_name(&self, dir: &Path) -> PathBuf {
        let mut pool = self.pool();
        dir.join(format!("new.{}", pool.take_number()))
    }

    /// Returns the job that preallocates a file of `bytes`. Returns `None` if a file is ready, a
    /// job is running, or an attempt has failed recently.
    pub(super) fn job(&self, disk: &dyn Disk, bytes: u64) -> Option<PreallocateJob> {
        let mut pool = self.pool();
        if pool.making || !pool.ready.is_empty() {
            return None;
        }
        if pool.passed_over > 0 {
            pool.passed_over -= 1;
            return None;
        }
        pool.making = true;
        let n = pool.take_number();
        drop(pool);
        let preallocated = self.clone();
        Some(PreallocateJob { preallocated, disk: disk.share(), n, bytes })
    }
}

/// Preallocates one file. This takes as long as writing a whole segment, so run it on a different
/// worker than the log.
pub struct PreallocateJob {
    preallocated: PreallocatedFiles,
    disk: Arc<dyn Disk>,
    n: u64,
    bytes: u64,
}

impl PreallocateJob {
    /// Preallocates the file, if there is enough free space, and tells whether it did. An error
    /// does not harm the log, which continues without it. A failed attempt deletes its file,
    /// because it would take space that is needed.
    pub fn run(self) -> Result<bool, WalError> {
        let name = format!("new.{}", self.n);
        let made = self.make(&name);
        let path = self.preallocated.dir.join(name);
        if !matches!(made, Ok(true)) {
            self.preallocated.pool().passed_over = ATTEMPTS_PASSED_OVER;
        }
        if made.is_err() && self.disk.exists(&path) {
            // If this fails, the next start deletes the file.
            let _ = self.disk.remove_file(&path);
        }
        made
    }

    /// Fills a new file with zeros and adds it to the pool. Returns `false` if the disk is too
    /// full.
    fn make(&self, name: &str) -> Result<bool, WalError> {
        let dir = &self.preallocated.dir;
        let free = self.disk.free_bytes(dir).at(dir)?;
        if free < self.bytes + LEAVES_FREE || buggify!("preallocation_finds_no_room") {
            return Ok(false);
        }
        let path = dir.join(name);
        let file = self.disk.open(&path, OpenMode::Create).at(&path)?;
        let zeros = vec![0; ZEROS];
        let mut offset = 0;
        while offset < self.bytes {
            let len = usize::try_from(self.bytes - offset).map_or(ZEROS, |left| left.min(ZEROS));
            file.write_at(&zeros[..len], offset).at(&path)?;
            file.sync_data().at(&path)?;
            offset += u64::try_from(len).expect("a length fits 64 bits");
        }
        let ready_file = dir.join(format!("spare.{}", self.n));
        self.disk.rename(&path, &ready_file).at(&path)?;
        self.disk.sync_dir(dir).at(dir)?;
        self.preallocated.pool().ready.push(ready_file);
        Ok(true)
    }
}

impl Drop for PreallocateJob {
    fn drop(&mut self) {
        self.preallocated.pool().making = false;
    }
}
