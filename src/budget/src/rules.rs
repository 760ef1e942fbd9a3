//! Decides who gets memory, who waits, and who is rejected. The crate's documentation has the
//! rules.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_runtime::Instant;
use mainstay_types::IdentityId;

use crate::ledger::{
    AccountId, ClaimId, ClaimRow, Ledger, PREPAID, Place, Rejected, Seen, Sums, Ticket, Waiter,
};
use crate::{Pool, ROOM_MIN, Shortage, Sizes};

/// The interval between checks for a stuck queue (`Ledger::review`). Each check visits all claims.
pub(crate) const REVIEW_INTERVAL: Duration = Duration::from_millis(250);
/// A request without progress for this long is stalled.
const STALL: Duration = Duration::from_secs(5);
/// Transient memory takes about twice its size, because the allocator reuses freed buffers late,
/// and the sockets have copies.
const TRANSIENT_COST: usize = 2;
/// An identity gets no optional buffers (`has_spare`) beyond this much transient memory.
const SPARE_BYTES_MAX: usize = 64 << 20;

/// This and the following constants are the reasons that are logged for rejections.
pub(crate) const TOO_MUCH_HELD: &str = "too many connections, streams, watchers or leases";
const TOO_MANY_REQUESTS: &str = "too many requests at once";
const TOO_LARGE: &str = "a request needs too much memory";
const STALLED: &str = "the client has stopped reading or sending";

/// The current limits of a shared pool.
struct PoolSize {
    bytes: usize,
    /// The limit for long-lived memory.
    held_max: usize,
}

/// The fair shares of an identity and of one of its accounts, in bytes.
struct Shares {
    identity: usize,
    account: usize,
}

/// A claim that may be shed. The greatest one goes first, so the order of the fields matters.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Victim {
    renews_no_lease: bool,
    /// Whether it waits for its first reservation.
    is_queued: bool,
    account_bytes: usize,
    bytes: usize,
    progress: Reverse<usize>,
    serial: Reverse<u64>,
    claim: ClaimId,
}

/// The claims of one identity that `Ledger::shed` considers.
#[derive(Default)]
struct Candidates {
    /// The weight of all its claims that are not leaving, including those that must be spared.
    bytes: usize,
    victims: BinaryHeap<Victim>,
}

/// An identity with its next victim. The greatest one goes first, so the order of the fields
/// matters.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Offender {
    bytes: usize,
    victim: Option<Victim>,
    identity: IdentityId,
}

fn is_stalled(claim: &ClaimRow, now: Instant) -> bool {
    claim.seen.is_some_and(|seen| now - seen.since >= STALL)
}

impl Ledger {
    fn size(&self, pool: Pool) -> PoolSize {
        let size = match pool {
            Pool::Clients => self.clients,
            Pool::Unauthenticated => self.unused().max(2 * self.sizes.margin),
            _ => self.sizes.peers,
        };
        let tables = if pool == Pool::Clients { self.tables } else { 0 };
        // Long-lived memory must leave this part of the pool free for requests.
        let room_min = if pool == Pool::Clients { ROOM_MIN } else { 0 };
        let held_max = size - room_min.clamp(size / 8, size / 2);
        PoolSize { bytes: size.saturating_sub(tables), held_max: held_max.saturating_sub(tables) }
    }

    /// Returns the bytes that known clients need, with the overhead of their transient memory.
    fn needed(&self) -> usize {
        let Sums { held, transient, .. } = self[Pool::Clients].sums;
        self.tables + held + TRANSIENT_COST * transient
    }

    /// Returns the unused bytes of the clients' pool.
    pub(crate) fn unused(&self) -> usize {
        self.clients.saturating_sub(self.needed())
    }

    /// Resizes the clients' pool to its current usage plus `free`, the memory that the process
    /// really has left (negative if it uses too much). The pool keeps at least half of its nominal
    /// size, because clients may not be the cause of the excess.
    pub(crate) fn fit(&mut self, free: isize) {
        let used = self.needed() + self[Pool::Unauthenticated].sums.total();
        self.clients =
            used.saturating_add_signed(free).clamp(self.sizes.clients / 2, self.sizes.clients);
        self.serve_waiters();
    }

