//! The transfer of leadership (Ongaro 2014, §3.10). The leader rejects new proposals, waits until
//! the target has its whole log, and asks the target to campaign at once. The other nodes vote even
//! if they have heard the leader recently, because the request says that the leader wants the
//! election. If the target does not take over within an election timeout, the leader continues to
//! lead.
//!
//! A leader whose own disk hangs starts a transfer on its own. It cannot store anything, but the
//! other nodes would not notice that, because heartbeats do not wait for the disk.

use mainstay_types::NodeId;

use super::Node;
use crate::message::Message;
use crate::ready::Role;

/// A leadership transfer in progress.
#[derive(Clone, Debug)]
pub(crate) struct Transfer {
    pub(super) target: NodeId,
    elapsed: u32,
    /// Whether `TimeoutNow` has been sent to the target.
    asked: bool,
}

impl Node {
    pub(super) fn on_transfer_request(&mut self, target: NodeId) {
        let same = self.transfer.as_ref().is_some_and(|transfer| transfer.target == target);
        let fit = self.conf.voters.contains(&target);
        if self.role != Role::Leader || target == self.config.id || same || !fit {
            return;
        }
        self.transfer = Some(Transfer { target, elapsed: 0, asked: false });
        if let Some(peer) = self.peers.get_mut(&target) {
            peer.needs_append = true;
        }
        self.continue_transfer(target);
    }

    /// Sends `TimeoutNow` if `peer` is the target of the leadership transfer and has the whole log.
    pub(super) fn continue_transfer(&mut self, peer: NodeId) {
        let last = self.log.last().index;
        let matched = self.peers.get(&peer).map(|progress| progress.matched());
        let Some(transfer) = &mut self.transfer else { return };
        let caught_up = matched == Some(last);
        if transfer.target == peer && !transfer.asked && caught_up {
            transfer.asked = true;
            self.say(peer, Message::TimeoutNow);
        }
    }

    /// Abandons a leadership transfer after one election timeout. A leader that is no longer a
    /// voter then steps down anyway.
    pub(super) fn tick_transfer(&mut self) {
        if let Some(transfer) = &mut self.transfer {
            transfer.elapsed += 1;
            if transfer.elapsed >= self.config.election_ticks {
                self.transfer = None;
                if !self.conf.is_voter(self.config.id) {
                    self.resign();
                }
            }
        }
    }

    /// Transfers leadership, because this node is not a voter in the configuration any more.
    pub(super) fn find_successor(&mut self) {
        let voters = self.peers.iter().filter(|(id, _)| self.conf.voters.contains(id));
        let best =
            voters.max_by_key(|(id, peer)| (peer.active, peer.matched(), std::cmp::Reverse(**id)));
        match best.map(|(id, _)| *id) {
            Some(transferee) => self.on_transfer_request(transferee),
            None => self.resign(),
        }
    }

    /// Steps down after this leader has ceased to be a voter. First sends the commit index, because
    /// the peers may have no other way to learn that the membership change is committed.
    fn resign(&mut self) {
        self.flush_appends();
        self.become_follower(self.term, None);
    }

    /// Transfers leadership to the most suitable voter, because this node should not lead.
    pub(super) fn hand_leadership_over(&mut self) {
        if self.transfer.is_none()
            && let Some(transferee) = self.best_transferee()
        {
            self.on_transfer_request(transferee);
        }
    }

    /// Returns the recently active voter with the longest log, provided that it has all committed
    /// entries.
    fn best_transferee(&self) -> Option<NodeId> {
        let able = self.peers.iter().filter(|(id, peer)| {
            let caught_up = peer.matched() >= self.commit;
            self.conf.voters.contains(id) && peer.active && caught_up
        });
        // If several logs are equally long, the lowest id wins, so that the choice is the same in
        // every run.
        able.max_by_key(|(id, peer)| (peer.matched(), std::cmp::Reverse(**id))).map(|(id, _)| *id)
    }
}
