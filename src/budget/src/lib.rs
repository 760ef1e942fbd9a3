//! The memory budget of a member. Everything whose size a client or a peer chooses is charged to it.
//!
//! The budget is divided into [`Pool`]s, so that no use of memory can starve another one. Some pools have one owner, such as
//! the Raft log, which keeps to its [limit](Budget::limit) and [reports](Budget::report) its use. The others are shared:
//!
//! ```text
//!   pool ── identity ── account ── claim ── charge
//!           a user or    one of its  one of its  some bytes, freed
//!           an address   connections requests    when it is dropped
//! ```
//!
//! Half of a shared pool is divided equally among the identities that use it, and then among their accounts. An account
//! within this *fair share* never waits. All others compete for the rest:
//!
//! | the pool is filled to | an account above its fair share |
//! |---|---|
//! | 3/4 | waits for memory ([`Claim::reserve`]), which slows its client down |
//! | 7/8 | gets no new claims ([`Account::admit`]) |
//! | the limit | loses claims, if it is the heaviest account of the heaviest identity ([`Claim::shed`]) |
//!
//! Invariants:
//! - The bytes of a pool are the sum of its claims. A claim counts until its last charge is dropped.
//! - After each charge, the claims that were not shed fit into the pool, or all of them are within their fair shares.
//! - While shed claims still overfill the pool by an eighth, a heavy account loses each claim that grows.
//! - The fair shares fill at most half of a pool. An account within its share is never shed.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod claim;
mod ledger;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mainstay_runtime::{Memory, Runtime};

pub use claim::{Account, Charge, Claim};
use ledger::Ledger;

/// The smallest budget with which a member works, in bytes.
const BYTES_MIN: usize = 32 << 20;

/// However large the budget is, clients that have not authenticated need no more than this.
const UNAUTHENTICATED_BYTES_MAX: usize = 32 << 20;

/// A part of the budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pool {
    /// The requests of clients, with their responses and watchers. Shared.
    Requests,
    /// The buffers of connections to the client and metrics ports. Shared.
    Connections,
    /// The requests of clients that have not authenticated, while authentication is on. Shared.
    Unauthenticated,
    /// Lease renewals and health checks. Shared.
    Reserve,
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
    /// All pools.
    pub const ALL: [Self; 9] = [
        Self::Requests,
        Self::Connections,
        Self::Unauthenticated,
        Self::Reserve,
        Self::Peers,
        Self::Log,
        Self::Store,
        Self::Events,
        Self::Tables,
    ];

    /// Returns the name of the pool in metrics and messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Requests => "requests",
            Self::Connections => "connections",
            Self::Unauthenticated => "unauthenticated",
            Self::Reserve => "reserve",
            Self::Peers => "peers",
            Self::Log => "log",
            Self::Store => "store",
            Self::Events => "events",
            Self::Tables => "tables",
        }
    }

    /// Returns the pool's part of the budget in 32nds, and how many of the largest requests it must hold in any case.
    fn size(self) -> (usize, usize) {
        match self {
            Self::Requests => (10, 6),
            Self::Peers => (5, 8),
            Self::Log => (4, 2),
            Self::Connections => (4, 0),
            Self::Store | Self::Tables => (3, 0),
            Self::Unauthenticated | Self::Reserve | Self::Events => (1, 0),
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
        "the request needs {needed} bytes of memory, and one request may use {most}; ask for less, or give the \
         server more memory (see --memory-budget-bytes)"
    )]
    TooLarge {
        /// The bytes that the request needs.
        needed: usize,
        /// The most bytes that one request can get.
        most: usize,
    },
}

/// The state of a pool, for metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The size of the pool in bytes.
    pub limit: usize,
    /// The bytes in use.
    pub used: usize,
    /// The identities with their bytes, the heaviest first.
    pub identities: Vec<(Arc<str>, usize)>,
    /// How often a request had to wait.
    pub waits: u64,
    /// How many requests or connections were rejected or shed.
    pub rejections: u64,
}

/// What was asked of all pools in some time. The fuzzer compares it with what the member has really allocated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    /// By how many bytes the use of the pools has risen at its highest.
    pub peak: usize,
    /// The sum of all charges, even of those that were freed again.
    pub charged: usize,
}

/// The budget of one member. Clones share it.
#[derive(Clone)]
pub struct Budget(Arc<Shared>);

struct Shared {
    limits: [usize; Pool::ALL.len()],
    reported: [AtomicUsize; Pool::ALL.len()],
    /// The sum of all increases of `reported`, for [`Demand`].
    reported_growth: AtomicUsize,
    ledger: Mutex<Ledger>,
    runtime: Runtime,
}

impl Budget {
    /// Divides `bytes` into pools. A pool is larger than its part if a request of `request_bytes_max` needs that.
    pub fn new(runtime: &Runtime, bytes: usize, request_bytes_max: usize) -> Self {
        let limits = Pool::ALL.map(|pool| {
            let (parts, requests) = pool.size();
            let most =
                if pool == Pool::Unauthenticated { UNAUTHENTICATED_BYTES_MAX } else { usize::MAX };
            (bytes / 32 * parts)
                .min(most)
                .max(request_bytes_max.saturating_mul(requests))
                .min(usize::MAX / 16)
        });
        Self(Arc::new(Shared {
            limits,
            reported: Default::default(),
            reported_growth: AtomicUsize::new(0),
            ledger: Mutex::new(Ledger::new(limits)),
            runtime: runtime.clone(),
        }))
    }

    /// Returns the default budget in bytes.
    ///
    /// It is half of a cgroup's limit. The other half is for the store's pages, the kernel and the allocator's free memory.
    /// Without a limit, other programs share the machine, so a large machine gives only an eighth.
    pub fn default_bytes(memory: Memory) -> usize {
        let shared = (memory.machine / 8).max(1 << 30).min(memory.machine / 2);
        memory.limit.map_or(shared, |limit| limit / 2).max(BYTES_MIN)
    }

    /// Returns the size of all pools in bytes.
    pub fn bytes(&self) -> usize {
        self.0.limits.iter().sum()
    }

    /// Returns the size of a pool in bytes.
    pub fn limit(&self, pool: Pool) -> usize {
        self.0.limits[pool as usize]
    }

    /// Notes how many bytes the owner of a pool uses.
    pub fn report(&self, pool: Pool, bytes: usize) {
        let before = self.0.reported[pool as usize].swap(bytes, Ordering::Relaxed);
        self.0.reported_growth.fetch_add(bytes.saturating_sub(before), Ordering::Relaxed);
    }

    /// Returns how many bytes of a pool are in use.
    pub fn used(&self, pool: Pool) -> usize {
        self.ledger().used(pool) + self.0.reported[pool as usize].load(Ordering::Relaxed)
    }

    /// Returns the state of a pool.
    pub fn usage(&self, pool: Pool) -> Usage {
        let mut usage = self.ledger().usage(pool);
        usage.used += self.0.reported[pool as usize].load(Ordering::Relaxed);
        usage
    }

    /// Returns the demand since the last call. The peak is an upper bound, because it adds the peaks of the pools.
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
