//! Lets large commits of the store reach the disk in small steps.
//!
//! LMDB syncs its pages with `fdatasync`. The function here overrides libc's, because the linker
//! prefers a symbol in the executable. `storage/src/writeback.rs` says why.

#![allow(unsafe_code)]

use std::ffi::c_int;

use mainstay_storage::before_sync;

/// Syncs a file, as `fdatasync(2)` does.
#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: c_int) -> c_int {
    #[cfg(test)]
    tests::CALLS.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    before_sync();
    // SAFETY: The system call takes no pointers, and rejects an invalid file descriptor.
    let status = unsafe { libc::syscall(libc::SYS_fdatasync, file) };
    c_int::try_from(status).expect("the status is 0 or -1")
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use mainstay_storage::{Storage, StorageOptions};

    pub(super) static CALLS: AtomicUsize = AtomicUsize::new(0);

    #[test]
    fn the_store_syncs_with_this_function() {
        let directory = tempfile::tempdir().expect("a directory");
        drop(Storage::create(directory.path(), StorageOptions::default()).expect("a store"));
        assert!(CALLS.load(Ordering::Relaxed) > 0, "LMDB has not called it");
    }
}
