//! Raft, reduced to atomic steps. An election or an append reaches all connected members in one
//! step, so logs differ only through stops, partitions and the operator's mistakes.

use mainstay_identity::Comparison;
use mainstay_types::{HistoryName, LogPosition};

use crate::log::{Hosts, Op, each};
use crate::promises::{Verdict, ensure};
use crate::world::{SPARE, Stage, World, address};

impl World {
    /// Mirrors the handshake: does the member on `host` accept messages from the one on `peer`?
    fn admits(&self, host: usize, peer: usize) -> bool {
        let own = self.files(host);
        let other = self.files(peer);
        let bound = own.applied.members.seat(other.member).and_then(|it| it.store);
        let expected = other.applied.members.seat(own.member).and_then(|it| it.store);
        let has_forked = || {
            let histories = own.history(true).zip(other.history(true));
            histories.is_some_and(|(a, b)| matches!(a.compare(&b), Comparison::Forked { .. }))
        };
        own.cluster == other.cluster
            && !own.applied.members.removed.contains(&other.member)
            && bound.is_none_or(|it| it == other.store)
            && (bound.or(expected).is_some() || self.have_same_origin(host, peer))
            && !self.knows_rollback(host, peer)
            && !(own.log.diverges_from(&other.log) && has_forked())
    }

    fn have_same_origin(&self, host: usize, peer: usize) -> bool {
        self.hosts[host].dir.origin.zip(self.hosts[peer].dir.origin).is_none_or(|(a, b)| a == b)
    }

    /// Whether `host` has a watermark that the log on `peer` does not reach.
    pub(crate) fn knows_rollback(&self, host: usize, peer: usize) -> bool {
        let files = self.files(peer);
        let known = &self.hosts[host].process.watermarks;
        known.iter().any(|(store, index)| *store == files.store && *index > files.log.last.index)
    }

    /// Whether Raft on `host` sends to the member on `peer`. Rerouting leaves open streams alone.
    fn dials(&self, host: usize, peer: usize) -> bool {
        let seat = self.files(host).applied.members.at(address(peer));
        seat.is_some_and(|it| it.id == self.files(peer).member)
    }

    fn connects(&self, host: usize, peer: usize) -> bool {
        let is_open = self.hosts[host].process.links & (1 << peer) != 0
            && self.hosts[peer].process.links & (1 << host) != 0;
        let is_up = |it| {
            self.is_running(it) && self.responds(it) && (is_open || self.route(address(it)) == it)
        };
        is_up(host)
            && is_up(peer)
            && (self.dials(host, peer) || self.dials(peer, host))
            && self.admits(host, peer)
            && self.admits(peer, host)
    }

    /// Returns `host` and the connected members that it lists.
    pub(crate) fn group(&self, host: usize) -> Hosts {
        let listed = each(self.hosts[host].process.links).filter(|it| self.dials(host, *it));
        listed.fold(1 << host, |group, it| group | 1 << it)
    }

    pub(crate) fn voters_among(&self, host: usize, hosts: Hosts) -> usize {
        let members = &self.files(host).applied.members;
        each(hosts).filter(|it| members.is_voter(self.files(*it).member)).count()
    }

    pub(crate) fn is_quorum(&self, host: usize, hosts: Hosts) -> bool {
        self.voters_among(host, hosts) > self.files(host).applied.members.voters() / 2
    }

    /// Whether the member's own list, or a peer that it dials, says that it was removed.
    pub(crate) fn is_told_removed(&self, host: usize) -> bool {
        let own = self.files(host);
        let says_so = |peer| {
            let members = &self.files(peer).applied.members;
            members.removed.contains(&own.member) && !members.is_replaced(own.member)
        };
        let is_dialled = |peer| {
            self.is_running(peer)
                && self.responds(peer)
                && self.files(peer).cluster == own.cluster
                && self.dials(host, peer)
                && match own.applied.members.at(peer).and_then(|it| it.store) {
                    Some(expected) => expected == self.files(peer).store,
                    None => self.have_same_origin(host, peer),
                }
        };
        says_so(host) || (self.responds(host) && (0..SPARE).any(|it| is_dialled(it) && says_so(it)))
    }

    /// Brings connections, leadership and replication up to date. It follows each event.
    pub(crate) fn propagate(&mut self) -> Verdict {
        for host in 0..4 {
            if self.is_running(host) && self.is_told_removed(host) {
                self.restart(host, Stage::Failing);
            }
        }
        for (host, peer) in [(0, 1), (0, 2), (1, 2), (0, 3), (1, 3)] {
            let connects = self.connects(host, peer);
            let is_open = |a: usize, b: usize| self.hosts[a].process.links & (1 << b) != 0;
            let is_new = connects && !(is_open(host, peer) && is_open(peer, host));
            for (host, peer) in [(host, peer), (peer, host)] {
                if is_new {
                    self.note_commit(host, peer);
                }
                let links = &mut self.hosts[host].process.links;
                *links = (*links & !(1 << peer)) | u8::from(connects) << peer;
            }
        }
        let leaders = Vec::from_iter(self.leaders());
        self.hosts.iter_mut().for_each(|it| it.process.leader = None);
        for leader in leaders {
            let group = self.group(leader);
            let term = each(group).map(|it| self.files(it).term).max().unwrap_or_default();
            if term > self.files(leader).term {
                self.files_mut(leader).term = term;
            } else if self.is_quorum(leader, group) {
                self.replicate(leader, /* tells_commit */ true)?;
            }
        }
        Ok(())
    }

