//! The memory budget of a member. Everything whose size a client or a peer chooses is charged to
//! it.
//!
//! An eighth of the budget is reserved for Raft and the store, which may use about twice as much.
//! Their pools stay within their [limits](Budget::limit), [report](Budget::report) their use, and
//! never wait for clients. Clients share the rest. Caches and unauthenticated clients borrow what
//! the known clients leave unused.
//!
//! ```text
//!   pool ── identity ── account ── claim ── charge or hold
//!           a user or    one of its  one of its  some bytes, freed
//!           an address   connections requests    when it is dropped
//! ```
//!
//! **Long-lived memory** is for connections, streams, watchers and tables. It may fill seven
//! eighths of a pool, and then newcomers are rejected. Lease renewals may use a further *margin*.
//! So may an identity that holds less than half as much as another one, a *hoarder*. Once the
//! margin is used up too, the hoarder's claims are shed.
//!
//! **Transient memory** is for requests. It counts double, to cover allocator and socket overhead.
//! Its *room* is the part of the pool that long-lived memory leaves free. Half of the room is
//! divided into *fair shares* for the active identities, and then for their accounts.
//! - Once half of the room is in use, a reservation waits if it exceeds its share of the free room
//!   ([`Claim::reserve`]). The identity with the least memory in running requests is served next.
//! - The other half is for the waiting requests. If they fill it, further ones above their share
//!   are rejected ([`Account::admit`]).
//! - A request loses its memory ([`Claim::shed`]) only if the room overflows, or if the queue is
//!   stuck and the request is stalled or belongs to a hoarder.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod claim;
mod ledger;
mod rules;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mainstay_runtime::{Instant, LogLimit, Memory, Runtime};

pub use claim::{Account, Charge, Claim, Hold, RequestKind};
pub use ledger::PREPAID;
use ledger::{Ledger, Rejected};

/// The smallest budget with which a member works, in bytes.
const BYTES_MIN: usize = 32 << 20;

/// Larger sizes count as this one, so that their multiples cannot overflow.
const SIZE_MAX: usize = usize::MAX / 64;

/// The default budget leaves at least this much of a cgroup's limit for the rest of the process.
const OUTSIDE_BYTES_MIN: usize = 40 << 20;
/// The minimum memory that is left for running requests, in bytes. It is enough for a sorted range
/// request.
const ROOM_MIN: usize = 8 << 20;
/// The time between two log lines about the same client and reason.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A part of the budget with one purpose. A pool marked "Shared" is divided among connections. Each
/// other pool has one owner, which reports its usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pool {
    /// The connections, requests and watchers of known clients. Shared.
    Clients,
    /// New connections, the metrics port, and clients that lack a necessary login. Shared.
    Unauthenticated,
    /// The connections and requests on the peer ports. Shared.
    Peers,
    /// The entries of the Raft log that are in memory.
    Log,
    /// The changes that are not in the store's file yet.
    Store,
    /// The recent events that watchers share.
    Events,
    /// The tables of leases, users and roles.
    Tables,
}

impl Pool {
    pub const ALL: [Self; 7] = [
        Self::Clients,
        Self::Unauthenticated,
        Self::Peers,
        Self::Log,
        Self::Store,
        Self::Events,
        Self::Tables,
    ];
    /// The pools that have accounts.
    const SHARED: [Self; 3] = [Self::Clients, Self::Unauthenticated, Self::Peers];

    /// Returns the name of the pool in metrics and messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::Unauthenticated => "unauthenticated",
            Self::Peers => "peers",
            Self::Log => "log",
            Self::Store => "store",
            Self::Events => "events",
            Self::Tables => "tables",
        }
    }
}

/// The sizes that follow from the budget, in bytes.
#[derive(Clone, Copy)]
struct Sizes {
    budget: usize,
    clients: usize,
    /// The reserve of long-lived memory beyond a pool's limit. It is for lease renewals, health
    /// probes, and identities that hold much less than the heaviest one.
    margin: usize,
    room_min: usize,
    peers: usize,
    log: usize,
}

impl Sizes {
    fn new(bytes: usize, request_bytes_max: usize) -> Self {
        let budget = bytes.min(SIZE_MAX);
        let request = request_bytes_max.min(SIZE_MAX);
        Self {
            budget,
            clients: budget / 8 * 7,
            margin: budget / 64,
            room_min: ROOM_MIN.max(6 * request),
            peers: (budget / 10).max(8 * request),
            log: (budget / 12).max(2 * request),
        }
    }
}

