//! A leader commits by counting replicas only for entries of its own term. Older entries are
//! committed indirectly, by a later entry (Raft, §5.4.2, figure 8).

use mainstay_raft::Node;

use crate::raft_sim::invariants::{Broken, Verdict};

/// Checks a leader whose commit index has just grown.
pub(in crate::raft_sim) fn commit_is_of_this_term(node: &Node) -> Verdict {
    let term = node.term_at(node.commit());
    must!(
        "commit_is_of_this_term",
        term.is_none_or(|term| term == node.term()),
        "{} leads {} and commits {} of {term:?}",
        node.id(),
        node.term(),
        node.commit()
    );
    Ok(())
}
