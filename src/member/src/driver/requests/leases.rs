//! The leader's part of leases. It owns the lease clock, because the state machine must not depend
//! on time.
//!
//! [`lease::Clock`] makes the decisions. This module gives it the time, sends its proposals to
//! Raft, and reports their results to it. It also keeps the callers whose renewal has to wait for
//! an entry.
//!
//! A renewal does not wait for the machine, because any slow write would then end other clients'
//! leases:
//! 1. The clock decides when the renewal arrives. It knows the applied entries, and this module
//!    looks ahead at the committed ones. Only an entry about the same lease with an unknown effect
//!    makes the renewal wait.
//! 2. The response leaves when a quorum has confirmed that this member still leads. This needs no
//!    log entry.
//!
//! Invariants:
//! - This module sees each committed entry before any other member or client can learn of the
//!   commit.
//! - The clock runs only while this member leads and has applied the first entry of its own term.
//! - Every waiting renewal is tried again when its lease changes, and at the latest when its lease
//!   expires.
//! - Thousands of leases can exist and thousands of renewals can wait, for example after another
//!   member has become the leader. So no entry and no request is handled with a loop over all of
//!   them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mainstay_command::{AuthOp, Command, Op, RequestId, Sender};
use mainstay_errors::ServeError;
use mainstay_raft::{Entry, Node, Payload, ReadId};
use mainstay_runtime::Instant;
use mainstay_store::auth::{Auth, Principal};
use mainstay_store::cluster::alarms;
use mainstay_store::lease::{self, Clock, ClockOptions, Proposal, Renewal};
use mainstay_store::machine::Reader;
use mainstay_types::{Index, LeaseId, Term};
use tokio::sync::oneshot;

use super::replies::{Replies, Reply};

/// The minimum time between two polls of the lease clock, so that one poll handles many leases.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The shorter poll interval for when one poll could not propose all due expiries and checkpoints.
/// It is not zero, so that other writes get through.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The number of leases in one response to a request for all of them.
pub(crate) const LEASES_PER_PAGE: usize = 4096;

/// The channel for the TTL of a renewed lease in seconds, or 0 if there is no such lease.
pub(crate) type RenewReply = Reply<i64>;

/// The expected effects on leases of the entries that are committed but not yet applied.
#[derive(Default)]
struct Ahead {
    /// The last entry that `look_ahead` has scanned.
    seen: Index,
    leases: BTreeMap<LeaseId, Prediction>,
    /// Every entry recorded in `leases`, oldest first, so that the records can be dropped as the
    /// entries are applied.
    order: VecDeque<(Index, LeaseId)>,
    /// The index of the last entry that changes permissions or the CORRUPT alarm. Until it is
    /// applied, the outcome of a revocation or expiry cannot be predicted.
    rules: Index,
    /// The index of the last unapplied entry that may fence the cluster, which stops all service
    /// for a return to etcd.
    fence: Option<Index>,
}

/// What the unapplied entries will do to one lease.
#[derive(Clone, Copy)]
struct Prediction {
    /// The last entry that may grant or end the lease.
    last: Index,
    /// Whether the lease is certain to be gone after that entry.
    is_gone: bool,
}

/// The response to a renewal, which must wait until a quorum has confirmed this leader.
struct Decided {
    reply: RenewReply,
    ttl: i64,
}

impl Ahead {
    /// Records that the entry at `index` may grant lease `id`, even if an earlier entry ends it.
    fn add_grant(&mut self, index: Index, id: LeaseId) {
        self.add(index, id, /* is_gone */ false);
    }

    /// Records that the entry at `index` may revoke or expire lease `id`. `is_certain` means that
    /// it is sure to succeed. A lease that an earlier entry is sure to end stays marked as gone.
    fn add_end(&mut self, index: Index, id: LeaseId, is_certain: bool) {
        let was_gone = self.leases.get(&id).is_some_and(|prediction| prediction.is_gone);
        self.add(index, id, was_gone || is_certain);
    }

    fn add(&mut self, index: Index, id: LeaseId, is_gone: bool) {
        self.leases.insert(id, Prediction { last: index, is_gone });
        self.order.push_back((index, id));
    }
}

fn is_admin(auth: &Auth, sender: Sender, user: String) -> bool {
    let Sender::Client { credential } = sender else { return false };
    let verified = auth.verify(&Principal { user, credential });
    verified.is_ok_and(|who| auth.permits_admin(&who).is_ok())
}

