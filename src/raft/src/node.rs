//! The state machine of the core. It turns inputs into [`Ready`]. This file contains the node's
//! state, its two main functions and its invariants. The files below contain one rule each.
//!
//! | file | rule |
//! |---|---|
//! | `election.rs` | time, campaigns, votes, and when a node refuses to vote |
//! | `replication.rs` | proposals, appends, and which entries are committed |
//! | `membership.rs` | when a change may be proposed, and its effect when it is applied |
//! | `reading.rs` | read rounds, and ReadIndex requests to the leader |
//! | `snapshot.rs` | the messages around a snapshot |
//! | `transfer.rs` | the transfer of leadership |

mod election;
mod membership;
mod reading;
mod replication;
mod snapshot;
mod transfer;

use std::cmp::Ordering;
use std::collections::BTreeMap;

use mainstay_types::{Index, LogPosition, NodeId, Term};

use self::transfer::Transfer;
use super::config::{Config, RestoreError, Restored};
use super::entry::{Entry, HardState, Payload, SnapshotMeta};
use super::input::Input;
use super::log::Log;
use super::membership::ConfState;
use super::message::{AppendResponse, Envelope, Message};
use super::persist::{Ballot, Persist};
use super::progress::{PeerState, Progress};
use super::reads::Reads;
use super::ready::{Ready, Role, SoftState};
use super::rng::Random;

/// One member's consensus core.
///
/// Invariants, asserted by [`Node::check`]:
///
/// - `applied ≤ delivered ≤ commit ≤` the end of the log. The machine only applies entries that are
///   on a quorum.
/// - All configuration changes in the log except the last one count as committed, even if the
///   commit index on disk is lower. They are committed, because a leader proposes a change only
///   after it has applied the previous one. So a node that has a change in its log never campaigns
///   in a configuration older than the one before that change.
///
///   A node that only used the stored commit index after a restart could be elected in an older
///   configuration. A majority of that configuration may have no member in common with a majority
///   of the current one (script `changes_in_the_log`, `raft-sim` seed 3065309).
/// - The base of the log is at most `applied`, and the term of the last entry is at most `term`.
/// - Only a leader has `peers`, with exactly one element for each other member. A leader is its own
///   `leader`. It is a voter in its configuration, or it is transferring leadership.
/// - A candidate or pre-candidate is a voter, and it is not installing a snapshot.
/// - A node that is installing a snapshot does not append, deliver or campaign.
#[derive(Clone, Debug)]
pub struct Node {
    config: Config,
    rng: Random,

    term: Term,
    vote: Option<NodeId>,
    role: Role,
    leader: Option<NodeId>,

    log: Log,
    persist: Persist,
    commit: Index,
    /// The last `Accept` that this node has queued for a leader.
    accepted: Accepted,
    /// The last committed entry given to the driver.
    delivered: Index,
    applied: Index,
    conf: ConfState,

    /// Ticks since the election timer was restarted. For a leader, ticks since the last quorum
    /// check.
    elapsed: u32,
    /// The number of ticks after which a follower campaigns.
    timeout: u32,
    /// Ticks since the last message from the leader.
    silent: u32,
    /// Ticks until an early campaign, after the connection to the leader broke.
    early: Option<u32>,
    votes: BTreeMap<NodeId, bool>,
    /// The last value of [`Input::CommittedElsewhere`].
    committed_elsewhere: LogPosition,
    /// The first entry of each term in which this node leads.
    opening: Payload,

    heartbeat_elapsed: u32,
    peers: BTreeMap<NodeId, Progress>,
    /// The leader proposes no configuration change before this index is applied.
    conf_pending: Index,
    uncommitted_bytes: u64,
    /// The first entry that the driver keeps on disk for peers.
    retained: Option<Index>,
    transfer: Option<Transfer>,
    reads: Reads,
    installing: Option<SnapshotMeta>,

    out: Ready,
    /// The term and vote that were last passed to the disk.
    handed_ballot: Ballot,
    handed_commit: Index,
    /// The soft state that was last reported to the driver.
    told: SoftState,
}

/// An acknowledgement of the entries up to `matched`, for the leader of `term`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Accepted {
    term: Term,
    matched: Index,
}

