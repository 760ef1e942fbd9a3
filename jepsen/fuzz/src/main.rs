//! Sends random input to every decoder that reads bytes from outside.
//!
//! Each target has a few valid inputs. [`mutate`] changes them, and [`engine`] passes the results to the target. An input
//! fails if one of these things happens:
//! - The code panics, or the process dies.
//! - The input costs more than a second of CPU time, or much more memory than its length explains.
//! - The target finds that the meaning has changed, for example after another round through the encoder.
//!
//! `cargo run --release -p jepsen-fuzz -- --seconds 60` runs all targets. A failing input is made smaller and printed with the command that replays
//! it. The tests of this module run the same targets for a moment, with a fixed seed.
//!
//! A new decoder needs one function for its valid inputs, one that reads an input, and a row in [`TARGETS`].

mod certificates;
mod config;
mod engine;
mod etcdfile;
mod gateway;
mod memory;
mod mutate;
mod peers;
mod ports;
mod requests;
mod tokens;

use std::process::ExitCode;

use clap::Parser;

/// A decoder.
struct Target {
    /// The name for `--target`.
    name: &'static str,
    /// Returns valid inputs.
    corpus: fn() -> Vec<Vec<u8>>,
    /// Reads an input. The error says what is wrong with the decoder. A rejected input is no error.
    read: fn(&[u8]) -> Result<(), String>,
}

/// All targets.
#[rustfmt::skip]
const TARGETS: &[Target] = &[
    Target { name: "gateway", corpus: gateway::corpus, read: gateway::read },
    Target { name: "flags", corpus: config::flags, read: config::read_flags },
    Target { name: "config-file", corpus: config::files, read: config::read_file },
    Target { name: "urls", corpus: config::urls, read: config::read_url },
    Target { name: "tokens", corpus: tokens::corpus, read: tokens::read },
    Target { name: "token-keys", corpus: tokens::keys, read: tokens::read_key },
    Target { name: "certificate-files", corpus: certificates::files, read: certificates::read_file },
    Target { name: "client-certificates", corpus: certificates::chains, read: certificates::read_chain },
    Target { name: "requests", corpus: requests::corpus, read: requests::read },
    Target { name: "entries", corpus: requests::entries, read: requests::read_entry },
    Target { name: "peer-messages", corpus: peers::messages, read: peers::read_message },
    Target { name: "snapshot-parts", corpus: peers::parts, read: peers::read_part },
    Target { name: "etcd-database", corpus: etcdfile::corpus, read: etcdfile::read_database },
    Target { name: "etcd-log", corpus: etcdfile::corpus, read: etcdfile::read_log },
    Target { name: "client-port", corpus: ports::for_clients, read: ports::read_as_client },
    Target { name: "peer-port", corpus: ports::for_peers, read: ports::read_as_peer },
];

fn main() -> ExitCode {
    let options = engine::Options::parse();
    options.ports.install();
    harness::exit_code(engine::run(&options))
}
