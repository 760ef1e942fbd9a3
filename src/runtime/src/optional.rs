//! Finds out which optional system calls this process may make.
//!
//! A seccomp filter may kill a process instead of failing its call, as systemd's
//! `SystemCallFilter=` does by default. A filter that was written for etcd may forbid any call that
//! etcd does not make, and a process cannot read its filter. So a child process tries those calls
//! first. Callers must still handle an error, which other filters return.

use std::sync::OnceLock;

/// A system call that the programs can do without.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// `getpriority` and `setpriority`.
    Nice,
    /// `fadvise64`.
    Fadvise,
    /// `sync_file_range`.
    SyncFileRange,
    /// `mremap`.
    Mremap,
    /// `mlockall`.
    Mlockall,
}

const CALLS: [Call; 5] =
    [Call::Nice, Call::Fadvise, Call::SyncFileRange, Call::Mremap, Call::Mlockall];

/// For each of [`CALLS`], whether it may kill the process. Only the production runtime sets it.
static IS_FATAL: OnceLock<[bool; CALLS.len()]> = OnceLock::new();

impl Call {
    /// Returns `false` if the call may kill the process. It does not allocate or block, so the
    /// allocator can ask.
    pub fn is_allowed(self) -> bool {
        IS_FATAL.get().is_none_or(|is_fatal| !is_fatal[self as usize])
    }
}

/// Tries the calls, unless that has been done. Call it early, while a `fork` has little to copy.
pub(super) fn probe() {
    #[cfg(target_os = "linux")]
    IS_FATAL.get_or_init(|| {
        // One child is enough under the usual filters, such as those of container runtimes.
        let are_all_safe = !linux::has_filter() || linux::child_survives(&CALLS);
        CALLS.map(|call| !are_all_safe && !linux::child_survives(&[call]))
    });
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
mod linux {
    use std::ffi::c_ulong;

    use rustix::io::retry_on_intr;
    use rustix::process::{Pid, WaitOptions, waitpid};

    use super::Call;

    /// Also returns `true` if the kernel does not tell.
    pub(super) fn has_filter() -> bool {
        // SAFETY: The call takes no pointers.
        unsafe { libc::prctl(libc::PR_GET_SECCOMP) != 0 }
    }

    /// Also returns `false` if there can be no child, or its end is unknown.
    pub(super) fn child_survives(calls: &[Call]) -> bool {
        // SAFETY: The child only makes system calls, so it needs no lock that another thread held
        // during the fork.
        let id = unsafe { libc::fork() };
        if id == 0 {
            // SAFETY: Neither call takes a pointer. The first one prevents a core dump.
            unsafe {
                libc::prctl(libc::PR_SET_DUMPABLE, c_ulong::from(false));
                calls.iter().copied().for_each(attempt);
                libc::_exit(0);
            }
        }
        let Some(child) = Pid::from_raw(id.max(0)) else { return false };
        let ended = retry_on_intr(|| waitpid(Some(child), WaitOptions::empty()));
        matches!(ended, Ok(Some((_, status))) if status.exited())
    }

    /// Makes the call with arguments that the kernel rejects, or that have no effect.
    fn attempt(call: Call) {
        // SAFETY: No call gets a valid descriptor or address.
        unsafe {
            match call {
                Call::Nice => _ = rustix::process::nice(0),
                Call::Fadvise => _ = libc::posix_fadvise(-1, 0, 0, libc::POSIX_FADV_DONTNEED),
                Call::SyncFileRange => _ = libc::sync_file_range(-1, 0, 0, 0),
                Call::Mremap => _ = libc::mremap(std::ptr::null_mut(), 0, 0, libc::MREMAP_MAYMOVE),
                Call::Mlockall => _ = libc::mlockall(0),
            }
        }
    }

    #[test]
    fn a_child_survives_the_calls_that_no_filter_forbids() {
        assert!(child_survives(&super::CALLS));
    }
}
