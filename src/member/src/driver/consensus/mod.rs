//! The member's part in the consensus: the Raft node, the queue in front of the log, and the
//! transport to the other members.
//!
//! Only this part steps the node, so the node needs no lock. Others may read the node's state
//! ([`Consensus::node`]).
//!
//! Invariants:
//! - The WAL writer gets the node's hand-overs in the order of their tickets, and reports them in
//!   the same order.
//! - Promises (`messages_after_persist`) wait here until the WAL writer has reported their ticket
//!   as durable.
//! - The log on disk keeps every entry that the store's file lacks.
//! - The log on disk also keeps the entries that lagging peers need ([`Retention`]).

pub(super) mod log_memory;
pub(super) mod retention;
pub(super) mod sync_pacer;
pub(super) mod wal_writer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_command::Rejection;
use mainstay_errors::ServeError;
use mainstay_identity::History;
use mainstay_metrics::Metrics;
use mainstay_raft::{
    ConfChange, Entry, Envelope, Input, LogRead, Node, Proposal, ReadId, Ready, Role, SnapshotMeta,
    Ticket,
};
use mainstay_repair_state::Repairs;
use mainstay_runtime::{Instant, Worker, buggify};
use mainstay_store::cluster::Membership;
use mainstay_store::machine::terms;
use mainstay_types::{Index, NodeId};
use mainstay_wal::Mark;
use tracing::{info, warn};

use self::log_memory::LogMemory;
use self::retention::Retention;
use self::wal_writer::{HandOver, WalWriter};
use super::Settings;
use super::event::Replication;
use crate::outbox::Transport;

/// The Raft node with its WAL writer and transport. See the module docs.
pub(super) struct Consensus {
    node: Node,
    wal: WalWriter,
    transport: Transport,
    repairs: Arc<Repairs>,
    metrics: Arc<Metrics>,
    /// The ticket number of the last batch of writes that was submitted to the WAL writer.
    submitted: u64,
    /// The number of the last ticket that is durable.
    durable: u64,
    /// Votes and acknowledgements that wait for their WAL write, by ticket number.
    held: BTreeMap<u64, Vec<Envelope>>,
    retention: Retention,
    /// The snapshot being installed. It is set from the moment the state machine switches to it
    /// until the WAL is durably reset to its position.
    installing: Option<(SnapshotMeta, History)>,
    /// Whether the node has got the entry with which it names its terms.
    names_terms: bool,
    /// The applied index at the time when the log in memory was last trimmed.
    trimmed_at: Index,
    memory: LogMemory,
}

impl Consensus {
    pub(super) fn new(
        node: Node,
        wal: WalWriter,
        transport: Transport,
        repairs: Arc<Repairs>,
        metrics: Arc<Metrics>,
        memory: LogMemory,
    ) -> Self {
        Self {
            memory,
            node,
            wal,
            transport,
            repairs,
            metrics,
            submitted: 0,
            durable: 0,
            held: BTreeMap::new(),
            retention: Retention::default(),
            installing: None,
            names_terms: false,
            trimmed_at: Index(0),
        }
    }

    /// Returns the node, whose state everybody may read.
    pub(super) fn node(&self) -> &Node {
        &self.node
    }

    pub(super) fn memory(&self) -> &LogMemory {
        &self.memory
    }

    pub(super) fn transport(&self) -> &Transport {
        &self.transport
    }

    /// Returns the writer of the WAL, for work that does not concern the node.
    pub(super) fn wal(&self) -> &WalWriter {
        &self.wal
    }

