//! The members of a cluster. A [`ConfState`] is a configuration, and a [`ConfChange`] turns one
//! configuration into the next.
//!
//! *Voters* count for elections and commits. *Learners* receive the log, but they do not count.
//!
//! A change concerns one member. So the old and the new set of voters differ by at most one.
//! Therefore, a majority of the old set and a majority of the new one always have a member in
//! common (Ongaro 2014, §4.1). As in etcd, no request changes several members at once, so there is
//! no joint consensus.
//!
//! A change takes effect when it is *applied*, not when it is appended. etcd does the same. This is
//! safe only because of two rules. A leader proposes no change while an earlier one may be
//! unapplied (`node/membership.rs`). A node does not campaign while it has a committed change to
//! apply (`node/election.rs`).
//!
//! - No member is a voter and a learner at the same time.
//! - A change never leaves a configuration without voters.

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_types::NodeId;

/// A membership change as it is stored in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfChange {
    /// The change of the configuration.
    pub kind: ConfChangeKind,
    /// Data for the state machine: the record of the member and the id of the request. The core
    /// does not interpret it.
    pub context: Bytes,
}

/// What a membership change does to the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfChangeKind {
    /// Adds, promotes, demotes or removes a member.
    Member(ConfChangeItem),
    /// Changes only the state machine's record of a member (etcd's `UpdateNode`).
    Update,
}

/// The change for one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfChangeItem {
    /// Adds a voter, or promotes a learner.
    AddVoter(NodeId),
    /// Adds a learner, or demotes a voter.
    AddLearner(NodeId),
    /// Removes a voter or a learner.
    Remove(NodeId),
    /// Removes a member and adds a learner. At most one voter changes, as with the other kinds.
    Replace {
        /// The member that leaves.
        old: NodeId,
        /// The learner. It is not added if it is a voter already.
        new: NodeId,
    },
}

impl ConfChange {
    /// Makes a change of a member.
    pub fn member(item: ConfChangeItem, context: Bytes) -> Self {
        Self { kind: ConfChangeKind::Member(item), context }
    }

    /// Makes a change that only affects the state machine's record.
    pub fn update(context: Bytes) -> Self {
        Self { kind: ConfChangeKind::Update, context }
    }
}

/// A change would leave a configuration without voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the change would remove the last voter")]
pub struct NoVoters;

/// A configuration: the members that vote, and those that only receive the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfState {
    /// The members that vote.
    pub voters: BTreeSet<NodeId>,
    /// Members that receive the log but do not vote.
    pub learners: BTreeSet<NodeId>,
}

impl ConfState {
    /// Makes a configuration of voters only.
    pub fn of_voters(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self { voters: voters.into_iter().collect(), ..Self::default() }
    }

    /// Tells whether `id` is a voter.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id)
    }

    /// Tells whether `id` receives the log but does not vote.
    pub fn is_learner(&self, id: NodeId) -> bool {
        self.learners.contains(&id)
    }

    /// Tells whether `id` is a member.
    pub fn contains(&self, id: NodeId) -> bool {
        self.is_voter(id) || self.learners.contains(&id)
    }

    /// Returns all members that receive the log.
    pub fn members(&self) -> BTreeSet<NodeId> {
        self.voters.union(&self.learners).copied().collect()
    }

    /// Returns the configuration after `change`. The result is the same on every node.
    pub fn changed(&self, change: &ConfChange) -> Result<ConfState, NoVoters> {
        let ConfChangeKind::Member(item) = change.kind else { return Ok(self.clone()) };
        let (ConfChangeItem::AddVoter(id)
        | ConfChangeItem::AddLearner(id)
        | ConfChangeItem::Remove(id)
        | ConfChangeItem::Replace { old: id, .. }) = item;
        let mut next = self.clone();
        next.voters.remove(&id);
        next.learners.remove(&id);
        match item {
            ConfChangeItem::AddVoter(_) => {
                next.voters.insert(id);
            }
            ConfChangeItem::AddLearner(_) => {
                next.learners.insert(id);
            }
            ConfChangeItem::Replace { new, .. } if !next.is_voter(new) => {
                next.learners.insert(new);
            }
            ConfChangeItem::Replace { .. } | ConfChangeItem::Remove(_) => {}
        }
        if next.voters.is_empty() { Err(NoVoters) } else { Ok(next) }
    }

    /// Asserts the invariants in the module's documentation.
    pub fn check(&self) {
        assert!(self.voters.is_disjoint(&self.learners), "voter and learner at once: {self:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    fn change(conf: &ConfState, item: ConfChangeItem) -> Result<ConfState, NoVoters> {
        let next = conf.changed(&ConfChange::member(item, Bytes::new()));
        if let Ok(next) = &next {
            next.check();
        }
        next
    }

    use ConfChangeItem::{AddLearner, AddVoter, Remove};

    #[test]
    fn promotion_moves_a_learner_to_the_voters() {
        let conf = ConfState::of_voters([NodeId(1)]);
        let conf = change(&conf, AddLearner(NodeId(2))).expect("a learner may join");
        assert_eq!(conf.learners, ids(&[2]));
        let conf = change(&conf, AddVoter(NodeId(2))).expect("a learner may be promoted");
        assert_eq!((conf.voters, conf.learners), (ids(&[1, 2]), ids(&[])));
    }

    #[test]
    fn the_last_voter_cannot_leave() {
        let conf = ConfState::of_voters([NodeId(1)]);
        assert_eq!(change(&conf, Remove(NodeId(1))), Err(NoVoters));
        assert_eq!(change(&conf, AddLearner(NodeId(1))), Err(NoVoters));
    }

    #[test]
    fn update_changes_no_member() {
        let conf = ConfState::of_voters([NodeId(1)]);
        assert_eq!(conf.changed(&ConfChange::update(Bytes::from_static(b"x"))), Ok(conf.clone()));
    }
}
