//! Plans with resource limits. They inject no faults. Instead, memory, CPU, disk and bandwidth are
//! finite, and some [`Trouble`] puts them under pressure.

use std::fmt;
use std::time::Duration;

use super::{Abuse, Plan, calm, kinds};
use crate::runtime::network::Bandwidth;
use crate::runtime::rng::Rng;

#[derive(Clone, Debug)]
pub struct Limits {
    /// `--memory-budget-bytes`.
    pub budget: usize,
    /// `--max-request-bytes`.
    pub request_max: usize,
    /// The number of threads that serve clients.
    pub serving_threads: usize,
    /// The simulated duration of one unit of CPU work (see [`crate::runtime::cpu`]).
    pub work_unit: Duration,
    /// Writes and fsyncs per second.
    pub disk_rate: u32,
    /// How many concurrent copies of each abusive client run. [Costly](Abuse::is_costly) ones run
    /// only once.
    pub copies: usize,
    pub has_auth: bool,
    /// Whether the clients connect to the leader rather than to a follower.
    pub at_leader: bool,
    pub trouble: Trouble,
}

/// What puts the limits under pressure.
#[derive(Clone, Debug)]
pub enum Trouble {
    /// These abusive clients run concurrently ("noisy neighbours").
    Neighbours(Vec<Abuse>),
    /// Well-behaved clients, spread over this many machines, keep arriving until the member is
    /// full.
    Fleet(FleetLoad, usize),
    /// A few maximum-size values are written, each of which takes longer than an election timeout
    /// to cross the links between members.
    SlowLinks(Link),
    /// A member is down while this many bytes are written, and then needs a snapshot over this
    /// link.
    CatchUp(usize, Link),
}

/// A symmetric network link between two machines.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    /// Applies to each direction separately.
    pub bandwidth: Bandwidth,
    pub round_trip: Duration,
}

impl Link {
    /// Returns the transmission time of `bytes`, excluding latency.
    pub fn time_for(self, bytes: usize) -> Duration {
        Duration::from_millis((bytes * 1_000 / self.bandwidth.rate) as u64)
    }

    /// Returns `true` if the bandwidth-delay product exceeds 8 MiB (a "long fat network").
    pub fn is_long(self) -> bool {
        self.time_for(8 << 20) < self.round_trip
    }
}

kinds! {
    /// What the clients of a [`Trouble::Fleet`] fill the member with.
    FleetLoad {
        /// Each client has a connection with one watcher.
        Connections = "fleet-connections",
        /// Each client has a connection on which it renews a lease.
        Sessions = "fleet-sessions",
        /// Each client has many watchers on one stream.
        Watchers = "fleet-watchers",
        /// Each client has many streams with one watcher.
        Streams = "fleet-streams",
    }
}

impl Plan {
    /// Draws a plan with resource limits. It is unrelated to the plan that [`Plan::draw`] returns
    /// for the same seed.
    pub fn draw_with_limits(seed: u64) -> Self {
        let rng = &mut Rng::new(seed, "limits");
        let mut budget = *rng.pick(&[32, 32, 32, 48]) << 20;
        let request_max = *rng.pick(&[256, 512]) << 10;
        let mut trouble = Trouble::draw(rng, request_max);
        let fleet = &mut Rng::new(seed, "fleet");
        if fleet.below(5) == 0 {
            trouble = Trouble::Fleet(*fleet.pick(FleetLoad::ALL), *fleet.pick(&[1, 3, 50]));
        }
        // Use a single member sometimes, because it is three times as fast to simulate.
        let is_alone = matches!(trouble, Trouble::Neighbours(_)) && rng.below(3) == 0;
        let mut plan = calm(if is_alone { 1 } else { 3 }, seed);
        plan.tuning.segment = 4 << 20;
        if let Trouble::CatchUp(_, link) = trouble {
            plan.tuning.snapshot_count = 10;
            plan.tuning.catchup = rng.between(2, 10);
            // Data in flight counts against the budget, so filling a long link needs a larger one.
            budget = if link.is_long() { 256 << 20 } else { budget };
        }
        // Auth tokens aren't part of a snapshot, so the returning member would reject the
        // operator's token.
        let allows_auth = !matches!(trouble, Trouble::CatchUp(..));
        let needs_auth =
            matches!(&trouble, Trouble::Neighbours(all) if all.contains(&Abuse::RejectedPuts));
        plan.limits = Some(Limits {
            budget,
            request_max,
            serving_threads: *rng.pick(&[1, 1, 2]),
            // The slowest setting is about ten times slower than a real CPU, so that we need to
            // simulate less work to provoke the same delay.
            work_unit: Duration::from_nanos(*rng.pick(&[200, 1_000, 1_000])),
            disk_rate: *rng.pick(&[1_000, 3_000, 20_000]),
            has_auth: (rng.below(2) == 0 && allows_auth) || needs_auth,
            at_leader: rng.below(4) > 0,
            copies: *rng.pick(&[1, 1, 6]),
            trouble,
        });
        plan
    }
}

impl Trouble {
    fn draw(rng: &mut Rng, request_max: usize) -> Self {
        let link = |rate, window, millis| Link {
            bandwidth: Bandwidth { rate, window },
            round_trip: Duration::from_millis(millis),
        };
        match rng.below(12) {
            0 => {
                let rate = request_max * 10 / (12 + rng.index(10));
                Self::SlowLinks(link(rate, rate * *rng.pick(&[1, 4, 8]) / 4, rng.between(0, 60)))
            }
            1 => {
                let (rate, seconds) =
                    *rng.pick(&[(512 << 10, 20), (128 << 10, 60), (32 << 10, 660)]);
                Self::CatchUp(rate * seconds, link(rate, 2 * rate, rng.between(0, 100)))
            }
            2 => Self::CatchUp(24 << 20, link(100 << 20, 16 << 20, rng.between(100, 400))),
            _ => {
                let mut abuses = Abuse::ALL.to_vec();
                rng.shuffle(&mut abuses);
                abuses.truncate(*rng.pick(&[1, 1, 2, 2, 3, 4]));
                Self::Neighbours(abuses)
            }
        }
    }
}

impl Limits {
    /// Returns `true` if `name` is one of this run's situations: the name of an [`Abuse`] or a
    /// [`FleetLoad`], `slow-links`, `slow-snapshot` or `distant-snapshot`.
    pub fn has(&self, name: &str) -> bool {
        match &self.trouble {
            Trouble::Neighbours(abuses) => abuses.iter().any(|abuse| abuse.name() == name),
            Trouble::Fleet(load, _) => load.name() == name,
            Trouble::SlowLinks(_) => name == "slow-links",
            Trouble::CatchUp(_, link) if link.is_long() => name == "distant-snapshot",
            Trouble::CatchUp(..) => name == "slow-snapshot",
        }
    }
}

impl fmt::Display for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "  budget {} MiB, requests to {} KiB, {} serving threads, {:?} a unit of work, {} \
             disk operations a second, authentication {}",
            self.budget >> 20,
            self.request_max >> 10,
            self.serving_threads,
            self.work_unit,
            self.disk_rate,
            if self.has_auth { "on" } else { "off" },
        )?;
        write!(
            f,
            "  {:?}, {} copies, with clients at {}",
            self.trouble,
            self.copies,
            if self.at_leader { "the leader" } else { "a follower" }
        )
    }
}
