//! A small Raft model that tracks only what an etcd member writes to disk.
//!
//! There are no messages: each step applies the outcome of a whole exchange, such as an election or
//! the replication of part of the leader's log, and the seed decides which members take part. The
//! resulting logs, terms and votes are ones that real Raft could produce, including lagging members
//! and uncommitted entries.
//!
//! The model asserts that each term has at most one leader, and that committed entries never
//! change.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::state::Request;
use crate::runtime::rng::Rng;

#[derive(Clone, Debug)]
pub struct Entry {
    pub term: u64,
    pub request: Arc<Request>,
}

impl Entry {
    fn is(&self, other: &Self) -> bool {
        self.term == other.term && Arc::ptr_eq(&self.request, &other.request)
    }
}

/// etcd's `HardState`. A `vote` of 0 means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HardState {
    pub term: u64,
    pub vote: u64,
    pub commit: u64,
}

/// A record in etcd's write-ahead log.
#[derive(Clone, Debug)]
pub(crate) enum Record {
    /// An entry with its index.
    Entry(u64, Entry),
    HardState(HardState),
    /// The member saved a snapshot of its state at this index.
    Snapshot(u64),
    /// The WAL rolls over to a new segment.
    Cut,
}

#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub id: u64,
    /// The current log. Element 0 is index 1.
    pub log: Vec<Entry>,
    pub hard: HardState,
    /// Every WAL record in the order written, including entries that were later overwritten.
    pub records: Vec<Record>,
    is_up: bool,
}

pub(crate) fn len(log: &[Entry]) -> u64 {
    log.len() as u64
}

/// Returns the entries up to and including `index`.
pub(crate) fn upto(log: &[Entry], index: u64) -> &[Entry] {
    &log[..usize::try_from(index).expect("logs are short")]
}

impl Peer {
    fn new(id: u64, first: &[Entry]) -> Self {
        let hard = HardState { term: 1, vote: 0, commit: len(first) };
        let mut peer = Self {
            id,
            log: Vec::new(),
            hard: HardState::default(),
            records: Vec::new(),
            is_up: true,
        };
        first.iter().for_each(|entry| peer.append(entry));
        peer.save(hard);
        peer
    }

    fn append(&mut self, entry: &Entry) {
        self.log.push(entry.clone());
        self.records.push(Record::Entry(len(&self.log), entry.clone()));
    }

    fn save(&mut self, hard: HardState) {
        if hard != self.hard {
            self.hard = hard;
            self.records.push(Record::HardState(hard));
        }
    }

    /// Returns the last entry's `(term, index)`, which orders logs as elections do.
    fn last(&self) -> (u64, u64) {
        (self.log.last().map_or(0, |entry| entry.term), len(&self.log))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub peers: Vec<Peer>,
    /// Everything that was ever committed.
    pub committed: Vec<Entry>,
    /// The leader's id for each term that had one.
    pub leaders: BTreeMap<u64, u64>,
    leader: Option<usize>,
    /// The leader's match index for each member.
    matched: Vec<u64>,
}

impl Group {
    /// Bootstraps a group in which every member starts with the committed entries `first`.
    pub(crate) fn new(ids: &[u64], first: &[Entry]) -> Self {
        let peers = ids.iter().map(|id| Peer::new(*id, first)).collect();
        let committed = first.to_vec();
        let matched = vec![0; ids.len()];
        Self { peers, committed, leaders: BTreeMap::new(), leader: None, matched }
    }

    fn up(&self) -> Vec<usize> {
        (0..self.peers.len()).filter(|i| self.peers[*i].is_up).collect()
    }

    pub(crate) fn set_up(&mut self, i: usize, is_up: bool) {
        self.peers[i].is_up = is_up;
        self.leader = self.leader.filter(|leader| is_up || *leader != i);
    }

    /// Makes a random member campaign. Each other member misses the request with probability 0.15.
    pub(crate) fn elect(&mut self, rng: &mut Rng) {
        let up = self.up();
        let candidate = *rng.pick(&up);
        let id = self.peers[candidate].id;
        let term = self.peers[candidate].hard.term + 1;
        let last = self.peers[candidate].last();
        let hard = self.peers[candidate].hard;
        self.peers[candidate].save(HardState { term, vote: id, ..hard });
        let mut votes = 1;
        for i in up.into_iter().filter(|i| *i != candidate) {
            let peer = &mut self.peers[i];
            if peer.hard.term > term || rng.chance(150_000) {
                continue;
            }
            let vote = if peer.hard.term == term { peer.hard.vote } else { 0 };
            let agrees = (vote == 0 || vote == id) && peer.last() <= last;
            votes += usize::from(agrees);
            let vote = if agrees { id } else { vote };
            peer.save(HardState { term, vote, ..peer.hard });
        }
        self.leader = None;
        if votes * 2 > self.peers.len() {
            self.leader = Some(candidate);
            let before = self.leaders.insert(term, id);
            assert!(before.is_none(), "the model has two leaders in term {term}");
            self.matched.fill(0);
            self.propose(Arc::new(Request::Noop));
        }
    }

