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
use mainstay_metrics::stats::units::{percent, printable};
use mainstay_proto::etcdserverpb::{StatusRequest, StatusResponse};
use mainstay_proto::mvccpb::KeyValue;
use serde_json::{Value, json};

use super::source::{Selection, Source};
use super::{namespace, shown};
use crate::ctl::cli::{Args, arguments, command, integer, text};
use crate::ctl::failure::{Failure, Outcome};
use crate::ctl::text::{base64, columns, size};
use crate::ctl::{Shell, print};

/// The scan starts again if a compaction interrupts it, up to this many times in all.
const ATTEMPTS: u32 = 3;

/// How many keys the lists LARGEST and MOST HISTORY show, unless `--top` is given.
const KEYS_SHOWN: usize = 5;

pub(in crate::ctl) fn definition() -> Command {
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
        self.old_versions += std::mem::take(&mut self.keys);
        self.history_bytes += std::mem::take(&mut self.live_bytes);
        if is_deletion {
            self.old_versions = self.old_versions + 1;
            self.history_bytes = self.history_bytes + bytes;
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

/// The usage of each key, and whether the key belongs to Kubernetes.
type Keys = BTreeMap<Vec<u8>, (Usage, bool)>;

pub(in crate::ctl) async fn run(shell: &Shell, matches: &ArgMatches) -> Outcome {
    let selection = super::named::select(shell, matches, Selection::of_prefix).await?;
    let wants_json = shell.wants_json()?;
    let by = matches.string("by");
    let depth = usize::try_from(matches.number("depth")).unwrap_or(0);
    if depth == 0 || !["resource", "namespace", "prefix"].contains(&by) {
        return Err(Failure::bad_args(
            "--by is resource, namespace or prefix, and --depth is at least 1",
        ));
    }
    let (groups_max, keys_max) = match matches.get_one::<i64>("top").map(|it| usize::try_from(*it))
    {
        None => (15, KEYS_SHOWN),
        Some(Ok(0)) => (usize::MAX, usize::MAX),
        Some(Ok(top)) => (top, top),
        Some(Err(_)) => return Err(Failure::bad_args("--top must not be negative")),
    };
    let client = shell.client()?.patient();
    let source = Source::Server(client.clone());
    let keys = scan(shell, &source, &selection).await?;
    if keys.is_empty() {
        super::named::check_exists(shell, &source, &selection).await?;
    }
    // Status may require the role root. If it fails, the report just omits the file size.
    let status = client.status(StatusRequest {}, shell.limit()).await.ok();

    let prefix = matches.arguments().pop().unwrap_or_default();
    let mut groups = BTreeMap::<String, Usage>::new();
    for (key, (usage, is_object)) in &keys {
        let name = match ObjectKey::parse(key).filter(|_| *is_object && by != "prefix") {
            Some(object) if by == "resource" => object.resource,
            Some(object) => object.home().unwrap_or("(cluster-wide)").to_owned(),
            None => shown(prefix_of(key, prefix.len(), depth)) + "*",
        };
        let group = groups.entry(name).or_default();
        *group = group.plus(*usage);
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(_, usage)| Reverse(usage.bytes()));
    let total = sum(&groups);
    // Keep only the largest groups. JSON output has all of them, unless `--top` is given.
    let rest = groups.split_off(groups.len().min(if wants_json && !matches.contains_id("top") {
        usize::MAX
    } else {
        groups_max
    }));
    let most = |bytes: fn(&Usage) -> u64| {
        let mut found: Vec<_> = keys
            .iter()
            .map(|(key, (usage, _))| (key, *usage))
            .filter(|(_, usage)| bytes(usage) > 0)
            .collect();
        found.sort_by_key(|(_, usage)| Reverse(bytes(usage)));
        found.truncate(keys_max);
        found
    };
    let largest = most(|it| it.live_bytes);
    let busiest = most(|it| it.history_bytes);
    if wants_json {
        let [largest, busiest] = [largest, busiest].map(|keys| {
            Value::from_iter(keys.iter().map(|(key, usage)| usage.json("key", base64(key))))
        });
        let report = json!({
            "total": total.json("name", "total".to_owned()),
            "groups": Value::from_iter(groups.into_iter().map(|(name, usage)| usage.json("name",
                name))),
            "largest": largest, "most_history": busiest,
            "file_bytes": status.as_ref().map(|it| it.db_size),
            "file_bytes_in_use": status.map(|it| it.db_size_in_use),
        });
        return print(format!("{report}\n").as_bytes());
    }
    groups.extend((!rest.is_empty()).then(|| (format!("({} more)", rest.len()), sum(&rest))));
    let heading = if keys.values().any(|(_, is_object)| *is_object) { by } else { "prefix" };
    let mut parts = vec![group_table(heading, &groups, total)];
    for (heading, keys) in [("LARGEST", largest), ("MOST HISTORY", busiest)] {
        let heads = [heading, "LIVE", "OLD VERSIONS", "HISTORY"].map(str::to_owned);
        let rows = keys.iter().map(|(key, it)| {
            [shown(key), size(it.live_bytes), it.old_versions.to_string(), size(it.history_bytes)]
        });
        parts.extend((!keys.is_empty()).then(|| columns([heads].into_iter().chain(rows), 1..4)));
    }
    parts.extend(status.as_ref().map(file_line));
    print(parts.join("\n").as_bytes())
}

/// Reads the whole history of the selected keys, and sums up each key's usage. Starts over if a
/// compaction interferes.
async fn scan(shell: &Shell, source: &Source, selection: &Selection) -> Outcome<Keys> {
    let mut attempt = 1;
    loop {
        let mut keys = Keys::new();
        let count = |change: Change, kv: &KeyValue| {
            let (usage, is_object) = keys.entry(change.key).or_default();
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
fn prefix_of(key: &[u8], given: usize, depth: usize) -> &[u8] {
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