    pub(crate) fn resize(&mut self, sizes: Sizes) {
        self.sizes = sizes;
        self.clients = sizes.clients;
        for pool in Pool::SHARED {
            let all = self.identities.iter();
            let large = all.filter(|(_, it)| it.pool == pool && it.sums.held > sizes.margin);
            self[pool].large = large.map(|(id, _)| id).collect();
        }
        self.serve_waiters();
    }

    /// Returns the long-lived bytes of all pools.
    pub(crate) fn long_lived(&self) -> usize {
        self.tables + Pool::SHARED.iter().map(|pool| self[*pool].sums.held).sum::<usize>()
    }

    /// Returns the size limit of the lease, user and role tables. Tables cannot be shed, so the
    /// upper bound leaves memory for connections. The lower bound keeps connections and watchers
    /// from crowding out the tables.
    pub(crate) fn tables_max(&self) -> usize {
        let eighth = self.sizes.clients / 8;
        (7 * eighth).saturating_sub(self[Pool::Clients].sums.held).clamp(eighth, 6 * eighth)
    }

    /// Returns a pool's *room*: the bytes available for the transient memory of requests.
    pub(crate) fn room(&self, pool: Pool) -> usize {
        let left = self.size(pool).bytes.saturating_sub(self[pool].sums.held);
        match pool {
            Pool::Clients => (left / TRANSIENT_COST).max(self.sizes.room_min),
            Pool::Unauthenticated => left.clamp(self.sizes.margin, self.sizes.budget / 4),
            // This is the pool for peers, whose streams keep their buffers. Reservations wait once
            // half of the room is used, so this factor delays that until the pool is 3/4 full.
            _ => self.sizes.peers / 2 * 3,
        }
    }

    /// Returns the limit for the transient bytes of a single request.
    pub(crate) fn request_max(&self, pool: Pool) -> usize {
        self.room(pool) / 4 * 3
    }

    /// Splits half of `bytes` evenly among the active identities, and then among the active
    /// accounts of `account`'s identity. That identity and `account` count as active.
    fn shares(&self, account: AccountId, bytes: usize) -> Shares {
        let own = self.accounts[account].sums;
        let identity = self.owner(account);
        let identities = self[identity.pool].active + usize::from(identity.sums.transient == 0);
        let accounts = identity.active + usize::from(own.transient == 0);
        let of_identity = bytes / 2 / identities;
        Shares { identity: of_identity, account: of_identity / accounts }
    }

    /// Tells whether `account` would stay within its fair share with `more` extra transient bytes.
    fn is_within_share(&self, account: AccountId, more: usize) -> bool {
        let shares = self.shares(account, self.room(self.owner(account).pool));
        self.accounts[account].sums.transient.saturating_add(more) <= shares.account
    }

    pub(crate) fn note_rejection(&mut self, account: AccountId, reason: &'static str) {
        let owner = self.owner(account);
        let pool = owner.pool;
        let client = owner.name.clone();
        self[pool].rejections += 1;
        self.unlogged = Some(Rejected { client, reason });
    }

    /// Admits or rejects a new request that needs `bytes`. An account within its fair share is
    /// always admitted. Otherwise, the pool's transient memory must stay within 7/8 of `room`, or
    /// within all of it if the request `is_vital` (a lease renewal or health probe).
    pub(crate) fn admit(
        &mut self,
        account: AccountId,
        bytes: usize,
        is_vital: bool,
    ) -> Result<(), Shortage> {
        let pool = self.owner(account).pool;
        let eighths = if is_vital { 8 } else { 7 };
        let most = self.room(pool) / 8 * eighths;
        if self[pool].sums.transient + bytes <= most || self.is_within_share(account, bytes) {
            return Ok(());
        }
        self.note_rejection(account, TOO_MANY_REQUESTS);
        Err(Shortage::Busy)
    }

