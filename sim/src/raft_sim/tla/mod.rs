//! Records runs of the Raft simulation for a public TLA+ spec of Raft, line by line. TLC then
//! decides whether the spec allows what the core did. The spec is independent of this code.
//!
//! The spec is etcd-io/raft's `tla/etcdraft.tla`. `Traceetcdraft.tla` extends it and reads such
//! lines. Each line names a step, with the node's term, vote, role, log length and commit index.
//! The lines fit the spec of release 3.7, whose `Ready` makes a node's state durable and sends its
//! messages in one step.
//!
//! `scripts/long/tla` records traces and runs TLC. If the spec has no step for a line, then either
//! the core or the mapping below is wrong.
//!
//! # The core's actions and the spec's names for them
//!
//! - A node starts, from nothing or from its disk: `InitState`.
//! - A node campaigns: `BecomeCandidate`. It sends its vote to itself, and receives that message
//!   when the vote is durable.
//! - A candidate wins: `BecomeLeader`, then `Replicate` for its empty entry.
//! - A node steps down within its term: `BecomeFollower`.
//! - A leader appends a command: `Replicate`. It receives its own `MsgAppResp` when the entry is
//!   durable.
//! - A leader commits: `Commit`.
//! - A node hands over a [`Ready`](mainstay_raft::Ready): `Send…` for each message, then `Ready`.
//! - A node steps a message: `Receive…`, with the state *before* the step. The spec derives the new
//!   term, log, commit index and response.
//! - A node responds that its term is newer: a rejecting `MsgAppResp` or `MsgVoteResp`.
//! - A follower accepts an append that begins below its commit index: `Receive…` of the part above
//!   that index. The spec would ignore the whole append, so the trace says that the leader also
//!   sent that part alone.
//!
//! The bootstrap position `i1@t1` is the spec's first entry, the one with the initial
//! configuration.
//!
//! # What the spec cannot express
//!
//! The spec has no pre-votes, no queue of writes to a disk and no torn writes. It never forgets a
//! commit index, because its `Ready` is atomic. Its response to a snapshot has a kind that its own
//! trace reader does not match. Its membership changes differ as well: where a change comes too
//! early, the spec appends an empty entry, and the core rejects it.
//!
//! So a recorded run ([`Plan::for_spec`](super::Plan::for_spec)) has none of these, and no message
//! arrives twice. A power loss takes only what the core had not handed over. Disks are still slow,
//! so promises leave late and count late.
//!
//! The spec has no counterpart for these deliveries, so the network loses them:
//!
//! - A message that the spec does not know, if it would tell of a newer term or of a commit. An
//!   example is the response to a pre-vote that goes with a rejected vote.
//! - A request for a vote in a term whose leader the receiver knows, if the receiver has not voted
//!   in that term. The spec would grant it.
//! - An append that ends below the receiver's commit index, to which the spec responds with that
//!   index.
//! - An acceptance for which the spec's bag has no message.
//!
//! Reads, transfers, the quorum check, the protection of a leader from candidates and forwarded
//! proposals need no counterpart. The spec lets any node campaign or step down at any time, and it
//! treats an ignored message as one that never arrived.

mod line;
mod recorder;

pub(super) use self::line::Line;
pub(super) use self::recorder::Recorder;
