//! Shows a plan: it sums up the routine by resource, and names each dangerous write and each key
//! that stays broken.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_kubernetes::restore::{Action, Entry, ONLY_BY_NAME, notice};
use mainstay_shell::text::columns;
use mainstay_types::text::printable;

use super::super::du::prefix_of;
use super::super::shown;
use super::{counted, table};

/// The most lines in one table. That is enough for all resources of a usual cluster.
const ROWS_MAX: usize = 80;

/// How many names a line of skipped keys or of volumes shows.
const EXAMPLES: usize = 2;

/// `protected` has the volumes that get the policy `Retain`, and `noun` is "key" or "object".
pub(super) fn text(entries: &[Entry], protected: &[Entry], revision: i64, noun: &str) -> String {
    let mut writes = BTreeMap::<String, Writes>::new();
    let mut skipped = BTreeMap::<&str, Keys>::new();
    let mut notices = BTreeMap::<String, Vec<&Entry>>::new();
    let mut unnamed = Vec::new();
    for entry in entries {
        match &entry.action {
            Action::Put | Action::Delete => writes.entry(group_of(entry)).or_default().add(entry),
            Action::Skip(reason) if reason == ONLY_BY_NAME => unnamed.push(entry),
            Action::Skip(_) | Action::Unwanted => {
                skipped.entry(entry.action.reason()).or_default().add(entry);
            }
            Action::Keep | Action::LeaveOut(_) => {}
        }
        if let Some(notice) = notice(entry) {
            notices.entry(notice).or_default().push(entry);
        }
    }

    let mut text = if writes.is_empty() {
        format!("No {noun} needs a write to go back to revision {revision}.\n")
    } else {
        format!("The plan, back to revision {revision}:\n{}", write_table(&writes))
    };
    if !protected.is_empty() {
        let mut volumes = Keys::default();
        protected.iter().for_each(|volume| volumes.add(volume));
        let count = counted(volumes.count, "volume");
        text += &format!("First, the policy Retain protects {count}: {}\n", volumes.examples());
    }
    if !skipped.is_empty() {
        text += &format!("These {noun}s stay as they are:\n{}", cause_table(&skipped));
    }
    if !notices.is_empty() {
        text += "Check these writes:\n";
    }
    for (notice, entries) in notices {
        text += &format!("  {}: {}\n", names(&entries), printable(&notice));
    }
    if !unnamed.is_empty() {
        text += &format!("These stay missing unless you name them:\n  {}\n", names(&unnamed));
    }
    if entries.iter().any(Entry::is_left_out) {
        let lines = table::lines(entries.iter().filter(|it| it.is_left_out()));
        text += &format!("These {noun}s cannot go back:\n{lines}");
    }
    text
}

/// Names all `objects`, as in `secrets shop/a, shop/b`.
fn names(objects: &[&Entry]) -> String {
    let each = |same: &[&Entry]| {
        let names = Vec::from_iter(same.iter().map(|it| it.title().name));
        format!("{} {}", group_of(same[0]), names.join(", "))
    };
    Vec::from_iter(objects.chunk_by(|a, b| group_of(a) == group_of(b)).map(each)).join("; ")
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
    groups: BTreeSet<String>,
    examples: Vec<String>,
}

impl Keys {
    fn add(&mut self, entry: &Entry) {
        self.count += 1;
        self.groups.insert(group_of(entry));
        if self.examples.len() < EXAMPLES {
            self.examples.push(entry.title().name);
        }
    }

    fn examples(&self) -> String {
        self.examples.join(", ") + if self.count > EXAMPLES { ", …" } else { "" }
    }
}

/// The created, the changed and the deleted keys of one group.
#[derive(Default)]
struct Writes([Keys; 3]);

impl Writes {
    fn add(&mut self, entry: &Entry) {
        let Self([created, changed, deleted]) = self;
        match entry.action {
            Action::Delete => deleted.add(entry),
            _ if entry.is_creation() => created.add(entry),
            _ => changed.add(entry),
        }
    }
}

fn write_table(writes: &BTreeMap<String, Writes>) -> String {
    let row = |name: &str, counts: [usize; 3], examples: String| {
        let [created, changed, deleted] = counts.map(|count| count.to_string());
        [format!("  {name}"), created, changed, deleted, examples]
    };
    let mut rows =
        vec![["  RESOURCE", "CREATE", "CHANGE", "DELETE", "EXAMPLES"].map(str::to_owned)];
    let mut totals = [0; 3];
    for (group, Writes(kinds)) in writes {
        let mut examples = Vec::new();
        for ((keys, mark), total) in kinds.iter().zip(["+", "~", "-"]).zip(&mut totals) {
            *total += keys.count;
            examples.extend(keys.examples.first().map(|name| format!("{mark}{name}")));
        }
        if rows.len() <= ROWS_MAX {
            rows.push(row(group, kinds.each_ref().map(|keys| keys.count), examples.join("  ")));
        }
    }
    rows.push(row("total", totals, String::new()));
    let mut text = columns(rows.into_iter(), 1..4);
    if writes.len() > ROWS_MAX {
        let more = writes.len() - ROWS_MAX;
        text += &format!("  ({more} further lines are not shown; --verbose lists each key)\n");
    }
    text
}

/// `causes` has the keys by the reason why they stay.
fn cause_table(causes: &BTreeMap<&str, Keys>) -> String {
    let row = |(reason, keys): (&&str, &Keys)| {
        let groups = Vec::from_iter(keys.groups.iter().take(EXAMPLES + 1).map(String::as_str));
        let dots = if keys.groups.len() > groups.len() { ", …" } else { "" };
        let groups = format!("  {}{dots}", groups.join(", "));
        [groups, keys.count.to_string(), printable(reason), keys.examples()]
    };
    columns(causes.iter().map(row), 1..2)
}
