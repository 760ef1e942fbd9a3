//! Gathers a member's facts, lets the real core decide, and carries out the step like the server.

use std::cell::Cell;
use std::time::Duration;

use mainstay_identity::{
    Address, Application, CASES, Case, Commit, Decision, EMPTY_ORIGIN, Finding, Grant, Order,
    Report, Step, decide_with, grant,
};
use mainstay_types::{ClusterId, HistoryName, NodeId, StoreId, Term};

use crate::log::{Hosts, Log, Op, Writes, each, founder, host_of};
use crate::promises::Verdict;
use crate::world::{ALL, Directory, Files, Stage, TOKEN, World, address, cluster_id};

/// The rules that the members obey: the real ones, or a mutant.
pub(crate) struct Rules {
    pub(crate) cases: Vec<Case>,
    /// Falsifies what the leader has observed, which disables a condition of `grant`.
    pub(crate) tamper: fn(&mut Application<'_>),
    /// The rows of `cases` that have matched, one bit each, and the bit `GRANT`.
    pub(crate) used: Cell<u64>,
    /// The label of the row that has matched last.
    pub(crate) label: Cell<&'static str>,
}

pub(crate) const GRANT: usize = CASES.len();

impl Rules {
    pub(crate) fn real() -> Self {
        Self { cases: CASES.to_vec(), tamper: |_| {}, used: Cell::new(0), label: Cell::new("") }
    }

    fn note(&self, row: usize) {
        self.used.set(self.used.get() | 1 << row);
    }
}

impl World {
    /// Returns the world after one decision of `host`, or `None` if the member just keeps running
    /// or waiting. With `is_late`, all its timers have expired.
    pub(crate) fn decide(
        &self,
        rules: &Rules,
        host: usize,
        is_late: bool,
    ) -> Verdict<Option<Self>> {
        let process = &self.hosts[host].process;
        let has_timers = process.clock != Default::default();
        if matches!(process.stage, Stage::Stopped | Stage::Reading) || (is_late && !has_timers) {
            return Ok(None);
        }
        // As in the server, a running member decides only if some peer does not follow its leader.
        let peers = self.peers(host);
        let is_running = self.is_running(host);
        let agrees = |peer: &usize| self.hosts[*peer].process.leader == process.leader;
        let is_calm = process.leader.is_some() && peers.iter().all(agrees) && !has_timers;
        if is_running && is_calm && self.stranger.is_none() {
            return Ok(None);
        }
        let reports = Vec::from_iter(peers.iter().map(|it| self.report(*it)));
        let own = self.report(host);
        let settings = self.settings(host, !peers.is_empty());
        let mut clock = process.clock.clone();
        clock.now = Duration::from_secs(if is_late { 3600 } else { 0 });
        let decision = decide_with(&rules.cases, &own, &settings, &reports, &mut clock);
        let Case { label, step, .. } = *decision.case;
        rules.note(rules.cases.iter().position(|it| it.label == label).expect("a row"));
        rules.label.set(label);
        self.check_step(host, &peers, &decision)?;
        self.check_stranger(rules, host, &reports, &clock, step)?;

        let is_obeyed = !is_running || matches!(step, Step::Retire | Step::Halt);
        if !is_obeyed && (is_late || clock == process.clock) {
            return Ok(None);
        }
        let mut next = self.clone();
        if !is_late {
            next.hosts[host].process.clock = clock;
        }
        if is_running && is_obeyed {
            next.restart(host, Stage::Deciding);
        } else if !is_running {
            next.hosts[host].process.stage = Stage::Deciding;
            next.remember(host, &decision);
        }
        if is_obeyed {
            next.carry_out(rules, host, &own, &decision)?;
        }
        Ok(Some(next))
    }

    fn remember(&mut self, host: usize, decision: &Decision<'_>) {
        let peer = decision.facts.peer;
        let mut notes = self.notes(host);
        notes.learn(peer);
        self.hosts[host].process.is_misplaced = notes.is_misplaced;
        if peer.remembers_member() && decision.facts.holds.is_fresh() {
            self.note(host, Finding::Blank);
        }
    }

    fn note(&mut self, host: usize, finding: Finding) {
        let dir = &mut self.hosts[host].dir;
        dir.finding = dir.finding.max(Some(finding));
    }

