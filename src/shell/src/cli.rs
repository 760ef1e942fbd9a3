//! The building blocks of a command's definition.

use clap::Command;
pub use mainstay_arguments::*;

/// The last line of every help text.
pub const OPTIONS_HINT: &str = "Use \"mainstayctl options\" for a list of global \
    command-line options (applies to all commands).";

/// Defines a command whose help text ends with `OPTIONS_HINT`.
pub fn command(name: &'static str, about: &'static str) -> Command {
    Command::new(name).about(about).after_help(OPTIONS_HINT)
}

/// Defines a command that only groups subcommands, such as `member`. clap accepts unknown
/// subcommands here, so that `parse` can handle them.
pub fn group(name: &'static str, about: &'static str) -> Command {
    command(name, about).allow_external_subcommands(true)
}
