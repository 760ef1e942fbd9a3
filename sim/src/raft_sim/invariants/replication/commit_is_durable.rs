//! A leader commits an entry only when it is durable on a quorum of the leader's configuration. The
//! leader counts itself only once its own write has completed (Raft, §5.3).

use mainstay_raft::{Node, Tally, tally};
use mainstay_types::{LogPosition, NodeId};

use crate::raft_sim::invariants::{Broken, Verdict};
use crate::raft_sim::world::Members;

/// Checks a leader whose commit index has just grown.
pub(in crate::raft_sim) fn commit_is_durable(node: &Node, members: &Members) -> Verdict {
    let index = node.commit();
    let Some(term) = node.term_at(index) else { return Ok(()) };
    let position = LogPosition::new(index, term);
    let on_disk =
        |id: NodeId| Some(members.get(&id).is_some_and(|member| member.disk.holds(position)));
    must!(
        "commit_is_durable",
        tally(node.conf_state(), on_disk) == Tally::Won,
        "{} commits {position}, which is not on a quorum of {:?}",
        node.id(),
        node.conf_state()
    );
    Ok(())
}
