//! Scripted situations that need so many coincidences that random faults produce them only once in
//! thousands of seeds. A fraction of the seeds sets them up deliberately.
//!
//! There are three:
//! - *Late responses*: the responses to a leader's heartbeats are delayed. The leader is then
//!   isolated and replaced, while clients keep reading from it. The delayed responses keep it from
//!   stepping down, but must not confirm those reads.
//! - *Old tails*: a leader is isolated and appends many entries that no other node has. It rejoins
//!   after the others have trimmed their logs, so it must install a snapshot that ends before its
//!   own log does. The term changes during the installation, which makes it issue another write for
//!   the old log.
//! - *Returns*: after the fault phase, a follower is isolated and rejoins (see
//!   `check_stable_leader_when_one_returns`).
//!
//! This module has its own random stream, so it doesn't affect seeds without a directed situation.

use mainstay_raft::{Envelope, Input, Message, Random};
use mainstay_types::NodeId;

use super::plan::Draw;
use super::world::{Event, Outcome, World};

/// Mixed into the seed to derive this module's stream. Don't change it: with this value, the seeds
/// in `seeds_that_once_failed_hold` draw no situation that would alter their runs.
const STREAM: u64 = u64::from_be_bytes(*b"direct-2");

/// Which situations a run sets up. The module documentation describes them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Directed {
    pub late_responses: bool,
    pub old_tails: bool,
    pub returns: bool,
    /// Seeds the `Director`'s random stream.
    seed: u64,
}

/// One stage of a situation.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stage {
    Begin,
    /// Isolate the leader whose heartbeat responses have been delayed.
    CutOff(NodeId),
    /// Read at this node, for this many more rounds.
    Reads(NodeId, u32),
    /// Reconnect the old leader with its uncommitted tail.
    Return(NodeId),
}

#[derive(Debug)]
pub(super) struct Director {
    rng: Random,
    /// The leader whose heartbeat responses are being delayed.
    late_to: Option<NodeId>,
    /// Random faults are suppressed until this time.
    undisturbed_until: u64,
}

impl Directed {
    pub(super) fn draw(seed: u64) -> Self {
        let mut rng = Random::new(seed ^ STREAM);
        Self {
            late_responses: rng.chance(150_000),
            old_tails: rng.chance(150_000),
            returns: rng.chance(250_000),
            seed: rng.next_u64(),
        }
    }

    /// Returns `true` if a situation takes place during the fault phase.
    pub(super) fn has_faults(self) -> bool {
        self.late_responses || self.old_tails
    }
}

impl Director {
    pub(super) fn new(directed: Directed) -> Self {
        Self { rng: Random::new(directed.seed), late_to: None, undisturbed_until: 0 }
    }
}

