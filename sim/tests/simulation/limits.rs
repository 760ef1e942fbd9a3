//! Runs a few fixed seeds with limits. `sim swarm --limits` runs more.

use sim::plan::{Abuse, FleetLoad, Plan};
use sim::run::{self, Options, Report};

/// These seeds cover every kind of load. In the last one, a snapshot takes eleven minutes.
const FIXED: [u64; 14] = [0, 1, 6, 7, 10, 11, 15, 16, 17, 108, 111, 121, 128, 61];

fn run(seed: u64) -> Report {
    let result = run::run_plan(Plan::draw_with_limits(seed), &Options::default());
    result.unwrap_or_else(|failure| panic!("{failure}"))
}

#[test]
fn the_fixed_seeds_with_limits_hold_and_replay() {
    let reports = FIXED.map(run);
    // The first run of a process fills static variables, which must not change its course.
    let mut replay = std::process::Command::new(env!("CARGO_BIN_EXE_sim"));
    let replay = replay.args(["run", "--limits", "--seed", &FIXED[1].to_string()]).output();
    let replay = String::from_utf8(replay.expect("it starts").stdout).expect("text");
    assert!(replay.contains(&format!("hash {:016x}", reports[1].hash.0)), "{replay}");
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
