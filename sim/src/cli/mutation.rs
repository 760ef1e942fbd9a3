//! `sim mutation`: tests the mutants, prints what killed each, and fails if one survives.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use clap::Args;
use sim::mutation::{Effort, Level, Mutant, Tests, catalogue, table};
use sim::raft_sim::Interrupt;

/// What to test.
#[derive(Args)]
pub(crate) struct Mutation {
    /// Only these mutants, by id, in this order.
    #[arg(long, value_delimiter = ',')]
    mutant: Vec<String>,
    /// Only this level: L0 (the bare Raft core), L1 (whole servers), unit (tests beside the code).
    #[arg(long, value_delimiter = ',', value_parser = ["L0", "L1", "unit"])]
    level: Vec<String>,
    /// Independent trials for each mutant and level.
    #[arg(long, default_value_t = 1)]
    trials: u64,
    /// The maximum number of seeds per trial.
    #[arg(long, default_value_t = 20_000)]
    seeds: u64,
    /// Seconds of a core for each mutant and level, shared equally by its trials.
    #[arg(long, default_value_t = 300)]
    seconds: u64,
    /// Threads.
    #[arg(long, default_value_t = 2)]
    threads: usize,
    /// Skip the mutants that this output of an interrupted run lists as killed.
    #[arg(long)]
    resume: Option<PathBuf>,
}

/// Tests the mutants, and prints the table.
pub(crate) fn run(args: &Mutation) -> ExitCode {
    if !sim::switch::HAS_MUTANTS {
        eprintln!("this program has no mutants; scripts/long/mutation builds one with them");
        return ExitCode::FAILURE;
    }
    let mut mutants: Vec<&'static Mutant> = Vec::new();
    for id in &args.mutant {
        let Some(mutant) = catalogue().iter().find(|mutant| mutant.id == *id) else {
            eprintln!("no mutant is called {id}");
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
    let (done, left): (Vec<_>, Vec<_>) = all
        .filter(|(_, level)| wanted(*level))
        .partition(|(mutant, level)| table::has_kill(&earlier, mutant, *level));
    let (tests, seeds): (Vec<_>, Vec<_>) =
        left.into_iter().partition(|(_, level)| *level == Level::Unit);
    let found = Found { sums: Mutex::new((done.len(), done.len())) };
    println!("{}", table::HEAD);
    if let Err(error) = run_tests(&tests, &found) {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    // A panic counts as a kill here, so its message is not printed.
    std::panic::set_hook(Box::new(|_| {}));
    run_trials(args, seeds, &found);
    let _ = std::panic::take_hook();
    let (killed, all) = *found.lock();
    println!("{killed} of {all} killed");
    if killed == all { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints the rows of the trials as they end, so that an interrupted campaign keeps them.
struct Found {
    /// The number of rows with a kill, and of all rows.
    sums: Mutex<(usize, usize)>,
}

impl Found {
    fn lock(&self) -> std::sync::MutexGuard<'_, (usize, usize)> {
        self.sums.lock().expect("nobody panics with it")
    }

    fn take(&self, row: table::Row, began: Instant) {
        let mut sums = self.lock();
        *sums = (sums.0 + usize::from(row.killed), sums.1 + 1);
        println!("{} {} s", row.text, began.elapsed().as_secs());
    }
}

/// Runs the tests that must fail with a mutant.
fn run_tests(tested: &[(&'static Mutant, Level)], found: &Found) -> Result<(), String> {
    if tested.is_empty() {
        return Ok(());
    }
    let tests = Tests::build()?;
    for (mutant, _) in tested {
        let began = Instant::now();
        let mut failed = Vec::new();
        for test in &mutant.tests {
            match tests.see(test, &mutant.id) {
                Ok(true) => failed.push(test.as_str()),
                Ok(false) => {}
                Err(error) => eprintln!("{}: {error}", mutant.id),
            }
        }
        found.take(table::unit_row(mutant, &failed), began);
    }
    Ok(())
}

fn run_trials(args: &Mutation, tasks: Vec<(&'static Mutant, Level)>, found: &Found) {
    let effort = Effort { trials: args.trials.max(1), seeds: args.seeds, seconds: args.seconds };
    // CPU time bounds a trial, so that a busy machine makes it no shorter; what a seed does is
    // decided by the seed alone.
    let threads = args.threads.max(1);
    let share = effort.seconds as f64 * threads as f64 / effort.trials as f64;
    let begin = || {
        let flag = Arc::<AtomicBool>::default();
        let raised = Arc::clone(&flag);
        let until = super::cpu_seconds() + share;
        drop(std::thread::spawn(move || {
            // Whoever holds the other end may have been quicker: then nobody is left to tell.
            while super::cpu_seconds() < until && Arc::strong_count(&raised) > 1 {
                std::thread::sleep(Duration::from_millis(20));
            }
            raised.store(true, Ordering::Relaxed);
        }));
        Interrupt::new(flag)
    };
    let next = Mutex::new(tasks.into_iter());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let task = next.lock().expect("nobody panics with it").next();
                    let Some((mutant, level)) = task else { return };
                    let began = Instant::now();
                    let result = sim::mutation::test_mutant(mutant, level, effort, &begin);
                    found.take(table::row(&result), began);
                    result.replays().iter().for_each(|replay| println!("  {replay}"));
                }
            });
        }
    });
}
