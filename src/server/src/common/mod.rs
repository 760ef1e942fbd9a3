//! The part of a member that waits, does I/O and can fail. It surrounds the core.
//!
//! The core ([`raft`](crate::raft), [`machine`](crate::machine)) is a function of its inputs. This module provides
//! the inputs and carries out the core's requests:
//! - [`driver`] is the main loop. It has the order of effects, and its parts have the state.
//! - [`consensus`] steps the Raft node. [`log_writer`] has the queue in front of the log.
//! - [`applying`] applies entries and publishes events. [`store_writer`] writes the changes to the store's file.
//! - [`callers`] keeps everybody who waits for an answer. [`replies`] delivers the answers.
//! - [`transfer`] hands leadership over. [`member_state`] knows why a member ends.
//! - [`snapshots`] transfers snapshots between members. [`defragment`] replaces the store with a compact copy.
//! - [`imported`] brings members that were taken over from etcd to one state.
//! - [`disk_space`] checks the free disk space. [`auto_compaction`] and [`auto_defrag`] keep the store small.
//! - [`problems`] logs why the member cannot do its work.
//! - [`corruption`] compares the keys of the members.
//! - [`authentication`] identifies callers.
//!
//! [`directory`](crate::directory) starts a member from its disk.
//!
//! The services for clients use a [`Handle`], which checks the caller. [`admin`] has the operations for administrators.
//! The other parts of the member use [`Internals`].
//!
//! # Threads
//!
//! **No request, entry, stream or disk delays another one for more than a few milliseconds.** So long work never
//! runs on a thread that others wait for:
//!
//! | thread | does | hands over |
//! |---|---|---|
//! | serving, `serve-1`, … | client connections, short reads, answers | long reads and large answers to [`background`] |
//! | `peers` | connections between members | messages to the driver |
//! | `engine` | the [`driver`]: Raft, short entries, deadlines | long entries, with the machine, to [`applying`] |
//! | `apply` | one long entry at a time | the machine back to the driver |
//! | `slices`, `jobs` | long reads in turns; work that cannot be split | answers to the serving threads |
//! | `history` | reads of old events for watchers | events to the watch hub |
//! | `log`, `store` | the two disks' writes, in order | reports to the driver |
//!
//! A connection stays on one serving thread, and each of these threads has [`Internals`] of its own. They share the following:
//!
//! | shared | why two threads cannot harm it |
//! |---|---|
//! | the ids of requests | one atomic addition makes each of them ([`request_ids`]) |
//! | the driver's queue | it has any number of senders; the requests of a connection come from one thread, in order |
//! | the driver's answers | each thread gets its own ([`replies`]) |
//! | the watch hub | each call leaves it consistent; a stream is woken on its own thread ([`stream_waker`]) |
//! | the store and the hub together | the store has a revision first, so each request to the hub names it ([`watch_stream`]) |
//! | the store and other state | a lease ends under one lock with its keys; the Status method reports at least the store's index |
//! | users and tokens | the table of users alone decides that a token has ended; a new token waits for the driver |
//! | answers and the member's status | the driver publishes the status first |
//! | postponed deletions | a read decides under the lock of its view whether it must go to [`background`] |
//! | descriptors, addresses | the runtime fits the threads to the limits, and keeps their descriptors from clients |
//! | the store | a view never changes, and changes come from the machine only |
//! | the workers for long work | a lock for the queue; every job has a worker that was told about it ([`crew`]) |
//! | the member's status | who waits for a change registers before the look ([`latest`](crate::runtime::latest)) |
//! | an event with `prev_kv` | it is encoded without a lock, and the first result counts |
//! | certificates | files are read without a lock; who finds another certificate reads it again under the lock |
//! | tokens, disk space, memory for responses, metrics | short locks and atomic numbers |
//!
//! Nobody holds one of these locks while waiting, or for a long computation. `sim/interleavings` runs these structures through
//! thousands of interleavings.
//!
//! The following rules ensure this:
//! - The driver and the `peers` thread never wait for a client's work, so no client can delay a heartbeat.
//! - Wherever requests of clients wait, their connections take [`turns`]. So a client with few requests does not wait
//!   for all requests of another one. Renewals of leases and requests about alarms do not wait there at all.
//! - A thread holds a view of the store for at most one batch of keys, because a view keeps old data. No change waits for a
//!   view for more than some microseconds.
//! - A thread that changes the store prepares a large change before it takes a lock that readers need.
//! - In the simulation, the same jobs run as tasks. The seed determines how long each one takes.
//!
//! This module does not use protobuf or sockets.

