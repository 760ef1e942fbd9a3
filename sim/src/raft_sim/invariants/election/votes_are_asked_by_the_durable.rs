//! A node asks for votes only when its term, its vote and its log are durable. Voters compare their
//! logs with the log that the question names. If the end of that log were lost, they would elect a
//! leader with a shorter log (see the docs of the core's `election.rs`). A question that leaves
//! late, when the node no longer campauthenticates that term, cannot elect anybody.

use mainstay_raft::{Envelope, Message, Node, Role};

use crate::raft_sim::invariants::{Broken, Verdict};
use crate::raft_sim::world::Member;

/// Checks a message before the node sends it.
pub(in crate::raft_sim) fn votes_are_asked_by_the_durable(
    member: &Member,
    envelope: &Envelope,
) -> Verdict {
    let Message::Vote { last, .. } = &envelope.message else { return Ok(()) };
    let (id, term, hard) = (envelope.from, envelope.term, member.disk.hard);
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
