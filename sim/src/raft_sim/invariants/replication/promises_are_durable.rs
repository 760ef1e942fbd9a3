//! A node sends a promise only when its disk holds what the promise is about (Raft, §5.1, "before
//! responding to RPCs"). For a vote, that is the vote and its term. For an acceptance, it is the
//! term and every entry up to the one named. `promises_survive` checks the same after a power loss,
//! but only chance brings that about.
//!
//! An acceptance may leave late, when its sender is already in another term. Then it no longer
//! binds the sender, because the log of the old term may be truncated by then.

use mainstay_raft::{AppendResponse, Envelope, Message};
use mainstay_types::LogPosition;

use crate::raft_sim::invariants::{Broken, Verdict};
use crate::raft_sim::world::Member;

/// Checks a message before the node sends it.
pub(in crate::raft_sim) fn promises_are_durable(member: &Member, envelope: &Envelope) -> Verdict {
    let (disk, term) = (&member.disk, envelope.term);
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
            // A torn hand-over may have left entries of a term on the disk, but not the hard state
            // beside them. After a restart, the node takes its term from the entries.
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
