//! What the operator can do, how the operator cleans up, and `mainstayctl recover`.

use std::rc::Rc;

use mainstay_identity::{
    Choice, EMPTY_ORIGIN, Instruction, Intent, NoPlan, Order, Permit, Plan, Report, Scope, obey,
    plan,
};
use mainstay_types::{HistoryName, NodeId};

use crate::log::{Hosts, Op, STRANGER_URL, each, host_of, url};
use crate::member::Rules;
use crate::promises::{Verdict, ensure};
use crate::world::{ALL, DEFAULT_TOKEN, Directory, Flags, SPARE, Stage, TOKEN, World};

/// Something that the operator does to each machine of a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Stop,
    /// Starts or restarts the member.
    Start,
    StartSlowly,
    Isolate,
    Reconnect,
    /// The leader acknowledges a write, and crashes before its followers learn of the commit.
    CrashAfterWrite,
    PauseClients,
    Wipe,
    DamageLog,
    DamageStore,
    Unmount,
    Mount,
    Snapshot,
    Revert,
    /// Restores a backup of the state in the machine's snapshot.
    Restore,
    /// Wipes the machine, and starts it with this intent.
    Reinstall(Intent),
    /// Wipes the machine, and starts it with another token.
    OtherToken,
    /// Wipes the machine, and starts a cluster of only that machine with this token.
    Solo(u64),
    Force,
    Limit(Permit),
    CorrectFlags,
    /// Starts a second `c` on the spare machine.
    Duplicate {
        is_blank: bool,
        is_rerouted: bool,
    },
    Remove,
    Add {
        is_learner: bool,
    },
    /// Runs `recover` on the members that respond.
    Recover,
    /// Like `Recover`, with `--keep` for the machine.
    Keep,
    /// Like `Recover`, but the command is killed before the chosen member gets its order.
    AbortRecover,
    /// Runs `recover --cancel`.
    Cancel,
    /// Recovers a copy of the directory in a closed network. The copy can then reach the members.
    Drill,
    /// Another team's cluster, with the same names and token, still lists this machine.
    Inherit,
}

/// Returns each action with each set of machines to which it can apply.
pub(crate) fn mistakes() -> Vec<(Action, Hosts)> {
    use Action::*;
    let on_any = [Stop, Start, Wipe, DamageLog, DamageStore, Unmount, Revert, Restore, OtherToken];
    let on_one = [
        StartSlowly,
        Isolate,
        Reconnect,
        CrashAfterWrite,
        Mount,
        Reinstall(Intent::Unanimous),
        Reinstall(Intent::Existing),
        Reinstall(Intent::Join),
        Solo(TOKEN),
        Solo(DEFAULT_TOKEN),
        Force,
        Remove,
        Add { is_learner: false },
        Add { is_learner: true },
        Keep,
        Drill,
        Inherit,
    ];
    let on_all = [Snapshot, CorrectFlags, Limit(Permit::Off), Limit(Permit::Exhausted)];
    let once = [
        Duplicate { is_blank: false, is_rerouted: false },
        Duplicate { is_blank: true, is_rerouted: false },
        Duplicate { is_blank: true, is_rerouted: true },
        Recover,
        AbortRecover,
        Cancel,
    ];
    let mut all = Vec::from_iter(once.map(|it| (it, 0b100)));
    all.extend(on_all.map(|it| (it, ALL)));
    all.extend([0b001, 0b010, 0b100].into_iter().flat_map(|hosts| on_one.map(|it| (it, hosts))));
    all.extend((1..=ALL).flat_map(|hosts| on_any.map(|it| (it, hosts))));
    all
}

impl World {
    pub(crate) fn act(&mut self, action: Action, hosts: Hosts) -> Verdict {
        for host in each(hosts) {
            self.act_on(action, host)?;
        }
        self.hosts.iter_mut().for_each(|it| it.process.has_written = false);
        Ok(())
    }

