//! The plan of a run: everything that the seed decides before the simulation starts. A failure
//! report begins by printing it.
//!
//! We use swarm testing (Groce et al., 2012). Instead of mixing all operations and faults with
//! fixed weights, each seed picks a random subset of them, along with their weights and the ranges
//! of delays and sizes. One seed may have only power cuts and tiny values, and another only
//! partitions. This finds bugs that need a lot of one thing, or the absence of another.
//!
//! With all parameters drawn independently, most clusters would be so broken that no request ever
//! succeeded, and such a run checks almost nothing. The plan therefore starts with a
//! [`FaultLevel`]. In most runs, the timeouts are long enough for the network and disk latencies,
//! and the cluster has time to recover between faults.

mod background_load;
mod rare;

use std::fmt;
use std::time::Duration;

pub use checker::abuse::Abuse;
use checker::kinds;
use operator::Sequence;

pub use self::background_load::BackgroundLoad;
pub use self::limits::{FleetLoad, Limits, Link, Trouble};
pub use self::rare::Rare;
use crate::runtime::network::Params;
use crate::runtime::rng::Rng;

#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    pub fault_level: FaultLevel,
    /// The initial cluster size: 1, 3 or 5.
    pub members: u32,
    /// The members' configuration.
    pub tuning: Tuning,
    /// How long the fault phase lasts.
    pub fault_duration: Duration,
    /// Network delays and losses during the fault phase.
    pub network: Params,
    /// For each member, the clock's offset in milliseconds and its rate in parts per million
    /// (1,000,000 is exact).
    pub clocks: Vec<(i64, u32)>,
    /// For each member, the minimum and maximum duration of a disk job, in microseconds.
    pub disks: Vec<(u64, u64)>,
    /// The kinds of faults to inject, with weights.
    pub faults: Vec<(Fault, u64)>,
    /// Whether a fault may start while another is still active.
    pub overlap: bool,
    /// The range of pauses between faults, in milliseconds. Unless faults `overlap`, the pause
    /// starts when the previous fault has been healed.
    pub fault_pause: (u64, u64),
    /// The range of durations for faults that have one, such as partitions, in milliseconds.
    pub fault_length: (u64, u64),
    pub load: Load,
    /// The probability that a `buggify!` site is active in this run, in parts per million (see
    /// [`crate::runtime::buggify`]).
    pub buggify: u32,
    /// Whether all connections use mutual TLS. Only one run in sixteen does, because the handshakes
    /// cost more CPU time than the rest of the run.
    pub mtls: bool,
    /// Whether two members have ids with the same low 16 bits.
    pub colliding_ids: bool,
    /// Each member's limit on file descriptors, if any.
    pub descriptors: Option<usize>,
    /// The capacity of each member's disk in bytes; `None` for practically unlimited.
    pub disk_size: Option<u64>,
    pub rare: Rare,
    pub background_load: BackgroundLoad,
    /// Set only by [`Plan::draw_with_limits`], whose plans have no faults.
    pub limits: Option<Limits>,
    /// The steps of a careless operator, who replaces the nemesis and the usual clients.
    pub careless: Option<Sequence>,
    /// What shrinking has disabled. Empty for a freshly drawn plan.
    pub mask: Mask,
}

/// The parts of a plan that [shrinking](crate::run::shrink) has disabled. The nemesis waits in
/// place of a disabled injection, so that later ones keep their timing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mask {
    /// If set, only these kinds of faults are injected.
    pub faults: Option<Vec<Fault>>,
    /// If set, only these injections are performed, numbered from 0 in the order of the run.
    pub injections: Option<Vec<u64>>,
    /// Skips the liveness checks after the fault phase.
    pub no_liveness_checks: bool,
    /// Disables all `buggify!` sites.
    pub no_buggify: bool,
}

impl Mask {
    /// Returns `true` if injection `number`, of kind `fault`, is still enabled.
    pub fn allows(&self, number: u64, fault: Fault) -> bool {
        self.faults.as_ref().is_none_or(|kept| kept.contains(&fault))
            && self.injections.as_ref().is_none_or(|kept| kept.contains(&number))
    }
}

/// The members' configuration, apart from names and addresses.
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
    /// The size of a WAL segment, in bytes.
    pub segment: u64,
    /// `--auto-compaction-mode` and `--auto-compaction-retention`.
    pub auto_compaction: Option<(&'static str, String)>,
    /// `--quota-backend-bytes`; 0 for the default.
    pub quota: u64,
}

