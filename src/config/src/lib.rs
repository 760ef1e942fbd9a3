//! The configuration of a server. [`parse`] turns a command line and an environment into a
//! [`Config`] or into an error.
//!
//! [`parse`] reads no clock and prints nothing. It returns everything that must be printed, as text
//! or as [`LogLine`]s. The only file that it opens is the configuration file. Other crates open the
//! files that the settings name.
//!
//! The rules apply in this order:
//! - Flags have Go's syntax (`-x v`, `--x=v`). A boolean takes a value only after an equals sign.
//!   An unknown flag or a bad value ends with a message, the usage text and exit code 2.
//! - An argument that is not a flag is an error with exit code 1. `--version` is handled after
//!   that.
//! - A configuration file replaces the environment and all other flags (`file`).
//! - The variable `ETCD_SOME_FLAG` has the same effect as `--some-flag`. It is an error to use both
//!   for one flag, even with equal values. The server ignores an empty variable. It warns about a
//!   variable that belongs to no flag.
//! - A package or an image may set a default for the retention of history. Each of the sources
//!   above overrides it.
//! - `validate` then compares the settings with one another, `resolve` fills in the defaults, and
//!   `flags` warns about settings that have no effect.
//! - `dropped` finds the ignored settings that would have kept somebody out. They are no error
//!   here, because etcd may still run with them, and tools read such files too.
//!
//! Invariants:
//! - The syntax, the messages and the exit codes are those of etcd, so that operators need not
//!   change their unit files and scripts. The help texts are our own.
//! - A [`Config`] has passed all checks that need no I/O. The checks for a new member come later,
//!   in [`Config::check_bootstrap`], because a member with a log does not need them.
//! - The server uses or rejects every flag, or behaves correctly without it (`flags`).
//!
//! The other command lines use clap (`mainstay-arguments`). It cannot parse Go's syntax, where
//! `--auto-tls=false` is valid and `--auto-tls false` is not. It also cannot print Go's messages,
//! and it does not report a flag that is also set in the environment.
//!
//! The TCP gateway (subcommand `gateway`) has its own crate. The subcommand `grpc-proxy` is
//! missing.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod bootstrap;
mod dropped;
mod environment;
mod features;
mod file;
mod flags;
pub mod goflag;
mod legacy;
mod listeners;
mod logline;
mod raw;
mod resolve;
mod secrets;
mod settings;
#[cfg(test)]
mod tests;
mod url;
mod validate;
mod yaml;

use std::collections::BTreeMap;

pub use bootstrap::parse_initial_cluster;
pub use features::{Feature, GateState};
pub use file::{
    LOADED_FILE, RESTARTED, check_file, keys_not_for_etcd, top_level_keys, with_overrides,
};
pub use flags::{VALUES_NOT_FOR_ETCD, described, for_etcd};
use goflag::{Flags, Stop, quote};
use logline::Logging;
pub use logline::{
    AuditSettings, LogFormat, LogLevel, LogLine, LogOutput, LogRotation, caller, spaced,
};
use raw::Raw;
pub use secrets::without_secrets;
pub use settings::{
    AuthToken, AutoCompaction, Backups, ClusterState, Config, Discovery, Pod, TlsSettings,
    TlsVersion, Tracing,
};
pub use url::{Url, texts};
use validate::ValidationError;

/// A service name that Mainstay's gRPC health service recognises and etcd's does not. Clients query
/// it to tell the two servers apart.
pub const PROGRAM: &str = "mainstay";

/// The version of etcd that this server replaces.
pub const ETCD_VERSION: &str = "3.7.1";

/// A configuration, and the first lines of the log.
#[derive(Clone, Debug)]
pub struct Parsed {
    pub config: Config,
    /// The lines to print once logging is set up. Lines below the configured level are already
    /// removed.
    pub log: Vec<LogLine>,
}

/// The output and the exit code of a process that ends before it starts a server.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Exit {
    pub code: u8,
    pub stdout: String,
    /// The text for standard error. It comes before the log.
    pub stderr: String,
    pub log: Vec<LogLine>,
    pub log_format: LogFormat,
    /// Whether the log goes to standard output instead of standard error.
    pub log_to_stdout: bool,
    /// Whether the caller must print the version. This crate cannot, because only the binary knows
    /// its Git commit.
    pub version: bool,
}