    /// Admits or rejects `bytes` of additional long-lived memory.
    pub(crate) fn admit_held(
        &mut self,
        account: AccountId,
        bytes: usize,
        is_vital: bool,
    ) -> Result<(), Shortage> {
        let has_room = self.make_room_to_hold(account, bytes, is_vital);
        if has_room {
            return Ok(());
        }
        self.note_rejection(account, TOO_MUCH_HELD);
        Err(Shortage::Busy)
    }

    /// Tells whether an account may hold `bytes` more long-lived memory. If the pool is full, it
    /// sheds claims of hoarders: identities that hold over twice as much as this account's identity
    /// would.
    pub(crate) fn make_room_to_hold(
        &mut self,
        account: AccountId,
        bytes: usize,
        is_vital: bool,
    ) -> bool {
        let pool = self.owner(account).pool;
        let own = self.owner(account).sums.held + bytes;
        let most = self.size(pool).held_max;
        let margin = self.sizes.margin;
        let limit = if is_vital { most + margin } else { most };
        if self[pool].sums.held + bytes <= limit {
            return true;
        }

        // The factor of 2 keeps two similar identities from displacing each other back and forth.
        let hoards = |sums: Sums| sums.held > margin.max(2 * own);
        if !self[pool].large.iter().any(|id| hoards(self.identities[*id].sums)) {
            return false;
        }
        let fits = |it: &Self| it[pool].sums.held - it[pool].leaving.held + bytes <= most + margin;
        if !fits(self) {
            let is_eligible = |it: &Self, claim: &ClaimRow| hoards(it.owner(claim.account).sums);
            self.shed(pool, |it| it.held, most.saturating_sub(bytes), TOO_MUCH_HELD, is_eligible);
        }
        fits(self)
    }

    /// Tells whether a claim can be granted `bytes` more transient memory, ignoring the queue
    /// order.
    pub(crate) fn fits(&self, claim: ClaimId, bytes: usize) -> bool {
        let account = self.claims[claim].account;
        let identity = self.owner(account);
        let room = self.room(identity.pool);
        let after = self[identity.pool].sums.transient.saturating_add(bytes);
        if after <= room / 2 {
            return true;
        }
        if after > room / 8 * 9 || self.check_size(claim, bytes).is_err() {
            return false;
        }
        // Compute the fair shares from the memory that is still free, not from all of `room`.
        // Otherwise, the first clients of a burst would keep large shares, and later clients would
        // overflow the pool.
        let free = room.saturating_sub(after);
        let account_share = self.shares(account, free.max(room / 8)).account;
        self.accounts[account].sums.transient + bytes <= account_share
            || identity.sums.running + bytes <= self.shares(account, free).identity
            || (after <= room && self.runs_alone(claim))
    }

    /// Tells whether the other running requests use so little memory that `claim` would gain
    /// nothing by waiting for them to finish.
    fn runs_alone(&self, claim: ClaimId) -> bool {
        let pool = self.owner(self.claims[claim].account).pool;
        let claim = &self.claims[claim];
        self[pool].sums.running - claim.sums.running <= self.room(pool) / 16
    }

    /// Fails if `bytes` more would take the claim over the limit for a single request.
    fn check_size(&self, claim: ClaimId, bytes: usize) -> Result<(), Shortage> {
        let claim = &self.claims[claim];
        let needed = claim.sums.transient.saturating_add(bytes);
        let most = self.request_max(self.owner(claim.account).pool);
        if needed > most { Err(Shortage::TooLarge { needed, most }) } else { Ok(()) }
    }

    /// Tells whether the pool can spare `bytes` for an optional buffer.
    pub(crate) fn has_spare(&self, claim: ClaimId, bytes: usize) -> bool {
        let identity = self.owner(self.claims[claim].account);
        self[identity.pool].sums.transient + bytes <= self.room(identity.pool) / 8
            && identity.sums.transient + bytes <= SPARE_BYTES_MAX
    }

