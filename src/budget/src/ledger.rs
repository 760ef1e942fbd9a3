//! The tables of the shared pools, and the rules that decide who waits and who is shed. One lock protects them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use mainstay_runtime::Instant;
use slab::Slab;

use crate::{Demand, Pool, Usage};

/// A claim without progress for this long is stalled. It gives way to a request that waits.
const STALL: Duration = Duration::from_secs(1);
/// The least time between two searches for claims that should give way. A search visits all claims.
const SEARCH_PAUSE: Duration = Duration::from_millis(20);

/// More than this makes no connection faster. So in a large pool, an account waits although there is room.
const ACCOUNT_BYTES_ENOUGH: usize = 256 << 20;
/// However many accounts there are, one with a few small requests does not wait, and is not taken for stalled.
const LIGHT_BYTES: usize = 128 << 10;
/// A charge of at most this size is small, like that for the beginning of a request.
const SMALL_BYTES: usize = 32 << 10;
/// An identity that uses this many bytes gets no spare memory.
const SPARE_BYTES_MAX: usize = 64 << 20;

/// The state of a claim that is used without the ledger's lock.
#[derive(Default)]
pub(crate) struct Signals {
    /// The sum of the claim's charges.
    pub(crate) charged: AtomicUsize,
    /// Grows whenever the request makes progress.
    pub(crate) progress: AtomicUsize,
    pub(crate) waiters: AtomicUsize,
    pub(crate) is_shed: AtomicBool,
    pub(crate) on_shed: AtomicWaker,
}

#[derive(Default)]
struct PoolRow {
    limit: usize,
    used: usize,
    /// The bytes of claims that were shed and are about to be freed.
    leaving: usize,
    names: BTreeMap<Arc<str>, usize>,
    /// The number of identities that use memory.
    active: usize,
    /// The bytes in use at the last [`Ledger::take_demand`], and the demand since then.
    baseline: usize,
    demand: Demand,
    next_search: Instant,
    waits: u64,
    rejections: u64,
}

struct IdentityRow {
    pool: Pool,
    name: Arc<str>,
    used: usize,
    accounts: usize,
    /// The number of accounts that use memory.
    active: usize,
}

struct AccountRow {
    identity: usize,
    used: usize,
}

struct ClaimRow {
    account: usize,
    used: usize,
    /// The number of claims that were opened before this one.
    serial: u64,
    /// Whether the claim was shed, and its bytes are expected to be freed soon.
    is_leaving: bool,
    signals: Arc<Signals>,
    /// The progress at the last search, and the first search that saw it.
    seen: Option<(usize, Instant)>,
}

/// How full a pool may be after a charge for an account above its fair share, in eighths.
#[derive(Clone, Copy)]
pub(crate) enum Mark {
    /// For memory that only saves time. It applies within the fair share too.
    Spare = 2,
    Wait = 6,
    Reject = 7,
}

pub(crate) struct Ledger {
    pools: [PoolRow; Pool::ALL.len()],
    identities: Slab<IdentityRow>,
    accounts: Slab<AccountRow>,
    claims: Slab<ClaimRow>,
    serial: u64,
}

impl Ledger {
    pub(crate) fn new(limits: [usize; Pool::ALL.len()]) -> Self {
        let pools = limits.map(|limit| PoolRow { limit, ..PoolRow::default() });
        Self {
            pools,
            identities: Slab::new(),
            accounts: Slab::new(),
            claims: Slab::new(),
            serial: 0,
        }
    }

    pub(crate) fn used(&self, pool: Pool) -> usize {
        self.pools[pool as usize].used
    }

    pub(crate) fn usage(&self, pool: Pool) -> Usage {
        let PoolRow { limit, used, waits, rejections, ref names, .. } = self.pools[pool as usize];
        let all = names.iter().map(|(name, id)| (name.clone(), self.identities[*id].used));
        let mut identities: Vec<_> = all.filter(|(_, used)| *used > 0).collect();
        identities.sort_by_key(|(_, used)| Reverse(*used));
        Usage { limit, used, identities, waits, rejections }
    }

