//! Shared support for the tests that run real servers.
//!
//! A [`Plan`] describes a server, starts its [`Process`] and checks that it is ready. An
//! [`Authority`] issues certificates. An [`Endpoint`] opens a [`Channel`] for gRPC clients. A
//! [`Cgroup`] limits a server, and a [`Disk`] gives it a file system that can fail.
//!
//! This crate shares only the generated protobuf messages with the server. If both ends of a
//! connection used the server's HTTP/2 or TLS code, a bug in it could go unnoticed.

mod certificates;
mod cgroup;
mod channel;
mod disk;
mod flags;
pub mod frame;
mod plan;
mod ports;
mod process;

use std::process::ExitCode;

use tokio::signal::unix::{SignalKind, signal};

pub use certificates::Authority;
pub use cgroup::Cgroup;
pub use channel::{Channel, Endpoint};
pub use disk::{Disk, Disturbance};
pub use flags::{client_flags, flags, peer_flags};
pub use plan::Plan;
pub use ports::{Ports, free_ports};
pub use process::{
    ENDS_WITH_PARENT, Process, command, cpu_time, cpu_time_of_all, run, set_priority,
};

/// Runs a test on a runtime with two threads.
pub fn block_on<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("the runtime starts");
    let outcome = runtime.block_on(test);
    // Don't wait for the remaining tasks, such as open watch streams.
    runtime.shutdown_background();
    outcome
}

/// Waits for SIGINT or SIGTERM.
pub async fn interrupted() {
    let terminated = async {
        match signal(SignalKind::terminate()) {
            Ok(mut signals) => drop(signals.recv().await),
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => {}
        () = terminated => {}
    }
}

/// Returns 0 if a test passed and 1 if it failed. If it could not run, prints the error and
/// returns 2.
pub fn exit_code(passed: anyhow::Result<bool>) -> ExitCode {
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("jepsen: {error:#}");
            ExitCode::from(2)
        }
    }
}
