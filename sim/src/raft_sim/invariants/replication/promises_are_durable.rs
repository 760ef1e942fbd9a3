//! A node sends a vote or an acknowledgement only once it is durable (Raft, §5.1, "before
//! responding to RPCs"). A vote needs the term and the vote on disk, and an acknowledgement needs
//! the term and all entries up to `matched`. `promises_survive` checks the same thing, but only if
//! a power cut happens to hit at the right moment.
//!
//! We ignore an acknowledgement that is sent after the node has moved to a later term, because the
//! entries may legitimately have been truncated by then.

use mainstay_raft::{AppendResponse, Envelope, Message};
use mainstay_types::LogPosition;

use crate::raft_sim::invariants::{Broken, Verdict};
use crate::raft_sim::world::Member;

pub(in crate::raft_sim) fn promises_are_durable(member: &Member, envelope: &Envelope) -> Verdict {
    let disk = &member.disk;
    let term = envelope.term;
    let hard = disk.hard;
    match envelope.message {
        Message::VoteResponse { granted: true } => must!(
            "promises_are_durable",
            hard.term > term || (hard.term == term && hard.vote == Some(envelope.to)),
            "{} gives {} its vote in {term}, but its disk has {hard:?}",
            member.id,
            envelope.to
        ),
        Message::AppendResponse(AppendResponse::Accept { matched }) => {
            let Some(node) = member.node.as_ref().filter(|node| node.term() == term) else {
                return Ok(());
            };
            let Some(matched_term) = node.term_at(matched) else { return Ok(()) };
            let position = LogPosition::new(matched, matched_term);
            // A torn write may have persisted a term's entries without the hard state. That
            // suffices, because a restarting node also derives its term from its last entry.
            let durable = hard.term.max(disk.last().term);
            must!(
                "promises_are_durable",
                durable >= term && disk.holds(position),
                "{} accepts {position} in {term}; on disk {hard:?}, {}",
                member.id,
                disk.last()
            );
        }
        _ => {}
    }
    Ok(())
}