    /// Appends `request` to the leader's log. Returns `false` if there is no leader.
    pub(crate) fn propose(&mut self, request: Arc<Request>) -> bool {
        let Some(leader) = self.leader else { return false };
        let peer = &mut self.peers[leader];
        let term = peer.hard.term;
        peer.append(&Entry { term, request });
        self.matched[leader] = len(&peer.log);
        true
    }

    /// Replicates the leader's log up to index `end` to member `to`, and commits what that allows.
    pub(crate) fn replicate(&mut self, to: usize, end: u64) {
        let Some(leader) = self.leader.filter(|leader| *leader != to) else { return };
        let log = self.peers[leader].log.clone();
        let own = self.peers[leader].hard;
        let peer = &mut self.peers[to];
        if peer.hard.term > own.term {
            self.leader = None;
            return;
        }
        let sent = upto(&log, end.min(len(&log)));
        let same = peer.log.iter().zip(sent).take_while(|(a, b)| a.is(b)).count();
        if same < sent.len() {
            peer.log.truncate(same);
            sent[same..].iter().for_each(|entry| peer.append(entry));
        }
        let vote = if peer.hard.term == own.term { peer.hard.vote } else { 0 };
        let commit = peer.hard.commit.max(own.commit.min(len(sent)));
        peer.save(HardState { term: own.term, vote, commit });
        self.matched[to] = self.matched[to].max(len(sent));
        self.advance_commit();
    }

    /// Advances the leader's commit index to the majority's match index, if that entry is from its
    /// term.
    fn advance_commit(&mut self) {
        let Some(leader) = self.leader else { return };
        let mut matched = self.matched.clone();
        matched.sort_unstable();
        let index = matched[(matched.len() - 1) / 2];
        let peer = &mut self.peers[leader];
        let entries = upto(&peer.log, index);
        if index <= peer.hard.commit
            || entries.last().is_none_or(|last| last.term != peer.hard.term)
        {
            return;
        }
        let common = self.committed.len().min(entries.len());
        assert!(
            self.committed.iter().zip(entries).all(|(a, b)| a.is(b)),
            "the model lost one of the first {common} committed entries"
        );
        if entries.len() > self.committed.len() {
            self.committed = entries.to_vec();
        }
        peer.save(HardState { commit: index, ..peer.hard });
    }

    /// Elects and replicates until all running members have the same, fully committed log.
    pub(crate) fn converge(&mut self, rng: &mut Rng) {
        loop {
            while self.leader.is_none() {
                self.elect(rng);
            }
            // The second round propagates the commit index that the first one advanced.
            for _ in 0..2 {
                for i in self.up() {
                    self.replicate(i, u64::MAX);
                }
            }
            let all = len(&self.committed);
            if self.leader.is_some()
                && self
                    .up()
                    .iter()
                    .all(|i| self.peers[*i].hard.commit == all && len(&self.peers[*i].log) == all)
            {
                return;
            }
        }
    }

    /// Takes one random step: a proposal, a replication, an election, a segment rollover or a
    /// snapshot.
    pub(crate) fn step(&mut self, rng: &mut Rng, request: impl FnOnce(&mut Rng) -> Request) {
        let up = self.up();
        let i = *rng.pick(&up);
        match rng.below(100) {
            _ if self.leader.is_none() => self.elect(rng),
            0..55 => {
                let request = Arc::new(request(rng));
                self.propose(request);
            }
            55..93 => {
                let last = self.leader.map_or(0, |leader| len(&self.peers[leader].log));
                let end = if rng.chance(700_000) { last } else { rng.between(1, last) };
                self.replicate(i, end);
            }
            93..95 => self.elect(rng),
            95..98 => self.peers[i].records.push(Record::Cut),
            _ => {
                let index = self.peers[i].hard.commit;
                self.peers[i].records.push(Record::Snapshot(index));
            }
        }
    }
}
