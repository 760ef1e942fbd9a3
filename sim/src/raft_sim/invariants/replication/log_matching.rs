//! Log matching: index and term identify an entry and everything before it (Raft, figure 3). The
//! check runs when entries are handed to a disk. Each entry names the term of the one before, so
//! equality also holds for all earlier entries.

use mainstay_raft::{Entry, Node};

use crate::raft_sim::invariants::{Broken, Oracle, Verdict};
use crate::raft_sim::machine::digest;

/// Checks entries that a node hands to its disk.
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
