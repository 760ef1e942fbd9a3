//! The whole-server simulations of `cargo test`: few enough to run without optimisation.
//!
//! `scripts/check` runs many more seeds, all scenarios and the crash matrix (`tests/simulation`).
#![cfg(madsim)]

use std::collections::BTreeSet;
use std::io::Write as _;

use sim::careless::{Ending, Exit};
use sim::plan::{Fault, Plan};
use sim::run::{self, Options, Report};
use sim::scenarios;

/// Short runs that have the faults named below between them. If a change of the plans breaks that,
/// choose others: `sim run --seed N` prints the faults of a seed.
const SEEDS: [u64; 12] = [5, 10, 33, 47, 62, 80, 114, 120, 125, 128, 167, 177];

/// Runs a seed. If it fails, the panic message has the command that replays it.
fn hold(seed: u64) -> Report {
    run::run(seed, &Options::default()).unwrap_or_else(|failure| panic!("{failure}"))
}

#[test]
fn a_dozen_seeds_hold_through_partitions_leader_crashes_and_disk_loss() {
    // The test runner would hide the output of `println!`.
    let replay = "cargo run --bin sim -- run --seed N";
    writeln!(std::io::stdout(), "whole-server seeds {SEEDS:?}; replay one with: {replay}").unwrap();
    let reports = std::thread::scope(|scope| {
        let runs = SEEDS.map(|seed| scope.spawn(move || hold(seed)));
        runs.map(|run| run.join().expect("the seed holds"))
    });
    let fired = BTreeSet::from_iter(reports.iter().flat_map(|report| report.fired.keys()));
    for fault in [Fault::IsolateOne, Fault::Halves, Fault::KillLeader, Fault::Wipe] {
        assert!(fired.contains(&fault), "{fault:?} took effect in no seed, only {fired:?}");
    }
}

#[test]
fn a_seed_replays_with_the_same_events() {
    assert_eq!(hold(SEEDS[0]).hash, hold(SEEDS[0]).hash);
}

#[test]
fn a_careless_operator_loses_writes_only_by_destroying_every_copy() {
    for (steps, lacks_writes) in [("3 wipe:2 swap:1,3 write", false), ("3 wipe:1,2,3", true)] {
        let plan = Plan::careless(1, steps.parse().unwrap());
        let result = run::run_plan(plan, &Options::default());
        let report = result.unwrap_or_else(|failure| panic!("{failure}"));
        assert_eq!(report.ending, Some(Ending { exit: Exit::ByItself, lacks_writes }), "{steps}");
    }
}

#[test]
fn a_member_that_cannot_go_on_names_a_remedy_that_works() {
    for (seed, steps, exit) in [
        // m2 leads a cluster of one that lists it at the URL of m1, and m1 is blank.
        (580354800364, "2 blank-same:1 swap:1,2 reuse:1 swap:1,2", Exit::Recover),
        // m3 needs a store before its promotion, and its peers have begun another cluster.
        (580400000719, "3 force-new:3 recover:2 wipe:1,2 damage-store:3", Exit::Recover),
        // m2 was added to a cluster of one, and now meets a new cluster of three.
        (580400001190, "3 demote:2,3 replace:2 wipe:2,1", Exit::Remedy),
    ] {
        let result =
            run::run_plan(Plan::careless(seed, steps.parse().unwrap()), &Options::default());
        let report = result.unwrap_or_else(|failure| panic!("{failure}"));
        assert_eq!(report.ending.map(|it| it.exit), Some(exit), "{steps}");
    }
}

#[test]
fn a_few_scenarios_hold() {
    for name in ["leader-kill", "disk-loss", "torn-tail"] {
        let result = scenarios::run(name, &Options::default()).expect("the scenario exists");
        result.unwrap_or_else(|failure| panic!("{name}: {failure}"));
    }
}
