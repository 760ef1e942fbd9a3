//! Log matching: an index and a term identify an entry and everything before it (Raft, figure 3).
//! We compare each entry's content and its predecessor's term across nodes, which by induction
//! covers all earlier entries.

use mainstay_raft::{Entry, Node};

use crate::raft_sim::invariants::{Broken, Oracle, Verdict};
use crate::raft_sim::machine::digest;

/// Checks `entries` that a node is about to persist.
pub(in crate::raft_sim) fn log_matching(
    oracle: &mut Oracle,
    node: &Node,
    entries: &[Entry],
) -> Verdict {
    let Some(first) = entries.first() else { return Ok(()) };
    let before = first.index.prev().and_then(|index| node.term_at(index));
    let mut before = before.unwrap_or_default();
    for entry in entries {
        let seen = (before, digest(entry));
        let known = *oracle.written.entry((entry.index, entry.term)).or_insert(seen);
        must!(
            "log_matching",
            known == seen,
            "{} has {} after {}, but on another node it comes after {} (or has another content)",
            node.id(),
            entry.position(),
            before,
            known.0
        );
        before = entry.term;
    }
    Ok(())
}