    pub(crate) fn take_demand(&mut self) -> Demand {
        self.pools.iter_mut().fold(Demand::default(), |sum, pool| {
            pool.baseline = pool.used;
            let Demand { peak, charged } = std::mem::take(&mut pool.demand);
            Demand { peak: sum.peak + peak, charged: sum.charged.saturating_add(charged) }
        })
    }

    pub(crate) fn open_account(&mut self, pool: Pool, name: &str) -> usize {
        let names = &mut self.pools[pool as usize].names;
        let identity = names.get(name).copied().unwrap_or_else(|| {
            let name: Arc<str> = name.into();
            let row = IdentityRow { pool, name: name.clone(), used: 0, accounts: 0, active: 0 };
            *names.entry(name).or_insert(self.identities.insert(row))
        });
        self.identities[identity].accounts += 1;
        self.accounts.insert(AccountRow { identity, used: 0 })
    }

    pub(crate) fn close_account(&mut self, account: usize) {
        let identity = self.accounts.remove(account).identity;
        self.identities[identity].accounts -= 1;
        if self.identities[identity].accounts == 0 {
            let IdentityRow { pool, name, .. } = self.identities.remove(identity);
            self.pools[pool as usize].names.remove(&name);
        }
    }

    pub(crate) fn open_claim(&mut self, account: usize, signals: Arc<Signals>) -> usize {
        self.serial += 1;
        let serial = self.serial;
        self.claims.insert(ClaimRow {
            account,
            used: 0,
            serial,
            is_leaving: false,
            signals,
            seen: None,
        })
    }

    pub(crate) fn close_claim(&mut self, claim: usize) {
        self.set(claim, 0);
        self.claims.remove(claim);
    }

    /// Moves a claim with its bytes to another account.
    pub(crate) fn transfer(&mut self, claim: usize, account: usize) {
        let used = self.claims[claim].used;
        self.set(claim, 0);
        self.claims[claim].account = account;
        self.set(claim, used);
    }

    /// Returns the account of a claim, and the bytes of the claim.
    pub(crate) fn claim(&self, claim: usize) -> (usize, usize) {
        (self.claims[claim].account, self.claims[claim].used)
    }

    pub(crate) fn identity(&self, account: usize) -> Arc<str> {
        self.identities[self.accounts[account].identity].name.clone()
    }

    fn pool_of(&self, account: usize) -> Pool {
        self.identities[self.accounts[account].identity].pool
    }

    /// Returns the bytes of an account's pool up to a mark.
    pub(crate) fn level(&self, account: usize, mark: Mark) -> usize {
        self.pools[self.pool_of(account) as usize].limit / 8 * mark as usize
    }

    /// Returns the most bytes that an account can reserve.
    pub(crate) fn account_max(&self, account: usize) -> usize {
        let level = self.level(account, Mark::Wait);
        level.min(ACCOUNT_BYTES_ENOUGH.max(level / 3))
    }

    /// Returns the fair share of an account, which counts as active even if it is not.
    fn fair_share(&self, account: usize) -> usize {
        let account = &self.accounts[account];
        let identity = &self.identities[account.identity];
        let pool = &self.pools[identity.pool as usize];
        let identities = pool.active + usize::from(identity.used == 0);
        let accounts = identity.active + usize::from(account.used == 0);
        pool.limit / 2 / identities / accounts
    }

    /// Returns how much an account may have after a charge of `bytes`, although its pool is short.
    ///
    /// Among many accounts, the fair share is only a few requests. A modest client exceeds it whenever the member is slow for a
    /// moment. So small charges may go further, and then they displace heavier users.
    fn tolerated(&self, account: usize, bytes: usize) -> usize {
        let PoolRow { limit, used, .. } = self.pools[self.pool_of(account) as usize];
        let is_modest = bytes <= SMALL_BYTES && used <= limit + limit / 2;
        self.fair_share(account).max(LIGHT_BYTES).max(if is_modest { limit / 16 } else { 0 })
    }

