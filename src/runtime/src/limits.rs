//! Fits the number of threads to the limits of the process.
//!
//! The number of threads grows with the CPUs, but an operator's limits on open files and address
//! space do not. Settings that work on a small machine must also work on a large one. So the
//! process uses only as many CPUs as those limits allow.

use std::io;

use mainstay_types::SERVING_THREADS_MAX;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The file descriptors per serving thread: four for its event loop, and one to read a certificate.
const THREAD_DESCRIPTORS: usize = 5;

/// The address space per CPU. Each CPU adds up to two threads, and libc reserves 66 MiB for each.
const CPU_ADDRESS_BYTES: usize = 132 << 20;

/// By default, threads may take at most `1 / PARTS` of the limits on open files and address space.
const PARTS: usize = 8;

/// The process's limits on open files and address space. `usize::MAX` means unlimited.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    descriptors: usize,
    address_bytes: usize,
}

impl Limits {
    /// Raises the soft limit on open files to the hard limit, and returns the limits that apply
    /// then.
    pub(super) fn raised() -> Self {
        let Rlimit { current: soft, maximum } = getrlimit(Resource::Nofile);
        // Like Go, make no needless call, because a seccomp filter may forbid it.
        if soft != maximum {
            // Best effort: if this fails, the old limit stays, and is read back below.
            let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
        }
        Self { descriptors: current(Resource::Nofile), address_bytes: address_bytes_max() }
    }

    /// Caps the `available` CPUs, so that their threads fit within these limits.
    pub(super) fn cpus(self, available: usize) -> usize {
        let by_descriptors = self.descriptors / PARTS / THREAD_DESCRIPTORS;
        let by_addresses = self.address_bytes / PARTS / CPU_ADDRESS_BYTES;
        available.min(by_descriptors).min(by_addresses).clamp(1, SERVING_THREADS_MAX)
    }

    /// Returns how many file descriptors remain after each serving thread but the first has taken
    /// its own.
    ///
    /// # Errors
    /// If those threads would take more than half of the limit.
    pub(super) fn descriptors_left(self, serving_threads: usize) -> io::Result<usize> {
        let taken = serving_threads.saturating_sub(1) * THREAD_DESCRIPTORS;
        let needed = 2 * taken;
        let limit = self.descriptors;
        if needed > limit {
            return Err(io::Error::other(format!(
                "{serving_threads} serving threads need a limit of {needed} open files, but it is \
                 {limit}; lower --serving-threads, or raise the limit (ulimit -n, LimitNOFILE=)"
            )));
        }
        Ok(limit - taken)
    }
}

/// Returns the operator's limit on address space in bytes, or `usize::MAX` if there is none.
pub fn address_bytes_max() -> usize {
    current(Resource::As)
}

fn current(resource: Resource) -> usize {
    getrlimit(resource).current.and_then(|most| most.try_into().ok()).unwrap_or(usize::MAX)
}

/// Builds the error for a failed thread spawn, with advice on the limits that may have caused it.
pub(super) fn no_thread(name: &str, error: &io::Error) -> io::Error {
    io::Error::other(format!(
        "the kernel cannot create the thread {name:?}: {error}; lower the server's \
         --serving-threads, or raise the limit on tasks (ulimit -u, TasksMax=, pids.max) or on \
         addresses (ulimit -v, LimitAS=)"
    ))
}

/// Returns the size of this machine's memory pages. On ARM64, it may be 4, 16 or 64 KiB. LMDB gives
/// a new store pages of this size, up to 32 KiB, and an existing store keeps its own.
pub fn machine_page_bytes() -> usize {
    sysconf(libc::_SC_PAGESIZE).expect("POSIX defines the size")
}

/// We use libc, because `rustix::param` crashes under Valgrind, and may need `/proc`.
#[allow(unsafe_code)]
pub(super) fn sysconf(name: libc::c_int) -> Option<usize> {
    // SAFETY: The call has no preconditions.
    usize::try_from(unsafe { libc::sysconf(name) }).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: Limits = Limits { descriptors: usize::MAX, address_bytes: usize::MAX };

    #[test]
    fn a_large_machine_uses_the_cpus_that_its_limits_afford() {
        assert_eq!(NONE.cpus(64), 64);
        assert_eq!(NONE.cpus(768), 256);
        assert_eq!(Limits { descriptors: 1024, ..NONE }.cpus(64), 25);
        assert_eq!(Limits { address_bytes: 3 << 30, ..NONE }.cpus(64), 2);
        assert_eq!(Limits { address_bytes: 1 << 29, ..NONE }.cpus(64), 1);
    }

    #[test]
    fn the_default_number_of_threads_is_never_rejected() {
        for descriptors in 0..20_000 {
            let limits = Limits { descriptors, ..NONE };
            let left = limits.descriptors_left(limits.cpus(768)).expect("it fits");
            assert!(left >= descriptors * 7 / 8, "{left} of {descriptors} are left");
        }
    }
}