impl Node {
    /// Creates the node from the restored state. Returns an error if the state has lost something.
    pub fn new(config: Config, restored: Restored) -> Result<Self, RestoreError> {
        config.assert_sane();
        let Restored { hard_state, conf_state, base, entries, applied, seed } =
            restored.checked()?;
        let mut rng = Random::new(seed);
        let reads = Reads::new(rng.next_u64());
        let log = Log::new(base, entries);
        // NB: The commit index on disk may be too low. Raise it to the second-to-last configuration
        // change, which must be committed, so that this node cannot campaign in an outdated
        // configuration. See the invariants of `Node`.
        let proven = log.last_conf_but_one().unwrap_or_default();
        let commit = hard_state.commit.max(applied).max(proven);
        let ballot = Ballot { term: hard_state.term, vote: hard_state.vote };
        let told = SoftState { term: hard_state.term, leader: None, role: Role::Follower };
        let mut node = Self {
            persist: Persist::new(log.last().index, ballot),
            config,
            rng,
            term: hard_state.term,
            vote: hard_state.vote,
            role: Role::Follower,
            leader: None,
            log,
            commit,
            accepted: Accepted::default(),
            delivered: applied,
            applied,
            conf: conf_state,
            elapsed: 0,
            timeout: 0,
            silent: 0,
            early: None,
            votes: BTreeMap::new(),
            committed_elsewhere: LogPosition::default(),
            opening: Payload::Empty,
            heartbeat_elapsed: 0,
            peers: BTreeMap::new(),
            conf_pending: Index(0),
            uncommitted_bytes: 0,
            retained: None,
            transfer: None,
            reads,
            installing: None,
            out: Ready::default(),
            handed_ballot: ballot,
            handed_commit: hard_state.commit,
            told,
        };
        node.draw_timeout();
        if node.config.initial_election_tick_advance {
            node.hasten_first_election();
        }
        Ok(node)
    }

    /// Handles one input. It cannot fail and does no I/O. [`Node::take_ready`] returns the effects.
    pub fn step(&mut self, input: Input) {
        match input {
            Input::Tick => self.on_tick(),
            Input::Message(envelope) => self.on_message(envelope),
            Input::Propose(proposal) => self.on_propose(proposal),
            Input::ReadIndex(id) => self.on_read(id),
            Input::Persisted(ticket) => {
                let has_advanced = self.persist.on_persisted(ticket);
                if has_advanced {
                    self.on_durable();
                }
            }
            Input::Applied(index) => self.on_applied(index),
            Input::ConfApplied { index, accepted } => self.on_conf_applied(index, accepted),
            Input::TransferLeader(target) => self.on_transfer_request(target),
            Input::PeerUnreachable(peer) => self.on_peer_unreachable(peer),
            Input::PeerConnectionLost(peer) => self.on_connection_lost(peer),
            Input::PeerCopies(peer, at) => self.on_peer_copies(peer, at),
            Input::SnapshotSent { to, ok, at } => self.on_snapshot_sent(to, ok, at),
            Input::SnapshotInstalled(meta) => self.on_snapshot_installed(meta),
            Input::Retained(from) => self.retained = from,
            Input::Opening(command) => {
                self.opening = Payload::Command(command);
                if self.role == Role::Leader {
                    self.append_own(self.opening.clone());
                }
            }
            Input::CommittedElsewhere(position) => self.committed_elsewhere = position,
            Input::LogRead(read, entries) => self.on_log_read(read, entries),
            Input::Trim(index) => self.log.trim(index.min(self.applied).min(self.durable())),
        }
    }

    /// Takes the work for the driver. Call this until it returns `None`, because each `Ready`
    /// contains only a limited batch of committed entries.
    pub fn take_ready(&mut self) -> Option<Ready> {
        self.batch_reads();
        self.flush_appends();
        let told = SoftState { term: self.term, leader: self.leader, role: self.role };
        if told != self.told {
            self.told = told;
            self.out.soft_state = Some(told);
        }
        self.hand_over();
        self.deliver();
        if self.out.is_empty() { None } else { Some(std::mem::take(&mut self.out)) }
    }

