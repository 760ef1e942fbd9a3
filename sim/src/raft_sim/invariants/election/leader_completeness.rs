//! Leader completeness: a leader holds every entry committed in earlier terms (Raft, figure 3).

use mainstay_raft::Node;

use crate::raft_sim::invariants::{Broken, Oracle, Verdict};

/// Checks a node that has just become leader.
pub(in crate::raft_sim) fn leader_completeness(oracle: &Oracle, node: &Node) -> Verdict {
    let mut index = oracle.commit();
    while let Some(committed) = oracle.committed_at(index)
        && committed.by >= node.term()
    {
        index = index.prev().unwrap_or_default();
    }
    let Some(committed) = oracle.committed_at(index) else { return Ok(()) };
    // A trimmed entry has been applied, so `state_machine_safety` has already checked it.
    let held = index <= node.base().index || node.term_at(index) == Some(committed.term);
    must!(
        "leader_completeness",
        held,
        "{} leads {} without {index}@{} committed in {}",
        node.id(),
        node.term(),
        committed.term,
        committed.by
    );
    Ok(())
}
