//! Handles the calls that `intercept` catches, by mapping each file descriptor to a tracked file.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering;

use super::{Owner, ROOTS, TRACKED, dead_process_error};
use crate::runtime::trace::lock;

/// The result of an intercepted call.
pub(crate) enum Caught {
    /// The file is not on a simulated disk, so the caller must make the real system call.
    Foreign,
    Done(io::Result<()>),
}

fn caught(fd: i32, act: impl FnOnce(&Owner, &File) -> io::Result<()>) -> Caught {
    if fd < 3 {
        return Caught::Foreign;
    }
    let file = match std::mem::ManuallyDrop::new(borrow(fd)).try_clone() {
        Ok(file) => file,
        Err(_) => return Caught::Foreign,
    };
    let Ok(meta) = file.metadata() else { return Caught::Foreign };
    if !meta.is_file() {
        return Caught::Foreign;
    }
    let known = lock(&TRACKED).get(&(meta.dev(), meta.ino())).cloned();
    let Some(owner) = known.or_else(|| adopt(fd)) else { return Caught::Foreign };
    if !owner.host.running.load(Ordering::SeqCst) {
        return Caught::Done(Err(dead_process_error()));
    }
    lock(&owner.host.state).counters.engine += 1;
    let epoch = owner.host.epoch.load(Ordering::SeqCst);
    Caught::Done(act(&Owner { epoch, ..owner }, &file))
}

/// Starts tracking a file that LMDB opened directly, if it is on a simulated disk.
fn adopt(fd: i32) -> Option<Owner> {
    let path = std::fs::read_link(format!("/proc/self/fd/{fd}")).ok()?;
    // The next process reinitialises LMDB's lock file, so its content after a power cut is
    // irrelevant.
    if path.file_name().is_some_and(|name| name == "lock.mdb") {
        return None;
    }
    let host = lock(&ROOTS).iter().find(|disk| path.starts_with(&disk.root)).cloned()?;
    let file = File::options().read(true).write(true).open(path).ok()?;
    let epoch = host.epoch.load(Ordering::SeqCst);
    host.track(&file, epoch).ok()
}

fn borrow(fd: i32) -> File {
    use std::os::fd::FromRawFd;
    // SAFETY: The caller of the intercepted function guarantees that the descriptor is open. The
    // value is never dropped (`ManuallyDrop`), so the descriptor is not closed here.
    unsafe { File::from_raw_fd(fd) }
}

pub(crate) fn caught_write(fd: i32, buf: &[u8], offset: u64) -> Caught {
    caught(fd, |owner, file| {
        // SAFETY: F_GETFL reads the flags of an open descriptor and touches no memory.
        let flags = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETFL) };
        owner.write(file, buf, offset, flags & libc::O_DSYNC != 0)
    })
}

pub(crate) fn caught_sync(fd: i32) -> Caught {
    caught(fd, |owner, _| {
        lock(&owner.host.state).counters.engine_syncs += 1;
        owner.sync()
    })
}

pub(crate) fn caught_resize(fd: i32, len: u64) -> Caught {
    caught(fd, |owner, file| owner.resize(file, len))
}
