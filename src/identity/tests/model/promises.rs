//! The promises in the crate's documentation, checked against what really happened. Each message
//! begins with the letter of its promise.

use mainstay_identity::{
    Choice, Clock, Decision, Holds, Intent, Order, Permit, Plan, Report, Step, Wait, decide_with,
};

use crate::log::{STRANGER_URL, Writes, each, host_of, place, url};
use crate::member::Rules;
use crate::world::{
    ALL, DEFAULT_TOKEN, Directory, Files, Stage, TOKEN, World, address, cluster_id,
};

pub(crate) type Verdict<T = ()> = Result<T, &'static str>;

pub(crate) fn ensure(holds: bool, otherwise: &'static str) -> Verdict {
    if holds { Ok(()) } else { Err(otherwise) }
}

/// What the cluster owes to an operator who has cleaned up.
#[derive(Clone, Copy, Hash)]
pub(crate) struct Debt {
    pub(crate) allows_recover: bool,
    pub(crate) writes: Writes,
}

impl World {
    /// Whether a member may have voted without knowing its earlier promises. Raft can then lose an
    /// entry that no member knows to be committed, and a quorum without a witness can fork.
    fn may_have_forgotten(&self) -> bool {
        self.truth.reverted != 0 || self.truth.is_overruled || self.truth.has_begun_again
    }

    /// Returns the acknowledged writes that the server must not delete from these files.
    fn protected(&self, files: &Files) -> Writes {
        let known = if self.may_have_forgotten() { files.applied.writes } else { !0 };
        files.writes() & known & self.truth.acknowledged
    }

    fn directories(&self) -> impl Iterator<Item = &Directory> {
        self.hosts.iter().flat_map(|it| [&it.dir].into_iter().chain(it.hidden.as_deref()))
    }

    /// Checks an event that the operator has not caused.
    pub(crate) fn check_event(&self, next: &Self) -> Verdict {
        let copies = |world: &Self, of: &dyn Fn(&Files) -> Writes| {
            let of_dir = |it: &Directory| it.files.as_ref().map_or(0, of) | it.kept | it.contained;
            world.directories().fold(0, |all, it| all | of_dir(it)) & self.truth.acknowledged
        };
        let before = copies(self, &|it| self.protected(it));
        let after = copies(next, &Files::writes);
        ensure(before & !after == 0, "B: the server destroys the last copy of a write")?;

        let is_sound = |leader| {
            self.truth.acknowledged & !self.files(leader).log.writes == 0
                && each(self.group(leader)).all(|it| !self.files(it).is_reverted)
        };
        let had_quorum = !self.truth.is_overruled && self.leaders().any(is_sound);
        let has_quorum = || (0..4).any(|it| next.leads(it) || next.electors(it).is_some());
        ensure(!had_quorum || self.truth.is_split || has_quorum(), "A: automation ends a quorum")
    }

    pub(crate) fn check_leader(&mut self, host: usize) -> Verdict {
        let log = &self.files(host).log;
        let files = || self.directories().filter_map(|it| it.files.as_ref());
        let is_split = self.truth.acknowledged & !log.writes != 0
            || files().any(|it| it.applied.last.term.0 > 1 && !log.begins_with(&it.applied));
        self.truth.is_split |= is_split;
        let has_cause = self.may_have_forgotten() || self.truth.acknowledged == 0;
        ensure(!is_split || has_cause, "B: a leader lacks committed entries")
    }

