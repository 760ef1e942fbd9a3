//! Server processes. Each one runs on free loopback ports with its own directory. The tests can send it signals
//! and measure it, and it is killed when its owner is dropped.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::net::TcpListener;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::channel::Endpoint;

/// How to start a server. The same plan can start it again.
#[derive(Clone)]
pub struct Plan {
    /// The words before the binary on the command line, such as `env A=1`. They must not fork.
    pub launcher: Vec<String>,
    /// The binary.
    pub binary: PathBuf,
    /// Its arguments.
    pub arguments: Vec<String>,
    /// The file to which its output is appended.
    pub log: PathBuf,
    /// Where its clients connect.
    pub endpoint: Endpoint,
}

impl Plan {
    /// Creates the plan of a single member without TLS, with its data under `directory`.
    pub fn single(binary: &Path, directory: &Path, extra: &[String]) -> Result<Self> {
        fs::create_dir_all(directory)?;
        let ports = free_ports(2)?;
        let client = format!("http://127.0.0.1:{}", ports[0]);
        let peer = format!("http://127.0.0.1:{}", ports[1]);
        let mut arguments = flags(&[
            ("data-dir", &directory.join("data").display().to_string()),
            ("listen-client-urls", &client),
            ("advertise-client-urls", &client),
            ("listen-peer-urls", &peer),
            ("initial-advertise-peer-urls", &peer),
            ("initial-cluster", &format!("default={peer}")),
            ("log-level", "warn"),
        ]);
        arguments.extend_from_slice(extra);
        Ok(Self {
            launcher: Vec::new(),
            binary: binary.to_owned(),
            arguments,
            log: directory.join("log"),
            endpoint: Endpoint::clear(&client),
        })
    }

    /// Starts the process; it may not serve yet.
    pub fn start(&self) -> Result<Process> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let child = command(&self.launcher, &self.binary)
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("{} does not start", self.binary.display()))?;
        Ok(Process { child, started: Instant::now(), log: self.log.clone() })
    }

    /// Starts the process and waits until it answers a read, at most for `limit`. Returns the process and the time
    /// until then.
    pub async fn start_and_wait(&self, limit: Duration) -> Result<(Process, Duration)> {
        let mut process = self.start()?;
        loop {
            if self.answers().await {
                let took = process.started.elapsed();
                return Ok((process, took));
            }
            if let Some(status) = process.child.try_wait()? {
                bail!("{} ended: {status}\n{}", self.binary.display(), process.last_words());
            }
            if process.started.elapsed() > limit {
                bail!(
                    "{} does not serve after {limit:?}\n{}",
                    self.binary.display(),
                    process.last_words()
                );
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Whether a linearizable read works.
    pub async fn answers(&self) -> bool {
        use mainstay_proto::etcdserverpb::RangeRequest;
        use mainstay_proto::etcdserverpb::kv_client::KvClient;
        let limit = Duration::from_secs(2);
        let Ok(channel) = self.endpoint.connect(limit).await else { return false };
        let request = RangeRequest { key: "health".into(), ..RangeRequest::default() };
        let mut client = KvClient::new(channel);
        matches!(tokio::time::timeout(limit, client.range(request)).await, Ok(Ok(_)))
    }
}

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
    // The name in parentheses may hold blanks; fields 14 and 15 (user, system) are counted after it.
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

/// Adds times in the kernel's unit.
fn ticks<'a>(times: impl Iterator<Item = &'a str>) -> Duration {
    let ticks: u64 = times.flat_map(str::parse::<u64>).sum();
    // SAFETY: asks for a constant.
    #[allow(unsafe_code)]
    let per_second = unsafe { libc::sysconf(libc::_SC_CLK_TCK) };
    Duration::from_secs(ticks) / u32::try_from(per_second).expect("about a hundred")
}

/// Formats `--name=value` arguments.
pub fn flags(pairs: &[(&str, &str)]) -> Vec<String> {
    pairs.iter().map(|(name, value)| format!("--{name}={value}")).collect()
}

/// The ports for servers. By default, they are below those that the kernel uses for outgoing connections. So a
/// killed server finds its port free again.
static PORTS: OnceLock<RangeInclusive<u16>> = OnceLock::new();

/// The ports without `--ports`.
const PORTS_BY_DEFAULT: RangeInclusive<u16> = 11_000..=30_999;

/// Sets the ports that servers may be given, as `first-last`. To be called once, before any server starts.
pub fn use_ports(range: &str) -> Result<()> {
    let parsed = range.split_once('-').and_then(|(first, last)| {
        let range = first.trim().parse::<u16>().ok()?..=last.trim().parse::<u16>().ok()?;
        (!range.is_empty()).then_some(range)
    });
    let range = parsed.with_context(|| format!("--ports: {range:?} is not first-last"))?;
    PORTS.set(range).map_err(|_| anyhow::anyhow!("--ports was given twice"))
}

/// Returns the range of ports in the form of `--ports`.
pub fn ports() -> String {
    let range = PORTS.get_or_init(|| PORTS_BY_DEFAULT);
    format!("{}-{}", range.start(), range.end())
}

/// Finds ports that nobody listens on. If another process takes one before the server does, the run fails with a
/// message.
pub fn free_ports(count: usize) -> Result<Vec<u16>> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let range = PORTS.get_or_init(|| PORTS_BY_DEFAULT);
    let (base, length) = (u32::from(*range.start()), u32::try_from(range.len())?);
    let mut ports = Vec::new();
    // Concurrent runs begin at different places, and one run never returns a port twice.
    let first = std::process::id().wrapping_mul(20);
    for _ in 0..length {
        let place = first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % length;
        let port = u16::try_from(base + place)?;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            ports.push(port);
        }
        if ports.len() == count {
            return Ok(ports);
        }
    }
    bail!("no {count} free ports in {range:?}")
}

