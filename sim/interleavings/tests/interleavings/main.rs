//! Tests the data structures that serving threads share under many thread interleavings.
//!
//! The simulator can't find races between threads, because it runs all tasks on one thread and
//! switches only at an `await`. This test includes the source files of the shared structures with
//! `#[path]`, and compiles them against shuttle's locks and atomics (see `src/lib.rs`). A seed
//! decides which thread runs after each synchronization point. A deadlock fails the test too.
//!
//! A failure prints the command that reproduces it.

#![allow(unreachable_pub, reason = "some modules are public in the crates that they come from")]

extern crate interleaved_std as std;

mod checks;
#[allow(unused, reason = "as above")]
#[path = "../../../../src/runtime/src/latest.rs"]
mod latest;
#[allow(unused, reason = "the files contain unit tests, which do not run here")]
mod net;
#[allow(unused, reason = "as above")]
mod server;

use std::process::ExitCode;

use net::lock;
use shuttle::scheduler::{PctScheduler, RandomScheduler, Scheduler};
use shuttle::{Config, Runner};

/// How many interleavings to try per check.
const SEEDS: u64 = 2000;

/// The depth of shuttle's PCT scheduler, which odd seeds use. It preempts threads only a few times
/// per run, and so finds different races than the random scheduler of the even seeds.
const PCT_DEPTH: usize = 3;

/// Set this environment variable to run a single seed.
const SEED_VARIABLE: &str = "INTERLEAVING";

fn scheduler(seed: u64) -> Box<dyn Scheduler + Send> {
    if seed.is_multiple_of(2) {
        Box::new(RandomScheduler::new_from_seed(seed, 1))
    } else {
        Box::new(PctScheduler::new_from_seed(seed, PCT_DEPTH, 1))
    }
}

/// Runs the checks named on the command line, or all of them.
fn main() -> ExitCode {
    let names: Vec<String> = std::env::args().skip(1).filter(|it| !it.starts_with('-')).collect();
    let seed = std::env::var(SEED_VARIABLE)
        .ok()
        .map(|seed| seed.parse::<u64>().expect("a seed is a number"));
    let seeds = seed.map_or(0..SEEDS, |seed| seed..seed + 1);
    let is_wanted = |name| names.is_empty() || names.iter().any(|wanted| wanted == name);
    let checks: Vec<_> = checks::ALL.into_iter().filter(|(name, _)| is_wanted(*name)).collect();
    println!("\nrunning {} tests, each with the seeds {seeds:?}", checks.len());
    for &(name, check) in &checks {
        for seed in seeds.clone() {
            let run = || Runner::new(scheduler(seed), Config::new()).run(check);
            if std::panic::catch_unwind(run).is_err() {
                println!("test {name} ... FAILED with seed {seed}. To repeat it:");
                println!("  {SEED_VARIABLE}={seed} cargo test -p interleavings -- {name}");
                return ExitCode::FAILURE;
            }
        }
        println!("test {name} ... ok");
    }
    println!("\ntest result: ok. {} passed; 0 failed", checks.len());
    ExitCode::SUCCESS
}
