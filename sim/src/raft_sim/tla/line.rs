//! One line of a trace, with the field names that the TLA+ spec reads.
//!
//! A line gives the action (`name`), the node (`nid`), that node's state (`state`, `role`, `log`,
//! `conf`) and the message, if any (`msg`). Node ids are strings, with `"0"` for none, while
//! indexes and terms are numbers. The spec ignores `applied`, which is there for human readers.

use std::fmt;

use mainstay_raft::{Node, Role};
use mainstay_types::{Index, LogPosition, NodeId, Term};

/// A node's state as the spec sees it.
#[derive(Clone, Debug)]
pub(super) struct View {
    pub(super) id: NodeId,
    pub(super) term: Term,
    pub(super) vote: Option<NodeId>,
    pub(super) commit: Index,
    pub(super) applied: Index,
    pub(super) role: Role,
    /// The index of the last log entry.
    pub(super) last: Index,
    pub(super) voters: Vec<NodeId>,
}

impl View {
    /// `vote` is the node's vote in its current term, which `Node` doesn't expose.
    pub(super) fn of(node: &Node, vote: Option<NodeId>) -> Self {
        let conf = node.conf_state();
        Self {
            id: node.id(),
            term: node.term(),
            vote,
            commit: node.commit(),
            applied: node.applied(),
            role: node.role(),
            last: node.last().index,
            voters: conf.voters.iter().copied().collect(),
        }
    }
}

/// A message as the spec sees it, where equal messages are one record with a count. An append
/// doesn't list its entries, because the sender's term and the indexes determine them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Wire {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) term: Term,
    pub(super) kind: Kind,
}

/// The spec's message types, except for snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// A vote request from a candidate whose log ends at `last`.
    Vote {
        last: LogPosition,
    },
    VoteResponse {
        granted: bool,
    },
    /// `count` entries after `prev`. `commit` is capped at the last of them.
    Append {
        prev: LogPosition,
        count: u64,
        commit: Index,
    },
    /// `matched` is the index up to which the logs match, or `None` for a rejection.
    AppendResponse {
        matched: Option<Index>,
    },
    Heartbeat {
        commit: Index,
    },
    HeartbeatResponse,
}

impl Kind {
    /// Returns etcd's message type, and the suffix of the spec's `Send…` and `Receive…` actions.
    fn names(&self) -> (&'static str, &'static str) {
        match self {
            Kind::Vote { .. } => ("MsgVote", "RequestVoteRequest"),
            Kind::VoteResponse { .. } => ("MsgVoteResp", "RequestVoteResponse"),
            Kind::Append { .. } => ("MsgApp", "AppendEntriesRequest"),
            Kind::AppendResponse { .. } => ("MsgAppResp", "AppendEntriesResponse"),
            Kind::Heartbeat { .. } => ("MsgHeartbeat", "AppendEntriesRequest"),
            Kind::HeartbeatResponse => ("MsgHeartbeatResp", "AppendEntriesResponse"),
        }
    }
}

/// The spec action that a line reports.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// A node starts, for the first time or from its disk.
    InitState,
    BecomeCandidate,
    BecomeLeader,
    /// A leader or candidate steps down within its term, other than by hearing from a leader.
    BecomeFollower,
    /// A leader appends an entry.
    Replicate,
    Commit,
    /// The node persists its state and releases its pending messages.
    Ready,
    Send(Wire),
    Receive(Wire),
}

#[derive(Clone, Debug)]
pub(in crate::raft_sim) struct Line {
    pub(super) event: Event,
    pub(super) view: View,
}

impl fmt::Display for Line {
    /// Writes the rest of a JSON object that the caller has opened.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { event, view } = self;
        f.write_str(r#""tag":"trace","event":{"name":""#)?;
        match event {
            Event::InitState => f.write_str("InitState")?,
            Event::BecomeCandidate => f.write_str("BecomeCandidate")?,
            Event::BecomeLeader => f.write_str("BecomeLeader")?,
            Event::BecomeFollower => f.write_str("BecomeFollower")?,
            Event::Replicate => f.write_str("Replicate")?,
            Event::Commit => f.write_str("Commit")?,
            Event::Ready => f.write_str("Ready")?,
            Event::Send(wire) => write!(f, "Send{}", wire.kind.names().1)?,
            Event::Receive(wire) => write!(f, "Receive{}", wire.kind.names().1)?,
        }
        let View { id, term, vote, commit, applied, role, last, .. } = view;
        let nid = id.get();
        let vote = vote.map_or(0, NodeId::get);
        let term = term.get();
        let commit = commit.get();
        let applied = applied.get();
        write!(
            f,
            r#"","nid":"{nid}","state":{{"term":{term},"vote":"{vote}","commit":{commit}}}"#
        )?;
        let role = role_name(*role);
        let log = last.get();
        write!(f, r#","role":"{role}","log":{log},"applied":{applied},"conf":["#)?;
        write_ids(f, &view.voters)?;
        // The second list is for joint consensus, which Mainstay doesn't use.
        f.write_str(",[]]")?;
        if let Event::Send(wire) | Event::Receive(wire) = event {
            write!(f, r#","msg":{wire}"#)?;
        }
        f.write_str("}}")
    }
}

impl fmt::Display for Wire {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let none = LogPosition::default();
        let (at, entries, commit, reject) = match self.kind {
            Kind::Vote { last } => (last, 0, Index(0), false),
            Kind::VoteResponse { granted } => (none, 0, Index(0), !granted),
            Kind::Append { prev, count, commit } => (prev, count, commit, false),
            Kind::AppendResponse { matched } => {
                let matched_at = LogPosition::new(matched.unwrap_or_default(), Term(0));
                (matched_at, 0, Index(0), matched.is_none())
            }
            Kind::Heartbeat { commit } => (none, 0, commit, false),
            Kind::HeartbeatResponse => (none, 0, Index(0), false),
        };
        let kind = self.kind.names().0;
        let term = self.term;
        let from = self.from;
        let to = self.to;
        write!(f, r#"{{"type":"{kind}","term":{},"#, term.get())?;
        write!(f, r#""from":"{}","to":"{}","entries":{entries},"#, from.get(), to.get())?;
        let log_term = at.term.get();
        let index = at.index.get();
        let commit = commit.get();
        write!(f, r#""logTerm":{log_term},"index":{index},"commit":{commit},"#)?;
        write!(f, r#""vote":"0","reject":{reject},"rejectHint":0}}"#)
    }
}

fn write_ids(f: &mut fmt::Formatter<'_>, ids: &[NodeId]) -> fmt::Result {
    f.write_str("[")?;
    for (place, id) in ids.iter().enumerate() {
        let comma = if place == 0 { "" } else { "," };
        write!(f, r#"{comma}"{}""#, id.get())?;
    }
    f.write_str("]")
}

/// The spec has no `StatePreCandidate`, but recorded runs have pre-vote off and never produce it.
fn role_name(role: Role) -> &'static str {
    match role {
        Role::Follower => "StateFollower",
        Role::PreCandidate => "StatePreCandidate",
        Role::Candidate => "StateCandidate",
        Role::Leader => "StateLeader",
    }
}