#[derive(Clone, Debug)]
pub struct Load {
    /// Clients that read and write.
    pub clients: u32,
    /// Clients that watch.
    pub watchers: u32,
    /// Clients that only read, with hardly any pause, to catch stale reads right after a leader
    /// change.
    pub readers: u32,
    pub keys: u64,
    /// The maximum value size, in bytes.
    pub value_max: u64,
    /// The range of a client's pauses between operations, in milliseconds.
    pub think: (u64, u64),
    /// How long a client waits for a response, in milliseconds.
    pub timeout: u64,
    /// The kinds of operations, with weights.
    pub mix: Vec<(Kind, u64)>,
    /// The probability that a client switches members before an operation, in parts per million.
    pub wander: u32,
    /// The period and the length, in milliseconds, of pauses that all clients take together;
    /// `(0, 0)` for none.
    pub lull: (u64, u64),
    /// The minimum and maximum lease TTL, in seconds.
    pub ttl: (i64, i64),
}

mod limits;

kinds! {
    /// How severe the faults of a run are.
    FaultLevel {
        /// No faults.
        Calm = "calm",
        /// Faults, with enough time for the cluster to recover between them.
        Fair = "fair",
        /// Slow links, slow disks, short timeouts and overlapping faults, all in the same run.
        Brutal = "brutal",
    }
}

kinds! {
    /// The kinds of client operations.
    Kind {
        Put = "put",
        /// A linearizable read of a key or a range.
        Get = "get",
        /// A read of the member's local state, which may be stale.
        SerializableGet = "serializable-get",
        /// A read at an older revision.
        HistoricalGet = "historical-get",
        /// Deletes a key or a range.
        Delete = "delete",
        /// A compare-and-set transaction on one key.
        CompareAndSet = "cas",
        /// A transaction over several keys.
        Txn = "txn",
        /// A read-only transaction.
        ReadTxn = "read-txn",
        /// Grants a lease and attaches a key to it.
        Lease = "lease",
        KeepAlive = "keep-alive",
        Revoke = "revoke",
        TimeToLive = "time-to-live",
        Compact = "compact",
    }
}