/// The lease clock and the callers that wait for it. See the module docs.
pub(crate) struct LeaderLeases {
    clock: Clock,
    /// The clock is not polled before this time.
    next_poll: Instant,
    in_flight: BTreeMap<RequestId, Proposal>,
    ahead: Ahead,
    /// The renewals that cannot be decided until a log entry about their lease is committed or
    /// applied.
    waiting: BTreeMap<LeaseId, Vec<RenewReply>>,
    /// The renewal responses whose ReadIndex round has not begun yet.
    decided: Vec<Decided>,
    /// The renewal responses that wait for a ReadIndex round to confirm this leader.
    unconfirmed: BTreeMap<ReadId, Vec<Decided>>,
}

impl LeaderLeases {
    pub(crate) fn new(options: ClockOptions) -> Self {
        let clock = Clock::new(options);
        Self {
            clock,
            next_poll: Instant::default(),
            in_flight: BTreeMap::new(),
            ahead: Ahead::default(),
            waiting: BTreeMap::new(),
            decided: Vec::new(),
            unconfirmed: BTreeMap::new(),
        }
    }

    /// Stops the clock, because this member does not lead.
    pub(crate) fn follow(&mut self) {
        self.clock.stop();
        self.in_flight.clear();
        self.ahead = Ahead::default();
        self.reject_all(&ServeError::NotPrimaryLessor);
    }

    /// Starts the clock once an entry of the leader's own term is applied. Stops it if the cluster
    /// is fenced for its return to etcd.
    pub(crate) fn lead_if_first(
        &mut self,
        reader: &Reader,
        applied: &[Entry],
        node: &Node,
        now: Instant,
    ) {
        let term = node.term();
        if reader.is_fenced() {
            self.follow();
        } else if let Some(last) = applied.last().filter(|last| last.term == term)
            && self.clock.leads() != Some(term)
        {
            reader.with_leases(|leases| self.clock.lead(term, now.0, leases));
            self.ahead = Ahead { seen: last.index, ..Ahead::default() };
            self.look_ahead(reader, node, last.index, now);
        }
    }

    /// Scans the newly committed entries for their effects on leases, so that renewals need not
    /// wait until they are applied. `applied` is the machine's applied index.
    pub(crate) fn look_ahead(
        &mut self,
        reader: &Reader,
        node: &Node,
        applied: Index,
        now: Instant,
    ) {
        while self.clock.leads() == Some(node.term()) && self.ahead.seen < node.commit() {
            let index = self.ahead.seen.next();
            self.ahead.seen = index;
            let entry = node.entry_at(index).expect("the log keeps entries until they are applied");
            if let Payload::Command(bytes) = &entry.payload
                && !Command::writes_keys(bytes)
                && let Ok(command) = Command::decode(bytes)
            {
                self.committed(entry, command, reader, applied, now);
            }
        }
    }

    /// Records how a committed but unapplied command will affect leases.
    fn committed(
        &mut self,
        entry: &Entry,
        command: Command,
        reader: &Reader,
        applied: Index,
        now: Instant,
    ) {
        // A revocation or expiry is only sure to succeed if no alarm, fence or pending change of
        // permissions can make the machine reject it.
        let is_unhindered = self.ahead.rules <= applied
            && self.ahead.fence.is_none()
            && !reader.has_alarm(alarms::CORRUPT);
        match command.op {
            Op::LeaseGrant { id, .. } => {
                // A grant has no effect if the lease exists and no pending entry affects it.
                // Recording such a grant would only delay the lease's renewals.
                let may_succeed = self.ahead.leases.contains_key(&id) || reader.lease(id).is_none();
                if may_succeed {
                    self.ahead.add_grant(entry.index, id);
                }
            }
            Op::LeaseRevoke { id } => {
                // Only an admin's revocation is sure to succeed. For other users, that depends on
                // the keys that are attached to the lease when the entry is applied.
                let is_by_admin = is_admin(&reader.auth(), command.sender, command.user);
                self.ahead.add_end(entry.index, id, is_unhindered && is_by_admin);
                self.ask_again(id, now);
            }
            Op::LeaseExpire { term, leases } if term == entry.term => {
                for lease in leases {
                    // The expiry only takes effect if the lease is still as the leader saw it (same
                    // `mark`).
                    let is_unchanged = !self.ahead.leases.contains_key(&lease.id)
                        && reader.lease(lease.id).is_some_and(|it| it.mark.0 == lease.mark);
                    self.ahead.add_end(entry.index, lease.id, is_unhindered && is_unchanged);
                    self.ask_again(lease.id, now);
                }
            }
            Op::LeaseCheckpoint { term, leases, .. } if term == entry.term => {
                for lease in leases {
                    self.clock.checkpointed(lease, now.0);
                    self.ask_again(lease.id, now);
                }
            }
            Op::FenceChange(_) => self.ahead.fence = Some(entry.index),
            Op::Auth(AuthOp::Authenticate { .. }) => {}
            Op::Auth(_) | Op::Alarm { alarm: alarms::CORRUPT, .. } => {
                self.ahead.rules = entry.index
            }
            _ => {}
        }
    }

