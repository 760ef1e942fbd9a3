//! Only voters campaign and lead (Thesis, §4.2.1).

use mainstay_raft::{Node, Role};

use crate::raft_sim::invariants::{Broken, Verdict};

pub(in crate::raft_sim) fn only_voters_campaign(node: &Node) -> Verdict {
    // A leader that is no longer a voter stays in office until its leader transfer completes.
    let leaves = node.role() == Role::Leader && node.transfer_target().is_some();
    let active = node.role() != Role::Follower && !leaves;
    must!(
        "only_voters_campaign",
        !active || node.conf_state().is_voter(node.id()),
        "{} is {:?} in {:?}",
        node.id(),
        node.role(),
        node.conf_state()
    );
    Ok(())
}
