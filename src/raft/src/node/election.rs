//! Time, campaigns and votes.
//!
//! Four rules prevent unnecessary elections in a healthy cluster:
//!
//! - *Pre-vote*: a node raises its term only after a majority has said that it would vote for the
//!   node. The configuration can turn this off.
//! - *Shield*: a node that has heard its leader within the election timeout refuses to vote for
//!   another node, unless the leader itself asked for the election.
//! - *Quorum check*: a leader that has not heard a majority within an election timeout steps down.
//!   So the shield never protects a leader that is cut off.
//! - *Newer term*: a node that raised its term while it was cut off reports the term to a leader
//!   with an older term (`Node::on_message`). Otherwise, the node could never join the others
//!   again.
//!
//! A broken connection to the leader ends the shield at once and starts a pre-vote early, without
//! waiting for a timeout. The voters begin in the order of their ids, so that they rarely split the
//! vote.
//!
//! A node responds to every request for its vote, even if it is not a voter in its own
//! configuration. It may not have applied its promotion yet, and the candidate may need this vote.
//!
//! Vote requests and rejections contain a position that is committed. Otherwise, two nodes could
//! block each other for ever, if one has applied a membership change and the other only has it in
//! its log. The first one cannot win, because its log is shorter. The second one does not campaign,
//! because it believes that it is a learner, or it asks for the vote of a member that is gone.
//!
//! A candidate that has voted for itself may receive a request from another candidate with a longer
//! log. It then waits one more timeout, so that the other one can campaign first. Random timeouts
//! alone are not enough. If one node's clock is faster, this node could always campaign first and
//! keep the other one from winning (`raft-sim` seed 240018913, without pre-votes).
//!
//! A candidate asks for votes only when its own term, vote and log are durable. A vote is granted
//! to the log that the request describes. If the candidate crashed and lost the end of its log, a
//! vote that is still on its way would elect it with a shorter log. Committed entries that the
//! voter has could be missing in that log.

use mainstay_types::{LogPosition, NodeId, Term};

use super::Node;
use crate::message::Message;
use crate::persist::Ballot;
use crate::progress::Progress;
use crate::quorum::{self, Tally};
use crate::ready::{ReadFailure, Role, Violation};

impl Node {
    pub(super) fn on_tick(&mut self) {
        self.silent = self.silent.saturating_add(1);
        let stalled = self.persist.tick();
        let expired = self.reads.tick(self.config.election_ticks);
        self.fail_reads(expired, ReadFailure::Timeout);
        if self.role == Role::Leader {
            self.tick_leader(stalled);
        } else {
            self.tick_follower();
        }
    }

    /// Runs the leader's timers. `stalled` is the number of ticks for which this node's disk has
    /// not completed a pending write.
    fn tick_leader(&mut self, stalled: u32) {
        self.elapsed += 1;
        self.heartbeat_elapsed += 1;
        self.tick_transfer();
        // NB: Handle a stalled disk before the quorum check. That check resets `active`, and only
        // an active peer can be chosen as the next leader.
        let timeout = self.config.election_ticks;
        // While the disk is stalled, try to transfer leadership, but only in every second election
        // timeout. A transfer blocks proposals, and perhaps no other node can take over.
        if stalled / timeout % 2 == 1 {
            self.hand_leadership_over();
        }
        if self.role != Role::Leader {
            return;
        }
        if self.elapsed >= self.config.election_ticks {
            self.elapsed = 0;
            if !self.quorum_is_active() {
                self.become_follower(self.term, None);
                return;
            }
            self.peers.values_mut().for_each(|peer| peer.active = false);
        }
        if self.heartbeat_elapsed >= self.config.heartbeat_ticks {
            self.heartbeat_elapsed = 0;
            self.peers.values_mut().for_each(|peer| peer.asked = true);
            self.send_heartbeats(/* voters_only */ false);
        }
    }