    /// Adds new entries and hard state to the next `Ready`. If anything is not durable yet, issues
    /// a ticket that `messages_after_persist` must wait for.
    fn hand_over(&mut self) {
        let (truncate_from, entries) = self.log.hand_over();
        let ballot = Ballot { term: self.term, vote: self.vote };
        // Limit the stored commit index to the durable part of the log. Otherwise, a crash during
        // this hand-over could leave a commit index beyond the end of the log.
        let commit = self.commit.min(self.persist.durable()).max(self.handed_commit);
        // A new commit index is not worth a write of its own, so it goes along with entries.
        let rides_along = !entries.is_empty() && commit > self.handed_commit;
        if ballot != self.handed_ballot || rides_along {
            self.out.hard_state = Some(HardState { term: self.term, vote: self.vote, commit });
            self.handed_ballot = ballot;
            self.handed_commit = commit;
        }

        let writes = self.out.hard_state.is_some() || !entries.is_empty();
        assert!(truncate_from.is_none() || !entries.is_empty(), "a truncation without new entries");
        self.out.truncate_from = truncate_from;
        self.out.entries = entries;
        let promises = !self.out.messages_after_persist.is_empty();
        if writes || (promises && self.persist.is_busy()) {
            self.out.ticket = Some(self.persist.hand_over(self.log.last(), ballot));
        } else {
            // Everything that these messages depend on is already durable, so send them now.
            self.out.messages_now.append(&mut self.out.messages_after_persist);
        }
    }

    /// Adds the next batch of committed entries to the `Ready`, for the machine to apply.
    fn deliver(&mut self) {
        let upto = self.appliable();
        if upto <= self.delivered || self.installing.is_some() {
            return;
        }
        let (page, _) = self.log.page(
            self.delivered.next(),
            upto,
            self.config.committed_bytes_max,
            self.config.committed_entries_max,
        );
        self.delivered = page.last().expect("there is something to deliver").index;
        self.out.committed = page;
    }

    /// Returns the last index that may be applied. That is normally the commit index, even if this
    /// node's own disk lags. But a configuration change must first be durable here, because a
    /// restart takes the configuration from the log.
    fn appliable(&self) -> Index {
        let change = self.log.first_conf_after(self.durable());
        self.commit.min(change.and_then(Index::prev).unwrap_or(self.commit))
    }

    /// Returns the last index that is durable on this node. A leader uses it as its own match
    /// index.
    fn durable(&self) -> Index {
        self.persist.durable()
    }

    /// Applies Raft's rules for newer and older terms, and then dispatches the message.
    fn on_message(&mut self, envelope: Envelope) {
        let Envelope { from, to, term, message } = envelope;
        if to != self.config.id || from == self.config.id {
            return;
        }
        match term.cmp(&self.term) {
            Ordering::Greater => {
                if self.is_shielded_from(&message) {
                    return;
                }
                match &message {
                    // Neither a pre-vote request nor a granted pre-vote changes this node's term.
                    Message::PreVote { .. } | Message::PreVoteResponse { granted: true, .. } => {}
                    _ => self.become_follower(term, None),
                }
            }
            Ordering::Less => match &message {
                Message::PreVote { .. } | Message::PreVoteResponse { .. } => {}
                // Tell the sender about the newer term. This node may have raised its term by
                // campaigning during a partition. It then ignores the leader, and the others reject
                // its pre-votes, so it can only return once the leader has learned that term.
                Message::Append { .. }
                | Message::Heartbeat { .. }
                | Message::InstallSnapshot { .. }
                | Message::Vote { .. } => {
                    self.say(from, Message::NewerTerm);
                    return;
                }
                _ => return,
            },
            Ordering::Equal => {}
        }
        self.dispatch(from, message);
    }

