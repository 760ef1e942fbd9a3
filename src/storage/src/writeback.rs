//! Writes the changed pages of a file to the disk in small steps.
//!
//! A sync gives the disk everything at once, and another sync on the same disk waits for it. So a
//! large commit of the store delays the log, and with it the writes of all clients. The deletion of
//! 600,000 keys makes 90 MB of new pages. Synced at once, they would stall clients for 0.15 s. So a
//! large commit first writes its pages to the disk one megabyte at a time.
//!
//! LMDB writes its pages and syncs them within one call. So the server's program has an `fdatasync`
//! of its own, which LMDB calls, and which calls [`before_sync`]. Other programs have none, and
//! their large commits are synced at once.
//!
//! This never replaces a sync, because the disk may have a cache. After an error, the sync writes
//! the pages, and it also reports a bad disk.
//!
//! NB: The steps need a handle of their own. The kernel tells each handle only once that a write
//! has failed. If the steps used LMDB's handle, its sync would succeed after that, although the
//! pages are lost.

use std::cell::RefCell;
use std::fs::File;
use std::path::Path;

/// How many bytes of the file one `sync_file_range` call covers at least.
#[cfg(target_os = "linux")]
const STEP_BYTES: i64 = 1 << 20;

/// Each call takes time even without dirty pages, so larger files get larger steps. Otherwise, each
/// commit to a file of 30 GB would make 30,000 calls.
#[cfg(target_os = "linux")]
const STEPS_MAX: i64 = 1024;

/// The end of the file gets the smallest steps in any case, because new pages are dense there.
#[cfg(target_os = "linux")]
const TAIL_BYTES: i64 = 128 << 20;

thread_local! {
    /// The data file of the large commit that this thread is making, if any.
    static CHANGED: RefCell<Option<File>> = const { RefCell::new(None) };
}

/// Runs `commit`, a large LMDB commit to `file`. When LMDB syncs, `before_sync` first writes the
/// dirty pages in small steps, so that they do not stall the WAL's syncs.
pub(super) fn in_steps<T>(file: &Path, commit: impl FnOnce() -> T) -> T {
    CHANGED.set(File::open(file).ok());
    let result = commit();
    CHANGED.set(None);
    result
}

/// If this thread is inside `in_steps`, writes the commit's dirty pages in small steps. The
/// server's replacement of `fdatasync` calls this before the real sync.
pub fn before_sync() {
    CHANGED.with_borrow(|file| {
        if let Some(file) = file {
            writeback(file);
        }
    });
}

/// Writes the changed pages of a file in small steps. Other users of the disk then wait for one
/// step at most. The kernel reports a write error only once per handle, and this function discards
/// it. So do not pass a handle whose sync must report them.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
pub(super) fn writeback(file: &File) {
    use std::os::fd::AsRawFd;
    const FLAGS: libc::c_uint = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    if !mainstay_runtime::optional::Call::SyncFileRange.is_allowed() {
        return;
    }
    let Ok(len) = file.metadata().map(|data| data.len()) else { return };
    let end = i64::try_from(len).unwrap_or(i64::MAX);
    for (from, bytes) in steps(end) {
        // SAFETY: The call gets no pointers, and the file is open.
        let status = unsafe { libc::sync_file_range(file.as_raw_fd(), from, bytes, FLAGS) };
        if status != 0 {
            return;
        }
    }
}

/// Returns the offset and the length of each step for a file of `len` bytes.
#[cfg(target_os = "linux")]
fn steps(len: i64) -> impl Iterator<Item = (i64, i64)> {
    let tail = (len - TAIL_BYTES).max(0) / STEP_BYTES * STEP_BYTES;
    let wide = (tail / STEP_BYTES / STEPS_MAX + 1) * STEP_BYTES;
    let mut next = 0;
    std::iter::from_fn(move || {
        let from = next;
        next = if from < tail { (from + wide).min(tail) } else { from + STEP_BYTES };
        (from < len).then_some((from, next - from))
    })
}

/// Waits for the writeback that the previous call started, and starts writing the pages dirtied
/// since then.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
pub(super) fn begin_writeback(file: &File) {
    use std::os::fd::AsRawFd;
    const FLAGS: libc::c_uint = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
    if mainstay_runtime::optional::Call::SyncFileRange.is_allowed() {
        // SAFETY: The call gets no pointers, and the file is open.
        unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, FLAGS) };
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) use writeback as begin_writeback;

#[cfg(not(target_os = "linux"))]
pub(super) fn writeback(_: &File) {}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_bounded_number_of_steps_covers_any_file() {
        for len in [1, STEP_BYTES, 500_000_001, 30_000_000_000] {
            let steps = Vec::from_iter(steps(len));
            assert!(steps.len() < 1200, "{len} bytes take {} steps", steps.len());
            assert!(steps.iter().map(|(_, bytes)| bytes).sum::<i64>() >= len);
            assert_eq!(steps.last().map(|(_, bytes)| *bytes), Some(STEP_BYTES));
        }
    }
}
