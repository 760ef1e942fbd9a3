//! Tests that compare `jepsen/compatibility.tsv` with the code. This table lists what users of etcd
//! can see: requests, flags, pages, metrics, errors, log lines, commands, files and behaviour. Each
//! row has five columns: kind, name, state, proof and reason.
//!
//! - `works`: Mainstay does what etcd does.
//! - `differs`: Mainstay does it in another way on purpose. The reason says how and why.
//! - `no effect`: Mainstay accepts the flag and does not need it.
//! - `missing`: Mainstay does not have it.
//!
//! All states except `missing` need a proof. A proof is a test under `src/`, such as
//! `config::tests::defaults_are_etcds`, or a string in another file, such as
//! `jepsen/e2e/tools/compat.cases: etcdctl get a`. ` | ` separates several proofs. All states
//! except `works` need a reason.
//!
//! If you add a flag, a metric or a command, the tests print the row that is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use clap::Command;
use mainstay_proto::descriptors;

use crate::tidy;

struct Row {
    kind: String,
    name: String,
    state: String,
    proofs: Vec<String>,
    reason: String,
}

/// Reads a file of the repository, and joins the lines that end with a backslash.
fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path);
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    text.split("\\\n").map(str::trim_start).collect()
}

fn table() -> Vec<Row> {
    let row = |line: &str| {
        let columns: Vec<&str> = line.split('\t').collect();
        let [kind, name, state, proofs, reason] = columns[..] else {
            panic!("a row needs five columns: {line}")
        };
        let proofs = proofs.split(" | ").filter(|proof| !proof.is_empty());
        Row {
            kind: kind.to_owned(),
            name: name.to_owned(),
            state: state.to_owned(),
            proofs: proofs.map(str::to_owned).collect(),
            reason: reason.to_owned(),
        }
    };
    read("jepsen/compatibility.tsv").lines().skip(1).map(row).collect()
}

/// How the source code treats an item of the table.
#[derive(Clone, Debug, PartialEq)]
enum Code {
    Has,
    /// The code accepts the item and ignores it, for this reason.
    Ignores(String),
    /// The code names the item but does not have it. The reason can be empty.
    Lacks(String),
}

type Items = BTreeMap<(&'static str, String), Code>;

/// Returns the strings between quotation marks that begin with `prefix` and have only letters,
/// digits and underscores.
fn names<'t>(text: &'t str, prefix: &'t str) -> impl Iterator<Item = &'t str> {
    let is_name = |part: &&str| part.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    text.split('"').filter(move |part| part.starts_with(prefix)).filter(is_name)
}

/// Returns the text between `begin` and the next `end`.
fn between<'t>(text: &'t str, begin: &str, end: &str) -> Option<&'t str> {
    let (_, rest) = text.split_once(begin)?;
    rest.split_once(end).map(|(found, _)| found)
}

fn requests(items: &mut Items) {
    let served = read("src/server/src/start/services.rs");
    let api: String = sources("server/api/").map(|(_, text)| text).collect();
    let services = descriptors().services();
    for service in services.filter(|service| service.package_name() != "mainstay.internal") {
        let is_served = served.contains(&format!("\"{}\"", service.full_name()));
        for method in service.methods() {
            let rejected = api.contains(&format!("unimplemented(\"{}\")", method.name()));
            let code = if is_served && !rejected { Code::Has } else { Code::Lacks(String::new()) };
            items.insert(("rpc", format!("{}.{}", service.name(), method.name())), code);
        }
    }
}

/// Finds the paths of the JSON gateway. Their table contains names of services, and for each one
/// pairs of a path and a method.
fn paths(items: &mut Items) {
    let text = read("src/server/src/http/gateway/paths.rs");
    let paths = between(&text, "const PATHS", "\n];").expect("the table of the paths");
    let (mut service, mut path) = ("", "");
    for word in paths.split('"').skip(1).step_by(2) {
        if word.contains('.') {
            service = word.rsplit('.').next().unwrap_or_default();
        } else if word.starts_with(|c: char| c.is_ascii_lowercase()) {
            path = word;
        } else {
            let code = items[&("rpc", format!("{service}.{word}"))].clone();
            items.insert(("path", format!("/v3/{path}")), code);
        }
    }
}