    /// Reserves `bytes` if that is possible without waiting. An account within its fair share may
    /// bypass the queue.
    pub(crate) fn try_reserve(&mut self, claim: ClaimId, bytes: usize) -> bool {
        let account = self.claims[claim].account;
        let is_next = self.next_waiter(self.owner(account).pool).is_none()
            || self.is_within_share(account, bytes);
        let is_granted = is_next && self.fits(claim, bytes);
        if is_granted {
            self.grant(claim, bytes);
            self.serve_waiters();
        }
        is_granted
    }

    /// Charges `bytes` to the claim, and resets its stall timer. The unauthenticated pool only
    /// borrows unused memory, so it may have to shrink afterwards.
    fn grant(&mut self, claim: ClaimId, bytes: usize) {
        self.edit(claim, |row| {
            row.signals.charged.fetch_add(bytes, Ordering::Relaxed);
            row.has_begun = true;
            row.seen = None;
        });
        self.trim(Pool::Unauthenticated);
    }

    /// Puts a reservation into the queue of its identity.
    ///
    /// The accounts share that queue by self-clocked fair queuing (Golestani, 1994). But a request
    /// that already holds a reservation goes first. Otherwise, more and more half-finished requests
    /// would tie up memory.
    pub(crate) fn enqueue(&mut self, waiter: Waiter) -> Result<Place, Shortage> {
        let Waiter { claim, bytes, .. } = waiter;
        let ClaimRow { account, serial, has_begun, ref signals, .. } = self.claims[claim];
        let goes_first = has_begun && signals.charged.load(Ordering::Relaxed) > PREPAID;
        if let Err(shortage) = self.check_size(claim, bytes) {
            self.note_rejection(account, TOO_LARGE);
            return Err(shortage);
        }

        let pool = self.owner(account).pool;
        let identity = self.accounts[account].identity;
        let finish = self[pool].clock.max(self.accounts[account].finish) + bytes as u64;
        if !goes_first {
            self.accounts[account].finish = finish;
        }
        self.serial += 1;
        let finish = if goes_first { 0 } else { finish };
        let ticket = Ticket { finish, claim_serial: serial, serial: self.serial };

        self.identities[identity].queue.insert(ticket, waiter);
        self.edit(claim, |row| row.waiters += 1);
        self[pool].waits += 1;
        self.serve_waiters();
        Ok(Place { identity, ticket })
    }

    /// Grants queued reservations in order, in each pool, until none fits. Rejects those that
    /// exceed the limit for a single request.
    pub(crate) fn serve_waiters(&mut self) {
        // A transferred claim may still wait in its old pool, so a grant in one pool can make a
        // waiter of another one fit. We therefore look at all pools again after each grant.
        while let Some(pool) = Pool::SHARED.into_iter().find(|pool| self.can_serve(*pool)) {
            let (place, &Waiter { claim, bytes, .. }) = self.next_waiter(pool).expect("one waits");
            let result = self.check_size(claim, bytes);
            let waiter = self.dequeue(place).expect("it is in the queue");
            match result {
                Ok(()) => self.grant(claim, bytes),
                Err(_) => self.note_rejection(self.claims[claim].account, TOO_LARGE),
            }
            self[pool].clock = self[pool].clock.max(place.ticket.finish);
            self[pool].has_moved = true;
            waiter.reply.send(result).expect("a waiter leaves its queue before it ends");
        }
    }

    /// Tells whether the first waiter of `pool` can be granted or rejected now.
    fn can_serve(&self, pool: Pool) -> bool {
        self.next_waiter(pool).is_some_and(|(_, &Waiter { claim, bytes, .. })| {
            self.check_size(claim, bytes).is_err() || self.fits(claim, bytes)
        })
    }

