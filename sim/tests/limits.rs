//! Runs a few fixed seeds with limits. `sim swarm --limits` runs more.
#![cfg(madsim)]

use sim::plan::{Abuse, FleetLoad, Plan};
use sim::run::{self, Options, Report};

/// Together, they have every situation. In the last one, a snapshot takes eleven minutes.
const FIXED: [u64; 14] = [0, 1, 6, 7, 10, 11, 15, 16, 17, 108, 111, 121, 128, 61];

fn run(seed: u64) -> Report {
    let result = run::run_plan(Plan::draw_with_limits(seed), &Options::default());
    result.unwrap_or_else(|failure| panic!("{failure}"))
}

#[test]
fn the_fixed_seeds_with_limits_hold_and_replay() {
    // The first run of a program fills static variables, which must not change its course.
    let reports = FIXED.map(run);
    assert_eq!(reports[0].hash, run(FIXED[0]).hash);
    for Report { seed, heap_peak, .. } in reports {
        assert!(heap_peak > Some(1 << 20), "seed {seed}: the heaps are not counted");
    }
}

#[test]
fn the_fixed_seeds_with_limits_have_every_situation() {
    let limits = FIXED.map(|seed| Plan::draw_with_limits(seed).limits.expect("it has limits"));
    let abuses = Abuse::ALL.iter().map(|abuse| abuse.name());
    let loads = FleetLoad::ALL.iter().map(|load| load.name());
    for name in abuses.chain(loads).chain(["slow-links", "slow-snapshot", "distant-snapshot"]) {
        assert!(limits.iter().any(|limits| limits.has(name)), "no seed has {name}");
    }
}
