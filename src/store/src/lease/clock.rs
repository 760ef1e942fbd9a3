//! The leader's clock for leases. It knows when each lease ends, grants renewals, and returns
//! proposals for the log.
//!
//! This is a plain struct. The caller passes the time as a duration since any fixed origin, and it
//! never goes back. The clock returns [`Proposal`]s, which the caller puts into the log. It starts
//! when this member has applied the first entry of its own term, because everything that earlier
//! leaders began is decided then. It stops when this member learns that it does not lead any more.
//!
//! A *report* is a checkpoint that stores a lease's deadline in the table, and a *reset* is one
//! that clears it again. A lease is in one of these states:
//!
//! ```text
//!            renew                       deadline passes, poll
//!   ┌──────────────────────── alive ───────────────────────────→ ending ──→ Revoked: gone
//!   └→ needs a reset first? ──→ resetting ──→ alive, renewed        │
//!      (the table contains its end)                                 └─────→ Spared, or never proposed: alive
//! ```
//!
//! Invariants
//! - A lease in state *ending* is not renewed, and neither is one whose renewal arrived after its
//!   deadline.
//! - A lease does not expire while a renewal that arrived in time is waiting.
//! - A lease is not renewed if the table contains a deadline for it, or may soon contain one.
//!   Otherwise, a new leader would use that deadline and expire the lease too early.
//! - A lease that is not ending and has no deadline in the table is in the report queue exactly
//!   once.
//! - While the table contains any deadline, the lease time is stored at least once per
//!   [`Clock::tick`].
//! - A lease has at most one pending expiry and at most one pending reset. No deadline is proposed
//!   after a pending reset.
//! - A lease that is not ending is in the expiry queue exactly once. Its time there is the
//!   deadline, or later if an expiry had no effect and has to be repeated.
//!
//! Cost: about 150 bytes per lease, and O(log leases) per operation. A lease without operations
//! costs no time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use mainstay_command::LeaseRemaining;
use mainstay_types::{Index, LeaseId, Term};

use super::table::{Change, Lease, Leases, seconds};

#[derive(Clone, Copy, Debug)]
pub struct ClockOptions {
    /// The maximum number of expiries that one call of [`Clock::poll`] proposes.
    pub expiries_per_poll_max: usize,
    /// The maximum number of leases in one checkpoint entry.
    pub checkpoint_leases_max: usize,
    /// A lease's deadline is checkpointed when half of its TTL has passed without a renewal, and
    /// after this time at the latest.
    pub report_after_max: Duration,
    /// The shortest interval between checkpoints that only advance the lease time, the replicated
    /// clock against which stored deadlines are measured.
    pub tick_min: Duration,
    /// The longest interval between checkpoints of the lease time, while any deadline is stored.
    pub tick_max: Duration,
    /// The delay before an expiry is proposed again, if it was rejected or had no effect.
    pub expiry_retry: Duration,
}

impl Default for ClockOptions {
    fn default() -> Self {
        Self {
            expiries_per_poll_max: 50,
            checkpoint_leases_max: 1000,
            report_after_max: Duration::from_secs(60),
            tick_min: Duration::from_secs(1),
            tick_max: Duration::from_secs(30),
            expiry_retry: Duration::from_secs(1),
        }
    }
}

/// A proposal for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proposal {
    /// Expires a lease. Each entry has only one lease, so that each expiry gets its own revision.
    Expire {
        /// The leader's term.
        term: Term,
        /// The lease.
        id: LeaseId,
        /// The log index of the grant, so that a later lease with the same id is not affected.
        mark: Index,
    },
    /// Stores the leader's clock reading and the remaining time of some leases, so that a new
    /// leader can continue their countdown.
    Checkpoint {
        /// The leader's term.
        term: Term,
        /// The lease time: the total time that all leaders have counted so far, in milliseconds.
        time_millis: u64,
        /// A remaining time of 0 clears the stored deadline, so the lease has its whole TTL again.
        leases: Vec<LeaseRemaining>,
    },
}

/// The response to a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease has its whole TTL again.
    Renewed {
        /// The TTL in seconds.
        ttl: i64,
    },
    /// There is no such lease. The client gets TTL 0.
    Gone,
    /// Not decided yet, because an expiry or a checkpoint of the lease must be committed first.
    /// Poll, and ask again after the next [`Change`] or checkpoint of this lease.
    Wait,
    NotLeader,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Alive,
    /// An expiry was proposed.
    Ending,
}