    pub(crate) fn note_commit(&mut self, host: usize, peer: usize) {
        let files = self.files(peer);
        self.hosts[host].process.commits[peer] = (files.member, files.applied.last);
    }

    /// Commits the leader's whole log, and passes the watermarks on.
    fn replicate(&mut self, leader: usize, tells_commit: bool) -> Verdict {
        let group = self.group(leader);
        let log = self.files(leader).log.clone();
        let term = self.files(leader).term;
        let mut marks = Vec::new();
        for host in each(group) {
            let files = self.files_mut(host);
            ensure(log.begins_with(&files.applied), "B: a leader overwrites committed entries")?;
            files.log = log.clone();
            files.term = term;
            if tells_commit || host == leader {
                files.applied = log.clone();
            }
            marks.extend(tells_commit.then_some((files.store, log.last.index)));
            marks.extend(&self.hosts[host].process.watermarks);
        }
        marks.sort_by_key(|(store, index)| (*store, std::cmp::Reverse(*index)));
        marks.dedup_by_key(|(store, _)| *store);
        for host in each(group) {
            let own = self.files(host).store;
            let process = &mut self.hosts[host].process;
            process.watermarks = marks.iter().copied().filter(|(it, _)| *it != own).collect();
            process.leader = Some(leader);
        }
        Ok(())
    }

    fn append(&mut self, leader: usize, op: Op) {
        let files = self.files_mut(leader);
        files.log = files.log.with(files.term, op);
    }

    /// A leader always has a quorum, because `propagate` deposes it otherwise.
    pub(crate) fn commit(&mut self, leader: usize, op: Op) -> Verdict {
        self.append(leader, op);
        self.replicate(leader, /* tells_commit */ true)
    }

    /// Returns the entry that a member must commit before it serves clients.
    fn publication(&self, host: usize) -> Op {
        let files = self.files(host);
        let is_mounted = self.hosts[host].is_mounted;
        Op::Publish { id: files.member, store: files.store, is_mounted }
    }

    /// Acknowledges a new write. Without `tells_commit`, only the leader knows that it has.
    pub(crate) fn write(&mut self, leader: usize, tells_commit: bool) -> Verdict {
        if !std::mem::replace(&mut self.hosts[leader].dir.has_served, true) {
            self.commit(leader, self.publication(leader))?;
        }
        let write = self.truth.acknowledged + 1;
        self.truth.acknowledged |= write;
        self.hosts[leader].process.has_written = true;
        self.append(leader, Op::Write(write));
        self.replicate(leader, tells_commit)
    }

    /// Returns the members that would vote for `host`, if they are a quorum.
    pub(crate) fn electors(&self, host: usize) -> Option<Hosts> {
        let is_free = |it: usize| self.is_running(it) && self.hosts[it].process.leader.is_none();
        let own = self.hosts[host].dir.files.as_ref().filter(|_| is_free(host))?;
        let grants = |voter: &usize| {
            let files = self.files(*voter);
            let commits = &self.hosts[*voter].process.commits;
            let is_lacking = |(id, commit): &(_, LogPosition)| {
                *commit > own.log.last && files.applied.members.seat(*id).is_some()
            };
            is_free(*voter) && own.log.last >= files.log.last && !commits.iter().any(is_lacking)
        };
        let electors = each(self.group(host)).filter(grants).fold(0, |all, it| all | 1 << it);
        let stands = own.applied.members.is_voter(own.member) && electors & (1 << host) != 0;
        (stands && self.is_quorum(host, electors)).then_some(electors)
    }

    pub(crate) fn elect(&mut self, host: usize) -> Verdict {
        let term = each(self.group(host)).map(|it| self.files(it).term).max().unwrap_or_default();
        self.files_mut(host).term = term.next();
        let name = HistoryName(self.draw(host));
        self.commit(host, Op::Name(name))?;
        self.check_leader(host)
    }

    /// Returns the leader's next routine entries: its members publish themselves, or else it
    /// promotes one that has rejoined.
    pub(crate) fn chores(&self, leader: usize) -> Vec<Op> {
        let members = &self.files(leader).applied.members;
        let mut publish = Vec::new();
        let mut promote = Vec::new();
        for host in each(self.group(leader)) {
            let id = self.files(host).member;
            if (!self.hosts[host].dir.has_served && !members.rejoining.contains(&id))
                || members.seat(id).is_some_and(|it| it.store.is_none())
            {
                publish.push(self.publication(host));
            } else if members.rejoining.contains(&id) {
                promote = vec![Op::Promote(id)];
            }
        }
        if publish.is_empty() { promote } else { publish }
    }

    /// A member that has published itself has finished its repair, and frees its quarantine.
    pub(crate) fn do_chores(&mut self, leader: usize) -> Verdict {
        for op in self.chores(leader) {
            self.commit(leader, op)?;
            for host in each(self.group(leader)) {
                if matches!(op, Op::Publish { id, .. } if id == self.files(host).member) {
                    self.hosts[host].dir.has_served = true;
                    self.hosts[host].dir.contained = 0;
                }
            }
        }
        Ok(())
    }
}