/// The reason why a request does not get memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Shortage {
    /// The pool is short, and the client has more than its fair share. A later attempt may succeed.
    #[error(
        "the member is short of memory, and this client uses more than its share; try again later"
    )]
    Busy,
    /// The request would not fit even into an empty pool.
    #[error(
        "the request needs {needed} bytes of memory, and one request may use {most}; ask for \
         less, or give the server more memory (see --memory-budget-bytes)"
    )]
    TooLarge {
        /// The bytes that the request needs.
        needed: usize,
        /// The most bytes that one request can get.
        most: usize,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub used: usize,
    /// The long-lived part of `used`: connections, streams and watchers.
    pub held: usize,
    /// The identities with their bytes, the heaviest first.
    pub identities: Vec<(Arc<str>, usize)>,
    /// How many times a request had to wait.
    pub waits: u64,
    /// How many requests or connections were rejected or shed.
    pub rejections: u64,
}

impl Usage {
    /// Returns the bytes that are freed when the current requests end.
    pub fn transient(&self) -> usize {
        self.used - self.held
    }
}

/// The memory that was charged to all pools between two calls of `Budget::take_demand`. The fuzzer
/// compares it with the member's real allocations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    /// The peak usage, in bytes above the usage at the start of the period.
    pub peak: usize,
    /// The sum of all charges, even of those that were freed again.
    pub charged: usize,
}

/// The budget of one member. Clones share it.
#[derive(Clone)]
pub struct Budget(Arc<Shared>);

struct Shared {
    bytes: AtomicUsize,
    request_bytes_max: usize,
    /// The memory that the process may use.
    usable: AtomicUsize,
    reported: [AtomicUsize; Pool::ALL.len()],
    /// The sum of all increases of `reported`, for [`Demand`].
    reported_growth: AtomicUsize,
    ledger: Mutex<Ledger>,
    log: LogLimit,
    last_rejection: Mutex<Option<Instant>>,
    runtime: Runtime,
}

impl Budget {
    /// Creates a budget of `bytes`. The pools always have room for a few requests of
    /// `request_bytes_max`, even if that exceeds the budget.
    pub fn new(runtime: &Runtime, bytes: usize, request_bytes_max: usize) -> Self {
        let sizes = Sizes::new(bytes, request_bytes_max);
        Self(Arc::new(Shared {
            bytes: bytes.into(),
            request_bytes_max,
            usable: runtime.memory().usable().into(),
            reported: Default::default(),
            reported_growth: AtomicUsize::new(0),
            ledger: Mutex::new(Ledger::new(sizes)),
            log: LogLimit::new(runtime, LOG_INTERVAL),
            last_rejection: Mutex::default(),
            runtime: runtime.clone(),
        }))
    }

    /// Returns the default budget in bytes.
    ///
    /// It is three quarters of a cgroup's limit. The rest is for the program, the store's pages,
    /// the kernel and the allocator's free memory. Without a limit, the budget is a smaller part of
    /// the machine's memory, because other programs need some too.
    pub fn default_bytes(memory: Memory) -> usize {
        let shared = (memory.machine / 6).max(3 << 29).min(memory.machine / 2);
        let limited = |limit: usize| limit.saturating_sub(OUTSIDE_BYTES_MIN.max(limit / 4));
        memory.limit.map_or(shared, limited).max(BYTES_MIN)
    }

    /// Follows a new memory limit of `usable` bytes with a budget of `bytes`. If a pool no longer
    /// fits, newcomers are rejected until it does.
    pub fn resize(&self, bytes: usize, usable: usize) {
        self.0.bytes.store(bytes, Ordering::Relaxed);
        self.0.usable.store(usable, Ordering::Relaxed);
        self.ledger().resize(self.sizes());
    }

    /// Returns the memory that the whole process may use, in bytes.
    pub fn usable(&self) -> usize {
        self.0.usable.load(Ordering::Relaxed)
    }

    fn sizes(&self) -> Sizes {
        Sizes::new(self.0.bytes.load(Ordering::Relaxed), self.0.request_bytes_max)
    }

    pub fn bytes(&self) -> usize {
        self.sizes().budget
    }