    /// Checks a decision of `host` against the real state of the `peers` that it has reached.
    pub(crate) fn check_step(&self, host: usize, peers: &[usize], it: &Decision<'_>) -> Verdict {
        let machine = &self.hosts[host];
        let flags = machine.flags;
        let step = it.case.step;
        if let Some(order) = machine.dir.order {
            return self.check_obedience(order, step);
        }
        if peers.is_empty() && self.holds(host) == Holds::Everything {
            ensure(step == Step::Open, "A: an intact member stops without a witness")?;
        }
        match step {
            Step::Open if machine.dir.files.is_some() => self.check_open(host, peers, it),
            Step::Bootstrap => self.check_bootstrap(host, peers),
            Step::Lead => Err("B: a member starts a new history without an order"),
            Step::Wait(Wait::TwoHistories) if self.holds(host) == Holds::Fork => {
                let agrees = |peer: &&usize| {
                    let seat = || self.files(**peer).applied.members.at(address(host));
                    self.is_running(**peer)
                        && seat().is_some_and(|it| it.store == Some(self.files(host).store))
                        && self.files(**peer).log.begins_with(&self.files(host).log)
                };
                ensure(
                    peers.iter().filter(agrees).count() < 2,
                    "C: a member waits after a fork has ended",
                )
            }
            Step::Rebuild => ensure(flags.permit == Permit::Allowed, "D: a repair hides its cause"),
            Step::Join | Step::Rejoin => {
                let Some(peer) = it.peer else { return Ok(()) };
                let seat = peer.seat_at(&[url(address(host))]);
                let is_repair = seat.is_some_and(|it| it.has_served);
                let is_permitted = flags.permit == Permit::Allowed && !flags.is_forced;
                ensure(!is_repair || is_permitted, "D: a repair hides its cause")?;
                let is_misplaced =
                    !machine.is_mounted && seat.is_some_and(|it| it.place == place(true));
                ensure(!is_misplaced, "D: a repair hides a missing volume")?;
                ensure(seat.is_some(), "D: a member joins a cluster that does not list it")?;
                let has_run = is_repair
                    || self.readable(host).zip(seat).is_some_and(|(own, seat)| {
                        (own.cluster, own.member) == (peer.cluster, seat.id)
                            && own.applied.last.index.0 > 0
                    });
                ensure(!has_run || step == Step::Rejoin, "B: a member takes an id that has run")?;
                let wants_vote = matches!(flags.intent, Intent::Join | Intent::Unanimous);
                let stays_learner = step == Step::Join && seat.is_some_and(|it| it.is_learner);
                ensure(
                    !(wants_vote && stays_learner),
                    "C: a member never gets the vote that it wants",
                )?;
                let files = self.files(self.route(host_of(&peer.url)));
                let is_own =
                    machine.dir.files.as_ref().is_some_and(|it| it.cluster == files.cluster);
                let is_described = cluster_id(flags.token, flags.listed) == files.cluster
                    || (flags.listed == ALL && [DEFAULT_TOKEN, peer.token].contains(&flags.token));
                let creates = matches!(flags.intent, Intent::New | Intent::Unanimous);
                let has_worked = files.log.last.index.0 > 1 || files.log.writes != 0;
                ensure(
                    creates || has_worked,
                    "D: a joining member helps to create an empty cluster",
                )?;
                ensure(
                    is_own || is_described || !creates || !is_repair,
                    "D: a member joins against its flags",
                )
            }
            _ => Ok(()),
        }
    }

    fn check_obedience(&self, order: Order, step: Step) -> Verdict {
        let Order::Follow { origin, .. } = order else { return Ok(()) };
        let is_cancelled = self.directories().any(|it| it.cancelled == Some(origin));
        let goes_back = matches!(step, Step::Open | Step::ClearOrder);
        ensure(!goes_back || is_cancelled, "B: a member runs against the order of `recover`")?;
        ensure(step != Step::Lead, "B: a member leads without the order to")
    }

    /// Checks that `host` takes the same `step` if the stranger responds too. A blank member may
    /// wait instead, and one whose flags name only itself has to take the word of its callers.
    pub(crate) fn check_stranger(
        &self,
        rules: &Rules,
        host: usize,
        peers: &[Report],
        clock: &Clock,
        step: Step,
    ) -> Verdict {
        let Some(stranger) = self.stranger.as_deref() else { return Ok(()) };
        let own = self.report(host);
        let settings = self.settings(host, !peers.is_empty());
        let peers = [peers, std::slice::from_ref(stranger)].concat();
        let decision = decide_with(&rules.cases, &own, &settings, &peers, &mut clock.clone());

        let waits = own.holds.is_blank() && matches!(decision.case.step, Step::Wait(_));
        let is_same = decision.case.step == step;
        let is_source = decision.sources.iter().any(|it| it.url == STRANGER_URL);
        let is_host = matches!(step, Step::Join | Step::Rejoin)
            && decision.peer.is_some_and(|it| it.url == STRANGER_URL);
        let is_unmoved = waits || (is_same && !is_source && !is_host);
        ensure(is_unmoved || settings.names_only_itself(), "A: a member obeys a stranger")
    }

