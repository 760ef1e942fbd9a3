//! The plan of a run: everything that the seed decides before the first event.
//!
//! The plan uses swarm testing (Groce and others, 2012). It does not give all kinds of operations
//! and faults fixed weights. It first draws which kinds there are, how often they occur, and the
//! ranges of delays and sizes. So some seeds have only power losses and tiny values, and others
//! only partitions.
//!
//! If chance alone decided, most runs would have so many faults that no client ever got a response.
//! Such a run proves nothing. So the plan first draws the run's [`FaultLevel`]. In most runs, the
//! timeouts fit the delays and the disks, and the cluster can recover between two injections of the
//! nemesis. The other runs have faults all the time.
//!
//! A plan can be printed. The report of a failed run begins with it.

mod background_load;
mod rare;

use std::fmt;
use std::time::Duration;

pub use checker::abuse::Abuse;
use checker::kinds;

pub use self::background_load::BackgroundLoad;
pub use self::limits::{FleetLoad, Limits, Link, Trouble};
pub use self::rare::Rare;
use crate::runtime::network::Params;
use crate::runtime::rng::Rng;

/// The plan of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// How severe the faults are.
    pub fault_level: FaultLevel,
    /// Members at the beginning: 1, 3 or 5.
    pub members: u32,
    /// The settings that the members are started with.
    pub tuning: Tuning,
    /// How long faults are injected.
    pub fault_duration: Duration,
    /// The properties of the network during that time.
    pub network: Params,
    /// Each member's clock: offset in milliseconds and rate in millionths.
    pub clocks: Vec<(i64, u32)>,
    /// Each member's disk: the shortest and longest time of a job, in microseconds.
    pub disks: Vec<(u64, u64)>,
    /// The kinds of faults to inject, with weights.
    pub faults: Vec<(Fault, u64)>,
    /// Whether a fault may be injected while others last.
    pub overlap: bool,
    /// The pause between two faults (from the end of the one before, unless they overlap), in
    /// milliseconds.
    pub fault_pause: (u64, u64),
    /// How long a fault lasts, in milliseconds, if it is one that lasts.
    pub fault_length: (u64, u64),
    /// What clients do.
    pub load: Load,
    /// How many of a million rare code paths are active: see [`crate::runtime::buggify`].
    pub buggify: u32,
    /// Whether all connections use TLS. That is so in one of sixteen runs, because the handshakes
    /// take more CPU time than all the rest of a run.
    pub mtls: bool,
    /// Whether the ids of two members agree in their low 16 bits.
    pub colliding_ids: bool,
    /// How many files and sockets a member may have open; `None` for no limit.
    pub descriptors: Option<usize>,
    /// The size of the members' disks in bytes, if they are small.
    pub disk_size: Option<u64>,
    /// The rare situations.
    pub rare: Rare,
    /// The load that members must bear.
    pub background_load: BackgroundLoad,
    /// The limits of the machines and links, and what strains them; `None` for a run with faults
    /// instead.
    pub limits: Option<Limits>,
    /// The parts that are left out, to make a failing seed smaller. Usually empty.
    pub mask: Mask,
}

/// The parts of a failing seed that are left out (see [`crate::run::shrink`]). The run waits
/// instead of dealing a injection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mask {
    /// Only these kinds of faults are injected.
    pub faults: Option<Vec<Fault>>,
    /// Only these injections are made, by their number in the run, from 0.
    pub injections: Option<Vec<u64>>,
    /// Whether the run ends with its faults, without healing and liveness checks.
    pub no_liveness_checks: bool,
    /// Whether the code takes no rare paths.
    pub no_buggify: bool,
}

impl Mask {
    /// Tells whether an injection is made.
    pub fn deals(&self, number: u64, fault: Fault) -> bool {
        self.faults.as_ref().is_none_or(|kept| kept.contains(&fault))
            && self.injections.as_ref().is_none_or(|kept| kept.contains(&number))
    }
}