    /// An action that is not possible does nothing.
    #[expect(clippy::too_many_lines, reason = "a flat match with one arm for each action")]
    fn act_on(&mut self, action: Action, host: usize) -> Verdict {
        let leader = self.leaders().next();
        let machine = &mut self.hosts[host];
        let usual = Flags::usual(self.intent);
        let mut stage = Some(Stage::Deciding);
        match (action, &mut machine.dir.files, machine.snapshot.clone()) {
            (Action::Start, ..) => {}
            (Action::Stop, ..) => stage = Some(Stage::Stopped),
            (Action::StartSlowly, ..) => stage = Some(Stage::Reading),
            (Action::Isolate, ..) => {
                machine.is_isolated = true;
                stage = None;
            }
            (Action::Reconnect, ..) => {
                machine.is_isolated = false;
                stage = None;
            }
            (Action::PauseClients, ..) => {
                self.has_clients = false;
                stage = None;
            }
            (Action::CrashAfterWrite, ..) if leader == Some(host) => {
                self.write(host, /* tells_commit */ false)?;
                stage = Some(Stage::Stopped);
            }
            (Action::Wipe, ..) => self.wipe(host, None),
            (Action::Reinstall(intent), ..) => self.wipe(host, Some(Flags { intent, ..usual })),
            (Action::OtherToken, ..) => self.wipe(host, Some(Flags { token: TOKEN + 1, ..usual })),
            (Action::Solo(token), ..) => {
                self.wipe(host, Some(Flags { token, listed: 1 << host, ..usual }));
            }
            (Action::DamageLog, Some(files), _) => {
                files.is_log_damaged = true;
                self.truth.harmed |= 1 << host;
            }
            (Action::DamageStore, Some(files), _) => {
                files.is_store_damaged = true;
                self.truth.harmed |= 1 << host;
            }
            (Action::Mount | Action::Unmount, ..)
                if machine.is_mounted == (action == Action::Unmount) =>
            {
                let shown = machine.hidden.take().map(Rc::unwrap_or_clone).unwrap_or_default();
                let hidden = std::mem::replace(&mut machine.dir, shown);
                let has_run_without_volume = !machine.is_mounted && hidden.files.is_some();
                self.truth.harmed |= u8::from(has_run_without_volume) << host;
                machine.hidden = Some(Rc::new(hidden));
                machine.is_mounted = !machine.is_mounted;
            }
            (Action::Snapshot, Some(_), _) if machine.is_mounted => {
                machine.snapshot = Some(Rc::new(machine.dir.clone()));
                stage = None;
            }
            (Action::Revert, _, Some(snapshot)) if machine.is_mounted => {
                machine.dir = Rc::unwrap_or_clone(snapshot);
                self.files_mut(host).is_reverted = true;
                self.truth.reverted |= 1 << host;
            }
            (Action::Restore, _, Some(snapshot)) => {
                let writes = snapshot.files.as_ref().map_or(0, |it| it.applied.writes);
                self.wipe(host, None);
                let files = Some(self.found(host, TOKEN, ALL, writes));
                let origin = if writes == 0 { EMPTY_ORIGIN } else { HistoryName(writes << 32) };
                self.hosts[host].dir =
                    Directory { files, origin: Some(origin), ..Directory::default() };
                self.truth.has_begun_again = true;
                self.truth.is_overruled = true;
            }
            (Action::Force, ..) => {
                machine.flags.is_forced = true;
                self.truth.is_overruled = true;
            }
            (Action::Limit(permit), ..) => machine.flags.permit = permit,
            (Action::CorrectFlags, ..) if machine.flags != usual => machine.flags = usual,
            (Action::Duplicate { is_blank, is_rerouted }, ..) => {
                let dir = if is_blank { Directory::default() } else { machine.dir.clone() };
                let flags = machine.flags;
                self.hosts[SPARE].dir = dir;
                self.hosts[SPARE].flags = flags;
                self.is_rerouted = is_rerouted;
                stage = None;
                // The duplicate may take the seat, and the operator deletes its data in the end.
                self.truth.harmed |= u8::from(is_rerouted) << host;
                self.restart(SPARE, Stage::Deciding);
            }
            (Action::Remove | Action::Add { .. }, ..) => {
                return leader.map_or(Ok(()), |leader| self.change_members(leader, action, host));
            }
            (Action::Recover | Action::Keep | Action::AbortRecover, ..) => {
                let keep = (action == Action::Keep).then(|| url(host));
                let choice = Choice { keep, ..Choice::default() };
                let is_done = self.recover(&choice, action == Action::AbortRecover)?;
                self.truth.is_overruled |= is_done.is_ok();
                stage = None;
            }
            (Action::Cancel, ..) => return self.cancel_recovery(),
            (Action::Drill, Some(_), _) => return self.drill(host),
            (Action::Inherit, ..) => return self.inherit(host),
            _ => stage = None,
        }
        if let Some(stage) = stage {
            self.restart(host, stage);
        }
        Ok(())
    }

