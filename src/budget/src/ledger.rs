//! The tables of the budget. One lock protects them. `rules.rs` makes the decisions.
//!
//! Invariants ([`Ledger::check`]):
//! - The sums of each account, identity and pool are those of its claims.
//! - An identity has a position in its pool's service order exactly while its queue has a waiter.
//! - The next waiter of each pool does not fit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::task::AtomicWaker;
use mainstay_runtime::Instant;
use mainstay_types::IdentityId;
use slab::Slab;
use tokio::sync::oneshot;

use crate::{Demand, Pool, Shortage, Sizes, Usage};

/// The bytes that are charged to each claim up front. A request that stays within them never waits
/// for memory, and locks the ledger only to open and close its claim.
pub const PREPAID: usize = 2 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AccountId(usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClaimId(usize);

/// A slab of rows, indexed by a typed id.
pub(crate) struct Table<Id, Row>(Slab<Row>, PhantomData<Id>);

macro_rules! table {
    ($id:ident, $row:ident) => {
        impl Table<$id, $row> {
            pub(crate) fn iter(&self) -> impl Iterator<Item = ($id, &$row)> {
                self.0.iter().map(|(id, row)| ($id(id), row))
            }
        }

        impl Index<$id> for Table<$id, $row> {
            type Output = $row;

            fn index(&self, id: $id) -> &$row {
                &self.0[id.0]
            }
        }

        impl IndexMut<$id> for Table<$id, $row> {
            fn index_mut(&mut self, id: $id) -> &mut $row {
                &mut self.0[id.0]
            }
        }
    };
}

table!(IdentityId, IdentityRow);
table!(AccountId, AccountRow);
table!(ClaimId, ClaimRow);

/// The state of a claim that is used without the ledger's lock.
#[derive(Default)]
pub(crate) struct Signals {
    /// The sum of the claim's charges.
    pub charged: AtomicUsize,
    /// Grows whenever the request makes progress.
    pub progress: AtomicUsize,
    /// Whether this is a stream of lease renewals, or a connection that has had one.
    pub renews: AtomicBool,
    pub is_shed: AtomicBool,
    pub on_shed: AtomicWaker,
}

/// The byte totals of a claim, account, identity or pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sums {
    /// The long-lived memory.
    pub held: usize,
    /// The memory that is freed when requests end.
    pub transient: usize,
    /// The part of `transient` that belongs to requests that are not queued for more memory.
    pub running: usize,
}

impl Sums {
    pub(crate) fn total(self) -> usize {
        self.held + self.transient
    }

    /// Subtracts `old` and adds `new`. Returns 1 if the owner of the sums became active (it now has
    /// transient memory), -1 if it became inactive, and 0 otherwise.
    fn replace(&mut self, old: Self, new: Self) -> isize {
        let was_active = self.transient > 0;
        self.held = self.held - old.held + new.held;
        self.transient = self.transient - old.transient + new.transient;
        self.running = self.running - old.running + new.running;
        isize::from(self.transient > 0) - isize::from(was_active)
    }
}

/// The sort key of a waiter in its identity's queue. The order of the fields matters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket {
    /// The virtual finish time, or 0 for a waiter that goes first.
    pub finish: u64,
    pub claim_serial: u64,
    pub serial: u64,
}

/// Where a waiter is queued.
#[derive(Clone, Copy)]
pub(crate) struct Place {
    pub identity: IdentityId,
    pub ticket: Ticket,
}

/// The sort key of an identity that has waiters. The order of the fields matters: the identity
/// whose running requests use the least memory is served first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    running: usize,
    first_waiter: Ticket,
    identity: IdentityId,
}

pub(crate) struct Waiter {
    pub claim: ClaimId,
    pub bytes: usize,
    pub reply: oneshot::Sender<Result<(), Shortage>>,
}

