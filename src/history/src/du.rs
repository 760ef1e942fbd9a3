//! `du`: says what fills a store. It reads all keys and all history once, with the requests of any
//! client, so it works with etcd too.
//!
//! Sizes count the bytes of keys and values. The file is larger, because it also has an index and
//! pages that are not full.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clap::{ArgMatches, Command};
use mainstay_archive::Change;
use mainstay_kubernetes::{ObjectKey, is_probable};
use mainstay_proto::etcdserverpb::{StatusRequest, StatusResponse};
use mainstay_proto::mvccpb::KeyValue;
use mainstay_shell::cli::{Args, arguments, command, integer, text};
use mainstay_shell::failure::{Failure, Outcome};
use mainstay_shell::text::{base64, columns, size};
use mainstay_shell::{Shell, print};
use mainstay_stats::units::percent;
use mainstay_types::text::printable;
use serde_json::{Value, json};

use super::source::{Selection, Source};
use super::{namespace, shown};

/// The scan starts again if a compaction interrupts it, up to this many times in all.
const ATTEMPTS: u32 = 3;

/// How many keys the lists LARGEST and MOST HISTORY show, unless `--top` is given.
const KEYS_SHOWN: usize = 5;

/// How many groups the first table shows, unless `--top` is given.
const GROUPS_SHOWN: usize = 15;

pub fn definition() -> Command {
    command(
        "du",
        "Shows what fills the store: live data and history by resource, namespace or prefix",
    )
    .arg(arguments("prefix"))
    .arg(
        text(
            "by",
            "resource, namespace or prefix; keys that are not of Kubernetes always count by prefix",
        )
        .default_value("resource"),
    )
    .arg(
        integer("depth", "the parts of a path that make a prefix, after the argument")
            .default_value("2"),
    )
    .arg(integer("top", "the lines of each list, or 0 for all (default: 15 groups and 5 keys)"))
    .arg(namespace())
}

/// The space that one key or a group of keys takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Usage {
    keys: u64,
    live_bytes: u64,
    /// The number of old versions and tombstones that are not compacted yet.
    old_versions: u64,
    history_bytes: u64,
}

impl Usage {
    /// Records the next version of one key. The previous live version becomes history.
    fn record(&mut self, is_deletion: bool, bytes: u64) {
        self.old_versions += self.keys;
        self.history_bytes += self.live_bytes;
        if is_deletion {
            self.keys = 0;
            self.live_bytes = 0;
            self.old_versions += 1;
            self.history_bytes += bytes;
        } else {
            self.keys = 1;
            self.live_bytes = bytes;
        }
    }

    fn plus(self, other: Self) -> Self {
        Self {
            keys: self.keys + other.keys,
            live_bytes: self.live_bytes + other.live_bytes,
            old_versions: self.old_versions + other.old_versions,
            history_bytes: self.history_bytes + other.history_bytes,
        }
    }

    fn bytes(self) -> u64 {
        self.live_bytes + self.history_bytes
    }

    fn json(self, field: &str, name: String) -> Value {
        json!({
            field: name, "keys": self.keys, "live_bytes": self.live_bytes,
            "old_versions": self.old_versions, "history_bytes": self.history_bytes,
        })
    }
}

#[derive(Default)]
struct KeyFacts {
    usage: Usage,
    /// Whether the key belongs to Kubernetes.
    is_object: bool,
}

type Keys = BTreeMap<Vec<u8>, KeyFacts>;

/// What the command line says about the report.
struct Layout<'a> {
    /// `resource`, `namespace` or `prefix`.
    by: &'a str,
    /// The length of the command's argument.
    prefix_bytes: usize,
    depth: usize,
    groups_max: usize,
    keys_max: usize,
}

impl<'a> Layout<'a> {
    fn of(matches: &'a ArgMatches, wants_json: bool) -> Outcome<Self> {
        let by = matches.string("by");
        let depth = usize::try_from(matches.number("depth")).unwrap_or(0);
        if depth == 0 || !["resource", "namespace", "prefix"].contains(&by) {
            return Err(Failure::bad_args(
                "--by is resource, namespace or prefix, and --depth is at least 1",
            ));
        }
        let top = match matches.get_one::<i64>("top").map(|top| usize::try_from(*top)) {
            None => None,
            Some(Ok(0)) => Some(usize::MAX),
            Some(Ok(top)) => Some(top),
            Some(Err(_)) => return Err(Failure::bad_args("--top must not be negative")),
        };
        Ok(Self {
            by,
            prefix_bytes: matches.arguments().last().map_or(0, Vec::len),
            depth,
            groups_max: top.unwrap_or(if wants_json { usize::MAX } else { GROUPS_SHOWN }),
            keys_max: top.unwrap_or(KEYS_SHOWN),
        })
    }

