//! The `sim` command line. Most handlers return `true` if all checks passed.

mod matrix;
mod mutation;
mod shrink;
mod swarm;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use clap::{Args, Parser, Subcommand};
use sim::plan::Plan;
use sim::runtime::recording::Recorder;
use sim::{raft_sim, run, scenarios};

/// Runs Mainstay in a deterministic simulation. A seed decides every delay, fault and request, so
/// the same seed always replays the same run.
///
/// There are two levels. L0 (`raft-sim`) runs the Raft core alone. L1 (`run`) runs whole production
/// servers with a simulated network, disks and clocks. `swarm` runs many seeds of both.
#[derive(Parser)]
#[command(name = "sim", version)]
struct Cli {
    #[command(subcommand)]
    command: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Run one whole-server seed, and print its plan, statistics and verdict.
    Run(Run),
    /// Simplify a failing seed by removing the faults and clients that the failure doesn't need.
    Shrink(shrink::Shrink),
    /// Run a hand-written scenario, or list all scenarios.
    Scenario(Scenario),
    /// Run many whole-server and Raft seeds in parallel.
    Swarm(swarm::Swarm),
    /// Run seeds of the Raft core alone.
    RaftSim(RaftSim),
    /// Record a run of the Raft core as a trace, to validate it against a TLA+ specification (see
    /// scripts/long/tla).
    Trace(Trace),
    /// Check determinism: run each seed in two processes and compare their event hashes.
    Twice(Twice),
    /// Run seeds, and report how many times each fault took effect and how much work the cluster
    /// got done.
    Faults(Faults),
    /// Run seeds, and report how many times each `buggify!` site (a rare code path) was reached and
    /// taken.
    Buggify(Faults),
    /// Run seeds of both levels, and print all statistics: faults, work, `buggify!` sites, checks
    /// and speed.
    Report(Report),
    /// List all checks, with their level, name, source and rule.
    Invariants,
    /// Report which check kills each mutant, and after how many seeds (use scripts/long/mutation).
    Mutation(mutation::Mutation),
    /// Check crash recovery: cut the power at every disk call of each operation, and flip a bit in
    /// every byte of a member's files.
    CrashMatrix(matrix::CrashMatrix),
    /// Internal: the child process of the bit-flip sweep, which may crash on a corrupted file.
    #[command(hide = true)]
    FlipProbe(matrix::FlipProbe),
}

#[derive(Args)]
struct Run {
    /// The seed to run.
    #[arg(long)]
    seed: u64,
    /// Print the members' logs during the run.
    #[arg(long)]
    log: bool,
    /// Use a plan with resource limits and abusive clients instead of faults.
    #[arg(long)]
    limits: bool,
    /// Write the clients' history (JSON lines) to this file.
    #[arg(long)]
    history: Option<std::path::PathBuf>,
    /// Print only the event hash.
    #[arg(long)]
    hash: bool,
    /// Enable a mutant (requires the binary that `scripts/long/mutation` builds).
    #[arg(long)]
    mutant: Vec<String>,
    /// Write an HTML timeline of the members, clients, faults and logs to this file.
    #[arg(long, value_name = "FILE")]
    timeline: Option<std::path::PathBuf>,
    #[command(flatten)]
    cut_options: shrink::CutOptions,
}

#[derive(Args)]
struct Scenario {
    /// The scenario to run. If omitted, all scenarios are listed.
    name: Option<String>,
    /// The first seed (only for scenarios that generate a story, such as `archive` or `to-etcd`).
    #[arg(long)]
    seed: Option<u64>,
    /// The number of seeds (only for scenarios that generate a story).
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Print the members' logs during the run.
    #[arg(long)]
    log: bool,
    /// Enable a mutant (requires the binary that `scripts/long/mutation` builds).
    #[arg(long)]
    mutant: Vec<String>,
}

