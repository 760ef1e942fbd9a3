//! Proposals, appends, and the decision which entries are committed.
//!
//! A proposal is only appended to the log when it arrives. The appends to the peers are built when
//! the driver asks for work, so one append contains all entries that arrived in the meantime.
//!
//! A peer may need entries that have left the memory. If the driver has kept them on disk, the
//! leader asks for them page by page ([`LogRead`]). Otherwise, the peer gets a snapshot.
//!
//! An entry is committed when a quorum has it on disk *and the entry is of this leader's term*
//! (Ongaro & Ousterhout 2014, §5.4.2, figure 8). Earlier entries are then committed too. The
//! leader's own disk counts like the disk of any other voter.

use mainstay_types::{Index, LogPosition, NodeId};

use super::{Accepted, Node};
use crate::config::Config;
use crate::entry::{Entry, Payload};
use crate::input::{Proposal, ProposalId};
use crate::log::Log;
use crate::message::{AppendResponse, Envelope, Message};
use crate::progress::{PeerState, Progress};
use crate::quorum;
use crate::ready::{LogRead, RejectedProposal, Rejection, Role, SnapshotRequest, Violation};

impl Node {
    pub(super) fn on_propose(&mut self, proposal: Proposal) {
        match (self.role, self.leader) {
            (Role::Leader, _) => self.propose_as_leader(None, proposal),
            (_, Some(leader)) => self.forward_proposal(leader, proposal),
            (_, None) => self.reject(None, proposal.id, Rejection::NoLeader),
        }
    }

    /// Forwards a proposal to the leader. If the last queued message is already a `Propose` to that
    /// leader, adds the proposal to it.
    fn forward_proposal(&mut self, leader: NodeId, proposal: Proposal) {
        if let Some(Envelope { to, term, message: Message::Propose { proposals }, .. }) =
            self.out.messages_now.last_mut()
            && *to == leader
            && *term == self.term
        {
            proposals.push(proposal);
            return;
        }
        self.say(leader, Message::Propose { proposals: vec![proposal] });
    }

    pub(super) fn on_forwarded_proposals(&mut self, from: NodeId, proposals: Vec<Proposal>) {
        for proposal in proposals {
            if self.role == Role::Leader {
                self.propose_as_leader(Some(from), proposal);
            } else {
                // Proposals are forwarded only once. Two nodes with outdated information could
                // otherwise forward them to each other for ever.
                self.reject(Some(from), proposal.id, Rejection::NotLeader);
            }
        }
    }

    /// Appends or rejects a proposal. `origin` is the peer that forwarded it, or `None` if it is
    /// local.
    fn propose_as_leader(&mut self, origin: Option<NodeId>, proposal: Proposal) {
        match self.admit(&proposal.payload) {
            Ok(()) => self.append_own(proposal.payload),
            Err(reason) => self.reject(origin, proposal.id, reason),
        }
    }

    /// Checks whether this leader may append a proposal now.
    fn admit(&self, payload: &Payload) -> Result<(), Rejection> {
        if self.transfer.is_some() {
            return Err(Rejection::TransferInProgress);
        }
        // A single proposal may exceed the limit if nothing else is uncommitted.
        let bytes = payload.bytes();
        let full = self.uncommitted_bytes.saturating_add(bytes) > self.config.uncommitted_bytes_max;
        if bytes > 0 && self.uncommitted_bytes > 0 && full {
            return Err(Rejection::Overloaded);
        }
        match payload {
            Payload::ConfChange(change) => self.admit_change(change),
            Payload::Empty | Payload::Command(_) => Ok(()),
        }
    }

    /// Reports a rejection to the peer that forwarded the proposal, or to the driver if `origin` is
    /// `None`.
    pub(super) fn reject(&mut self, origin: Option<NodeId>, id: ProposalId, reason: Rejection) {
        match origin {
            Some(peer) => self.say(peer, Message::ProposeRejected { id, reason }),
            None => self.out.rejected.push(RejectedProposal { id, reason }),
        }
    }

