//! Runs a few fixed seeds with limits. `sim swarm --limits` runs more.
#![cfg(madsim)]

use sim::plan::Plan;
use sim::run::{self, Options, Report};

fn run(seed: u64) -> Report {
    let result = run::run_plan(Plan::draw_with_limits(seed), &Options::default());
    result.unwrap_or_else(|failure| panic!("{failure}"))
}

#[test]
fn a_seed_with_limits_ends_with_the_same_events_each_time() {
    assert_eq!(run(0).hash, run(0).hash);
}
