//! The definition of the whole command line. `mainstay_arguments` has the rules for reading it.

use std::ffi::OsString;

use clap::{ArgMatches, ColorChoice, Command};
use mainstay_config::goflag;
use mainstay_shell::cli::{OPTIONS_HINT, Stop, command_first, stop};
use mainstay_shell::{NAME, globals};

use super::{commands, help};

pub(crate) fn root() -> Command {
    let root = Command::new(NAME)
        .about("A command line client for Mainstay and etcd 3.")
        .after_help(OPTIONS_HINT)
        .color(ColorChoice::Never)
        .disable_help_subcommand(true)
        .disable_version_flag(true)
        .infer_subcommands(true)
        .args_override_self(true)
        .allow_external_subcommands(true)
        .args(globals::flags())
        .subcommands(commands::all());
    help::decorate(root)
}

/// Parses a command line. `Err(Stop)` means that no command should run: it holds a help text or an
/// error message, and the exit code.
pub(crate) fn parse(args: &[OsString]) -> Result<ArgMatches, Stop> {
    let mut root = root();
    let ordered = command_first(&root, args);
    let matches = root.try_get_matches_from_mut(ordered).map_err(|error| stop(&error, args))?;
    let Some((name, below)) = matches.subcommand() else {
        return Err(Stop { code: 0, text: root.render_help().to_string() });
    };
    let Some(command) = root.find_subcommand_mut(name) else {
        return Err(unknown_command(&root, NAME, name));
    };
    if !command.has_subcommands() {
        return Ok(matches);
    }

    match below.subcommand_name() {
        Some(child) if command.find_subcommand(child).is_some() => Ok(matches),
        // etcdctl prints the group's help and exits with 0, so a mistyped job seems to succeed.
        Some(child) => Err(unknown_command(command, &format!("{NAME} {name}"), child)),
        None => Err(Stop { code: 0, text: command.render_help().to_string() }),
    }
}

/// `path` is how the user invokes `parent`.
fn unknown_command(parent: &Command, path: &str, word: &str) -> Stop {
    let text = format!(
        "Error: unknown command {} for \"{path}\"\n{}Run '{path} --help' for usage.\n",
        goflag::quote(word),
        help::suggestion(parent, word)
    );
    Stop { code: 1, text }
}

#[cfg(test)]
mod tests {
    use mainstay_shell::cli::Args;

    use super::*;

    fn read(line: &str) -> Result<ArgMatches, Stop> {
        parse(&line.split(' ').map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn the_definitions_are_consistent() {
        root().debug_assert();
    }

    #[test]
    fn flags_stand_anywhere_and_names_may_be_short() {
        let matches = read("ctl compact --hex 5 --physical -w json").ok().expect("it parses");
        let (name, below) = matches.subcommand().expect("a command");
        assert_eq!(name, "compaction");
        assert_eq!(below.arguments(), [b"5".to_vec()]);
        assert!(below.flag("physical") && below.flag("hex"));
        assert_eq!(below.string("write-out"), "json");
    }

    #[test]
    fn a_commands_own_flags_may_stand_before_its_name() {
        let matches = read("ctl --endpoints x --consistency s --hex get a --rev 2").ok();
        let matches = matches.expect("it parses");
        let (name, below) = matches.subcommand().expect("a command");
        assert_eq!((name, below.arguments()), ("get", vec![b"a".to_vec()]));
        assert_eq!((below.string("consistency"), below.number("rev")), ("s", 2));
        assert!(below.flag("hex"));

        let matches = read("ctl --keys=true lease timetolive 1").ok().expect("it parses");
        let (_, lease) = matches.subcommand().expect("a group");
        let (name, below) = lease.subcommand().expect("a command");
        assert_eq!((name, below.flag("keys")), ("timetolive", true));
        // Words after `--` are not commands, and neither is a value that is equal to the name of a
        // command.
        let matches = read("ctl -w put get -- put").ok().expect("it parses");
        let (name, below) = matches.subcommand().expect("a command");
        assert_eq!((name, below.string("write-out")), ("get", "put"));
        assert_eq!(below.arguments(), [b"put".to_vec()]);
    }

    #[test]
    fn errors_are_told_in_the_words_of_go() {
        let error = |line: &str| match read(line) {
            Ok(_) => panic!("{line} parses"),
            Err(stop) => (stop.code, stop.text.lines().next().unwrap_or_default().to_owned()),
        };
        assert_eq!(
            error("ctl nonsense"),
            (1, "Error: unknown command \"nonsense\" for \"mainstayctl\"".to_owned())
        );
        // At this point, the parser does not know that `--prefix` takes no value.
        assert_eq!(
            error("ctl --prefix get x"),
            (1, "Error: unknown command \"x\" for \"mainstayctl\"".to_owned())
        );
        assert_eq!(error("ctl --nope 1 get a"), (1, "Error: unknown flag: --nope".to_owned()));
        assert_eq!(error("ctl get --nope"), (1, "Error: unknown flag: --nope".to_owned()));
        assert_eq!(
            error("ctl get -x a"),
            (1, "Error: unknown shorthand flag: 'x' in -x".to_owned())
        );
        assert_eq!(error("ctl get --rev"), (1, "Error: flag needs an argument: --rev".to_owned()));
        assert_eq!(
            error("ctl get --rev=x a"),
            (
                1,
                "Error: invalid argument \"x\" for \"--rev\" flag: strconv.ParseInt: parsing \
                 \"x\": invalid syntax"
                    .to_owned()
            )
        );
        assert_eq!(
            error("ctl archive verfy --from x"),
            (1, "Error: unknown command \"verfy\" for \"mainstayctl archive\"".to_owned())
        );
        assert_eq!(error("ctl doctor m1"), (1, "Error: unexpected argument \"m1\"".to_owned()));
        assert_eq!(error("ctl lease").0, 0);
        assert_eq!(error("ctl").0, 0);
    }
}