    fn group_of(&self, key: &[u8], is_object: bool) -> String {
        match ObjectKey::parse(key) {
            Some(object) if is_object && self.by == "resource" => object.resource,
            Some(object) if is_object && self.by == "namespace" => {
                object.home().unwrap_or("(cluster-wide)").to_owned()
            }
            _ => shown(prefix_of(key, self.prefix_bytes, self.depth)) + "*",
        }
    }
}

pub async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let selection = super::named::select(shell, matches, Selection::of_prefix).await?;
    let wants_json = shell.wants_json();
    let layout = Layout::of(matches, wants_json)?;

    let client = shell.client()?.patient();
    let source = Source::Server(client.clone());
    let keys = scan(shell, &source, &selection).await?;
    if keys.is_empty() {
        super::named::check_exists(shell, &source, &selection).await?;
    }
    // Status may require the role root. If it fails, the report just omits the file size.
    let status = client.status(StatusRequest {}, shell.limit()).await.ok();

    let report = Report::new(&keys, &layout, status);
    let text = if wants_json { report.json() } else { report.text() };
    print(text.as_bytes())
}

/// The result of `du`. All lists begin with their largest item.
struct Report<'a> {
    /// What the keys are grouped by.
    heading: &'a str,
    groups: Vec<(String, Usage)>,
    /// The groups beyond `--top`.
    other_groups: Vec<(String, Usage)>,
    total: Usage,
    largest: Vec<(&'a [u8], Usage)>,
    most_history: Vec<(&'a [u8], Usage)>,
    status: Option<StatusResponse>,
}

impl<'a> Report<'a> {
    fn new(keys: &'a Keys, layout: &Layout<'a>, status: Option<StatusResponse>) -> Self {
        let mut groups = BTreeMap::<String, Usage>::new();
        for (key, facts) in keys {
            let group = groups.entry(layout.group_of(key, facts.is_object)).or_default();
            *group = group.plus(facts.usage);
        }
        let mut groups = Vec::from_iter(groups);
        groups.sort_by_key(|(_, usage)| Reverse(usage.bytes()));
        let total = sum(&groups);
        let other_groups = groups.split_off(groups.len().min(layout.groups_max));

        let has_objects = keys.values().any(|facts| facts.is_object);
        Self {
            heading: if has_objects { layout.by } else { "prefix" },
            groups,
            other_groups,
            total,
            largest: top_keys(keys, layout.keys_max, |usage| usage.live_bytes),
            most_history: top_keys(keys, layout.keys_max, |usage| usage.history_bytes),
            status,
        }
    }

    fn json(self) -> String {
        let groups = self.groups.into_iter().map(|(name, usage)| usage.json("name", name));
        let list = |keys: &[(&[u8], Usage)]| {
            Value::from_iter(keys.iter().map(|(key, usage)| usage.json("key", base64(key))))
        };
        let report = json!({
            "total": self.total.json("name", "total".to_owned()),
            "groups": Value::from_iter(groups),
            "largest": list(&self.largest),
            "most_history": list(&self.most_history),
            "file_bytes": self.status.as_ref().map(|it| it.db_size),
            "file_bytes_in_use": self.status.as_ref().map(|it| it.db_size_in_use),
        });
        format!("{report}\n")
    }

    fn text(mut self) -> String {
        if !self.other_groups.is_empty() {
            let name = format!("({} more)", self.other_groups.len());
            self.groups.push((name, sum(&self.other_groups)));
        }
        let mut parts = vec![group_table(self.heading, &self.groups, self.total)];
        for (heading, keys) in [("LARGEST", self.largest), ("MOST HISTORY", self.most_history)] {
            if !keys.is_empty() {
                parts.push(key_table(heading, &keys));
            }
        }
        parts.extend(self.status.as_ref().map(file_line));
        parts.join("\n")
    }
}

/// Returns the `count` keys with the most `bytes`, apart from those that have none.
fn top_keys(keys: &Keys, count: usize, bytes: fn(&Usage) -> u64) -> Vec<(&[u8], Usage)> {
    let all = keys.iter().map(|(key, facts)| (&key[..], facts.usage));
    let mut found: Vec<_> = all.filter(|(_, usage)| bytes(usage) > 0).collect();
    found.sort_by_key(|(_, usage)| Reverse(bytes(usage)));
    found.truncate(count);
    found
}

/// Reads the whole history of the selected keys, and sums up each key's usage. Starts over if a
/// compaction interferes.
async fn scan(shell: &Shell, source: &Source, selection: &Selection) -> Outcome<Keys> {
    let mut attempt = 1;
    loop {
        let mut keys = Keys::new();
        let count = |change: Change, kv: &KeyValue| {
            let KeyFacts { usage, is_object } = keys.entry(change.key).or_default();
            usage.record(change.version == 0, (kv.key.len() + kv.value.len()) as u64);
            *is_object |= is_probable(&kv.key, &kv.value);
        };
        match source.changes(shell, selection, None, /* needs_state */ false, count).await {
            Err(failure) if attempt < ATTEMPTS && failure.is_compacted() => attempt += 1,
            result => return result.map(|_| keys),
        }
    }
}

fn sum(groups: &[(String, Usage)]) -> Usage {
    groups.iter().fold(Usage::default(), |sum, (_, usage)| sum.plus(*usage))
}

/// Returns the prefix under which `key` is grouped: its first `given` bytes (the user's own
/// prefix), plus up to `depth` more path components. The key's last component is never added.
pub(super) fn prefix_of(key: &[u8], given: usize, depth: usize) -> &[u8] {
    let slashes = (given.max(1)..key.len()).filter(|at| key[*at] == b'/');
    &key[..slashes.take(depth).last().map_or(given.min(key.len()), |at| at + 1)]
}

fn group_table(heading: &str, groups: &[(String, Usage)], total: Usage) -> String {
    let row = |name: &str, it: Usage| {
        let share = percent((total.bytes() > 0).then(|| it.bytes() as f64 / total.bytes() as f64));
        [
            printable(name),
            it.keys.to_string(),
            size(it.live_bytes),
            it.old_versions.to_string(),
            size(it.history_bytes),
            size(it.bytes()),
            share,
        ]
    };
    let heads =
        [&heading.to_uppercase(), "KEYS", "LIVE", "OLD VERSIONS", "HISTORY", "TOTAL", "SHARE"]
            .map(str::to_owned);
    columns(
        [heads]
            .into_iter()
            .chain(groups.iter().map(|(name, usage)| row(name, *usage)))
            .chain([row("total", total)]),
        1..7,
    )
}

fn key_table(heading: &str, keys: &[(&[u8], Usage)]) -> String {
    let heads = [heading, "LIVE", "OLD VERSIONS", "HISTORY"].map(str::to_owned);
    let rows = keys.iter().map(|(key, usage)| {
        [
            shown(key),
            size(usage.live_bytes),
            usage.old_versions.to_string(),
            size(usage.history_bytes),
        ]
    });
    columns([heads].into_iter().chain(rows), 1..4)
}

fn file_line(status: &StatusResponse) -> String {
    let [file, in_use, quota] = [status.db_size, status.db_size_in_use, status.db_size_quota]
        .map(|it| size(it.try_into().unwrap_or(0)));
    let quota =
        if status.db_size_quota > 0 { format!(" The quota is {quota}.") } else { String::new() };
    format!(
        "The member's file has {file}, of which {in_use} are in use.{quota} Compaction removes \
         history.\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_is_either_live_or_history() {
        let mut usage = Usage::default();
        [(false, 100), (false, 200), (true, 5)]
            .into_iter()
            .for_each(|(is_deletion, bytes)| usage.record(is_deletion, bytes));
        assert_eq!(usage, Usage { keys: 0, live_bytes: 0, old_versions: 3, history_bytes: 305 });
        usage.record(false, 7);
        assert_eq!(usage, Usage { keys: 1, live_bytes: 7, old_versions: 3, history_bytes: 305 });
    }

    #[test]
    fn a_prefix_has_whole_parts_after_the_argument() {
        for (key, given, prefix) in [
            ("/a/b/c/d", 0, "/a/b/"),
            ("/a/b", 0, "/a/"),
            ("a", 0, ""),
            ("/a/b/c/d", 3, "/a/b/c/"),
            ("/a/b/c/d", 2, "/a/b/"),
        ] {
            assert_eq!(prefix_of(key.as_bytes(), given, 2), prefix.as_bytes(), "{key}");
        }
    }
}
