//! Takes locks through the lock service. No two clients may own the lock at the same time.
//!
//! A client owns the lock from the response until it sends the request to unlock. This time always
//! ends before its lease can end.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::v3lockpb::{LockRequest, UnlockRequest};

use crate::invariants::{Found, Violation};
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::endpoint::Endpoint;

/// The TTL of a client's lease, in seconds. The longest wait and the longest use together are
/// shorter.
const TTL: i64 = 5;

/// The longest wait for the lock, in milliseconds.
const TIMEOUT_MAX: u64 = 2_000;

/// The longest use of the lock, in milliseconds.
const USE_MAX: u64 = 100;

/// The use of the lock by all clients.
#[derive(Clone, Default)]
pub struct Uses(Arc<Mutex<(Option<u64>, u64)>>);

impl Uses {
    /// Returns how often a client owned the lock.
    pub fn count(&self) -> u64 {
        lock(&self.0).1
    }
}

/// A client that takes the lock again and again.
pub struct Locker {
    /// Its number.
    pub process: u64,
    /// Its connection to the members.
    pub endpoint: Endpoint,
    /// Its own random stream.
    pub rng: Rng,
    /// The members that it may call.
    pub members: Vec<String>,
    /// What all these clients share.
    pub uses: Uses,
    /// Where violations go.
    pub found: Found,
}

impl Locker {
    /// Takes the lock until the time is over.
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
            // Some clients leave while they wait.
            let timeout = Duration::from_millis(self.rng.between(50, TIMEOUT_MAX));
            let request = LockRequest { name: "lock".into(), lease };
            let mut service = self.endpoint.lock(&member);
            let Some(Ok(owned)) = within(timeout, service.lock(request)).await else { continue };
            let other = lock(&self.uses.0).0.replace(self.process);
            if let Some(other) = other {
                let text = format!("clients {other} and {} own one lock", self.process);
                return self.found.add(Violation::new("one-owner", text));
            }
            lock(&self.uses.0).1 += 1;
            let work = self.rng.between(1, USE_MAX);
            sleep(Duration::from_millis(work)).await;
            lock(&self.uses.0).0 = None;
            let key = owned.into_inner().key;
            // If nobody responds, the key remains until its lease ends.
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
