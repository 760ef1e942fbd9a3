//! Runs what the serving threads share through many interleavings of these threads.
//!
//! All tasks of a simulation run on one thread, and change only at an await. So no seed of `sim`
//! can show a race between two threads. This program compiles the sources of the shared structures
//! with other locks (see the library of this package). A seed decides at each lock which thread
//! goes on. A thread that waits for ever is an error, too.
//!
//! A failure prints the command that repeats it.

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

/// The number of interleavings of each check.
const SEEDS: u64 = 2000;

/// With every second seed, a thread is only interrupted this often. This finds other races than
/// random changes.
const INTERRUPTIONS: usize = 3;

/// The variable with the only seed.
const SEED: &str = "INTERLEAVING";

fn scheduler(seed: u64) -> Box<dyn Scheduler + Send> {
    if seed.is_multiple_of(2) {
        Box::new(RandomScheduler::new_from_seed(seed, 1))
    } else {
        Box::new(PctScheduler::new_from_seed(seed, INTERRUPTIONS, 1))
    }
}

/// Runs all checks, or those that the command line names.
fn main() -> ExitCode {
    let names: Vec<String> = std::env::args().skip(1).filter(|it| !it.starts_with('-')).collect();
    let seed =
        std::env::var(SEED).ok().map(|seed| seed.parse::<u64>().expect("a seed is a number"));
    let seeds = seed.map_or(0..SEEDS, |seed| seed..seed + 1);
    let is_wanted = |name| names.is_empty() || names.iter().any(|wanted| wanted == name);
    let checks: Vec<_> = checks::ALL.into_iter().filter(|(name, _)| is_wanted(*name)).collect();
    println!("\nrunning {} tests, each with the seeds {seeds:?}", checks.len());
    for &(name, check) in &checks {
        for seed in seeds.clone() {
            let run = || Runner::new(scheduler(seed), Config::new()).run(check);
            if std::panic::catch_unwind(run).is_err() {
                println!("test {name} ... FAILED with seed {seed}. To repeat it:");
                println!("  {SEED}={seed} cargo test -p interleavings -- {name}");
                return ExitCode::FAILURE;
            }
        }
        println!("test {name} ... ok");
    }
    println!("\ntest result: ok. {} passed; 0 failed", checks.len());
    ExitCode::SUCCESS
}
