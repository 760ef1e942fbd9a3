//! A read sees everything that any node knew to be committed when the client asked
//! (linearizability; Thesis, §6.4).

use mainstay_types::{Index, NodeId};

use crate::raft_sim::invariants::{Broken, Verdict};

/// Checks a read that was served at `index`. When the client asked, `floor` was known to be
/// committed.
pub(in crate::raft_sim) fn reads_are_linearizable(
    id: NodeId,
    floor: Index,
    index: Index,
) -> Verdict {
    must!(
        "reads_are_linearizable",
        index >= floor,
        "{id} may read at {index}, but {floor} was committed when the client asked"
    );
    Ok(())
}
