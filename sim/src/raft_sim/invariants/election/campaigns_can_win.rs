//! With pre-vote, a node starts a new term only if its log is up to date enough to win: it must
//! hold everything that was committed when it first requested pre-votes (Thesis, §9.6). Otherwise
//! the campaign would force an election that it can't win.

use std::collections::BTreeMap;

use mainstay_raft::{Node, Role};
use mainstay_types::{LogPosition, NodeId, Term};

use crate::raft_sim::invariants::{Broken, Oracle, Verdict};

/// Pre-vote rounds, by node and by the term that the node wanted to start.
pub(in crate::raft_sim) type Asked = BTreeMap<(NodeId, Term), PreVoteRound>;

/// What we know about one node's pre-vote requests for one term.
#[derive(Debug)]
pub(in crate::raft_sim) struct PreVoteRound {
    /// The last committed position at the time of the first request.
    committed: LogPosition,
    /// The highest log position that any of the requests advertised.
    longest: LogPosition,
}

/// Checks a node whose role or term has just changed. `was` is its previous role.
///
/// The property holds because every majority includes a voter with the committed entry, who refuses
/// a pre-vote to any node without it. We exempt two cases: a leader transfer, which skips pre-vote,
/// and a node that lost the tail of its log in a crash, since a delayed grant may refer to the
/// longer log.
pub(in crate::raft_sim) fn campaigns_can_win(
    oracle: &mut Oracle,
    node: &Node,
    was: Role,
) -> Verdict {
    let id = node.id();
    let term = node.term();
    let last = node.last();
    if node.role() == Role::PreCandidate {
        let index = oracle.commit();
        let committed = oracle.committed_at(index).expect("the commit index is within");
        let committed = LogPosition::new(index, committed.term);
        // Compare against the first request, because a delayed response to it still counts.
        let first = PreVoteRound { committed, longest: last };
        let round = oracle.asked.entry((id, term.next())).or_insert(first);
        round.longest = round.longest.max(last);
    }
    if was == Role::PreCandidate
        && node.role() == Role::Candidate
        && let Some(PreVoteRound { committed, longest }) = oracle.asked.get(&(id, term))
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
