//! Finds the installed etcd programs, and runs one as a child. To a supervisor, the two processes
//! behave like etcd alone: signals go down, and the exit status and notifications come up.

use std::io::{self, Write as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mainstay_config::Config;
use mainstay_runtime::Runtime;
use mainstay_server::Launcher;
use rustix::process::{Pid, Signal, kill_process};

use crate::{End, notify};

/// Where the image for migrations has its programs.
const BUNDLED: &str = "/usr/libexec/mainstay";

/// With these settings, etcd checks all others and then exits, because it cannot list its data
/// directory. It has opened no port and no log file by then.
const DRY_RUN: [(&str, &str); 3] =
    [("data-dir", "/dev/null/none"), ("log-outputs", "[stderr]"), ("enable-log-rotation", "false")];
const DRY_RUN_END: &str = "failed to list data directory";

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

/// Starts etcd. If there is a `config`, etcd reads that text instead of its configuration file.
fn spawn(command: &mut Command, config: Option<String>) -> io::Result<Child> {
    let Some(config) = config else { return command.spawn() };
    let mut child = command.arg("--config-file=/dev/stdin").stdin(Stdio::piped()).spawn()?;
    // If etcd has exited already, its output says why.
    drop(child.stdin.take().map(|mut input| input.write_all(config.as_bytes())));
    Ok(child)
}

fn variable(flag: &str) -> String {
    format!("ETCD_{}", flag.to_uppercase().replace('-', "_"))
}

pub(crate) struct Etcd {
    /// The value of `--etcd-programs`.
    given: Vec<PathBuf>,
    args: Vec<String>,
    config_file: Option<String>,
    /// What that file contained at the start.
    config_text: Option<String>,
    running: Mutex<Option<(Child, Option<notify::Relay>)>>,
}

impl Etcd {
    /// `args` are the arguments of this process, without the program's name.
    pub(crate) fn new(config: &Config, config_text: Option<String>, args: &[String]) -> Self {
        let given = config.etcd_programs.clone();
        let config_file = config.file.clone();
        Self {
            given,
            config_file,
            config_text,
            args: mainstay_config::for_etcd(args),
            running: Mutex::default(),
        }
    }

    fn running(&self) -> MutexGuard<'_, Option<(Child, Option<notify::Relay>)>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns each real etcd with its minor version.
    fn installed(&self) -> impl Iterator<Item = (PathBuf, u64)> {
        let mut paths = self.given.clone();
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

    /// Returns the command for etcd, after `edit` has changed each `--flag=value` and `NAME=value`.
    fn command(&self, minor: u64, edit: fn(&str) -> String) -> io::Result<Command> {
        let (path, _) = self.installed().find(|it| it.1 == minor).ok_or(io::ErrorKind::NotFound)?;
        let mut command = Command::new(path);
        command.args(self.args.iter().map(|it| edit(it))).stdin(Stdio::null());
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
        Ok(command)
    }

    /// Passes the `signal` on, if any, and waits for the child. Returns how it has ended, or `None`
    /// if there is none.
    pub(crate) async fn end(&self, runtime: &Runtime, signal: Option<&str>) -> Option<End> {
        let (mut child, _relay) = self.running().take()?;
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
                // As shells and container runtimes report it.
                Some(number) => End::Exit(128 + number as u8),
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
        let mut command = self.command(minor, str::to_owned)?;
        for (flag, value) in DRY_RUN {
            let value = value.trim_matches(['[', ']']);
            command.arg(format!("--{flag}={value}")).env_remove(variable(flag));
        }
        let text = self.config_text.as_ref();
        let edited = text.and_then(|it| mainstay_config::with_overrides(it, &DRY_RUN));
        // With a file that we cannot edit, etcd would really start.
        if self.config_file.is_some() && edited.is_none() {
            return Ok(());
        }
        command.stdout(Stdio::null()).stderr(Stdio::piped());
        let output = spawn(&mut command, edited)?.wait_with_output()?;
        let text = String::from_utf8_lossy(&output.stderr);
        if text.contains(DRY_RUN_END) {
            return Ok(());
        }
        // Any client may see the objection, and etcd's other log lines can have passwords.
        let logged = text.lines().rev().find_map(|line| {
            let json: serde_json::Value = serde_json::from_str(&line[line.find('{')?..]).ok()?;
            json["error"].as_str().map(str::to_owned)
        });
        let printed = text.lines().find(|it| !it.contains('{')).unwrap_or("it does not start");
        Err(io::Error::other(logged.as_deref().unwrap_or(printed)))
    }

    fn start(&self, minor: u64, is_together: bool) -> io::Result<()> {
        let edit = if is_together { without_initial_check } else { str::to_owned };
        let mut command = self.command(minor, edit)?;
        let text = self.config_file.as_ref().and_then(|it| std::fs::read_to_string(it).ok());
        let edited = self.config_text.as_deref().map(edit).filter(|it| Some(it) != text.as_ref());
        let relay = notify::Relay::attach(&mut command)?;
        #[cfg(target_os = "linux")]
        {
            use rustix::process::{getpid, getppid, set_parent_process_death_signal};
            let parent = Some(getpid());
            // NB: The signal comes when the calling *thread* exits, so that must not be a worker.
            // SAFETY: The closure makes only two system calls.
            unsafe {
                command.pre_exec(move || {
                    set_parent_process_death_signal(Some(Signal::KILL))?;
                    if getppid() == parent { Ok(()) } else { Err(io::ErrorKind::Other.into()) }
                });
            }
        }
        *self.running() = Some((spawn(&mut command, edited)?, relay));
        Ok(())
    }

    fn has_exited(&self) -> bool {
        self.running().as_mut().is_some_and(|(child, relay)| {
            relay.iter().for_each(notify::Relay::pass_on);
            !matches!(child.try_wait(), Ok(None))
        })
    }

    fn kill(&self) {
        if let Some((mut child, _)) = self.running().take() {
            // If this fails, the import finds etcd's lock taken.
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}