#[derive(Args)]
struct RaftSim {
    /// Run only this seed, and print its report.
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// The number of seeds.
    #[arg(long, default_value_t = 1_000)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Continue after a seed fails.
    #[arg(long)]
    keep_going: bool,
    /// Enable a mutant (requires the binary that `scripts/long/mutation` builds).
    #[arg(long)]
    mutant: Option<String>,
    /// Print the number of events of each seed, to find the long-running ones.
    #[arg(long)]
    events: bool,
}

#[derive(Args)]
struct Trace {
    /// The seed to run.
    #[arg(long)]
    seed: u64,
    /// Write the trace (JSON lines) to this file instead of stdout.
    #[arg(long, value_name = "FILE")]
    out: Option<std::path::PathBuf>,
    /// Stop soon after this many lines, because TLC's running time grows faster than the trace.
    #[arg(long, default_value_t = 2_000)]
    lines: usize,
}

#[derive(Args)]
struct Twice {
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// The number of seeds.
    #[arg(long, default_value_t = 5)]
    seeds: u64,
    /// Use another build of `sim` for the second process, for example a debug build.
    #[arg(long, value_name = "PROGRAM")]
    with: Option<PathBuf>,
}

#[derive(Args)]
struct Faults {
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// The number of seeds.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
}

#[derive(Args)]
struct Report {
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// The number of whole-server seeds.
    #[arg(long, default_value_t = 400)]
    seeds: u64,
    /// The number of Raft seeds.
    #[arg(long, default_value_t = 2_000)]
    raft_seeds: u64,
}

