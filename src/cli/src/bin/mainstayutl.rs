//! The tool for data directories and backups. See `mainstay_utl`.

use std::process::ExitCode;

use mainstay_runtime::tokio::{Settings, Tokio};
use mainstay_utl as utl;

/// Uses mimalloc, because a restore allocates several times for each row. That saves a fifth of a
/// restore's CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    mainstay_runtime::parallel::use_all_cpus();
    let ended = Tokio::start(Settings::default(), |runtime| async move {
        ExitCode::from(utl::run(&runtime, &args))
    });
    ended.unwrap_or_else(|error| {
        eprintln!("Error: the runtime could not be started: {error}");
        ExitCode::FAILURE
    })
}
