//! The command line client. See `ctl` in `mainstay_cli`.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::ExitCode;

use mainstay_cli::ctl;
use mainstay_runtime::tokio::{Settings, Tokio, stop_signal};

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        Some((name.into_string().ok()?, value.into_string().ok()?))
    };
    let environment: BTreeMap<String, String> = std::env::vars_os().filter_map(text).collect();
    mainstay_runtime::parallel::use_all_cpus();
    let ended = Tokio::start(Settings::default(), |runtime| async {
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
