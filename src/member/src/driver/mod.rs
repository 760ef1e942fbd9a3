//! The driver is one loop that passes inputs to the parts of a member and carries out the Raft
//! node's requests. One iteration of the loop is called a turn.
//!
//! ```text
//!            Event                     Input                 Ready
//!  clients ─┐        ┌────────────┐  ─────────→ ┌────────┐ ─────────→ messages → transport
//!  peers   ─┼──────→ │   driver   │             │  node  │            log      → WAL worker
//!  workers ─┘        └────────────┘ ←────────── └────────┘            committed → machine → hub,
//!  waiters
//! ```
//!
//! The driver has the loop, the timers and the order of effects. Each part has its own state:
//! - [`Consensus`] steps the node, writes the log, and keeps promises until they are durable.
//! - [`Applier`] applies entries, publishes their events, and writes the store's file.
//! - [`PendingRequests`] keeps the callers that wait for a response.
//!
//! The loop never waits for a disk, a peer or a long computation. Their results arrive as events.
//! It shares its thread with the connections to the peers, and lets them run between two turns.
//!
//! Invariants:
//! - The driver processes the fields of a [`raft::Ready`] in their order.
//! - The node never counts an entry as applied before the machine has applied it.
//! - While the machine applies entries, every linearizable read asks the driver
//!   ([`NodeStatus::barrier_is_open`]).
//! - The driver publishes the member's status before it responds. So a client's next request sees
//!   at least that status.
//! - After a failure, the driver carries out nothing more, and ends after the turn.
//! - After an orderly stop, the store's file has everything that was applied.
//!
//! # Parts
//!
//! This file has the loop. [`dispatch`] handles each [`event`], and [`ending`] stops the loop.
//!
//! - [`consensus`] steps the Raft node, writes the WAL, and limits the log in memory and on disk.
//! - [`applying`] applies entries, publishes events, and writes and defragments the store's file.
//! - [`requests`] keeps the callers that wait for a proposal, a read or a lease, and responds.
//! - [`membership`] tracks this member's place in the cluster, and transfers leadership.
//! - [`snapshots`] sends, receives and installs snapshots.

mod applying;
mod consensus;
mod dispatch;
mod ending;
pub mod event;
mod file_check;
mod membership;
pub(crate) mod requests;
mod settings;
mod snapshots;
mod store_cleanup;
mod timeout_cause;
mod timer;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::outbox::Transport;

pub use event::Event;
use mainstay_budget::Pool;
use mainstay_command::Op;
use mainstay_datadir::findings::Finding;
use mainstay_errors::ServeError;
use mainstay_raft::{self as raft, Entry, Role};
use mainstay_runtime::{Instant, Runtime, buggify, latest};
use mainstay_store::auth;
use mainstay_store::machine::{Applied, Machine};
use mainstay_types::Index;
use mainstay_wal::Wal;
use mainstay_watch::Hub;
pub use membership::logging::log_changes;
pub(crate) use requests::backpressure::Proposed;
pub(crate) use requests::pending::CHANGE_TIMEOUT;
pub use settings::{Settings, budget_bytes, peer_addresses};
pub use snapshots::checkpoints::Label;
pub use snapshots::{Destination, Incoming, IncomingError};
use tokio::sync::mpsc;
use tracing::error;

use self::applying::defragment::Defragmentation;
use self::applying::stalls::Handover;
use self::applying::store_writer::StoreWriter;
use self::applying::{Applier, Task};
use self::consensus::Consensus;
use self::consensus::log_memory::LogMemory;
use self::consensus::wal_writer::WalWriter;
use self::file_check::FileCheck;
use self::membership::leader_transfer::Transfers;
use self::membership::member_state::MemberState;
use self::requests::backpressure::{Admitted, Load};
use self::requests::pending::PendingRequests;
use self::snapshots::Snapshots;
use self::timer::Timer;
use crate::driver::timeout_cause::TimeoutCause;
use crate::request_ids::RequestIds;
use crate::status::{NodeStatus, StopReason};

