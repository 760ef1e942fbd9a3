//! Observes the nodes of a run, and translates what they do into the spec's actions.
//!
//! The recorder is called before and after each step, and for each [`Ready`]. It mirrors the spec's
//! bag (multiset) of messages, because the spec can receive only what is in that bag. The network
//! drops any message for which [`Recorder::admits`] finds no counterpart.

use std::collections::{BTreeMap, VecDeque};

use mainstay_raft::{AppendResponse, Envelope, Input, Message, Node, Ready, Role, Ticket};
use mainstay_types::{Index, LogPosition, NodeId, Term};

use super::line::{Event, Kind, Line, View, Wire};

/// The trace so far, and the state needed to extend it.
///
/// `bag` counts the copies of each message in the spec's `messages` and `pendingMessages`. We learn
/// a node's vote from its last [`Ready`], which is up to date because a recorded run handles the
/// `Ready` immediately after each step.
#[derive(Debug, Default)]
pub(in crate::raft_sim) struct Recorder {
    lines: Vec<Slot>,
    count: usize,
    bag: BTreeMap<Wire, u64>,
    /// For each append, the index in `lines` at which it was sent.
    sent_at: BTreeMap<Wire, usize>,
    seen: BTreeMap<NodeId, Seen>,
}

/// A line, and the lines that `behind_commit` later inserted directly after it.
#[derive(Debug)]
struct Slot {
    line: Line,
    behind: Vec<Line>,
}

/// Per-node state that `Node` doesn't expose.
#[derive(Debug, Default)]
struct Seen {
    vote: (Term, Option<NodeId>),
    /// `Ready`s whose writes are not durable yet.
    pending: VecDeque<HandOver>,
    /// The kind of message received in this step. A `NewerTerm` response doesn't say what it
    /// answers, but the spec needs to know.
    responding_to: Option<Kind>,
}

/// A write in progress, and the message that the spec's node receives from itself once the write is
/// durable.
#[derive(Debug)]
struct HandOver {
    ticket: Ticket,
    note: Option<Wire>,
}

/// The state of a node before a step.
#[derive(Debug)]
pub(in crate::raft_sim) struct Before {
    view: View,
    /// The message received in this step, from a peer or from the node itself.
    heard: Option<Wire>,
    /// Whether `heard` is an append or heartbeat. Stepping down for one needs no `BecomeFollower`
    /// line.
    from_leader: bool,
}

impl Recorder {
    pub(in crate::raft_sim) fn len(&self) -> usize {
        self.count
    }

    pub(in crate::raft_sim) fn into_lines(self) -> impl Iterator<Item = Line> {
        self.lines.into_iter().flat_map(|slot| std::iter::once(slot.line).chain(slot.behind))
    }

    pub(in crate::raft_sim) fn started(&mut self, node: &Node, vote: Option<NodeId>) {
        self.seen.insert(
            node.id(),
            Seen { vote: (node.term(), vote), pending: VecDeque::new(), responding_to: None },
        );
        self.write(Event::InitState, self.view(node));
    }

    /// Returns `true` if the spec would handle `envelope` as the core does. Otherwise the caller
    /// must drop the message.
    pub(in crate::raft_sim) fn admits(&mut self, node: &Node, envelope: &Envelope) -> bool {
        let Some(wire) = self.wire(envelope) else {
            // A message type that the spec lacks is harmless unless it advances the term or commit
            // index.
            let silent = match envelope.message {
                Message::PreVoteResponse { .. } | Message::InstallSnapshot { .. } => false,
                Message::PreVote { commit, .. } => !raises_commit(node, commit),
                _ => true,
            };
            return silent && envelope.term <= node.term();
        };
        let tells =
            matches!(envelope.message, Message::Vote { commit, .. } if raises_commit(node, commit));
        if tells || !self.bag.contains_key(&wire) {
            return false;
        }
        match wire.kind {
            // The core refuses to vote in a term whose leader it knows, whereas the spec would
            // vote.
            Kind::Vote { last } => {
                let settled = wire.term == node.term() && node.leader().is_some();
                let has_voted = self.view(node).vote.is_some();
                !(settled && !has_voted && last >= node.last())
            }
            // The spec answers an append that starts below the commit index without taking any
            // entries. `behind_commit` works around that, but only if the append reaches the commit
            // index.
            Kind::Append { prev, count, .. } => {
                let end = Index(prev.index.get() + count);
                prev.index >= node.commit() || end >= node.commit() || wire.term < node.term()
            }
            _ => true,
        }
    }