kinds! {
    /// The kinds of faults.
    Fault {
        /// One member is partitioned from all others.
        IsolateOne = "isolate-one",
        /// The leader is partitioned from all others.
        IsolateLeader = "isolate-leader",
        /// The cluster is partitioned into two groups.
        Halves = "halves",
        /// Each member can reach only its neighbours in a ring, so each sees a different majority.
        Ring = "ring",
        /// The cluster is partitioned into two groups, but one member can reach both.
        Bridge = "bridge",
        /// One link is cut in one direction.
        OneWay = "one-way",
        /// A member can send but not receive.
        Deaf = "deaf",
        /// A member can receive but not send.
        Mute = "mute",
        /// Links are cut one by one, and healed in a different order.
        Swizzle = "swizzle",
        /// Some clients cannot reach a member.
        CutClients = "cut-clients",
        /// Connections between two machines are reset.
        Reset = "reset",
        /// One link is slow.
        SlowLink = "slow-link",
        /// A burst of packet loss and delay on all links.
        Storm = "storm",
        /// A process is killed and restarted.
        Kill = "kill",
        /// The leader's process is killed.
        KillLeader = "kill-leader",
        /// All processes are killed.
        KillAll = "kill-all",
        /// One process is killed and restarted repeatedly.
        RestartStorm = "restart-storm",
        /// A process is stopped with SIGTERM and restarted.
        Stop = "stop",
        /// A process is suspended for a while, as by SIGSTOP.
        Pause = "pause",
        /// The leader is suspended for longer than lease TTLs and the election timeout.
        PauseLeader = "pause-leader",
        /// A process crashes at its n-th disk call from now.
        DieInCall = "die-in-call",
        /// A process crashes at one of the named crash points in the code.
        DieAtPoint = "die-at-point",
        /// One machine has a power cut, which can lose unsynced writes.
        PowerLoss = "power-loss",
        /// All machines have a power cut.
        PowerLossAll = "power-loss-all",
        /// A machine has a power cut at its n-th disk call from now.
        PowerLossInCall = "power-loss-in-call",
        /// A disk is slow.
        SlowDisk = "slow-disk",
        /// A disk, or only the WAL on it, hangs for a while.
        StallDisk = "stall-disk",
        /// A disk is full for a while.
        FullDisk = "full-disk",
        /// Disk writes fail.
        WriteError = "write-error",
        /// An fsync fails.
        SyncError = "sync-error",
        /// A member loses its disk, and then rejoins by itself or is replaced by an operator.
        Wipe = "wipe",
        /// A learner is added and promoted, and another member is removed.
        Grow = "grow",
        /// Leadership is transferred.
        MoveLeader = "move-leader",
        /// A wall clock jumps.
        ClockJump = "clock-jump",
        /// A clock's rate changes, from the next process start.
        ClockRate = "clock-rate",
        /// A wall clock stands still for a while.
        ClockFreeze = "clock-freeze",
        /// A process is repeatedly suspended, as on an overloaded machine.
        SlowCpu = "slow-cpu",
        /// A machine has a power cut during its n-th fsync from now, when the data is written but
        /// not yet durable.
        PowerLossInSync = "power-loss-in-sync",
        /// Disk reads fail during startup.
        ReadError = "read-error",
        /// A disk read returns a flipped bit during startup.
        CorruptRead = "corrupt-read",
        /// A bit flips in the WAL on disk.
        CorruptAtRest = "corrupt-at-rest",
        /// A bit flips in a write to the WAL.
        CorruptWrite = "corrupt-write",
        /// A write to the WAL lands at the wrong offset.
        MisdirectedWrite = "misdirected-write",
        /// A write to the WAL is silently dropped.
        LostWrite = "lost-write",
        /// A WAL segment is truncated.
        TruncatedFile = "truncated-file",
        /// An operator raises an alarm that blocks writes, and later disarms it.
        Alarm = "alarm",
        /// A member gets more idle connections than it has file descriptors.
        IdleConnections = "idle-connections",
        /// A client sends a write to a member that has no leader, and disconnects.
        ForsakenWrite = "forsaken-write",
        /// A member can connect to its peers, but they can't connect to it.
        Undialled = "undialled",
        /// A member is started on a directory that holds etcd's data.
        ForeignData = "foreign-data",
    }
}

/// These faults are drawn from a separate random stream, so that they don't shift the draws of the
/// older faults and invalidate seeds that once found a bug. They must be the last variants of
/// [`Fault`].
const DRAWN_APART: [Fault; 4] =
    [Fault::IdleConnections, Fault::ForsakenWrite, Fault::Undialled, Fault::ForeignData];

/// Draws from `low..=high` with a bias towards small values: the upper bound is halved for as long
/// as a coin comes up heads.
fn skewed(rng: &mut Rng, low: u64, high: u64) -> u64 {
    let mut high = high;
    while high > low * 2 && rng.below(2) == 0 {
        high /= 2;
    }
    rng.between(low, high.max(low))
}

/// Draws a `(min, max)` pair within `low..=high`.
fn range(rng: &mut Rng, low: u64, high: u64) -> (u64, u64) {
    let a = skewed(rng, low, high);
    let b = skewed(rng, low, high);
    (a.min(b), a.max(b))
}

