//! Reads data about this process from Linux's `/proc/self`, for metrics, and locks its memory.
//!
//! It needs only the files of the process itself, because systemd's `ProcSubset=pid` hides the
//! others.

use std::fs;
use std::sync::LazyLock;
use std::time::Duration;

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
    let text = |name: &str| fs::read_to_string(name).ok();
    let limit = |resource| getrlimit(resource).current.unwrap_or(u64::MAX);
    let stat = stat(&text("/proc/self/stat")?)?;
    let Octets { received_bytes, sent_bytes } =
        text("/proc/self/net/netstat").and_then(|it| octets(&it)).unwrap_or_default();
    // Subtract one for the descriptor that `read_dir` itself has open.
    let descriptors = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count).saturating_sub(1);
    Some(Process {
        cpu: duration(stat.cpu_ticks),
        started: *BOOTED + duration(stat.started_ticks),
        resident_bytes: stat.resident_pages * machine_page_bytes() as u64,
        virtual_bytes: stat.virtual_bytes,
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
        let Ok(text) = fs::read_to_string(path.join("stat")) else { continue };
        let (_, after_id) = text.split_once('(')?;
        let (name, _) = after_id.rsplit_once(')')?;
        let id = path.file_name()?.to_str()?.parse().ok()?;
        let cpu = duration(stat(&text)?.cpu_ticks);
        threads.push(Thread { id, name: name.to_owned(), cpu });
    }
    threads.sort_by_key(|thread| thread.id);
    Some(Program { arguments: std::env::args().collect(), threads })
}

fn duration(ticks: u64) -> Duration {
    let ticks_per_second = sysconf(libc::_SC_CLK_TCK).unwrap_or(100) as u64;
    Duration::from_millis(ticks * 1000 / ticks_per_second.max(1))
}

#[derive(Debug, PartialEq)]
struct Stat {
    cpu_ticks: u64,
    started_ticks: u64,
    virtual_bytes: u64,
    resident_pages: u64,
}

/// Parses `/proc/self/stat`. The second field is the name of the program and may contain anything.
/// The numbers begin with the third field, after the last parenthesis.
fn stat(text: &str) -> Option<Stat> {
    let (_, rest) = text.rsplit_once(')')?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    let number = |field: usize| fields.get(field - 3)?.parse::<u64>().ok();
    Some(Stat {
        cpu_ticks: number(14)? + number(15)?,
        started_ticks: number(22)?,
        virtual_bytes: number(23)?,
        resident_pages: number(24)?,
    })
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
    fn a_name_with_parentheses_and_blanks_shifts_no_field() {
        let fields: Vec<String> = (4..=52).map(|n| n.to_string()).collect();
        let stat = stat(&format!("7 (a ) R (b) S {}", fields.join(" "))).expect("well formed");
        let wanted =
            Stat { cpu_ticks: 14 + 15, started_ticks: 22, virtual_bytes: 23, resident_pages: 24 };
        assert_eq!(stat, wanted);
    }

    #[test]
    fn counters_are_read_by_name() {
        let text = "TcpExt: A B\nTcpExt: 1 2\nIpExt: X InOctets OutOctets\nIpExt: 1 20 30\n";
        assert_eq!(octets(text), Some(Octets { received_bytes: 20, sent_bytes: 30 }));
    }
}
