//! Tests Mainstay from outside, with real processes, sockets and clients.
//!
//! - `differential` sends one random stream of requests to Mainstay and to an etcd, and compares the answers.
//! - `bench` measures both servers on one machine, in turns.
//! - `falsify` changes a value in a stopped member's store. `e2e/server/corruption.sh` uses it.
//! - `fuzz` sends random input to every decoder that reads bytes from outside.
//! - `cluster` runs real clusters under load and faults, and checks the histories. `results` makes tables of such runs.
//!
//! The tests share only the generated messages with the server. Connections come from [`channel`], because a
//! mistake in the server's own HTTP/2 or TLS code would otherwise stay hidden.

mod bench;
mod channel;
mod cluster;
mod differential;
mod fuzz;
mod memory;
mod process;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use mainstay_runtime::files::Files;
use mainstay_store::storage::{Storage, StorageOptions, generations};

#[derive(Parser)]
#[command(name = "jepsen", about = "Tests Mainstay from outside")]
struct Arguments {
    /// The range of loopback ports for the servers.
    #[arg(long, global = true, value_name = "FIRST-LAST", default_value = "11000-30999")]
    ports: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Send one random stream of requests to Mainstay and to an etcd. The answers must be equal.
    Differential(differential::Options),
    /// Measure Mainstay and an etcd on one machine, in turns.
    Bench(bench::Options),
    /// Run real clusters under load and faults, and check the histories.
    Cluster(cluster::Options),
    /// Write the tables of jepsen/RESULTS.md from the output of `cluster`.
    Results(cluster::results::Options),
    /// Send random input to every decoder that reads bytes from outside.
    Fuzz(fuzz::Options),
    /// Change a value in the store of a stopped member, so that only a comparison with other members finds it.
    Falsify {
        /// The member's data directory.
        data_dir: PathBuf,
    },
}

/// Changes a value in the store of a stopped member.
fn falsify(data_dir: &Path) -> anyhow::Result<bool> {
    let stores = data_dir.join("member/store");
    let dir = generations::current(&Files, &stores)?;
    let storage = Storage::open(&dir, StorageOptions::default())?;
    let row = mainstay_store::mvcc::corrupt::alter_value(&storage)?;
    storage.close().wait();
    match row {
        Some(row) => println!("changed the value of row {row}"),
        None => println!("there is no value in {}", dir.display()),
    }
    Ok(row.is_some())
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Err(error) = process::use_ports(&arguments.ports) {
        eprintln!("jepsen: {error:#}");
        return ExitCode::from(2);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("threads and sockets can be had");
    let outcome = match arguments.command {
        Command::Differential(options) => runtime.block_on(differential::run(options)),
        Command::Bench(options) => runtime.block_on(bench::run(options)),
        Command::Cluster(options) => runtime.block_on(cluster::run(options)),
        Command::Results(options) => cluster::results::run(&options),
        Command::Fuzz(options) => fuzz::run(&options),
        Command::Falsify { data_dir } => falsify(&data_dir),
    };
    // Watch streams and servers may still be open; nobody waits for them.
    runtime.shutdown_background();
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("jepsen: {error:#}");
            ExitCode::from(2)
        }
    }
}
