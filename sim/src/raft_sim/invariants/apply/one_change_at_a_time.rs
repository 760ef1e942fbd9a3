//! A leader appends a membership change only after it has applied all earlier changes in its log
//! and has committed an entry of its term (Thesis, §4.1; Ongaro on raft-dev, July 2015).

use mainstay_raft::{Entry, Node, Payload, Role};
use mainstay_types::Index;

use crate::raft_sim::invariants::{Broken, Verdict};

/// Checks `entries` that a node is about to persist. `last_change` is the index of the last
/// membership change before them.
pub(in crate::raft_sim) fn one_change_at_a_time(
    node: &Node,
    entries: &[Entry],
    last_change: Index,
) -> Verdict {
    let mut last_change = last_change;
    for entry in entries {
        let Payload::ConfChange(_) = &entry.payload else { continue };
        if node.role() != Role::Leader || entry.term != node.term() {
            continue;
        }
        must!(
            "one_change_at_a_time",
            last_change <= node.applied(),
            "{} appends a change at {}, but the one at {last_change} is not applied yet",
            node.id(),
            entry.index
        );
        let committed = node.term_at(node.commit()) == Some(node.term());
        must!(
            "one_change_at_a_time",
            committed,
            "{} appends a change at {}, but has not committed an entry of {} yet",
            node.id(),
            entry.index,
            node.term()
        );
        last_change = entry.index;
    }
    Ok(())
}