    /// Tells whether an account may have more bytes.
    pub(crate) fn allows(&self, account: usize, bytes: usize, mark: Mark) -> bool {
        let after = |used: usize| used.saturating_add(bytes);
        let fits = after(self.used(self.pool_of(account))) <= self.level(account, mark);
        let AccountRow { identity, used } = self.accounts[account];
        match mark {
            Mark::Spare => fits && after(self.identities[identity].used) <= SPARE_BYTES_MAX,
            Mark::Wait if after(used) > self.account_max(account) => false,
            Mark::Wait | Mark::Reject => fits || after(used) <= self.tolerated(account, bytes),
        }
    }

    pub(crate) fn count_wait(&mut self, account: usize) {
        self.pools[self.pool_of(account) as usize].waits += 1;
    }

    pub(crate) fn count_rejection(&mut self, account: usize) {
        self.pools[self.pool_of(account) as usize].rejections += 1;
    }

    /// Sets the bytes of a claim. If the pool is too full then, the heaviest users lose claims.
    pub(crate) fn set(&mut self, claim: usize, bytes: usize) {
        let row = &mut self.claims[claim];
        let before = std::mem::replace(&mut row.used, bytes);
        // Also counts the active users: a sum becomes active when it leaves zero.
        let change = |sum: &mut usize, active: &mut usize| {
            *active -= usize::from(*sum > 0);
            *sum = *sum - before + bytes;
            *active += usize::from(*sum > 0);
        };
        let account = &mut self.accounts[row.account];
        let identity = &mut self.identities[account.identity];
        let pool = &mut self.pools[identity.pool as usize];
        change(&mut account.used, &mut identity.active);
        change(&mut identity.used, &mut pool.active);
        pool.used = pool.used - before + bytes;
        pool.demand.peak = pool.demand.peak.max(pool.used.saturating_sub(pool.baseline));
        pool.demand.charged = pool.demand.charged.saturating_add(bytes.saturating_sub(before));
        if row.is_leaving {
            pool.leaving = pool.leaving - before + bytes;
        }
        if bytes > before && pool.used > pool.limit + pool.limit / 8 && !row.is_leaving {
            // The tasks of the shed claims have not had their turn yet. Only the running one can free its memory at once.
            let (pool, account) = (identity.pool, row.account);
            if self.accounts[account].used > self.tolerated(account, bytes - before) {
                return self.mark_shed(pool, claim);
            }
        }
        let (account, pool) =
            (self.claims[claim].account, self.pool_of(self.claims[claim].account));
        let row = &self.pools[pool as usize];
        if bytes > before && row.used - row.leaving > row.limit {
            // Shedding more than is necessary makes the searches rare.
            self.shed(pool, self.level(account, Mark::Reject), |_, _| true);
        }
    }

    fn mark_shed(&mut self, pool: Pool, claim: usize) {
        let (row, claim) = (&mut self.pools[pool as usize], &mut self.claims[claim]);
        (claim.is_leaving, claim.seen) = (true, None);
        row.leaving += claim.used;
        row.rejections += u64::from(!claim.signals.is_shed.swap(true, Ordering::Release));
        claim.signals.on_shed.wake();
    }

