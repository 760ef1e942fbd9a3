//! Everything that a seed decides before the first step. The seed also draws the ranges (*swarm
//! testing*, Groce et al. 2012). So most seeds lack some fault, or have a lot of it. If each seed
//! had a little of all faults, the worst fault would hide the others.

use mainstay_raft::Random;

use super::directed::Directed;

/// Helpers that draw from the core's random generator.
pub(super) trait Draw {
    /// A number from `low` to `high`, both included.
    fn within(&mut self, low: u64, high: u64) -> u64;
    /// True in `per_million` of a million cases.
    fn chance(&mut self, per_million: u64) -> bool;
    /// An element of a slice.
    fn pick<T: Copy>(&mut self, from: &[T]) -> T;
    /// An index into a collection of `len` elements.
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

/// The parameters of one seed. Times in microseconds, chances in millionths.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The initial voters.
    pub initial_members: u64,
    /// Nodes that run: the initial members, and others that may join.
    pub universe: u64,
    /// Length of a tick, before a node's own skew.
    pub tick: u64,
    /// The largest deviation of a node's tick from that length, in thousandths.
    pub skew: u64,
    /// `Config::election_ticks`.
    pub election_ticks: u32,
    /// `Config::heartbeat_ticks`.
    pub heartbeat_ticks: u32,
    /// `Config::pre_vote`.
    pub pre_vote: bool,
    /// `Config::initial_election_tick_advance`.
    pub initial_election_tick_advance: bool,
    /// `Config::append_bytes_max`.
    pub append_bytes_max: u64,
    /// `Config::inflight_max`.
    pub inflight_max: usize,
    /// `Config::inflight_bytes_max`.
    pub inflight_bytes_max: u64,
    /// `Config::uncommitted_bytes_max`.
    pub uncommitted_bytes_max: u64,
    /// `Config::committed_entries_max`.
    pub committed_entries_max: usize,
    /// Length of the phase with faults, in election timeouts.
    pub fault_timeouts: u64,
    /// Chance that a message is lost.
    pub loss: u64,
    /// Chance that a message arrives twice.
    pub duplicate: u64,
    /// The longest usual delay of a message.
    pub delay: u64,
    /// Chance that a message arrives very late.
    pub late: u64,
    /// The longest delay of such a message.
    pub late_delay: u64,
    /// The longest usual time of a write.
    pub disk: u64,
    /// Chance that a write takes much longer.
    pub disk_stall: u64,
    /// The longest time of such a write.
    pub disk_stall_time: u64,
    /// The longest time to apply an entry; 0 applies at once.
    pub apply: u64,
    /// Time between two client operations, on average.
    pub client: u64,
    /// Size of the largest command.
    pub command_bytes: u64,
    /// How many of a thousand client operations are reads.
    pub reads: u64,
    /// How many of a thousand client operations are membership changes.
    pub changes: u64,
    /// How many of a thousand client operations are transfers of leadership.
    pub transfers: u64,
    /// Time between two faults, on average.
    pub fault: u64,
    /// The faults of this seed, each with its weight.
    pub faults: Vec<(Fault, u64)>,
    /// Chance that a broken connection is reported.
    pub reset: u64,
    /// Time between two checkpoints of a node's machine, on average.
    pub checkpoint: u64,
    /// Entries that a node keeps in memory before the applied one, at a checkpoint.
    pub keep: u64,
    /// The longest time to transfer a snapshot.
    pub snapshot: u64,
    /// Chance that a driver waits after a step, so that work queues.
    pub lazy: u64,
    /// Chance that a crash tears a hand-over, so that a part of it is on the disk.
    pub torn: u64,
    /// The faults that hit leaders and voters at certain moments.
    pub targeted_fault: TargetedFault,
    /// The situations that the run arranges; [`Plan::direct`] draws them.
    pub directed: Directed,
    /// Whether the run is recorded for the public spec ([`Plan::for_spec`]). Then a power loss
    /// loses nothing that was handed to a disk, and the network loses messages that the spec does
    /// not know.
    pub recorded: bool,
}

/// Faults at the moments that matter. Chance seldom cuts a leader off between its election and its
/// first commit. The schedule in figure 8 of the Raft paper needs three such leaders in a row.
/// Chances in millionths; most seeds have none of these faults.
#[derive(Clone, Copy, Debug, Default)]
pub struct TargetedFault {
    /// Chance that only a few nodes, or none, hear a new leader from its election on.
    pub election: u64,
    /// Chance that a leader is cut off, or dies, at the moment of its first commit.
    pub commit: u64,
    /// Chance that a voter loses power just after its vote has left, and restarts within a tick or
    /// two.
    pub vote: u64,
}

/// The faults that a run may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Two halves of the cluster do not hear each other.
    Split,
    /// Some links work in one direction only.
    OneWay,
    /// Each node hears its two neighbours in a ring.
    Ring,
    /// The leader alone is cut off.
    LeaderAlone,
    /// One node hears all others, and the others hear only this node.
    Hub,
    /// All links work again.
    Heal,
    /// Power loss, and a restart later.
    Kill,
    /// Power loss of a majority at once.
    KillMany,
    /// A node pauses and continues later.
    Pause,
    /// One disk is slow for a while.
    SlowDisk,
    /// A connection breaks and comes back.
    Reset,
    /// The network loses one kind of message from one node until the links heal.
    Mute,
    /// The network repeats what one node sends, much later.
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
    /// Draws everything.
    pub fn draw(rng: &mut Random) -> Self {
        let initial_members = rng.pick(&[1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 7]);
        let foreign_members = rng.pick(&[0, 0, 1, 1, 2, 3]);
        let tick = rng.pick(&[5_000, 10_000, 20_000, 50_000]);
        let election_ticks = rng.pick(&[5u32, 8, 10, 10, 16]);
        let heartbeat_ticks = rng.pick(&[1u32, 1, 1, 2]);
        let timeout = tick * u64::from(election_ticks);
        // Half the seeds have each of these troubles, in very different degrees.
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
        // With one entry in each append, a follower can acknowledge the tail of an old term without
        // the new term's first entry.
        let sips = targeted_fault.election > 0 && rng.chance(700_000);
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
            universe: initial_members + foreign_members,
            tick,
            skew: rng.pick(&[0, 20, 200]),
            election_ticks,
            heartbeat_ticks,
            pre_vote: rng.chance(800_000),
            append_bytes_max: if sips { 1 } else { rng.pick(&[1, 300, 2_000, 1 << 20]) },
            inflight_max: if sips { 1 } else { rng.pick(&[1, 2, 4, 16, 64]) },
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

    /// Adds the directed situations of a seed, and what they need.
    pub fn direct(mut self, seed: u64) -> Self {
        self.directed = Directed::draw(seed);
        if self.directed.old_tails {
            // Without a trimmed log nobody needs a snapshot, and the term must change before it is
            // installed.
            self.keep = self.keep.min(2);
            self.disk_stall_time = self.disk_stall_time.max(self.timeout() * 2);
        }
        self
    }

    /// The plan for a run that the public spec can follow: [`super::tla`] lists what is left out,
    /// and why. The run is short and has few heartbeats, because the spec checks it line by line.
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

    /// Returns the longest time between a message and its repetition.
    pub fn echo_longest(&self) -> u64 {
        self.timeout() * 4
    }

    /// Returns the shortest election timeout.
    pub fn timeout(&self) -> u64 {
        self.tick * u64::from(self.election_ticks)
    }
}
