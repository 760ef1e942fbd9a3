//! The command line client. See `ctl` in `mainstay_cli`.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::ExitCode;

use mainstay_cli::ctl;
use mainstay_runtime::tokio::{Settings, Tokio, stop_signal};

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    let mut environment = BTreeMap::new();
    for (name, value) in std::env::vars_os() {
        match (name.into_string(), value.into_string()) {
            (Ok(name), Ok(value)) => drop(environment.insert(name, value)),
            // Without such a variable, the command could reach another cluster or another key.
            (Ok(name), Err(_)) if name.starts_with("ETCDCTL_") || name.starts_with("MAINSTAY_") => {
                eprintln!("Error: the value of {name} is not valid UTF-8");
                return ExitCode::FAILURE;
            }
            _ => {}
        }
    }
    mainstay_runtime::parallel::use_all_cpus();
    let settings = Settings { uses_proxy: true, ..Settings::default() };
    let ended = Tokio::start(settings, |runtime| async {
        let code = ctl::run(runtime, args, environment, Box::new(stop_signal)).await;
        // Exit directly, because a thread that reads from the terminal would block a normal exit.
        let _ = std::io::stdout().flush();
        std::process::exit(code.into())
    });
    match ended {
        Ok(never) => never,
        Err(error) => {
            eprintln!("Error: the runtime could not be started: {error}");
            ExitCode::FAILURE
        }
    }
}