    /// Ticks the node, once per heartbeat interval. Also tells it which entries the WAL keeps for
    /// lagging peers. `log_bytes` is the current size of the log's memory pool.
    pub(super) fn tick(&mut self, now: Instant, log_bytes: usize) {
        self.memory.resize(log_bytes);
        self.node.step(Input::Tick);
        self.retention.update(&self.node.status().peers, self.node.base().index, now);
        let retained = self.retention.first().filter(|_| !buggify!("driver_retains_nothing"));
        self.node.step(Input::Retained(retained));
        self.memory.tick(&self.node);
        if buggify!("driver_loses_the_leader")
            && let Some(leader) = self.node.leader()
            && leader != self.node.id()
        {
            self.node.step(Input::PeerConnectionLost(leader));
        }
    }

    /// Passes messages from other members to the node.
    pub(super) fn receive(&mut self, messages: impl IntoIterator<Item = Envelope>) {
        for message in messages {
            self.memory.heard(message.from);
            self.node.step(Input::Message(message));
        }
    }

    /// Proposes commands or a membership change. The node rejects a proposal later if it cannot
    /// become an entry.
    pub(super) fn propose(&mut self, proposals: impl IntoIterator<Item = Proposal>) {
        for proposal in proposals {
            self.node.step(Input::Propose(proposal));
        }
    }

    /// Lets the node name the history in each of its terms, once the cluster has a format level.
    /// One name is enough for a process, because it never leads the same term twice.
    pub(super) fn name_terms(&mut self, members: &Membership, random: impl FnOnce() -> u64) {
        if members.level().is_set() && !self.names_terms {
            self.names_terms = true;
            self.node.step(Input::Opening(terms::opening(random())));
        }
    }

    /// Tells the node the last entry that another member is known to have committed.
    pub(super) fn heed_commits(&mut self, members: &Membership) {
        let position = self.repairs.lineage.committed_by(|id| !members.is_removed(id));
        self.node.step(Input::CommittedElsewhere(position));
    }

    /// Asks for the index that a read must wait for.
    pub(super) fn ask_for_read(&mut self, id: ReadId) {
        self.node.step(Input::ReadIndex(id));
    }

    /// Transfers leadership to another voter. Only a leader can do this.
    pub(super) fn transfer_to(&mut self, voter: NodeId) {
        self.node.step(Input::TransferLeader(voter));
    }

    pub(super) fn peer_unreachable(&mut self, peer: NodeId) {
        self.memory.lost(peer);
        self.node.step(Input::PeerUnreachable(peer));
    }

    pub(super) fn connection_lost(&mut self, peer: NodeId) {
        self.memory.lost(peer);
        self.node.step(Input::PeerConnectionLost(peer));
    }

    /// Takes the node's next `Ready`. Pass it to [`Consensus::send_and_write`] before handling
    /// `install`, `committed` or any later field.
    pub(super) fn take_ready(&mut self) -> Option<Ready> {
        self.node.take_ready()
    }

    /// Sends the messages of a [`Ready`], queues its writes, and holds back
    /// `messages_after_persist` until the writes are durable.
    pub(super) fn send_and_write(&mut self, ready: &mut Ready) {
        self.repairs.lineage.follow(&self.node, &ready.entries);
        if !ready.messages_now.is_empty() {
            self.send(std::mem::take(&mut ready.messages_now));
        }
        let Some(ticket) = ready.ticket else {
            let promises = &ready.messages_after_persist;
            assert!(promises.is_empty(), "{promises:?} would never be sent");
            return;
        };
        assert!(ticket.number > self.submitted, "{ticket:?} comes after {}", self.submitted);
        self.submitted = ticket.number;
        if !ready.messages_after_persist.is_empty() {
            self.held.insert(ticket.number, std::mem::take(&mut ready.messages_after_persist));
        }
        self.wal.submit(HandOver {
            ticket: Some(ticket),
            mark: None,
            hard_state: ready.hard_state,
            truncate_from: ready.truncate_from,
            entries: std::mem::take(&mut ready.entries),
        });
    }

