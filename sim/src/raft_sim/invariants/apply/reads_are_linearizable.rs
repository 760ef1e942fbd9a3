//! A read sees every entry that any node had committed when the read was issued (linearizability;
//! Thesis, §6.4).

use mainstay_types::{Index, NodeId};

use crate::raft_sim::invariants::{Broken, Verdict};

/// Checks a read served at `index`. `floor` was the cluster-wide commit index when it was issued.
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