/// A running server. Dropping it kills it.
pub struct Process {
    child: Child,
    started: Instant,
    log: PathBuf,
}

impl Process {
    /// Sends a signal to the process, and to nothing else.
    pub fn signal(&self, signal: i32) {
        let pid = i32::try_from(self.child.id()).expect("process ids are small");
        // SAFETY: no memory is involved; the child is ours and not yet reaped, so the id is its own.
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

    /// Returns the name of each of its threads, and the CPU time that the thread has used so far.
    pub fn threads(&self) -> BTreeMap<u32, (String, Duration)> {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.id()));
        let thread = |task: io::Result<fs::DirEntry>| {
            let task = task.ok()?;
            let name = fs::read_to_string(task.path().join("comm")).ok()?.trim().to_owned();
            let used = fs::read_to_string(task.path().join("schedstat")).ok()?;
            let nanos = used.split_whitespace().next()?.parse().ok()?;
            let id = task.file_name().to_str()?.parse().ok()?;
            Some((id, (name, Duration::from_nanos(nanos))))
        };
        tasks.into_iter().flatten().filter_map(thread).collect()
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

    /// Resets the peak of the resident memory.
    pub fn forget_peak(&self) {
        // Without the permission to reset it, the peak counts from the start of the process.
        let _ = std::fs::write(format!("/proc/{}/clear_refs", self.child.id()), "5");
    }

    /// The most resident memory since then, in bytes.
    pub fn peak(&self) -> u64 {
        let path = format!("/proc/{}/status", self.child.id());
        let status = std::fs::read_to_string(path).unwrap_or_default();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kilobytes = peak.and_then(|text| text.split_whitespace().next()?.parse::<u64>().ok());
        kilobytes.unwrap_or(0) * 1024
    }

    /// Whether the process still runs.
    pub fn runs(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// The last lines of its log.
    pub fn last_words(&self) -> String {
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
