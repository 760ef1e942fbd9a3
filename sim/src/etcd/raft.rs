//! A small model of Raft, which only knows what a member of etcd writes to its disk.
//!
//! There are no messages. A step moves the result of a whole exchange from one member to another,
//! for example an election or a part of the leader's log. The seed decides which members hear of
//! it. So the logs, terms and votes that are left are those of a real history, with members that
//! lag and with entries that nobody committed.
//!
//! Invariants, which the model asserts:
//! - A term has one leader.
//! - A committed entry never changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::state::Request;
use crate::runtime::rng::Rng;

/// An entry of the log.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The term of the leader that made it.
    pub term: u64,
    /// The request in it.
    pub request: Arc<Request>,
}

impl Entry {
    fn is(&self, other: &Self) -> bool {
        self.term == other.term && Arc::ptr_eq(&self.request, &other.request)
    }
}

/// The term, vote and commit index that etcd stores beside its entries. The vote is 0 if there is
/// none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Hard {
    /// The latest term.
    pub term: u64,
    /// The candidate that got the member's vote in that term.
    pub vote: u64,
    /// An index that is committed.
    pub commit: u64,
}

/// A record of the write-ahead log, in the order of writing.
#[derive(Clone, Debug)]
pub(crate) enum Record {
    /// An entry with its index.
    Entry(u64, Entry),
    /// The term, the vote and the commit index.
    Hard(Hard),
    /// The member saved a snapshot of its state at this index.
    Snapshot(u64),
    /// The next segment begins.
    Cut,
}

/// A member of the group.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    /// Its id.
    pub id: u64,
    /// Its entries, from index 1.
    pub log: Vec<Entry>,
    /// The hard state on its disk.
    pub hard: Hard,
    /// Everything that it wrote.
    pub records: Vec<Record>,
    is_up: bool,
}

/// Returns the number of entries.
pub(crate) fn len(log: &[Entry]) -> u64 {
    log.len() as u64
}

/// Returns the entries up to an index.
pub(crate) fn upto(log: &[Entry], index: u64) -> &[Entry] {
    &log[..usize::try_from(index).expect("logs are short")]
}

impl Peer {
    fn new(id: u64, first: &[Entry]) -> Self {
        let hard = Hard { term: 1, vote: 0, commit: len(first) };
        let mut peer =
            Self { id, log: Vec::new(), hard: Hard::default(), records: Vec::new(), is_up: true };
        first.iter().for_each(|entry| peer.append(entry));
        peer.save(hard);
        peer
    }

    fn append(&mut self, entry: &Entry) {
        self.log.push(entry.clone());
        self.records.push(Record::Entry(len(&self.log), entry.clone()));
    }

    fn save(&mut self, hard: Hard) {
        if hard != self.hard {
            self.hard = hard;
            self.records.push(Record::Hard(hard));
        }
    }

    /// Returns the position of the last entry, as elections compare it.
    fn last(&self) -> (u64, u64) {
        (self.log.last().map_or(0, |entry| entry.term), len(&self.log))
    }
}

/// A group of members.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    /// The members.
    pub peers: Vec<Peer>,
    /// Everything that was ever committed.
    pub committed: Vec<Entry>,
    /// The leader of each term that had one.
    pub leaders: BTreeMap<u64, u64>,
    leader: Option<usize>,
    /// For each member, how much of the leader's log it has acknowledged.
    matched: Vec<u64>,
}

impl Group {
    /// Bootstraps a group. Each member begins with the same entries.
    pub(crate) fn new(ids: &[u64], first: &[Entry]) -> Self {
        let peers = ids.iter().map(|id| Peer::new(*id, first)).collect();
        let (committed, matched) = (first.to_vec(), vec![0; ids.len()]);
        Self { peers, committed, leaders: BTreeMap::new(), leader: None, matched }
    }

    fn up(&self) -> Vec<usize> {
        (0..self.peers.len()).filter(|i| self.peers[*i].is_up).collect()
    }

    /// Ends a member for ever.
    pub(crate) fn stop(&mut self, i: usize) {
        self.peers[i].is_up = false;
        self.leader = self.leader.filter(|leader| *leader != i);
    }

    /// A member campaigns. Some of the others may not hear of it.
    pub(crate) fn elect(&mut self, rng: &mut Rng) {
        let up = self.up();
        let candidate = *rng.pick(&up);
        let id = self.peers[candidate].id;
        let term = self.peers[candidate].hard.term + 1;
        let last = self.peers[candidate].last();
        let hard = self.peers[candidate].hard;
        self.peers[candidate].save(Hard { term, vote: id, ..hard });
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
            peer.save(Hard { term, vote, ..peer.hard });
        }
        self.leader = None;
        if votes * 2 > self.peers.len() {
            self.leader = Some(candidate);
            let before = self.leaders.insert(term, id);
            assert!(before.is_none(), "the model has two leaders in term {term}");
            self.matched.fill(0);
            self.propose(Arc::new(Request::Nothing));
        }
    }

    /// The leader appends a request to its log. Returns whether there is a leader.
    pub(crate) fn propose(&mut self, request: Arc<Request>) -> bool {
        let Some(leader) = self.leader else { return false };
        let peer = &mut self.peers[leader];
        let term = peer.hard.term;
        peer.append(&Entry { term, request });
        self.matched[leader] = len(&peer.log);
        true
    }

    /// A member gets a part of the leader's log, and acknowledges it.
    pub(crate) fn replicate(&mut self, to: usize, end: u64) {
        let Some(leader) = self.leader.filter(|leader| *leader != to) else { return };
        let (log, own) = (self.peers[leader].log.clone(), self.peers[leader].hard);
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
        peer.save(Hard { term: own.term, vote, commit });
        self.matched[to] = self.matched[to].max(len(sent));
        self.settle();
    }

    /// The leader commits what a majority has.
    fn settle(&mut self) {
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
        peer.save(Hard { commit: index, ..peer.hard });
    }

    /// Brings all running members to the same log, of which everything is committed.
    pub(crate) fn agree(&mut self, rng: &mut Rng) {
        loop {
            while self.leader.is_none() {
                self.elect(rng);
            }
            // The second round tells the members what the first one has committed.
            for _ in 0..2 {
                for i in self.up() {
                    self.replicate(i, u64::MAX);
                }
            }
            let all = len(&self.committed);
            if self
                .up()
                .iter()
                .all(|i| self.peers[*i].hard.commit == all && len(&self.peers[*i].log) == all)
            {
                return;
            }
        }
    }

    /// One random step of the running members.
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