/// The maximum number of events handled per turn. The Raft node's output is processed only after
/// all of them, so this bounds the delay for the first event.
const EVENTS_PER_TURN_MAX: usize = 1024;

/// The maximum number of clients' requests that the driver sorts into their queues in one turn.
const REQUESTS_PER_TURN: usize = 4096;

/// The maximum number of committed entries in one batch (a "page"). The driver checks the time only
/// between batches, and applying a full one takes a few milliseconds.
pub(super) const ENTRIES_PER_PAGE_MAX: usize = 512;

/// The transport shares the driver's thread, so it cannot send while entries are being applied.
/// Before applying more entries than this, the driver lets it send, so that the peers can work in
/// parallel.
const ENTRIES_BEFORE_SEND_MAX: usize = 16;

/// How long the driver carries out the node's requests before it handles events and ticks again.
const PUMP_TIME: Duration = Duration::from_millis(5);

/// The main loop of a member. It owns the Raft node and the state machine.
pub struct Driver {
    runtime: Runtime,
    settings: Settings,
    inbox: mpsc::UnboundedReceiver<Event>,
    /// Client requests. They have a lower priority than the events in `inbox`.
    requests: mpsc::UnboundedReceiver<Event>,
    consensus: Consensus,
    applier: Applier,
    pending_requests: PendingRequests,
    snapshots: Snapshots,
    defragmentation: Defragmentation,
    file_check: FileCheck,
    transfers: Transfers,
    handover: Handover,
    member: MemberState,
    next_tick: Instant,
    /// Whether applying is postponed to the next turn, so that the transport can first send the
    /// queued Raft messages.
    sends_first: bool,
}

/// What the start has loaded from the data directory.
pub struct Loaded {
    pub machine: Machine,
    pub restored: raft::Restored,
    pub wal: Wal,
    /// The parent directory of all stores.
    pub stores: PathBuf,
}

/// The driver's ends of the channels that connect it to the rest of the member.
pub struct Channels {
    /// Sends to `inbox`. The driver's workers report through it.
    pub events: mpsc::UnboundedSender<Event>,
    pub inbox: mpsc::UnboundedReceiver<Event>,
    pub requests: mpsc::UnboundedReceiver<Event>,
    pub status: latest::Sender<NodeStatus>,
}

impl Driver {
    /// Creates the driver. It does nothing before [`Driver::run`].
    pub fn new(
        runtime: &Runtime,
        settings: Settings,
        transport: Transport,
        loaded: Loaded,
        hub: Arc<Mutex<Hub>>,
        channels: Channels,
    ) -> Result<Self, raft::RestoreError> {
        let Loaded { machine, restored, wal, stores } = loaded;
        let Channels { events, inbox, requests, status } = channels;

        let log_bytes = settings.budget.limit(Pool::Log);
        let memory = LogMemory::new(log_bytes, settings.election_ticks);
        let config = settings.raft_config(log_bytes, transport.window_bytes());
        let node = raft::Node::new(config, restored)?;

        let reports = events.clone();
        let disk_space = settings.disk_space.clone();
        let metrics = settings.metrics.clone();
        let wal = WalWriter::new(runtime, wal, disk_space, metrics.clone(), move |report| {
            // An error means that the driver has ended, so nobody needs the report.
            let _ = reports.send(Event::Wal(report));
        });

        let store_writer =
            StoreWriter::new(runtime, stores.clone(), &machine.reader(), events.clone(), &settings);
        let pending_requests = PendingRequests::new(runtime, &settings);
        let reading = runtime.worker("read snapshot");
        Ok(Self {
            runtime: runtime.clone(),
            inbox,
            requests,
            pending_requests,
            file_check: FileCheck::new(runtime, &settings.paths, events.clone()),
            defragmentation: Defragmentation::new(
                runtime,
                store_writer.worker(),
                reading.clone(),
                stores.clone(),
                events.clone(),
                &settings,
            ),
            snapshots: Snapshots::new(runtime, stores, reading, events.clone(), metrics.clone()),
            consensus: Consensus::new(
                node,
                wal,
                transport,
                settings.repairs.clone(),
                metrics,
                memory,
            ),
            transfers: Transfers::default(),
            handover: Handover::new(settings.election_ticks, events.clone()),
            member: MemberState::new(settings.id, &machine.reader(), status),
            next_tick: runtime.now(),
            sends_first: false,
            applier: Applier::new(runtime, machine, hub, store_writer, events, &settings),
            settings,
        })
    }