    /// Checks a plan of `recover` against the real directories.
    pub(crate) fn check_plan(&self, plan: &Plan<'_>, choice: &Choice) -> Verdict {
        let is_stranger = |it: &&Report| it.url == STRANGER_URL;
        let takes_stranger = is_stranger(&plan.chosen) || plan.followers.iter().any(is_stranger);
        ensure(!takes_stranger, "A: `recover` touches another cluster")?;

        let files = |it: &Report| self.hosts[self.route(host_of(&it.url))].dir.files.as_ref();
        if let Some(keep) = &choice.keep {
            let is_kept = plan.chosen.url == *keep || !plan.restarts;
            return ensure(is_kept, "C: `recover` overrules --keep");
        }
        let kept = files(plan.chosen).map_or(0, Files::writes);
        let has_seat = |it: &&&Report| it.seat(it.member).is_some();
        let usable = plan.followers.iter().filter(has_seat).filter_map(|it| files(it));
        let available = usable.fold(0, |all, it| all | self.protected(it));
        ensure(available & !kept == 0, "C: `recover` gives up a write without asking")
    }

    fn check_open(&self, host: usize, peers: &[usize], decision: &Decision<'_>) -> Verdict {
        let own = self.files(host);
        let is_forced = self.hosts[host].flags.is_forced && !self.is_running(host);
        let has_twin = peers.iter().any(|it| address(*it) == address(host));
        // A member that knows of its removal exits. A forced copy is out of its cluster's reach.
        if own.applied.members.removed.contains(&own.member) || (is_forced && has_twin) {
            return Ok(());
        }
        let origin = self.hosts[host].dir.origin;
        let has_quorum = self.has_quorum_with(host, peers);
        for &peer in peers.iter().filter(|it| self.is_running(**it)) {
            let other = self.files(peer);
            let has_leader = self.hosts[peer].process.leader.is_some();
            let lists = |a: &Files, b: &Files| {
                a.applied.members.seat(b.member).is_some_and(|it| it.store == Some(b.store))
            };
            let list_each_other = lists(own, other) && lists(other, own);
            if is_forced {
                ensure(
                    !(list_each_other && has_leader),
                    "B: a member forces its way out of a quorum",
                )?;
                continue;
            }
            ensure(other.store != own.store, "B: a member runs twice")?;
            let is_replaced = other.applied.members.replaced.contains(&(own.member, own.store));
            let has_recovered = is_replaced && self.hosts[peer].dir.origin != origin;
            if has_recovered && has_quorum {
                let abandoned = &self.hosts[host].dir.abandoned;
                let is_apart =
                    other.applied.members.seats.iter().any(|it| abandoned.contains(&it.id));
                let is_seen = decision.conflict.is_some() || is_apart || !has_leader;
                ensure(is_seen, "D: a missed recovery stays silent")?;
                continue;
            }
            let is_old = self.knows_rollback(peer, host) || is_replaced;
            ensure(!is_old || !lists(own, other), "B: a member runs with an old copy")?;
            if list_each_other && own.applied.diverges_from(&other.applied) {
                ensure(decision.conflict.is_some(), "D: a fork stays silent")?;
                let is_outvoted = has_leader && !has_quorum;
                let is_stale = other.applied.writes & !own.log.writes != 0;
                ensure(
                    !(is_outvoted && is_stale),
                    "B: a member runs beside a quorum that it has forked from",
                )?;
            }
        }
        Ok(())
    }

    /// Returns `true` if `host` and the running `peers` on its side could elect a leader.
    fn has_quorum_with(&self, host: usize, peers: &[usize]) -> bool {
        let own = self.files(host);
        let is_on_our_side = |peer: &&usize| {
            let has_origin = self.hosts[**peer].dir.origin == self.hosts[host].dir.origin;
            let has_forked = || self.files(**peer).applied.diverges_from(&own.applied);
            self.is_running(**peer) && has_origin && !has_forked()
        };
        let side = peers.iter().filter(is_on_our_side).fold(1 << host, |all, it| all | 1 << it);
        self.hosts[host].process.leader.is_some() || self.is_quorum(host, side)
    }

