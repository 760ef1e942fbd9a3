//! Limits the number of connections, because each one needs a descriptor, and so does the WAL.
//!
//! A connection is a *stranger* until it has shown a valid certificate, or has sent a request that
//! needs no further login. When all slots are taken, a new connection displaces the oldest stranger
//! from the address that has the most. Other connections never lose their slots.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_runtime::{Instant, Runtime, timeout};
use mainstay_types::ConnectionId;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::lock;

/// While there are fewer strangers than this, each gets [`GRACE`] to prove itself. Otherwise, a
/// burst of clients at the last free slot would abort each other's handshakes.
const CROWD: usize = 16;
const GRACE: Duration = Duration::from_secs(1);

/// The limit that several listeners share.
#[derive(Debug)]
pub struct Connections {
    free: Arc<Semaphore>,
    pub(crate) max: usize,
    strangers: Mutex<Strangers>,
}

#[derive(Debug, Default)]
struct Strangers {
    by_host: BTreeMap<String, BTreeMap<ConnectionId, Stranger>>,
    /// One entry for each host of `by_host`. The last one loses a connection first.
    ranking: BTreeSet<Rank>,
    count: usize,
    last_id: u64,
}

#[derive(Debug)]
struct Stranger {
    since: Instant,
    displaced: Arc<Notify>,
}

/// Orders hosts by the number of their strangers, and then by the age of the oldest one.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    connections: usize,
    oldest: Reverse<ConnectionId>,
    host: String,
}

impl Rank {
    /// Returns `None` for a host without strangers.
    fn of(host: &str, strangers: &BTreeMap<ConnectionId, Stranger>) -> Option<Self> {
        let (&oldest, _) = strangers.first_key_value()?;
        Some(Self { connections: strangers.len(), oldest: Reverse(oldest), host: host.to_owned() })
    }
}

impl Strangers {
    /// Lets `edit` change the strangers of `host`, and keeps `ranking` and `count` up to date.
    fn edit(&mut self, host: &str, edit: impl FnOnce(&mut BTreeMap<ConnectionId, Stranger>)) {
        let mut of_host = self.by_host.remove(host).unwrap_or_default();
        if let Some(rank) = Rank::of(host, &of_host) {
            self.ranking.remove(&rank);
        }
        self.count -= of_host.len();

        edit(&mut of_host);

        self.count += of_host.len();
        if let Some(rank) = Rank::of(host, &of_host) {
            self.ranking.insert(rank);
            self.by_host.insert(host.to_owned(), of_host);
        }
    }

    fn displace_one(&mut self, now: Instant, slots: usize) {
        let Some(rank) = self.ranking.last() else { return };
        let host = rank.host.clone();
        let is_crowd = self.count >= CROWD.min(slots.max(4));
        self.edit(&host, |of_host| {
            let Some(oldest) = of_host.first_entry() else { return };
            if is_crowd || now >= oldest.get().since + GRACE {
                oldest.remove().displaced.notify_one();
            }
        });
    }
}

impl Connections {
    pub fn at_most(max: usize) -> Arc<Self> {
        let max = max.min(Semaphore::MAX_PERMITS);
        Arc::new(Self { free: Arc::new(Semaphore::new(max)), max, strangers: Mutex::default() })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.free.available_permits() == 0
    }

    /// Waits for a slot for a new connection from `address`.
    pub(crate) async fn enter(self: &Arc<Self>, runtime: &Runtime, address: &str) -> Slot {
        let _permit = self.free_permit(runtime).await;
        let host = host_of(address);

        let mut strangers = lock(&self.strangers);
        let displaced = Arc::<Notify>::default();
        strangers.last_id += 1;
        let id = ConnectionId(strangers.last_id);
        let stranger = Stranger { since: runtime.now(), displaced: displaced.clone() };
        strangers.edit(&host, |of_host| drop(of_host.insert(id, stranger)));
        Slot { id, host, displaced, is_stranger: true.into(), of: self.clone(), _permit }
    }

    /// Displaces strangers until a slot is free.
    async fn free_permit(&self, runtime: &Runtime) -> OwnedSemaphorePermit {
        loop {
            if let Ok(permit) = self.free.clone().try_acquire_owned() {
                return permit;
            }
            lock(&self.strangers).displace_one(runtime.now(), self.max);
            let freed = timeout(runtime, GRACE / 4, self.free.clone().acquire_owned()).await;
            if let Ok(permit) = freed {
                return permit.expect("the semaphore is never closed");
            }
        }
    }
}

/// Returns the key by which the connections from one machine are grouped.
fn host_of(address: &str) -> String {
    let ip = address.parse::<SocketAddr>().map(|it| it.ip().to_canonical());
    if let Ok(IpAddr::V6(ip)) = ip {
        // One machine usually owns a whole /64.
        return format!("{:x}", ip.to_bits() >> 64);
    }
    let (host, _port) = address.rsplit_once(':').unwrap_or_default();
    host.to_owned()
}

/// The place of one open connection.
#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) id: ConnectionId,
    host: String,
    displaced: Arc<Notify>,
    is_stranger: AtomicBool,
    of: Arc<Connections>,
    _permit: OwnedSemaphorePermit,
}

impl Slot {
    /// Protects the connection from being displaced.
    pub(crate) fn confirm(&self) {
        let was_stranger = self.is_stranger.swap(false, Ordering::Relaxed);
        if was_stranger {
            lock(&self.of.strangers).edit(&self.host, |of_host| drop(of_host.remove(&self.id)));
        }
    }

    /// Completes when the connection must be closed.
    pub(crate) async fn displaced(&self) {
        self.displaced.notified().await;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.confirm();
    }
}
