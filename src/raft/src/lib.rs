//! The consensus core: a deterministic function from inputs to effects. It does no I/O, uses no
//! clock and no outside source of randomness, and does not interpret commands.
//!
//! # The idea
//!
//! Raft (Ongaro & Ousterhout 2014) elects one leader per term, and the leader orders the entries of
//! a log. An entry is *committed* when a majority of the voters has it on disk, and also has a
//! later or equal entry of the leader's own term. Every later leader has all committed entries.
//!
//! The disk is asynchronous too. The core hands over the data to write and continues, and
//! [`Input::Persisted`] reports the end of the write. A message that promises something waits for
//! this report, for example a vote or an accepted append. A message that promises nothing does not
//! wait, for example a leader's append or a heartbeat.
//!
//! ```text
//!    Tick, Message, Propose, ReadIndex,                     messages_now
//!    Persisted, Applied, … ──▶ Node::step    take_ready ──▶ hard_state, entries ─┐ ticket
//!                              (no effects)                 messages_after_persist ◀┘
//!                                                           committed, reads, …
//! ```
//!
//! # Vocabulary
//!
//! - *Committed*: on a quorum. *Delivered*: given to the driver. *Applied*: in the machine.
//!   *Durable*: synced on this node.
//! - *Trim* drops the beginning of the log. *Truncate* drops the end that contradicts the leader.
//! - A *snapshot* is the state of the machine, sent to a peer.
//! - A *member* is in the configuration. A *peer* is another member, seen from this node.
//!
//! # What holds
//!
//! - There is one leader per term. A leader has every committed entry. All machines apply the same
//!   entries in the same order. (`sim/src/raft_sim` checks this and more after every step of every
//!   seed.)
//! - An entry that is appended but not durable never counts for a commit. This also holds in a
//!   cluster with one member.
//! - Two nodes with the same inputs have the same effects, byte for byte.
//! - Memory is bounded. The node rejects proposals when too many bytes are uncommitted, and a
//!   window limits the data on its way to a slow peer. The driver limits the log with
//!   [`Input::Trim`]. A peer that needs trimmed entries gets them from the driver's disk, or else a
//!   snapshot.
//! - A read is confirmed by messages that a quorum sent after the read began. It does not depend
//!   on clocks.
//!
//! # What is left out, and what that costs
//!
//! - There are no election priorities and no witnesses.
//! - There are no leases for reads, so the reads of each `Ready` cost up to one round of
//!   heartbeats.
//! - The transport must not repeat a proposal (see [`Message`]). The core does not remove duplicate
//!   commands. The machine has to do that.
//!
//! # Where to start
//!
//! Read [`Node`] in `node.rs` first, with its two functions `step` and `take_ready`. Then read the
//! file in `node/` for the rule that interests you. Each script in `testscripts/` shows one
//! situation.
//!
//! # Example
//!
//! A sole voter elects itself and commits a command.
//!
//! ```
//! use mainstay_raft::{Config, Input, Node, Payload, Proposal, ProposalId, Restored, Role};
//! use mainstay_types::NodeId;
//!
//! /// Steps the node and carries out its requests. Returns the payloads that it has committed.
//! fn drive(node: &mut Node, input: Input) -> Vec<Payload> {
//!     let mut committed = Vec::new();
//!     node.step(input);
//!     while let Some(ready) = node.take_ready() {
//!         // A real driver first syncs `ready.hard_state` and `ready.entries` to its disk.
//!         if let Some(ticket) = ready.ticket {
//!             node.step(Input::Persisted(ticket));
//!         }
//!         for entry in ready.committed {
//!             committed.push(entry.payload);
//!             node.step(Input::Applied(entry.index));
//!         }
//!     }
//!     committed
//! }
//!
//! let id = NodeId(1);
//! let seed = 42;
//! let mut node = Node::new(Config::new(id), Restored::bootstrap([id], seed)).unwrap();
//! for _ in 0..20 {
//!     drive(&mut node, Input::Tick);
//! }
//! assert_eq!(node.role(), Role::Leader);
//!
//! let payload = Payload::Command("x = 1".into());
//! let proposal = Proposal { id: ProposalId { boot: 1, sequence: 1 }, payload: payload.clone() };
//! assert_eq!(drive(&mut node, Input::Propose(proposal)), [payload]);
//! ```

#![warn(missing_docs)]
#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod config;
mod entry;
mod input;
mod log;
mod membership;
mod message;
mod node;
mod persist;
mod progress;
mod quorum;
mod reads;
mod ready;
mod rng;

#[cfg(test)]
mod script;

pub use config::{Config, RestoreError, Restored};
pub use entry::{Entry, HardState, Payload, SnapshotMeta};
pub use input::{Input, Proposal, ProposalId, ReadId, Ticket};
pub use membership::{ConfChange, ConfChangeItem, ConfChangeKind, ConfState};
pub use message::{AppendResponse, Envelope, Message};
pub use node::{Node, PeerStatus};
pub use progress::PeerState;
pub use quorum::{Tally, tally};
pub use ready::{
    LogRead, ReadFailure, Ready, RejectedProposal, Rejection, Role, SnapshotRequest, SoftState,
    Violation,
};
pub use rng::Random;
