//! All nodes go through the same sequence of configurations, and consecutive ones differ by at most
//! one voter, so that their quorums overlap (Thesis, §4.1, §4.3).

use mainstay_types::NodeId;

use crate::raft_sim::invariants::{Broken, Oracle, Verdict};
use crate::raft_sim::machine::Machine;

/// Checks a state machine that has just applied a membership change.
pub(in crate::raft_sim) fn config_chain(
    oracle: &mut Oracle,
    id: NodeId,
    machine: &Machine,
) -> Verdict {
    let index = machine.position.index;
    let (at, previous) = oracle.confs.range(..index).next_back().expect("there is an initial one");
    let meets = previous.voters.symmetric_difference(&machine.conf.voters).count() <= 1;
    must!("config_chain", meets, "{previous:?} at {at} and {:?} at {index}", machine.conf);
    let known = oracle.confs.entry(index).or_insert_with(|| machine.conf.clone());
    must!(
        "config_chain",
        *known == machine.conf,
        "{id} has {:?} at {index}, elsewhere {known:?}",
        machine.conf
    );
    Ok(())
}
