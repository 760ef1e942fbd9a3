//! The server binary. It reads the flags and runs a member. Errors have etcd's messages and exit
//! codes: 2 for an invalid flag, and 1 if the configuration is wrong or the start fails.
//!
//! If a service manager asks for it, it is notified when the server accepts clients and when the
//! server begins to stop.
//!
//! After SIGTERM or SIGINT, the server transfers leadership and finishes running requests. Then it
//! ends the process with the same signal, so that the parent process sees how it ended.

mod crash_and_restart;
mod etcd_child;
#[cfg(target_os = "linux")]
mod fdatasync_hook;
mod from_archive;
mod logging;
mod memory;
mod notify;
mod signals;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::sync::Arc;

use mainstay_audit::Audit;
use mainstay_config::{self as config, ETCD_VERSION, LogFormat, LogLevel, LogLine, LogOutput};
use mainstay_datadir::DataDirPaths;
use mainstay_datadir::owner::KeepOwner;
use mainstay_gateway as gateway;
use mainstay_member::status::StopReason;
use mainstay_runtime::Runtime;
use mainstay_runtime::tokio::{ProcessLog, Settings, Tokio, cpus, stop_signal};
use mainstay_server::{Checked, Server, StartError};
use mainstay_switch as switch;

#[global_allocator]
static ALLOCATOR: memory::Allocator = memory::Allocator;

/// The functions of the log that the runtime uses.
const LOG: ProcessLog =
    ProcessLog { finish: logging::finish, fatal: logging::fatal, lost_lines: logging::lost_lines };

/// How the process ends.
enum End {
    Exit(u8),
    /// It has stopped as the signal with this name asked it to.
    Signal(&'static str),
    /// etcd has died of the signal with this number.
    Killed(i32),
    /// The program executes itself again, for a repair or for the next phase of a switch.
    Restart,
}

/// Reads the command line and the environment. Skips variables that are not valid UTF-8, unless
/// they start with `ETCD_`.
///
/// # Errors
/// If an argument or a variable for the server is not valid UTF-8.
fn given() -> Result<(Vec<String>, BTreeMap<String, String>), String> {
    let args = std::env::args_os().map(|argument| {
        let text = argument.into_string();
        text.map_err(|bad| format!("argument {bad:?} is not valid UTF-8"))
    });
    let mut env = BTreeMap::new();
    for (name, value) in std::env::vars_os() {
        match (name.into_string(), value.into_string()) {
            (Ok(name), Ok(value)) => drop(env.insert(name, value)),
            (Ok(name), Err(_)) if name.starts_with("ETCD_") => {
                return Err(format!("the value of {name} is not valid UTF-8"));
            }
            _ => {}
        }
    }
    Ok((args.collect::<Result<_, _>>()?, env))
}

/// Returns the output of `--version`. It has etcd's four lines, because tools parse them.
fn version() -> String {
    let os = std::env::consts::OS;
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    };
    let release = concat!("mainstay-", env!("CARGO_PKG_VERSION"));
    let revision = match env!("BUILD_COMMIT") {
        "" => release.to_owned(),
        commit => format!("{release}+{commit}"),
    };
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: {revision}\nGo Version: none (Rust)\n\
         Go OS/Arch: {os}/{arch}\n"
    )
}

fn main() -> ExitCode {
    let (mut args, env) = match given() {
        Ok(given) => given,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(2);
        }
    };
    if args.get(1).is_some_and(|arg| arg == "gateway") {
        return gateway(&args);
    }
    let only_checks = args.get(1).is_some_and(|arg| arg == "check-config");
    if only_checks {
        args.remove(1);
    }

    // Programs that start `etcd` parse its log, even through a terminal as with `docker run -t`.
    let has_own_name = args.first().is_some_and(|it| it.rsplit('/').next() == Some("mainstay"));
    let is_terminal = has_own_name && std::io::stderr().is_terminal();
    match config::parse_for(&args, &env, is_terminal) {
        Ok(parsed) if only_checks => check_config(parsed),
        Ok(parsed) => serve(parsed, &args, &env),
        Err(exit) if exit.version => {
            print!("{}", version());
            ExitCode::SUCCESS
        }
        Err(exit) => {
            let (stdout, stderr) = exit.render(&logging::timestamp());
            print!("{stdout}");
            eprint!("{stderr}");
            ExitCode::from(exit.code)
        }
    }
}