/// The settings in a member's command line, apart from names and addresses.
#[derive(Clone, Debug)]
pub struct Tuning {
    /// `--heartbeat-interval`, in milliseconds.
    pub heartbeat: u64,
    /// `--election-timeout`, in milliseconds.
    pub election: u64,
    /// `--snapshot-count`.
    pub snapshot_count: u64,
    /// `--snapshot-catchup-entries`.
    pub catchup: u64,
    /// `--backend-batch-interval`, in milliseconds.
    pub batch_interval: u64,
    /// `--compaction-batch-limit`.
    pub compaction_rows: u64,
    /// `--compaction-sleep-interval`, in milliseconds.
    pub compaction_pause: u64,
    /// `--watch-progress-notify-interval`, in milliseconds.
    pub progress_interval: u64,
    /// `--pre-vote`.
    pub pre_vote: bool,
    /// The length of a file of the log.
    pub segment: u64,
    /// `--auto-compaction-mode` and `--auto-compaction-retention`.
    pub auto_compaction: Option<(&'static str, String)>,
    /// `--quota-backend-bytes`. With 0, the members have the default.
    pub quota: u64,
}

/// What clients do.
#[derive(Clone, Debug)]
pub struct Load {
    /// Clients that read and write.
    pub clients: u32,
    /// Clients that watch.
    pub watchers: u32,
    /// Clients that only read, almost without a pause. So they see what members return right after
    /// a change of leader.
    pub readers: u32,
    /// Keys.
    pub keys: u64,
    /// The longest value.
    pub value_max: u64,
    /// The pause between two operations, in milliseconds.
    pub think: (u64, u64),
    /// How long a client waits for a response, in milliseconds.
    pub timeout: u64,
    /// The kinds of operations, with weights.
    pub mix: Vec<(Kind, u64)>,
    /// How many of a million operations go to another member than the one before.
    pub wander: u32,
    /// How often all clients pause together, and for how long, in milliseconds; 0 for never.
    pub lull: (u64, u64),
    /// The shortest and longest TTL asked for, in seconds.
    pub ttl: (i64, i64),
}

// After the macro, because the module uses it.
mod limits;

kinds! {
    /// How severe the faults of a run are.
    FaultLevel {
        /// Nothing goes wrong.
        Calm = "calm",
        /// Faults are injected, and the cluster can recover between them.
        Fair = "fair",
        /// Slow links, slow disks, short timeouts and constant faults, all at once.
        Brutal = "brutal",
    }
}

kinds! {
    /// The kinds of operations.
    Kind {
        /// Put one key.
        Put = "put",
        /// Read one key or some, linearizably.
        Get = "get",
        /// Read from the member's own state.
        SerializableGet = "serializable-get",
        /// Read at an older revision.
        HistoricalGet = "historical-get",
        /// Delete a key or some.
        Delete = "delete",
        /// Compare and set one key.
        CompareAndSet = "cas",
        /// A transaction over several keys.
        Txn = "txn",
        /// A transaction that only reads.
        ReadTxn = "read-txn",
        /// Grant a lease and attach a key to it.
        Lease = "lease",
        /// Renew a lease.
        KeepAlive = "keep-alive",
        /// Revoke a lease.
        Revoke = "revoke",
        /// Ask how much time a lease has left.
        TimeToLive = "time-to-live",
        /// Compact.
        Compact = "compact",
    }
}

kinds! {
    /// The kinds of faults.
    Fault {
        /// One member cannot exchange messages with anybody.
        IsolateOne = "isolate-one",
        /// The leader cannot.
        IsolateLeader = "isolate-leader",
        /// The members form two parts that do not hear each other.
        Halves = "halves",
        /// Each member hears only its neighbours in a ring: every member sees a different majority.
        Ring = "ring",
        /// The members form two parts that share one member.
        Bridge = "bridge",
        /// One link is cut in one direction.
        OneWay = "one-way",
        /// A member hears nobody, but is heard.
        Deaf = "deaf",
        /// A member is heard by nobody, but hears.
        Mute = "mute",
        /// Links are cut one after the other, and healed in another order.
        Swizzle = "swizzle",
        /// Some clients cannot reach a member.
        CutClients = "cut-clients",
        /// Connections between two machines are reset.
        Reset = "reset",
        /// One link is slow.
        SlowLink = "slow-link",
        /// A burst of losses and delays everywhere.
        Storm = "storm",
        /// A process is killed, and started again.
        Kill = "kill",
        /// The leader's process is killed.
        KillLeader = "kill-leader",
        /// All processes are killed.
        KillAll = "kill-all",
        /// One process is killed again and again.
        RestartStorm = "restart-storm",
        /// A process is stopped by SIGTERM, and started again.
        Stop = "stop",
        /// A process gets no CPU time for a while.
        Pause = "pause",
        /// The leader's process gets none, for longer than leases and elections last.
        PauseLeader = "pause-leader",
        /// A process dies in the n-th disk call from now.
        DieInCall = "die-in-call",
        /// A process dies at a crash point.
        DieAtPoint = "die-at-point",
        /// A machine loses its power.
        PowerLoss = "power-loss",
        /// All machines lose their power.
        PowerLossAll = "power-loss-all",
        /// A machine loses its power in the n-th disk call from now.
        PowerLossInCall = "power-loss-in-call",
        /// A disk is slow.
        SlowDisk = "slow-disk",
        /// A disk, or only the log on it, does nothing for a while.
        StallDisk = "stall-disk",
        /// A disk is full for a while.
        FullDisk = "full-disk",
        /// Writes fail.
        WriteError = "write-error",
        /// A sync fails.
        SyncError = "sync-error",
        /// A disk is lost. The member rejoins, or an operator replaces it.
        Wipe = "wipe",
        /// A member is added as a learner, promoted, and another removed.
        Grow = "grow",
        /// Leadership is moved.
        MoveLeader = "move-leader",
        /// A wall clock jumps.
        ClockJump = "clock-jump",
        /// A clock's rate changes (with the next start).
        ClockRate = "clock-rate",
        /// A wall clock stands still for a while.
        ClockFreeze = "clock-freeze",
        /// A process gets CPU time only now and then.
        SlowCpu = "slow-cpu",
        /// A machine loses its power in the n-th sync from now, when the data is written but not
        /// yet durable.
        PowerLossInSync = "power-loss-in-sync",
        /// Reads fail while a process starts.
        ReadError = "read-error",
        /// A bit is flipped in the data that a process reads while it starts.
        CorruptRead = "corrupt-read",
        /// A bit of the stored log is flipped.
        CorruptAtRest = "corrupt-at-rest",
        /// A bit is flipped in the data that is written to the log.
        CorruptWrite = "corrupt-write",
        /// A write to the log lands elsewhere in its file.
        MisdirectedWrite = "misdirected-write",
        /// A write to the log is lost without an error.
        LostWrite = "lost-write",
        /// A file of the log is cut off.
        TruncatedFile = "truncated-file",
        /// An operator raises an alarm that stops writes, and takes it back.
        Alarm = "alarm",
        /// A member gets more connections than it may have files, and nothing is sent on them.
        IdleConnections = "idle-connections",
        /// A caller asks a member without a leader for a write, and disconnects.
        ForsakenWrite = "forsaken-write",
        /// A member can connect to the others, but none of them can connect to it.
        Undialled = "undialled",
        /// A member is started on a directory that holds etcd's data.
        ForeignData = "foreign-data",
    }
}

/// The faults that were added last. Each has its own draw, apart from the other faults. So most
/// seeds that once found something keep their course.
const DRAWN_APART: [Fault; 4] =
    [Fault::IdleConnections, Fault::ForsakenWrite, Fault::Undialled, Fault::ForeignData];

/// Draws a number, and prefers small ones: first the order of magnitude, then the number.
fn skewed(rng: &mut Rng, low: u64, high: u64) -> u64 {
    let mut high = high;
    while high > low * 2 && rng.below(2) == 0 {
        high /= 2;
    }
    rng.between(low, high.max(low))
}

/// Draws a range within bounds.
fn range(rng: &mut Rng, low: u64, high: u64) -> (u64, u64) {
    let (a, b) = (skewed(rng, low, high), skewed(rng, low, high));
    (a.min(b), a.max(b))
}

/// Draws some of the kinds, at least one, with a weight for each.
fn some<T: Copy>(rng: &mut Rng, all: &[T], per_million: u32) -> Vec<(T, u64)> {
    let mut chosen: Vec<(T, u64)> =
        all.iter().filter(|_| rng.chance(per_million)).map(|kind| (*kind, 1)).collect();
    if chosen.is_empty() {
        chosen.push((*rng.pick(all), 1));
    }
    for (_, weight) in &mut chosen {
        *weight = rng.between(1, 8);
    }
    chosen
}

impl Plan {
    /// Draws a run's plan.
    pub fn draw(seed: u64) -> Self {
        let rng = &mut Rng::new(seed, "plan");
        let fault_level = match rng.below(20) {
            0 => FaultLevel::Calm,
            1..=15 => FaultLevel::Fair,
            _ => FaultLevel::Brutal,
        };
        let brutal = fault_level == FaultLevel::Brutal;
        let members = *rng.pick(&[1, 3, 3, 3, 3, 3, 3, 3, 5, 5]);
        let density = *rng.pick(&[100_000, 250_000, 500_000, 900_000]);
        let together = &Fault::ALL[..Fault::ALL.len() - DRAWN_APART.len()];
        let mut faults = some(rng, together, density);
        let machines = &mut Rng::new(seed, "machines");
        for fault in DRAWN_APART {
            if machines.below(6) == 0 {
                faults.push((fault, machines.between(4, 16)));
            }
        }
        if fault_level == FaultLevel::Calm {
            faults.clear();
        }
        // This fault needs five members, so it gets more weight there.
        for (_, weight) in faults.iter_mut().filter(|(f, _)| members == 5 && *f == Fault::Ring) {
            *weight *= 8;
        }
        let network = draw_network(rng, brutal);
        let buggify = match fault_level {
            FaultLevel::Calm => 0,
            _ => *Rng::new(seed, "buggify").pick(&[0, 50_000, 150_000, 400_000]),
        };
        let disk_longest = if brutal { 20_000 } else { *rng.pick(&[500, 2_000, 2_000, 10_000]) };
        let drift = *rng.pick(&[0, 0, 1_000, 50_000]);
        let offset = *rng.pick(&[0, 500, 60_000, 86_400_000]);
        let mut clocks = Vec::new();
        let mut disks = Vec::new();
        for _ in 0..members {
            let shift = i64::try_from(rng.below(2 * offset + 1)).unwrap_or(0)
                - i64::try_from(offset).unwrap_or(0);
            let rate = 1_000_000 - drift + rng.below(2 * drift + 1);
            clocks.push((shift, u32::try_from(rate).unwrap_or(1_000_000)));
            disks.push(range(rng, 50, disk_longest));
        }
        // One step of the protocol is a message in each direction, and a write on each side.
        let step = 2 * network.delay.1 + 2 * Duration::from_micros(disk_longest);
        let mut plan = Self {
            seed,
            fault_level,
            members,
            tuning: Tuning {
                auto_compaction: draw_auto_compaction(seed),
                ..Tuning::draw(rng, if brutal { Duration::ZERO } else { step })
            },
            fault_duration: Duration::from_millis(rng.between(6_000, 24_000)),
            network,
            clocks,
            disks,
            faults,
            overlap: brutal || rng.below(4) == 0,
            fault_pause: if brutal { range(rng, 50, 1_500) } else { range(rng, 300, 4_000) },
            fault_length: range(rng, 100, if brutal { 8_000 } else { 3_000 }),
            load: Load::draw(rng, brutal),
            buggify,
            mtls: Rng::new(seed, "tls").below(16) == 0,
            colliding_ids: machines.below(4) == 0,
            descriptors: (machines.below(3) == 0).then(|| 200 + machines.index(200)),
            // A single member is always needed, so it must accept writes whatever the size of its
            // disk.
            disk_size: (machines.below(4) == 0 || members == 1)
                .then(|| machines.between(76, 95) << 20),
            rare: Rare::draw(seed, fault_level),
            background_load: BackgroundLoad::default(),
            limits: None,
            mask: Mask::default(),
        };
        plan.background_load = BackgroundLoad::draw(seed, fault_level, plan.tuning.election);
        if plan.background_load.disk > 0 {
            let longest = plan.background_load.disk * 1_000;
            plan.disks.iter_mut().for_each(|(_, high)| *high = longest.max(*high));
        }
        if fault_level == FaultLevel::Calm {
            // No message is late, so there is no reason for another election.
            (plan.network.tail.0, plan.network.loss) = (0, 0);
        }
        plan.rare.restless &= members > 1;
        if plan.rare.restless {
            plan.faults = vec![(Fault::MoveLeader, 1)];
            plan.background_load = BackgroundLoad::default();
            plan.load.timeout = plan.load.timeout.max(plan.response_limit() + 1_000);
        }
        if plan.rare.users {
            plan.make_room_for_users();
        }
        // This needs a second member, and the operator's token could end meanwhile.
        plan.rare.undialled &= members > 1 && !plan.overlap && !plan.rare.users;
        plan
    }

