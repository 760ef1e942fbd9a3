//! A candidate requests votes only once its term, its own vote and its log are durable. Voters
//! compare their logs with the position in the request, so if the candidate could still lose that
//! tail, they might elect a leader with a shorter log (see the core's `election.rs`). We ignore a
//! request that is sent after the node has stopped campaigning in that term, since it can't elect
//! it.

use mainstay_raft::{Envelope, Message, Node, Role};

use crate::raft_sim::invariants::{Broken, Verdict};
use crate::raft_sim::world::Member;

pub(in crate::raft_sim) fn votes_are_asked_by_the_durable(
    member: &Member,
    envelope: &Envelope,
) -> Verdict {
    let Message::Vote { last, .. } = &envelope.message else { return Ok(()) };
    let id = envelope.from;
    let term = envelope.term;
    let hard = member.disk.hard;
    let stands = |node: &Node| node.role() == Role::Candidate && node.term() == term;
    if !member.node.as_ref().is_some_and(stands) {
        return Ok(());
    }
    must!(
        "votes_are_asked_by_the_durable",
        hard.term == term && hard.vote == Some(id) && member.disk.holds(*last),
        "{id} asks for votes in {term} with {last}, but its disk has {hard:?}, {}",
        member.disk.last()
    );
    Ok(())
}