/// The leader's countdown for one lease.
#[derive(Clone, Copy, Debug)]
struct Timer {
    ttl: Duration,
    ttl_seconds: i64,
    /// The log index of the grant. It distinguishes this lease from a later one with the same id.
    mark: Index,
    deadline: Duration,
    /// When to propose its expiry, which is the deadline or later. The expiry queue contains the
    /// lease under this time.
    due: Duration,
    state: State,
    /// Whether the deadline is checkpointed in the replicated table.
    reported: bool,
    /// When to checkpoint the deadline. `Clock::reports` contains the lease under this time.
    report_at: Duration,
    /// The number of checkpoints in flight that contain the deadline.
    reporting: u32,
    /// Whether a renewal arrived before the deadline and still waits for its response. The lease
    /// does not expire meanwhile.
    awaited: bool,
    /// The state of the checkpoint that must clear the stored deadline before a renewal can
    /// succeed.
    reset: Reset,
}

impl Timer {
    /// Returns the item of a checkpoint that gives this lease, `id`, the remaining time `millis`.
    fn checkpoint(&self, id: LeaseId, millis: u64) -> LeaseRemaining {
        LeaseRemaining { id, mark: self.mark.0, remaining_millis: millis }
    }
}

/// The progress of a checkpoint that clears a lease's stored deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reset {
    No,
    Wanted,
    InFlight,
}

/// The leader's timers for all leases. See the documentation of the module.
#[derive(Debug)]
pub struct Clock {
    options: ClockOptions,
    /// The term in which this member leads, if it leads.
    term: Option<Term>,
    /// The local time at which this member became leader.
    started: Duration,
    /// The stored lease time at that moment.
    lease_time_at_start: Duration,
    /// The local time at which the last checkpoint was proposed.
    ticked: Duration,
    timers: BTreeMap<LeaseId, Timer>,
    /// The leases with a checkpointed deadline, ordered by TTL.
    reported: BTreeSet<(Duration, LeaseId)>,
    /// The leases, ordered by when to propose their expiry.
    expiries: BTreeSet<(Duration, LeaseId)>,
    /// The leases without a stored deadline, ordered by when to checkpoint their deadline.
    reports: BTreeSet<(Duration, LeaseId)>,
    /// The leases whose stored deadline must be cleared, because a renewal is waiting.
    resets: BTreeSet<LeaseId>,
}

impl Clock {
    /// Makes a stopped clock.
    pub fn new(options: ClockOptions) -> Self {
        Self {
            options,
            term: None,
            started: Duration::ZERO,
            lease_time_at_start: Duration::ZERO,
            ticked: Duration::ZERO,
            timers: BTreeMap::new(),
            reported: BTreeSet::new(),
            expiries: BTreeSet::new(),
            reports: BTreeSet::new(),
            resets: BTreeSet::new(),
        }
    }

    /// Starts the clock when this member becomes leader. The member must already have applied the
    /// first entry of `term`. Each lease gets the remaining time recorded in `leases`, counted from
    /// `now`.
    pub fn lead(&mut self, term: Term, now: Duration, leases: &Leases) {
        self.stop();
        self.term = Some(term);
        self.started = now;
        self.lease_time_at_start = leases.time();
        self.ticked = now;
        for (id, lease) in leases.iter() {
            self.start(id, lease, now);
        }
    }

    /// Stops the clock, because this member does not lead any more. Waiting renewals get
    /// [`Renewal::NotLeader`] when they ask again.
    pub fn stop(&mut self) {
        *self = Self::new(self.options);
    }

    /// Returns the term in which this member leads, or `None` if the clock is stopped.
    pub fn leads(&self) -> Option<Term> {
        self.term
    }

    /// Updates the clock after an applied entry changed a lease.
    pub fn on(&mut self, change: &Change, now: Duration) {
        if self.term.is_none() {
            return;
        }
        match change {
            Change::Granted(id, lease) => self.start(*id, lease, now),
            Change::Revoked(id) => {
                self.remove(*id);
            }
            // `checkpointed` has already handled this when the entry was committed.
            Change::Checkpointed(..) => {}
            Change::Spared(id) => self.revive(*id, now),
        }
    }