    pub fn ids(&self) -> Arc<RequestIds> {
        self.pending_requests.ids()
    }

    /// Runs until this member is stopped, fails, or is removed from the cluster. Returns the
    /// reason.
    pub async fn run(mut self) -> StopReason {
        self.alarms_changed();
        self.end_if_removed();
        self.consensus.name_terms(self.member.members(), || self.runtime.random_u64());
        self.consensus.heed_commits(self.member.members());

        let mut has_work_left = self.turn();
        let mut timer = Timer::new(&self.runtime);
        let reason = loop {
            if let Some(reason) = self.finished() {
                break reason;
            }

            let now = self.runtime.now();
            let wake_at = self.wake_at();
            if self.can_sleep(has_work_left) && wake_at > now {
                timer.set(&self.runtime, now, wake_at);
                tokio::select! {
                    biased;
                    event = self.inbox.recv() => match event {
                        Some(event) => self.on(event),
                        None => break StopReason::Stopped,
                    },
                    Some(request) = self.requests.recv() => self.on(request),
                    () = timer.expired() => {}
                }
            } else {
                self.runtime.yield_to_io().await;
            }

            // The transport could send while we slept or yielded, so applying may continue.
            self.sends_first = false;
            self.handle_inbox(now);
            self.serve_clients();
            has_work_left = self.turn();
        };

        let reason = self.record_finding(reason).await;
        self.end(&reason);
        if matches!(reason, StopReason::Stopped | StopReason::Removed) {
            self.store_everything().await;
        }
        self.transfers.stopped();
        reason
    }

    /// Returns `true` if there is nothing to do until the next event or [`Self::wake_at`].
    /// `has_work_left` is the result of the last turn.
    fn can_sleep(&mut self, has_work_left: bool) -> bool {
        let load = self.load();
        !has_work_left
            && self.inbox.is_empty()
            && self.requests.is_empty()
            && !self.pending_requests.requests().has_next(load)
    }

    /// Handles a bounded number of the events that have arrived.
    fn handle_inbox(&mut self, now: Instant) {
        // If leases may expire in this turn, drain the whole inbox first, so that the lease
        // clock sees every renewal that has arrived.
        let leases_due = self.pending_requests.leases().wake_at().is_some_and(|at| at <= now);
        let queued = if leases_due { self.inbox.len() } else { 0 };
        let events_max = buggify!("driver_one_event_a_turn", 1, EVENTS_PER_TURN_MAX).max(queued);
        for _ in 0..events_max {
            let Ok(event) = self.inbox.try_recv() else { break };
            self.on(event);
        }
    }

    /// Returns the earliest time at which the driver has work without a new event.
    fn wake_at(&self) -> Instant {
        let store = self.applier.wake_at(self.consensus.node().persisted());
        let pending_requests = self.pending_requests.wake_at();
        let others = [store, pending_requests, self.member.ends_at(), self.release_at()];
        others.into_iter().flatten().fold(self.next_tick, Instant::min)
    }

    /// Returns the deadline for sending the membership responses that a removed leader holds back
    /// while it waits for a successor. Returns `None` if no response is held back.
    fn release_at(&self) -> Option<Instant> {
        if self.pending_requests.holds_responses() { self.member.release_at() } else { None }
    }