    /// Leaves out what does not work with authentication. The history of the usual clients could
    /// not be judged, because it lacks the writes of the users.
    fn make_room_for_users(&mut self) {
        (self.load.clients, self.load.readers, self.load.watchers) = (0, 0, 0);
        self.tuning.auto_compaction = None;
        // This injection requires that a member serves soon, but the operator's token may have
        // ended.
        self.faults.retain(|(fault, _)| *fault != Fault::Undialled);
    }

    /// Tells whether the run has a situation that a mutant needs. Returns `None` if no situation of
    /// a run with faults has this name.
    pub fn has(&self, name: &str) -> Option<bool> {
        let injects = |fault| self.faults.iter().any(|(it, _)| *it == fault);
        let sends = |kind| self.load.mix.iter().any(|(it, _)| *it == kind);
        Some(match name {
            "colliding-ids" => self.colliding_ids,
            "crowd" => self.rare.crowd > 0,
            "few-descriptors" => self.descriptors.is_some() && injects(Fault::IdleConnections),
            "five-members" => self.members == 5,
            "long-entries" => self.is_healthy() && self.background_load.computing > 0,
            "long-values" => self.load.value_max > 4_096,
            "renewals" => sends(Kind::Lease) && sends(Kind::KeepAlive),
            "short-log" => self.tuning.catchup <= 20,
            _ => return self.rare.has(name),
        })
    }