    /// Appends an entry of this leader.
    pub(super) fn append_own(&mut self, payload: Payload) {
        let index = self.log.last().index.next();
        self.uncommitted_bytes += payload.bytes();
        if matches!(payload, Payload::ConfChange(_)) {
            self.conf_pending = index;
        }
        self.log.push(Entry { term: self.term, index, payload });
        self.maybe_commit();
    }

    /// Sends to each peer the appends that are allowed now.
    pub(super) fn flush_appends(&mut self) {
        if self.role != Role::Leader {
            return;
        }
        let Self { peers, log, config, term, commit, retained, out, .. } = self;
        for (&to, peer) in peers {
            let mut sender = Sender { to, log, config, commit: *commit, retained: *retained, peer };
            while let Some(sent) = sender.next() {
                match sent {
                    Sent::Append(message) => {
                        let envelope = Envelope { from: config.id, to, term: *term, message };
                        out.messages_now.push(envelope);
                    }
                    Sent::ReadNeeded(from) => out.log_reads.push(LogRead { to, term: *term, from }),
                    Sent::SnapshotNeeded => {
                        let at_least = log.base().index;
                        let request = SnapshotRequest { to, term: *term, at_least };
                        out.snapshots_to_send.push(request);
                    }
                }
            }
        }
    }

    /// Stores the entries that the driver has read from disk for a lagging peer, for the next
    /// appends. The first entry only supplies the `prev` position. Falls back to a snapshot if
    /// there is no further entry, or if there is a gap.
    pub(super) fn on_log_read(&mut self, read: LogRead, mut entries: Vec<Entry>) {
        if read.term != self.term {
            return;
        }
        let base = self.log.base().index;
        let Some(peer) = self.peers.get_mut(&read.to) else { return };
        peer.reading = false;
        entries.retain(|entry| entry.index <= base);
        let follows = (read.from.get()..).zip(&entries).all(|(at, entry)| entry.index.get() == at);
        if follows && entries.len() > 1 {
            let prev = entries.remove(0).position();
            peer.backlog = Some(Log::new(prev, entries));
        } else if peer.next() == read.from.next() && peer.state() != PeerState::Snapshot {
            peer.become_snapshot();
            let request = SnapshotRequest { to: read.to, term: self.term, at_least: base };
            self.out.snapshots_to_send.push(request);
        }
    }

    pub(super) fn on_append(
        &mut self,
        from: NodeId,
        prev: LogPosition,
        entries: Vec<Entry>,
        commit: Index,
    ) {
        if self.installing.is_some() {
            return; // The log is about to be replaced, and the leader will ask again.
        }
        let mut last_new = prev;
        for entry in &entries {
            let follows = entry.index == last_new.index.next() && entry.term >= last_new.term;
            if !follows || entry.term > self.term {
                self.out.violations.push(Violation::MalformedAppend { from });
                return;
            }
            last_new = entry.position();
        }

        if prev.index < self.commit && prev.index < self.log.base().index {
            // The append begins before the log in memory, so `prev` cannot be checked. Committed
            // entries always match the leader's, so acknowledge up to the commit index.
            self.accept(from, self.commit);
            return;
        }
        if !self.log.holds(prev) {
            if prev.index <= self.commit {
                // The leader contradicts a committed entry. Do not send a `Reject`: the leader
                // would probe backwards, and finally overwrite this state with a snapshot.
                self.out.violations.push(Violation::TruncatesCommitted { from, index: prev.index });
                return;
            }
            let hint = self.log.last_agreeable(prev);
            let response = AppendResponse::Reject { prev: prev.index, hint };
            self.say(from, Message::AppendResponse(response));
            return;
        }

        let is_taken = self.take_entries(from, entries);
        if !is_taken {
            return;
        }

        // An append that only brings the commit index needs no response: this node has already
        // accepted the leader's entry at `prev`. If that response was lost, the leader asks again.
        let commit = commit.min(last_new.index);
        let has_accepted_prev = self.accepted == Accepted { term: self.term, matched: prev.index };
        let is_only_commit = last_new == prev && has_accepted_prev && commit > self.commit;
        self.commit_to(commit);
        if !is_only_commit {
            self.accept(from, last_new.index);
        }
    }

