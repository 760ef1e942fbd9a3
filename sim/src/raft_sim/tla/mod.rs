//! Trace validation: records runs of the Raft simulation, so that TLC can check each step of our
//! core against an independently written TLA+ spec of Raft.
//!
//! The spec is etcd-io/raft's `tla/etcdraft.tla`, and its extension `Traceetcdraft.tla` reads the
//! traces. Each line names an action, with the node's term, vote, role, log length and commit
//! index. We target the spec of release 3.7, whose `Ready` action persists a node's state and sends
//! its messages atomically.
//!
//! `scripts/long/tla` records traces and runs TLC. If the spec allows no step that matches a line,
//! either the core or the mapping below is wrong.
//!
//! # How the core's actions map to the spec's
//!
//! In the spec's terms:
//! - A node starts or restarts: `InitState`.
//! - A node campaigns: `BecomeCandidate`. It sends itself its vote, and receives that message once
//!   the vote is durable.
//! - A candidate wins: `BecomeLeader`, then `Replicate` for its empty entry.
//! - A node steps down within its term: `BecomeFollower`.
//! - A leader appends a command: `Replicate`. It receives its own `MsgAppResp` once the entry is
//!   durable.
//! - A leader commits: `Commit`.
//! - A node emits a [`Ready`](mainstay_raft::Ready): `Send…` for each message, then `Ready`.
//! - A node steps a message: `Receive…`, with the state *before* the step. The spec derives the new
//!   term, log, commit index and response.
//! - A node responds with `NewerTerm`: a rejecting `MsgAppResp` or `MsgVoteResp`.
//! - A follower accepts an append that starts below its commit index: `Receive…` of only the part
//!   above that index. The spec would ignore the whole append, so the trace pretends that the
//!   leader also sent that part separately.
//!
//! The bootstrap position `i1@t1` is the spec's first entry, which holds the initial configuration.
//!
//! # What the spec cannot express
//!
//! The spec has no pre-vote, no queue of disk writes and no torn writes, and it never loses a
//! commit index, because its `Ready` is atomic. Its own trace reader doesn't match the message type
//! of its snapshot response. Membership changes differ too: the spec replaces a premature change
//! with an empty entry, whereas the core rejects it.
//!
//! A recorded run ([`Plan::for_spec`](super::Plan::for_spec)) therefore has none of these, and no
//! duplicated messages. A power cut loses only what the core had not yet emitted in a `Ready`.
//! Disks are still slow, so votes and acknowledgements are still sent and counted late.
//!
//! The network also drops these messages, because the spec has no matching step:
//! - A message type that the spec lacks, if it would tell the receiver of a newer term or commit
//!   index. An example is the pre-vote response that accompanies a rejected vote.
//! - A vote request for a term in which the receiver knows the leader but has not voted. The spec
//!   would grant it, and the core does not.
//! - An append that ends below the receiver's commit index, which the spec answers with that index.
//! - An acknowledgement that is not in the spec's bag of messages.
//!
//! Reads, leader transfers, check-quorum, leader stickiness and forwarded proposals need no
//! mapping, because the spec lets any node campaign or step down at any time, and an ignored
//! message looks the same as a lost one.

mod line;
mod recorder;

pub(super) use self::line::Line;
pub(super) use self::recorder::Recorder;
