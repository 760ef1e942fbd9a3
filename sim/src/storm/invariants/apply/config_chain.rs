//! Configurations form one chain, and the quorums of two neighbours always overlap (Thesis, §4.1, §4.3).

use mainstay_types::NodeId;

use crate::storm::invariants::{Broken, Truth, Verdict};
use crate::storm::machine::Machine;

/// Checks a machine that has applied a change.
pub(in crate::storm) fn config_chain(truth: &mut Truth, id: NodeId, machine: &Machine) -> Verdict {
    let index = machine.position.index;
    let (at, previous) = truth.confs.range(..index).next_back().expect("there is a founding one");
    let meets = previous.voters.symmetric_difference(&machine.conf.voters).count() <= 1;
    must!("config_chain", meets, "{previous:?} at {at} and {:?} at {index}", machine.conf);
    let known = truth.confs.entry(index).or_insert_with(|| machine.conf.clone());
    must!(
        "config_chain",
        *known == machine.conf,
        "{id} has {:?} at {index}, elsewhere {known:?}",
        machine.conf
    );
    Ok(())
}
