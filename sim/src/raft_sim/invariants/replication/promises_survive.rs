//! The acknowledgements and votes that a node has sent survive a crash (Raft, §5.1).

use mainstay_types::{LogPosition, NodeId, Term};

use crate::raft_sim::disk::Disk;
use crate::raft_sim::invariants::{Broken, Verdict};

/// Checks `disk` after a power cut against the last entry that its node acknowledged and the last
/// vote that it granted.
pub(in crate::raft_sim) fn promises_survive(
    id: NodeId,
    disk: &Disk,
    accepted: LogPosition,
    voted: (Term, Option<NodeId>),
) -> Verdict {
    let base = disk.base;
    let last = disk.last();
    must!(
        "promises_survive",
        disk.holds(accepted),
        "{id} accepted {accepted}, holds {base}..{last}"
    );
    let (term, vote) = voted;
    let hard = disk.hard;
    let kept = vote.is_none() || hard.term > term || (hard.term == term && hard.vote == vote);
    must!("promises_survive", kept, "{id} voted {vote:?} in {term} and forgot it: {hard:?}");
    Ok(())
}
