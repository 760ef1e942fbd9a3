//! Reads data about this process from Linux's `/proc/self`, for metrics, and locks its memory.
//!
//! If one file is missing or has an unknown format, there is no data at all, because incomplete
//! data would only confuse its readers.

use std::fs;
use std::time::Duration;

use super::{Process, Program, Thread};

/// Reads the current statistics of this process. `lost_lines` is the logger's count of dropped
/// lines.
pub(super) fn read(lost_lines: u64) -> Option<Process> {
    let text = |name: &str| fs::read_to_string(name).ok();
    let ticks = rustix::param::clock_ticks_per_second();
    let page = u64::try_from(rustix::param::page_size()).ok()?;
    let stat = stat(&text("/proc/self/stat")?)?;
    let boot = text("/proc/stat")?;
    let boot: u64 =
        boot.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    let limits = text("/proc/self/limits")?;
    let Octets { received_bytes, sent_bytes } =
        octets(&text("/proc/self/net/netstat")?).unwrap_or_default();
    Some(Process {
        cpu: duration(stat.cpu_ticks, ticks),
        started: Duration::from_secs(boot) + duration(stat.started_ticks, ticks),
        resident_bytes: stat.resident_pages * page,
        virtual_bytes: stat.virtual_bytes,
        virtual_bytes_max: limit(&limits, "Max address space")?,
        // Subtract one for the descriptor that `read_dir` itself has open.
        descriptors: u64::try_from(fs::read_dir("/proc/self/fd").ok()?.count())
            .ok()?
            .saturating_sub(1),
        descriptors_max: limit(&limits, "Max open files")?,
        received_bytes,
        sent_bytes,
        lost_lines,
    })
}

/// Reads the command line and the threads.
pub(super) fn program() -> Option<Program> {
    let ticks = rustix::param::clock_ticks_per_second();
    let mut threads = Vec::new();
    for entry in fs::read_dir("/proc/self/task").ok()? {
        let path = entry.ok()?.path();
        // Skip a thread that has exited since the directory was listed.
        let Ok(text) = fs::read_to_string(path.join("stat")) else { continue };
        let (_, after_id) = text.split_once('(')?;
        let (name, _) = after_id.rsplit_once(')')?;
        let id = path.file_name()?.to_str()?.parse().ok()?;
        let cpu = duration(stat(&text)?.cpu_ticks, ticks);
        threads.push(Thread { id, name: name.to_owned(), cpu });
    }
    threads.sort_by_key(|thread| thread.id);
    Some(Program { arguments: std::env::args().collect(), threads })
}

fn duration(ticks: u64, ticks_per_second: u64) -> Duration {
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

/// Parses the soft limit `name` from the text of `/proc/self/limits`.
fn limit(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    match line.split_whitespace().next()? {
        "unlimited" => Some(u64::MAX),
        soft => soft.parse().ok(),
    }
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
    use rustix::process::{Resource, getrlimit};
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    let locked = if getrlimit(Resource::Memlock).current.is_none() || has(&status, CAP_IPC_LOCK) {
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
    fn limits_and_tables_are_read_by_name() {
        let text = "Max address space     unlimited  unlimited  bytes\n\
                    Max open files        1024       4096       files\n";
        assert_eq!(limit(text, "Max address space"), Some(u64::MAX));
        assert_eq!(limit(text, "Max open files"), Some(1024));
        let text = "TcpExt: A B\nTcpExt: 1 2\nIpExt: X InOctets OutOctets\nIpExt: 1 20 30\n";
        assert_eq!(octets(text), Some(Octets { received_bytes: 20, sent_bytes: 30 }));
    }
}