    /// Updates the clock with the changes of the entries up to `applied`. Then forgets the
    /// predicted effects of those entries, and retries the renewals that waited for them.
    pub(crate) fn applied(&mut self, changes: &[lease::Change], applied: Index, now: Instant) {
        changes.iter().for_each(|change| self.clock.on(change, now.0));
        self.ahead.fence.take_if(|index| *index <= applied);
        while let Some(&(index, id)) = self.ahead.order.front()
            && index <= applied
        {
            self.ahead.order.pop_front();
            if self.ahead.leases.get(&id).is_some_and(|prediction| prediction.last == index) {
                self.ahead.leases.remove(&id);
                self.ask_again(id, now);
            }
        }
    }

    /// Retries the waiting renewals of lease `id`. Passing `now` as their arrival time is safe,
    /// because the clock has already recorded whether they arrived before the deadline.
    fn ask_again(&mut self, id: LeaseId, now: Instant) {
        for reply in self.waiting.remove(&id).unwrap_or_default() {
            self.renew(id, now, now, /* is_confirmed */ false, reply);
        }
    }

    /// Renews lease `id`, or queues the caller if the result depends on a pending entry. `arrived`
    /// is when the request reached this member. The response waits for a ReadIndex round to confirm
    /// this leader, unless `is_confirmed` says that the forwarded request has already done so.
    pub(crate) fn renew(
        &mut self,
        id: LeaseId,
        arrived: Instant,
        now: Instant,
        is_confirmed: bool,
        reply: RenewReply,
    ) {
        let renewal = match self.ahead.leases.get(&id) {
            // Let the caller retry, because a committed entry may fence the cluster for its return
            // to etcd, and another member may then already be sending the final backup.
            _ if self.ahead.fence.is_some() => Renewal::NotLeader,
            None => self.clock.renew(id, arrived.0, now.0),
            Some(prediction) if prediction.is_gone => Renewal::Gone,
            Some(_) => {
                self.clock.hold(id, arrived.0);
                Renewal::Wait
            }
        };
        let ttl = match renewal {
            Renewal::Renewed { ttl } => ttl,
            Renewal::Gone => 0,
            Renewal::Wait => return self.waiting.entry(id).or_default().push(reply),
            Renewal::NotLeader => return reply.send(Err(ServeError::NotPrimaryLessor)),
        };
        if is_confirmed { reply.send(Ok(ttl)) } else { self.decided.push(Decided { reply, ttl }) }
    }

    /// Tells whether renewal responses are waiting for a ReadIndex round to begin.
    pub(crate) fn needs_quorum(&self) -> bool {
        !self.decided.is_empty()
    }

    /// Attaches the decided renewals to the ReadIndex request `id`. Call this before passing the
    /// request to the node.
    pub(crate) fn quorum_asked(&mut self, id: ReadId) {
        if self.needs_quorum() {
            self.unconfirmed.insert(id, std::mem::take(&mut self.decided));
        }
    }

    /// Responds to the renewals that waited for the ReadIndex request `id`, which has succeeded.
    pub(crate) fn quorum_confirmed(&mut self, id: ReadId, replies: &mut Replies) {
        for Decided { reply, ttl } in self.unconfirmed.remove(&id).unwrap_or_default() {
            replies.renewal(reply, ttl);
        }
    }

    /// Fails the renewals that waited for the ReadIndex request `id`. Their callers retry.
    pub(crate) fn quorum_failed(&mut self, id: ReadId) {
        for Decided { reply, .. } in self.unconfirmed.remove(&id).unwrap_or_default() {
            reply.send(Err(ServeError::NotLeader));
        }
    }

