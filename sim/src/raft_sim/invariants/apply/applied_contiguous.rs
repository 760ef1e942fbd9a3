//! The core delivers each committed entry exactly once, in order and without gaps.

use mainstay_raft::Entry;
use mainstay_types::{Index, NodeId};

use crate::raft_sim::invariants::{Broken, Verdict};

/// Checks newly delivered `entries`. `after` is the last index delivered before them.
pub(in crate::raft_sim) fn applied_contiguous(
    id: NodeId,
    after: Index,
    entries: &[Entry],
) -> Verdict {
    let mut last = after;
    for entry in entries {
        let next = last.next();
        must!(
            "applied_contiguous",
            entry.index == next,
            "{id} is given {} after {last}",
            entry.index
        );
        last = next;
    }
    Ok(())
}