    fn tick_follower(&mut self) {
        self.elapsed += 1;
        if let Some(left) = self.early {
            if left > 0 {
                self.early = Some(left - 1);
            } else {
                self.early = None;
                self.campaign_if_able();
                return;
            }
        }
        if self.elapsed < self.timeout {
            return;
        }
        self.elapsed = 0;
        self.draw_timeout();
        let campaigns = self.campaign_if_able();
        if !campaigns && self.leader.is_some() {
            // This node cannot campaign. Forget the silent leader anyway, so that no more requests
            // are forwarded to it.
            self.become_follower(self.term, None);
        }
    }

    /// Tells whether a majority, including this leader, was heard from since the last quorum check.
    fn quorum_is_active(&self) -> bool {
        let heard = |id| {
            let active = id == self.config.id || self.peers.get(&id).is_some_and(|p| p.active);
            Some(active)
        };
        quorum::tally(&self.conf, heard) == Tally::Won
    }

    /// Picks a random election timeout between `election_ticks` and twice that value.
    pub(super) fn draw_timeout(&mut self) {
        let drawn = self.rng.below(u64::from(self.config.election_ticks));
        let drawn = u32::try_from(drawn).expect("a draw below a u32");
        self.timeout = self.config.election_ticks + drawn;
    }

    /// Advances the election timer after a start. See `Config::initial_election_tick_advance`.
    pub(super) fn hasten_first_election(&mut self) {
        if self.conf.voters.iter().eq([&self.config.id]) {
            self.elapsed = self.timeout;
        } else if self.config.pre_vote {
            self.elapsed = self.config.election_ticks.saturating_sub(2);
        }
    }

    /// Tells whether the node has heard its leader recently, so that it refuses to elect another
    /// one.
    fn is_shielding(&self) -> bool {
        // A leader always refuses: it would have stepped down if it had lost its majority.
        self.role == Role::Leader
            || (self.leader.is_some() && self.silent < self.config.election_ticks)
    }

    /// Tells whether `message` is a vote request to ignore because the leader is still alive.
    pub(super) fn is_shielded_from(&self, message: &Message) -> bool {
        matches!(message, Message::Vote { transfer: false, .. }) && self.is_shielding()
    }

    /// Tells whether the node may ask for votes.
    fn may_campaign(&self) -> bool {
        if !self.conf.is_voter(self.config.id) {
            return false;
        }
        // Do not campaign while a committed membership change is unapplied. Other members may have
        // applied it already. A campaign in the old configuration could win a majority that has no
        // member in common with a majority of the new configuration.
        let unapplied = self.log.first_conf_after(self.applied);
        let change_pending = unapplied.is_some_and(|index| index <= self.commit);
        self.installing.is_none() && !change_pending && self.role != Role::Leader
    }

    /// Starts a pre-vote or an election if this node may campaign. Returns whether it did.
    fn campaign_if_able(&mut self) -> bool {
        let able = self.may_campaign();
        if able && self.config.pre_vote {
            self.become_pre_candidate();
        } else if able {
            self.become_candidate(/* transfer */ false);
        }
        able
    }

    fn become_pre_candidate(&mut self) {
        self.leave_leader(ReadFailure::NoLeader);
        self.role = Role::PreCandidate;
        self.restart_timer();
        self.votes.clear();
        self.votes.insert(self.config.id, true);
        let last = self.log.last();
        let commit = self.committed();
        let message = Message::PreVote { next_term: self.term.next(), last, commit };
        for to in self.other_voters() {
            self.say(to, message.clone());
        }
        self.tally_pre_votes();
    }

    /// Starts an election in the next term. `transfer` is true if the leader has asked for it, so
    /// that nodes vote even though they still hear that leader.
    pub(super) fn become_candidate(&mut self, transfer: bool) {
        self.leave_leader(ReadFailure::LeaderChanged);
        self.role = Role::Candidate;
        self.term = self.term.next();
        self.vote = Some(self.config.id);
        self.restart_timer();
        self.votes.clear();
        let last = self.log.last();
        let commit = self.committed();
        let message = Message::Vote { last, commit, transfer };
        for to in self.other_voters() {
            self.promise(to, message.clone());
        }
        // The node's own vote counts when it is durable, like all votes. See `on_durable`.
    }

    fn other_voters(&self) -> Vec<NodeId> {
        self.conf.voters.iter().copied().filter(|id| *id != self.config.id).collect()
    }