    /// A step whose inputs are missing does nothing. Only a mutant takes such a step.
    fn carry_out(
        &mut self,
        rules: &Rules,
        host: usize,
        own: &Report,
        decision: &Decision<'_>,
    ) -> Verdict {
        let flags = self.hosts[host].flags;
        match (decision.case.step, decision.peer) {
            (Step::Open, _) => return self.open(host, decision),
            (Step::Bootstrap, _) => {
                let is_wrong = (flags.token, flags.listed) != (TOKEN, ALL);
                self.truth.has_begun_again |= is_wrong || self.truth.acknowledged != 0;
                self.truth.is_overruled |= flags.listed != ALL;
                let files = self.found(host, flags.token, flags.listed, 0);
                self.create(host, files, Some(EMPTY_ORIGIN), false);
            }
            (Step::Join, Some(peer)) => {
                if let Some(seat) = peer.seat_at(&own.peer_urls) {
                    let files = empty(peer.cluster, seat.id, StoreId(self.draw(host)));
                    self.create(host, files, peer.origin, peer.contains(own));
                }
            }
            (Step::Rejoin, Some(peer)) if peer.leads() => {
                return self.rejoin(rules, host, own, peer);
            }
            (Step::Rebuild, _) => self.rebuild(host, &decision.sources),
            (Step::ClearFork, _) => self.hosts[host].dir.finding = None,
            (Step::ClearOrder, _) => self.hosts[host].dir.order = None,
            (Step::Retire, _) => self.note(host, Finding::LostPromises),
            (Step::Halt, _) => self.note(host, Finding::Forked),
            (Step::Lead, _) => self.lead(host, own),
            (Step::Refuse(_), _) => self.restart(host, Stage::Failing),
            (Step::Join | Step::Rejoin | Step::Wait(_), _) => {}
        }
        Ok(())
    }

    fn open(&mut self, host: usize, decision: &Decision<'_>) -> Verdict {
        self.hosts[host].dir.finding = None;
        if self.readable(host).is_none_or(|it| it.is_log_damaged) {
            return Ok(());
        }
        self.restart(host, Stage::Running);
        for Commit { peer, .. } in &decision.commits {
            self.note_commit(host, self.route(host_of(&peer.url)));
        }
        let own = self.files(host).member;
        let voters = self.files(host).log.members.seats.iter().filter(|it| !it.is_learner);
        let abandoned = Vec::from_iter(voters.map(|it| it.id).filter(|id| *id != own));
        let members = &self.files(host).log.members;
        let has_company = members.seat(own).is_some() && members.seats.len() > 1;
        if self.hosts[host].flags.is_forced && has_company {
            self.take_over(host, |_, id| Op::Remove(id));
            if !abandoned.is_empty() {
                self.hosts[host].dir.abandoned = abandoned;
            }
        }
        Ok(())
    }

    /// Returns the files of a bootstrap, or of a restore of `writes`.
    pub(crate) fn found(&mut self, host: usize, token: u64, hosts: Hosts, writes: Writes) -> Files {
        let log = Log::default().with(Term(1), Op::Found { token, hosts, writes });
        let member = founder(token, address(host));
        let store = StoreId(self.draw(host));
        let applied = log.clone();
        Files { term: Term(1), log, applied, ..empty(cluster_id(token, hosts), member, store) }
    }

    /// Quarantines the old files, and runs a new member with `files`.
    fn create(&mut self, host: usize, files: Files, origin: Option<HistoryName>, is_proved: bool) {
        let old = std::mem::take(&mut self.hosts[host].dir);
        let writes = old.files.map_or(0, |it| it.writes());
        let (contained, unproved) = if is_proved { (writes, 0) } else { (0, writes) };
        // The proof for the files of an unfinished repair was about a history that may be gone.
        let kept = old.kept | old.contained | unproved;
        self.hosts[host].dir =
            Directory { files: Some(files), origin, kept, contained, ..Directory::default() };
        self.restart(host, Stage::Running);
        self.hosts[host].process.is_new = true;
    }

