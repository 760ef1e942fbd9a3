//! Leader completeness: a leader holds every entry committed in earlier terms (Raft, figure 3).

use mainstay_raft::Node;

use crate::storm::invariants::{Broken, Truth, Verdict};

/// Checks a node that has just become leader.
pub(in crate::storm) fn leader_completeness(truth: &Truth, node: &Node) -> Verdict {
    let mut index = truth.commit();
    while let Some(committed) = truth.committed_at(index)
        && committed.by >= node.term()
    {
        index = index.prev().unwrap_or_default();
    }
    let Some(committed) = truth.committed_at(index) else { return Ok(()) };
    // Trimmed entries were applied, and another check has seen them then.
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
