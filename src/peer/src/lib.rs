//! Both ends of the protocol between members: [`transport`] and [`forward`] call, and [`routes`]
//! serves. `mainstay-member` knows this crate only through its traits `Outbox` and `PeerCalls`.
//!
//! The driver passes Raft's messages to the transport and never waits. Lost messages are no
//! problem, because Raft repeats them. Messages may also be delayed, repeated or reordered, with
//! one exception. A repeated [`Propose`](mainstay_raft::Message::Propose) would append its
//! proposals twice, so the transport never sends a message again.
//!
//! [`codec`](mainstay_store::codec) converts the messages to protobuf and back. The transport
//! uses `net`, so it works with TLS and in the simulated network.
//!
//! A small message must not wait behind a large one, and TCP delivers in order. So a member has
//! several connections to each peer:
//!
//! | connection | transports |
//! |---|---|
//! | control lane | heartbeats, votes, read indexes, all responses, and calls such as lease renewals |
//! | bulk lane | appends and proposals |
//! | one for each snapshot | its parts |
//!
//! While a connection exists, its messages arrive in the order in which they were sent. There is no
//! guarantee that they arrive.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod forward;
mod identity;
pub mod inbox;
pub mod pages;
mod protocol;
mod queue;
mod receive_snapshot;
mod rejoin;
pub mod routes;
pub mod service;
mod speaker;
mod state_copy;
pub mod transport;

use std::time::Duration;

use mainstay_identity::History;
use mainstay_raft::Envelope;
use mainstay_types::{ClusterId, FormatLevel, HistoryName, NodeId};

/// How long the sender and the receiver wait for an interrupted snapshot transfer to resume.
pub const RESUME_WITHIN: Duration = Duration::from_secs(60);

/// Replaces `RESUME_WITHIN` if the snapshot's receiver can resume after a restart. It is longer,
/// because the kubelet delays a restart by up to five minutes.
pub const RESTART_WITHIN: Duration = Duration::from_secs(600);

/// How often a member that receives bulk data sends a keepalive. The sender cannot rely on its own
/// pings, because they queue behind the data.
pub const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_secs(1);

/// The header with the id of a snapshot's transfer.
pub const TRANSFER_HEADER: &str = "mainstay-transfer";

/// The header that tells how many chunks of an interrupted state copy the receiver already has.
pub const PARTS_HEADER: &str = "mainstay-parts";

/// The header by which the receiver of a snapshot says that it can continue after a restart.
pub const CHECKPOINTS_HEADER: &str = "mainstay-checkpoints";

pub fn number_in(headers: &tonic::metadata::MetadataMap, name: &str) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

/// The header with the id of a data directory: the one that a snapshot is meant for, or the one
/// that a rejoining member is about to create.
pub const STORE_HEADER: &str = "mainstay-store";

/// Identifies the sender of a stream and its intended receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    pub cluster_id: ClusterId,
    pub member_id: NodeId,
    /// The member that the sender wants to reach. The `Hello` passed to `Transport::new` has no
    /// receiver yet, and holds the sender's own id here.
    pub to: NodeId,
    /// The store id that the sender expects the receiver to have, if it knows one.
    pub to_store_id: Option<u64>,
    pub name: String,
    pub peer_urls: Vec<String>,
    /// The id of the sender's data directory. It is a random number, so a member with a new
    /// directory has another one.
    pub store_id: u64,
    /// The number of starts of the sender.
    pub boot: u64,
    /// `Report::origin` of the sender.
    pub origin: Option<HistoryName>,
    pub history: Option<History>,
    /// Whether the sender runs with `--arbiter`.
    pub is_arbiter: bool,
}

/// The receiver of messages and events from a transport.
pub trait Inbox: Send + Sync + 'static {
    /// Decides whether a peer may send messages to this member.
    ///
    /// # Errors
    /// The reason as a string. The peer gets this message.
    fn admit(&self, hello: &Hello) -> Result<(), &'static str>;

    /// Returns the store id of a member, if it has published one.
    fn store_of(&self, member: NodeId) -> Option<u64>;

    fn supported_level(&self) -> FormatLevel;

    /// Returns the format level of the cluster, as far as this member has applied the log.
    fn cluster_level(&self) -> FormatLevel;

    fn messages(&self, messages: Vec<Envelope>);

    /// A message to this peer was lost.
    fn unreachable(&self, peer: NodeId);

    /// A control connection from or to this peer has broken.
    fn connection_lost(&self, peer: NodeId);

    /// A peer has sent an entry, a snapshot or a level that this program does not understand. The
    /// member must stop.
    fn unreadable(&self, what: String);

    /// A peer rejected this member's stream, because this member was removed from the cluster. This
    /// is permanent.
    fn removed(&self, peer: NodeId);

    /// The peer at this URL expects this member to have a different data directory.
    fn disputed(&self, url: &str);

    /// A peer proves that this member's WAL has lost entries. The member must stop.
    fn rolled_back(&self, proof: String);

    /// The lineage has a new value for what a peer has committed.
    fn committed_elsewhere(&self);
}

/// The message with which a removed member is rejected.
pub(crate) const REMOVED: &str = "removed member";

/// The rejection message for a member whose id now belongs to another data directory, or was
/// replaced. The receiver matches on this text, so it must stay the same in every release.
pub(crate) const OTHER_STORE: &str =
    "the member lost its data directory and must be replaced: remove it, then add it anew";