    /// Responds with the remaining milliseconds of a lease.
    pub(crate) fn remaining(
        &self,
        id: LeaseId,
        now: Instant,
        reply: oneshot::Sender<Result<Option<u64>, ServeError>>,
    ) {
        let result = if self.clock.leads().is_some() {
            let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
            Ok(self.clock.remaining(id, now.0).map(millis))
        } else {
            Err(ServeError::NotLeader)
        };
        let _ = reply.send(result);
    }

    /// Returns the deadlines of up to [`LEASES_PER_PAGE`] leases whose ids are greater than
    /// `after`. The result is empty if this member does not lead.
    pub(crate) fn deadlines(&self, after: Option<LeaseId>) -> Vec<(Duration, LeaseId)> {
        self.clock.deadlines(after).take(LEASES_PER_PAGE).collect()
    }

    /// Returns the time of the next poll of the clock.
    pub(crate) fn wake_at(&self) -> Option<Instant> {
        self.clock.leads()?;
        Some(Instant(self.clock.next_poll()?).max(self.next_poll))
    }

    /// Polls the lease clock if that is due. Returns the expiries and checkpoints to propose.
    pub(crate) fn poll(&mut self, now: Instant) -> Vec<Op> {
        if self.wake_at().is_none_or(|at| at > now) {
            return Vec::new();
        }
        let proposals = self.clock.poll(now.0);
        let is_busy = self.clock.next_poll().is_some_and(|at| at <= now.0);
        let interval = if is_busy { BUSY_POLL_INTERVAL } else { POLL_INTERVAL };
        self.next_poll = now + interval;
        proposals.into_iter().map(Op::from).collect()
    }

    /// Returns the operations to propose before this member transfers leadership.
    pub(crate) fn hand_over(&mut self, now: Instant) -> Vec<Op> {
        self.clock.hand_over(now.0).into_iter().map(Op::from).collect()
    }

    /// Remembers a proposed expiry or checkpoint under `id`, so that the clock can be told if Raft
    /// rejects it. Ignores other operations.
    pub(crate) fn proposed(&mut self, id: RequestId, op: &Op) {
        let proposal = match op {
            Op::LeaseExpire { term, leases } => leases.first().map(|lease| Proposal::Expire {
                term: *term,
                id: lease.id,
                mark: lease.mark.into(),
            }),
            Op::LeaseCheckpoint { term, time_millis, leases } => Some(Proposal::Checkpoint {
                term: *term,
                time_millis: *time_millis,
                leases: leases.clone(),
            }),
            _ => None,
        };
        if let Some(proposal) = proposal {
            let before = self.in_flight.insert(id, proposal);
            assert!(before.is_none(), "{before:?} was proposed as {id} too");
        }
    }

    /// Tells the clock that Raft did not accept a proposal.
    pub(crate) fn rejected(&mut self, id: RequestId, now: Instant) {
        if let Some(proposal) = self.in_flight.remove(&id) {
            self.clock.rejected(&proposal, now.0);
        }
    }

    /// Forgets an applied proposal. The clock already knows its effect.
    pub(crate) fn resolved(&mut self, id: RequestId) {
        self.in_flight.remove(&id);
    }

    /// Asserts the invariants at the end of a turn. `leads` is the term that this member leads, if
    /// it does.
    pub(crate) fn check(&self, leads: Option<Term>) {
        let clock = self.clock.leads();
        assert!(clock.is_none() || clock == leads, "the clock runs for {clock:?}, not {leads:?}");
        assert!(clock.is_some() || self.in_flight.is_empty(), "a stopped clock waits for entries");
        let waits = self.waiting.len() + self.decided.len() + self.unconfirmed.len();
        assert!(clock.is_some() || waits == 0, "{waits} leases are renewed without a clock");
    }

    /// Responds to all waiters, because the member stops.
    pub(crate) fn stop(&mut self) {
        self.reject_all(&ServeError::Stopped);
    }

    fn reject_all(&mut self, error: &ServeError) {
        let unconfirmed = std::mem::take(&mut self.unconfirmed).into_values().flatten();
        let decided = unconfirmed.chain(self.decided.drain(..)).map(|decided| decided.reply);
        let waiting = std::mem::take(&mut self.waiting).into_values().flatten();
        for reply in decided.chain(waiting) {
            reply.send(Err(error.clone()));
        }
    }
}