impl Exit {
    /// Returns the complete standard output and standard error. `timestamp` is printed unchanged in
    /// each log line.
    pub fn render(&self, timestamp: &str) -> (String, String) {
        let mut stdout = self.stdout.clone();
        let mut stderr = self.stderr.clone();
        let log = if self.log_to_stdout { &mut stdout } else { &mut stderr };
        for line in &self.log {
            log.push_str(&line.render(self.log_format, timestamp));
            log.push('\n');
        }
        (stdout, stderr)
    }
}

/// Parses a command line and an environment. `args[0]` is the name of the program.
pub fn parse(args: &[String], env: &BTreeMap<String, String>) -> Result<Parsed, Exit> {
    parse_for(args, env, /* is_terminal */ false)
}

/// Like [`parse`]. If standard error `is_terminal`, the log format defaults to text, unless
/// `--log-format` or `--log-outputs` is set.
pub fn parse_for(
    args: &[String],
    env: &BTreeMap<String, String>,
    is_terminal: bool,
) -> Result<Parsed, Exit> {
    let format = if is_terminal { LogFormat::Text } else { LogFormat::Json };
    let early = Logging { format, ..Logging::default() };
    let mut raw = Raw::default();
    let rest = match goflag::cut(args.get(1..).unwrap_or_default(), &mut raw) {
        Ok(rest) => rest,
        Err(Stop::Help) => {
            let stderr = format!("{USAGE}\n");
            return Err(Exit { stdout: flags::help(), stderr, ..Exit::default() });
        }
        Err(Stop::Rejected(message)) => {
            let stderr = format!("{message}\n{USAGE}\n");
            return Err(Exit { code: 2, stderr, ..Exit::default() });
        }
    };
    let mut log = Vec::new();
    if let Some(word) = rest.first() {
        let error = ValidationError::Verify(format!("{} is not a valid flag", quote(word)));
        return Err(reject(args, log, &early, error));
    }
    // v2 settings are an error only on the command line, so check before reading the other sources.
    // In the environment and the configuration file, etcd 3.7 ignores them. We accept them there
    // too, unless the member imports an etcd 3.5 directory.
    if let Some(name) = legacy::v2_setting(&raw) {
        let text = format!("Mainstay has no v2 API. Remove --{name} if no client needs it");
        return Err(reject(args, log, &early, text.into()));
    }
    if raw.version {
        return Err(Exit { version: true, ..Exit::default() });
    }

    if let Some(file) = env.get("ETCD_CONFIG_FILE").filter(|file| !file.is_empty())
        && raw.config_file.is_empty()
    {
        raw.set("config-file", file).expect("the flag takes any string");
    }
    let flags = flags::given(args.get(1..).unwrap_or_default()).unwrap_or_default();
    let mut written = yaml::File::default();
    if raw.config_file.is_empty() {
        match environment::apply(&mut raw, env, &mut log) {
            Ok(()) => {}
            Err(environment::Rejection::Conflict) => {
                return Err(Exit { code: 1, log, log_format: format, ..Exit::default() });
            }
            Err(environment::Rejection::BadValue(text)) => {
                return Err(reject(args, log, &early, text.into()));
            }
        }
    } else {
        (raw, written) = match read_file(&raw, env, &mut log) {
            Ok(read) => read,
            Err(file::Rejection::Verify(text)) => {
                return Err(reject(args, log, &early, text.into()));
            }
            Err(file::Rejection::Print(stderr)) => {
                return Err(Exit { code: 1, stderr, ..Exit::default() });
            }
        };
    }

    environment::apply_default_retention(&mut raw, env);
    raw.is_restart = env.contains_key(RESTARTED);
    resolve::raise_peer_timeouts(&mut raw, &mut log);
    if is_terminal && !raw.given.contains("log-format") && !raw.given.contains("log-outputs") {
        raw.log_format = "text".to_owned();
    }
    let logging = match validate::logging(&raw) {
        Ok(logging) => logging,
        Err(error) => return Err(reject(args, log, &early, error)),
    };
    let checked = validate::check(&raw, &mut log);
    resolve::warn_of_deprecated(&raw, &mut log);
    if let Err(error) = checked {
        return Err(reject(args, log, &logging, error));
    }
    log.push(running(args));
    match resolve::resolve(&raw, &logging, &mut log) {
        Ok(mut config) => {
            config.chart_pod = environment::chart_pod(env);
            config.dropped_restrictions = dropped::restrictions(&raw, &flags, env, &written);
            Ok(Parsed { config, log: shown(log, logging.level) })
        }
        Err(error) => Err(reject(args, log, &logging, error)),
    }
}

