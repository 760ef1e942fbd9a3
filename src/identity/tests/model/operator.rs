//! What the operator can do, how the operator cleans up, and `mainstayctl recover`.

use std::rc::Rc;

use mainstay_identity::{EMPTY_ORIGIN, Intent, NoPlan, Order, Permit, Report, plan};
use mainstay_types::{ClusterId, HistoryName, NodeId};

use crate::log::{Hosts, Op, each, host_of, url};
use crate::promises::Verdict;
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
    ];
    let on_all = [Snapshot, CorrectFlags, Limit(Permit::Off), Limit(Permit::Exhausted)];
    let once = [
        Duplicate { is_blank: false, is_rerouted: false },
        Duplicate { is_blank: true, is_rerouted: false },
        Duplicate { is_blank: true, is_rerouted: true },
        Recover,
        AbortRecover,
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
                let is_done = self.recover(keep.as_deref(), false, action == Action::AbortRecover);
                self.truth.is_overruled |= is_done.is_ok();
                stage = None;
            }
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

    /// Runs `recover`, and runs it again with the flag that it asks for.
    pub(crate) fn recover_as_advised(&mut self) -> Result<(), NoPlan> {
        match self.recover(None, false, false) {
            Err(NoPlan::Choose { leader, .. }) => self.recover(Some(&leader), false, false),
            Err(NoPlan::NoData) => self.recover(None, true, false),
            other => other,
        }
    }

    /// Mirrors `Members::order` of the client.
    fn recover(&mut self, keep: Option<&str>, is_empty: bool, aborts: bool) -> Result<(), NoPlan> {
        let hosts = (0..3).map(|it| self.route(it)).filter(|it| self.responds(*it));
        let reports = Vec::from_iter(hosts.map(|it| self.report(it)));
        let first = plan(&reports, keep, is_empty)?;
        let host = |world: &Self, it: &Report| world.route(host_of(&it.url));
        let origin = HistoryName(self.draw(SPARE));
        let follow = match first.restarts {
            true => Order::Follow { cluster: ClusterId(0), origin },
            false => Order::Follow { cluster: first.chosen.cluster, origin: HistoryName(0) },
        };
        let followers = Vec::from_iter(first.followers.iter().map(|it| host(self, it)));
        for &follower in &followers {
            self.hosts[follower].dir.order = Some(follow);
            self.restart(follower, Stage::Deciding);
        }
        if first.restarts && !aborts {
            let stopped = Vec::from_iter(followers.iter().map(|it| self.report(*it)));
            let keep = (!first.is_empty).then_some(first.chosen.url.as_str());
            let chosen = host(self, plan(&stopped, keep, first.is_empty)?.chosen);
            self.hosts[chosen].dir.order = Some(Order::lead(origin, &stopped));
        }
        Ok(())
    }
}