    /// Appends the entries that the log lacks. Truncates only at a conflicting entry, because a
    /// delayed append must not remove newer entries. Returns `false`, and changes no entry, if the
    /// conflict is with a committed one.
    fn take_entries(&mut self, from: NodeId, entries: Vec<Entry>) -> bool {
        let known = entries.iter().take_while(|entry| self.log.holds(entry.position())).count();
        let Some(first) = entries.get(known).map(|entry| entry.index) else { return true };
        if first <= self.log.last().index {
            if first <= self.commit {
                let violation = Violation::TruncatesCommitted { from, index: first };
                self.out.violations.push(violation);
                return false;
            }
            self.log.truncate(first);
            self.persist.truncated(first);
        }
        entries.into_iter().skip(known).for_each(|entry| self.log.push(entry));
        true
    }

    /// Acknowledges the entries up to `matched` to the leader, once they are durable.
    pub(super) fn accept(&mut self, to: NodeId, matched: Index) {
        self.accepted = Accepted { term: self.term, matched };
        let message = Message::AppendResponse(AppendResponse::Accept { matched });
        self.promise(to, message);
    }

    pub(super) fn commit_to(&mut self, index: Index) {
        assert!(index <= self.log.last().index, "commit {index} beyond {}", self.log.last());
        self.commit = self.commit.max(index);
    }

    pub(super) fn on_append_response(&mut self, from: NodeId, response: AppendResponse) {
        let base = self.log.base();
        let last = self.log.last();
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.active = true;
        match response {
            AppendResponse::Accept { matched } => {
                // A correct peer never acknowledges more than it was sent.
                if matched > last.index {
                    return;
                }
                let has_advanced = peer.on_accept(matched, base.index);
                if has_advanced {
                    self.maybe_commit();
                    self.continue_transfer(from);
                }
            }
            AppendResponse::Reject { prev, hint } => {
                let agreeable = self.log.last_agreeable(hint);
                // If the logs diverge before the first entry in memory, go by the peer's hint. The
                // next append then needs trimmed entries, so `Sender` reads from disk or requests a
                // snapshot.
                let agreeable =
                    if agreeable == base { hint.index.min(base.index) } else { agreeable.index };
                peer.on_reject(prev, agreeable);
            }
        }
    }

    /// Commits the entries that are durable on a quorum.
    pub(super) fn maybe_commit(&mut self) {
        if self.role != Role::Leader {
            return;
        }
        let own = self.durable();
        let held = |id| {
            let matched = self.peers.get(&id).map_or(Index(0), Progress::matched);
            if id == self.config.id { own.get() } else { matched.get() }
        };
        let agreed = Index(quorum::agreed(&self.conf, held));
        // A quorum is not enough to commit an entry of an older term. Such an entry is committed
        // only together with a later entry of this term.
        let countable = self.log.term_at(agreed) == Some(self.term);
        if agreed > self.commit && countable {
            let bytes = self.log.payload_bytes(self.commit, agreed);
            self.uncommitted_bytes = self.uncommitted_bytes.saturating_sub(bytes);
            self.commit_to(agreed);
        }
    }

    /// Tells whether this leader has committed an entry of its term. Only then does it know the
    /// commit index.
    pub(super) fn has_committed_in_term(&self) -> bool {
        self.log.term_at(self.commit) == Some(self.term)
    }

    /// Sends heartbeats. Periodic ones go to all peers, and those of a read round only to voters.
    pub(super) fn send_heartbeats(&mut self, voters_only: bool) {
        let round = self.reads.round();
        let commit = self.commit;
        let Self { peers, out, config, term, conf, .. } = self;
        for (to, peer) in peers {
            if voters_only && !conf.is_voter(*to) {
                continue;
            }
            // Limit the commit index to the peer's match index. Beyond that, the peer's log may
            // contain entries of another leader.
            let known = commit.min(peer.matched());
            let message = Message::Heartbeat { commit: known, round };
            out.messages_now.push(Envelope { from: config.id, to: *to, term: *term, message });
        }
    }

