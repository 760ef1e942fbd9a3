//! Plans with limits. They have no faults. But memory, CPUs, disks and links are finite, and
//! something strains them.

use std::fmt;
use std::time::Duration;

use super::{Abuse, Plan, calm, kinds};
use crate::runtime::network::Bandwidth;
use crate::runtime::rng::Rng;

/// The limits of a run.
#[derive(Clone, Debug)]
pub struct Limits {
    /// `--memory-budget-bytes`.
    pub budget: usize,
    /// `--max-request-bytes`.
    pub request_max: usize,
    /// The number of threads that serve clients.
    pub serving_threads: usize,
    /// The time of a unit of work: see [`crate::runtime::cpu`].
    pub work_unit: Duration,
    /// The writes and syncs that a disk does in a second.
    pub disk_rate: u32,
    /// How many times each abusive client runs at once, unless it [is costly](Abuse::is_costly).
    pub copies: usize,
    /// Whether authentication is on.
    pub has_auth: bool,
    /// Whether the clients prefer the leader to a follower.
    pub at_leader: bool,
    /// What strains the limits.
    pub trouble: Trouble,
}

/// What strains the limits of a run.
#[derive(Clone, Debug)]
pub enum Trouble {
    /// Abusive clients, all at the same time.
    Neighbours(Vec<Abuse>),
    /// Polite clients fill the member. They are spread over this many machines.
    Fleet(FleetLoad, usize),
    /// A few of the largest values are written, and each needs more than an election timeout on the
    /// links between members.
    SlowLinks(Link),
    /// A member was away while this many bytes were written, and needs a snapshot over this link.
    CatchUp(usize, Link),
}

/// Both directions between two machines.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    /// The limits of each direction.
    pub bandwidth: Bandwidth,
    /// The time of a round trip.
    pub round_trip: Duration,
}

impl Link {
    /// Returns how long it takes to send some bytes.
    pub fn time_for(self, bytes: usize) -> Duration {
        Duration::from_millis((bytes * 1_000 / self.bandwidth.rate) as u64)
    }

    /// Tells whether it is fast and long, so that it holds many megabytes.
    pub fn is_long(self) -> bool {
        self.time_for(8 << 20) < self.round_trip
    }
}

kinds! {
    /// The things with which a fleet of polite clients fills a member.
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
    /// Draws a plan with limits. It has nothing in common with the plan that [`Plan::draw`] makes
    /// of the same seed.
    pub fn draw_with_limits(seed: u64) -> Self {
        let rng = &mut Rng::new(seed, "limits");
        let mut budget = *rng.pick(&[32, 32, 32, 48]) << 20;
        let request_max = *rng.pick(&[256, 512]) << 10;
        let (mut trouble, fleet) = (Trouble::draw(rng, request_max), &mut Rng::new(seed, "fleet"));
        if fleet.below(5) == 0 {
            trouble = Trouble::Fleet(*fleet.pick(FleetLoad::ALL), *fleet.pick(&[1, 3, 50]));
        }
        // A single member takes a third of the time to simulate.
        let is_alone = matches!(trouble, Trouble::Neighbours(_)) && rng.below(3) == 0;
        let mut plan = calm(if is_alone { 1 } else { 3 }, seed);
        plan.tuning.segment = 4 << 20;
        if let Trouble::CatchUp(_, link) = trouble {
            (plan.tuning.snapshot_count, plan.tuning.catchup) = (10, rng.between(2, 10));
            // The budget limits the data in flight.
            budget = if link.is_long() { 256 << 20 } else { budget };
        }
        // A snapshot has no tokens, so the member that returns would reject the operator.
        let allows_auth = !matches!(trouble, Trouble::CatchUp(..));
        let refuses =
            matches!(&trouble, Trouble::Neighbours(all) if all.contains(&Abuse::RejectedPuts));
        plan.limits = Some(Limits {
            budget,
            request_max,
            serving_threads: *rng.pick(&[1, 1, 2]),
            // The slowest CPU is about ten times slower than a real one. So less real work shows
            // the same delay.
            work_unit: Duration::from_nanos(*rng.pick(&[200, 1_000, 1_000])),
            disk_rate: *rng.pick(&[1_000, 3_000, 20_000]),
            has_auth: (rng.below(2) == 0 && allows_auth) || refuses,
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
    /// Tells whether the run has a situation: an [`Abuse`], a [`FleetLoad`], `slow-links`,
    /// `slow-snapshot` or `distant-snapshot`.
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