    /// Runs the expired timers, and processes the Raft node's output. Returns `true` if work is
    /// left, in which case the loop must not sleep.
    fn turn(&mut self) -> bool {
        let now = self.runtime.now();
        if now >= self.next_tick {
            self.tick(now);
        }
        if !buggify!("driver_asks_for_reads_later")
            && let Some(id) = self.pending_requests.ask_for_read(now)
        {
            self.consensus.ask_for_read(id);
        }
        self.pump();

        self.release_responses_if_due(now);
        if !buggify!("driver_polls_leases_later") {
            for op in self.pending_requests.leases().poll(now) {
                self.propose_own(op);
            }
        }

        let mut has_work_left = self.pump();
        let has_trimmed = self.write_store(now);
        if has_trimmed {
            has_work_left = self.pump();
        }
        self.pending_requests.count();
        has_work_left |= self.pending_requests.leases().needs_quorum();

        if cfg!(debug_assertions) && !has_work_left && self.member.failure().is_none() {
            self.check();
        }
        has_work_left
    }

    fn release_responses_if_due(&mut self, now: Instant) {
        let Some(deadline) = self.release_at() else { return };
        let node = self.consensus.node();
        // A leader that removed itself holds its response back until another member leads. Stepping
        // down is not enough, because the candidate may still need this member's vote.
        let follows = node.leader().is_some_and(|leader| leader != self.settings.id);
        // If only one voter remains, hold the response until the deadline. That voter may lead
        // without knowing that the removal is committed, and then still needs this member's
        // acknowledgement.
        let has_several_voters = node.conf_state().voters.len() > 1;
        if now >= deadline || (follows && has_several_voters) {
            self.pending_requests.release_responses();
        }
    }

    /// Starts a flush or a compaction step if one is due, and trims the log. Returns whether the
    /// log was trimmed, so that the node may have new requests.
    fn write_store(&mut self, now: Instant) -> bool {
        let below = self.applier.write_store(now, self.consensus.node().persisted());
        let mut trimmed = false;
        if let Some(below) = below {
            trimmed = self.consensus.trim(below, self.applier.applied().index, &self.settings);
        }
        let forwarded = self.pending_requests.requests().forwarded_bytes();
        trimmed |= self.consensus.trim_excess(forwarded);

        let entries = consensus::log_memory::bytes_after(self.consensus.node(), Index(0));
        self.settings.budget.report(Pool::Log, entries + forwarded);
        trimmed
    }

    /// Runs the periodic work of all parts, once per heartbeat interval.
    fn tick(&mut self, now: Instant) {
        let interval = self.settings.heartbeat_interval;
        self.consensus.note_late_heartbeats(now - self.next_tick, interval);
        // After a pause, the node gets only one tick. With more ticks, a member that was suspended
        // would immediately believe that all other members had been silent.
        let late = buggify!("driver_ticks_late", 2, 1);
        self.next_tick = now + interval * late;
        self.consensus.tick(now, self.settings.budget.limit(Pool::Log));

        self.pending_requests.expire(now, || TimeoutCause {
            own: self.settings.id,
            leader: self.consensus.node().leader(),
            leader_since: self.member.leader_since(),
            election_timeout: self.settings.election_timeout(),
            voters: self.member.members().voters().collect(),
            connected: self.consensus.transport().connected(),
        });
        self.transfers.expire(now);
        self.member.tick(self.consensus.node(), &self.settings);
        self.handover.tick(&self.consensus, self.applier.reader());
        self.snapshots.tick(&mut self.applier, &self.settings);
        self.snapshots.keep_entries_for_copies(&mut self.consensus);
        if self.file_check.start_if_due(now) {
            self.consensus.wal().check_files();
        }
        self.tick_budget();

        let store = self.applier.reader().store();
        if let Some(why) = store.storage().poisoned() {
            self.fail(why);
        }
        self.propose_again();
    }

