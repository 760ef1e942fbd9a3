//! A running node's commit index never decreases (Raft, §5.3).

use mainstay_raft::Node;
use mainstay_types::Index;

use crate::raft_sim::invariants::{Broken, Verdict};

/// Checks a node after a step. `before` is its commit index before the step.
pub(in crate::raft_sim) fn commit_only_grows(node: &Node, before: Index) -> Verdict {
    let commit = node.commit();
    must!("commit_only_grows", commit >= before, "{}: {before} → {commit}", node.id());
    Ok(())
}
