//! The leader's knowledge about one peer, and the limits on the data that it may send to the peer.
//!
//! ```text
//!            accept                        prev not in the log any more
//!   Probe ───────────▶ Replicate      Probe, Replicate ───────────▶ Snapshot
//!     ▲                    │                                            │
//!     └── reject, lost ────┘◀──────────── sent, or failed ──────────────┘
//! ```
//!
//! - *Probe*: the leader does not know up to where the logs agree. It sends one append at a time.
//!   The next one follows after a response to the append or to a heartbeat, so a lost append costs
//!   one heartbeat interval and causes no flood.
//! - *Replicate*: appends are pipelined. `next` is ahead of `matched` by the appends in the window.
//!   The window is limited in number and in bytes, so a slow peer costs bounded memory. After each
//!   return from *Probe* the window begins with one append and grows with each response, like the
//!   slow start of a TCP sender (RFC 5681, §3.1).
//! - *Snapshot*: the peer needs entries that the log does not have any more. The leader sends only
//!   heartbeats until the driver reports the end of the transfer.
//!
//! Heartbeats overtake appends, so a response to a heartbeat does not show that an append is lost.
//! The append may just need many heartbeat intervals on a slow link. So the leader only asks, with
//! an empty append that follows the others. It sends entries again when the response shows that the
//! peer lacks them.
//!
//! Responses have to open the window for the following reason. If the network reorders messages,
//! the peer rejects each append that arrives before its predecessor. These rejections may arrive
//! after the leader has found out that the logs agree again. If each rejection made the leader send
//! the whole window again, a larger window would cause more rejections, and these would cause more
//! appends. So only a response with new information opens the window, and a rejection closes it.
//! The amount of data that the leader sends is then limited by the amount that arrives for the
//! first time.
//!
//! Invariants: `matched < next`. `matched` never decreases within a term. The window contains
//! ascending indexes in `matched+1 .. next`, and it is empty outside *Replicate*.

use std::collections::VecDeque;

use mainstay_types::Index;

use crate::log::Log;

/// How appends to a peer are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerState {
    /// One append at a time.
    Probe {
        /// Whether the leader is waiting for a response before it probes again.
        waiting: bool,
    },
    /// Pipelined.
    Replicate,
    /// A snapshot is on its way.
    Snapshot,
}

/// One peer, as its leader sees it.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    matched: Index,
    next: Index,
    state: PeerState,
    window: Window,
    /// Whether a probe has already carried the entries from `next` on. Further probes are then
    /// empty.
    probed: bool,
    /// Entries that this peer needs but that were trimmed from memory, read back from disk.
    pub(crate) backlog: Option<Log>,
    /// Whether the driver is reading the next backlog.
    pub(crate) reading: bool,
    /// Whether the leader has heard from the peer since the last quorum check.
    pub(crate) active: bool,
    /// The latest read round that the peer has acknowledged.
    pub(crate) round: u64,
    /// The highest commit index that the peer can have learned from an append. An append only
    /// commits up to its own last entry.
    pub(crate) commit_sent: Index,
    /// Whether the last periodic heartbeat still awaits its response.
    pub(crate) asked: bool,
    /// Whether to send an append even if there is no new entry.
    pub(crate) needs_append: bool,
}

impl Progress {
    /// Creates the state for a peer that has not responded yet. `next` is the leader's guess.
    pub(crate) fn new(next: Index) -> Self {
        Self {
            matched: Index(0),
            next,
            state: PeerState::Probe { waiting: false },
            window: Window::default(),
            probed: false,
            backlog: None,
            reading: false,
            active: false,
            round: 0,
            commit_sent: Index(0),
            asked: false,
            needs_append: true,
        }
    }

    /// Returns the last index known to be durable at the peer and equal to the leader's.
    pub(crate) fn matched(&self) -> Index {
        self.matched
    }

    /// Returns the next index to send.
    pub(crate) fn next(&self) -> Index {
        self.next
    }

    /// Returns how appends are sent.
    pub(crate) fn state(&self) -> PeerState {
        self.state
    }

    /// Returns the number of unacknowledged appends.
    pub(crate) fn inflight(&self) -> usize {
        self.window.sent.len()
    }

    /// Tells whether an append with entries may go now.
    pub(crate) fn may_send(&self, inflight_max: usize, inflight_bytes_max: u64) -> bool {
        match self.state {
            PeerState::Probe { waiting } => !waiting && !self.probed,
            PeerState::Replicate => {
                let most = inflight_max.min(self.window.earned);
                self.window.sent.len() < most && self.window.bytes < inflight_bytes_max
            }
            PeerState::Snapshot => false,
        }
    }

    /// Tells whether an append without entries may be sent now. A full window does not prevent
    /// that.
    pub(crate) fn may_send_empty(&self) -> bool {
        matches!(self.state, PeerState::Probe { waiting: false } | PeerState::Replicate)
    }

    /// Notes that entries up to `last` were sent.
    pub(crate) fn on_sent(&mut self, last: Index, bytes: u64) {
        match &mut self.state {
            PeerState::Probe { waiting } => {
                *waiting = true;
                self.probed |= last >= self.next;
            }
            PeerState::Replicate => {
                if last >= self.next {
                    self.next = last.next();
                    self.window.push(last, bytes);
                }
            }
            PeerState::Snapshot => unreachable!("nothing is sent beside a snapshot"),
        }
    }

