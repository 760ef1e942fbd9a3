//! Sums up the plan of a rewind by resource, with examples.

use std::collections::BTreeMap;

use mainstay_kubernetes::undelete::{Action, Entry};
use mainstay_types::text::printable;

use super::super::du::prefix_of;
use super::super::shown;
use crate::ctl::text::columns;

/// The most lines in one table. That is enough for all resources of a usual cluster.
const ROWS_MAX: usize = 80;

/// How many names a line of skipped keys shows.
const EXAMPLES: usize = 2;

pub(super) fn text(entries: &[Entry], revision: i64) -> String {
    let mut writes = BTreeMap::<String, Writes>::new();
    let mut skipped = BTreeMap::new();
    let mut left_out = BTreeMap::new();
    for entry in entries {
        let group = group_of(entry);
        let reason = entry.action.reason();
        let keys = match &entry.action {
            Action::Put(0) => &mut writes.entry(group).or_default().created,
            Action::Put(_) => &mut writes.entry(group).or_default().changed,
            Action::Delete(_) => &mut writes.entry(group).or_default().deleted,
            Action::Keep | Action::MaybeReplaced | Action::Skip(_) => {
                skipped.entry(Cause { group, reason }).or_default()
            }
            Action::LeaveOut(_) => left_out.entry(Cause { group, reason }).or_default(),
        };
        keys.add(entry);
    }

    let mut text = if writes.is_empty() {
        format!("No key needs a write to go back to revision {revision}.\n")
    } else {
        format!("The plan, back to revision {revision}:\n{}", write_table(&writes))
    };
    if !skipped.is_empty() {
        text += &format!("These keys stay as they are:\n{}", cause_table(&skipped));
    }
    if !left_out.is_empty() {
        text += &format!("These keys cannot be rewound:\n{}", cause_table(&left_out));
    }
    text
}

/// Returns the resource of an object, or the first folder of any other key.
fn group_of(entry: &Entry) -> String {
    match entry.key() {
        Some(key) => printable(&key.resource),
        None => shown(prefix_of(&entry.kv.key, 0, 1)) + "*",
    }
}

#[derive(Default)]
struct Keys {
    count: usize,
    examples: Vec<String>,
}

impl Keys {
    fn add(&mut self, entry: &Entry) {
        self.count += 1;
        if self.examples.len() < EXAMPLES {
            self.examples.push(entry.title().name);
        }
    }
}

#[derive(Default)]
struct Writes {
    created: Keys,
    changed: Keys,
    deleted: Keys,
}

impl Writes {
    fn columns(&self) -> [&Keys; 3] {
        [&self.created, &self.changed, &self.deleted]
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cause<'e> {
    reason: &'e str,
    group: String,
}

fn write_table(writes: &BTreeMap<String, Writes>) -> String {
    let row = |name: &str, counts: [usize; 3], examples: String| {
        let [created, changed, deleted] = counts.map(|count| count.to_string());
        [format!("  {name}"), created, changed, deleted, examples]
    };
    let mut rows =
        vec![["  RESOURCE", "CREATE", "CHANGE", "DELETE", "EXAMPLES"].map(str::to_owned)];
    let mut totals = [0; 3];
    for (group, writes) in writes {
        let mut examples = Vec::new();
        for ((keys, mark), total) in
            writes.columns().into_iter().zip(["+", "~", "-"]).zip(&mut totals)
        {
            *total += keys.count;
            examples.extend(keys.examples.first().map(|name| format!("{mark}{name}")));
        }
        if rows.len() <= ROWS_MAX {
            rows.push(row(group, writes.columns().map(|keys| keys.count), examples.join("  ")));
        }
    }
    rows.push(row("total", totals, String::new()));
    columns(rows.into_iter(), 1..4) + &omitted(writes.len())
}

fn cause_table(causes: &BTreeMap<Cause<'_>, Keys>) -> String {
    let row = |(Cause { group, reason }, keys): (&Cause<'_>, &Keys)| {
        let dots = if keys.count > EXAMPLES { ", …" } else { "" };
        let examples = keys.examples.join(", ") + dots;
        [format!("  {group}"), keys.count.to_string(), printable(reason), examples]
    };
    columns(causes.iter().take(ROWS_MAX).map(row), 1..2) + &omitted(causes.len())
}

fn omitted(rows: usize) -> String {
    if rows <= ROWS_MAX {
        return String::new();
    }
    format!("  ({} further lines are not shown; --verbose lists each key)\n", rows - ROWS_MAX)
}