    /// Changes a claim unconditionally. If its pool then overflows, the heaviest users are shed.
    pub(crate) fn update(&mut self, claim: ClaimId, edit: impl FnOnce(&mut ClaimRow)) {
        let before = self.claims[claim].sums.total();
        self.edit(claim, edit);
        let ClaimRow { account, sums, is_leaving, .. } = self.claims[claim];
        if sums.total() > before {
            let pool = self.owner(account).pool;
            // On a large overflow, shed the growing claim itself. Its task is running, so it can
            // free memory immediately. Any other victim would keep its memory until its task is
            // polled.
            if self[pool].sums.transient > self.room(pool) / 8 * 9
                && sums.transient > 0
                && !is_leaving
                && !self.is_within_share(account, 0)
            {
                self.mark_shed(claim, TOO_MANY_REQUESTS);
            }
            self.trim(pool);
            self.trim(Pool::Unauthenticated);
        }
        self.serve_waiters();
    }

    /// Sheds claims if a pool overflows. It sheds more than is necessary, so that the scan for
    /// victims runs rarely.
    fn trim(&mut self, pool: Pool) {
        let sums = self[pool].sums;
        let leaving = self[pool].leaving;
        let room = self.room(pool);
        let held_max = self.size(pool).held_max;
        if sums.transient - leaving.transient > room {
            let is_eligible = |it: &Self, claim: &ClaimRow| !it.is_within_share(claim.account, 0);
            self.shed(pool, |it| it.transient, room / 8 * 7, TOO_MANY_REQUESTS, is_eligible);
        }
        // The unauthenticated and peer pools enforce their limit here, by shedding connections,
        // because they must accept every new one while its client is still unknown.
        if pool != Pool::Clients && sums.held - leaving.held > held_max {
            self.shed(pool, |it| it.held, held_max / 16 * 15, TOO_MUCH_HELD, |_, _| true);
        }
    }

    /// Records the progress of each claim, and sheds claims if the pool's queue has not moved since
    /// the last review.
    pub(crate) fn review(&mut self, pool: Pool, now: Instant) {
        if now < self[pool].next_review {
            return;
        }
        self[pool].next_review = now + REVIEW_INTERVAL;
        self.record_progress(now);

        let has_moved = self[pool].has_moved;
        self[pool].has_moved = false;
        if !has_moved && let Some((_, &Waiter { claim, bytes, .. })) = self.next_waiter(pool) {
            if self.runs_alone(claim) {
                self.shed_other_waiters(pool, claim, bytes);
            } else {
                self.shed_hoarders(pool, claim, bytes);
                self.shed_stalled(pool, now);
            }
        }
        self.serve_waiters();
    }

    fn record_progress(&mut self, now: Instant) {
        let busy = self.claims.iter().filter(|(_, claim)| claim.sums.transient > 0);
        for id in Vec::from_iter(busy.map(|(id, _)| id)) {
            let claim = &mut self.claims[id];
            let progress = claim.signals.progress.load(Ordering::Relaxed);
            if claim.seen.is_none_or(|seen| seen.progress != progress) {
                claim.seen = Some(Seen { progress, since: now });
            }
            if claim.is_leaving && is_stalled(claim, now) {
                // The claim was shed, but something still holds its memory, such as a blocked
                // connection. Stop expecting that memory to be freed.
                self.refile(id, |row| row.is_leaving = false);
            }
        }
    }

    /// Makes room for the `bytes` that `first` waits for. If running requests hold almost no
    /// memory, it is the other waiters that block it.
    fn shed_other_waiters(&mut self, pool: Pool, first: ClaimId, bytes: usize) {
        let serial = self.claims[first].serial;
        let target = self.room(pool).saturating_sub(bytes);
        let is_eligible = |_: &Self, it: &ClaimRow| it.waiters > 0 && it.serial != serial;
        self.shed(pool, |it| it.transient, target, TOO_MANY_REQUESTS, is_eligible);
    }

    /// Makes room for the `bytes` that `first` waits for, at the cost of any identity that hoards
    /// the room. Slow readers never count as stalled, but they must not starve another identity.
    fn shed_hoarders(&mut self, pool: Pool, first: ClaimId, bytes: usize) {
        let own = self.owner(self.claims[first].account).sums;
        let half = self.room(pool) / 2;
        let hoards = |sums: Sums| sums.transient > half.max(2 * (own.transient + bytes));
        let is_hoarded = |it: &Self, claim: &ClaimRow| hoards(it.owner(claim.account).sums);
        // With this much free room, the waiter is within its identity's share (see `fits`).
        let needed_free = 2 * self[pool].active * (own.running + bytes) + bytes;
        let target = (2 * half).saturating_sub(needed_free).max(half.saturating_sub(bytes));
        self.shed(pool, |it| it.transient, target, TOO_MANY_REQUESTS, is_hoarded);
    }

