//! The parameters that a seed draws before the first step. We use *swarm testing* (Groce et al.
//! 2012): each seed omits some faults entirely and has a lot of others. If every seed had a little
//! of everything, the most disruptive fault would mask the rest.

use mainstay_raft::Random;

use super::directed::Directed;

/// Convenience methods on the core's random generator.
pub(super) trait Draw {
    /// Returns a number in `low..=high`.
    fn within(&mut self, low: u64, high: u64) -> u64;
    /// Returns `true` with probability `per_million` / 1,000,000.
    fn chance(&mut self, per_million: u64) -> bool;
    fn pick<T: Copy>(&mut self, from: &[T]) -> T;
    /// Returns an index in `0..len`.
    fn slot(&mut self, len: usize) -> usize;
}

impl Draw for Random {
    fn within(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    fn chance(&mut self, per_million: u64) -> bool {
        self.below(1_000_000) < per_million
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.slot(from.len())]
    }

    fn slot(&mut self, len: usize) -> usize {
        let len = u64::try_from(len).expect("a length fits 64 bits");
        usize::try_from(self.below(len)).expect("below a usize")
    }
}

/// The parameters of one seed. Times are in microseconds, and chances are per million. The fields
/// from `election_ticks` to `committed_entries_max` are passed to `mainstay_raft::Config`.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The number of initial voters.
    pub initial_members: u64,
    /// The total number of nodes: the initial voters, plus spares that may join.
    pub universe: u64,
    /// The nominal length of a tick.
    pub tick: u64,
    /// The maximum deviation of a node's tick from `tick`, in thousandths.
    pub skew: u64,
    pub election_ticks: u32,
    pub heartbeat_ticks: u32,
    pub pre_vote: bool,
    pub initial_election_tick_advance: bool,
    pub append_bytes_max: u64,
    pub inflight_max: usize,
    pub inflight_bytes_max: u64,
    pub uncommitted_bytes_max: u64,
    pub committed_entries_max: usize,
    /// The length of the fault phase, in election timeouts.
    pub fault_timeouts: u64,
    /// Chance that a message is lost.
    pub loss: u64,
    /// Chance that a message arrives twice.
    pub duplicate: u64,
    /// The maximum latency of a normal message.
    pub delay: u64,
    /// Chance that a message arrives very late.
    pub late: u64,
    /// The maximum latency of a late message.
    pub late_delay: u64,
    /// The maximum latency of a normal disk write.
    pub disk: u64,
    /// Chance that a disk write stalls.
    pub disk_stall: u64,
    /// The maximum latency of a stalled write.
    pub disk_stall_time: u64,
    /// The maximum delay before committed entries are applied. 0 applies them immediately.
    pub apply: u64,
    /// The mean interval between client operations.
    pub client: u64,
    /// The maximum size of a command.
    pub command_bytes: u64,
    /// Reads per 1,000 client operations.
    pub reads: u64,
    /// Membership changes per 1,000 client operations.
    pub changes: u64,
    /// Leader transfers per 1,000 client operations.
    pub transfers: u64,
    /// The mean interval between faults.
    pub fault: u64,
    /// The faults of this seed, each with its weight.
    pub faults: Vec<(Fault, u64)>,
    /// Chance that each peer of a crashed node gets `Input::PeerConnectionLost`.
    pub reset: u64,
    /// The mean interval between a node's checkpoints.
    pub checkpoint: u64,
    /// How many log entries before the checkpoint survive trimming.
    pub keep: u64,
    /// The maximum duration of a snapshot transfer.
    pub snapshot: u64,
    /// Chance that the driver postpones a `Ready`, so that several steps accumulate in it.
    pub lazy: u64,
    /// Chance that a power cut leaves a write partly on disk.
    pub torn: u64,
    pub targeted_fault: TargetedFault,
    /// Empty until [`Plan::direct`] draws it.
    pub directed: Directed,
    /// Whether the run is recorded for the TLA+ spec ([`Plan::for_spec`]). If so, a power cut loses
    /// no queued writes, and the network drops the messages that the spec can't express.
    pub recorded: bool,
}