    /// Becomes a follower of `leader`, in this term or a newer one.
    ///
    /// The election timer restarts if the node has a leader now, or if it was no follower before.
    /// It continues if a follower only learns of a newer term (Ongaro 2014, §3.4). Otherwise, in a
    /// cluster without pre-votes, candidates that cannot win would delay the one that can win again
    /// and again.
    pub(super) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        assert!(term >= self.term, "term regression {} → {term}", self.term);
        let keeps_timer = self.role == Role::Follower && leader.is_none();
        if leader != self.leader || term != self.term {
            self.leave_leader(ReadFailure::LeaderChanged);
        }
        if term > self.term {
            self.term = term;
            self.vote = None;
        }
        self.role = Role::Follower;
        self.peers.clear();
        self.transfer = None;
        self.uncommitted_bytes = 0;
        self.votes.clear();
        self.leader = leader;
        if keeps_timer {
            self.early = None;
        } else {
            self.restart_timer();
        }
    }

    fn restart_timer(&mut self) {
        self.elapsed = 0;
        self.early = None;
        self.draw_timeout();
    }

    /// Forgets the current leader, and fails the reads that depend on it.
    fn leave_leader(&mut self, reason: ReadFailure) {
        self.leader = None;
        self.abandon_reads(reason);
    }

    fn become_leader(&mut self) {
        self.role = Role::Leader;
        self.leader = Some(self.config.id);
        self.early = None;
        self.elapsed = 0;
        self.heartbeat_elapsed = 0;
        self.votes.clear();
        let last = self.log.last().index;
        let others = self.conf.members().into_iter().filter(|id| *id != self.config.id);
        self.peers = others.map(|id| (id, Progress::new(last.next()))).collect();
        // Unapplied entries in the log may contain a configuration change. No other change may
        // follow before it is applied.
        self.conf_pending = self.log.last_conf().unwrap_or_default();
        self.uncommitted_bytes = self.log.payload_bytes(self.commit, last);
        // Replicating this entry announces the new leader, so no heartbeat is needed.
        self.append_own(self.opening.clone());
    }

    /// Handles a message from the leader of this term. Returns `false` if the sender cannot be the
    /// leader.
    pub(super) fn on_leader_contact(&mut self, from: NodeId) -> bool {
        let foreign = self.leader.is_some_and(|leader| leader != from);
        if self.role == Role::Leader || foreign {
            let violation = Violation::TwoLeaders { term: self.term, other: from };
            self.out.violations.push(violation);
            return false;
        }
        if self.role != Role::Follower || self.leader.is_none() {
            self.become_follower(self.term, Some(from));
        }
        if self.early.is_some() {
            self.early = None;
            self.draw_timeout();
        }
        self.elapsed = 0;
        self.silent = 0;
        true
    }

    /// Returns `true` if this node knows of committed entries that its log lacks, so it must not
    /// win. It still campaigns, because its requests tell the others what is committed.
    fn lacks_committed_entries(&self) -> bool {
        self.log.last() < self.committed_elsewhere
    }

    fn is_up_to_date(&self, candidate: LogPosition) -> bool {
        if candidate < self.committed_elsewhere {
            return false;
        }
        // Positions are ordered by term first, then by index.
        candidate >= self.log.last()
    }

    pub(super) fn on_pre_vote(&mut self, from: NodeId, next_term: Term, last: LogPosition) {
        let fit = self.is_up_to_date(last);
        let granted = next_term > self.term && fit && !self.is_shielding();
        self.respond_to_pre_vote(from, next_term, granted);
    }

    fn respond_to_pre_vote(&mut self, to: NodeId, next_term: Term, granted: bool) {
        self.say(to, Message::PreVoteResponse { next_term, granted, commit: self.committed() });
    }

    pub(super) fn on_pre_vote_response(&mut self, from: NodeId, next_term: Term, granted: bool) {
        if self.role == Role::PreCandidate && next_term == self.term.next() {
            self.votes.insert(from, granted);
            self.tally_pre_votes();
        }
    }

    /// Returns the last position that this node knows to be committed.
    fn committed(&self) -> LogPosition {
        LogPosition::new(self.commit, self.log.term_at(self.commit).unwrap_or_default())
    }

    /// Learns a committed position from another node. If this log contains the position, then
    /// everything up to it is equal in both logs, and therefore committed.
    pub(super) fn learn_commit(&mut self, commit: LogPosition) {
        if self.role != Role::Leader && self.installing.is_none() && self.log.holds(commit) {
            self.commit_to(commit.index);
        }
    }

    fn tally_pre_votes(&mut self) {
        match quorum::tally(&self.conf, |id| self.votes.get(&id).copied()) {
            Tally::Won if self.lacks_committed_entries() => {}
            Tally::Won => self.become_candidate(/* transfer */ false),
            Tally::Lost => self.become_follower(self.term, None),
            Tally::Pending => {}
        }
    }

    pub(super) fn on_vote(&mut self, from: NodeId, last: LogPosition) {
        // The vote is available to `from` if it already has it, or if this term has neither a vote
        // nor a leader.
        let free = self.vote == Some(from) || (self.vote.is_none() && self.leader.is_none());
        if !free || !self.is_up_to_date(last) {
            // This node is competing with a candidate whose log is newer. Wait an extra timeout, so
            // that the other candidate can campaign first in the next term.
            let rivals = self.vote == Some(self.config.id) && self.leader.is_none();
            if rivals && last > self.log.last() {
                self.elapsed = 0;
                self.draw_timeout();
                self.timeout += self.config.election_ticks;
            }
            self.say(from, Message::VoteResponse { granted: false });
            if !self.config.pre_vote {
                // NB: `VoteResponse` has no commit position, so send one in a `PreVoteResponse`.
                // The candidate may be in an old configuration, because it does not know that a
                // change is committed. If it needs this vote, it would ask for ever (script
                // `rejected_vote_tells_commit`).
                self.respond_to_pre_vote(from, self.term, /* granted */ false);
            }
            return;
        }
        self.vote = Some(from);
        self.elapsed = 0;
        self.draw_timeout();
        self.promise(from, Message::VoteResponse { granted: true });
    }

    pub(super) fn on_vote_response(&mut self, from: NodeId, granted: bool) {
        if self.role == Role::Candidate {
            self.votes.insert(from, granted);
            self.tally_votes();
        }
    }

    fn tally_votes(&mut self) {
        match quorum::tally(&self.conf, |id| self.votes.get(&id).copied()) {
            Tally::Won if self.lacks_committed_entries() => {}
            Tally::Won => self.become_leader(),
            Tally::Lost => self.become_follower(self.term, None),
            Tally::Pending => {}
        }
    }

    /// Handles a completed disk write. A candidate may now count its own vote, and a leader may be
    /// able to commit more entries.
    pub(super) fn on_durable(&mut self) {
        let own_vote = Ballot { term: self.term, vote: Some(self.config.id) };
        match self.role {
            Role::Candidate if self.persist.ballot() == own_vote => {
                self.votes.insert(self.config.id, true);
                self.tally_votes();
            }
            Role::Leader => self.maybe_commit(),
            _ => {}
        }
    }

    pub(super) fn on_timeout_now(&mut self, from: NodeId) {
        if self.leader == Some(from) && self.may_campaign() {
            self.become_candidate(/* transfer */ true);
        }
    }

    /// Handles a broken connection. If the peer was the leader, the voters campaign early, one
    /// heartbeat interval apart in the order of their ids.
    pub(super) fn on_connection_lost(&mut self, peer: NodeId) {
        self.on_peer_unreachable(peer);
        if self.leader != Some(peer) {
            return;
        }
        self.silent = self.config.election_ticks;
        // Without a pre-vote, an early campaign would unseat a leader that the other nodes still
        // hear.
        if self.config.pre_vote && self.may_campaign() {
            let voters = self.conf.voters.iter().filter(|id| **id != peer);
            let rank = voters.take_while(|id| **id != self.config.id).count();
            let rank = u32::try_from(rank).unwrap_or(u32::MAX);
            self.early = Some(rank.saturating_mul(self.config.heartbeat_ticks));
            if rank == 0 {
                self.early = None;
                self.campaign_if_able();
            }
        }
    }
}