    fn dispatch(&mut self, from: NodeId, message: Message) {
        match message {
            Message::PreVote { next_term, last, commit } => {
                self.learn_commit(commit);
                self.on_pre_vote(from, next_term, last);
            }
            Message::PreVoteResponse { next_term, granted, commit } => {
                self.learn_commit(commit);
                self.on_pre_vote_response(from, next_term, granted);
            }
            Message::Vote { last, commit, transfer: _ } => {
                self.learn_commit(commit);
                self.on_vote(from, last);
            }
            Message::VoteResponse { granted } => self.on_vote_response(from, granted),
            Message::Append { prev, entries, commit } => {
                if self.on_leader_contact(from) {
                    self.on_append(from, prev, entries, commit);
                }
            }
            Message::AppendResponse(response) => self.on_append_response(from, response),
            Message::Heartbeat { commit, round } => {
                if self.on_leader_contact(from) {
                    self.on_heartbeat(from, commit, round);
                }
            }
            Message::HeartbeatResponse { round } => self.on_heartbeat_response(from, round),
            Message::InstallSnapshot { meta } => {
                if self.on_leader_contact(from) {
                    self.on_install_snapshot(from, meta);
                }
            }
            Message::Propose { proposals } => self.on_forwarded_proposals(from, proposals),
            Message::ProposeRejected { id, reason } => self.reject(None, id, reason),
            Message::ReadIndex { forward } => self.on_forwarded_read(from, forward),
            Message::ReadIndexResponse { forward, index } => self.on_read_response(forward, index),
            Message::TimeoutNow => self.on_timeout_now(from),
            Message::NewerTerm => {}
        }
    }

    /// Queues a message that may be sent immediately, without waiting for the disk.
    fn say(&mut self, to: NodeId, message: Message) {
        let from = self.config.id;
        let term = self.term;
        self.out.messages_now.push(Envelope { from, to, term, message });
    }

    /// Queues a message, such as a vote or an `Accept`, that must not be sent until all writes so
    /// far are durable.
    fn promise(&mut self, to: NodeId, message: Message) {
        let from = self.config.id;
        let term = self.term;
        // An `Accept` covers all lower indexes, so merge consecutive ones to the same leader.
        if let Message::AppendResponse(AppendResponse::Accept { matched }) = &message
            && let Some(Envelope {
                to: before_to,
                term: before_term,
                message: Message::AppendResponse(AppendResponse::Accept { matched: before }),
                ..
            }) = self.out.messages_after_persist.last_mut()
            && *before_to == to
            && *before_term == term
        {
            *before = (*matched).max(*before);
            return;
        }
        self.out.messages_after_persist.push(Envelope { from, to, term, message });
    }

    /// Returns the node's id.
    pub fn id(&self) -> NodeId {
        self.config.id
    }

    /// Returns the current term.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the node's role.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Tells whether this node leads a cluster without other members.
    pub fn leads_alone(&self) -> bool {
        self.role == Role::Leader && self.peers.is_empty()
    }

    /// Returns the leader, if it is known.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// Returns the last index known to be on a quorum.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// Returns the last index the machine reported as applied.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Returns the last index that this node believes to be on its disk.
    pub fn persisted(&self) -> Index {
        self.persist.durable()
    }

    /// Returns the position before the first entry in memory.
    pub fn base(&self) -> LogPosition {
        self.log.base()
    }

    /// Returns the position of the last entry.
    pub fn last(&self) -> LogPosition {
        self.log.last()
    }