    fn rejoin(&mut self, rules: &Rules, host: usize, own: &Report, peer: &Report) -> Verdict {
        let leader = self.route(host_of(&peer.url));
        let listener = self.route(address(host));
        let seat = peer.seat_at(&own.peer_urls);
        let group = self.group(leader);
        let is_seated = |it: &usize| Some(self.files(*it).member) == seat.map(|it| it.id);
        let heard = each(group).find(is_seated);
        let mut granted = self.clone();
        let mut application = Application {
            name: &own.name,
            seat,
            store: StoreId(granted.draw(host)),
            is_ordered: own.order.is_some(),
            address: match listener {
                _ if listener == host => Address::Applicant,
                _ if self.is_running(listener) && self.responds(listener) => Address::RunningMember,
                _ => Address::Nobody,
            },
            is_heard: heard.is_some(),
            other_voters: self.voters_among(leader, group & !heard.map_or(0, |it| 1 << it)),
        };
        (rules.tamper)(&mut application);
        rules.note(GRANT);
        let old = match (grant(peer, &application), seat) {
            (Grant::Later(_), _) => return Ok(()),
            (Grant::Never(_), _) => {
                self.restart(host, Stage::Failing);
                return Ok(());
            }
            (Grant::Replace, Some(seat)) => seat.id,
            (Grant::Add, None) => {
                let id = NodeId(granted.draw(host));
                granted.commit(leader, Op::Add { id, host: address(host), is_learner: true })?;
                id
            }
            (other, _) => panic!("{other:?} for a new store id and {seat:?}"),
        };
        self.check_grant(host, heard)?;
        let wants_vote = own.order.is_some() || self.hosts[host].flags.intent.wants_promotion();
        let promote = wants_vote && seat.is_none_or(|it| it.name.is_empty());
        let new = NodeId(granted.draw(host));
        let store = application.store;
        granted.commit(leader, Op::Replace { old, new, store, promote })?;
        granted.create(host, empty(peer.cluster, new, store), peer.origin, peer.contains(own));
        *self = granted;
        Ok(())
    }

    /// Copies the store of the first source that has one. The log stays if it reaches that far.
    fn rebuild(&mut self, host: usize, sources: &[&Report]) {
        let copies = sources.iter().map(|it| self.files(self.route(host_of(&it.url))));
        let Some(copy) = copies.map(|it| it.applied.clone()).find(|it| it.last.index.0 > 0) else {
            return;
        };
        let Some(files) = &mut self.hosts[host].dir.files else { return };
        files.is_store_damaged = false;
        if !files.log.begins_with(&copy) {
            files.log = copy.clone();
            files.term = files.term.max(copy.last.term);
        }
        if !files.applied.begins_with(&copy) {
            files.applied = copy;
        }
        self.hosts[host].dir.finding.take_if(|it| *it != Finding::LostPromises);
    }

    fn lead(&mut self, host: usize, own: &Report) {
        let origin = match own.order {
            Some(Order::Lead { origin, .. }) => origin,
            _ => HistoryName(self.draw(host)),
        };
        self.truth.has_begun_again = true;
        self.truth.harmed = ALL;
        if own.seat(own.member).is_none() {
            let files = self.found(host, origin.0, 1 << address(host), 0);
            return self.create(host, files, Some(origin), false);
        }
        let files = self.files_mut(host);
        if std::mem::take(&mut files.is_log_damaged) {
            files.log = files.applied.clone();
            files.term = files.applied.last.term;
        }
        self.take_over(host, |world, old| {
            let new = NodeId(world.draw(host));
            let store = StoreId(world.draw(host));
            Op::Replace { old, new, store, promote: false }
        });
        let dir = &mut self.hosts[host].dir;
        dir.origin = Some(origin);
        dir.order = None;
        dir.finding = None;
    }

    /// Commits the whole log, and makes the member the only voter.
    fn take_over(&mut self, host: usize, dismiss: impl Fn(&mut Self, NodeId) -> Op) {
        let Files { member, term, mut log, .. } = self.files(host).clone();
        let members = log.members.clone();
        let term = term.next();
        if members.seat(member).is_none() {
            return;
        }
        log = log.with(term, Op::Name(HistoryName(self.draw(host))));
        log = log.with(term, Op::Promote(member));
        for other in members.seats.iter().filter(|it| it.id != member) {
            log = log.with(term, dismiss(self, other.id));
        }
        let files = self.files_mut(host);
        files.term = term;
        files.applied = log.clone();
        files.log = log;
    }
}

fn empty(cluster: ClusterId, member: NodeId, store: StoreId) -> Files {
    Files { cluster, member, store, ..Files::default() }
}