    fn wipe(&mut self, host: usize, flags: Option<Flags>) {
        let machine = &mut self.hosts[host];
        self.truth.harmed |= u8::from(machine.dir.files.is_some()) << host;
        machine.dir = Directory::default();
        machine.flags = flags.unwrap_or(machine.flags);
    }

    /// Like the server, it rejects a change after which the connected voters are no quorum.
    fn change_members(&mut self, leader: usize, action: Action, host: usize) -> Verdict {
        let log = self.files(leader).log.clone();
        let op = match (action, log.members.at(host)) {
            (Action::Remove, Some(seat)) => Op::Remove(seat.id),
            (Action::Add { is_learner }, None) => {
                Op::Add { id: NodeId(self.draw(host)), host, is_learner }
            }
            _ => return Ok(()),
        };
        let after = log.with(log.last.term, op);
        let votes = |it: &usize| after.members.is_voter(self.files(*it).member);
        if each(self.group(leader)).filter(votes).count() <= after.members.voters() / 2 {
            return Ok(());
        }
        self.truth.is_overruled = true;
        self.commit(leader, op)
    }

    /// Undoes what can be undone, and starts all members.
    pub(crate) fn clean_up(&mut self) -> Verdict {
        self.restart(SPARE, Stage::Stopped);
        self.hosts[SPARE].dir = Directory::default();
        self.is_rerouted = false;
        self.stranger = None;
        for action in [Action::Reconnect, Action::Mount, Action::CorrectFlags, Action::PauseClients]
        {
            self.act(action, ALL)?;
        }
        for host in each(ALL) {
            self.hosts[host].snapshot = None;
            self.hosts[host].hidden = None;
            if matches!(self.hosts[host].process.stage, Stage::Stopped | Stage::Reading) {
                self.restart(host, Stage::Deciding);
            }
        }
        Ok(())
    }

    /// Makes a recovered copy of the member on `host` the stranger.
    fn drill(&mut self, host: usize) -> Verdict {
        let mut lab = self.clone();
        lab.act(Action::Stop, 0b1111)?;
        lab.act(Action::Start, 1 << host)?;
        // The lab's random numbers differ from those that the machine will draw.
        lab.hosts.iter_mut().for_each(|it| it.draws += 1 << 20);
        if lab.recover(&Choice::default(), /* aborts */ false)?.is_err() {
            return Ok(());
        }
        self.adopt_stranger(lab, host)
    }

    /// Makes the stranger a leader that has gone on with other machines, and still lists `host`.
    fn inherit(&mut self, host: usize) -> Verdict {
        let leader = (host + 1) % 3;
        let mut other = Self::new(Intent::New);
        other.hosts.iter_mut().for_each(|it| it.draws += 1 << 20);
        other.act(Action::Start, ALL)?;
        other.run_alone(ALL)?;
        other.act(Action::Stop, 1 << host)?;
        other.run_alone(ALL)?;

        let mut report = other.report(leader);
        report.cluster.0 += 1 << 20;
        report.flags_cluster = report.cluster;
        for seat in report.seats.iter_mut().filter(|it| it.peer_urls != [url(host)]) {
            seat.peer_urls = vec![STRANGER_URL.to_owned()];
        }
        self.set_stranger(report);
        Ok(())
    }

    fn adopt_stranger(&mut self, mut lab: Self, host: usize) -> Verdict {
        lab.run_alone(1 << host)?;
        let mut report = lab.report(host);
        report.flags_cluster.0 += 1 << 20;
        for seat in report.seats.iter_mut().filter(|it| it.id == report.member) {
            seat.peer_urls = vec![STRANGER_URL.to_owned()];
        }
        self.set_stranger(report);
        Ok(())
    }

