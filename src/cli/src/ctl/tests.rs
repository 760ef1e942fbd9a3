//! Tests the refusal of unused input against the definitions of all commands.

use std::ffi::OsString;

use mainstay_shell::cli::path_of;
use mainstay_shell::unused::{OF_ETCDCTL, REPORTS, WITH_JSON, check};

use super::parse::{parse, root};

fn refusal(line: &str) -> Option<String> {
    let words = Vec::from_iter(["ctl"].into_iter().chain(line.split(' ')).map(OsString::from));
    let matches = parse(&words).unwrap_or_else(|stop| panic!("{line}: {}", stop.text));
    let (path, deepest) = path_of(&matches);
    check(&path, deepest, &words).err().map(|failure| failure.text)
}

#[test]
fn input_that_would_be_dropped_is_named() {
    for (line, named) in [
        ("put greeting hello world", "\"world\""),
        ("put flag is true", "\"true\""),
        ("get a b c", "\"c\""),
        ("defrag m2", "\"m2\""),
        ("endpoint health https://m2:2379", "--endpoints"),
        ("role grant-permission r read a b c", "\"c\""),
        ("role grant-permission r read  end --prefix", "\"end\""),
        ("history k --backup b --allow-stale", "--archive"),
        ("switch --etcd-version=3.6", "--back"),
        ("user add u --no-password --new-user-password=p", "either"),
        ("rewind --at 5 -w json", "only the output format simple"),
        ("-w json setup", "only the output format simple"),
        ("archive status --prometheus -w json", "only the output format simple"),
        ("get k --decode -w table", "simple and json"),
        ("du --hex", "hex"),
    ] {
        let text = refusal(line).unwrap_or_default();
        assert!(text.contains(named), "{line}: {text}");
    }
}

#[test]
fn what_works_with_etcdctl_or_has_an_effect_passes() {
    for line in [
        "put k v --prev-kv true",
        "put k v ",
        "defrag --cluster true -w json",
        "member list all -w table --hex",
        "lock name command with arguments",
        "role grant-permission r read a b",
        "get k --decode=false -w table",
        "history k --archive a --allow-stale -w json",
        "switch --back --etcd-version=3.6",
        "rewind --at 5 -w simple --hex=false",
    ] {
        assert_eq!(refusal(line), None, "{line}");
    }
}

#[test]
fn the_lists_name_only_commands_that_exist() {
    let root = root();
    for path in [OF_ETCDCTL, WITH_JSON, REPORTS].iter().flat_map(|list| list.split(',')) {
        let found = path.split(' ').try_fold(&root, |at, name| at.find_subcommand(name));
        assert!(found.is_some(), "{path}");
    }
}
