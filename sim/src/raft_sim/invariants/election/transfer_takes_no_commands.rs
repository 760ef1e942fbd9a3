//! While a leader transfers its leadership, it accepts no commands (Thesis, §3.10).

use mainstay_raft::{Node, Payload, Role};
use mainstay_types::{Index, NodeId};

use crate::raft_sim::invariants::{Broken, Verdict};

/// Checks a node after a step. `before` and `last` are its transfer target and last index before
/// the step.
pub(in crate::raft_sim) fn transfer_takes_no_commands(
    node: &Node,
    before: Option<NodeId>,
    last: Index,
) -> Verdict {
    if before.is_none() || node.transfer_target() != before || node.role() != Role::Leader {
        return Ok(());
    }
    let mut index = last;
    while index < node.last().index {
        index = index.next();
        let entry = node.entry_at(index);
        let command = entry.is_some_and(|entry| matches!(entry.payload, Payload::Command(_)));
        let id = node.id();
        must!(
            "transfer_takes_no_commands",
            !command,
            "{id} accepts {index} while it hands over to {before:?}"
        );
    }
    Ok(())
}