    /// Reports the size of the in-memory tables, and fits the store's caches to the budget.
    fn tick_budget(&self) {
        let budget = &self.settings.budget;
        let reader = self.applier.reader();
        let authentication = &self.settings.authentication;
        // Tokens get what the other tables leave, from an eighth to a half of the pool.
        let limit = budget.limit(Pool::Tables);
        let others = reader.lease_bytes() + reader.auth_bytes();
        let share = limit.saturating_sub(others).clamp(limit / 8, limit / 2);
        authentication.fit_tokens(share, self.runtime.now());
        budget.report(Pool::Tables, others + authentication.token_bytes());

        // An estimate of how much of the store's file fits into the kernel's page cache.
        let cached_bytes = budget.usable().saturating_sub(budget.bytes() / 3 * 2) / 2;
        let store = reader.store();
        store.storage().fit_read_ahead(cached_bytes);
        store.storage().fit_caches(budget.cache_bytes());

        budget.tick();
        if cfg!(debug_assertions) {
            budget.check();
        }
    }

    /// Asserts the invariants of all parts at the end of a turn.
    fn check(&self) {
        let node = self.consensus.node();
        let applied = self.applier.applied().index;
        self.consensus.check();
        self.applier.check();
        self.pending_requests.check(node);
        self.snapshots.check();
        self.defragmentation.check();
        self.transfers.check(node);
        if !self.applier.is_lent() {
            self.member.check(self.applier.reader());
        }
        assert!(
            !self.pending_requests.holds_responses() || self.member.ends_at().is_some(),
            "responses are held back, and nobody releases them"
        );
        let known = node.applied();
        assert!(
            known <= applied,
            "the node counts {known} as applied, and the machine has {applied}"
        );
    }

    /// Handles newly arrived client requests. Then passes queued proposals to the Raft node, as far
    /// as flow control allows.
    fn serve_clients(&mut self) {
        let mut left = buggify!("driver_one_request_a_turn", 1, REQUESTS_PER_TURN);
        while left > 0
            && let Ok(request) = self.requests.try_recv()
        {
            left = left.saturating_sub(request.count());
            self.on(request);
        }

        loop {
            let load = self.load();
            match self.pending_requests.requests().next(load) {
                Some(Admitted::Own(proposed)) => self.propose_for(proposed, self.runtime.now()),
                Some(Admitted::Forwarded(message)) => self.consensus.receive([message]),
                None => break,
            }
        }
        self.pending_requests.requests().end_turn();
    }

    /// Returns the inputs for admitting proposals: the room in the log, and the bytes in flight.
    fn load(&mut self) -> Load {
        let room = self.consensus.memory().room(self.consensus.node());
        Load { room, proposed: self.pending_requests.proposals().proposed() }
    }

    /// Passes a caller's proposal to the node, or rejects it if the member is stopping.
    fn propose_for(&mut self, proposed: Proposed, now: Instant) {
        if self.transfers.is_stopping() {
            proposed.reply.send(Err(ServeError::Stopped));
            return;
        }
        let term = self.consensus.node().term();
        self.consensus.propose(self.pending_requests.propose(proposed, now, term));
    }

    /// Proposes an operation that no client waits for.
    fn propose_own(&mut self, op: Op) {
        self.consensus.propose([self.pending_requests.propose_own(op)]);
    }

    /// Repeats the proposals that were lost.
    fn propose_again(&mut self) {
        let term = self.consensus.node().term();
        self.consensus.propose(self.pending_requests.propose_again(term));
    }

    fn fail(&mut self, reason: &str) {
        self.member.fail(reason, &self.settings.disk_space);
    }

    /// Runs the state machine's queued tasks, and processes the Raft node's `Ready`s. Stops after
    /// about `PUMP_TIME`, so that events and ticks are not starved. Returns `true` if work is
    /// left.
    fn pump(&mut self) -> bool {
        let clock = self.runtime.clone();
        let until = clock.now() + PUMP_TIME;
        let enough = |was_full_page| {
            buggify!("driver_pumps_once") || (was_full_page && clock.now() >= until)
        };
        self.work();
        let is_drained = self.pump_until(enough);
        !is_drained || self.applier.has_work()
    }

