//! `sim mutation`: prints which check kills each mutant, and fails if one survives.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use clap::Args;
use sim::mutation::{Effort, Level, Mutant, catalogue, table};
use sim::raft_sim::Interrupt;

#[derive(Args)]
pub(crate) struct Mutation {
    /// Test only the mutants with these ids, in this order.
    #[arg(long, value_delimiter = ',')]
    mutant: Vec<String>,
    /// Test only at this level: L0 (the Raft core alone) or L1 (whole servers).
    #[arg(long, value_delimiter = ',', value_parser = ["L0", "L1"])]
    level: Vec<String>,
    /// The number of independent trials per mutant and level.
    #[arg(long, default_value_t = 1)]
    trials: u64,
    /// The maximum number of seeds per trial.
    #[arg(long, default_value_t = 20_000)]
    seeds: u64,
    /// CPU seconds per mutant and level, split equally among its trials.
    #[arg(long, default_value_t = 300)]
    seconds: u64,
    /// The number of mutants to test in parallel.
    #[arg(long, default_value_t = 2)]
    threads: usize,
    /// Resume an interrupted run: skip the mutants that this file, its output, reports as killed.
    #[arg(long)]
    resume: Option<PathBuf>,
}

pub(crate) fn run(args: &Mutation) -> ExitCode {
    if !sim::switch::HAS_MUTANTS {
        eprintln!(
            "this binary has no mutants; use scripts/long/mutation, which builds and runs one"
        );
        return ExitCode::FAILURE;
    }
    let mut mutants: Vec<&'static Mutant> = Vec::new();
    for id in &args.mutant {
        let Some(mutant) = catalogue().iter().find(|mutant| mutant.id == *id) else {
            eprintln!("unknown mutant {id}");
            return ExitCode::FAILURE;
        };
        mutants.push(mutant);
    }
    if mutants.is_empty() {
        mutants.extend(catalogue());
    }
    let earlier = args.resume.as_ref().and_then(|path| std::fs::read_to_string(path).ok());
    let earlier = earlier.unwrap_or_default();
    let wanted =
        |level: Level| args.level.is_empty() || args.level.iter().any(|name| name == level.name());
    let all = mutants.iter().flat_map(|mutant| mutant.levels.iter().map(|level| (*mutant, *level)));
    let mut left = Vec::from_iter(all.filter(|(_, level)| wanted(*level)));
    let total = BTreeSet::from_iter(left.iter().map(|(mutant, _)| &mutant.id)).len();
    left.retain(|(mutant, level)| !table::has_kill(&earlier, mutant, *level));
    println!("{}", table::HEAD);

    // A panic just counts as a kill, so don't print its message.
    std::panic::set_hook(Box::new(|_| {}));
    let killed = total - count_survivors(args, left);
    let _ = std::panic::take_hook();
    println!("{killed} of {total} mutants killed");
    if killed == total { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// A mutant survives unless it is killed at each of its levels.
/// Prints each row as soon as its trials finish, so that `--resume` can use a partial output.
fn count_survivors(args: &Mutation, tasks: Vec<(&'static Mutant, Level)>) -> usize {
    let effort = Effort { trials: args.trials.max(1), seeds: args.seeds, seconds: args.seconds };
    // Trials are limited by CPU time rather than wall time, so that a busy machine doesn't shorten
    // them. We measure the whole process, hence the factor `threads`.
    let threads = args.threads.max(1);
    let share = effort.seconds as f64 * threads as f64 / effort.trials as f64;
    let begin = || {
        let flag = Arc::<AtomicBool>::default();
        let raised = Arc::clone(&flag);
        let until = super::cpu_seconds() + share;
        drop(std::thread::spawn(move || {
            // If we hold the last reference, the trial has already finished.
            while super::cpu_seconds() < until && Arc::strong_count(&raised) > 1 {
                std::thread::sleep(Duration::from_millis(20));
            }
            raised.store(true, Ordering::Relaxed);
        }));
        Interrupt::new(flag)
    };
    let next = Mutex::new(tasks.into_iter());
    let survivors = Mutex::new(BTreeSet::new());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let task = next.lock().expect("not poisoned").next();
                    let Some((mutant, level)) = task else { return };
                    let began = Instant::now();
                    let result = sim::mutation::test_mutant(mutant, level, effort, &begin);
                    let row = table::row(&result);
                    let mut survivors = survivors.lock().expect("not poisoned");
                    survivors.extend((!row.killed).then_some(&mutant.id));
                    println!("{} {} s", row.text, began.elapsed().as_secs());
                    result.replays().iter().for_each(|replay| println!("  {replay}"));
                }
            });
        }
    });
    survivors.into_inner().expect("not poisoned").len()
}
