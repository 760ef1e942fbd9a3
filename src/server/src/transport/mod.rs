//! Transports messages between members. Any message may be lost.
//!
//! The driver passes Raft's messages to the transport and never waits. Lost messages are no problem, because
//! Raft repeats them. Messages may also be delayed, repeated or reordered, with one exception. A repeated
//! [`Propose`](mainstay_raft::Message::Propose) would append its proposals twice, so the transport never sends a
//! message again.
//!
//! [`codec`](mainstay_store::codec) converts the messages to protobuf and back. [`grpc`] is the implementation. Each member opens an HTTP/2 connection to each other one and sends batches
//! on a stream. It uses `net`, so it works with TLS and in the simulated network.
//!
//! While a connection exists, messages from one member to another arrive in the order in which they were sent.
//! There is no guarantee that they arrive.

pub mod grpc;
mod protocol;

pub(crate) use grpc::Transport;
use mainstay_raft::Envelope;
use mainstay_types::{ClusterId, NodeId};

/// The address of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// The URLs of the peer. They are tried one after the other.
    pub urls: Vec<String>,
}

/// Identifies the sender of a stream and its intended receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The cluster of the sender.
    pub cluster_id: ClusterId,
    /// The id of the sender.
    pub member_id: NodeId,
    /// The member that the sender wants to reach. In the template of a hello, it is the sender's own id.
    pub to: NodeId,
    /// Its name.
    pub name: String,
    /// The peer URLs of the sender.
    pub peer_urls: Vec<String>,
    /// The id of the sender's data directory. It is a random number, so a member with a new directory has
    /// another one.
    pub store_id: u64,
    /// The number of starts of the sender.
    pub boot: u64,
}

/// The receiver of messages and events from a transport.
pub trait Inbox: Send + Sync + 'static {
    /// Decides whether a peer may send messages to this member.
    ///
    /// # Errors
    /// The reason as a string. The peer gets this message.
    fn admit(&self, hello: &Hello) -> Result<(), &'static str>;

    /// Messages have arrived.
    fn messages(&self, messages: Vec<Envelope>);

    /// A message to this peer was lost.
    fn unreachable(&self, peer: NodeId);

    /// A connection from or to this peer has broken.
    fn connection_lost(&self, peer: NodeId);

    /// A peer has sent an entry or a snapshot that this program does not understand. The member must stop.
    fn unreadable(&self, what: String);

    /// A peer rejected this member's stream, because this member was removed from the cluster. This is
    /// permanent.
    fn removed(&self);
}

/// The message with which a removed member is rejected.
pub(crate) const REMOVED: &str = "removed member";
