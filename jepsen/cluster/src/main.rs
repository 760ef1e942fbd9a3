//! Tests real clusters under faults. This complements the simulator by including real processes,
//! the kernel and TCP.
//!
//! Several clusters run side by side, each one as a [`job`]:
//! 1. The [`members`] start on [`hosts`] with their own addresses, disks and clocks. Without root,
//!    they share loopback, and only some faults are possible.
//! 2. Clients run each [`workload`] and watchers watch all keys, while the [`nemesis`] injects one
//!    fault after another.
//! 3. At the end, the members must agree on every key and on the store's hash, and the `checker`
//!    crate verifies the history.
//!
//! The server can be Mainstay or etcd, and [`results`] compares them.
//!
//! With `--replace-etcd`, we start with a populated etcd cluster and, instead of injecting faults,
//! replace its members one by one with the server under test. Finally we roll back by restoring
//! etcd from a backup of that server.
//!
//! The program has four more subcommands:
//! - [`abuse`] attacks memory-limited members with many concurrent abusive clients.
//! - [`careless`] (`operator`) makes the same operator mistakes on Mainstay and on etcd, and
//!   compares how they end.
//! - [`differential`] sends one random stream of requests to Mainstay and to etcd, and compares the
//!   responses.
//! - `corrupt` changes a value in a stopped member's store, for the end-to-end test of corruption
//!   checks.

mod abuse;
mod careless;
mod client;
mod differential;
mod failover_time;
mod fault;
mod fill;
mod gateway;
mod grpc;
mod hosts;
mod job;
mod load;
mod members;
mod nemesis;
mod outcome;
mod replace;
mod results;
mod rollback;
mod run;
mod store;
mod watcher;
mod workload;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use mainstay_runtime::files::Files;
use mainstay_storage::{Storage, StorageOptions, generations};

#[derive(Parser)]
#[command(name = "jepsen", about = "Tests Mainstay from outside")]
struct Arguments {
    #[command(flatten)]
    ports: harness::Ports,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Attack three members in small cgroups with abusive clients. A well-behaved client must see
    /// no error.
    Abuse(abuse::Options),
    /// Send one random stream of requests to Mainstay and to an etcd. The responses must be equal.
    Differential(differential::Options),
    /// Run real clusters under load and faults, and check the histories.
    Cluster(run::Options),
    /// Make the same random operator mistakes on Mainstay and on etcd. Wherever etcd ends up
    /// serving all acknowledged writes, Mainstay must too. Needs root.
    Operator(careless::Options),

    /// Silently change a value in a stopped member's store, so that only a comparison with other
    /// members can detect it.
    Corrupt {
        /// The member's data directory.
        data_dir: PathBuf,
    },
}

/// Returns `false` if the store has no value to change.
fn corrupt(data_dir: &Path) -> anyhow::Result<bool> {
    let stores = mainstay_datadir::DataDirPaths::new(data_dir, None).stores;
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
    arguments.ports.install();
    harness::exit_code(match arguments.command {
        Command::Abuse(options) => harness::block_on(abuse::run(options)),
        Command::Differential(options) => harness::block_on(differential::run(options)),
        Command::Cluster(options) => harness::block_on(run::run(options)),
        Command::Operator(options) => harness::block_on(careless::run(options)),

        Command::Corrupt { data_dir } => corrupt(&data_dir),
    })
}
