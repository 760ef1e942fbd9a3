//! Routes LMDB's libc file calls through the simulated disk.
//!
//! LMDB is linked statically, and this module defines `pwrite` and related symbols, so the linker
//! binds LMDB to them instead of to libc. A call on a file of a simulated disk goes to
//! [`crate::runtime::disk`], which tracks the write until it is synced and can inject faults. Any
//! other call becomes the raw system call.
//!
//! Rust's standard library uses `pwrite64` and `ftruncate64`, which we don't override, so the
//! simulator's own writes are not intercepted.
//!
//! Reads and `mmap` need no interception, because every write reaches the real file immediately.

use std::io;
use std::sync::Once;

use libc::{c_int, c_void, iovec, off_t, size_t, ssize_t};

use crate::runtime::disk::{Caught, caught_resize, caught_sync, caught_write};

/// References the overrides, so that the linker can't discard them.
pub(crate) fn install() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let functions: [*const (); 7] = [
            pwrite as *const (),
            pwritev as *const (),
            write as *const (),
            writev as *const (),
            fdatasync as *const (),
            fsync as *const (),
            ftruncate as *const (),
        ];
        std::hint::black_box(functions);
    });
}

fn fail(error: &io::Error) {
    let code = error.raw_os_error().unwrap_or(libc::EIO);
    // SAFETY: `__errno_location` returns the calling thread's own errno.
    unsafe { *libc::__errno_location() = code };
}

fn outcome(result: io::Result<()>, written: usize) -> ssize_t {
    match result {
        Ok(()) => ssize_t::try_from(written).expect("a write's length fits"),
        Err(error) => {
            fail(&error);
            -1
        }
    }
}

fn status(result: io::Result<()>) -> c_int {
    match result {
        Ok(()) => 0,
        Err(error) => {
            fail(&error);
            -1
        }
    }
}

/// # Safety
/// As `pwrite(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn pwrite(
    fd: c_int,
    buf: *const c_void,
    n: size_t,
    at: off_t,
) -> ssize_t {
    // SAFETY: pwrite(2) requires the caller to pass `n` readable bytes at `buf`.
    let data = unsafe { std::slice::from_raw_parts(buf.cast::<u8>(), n) };
    match caught_write(fd, data, u64::try_from(at).unwrap_or(0)) {
        Caught::Done(result) => outcome(result, n),
        // SAFETY: forwards the caller's arguments unchanged.
        Caught::Foreign => unsafe { libc::syscall(libc::SYS_pwrite64, fd, buf, n, at) as ssize_t },
    }
}

unsafe fn gather(iov: *const iovec, count: c_int) -> Vec<u8> {
    let mut data = Vec::new();
    for i in 0..usize::try_from(count).unwrap_or(0) {
        // SAFETY: writev(2) requires the caller to pass `count` valid `iovec`s.
        let part = unsafe { &*iov.add(i) };
        // SAFETY: as above.
        data.extend_from_slice(unsafe {
            std::slice::from_raw_parts(part.iov_base.cast::<u8>(), part.iov_len)
        });
    }
    data
}

/// # Safety
/// As `pwritev(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn pwritev(
    fd: c_int,
    iov: *const iovec,
    n: c_int,
    at: off_t,
) -> ssize_t {
    // SAFETY: pwritev(2) requires the caller to pass `n` valid `iovec`s.
    let data = unsafe { gather(iov, n) };
    match caught_write(fd, &data, u64::try_from(at).unwrap_or(0)) {
        Caught::Done(result) => outcome(result, data.len()),
        // SAFETY: forwards the caller's arguments (the kernel takes the offset in two halves).
        Caught::Foreign => unsafe {
            libc::syscall(libc::SYS_pwritev, fd, iov, c_int::max(n, 0), at, 0) as ssize_t
        },
    }
}

/// Advances the file offset of `fd` by `n` bytes, and returns the old offset.
fn cursor(fd: c_int, n: usize) -> Option<u64> {
    // SAFETY: lseek touches no memory.
    let at = unsafe { libc::syscall(libc::SYS_lseek, fd, 0, libc::SEEK_CUR) };
    let at = u64::try_from(at).ok()?;
    // SAFETY: as above.
    unsafe { libc::syscall(libc::SYS_lseek, fd, at + n as u64, libc::SEEK_SET) };
    Some(at)
}

/// # Safety
/// As `write(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn write(fd: c_int, buf: *const c_void, n: size_t) -> ssize_t {
    // SAFETY: forwards the caller's arguments unchanged. We never intercept write(2): LMDB uses it
    // only to copy an environment, and pipes, sockets and terminals must be left alone.
    unsafe { libc::syscall(libc::SYS_write, fd, buf, n) as ssize_t }
}

/// # Safety
/// As `writev(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn writev(fd: c_int, iov: *const iovec, n: c_int) -> ssize_t {
    if fd >= 3 {
        // SAFETY: writev(2) requires the caller to pass `n` valid `iovec`s.
        let data = unsafe { gather(iov, n) };
        // SAFETY: lseek touches no memory.
        let at = unsafe { libc::syscall(libc::SYS_lseek, fd, 0, libc::SEEK_CUR) };
        if let Ok(at) = u64::try_from(at)
            && let Caught::Done(result) = caught_write(fd, &data, at)
        {
            cursor(fd, data.len());
            return outcome(result, data.len());
        }
    }
    // SAFETY: forwards the caller's arguments unchanged.
    unsafe { libc::syscall(libc::SYS_writev, fd, iov, n) as ssize_t }
}

/// # Safety
/// As `fdatasync(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn fdatasync(fd: c_int) -> c_int {
    match caught_sync(fd) {
        Caught::Done(result) => status(result),
        // SAFETY: forwards the caller's argument unchanged.
        Caught::Foreign => unsafe { libc::syscall(libc::SYS_fdatasync, fd) as c_int },
    }
}

/// # Safety
/// As `fsync(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn fsync(fd: c_int) -> c_int {
    match caught_sync(fd) {
        Caught::Done(result) => status(result),
        // SAFETY: forwards the caller's argument unchanged.
        Caught::Foreign => unsafe { libc::syscall(libc::SYS_fsync, fd) as c_int },
    }
}

/// # Safety
/// As `ftruncate(2)`.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn ftruncate(fd: c_int, len: off_t) -> c_int {
    match caught_resize(fd, u64::try_from(len).unwrap_or(0)) {
        Caught::Done(result) => status(result),
        // SAFETY: forwards the caller's arguments unchanged.
        Caught::Foreign => unsafe { libc::syscall(libc::SYS_ftruncate, fd, len) as c_int },
    }
}
