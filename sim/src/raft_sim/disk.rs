//! A slow disk that loses unsynced data. Writes are queued and complete in order, and all those
//! queued when an fsync starts become durable together (group commit). A power cut keeps a random
//! prefix of the unfinished writes, and may tear the first one that it loses.

use std::collections::VecDeque;

use mainstay_raft::{Entry, Envelope, HardState, Random, SnapshotMeta, Ticket};
use mainstay_types::{Index, LogPosition, Term};

use super::machine::Machine;
use super::plan::Draw;

/// One node's durable state, and its queue of unfinished writes.
#[derive(Clone, Debug)]
pub(super) struct Disk {
    /// The position before the first entry.
    pub(super) base: LogPosition,
    pub(super) entries: VecDeque<Entry>,
    pub(super) hard: HardState,
    /// The state machine as of the last checkpoint or installed snapshot.
    pub(super) machine: Machine,
    queue: VecDeque<Write>,
    writing: usize,
}

#[derive(Clone, Debug)]
pub(super) enum Write {
    /// The persistent part of one `Ready`, with the messages to send once it is durable.
    Log {
        ticket: Ticket,
        hard: Option<HardState>,
        truncate_from: Option<Index>,
        entries: Vec<Entry>,
        promises: Vec<Envelope>,
    },
    /// A staged snapshot, which replaces both the state machine and the log.
    Install { meta: SnapshotMeta, machine: Machine },
}

impl Disk {
    pub(super) fn new(base: LogPosition, hard: HardState, machine: Machine) -> Self {
        Self { base, entries: VecDeque::new(), hard, machine, queue: VecDeque::new(), writing: 0 }
    }

    pub(super) fn last(&self) -> LogPosition {
        self.entries.back().map_or(self.base, Entry::position)
    }

    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        let slot = index.get().checked_sub(self.base.index.get() + 1)?;
        self.entries.get(usize::try_from(slot).ok()?).map(|entry| entry.term)
    }

    /// Returns `true` if the entry at `position` is in the log, or is old enough to have been
    /// trimmed.
    pub(super) fn holds(&self, position: LogPosition) -> bool {
        position.index < self.base.index || self.term_at(position.index) == Some(position.term)
    }

    pub(super) fn push(&mut self, write: Write) {
        self.queue.push_back(write);
    }

    /// Starts writing the queue. Returns `false` if it is empty or a write is already in progress.
    pub(super) fn begin(&mut self) -> bool {
        if self.writing > 0 || self.queue.is_empty() {
            return false;
        }
        // Batch everything up to the next snapshot installation, which is written on its own.
        let installs = |write: &Write| matches!(write, Write::Install { .. });
        self.writing = self.queue.iter().position(installs).unwrap_or(self.queue.len()).max(1);
        true
    }

    /// Completes the batch in progress, and returns its writes.
    pub(super) fn finish(&mut self) -> Vec<Write> {
        let done: Vec<Write> = self.queue.drain(..self.writing).collect();
        self.writing = 0;
        for write in &done {
            self.make_durable(write);
        }
        done
    }

    fn make_durable(&mut self, write: &Write) {
        match write {
            Write::Log { hard, truncate_from, entries, .. } => {
                self.cut(*truncate_from);
                self.append(entries);
                self.hard = hard.unwrap_or(self.hard);
            }
            Write::Install { meta, machine } => {
                self.machine = machine.clone();
                self.drop_log(meta.position);
            }
        }
    }

    fn cut(&mut self, from: Option<Index>) {
        let Some(from) = from else { return };
        while self.entries.back().is_some_and(|entry| entry.index >= from) {
            self.entries.pop_back();
        }
    }

    fn append(&mut self, entries: &[Entry]) {
        for entry in entries {
            assert_eq!(entry.index, self.last().index.next(), "a hole is written");
            self.entries.push_back(entry.clone());
        }
    }

    fn drop_log(&mut self, base: LogPosition) {
        self.entries.clear();
        self.base = base;
    }

    /// Drops the entries up to and including `upto`, which the durable state machine must cover.
    pub(super) fn trim(&mut self, upto: Index) {
        while self.entries.front().is_some_and(|entry| entry.index <= upto) {
            self.base = self.entries.pop_front().expect("there is a first one").position();
        }
    }

    /// Simulates a power cut. `torn` is the chance per million of a torn write. Returns `true` if a
    /// snapshot has replaced the log.
    pub(super) fn crash(&mut self, rng: &mut Random, torn: u64) -> bool {
        let base = self.base;
        let queue: Vec<Write> = self.queue.drain(..).collect();
        self.writing = 0;
        let kept = rng.slot(queue.len() + 1);
        for (place, write) in queue.iter().enumerate() {
            if place < kept {
                self.make_durable(write);
            } else if place == kept && rng.chance(torn) {
                self.tear(write, rng);
            }
        }
        // Recover as the real driver does at startup: discard a log that doesn't contain the state
        // machine's position, which happens after a crash in the middle of a snapshot installation.
        let position = self.machine.position;
        assert!(position.index >= self.base.index, "the log was trimmed beyond the machine");
        if !self.holds(position) {
            self.drop_log(position);
        }
        self.base != base
    }

    /// Simulates a power cut that loses nothing: all queued writes and `commit` become durable.
    /// Recorded runs use this, because the TLA+ spec can't lose a write.
    pub(super) fn keep_all(&mut self, commit: Index) {
        let queue: Vec<Write> = self.queue.drain(..).collect();
        self.writing = 0;
        queue.iter().for_each(|write| self.make_durable(write));
        self.hard.commit = self.hard.commit.max(commit);
    }

    fn tear(&mut self, write: &Write, rng: &mut Random) {
        match write {
            Write::Log { hard, truncate_from, entries, .. } => {
                if rng.chance(500_000) {
                    self.hard = hard.unwrap_or(self.hard);
                }
                if rng.chance(500_000) {
                    self.cut(*truncate_from);
                    let some = rng.slot(entries.len() + 1);
                    self.append(&entries[..some]);
                }
            }
            // The node crashed after replacing its state machine, but before resetting its log.
            Write::Install { machine, .. } => self.machine = machine.clone(),
        }
    }
}
