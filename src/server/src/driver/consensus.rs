//! The member's part in the consensus: the Raft node, the queue in front of the log, and the way to the other members.
//!
//! Only this part steps the node, so the node needs no lock. Others may read the node's state ([`Consensus::node`]).
//!
//! Invariants:
//! - The WAL writer gets the node's hand-overs in the order of their tickets, and reports them in the same order.
//! - Promises (`messages_after_persist`) wait here until the WAL writer has reported their ticket as durable.
//! - The log on disk keeps every entry that the store's file lacks.
//! - The entries after a sent snapshot stay in memory until the peer has caught up, the connection breaks, or the
//!   entries take too much memory. Otherwise, the log could be trimmed during a long transfer, and the peer would
//!   need another snapshot again and again. That can happen in etcd.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_metrics::Metrics;
use mainstay_raft::{
    ConfChange, Envelope, Input, Node, Proposal, ReadId, Ready, Role, SnapshotMeta, Ticket,
};
use mainstay_runtime::buggify;
use mainstay_store::command::Rejection;
use mainstay_store::wal::Mark;
use mainstay_types::{Index, NodeId};
use tracing::{info, warn};

use super::Settings;
use super::wal_writer::{HandOver, WalWriter};
use crate::common::error::ServeError;
use crate::transport::Transport;

/// If the log in memory is larger than this, it is trimmed as soon as possible.
const LOG_BYTES_MAX: u64 = 64 << 20;

/// The maximum size of the log in memory while it keeps entries for peers that were sent a snapshot.
const KEPT_BYTES_MAX: u64 = 256 << 20;

/// The node and everything that its promises depend on. See the module docs.
pub(super) struct Consensus {
    node: Node,
    wal: WalWriter,
    transport: Transport,
    metrics: Arc<Metrics>,
    /// The number of the last ticket that the WAL writer got.
    submitted: u64,
    /// The number of the last ticket that is durable.
    durable: u64,
    /// Promises that are sent once their ticket is durable, by the ticket's number.
    held: BTreeMap<u64, Vec<Envelope>>,
    /// The peers that were sent a snapshot and have not caught up, each with the last index in its snapshot.
    behind: BTreeMap<NodeId, Index>,
    /// The snapshot that is in use already, while the log still has to start again after it.
    installing: Option<SnapshotMeta>,
    /// The applied index at the time when the log in memory was last trimmed.
    trimmed_at: Index,
}

