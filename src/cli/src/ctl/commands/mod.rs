//! The commands, one definition and one function each.

mod archive;
mod auth;
mod basic;
mod check;
mod cluster;
mod concurrency;
mod defrag;
mod doctor;
mod endpoint;
mod history;
mod kv;
mod lease;
mod mirror;
mod replace;
mod replace_etcd;
mod snapshot;
mod top;
mod txn;
mod watch;

use std::collections::BTreeMap;
use std::ffi::OsString;

use bytes::Bytes;
use clap::{ArgMatches, Command};
use mainstay_runtime::Runtime;

use super::cli::root;
use super::failure::{Failure, Outcome, exit};
use super::globals::{self, Globals, Merged};
use super::{Shell, Signals, completion, print};

/// Returns the definitions, ordered by name.
pub(crate) fn all() -> Vec<Command> {
    vec![
        cluster::alarm(),
        archive::definition(),
        auth::auth(),
        check::definition(),
        kv::compaction(),
        completion::definition(),
        defrag::definition(),
        kv::del(),
        history::diff(),
        doctor::definition(),
        // Our own commands must not take the abbreviations that work in etcdctl.
        cluster::downgrade().alias("do"),
        concurrency::elect(),
        endpoint::group(),
        history::with_moment(kv::get()),
        basic::help().alias("h"),
        history::history(),
        lease::group(),
        concurrency::lock(),
        mirror::definition(),
        cluster::member(),
        cluster::move_leader(),
        basic::options(),
        kv::put(),
        replace_etcd::definition(),
        auth::role(),
        snapshot::group(),
        top::definition(),
        txn::definition().alias("t"),
        history::undelete(),
        auth::user().alias("u"),
        basic::version(),
        watch::definition(),
    ]
}

/// Runs the parsed command and returns the exit code.
pub(crate) async fn dispatch(
    runtime: Runtime,
    args: &[OsString],
    environment: &BTreeMap<String, String>,
    matches: &ArgMatches,
    signals: Signals,
) -> Outcome<u8> {
    let (name, below) = matches.subcommand().expect("the parser has seen to it");
    match name {
        "version" => return basic::print_version(),
        "completion" => {
            print(&completion::script(below, root())?)?;
            return Ok(0);
        }
        "help" => return basic::print_help(below),
        "options" => return basic::print_options(),
        _ => {}
    }
    let (child, deepest) = below.subcommand().unwrap_or(("", below));
    let names = globals::names();
    let mut names: Vec<&str> = names.iter().map(String::as_str).collect();
    if name == "endpoint" {
        names.push("cluster");
    }
    let merged = Merged::new(deepest, environment, &names)?;
    let mut globals = Globals::read(&merged)?;
    if globals.debug {
        Globals::explain(&merged, &names);
    }
    globals.discover(runtime.names()).await?;
    let shell = Shell::new(runtime, globals, signals)?;
    let given = deepest;
    match (name, child) {
        ("get", _) => kv::run_get(&shell, given).await?,
        ("put", _) => kv::run_put(&shell, given).await?,
        ("del", _) => kv::run_del(&shell, given).await?,
        ("compaction", _) => kv::run_compaction(&shell, given).await?,
        ("txn", _) => txn::run(&shell, given).await?,
        ("watch", _) => return watch::run(&shell, given, args, environment).await,
        ("lease", "grant") => lease::run_grant(&shell, given).await?,
        ("lease", "revoke") => lease::run_revoke(&shell, given).await?,
        ("lease", "timetolive") => lease::run_timetolive(&shell, given).await?,
        ("lease", "list") => lease::run_list(&shell).await?,
        ("lease", "keep-alive") => lease::run_keep_alive(&shell, given).await?,
        ("check", "perf") => check::run_perf(&shell, given).await?,
        ("check", "datascale") => check::run_datascale(&shell, given).await?,
        ("lock", _) => concurrency::run_lock(&shell, given).await?,
        ("elect", _) => concurrency::run_elect(&shell, given).await?,
        ("member", "list") => cluster::run_list(&shell, given).await?,
        ("member", "add") => cluster::run_add(&shell, given).await?,
        ("member", "remove") => cluster::run_remove(&shell, given).await?,
        ("member", "update") => cluster::run_update(&shell, given).await?,
        ("member", "promote") => cluster::run_promote(&shell, given).await?,
        ("member", "replace") => replace::run(&shell, given).await?,
        ("archive", "run") => archive::run(&shell, given).await?,
        ("archive", "restore") => archive::restore(&shell, given).await?,
        ("archive", "status") => return archive::status(&shell, given).await,
        ("history", _) => history::run_history(&shell, given).await?,
        ("diff", _) => history::run_diff(&shell, given).await?,
        ("undelete", _) => history::run_undelete(&shell, given).await?,
        ("top", _) => top::run(&shell, given).await?,
        ("doctor", _) => return doctor::run(&shell, given, environment).await,
        ("replace-etcd", _) => replace_etcd::run(&shell, given).await?,
        ("make-mirror", _) => mirror::run(&shell, given).await?,
        ("move-leader", _) => cluster::run_move_leader(&shell, given).await?,
        ("downgrade", action) => cluster::run_downgrade(&shell, given, action).await?,
        ("alarm", "list") => cluster::run_alarm_list(&shell).await?,
        ("alarm", "disarm") => cluster::run_alarm_disarm(&shell).await?,
        ("auth", "enable") => auth::run_enable(&shell, given).await?,
        ("auth", "disable") => auth::run_disable(&shell, given).await?,
        ("auth", "status") => auth::run_status(&shell, given).await?,
        ("user", "add") => auth::run_user_add(&shell, given).await?,
        ("user", "delete") => auth::run_user_delete(&shell, given).await?,
        ("user", "get") => auth::run_user_get(&shell, given).await?,
        ("user", "list") => auth::run_user_list(&shell, given).await?,
        ("user", "passwd") => auth::run_passwd(&shell, given).await?,
        ("user", "grant-role") => auth::run_grant_role(&shell, given).await?,
        ("user", "revoke-role") => auth::run_revoke_role(&shell, given).await?,
        ("role", "add") => auth::run_role_add(&shell, given).await?,
        ("role", "delete") => auth::run_role_delete(&shell, given).await?,
        ("role", "get") => auth::run_role_get(&shell, given).await?,
        ("role", "list") => auth::run_role_list(&shell, given).await?,
        ("role", "grant-permission") => auth::run_grant_permission(&shell, given).await?,
        ("role", "revoke-permission") => auth::run_revoke_permission(&shell, given).await?,
        ("endpoint", "health") => endpoint::run_health(&shell, merged.flag("cluster")).await?,
        ("endpoint", "status") => endpoint::run_status(&shell, merged.flag("cluster")).await?,
        ("endpoint", "hashkv") => {
            endpoint::run_hashkv(&shell, merged.flag("cluster"), given).await?;
        }
        ("defrag", _) => {
            let limit = merged.is_set("command-timeout").then_some(shell.globals.command_timeout);
            defrag::run(&shell, given, limit).await?;
        }
        ("snapshot", "save") => {
            let limit = merged.is_set("command-timeout").then_some(shell.globals.command_timeout);
            snapshot::run_save(&shell, given, limit).await?;
        }
        _ => return Err(Failure::new(exit::ERROR, format!("{name} {child} is not there"))),
    }
    Ok(0)
}

