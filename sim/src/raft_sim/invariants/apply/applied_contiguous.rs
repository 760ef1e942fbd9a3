//! The core delivers each entry once, and leaves none out.

use mainstay_raft::Entry;
use mainstay_types::{Index, NodeId};

use crate::raft_sim::invariants::{Broken, Verdict};

/// Checks the entries that a driver receives after it was given everything up to `after`.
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