impl World<'_> {
    /// Schedules the next situation, between `from` and `to` election timeouts from now.
    pub(super) fn direct_later(&mut self, from: u64, to: u64) {
        if self.plan.directed.has_faults() {
            let timeout = self.plan.timeout();
            let delay = self.director.rng.within(from * timeout, to * timeout);
            self.after(delay, Event::Direct(Stage::Begin));
        }
    }

    /// Runs `stage`, and schedules the next one.
    pub(super) fn direct(&mut self, stage: Stage) -> Outcome {
        if self.healed {
            return Ok(());
        }
        match stage {
            Stage::Begin => self.begin_situation(),
            Stage::CutOff(leader) => {
                self.director.late_to = None;
                self.cut_off(leader);
                self.after(0, Event::Direct(Stage::Reads(leader, 20)));
                Ok(())
            }
            Stage::Reads(at, left) => self.read_repeatedly(at, left),
            Stage::Return(id) => self.return_to_trimmed_logs(id),
        }
    }

    fn begin_situation(&mut self) -> Outcome {
        self.direct_later(7, 12);
        let Some(leader) = self.some_leader() else { return Ok(()) };
        self.counts.targeted_faults += 1;
        let timeout = self.plan.timeout();
        // Random faults usually break up a situation, so suppress them half of the time.
        if self.director.rng.chance(500_000) {
            self.director.undisturbed_until = self.now + timeout * 7;
        }
        let directed = self.plan.directed;
        let late =
            directed.late_responses && (!directed.old_tails || self.director.rng.chance(500_000));
        if late {
            self.director.late_to = Some(leader);
            let delay = self.director.rng.within(timeout / 2, timeout);
            self.after(delay, Event::Direct(Stage::CutOff(leader)));
            return Ok(());
        }
        self.cut_off(leader);
        for _ in 0..self.director.rng.within(20, 150) {
            let command = self.command(8);
            self.propose(leader, command)?;
        }
        let delay = self.director.rng.within(timeout * 2, timeout * 3);
        self.after(delay, Event::Direct(Stage::Return(leader)));
        Ok(())
    }

    /// Returns `true` while random faults are suppressed for a situation.
    pub(super) fn is_undisturbed(&self) -> bool {
        self.now < self.director.undisturbed_until
    }

    /// Isolates `id`, and heals all other links.
    pub(super) fn cut_off(&mut self, id: NodeId) {
        let ids = self.ids.clone();
        self.net.cut(&ids, |a, b| a == id || b == id);
    }

    /// Redraws `delays` if `envelope` is a heartbeat response to `Director::late_to`.
    pub(super) fn hold_back(&mut self, envelope: &Envelope, delays: &mut [u64]) {
        let is_response = matches!(envelope.message, Message::HeartbeatResponse { .. });
        if !self.healed && is_response && self.director.late_to == Some(envelope.to) {
            let longest = self.plan.echo_longest();
            for delay in delays {
                *delay = self.director.rng.within(1, longest);
            }
        }
    }

    fn read_repeatedly(&mut self, at: NodeId, left: u32) -> Outcome {
        if left == 0 {
            self.net.heal();
            return Ok(());
        }
        for _ in 0..self.director.rng.within(1, 3) {
            self.read(at)?;
        }
        let delay = self.plan.timeout() / 4;
        self.after(delay, Event::Direct(Stage::Reads(at, left - 1)));
        Ok(())
    }

    /// Trims the other nodes' logs and then reconnects `id`, so that it needs a snapshot to catch
    /// up.
    fn return_to_trimmed_logs(&mut self, id: NodeId) -> Outcome {
        for other in self.ids.clone() {
            if other != id && self.members[&other].is_up() {
                self.checkpoint(other)?;
            }
        }
        self.net.heal();
        Ok(())
    }

    /// Slows the disk of a node that is installing a snapshot, and forces a new term meanwhile with
    /// a leader transfer.
    pub(super) fn disturb_installation(&mut self, id: NodeId) {
        if self.healed || !self.plan.directed.old_tails {
            return;
        }
        let timeout = self.plan.timeout();
        self.members.get_mut(&id).expect("a member").slow = true;
        let slow_for = self.director.rng.within(timeout, timeout * 4);
        self.after(slow_for, Event::DiskRecovers(id));
        let Some(leader) = self.some_leader() else { return };
        let voters = &self.members[&leader].machine.conf.voters;
        let transferees =
            voters.iter().copied().filter(|transferee| *transferee != leader && *transferee != id);
        let transferees: Vec<NodeId> = transferees.collect();
        if !transferees.is_empty() {
            let transferee = self.director.rng.pick(&transferees);
            let delay = self.director.rng.within(1, self.plan.tick);
            self.step_later(delay, leader, Input::TransferLeader(transferee));
        }
    }

    /// In an *old tails* run, may cut the node's power just after it has installed a snapshot.
    pub(super) fn crash_after_installation(&mut self, id: NodeId) {
        let directed = !self.healed && self.plan.directed.old_tails;
        if directed && self.director.rng.chance(300_000) {
            let tick = self.plan.tick;
            let epoch = self.members[&id].epoch;
            let delay = self.director.rng.within(1, tick * 2);
            let back = self.director.rng.within(1, tick * 2);
            self.after(delay, Event::TargetedCrash(id, epoch, back));
        }
    }
}