impl Consensus {
    pub(super) fn new(
        node: Node,
        wal: WalWriter,
        transport: Transport,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            node,
            wal,
            transport,
            metrics,
            submitted: 0,
            durable: 0,
            held: BTreeMap::new(),
            behind: BTreeMap::new(),
            installing: None,
            trimmed_at: Index(0),
        }
    }

    /// Returns the node, whose state everybody may read.
    pub(super) fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the connections to the other members.
    pub(super) fn transport(&self) -> &Transport {
        &self.transport
    }

    /// Lets the log's worker check that no segment is gone.
    pub(super) fn check_wal_files(&self) {
        self.wal.check_files();
    }

    /// Tells the node that the time between two heartbeats has passed.
    pub(super) fn tick(&mut self) {
        self.node.step(Input::Tick);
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
            self.node.step(Input::Message(message));
        }
    }

    /// Proposes commands or a membership change. The node rejects a proposal later if it cannot become an entry.
    pub(super) fn propose(&mut self, proposals: impl IntoIterator<Item = Proposal>) {
        for proposal in proposals {
            self.node.step(Input::Propose(proposal));
        }
    }

    /// Asks for the index that a read must wait for.
    pub(super) fn ask_for_read(&mut self, id: ReadId) {
        self.node.step(Input::ReadIndex(id));
    }

    /// Transfers leadership to another voter. Only a leader can do this.
    pub(super) fn transfer_to(&mut self, voter: NodeId) {
        self.node.step(Input::TransferLeader(voter));
    }

    /// Notes that messages to a peer were lost.
    pub(super) fn peer_unreachable(&mut self, peer: NodeId) {
        self.node.step(Input::PeerUnreachable(peer));
    }

    /// Notes that the connection to a peer broke, and stops keeping entries for it.
    pub(super) fn connection_lost(&mut self, peer: NodeId) {
        self.behind.remove(&peer);
        self.node.step(Input::PeerConnectionLost(peer));
    }

    /// Takes the node's next requests. Pass them to [`Consensus::send_and_write`] before the fields after the promises
    /// are handled.
    pub(super) fn take_ready(&mut self) -> Option<Ready> {
        self.node.take_ready()
    }

    /// Sends the messages of a [`Ready`], queues its writes, and keeps its promises until the writes are durable.
    pub(super) fn send_and_write(&mut self, ready: &mut Ready) {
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

    /// Handles the WAL writer's report of durable tickets, and sends the promises that waited for them. `marked` tells
    /// whether the log has started again after a snapshot.
    pub(super) fn written(&mut self, tickets: Vec<Ticket>, marked: bool) {
        if marked && let Some(meta) = self.installing.take() {
            info!(index = meta.position.index.0, "installed a snapshot");
            self.metrics.snapshot_install.set(0);
            self.node.step(Input::SnapshotInstalled(meta));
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

    /// Sends messages. The simulator can lose, repeat and reorder them here, because real networks do that. Our
    /// own transport does none of it while a connection between two members lasts.
    fn send(&self, mut messages: Vec<Envelope>) {
        if buggify!("message_is_lost") {
            messages.pop();
        }
        if buggify!("message_comes_twice") {
            // A transport must not repeat proposals or rejections. A repeated proposal would be in the log twice. A
            // repeated rejection can have the same effect, because each rejection allows another attempt.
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

    /// Notes that the machine has applied the entries up to `last`, with these membership changes among them.
    pub(super) fn applied(&mut self, conf: &[(Index, Result<ConfChange, Rejection>)], last: Index) {
        let before = self.node.applied();
        assert!(before < last, "{last} is applied after {before}");
        for (index, result) in conf {
            self.node.step(Input::ConfApplied { index: *index, accepted: result.is_ok() });
        }
        self.node.step(Input::Applied(last));
    }

    /// Keeps the entries after `at` in memory for a peer that is being sent a snapshot up to there.
    pub(super) fn keep_entries_for(&mut self, peer: NodeId, at: Index) {
        self.behind.insert(peer, at);
    }

    /// Handles the end of a snapshot's transfer.
    pub(super) fn snapshot_sent(&mut self, to: NodeId, ok: bool, at: Index) {
        if !ok {
            self.behind.remove(&to);
            warn!(to = format!("{:x}", to.0), index = at.0, "a snapshot was not taken");
        }
        self.node.step(Input::SnapshotSent { to, ok, at });
    }

    /// Lets the log start again after a snapshot that has replaced this member's state. The node learns of it once that
    /// is durable.
    pub(super) fn restart_wal(&mut self, meta: SnapshotMeta) {
        let mark = Mark { position: meta.position, conf: Bytes::new(), installed: true };
        let before = self.installing.replace(meta);
        assert!(before.is_none(), "the log starts again after {before:?}, and again");
        self.wal.submit(HandOver { mark: Some(mark), ..HandOver::default() });
    }

    /// Notes that another member's state has replaced this member's own, while the log stays as it is.
    pub(super) fn state_replaced(&mut self, meta: SnapshotMeta) {
        self.node.step(Input::StateReplaced(meta));
    }

    /// Deletes the log's entries up to `below`, which are in the store's file. If it is time, it trims the log in memory
    /// too, and returns true.
    pub(super) fn trim(&mut self, below: Index, applied: Index, settings: &Settings) -> bool {
        if buggify!("driver_trims_later") {
            return false;
        }
        assert!(below <= applied, "the store's file has {below}, and only {applied} is applied");
        self.wal.trim(below);
        let (steps, bytes) = (settings.trim_every, self.node.log_bytes());
        let all = buggify!("driver_trims_all");
        if !all && !trim_is_due(applied, self.trimmed_at, steps, bytes) {
            return false;
        }
        self.trimmed_at = applied;
        let memory = Index(applied.0.saturating_sub(settings.catchup_entries));
        let memory = if all { applied } else { self.without_kept(memory) };
        self.node.step(Input::Trim(memory.min(below)));
        true
    }

    /// Returns the index up to which the log in memory may be trimmed. This is `wanted`, or less while a peer
    /// catches up after a snapshot.
    fn without_kept(&mut self, wanted: Index) -> Index {
        if self.behind.is_empty() {
            return wanted;
        }
        let status = self.node.status();
        let may_wait = status.role == Role::Leader && status.log_bytes <= KEPT_BYTES_MAX;
        self.behind.retain(|peer, _| {
            let peer = status.peers.get(peer);
            may_wait && peer.is_some_and(|peer| peer.matched < wanted)
        });
        self.behind.values().copied().min().map_or(wanted, |at| at.min(wanted))
    }

    /// Returns the last index up to which a member's log is known to match this leader's log, and the commit
    /// index.
    pub(super) fn progress(&self, of: NodeId) -> Result<(Option<Index>, Index), ServeError> {
        let status = self.node.status();
        if status.role != Role::Leader {
            return Err(ServeError::NotLeader);
        }
        Ok((status.peers.get(&of).map(|peer| peer.matched), status.commit))
    }

    /// Reports heartbeats that this leader sends later than one interval after their time. The message is etcd's.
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
                "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk"
            );
        }
    }

    /// Asserts the invariants of the module.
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
        if let Some(meta) = &self.installing {
            let installing = self.node.status().installing;
            assert_eq!(installing, Some(meta.position), "the node does not wait for the log");
        }
    }
}

/// Tells whether to trim the log in memory. This is due after every `steps` applied entries, and at once if the
/// log is large.
fn trim_is_due(applied: Index, trimmed_at: Index, steps: u64, log_bytes: u64) -> bool {
    applied.0.saturating_sub(trimmed_at.0) >= steps || log_bytes > LOG_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_in_memory_is_trimmed_in_steps_unless_it_is_large() {
        let due = |applied, bytes| trim_is_due(Index(applied), Index(100), 50, bytes);
        assert!(!due(149, 0));
        assert!(due(150, 0));
        assert!(!due(101, LOG_BYTES_MAX));
        assert!(due(101, LOG_BYTES_MAX + 1));
    }
}
