//! The clients that write, read and reconfigure, and the faults.

use bytes::Bytes;
use mainstay_raft::{ConfChange, ConfChangeItem, ConfState, Input, Payload, Role};
use mainstay_types::{Index, NodeId, Term};

use super::machine::REJECTED;
use super::plan::{Draw, Fault};
use super::world::{Event, Outcome, World};

/// The kinds of messages that [`Fault::Mute`] chooses from.
const MUTED: [&str; 6] =
    ["Vote", "Vote", "VoteResponse", "AppendResponse", "HeartbeatResponse", "NewerTerm"];

impl World<'_> {
    /// Does one client operation at some node, and schedules the next one.
    pub(super) fn client(&mut self) -> Outcome {
        if self.calm {
            return Ok(());
        }
        let next = self.rng.within(1, self.plan.client * 2);
        self.after(next, Event::Client);
        // Half the clients know who leads.
        let knows = self.rng.chance(500_000);
        let leader = if knows { self.some_leader() } else { None };
        let at = leader.unwrap_or_else(|| self.rng.pick(&self.ids.clone()));
        let draw = self.rng.below(1_000);
        let plan = &self.plan;
        if draw < plan.reads {
            return self.read(at);
        }
        if draw < plan.reads + plan.changes {
            let change = self.draw_change(at);
            return self.propose(at, Payload::ConfChange(change));
        }
        if draw < plan.reads + plan.changes + plan.transfers {
            let target = self.rng.pick(&self.ids.clone());
            return self.step(at, Input::TransferLeader(target));
        }
        let burst = if self.rng.chance(50_000) { self.rng.within(2, 30) } else { 1 };
        for _ in 0..burst {
            let bytes = self.rng.within(8, self.plan.command_bytes);
            let command = self.command(bytes);
            self.propose(at, command)?;
        }
        Ok(())
    }

    /// Returns the node that believes it leads, the one with the newest term if there are several.
    pub(super) fn some_leader(&self) -> Option<NodeId> {
        let up = self.members.values().filter(|member| member.is_up());
        let nodes = up.filter_map(|member| member.node.as_ref());
        let leaders = nodes.filter(|node| node.role() == Role::Leader);
        leaders.max_by_key(|node| node.term()).map(|node| node.id())
    }

    fn draw_change(&mut self, at: NodeId) -> ConfChange {
        let conf = self.members[&at].machine.conf.clone();
        let mut context = self.next_id().to_be_bytes().to_vec();
        // Ids are small, so the first byte can tell the machine whether to accept the change.
        if self.rng.chance(100_000) {
            context[0] = REJECTED;
        }
        let context = Bytes::from(context);
        if self.rng.below(10) == 0 {
            ConfChange::update(context)
        } else {
            ConfChange::member(self.draw_item(&conf), context)
        }
    }

    fn draw_item(&mut self, conf: &ConfState) -> ConfChangeItem {
        let id = self.rng.pick(&self.ids.clone());
        let removes = self.rng.chance(300_000);
        if conf.learners.contains(&id) && !removes {
            ConfChangeItem::AddVoter(id)
        } else if conf.contains(id) && removes {
            match self.ids.iter().find(|new| !conf.contains(**new)) {
                Some(&new) if id.0 % 2 == 0 => ConfChangeItem::Replace { old: id, new },
                _ => ConfChangeItem::Remove(id),
            }
        } else if self.rng.chance(400_000) {
            ConfChangeItem::AddLearner(id)
        } else {
            ConfChangeItem::AddVoter(id)
        }
    }

    /// Deals one fault, and schedules the next one.
    pub(super) fn fault(&mut self) -> Outcome {
        if self.calm {
            return Ok(());
        }
        let next = self.rng.within(1, self.plan.fault * 2);
        self.after(next, Event::Fault);
        if self.is_undisturbed() {
            return Ok(());
        }
        let total = self.plan.faults.iter().map(|(_, weight)| weight).sum();
        let mut draw = self.rng.below(total);
        let chosen = self.plan.faults.iter().find(|(_, weight)| {
            let hit = draw < *weight;
            draw = draw.saturating_sub(*weight);
            hit
        });
        let fault = chosen.expect("the weights add up to the total").0;
        self.counts.faults += 1;
        self.inflict(fault)
    }

    fn inflict(&mut self, fault: Fault) -> Outcome {
        let ids = self.ids.clone();
        let one = self.rng.pick(&ids);
        let leader = self.some_leader().unwrap_or(one);
        let bits = self.rng.next_u64();
        let side = |id: NodeId| (bits >> (id.get() % 64)) & 1 == 1;
        let often = if bits & 1 == 0 { leader } else { one };
        match fault {
            Fault::Heal => self.net.heal(),
            Fault::Split => self.net.cut(&ids, |a, b| side(a) != side(b)),
            Fault::OneWay => {
                let link = |a: NodeId, b: NodeId| (bits >> ((a.get() * 8 + b.get()) % 64)) & 1 == 1;
                self.net.cut(&ids, link);
            }
            Fault::Ring => {
                let count = self.plan.universe;
                let near = |a: NodeId, b: NodeId| {
                    let apart = a.get().abs_diff(b.get());
                    apart == 1 || apart + 1 == count
                };
                self.net.cut(&ids, |a, b| !near(a, b));
            }
            Fault::LeaderAlone => self.net.cut(&ids, |a, b| a == leader || b == leader),
            Fault::Hub => self.net.cut_to_hub(&ids, one),
            Fault::Kill => {
                self.kill_for_a_while(often)?;
            }
            Fault::KillMany => {
                for id in ids {
                    if self.rng.chance(600_000) {
                        self.kill_for_a_while(id)?;
                    }
                }
            }
            Fault::Pause => {
                let member = self.members.get_mut(&often).expect("a member");
                if member.is_up() {
                    member.paused = Some(Vec::new());
                    let time = self.some_time();
                    self.after(time, Event::Resume(often));
                }
            }
            Fault::SlowDisk => {
                self.members.get_mut(&often).expect("a member").slow = true;
                let time = self.some_time();
                self.after(time, Event::DiskRecovers(often));
            }
            Fault::Reset => {
                let other = self.rng.pick(&ids);
                self.step_later(1, one, Input::PeerConnectionLost(other));
                self.step_later(1, other, Input::PeerUnreachable(one));
            }
            Fault::Mute => {
                let name = self.rng.pick(&MUTED);
                self.net.mute(one, name);
            }
            Fault::Echo => {
                let later = self.some_time();
                self.net.repeat(one, later);
            }
        }
        Ok(())
    }

    fn some_time(&mut self) -> u64 {
        let longest = self.plan.echo_longest();
        self.rng.within(1, longest)
    }

    fn kill_for_a_while(&mut self, id: NodeId) -> Outcome {
        self.kill(id)?;
        let time = self.some_time();
        self.after(time, Event::Restart(id));
        Ok(())
    }

    /// Targets a leader right after the step in which it was elected or committed for the first
    /// time. None of its messages about that step have left yet.
    pub(super) fn lie_in_wait(&mut self, id: NodeId, before: (Role, Term), commit: Index) {
        if self.calm {
            return;
        }
        let targeted_fault = self.plan.targeted_fault;
        let node = self.members[&id].node.as_ref().expect("it lives");
        let term = node.term();
        if before != (Role::Leader, term) {
            if self.rng.chance(targeted_fault.election) {
                self.counts.targeted_faults += 1;
                let hearers = self.rng.below(self.plan.universe);
                self.cut_to_some(id, hearers);
            }
            return;
        }
        // A commit of the leader's own term also commits everything before it. If the core counts
        // entries that it must not count, an entry of an older term is committed as well.
        let first = node.commit() > commit && node.term_at(commit) != Some(term);
        if first && self.rng.chance(targeted_fault.commit) {
            self.counts.targeted_faults += 1;
            self.cut_to_some(id, 0);
            if self.rng.chance(500_000) {
                let epoch = self.members[&id].epoch;
                let back = self.some_time();
                self.after(0, Event::TargetedCrash(id, epoch, back));
            }
        }
    }

    /// Takes the power of a voter while its vote is on its way.
    pub(super) fn crash_the_voter(&mut self, id: NodeId) {
        if !self.calm && self.rng.chance(self.plan.targeted_fault.vote) {
            self.counts.targeted_faults += 1;
            let epoch = self.members[&id].epoch;
            let back = self.rng.within(1, self.plan.tick * 2);
            self.after(0, Event::TargetedCrash(id, epoch, back));
        }
    }

    /// Takes the power of a targeted node.
    pub(super) fn crash_target(&mut self, id: NodeId, back: u64) -> Outcome {
        if self.calm {
            return Ok(());
        }
        self.kill(id)?;
        self.after(back, Event::Restart(id));
        Ok(())
    }

    /// Leaves a node only its links to `hearers` others. All links among the others work.
    fn cut_to_some(&mut self, id: NodeId, hearers: u64) {
        let ids = self.ids.clone();
        let mut deaf: Vec<NodeId> = ids.iter().copied().filter(|other| *other != id).collect();
        for _ in 0..hearers {
            if !deaf.is_empty() {
                let slot = self.rng.slot(deaf.len());
                deaf.swap_remove(slot);
            }
        }
        self.net.cut(&ids, |a, b| (a == id && deaf.contains(&b)) || (b == id && deaf.contains(&a)));
    }
}