    /// Returns the maximum bytes that a pool may use now.
    pub fn limit(&self, pool: Pool) -> usize {
        let Sizes { budget, clients, peers, log, .. } = self.sizes();
        match pool {
            Pool::Clients | Pool::Unauthenticated => clients,
            Pool::Peers => peers,
            Pool::Log => log,
            Pool::Store => budget / 16,
            Pool::Events => budget / 48,
            Pool::Tables => self.ledger().tables_max(),
        }
    }

    /// Returns the most bytes that one request of a client can get now.
    pub fn request_bytes_max(&self) -> usize {
        self.ledger().request_max(Pool::Clients)
    }

    /// Returns the most memory for applying one entry, in bytes. An entry cannot be applied in
    /// parts, so it may borrow process memory that is not taken by long-lived allocations.
    pub fn entry_bytes_max(&self) -> usize {
        let shared = self.usable().saturating_sub(OUTSIDE_BYTES_MIN) / 3 * 2;
        shared.saturating_sub(self.ledger().long_lived()).max(self.usable() / 8)
    }

    /// Returns the size that the store's caches should have now, in bytes.
    pub fn cache_bytes(&self) -> usize {
        let ledger = self.ledger();
        let unused = ledger.unused().saturating_sub(ledger[Pool::Unauthenticated].sums.total());
        (unused / 6).clamp(ledger.sizes.margin, ledger.sizes.budget / 12)
    }

    /// Resizes the clients' pool to fit the memory that the process really has left. Also logs the
    /// last rejection since the previous call. Call it several times a second.
    pub fn tick(&self) {
        let real = self.0.runtime.anonymous_bytes().unwrap_or(0);
        // Treat only 7/8 of the usable memory as available. The kernel and the program's code need
        // the rest.
        self.ledger().fit((self.usable() / 8 * 7).cast_signed() - real.cast_signed());
        let Some(Rejected { client, reason }) = self.ledger().unlogged.take() else { return };
        *lock(&self.0.last_rejection) = Some(self.0.runtime.now());
        self.0.log.log(&client, reason, |since, _| {
            tracing::warn!(
                client = &*client,
                reason,
                since,
                budget_bytes = self.bytes(),
                "rejected a client for lack of memory; reduce its load, or raise the member's \
                 memory limit and any --memory-budget-bytes"
            );
        });
    }

    /// Tells whether [`Budget::tick`] has seen a rejection within the last five minutes.
    pub fn has_rejected_recently(&self) -> bool {
        lock(&self.0.last_rejection).is_some_and(|at| self.0.runtime.now() - at < 5 * LOG_INTERVAL)
    }

    /// Asserts the invariants of the ledger. It visits all claims.
    pub fn check(&self) {
        self.ledger().check();
    }

    /// Records the current usage of a pool that has a single owner, such as the Raft log.
    pub fn report(&self, pool: Pool, bytes: usize) {
        let before = self.0.reported[pool as usize].swap(bytes, Ordering::Relaxed);
        self.0.reported_growth.fetch_add(bytes.saturating_sub(before), Ordering::Relaxed);
        if pool == Pool::Tables && bytes != before {
            let mut ledger = self.ledger();
            ledger.tables = bytes;
            ledger.serve_waiters();
        }
    }

    /// Returns how many bytes of a pool are in use.
    pub fn used(&self, pool: Pool) -> usize {
        self.ledger()[pool].sums.total() + self.0.reported[pool as usize].load(Ordering::Relaxed)
    }

    pub fn usage(&self, pool: Pool) -> Usage {
        let mut usage = self.ledger().usage(pool);
        usage.used += self.0.reported[pool as usize].load(Ordering::Relaxed);
        usage
    }

    /// Returns the demand since the last call. The peak is an upper bound, because it adds the
    /// peaks of the pools.
    pub fn take_demand(&self) -> Demand {
        let reported = self.0.reported_growth.swap(0, Ordering::Relaxed);
        let Demand { peak, charged } = self.ledger().take_demand();
        Demand { peak: peak.saturating_add(reported), charged: charged.saturating_add(reported) }
    }

    /// Opens an account in a shared pool for one connection of an identity.
    pub fn account(&self, pool: Pool, identity: &str) -> Account {
        Account::open(self, pool, identity)
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        lock(&self.0.ledger)
    }
}

impl std::fmt::Debug for Budget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Budget({})", self.bytes())
    }
}

fn lock<T>(content: &Mutex<T>) -> MutexGuard<'_, T> {
    content.lock().unwrap_or_else(PoisonError::into_inner)
}
