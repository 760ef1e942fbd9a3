//! The term on disk never decreases, and the vote on disk never changes within a term (Raft, §5.1,
//! §5.2).

use mainstay_raft::HardState;
use mainstay_types::NodeId;

use crate::raft_sim::invariants::{Broken, Verdict};

/// Compares the hard state before and after a write or a power cut.
pub(in crate::raft_sim) fn hard_state_only_grows(
    id: NodeId,
    before: HardState,
    after: HardState,
) -> Verdict {
    let kept = after.term > before.term
        || (after.term == before.term && (before.vote.is_none() || after.vote == before.vote));
    must!("hard_state_only_grows", kept, "{id}: {before:?} → {after:?}");
    Ok(())
}
