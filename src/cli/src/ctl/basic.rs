//! The commands that need no server: `version`, `help` and `options`.

use clap::{ArgMatches, Command};
use mainstay_shell::cli::{Args, arguments, command};
use mainstay_shell::failure::Outcome;
use mainstay_shell::{NAME, globals, print};

use crate::ctl::parse::root;

pub(super) fn version() -> Command {
    command("version", "Prints the version").arg(arguments(""))
}

pub(super) fn help() -> Command {
    command("help", "Help about any command").arg(arguments("command"))
}

pub(super) fn options() -> Command {
    command("options", "Lists the flags that every command has").arg(arguments(""))
}

pub(super) fn print_options() -> Outcome<u8> {
    let flags = globals::flags().into_iter().map(|flag| flag.hide(false));
    let mut listed = Command::new(NAME)
        .help_template("The following options can be passed to any command:\n\n{options}\n")
        .disable_help_flag(true)
        .args(flags);
    print(listed.render_help().to_string().as_bytes())?;
    Ok(0)
}

/// Prints the help for one command or for all.
pub(super) fn print_help(matches: &ArgMatches) -> Outcome<u8> {
    let mut root = root();
    // `build` gives the subcommands their full names, which their usage lines show.
    root.build();
    let mut at = &mut root;
    for word in matches.arguments() {
        let word = String::from_utf8_lossy(&word).into_owned();
        if at.find_subcommand(&word).is_none() {
            eprintln!("Unknown help topic {word}");
            break;
        }
        at = at.find_subcommand_mut(&word).expect("found above");
    }
    print(at.render_help().to_string().as_bytes())?;
    Ok(0)
}