    /// Processes `Ready`s until none is left or `enough` returns true. `enough` is called after
    /// each one, with `true` if it contained a full batch of committed entries. Returns whether no
    /// `Ready` is left.
    fn pump_until(&mut self, enough: impl Fn(bool) -> bool) -> bool {
        let mut is_drained = false;
        while self.member.failure().is_none() {
            let Some(ready) = self.consensus.take_ready() else {
                is_drained = true;
                break;
            };
            let is_full_page = ready.committed.len() >= ENTRIES_PER_PAGE_MAX;
            self.carry_out(ready);
            if buggify!("driver_responds_early") {
                self.send_responses();
            }
            if enough(is_full_page) {
                break;
            }
        }
        self.send_responses();
        is_drained
    }

    /// Publishes the member's status, and then sends the collected responses.
    fn send_responses(&mut self) {
        self.publish_status();
        self.pending_requests.send_responses();
    }

    fn publish_status(&self) {
        self.member.publish(self.consensus.node(), self.applier.applied());
    }

    /// Handles the fields of one `Ready`, in the order that Raft requires.
    fn carry_out(&mut self, mut ready: raft::Ready) {
        let now = self.runtime.now();
        let has_committed = !ready.committed.is_empty();
        assert!(ready.install.is_none() || !has_committed, "entries come together with a snapshot");
        if has_committed {
            self.member.close_barrier();
        }
        if let Some(soft) = ready.soft_state {
            self.on_soft_state(soft, now);
        }
        let reader = self.applier.reader();
        let applied = self.applier.applied().index;
        self.pending_requests.leases().look_ahead(reader, self.consensus.node(), applied, now);

        let entries_max = buggify!("driver_sends_first", 0, ENTRIES_BEFORE_SEND_MAX);
        if ready.committed.len() > entries_max && !ready.messages_now.is_empty() {
            self.sends_first = true;
        }
        self.consensus.send_and_write(&mut ready);

        if let Some(meta) = ready.install.take() {
            match self.snapshots.take_staged(&meta) {
                Some(state) => self.snapshots.switch_store(state, &mut self.applier),
                None => self.fail("the core asked for a snapshot that is not staged"),
            }
        }
        if has_committed {
            self.with_machine(Task::Apply(std::mem::take(&mut ready.committed).into()));
        }

        self.pending_requests.on_read_indexes(&ready, self.applier.applied().index, now);
        for rejected in ready.rejected {
            self.pending_requests.rejected(rejected, now);
        }
        for read in ready.log_reads {
            self.consensus.read_log(read, self.snapshots.reading());
        }
        for request in ready.snapshots_to_send {
            self.with_machine(Task::Send(request));
        }
        for violation in ready.violations {
            self.on_violation(violation, now);
        }
    }

    /// Stops this member if a violation shows that its log is lost or forked. Logs other
    /// violations.
    fn on_violation(&mut self, violation: raft::Violation, now: Instant) {
        match violation {
            raft::Violation::LostEntries { .. } => {
                self.member.found(Finding::LostPromises, violation.to_string())
            }
            raft::Violation::TruncatesCommitted { from, index } => {
                // Report a fork only if the contradiction lasts, because a deposed leader may lack
                // a later commit too. Such a leader steps down within two election timeouts.
                let limit = self.settings.election_timeout() * 3;
                let lasted = self.member.contradicted(self.consensus.node().term(), now);
                if lasted > limit {
                    let text = format!("leader {:x} lacks the committed entry {}", from.0, index.0);
                    self.member.found(Finding::Forked, text);
                }
            }
            _ => error!(%violation, "a peer broke the protocol"),
        }
    }

    /// Handles a change of term, leader or role. If this member is not the leader, stops the work
    /// that only a leader does.
    fn on_soft_state(&mut self, soft: raft::SoftState, now: Instant) {
        let has_new_leader = self.member.leader_changed(soft, now);
        if has_new_leader {
            self.pending_requests.reads().leader_found(now);
        }
        if soft.role != Role::Leader {
            self.publish_status();
            self.pending_requests.leases().follow();
            self.snapshots.cancel_transfers();
            self.transfers.lost_leadership_to(soft.leader, now, &self.settings);
        }
    }

