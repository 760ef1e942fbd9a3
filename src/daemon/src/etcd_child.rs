//! Finds the installed etcd programs, and runs one as a child. To a supervisor, the two processes
//! behave like etcd alone: signals go down, and the exit status and notifications come up.

use std::fs::{DirBuilder, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mainstay_config::{Config, texts};
use mainstay_runtime::{Address, Runtime};
use mainstay_switch::Launcher;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::{End, notify};

/// Where the image for migrations has its programs.
const BUNDLED: &str = "/usr/libexec/mainstay";

/// etcd's error after it has checked all its settings, if it cannot list its data directory. It has
/// opened no port and no log file by then.
const DRY_RUN_END: &str = "failed to list data directory";

/// How much of the end of a trial's output is searched for an error. Go prints long stack traces.
const OUTPUT_BYTES_MAX: u64 = 256 << 10;

/// How much of an error is shown.
const ERROR_CHARS_MAX: usize = 500;

/// A setting that etcd gets instead of the operator's. `Null` stands for etcd's default.
type Override = (&'static str, Value);

/// Returns the settings with which etcd logs only to its standard error.
fn log_to_stderr() -> [Override; 2] {
    [("log-outputs", json!(["stderr"])), ("enable-log-rotation", json!(false))]
}

/// Returns the last error in etcd's output. Any client may see it, so it contains no other field of
/// the log, which can have passwords.
fn last_error_in(output: &str) -> String {
    let logged = output.lines().rev().find_map(|line| {
        let json: Value = serde_json::from_str(&line[line.find('{')?..]).ok()?;
        let is_final = json["level"] == "fatal" || json["level"] == "panic";
        let message = if is_final { json["msg"].as_str() } else { None };
        json["error"].as_str().or(message).map(str::to_owned)
    });
    let crash =
        output.lines().find(|it| it.starts_with("panic: ") || it.starts_with("fatal error"));
    let printed = output.lines().find(|it| !it.contains('{'));
    let error = crash.or(logged.as_deref()).or(printed).unwrap_or("it has reported no error");
    error.chars().take(ERROR_CHARS_MAX).collect()
}

/// Turns etcd's initial corruption check off in a flag, a variable or a configuration file.
fn without_initial_check(text: &str) -> String {
    let mut text = text.to_owned();
    for name in ["InitialCorruptCheck", "initial-corrupt-check", "INITIAL_CORRUPT_CHECK"] {
        for (at, _) in text.clone().rmatch_indices(name) {
            let value = text[at + name.len()..].trim_start_matches(['"', '\'', ':', '=', ' ']);
            let len = value.chars().take_while(char::is_ascii_alphanumeric).count();
            let from = text.len() - value.len();
            if ["true", "yes", "on", "1"].contains(&value[..len].to_lowercase().as_str()) {
                text.replace_range(from..from + len, "false");
            }
        }
    }
    text
}

/// A command for etcd that is about to run.
struct Invocation {
    command: Command,
    /// The text that etcd reads instead of its configuration file.
    config: Option<String>,
}

impl Invocation {
    fn spawn(mut self) -> io::Result<Child> {
        let Some(config) = self.config else { return self.command.spawn() };
        let command = self.command.arg("--config-file=/dev/stdin").stdin(Stdio::piped());
        let mut child = command.spawn()?;
        // If etcd has exited already, its output says why.
        drop(child.stdin.take().map(|mut input| input.write_all(config.as_bytes())));
        Ok(child)
    }

    /// Makes the child die with this process, and lets it keep the descriptor `inherited`.
    ///
    /// NB: The signal comes when the spawning *thread* exits, so that must not be a worker.
    fn bind_to_parent(&mut self, inherited: Option<RawFd>) {
        #[cfg(target_os = "linux")]
        {
            use rustix::process::{getpid, getppid, set_parent_process_death_signal};
            let parent = Some(getpid());
            // SAFETY: The closure makes only system calls.
            unsafe {
                self.command.pre_exec(move || {
                    if let Some(file) = inherited {
                        libc::fcntl(file, libc::F_SETFD, 0);
                    }
                    set_parent_process_death_signal(Some(Signal::KILL))?;
                    if getppid() == parent { Ok(()) } else { Err(io::ErrorKind::Other.into()) }
                });
            }
        }
    }
}

/// Returns the ids of all processes below `parent`.
fn descendants(parent: i32) -> Vec<i32> {
    let mut found = Vec::new();
    for task in std::fs::read_dir(format!("/proc/{parent}/task")).into_iter().flatten().flatten() {
        let children = std::fs::read_to_string(task.path().join("children")).unwrap_or_default();
        for child in children.split_whitespace().filter_map(|it| it.parse().ok()) {
            found.push(child);
            found.extend(descendants(child));
        }
    }
    found
}

/// Kills a process that is not our child, and waits until it has closed its files.
fn kill_and_wait(id: i32) {
    let Some(pid) = Pid::from_raw(id) else { return };
    let _ = kill_process(pid, Signal::KILL);
    let has_files = |task: std::fs::DirEntry| {
        std::fs::read_dir(task.path().join("fd")).is_ok_and(|mut files| files.next().is_some())
    };
    for _ in 0..500 {
        let tasks = std::fs::read_dir(format!("/proc/{id}/task"));
        if !tasks.into_iter().flatten().flatten().any(has_files) {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn variable(flag: &str) -> String {
    format!("ETCD_{}", flag.to_uppercase().replace('-', "_"))
}

/// Writes the value of an [`Override`] for the command line.
fn as_flag_value(value: &Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::String(text) => Some(text.clone()),
        Value::Array(items) => {
            Some(Vec::from_iter(items.iter().filter_map(as_flag_value)).join(","))
        }
        other => Some(other.to_string()),
    }
}

pub(crate) struct Etcd {
    config: Config,
    args: Vec<String>,
    /// What the configuration file contained at the start.
    config_text: Option<String>,
    /// Whether `--force-new-cluster` is set, and no child has had it yet.
    may_force: AtomicBool,
    running: Mutex<Option<Running>>,
}

struct Running {
    child: Child,
    relay: Option<notify::Relay>,
    trial: Option<TrialFiles>,
}

/// The files of an etcd on trial, in a folder that only this user can enter.
struct TrialFiles {
    /// Keeps the path in `folder` valid.
    handle: File,
    /// A short path of the folder, because that of a socket has about 100 bytes at most.
    folder: PathBuf,
}

impl TrialFiles {
    fn create(data_dir: &Path) -> io::Result<Self> {
        let path = std::path::absolute(data_dir)?.join("trial");
        DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
        let handle = File::open(&path)?;
        let short = PathBuf::from(format!("/proc/self/fd/{}", handle.as_raw_fd()));
        let folder = if short.exists() { short } else { path };
        Ok(Self { handle, folder })
    }

    fn output(&self) -> PathBuf {
        self.folder.join("output")
    }

    fn read_end_of_output(&self) -> io::Result<String> {
        let mut file = File::open(self.output())?;
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(OUTPUT_BYTES_MAX)))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

impl Etcd {
    /// `args` are the arguments of this process, without the program's name.
    pub(crate) fn new(config: &Config, config_text: Option<String>, args: &[String]) -> Self {
        Self {
            config: config.clone(),
            args: mainstay_config::for_etcd(args),
            config_text,
            may_force: AtomicBool::new(config.force_new_cluster),
            running: Mutex::default(),
        }
    }

    fn running(&self) -> MutexGuard<'_, Option<Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns each real etcd with its minor version.
    fn installed(&self) -> impl Iterator<Item = (PathBuf, u64)> {
        let mut paths = self.config.etcd_programs.clone();
        if paths.is_empty() {
            paths.extend((5..=7).map(|minor| Path::new(BUNDLED).join(format!("etcd-3.{minor}"))));
            let dirs = std::env::var_os("PATH").unwrap_or_default();
            paths.extend(std::env::split_paths(&dirs).map(|dir| dir.join("etcd")));
            paths.retain(|path| path.is_absolute() && path.is_file());
        }
        paths.into_iter().filter_map(|path| {
            let output = Command::new(&path).arg("--version").output();
            let output = output
                .inspect_err(|error| tracing::warn!(?path, %error, "cannot run etcd"))
                .ok()?;
            // Mainstay may itself be installed as `etcd`.
            let text =
                String::from_utf8(output.stdout).ok().filter(|it| !it.contains("mainstay"))?;
            let minor = text.strip_prefix("etcd Version: 3.")?.split('.').next()?.parse().ok()?;
            (5..=7).contains(&minor).then_some((path, minor))
        })
    }

    /// Prepares the start of etcd. `edit` changes each `--flag=value`, each `NAME=value` and the
    /// configuration file, and the `overrides` replace settings in all three.
    fn invocation(
        &self,
        minor: u64,
        edit: fn(&str) -> String,
        overrides: &[Override],
    ) -> io::Result<Invocation> {
        let (path, _) = self.installed().find(|it| it.1 == minor).ok_or(io::ErrorKind::NotFound)?;
        let mut command = Command::new(path);
        command.stdin(Stdio::null());

        let is_overridden =
            |arg: &str| overrides.iter().any(|(flag, _)| arg.starts_with(&format!("--{flag}=")));
        command.args(self.args.iter().filter(|it| !is_overridden(it)).map(|it| edit(it)));
        for (name, value) in std::env::vars_os() {
            if let Some((name, value)) = name.to_str().zip(value.to_str()) {
                command.envs(edit(&format!("{name}={value}")).split_once('='));
            }
        }
        for (flag, value) in mainstay_config::VALUES_NOT_FOR_ETCD {
            if std::env::var(variable(flag)).is_ok_and(|it| it == value) {
                command.env_remove(variable(flag));
            }
        }
        for (flag, value) in overrides {
            command.env_remove(variable(flag));
            command.args(as_flag_value(value).map(|value| format!("--{flag}={value}")));
        }
        Ok(Invocation { command, config: self.config_for_etcd(edit, overrides)? })
    }

    /// Returns the text that etcd must read instead of the configuration file, if any.
    fn config_for_etcd(
        &self,
        edit: fn(&str) -> String,
        overrides: &[Override],
    ) -> io::Result<Option<String>> {
        let Some(file) = &self.config.file else { return Ok(None) };
        let text = self.config_text.as_deref().map(edit);
        let removed = text.as_deref().map(mainstay_config::keys_not_for_etcd).unwrap_or_default();
        let removals = removed.into_iter().map(|key| (key, Value::Null));
        let overrides = Vec::from_iter(removals.chain(overrides.iter().cloned()));
        if overrides.is_empty() {
            return Ok(text.filter(|it| std::fs::read_to_string(file).ok().as_ref() != Some(it)));
        }
        match text.and_then(|it| mainstay_config::with_overrides(&it, &overrides)) {
            Some(edited) => Ok(Some(edited)),
            None => Err(io::Error::other(format!(
                "Mainstay cannot adapt {file} for etcd. It must be a file with one YAML mapping"
            ))),
        }
    }

    /// Returns the override that keeps `--force-new-cluster` from acting again, if it is set.
    fn without_force(&self) -> Option<Override> {
        self.config.has_force_setting.then_some(("force-new-cluster", Value::Null))
    }

    /// Returns the settings with which etcd runs on `data_dir`, and has no clients but us.
    fn trial_settings(&self, data_dir: &Path, files: &TrialFiles) -> Vec<Override> {
        let folder = files.folder.display();
        let mut urls = format!("unix://{folder}/plain");
        // etcd reads the certificate for clients only if it has a URL for it.
        if self.config.listen_client_urls.iter().any(|it| it.is_tls()) {
            urls += &format!(",unixs://{folder}/tls");
        }
        let mut settings = vec![
            ("data-dir", json!(data_dir.to_string_lossy())),
            ("wal-dir", Value::Null),
            ("listen-client-urls", json!(urls)),
            ("advertise-client-urls", json!(texts(&self.config.advertise_client_urls).join(","))),
            ("listen-client-http-urls", Value::Null),
            ("listen-metrics-urls", Value::Null),
            ("host-whitelist", Value::Null),
            ("metrics", Value::Null),
        ];
        settings.extend(log_to_stderr());
        settings.extend(self.without_force());
        settings
    }

    /// Passes the `signal` on, if any, and waits for the child. Returns how it has ended, or `None`
    /// if there is none.
    pub(crate) async fn end(&self, runtime: &Runtime, signal: Option<&str>) -> Option<End> {
        let Running { mut child, relay: _relay, .. } = self.running().take()?;
        if let (Some(name), Ok(None)) = (signal, child.try_wait()) {
            let signal = if name == "interrupt" { Signal::INT } else { Signal::TERM };
            kill_process(Pid::from_child(&child), signal).ok()?;
        }
        loop {
            let Some(status) = child.try_wait().ok()? else {
                runtime.sleep(Duration::from_millis(10)).await;
                continue;
            };
            return Some(match status.signal() {
                Some(libc::SIGINT) => End::Signal("interrupt"),
                Some(libc::SIGTERM) => End::Signal("terminated"),
                Some(number) => End::Killed(number),
                None => End::Exit(status.code().unwrap_or(1) as u8),
            });
        }
    }
}

impl Launcher for Etcd {
    fn minors(&self) -> Vec<u64> {
        self.installed().map(|it| it.1).collect()
    }

    fn try_settings(&self, minor: u64) -> io::Result<()> {
        let mut overrides = vec![("data-dir", json!("/dev/null/none"))];
        overrides.extend(log_to_stderr());
        let mut invocation = self.invocation(minor, str::to_owned, &overrides)?;
        invocation.command.stdout(Stdio::null()).stderr(Stdio::piped());
        let output = invocation.spawn()?.wait_with_output()?;
        let text = String::from_utf8_lossy(&output.stderr);
        if text.contains(DRY_RUN_END) {
            Ok(())
        } else {
            Err(io::Error::other(last_error_in(&text)))
        }
    }

    fn start(&self, minor: u64, is_together: bool) -> io::Result<()> {
        let edit = if is_together { without_initial_check } else { str::to_owned };
        let may_force = self.may_force.swap(false, Relaxed);
        let overrides = if may_force { Vec::new() } else { Vec::from_iter(self.without_force()) };
        let mut invocation = self.invocation(minor, edit, &overrides)?;
        let relay = notify::Relay::attach(&mut invocation.command)?;
        invocation.bind_to_parent(None);
        *self.running() = Some(Running { child: invocation.spawn()?, relay, trial: None });
        Ok(())
    }

    fn start_trial(&self, minor: u64, data_dir: &Path) -> io::Result<Address> {
        let files = TrialFiles::create(data_dir)?;
        let settings = self.trial_settings(data_dir, &files);
        let mut invocation = self.invocation(minor, without_initial_check, &settings)?;
        invocation.command.env_remove("NOTIFY_SOCKET");
        invocation.command.stdout(Stdio::null()).stderr(File::create(files.output())?);
        invocation.bind_to_parent(Some(files.handle.as_raw_fd()));

        let address = Address::Unix(files.folder.join("plain"));
        let child = invocation.spawn()?;
        *self.running() = Some(Running { child, relay: None, trial: Some(files) });
        Ok(address)
    }

    fn has_exited(&self) -> bool {
        let mut running = self.running();
        let Some(Running { child, relay, .. }) = running.as_mut() else { return false };
        relay.iter().for_each(notify::Relay::pass_on);
        !matches!(child.try_wait(), Ok(None))
    }

    fn last_error(&self) -> String {
        let mut running = self.running();
        let Some(Running { child, trial: Some(files), .. }) = running.as_mut() else {
            return "it does not run".to_owned();
        };
        match child.try_wait().ok().flatten().and_then(|it| it.signal()) {
            Some(libc::SIGKILL) => "it was killed, perhaps for lack of memory".to_owned(),
            Some(number) => format!("it has died of signal {number}"),
            None => last_error_in(&files.read_end_of_output().unwrap_or_default()),
        }
    }

    fn kill(&self) {
        if let Some(Running { mut child, .. }) = self.running().take() {
            // The program may be a script that runs the real etcd as its own child.
            let below = descendants(child.id().cast_signed());
            // If this fails, the next program finds etcd's lock taken.
            let _ = child.kill().and_then(|()| child.wait());
            below.into_iter().for_each(kill_and_wait);
        }
    }
}
