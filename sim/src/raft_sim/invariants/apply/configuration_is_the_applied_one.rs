//! The core's configuration equals the state machine's whenever both are at the same applied index.

use mainstay_raft::Node;

use crate::raft_sim::invariants::{Broken, Verdict};
use crate::raft_sim::machine::Machine;

pub(in crate::raft_sim) fn configuration_is_the_applied_one(
    node: &Node,
    machine: &Machine,
) -> Verdict {
    must!(
        "configuration_is_the_applied_one",
        node.applied() != machine.position.index || *node.conf_state() == machine.conf,
        "{}: {:?}, applied {:?}",
        node.id(),
        node.conf_state(),
        machine.conf
    );
    Ok(())
}
