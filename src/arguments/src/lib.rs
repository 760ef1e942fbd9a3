//! Parses arguments with clap, but with the rules of etcdctl:
//! - Flags may be anywhere, and `--flag=v` and `--flag v` are equal. If a flag is repeated, the
//!   last one wins.
//! - A boolean flag only takes a value after `=`. Numbers have Go's syntax.
//! - The name of a command may be shortened to any unique prefix. The flags of a command may also
//!   come before its name.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use mainstay_config::goflag;
pub use mainstay_config::goflag::read_duration;

/// The output of a command line that runs no command: a help text (code 0) or an error.
pub struct Stop {
    pub code: u8,
    pub text: String,
}

/// Moves the subcommand names (such as `member list`) before all flags, because clap only accepts a
/// subcommand's flags after its name.
///
/// As in etcdctl, the next name is the first argument that is neither a flag nor a flag's value. An
/// unknown flag is assumed to take a value.
pub fn command_first(root: &Command, args: &[OsString]) -> Vec<OsString> {
    let Some((program, rest)) = args.split_first() else { return Vec::new() };
    let mut names = vec![program.clone()];
    let mut rest = rest.to_vec();
    let mut at = root;
    while at.has_subcommands()
        && let Some(place) = first_word(root, at, &rest)
    {
        let below = named(at, &rest[place].to_string_lossy());
        if below.is_none() && names.len() > 1 {
            break;
        }
        // An unknown command also goes to the front, so that the parser reports it instead of the
        // flags before it.
        names.push(rest.remove(place));
        let Some(below) = below else { break };
        at = below;
    }
    names.append(&mut rest);
    names
}

/// Returns the index of the first argument that is neither a flag nor the value of one. `at` is the
/// subcommand that has been selected so far.
fn first_word(root: &Command, at: &Command, args: &[OsString]) -> Option<usize> {
    let is_switch = |name: &str| {
        let mut flags = root.get_arguments().chain(at.get_arguments());
        flags.any(|flag| flag.get_long() == Some(name) && flag.is_require_equals_set())
    };
    let mut place = 0;
    while let Some(arg) = args.get(place) {
        let arg = arg.to_string_lossy();
        if arg == "--" {
            return None;
        }
        if !arg.is_empty() && !arg.starts_with('-') {
            return Some(place);
        }
        let takes_value = match arg.strip_prefix("--") {
            _ if arg.contains('=') || matches!(&*arg, "--help" | "-h") => false,
            Some(name) => !is_switch(name),
            None => arg.len() == 2,
        };
        place += if takes_value { 2 } else { 1 };
    }
    None
}

/// Returns the subcommand named `word`, or else the only one whose name starts with `word`.
fn named<'c>(parent: &'c Command, word: &str) -> Option<&'c Command> {
    let mut candidates = parent.get_subcommands().filter(|it| it.get_name().starts_with(word));
    let first = candidates.next();
    let is_ambiguous = candidates.next().is_some();
    let only = if is_ambiguous { None } else { first };
    parent.find_subcommand(word).or(only)
}

/// Prints clap's `error`, which is either a help text or a usage error. Returns the exit code.
pub fn report(error: &clap::Error, args: &[OsString]) -> u8 {
    let stop = stop(error, args);
    if stop.code == 0 {
        print!("{}", stop.text);
    } else {
        eprint!("{}", stop.text);
    }
    stop.code
}

/// Converts clap's error to the messages of etcdctl's parser.
pub fn stop(error: &clap::Error, args: &[OsString]) -> Stop {
    if matches!(error.kind(), ErrorKind::DisplayHelp) {
        return Stop { code: 0, text: error.render().to_string() };
    }
    let usage = error.render().to_string();
    let usage =
        usage.lines().find(|line| line.starts_with("Usage:")).unwrap_or_default().to_owned();
    Stop { code: 1, text: format!("Error: {}\n{usage}\n", sentence(error, args)) }
}

