//! Reads data about this process from Linux's `/proc/self`, for metrics, and locks its memory.
//!
//! It needs only the files of the process itself, because systemd's `ProcSubset=pid` hides the
//! others. procfs does not know the counters of `netstat`, and rejects a `status` that lacks one
//! of its many fields, so we parse those two.

use std::fs;
use std::sync::LazyLock;
use std::time::Duration;

use procfs_core::FromRead as _;
use procfs_core::process::Stat;
use rustix::process::{Resource, getrlimit};

use super::limits::{machine_page_bytes, sysconf};
use super::{Process, Program, Thread};

/// When the machine has booted, in whole seconds since the Unix epoch. It is computed once, so that
/// the start time of the process does not jitter.
static BOOTED: LazyLock<Duration> =
    LazyLock::new(|| Duration::from_secs(super::tokio::wall().saturating_sub(uptime()).as_secs()));

/// Reads the current statistics of this process. `lost_lines` is the logger's count of dropped
/// lines. Returns `None` without `/proc`.
pub(super) fn read(lost_lines: u64) -> Option<Process> {
    let limit = |resource| getrlimit(resource).current.unwrap_or(u64::MAX);
    let stat = Stat::from_file("/proc/self/stat").ok()?;
    let Octets { received_bytes, sent_bytes } = fs::read_to_string("/proc/self/net/netstat")
        .ok()
        .and_then(|it| octets(&it))
        .unwrap_or_default();
    // Subtract one for the descriptor that `read_dir` itself has open.
    let descriptors = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count).saturating_sub(1);
    Some(Process {
        cpu: duration(stat.utime + stat.stime),
        started: *BOOTED + duration(stat.starttime),
        resident_bytes: stat.rss * machine_page_bytes() as u64,
        virtual_bytes: stat.vsize,
        virtual_bytes_max: limit(Resource::As),
        descriptors: descriptors as u64,
        descriptors_max: limit(Resource::Nofile),
        received_bytes,
        sent_bytes,
        lost_lines,
    })
}

/// Reads the clock from which `/proc/self/stat` counts the start of the process.
#[allow(unsafe_code)]
fn uptime() -> Duration {
    // SAFETY: All zeros are a valid `timespec`.
    let mut time: libc::timespec = unsafe { std::mem::zeroed() };
    // SAFETY: The pointer is valid during the call.
    #[cfg(target_os = "linux")]
    let _ = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    Duration::new(time.tv_sec.try_into().unwrap_or(0), time.tv_nsec.try_into().unwrap_or(0))
}

/// Reads the command line and the threads.
pub(super) fn program() -> Option<Program> {
    let mut threads = Vec::new();
    for entry in fs::read_dir("/proc/self/task").ok()? {
        let path = entry.ok()?.path();
        // Skip a thread that has exited since the directory was listed.
        let Ok(stat) = Stat::from_file(path.join("stat")) else { continue };
        let cpu = duration(stat.utime + stat.stime);
        threads.push(Thread { id: stat.pid.try_into().ok()?, name: stat.comm, cpu });
    }
    threads.sort_by_key(|thread| thread.id);
    Some(Program { arguments: std::env::args().collect(), threads })
}

fn duration(ticks: u64) -> Duration {
    let ticks_per_second = sysconf(libc::_SC_CLK_TCK).unwrap_or(100) as u64;
    Duration::from_millis(ticks * 1000 / ticks_per_second.max(1))
}

#[derive(Debug, Default, PartialEq)]
struct Octets {
    received_bytes: u64,
    sent_bytes: u64,
}

/// Parses the bytes received and sent over IP from `/proc/self/net/netstat`. There, a line of
/// counter names is followed by a line of their values.
fn octets(text: &str) -> Option<Octets> {
    let mut lines = text.lines().filter_map(|line| line.strip_prefix("IpExt:"));
    let names = lines.next()?;
    let numbers = lines.next()?;
    let find = |wanted: &str| {
        let mut pairs = names.split_whitespace().zip(numbers.split_whitespace());
        let (_, number) = pairs.find(|(name, _)| *name == wanted)?;
        number.parse().ok()
    };
    Some(Octets { received_bytes: find("InOctets")?, sent_bytes: find("OutOctets")? })
}

/// The number of the capability CAP_IPC_LOCK.
#[cfg(target_os = "linux")]
const CAP_IPC_LOCK: u32 = 14;

/// Disables transparent huge pages for this process. The kernel zeroes a page on first use. For a
/// huge page, that took 6 ms on a virtual machine, and stalled all requests on the faulting thread.
pub(super) fn avoid_huge_pages() {
    // Ignore the error: it means that the kernel does not support this setting.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Keeps all pages of this process in memory from their first use on. If that is not possible, logs
/// a warning.
///
/// NB: The kernel counts the whole address space against the limit on locked memory, also the parts
/// that are never used, and the store reserves a large part. With a limit, the store could not be
/// opened later. So a limit is an error here.
#[cfg(target_os = "linux")]
pub(super) fn lock_memory() {
    use rustix::mm::{MlockAllFlags, mlockall};
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    let locked = if !super::optional::Call::Mlockall.is_allowed() {
        Err("a filter of system calls forbids mlockall".to_owned())
    } else if getrlimit(Resource::Memlock).current.is_none() || has(&status, CAP_IPC_LOCK) {
        mlockall(flags).map_err(|error| error.to_string())
    } else {
        Err("locked memory is limited; set LimitMEMLOCK=infinity, or grant CAP_IPC_LOCK".to_owned())
    };
    if let Err(error) = locked {
        tracing::warn!(error, "--memory-mlock has no effect: the memory cannot be locked");
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn lock_memory() {
    tracing::warn!("--memory-mlock has an effect only on Linux");
}

/// Tells whether a process has a capability, by its `/proc/PID/status`.
#[cfg(target_os = "linux")]
fn has(status: &str, capability: u32) -> bool {
    let line = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let set = line.and_then(|set| u64::from_str_radix(set.trim(), 16).ok());
    set.is_some_and(|set| set >> capability & 1 == 1)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_metrics() {
        let now = read(0).expect("this is Linux");
        assert!(now.resident_bytes > 1 << 20 && now.virtual_bytes >= now.resident_bytes, "{now:?}");
        assert!(now.descriptors >= 3 && now.descriptors <= now.descriptors_max, "{now:?}");
        assert!(now.started > Duration::from_secs(1_600_000_000), "{now:?}");
    }

    #[test]
    fn capabilities_are_bits() {
        assert!(has("Name:\tx\nCapEff:\t000001ffffffffff\n", CAP_IPC_LOCK));
        assert!(has("CapEff:\t0000000000004000\n", CAP_IPC_LOCK));
        assert!(!has("CapEff:\t00000000a80425fb\nCapBnd:\tffff\n", CAP_IPC_LOCK));
        assert!(!has("", CAP_IPC_LOCK));
    }

    #[test]
    fn this_thread_is_listed() {
        let program = program().expect("this is Linux");
        assert!(!program.arguments.is_empty());
        assert!(
            program.threads.iter().any(|thread| thread.name.starts_with("this_thread"))
                || program.threads.len() > 1,
            "{program:?}"
        );
    }

    #[test]
    fn counters_are_read_by_name() {
        let text = "TcpExt: A B\nTcpExt: 1 2\nIpExt: X InOctets OutOctets\nIpExt: 1 20 30\n";
        assert_eq!(octets(text), Some(Octets { received_bytes: 20, sent_bytes: 30 }));
    }
}
