//! Passes each [`Event`] to the part of the driver that handles it.

use mainstay_raft::{self as raft, Envelope, Message, Proposal};
use mainstay_runtime::Instant;
use mainstay_types::{NodeId, Term};

use super::applying::{ApplyFinished, Task};
use super::consensus::wal_writer::WalReport;
use super::{Driver, Event};
use crate::status::StopReason;

impl Driver {
    #[expect(clippy::too_many_lines, reason = "a flat match with one arm for each event")]
    pub(super) fn on(&mut self, event: Event) {
        let now = self.runtime.now();
        match event {
            Event::Propose { of, proposed } => {
                let load = self.load();
                let admitted = self.pending_requests.requests().enqueue(of, proposed, load);
                if let Some(proposed) = admitted {
                    self.propose_for(proposed, now);
                }
            }
            Event::Batch(events) => events.into_iter().for_each(|event| self.on(event)),
            Event::Read { reply } => {
                self.pending_requests.reads().add(reply, now + self.settings.request_timeout);
            }
            Event::Renew { id, arrived, via, reply } => {
                let node = self.consensus.node();
                let is_confirmed =
                    via.is_some_and(|via| node.is_confirmed_by(via.member, via.term));
                self.pending_requests.leases().renew(id, arrived, now, is_confirmed, reply);
            }
            Event::Remaining { id, reply } => {
                self.pending_requests.leases().remaining(id, now, reply)
            }
            Event::Deadlines { after, reply } => {
                let _ = reply.send(Ok(self.pending_requests.leases().deadlines(after)));
            }
            Event::Member { change, by, reply } => {
                let term = self.consensus.node().term();
                let proposal =
                    self.pending_requests.propose_change(&change, by.as_ref(), reply, now, term);
                self.consensus.propose(proposal);
            }
            Event::Defragment { reply } => {
                self.defragmentation.request(reply, self.applier.reader());
            }
            Event::Defragmented { result, took } => {
                let ended = self.defragmentation.ended(&result, took, self.applier.reader());
                if let Err(why) = ended {
                    self.fail(&why);
                }
            }
            Event::Progress { of, reply } => drop(reply.send(self.consensus.progress(of))),
            Event::Transfer { to, reply } => {
                self.transfers.start(to, reply, now, &self.settings, &mut self.consensus);
            }
            Event::Successor { to, stalled_at } => {
                self.handover.give_way(to, stalled_at, &mut self.consensus);
            }
            Event::CopyState { to, reply } => self.with_machine(Task::Copy(to, reply)),
            Event::Messages(messages) => self.receive(messages),
            Event::Unreachable(peer) => {
                self.messages_lost(peer);
                self.consensus.peer_unreachable(peer);
            }
            Event::ToldRemoved(peer) => self.told_removed(peer, now),
            Event::NotUnderstood(what) => self.fail(&format!(
                "{what}. If another member runs a newer release, upgrade this member to that \
                 release"
            )),
            Event::ConnectionLost(peer) => {
                self.messages_lost(peer);
                self.consensus.connection_lost(peer);
            }
            Event::Wal(report) => self.on_wal_report(report),
            Event::WalJob(job) => self.consensus.wal().run(job),
            Event::ForgetEntries(index) => self.consensus.forget_entries(index),
            Event::FilesGone(reason) => self.fail(&reason),
            Event::Found(finding, reason) => self.member.found(finding, reason),
            Event::Restart(reason) => self.member.restart(reason),
            Event::CommittedElsewhere => self.consensus.heed_commits(self.member.members()),
            Event::ApplyFinished(back) => self.on_apply_finished(*back, now),
            Event::Flushed(Ok(position)) => self.applier.flushed(position),
            Event::DiskFull(batch) => self.applier.store_writer().disk_full(batch, now),
            Event::CompactionStepDone(Ok(done)) => {
                let was_last = self.applier.store_writer().finished_compaction(&done, now);
                if was_last {
                    self.settings.metrics.compactions.last.set_seconds(self.runtime.wall());
                }
            }
            Event::Flushed(Err(error)) => self.fail(&error.to_string()),
            Event::CompactionStepDone(Err(error)) | Event::ApplyFailed(error) => self.fail(&error),
            Event::SnapshotSent { to, ok, at } => {
                self.snapshots.sent(to, ok, at, &mut self.consensus);
            }
            Event::SnapshotArrived(arrived) => self.snapshot_arrived(*arrived),
            Event::SnapshotOpened(opened) => self.with_machine(Task::Install(*opened)),
            Event::Drain => self.member.drain(),
            Event::Stop { done } => self.start_stop(done, now),
        }
    }

    fn on_wal_report(&mut self, report: WalReport) {
        let stops_for_repair = matches!(self.member.failure(), Some(StopReason::Repair(_)));
        match report {
            // The next start may give this WAL up, so no quorum must rely on its newest entries.
            WalReport::Durable { .. } if stops_for_repair => {}
            WalReport::Durable { tickets, was_reset } => self.consensus.written(tickets, was_reset),
            WalReport::Read(read, entries) => self.consensus.log_read(read, entries),
            WalReport::Failed(error) => self.fail(&error.to_string()),
        }
    }

    fn on_apply_finished(&mut self, back: ApplyFinished, now: Instant) {
        let Some(done) = self.applier.take_back(back) else { return };
        self.finish(&done.entries, done.applied, done.took);
        self.write_store(now);
        self.work();
    }

    /// Passes messages from other members to the node, as far as the log has room for their
    /// entries.
    pub(super) fn receive(&mut self, messages: Vec<Envelope>) {
        if self.has_missed_its_removal() {
            return;
        }
        for Envelope { from, to, term, message } in messages {
            let is_full = || self.consensus.memory().is_full(self.consensus.node());
            match message {
                // Drop the append. The leader treats it as lost, and retries after its next
                // heartbeat.
                Message::Append { entries, .. } if !entries.is_empty() && is_full() => {}
                Message::Propose { proposals } => {
                    for proposal in proposals {
                        self.receive_proposal(from, to, term, proposal);
                    }
                }
                message => self.consensus.receive([Envelope { from, to, term, message }]),
            }
        }
    }

    /// Admits, queues or rejects one proposal that the follower `from` has forwarded.
    fn receive_proposal(&mut self, from: NodeId, to: NodeId, term: Term, proposal: Proposal) {
        if self.pending_requests.requests().is_crowded() {
            let reason = raft::Rejection::Overloaded;
            let message = Message::ProposeRejected { id: proposal.id, reason };
            self.consensus.transport().send(vec![Envelope { from: to, to: from, term, message }]);
            return;
        }

        let message = Message::Propose { proposals: vec![proposal] };
        let envelope = Envelope { from, to, term, message };
        let load = self.load();
        let admitted = self.pending_requests.requests().enqueue_forwarded(envelope, load);
        self.consensus.receive(admitted);
    }

    /// Handles lost messages to a peer. If it is the leader, forwarded proposals may never
    /// complete, so they stop counting against the limit on proposals in flight.
    fn messages_lost(&mut self, peer: NodeId) {
        if self.consensus.node().leader() == Some(peer) {
            self.pending_requests.proposals().open_window();
        }
    }
}
