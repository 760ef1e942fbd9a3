//! Leader append-only: a leader never overwrites or deletes an entry of its log; it only appends
//! (Raft, figure 3).

use mainstay_raft::{Node, Role};
use mainstay_types::{LogPosition, Term};

use crate::raft_sim::invariants::{Broken, Verdict};

/// Checks a node after a step. Before the step, its log ended at `last`, and `led` is the term that
/// it led, if any.
pub(in crate::raft_sim) fn leader_append_only(
    node: &Node,
    led: Option<Term>,
    last: LogPosition,
) -> Verdict {
    if node.role() != Role::Leader || led != Some(node.term()) {
        return Ok(());
    }
    // By log matching, a node that still holds the last entry still holds all entries before it.
    must!(
        "leader_append_only",
        node.last().index >= last.index && node.term_at(last.index) == Some(last.term),
        "{} leads {}, and its log ended at {last} before and at {} now",
        node.id(),
        node.term(),
        node.last()
    );
    Ok(())
}
