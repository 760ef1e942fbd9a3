//! The metrics about the communication with one other member.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::{Buckets, Counter, Gauge, Histogram};

/// The buckets that etcd uses for round trips, from 0.1 ms to 3 s.
const ROUND_TRIP: Buckets = Buckets::doubling(Duration::from_micros(100), 16);

/// The buckets that etcd uses for transfers of snapshots, from 0.1 s to 51 s.
const TRANSFER: Buckets = Buckets::doubling(Duration::from_millis(100), 10);

#[derive(Debug)]
pub struct PeerMetrics {
    pub sent_bytes: Counter,
    pub received_bytes: Counter,
    pub sent_failures: Counter,
    /// The number of messages that could not be used, and of streams that broke while this member
    /// read them.
    pub received_failures: Counter,
    pub disconnected: Counter,
    /// 1 while this member has an outgoing control connection to the peer.
    pub dialled: Gauge,
    /// Snapshots from this member.
    pub snapshots_sent: Arc<Transfers>,
    /// Snapshots to this member.
    pub snapshots_received: Arc<Transfers>,
    pub round_trip: Histogram,
    release: Mutex<String>,
}

impl PeerMetrics {
    /// Returns the peer's Mainstay version, if its last handshake included one.
    pub fn release(&self) -> Option<String> {
        let release = self.release.lock().unwrap_or_else(PoisonError::into_inner);
        (!release.is_empty()).then(|| release.clone())
    }

    /// Records the Mainstay version from the peer's handshake.
    pub fn set_release(&self, release: &str) {
        release.clone_into(&mut self.release.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

impl Default for PeerMetrics {
    fn default() -> Self {
        Self {
            sent_bytes: Counter::default(),
            received_bytes: Counter::default(),
            sent_failures: Counter::default(),
            received_failures: Counter::default(),
            disconnected: Counter::default(),
            dialled: Gauge::default(),
            snapshots_sent: Arc::default(),
            snapshots_received: Arc::default(),
            round_trip: Histogram::new(ROUND_TRIP),
            release: Mutex::default(),
        }
    }
}

/// The snapshots that were transferred in one direction.
#[derive(Debug)]
pub struct Transfers {
    pub succeeded: Counter,
    pub failed: Counter,
    pub running: Gauge,
    /// The duration of complete transfers.
    pub took: Histogram,
}

impl Default for Transfers {
    fn default() -> Self {
        Self {
            succeeded: Counter::default(),
            failed: Counter::default(),
            running: Gauge::default(),
            took: Histogram::new(TRANSFER),
        }
    }
}

/// A guard for a running snapshot transfer. Dropping it without `succeed` counts as a failure.
#[derive(Debug)]
pub struct Transfer(Option<Arc<Transfers>>);

impl Transfer {
    /// Counts a transfer that begins now.
    pub fn begin(transfers: &Arc<Transfers>) -> Self {
        transfers.running.inc();
        Self(Some(transfers.clone()))
    }

    /// Counts the transfer as complete.
    pub fn succeed(mut self, took: Duration) {
        if let Some(transfers) = self.0.take() {
            transfers.running.dec();
            transfers.succeeded.inc();
            transfers.took.observe(took);
        }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        if let Some(transfers) = self.0.take() {
            transfers.running.dec();
            transfers.failed.inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_has_failed_unless_it_says_otherwise() {
        let transfers = Arc::new(Transfers::default());
        let first = Transfer::begin(&transfers);
        let second = Transfer::begin(&transfers);
        assert_eq!(transfers.running.get(), 2);
        first.succeed(Duration::from_secs(1));
        drop(second);
        assert_eq!((transfers.succeeded.get(), transfers.failed.get()), (1, 1));
        assert_eq!((transfers.running.get(), transfers.took.read().count), (0, 1));
    }
}
