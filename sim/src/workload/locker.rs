//! Clients that contend for one lock through the lock service, to check mutual exclusion.
//!
//! We count a client as the owner from the `Lock` response until it sends `Unlock`. That interval
//! always ends before its lease can expire, so two owners are a server bug.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::v3lockpb::{LockRequest, UnlockRequest};

use crate::invariants::{Found, Violation};
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::endpoint::Endpoint;

/// The lease TTL in seconds. Must exceed `TIMEOUT_MAX + USE_MAX`.
const TTL: i64 = 5;

/// The longest wait for the lock, in milliseconds.
const TIMEOUT_MAX: u64 = 2_000;

/// The longest time that a client holds the lock, in milliseconds.
const USE_MAX: u64 = 100;

/// Tracks the lock's ownership across all clients.
#[derive(Clone, Default)]
pub struct Uses(Arc<Mutex<Ownership>>);

#[derive(Default)]
struct Ownership {
    owner: Option<u64>,
    acquisitions: u64,
}

impl Uses {
    /// Returns how many times the lock has been acquired.
    pub fn count(&self) -> u64 {
        lock(&self.0).acquisitions
    }
}

pub struct Locker {
    pub process: u64,
    pub endpoint: Endpoint,
    pub rng: Rng,
    pub members: Vec<String>,
    pub uses: Uses,
    pub found: Found,
}

impl Locker {
    /// Repeatedly acquires and releases the lock until the simulated time `until`.
    pub async fn run(mut self, until: Duration) {
        let time = madsim::time::TimeHandle::current();
        while time.elapsed() < until {
            let pause = self.rng.between(1, 200);
            sleep(Duration::from_millis(pause)).await;
            let member = self.rng.pick(&self.members).clone();
            let grant = pb::LeaseGrantRequest { id: 0, ttl: TTL };
            let mut leases = self.endpoint.lease(&member);
            let granted = within(Duration::from_secs(2), leases.lease_grant(grant)).await;
            let Some(Ok(granted)) = granted else { continue };
            let lease = granted.into_inner().id;
            // A random timeout makes some clients give up while they are queued.
            let timeout = Duration::from_millis(self.rng.between(50, TIMEOUT_MAX));
            let request = LockRequest { name: "lock".into(), lease };
            let mut service = self.endpoint.lock(&member);
            let Some(Ok(owned)) = within(timeout, service.lock(request)).await else { continue };
            let other = lock(&self.uses.0).owner.replace(self.process);
            if let Some(other) = other {
                let text = format!("clients {other} and {} own one lock", self.process);
                return self.found.add(Violation::new("one-owner", text));
            }
            lock(&self.uses.0).acquisitions += 1;
            let work = self.rng.between(1, USE_MAX);
            sleep(Duration::from_millis(work)).await;
            lock(&self.uses.0).owner = None;
            let key = owned.into_inner().key;
            // If no member responds, the lock stays held until the lease expires.
            for member in self.members.clone() {
                let unlock = UnlockRequest { key: key.clone() };
                let mut service = self.endpoint.lock(&member);
                let unlocked = within(Duration::from_secs(3), service.unlock(unlock)).await;
                if matches!(unlocked, Some(Ok(_))) {
                    break;
                }
            }
        }
    }
}