    /// Captures the node's state before it steps `input`. Pass the result to [`Recorder::after`].
    pub(in crate::raft_sim) fn before(&mut self, node: &Node, input: &Input) -> Before {
        let view = self.view(node);
        let heard = match input {
            Input::Message(envelope) => self.heard(node, envelope),
            Input::Persisted(ticket) => self.durable(node, *ticket),
            _ => None,
        };
        let from_leader =
            heard.is_some_and(|w| matches!(w.kind, Kind::Append { .. } | Kind::Heartbeat { .. }));
        self.at(node).responding_to = heard.map(|wire| wire.kind);
        Before { view, heard, from_leader }
    }

    /// Records the spec actions that correspond to the step just taken.
    pub(in crate::raft_sim) fn after(&mut self, node: &Node, before: Before) {
        let Before { view, heard, from_leader } = before;
        let was = view.role;
        let term = view.term;
        // If the node didn't adopt the message's higher term, it ignored it (leader stickiness).
        if let Some(wire) = heard.filter(|wire| wire.term <= node.term()) {
            self.take_from_bag(wire);
            self.write(Event::Receive(wire), view.clone());
        }
        let now = self.view(node);
        match (was, now.role) {
            (_, Role::Candidate) if now.term != term => {
                self.write(Event::BecomeCandidate, now.clone());
            }
            (Role::Candidate, Role::Leader) => {
                // The core appends the empty entry in the same step, but the spec does so
                // afterwards.
                let elected = View { last: view.last, ..now.clone() };
                self.write(Event::BecomeLeader, elected);
            }
            (Role::Candidate | Role::Leader, Role::Follower)
                if now.term == term && !from_leader =>
            {
                self.write(Event::BecomeFollower, now.clone());
            }
            _ => {}
        }
        if now.role != Role::Leader {
            return;
        }
        for _ in view.last.get()..now.last.get() {
            self.write(Event::Replicate, now.clone());
        }
        if now.commit > view.commit {
            self.write(Event::Commit, now);
        }
    }

    /// Records the messages of a [`Ready`], and then the spec's `Ready` action, which persists
    /// instantly.
    pub(in crate::raft_sim) fn handed_over(&mut self, node: &Node, ready: &Ready) {
        if let Some(hard) = ready.hard_state {
            self.at(node).vote = (hard.term, hard.vote);
        }
        let responding_to = self.at(node).responding_to.take();
        let view = self.view(node);
        let note = self.note_to_self(node, ready);
        if let Some(wire) = note {
            self.send(wire, &view);
        }
        if let Some(ticket) = ready.ticket {
            self.at(node).pending.push_back(HandOver { ticket, note });
        }
        for envelope in ready.messages_now.iter().chain(&ready.messages_after_persist) {
            let wire = match envelope.message {
                Message::NewerTerm => responding_to.and_then(|kind| rejection(envelope, kind)),
                _ => self.wire(envelope),
            };
            if let Some(wire) = wire {
                self.send(wire, &view);
            }
        }
        self.write(Event::Ready, view);
    }

    /// Returns the message that the spec's node sends to itself: a candidate's own vote, or a
    /// leader's acknowledgement of its own entries. We deliver it once the write is durable, since
    /// that is when the core counts it.
    fn note_to_self(&self, node: &Node, ready: &Ready) -> Option<Wire> {
        let id = node.id();
        let term = node.term();
        let kind = match node.role() {
            Role::Candidate if ready.hard_state.is_some() => Kind::VoteResponse { granted: true },
            Role::Leader if !ready.entries.is_empty() => {
                Kind::AppendResponse { matched: Some(node.last().index) }
            }
            _ => return None,
        };
        Some(Wire { from: id, to: id, term, kind })
    }

    /// Returns the self-addressed message to deliver now that `ticket` is durable, unless the
    /// node's role or term has changed since.
    fn durable(&mut self, node: &Node, ticket: Ticket) -> Option<Wire> {
        let pending = &mut self.at(node).pending;
        let place = pending.iter().position(|hand_over| hand_over.ticket == ticket)?;
        let note = pending.remove(place)?.note?;
        let counts = match note.kind {
            Kind::VoteResponse { .. } => node.role() == Role::Candidate,
            _ => node.role() == Role::Leader,
        };
        (counts && note.term == node.term()).then_some(note)
    }

    /// Translates a message that passed [`Recorder::admits`].
    fn heard(&mut self, node: &Node, envelope: &Envelope) -> Option<Wire> {
        let wire = self.wire(envelope)?;
        match wire.kind {
            Kind::Append { .. } if wire.term >= node.term() => {
                let commit = node.commit();
                let term = node.term_at(commit).expect("nothing is trimmed where it is recorded");
                Some(self.behind_commit(wire, LogPosition::new(commit, term)))
            }
            _ => Some(wire),
        }
    }