    /// Queues a task that needs the state machine, and runs the queue if the machine is available.
    fn with_machine(&mut self, task: Task) {
        self.applier.add(task);
        self.work();
    }

    /// Runs the machine's queued tasks for up to `PUMP_TIME`. The rest waits for the next call.
    fn work(&mut self) {
        // The time counts from the first task, so that a call without work reads no clock.
        let mut began = None;
        while self.member.failure().is_none() && self.applier.has_work() && !self.sends_first {
            let now = self.runtime.now();
            let deadline = *began.get_or_insert(now) + PUMP_TIME;
            if now >= deadline {
                break;
            }
            let Some(task) = self.applier.next_task() else { break };
            match task {
                Task::Apply(entries) => self.apply(entries),
                Task::Install(opened) => self.install(opened),
                Task::Send(_) | Task::Copy(..)
                    if self.snapshots.yields(&self.applier, &self.settings) =>
                {
                    self.snapshots.defer(task);
                }
                Task::Send(request) => self.snapshots.send(
                    request,
                    self.member.is_corrupt(),
                    &mut self.applier,
                    &mut self.consensus,
                ),
                Task::Copy(to, reply) => {
                    self.consensus.keep_entries_for_copy(to, self.applier.applied().index, now);
                    self.snapshots.copy(to, reply, &mut self.applier);
                }
            }
        }
    }

    /// Applies the cheap entries at the front of `entries` on this thread, and requeues the rest.
    /// The apply worker takes over for an expensive entry, for a large batch, or if there are too
    /// many watch events to publish here.
    fn apply(&mut self, mut entries: VecDeque<Entry>) {
        debug_assert!(!self.member.barrier_is_open(), "reads do not wait for committed entries");
        let inline = self.applier.apply_inline(entries.make_contiguous());
        if !inline.applied.events.is_empty() {
            return self.applier.publish_rest(entries, inline);
        }
        if inline.count == 0 {
            return self.applier.offload(entries);
        }

        let (contiguous, _) = entries.as_slices();
        self.finish(&contiguous[..inline.count], inline.applied, inline.took);
        drop(entries.drain(..inline.count));
        self.applier.put_back(entries);
    }

    /// Passes the results of applied entries to the Raft node and to the waiting callers. Their
    /// watch events must already be published.
    fn finish(&mut self, entries: &[Entry], mut applied: Applied, took: Duration) {
        let now = self.runtime.now();
        self.applier.warn_if_slow(entries, &applied, took, self.settings.slow_apply);
        let is_new_term = self.applier.finished(applied.position);
        let last = entries.last().expect("the caller has entries").index;
        assert!(last <= applied.position.index, "{last} is finished, and not applied");
        self.consensus.applied(&applied.conf, last);

        self.settings.authentication.on(&applied.auth, now);
        if applied.auth.contains(&auth::Change::Permissions) {
            // Each stream checks the permissions of its watchers again.
            self.applier.wake_streams();
        }

        let node = self.consensus.node();
        self.pending_requests.applied(entries, &mut applied, self.applier.reader(), node, now);
        if is_new_term {
            self.pending_requests.term_began(applied.position.term);
            self.propose_again();
        }
        if applied.membership_changed {
            self.members_changed();
        }
        if !applied.decided_certificates.is_empty() {
            self.settings.repairs.lost_revocations.forget(&applied.decided_certificates);
        }
        if applied.alarms_changed {
            self.alarms_changed();
        }
        self.applier.note_changes(entries, &applied, now);
        self.pending_requests.open_reads(last);
    }

    fn members_changed(&mut self) {
        let members = self.applier.reader().members();
        self.member.members_changed(&members);
        self.consensus.transport().set_peers(peer_addresses(&members, self.settings.id));
        self.consensus.name_terms(&members, || self.runtime.random_u64());
        self.end_if_removed();
    }

    fn alarms_changed(&mut self) {
        self.member.alarms_changed(self.applier.reader(), &self.settings.metrics);
    }
}
