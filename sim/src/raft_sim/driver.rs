//! A minimal driver that fulfils the core's contract. It handles the fields of [`Ready`] in order,
//! persists in ticket order, holds back *promises* (votes and acknowledgements) until their write
//! is durable, and stages a snapshot before telling the core about it.

use mainstay_raft::{
    AppendResponse, Entry, Envelope, Input, Message, Payload, Ready, SnapshotMeta, SnapshotRequest,
};
use mainstay_types::{Index, LogPosition, NodeId};

use super::disk::Write;
use super::invariants::{self as must, Broken};
use super::machine::{Machine, mix};
use super::plan::Draw;
use super::world::{Event, Outcome, World};

/// More consecutive `Ready`s than this count as a livelock. The limit is high because the core may
/// legitimately deliver thousands of committed entries one at a time.
const READIES_MAX: u32 = 1_000_000;

impl World<'_> {
    /// Handles the node's `Ready`s until there are none left.
    pub(super) fn drive(&mut self, id: NodeId) -> Outcome {
        for _ in 0..READIES_MAX {
            let member = self.members.get_mut(&id).expect("a member");
            let Some(node) = member.node.as_mut() else { return Ok(()) };
            let Some(ready) = node.take_ready() else { return Ok(()) };
            self.handle_ready(id, ready)?;
        }
        let detail = format!("{id} still has work after {READIES_MAX} turns, at {} µs", self.now);
        Err(Broken { name: "does_not_end", detail })
    }

    fn handle_ready(&mut self, id: NodeId, ready: Ready) -> Outcome {
        if let Some(violation) = ready.violations.first() {
            let detail = format!("{id}: {violation}");
            self.enforce(Err(Broken { name: "protocol_is_kept", detail }))?;
        }
        let Self { recorder, members, .. } = self;
        if let Some(recorder) = recorder {
            let member = members.get_mut(&id).expect("a member");
            let node = member.node.as_ref().expect("it lives");
            member.handed_commit = node.commit();
            recorder.handed_over(node, &ready);
        }
        for envelope in ready.messages_now {
            self.check_message(id, &envelope)?;
            // If the core wrongly sends a promise without waiting for the disk, hold it to that
            // too.
            self.note_promise(id, &envelope);
            self.send(envelope, None);
        }
        self.check_entries(id, ready.truncate_from, &ready.entries)?;
        let member = self.members.get_mut(&id).expect("a member");
        if let Some(ticket) = ready.ticket {
            member.disk.push(Write::Log {
                ticket,
                hard: ready.hard_state,
                truncate_from: ready.truncate_from,
                entries: ready.entries,
                promises: ready.messages_after_persist,
            });
        } else {
            assert!(ready.messages_after_persist.is_empty(), "promises without a ticket");
        }
        let installs = ready.install.is_some();
        if let Some(meta) = ready.install {
            let machine = member.staged.take().expect("what is installed was staged");
            member.disk.push(Write::Install { meta, machine });
        }
        let contiguous = must::applied_contiguous(id, member.delivered, &ready.committed);
        if let Some(last) = ready.committed.last() {
            member.delivered = last.index;
        }
        member.applying.extend(ready.committed);
        let reads = ready.reads.iter().filter_map(|read| {
            let floor = member.reads.remove(&read.id)?;
            Some((floor, read.index))
        });
        let reads: Vec<(Index, Index)> = reads.collect();
        for failed in &ready.failed_reads {
            member.reads.remove(&failed.id);
        }
        self.counts.failed_reads += u64::try_from(ready.failed_reads.len()).unwrap_or(u64::MAX);
        self.counts.rejected += u64::try_from(ready.rejected.len()).unwrap_or(u64::MAX);
        self.enforce(contiguous)?;
        for (floor, index) in reads {
            self.enforce(must::reads_are_linearizable(id, floor, index))?;
            self.counts.reads += 1;
            self.note(4, id, index.get());
        }
        for request in ready.snapshots_to_send {
            self.send_snapshot(id, request);
        }
        if installs {
            self.disturb_installation(id);
        }
        self.begin_write(id);
        self.begin_apply(id)
    }

    fn check_message(&mut self, id: NodeId, envelope: &Envelope) -> Outcome {
        let Self { members, oracle, .. } = self;
        let member = &members[&id];
        let verdicts = [
            must::no_message_from_a_later_term(member, envelope),
            must::votes_are_asked_by_the_durable(member, envelope),
            must::promises_are_durable(member, envelope),
            must::one_vote_per_term(oracle, envelope),
            must::appends_are_earned(oracle, envelope),
        ];
        verdicts.into_iter().try_for_each(|verdict| self.enforce(verdict))
    }

    /// Checks the entries that a node is about to persist after truncating its log at `cut`, and
    /// records the membership changes among them.
    fn check_entries(&mut self, id: NodeId, cut: Option<Index>, entries: &[Entry]) -> Outcome {
        let Self { members, oracle, .. } = self;
        let member = members.get_mut(&id).expect("a member");
        let node = member.node.as_ref().expect("it lives");
        if let Some(from) = cut {
            member.changes.retain(|change| *change < from);
            // An acknowledgement no longer binds the node once a newer leader overwrites the entry.
            if member.accepted.index >= from {
                let left = from.prev().expect("the base is before it");
                let term = node.term_at(left).unwrap_or_default();
                member.accepted = LogPosition::new(left, term);
            }
        }
        let last_change = member.changes.last().copied().unwrap_or_default();
        let verdict = must::log_matching(oracle, node, entries)
            .and_then(|()| must::one_change_at_a_time(node, entries, last_change));
        let changes = entries.iter().filter(|e| matches!(e.payload, Payload::ConfChange(_)));
        member.changes.extend(changes.map(|entry| entry.index));
        self.enforce(verdict)
    }

    pub(super) fn send(&mut self, envelope: Envelope, bytes: Option<Machine>) {
        let what =
            mix(envelope.term.get(), u64::try_from(envelope.message.name().len()).unwrap_or(0));
        self.note(5, envelope.from, mix(what, envelope.to.get()));
        self.counts.messages += 1;
        let mut delays = self.net.delays(&envelope, &self.plan, &mut self.rng);
        self.hold_back(&envelope, &mut delays);
        let first = if delays.is_empty() { None } else { Some(delays.remove(0)) };
        for delay in delays {
            let bytes = bytes.clone().map(Box::new);
            self.after(delay, Event::Deliver(Box::new(envelope.clone()), bytes));
        }
        if let Some(delay) = first {
            self.after(delay, Event::Deliver(Box::new(envelope), bytes.map(Box::new)));
        }
    }

    fn begin_write(&mut self, id: NodeId) {
        let member = self.members.get_mut(&id).expect("a member");
        if !member.disk.begin() {
            return;
        }
        let epoch = member.epoch;
        let slow = member.slow;
        let stalls = !self.healed && (slow || self.rng.chance(self.plan.disk_stall));
        let usual =
            if self.healed { self.plan.disk.min(self.plan.tick / 10) } else { self.plan.disk };
        let most = if stalls { self.plan.disk_stall_time } else { usual };
        let delay = self.rng.within(1, most.max(1));
        self.after(delay, Event::DiskDone(id, epoch));
    }

    pub(super) fn disk_done(&mut self, id: NodeId) -> Outcome {
        let member = self.members.get_mut(&id).expect("a member");
        let before = member.disk.hard;
        let done = member.disk.finish();
        let verdict = must::hard_state_only_grows(id, before, member.disk.hard);
        self.enforce(verdict)?;
        for write in done {
            match write {
                Write::Log { ticket, promises, .. } => {
                    self.step(id, Input::Persisted(ticket))?;
                    for envelope in promises {
                        self.note_promise(id, &envelope);
                        self.check_message(id, &envelope)?;
                        self.send(envelope, None);
                    }
                }
                Write::Install { meta, machine } => self.installed(id, meta, machine)?,
            }
        }
        self.begin_write(id);
        Ok(())
    }

    /// If `envelope` is a vote or an acknowledgement, records it for `promises_survive`.
    fn note_promise(&mut self, id: NodeId, envelope: &Envelope) {
        let member = self.members.get_mut(&id).expect("a member");
        let Some(node) = member.node.as_ref() else { return };
        match &envelope.message {
            Message::AppendResponse(AppendResponse::Accept { matched }) => {
                // Ignore acknowledgements from an older term, whose entries may have been replaced.
                if envelope.term == node.term()
                    && *matched > member.accepted.index
                    && let Some(term) = node.term_at(*matched)
                {
                    member.accepted = LogPosition::new(*matched, term);
                }
            }
            Message::VoteResponse { granted: true } => {
                member.voted = (envelope.term, Some(envelope.to));
                self.maybe_crash_voter(id);
            }
            _ => {}
        }
    }

    fn installed(&mut self, id: NodeId, meta: SnapshotMeta, machine: Machine) -> Outcome {
        let Self { members, oracle, .. } = self;
        let member = members.get_mut(&id).expect("a member");
        member.applying.clear();
        member.delivered = meta.position.index;
        member.changes.clear();
        member.accepted = meta.position;
        let verdict = must::state_machine_safety(oracle, id, &machine);
        member.machine = machine;
        self.enforce(verdict)?;
        self.counts.installs += 1;
        self.note(6, id, meta.position.index.get());
        self.crash_after_installation(id);
        self.step(id, Input::SnapshotInstalled(meta))
    }

    fn begin_apply(&mut self, id: NodeId) -> Outcome {
        if self.members[&id].applying.is_empty() {
            return Ok(());
        }
        if self.plan.apply == 0 || self.healed {
            return self.apply_some(id);
        }
        let epoch = self.members[&id].epoch;
        let delay = self.rng.within(1, self.plan.apply);
        self.after(delay, Event::Apply(id, epoch));
        Ok(())
    }

    /// Applies all entries that the core has delivered, and reports the progress back to it.
    pub(super) fn apply_some(&mut self, id: NodeId) -> Outcome {
        loop {
            let Self { members, oracle, .. } = self;
            let member = members.get_mut(&id).expect("a member");
            let Some(entry) = member.applying.pop_front() else { break };
            let accepted = member.machine.apply(&entry);
            let mut verdict = must::state_machine_safety(oracle, id, &member.machine);
            if accepted.is_some() {
                verdict = verdict.and(must::config_chain(oracle, id, &member.machine));
            }
            self.enforce(verdict)?;
            self.counts.applied += 1;
            if let Some(accepted) = accepted {
                self.counts.changes += 1;
                self.step_only(id, Input::ConfApplied { index: entry.index, accepted })?;
            }
        }
        let index = self.members[&id].machine.position.index;
        self.note(7, id, index.get());
        self.step_only(id, Input::Applied(index))
    }

    /// Makes the state machine durable, and trims the log up to [`Plan::keep`](super::Plan::keep)
    /// entries before it.
    pub(super) fn checkpoint(&mut self, id: NodeId) -> Outcome {
        let keep = self.plan.keep;
        let member = self.members.get_mut(&id).expect("a member");
        // While a snapshot is being installed, the machine on disk may be newer than the one in
        // memory.
        let logged = member.node.as_ref().expect("it lives").persisted();
        if member.disk.machine.position.index < member.machine.position.index
            && member.machine.position.index <= logged
        {
            member.disk.machine = member.machine.clone();
        }
        let durable = member.disk.machine.position.index;
        let upto = Index(durable.get().saturating_sub(keep));
        member.disk.trim(upto);
        self.step(id, Input::Trim(upto))
    }

    fn send_snapshot(&mut self, from: NodeId, request: SnapshotRequest) {
        let machine = self.members[&from].machine.clone();
        let at = machine.position.index;
        assert!(at >= request.at_least, "the applied state is behind the log's base");
        let meta = SnapshotMeta { position: machine.position, conf_state: machine.conf.clone() };
        let envelope = request.envelope(from, meta);
        let time =
            self.rng.within(1, if self.healed { self.plan.tick } else { self.plan.snapshot });
        let lost = !self.healed && self.rng.chance(self.plan.loss * 2);
        let ok = !lost && self.net.passes(from, request.to);
        if ok {
            let envelope = Box::new(envelope);
            self.after(time, Event::Deliver(envelope.clone(), Some(Box::new(machine.clone()))));
            if !self.healed && self.rng.chance(self.plan.duplicate) {
                let again = self.rng.within(1, self.plan.snapshot * 2);
                self.after(again, Event::Deliver(envelope, Some(Box::new(machine))));
            }
        }
        let response = self.rng.within(time, time + self.plan.tick);
        self.step_later(response, from, Input::SnapshotSent { to: request.to, ok, at });
    }

    pub(super) fn deliver(&mut self, envelope: Envelope, bytes: Option<Machine>) -> Outcome {
        let id = envelope.to;
        let node = self.members[&id].node.as_ref().expect("it lives");
        if self.recorder.as_mut().is_some_and(|recorder| !recorder.admits(node, &envelope)) {
            return Ok(());
        }
        if let Some(machine) = bytes {
            // Drain pending work first, because the next `Ready` must contain only this snapshot.
            self.drive(id)?;
            let member = self.members.get_mut(&id).expect("a member");
            member.staged = Some(machine);
            self.step_only(id, Input::Message(envelope))?;
            self.drive(id)?;
            self.members.get_mut(&id).expect("a member").staged = None;
            return Ok(());
        }
        self.step(id, Input::Message(envelope))
    }
}
