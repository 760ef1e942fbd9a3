//! The parts of the command lines that we print for the user to paste.

use clap::ArgMatches;
use clap::parser::ValueSource;
use mainstay_types::text::quoted;

use super::cli::Args;

/// Returns this invocation's TLS and user flags, for use in suggested commands. NB: Passwords and
/// tokens are left out, because reports end up in emails and tickets.
pub fn access_flags(matches: &ArgMatches) -> String {
    let names = ["cacert", "cert", "key", "user", "insecure-transport", "insecure-skip-tls-verify"];
    let mut flags = String::new();
    for name in names {
        if matches.value_source(name) != Some(ValueSource::CommandLine) {
            continue;
        }
        let value = match name {
            // The value may be `name:password`.
            "user" => quoted(matches.string(name).split(':').next().unwrap_or_default()),
            "cacert" | "cert" | "key" => quoted(matches.string(name)),
            _ => matches.flag(name).to_string(),
        };
        flags += &format!(" --{name}={value}");
    }
    flags
}