fn pages_and_metrics(items: &mut Items) {
    for (name, text) in sources("server/http/") {
        for part in text.split(".route(\"").skip(1).filter(|_| !name.contains("gateway")) {
            let path = part.split('"').next().unwrap_or_default();
            items.insert(("page", path.to_owned()), Code::Has);
        }
        for prefix in ["etcd_", "grpc_server_", "os_fd_", "process_", "promhttp_", "mainstay_"] {
            for metric in names(&text, prefix) {
                items.insert(("metric", metric.to_owned()), Code::Has);
            }
        }
    }
}

fn flags(items: &mut Items) {
    let text = read("src/config/src/flags.rs").replace(",\n        ", ", ");
    for line in text.lines() {
        if let Some(name) = between(line, "    flag(\"", "\"") {
            let reason = |handling| between(line, &format!(" {handling}(\""), "\")");
            let ignored = reason("NoEffect").or(reason("UnusedInEtcd"));
            let code = ignored.map_or(Code::Has, |reason| Code::Ignores(reason.to_owned()));
            items.insert(("flag", name.to_owned()), code);
        } else if let Some(name) = between(line, "    old(\"", "\"") {
            let reason = "its feature was removed".to_owned();
            items.insert(("flag", name.to_owned()), Code::Ignores(reason));
        }
    }
    let text = read("src/config/src/features.rs");
    let gates = text.lines().filter(|line| line.contains("Feature::"));
    for name in gates.filter_map(|line| between(line, " => \"", "\",")) {
        let code = match between(&text, &format!("\"{name}: "), "\"") {
            Some(reason) => Code::Lacks(reason.to_owned()),
            None => Code::Has,
        };
        items.insert(("feature gate", name.to_owned()), code);
    }
}

fn errors(items: &mut Items) {
    let text = read("src/server/src/api/status/tests.rs");
    let rows = text.lines().filter_map(|line| between(line, " => ", "\";"));
    let rows = rows.filter_map(|row| row.split_once(", \""));
    // etcd does not have the errors that begin with Mainstay's name.
    for (code, error) in rows.filter(|(_, error)| !error.starts_with("mainstay: ")) {
        let error = error.strip_prefix("etcdserver: ").unwrap_or(error);
        items.insert(("error", format!("{code}: {error}")), Code::Has);
    }
    // Errors without a type of their own appear only as string literals.
    let text = read("src/server/src/api/status.rs");
    for part in text.split("Status::invalid_argument(\"etcdserver: ").skip(1) {
        let error = part.split('"').next().unwrap_or_default();
        items.insert(("error", format!("InvalidArgument: {error}")), Code::Has);
    }
}