    /// Tells the node that the writes identified by `tickets` are durable, and sends the messages
    /// that waited for them. `was_reset` is true if the writes included the WAL's reset after a
    /// snapshot.
    pub(super) fn written(&mut self, tickets: Vec<Ticket>, was_reset: bool) {
        if was_reset && let Some((meta, history)) = self.installing.take() {
            info!(index = meta.position.index.0, "installed a snapshot");
            self.metrics.snapshot_install.set(0);
            self.node.step(Input::SnapshotInstalled(meta));
            self.repairs.lineage.restore(history);
        }
        for ticket in tickets {
            assert!(ticket.number > self.durable, "{ticket:?} comes after {}", self.durable);
            self.durable = ticket.number;
            self.node.step(Input::Persisted(ticket));
            if let Some(messages) = self.held.remove(&ticket.number) {
                self.send(messages);
            }
        }
    }

    /// Sends messages. The simulator can lose, repeat and reorder them here, because real networks
    /// do that. Our own transport does none of it while a connection between two members lasts.
    fn send(&self, mut messages: Vec<Envelope>) {
        if buggify!("message_is_lost") {
            messages.pop();
        }
        if buggify!("message_comes_twice") {
            // A transport must not repeat proposals or rejections. A repeated proposal would be in
            // the log twice. A repeated rejection can have the same effect, because each rejection
            // allows another attempt.
            use mainstay_raft::Message::{Propose, ProposeRejected};
            let again =
                |one: &&Envelope| !matches!(one.message, Propose { .. } | ProposeRejected { .. });
            messages.extend(messages.first().filter(again).cloned());
        }
        if buggify!("messages_come_in_reverse") {
            messages.reverse();
        }
        if buggify!("messages_go_one_by_one") {
            messages.drain(..).for_each(|message| self.transport.send(vec![message]));
        }
        self.transport.send(messages);
    }

    /// Tells the node that the entries up to `last` are applied. `conf` lists the membership
    /// changes among them, each with its index and the state machine's verdict.
    pub(super) fn applied(&mut self, conf: &[(Index, Result<ConfChange, Rejection>)], last: Index) {
        let before = self.node.applied();
        assert!(before < last, "{last} is applied after {before}");
        for (index, result) in conf {
            self.node.step(Input::ConfApplied { index: *index, accepted: result.is_ok() });
        }
        self.node.step(Input::Applied(last));
    }

    /// Keeps the WAL entries after `at`, so that `peer` can catch up once it has received a
    /// snapshot that ends at `at`.
    pub(super) fn keep_entries_for(&mut self, peer: NodeId, at: Index) {
        self.retention.snapshot_begun(peer, at);
    }

    /// Keeps the entries after `at` for a peer that rebuilds its store from a copy. Otherwise, a
    /// busy leader would trim them and have to send a snapshot as well. The retention expires, so
    /// call this regularly during the copy.
    pub(super) fn keep_entries_for_copy(&mut self, peer: NodeId, at: Index, now: Instant) {
        self.retention.snapshot_begun(peer, at);
        self.retention.snapshot_ended(peer, /* ok */ true, now);
        self.node.step(Input::PeerCopies(peer, at));
    }

    /// Reads entries for a peer from the WAL, on the worker `reading`.
    pub(super) fn read_log(&self, read: LogRead, reading: Worker) {
        self.wal.read(read, reading);
    }

    /// Passes the result of [`Consensus::read_log`] to the node.
    pub(super) fn log_read(&mut self, read: LogRead, entries: Vec<Entry>) {
        self.node.step(Input::LogRead(read, entries));
    }

    pub(super) fn snapshot_sent(&mut self, to: NodeId, ok: bool, at: Index, now: Instant) {
        self.retention.snapshot_ended(to, ok, now);
        if !ok {
            warn!(to = format!("{:x}", to.0), index = at.0, "a snapshot was not taken");
        }
        self.node.step(Input::SnapshotSent { to, ok, at });
    }