#[derive(Default)]
pub(crate) struct PoolRow {
    pub sums: Sums,
    /// The part of `sums` that is about to be freed, because its claims were shed (told to abort).
    pub leaving: Sums,
    names: BTreeMap<Arc<str>, IdentityId>,
    /// The number of identities with transient memory.
    pub active: usize,
    /// The identities with more long-lived memory than `Sizes::margin`. Only they can be evicted to
    /// make room for another identity's long-lived memory.
    pub large: BTreeSet<IdentityId>,
    /// The identities that have waiters, in the order in which they are served.
    turns: BTreeSet<QueuePosition>,
    /// The virtual time for fair queuing, in bytes: the largest finish time of any served waiter.
    pub clock: u64,
    /// Whether a waiter was served since the last `Ledger::review`. If not, the queue may be stuck.
    pub has_moved: bool,
    pub next_review: Instant,
    pub waits: u64,
    pub rejections: u64,
    /// The bytes in use at the last [`Ledger::take_demand`]. `demand.peak` is relative to them.
    baseline: usize,
    demand: Demand,
}

pub(crate) struct IdentityRow {
    pub pool: Pool,
    pub name: Arc<str>,
    pub sums: Sums,
    accounts: usize,
    /// The number of accounts with transient memory.
    pub active: usize,
    pub queue: BTreeMap<Ticket, Waiter>,
    /// This identity's entry in `PoolRow::turns`, if it has waiters.
    turn: Option<QueuePosition>,
}

pub(crate) struct AccountRow {
    pub identity: IdentityId,
    pub sums: Sums,
    /// The virtual finish time of the account's latest waiter, for fair queuing.
    pub finish: u64,
}

pub(crate) struct ClaimRow {
    pub account: AccountId,
    /// The bytes that are counted in the sums of its account.
    pub sums: Sums,
    pub held: usize,
    /// The transient bytes that the claim needs until its end.
    pub base: usize,
    /// The number of its reservations that are in a queue.
    pub waiters: usize,
    /// Whether the ledger has granted the claim a reservation.
    pub has_begun: bool,
    /// Whether the claim was shed, and its bytes are expected to be freed soon.
    pub is_leaving: bool,
    pub serial: u64,
    pub signals: Arc<Signals>,
    /// What the last `Ledger::review` saw. If it stays the same for long, the request is stalled.
    pub seen: Option<Seen>,
}

/// A value of `Signals::progress`, and when a review first saw it.
#[derive(Clone, Copy)]
pub(crate) struct Seen {
    pub progress: usize,
    pub since: Instant,
}

pub(crate) struct Ledger {
    pub sizes: Sizes,
    /// The current size of the clients' pool. It is below `sizes.clients` while the process is
    /// short of memory.
    pub clients: usize,
    /// The bytes in the lease, user and role tables, as last reported for [`Pool::Tables`].
    pub tables: usize,
    pools: [PoolRow; Pool::ALL.len()],
    pub identities: Table<IdentityId, IdentityRow>,
    pub accounts: Table<AccountId, AccountRow>,
    pub claims: Table<ClaimId, ClaimRow>,
    pub serial: u64,
    /// The last rejection that has not been logged yet.
    pub unlogged: Option<Rejected>,
}

pub(crate) struct Rejected {
    /// The name of the identity.
    pub client: Arc<str>,
    pub reason: &'static str,
}

impl Index<Pool> for Ledger {
    type Output = PoolRow;

    fn index(&self, pool: Pool) -> &PoolRow {
        &self.pools[pool as usize]
    }
}

impl IndexMut<Pool> for Ledger {
    fn index_mut(&mut self, pool: Pool) -> &mut PoolRow {
        &mut self.pools[pool as usize]
    }
}

impl Ledger {
    pub(crate) fn new(sizes: Sizes) -> Self {
        Self {
            sizes,
            clients: sizes.clients,
            tables: 0,
            pools: Default::default(),
            identities: Table(Slab::new(), PhantomData),
            accounts: Table(Slab::new(), PhantomData),
            claims: Table(Slab::new(), PhantomData),
            serial: 0,
            unlogged: None,
        }
    }

    pub(crate) fn usage(&self, pool: Pool) -> Usage {
        let PoolRow { sums, waits, rejections, ref names, .. } = self[pool];
        let all = names.iter().map(|(name, id)| (name.clone(), self.identities[*id].sums.total()));
        let mut identities: Vec<_> = all.filter(|(_, used)| *used > 0).collect();
        identities.sort_by_key(|(_, used)| Reverse(*used));
        Usage { used: sums.total(), held: sums.held, identities, waits, rejections }
    }