    /// Returns the longest time in milliseconds that a request may take while leadership moves and
    /// nothing else happens.
    pub fn response_limit(&self) -> u64 {
        1_000 + 2 * self.tuning.election
    }

    /// Tells whether all members and links are always healthy: there are no faults, and no message
    /// is late.
    pub fn is_healthy(&self) -> bool {
        self.faults.is_empty()
            && self.fault_level == FaultLevel::Calm
            && self.network.tail.0 == 0
            && self.network.loss == 0
    }

    /// Returns the largest difference between the rate of a member's clock and the simulation's, in
    /// millionths.
    pub fn drift_max(&self) -> u64 {
        let of = |rate: u32| u64::from(rate.abs_diff(1_000_000));
        let drawn = self.clocks.iter().map(|(_, rate)| of(*rate)).max().unwrap_or(0);
        let changes = self.faults.iter().any(|(fault, _)| *fault == Fault::ClockRate);
        if changes { drawn.max(CLOCK_RATE_CHANGE) } else { drawn }
    }
}

/// The largest change of a rate by [`Fault::ClockRate`], in millionths.
pub const CLOCK_RATE_CHANGE: u64 = 50_000;

/// A plan without random faults.
pub(crate) fn calm(members: u32, seed: u64) -> Plan {
    Plan {
        seed,
        fault_level: FaultLevel::Calm,
        members,
        tuning: Tuning {
            heartbeat: 100,
            election: 1_000,
            snapshot_count: 10_000,
            catchup: 5_000,
            batch_interval: 100,
            compaction_rows: 1_000,
            compaction_pause: 10,
            progress_interval: 10_000,
            pre_vote: true,
            segment: 64 << 20,
            auto_compaction: None,
            quota: 0,
        },
        fault_duration: Duration::ZERO,
        network: Params::default(),
        clocks: Vec::new(),
        disks: Vec::new(),
        faults: Vec::new(),
        overlap: false,
        fault_pause: (0, 0),
        fault_length: (0, 0),
        load: Load {
            clients: 0,
            watchers: 0,
            readers: 0,
            keys: 1,
            value_max: 8,
            think: (1, 1),
            timeout: 5_000,
            mix: Vec::new(),
            wander: 0,
            lull: (0, 0),
            ttl: (1, 1),
        },
        colliding_ids: false,
        descriptors: None,
        disk_size: None,
        buggify: 0,
        mtls: false,
        rare: Rare::default(),
        background_load: BackgroundLoad::default(),
        limits: None,
        mask: Mask::default(),
    }
}

fn draw_network(rng: &mut Rng, brutal: bool) -> Params {
    // The members are in one machine room, in one city, or far apart.
    let longest = *rng.pick(&[1_000, 1_000, 4_000, 4_000, 20_000]);
    let (low, high) = range(rng, 50, if brutal { 20_000 } else { longest });
    let (tails, tail_longest, losses): (&[u32], u64, &[u32]) = if brutal {
        (&[0, 5_000, 50_000], 1_500, &[0, 1_000, 10_000, 50_000])
    } else {
        (&[0, 0, 200, 2_000], 300, &[0, 0, 100, 1_000])
    };
    Params {
        delay: (Duration::from_micros(low), Duration::from_micros(high)),
        tail: (*rng.pick(tails), Duration::from_millis(rng.between(10, tail_longest))),
        loss: *rng.pick(losses),
        retransmit: Duration::from_millis(rng.between(20, 300)),
        give_up: Duration::from_secs(skewed(rng, 1, 20)),
        window: *rng.pick(&[16 << 10, 256 << 10, 4 << 20]),
        segment: *rng.pick(&[1_400, 16 << 10, 64 << 10, 1 << 20]),
    }
}

/// Draws the server's automatic compaction, from its own random stream, so that older seeds keep
/// their course. A quarter of the runs have it, and it compacts much more often than in production.
fn draw_auto_compaction(seed: u64) -> Option<(&'static str, String)> {
    let rng = &mut Rng::new(seed, "auto-compaction");
    match rng.below(8) {
        0 => Some(("periodic", format!("{}ms", rng.between(500, 8_000)))),
        1 => Some(("revision", rng.between(1, 100).to_string())),
        _ => None,
    }
}

impl Tuning {
    /// Draws the settings. An election timeout must be at least ten times `step`.
    fn draw(rng: &mut Rng, step: Duration) -> Self {
        let least = u64::try_from(step.as_millis()).unwrap_or(0);
        let heartbeat = (*rng.pick(&[20, 50, 100, 100])).max(least);
        let mut tuning = Self {
            heartbeat,
            election: heartbeat * *rng.pick(if least == 0 { &[5, 10, 20] } else { &[10, 10, 20] }),
            snapshot_count: skewed(rng, 5, 10_000),
            // In a third of the runs, the log keeps so few entries that a member needs a snapshot
            // after a short absence.
            catchup: if rng.below(3) == 0 { rng.between(1, 20) } else { skewed(rng, 1, 5_000) },
            batch_interval: skewed(rng, 5, 500),
            compaction_rows: skewed(rng, 1, 1_000),
            compaction_pause: skewed(rng, 1, 20),
            progress_interval: skewed(rng, 200, 10_000),
            pre_vote: rng.chance(900_000),
            // Mostly so short that several files are filled within the run.
            segment: *rng.pick(&[64 << 10, 64 << 10, 256 << 10, 256 << 10, 1 << 20, 64 << 20]),
            auto_compaction: None,
            quota: 0,
        };
        // With few trims, the log would usually hold many entries, even where it may keep only a
        // few.
        if tuning.catchup <= 20 {
            tuning.snapshot_count = tuning.snapshot_count.min(20);
        }
        tuning
    }
}

impl Load {
    fn draw(rng: &mut Rng, brutal: bool) -> Self {
        let density = *rng.pick(&[300_000, 600_000, 900_000]);
        let mut mix = some(rng, Kind::ALL, density);
        // A run without writes proves nothing.
        mix.push((Kind::Put, rng.between(4, 12)));
        mix.push((Kind::Get, rng.between(1, 8)));
        let value_longest = *rng.pick(&[64, 64, 2_000, 40_000]);
        let hurry = *rng.pick(&[50, 100, 200]);
        let shortest = i64::try_from(rng.between(1, 3)).unwrap_or(1);
        Self {
            clients: u32::try_from(rng.between(2, 8)).unwrap_or(2),
            watchers: u32::try_from(rng.below(4) + rng.below(2)).unwrap_or(0),
            readers: *rng.pick(&[0, 0, 0, 2]),
            keys: skewed(rng, 1, 60),
            value_max: skewed(rng, 8, value_longest),
            think: range(rng, 2, hurry),
            timeout: if brutal { rng.between(300, 8_000) } else { rng.between(1_000, 6_000) },
            mix,
            wander: *rng.pick(&[0, 50_000, 300_000, 1_000_000]),
            lull: *rng.pick(&[(0, 0), (0, 0), (2_000, 700), (6_000, 3_000)]),
            ttl: (shortest, shortest + i64::try_from(rng.below(8)).unwrap_or(0)),
        }
    }
}

fn list<T: fmt::Display>(f: &mut fmt::Formatter<'_>, items: &[(T, u64)]) -> fmt::Result {
    for (i, (item, weight)) in items.iter().enumerate() {
        let comma = if i == 0 { "" } else { ", " };
        write!(f, "{comma}{item}×{weight}")?;
    }
    Ok(())
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(limits) = &self.limits {
            return write!(f, "seed {}: {} members with limits\n{limits}", self.seed, self.members);
        }
        let Tuning { heartbeat, election, snapshot_count, catchup, .. } = self.tuning;
        writeln!(
            f,
            "seed {}: {}, {} members, {:?} of faults; heartbeat {heartbeat} ms, election \
             {election} ms, snapshot every {snapshot_count}, catch-up {catchup}, commit every {} \
             ms, compact {} rows every {} ms, progress every {} ms, pre-vote {}, log files of {} B",
            self.seed,
            self.fault_level,
            self.members,
            self.fault_duration,
            self.tuning.batch_interval,
            self.tuning.compaction_rows,
            self.tuning.compaction_pause,
            self.tuning.progress_interval,
            self.tuning.pre_vote,
            self.tuning.segment,
        )?;
        writeln!(f, "  network {:?}", self.network)?;
        writeln!(f, "  clocks (ms, ppm) {:?}; disks (µs) {:?}", self.clocks, self.disks)?;
        let alone = if self.overlap { "" } else { ", one at a time" };
        let (pause, length) = (self.fault_pause, self.fault_length);
        write!(f, "  faults every {pause:?} ms for {length:?} ms{alone}: ")?;
        list(f, &self.faults)?;
        write!(f, "; {} of a million rare code paths", self.buggify)?;
        if self.mtls {
            write!(f, "; mTLS")?;
        }
        if self.colliding_ids {
            write!(f, "; two ids nearly agree")?;
        }
        if let Some(most) = self.descriptors {
            write!(f, "; {most} descriptors")?;
        }
        if let Some(size) = self.disk_size {
            write!(f, "; disks of {} MiB", size >> 20)?;
        }
        write!(f, "{}{}", self.rare, self.background_load)?;
        if self.mask != Mask::default() {
            write!(f, "; cuts: {:?}", self.mask)?;
        }
        if let Some((mode, retention)) = &self.tuning.auto_compaction {
            write!(f, "; auto compaction {mode} {retention}")?;
        }
        let load = &self.load;
        write!(
            f,
            "\n  {} clients, {} watchers, {} readers, {} keys, values to {} B, think {:?} ms, \
             timeout {} ms, wander {} ppm, lulls {:?} ms, TTL {:?} s: ",
            load.clients,
            load.watchers,
            load.readers,
            load.keys,
            load.value_max,
            load.think,
            load.timeout,
            load.wander,
            load.lull,
            load.ttl
        )?;
        list(f, &load.mix)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_seed_always_draws_the_same_plan_and_seeds_differ() {
        let plans: BTreeSet<String> = (0..200).map(|seed| Plan::draw(seed).to_string()).collect();
        assert_eq!(plans.len(), 200);
        assert_eq!(Plan::draw(7).to_string(), Plan::draw(7).to_string());
    }

    #[test]
    fn in_most_plans_the_timeouts_fit_the_delays_and_the_disks() {
        let fits = |seed: &u64| {
            let plan = Plan::draw(*seed);
            let disk = plan.disks.iter().map(|(_, longest)| *longest).max().unwrap_or(0);
            let step = 2 * plan.network.delay.1 + 2 * Duration::from_micros(disk);
            Duration::from_millis(plan.tuning.election) >= 10 * step
        };
        let fitting = (0..500).filter(fits).count();
        assert!((375..500).contains(&fitting), "{fitting} of 500");
    }

    #[test]
    fn every_kind_of_fault_and_operation_is_in_at_least_a_tenth_of_the_plans() {
        for fault in Fault::ALL {
            let with = |seed: &u64| Plan::draw(*seed).faults.iter().any(|(f, _)| f == fault);
            assert!((0..500).filter(with).count() > 50, "{fault}");
        }
        for kind in Kind::ALL {
            let with = |seed: &u64| Plan::draw(*seed).load.mix.iter().any(|(k, _)| k == kind);
            assert!((0..500).filter(with).count() > 50, "{kind}");
        }
    }
}