/// Chances (per million) of faults timed to hit a critical moment. Random faults rarely isolate a
/// leader between its election and its first commit, and figure 8 of the Raft paper needs that to
/// happen to three leaders in a row. In most seeds, these chances are zero.
#[derive(Clone, Copy, Debug, Default)]
pub struct TargetedFault {
    /// Chance that a new leader is partitioned from some or all nodes as soon as it is elected.
    pub election: u64,
    /// Chance that a leader is isolated (and possibly crashed) at its first commit.
    pub commit: u64,
    /// Chance that a node loses power just after sending its vote, and restarts within two ticks.
    pub vote: u64,
}

/// The kinds of random fault. A partition replaces the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The nodes are partitioned into two random groups.
    Split,
    /// Each direction of each link is cut at random, which gives asymmetric partitions.
    OneWay,
    /// Each node can talk only to its two neighbours in a ring.
    Ring,
    /// The leader is isolated.
    LeaderAlone,
    /// All links are cut except those to and from one node.
    Hub,
    /// All network faults end.
    Heal,
    /// One node loses power, and restarts later.
    Kill,
    /// Each node loses power with probability 0.6, so usually a majority does.
    KillMany,
    /// One node is suspended for a while.
    Pause,
    /// One node's disk stalls on every write for a while.
    SlowDisk,
    /// Two nodes are told that their connection broke.
    Reset,
    /// One kind of message from one node is dropped until the next `Heal`.
    Mute,
    /// Everything that one node sends is delivered again much later.
    Echo,
}

impl TargetedFault {
    fn draw(rng: &mut Random) -> Self {
        let mut targeted_fault = Self::default();
        if rng.chance(300_000) {
            targeted_fault.election = rng.pick(&[300_000, 800_000]);
            targeted_fault.commit = rng.pick(&[100_000, 300_000, 800_000]);
        }
        if rng.chance(200_000) {
            targeted_fault.vote = rng.pick(&[50_000, 300_000]);
        }
        targeted_fault
    }
}

