//! Directed situations. Each one needs several coincidences in a row, which chance brings about
//! once in thousands of seeds. A share of the seeds arranges them on purpose.
//!
//! - *Late responses*. The responses to a leader's heartbeats take very long. Then the leader is
//!   cut off, another one is elected, and clients go on reading at the old one. The late responses
//!   keep the old leader in power, but they must not confirm these reads.
//! - *Old tails*. A leader is cut off with many entries that nobody else has. It comes back when
//!   the others have trimmed their logs, so it has to install a snapshot that ends before its own
//!   log does. Meanwhile the term changes, so the old leader hands the end of its log to the disk
//!   once more.
//! - *Returns*. After the faults, a follower is cut off and comes back. The final liveness checks
//!   contain this one.
//!
//! All draws come from a random stream of their own. A run without a directed situation is the same
//! run as it would be without this file.

use mainstay_raft::{Envelope, Input, Message, Random};
use mainstay_types::NodeId;

use super::plan::Draw;
use super::world::{Event, Outcome, World};

/// The name of the random stream. With this one, the seeds that `seeds_that_once_failed_hold` lists
/// draw no situation that would change their course.
const STREAM: u64 = u64::from_be_bytes(*b"direct-2");

/// The situations that a run arranges.
#[derive(Clone, Copy, Debug, Default)]
pub struct Directed {
    /// Whether late responses reach a leader that was deposed.
    pub late_responses: bool,
    /// Whether snapshots meet logs that are longer.
    pub old_tails: bool,
    /// Whether a follower comes back in calm.
    pub returns: bool,
    /// The seed of the random stream for everything that is drawn later.
    seed: u64,
}

/// One step of a situation.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stage {
    /// A situation begins.
    Begin,
    /// The leader whose responses are late loses its links.
    CutOff(NodeId),
    /// Clients read at this node, and this many times more.
    Reads(NodeId, u32),
    /// The node with the old tail gets its links back.
    Return(NodeId),
}

/// The state of the situations in one run.
#[derive(Debug)]
pub(super) struct Director {
    rng: Random,
    /// The responses to this leader's heartbeats are late.
    late_to: Option<NodeId>,
    /// No other fault happens before this time.
    undisturbed_until: u64,
}

impl Directed {
    /// Draws the situations of a seed.
    pub(super) fn draw(seed: u64) -> Self {
        let mut rng = Random::new(seed ^ STREAM);
        Self {
            late_responses: rng.chance(150_000),
            old_tails: rng.chance(150_000),
            returns: rng.chance(250_000),
            seed: rng.next_u64(),
        }
    }

    /// Tells whether anything happens before the run ends.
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

    /// Takes one step of a situation, and schedules the next step.
    pub(super) fn direct(&mut self, stage: Stage) -> Outcome {
        if self.calm {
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
            Stage::Reads(at, left) => self.read_again_and_again(at, left),
            Stage::Return(id) => self.return_to_trimmed_logs(id),
        }
    }

    fn begin_situation(&mut self) -> Outcome {
        self.direct_later(7, 12);
        let Some(leader) = self.some_leader() else { return Ok(()) };
        self.counts.targeted_faults += 1;
        let timeout = self.plan.timeout();
        // Other faults end most situations too early, so half of them are left alone.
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

    /// Tells whether a situation must go on without other faults.
    pub(super) fn is_undisturbed(&self) -> bool {
        self.now < self.director.undisturbed_until
    }

    /// Cuts all links of one node, and of no other.
    pub(super) fn cut_off(&mut self, id: NodeId) {
        let ids = self.ids.clone();
        self.net.cut(&ids, |a, b| a == id || b == id);
    }

    /// Delays a message if it is a response to the heartbeat of a leader whose responses are late.
    pub(super) fn hold_back(&mut self, envelope: &Envelope, delays: &mut [u64]) {
        let is_response = matches!(envelope.message, Message::HeartbeatResponse { .. });
        if !self.calm && is_response && self.director.late_to == Some(envelope.to) {
            let longest = self.plan.echo_longest();
            for delay in delays {
                *delay = self.director.rng.within(1, longest);
            }
        }
    }

    fn read_again_and_again(&mut self, at: NodeId, left: u32) -> Outcome {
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

    /// Gives a node its links back when no other log reaches back to where its own log ends in
    /// agreement.
    fn return_to_trimmed_logs(&mut self, id: NodeId) -> Outcome {
        for other in self.ids.clone() {
            if other != id && self.members[&other].is_up() {
                self.checkpoint(other)?;
            }
        }
        self.net.heal();
        Ok(())
    }

    /// Changes the term while a node installs a snapshot on a slow disk.
    pub(super) fn disturb_installation(&mut self, id: NodeId) {
        if self.calm || !self.plan.directed.old_tails {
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

    /// Takes the power of some nodes soon after they have installed a snapshot.
    pub(super) fn crash_after_installation(&mut self, id: NodeId) {
        let directed = !self.calm && self.plan.directed.old_tails;
        if directed && self.director.rng.chance(300_000) {
            let (tick, epoch) = (self.plan.tick, self.members[&id].epoch);
            let delay = self.director.rng.within(1, tick * 2);
            let back = self.director.rng.within(1, tick * 2);
            self.after(delay, Event::TargetedCrash(id, epoch, back));
        }
    }
}