    /// Rolls back the bookkeeping for a proposal that the Raft node has rejected, so that a later
    /// poll can propose it again.
    pub fn rejected(&mut self, proposal: &Proposal, now: Duration) {
        if self.term != Some(proposal.term()) {
            return;
        }
        match proposal {
            Proposal::Expire { id, .. } => self.revive(*id, now),
            Proposal::Checkpoint { leases, .. } => {
                // Only the per-lease state needs a rollback. Losing the checkpoint's `time_millis`
                // is harmless, because the next checkpoint carries a newer value.
                for LeaseRemaining { id, remaining_millis, .. } in leases {
                    let Some(timer) = self.timers.get_mut(id) else { continue };
                    // A remaining time of 0 was a request to clear the stored deadline.
                    if *remaining_millis == 0 {
                        timer.reset = Reset::Wanted;
                        self.resets.insert(*id);
                    } else {
                        timer.reporting = timer.reporting.saturating_sub(1);
                    }
                }
            }
        }
    }

    /// Notes that a renewal was received at the time `arrived`. If that was before the deadline,
    /// the lease cannot expire until [`renew`](Self::renew) has handled the renewal.
    pub fn hold(&mut self, id: LeaseId, arrived: Duration) {
        if let Some(timer) = self.timers.get_mut(&id) {
            timer.awaited |= timer.state == State::Alive && arrived < timer.deadline;
        }
    }

    /// Renews a lease from `now`, or says why this is not possible. `arrived` is when the request
    /// was received, which decides whether it met the deadline. Before the caller responds to the
    /// client, it must verify that this member still leads.
    pub fn renew(&mut self, id: LeaseId, arrived: Duration, now: Duration) -> Renewal {
        if self.term.is_none() {
            return Renewal::NotLeader;
        }
        let Some(timer) = self.timers.get_mut(&id) else { return Renewal::Gone };
        // If the renewal is too late, its response waits for the outcome of the expiry. The
        // deadline doesn't count while a renewal that arrived in time is waiting (`awaited`).
        let has_missed_deadline = timer.deadline <= arrived && !timer.awaited;
        let is_too_late = timer.state == State::Ending || has_missed_deadline;
        if is_too_late {
            return Renewal::Wait;
        }

        // A stored or proposed deadline must be cleared first. Otherwise, a new leader would use it
        // and expire the renewed lease too early.
        if timer.reported || timer.reporting > 0 || timer.reset != Reset::No {
            timer.awaited = true;
            if timer.reset == Reset::No {
                timer.reset = Reset::Wanted;
                self.resets.insert(id);
            }
            return Renewal::Wait;
        }

        self.expiries.remove(&(timer.due, id));
        self.reports.remove(&(timer.report_at, id));
        timer.awaited = false;
        timer.deadline = now + timer.ttl;
        timer.due = timer.deadline;
        timer.report_at = report_at(now, timer.ttl, &self.options);
        self.expiries.insert((timer.due, id));
        self.reports.insert((timer.report_at, id));
        Renewal::Renewed { ttl: timer.ttl_seconds }
    }

    /// Returns the remaining time of a lease. It is zero if the deadline has passed but the expiry
    /// is not applied yet.
    pub fn remaining(&self, id: LeaseId, now: Duration) -> Option<Duration> {
        self.timers.get(&id).map(|timer| timer.deadline.saturating_sub(now))
    }

