//! All nodes commit the same entry at the same index, and the first to commit it is a leader (Raft,
//! §5.3; state machine safety, figure 3).

use mainstay_raft::{Node, Role};
use mainstay_types::Index;

use super::commit_is_durable::commit_is_durable;
use super::commit_is_of_this_term::commit_is_of_this_term;
use super::commit_only_grows::commit_only_grows;
use crate::raft_sim::invariants::{Broken, Committed, Oracle, Verdict};
use crate::raft_sim::world::Members;

/// Checks a node after a step, and runs the other `commit_*` checks too. `before` is its commit
/// index before the step.
pub(in crate::raft_sim) fn commits_agree(
    oracle: &mut Oracle,
    node: &Node,
    before: Index,
    members: &Members,
) -> Verdict {
    commit_only_grows(node, before)?;
    let commit = node.commit();
    let mut index = before;
    while index < commit {
        index = index.next();
        let Some(term) = node.term_at(index) else { continue };
        if let Some(known) = oracle.committed_at(index) {
            let same = known.term == term;
            must!(
                "commits_agree",
                same,
                "{} commits {index}@{term}, elsewhere {}",
                node.id(),
                known.term
            );
        } else {
            must!(
                "commits_agree",
                node.role() == Role::Leader,
                "{} is the first to commit {index}@{term}, but is not the leader",
                node.id()
            );
            oracle.committed.push(Committed { term, by: node.term(), machine: None });
        }
    }
    if commit > before && node.role() == Role::Leader {
        commit_is_of_this_term(node)?;
        commit_is_durable(node, members)?;
    }
    Ok(())
}