impl Plan {
    pub fn draw(rng: &mut Random) -> Self {
        let initial_members = rng.pick(&[1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 7]);
        let spare_nodes = rng.pick(&[0, 0, 1, 1, 2, 3]);
        let tick = rng.pick(&[5_000, 10_000, 20_000, 50_000]);
        let election_ticks = rng.pick(&[5u32, 8, 10, 10, 16]);
        let heartbeat_ticks = rng.pick(&[1u32, 1, 1, 2]);
        let timeout = tick * u64::from(election_ticks);
        // Each of these is off in half of the seeds, and varies widely in the rest.
        let mut maybe = |of: &[u64]| if rng.chance(500_000) { rng.pick(of) } else { 0 };
        let loss = maybe(&[1_000, 10_000, 50_000, 150_000]);
        let duplicate = maybe(&[1_000, 20_000, 100_000]);
        let late = maybe(&[1_000, 10_000, 50_000, 100_000]);
        let disk_stall = maybe(&[1_000, 10_000, 100_000]);
        let apply = maybe(&[tick / 2, tick * 3, timeout]);
        let changes = maybe(&[5, 30, 100]);
        let transfers = maybe(&[3, 20]);
        let torn = maybe(&[300_000, 1_000_000]);
        let lazy = maybe(&[50_000, 400_000]);
        let targeted_fault = TargetedFault::draw(rng);
        // With one entry per append, a follower can acknowledge an old term's entries without the
        // new leader's first entry, as figure 8 of the Raft paper requires.
        let one_entry_per_append = targeted_fault.election > 0 && rng.chance(700_000);
        let kinds = [
            Fault::Split,
            Fault::OneWay,
            Fault::Ring,
            Fault::LeaderAlone,
            Fault::Hub,
            Fault::Kill,
            Fault::KillMany,
            Fault::Pause,
            Fault::SlowDisk,
            Fault::Reset,
            Fault::Mute,
            Fault::Echo,
        ];
        let mut faults = vec![(Fault::Heal, rng.within(1, 4))];
        for kind in kinds {
            if rng.chance(600_000) {
                faults.push((kind, rng.within(1, 4)));
            }
        }
        Self {
            initial_members,
            universe: initial_members + spare_nodes,
            tick,
            skew: rng.pick(&[0, 20, 200]),
            election_ticks,
            heartbeat_ticks,
            pre_vote: rng.chance(800_000),
            append_bytes_max: if one_entry_per_append {
                1
            } else {
                rng.pick(&[1, 300, 2_000, 1 << 20])
            },
            inflight_max: if one_entry_per_append { 1 } else { rng.pick(&[1, 2, 4, 16, 64]) },
            inflight_bytes_max: rng.pick(&[200, 4_000, 1 << 20]),
            uncommitted_bytes_max: rng.pick(&[500, 20_000, 1 << 20]),
            committed_entries_max: rng.pick(&[1, 2, 8, 1_000]),
            fault_timeouts: rng.within(15, 60),
            loss,
            duplicate,
            delay: rng.pick(&[tick / 20, tick / 4, tick, tick * 3]),
            late,
            late_delay: rng.pick(&[timeout / 2, timeout * 2, timeout * 6]),
            disk: rng.pick(&[tick / 50, tick / 10, tick / 2, tick * 2]),
            disk_stall,
            disk_stall_time: rng.pick(&[timeout / 3, timeout, timeout * 4]),
            apply,
            client: rng.pick(&[tick / 3, tick, tick * 4]),
            command_bytes: rng.pick(&[8, 60, 400]),
            reads: rng.pick(&[0, 100, 400]),
            changes,
            transfers,
            fault: rng.pick(&[timeout / 2, timeout, timeout * 3]),
            faults,
            reset: rng.pick(&[0, 500_000, 1_000_000]),
            checkpoint: rng.pick(&[timeout / 4, timeout, timeout * 5]),
            keep: rng.pick(&[0, 2, 20, 1_000]),
            snapshot: rng.pick(&[tick, timeout / 2, timeout * 2]),
            lazy,
            torn,
            targeted_fault,
            initial_election_tick_advance: rng.chance(500_000),
            directed: Directed::default(),
            recorded: false,
        }
    }

    /// Draws the seed's directed situations, and adjusts the plan so that they can occur.
    pub fn direct(mut self, seed: u64) -> Self {
        self.directed = Directed::draw(seed);
        if self.directed.old_tails {
            // Trim aggressively so that a snapshot is needed, and stall the disk long enough for
            // the term to change while it is installed.
            self.keep = self.keep.min(2);
            self.disk_stall_time = self.disk_stall_time.max(self.timeout() * 2);
        }
        self
    }

    /// Draws a plan restricted to what the TLA+ spec can express ([`super::tla`] explains the
    /// restrictions). The run is short and has few heartbeats, because TLC checks it line by line.
    pub fn for_spec(rng: &mut Random) -> Self {
        let initial_members = rng.pick(&[1, 3, 3, 3, 3, 3, 3, 5]);
        let mut plan = Self::draw(rng);
        let timeout = plan.timeout();
        plan.faults.retain(|(fault, _)| *fault != Fault::Echo);
        Self {
            initial_members,
            universe: initial_members,
            pre_vote: false,
            heartbeat_ticks: plan.election_ticks / 3,
            fault_timeouts: rng.within(8, 20),
            duplicate: 0,
            changes: 0,
            lazy: 0,
            torn: 0,
            keep: u64::MAX,
            client: rng.pick(&[timeout / 8, timeout / 3]),
            reads: rng.pick(&[0, 100]),
            recorded: true,
            ..plan
        }
    }

    /// Returns the maximum delay of a [`Fault::Echo`], which also bounds pauses and downtimes.
    pub fn echo_longest(&self) -> u64 {
        self.timeout() * 4
    }

    /// Returns the minimum election timeout.
    pub fn timeout(&self) -> u64 {
        self.tick * u64::from(self.election_ticks)
    }
}