mod admin;
mod applying;
mod authentication;
pub(crate) mod auto_compaction;
pub(crate) mod auto_defrag;
mod background;
mod backup_stream;
mod callers;
mod consensus;
pub(crate) mod corruption;
mod counting;
mod crew;
mod defragment;
pub(crate) mod disk_space;
mod driver;
mod error;
mod event;
mod file_check;
mod handle;
mod imported;
mod internals;
mod lateness;
mod leases;
mod log_writer;
mod mailbox;
mod member_log;
mod member_state;
mod membership_changes;
mod periodic;
mod postponed;
pub(crate) mod problems;
mod proposals;
mod reads;
mod removal;
mod replies;
mod request_ids;
mod requests;
mod response_memory;
mod sliced;
mod snapshots;
mod status;
mod store_writer;
mod stream_waker;
mod transfer;
mod turns;
mod watch_stream;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use admin::Admin;
pub use authentication::Proof;
pub use backup_stream::BackupStream;
pub use corruption::{HashOf, PeerHash};
pub use disk_space::{DiskSpace, Shares};
pub use error::ServeError;
pub use handle::{Admission, Caller, Handle, StreamGuard};
pub use internals::{Internals, Limits, PeerCalls};
pub use response_memory::UnfinishedResponse;
pub use sliced::Sliced;
pub use status::NodeStatus;
pub(crate) use stream_waker::GiveWay;
pub use watch_stream::{NotWatched, WatchStream};

pub(crate) use authentication::{Authentication, TokenKind};
pub(crate) use background::Background;
pub(crate) use driver::Driver;
pub(crate) use event::Event;
pub(crate) use internals::MemberParts;
pub(crate) use mailbox::Mailbox;
pub(crate) use member_log::log_changes;
pub(crate) use periodic::Periodic;
pub(crate) use postponed::Postponed;
pub(crate) use snapshots::{Incoming, IncomingError};

use crate::cluster::Membership;
use crate::metrics::Metrics;
use crate::transport::PeerAddress;
use crate::types::NodeId;

/// The reason why a member has stopped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// It was asked to stop.
    #[error("it was asked to stop")]
    Stopped,
    /// It was removed from the cluster.
    #[error("it was removed from the cluster")]
    Removed,
    /// A write or a check of its data failed. Only a restart can find out what is on disk.
    #[error("{0}")]
    Failed(String),
}

/// The configuration values that the driver uses.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// The id of this member.
    pub(crate) id: NodeId,
    /// The length of a tick.
    pub(crate) heartbeat_interval: Duration,
    /// The longest time that a request may wait.
    pub(crate) request_timeout: Duration,
    /// How many applied entries stay in memory for slow peers.
    pub(crate) catchup_entries: u64,
    /// The number of applied entries after which the log in memory is trimmed again.
    pub(crate) trim_every: u64,
    /// The maximum number of waiting proposals. More are refused.
    pub(crate) proposals_max: usize,
    /// Whether urgent proposals are accepted when others are refused.
    pub(crate) priority_requests: bool,
    /// The number of ticks in an election timeout.
    pub(crate) election_ticks: u32,
    /// Whether this member runs a pre-vote before an election.
    pub(crate) pre_vote: bool,
    /// Whether the first wait for an election is shortened.
    pub(crate) hasty_start: bool,
    /// The longest time before an applied entry reaches the store's file. `None` means the default.
    pub(crate) flush_interval: Option<Duration>,
    /// How many rows one step of physical compaction reads.
    pub(crate) scrub_rows: usize,
    /// The pause between two of these steps.
    pub(crate) scrub_pause: Duration,
    /// If applying entries takes longer than this, the driver logs a warning.
    pub(crate) slow_apply: Duration,
    /// The number of times that this member has started.
    pub(crate) boot: u64,
    /// The options of the leader's lease clock.
    pub(crate) lease_clock: crate::lease::ClockOptions,
    /// The state of the disk space. The log writer reports what it uses.
    pub(crate) disk_space: Arc<DiskSpace>,
    /// The counters of this member.
    pub(crate) metrics: Arc<Metrics>,
    /// Identifies the callers.
    pub(crate) authentication: Arc<Authentication>,
}

/// Returns the addresses of all other members.
pub(crate) fn peer_addresses(
    membership: &Membership,
    own: NodeId,
) -> BTreeMap<NodeId, PeerAddress> {
    membership
        .members()
        .filter(|member| member.id != own)
        .map(|member| (member.id, PeerAddress { urls: member.peer_urls.clone() }))
        .collect()
}
