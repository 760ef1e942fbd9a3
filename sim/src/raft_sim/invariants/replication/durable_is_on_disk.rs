//! The disk holds every entry that its node takes to be durable. After a truncation or a snapshot,
//! other entries may stand at the same indexes. A report about the old log must not count for them.

use mainstay_raft::Node;
use mainstay_types::LogPosition;

use crate::raft_sim::disk::Disk;
use crate::raft_sim::invariants::{Broken, Verdict};

/// Checks a node after a step.
pub(in crate::raft_sim) fn durable_is_on_disk(node: &Node, disk: &Disk) -> Verdict {
    let index = node.persisted();
    let term = node.term_at(index);
    must!(
        "durable_is_on_disk",
        term.is_some_and(|term| disk.holds(LogPosition::new(index, term))),
        "{} believes that {index} of {term:?} is durable, but its disk ends with {}",
        node.id(),
        disk.last()
    );
    Ok(())
}
