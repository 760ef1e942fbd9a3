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

/// How many bytes of the file one `sync_file_range` call covers.
#[cfg(target_os = "linux")]
const STEP_BYTES: u32 = 1 << 20;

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
    let Ok(len) = file.metadata().map(|data| data.len()) else { return };
    let end = i64::try_from(len).unwrap_or(i64::MAX);
    for from in (0..end).step_by(STEP_BYTES as usize) {
        // SAFETY: The call gets no pointers, and the file is open.
        let status =
            unsafe { libc::sync_file_range(file.as_raw_fd(), from, STEP_BYTES.into(), FLAGS) };
        if status != 0 {
            return;
        }
    }
}

/// Waits for the writeback that the previous call started, and starts writing the pages dirtied
/// since then.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
pub(super) fn begin_writeback(file: &File) {
    use std::os::fd::AsRawFd;
    const FLAGS: libc::c_uint = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
    // SAFETY: The call gets no pointers, and the file is open.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, FLAGS) };
}

#[cfg(not(target_os = "linux"))]
pub(super) use writeback as begin_writeback;

#[cfg(not(target_os = "linux"))]
pub(super) fn writeback(_: &File) {}
