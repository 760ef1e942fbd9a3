//! Election safety: at most one leader in a term (Raft, figure 3).

use mainstay_raft::{Node, Role};

use crate::raft_sim::invariants::{Broken, Oracle, Verdict};

pub(in crate::raft_sim) fn one_leader_per_term(oracle: &mut Oracle, node: &Node) -> Verdict {
    if node.role() != Role::Leader {
        return Ok(());
    }
    let first = *oracle.leaders.entry(node.term()).or_insert(node.id());
    must!(
        "one_leader_per_term",
        first == node.id(),
        "{first} and {} in {}",
        node.id(),
        node.term()
    );
    Ok(())
}
