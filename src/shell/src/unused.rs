//! Rejects the parts of a command line that its command would not use, before the command runs.
//!
//! A command is known by its path, such as `member list`. One that is not in [`OF_ETCDCTL`] is our
//! own, and has only the output format `simple` unless it is in [`WITH_JSON`].
//!
//! Scripts for etcdctl must keep working, so its commands only reject what changes their result
//! when it is dropped. For example, etcdctl's `put greeting hello world` stores "hello".

use std::ffi::OsString;

use clap::ArgMatches;
use clap::parser::ValueSource;
use mainstay_client::Endpoint;

use crate::cli::Args;
use crate::failure::{Failure, Outcome, exit};
use crate::text::quote;

/// The commands and groups that etcdctl has too.
pub const OF_ETCDCTL: &str = "alarm,auth,check,compaction,completion,defrag,del,downgrade,elect,\
    endpoint,get,help,lease,lock,make-mirror,member add,member list,member promote,member remove,\
    member update,move-leader,options,put,role,snapshot save,txn,user,version,watch";

/// Our commands and groups that have the output format `json`, and `get` with `--decode`.
pub const WITH_JSON: &str = "archive expire,archive restore,archive status,archive verify,\
    certificate list,diff,doctor,du,get,history,upgrade";

/// The commands that only report, and take no argument. They only warn of one.
pub const REPORTS: &str = "endpoint,lease list,member list,options,version";

/// Flags that mean nothing without another one.
const NEEDS: [(&str, &str); 2] = [("allow-stale", "archive"), ("etcd-version", "back")];

/// Flags of which only one could have an effect.
const CONFLICTS: [[&str; 2]; 1] = [["no-password", "new-user-password"]];

/// Fails if the command `path` would drop an argument or a flag. `words` is its command line.
pub fn check(path: &str, matches: &ArgMatches, words: &[OsString]) -> Outcome {
    if matches.ids().any(|id| id == "arguments") {
        check_arguments(path, &matches.arguments(), words)?;
    }
    check_output(path, matches)?;
    for (flag, needed) in NEEDS {
        if is_given(matches, flag) && !is_given(matches, needed) {
            return Err(Failure::bad_args(format!("--{flag} needs --{needed}")));
        }
    }
    for [one, other] in CONFLICTS {
        if is_given(matches, one) && is_given(matches, other) {
            return Err(Failure::bad_args(format!("use either --{one} or --{other}")));
        }
    }
    Ok(())
}

/// Fails if the command `path` would drop one of its `arguments`, which are among `words`.
pub fn check_arguments(path: &str, arguments: &[Vec<u8>], words: &[OsString]) -> Outcome {
    let is_report = is_in(REPORTS, path);
    let most = match path {
        _ if is_report => 0,
        "alarm disarm" | "alarm list" | "defrag" | "downgrade cancel" => 0,
        "downgrade enable" | "downgrade validate" => 1,
        "get" | "put" | "watch" => 2,
        // An empty key has no end.
        "role grant-permission" => 4 - usize::from(arguments.get(2).is_some_and(Vec::is_empty)),
        "role revoke-permission" => 3 - usize::from(arguments.get(1).is_some_and(Vec::is_empty)),
        // The other commands count their arguments, or take any number.
        _ => return Ok(()),
    };

    // An unset variable in quotes says nothing, and neither does the `true` of `--cluster true`.
    let is_spelt_out = |pair: &[OsString]| {
        pair[0].to_str().is_some_and(|it| it.starts_with("--")) && pair[1] == "true"
    };
    let has_true = words.windows(2).any(is_spelt_out);
    let says_nothing = |word: &[u8]| word.is_empty() || (has_true && word == b"true");
    for word in arguments.iter().skip(most).filter(|word| !says_nothing(word)) {
        let text = format!("{path} does not use the argument {}", quote(word));
        if most == 0 && String::from_utf8_lossy(word).parse::<Endpoint>().is_ok() {
            return Err(Failure::bad_args(format!("{text}. Name a server with --endpoints")));
        } else if !is_report {
            let advice = if most > 0 { ". A key or value with spaces needs quotes" } else { "" };
            return Err(Failure::bad_args(text + advice));
        }
        eprintln!("Warning: {text}");
    }
    Ok(())
}

fn check_output(path: &str, matches: &ArgMatches) -> Outcome {
    let Some(formats) = own_formats(path, matches) else { return Ok(()) };
    let text = match formats {
        _ if is_given(matches, "hex") => format!("{path} has no output in hex"),
        _ if formats.contains(&matches.string("write-out")) => return Ok(()),
        [only] => format!("{path} has only the output format {only}"),
        _ => format!("{path} has the output formats {}", formats.join(" and ")),
    };
    Err(Failure::new(exit::BAD_FEATURE, text))
}

/// Returns the output formats of one of our commands, or `None` if the output is that of etcdctl.
pub fn own_formats(path: &str, matches: &ArgMatches) -> Option<&'static [&'static str]> {
    if is_in(OF_ETCDCTL, path) && !is_given(matches, "decode") {
        None
    } else if is_in(WITH_JSON, path) && !is_given(matches, "prometheus") {
        Some(&["simple", "json"])
    } else {
        Some(&["simple"])
    }
}

/// Returns `true` if `list` names the command `path`, or its group.
fn is_in(list: &str, path: &str) -> bool {
    list.split(',').any(|name| name == path || path.split(' ').next() == Some(name))
}

/// Returns `true` if the command has `flag`, and its command line sets it to anything but false or
/// an empty string.
fn is_given(matches: &ArgMatches, flag: &str) -> bool {
    matches.ids().any(|id| id == flag)
        && matches.value_source(flag) == Some(ValueSource::CommandLine)
        && !matches!(matches.try_get_one(flag), Ok(Some(&false)))
        && !matches!(matches.try_get_one::<String>(flag), Ok(Some(text)) if text.is_empty())
}
