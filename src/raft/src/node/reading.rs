//! Read rounds, and ReadIndex requests to the leader. `reads.rs` stores them. This file decides
//! when a round begins and which responses confirm it.

use mainstay_types::{Index, NodeId, Term};

use super::Node;
use crate::input::ReadId;
use crate::message::Message;
use crate::quorum::{self, Tally};
use crate::reads::Asker;
use crate::ready::{FailedRead, ReadFailure, ReadState, Role};

impl Node {
    pub(super) fn on_read(&mut self, id: ReadId) {
        match (self.role, self.leader) {
            (Role::Leader, _) => self.reads.wait(Asker::Local(id)),
            (_, Some(_)) => self.reads.ask(id),
            (_, None) => self.fail_reads(vec![id], ReadFailure::NoLeader),
        }
    }

    /// Tells whether a request that `peer` sent in `term` proves by itself that this node still
    /// leads. A read then needs no round of heartbeats.
    ///
    /// The request shows that the peer was in that term after the read had begun, as the response
    /// to a heartbeat would. If the peer and this leader form a quorum, no later leader had been
    /// elected by then.
    pub fn is_confirmed_by(&self, peer: NodeId, term: Term) -> bool {
        let is_one_of_both = |id| Some(id == self.config.id || id == peer);
        self.role == Role::Leader
            && term == self.term
            && self.has_committed_in_term()
            && self.conf_pending <= self.applied
            && quorum::tally(&self.conf, is_one_of_both) == Tally::Won
    }

    pub(super) fn on_forwarded_read(&mut self, from: NodeId, forward: u64) {
        // Passing `self.term` is correct, because `on_message` only dispatches requests of the
        // current term.
        if self.is_confirmed_by(from, self.term) {
            self.say(from, Message::ReadIndexResponse { forward, index: Some(self.commit) });
        } else if self.role == Role::Leader {
            self.reads.wait(Asker::Peer { from, forward });
        } else {
            self.say(from, Message::ReadIndexResponse { forward, index: None });
        }
    }

    /// Batches all reads since the last `Ready`: a leader begins one heartbeat round for them, and
    /// a follower sends one ReadIndex request.
    pub(super) fn batch_reads(&mut self) {
        if self.role == Role::Leader {
            // Before its first commit, a leader does not know which entries its predecessors have
            // committed. The reads wait until the leader's first, empty entry is committed.
            let ready = self.has_committed_in_term();
            if ready && self.reads.begin_round(self.commit).is_some() {
                self.send_heartbeats(/* voters_only */ true);
                self.confirm_reads(); // A single voter is its own quorum.
            }
        } else if let Some(leader) = self.leader
            && let Some(forward) = self.reads.begin_forward()
        {
            self.say(leader, Message::ReadIndex { forward });
        }
    }

    /// Responds to the reads whose round of heartbeats a quorum has acknowledged.
    pub(super) fn confirm_reads(&mut self) {
        if self.role != Role::Leader || !self.reads.has_rounds() {
            return;
        }
        let own = self.reads.round();
        let responded = |id: NodeId| {
            if id == self.config.id {
                own
            } else {
                self.peers.get(&id).map_or(0, |peer| peer.round)
            }
        };
        let confirmed = quorum::agreed(&self.conf, responded);
        for (index, asker) in self.reads.confirmed(confirmed) {
            match asker {
                Asker::Local(id) => self.out.reads.push(ReadState { id, index }),
                Asker::Peer { from, forward } => {
                    let index = Some(index);
                    self.say(from, Message::ReadIndexResponse { forward, index });
                }
            }
        }
    }

    pub(super) fn on_read_response(&mut self, forward: u64, index: Option<Index>) {
        let ids = self.reads.responded(forward);
        match index {
            Some(index) => {
                self.out.reads.extend(ids.into_iter().map(|id| ReadState { id, index }));
            }
            None => self.fail_reads(ids, ReadFailure::LeaderChanged),
        }
    }

    pub(super) fn fail_reads(&mut self, ids: Vec<ReadId>, reason: ReadFailure) {
        self.out.failed_reads.extend(ids.into_iter().map(|id| FailedRead { id, reason }));
    }

    /// Fails all pending reads, local and forwarded, because the leader is gone or has changed.
    pub(super) fn abandon_reads(&mut self, reason: ReadFailure) {
        for asker in self.reads.abandon() {
            match asker {
                Asker::Local(id) => self.fail_reads(vec![id], reason),
                Asker::Peer { from, forward } => {
                    self.say(from, Message::ReadIndexResponse { forward, index: None });
                }
            }
        }
    }
}