    fn set_stranger(&mut self, report: Report) {
        let url = STRANGER_URL.to_owned();
        let peer_urls = vec![url.clone()];
        self.stranger = Some(Rc::new(Report { url, peer_urls, process: 99, ..report }));
    }

    /// Lets the members on `hosts` start, elect a leader and accept a write, unchecked.
    fn run_alone(&mut self, hosts: Hosts) -> Verdict {
        self.truth.is_overruled = true;
        self.truth.is_split = true;
        let rules = Rules::real();
        for _ in 0..3 {
            for host in each(hosts) {
                if let Some(next) = self.decide(&rules, host, /* is_late */ false)? {
                    *self = next;
                }
                self.propagate()?;
                if self.electors(host).is_some() {
                    self.elect(host)?;
                }
                if self.leads(host) {
                    self.do_chores(host)?;
                    self.write(host, /* tells_commit */ true)?;
                }
            }
        }
        Ok(())
    }

    /// Runs `recover`, and runs it again with the flag that it asks for.
    pub(crate) fn recover_as_advised(&mut self) -> Verdict {
        let mut choice = Choice::default();
        let Err(refusal) = self.recover(&choice, /* aborts */ false)? else { return Ok(()) };
        match refusal {
            NoPlan::Choose { favourite: name, .. } | NoPlan::TwoClusters { one: name, .. } => {
                choice.keep = Some(name);
            }
            NoPlan::NoData => choice.allows_empty = true,
            _ => {}
        }
        ensure(self.recover(&choice, /* aborts */ false)?.is_ok(), "C: `recover` refuses")
    }

    /// Returns the reports of all processes that respond, including the stranger.
    fn survey(&self) -> Vec<Report> {
        let hosts = (0..3).map(|it| self.route(it)).filter(|it| self.responds(*it));
        hosts.map(|it| self.report(it)).chain(self.stranger.as_deref().cloned()).collect()
    }

    /// Mirrors `Members::order` of the client.
    fn recover(&mut self, choice: &Choice, aborts: bool) -> Verdict<Result<(), NoPlan>> {
        let reports = self.survey();
        let first = match plan(&reports, choice) {
            Ok(plan) => plan,
            Err(refusal) => return Ok(Err(refusal)),
        };
        self.check_plan(&first, choice)?;
        if !first.restarts {
            let order = Order::rejoin(first.chosen);
            self.stop_followers(&first, |_| order)?;
            return Ok(Ok(()));
        }

        let name = HistoryName(self.draw(SPARE));
        let is_chosen = |member: &Report| member.url == first.chosen.url;
        self.stop_followers(&first, |member| Order::stop_for(name, is_chosen(member)))?;
        if aborts {
            return Ok(Ok(()));
        }
        let hosts = first.followers.iter().map(|it| self.route(host_of(&it.url)));
        let stopped = Vec::from_iter(hosts.map(|it| self.report(it)));
        match plan(&stopped, choice) {
            Ok(second) if is_chosen(second.chosen) => {
                let lead = Instruction::Store(Order::lead(name, &stopped));
                self.instruct(first.chosen, first.scope, lead).map(Ok)
            }
            Ok(_) => self.recover(choice, aborts),
            Err(refusal) => Ok(Err(refusal)),
        }
    }

    fn stop_followers(&mut self, plan: &Plan<'_>, order: impl Fn(&Report) -> Order) -> Verdict {
        for follower in &plan.followers {
            self.instruct(follower, plan.scope, Instruction::Store(order(follower)))?;
            self.restart(self.route(host_of(&follower.url)), Stage::Deciding);
        }
        Ok(())
    }

    fn cancel_recovery(&mut self) -> Verdict {
        for member in self.survey() {
            if let Some(name) = member.order.and_then(Order::undecided) {
                self.instruct(&member, Scope::of(&member), Instruction::Cancel(name))?;
            }
        }
        Ok(())
    }

    fn instruct(&mut self, member: &Report, scope: Scope, instruction: Instruction) -> Verdict {
        let host = self.route(host_of(&member.url));
        let orders = obey(&self.report(host), scope, instruction);
        let orders = orders.or(Err("C: a member refuses the order of `recover`"))?;
        self.hosts[host].dir.order = orders.order;
        self.hosts[host].dir.cancelled = orders.cancelled;
        Ok(())
    }
}
