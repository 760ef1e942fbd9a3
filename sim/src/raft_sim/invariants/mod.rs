//! Raft's safety properties, one per file, each with its source. [`Oracle`] holds the global
//! history that they are checked against, which no node can see.
//!
//! In citations, *Raft* is Ongaro & Ousterhout, "In Search of an Understandable Consensus
//! Algorithm" (extended version, 2014), and *Thesis* is Ongaro's dissertation of the same year.
//!
//! Each property must also be listed in `sim/src/invariants/catalogue.rs`, under its file's name.

/// Like `assert!`, but returns a [`Broken`] with the property's name instead of panicking.
macro_rules! must {
    ($name:literal, $holds:expr, $($detail:tt)+) => {
        if !$holds {
            return Err(Broken { name: $name, detail: format!($($detail)+) });
        }
    };
}

mod apply;
mod election;
mod replication;

use std::collections::BTreeMap;

use mainstay_raft::ConfState;
use mainstay_types::{Index, NodeId, Term};

pub(super) use self::apply::applied_contiguous::applied_contiguous;
pub(super) use self::apply::config_chain::config_chain;
pub(super) use self::apply::configuration_is_the_applied_one::configuration_is_the_applied_one;
pub(super) use self::apply::machine_is_not_ahead::machine_is_not_ahead;
pub(super) use self::apply::one_change_at_a_time::one_change_at_a_time;
pub(super) use self::apply::reads_are_linearizable::reads_are_linearizable;
pub(super) use self::apply::state_machine_safety::state_machine_safety;
pub(super) use self::election::campaigns_can_win::campaigns_can_win;
pub(super) use self::election::leader_completeness::leader_completeness;
pub(super) use self::election::no_message_from_a_later_term::no_message_from_a_later_term;
pub(super) use self::election::one_leader_per_term::one_leader_per_term;
pub(super) use self::election::one_vote_per_term::one_vote_per_term;
pub(super) use self::election::only_voters_campaign::only_voters_campaign;
pub(super) use self::election::term_only_grows::term_only_grows;
pub(super) use self::election::transfer_takes_no_commands::transfer_takes_no_commands;
pub(super) use self::election::votes_are_asked_by_the_durable::votes_are_asked_by_the_durable;
pub(super) use self::replication::appends_are_earned::{appends_are_earned, note_heard};
pub(super) use self::replication::commits_agree::commits_agree;
pub(super) use self::replication::durable_is_on_disk::durable_is_on_disk;
pub(super) use self::replication::hard_state_only_grows::hard_state_only_grows;
pub(super) use self::replication::leader_append_only::leader_append_only;
pub(super) use self::replication::log_matching::log_matching;
pub(super) use self::replication::promises_are_durable::promises_are_durable;
pub(super) use self::replication::promises_survive::promises_survive;
use super::machine::{Machine, mix};

/// What an omniscient observer has seen of all nodes so far.
#[derive(Debug, Default)]
pub(super) struct Oracle {
    /// The leader of each term.
    leaders: BTreeMap<Term, NodeId>,
    /// The vote of each node in each term.
    votes: BTreeMap<(NodeId, Term), NodeId>,
    /// For every entry ever written: the term of its predecessor, and its digest.
    written: BTreeMap<(Index, Term), (Term, u64)>,
    /// Every committed entry. Element 0 is index 1.
    committed: Vec<Committed>,
    /// The configuration after each membership change, by the change's index.
    confs: BTreeMap<Index, ConfState>,
    /// The appends that each leader has sent to each peer.
    flows: replication::appends_are_earned::Flows,
    /// What was committed when each node first requested pre-votes for a term.
    asked: election::campaigns_can_win::Asked,
}

#[derive(Clone, Copy, Debug)]
struct Committed {
    term: Term,
    /// The term of the leader that committed it.
    by: Term,
    /// The state machine's hash after this entry, once any node has applied it.
    machine: Option<u64>,
}

/// A violated property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    /// The property's name, which for an invariant is also its function's name.
    pub name: &'static str,
    /// The values that were observed.
    pub detail: String,
}

type Verdict = Result<(), Broken>;

impl Oracle {
    /// Starts with the bootstrap entry committed.
    pub(super) fn new(bootstrap: &Machine) -> Self {
        let mut oracle = Self::default();
        let first = Committed {
            term: bootstrap.position.term,
            by: bootstrap.position.term,
            machine: Some(bootstrap.hash),
        };
        oracle.committed.push(first);
        oracle.confs.insert(bootstrap.position.index, bootstrap.conf.clone());
        oracle
    }

    /// Returns the highest index that any node has committed. The bootstrap entry has index 1.
    pub(super) fn commit(&self) -> Index {
        Index(u64::try_from(self.committed.len()).expect("a length fits 64 bits"))
    }

    fn committed_at(&self, index: Index) -> Option<&Committed> {
        self.committed.get(usize::try_from(index.get().checked_sub(1)?).ok()?)
    }

    /// Returns the state machine's hash after `index`, if any node has applied it.
    pub(super) fn machine_at(&self, index: Index) -> Option<u64> {
        self.committed_at(index)?.machine
    }
}

/// Hashes the whole committed history, for the run's hash.
pub(super) fn fingerprint(oracle: &Oracle) -> u64 {
    oracle.committed.iter().fold(0, |h, c| mix(mix(h, c.term.get()), c.machine.unwrap_or(0)))
}

#[cfg(all(test, madsim))]
mod tests {
    use crate::invariants::catalogue::CHECKS;

    #[test]
    fn a_file_holds_the_property_that_it_is_named_after_and_no_other() {
        for (path, text) in crate::sources("src/raft_sim/invariants") {
            let file = path.file_stem().and_then(|stem| stem.to_str()).expect("a name in ASCII");
            if file == "mod" {
                continue;
            }
            assert!(
                CHECKS.iter().any(|check| check.name == file),
                "{file} is not in the catalogue"
            );
            let words: String = text.split_whitespace().collect();
            for before in ["must!(\"", "Broken{name:\""] {
                for rest in words.split(before).skip(1) {
                    let name = rest.split('"').next();
                    assert_eq!(name, Some(file), "{file} judges something else");
                }
            }
        }
    }
}
