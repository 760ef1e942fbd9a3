//! Passes each [`Event`] to the part of the driver that handles it.

use mainstay_raft::{self as raft, Envelope, Message};
use mainstay_types::NodeId;

use super::applying::Task;
use super::consensus::wal_writer::WalReport;
use super::{Driver, Event};
use crate::common::StopReason;

impl Driver {
    pub(super) fn on(&mut self, event: Event) {
        let now = self.runtime.now();
        match event {
            Event::Propose { of, proposed } => {
                let load = self.load();
                if let Some(proposed) = self.pending_requests.requests().enqueue(of, proposed, load)
                {
                    self.propose_for(proposed, now);
                }
            }
            Event::Batch(events) => events.into_iter().for_each(|event| self.on(event)),
            Event::Read { reply } => {
                self.pending_requests.reads().add(reply, now + self.settings.request_timeout);
            }
            Event::Renew { id, arrived, via, reply } => {
                let node = self.consensus.node();
                let is_confirmed = via.is_some_and(|(peer, term)| node.is_confirmed_by(peer, term));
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
                self.consensus.propose(self.pending_requests.propose_change(
                    &change,
                    by.as_ref(),
                    reply,
                    now,
                    term,
                ));
            }
            Event::Defragment { reply } => {
                self.defragmentation.request(reply, self.applier.reader());
            }
            Event::Defragmented { result, took } => {
                if let Err(why) = self.defragmentation.ended(&result, took, self.applier.reader()) {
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
            Event::Unreadable(what) => self.fail(&format!(
                "{what}. If another member runs a newer release, upgrade this member to that \
                 release"
            )),
            Event::ConnectionLost(peer) => {
                self.messages_lost(peer);
                self.consensus.connection_lost(peer);
            }
            // The next start may give this WAL up, so no quorum must rely on its newest entries.
            Event::Wal(WalReport::Durable(..))
                if matches!(self.member.failure(), Some(StopReason::Repair(_))) => {}
            Event::Wal(WalReport::Durable(tickets, marked)) => {
                self.consensus.written(tickets, marked);
            }
            Event::Wal(WalReport::Read(read, entries)) => self.consensus.log_read(read, entries),
            Event::Wal(WalReport::Failed(error)) => self.fail(&error.to_string()),
            Event::WalJob(job) => self.consensus.wal().run(job),
            Event::ForgetEntries(index) => self.consensus.forget_entries(index),
            Event::FilesGone(reason) => self.fail(&reason),
            Event::Found(finding, reason) => self.member.found(finding, reason),
            Event::Restart(reason) => self.member.restart(reason),
            Event::CommittedElsewhere => self.consensus.heed_commits(self.member.members()),
            Event::ApplyFinished(back) => {
                let Some((entries, applied, took)) = self.applier.take_back(*back) else { return };
                self.finish(&entries, applied, took);
                self.write_store(now);
                self.work();
            }
            Event::Flushed(Ok(position)) => self.applier.flushed(position),
            Event::DiskFull(batch) => self.applier.store_writer().disk_full(batch, now),
            Event::CompactionStepDone(Ok(done)) => {
                if self.applier.store_writer().finished_compaction(&done, now) {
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
                        if self.pending_requests.requests().is_crowded() {
                            let message = Message::ProposeRejected {
                                id: proposal.id,
                                reason: raft::Rejection::Overloaded,
                            };
                            self.consensus.transport().send(vec![Envelope {
                                from: to,
                                to: from,
                                term,
                                message,
                            }]);
                            continue;
                        }
                        let message = Message::Propose { proposals: vec![proposal] };
                        let load = self.load();
                        let message = Envelope { from, to, term, message };
                        self.consensus.receive(
                            self.pending_requests.requests().enqueue_forwarded(message, load),
                        );
                    }
                }
                message => self.consensus.receive([Envelope { from, to, term, message }]),
            }
        }
    }

    /// Handles lost messages to a peer. If it is the leader, forwarded proposals may never
    /// complete, so they stop counting against the limit on proposals in flight.
    fn messages_lost(&mut self, peer: NodeId) {
        if self.consensus.node().leader() == Some(peer) {
            self.pending_requests.proposals().open_window();
        }
    }
}
