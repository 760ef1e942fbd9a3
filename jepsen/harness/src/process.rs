//! Server processes that a test can signal and measure.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

/// Returns a command that runs a binary through a launcher, which may be empty.
pub fn command(launcher: &[impl AsRef<OsStr>], binary: &Path) -> Command {
    let mut words = launcher.iter().map(AsRef::as_ref).chain([binary.as_os_str()]);
    let mut command = Command::new(words.next().expect("there is a binary"));
    command.args(words);
    command
}

/// A command prefix that makes the kernel kill the process when the *thread* that spawned it exits.
pub const ENDS_WITH_PARENT: [&str; 2] = ["setpriv", "--pdeathsig=KILL"];

/// Returns the CPU time used so far by `process`, which is a PID or `self`.
pub fn cpu_time(process: &str) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    // The command name in parentheses may contain spaces, so count from its end to reach fields 14
    // and 15 (`utime` and `stime`).
    let after = stat.rsplit_once(')').map_or("", |(_, after)| after);
    ticks(after.split_whitespace().skip(11).take(2))
}

/// Returns the machine's total busy CPU time since boot.
pub fn cpu_time_of_all() -> Duration {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let fields: Vec<_> = stat.split_whitespace().take(9).collect();
    // Skip fields 4 and 5 (`idle` and `iowait`).
    ticks(fields.iter().enumerate().filter(|(place, _)| !matches!(place, 4 | 5)).map(|it| *it.1))
}

/// Sets the nice value of `thread` (0 is the calling thread). Does nothing if we lack the
/// permission.
pub fn set_priority(thread: libc::id_t, nice: i32) {
    // SAFETY: `setpriority` takes no pointers.
    #[allow(unsafe_code)]
    unsafe {
        libc::setpriority(libc::PRIO_PROCESS, thread, nice);
    }
}

/// Sums times that are given in clock ticks.
fn ticks<'a>(times: impl Iterator<Item = &'a str>) -> Duration {
    let ticks: u64 = times.flat_map(str::parse::<u64>).sum();
    // SAFETY: `sysconf` takes no pointers.
    #[allow(unsafe_code)]
    let per_second = unsafe { libc::sysconf(libc::_SC_CLK_TCK) };
    Duration::from_secs(ticks) / u32::try_from(per_second).expect("about a hundred")
}

/// A running server. Dropping it kills it.
pub struct Process {
    child: Child,
    started: Instant,
    log: PathBuf,
}

impl Process {
    /// Starts a command, and appends its output to the file `log`.
    pub(crate) fn spawn(command: &mut Command, log: &Path) -> io::Result<Self> {
        let file = File::options().create(true).append(true).open(log)?;
        let child = command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn()?;
        Ok(Self { child, started: Instant::now(), log: log.to_owned() })
    }

    pub(crate) fn started(&self) -> Instant {
        self.started
    }

    /// Returns the exit status, if the process has exited.
    pub(crate) fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Sends `signal` to the process itself, not to its process group.
    pub fn signal(&self, signal: i32) {
        let pid = i32::try_from(self.child.id()).expect("process ids are small");
        // SAFETY: no memory is involved; the child is ours and not yet reaped, so the id is its
        // own.
        #[allow(unsafe_code)]
        unsafe {
            libc::kill(pid, signal);
        }
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends SIGTERM and returns `true` if the process exits within `limit`. Otherwise kills it and
    /// returns `false`.
    pub async fn stop(&mut self, limit: Duration) -> bool {
        self.signal(libc::SIGTERM);
        let until = Instant::now() + limit;
        while Instant::now() < until {
            if matches!(self.child.try_wait(), Ok(Some(_))) {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.kill();
        false
    }

    /// The CPU time used so far, by all its threads.
    pub fn cpu(&self) -> Duration {
        cpu_time(&self.child.id().to_string())
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns `(VmRSS, RssAnon)` in bytes.
    pub fn memory(&self) -> (u64, u64) {
        let status =
            fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap_or_default();
        let kib = |name: &str| {
            let line = status.lines().find(|line| line.starts_with(name));
            line.and_then(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok()).unwrap_or(0)
        };
        (kib("VmRSS:") << 10, kib("RssAnon:") << 10)
    }

    pub fn runs(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// The last lines of its log.
    pub fn log_tail(&self) -> String {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = text.lines().rev().take(12).collect();
        lines.into_iter().rev().collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Use SIGKILL, because a process stopped by SIGSTOP wouldn't handle SIGTERM.
        self.kill();
    }
}

/// Runs a command to completion. If it fails, the error includes its stderr.
pub fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?} failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