/// Reads the configuration file that the `command_line` names, or its text in [`LOADED_FILE`].
/// Returns its settings, and what was written in it.
fn read_file(
    command_line: &Raw,
    env: &BTreeMap<String, String>,
    log: &mut Vec<LogLine>,
) -> Result<(Raw, yaml::File), file::Rejection> {
    let path = command_line.config_file.clone();
    let written = match env.get(LOADED_FILE) {
        Some(text) => file::read(text)?,
        None => file::read(&file::load(&path)?)?,
    };
    let mut raw = file::settings(&written)?;
    raw.config_file.clone_from(&path);

    let text = "loaded server configuration, other configuration command line flags and \
                environment variables will be ignored if provided";
    log.push(LogLine::new(LogLevel::Info, text, vec![("path", path.into())]));
    if !raw.unknown_keys.is_empty() {
        let keys = vec![("keys", raw.unknown_keys.clone().into())];
        log.push(LogLine::warn("ignoring unknown keys in the configuration file", keys));
    }
    let ignored = flags::overruled(command_line, env, &raw);
    if !ignored.is_empty() {
        let settings = vec![("settings", ignored.into())];
        log.push(LogLine::warn("ignoring settings beside the configuration file", settings));
    }
    Ok((raw, written))
}

/// Returns the line that etcd logs at every start and before every error. Secrets are hidden in it.
fn running(args: &[String]) -> LogLine {
    LogLine::new(LogLevel::Info, "Running: ", vec![("args", without_secrets(args).into())])
}

/// Removes the lines below `level`, except those marked `early`, which are always printed.
fn shown(log: Vec<LogLine>, level: LogLevel) -> Vec<LogLine> {
    log.into_iter().filter(|line| line.early || line.level >= level).collect()
}

/// Builds the output and the exit code for a configuration error, as etcd would report it.
fn reject(args: &[String], mut log: Vec<LogLine>, logging: &Logging, why: ValidationError) -> Exit {
    if let ValidationError::Panic(text) = &why {
        let stderr = format!("panic: {text}\n");
        return Exit { code: 2, stderr, log, ..Exit::default() };
    }

    let line = running(args);
    if log.iter().all(|other| other.message != line.message) {
        log.push(line);
    }
    let error = |text: &str| vec![("error", text.into())];
    match why {
        ValidationError::Start(text) => {
            log.push(LogLine::new(LogLevel::Error, "failed to start", error(&text)).early());
        }
        ValidationError::NoAdvertisedClientUrls => {
            let text =
                "--advertise-client-urls is required when --listen-client-urls is set explicitly";
            for message in ["failed to verify flags", "advertise client URLs are not set"] {
                log.push(LogLine::new(LogLevel::Warn, message, error(text)));
            }
        }
        ValidationError::Verify(text) | ValidationError::Panic(text) => {
            log.push(LogLine::new(LogLevel::Warn, "failed to verify flags", error(&text)));
        }
    }
    Exit {
        code: 1,
        log: shown(log, logging.level),
        log_format: logging.format,
        log_to_stdout: logging.outputs.first() == Some(&LogOutput::Stdout),
        ..Exit::default()
    }
}

/// The usage text. It follows the message about a bad flag, and it precedes the list of flags in
/// `--help`.
const USAGE: &str = "Usage:

  mainstay [flags]
    Run a server.

  mainstay gateway start [flags]
    Pass TCP connections on to the members of a cluster.

  mainstay check-config [flags]
    Check the settings, certificates, keys and the data's format, and exit.

  mainstay --version
    Print the version.

  mainstay -h | --help
    Print this and all flags.

Each flag --some-flag may be given as the environment variable ETCD_SOME_FLAG instead.
";

impl Flags for Raw {
    fn is_boolean(&self, name: &str) -> Option<bool> {
        flags::find(name).map(|flag| flag.slot.is_boolean()).or_else(|| legacy::is_boolean(name))
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let Some(flag) = flags::find(name) else { return legacy::set(self, name, value) };
        flag.slot.set(self, value)?;
        self.given.insert(flag.name);
        Ok(())
    }
}
