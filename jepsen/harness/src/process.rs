//! Server processes. A test can signal and measure a process, which is killed when it is dropped.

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

/// A launcher whose process is killed when the thread that started it ends.
pub const ENDS_WITH_PARENT: [&str; 2] = ["setpriv", "--pdeathsig=KILL"];

/// Returns the CPU time that a process has used so far. `self` means this process.
pub fn cpu_time(process: &str) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    // The name in parentheses may hold blanks; fields 14 and 15 (user, system) are counted after
    // it.
    let after = stat.rsplit_once(')').map_or("", |(_, after)| after);
    ticks(after.split_whitespace().skip(11).take(2))
}

/// Returns the CPU time that all programs of this machine have used so far.
pub fn cpu_time_of_all() -> Duration {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let fields: Vec<_> = stat.split_whitespace().take(9).collect();
    // The fields 4 and 5 are the time without work.
    ticks(fields.iter().enumerate().filter(|(place, _)| !matches!(place, 4 | 5)).map(|it| *it.1))
}

/// Sets the priority of a thread. The number 0 means the calling one. Without the permission,
/// nothing changes.
pub fn set_priority(thread: libc::id_t, nice: i32) {
    // SAFETY: The call gets no pointers.
    #[allow(unsafe_code)]
    unsafe {
        libc::setpriority(libc::PRIO_PROCESS, thread, nice);
    }
}

/// Adds times in the kernel's unit.
fn ticks<'a>(times: impl Iterator<Item = &'a str>) -> Duration {
    let ticks: u64 = times.flat_map(str::parse::<u64>).sum();
    // SAFETY: asks for a constant.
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

    /// Returns when the process was started.
    pub(crate) fn started(&self) -> Instant {
        self.started
    }

    /// Returns the exit status, if the process has exited.
    pub(crate) fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Sends a signal to the process, and to nothing else.
    pub fn signal(&self, signal: i32) {
        let pid = i32::try_from(self.child.id()).expect("process ids are small");
        // SAFETY: no memory is involved; the child is ours and not yet reaped, so the id is its
        // own.
        #[allow(unsafe_code)]
        unsafe {
            libc::kill(pid, signal);
        }
    }

    /// Kills the process at once and waits for its end.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Asks the process to end and waits for it, at most `limit`; then kills it.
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

    /// Its id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Resident memory in bytes: (all of it, the anonymous part).
    pub fn memory(&self) -> (u64, u64) {
        let status =
            fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap_or_default();
        let kib = |name: &str| {
            let line = status.lines().find(|line| line.starts_with(name));
            line.and_then(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok()).unwrap_or(0)
        };
        (kib("VmRSS:") << 10, kib("RssAnon:") << 10)
    }

    /// Whether the process still runs.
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
        // A paused process reacts to no other signal.
        self.kill();
    }
}

/// Runs a short command. If it fails, the error contains its message.
pub fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?} failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