    /// Returns the deadlines of the leases in id order, starting after the id `after` if it is
    /// given. Returns nothing if this member does not lead.
    pub fn deadlines(&self, after: Option<LeaseId>) -> impl Iterator<Item = (Duration, LeaseId)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let timers = self.timers.range((from, Bound::Unbounded));
        timers.map(|(id, timer)| (timer.deadline, *id))
    }

    /// Returns when to call [`poll`](Self::poll) next, if nothing else happens. A time in the past
    /// means now. The caller should wait some milliseconds between two calls. So a rejected
    /// proposal does not cause a busy loop, and one call handles many leases.
    pub fn next_poll(&self) -> Option<Duration> {
        if !self.resets.is_empty() {
            return Some(Duration::ZERO);
        }
        let first = |queue: &BTreeSet<(Duration, LeaseId)>| queue.first().map(|(at, _)| *at);
        let moments = [first(&self.expiries), first(&self.reports), self.next_tick()];
        moments.into_iter().flatten().min()
    }

    /// Returns how often the leader checkpoints its clock reading (the lease time). The interval is
    /// an eighth of the shortest TTL among the leases with a stored deadline, within
    /// `tick_min..=tick_max`. Returns `None` if no deadline is stored.
    pub fn tick(&self) -> Option<Duration> {
        let (shortest, _) = self.reported.first()?;
        Some((*shortest / 8).clamp(self.options.tick_min, self.options.tick_max))
    }

    fn next_tick(&self) -> Option<Duration> {
        Some(self.ticked + self.tick()?)
    }

    /// Converts the local time `now` to lease time, the total time counted by all leaders.
    fn lease_time(&self, now: Duration) -> Duration {
        self.lease_time_at_start + now.saturating_sub(self.started)
    }

    /// Rounds the lease time down, because a value that is too high would shorten leases.
    fn time_millis(&self, now: Duration) -> u64 {
        u64::try_from(self.lease_time(now).as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the expiries and checkpoints that should be proposed now. The clock treats them as
    /// in flight until it learns their outcome.
    pub fn poll(&mut self, now: Duration) -> Vec<Proposal> {
        let Some(term) = self.term else { return Vec::new() };
        // First clear the stored deadlines of leases being renewed, because clients wait for that.
        let mut proposals = self.due_resets(term, now);
        self.push_expiries(term, now, &mut proposals);
        let reports = self.due_reports(now);
        self.push_checkpoints(term, now, reports, &mut proposals);
        if self.next_tick().is_some_and(|at| at <= now) {
            self.push_tick(term, now, &mut proposals);
        }
        if mainstay_runtime::buggify!("lease_clock_checks_itself") {
            self.check();
        }
        proposals
    }

    /// Appends the expiries that are due to `proposals`, and marks their leases as ending.
    fn push_expiries(&mut self, term: Term, now: Duration, proposals: &mut Vec<Proposal>) {
        let expiries_max = mainstay_runtime::buggify!(
            "lease_ends_one_by_one",
            1,
            self.options.expiries_per_poll_max
        );
        for _ in 0..expiries_max {
            let Some(&(due, id)) = self.expiries.first() else { break };
            if due > now || mainstay_runtime::buggify!("lease_ends_later") {
                break;
            }
            self.expiries.pop_first();
            let timer = self.timers.get_mut(&id).expect("a queued lease has a timer");
            // A renewal arrived in time and is still waiting, so postpone the expiry.
            if timer.awaited {
                timer.due = now + self.options.expiry_retry;
                self.expiries.insert((timer.due, id));
                continue;
            }
            timer.state = State::Ending;
            self.reports.remove(&(timer.report_at, id));
            proposals.push(Proposal::Expire { term, id, mark: timer.mark });
        }
    }

    /// Returns checkpoints that store the current clock reading and all deadlines that are not
    /// stored yet. Propose them right before a leadership transfer. The new leader then continues
    /// each countdown instead of extending the leases.
    pub fn hand_over(&mut self, now: Duration) -> Vec<Proposal> {
        let Some(term) = self.term else { return Vec::new() };
        let mut new_deadlines = Vec::new();
        for (id, timer) in &mut self.timers {
            if timer.state == State::Ending || timer.awaited {
                continue;
            }
            // Skip a deadline that is already stored. The new leader derives the remaining time
            // from it and from the clock reading that every checkpoint carries.
            if timer.reported {
                continue;
            }
            let remaining = timer.deadline.saturating_sub(now);
            if let Some(millis) = remainder(remaining, timer.ttl) {
                timer.reporting += 1;
                new_deadlines.push(timer.checkpoint(*id, millis));
            }
        }
        let mut proposals = self.due_resets(term, now);
        if !new_deadlines.is_empty() {
            self.push_checkpoints(term, now, new_deadlines, &mut proposals);
        } else if !self.reported.is_empty() {
            // No deadline is new, but the stored ones still need the current clock reading.
            self.push_tick(term, now, &mut proposals);
        }
        proposals
    }

    pub fn check(&self) {
        assert!(self.term.is_some() || self.timers.is_empty(), "a stopped clock has timers");
        let mut queued_expiries = 0;
        let mut queued_reports = 0;
        let mut stored_deadlines = 0;
        for (id, timer) in &self.timers {
            assert!(
                timer.awaited || timer.reset == Reset::No,
                "{id}: nobody wants the reset: {timer:?}"
            );
            assert!(timer.due >= timer.deadline, "{id}: due before its time: {timer:?}");
            let is_expiry_queued = self.expiries.contains(&(timer.due, *id));
            assert_eq!(
                is_expiry_queued,
                timer.state == State::Alive,
                "{id}: queue and state differ: {timer:?}"
            );
            queued_expiries += usize::from(is_expiry_queued);
            let is_report_queued = self.reports.contains(&(timer.report_at, *id));
            let needs_report = timer.state == State::Alive && !timer.reported;
            assert_eq!(is_report_queued, needs_report, "{id}: report queue: {timer:?}");
            queued_reports += usize::from(is_report_queued);
            let is_listed_as_reported = self.reported.contains(&(timer.ttl, *id));
            assert_eq!(is_listed_as_reported, timer.reported, "{id}: the reported: {timer:?}");
            stored_deadlines += usize::from(is_listed_as_reported);
            assert_eq!(self.resets.contains(id), timer.reset == Reset::Wanted, "{id}: {timer:?}");
        }
        assert_eq!(queued_expiries, self.expiries.len(), "the expiry queue has unknown leases");
        assert_eq!(queued_reports, self.reports.len(), "the report queue has unknown leases");
        assert_eq!(stored_deadlines, self.reported.len(), "the reported leases have unknown ones");
    }

    /// Starts or replaces the timer of a lease, with the remaining time according to the table.
    fn start(&mut self, id: LeaseId, lease: &Lease, now: Duration) {
        self.remove(id);
        let ttl = seconds(lease.granted_seconds);
        let remaining = lease.life(self.lease_time(now));
        let deadline = now + remaining;
        let reported = lease.until.is_some();
        let timer = Timer {
            ttl,
            ttl_seconds: lease.granted_seconds,
            mark: lease.mark,
            deadline,
            due: deadline,
            state: State::Alive,
            reported,
            report_at: report_at(now, ttl, &self.options),
            reporting: 0,
            awaited: false,
            reset: Reset::No,
        };
        self.expiries.insert((deadline, id));
        if reported {
            self.reported.insert((ttl, id));
        } else {
            self.reports.insert((timer.report_at, id));
        }
        self.timers.insert(id, timer);
    }

    fn remove(&mut self, id: LeaseId) {
        if let Some(timer) = self.timers.remove(&id) {
            self.expiries.remove(&(timer.due, id));
            self.reports.remove(&(timer.report_at, id));
            self.reported.remove(&(timer.ttl, id));
            self.resets.remove(&id);
        }
    }

    /// Returns a lease to `Alive` after its proposed expiry had no effect. If its deadline has
    /// passed, the expiry is retried a little later.
    fn revive(&mut self, id: LeaseId, now: Duration) {
        let Some(timer) = self.timers.get_mut(&id) else { return };
        if timer.state == State::Alive {
            return;
        }
        timer.state = State::Alive;
        timer.due = timer.deadline.max(now + self.options.expiry_retry);
        self.expiries.insert((timer.due, id));
        if !timer.reported {
            self.reports.insert((timer.report_at, id));
        }
    }

    /// Updates a lease's timer once a checkpoint from this clock is committed. A remaining time
    /// of 0 means that the deadline was cleared.
    ///
    /// This runs at commit rather than at apply, because the effect is already certain. So renewals
    /// do not wait for a backlog of unapplied entries.
    pub fn checkpointed(&mut self, lease: LeaseRemaining, now: Duration) {
        let LeaseRemaining { id, mark, remaining_millis } = lease;
        let Some(timer) = self.timers.get_mut(&id).filter(|timer| timer.mark == Index(mark)) else {
            return;
        };
        self.reports.remove(&(timer.report_at, id));
        timer.reported = remaining_millis > 0;
        if timer.reported {
            timer.reporting = timer.reporting.saturating_sub(1);
            self.reported.insert((timer.ttl, id));
            return;
        }

        // The stored deadline is cleared. All checkpoints with a deadline were proposed before this
        // one, so none is in flight any more.
        timer.reporting = 0;
        if timer.reset == Reset::InFlight {
            timer.reset = Reset::No;
        }
        self.reported.remove(&(timer.ttl, id));
        timer.report_at = report_at(now, timer.ttl, &self.options);
        if timer.state == State::Alive {
            self.reports.insert((timer.report_at, id));
        }
    }

    /// Returns the checkpoints that clear stored deadlines for waiting renewals, and marks them as
    /// in flight.
    fn due_resets(&mut self, term: Term, now: Duration) -> Vec<Proposal> {
        let mut resets = Vec::new();
        while let Some(id) = self.resets.pop_first() {
            let Some(timer) = self.timers.get_mut(&id) else { continue };
            timer.reset = Reset::InFlight;
            resets.push(timer.checkpoint(id, 0));
        }
        let mut proposals = Vec::new();
        self.push_checkpoints(term, now, resets, &mut proposals);
        proposals
    }

    /// Returns the leases whose deadline should be checkpointed now.
    fn due_reports(&mut self, now: Duration) -> Vec<LeaseRemaining> {
        let mut leases = Vec::new();
        while let Some(&(at, id)) = self.reports.first() {
            if at > now || leases.len() == self.options.checkpoint_leases_max {
                break;
            }
            self.reports.pop_first();
            let timer = self.timers.get_mut(&id).expect("a queued lease has a timer");
            // Schedule a retry, in case this checkpoint is skipped or has no effect.
            timer.report_at = report_at(now, timer.ttl, &self.options);
            self.reports.insert((timer.report_at, id));
            let rest = timer.deadline.saturating_sub(now);
            // NB: Skip the lease while a renewal is waiting (`awaited`). A renewal succeeds only
            // when no deadline is stored, so storing new ones could starve it.
            if !timer.awaited
                && timer.reporting == 0
                && let Some(millis) = remainder(rest, timer.ttl)
            {
                timer.reporting += 1;
                leases.push(timer.checkpoint(id, millis));
            }
        }
        leases
    }

    /// Appends a checkpoint that stores only the clock reading.
    fn push_tick(&mut self, term: Term, now: Duration, proposals: &mut Vec<Proposal>) {
        proposals.push(self.next_checkpoint(term, now, Vec::new()));
    }

    /// Appends as many checkpoints as `leases` needs, and none if it is empty.
    fn push_checkpoints(
        &mut self,
        term: Term,
        now: Duration,
        leases: Vec<LeaseRemaining>,
        proposals: &mut Vec<Proposal>,
    ) {
        for some in leases.chunks(self.options.checkpoint_leases_max) {
            proposals.push(self.next_checkpoint(term, now, some.to_vec()));
        }
    }

    /// Builds a checkpoint. Since each one stores the clock reading, this postpones the next tick.
    fn next_checkpoint(
        &mut self,
        term: Term,
        now: Duration,
        leases: Vec<LeaseRemaining>,
    ) -> Proposal {
        self.ticked = now;
        Proposal::Checkpoint { term, time_millis: self.time_millis(now), leases }
    }
}

impl Proposal {
    pub fn term(&self) -> Term {
        match self {
            Self::Expire { term, .. } | Self::Checkpoint { term, .. } => *term,
        }
    }
}

/// Returns when to checkpoint the deadline of a lease that was granted or renewed at `now`. That is
/// after half of `ttl`, capped at `report_after_max`. Clients usually renew after a third of the
/// TTL, so short leases need no checkpoint. The result is rounded up, so that leases with similar
/// times share one log entry.
fn report_at(now: Duration, ttl: Duration, options: &ClockOptions) -> Duration {
    let at = now + (ttl / 2).min(options.report_after_max);
    let step = (ttl / 32).clamp(Duration::from_millis(100), Duration::from_secs(10));
    let steps = at.as_nanos().div_ceil(step.as_nanos());
    let rounded = u64::try_from(steps * step.as_nanos()).map(Duration::from_nanos);
    rounded.unwrap_or(at)
}

/// Returns the remaining time for a checkpoint in milliseconds. It is rounded up, because it may
/// make a lease longer but never shorter. Returns `None` if no time or the whole TTL is left,
/// because the table treats both values as a request to clear the stored deadline.
fn remainder(rest: Duration, ttl: Duration) -> Option<u64> {
    let millis = u64::try_from(rest.as_nanos().div_ceil(1_000_000)).ok()?;
    (millis > 0 && u128::from(millis) < ttl.as_millis()).then_some(millis)
}
