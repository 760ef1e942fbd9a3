//! A node votes at most once per term, even across a power cut. Requesting votes counts as voting
//! for itself (Raft, §5.2; figure 2, "votedFor").

use mainstay_raft::{Envelope, Message};

use crate::raft_sim::invariants::{Broken, Oracle, Verdict};

pub(in crate::raft_sim) fn one_vote_per_term(oracle: &mut Oracle, envelope: &Envelope) -> Verdict {
    let id = envelope.from;
    let term = envelope.term;
    let vote = match envelope.message {
        Message::VoteResponse { granted: true } => envelope.to,
        Message::Vote { .. } => id,
        _ => return Ok(()),
    };
    let first = *oracle.votes.entry((id, term)).or_insert(vote);
    must!("one_vote_per_term", first == vote, "{id} votes for {first} and {vote} in {term}");
    Ok(())
}
