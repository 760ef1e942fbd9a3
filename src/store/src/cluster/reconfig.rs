//! etcd's "strict reconfiguration". It rejects requests to change the membership if the cluster
//! could easily lose its quorum after the change.
//!
//! The checks are pure functions of the membership and two observations. The serving member says
//! which peers have been connected for five seconds, and how far a learner has caught up.
//!
//! The checks protect against mistakes of operators. Safety does not depend on them, and two
//! concurrent requests may both pass. They run in etcd's order: a learner's progress, then the
//! started voters, then the connected voters.

use std::collections::BTreeSet;

use mainstay_types::{Index, NodeId};

use super::membership::Membership;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsafeChange {
    /// Too few voters would have started at least once.
    #[error("not enough started members")]
    NotEnoughStarted,
    /// Too few voters are connected to this member.
    #[error("unhealthy cluster")]
    Unhealthy,
    /// The leader does not know this member.
    #[error("no such member")]
    Unknown,
    /// The learner has less than 90 percent of the leader's log.
    #[error("the learner is behind")]
    LearnerNotReady,
}

/// Which peers the member that serves the request is connected to.
#[derive(Clone, Debug)]
pub struct Reachable {
    /// This member. It counts as connected to itself.
    pub own: NodeId,
    /// The peers that have been connected for at least five seconds without interruption.
    pub settled: BTreeSet<NodeId>,
    /// The peers that are connected now.
    pub connected: BTreeSet<NodeId>,
}

impl Reachable {
    /// Counts the voters that have been connected for at least five seconds, including this member.
    fn settled_voters(&self, membership: &Membership) -> usize {
        membership.voters().filter(|id| *id == self.own || self.settled.contains(id)).count()
    }
}

pub fn may_add(
    membership: &Membership,
    learner: bool,
    reachable: &Reachable,
) -> Result<(), UnsafeChange> {
    let Tally { voters, started } = count(membership, None);
    if !learner {
        // A cluster with one started member may always grow. This allows an operator to rebuild a
        // lost cluster.
        let lone = voters == 1 && started == 1;
        if !lone && started < quorum(voters + 1) {
            return Err(UnsafeChange::NotEnoughStarted);
        }
    }
    // The connected voters must still be a quorum if the cluster grows by one voter.
    if voters > 1 && reachable.settled_voters(membership) < quorum(voters + 1) {
        return Err(UnsafeChange::Unhealthy);
    }
    Ok(())
}

pub fn may_remove(
    membership: &Membership,
    id: NodeId,
    reachable: &Reachable,
) -> Result<(), UnsafeChange> {
    if membership.member(id).is_some_and(|member| member.learner) {
        return Ok(());
    }
    let Tally { voters, started } = count(membership, Some(id));
    if started < quorum(voters) {
        return Err(UnsafeChange::NotEnoughStarted);
    }
    // Removing a disconnected member is safe, because the quorum already works without it.
    if id != reachable.own && !reachable.connected.contains(&id) {
        return Ok(());
    }
    // Without this member, the connected voters must be a quorum of the smaller cluster.
    let voters_left = membership.voters().count().saturating_sub(1);
    let settled_left = reachable.settled_voters(membership).saturating_sub(1);
    if settled_left < quorum(voters_left) {
        return Err(UnsafeChange::Unhealthy);
    }
    Ok(())
}

/// Checks on the leader whether a learner may be promoted. `matched` is the learner's match index,
/// or `None` if the leader does not replicate to it. `last` is the index to catch up with, for
/// which the server passes its commit index. `strict` is `--strict-reconfig-check`.
pub fn may_promote(
    membership: &Membership,
    matched: Option<Index>,
    last: Index,
    strict: bool,
) -> Result<(), UnsafeChange> {
    let matched = matched.ok_or(UnsafeChange::Unknown)?;
    // The learner needs at least 90 percent of the log. Cross-multiply to avoid floats.
    let behind = u128::from(matched.0) * 10 < u128::from(last.0) * 9;
    if behind {
        return Err(UnsafeChange::LearnerNotReady);
    }
    let Tally { voters, started } = count(membership, None);
    // Count the learner as a started voter, because it will be one.
    if strict && started + 1 < quorum(voters + 1) {
        return Err(UnsafeChange::NotEnoughStarted);
    }
    Ok(())
}

struct Tally {
    voters: usize,
    /// The voters that have started at least once.
    started: usize,
}

/// Counts the voters, leaving out the member `without`.
fn count(membership: &Membership, without: Option<NodeId>) -> Tally {
    let mut tally = Tally { voters: 0, started: 0 };
    for member in membership.members().filter(|it| !it.learner && Some(it.id) != without) {
        tally.voters += 1;
        tally.started += usize::from(member.is_started());
    }
    tally
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}