    /// Handles the peer's acknowledgement of the entries up to `matched`. `base` is the index just
    /// before the leader's in-memory log. Returns whether the match index has advanced.
    pub(crate) fn on_accept(&mut self, matched: Index, base: Index) -> bool {
        let news = matched > self.matched;
        self.matched = self.matched.max(matched);
        let freed = self.window.free_to(matched);
        if news {
            self.window.widen(freed.max(1));
        }
        match self.state {
            PeerState::Probe { .. } => self.become_replicate(),
            // A delayed acknowledgement ends the `Snapshot` state only if the peer can now catch up
            // from the in-memory log.
            PeerState::Snapshot if self.matched >= base => self.become_replicate(),
            PeerState::Replicate | PeerState::Snapshot => {
                self.next = self.next.max(self.matched.next());
            }
        }
        news
    }

    /// Handles the peer's rejection of the append that followed index `prev`. `hint` is the last
    /// index at which the logs may agree. Returns `false` if the rejection is stale and was
    /// ignored.
    pub(crate) fn on_reject(&mut self, prev: Index, hint: Index) -> bool {
        match self.state {
            // Ignore a stale rejection: the peer has acknowledged `prev` since.
            PeerState::Probe { .. } | PeerState::Replicate if prev <= self.matched => false,
            PeerState::Replicate => {
                self.become_probe(self.matched.next());
                true
            }
            PeerState::Probe { .. } if self.next != prev.next() => false,
            PeerState::Probe { .. } => {
                let next = hint.next().min(prev.max(Index(1))).max(self.matched.next());
                self.become_probe(next);
                true
            }
            PeerState::Snapshot => false,
        }
    }

    /// Handles a response to a heartbeat. The peer is alive, so the leader may probe it again.
    pub(crate) fn on_heartbeat(&mut self) {
        if let PeerState::Probe { waiting } = &mut self.state {
            *waiting = false;
        }
    }

    /// Returns to one append at a time, because a message was lost.
    pub(crate) fn on_lost(&mut self) {
        if self.state == PeerState::Replicate {
            self.become_probe(self.matched.next());
        }
    }

    /// Begins to wait for a snapshot.
    pub(crate) fn become_snapshot(&mut self) {
        self.window.clear();
        self.backlog = None;
        self.state = PeerState::Snapshot;
    }

    /// Returns to probing after a snapshot transfer. If `ok`, the peer has received the snapshot,
    /// so probing resumes after its last index `at`.
    pub(crate) fn on_snapshot_sent(&mut self, ok: bool, at: Index) {
        if self.state != PeerState::Snapshot {
            return;
        }
        let held = if ok { at.max(self.matched) } else { self.matched };
        self.become_probe(held.next());
        // Wait for the `Accept` that the peer sends after installing the snapshot. If none comes,
        // the next heartbeat response resumes probing.
        self.state = PeerState::Probe { waiting: true };
    }

    /// Notes that the peer is fetching a copy of the state up to `at`, and probes from there.
    /// Earlier entries may be trimmed, so probing them would trigger a needless snapshot.
    pub(crate) fn on_copy(&mut self, at: Index) {
        if matches!(self.state, PeerState::Probe { .. }) && self.next <= at {
            self.become_probe(at.next());
            self.state = PeerState::Probe { waiting: true };
        }
    }

    fn become_probe(&mut self, next: Index) {
        self.window.clear();
        self.window.narrow();
        self.state = PeerState::Probe { waiting: false };
        self.next = next;
        self.probed = false;
        self.needs_append = true;
    }

    fn become_replicate(&mut self) {
        self.window.clear();
        self.state = PeerState::Replicate;
        self.next = self.matched.next();
    }

    /// Asserts the invariants in the module's documentation.
    pub(crate) fn check(&self) {
        assert!(self.matched < self.next, "{:?} matched but {:?} next", self.matched, self.next);
        let sent = &self.window.sent;
        let bytes: u64 = sent.iter().map(|append| append.bytes).sum();
        assert_eq!(bytes, self.window.bytes, "the window's bytes do not add up");
        let outside =
            sent.iter().any(|append| append.last <= self.matched || append.last >= self.next);
        assert!(!outside, "the window {sent:?} leaves {:?}..{:?}", self.matched, self.next);
        assert!(
            sent.is_empty() || self.state == PeerState::Replicate,
            "a window in {:?}",
            self.state
        );
    }
}

/// The appends that are in flight, oldest first.
#[derive(Clone, Debug)]
struct Window {
    sent: VecDeque<InFlight>,
    bytes: u64,
    /// How many appends may be in flight. As in TCP's slow start, it begins at 1 after each probe,
    /// and grows with each acknowledgement.
    earned: usize,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    /// The last entry of the append.
    last: Index,
    bytes: u64,
}

impl Default for Window {
    fn default() -> Self {
        Self { sent: VecDeque::new(), bytes: 0, earned: 1 }
    }
}

impl Window {
    fn push(&mut self, last: Index, bytes: u64) {
        self.sent.push_back(InFlight { last, bytes });
        self.bytes += bytes;
    }

    /// Removes the appends that have arrived and returns their number.
    fn free_to(&mut self, matched: Index) -> usize {
        let before = self.sent.len();
        while self.sent.front().is_some_and(|append| append.last <= matched) {
            self.free_one();
        }
        before - self.sent.len()
    }

    fn widen(&mut self, by: usize) {
        self.earned = self.earned.saturating_add(by);
    }

    fn narrow(&mut self) {
        self.earned = 1;
    }

    fn free_one(&mut self) {
        if let Some(append) = self.sent.pop_front() {
            self.bytes -= append.bytes;
        }
    }

    fn clear(&mut self) {
        self.sent.clear();
        self.bytes = 0;
    }
}
