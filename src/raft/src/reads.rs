//! Reads that write nothing to the log (Ongaro 2014, §6.4). A leader that has committed an entry of
//! its term knows the commit index. If a quorum still follows this leader *after* the read began,
//! no other leader has committed anything. A machine that has applied the commit index may then
//! serve the read.
//!
//! All reads that wait when the driver asks for work share one *round*. Heartbeats contain the
//! number of the round, and their responses return it. A response to a round also confirms every
//! earlier round.
//!
//! - The number of a round is used only once between two starts of the node, and responses from
//!   other terms are dropped earlier. So a response never confirms a round that began after it.
//! - A follower numbers its requests to the leader, beginning with a random number. So a late
//!   response never matches a request from after a restart or to another leader.
//! - Waiting rounds are ordered by number, and their indexes never decrease.

use std::collections::{BTreeMap, VecDeque};

use mainstay_types::{Index, NodeId};

use super::input::ReadId;

/// The origin of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Asker {
    /// A client of this node.
    Local(ReadId),
    /// A follower.
    Peer {
        /// The follower.
        from: NodeId,
        /// The id of the follower's ReadIndex request.
        forward: u64,
    },
}

/// The reads that share one round of heartbeats. `index` is the commit index when the round began.
#[derive(Clone, Debug)]
struct Round {
    number: u64,
    index: Index,
    askers: Vec<Asker>,
}

/// The reads that share one ReadIndex request from this follower to the leader.
#[derive(Clone, Debug)]
struct Forward {
    reads: Vec<ReadId>,
    age_ticks: u32,
}

/// The reads that a node has not completed yet, as leader or as follower.
#[derive(Clone, Debug)]
pub(crate) struct Reads {
    /// As leader: reads that arrived after the last round began.
    waiting: Vec<Asker>,
    rounds: VecDeque<Round>,
    round: u64,
    /// As follower: reads that arrived after the last ReadIndex request to the leader.
    unasked: Vec<ReadId>,
    asked: BTreeMap<u64, Forward>,
    next_forward: u64,
}

impl Reads {
    /// Creates an empty state. `first_forward` is the id of the first ReadIndex request. It must be
    /// random, so that ids do not repeat after a restart.
    pub(crate) fn new(first_forward: u64) -> Self {
        Self {
            waiting: Vec::new(),
            rounds: VecDeque::new(),
            round: 0,
            unasked: Vec::new(),
            asked: BTreeMap::new(),
            next_forward: first_forward,
        }
    }

    /// Returns the number of the latest round.
    pub(crate) fn round(&self) -> u64 {
        self.round
    }

    /// Leader: adds a read to the next round.
    pub(crate) fn wait(&mut self, asker: Asker) {
        self.waiting.push(asker);
    }

    /// Leader: begins a round of heartbeats for all waiting reads, with `commit` as their read
    /// index. Returns the round's number, or `None` if no read waits.
    pub(crate) fn begin_round(&mut self, commit: Index) -> Option<u64> {
        if self.waiting.is_empty() {
            return None;
        }
        self.round += 1;
        let askers = std::mem::take(&mut self.waiting);
        self.rounds.push_back(Round { number: self.round, index: commit, askers });
        Some(self.round)
    }

    /// Leader: takes the reads of the confirmed rounds up to number `upto`, each with its read
    /// index.
    pub(crate) fn confirmed(&mut self, upto: u64) -> Vec<(Index, Asker)> {
        let mut responses = Vec::new();
        while self.rounds.front().is_some_and(|round| round.number <= upto) {
            let round = self.rounds.pop_front().expect("there is a first one");
            responses.extend(round.askers.into_iter().map(|asker| (round.index, asker)));
        }
        responses
    }

    /// Leader: tells whether a round waits for responses.
    pub(crate) fn has_rounds(&self) -> bool {
        !self.rounds.is_empty()
    }

    /// Follower: adds a read to the next ReadIndex request.
    pub(crate) fn ask(&mut self, id: ReadId) {
        self.unasked.push(id);
    }

    /// Follower: groups all new reads into one ReadIndex request, and returns its id.
    pub(crate) fn begin_forward(&mut self) -> Option<u64> {
        if self.unasked.is_empty() {
            return None;
        }
        let forward = self.next_forward;
        self.next_forward = self.next_forward.wrapping_add(1);
        let reads = std::mem::take(&mut self.unasked);
        self.asked.insert(forward, Forward { reads, age_ticks: 0 });
        Some(forward)
    }

    /// Follower: takes the reads whose request got a response.
    pub(crate) fn responded(&mut self, forward: u64) -> Vec<ReadId> {
        self.asked.remove(&forward).map_or_else(Vec::new, |forward| forward.reads)
    }

    /// Follower: counts a tick and takes the reads whose request got no response within `limit`
    /// ticks.
    pub(crate) fn tick(&mut self, limit: u32) -> Vec<ReadId> {
        let mut expired = Vec::new();
        self.asked.retain(|_, forward| {
            forward.age_ticks += 1;
            let keep = forward.age_ticks < limit;
            if !keep {
                expired.append(&mut forward.reads);
            }
            keep
        });
        expired
    }

    /// Takes all reads, because the leader has changed. The round counter is not reset.
    pub(crate) fn abandon(&mut self) -> Vec<Asker> {
        let mut all = std::mem::take(&mut self.waiting);
        all.extend(self.rounds.drain(..).flat_map(|round| round.askers));
        let asked = std::mem::take(&mut self.asked).into_values().flat_map(|f| f.reads);
        all.extend(asked.map(Asker::Local));
        all.extend(self.unasked.drain(..).map(Asker::Local));
        all
    }

    /// Asserts the invariants in the module's documentation.
    pub(crate) fn check(&self) {
        for (a, b) in self.rounds.iter().zip(self.rounds.iter().skip(1)) {
            assert!(a.number < b.number && a.index <= b.index, "rounds out of order");
        }
        assert!(self.rounds.back().is_none_or(|last| last.number <= self.round), "a round to come");
    }
}
