//! The random client operations (writes, reads, membership changes, leader transfers) and faults.

use bytes::Bytes;
use mainstay_raft::{ConfChange, ConfChangeItem, ConfState, Input, Payload, Role};
use mainstay_types::{Index, NodeId, Term};

use super::machine::REJECTED;
use super::plan::{Draw, Fault};
use super::world::{Event, Outcome, World};

/// The message names that [`Fault::Mute`] chooses from. `Vote` is listed twice to double its
/// weight.
const MUTED: [&str; 6] =
    ["Vote", "Vote", "VoteResponse", "AppendResponse", "HeartbeatResponse", "NewerTerm"];

impl World<'_> {
    /// Issues one random client operation, and schedules the next.
    pub(super) fn client(&mut self) -> Outcome {
        if self.healed {
            return Ok(());
        }
        let next = self.rng.within(1, self.plan.client * 2);
        self.after(next, Event::Client);
        // Half of the operations go straight to the leader, and the rest to a random node.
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

    /// Returns a running node that considers itself the leader. If several do, the highest term
    /// wins.
    pub(super) fn some_leader(&self) -> Option<NodeId> {
        let up = self.members.values().filter(|member| member.is_up());
        let nodes = up.filter_map(|member| member.node.as_ref());
        let leaders = nodes.filter(|node| node.role() == Role::Leader);
        leaders.max_by_key(|node| node.term()).map(|node| node.id())
    }

    fn draw_change(&mut self, at: NodeId) -> ConfChange {
        let conf = self.members[&at].machine.conf.clone();
        let mut context = self.next_id().to_be_bytes().to_vec();
        // The first byte of a small big-endian id is 0, so we can use it to mark the change for
        // rejection.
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
                Some(&new) if id.0.is_multiple_of(2) => ConfChangeItem::Replace { old: id, new },
                _ => ConfChangeItem::Remove(id),
            }
        } else if self.rng.chance(400_000) {
            ConfChangeItem::AddLearner(id)
        } else {
            ConfChangeItem::AddVoter(id)
        }
    }

    /// Injects one random fault, and schedules the next.
    pub(super) fn fault(&mut self) -> Outcome {
        if self.healed {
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
        self.inject(fault)
    }

    fn inject(&mut self, fault: Fault) -> Outcome {
        let ids = self.ids.clone();
        let one = self.rng.pick(&ids);
        let leader = self.some_leader().unwrap_or(one);
        let bits = self.rng.next_u64();
        let side = |id: NodeId| (bits >> (id.get() % 64)) & 1 == 1;
        let victim = if bits & 1 == 0 { leader } else { one };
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
                self.kill_for_a_while(victim)?;
            }
            Fault::KillMany => {
                for id in ids {
                    if self.rng.chance(600_000) {
                        self.kill_for_a_while(id)?;
                    }
                }
            }
            Fault::Pause => {
                let member = self.members.get_mut(&victim).expect("a member");
                if member.is_up() {
                    member.paused = Some(Vec::new());
                    let time = self.draw_fault_length();
                    self.after(time, Event::Resume(victim));
                }
            }
            Fault::SlowDisk => {
                self.members.get_mut(&victim).expect("a member").slow = true;
                let time = self.draw_fault_length();
                self.after(time, Event::DiskRecovers(victim));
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
                let later = self.draw_fault_length();
                self.net.repeat(one, later);
            }
        }
        Ok(())
    }

    fn draw_fault_length(&mut self) -> u64 {
        let longest = self.plan.echo_longest();
        self.rng.within(1, longest)
    }

    fn kill_for_a_while(&mut self, id: NodeId) -> Outcome {
        self.kill(id)?;
        let time = self.draw_fault_length();
        self.after(time, Event::Restart(id));
        Ok(())
    }

    /// Called after each step of a leader. If that step elected it or made its first commit, may
    /// partition or crash it before any message about the step has been sent. `before` and `commit`
    /// are its state before the step.
    pub(super) fn maybe_isolate_leader(&mut self, id: NodeId, before: (Role, Term), commit: Index) {
        if self.healed {
            return;
        }
        let targeted_fault = self.plan.targeted_fault;
        let node = self.members[&id].node.as_ref().expect("it lives");
        let term = node.term();
        if before != (Role::Leader, term) {
            if self.rng.chance(targeted_fault.election) {
                self.counts.targeted_faults += 1;
                let reachable = self.rng.below(self.plan.universe);
                self.cut_to_some(id, reachable);
            }
            return;
        }
        // Detect the first commit by the old commit index being from an earlier term. That also
        // catches a buggy core that commits an old term's entry by counting replicas.
        let first = node.commit() > commit && node.term_at(commit) != Some(term);
        if first && self.rng.chance(targeted_fault.commit) {
            self.counts.targeted_faults += 1;
            self.cut_to_some(id, 0);
            if self.rng.chance(500_000) {
                let epoch = self.members[&id].epoch;
                let back = self.draw_fault_length();
                self.after(0, Event::TargetedCrash(id, epoch, back));
            }
        }
    }

    /// May cut the power of a node that has just granted a vote, while the vote is in flight.
    pub(super) fn maybe_crash_voter(&mut self, id: NodeId) {
        if !self.healed && self.rng.chance(self.plan.targeted_fault.vote) {
            self.counts.targeted_faults += 1;
            let epoch = self.members[&id].epoch;
            let back = self.rng.within(1, self.plan.tick * 2);
            self.after(0, Event::TargetedCrash(id, epoch, back));
        }
    }

    /// Cuts the node's power, and restarts it after `back` microseconds.
    pub(super) fn crash_target(&mut self, id: NodeId, back: u64) -> Outcome {
        if self.healed {
            return Ok(());
        }
        self.kill(id)?;
        self.after(back, Event::Restart(id));
        Ok(())
    }

    /// Partitions `id` from all but `reachable` random nodes, and heals all other links.
    fn cut_to_some(&mut self, id: NodeId, reachable: u64) {
        let ids = self.ids.clone();
        let mut partitioned: Vec<NodeId> =
            ids.iter().copied().filter(|other| *other != id).collect();
        for _ in 0..reachable {
            if !partitioned.is_empty() {
                let slot = self.rng.slot(partitioned.len());
                partitioned.swap_remove(slot);
            }
        }
        self.net.cut(&ids, |a, b| {
            (a == id && partitioned.contains(&b)) || (b == id && partitioned.contains(&a))
        });
    }
}
