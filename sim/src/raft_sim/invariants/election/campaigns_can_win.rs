//! A pre-vote keeps terms from growing without need: a node begins a term only if its log is good
//! enough to win it. So its log holds everything that was committed when the node began to ask
//! (Thesis, §9.6). Otherwise each such campaign costs the cluster an election that nobody can win.

use std::collections::BTreeMap;

use mainstay_raft::{Node, Role};
use mainstay_types::{LogPosition, NodeId, Term};

use crate::raft_sim::invariants::{Broken, Oracle, Verdict};

/// The questions of each node for each term that it wanted to begin.
pub(in crate::raft_sim) type Asked = BTreeMap<(NodeId, Term), Question>;

/// What was true when a node asked for pre-votes.
#[derive(Debug)]
pub(in crate::raft_sim) struct Question {
    /// The last committed position at the first question.
    committed: LogPosition,
    /// The end of the longest log that the node has asked with.
    longest: LogPosition,
}

/// Checks a node whose role or term has changed in a step. `before` is its role before the step.
///
/// Some voter of every majority held the committed entry, and that voter rejects everybody who
/// lacks it. Two campaigns are not judged: one that an old leader asked for, because it needs no
/// pre-votes, and one of a node that has lost the end of its log in a crash, because a late yes may
/// be about the log before it.
pub(in crate::raft_sim) fn campaigns_can_win(
    oracle: &mut Oracle,
    node: &Node,
    was: Role,
) -> Verdict {
    let (id, term, last) = (node.id(), node.term(), node.last());
    if node.role() == Role::PreCandidate {
        let index = oracle.commit();
        let committed = oracle.committed_at(index).expect("the commit index is within");
        let committed = LogPosition::new(index, committed.term);
        // NB: The first question counts, because a late response to it counts too.
        let first = Question { committed, longest: last };
        let question = oracle.asked.entry((id, term.next())).or_insert(first);
        question.longest = question.longest.max(last);
    }
    if was == Role::PreCandidate
        && node.role() == Role::Candidate
        && let Some(Question { committed, longest }) = oracle.asked.get(&(id, term))
        && last >= *longest
    {
        must!(
            "campaigns_can_win",
            last >= *committed,
            "{id} begins {term} with {last}, but {committed} was committed before it asked"
        );
    }
    Ok(())
}