    /// Sheds stalled requests, but spares small ones. They may just be waiting for a long job, and
    /// shedding them would free little.
    fn shed_stalled(&mut self, pool: Pool, now: Instant) {
        let is_eligible = |it: &Self, claim: &ClaimRow| {
            is_stalled(claim, now) && (claim.has_begun || !it.is_within_share(claim.account, 0))
        };
        self.shed(pool, |it| it.running, self.room(pool) / 16, STALLED, is_eligible);
    }

    /// Sheds one claim: signals its task to abort, and counts its bytes as about to be freed.
    fn mark_shed(&mut self, claim: ClaimId, reason: &'static str) {
        self.refile(claim, |row| {
            row.is_leaving = true;
            row.seen = None;
        });
        let ClaimRow { account, ref signals, .. } = self.claims[claim];
        let was_shed = signals.is_shed.swap(true, Ordering::Release);
        if !was_shed {
            signals.on_shed.wake();
            self.note_rejection(account, reason);
        }
    }

    /// Sheds eligible claims until the `weight` of the remaining claims is at most `target` bytes.
    ///
    /// Each victim comes from the identity that is currently heaviest. Within an identity, claims
    /// that wait for their first reservation go first, and lease renewals last. Ties go to the
    /// heaviest account, then the largest claim, the least progress, and the oldest claim.
    fn shed(
        &mut self,
        pool: Pool,
        weight: fn(Sums) -> usize,
        target: usize,
        reason: &'static str,
        is_eligible: impl Fn(&Self, &ClaimRow) -> bool,
    ) {
        let mut identities = self.candidates(pool, weight, is_eligible);
        let mut heaviest = BinaryHeap::new();
        for (&identity, candidates) in &mut identities {
            let victim = candidates.victims.pop();
            heaviest.push(Offender { bytes: candidates.bytes, victim, identity });
        }

        while weight(self[pool].sums) - weight(self[pool].leaving) > target
            && let Some(Offender { bytes, victim, identity }) = heaviest.pop()
        {
            let Some(victim) = victim else { continue };
            self.mark_shed(victim.claim, reason);
            let next = identities.get_mut(&identity).and_then(|it| it.victims.pop());
            heaviest.push(Offender { bytes: bytes - victim.bytes, victim: next, identity });
        }
    }

    /// Weighs the claims of each identity in `pool`, and ranks the eligible ones.
    fn candidates(
        &self,
        pool: Pool,
        weight: fn(Sums) -> usize,
        is_eligible: impl Fn(&Self, &ClaimRow) -> bool,
    ) -> BTreeMap<IdentityId, Candidates> {
        let mut identities: BTreeMap<IdentityId, Candidates> = BTreeMap::new();
        for (id, claim) in self.claims.iter() {
            let bytes = weight(claim.sums);
            let account = &self.accounts[claim.account];
            if bytes == 0 || claim.is_leaving || self.owner(claim.account).pool != pool {
                continue;
            }
            let candidates = identities.entry(account.identity).or_default();
            candidates.bytes += bytes;
            if !claim.signals.is_shed.load(Ordering::Relaxed) && is_eligible(self, claim) {
                candidates.victims.push(Victim {
                    renews_no_lease: !claim.signals.renews.load(Ordering::Relaxed),
                    is_queued: claim.waiters > 0 && !claim.has_begun,
                    account_bytes: weight(account.sums),
                    bytes,
                    progress: Reverse(claim.signals.progress.load(Ordering::Relaxed)),
                    serial: Reverse(claim.serial),
                    claim: id,
                });
            }
        }
        identities
    }
}
