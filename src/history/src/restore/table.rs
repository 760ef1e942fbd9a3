//! Shows a plan with one line for each key.

use mainstay_kubernetes::Title;
use mainstay_kubernetes::restore::{Action, Entry};
use mainstay_shell::text::columns;
use mainstay_types::text::printable;

/// Formats a count with its noun, such as "1 key" or "2 keys".
pub(in super::super) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats the plan for restoring the plain keys `entries` from `revision`.
pub(super) fn text(entries: &[Entry], revision: i64) -> String {
    let unchanged = entries.iter().filter(|it| it.action == Action::Keep).count();
    let mut text = if unchanged == entries.len() {
        format!("No key of revision {revision} is missing.\n")
    } else {
        format!("The plan, from revision {revision}:\n{}", lines(entries.iter()))
    };
    if unchanged > 0 {
        text += &format!("Existing keys, which stay as they are: {unchanged}\n");
    }
    text
}

/// Formats one line for each entry, except for those that are as they should be.
pub(super) fn lines<'e>(entries: impl Iterator<Item = &'e Entry>) -> String {
    let mut rows: Vec<Row> = entries.filter_map(Row::of).collect();
    rows.sort();
    columns(rows.into_iter().map(|row| row.cells), 0..0)
}

/// A line of the plan. Those that need attention sort last, right above the confirmation prompt.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    attention: u8,
    is_cluster_wide: bool,
    cells: [String; 4],
}

impl Row {
    /// Returns `None` for an existing key that stays as it is.
    fn of(entry: &Entry) -> Option<Self> {
        let is_cluster_wide = entry.key().is_some_and(|key| key.home().is_none());
        let reason = entry.action.reason();
        let (attention, action, remark) = match &entry.action {
            Action::Keep => return None,
            Action::Put if entry.is_creation() => (0, "put back", remarks(entry, is_cluster_wide)),
            Action::Put => (0, "overwrite", remarks(entry, is_cluster_wide)),
            Action::Delete => (0, "delete", remarks(entry, is_cluster_wide)),
            Action::Unwanted | Action::Skip(_) => (1, "skip", printable(reason)),
            Action::LeaveOut(_) => (2, "leave out", printable(reason)),
        };
        let Title { kind, name } = entry.title();
        Some(Self {
            attention,
            is_cluster_wide,
            cells: [format!("  {action}"), kind, name, remark],
        })
    }
}

fn remarks(entry: &Entry, is_cluster_wide: bool) -> String {
    let remarks = [
        is_cluster_wide.then_some("cluster-wide"),
        entry.is_encrypted().then_some("encrypted"),
        (entry.kv.lease != 0).then_some("with its lease"),
    ];
    Vec::from_iter(remarks.into_iter().flatten()).join(", ")
}
