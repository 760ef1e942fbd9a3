//! A message never carries a higher term than its sender has (Raft, §5.1; the docs of the core's
//! `message.rs`).

use mainstay_raft::Envelope;

use crate::raft_sim::invariants::{Broken, Verdict};
use crate::raft_sim::world::Member;

pub(in crate::raft_sim) fn no_message_from_a_later_term(
    member: &Member,
    envelope: &Envelope,
) -> Verdict {
    let Some(node) = &member.node else { return Ok(()) };
    must!(
        "no_message_from_a_later_term",
        envelope.term <= node.term(),
        "{} in {} says {} in {}",
        member.id,
        node.term(),
        envelope.message.name(),
        envelope.term
    );
    Ok(())
}
