//! A running node's term never decreases (Raft, §5.1). `hard_state_only_grows` covers the term on
//! disk.

use mainstay_raft::Node;
use mainstay_types::Term;

use crate::raft_sim::invariants::{Broken, Verdict};

/// Checks a node after a step. `before` is its term before the step.
pub(in crate::raft_sim) fn term_only_grows(node: &Node, before: Term) -> Verdict {
    must!("term_only_grows", node.term() >= before, "{}: {before} → {}", node.id(), node.term());
    Ok(())
}