    pub(super) fn on_heartbeat(&mut self, from: NodeId, commit: Index, round: u64) {
        if self.installing.is_none() {
            let last = self.log.last().index;
            // A leader never sends a commit index that is higher than the last index this node has
            // acknowledged. So a commit index beyond the log proves that the disk lost entries.
            if commit > last {
                self.out.violations.push(Violation::LostEntries { acknowledged: commit, last });
            }
            self.commit_to(commit.min(last));
        }
        self.say(from, Message::HeartbeatResponse { round });
    }

    pub(super) fn on_heartbeat_response(&mut self, from: NodeId, round: u64) {
        let last = self.log.last().index;
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.active = true;
        peer.round = peer.round.max(round);
        // Probe the peer at most once per periodic heartbeat. Reads can cause thousands of
        // heartbeats per second, and probing after each would repeat appends that are still in
        // flight.
        if peer.asked {
            peer.asked = false;
            peer.on_heartbeat();
            // An append may have been lost. Send another one, so that the peer reports its
            // position.
            peer.needs_append |=
                peer.matched() < last || matches!(peer.state(), PeerState::Probe { .. });
        }
        self.confirm_reads();
    }

    pub(super) fn on_peer_unreachable(&mut self, peer: NodeId) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.on_lost();
        }
    }
}

/// Builds the appends for one peer.
struct Sender<'a> {
    to: NodeId,
    log: &'a Log,
    config: &'a Config,
    commit: Index,
    retained: Option<Index>,
    peer: &'a mut Progress,
}

/// The leader's next step for a peer. It sends an append, reads entries from the disk starting at
/// an index, or sends a snapshot.
enum Sent {
    Append(Message),
    ReadNeeded(Index),
    SnapshotNeeded,
}

impl Sender<'_> {
    /// Returns the next append for the peer, or a request for a disk read or a snapshot if the
    /// entries are not in memory. Returns `None` if nothing can be sent now.
    fn next(&mut self) -> Option<Sent> {
        let next = self.peer.next();
        let has_unsent = next <= self.log.last().index;
        let may_send = self.peer.may_send(self.config.inflight_max, self.config.inflight_bytes_max);
        let before = next.prev().expect("the first index is 1");
        // Send even an empty append if it raises the peer's commit index. Such an append can only
        // commit up to `before`.
        let wants_append =
            self.peer.needs_append || self.peer.commit_sent < self.commit.min(before);
        let sends_entries = has_unsent && may_send;
        let sends_empty = wants_append && self.peer.may_send_empty();
        if !sends_entries && !sends_empty {
            return None;
        }

        let in_memory = before >= self.log.base().index;
        let fits = |page: &mut Log| {
            page.term_at(before).is_some() && (!sends_entries || before < page.last().index)
        };
        // Drop the entries that were read from disk once they cannot supply this append.
        self.peer.backlog.take_if(|page| in_memory || !fits(page));
        let log = self.peer.backlog.as_ref().unwrap_or(self.log);
        let Some(term) = log.term_at(before) else {
            return self.ask_for_trimmed(before);
        };

        let (entries, bytes) = if sends_entries {
            log.slice(next, self.config.append_bytes_max)
        } else {
            (Vec::new(), 0)
        };
        let last = entries.last().map_or(before, |entry| entry.index);
        self.peer.on_sent(last, bytes);
        self.peer.needs_append = false;
        self.peer.commit_sent = self.commit.min(last);
        let prev = LogPosition::new(before, term);
        debug_assert_ne!(self.to, self.config.id, "a node appends to itself");
        Some(Sent::Append(Message::Append { prev, entries, commit: self.commit }))
    }

    /// Asks for the entries from `first` on, which have left the memory, or else for a snapshot.
    /// Returns `None` if the driver is reading them already.
    fn ask_for_trimmed(&mut self, first: Index) -> Option<Sent> {
        let is_on_disk = self.retained.is_some_and(|retained| retained <= first);
        if !is_on_disk {
            self.peer.become_snapshot();
            return Some(Sent::SnapshotNeeded);
        }
        if self.peer.reading {
            return None;
        }
        self.peer.reading = true;
        Some(Sent::ReadNeeded(first))
    }
}