/// Picks each of `all` with probability `per_million` (but at least one), and gives it a random
/// weight.
fn weighted_subset<T: Copy>(rng: &mut Rng, all: &[T], per_million: u32) -> Vec<(T, u64)> {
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

/// Lower seeds never have a careless operator, because tests rely on the faults that they inject.
const FIRST_CARELESS_SEED: u64 = 200;

impl Plan {
    /// Derives the plan of an ordinary run from `seed`. A quarter have a careless operator.
    pub fn draw(seed: u64) -> Self {
        if seed >= FIRST_CARELESS_SEED && Rng::new(seed, "careless").below(4) == 0 {
            Self::careless(seed, operator::draw_with_recoveries(seed))
        } else {
            Self::draw_with_faults(seed)
        }
    }

    /// Returns a plan in which an operator executes `sequence`. The timeouts are the defaults,
    /// because the steps take fixed times, and the network and the disks are fast enough for them.
    pub fn careless(seed: u64, sequence: Sequence) -> Self {
        let rng = &mut Rng::new(seed, "careless plan");
        let plain = calm(u32::try_from(sequence.members).expect("a handful of members"), seed);
        let Tuning { snapshot_count, catchup, batch_interval, segment, .. } =
            Tuning::draw(rng, Duration::ZERO);
        // The oracle reads all files at each step.
        let segment = segment.min(256 << 10);
        Self {
            fault_level: FaultLevel::Fair,
            tuning: Tuning { snapshot_count, catchup, batch_interval, segment, ..plain.tuning },
            network: draw_network(rng, false),
            careless: Some(sequence),
            ..plain
        }
    }

    fn draw_with_faults(seed: u64) -> Self {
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
        let mut faults = weighted_subset(rng, together, density);
        let machines = &mut Rng::new(seed, "machines");
        for fault in DRAWN_APART {
            if machines.below(6) == 0 {
                faults.push((fault, machines.between(4, 16)));
            }
        }
        if fault_level == FaultLevel::Calm {
            faults.clear();
        }
        // A ring needs five members, which few plans have, so favour it in those.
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
        // The worst case for one protocol step: a round trip, plus a disk write on each side.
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
            // Single-member clusters always get a small disk: no other member can step in, so a
            // member that wrongly refuses writes is sure to be noticed.
            disk_size: (machines.below(4) == 0 || members == 1)
                .then(|| machines.between(76, 95) << 20),
            rare: Rare::draw(seed, fault_level),
            background_load: BackgroundLoad::default(),
            limits: None,
            careless: None,
            mask: Mask::default(),
        };
        plan.background_load = BackgroundLoad::draw(seed, fault_level, plan.tuning.election);
        if plan.background_load.disk > 0 {
            let longest = plan.background_load.disk * 1_000;
            plan.disks.iter_mut().for_each(|(_, high)| *high = longest.max(*high));
        }
        if fault_level == FaultLevel::Calm {
            // Without delayed or lost packets, any further election is a bug.
            plan.network.tail.0 = 0;
            plan.network.loss = 0;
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
        // `undialled` needs a peer and no concurrent fault. It is also off with authentication,
        // where the operator's token could expire in the middle.
        plan.rare.undialled &= members > 1 && !plan.overlap && !plan.rare.users;
        plan
    }

    /// Disables what doesn't work with authentication. That includes the regular clients: the
    /// users' writes aren't recorded, so the checker would reject the history.
    fn make_room_for_users(&mut self) {
        self.load.clients = 0;
        self.load.readers = 0;
        self.load.watchers = 0;
        self.tuning.auto_compaction = None;
        // This fault asserts that the member serves promptly, which an expired operator token would
        // make fail.
        self.faults.retain(|(fault, _)| *fault != Fault::Undialled);
    }

    /// Returns whether the plan has the situation `name`, as used in a mutant's `draws`. Returns
    /// `None` for other names, including those of [`Limits::has`].
    pub fn has(&self, name: &str) -> Option<bool> {
        let injects = |fault| self.faults.iter().any(|(it, _)| *it == fault);
        let sends = |kind| self.load.mix.iter().any(|(it, _)| *it == kind);
        Some(match name {
            "careless" => self.careless.is_some(),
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

    /// The latency limit, in milliseconds, for requests in a run whose only faults are leadership
    /// transfers.
    pub fn response_limit(&self) -> u64 {
        1_000 + 2 * self.tuning.election
    }

    /// Returns `true` if the plan has no faults and no delayed or lost packets.
    pub fn is_healthy(&self) -> bool {
        self.faults.is_empty()
            && self.fault_level == FaultLevel::Calm
            && self.network.tail.0 == 0
            && self.network.loss == 0
    }

    /// Returns the largest clock drift that any member can have in this run, in parts per million.
    pub fn drift_max(&self) -> u64 {
        let of = |rate: u32| u64::from(rate.abs_diff(1_000_000));
        let drawn = self.clocks.iter().map(|(_, rate)| of(*rate)).max().unwrap_or(0);
        let changes = self.faults.iter().any(|(fault, _)| *fault == Fault::ClockRate);
        if changes { drawn.max(CLOCK_RATE_CHANGE) } else { drawn }
    }
}

/// The largest drift that [`Fault::ClockRate`] causes, in parts per million.
pub const CLOCK_RATE_CHANGE: u64 = 50_000;

/// Returns a plan without faults or clients, as a starting point for scenarios and plans with
/// limits.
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
        careless: None,
        mask: Mask::default(),
    }
}

fn draw_network(rng: &mut Rng, brutal: bool) -> Params {
    // The members are in one data centre, in one city, or in different regions.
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

/// Enables auto-compaction in a quarter of the runs, at a much higher frequency than in production.
/// It has its own random stream, so that it doesn't shift the other draws.
fn draw_auto_compaction(seed: u64) -> Option<(&'static str, String)> {
    let rng = &mut Rng::new(seed, "auto-compaction");
    match rng.below(8) {
        0 => Some(("periodic", format!("{}ms", rng.between(500, 8_000)))),
        1 => Some(("revision", rng.between(1, 100).to_string())),
        _ => None,
    }
}

impl Tuning {
    /// The election timeout will be at least ten times `step`, the duration of one protocol step.
    fn draw(rng: &mut Rng, step: Duration) -> Self {
        let least = u64::try_from(step.as_millis()).unwrap_or(0);
        let heartbeat = (*rng.pick(&[20, 50, 100, 100])).max(least);
        let mut tuning = Self {
            heartbeat,
            election: heartbeat * *rng.pick(if least == 0 { &[5, 10, 20] } else { &[10, 10, 20] }),
            snapshot_count: skewed(rng, 5, 10_000),
            // In a third of the runs, keep so few entries that a member needs a snapshot after even
            // a short outage.
            catchup: if rng.below(3) == 0 { rng.between(1, 20) } else { skewed(rng, 1, 5_000) },
            batch_interval: skewed(rng, 5, 500),
            compaction_rows: skewed(rng, 1, 1_000),
            compaction_pause: skewed(rng, 1, 20),
            progress_interval: skewed(rng, 200, 10_000),
            pre_vote: rng.chance(900_000),
            // Usually small enough that a run fills several segments.
            segment: *rng.pick(&[64 << 10, 64 << 10, 256 << 10, 256 << 10, 1 << 20, 64 << 20]),
            auto_compaction: None,
            quota: 0,
        };
        // A small `catchup` only has an effect if the log is also trimmed frequently.
        if tuning.catchup <= 20 {
            tuning.snapshot_count = tuning.snapshot_count.min(20);
        }
        tuning
    }
}

impl Load {
    fn draw(rng: &mut Rng, brutal: bool) -> Self {
        let density = *rng.pick(&[300_000, 600_000, 900_000]);
        let mut mix = weighted_subset(rng, Kind::ALL, density);
        // Always include puts and gets, or the checker would have nothing to check.
        mix.push((Kind::Put, rng.between(4, 12)));
        mix.push((Kind::Get, rng.between(1, 8)));
        let value_longest = *rng.pick(&[64, 64, 2_000, 40_000]);
        let think_max = *rng.pick(&[50, 100, 200]);
        let shortest = i64::try_from(rng.between(1, 3)).unwrap_or(1);
        Self {
            clients: u32::try_from(rng.between(2, 8)).unwrap_or(2),
            watchers: u32::try_from(rng.below(4) + rng.below(2)).unwrap_or(0),
            readers: *rng.pick(&[0, 0, 0, 2]),
            keys: skewed(rng, 1, 60),
            value_max: skewed(rng, 8, value_longest),
            think: range(rng, 2, think_max),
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
        if let Some(sequence) = &self.careless {
            writeln!(f, "seed {}: a careless operator; {:?}", self.seed, self.tuning)?;
            return write!(f, "  network {:?}\n{sequence}", self.network);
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
        let pause = self.fault_pause;
        let length = self.fault_length;
        write!(f, "  faults every {pause:?} ms for {length:?} ms{alone}: ")?;
        list(f, &self.faults)?;
        write!(f, "; {} of a million rare code paths", self.buggify)?;
        if self.mtls {
            write!(f, "; mTLS")?;
        }
        if self.colliding_ids {
            write!(f, "; two ids share their low 16 bits")?;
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
            let plan = Plan::draw_with_faults(*seed);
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
            let with =
                |seed: &u64| Plan::draw_with_faults(*seed).faults.iter().any(|(f, _)| f == fault);
            assert!((0..500).filter(with).count() > 50, "{fault}");
        }
        for kind in Kind::ALL {
            let with =
                |seed: &u64| Plan::draw_with_faults(*seed).load.mix.iter().any(|(k, _)| k == kind);
            assert!((0..500).filter(with).count() > 50, "{kind}");
        }
    }
}