pub(crate) fn main() -> ExitCode {
    let cli = Cli::parse();
    let passed = match cli.command {
        Action::Run(args) => run_one(&args),
        Action::Shrink(args) => shrink::run(&args),
        Action::Scenario(args) => run_scenario(&args),
        Action::Swarm(args) => swarm::run(&args),
        Action::RaftSim(args) => run_raft_sim(&args),
        Action::Trace(args) => write_trace(&args),
        Action::Twice(args) => run_twice(&args),
        Action::Faults(args) => swarm::faults(args.from, args.seeds),
        Action::Buggify(args) => swarm::buggify(args.from, args.seeds),
        Action::Report(args) => swarm::report(args.from, args.seeds, args.raft_seeds),
        Action::Invariants => list_checks(),
        Action::Mutation(args) => return mutation::run(&args),
        Action::CrashMatrix(args) => matrix::run(&args),
        Action::FlipProbe(args) => matrix::probe(&args),
    };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_one(args: &Run) -> bool {
    let recorder = args.timeline.is_some().then(Recorder::default);
    let dir = recorder.is_some().then(sim::temporary_dir);
    let history = dir.as_ref().map(|dir| dir.path().join("history"));
    let options = run::Options {
        echo: args.log,
        mutants: args.mutant.clone(),
        history: args.history.clone().or(history),
        scenario: None,
        timeline: recorder.clone(),
        ..run::Options::default()
    };
    let cuts = match args.cut_options.cuts(args.seed) {
        Ok(cuts) => cuts,
        Err(error) => {
            eprintln!("{error}");
            return false;
        }
    };
    let plan = if args.limits { Plan::draw_with_limits(args.seed) } else { cuts.apply(args.seed) };
    if !args.hash {
        println!("{plan}");
    }
    quiet_panics();
    let outcome = if args.limits {
        run::run_plan(plan.clone(), &options)
    } else {
        run::shrink::run(args.seed, &cuts, &options)
    };
    if let (Some(recorder), Some(path)) = (recorder, &args.timeline) {
        let failure = outcome.as_ref().err().map(|failure| &**failure);
        let plan = plan.to_string();
        match write_timeline(&recorder, path, &plan, options.history.as_deref(), failure) {
            Ok(()) => println!("timeline: {}", path.display()),
            Err(error) => eprintln!("cannot write the timeline: {error}"),
        }
    }
    match outcome {
        Ok(report) if args.hash => println!("{:016x} {}", report.hash.0, report.hash.1),
        Ok(report) => {
            println!("{report}");
            for (fault, times) in &report.fired {
                println!("  {fault} ×{times}");
            }
            println!("held");
        }
        Err(failure) if args.hash => {
            println!("{:016x} {}", failure.report.hash.0, failure.report.hash.1);
        }
        Err(failure) => {
            println!("{failure}");
            return false;
        }
    }
    true
}

fn list_checks() -> bool {
    use sim::invariants::catalogue::CHECKS;
    println!("{:<9} {:<33} {:<29} what must hold", "level", "check", "source");
    for check in CHECKS {
        println!("{:<9} {:<33} {:<29} {}", check.level, check.name, check.source, check.must);
    }
    println!("{} checks", CHECKS.len());
    true
}

/// Writes the timeline page to `path`. `history` is the file to which the run wrote its history.
fn write_timeline(
    recorder: &Recorder,
    path: &std::path::Path,
    plan: &str,
    history: Option<&std::path::Path>,
    failure: Option<&run::Failure>,
) -> std::io::Result<()> {
    let records = match history.map(std::fs::File::open) {
        // A run that panicked has no history.
        None | Some(Err(_)) => Vec::new(),
        Some(Ok(file)) => checker::history::read(std::io::BufReader::new(file))
            .map_err(|error| std::io::Error::other(error.to_string()))?,
    };
    recorder.write(path, plan, &records, failure)
}

fn run_scenario(args: &Scenario) -> bool {
    let Some(name) = &args.name else {
        scenarios::ALL.iter().chain(scenarios::LONG).for_each(|(name, _)| println!("{name}"));
        println!("archive");
        return true;
    };
    let mutants = args.mutant.clone();
    let options = run::Options { echo: args.log, mutants, ..run::Options::default() };
    let first = args.seed.unwrap_or(0);
    if name == "archive" {
        let run = |seed| {
            scenarios::archive::run(seed, &options).inspect_err(|failure| println!("{failure}"))
        };
        return (first..first + args.seeds).all(|seed| run(seed).is_ok());
    }
    if let Some(generator) = scenarios::generator(name)
        && (args.seed.is_some() || args.seeds != 1)
    {
        let run = |seed| generator.run(seed, &options).inspect_err(|failure| println!("{failure}"));
        return (first..first + args.seeds).all(|seed| run(seed).is_ok());
    }
    match scenarios::run(name, &options) {
        Some(Ok(report)) => {
            println!("{report}\nheld");
            return true;
        }
        Some(Err(failure)) => println!("{failure}"),
        None => println!("there is no scenario {name:?}"),
    }
    false
}

/// Installs a panic hook that prints only the message and location (and a backtrace if
/// `RUST_BACKTRACE` is set). The run catches the panic and reports it as a violation.
fn quiet_panics() {
    std::panic::set_hook(Box::new(|info| {
        if std::env::var_os("RUST_BACKTRACE").is_some() {
            eprintln!("{info}\n{}", std::backtrace::Backtrace::force_capture());
        } else {
            eprintln!("{info}");
        }
    }));
}

const RAFT_PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

fn run_raft_sim(args: &RaftSim) -> bool {
    let seeds = match args.seed {
        Some(seed) => seed..seed + 1,
        None => args.from..args.from + args.seeds,
    };
    quiet_panics();
    let options = raft_sim::Options::default();
    let mut counts = raft_sim::Counts::default();
    let mut simulated = 0;
    let mut passed = 0;
    let mut failed = Vec::new();
    let began = cpu_seconds();
    let mut last_progress = swarm::wall_now();
    sim::switch::activate(args.mutant.as_slice());
    for seed in seeds.clone() {
        if last_progress.elapsed() >= RAFT_PROGRESS_INTERVAL {
            last_progress = swarm::wall_now();
            eprintln!(
                "{} of {} seeds, failed {failed:?}",
                seed - seeds.start,
                seeds.end - seeds.start
            );
        }
        match raft_sim::run(seed, &options) {
            Ok(report) if args.seed.is_some() => println!("{report:?}"),
            Ok(report) => {
                if args.events {
                    println!("{} {seed}", report.counts.events);
                }
                passed += 1;
                simulated += report.simulated;
                counts.add(&report.counts);
            }
            Err(violation) => {
                println!("{violation}");
                failed.push(seed);
                if !args.keep_going {
                    return false;
                }
            }
        }
    }
    if args.seed.is_none() {
        let took = cpu_seconds() - began;
        let simulated = simulated as f64 / 1e6;
        println!("{passed} seeds held, failed {failed:?}: {counts:?}");
        println!(
            "{:.1} cluster hours in {took:.1} s of one core: {:.0}× real time, {:.1} h a minute",
            simulated / 3600.0,
            simulated / took,
            simulated / 60.0 / took
        );
    }
    failed.is_empty()
}

fn write_trace(args: &Trace) -> bool {
    quiet_panics();
    let trace = match raft_sim::tla_trace::record(args.seed, args.lines) {
        Ok(trace) => trace,
        Err(violation) => {
            let raft_sim::Violation { seed, name, detail, at } = *violation;
            eprintln!("seed {seed}: {name} broken at {at} µs: {detail}");
            eprintln!("replay: cargo run --bin sim -- trace --seed {seed}");
            return false;
        }
    };
    let Some(path) = &args.out else {
        print!("{trace}");
        return true;
    };
    if let Err(error) = std::fs::write(path, trace.to_string()) {
        eprintln!("cannot write {}: {error}", path.display());
        return false;
    }
    println!("{} lines: {}", trace.len(), path.display());
    true
}

/// Returns the CPU time used by this process, which, unlike wall time, doesn't depend on what else
/// the machine is doing.
fn cpu_seconds() -> f64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid `timespec`, and the call writes nothing else.
    #[allow(unsafe_code)]
    unsafe {
        libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &mut time);
    }
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Runs each seed in two concurrent processes, and returns `true` if their event hashes always
/// match.
fn run_twice(args: &Twice) -> bool {
    let Ok(program) = std::env::current_exe() else {
        println!("cannot find the path of this binary");
        return false;
    };
    let other = args.with.as_ref().unwrap_or(&program);
    let start = |program: &Path, seed: u64| {
        let seed = seed.to_string();
        let mut command = Command::new(program);
        command.args(["run", "--hash", "--seed", &seed]).stdout(Stdio::piped()).spawn()
    };
    let hash = |process: std::io::Result<Child>| {
        let output = process.and_then(Child::wait_with_output);
        output.map(|o| String::from_utf8_lossy(&o.stdout).trim().to_owned()).unwrap_or_default()
    };
    let began = Instant::now();
    let mut different = 0;
    for (count, seed) in (1..).zip(args.from..args.from + args.seeds) {
        let first = start(&program, seed);
        let second = start(other, seed);
        let first = hash(first);
        let second = hash(second);
        let equal = first == second && !first.is_empty();
        if !equal || args.seeds <= 20 {
            println!("seed {seed}: {first} {}", if equal { "twice" } else { &second });
        }
        if !equal {
            different += 1;
            println!(
                "seed {seed} differs between two processes; compare\n  \
                 MAINSTAY_SIM_TRACE=/tmp/a cargo run --bin sim -- run --seed {seed}\n  \
                 MAINSTAY_SIM_TRACE=/tmp/b cargo run --bin sim -- run --seed {seed}"
            );
        }
        if count % 100 == 0 {
            let took = began.elapsed().as_secs();
            let left = args.seeds - count;
            eprintln!(
                "{took} s: {count} seeds, {different} differ, about {} s to go",
                took * left / count
            );
        }
    }
    println!("{} seeds in two processes each: {different} differ", args.seeds);
    different == 0
}