/// Converts an argument to text for a message.
fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Parses an id in hex. The error is the same as in Go.
fn hex_id(text: &[u8]) -> Result<u64, String> {
    hex_digits(text, "ParseUint", |digits| u64::from_str_radix(digits, 16))
}

/// Parses a signed id in hex.
fn hex_lease(text: &[u8]) -> Result<i64, String> {
    hex_digits(text, "ParseInt", |digits| i64::from_str_radix(digits, 16))
}

fn hex_digits<T>(
    text: &[u8],
    function: &str,
    read: impl Fn(&str) -> Result<T, std::num::ParseIntError>,
) -> Result<T, String> {
    let told =
        |why: &str| format!("strconv.{function}: parsing {}: {why}", super::text::quote(text));
    let digits = std::str::from_utf8(text).map_err(|_| told("invalid syntax"))?;
    read(digits).map_err(|error| match error.kind() {
        std::num::IntErrorKind::PosOverflow | std::num::IntErrorKind::NegOverflow => {
            told("value out of range")
        }
        _ => told("invalid syntax"),
    })
}

/// Parses a decimal number. The error is the same as in Go.
fn decimal(text: &[u8]) -> Result<i64, String> {
    hex_digits(text, "ParseInt", str::parse)
}

/// Returns the end of the range of all keys with this prefix.
pub(super) fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let Some(last) = prefix.iter().rposition(|byte| *byte != 0xff) else { return vec![0] };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end
}

/// Returns the range of all keys with this prefix. Without a prefix, these are all keys.
fn prefix_range(prefix: &str) -> (Bytes, Bytes) {
    let (key, end) = range(prefix.as_bytes().to_vec(), None, true, false);
    (key.into(), end.into())
}

/// Returns a key and the end of its range according to `--prefix` and `--from-key`.
fn range(key: Vec<u8>, end: Option<Vec<u8>>, prefix: bool, from_key: bool) -> (Vec<u8>, Vec<u8>) {
    match (key.is_empty(), prefix, from_key) {
        (true, true, _) | (true, _, true) => (vec![0], vec![0]),
        (false, true, _) => {
            let end = prefix_end(&key);
            (key, end)
        }
        (false, _, true) => (key, vec![0]),
        (_, false, false) => (key, end.unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_after_its_last_byte_that_can_grow() {
        assert_eq!(prefix_end(b"ab"), b"ac");
        assert_eq!(prefix_end(b"a\xff\xff"), b"b");
        assert_eq!(prefix_end(b"\xff"), [0]);
        assert_eq!(range(vec![], None, true, false), (vec![0], vec![0]));
        assert_eq!(range(b"a".to_vec(), None, false, true), (b"a".to_vec(), vec![0]));
    }

    #[test]
    fn ids_are_hex_and_rejections_are_gos() {
        assert_eq!(hex_id(b"ff"), Ok(255));
        assert_eq!(
            hex_lease(b"xyz"),
            Err("strconv.ParseInt: parsing \"xyz\": invalid syntax".to_owned())
        );
        assert_eq!(
            hex_lease(b"ffffffffffffffff"),
            Err("strconv.ParseInt: parsing \"ffffffffffffffff\": value out of range".to_owned())
        );
    }
}