/// Returns the text of the configuration file as it was when an operator last started the server.
fn config_text(config: &config::Config, env: &BTreeMap<String, String>) -> Option<String> {
    if let Some(text) = env.get(config::LOADED_FILE) {
        return Some(text.clone());
    }
    // A pipe cannot be read again.
    let file = config.file.as_ref().filter(|it| std::path::Path::new(it).is_file())?;
    std::fs::read_to_string(file).ok()
}

/// Opens the outputs of the log, and prints the lines from parsing the configuration.
fn start_log(parsed: &config::Parsed) -> Result<logging::Installed, String> {
    let config = &parsed.config;
    let rotation = config.log_rotation.as_ref();
    let sink =
        logging::Sink::new(config.log_format, config.log_level, &config.log_outputs, rotation)?;
    for line in &parsed.log {
        sink.print(line);
    }
    Ok(logging::install(Arc::new(sink)))
}

/// Sets up the log and the runtime, and runs a member on them.
fn serve(parsed: config::Parsed, args: &[String], env: &BTreeMap<String, String>) -> ExitCode {
    let loaded = config_text(&parsed.config, env);
    let restarted_as = env.get(config::RESTARTED);
    restarted_as.into_iter().for_each(|name| crash_and_restart::restore_name(name));
    let is_restart = restarted_as.is_some();
    signals::ignore_like_etcd();
    // Configure the allocator now: this must happen before the logger starts its threads.
    let gives_back = memory::leave_to_worker();
    let log = match start_log(&parsed) {
        Ok(log) => log,
        Err(error) => {
            let fields = vec![("error", error.into())];
            let line = LogLine::new(LogLevel::Warn, "failed to verify flags", fields);
            eprintln!("{}", line.render(parsed.config.log_format, &logging::timestamp()));
            return ExitCode::FAILURE;
        }
    };

    let config = parsed.config;
    mainstay_runtime::parallel::use_all_cpus();
    let settings = Settings {
        uses_proxy: false,
        reuse_port: config.socket_reuse_port,
        peer_source: config.peer_source_address,
        lock_memory: config.memory_mlock,
        serving_threads: match config.serving_threads {
            0 => cpus(),
            threads => threads as usize,
        },
        log: LOG,
    };
    let owner =
        KeepOwner::of_private(&DataDirPaths::new(&config.data_dir, config.wal_dir.as_deref()));
    let end = Tokio::start(settings, |runtime| {
        if gives_back {
            memory::give_back(&runtime);
        }
        let etcd = Arc::new(etcd_child::Etcd::new(&config, loaded.clone(), &args[1..]));
        async move {
            let audit = match start_audit(&runtime, &config) {
                Ok(audit) => audit,
                Err(error) => {
                    logging::fatal("--audit-log cannot be opened", &error);
                    return End::Exit(1);
                }
            };
            let end = run(runtime, config, etcd, audit.clone(), is_restart).await;
            audit.close().await;
            end
        }
    });
    let end = end.unwrap_or_else(|error| {
        logging::fatal("the runtime could not be started", &error.to_string());
        End::Exit(1)
    });
    drop(owner);
    drop(log);

    match end {
        End::Exit(code) => ExitCode::from(code),
        End::Signal(name) => signals::stop_by(name),
        End::Killed(number) => signals::die_of(number),
        End::Restart => {
            let error = crash_and_restart::start_again(loaded);
            eprintln!("the server cannot restart itself, so start it again: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs `mainstay check-config`. Prints the configuration warnings and any error that a real start
/// would report.
fn check_config(config::Parsed { config, log }: config::Parsed) -> ExitCode {
    for line in log.iter().filter(|line| line.level >= LogLevel::Warn) {
        eprintln!("{}", line.render(LogFormat::Console, &logging::timestamp()));
    }
    let checked = Tokio::start(Settings::default(), |runtime| async move {
        mainstay_server::check_config(&config, &runtime).map_err(|error| error.to_string())
    });
    match checked.unwrap_or_else(|error| Err(error.to_string())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("Error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs `mainstay gateway`. Its log always goes to standard error.
fn gateway(args: &[String]) -> ExitCode {
    let format = LogFormat::Json;
    let level = LogLevel::Info;
    let sink = logging::Sink::new(format, level, &[LogOutput::Stderr], None);
    let _log = match sink {
        Ok(sink) => logging::install(Arc::new(sink)),
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    let args: Vec<OsString> = args[1..].iter().map(OsString::from).collect();
    let settings = Settings { log: LOG, ..Settings::default() };
    let ended = Tokio::start(settings, |runtime| async move {
        gateway::run(runtime, args, notify::ready).await
    });
    match ended {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("the runtime could not be started: {error}");
            ExitCode::FAILURE
        }
    }
}

fn start_audit(runtime: &Runtime, config: &config::Config) -> Result<Audit, String> {
    let Some(settings) = &config.audit else { return Ok(Audit::default()) };
    let outputs =
        logging::audit::open(settings).map_err(|it| format!("{}: {it}", settings.output))?;
    Ok(Audit::start(runtime, &config.name, settings, outputs))
}

fn banner(config: &config::Config) -> String {
    format!(
        "\nMainstay {} is ready.\n  member   {}\n  clients  {}\n  data     {}\n\n",
        env!("CARGO_PKG_VERSION"),
        config.name,
        config::texts(&config.advertise_client_urls).join(", "),
        std::path::absolute(&config.data_dir).unwrap_or_default().display()
    )
}

/// Chooses between the switch and the server.
async fn start(
    config: config::Config,
    runtime: Runtime,
    etcd: Arc<etcd_child::Etcd>,
    audit: Audit,
) -> Result<Server, StartError> {
    if switch::is_needed(&config, &*runtime.disk(), &*etcd) {
        return switch::start(config, runtime, etcd, audit).await;
    }
    let checked = Checked::new(config, &runtime)?;
    mainstay_server::start_with(checked, runtime, audit, Some(switch::way_back(etcd))).await
}

/// Starts the member, and runs it until it stops or a signal arrives. Returns how the process
/// should end.
async fn run(
    runtime: Runtime,
    config: config::Config,
    etcd: Arc<etcd_child::Etcd>,
    audit: Audit,
    is_restart: bool,
) -> End {
    let signal = match stop_signal() {
        Ok(signal) => signal,
        Err(error) => {
            logging::fatal("signals cannot be received", &error.to_string());
            return End::Exit(1);
        }
    };
    let mut signal = std::pin::pin!(signal);
    // Only an operator's start may fill the directory from a backup.
    if !is_restart {
        match from_archive::prepare(&runtime, &config, &mut signal).await {
            Ok(None) => {}
            Ok(Some(name)) => return End::Signal(name),
            Err(error) => {
                logging::fatal("failed to start from the backup", &error);
                return End::Exit(1);
            }
        }
    }
    crash_and_restart::mark_crashes(&DataDirPaths::new(
        &config.data_dir,
        config.wal_dir.as_deref(),
    ));
    let banner = banner(&config);
    let starting = start(config, runtime.clone(), etcd.clone(), audit);
    let mut server = tokio::select! {
        biased;
        name = &mut signal => {
            return etcd.end(&runtime, Some(name)).await.unwrap_or(End::Signal(name));
        }
        started = starting => match started {
            Ok(server) => server,
            Err(StartError::Stopped(StopReason::Repair(_))) => return End::Restart,
            Err(StartError::EtcdExited) => {
                return etcd.end(&runtime, None).await.unwrap_or(End::Exit(1));
            }
            Err(error) => {
                if let Some(message) = error.log_message() {
                    logging::fatal(message, &error.to_string());
                }
                return End::Exit(1);
            }
        },
    };
    notify::ready();
    logging::announce(banner);
    tokio::select! {
        biased;
        name = &mut signal => {
            notify::stopping();
            tracing::info!(signal = name, "received signal; shutting down");
            server.stop().await;
            End::Signal(name)
        }
        reason = server.stopped() => match reason {
            StopReason::Removed => {
                tracing::warn!(
                    error = "the member has been permanently removed from the cluster",
                    "server error"
                );
                tracing::warn!("data-dir used by this member must be removed");
                server.stop().await;
                End::Exit(0)
            }
            StopReason::Failed(error) => {
                logging::fatal("the member has stopped", &error);
                End::Exit(1)
            }
            StopReason::Repair(_) => {
                server.stop().await;
                End::Restart
            }
            StopReason::Stopped => End::Exit(0),
        },
    }
}
