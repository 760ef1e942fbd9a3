//! Every entry that the core considers persisted is really on disk. The risk is a write that
//! completes after a truncation or snapshot: it must not count for the new entries at the same
//! indexes.

use mainstay_raft::Node;
use mainstay_types::LogPosition;

use crate::raft_sim::disk::Disk;
use crate::raft_sim::invariants::{Broken, Verdict};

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