    /// Returns the term of the entry at `index`, if the entry is in memory or the base.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.term_at(index)
    }

    /// Returns the entry at `index`, if it is in memory.
    pub fn entry_at(&self, index: Index) -> Option<&Entry> {
        self.log.get(index)
    }

    /// Returns the configuration that is in effect on this node.
    pub fn conf_state(&self) -> &ConfState {
        &self.conf
    }

    /// Returns the node that is about to take over leadership.
    pub fn transfer_target(&self) -> Option<NodeId> {
        self.transfer.as_ref().map(|transfer| transfer.target)
    }

    /// Returns the size of the log in memory. The driver uses it to decide on [`Input::Trim`].
    pub fn log_bytes(&self) -> u64 {
        self.log.bytes()
    }

    /// Returns the size of the entries in memory that follow `index`.
    pub fn log_bytes_after(&self, index: Index) -> u64 {
        self.log.bytes_after(index)
    }

    /// Returns each peer of a leader with the last index that is known to be durable there.
    pub fn matched(&self) -> impl Iterator<Item = (NodeId, Index)> {
        self.peers.iter().map(|(id, progress)| (*id, progress.matched()))
    }

    /// Returns the state of the node for operators.
    pub fn status(&self) -> Status {
        let peers = self.peers.iter().map(|(id, progress)| {
            let status = PeerStatus {
                matched: progress.matched(),
                next: progress.next(),
                state: progress.state(),
                inflight: progress.inflight(),
                active: progress.active,
            };
            (*id, status)
        });
        Status {
            id: self.config.id,
            term: self.term,
            role: self.role,
            leader: self.leader,
            commit: self.commit,
            applied: self.applied,
            durable: self.persist.durable(),
            base: self.log.base(),
            last: self.log.last(),
            conf_state: self.conf.clone(),
            peers: peers.collect(),
            transfer: self.transfer_target(),
            installing: self.installing.as_ref().map(|meta| meta.position),
            log_bytes: self.log.bytes(),
            uncommitted_bytes: self.uncommitted_bytes,
        }
    }

    /// Asserts the invariants that are listed on the type. A simulation can afford this after every
    /// step.
    pub fn check(&self) {
        self.log.check();
        self.reads.check();
        self.conf.check();
        let last = self.log.last();
        self.persist.check(last.index);
        assert!(self.term >= last.term, "the log's end {last} is of a term beyond {}", self.term);
        let applied = self.applied;
        let delivered = self.delivered;
        let commit = self.commit;
        assert!(
            applied <= delivered && delivered <= commit && commit <= last.index,
            "applied {applied}, delivered {delivered}, commit {commit}, last {last}"
        );
        let proven = self.log.last_conf_but_one().unwrap_or_default();
        assert!(proven <= self.commit, "the log proves {proven}, commit {}", self.commit);
        assert!(self.log.base().index <= self.applied, "unapplied entries were trimmed");
        if self.role == Role::Leader {
            assert_eq!(self.leader, Some(self.config.id), "a leader follows another");
            let votes = self.conf.is_voter(self.config.id);
            assert!(votes || self.transfer.is_some(), "a leader outside its configuration");
            let mut members = self.conf.members();
            members.remove(&self.config.id);
            assert!(self.peers.keys().eq(members.iter()), "peers differ from the members");
        } else {
            assert!(self.peers.is_empty() && self.transfer.is_none(), "a leader's leftovers");
            assert_ne!(self.leader, Some(self.config.id), "it follows itself");
        }
        self.peers.values().for_each(Progress::check);
        if matches!(self.role, Role::PreCandidate | Role::Candidate) {
            let may = self.conf.is_voter(self.config.id);
            assert!(may && self.leader.is_none(), "a candidate that may not campaign");
        }
        if self.installing.is_some() {
            assert_eq!(self.role, Role::Follower, "campaigning over a snapshot's installation");
        }
    }
}

/// The state of a node for operators and for decisions about membership, such as whether a learner
/// has caught up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The node.
    pub id: NodeId,
    /// Its term.
    pub term: Term,
    /// Its role.
    pub role: Role,
    /// The leader, if it is known.
    pub leader: Option<NodeId>,
    /// The last index known to be on a quorum.
    pub commit: Index,
    /// The last index applied.
    pub applied: Index,
    /// The last index that is durable on this node.
    pub durable: Index,
    /// The position before the log in memory.
    pub base: LogPosition,
    /// The end of the log.
    pub last: LogPosition,
    /// The configuration in effect.
    pub conf_state: ConfState,
    /// The other members, as the leader sees them. Empty on other nodes.
    pub peers: BTreeMap<NodeId, PeerStatus>,
    /// The node that is about to take over leadership.
    pub transfer: Option<NodeId>,
    /// The snapshot being installed.
    pub installing: Option<LogPosition>,
    /// The size of the log in memory.
    pub log_bytes: u64,
    /// The bytes that the leader has appended but not committed.
    pub uncommitted_bytes: u64,
}

/// A peer, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The last index known to be durable there.
    pub matched: Index,
    /// The next index to send.
    pub next: Index,
    /// How appends are sent.
    pub state: PeerState,
    /// The number of unacknowledged appends.
    pub inflight: usize,
    /// Whether it was heard from since the last quorum check.
    pub active: bool,
}