/// Returns the message for an error in a command line.
pub fn sentence(error: &clap::Error, args: &[OsString]) -> String {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.clone()),
        _ => None,
    };
    let flag = context(ContextKind::InvalidArg).unwrap_or_default();
    // clap reports the flag as `--rev <rev>`. Keep only its name.
    let name = flag.split([' ', '=', '[']).next().unwrap_or_default().to_owned();
    let value = context(ContextKind::InvalidValue).unwrap_or_default();
    match error.kind() {
        ErrorKind::UnknownArgument if !flag.starts_with('-') => {
            format!("unexpected argument {}", goflag::quote(&flag))
        }
        ErrorKind::UnknownArgument => match name.strip_prefix("--") {
            Some(_) => format!("unknown flag: {name}"),
            None => {
                let short = name.strip_prefix('-').unwrap_or(&name);
                let first = short.chars().next().unwrap_or('-');
                let whole = args.iter().map(|arg| arg.to_string_lossy()).find(|arg| {
                    arg.starts_with('-') && !arg.starts_with("--") && arg.contains(first)
                });
                format!("unknown shorthand flag: '{first}' in {}", whole.unwrap_or_default())
            }
        },
        ErrorKind::MissingRequiredArgument => match error.get(ContextKind::InvalidArg) {
            Some(ContextValue::Strings(flags)) => {
                let name = |flag: &String| {
                    let flag = flag.trim_start_matches('-');
                    goflag::quote(flag.split(' ').next().unwrap_or_default())
                };
                let names: Vec<String> = flags.iter().map(name).collect();
                format!("required flag(s) {} not set", names.join(", "))
            }
            _ => "a required flag is not set".to_owned(),
        },
        ErrorKind::InvalidSubcommand => {
            let command = context(ContextKind::InvalidSubcommand).unwrap_or_default();
            let program = args.first().map(Path::new).and_then(Path::file_name);
            let program = program.unwrap_or_default().to_string_lossy();
            format!("unknown command {} for {}", goflag::quote(&command), goflag::quote(&program))
        }
        ErrorKind::InvalidValue if value.is_empty() => format!("flag needs an argument: {name}"),
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            let cause = std::error::Error::source(error).map(ToString::to_string);
            let value = goflag::quote(&value);
            format!("invalid argument {value} for \"{name}\" flag: {}", cause.unwrap_or_default())
        }
        _ => {
            let whole = error.render().to_string();
            whole.lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned()
        }
    }
}

/// Declares a command's positional arguments, which need not be UTF-8. The command itself checks
/// how many there are.
pub fn arguments(help: &'static str) -> Arg {
    Arg::new("arguments").num_args(0..).value_parser(value_parser!(OsString)).value_name(help)
}

pub fn switch(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name)
        .long(name)
        .help(help)
        .num_args(0..=1)
        .require_equals(true)
        .default_missing_value("true")
        .default_value("false")
        .hide_default_value(true)
        .value_parser(read_bool)
        .hide_possible_values(true)
        .value_name("bool")
}

pub fn text(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).help(help).allow_hyphen_values(true).value_name("string")
}

/// Declares a flag that takes a list, either separated by commas or by repeating the flag.
pub fn list(name: &'static str, help: &'static str) -> Arg {
    text(name, help).action(ArgAction::Append).value_delimiter(',')
}

pub fn integer(name: &'static str, help: &'static str) -> Arg {
    text(name, help).value_parser(read_integer).value_name("int")
}

pub fn duration(name: &'static str, help: &'static str) -> Arg {
    text(name, help).value_parser(read_duration).value_name("duration")
}

/// Parses a Boolean with Go's syntax. An error has Go's message.
pub fn read_bool(value: &str) -> Result<bool, String> {
    goflag::parse_bool(value).ok_or_else(|| {
        format!("strconv.ParseBool: parsing {}: invalid syntax", goflag::quote(value))
    })
}

/// Parses an integer with Go's syntax. An error has Go's message.
pub fn read_integer(value: &str) -> Result<i64, String> {
    goflag::parse_int(value)
        .map_err(|error| format!("strconv.ParseInt: parsing {}: {error}", goflag::quote(value)))
}

/// Returns the full name of the chosen command, such as `member list`, and its own matches.
pub fn path_of(mut matches: &ArgMatches) -> (String, &ArgMatches) {
    let mut names = Vec::new();
    while let Some((name, below)) = matches.subcommand() {
        names.push(name);
        matches = below;
    }
    (names.join(" "), matches)
}

pub trait Args {
    /// Returns the positional arguments, which need not be UTF-8.
    fn arguments(&self) -> Vec<Vec<u8>>;
    fn flag(&self, name: &str) -> bool;
    fn number(&self, name: &str) -> i64;
    fn string(&self, name: &str) -> &str;
}

impl Args for ArgMatches {
    fn arguments(&self) -> Vec<Vec<u8>> {
        let values = self.get_many::<OsString>("arguments").unwrap_or_default();
        values.map(|value| OsStr::as_bytes(value).to_vec()).collect()
    }

    fn flag(&self, name: &str) -> bool {
        self.get_one::<bool>(name).copied().unwrap_or(false)
    }

    fn number(&self, name: &str) -> i64 {
        self.get_one::<i64>(name).copied().unwrap_or(0)
    }

    fn string(&self, name: &str) -> &str {
        self.get_one::<String>(name).map_or("", String::as_str)
    }
}