    /// Resets the WAL to the position of an installed snapshot. The node gets `SnapshotInstalled`
    /// once the reset is durable. `history` is that of the snapshot.
    pub(super) fn restart_wal(&mut self, meta: SnapshotMeta, history: History) {
        let mark = Mark { position: meta.position, conf: Bytes::new(), installed: true };
        let before = self.installing.replace((meta, history));
        assert!(before.is_none(), "the log starts again after {before:?}, and again");
        self.wal.submit(HandOver { mark: Some(mark), ..HandOver::default() });
    }

    /// Trims the WAL up to `below`. Those entries must be durable in the store. Once every
    /// `trim_every` applied entries, also trims the in-memory log. Returns whether it did the
    /// latter.
    pub(super) fn trim(&mut self, below: Index, applied: Index, settings: &Settings) -> bool {
        if buggify!("driver_trims_later") {
            return false;
        }
        assert!(below <= applied, "the store's file has {below}, and only {applied} is applied");
        self.wal.trim(below, self.retention.first());

        let trims_all = buggify!("driver_trims_all");
        if !trims_all && applied.0.saturating_sub(self.trimmed_at.0) < settings.trim_every {
            return false;
        }
        self.trimmed_at = applied;
        let kept_entries = if trims_all { 0 } else { settings.catchup_entries };
        let upto = Index(applied.0.saturating_sub(kept_entries));
        self.node.step(Input::Trim(upto.min(below)));
        true
    }

    /// Trims the log in memory until it fits its memory pool, of which `other_bytes` are used
    /// elsewhere. Returns whether it trimmed anything.
    pub(super) fn trim_excess(&mut self, other_bytes: usize) -> bool {
        let Some(upto) = self.memory.excess(&self.node, other_bytes) else { return false };
        self.node.step(Input::Trim(upto));
        true
    }

    pub(super) fn forget_entries(&mut self, upto: Index) {
        self.node.step(Input::Trim(upto.min(self.node.applied()).min(self.node.persisted())));
    }

    /// Returns how far the member `of` has replicated the log. Fails unless this member leads.
    pub(super) fn progress(&self, of: NodeId) -> Result<Replication, ServeError> {
        let status = self.node.status();
        if status.role != Role::Leader {
            return Err(ServeError::NotLeader);
        }
        let matched = status.peers.get(&of).map(|peer| peer.matched);
        Ok(Replication { matched, commit: status.commit })
    }

    /// Warns if this leader's heartbeats are more than one interval late. The message begins like
    /// etcd's. That one blames the disk, but our heartbeats wait for no sync.
    pub(super) fn note_late_heartbeats(&self, late: Duration, interval: Duration) {
        if late <= interval || self.node.role() != Role::Leader {
            return;
        }
        for peer in self.node.status().peers.keys() {
            self.metrics.heartbeats_late.inc();
            warn!(
                to = format!("{:x}", peer.0),
                heartbeat_interval = ?interval,
                expected_duration = ?(interval * 2),
                exceeded_duration = ?(late - interval),
                "leader failed to send out heartbeat on time; took too long, leader is overloaded \
                 or was paused; check its CPU and memory"
            );
        }
    }

    pub(super) fn check(&self) {
        if buggify!("raft_checks_itself") {
            self.node.check();
        }
        assert!(
            self.durable <= self.submitted,
            "ticket {} is durable, and the last one is {}",
            self.durable,
            self.submitted
        );
        let early = self.held.first_key_value().filter(|(ticket, _)| **ticket <= self.durable);
        assert!(early.is_none(), "ticket {} is durable, and {early:?} still waits", self.durable);
        let late = self.held.last_key_value().filter(|(ticket, _)| **ticket > self.submitted);
        assert!(late.is_none(), "{late:?} waits for a ticket that nobody writes");
        if let Some((meta, _)) = &self.installing {
            let installing = self.node.status().installing;
            assert_eq!(installing, Some(meta.position), "the node does not wait for the log");
        }
    }
}