    fn check_bootstrap(&self, host: usize, peers: &[usize]) -> Verdict {
        let flags = self.hosts[host].flags;
        let own = address(host);
        let cluster = cluster_id(flags.token, flags.listed);
        ensure(self.hosts[host].dir.files.is_none(), "B: a member with data begins again")?;
        let files = |peer: &usize| self.hosts[*peer].dir.files.as_ref();
        let has_run = |it: &Files| it.applied.members.at(own).is_some_and(|it| it.store.is_some());
        let awaits = |it: &Files| it.cluster == cluster && !has_run(it);
        let is_awaited = peers.iter().filter_map(files).any(awaits);
        for peer in peers.iter().filter(|it| flags.listed & (1 << address(**it)) != 0) {
            let Some(other) = files(peer).filter(|it| it.applied.writes != 0) else { continue };
            let objects = if other.cluster == cluster { has_run(other) } else { !is_awaited };
            let is_unlisted = other.applied.members.at(own).is_none() && !is_awaited;
            ensure(!objects && !is_unlisted, "B: a member bootstraps beside a cluster")?;
        }
        let is_unanimous = peers.len() + 1 >= flags.listed.count_ones() as usize;
        let has_had_leader = |it: &Files| awaits(it) && it.log.last.index.0 > 1;
        let is_allowed = match flags.intent {
            Intent::New => true,
            Intent::Unanimous => is_unanimous || peers.iter().filter_map(files).any(has_had_leader),
            Intent::Existing | Intent::Join => false,
        };
        ensure(is_allowed, "D: a member bootstraps against its flags")?;
        let knows_past = self.holds(host) != Holds::Nothing;
        ensure(!knows_past || is_unanimous, "B: a member bootstraps although it knows of a cluster")
    }

    /// `heard` is the machine on which the member to be replaced still replicates.
    pub(crate) fn check_grant(&self, host: usize, heard: Option<usize>) -> Verdict {
        ensure(heard.is_none(), "A: a rejoin evicts a member that still replicates")?;
        ensure(self.route(address(host)) == host, "A: an unreachable process takes a seat")
    }

    /// Call it after `clean_up`.
    pub(crate) fn debt(&self) -> Debt {
        let truth = &self.truth;
        let is_astray = |host: &usize| {
            self.hosts[*host]
                .dir
                .files
                .as_ref()
                .is_some_and(|it| it.cluster != cluster_id(TOKEN, ALL))
        };
        let harmed = each(ALL).filter(is_astray).fold(truth.harmed, |all, it| all | 1 << it);
        let files = || each(ALL).filter_map(|it| self.hosts[it].dir.files.as_ref());
        let sound = each(ALL & !harmed & !truth.reverted);
        let has_majority =
            sound.filter(|it| self.readable(*it).is_some_and(|it| it.log.last.index.0 > 0)).count()
                >= 2;
        // A member that has published its place on the root disk now misses the data there.
        let has_moved =
            files().any(|it| it.log.members.seats.iter().any(|it| it.place == place(false)));
        let is_untouched = harmed == 0 && truth.reverted == 0;
        let is_simple = !truth.is_overruled && !has_moved && !truth.is_split;
        let heals = is_simple && (is_untouched || has_majority);
        // After a fork, or a command that chooses a history, one side has to give up its writes.
        let keeps_all = !truth.is_split && !truth.is_overruled && !truth.has_begun_again;
        let left = files().fold(0, |all, it| all | self.protected(it));
        Debt { allows_recover: !heals, writes: if keeps_all { left } else { 0 } }
    }

    /// Returns the leader if all members serve one history, except those that were removed.
    pub(crate) fn sole_leader(&self) -> Option<usize> {
        let leader = self.leaders().next()?;
        let members = &self.files(leader).applied.members;
        let knows_removal = |it: &Files| it.applied.members.removed.contains(&it.member);
        let is_done = |host: usize| match members.at(host) {
            // As in etcd, such a directory never runs again, even if an older list has its URL.
            Some(_) if self.readable(host).is_some_and(knows_removal) => {
                self.truth.has_begun_again || self.truth.reverted != 0
            }
            // A member that is added to a cluster with other ids needs other flags, as in etcd.
            Some(seat)
                if seat.name.is_empty() && self.hosts[host].process.stage == Stage::Failing =>
            {
                self.files(leader).cluster != cluster_id(TOKEN, ALL)
            }
            Some(seat) => {
                self.hosts[host].process.leader == Some(leader)
                    && !members.rejoining.contains(&seat.id)
            }
            None => {
                let waits = self.intent == Intent::Unanimous && !self.is_running(host);
                self.truth.is_overruled
                    && (waits || self.hosts[host].process.stage == Stage::Failing)
            }
        };
        each(ALL).all(is_done).then_some(leader)
    }
}
