//! A state machine never gets ahead of its node's commit index, and the core's applied index never
//! gets ahead of the state machine (Raft, figure 2, "lastApplied"; §5.3).

use mainstay_raft::Node;

use crate::raft_sim::invariants::{Broken, Verdict};
use crate::raft_sim::machine::Machine;

pub(in crate::raft_sim) fn machine_is_not_ahead(node: &Node, machine: &Machine) -> Verdict {
    must!(
        "machine_is_not_ahead",
        machine.position.index <= node.commit() && node.applied() <= machine.position.index,
        "{}: the commit index is {}, the core has delivered {}, and the machine is at {}",
        node.id(),
        node.commit(),
        node.applied(),
        machine.position
    );
    Ok(())
}
