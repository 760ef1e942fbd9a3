//! What the driver needs of the connections to its peers. `mainstay-peer` implements it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_raft::Envelope;
use mainstay_runtime::{BoxFuture, Instant, Runtime, Worker};
use mainstay_store::machine::snapshot::Sender;
use mainstay_types::{Index, NodeId};

/// A snapshot transfer fails if it makes no progress for this long. The limit is needed because the
/// sender cannot delete compacted rows during a transfer.
pub const STALL_MAX: Duration = Duration::from_secs(300);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// The URLs of the peer. They are tried one after the other.
    pub urls: Vec<String>,
}

/// Sends messages to peers. They may be lost, delayed or reordered, but are never sent twice.
pub trait Outbox: Send + Sync {
    /// Sends each message to the peer in its envelope. It never blocks. If a peer is slow or cannot
    /// be reached, its messages are lost, and the driver gets an event.
    fn send(&self, messages: Vec<Envelope>);

    /// Streams a snapshot to a peer, together with the `InstallSnapshot` message in `envelope`. The
    /// store is read on the worker `reading`. Completes once the peer has the whole snapshot on
    /// disk. The error is a message for the log.
    fn send_snapshot(
        &self,
        envelope: Envelope,
        sender: Sender,
        reading: Worker,
    ) -> BoxFuture<'_, Result<(), String>>;

    /// Asks a connected peer, after `pause`, which entry it has applied.
    fn applied_after(&self, peer: NodeId, pause: Duration) -> BoxFuture<'_, Option<Index>>;

    /// Sets all allowed peers. Connections to others are closed.
    fn set_peers(&self, addresses: BTreeMap<NodeId, PeerAddress>);

    /// Returns the connected peers, each with the start of its connection.
    fn connected(&self) -> BTreeMap<NodeId, Instant>;

    /// Returns `true` if `member` is known to run with `--arbiter`. A peer says so when it
    /// connects.
    fn is_arbiter(&self, member: NodeId) -> bool;

    /// Returns how many bytes of appends may be in flight to one peer.
    fn window_bytes(&self) -> usize;

    /// Returns the runtime on which the connections run.
    fn runtime(&self) -> &Runtime;
}

/// The driver and its tasks share one [`Outbox`].
pub type Transport = Arc<dyn Outbox>;