    /// Returns the part of an append after the receiver's commit index. The core takes whichever
    /// entries are new to it, but the spec, like etcd, ignores an append that starts below the
    /// commit index. To reconcile them, we insert a line saying that the leader also sent this
    /// part.
    fn behind_commit(&mut self, whole: Wire, commit: LogPosition) -> Wire {
        let Kind::Append { prev, count, commit: told } = whole.kind else { return whole };
        let end = Index(prev.index.get() + count);
        if prev.index >= commit.index || end <= commit.index {
            return whole;
        }
        let count = end.get() - commit.index.get();
        let part = Wire { kind: Kind::Append { prev: commit, count, commit: told }, ..whole };
        let place = *self.sent_at.get(&whole).expect("it is in the bag");
        let slot = &mut self.lines[place];
        slot.behind.push(Line { event: Event::Send(part), view: slot.line.view.clone() });
        self.count += 1;
        *self.bag.entry(part).or_default() += 1;
        part
    }

    fn wire(&self, envelope: &Envelope) -> Option<Wire> {
        let kind = match &envelope.message {
            Message::Vote { last, .. } => Kind::Vote { last: *last },
            Message::VoteResponse { granted } => Kind::VoteResponse { granted: *granted },
            Message::Append { prev, entries, commit } => {
                let count = u64::try_from(entries.len()).expect("a length fits 64 bits");
                // The core leaves it to the receiver to cap `commit`, whereas the spec's sender
                // does it.
                let commit = (*commit).min(Index(prev.index.get() + count));
                Kind::Append { prev: *prev, count, commit }
            }
            Message::AppendResponse(AppendResponse::Accept { matched }) => {
                Kind::AppendResponse { matched: Some(*matched) }
            }
            Message::AppendResponse(AppendResponse::Reject { .. }) => {
                Kind::AppendResponse { matched: None }
            }
            Message::Heartbeat { commit, .. } => Kind::Heartbeat { commit: *commit },
            Message::HeartbeatResponse { .. } => Kind::HeartbeatResponse,
            // `NewerTerm` stands for either rejection, so use the one that is in the bag.
            Message::NewerTerm => {
                let rejections =
                    [Kind::AppendResponse { matched: None }, Kind::VoteResponse { granted: false }];
                let wires = rejections.map(|kind| Wire {
                    from: envelope.from,
                    to: envelope.to,
                    term: envelope.term,
                    kind,
                });
                return Some(*wires.iter().find(|w| self.bag.contains_key(w)).unwrap_or(&wires[0]));
            }
            _ => return None,
        };
        Some(Wire { from: envelope.from, to: envelope.to, term: envelope.term, kind })
    }

    fn send(&mut self, wire: Wire, view: &View) {
        *self.bag.entry(wire).or_default() += 1;
        if matches!(wire.kind, Kind::Append { .. }) {
            self.sent_at.insert(wire, self.lines.len());
        }
        self.write(Event::Send(wire), view.clone());
    }

    fn take_from_bag(&mut self, wire: Wire) {
        let left = self.bag.get_mut(&wire).expect("what is heard was admitted");
        *left -= 1;
        if *left == 0 {
            self.bag.remove(&wire);
        }
    }

    fn view(&self, node: &Node) -> View {
        let vote = match node.role() {
            Role::Candidate | Role::Leader => Some(node.id()),
            _ => {
                let (term, vote) = self.seen[&node.id()].vote;
                vote.filter(|_| term == node.term())
            }
        };
        View::of(node, vote)
    }

    fn at(&mut self, node: &Node) -> &mut Seen {
        self.seen.get_mut(&node.id()).expect("it was noted when it started")
    }

    fn write(&mut self, event: Event, view: View) {
        self.lines.push(Slot { line: Line { event, view }, behind: Vec::new() });
        self.count += 1;
    }
}

/// Returns `true` if hearing that `commit` is committed would advance the node's commit index.
fn raises_commit(node: &Node, commit: LogPosition) -> bool {
    commit.index > node.commit() && node.term_at(commit.index) == Some(commit.term)
}

/// Returns the rejection with which the spec answers a `request` from an older term.
fn rejection(envelope: &Envelope, request: Kind) -> Option<Wire> {
    let kind = match request {
        Kind::Vote { .. } => Kind::VoteResponse { granted: false },
        Kind::Append { .. } | Kind::Heartbeat { .. } => Kind::AppendResponse { matched: None },
        _ => return None,
    };
    Some(Wire { from: envelope.from, to: envelope.to, term: envelope.term, kind })
}