    /// Returns the demand of all pools since the last call, and starts a new measuring period.
    pub(crate) fn take_demand(&mut self) -> Demand {
        let mut sum = Demand::default();
        for pool in &mut self.pools {
            pool.baseline = pool.sums.total();
            let demand = std::mem::take(&mut pool.demand);
            sum.peak += demand.peak;
            sum.charged = sum.charged.saturating_add(demand.charged);
        }
        sum
    }

    /// Opens an account for the identity `name`, and creates that identity if it is new.
    pub(crate) fn open_account(&mut self, pool: Pool, name: &str) -> AccountId {
        let names = &mut self.pools[pool as usize].names;
        let identity = names.get(name).copied().unwrap_or_else(|| {
            let name: Arc<str> = name.into();
            let row = IdentityRow {
                pool,
                name: name.clone(),
                sums: Sums::default(),
                accounts: 0,
                active: 0,
                queue: BTreeMap::new(),
                turn: None,
            };
            *names.entry(name).or_insert(IdentityId(self.identities.0.insert(row)))
        });
        self.identities[identity].accounts += 1;
        AccountId(self.accounts.0.insert(AccountRow { identity, sums: Sums::default(), finish: 0 }))
    }

    pub(crate) fn close_account(&mut self, account: AccountId) {
        let AccountRow { identity, sums, .. } = self.accounts.0.remove(account.0);
        assert_eq!(sums, Sums::default(), "a claim has outlived its account");
        self.identities[identity].accounts -= 1;
        if self.identities[identity].accounts == 0 {
            let IdentityRow { pool, name, .. } = self.identities.0.remove(identity.0);
            self[pool].names.remove(&name);
        }
    }

    /// Opens a claim without any bytes.
    pub(crate) fn open_claim(&mut self, account: AccountId, signals: Arc<Signals>) -> ClaimId {
        self.serial += 1;
        ClaimId(self.claims.0.insert(ClaimRow {
            account,
            sums: Sums::default(),
            held: 0,
            base: 0,
            waiters: 0,
            has_begun: false,
            is_leaving: false,
            serial: self.serial,
            signals,
            seen: None,
        }))
    }

    pub(crate) fn close_claim(&mut self, claim: ClaimId) {
        self.count(claim, Sums::default());
        let row = self.claims.0.remove(claim.0);
        assert_eq!(row.waiters, 0, "a waiter has outlived its claim");
        self.serve_waiters();
    }

    pub(crate) fn owner(&self, account: AccountId) -> &IdentityRow {
        &self.identities[self.accounts[account].identity]
    }

    /// Changes a claim, and brings all sums up to date. Unlike `update`, it neither sheds claims
    /// nor serves waiters.
    pub(crate) fn edit(&mut self, claim: ClaimId, edit: impl FnOnce(&mut ClaimRow)) {
        let row = &mut self.claims[claim];
        edit(row);
        let charged = row.signals.charged.load(Ordering::Relaxed);
        let held = row.held;
        let transient = row.base + charged.saturating_sub(PREPAID);
        let running = if row.waiters == 0 { transient } else { 0 };
        self.count(claim, Sums { held, transient, running });
    }

    /// Like [`Ledger::edit`], but may change `account` or `is_leaving`. These fields decide which
    /// totals include the claim, so its bytes are first subtracted from the old totals.
    pub(crate) fn refile(&mut self, claim: ClaimId, edit: impl FnOnce(&mut ClaimRow)) {
        self.count(claim, Sums::default());
        self.edit(claim, edit);
    }

