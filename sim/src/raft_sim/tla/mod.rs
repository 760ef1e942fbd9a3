//! Records runs of the Raft simulation for a public TLA+ spec of Raft, line by line. TLC then
//! decides whether the spec allows what the core did. So the judge knows nothing of this code.
//!
//! The spec is etcd-io/raft's `tla/etcdraft.tla`. `Traceetcdraft.tla` extends it and reads such
//! lines. `sim/TLA.md` explains how to run it, and gives the results.
//!
//! # The core's actions and the spec's names for them
//!
//! | the core | the spec |
//! |---|---|
//! | starts, from nothing or from its disk | `InitState` |
//! | begins a campaign | `BecomeCandidate`; it votes for itself by a message to itself, heard when the vote is durable |
//! | wins | `BecomeLeader`, then `Replicate` for its empty entry |
//! | gives up in its term | `BecomeFollower` |
//! | appends a command | `Replicate`; its disk has it when it hears its own `MsgAppResp` |
//! | commits, as leader | `Commit` |
//! | one [`Ready`](mainstay_raft::Ready) | `Send…` for each message, then `Ready`, with which all of it is durable and on its way |
//! | steps a message | `Receive…`, with the state *before* it; term, truncation, append, commit and response are its doing |
//! | says that its term is newer | a rejection of the request: `MsgAppResp` or `MsgVoteResp` |
//! | takes an append that begins below what is committed here | `Receive…` of the part above, which the leader is said to have sent as well: the spec, like etcd, would take nothing of the whole |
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
