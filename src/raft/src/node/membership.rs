//! The conditions for a membership change, and its effect when it is applied.
//!
//! The leader accepts a change only under two conditions. All earlier changes must be applied *on
//! this node*, and the leader must have committed an entry of its term. The second condition is
//! necessary, because the log of a new leader may end in a change that may or may not be committed
//! (Ongaro, raft-dev, July 2015).
//!
//! A change takes effect when the driver reports that it was applied. The machine may reject a
//! change. The change then has no effect on any node, because the machines of all nodes reject it.
//!
//! A leader that removes itself continues to lead until another node has taken over. It does not
//! vote and accepts no proposals. If it stopped at once, the other members might not know that the
//! change is committed. For example, the remaining member of two would need the vote of the removed
//! member, which rejects it because its own log is longer (script `removed_leader`).

use mainstay_types::Index;

use super::Node;
use crate::entry::Payload;
use crate::membership::{ConfChange, ConfChangeKind, ConfState};
use crate::progress::Progress;
use crate::ready::{Rejection, Role};

impl Node {
    /// Checks whether this leader may append a membership change now.
    pub(super) fn admit_change(&self, change: &ConfChange) -> Result<(), Rejection> {
        if !self.has_committed_in_term() {
            return Err(Rejection::LeaderNotReady);
        }
        if self.conf_pending > self.applied {
            return Err(Rejection::ConfChangePending);
        }
        match self.conf.changed(change) {
            Ok(_) => Ok(()),
            Err(_) => Err(Rejection::ConfChangeInvalid),
        }
    }

    pub(super) fn on_applied(&mut self, index: Index) {
        if index <= self.applied {
            return; // From before a snapshot was installed.
        }
        assert!(index <= self.delivered, "{index} applied before it was delivered");
        let skipped = self.log.first_conf_after(self.applied).filter(|conf| *conf <= index);
        assert!(skipped.is_none(), "the change at {skipped:?} was not reported as applied");
        self.applied = index;
    }

    pub(super) fn on_conf_applied(&mut self, index: Index, accepted: bool) {
        if index <= self.applied {
            return; // From before a snapshot was installed.
        }
        assert!(index <= self.delivered, "{index} applied before it was delivered");
        let due = self.log.first_conf_after(self.applied);
        assert_eq!(due, Some(index), "changes are applied in order");
        let entry = self.log.get(index).expect("unapplied entries are in memory");
        let Payload::ConfChange(change) = &entry.payload else {
            unreachable!("the log lists {index} as a change");
        };
        let next = if accepted { self.conf.changed(change).ok() } else { None };
        self.applied = index;
        if let Some(next) = next
            && !matches!(change.kind, ConfChangeKind::Update)
        {
            self.adopt(next);
        }
    }

    /// Uses a new configuration from now on.
    pub(super) fn adopt(&mut self, conf: ConfState) {
        self.conf = conf;
        let id = self.config.id;
        match self.role {
            Role::Leader => {
                self.adopt_as_leader();
                if !self.conf.is_voter(id) && self.transfer.is_none() {
                    self.find_successor();
                }
            }
            Role::PreCandidate | Role::Candidate if !self.conf.is_voter(id) => {
                self.become_follower(self.term, None);
            }
            _ => {}
        }
    }

    /// Updates the leader's peers, leadership transfer and quorum after a membership change.
    fn adopt_as_leader(&mut self) {
        let mut members = self.conf.members();
        members.remove(&self.config.id);
        self.peers.retain(|id, _| members.contains(id));
        let next = self.log.last().index.next();
        for id in members {
            self.peers.entry(id).or_insert_with(|| {
                let mut peer = Progress::new(next);
                // The new peer had no time to respond. Without this, it would count against the
                // leader in the next quorum check.
                peer.active = true;
                peer
            });
        }
        let target = self.transfer.as_ref().map(|transfer| transfer.target);
        if target.is_some_and(|target| !self.conf.voters.contains(&target)) {
            self.transfer = None;
        }
        // The new quorum may be smaller, so more entries may be committed now.
        self.maybe_commit();
        self.confirm_reads();
    }
}