    /// Sets the sums of a claim, and propagates the difference to its account, identity and pool.
    fn count(&mut self, claim: ClaimId, new: Sums) {
        let row = &mut self.claims[claim];
        let old = std::mem::replace(&mut row.sums, new);
        let account = &mut self.accounts[row.account];
        let id = account.identity;
        let identity = &mut self.identities[id];
        let pool = &mut self.pools[identity.pool as usize];

        let activated_accounts = account.sums.replace(old, new);
        identity.active = identity.active.wrapping_add_signed(activated_accounts);
        let activated_identities = identity.sums.replace(old, new);
        pool.active = pool.active.wrapping_add_signed(activated_identities);
        pool.sums.replace(old, new);
        if row.is_leaving {
            pool.leaving.replace(old, new);
        }

        if new.held > old.held && identity.sums.held > self.sizes.margin {
            pool.large.insert(id);
        } else if new.held < old.held && identity.sums.held <= self.sizes.margin {
            pool.large.remove(&id);
        }
        let Demand { peak, charged } = &mut pool.demand;
        *peak = pool.sums.total().saturating_sub(pool.baseline).max(*peak);
        *charged = charged.saturating_add(new.total().saturating_sub(old.total()));
        self.file_turn(id);
    }

    /// Updates an identity's position in its pool's service order, after its queue or its sums have
    /// changed.
    pub(crate) fn file_turn(&mut self, id: IdentityId) {
        let identity = &mut self.identities[id];
        let turns = &mut self.pools[identity.pool as usize].turns;
        if let Some(old) = &identity.turn {
            turns.remove(old);
        }
        let running = identity.sums.running;
        let first = identity.queue.keys().next();
        identity.turn =
            first.map(|&first_waiter| QueuePosition { running, first_waiter, identity: id });
        turns.extend(identity.turn);
    }

    /// Returns the waiter of a pool that is served next.
    pub(crate) fn next_waiter(&self, pool: Pool) -> Option<(Place, &Waiter)> {
        let &QueuePosition { first_waiter: ticket, identity, .. } = self[pool].turns.first()?;
        Some((Place { identity, ticket }, &self.identities[identity].queue[&ticket]))
    }

    /// Takes a waiter from its queue, if it is still there.
    pub(crate) fn dequeue(&mut self, place: Place) -> Option<Waiter> {
        let waiter = self.identities[place.identity].queue.remove(&place.ticket)?;
        self.edit(waiter.claim, |row| row.waiters -= 1);
        self.file_turn(place.identity);
        Some(waiter)
    }

    pub(crate) fn check(&self) {
        /// What the rows of one owner add up to.
        #[derive(Default)]
        struct Total {
            sums: Sums,
            /// The number of rows with transient memory.
            active: usize,
        }
        fn add<K: Ord>(totals: &mut BTreeMap<K, Total>, owner: K, sums: Sums) {
            let total = totals.entry(owner).or_default();
            total.sums.replace(Sums::default(), sums);
            total.active += usize::from(sums.transient > 0);
        }

        let mut accounts = BTreeMap::new();
        let mut identities = BTreeMap::new();
        let mut pools = BTreeMap::new();
        let mut leaving = BTreeMap::new();
        for (_, claim) in self.claims.iter() {
            add(&mut accounts, claim.account, claim.sums);
            if claim.is_leaving {
                add(&mut leaving, self.owner(claim.account).pool, claim.sums);
            }
        }
        for (id, account) in self.accounts.iter() {
            assert_eq!(account.sums, accounts.remove(&id).unwrap_or_default().sums, "{id:?}");
            add(&mut identities, account.identity, account.sums);
        }
        for (id, identity) in self.identities.iter() {
            let pool = &self[identity.pool];
            assert_eq!(identity.sums, identities[&id].sums, "{id:?}");
            assert_eq!(identity.active, identities[&id].active, "{id:?}");
            assert_eq!(pool.large.contains(&id), identity.sums.held > self.sizes.margin, "{id:?}");
            let has_turn = identity.turn.is_some_and(|turn| pool.turns.contains(&turn));
            assert_eq!(has_turn, !identity.queue.is_empty(), "{id:?}");
            add(&mut pools, identity.pool, identity.sums);
        }
        for pool in Pool::SHARED {
            let row = &self[pool];
            let total = pools.remove(&pool).unwrap_or_default();
            assert_eq!(row.sums, total.sums, "{pool:?}");
            assert_eq!(row.active, total.active, "{pool:?}");
            assert_eq!(row.leaving, leaving.remove(&pool).unwrap_or_default().sums, "{pool:?}");
            if let Some((_, &Waiter { claim, bytes, .. })) = self.next_waiter(pool) {
                assert!(!self.fits(claim, bytes), "{bytes} bytes wait although they fit");
            }
        }
    }
}