/// Finds the commands below a command, and the flags of all of them.
fn commands(items: &mut Items, kinds: [&'static str; 2], command: &Command, path: &str) {
    let below = |name: &str| format!("{path} {name}").trim_start().to_owned();
    for flag in command.get_arguments().filter_map(|flag| flag.get_long()) {
        items.insert((kinds[1], below(&format!("--{flag}"))), Code::Has);
    }
    for command in command.get_subcommands() {
        let path = below(command.get_name());
        if !command.has_subcommands() {
            items.insert((kinds[0], path.clone()), Code::Has);
        }
        commands(items, kinds, command, &path);
    }
}

fn items() -> Items {
    let mut items = Items::new();
    requests(&mut items);
    paths(&mut items);
    pages_and_metrics(&mut items);
    flags(&mut items);
    errors(&mut items);
    commands(&mut items, ["ctl command", "ctl flag"], &crate::ctl::cli::root(), "");
    commands(&mut items, ["utl command", "utl flag"], &crate::utl::definition(), "");
    items
}

/// Returns the files of `src/` below a directory.
fn sources(directory: &'static str) -> impl Iterator<Item = (String, String)> {
    let files = tidy::production_files().into_iter();
    files.filter(move |(name, _)| name.starts_with(directory))
}

/// Returns the names of all tests under `src/`.
fn tests() -> BTreeSet<String> {
    let mut tests = BTreeSet::new();
    for (file, text) in tidy::files() {
        let module = tidy::module_of(&file).replace('/', "::");
        let (mut inner, mut is_test) = (String::new(), false);
        for line in text.lines() {
            if let Some(name) = line.strip_prefix("mod ").and_then(|rest| rest.strip_suffix(" {")) {
                inner = format!("::{name}");
            } else if line == "}" {
                inner.clear();
            } else if line.trim() == "#[test]" {
                is_test = true;
            } else if let Some(name) = between(line, "fn ", "(").filter(|_| is_test) {
                tests.insert(format!("{module}{inner}::{name}"));
                is_test = false;
            }
        }
    }
    tests
}

/// Tells whether a file contains a string outside of its comments.
fn contains(file: &str, text: &str) -> bool {
    let is_code = |line: &&str| {
        let line = line.trim_start();
        !line.starts_with('#') && !line.starts_with("//")
    };
    read(file).lines().filter(is_code).any(|line| line.contains(text))
}

#[test]
fn every_row_has_a_proof_that_exists_or_a_reason() {
    let (tests, mut seen, mut violations) = (tests(), BTreeSet::new(), Vec::new());
    for row in table() {
        let mut violation =
            |what: &str| violations.push(format!("{} {}: {what}", row.kind, row.name));
        let (proof, reason) = match row.state.as_str() {
            "works" => (true, false),
            "differs" | "no effect" => (true, true),
            "missing" => (false, true),
            _ => {
                violation("there is no such state");
                continue;
            }
        };
        if proof == row.proofs.is_empty() {
            violation(if proof { "a proof is missing" } else { "what is missing has no proof" });
        }
        if reason == row.reason.is_empty() {
            violation(if reason { "a reason is missing" } else { "what works needs no reason" });
        }
        for proof in &row.proofs {
            let exists = match proof.split_once(": ") {
                Some((file, text)) => contains(file, text),
                None => tests.contains(proof),
            };
            if !exists {
                violation(&format!("there is no {proof}"));
            }
        }
        if !seen.insert((row.kind.clone(), row.name.clone())) {
            violation("the row is there twice");
        }
    }
    assert!(violations.is_empty(), "jepsen/compatibility.tsv:\n{}", violations.join("\n"));
}

#[test]
fn the_table_and_the_code_agree() {
    let mut items = items();
    let kinds: BTreeSet<&str> = items.keys().map(|(kind, _)| *kind).collect();
    let source: String = sources("").map(|(_, text)| text).collect();
    let is_logged = |message: &str| {
        let message = format!("\"{message}");
        source.lines().any(|line| line.contains(&message) && !line.contains("const "))
    };
    let (mut violations, mut counts) = (Vec::new(), BTreeMap::new());
    for row in table() {
        *counts.entry(row.state.clone()).or_insert(0) += 1;
        let code = match kinds.get(row.kind.as_str()) {
            Some(kind) => items.remove(&(*kind, row.name.clone())),
            None if row.kind == "log" => is_logged(&row.name).then_some(Code::Has),
            // Rows of the other kinds cannot be checked against the source.
            None => continue,
        };
        let agrees = match (&code, row.state.as_str()) {
            (Some(Code::Has), state) => matches!(state, "works" | "differs"),
            (Some(Code::Ignores(reason)), state) => state == "no effect" && row.reason == *reason,
            (Some(Code::Lacks(reason)), state) => {
                state == "missing" && (reason.is_empty() || row.reason == *reason)
            }
            (None, state) => state == "missing",
        };
        if !agrees {
            let Row { kind, name, state, reason, .. } = &row;
            let code = code.map_or("does not have it".to_owned(), |code| format!("{code:?}"));
            violations.push(format!("{kind} {name} is {state:?} ({reason}), but the code: {code}"));
        }
    }
    for ((kind, name), code) in items {
        let (state, reason) = match code {
            Code::Has => ("works", String::new()),
            Code::Ignores(reason) => ("no effect", reason),
            Code::Lacks(reason) => ("missing", reason),
        };
        violations.push(format!("a row is missing: {kind}\t{name}\t{state}\tPROOF\t{reason}"));
    }
    println!("jepsen/compatibility.tsv: {counts:?}");
    assert!(violations.is_empty(), "jepsen/compatibility.tsv:\n{}", violations.join("\n"));
}
