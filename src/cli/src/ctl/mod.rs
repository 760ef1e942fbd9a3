//! `mainstayctl`: the command line client. Its commands, output and exit codes are those of
//! etcdctl.
//!
//! ```text
//!   arguments ─parse─→ a clap definition per command ──commands──→ client ──→ response ──printer──→ stdout
//!   ETCDCTL_… ──globals──↗                                            └──failure──→ stderr, exit code
//! ```
//!
//! The results on stdout, the line `Error: …` on stderr and the exit code are byte for byte those
//! of etcdctl 3.7. Scripts depend on them. Only the help texts come from clap, which makes them
//! from the same definitions that parse and complete commands.

mod basic;
mod commands;
mod help;
pub(crate) mod parse;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Write;

use mainstay_runtime::{BoxFuture, Runtime};
use mainstay_shell::Signals;
use mainstay_types::text::printable_lines;

/// Runs a command line and returns the exit code. The first argument is the name of the program.
pub fn run(
    runtime: Runtime,
    args: Vec<OsString>,
    environment: BTreeMap<String, String>,
    signals: Signals,
) -> BoxFuture<'static, u8> {
    // NB: Boxing makes the compiler generate the code of all commands in this library. With an
    // `async fn`, it would do so in the binary crate.
    Box::pin(execute(runtime, args, environment, signals))
}

async fn execute(
    runtime: Runtime,
    args: Vec<OsString>,
    environment: BTreeMap<String, String>,
    signals: Signals,
) -> u8 {
    let matches = match parse::parse(&args) {
        Ok(matches) => matches,
        Err(stop) => {
            let mut stream: Box<dyn Write> = if stop.code == 0 {
                Box::new(std::io::stdout().lock())
            } else {
                Box::new(std::io::stderr().lock())
            };
            // If this fails, there is no way to report it.
            let _ = stream.write_all(stop.text.as_bytes());
            return stop.code;
        }
    };
    match commands::dispatch(runtime, &args, &environment, &matches, signals).await {
        Ok(code) => code,
        Err(failure) => {
            if let Some(detail) = &failure.detail {
                eprintln!("{}", printable_lines(detail));
            }
            if !failure.text.is_empty() {
                eprintln!("Error: {}", printable_lines(&failure.text));
            }
            failure.code
        }
    }
}
