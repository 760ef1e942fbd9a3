//! State machine safety: all machines apply the same entry at the same index, and only committed
//! entries (Raft, figure 3).

use mainstay_types::NodeId;

use crate::raft_sim::invariants::{Broken, Oracle, Verdict};
use crate::raft_sim::machine::Machine;

/// Checks a machine that has applied an entry or was replaced by a snapshot.
pub(in crate::raft_sim) fn state_machine_safety(
    oracle: &mut Oracle,
    id: NodeId,
    machine: &Machine,
) -> Verdict {
    let position = machine.position;
    let slot = usize::try_from(position.index.get() - 1).expect("an index fits");
    let Some(committed) = oracle.committed.get_mut(slot) else {
        return Err(Broken {
            name: "state_machine_safety",
            detail: format!("{id} applies {position}, which is not committed"),
        });
    };
    let expected = *committed.machine.get_or_insert(machine.hash);
    must!(
        "state_machine_safety",
        committed.term == position.term && expected == machine.hash,
        "{id} applies {position}, but another node has applied something else there ({})",
        committed.term
    );
    Ok(())
}
