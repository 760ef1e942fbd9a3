//! Notices that this member's directory was rolled back, before the member votes with it.
//!
//! An old copy of a directory is valid in itself. But each batch of messages tells how far the
//! sender's WAL is durable and committed, and such entries never go away. Peers remember that
//! index, and return it in their hellos.
//!
//! Left out: a peer forgets the index when it restarts.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use mainstay_types::{Index, NodeId};

use super::grpc::lock;

/// The watermarks of this member and its peers: the highest index that is both durable and
/// committed on each.
#[derive(Default)]
pub struct Watermarks {
    /// The last index in this member's WAL at startup.
    restored: AtomicU64,
    own: AtomicU64,
    /// The highest watermark of each peer, by its member id and its store id.
    peers: Mutex<BTreeMap<(NodeId, u64), u64>>,
}

impl Watermarks {
    /// Sets the last index that the WAL had at startup. Call it before any peer is connected.
    pub fn restore(&self, last: Index) {
        self.restored.store(last.0, Ordering::SeqCst);
    }

    /// Notes that this member's WAL is durable and committed up to an index.
    pub(crate) fn raise(&self, to: Index) {
        self.own.fetch_max(to.0, Ordering::SeqCst);
    }

    pub(super) fn own(&self) -> u64 {
        self.own.load(Ordering::SeqCst)
    }

    pub(super) fn note_peer(&self, peer: NodeId, store_id: u64, index: u64) {
        let mut peers = lock(&self.peers);
        let known = peers.entry((peer, store_id)).or_default();
        *known = index.max(*known);
    }

    pub(super) fn of_peer(&self, peer: NodeId, store_id: u64) -> u64 {
        lock(&self.peers).get(&(peer, store_id)).copied().unwrap_or(0)
    }

    /// Fails if a peer remembers a higher watermark than this member's WAL has reached, which
    /// proves that the WAL has lost entries.
    pub(super) fn check(&self, remembered: u64) -> Result<(), String> {
        let last = self.own().max(self.restored.load(Ordering::SeqCst));
        if remembered <= last {
            return Ok(());
        }
        Err(mainstay_raft::Violation::LostEntries {
            acknowledged: Index(remembered),
            last: Index(last),
        }
        .to_string())
    }
}