    /// Sheds claims for one that has waited for `bytes` in vain. A claim gives way if its account is above its fair share, and
    /// - it is stalled, and belongs to another account that has more than is [tolerated](Self::tolerated), or
    /// - its identity is heavier than the waiting one would be, or
    /// - it waits too, and the waiting claims alone leave no room. Otherwise, they would block each other.
    pub(crate) fn make_room(&mut self, waiting: usize, bytes: usize, now: Instant) {
        let own = self.claims[waiting].account;
        let pool = self.pool_of(own);
        if now < self.pools[pool as usize].next_search {
            return;
        }
        self.pools[pool as usize].next_search = now + SEARCH_PAUSE;
        for (_, claim) in &mut self.claims {
            let progress = claim.signals.progress.load(Ordering::Relaxed);
            claim.seen = claim.seen.filter(|(seen, _)| *seen == progress).or(Some((progress, now)));
            // Something else keeps this memory, such as a blocked connection. So that has to give way as well.
            if claim.is_leaving && claim.seen.is_some_and(|(_, since)| now - since >= STALL) {
                claim.is_leaving = false;
                let pool = self.identities[self.accounts[claim.account].identity].pool;
                self.pools[pool as usize].leaving -= claim.used;
            }
        }
        let weight = |ledger: &Self, account: usize| {
            ledger.identities[ledger.accounts[account].identity].used
        };
        let target = self.level(own, Mark::Wait).saturating_sub(bytes);
        let waits = |claim: &ClaimRow| claim.signals.waiters.load(Ordering::Relaxed) > 0;
        let all = self.claims.iter().map(|(_, claim)| claim);
        let blocked =
            all.filter(|it| waits(it) && !it.is_leaving && self.pool_of(it.account) == pool);
        let is_deadlock = blocked.map(|claim| claim.used).sum::<usize>() > target;
        self.shed(pool, target, |ledger, id| {
            let claim @ ClaimRow { account, seen, .. } = &ledger.claims[id];
            let is_stalled = *account != own
                && ledger.accounts[*account].used > ledger.tolerated(*account, claim.used)
                && seen.is_some_and(|(_, since)| now - since >= STALL);
            let gives_way = if waits(claim) { is_deadlock } else { is_stalled }
                || weight(ledger, *account) > weight(ledger, own) + bytes;
            id != waiting && gives_way
        });
    }

    /// Sheds eligible claims of accounts above their fair share, until the others have at most `target` bytes.
    ///
    /// Each one is from the heaviest account of the heaviest identity. There, claims that wait go first, because they have
    /// not done their work yet, and then the largest ones. Among equals, the one with the least progress goes, and then the
    /// oldest one.
    fn shed(&mut self, pool: Pool, target: usize, is_eligible: impl Fn(&Self, usize) -> bool) {
        // The bytes that stay and the eligible claims, by identity and account.
        let mut tree: BTreeMap<usize, BTreeMap<usize, (usize, BinaryHeap<_>)>> = BTreeMap::new();
        for (id, claim) in &self.claims {
            if claim.is_leaving || self.pool_of(claim.account) != pool {
                continue;
            }
            let accounts = tree.entry(self.accounts[claim.account].identity).or_default();
            let (used, claims) = accounts.entry(claim.account).or_default();
            *used += claim.used;
            let is_above = self.accounts[claim.account].used > self.fair_share(claim.account);
            if is_above && !claim.signals.is_shed.load(Ordering::Relaxed) && is_eligible(self, id) {
                let waits = claim.signals.waiters.load(Ordering::Relaxed) > 0;
                let merit = (claim.signals.progress.load(Ordering::Relaxed), claim.serial);
                claims.push((waits, claim.used, Reverse(merit), id));
            }
        }
        let mut accounts = Vec::new();
        let mut identities: Vec<BinaryHeap<_>> = Vec::new();
        let mut heaviest = BinaryHeap::new();
        for of_identity in tree.into_values() {
            heaviest.push((
                of_identity.values().map(|(used, _)| used).sum::<usize>(),
                identities.len(),
            ));
            let entry = |(used, claims): (usize, BinaryHeap<_>)| {
                let next = claims.peek().copied();
                accounts.push(claims);
                (used, next, accounts.len() - 1)
            };
            identities.push(of_identity.into_values().map(entry).collect());
        }
        while self.pools[pool as usize].used - self.pools[pool as usize].leaving > target
            && let Some((of_identity, identity)) = heaviest.pop()
        {
            let Some((of_account, _, account)) = identities[identity].pop() else { continue };
            let mut freed = 0;
            if let Some((_, bytes, _, id)) = accounts[account].pop() {
                self.mark_shed(pool, id);
                freed = bytes;
                identities[identity].push((
                    of_account - bytes,
                    accounts[account].peek().copied(),
                    account,
                ));
            }
            heaviest.push((of_identity - freed, identity));
        }
    }
}
