//! Shows the plan to the user.

use mainstay_kubernetes::undelete::{Action, Entry};
use mainstay_metrics::stats::units::printable;

use crate::ctl::text::columns;

/// Formats a count with its noun, such as "1 key" or "2 keys".
pub(super) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats the plan for restoring `entries` from `revision` as a table. `noun` is "key" or
/// "object".
pub(super) fn text(entries: &[Entry], revision: i64, noun: &str) -> String {
    let mut rows = Vec::new();
    let mut unchanged = 0;
    for entry in entries {
        let is_wide = entry.key().is_some_and(|it| it.home().is_none());
        let (order, action, remark) = match &entry.action {
            Action::Skip(reason) if reason.is_empty() => {
                unchanged += 1;
                continue;
            }
            Action::Put(revision) => {
                let remarks = [
                    is_wide.then_some("cluster-wide"),
                    entry.is_encrypted().then_some("encrypted"),
                    (entry.kv.lease != 0).then_some("with its lease"),
                ];
                (
                    0,
                    if *revision == 0 { "put back" } else { "overwrite" },
                    remarks.into_iter().flatten().collect::<Vec<_>>().join(", "),
                )
            }
            Action::Skip(reason) => (1, "skip", printable(reason)),
            Action::LeaveOut(reason) => (2, "leave out", printable(reason)),
        };
        let (kind, name) = entry.title();
        // Sort the rows that need attention last, right above the confirmation prompt.
        rows.push(((order, is_wide), [format!("  {action}"), kind, name, remark]));
    }
    rows.sort();
    let mut text = match rows.is_empty() {
        true => format!("No {noun} of revision {revision} is missing.\n"),
        false => format!(
            "The plan, from revision {revision}:\n{}",
            columns(rows.into_iter().map(|(_, row)| row), 0..0)
        ),
    };
    text.extend(
        (unchanged > 0).then(|| format!("Existing {noun}s, which stay as they are: {unchanged}\n")),
    );
    text
}
