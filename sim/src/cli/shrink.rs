//! `sim shrink`, and the options with which `sim run` replays a shrunk seed.

use std::time::{Duration, Instant};

use clap::Args;
use operator::Sequence;
use sim::plan::{Fault, Kind, Plan};
use sim::run::shrink::{self, Cuts};
use sim::run::{Failure, Options};

/// Options that remove parts of a seed's plan. `sim shrink` prints them in its replay command.
#[derive(Args, Default)]
pub(crate) struct CutOptions {
    /// Inject only these kinds of faults (named as in `sim faults`, or `none`). The others are
    /// replaced by a wait.
    #[arg(long, value_delimiter = ',', value_name = "FAULTS")]
    only_faults: Option<Vec<String>>,
    /// Perform only these fault injections, numbered from 0 in the order of the run (or `none`).
    #[arg(long, value_delimiter = ',', value_name = "NUMBERS")]
    injections: Option<Vec<String>>,
    /// Inject faults for this long, such as `6s` or `1500ms`.
    #[arg(long, value_parser = parse_duration)]
    fault_duration: Option<Duration>,
    /// The number of clients that read and write.
    #[arg(long)]
    clients: Option<u32>,
    /// The number of clients that watch.
    #[arg(long)]
    watchers: Option<u32>,
    /// Send only these kinds of operations.
    #[arg(long, value_delimiter = ',', value_name = "KINDS")]
    only_operations: Option<Vec<String>>,
    /// The number of keys.
    #[arg(long)]
    keys: Option<u64>,
    /// The initial number of members.
    #[arg(long)]
    members: Option<u32>,
    /// Skip the liveness checks that follow the faults. The history is still checked.
    #[arg(long)]
    no_liveness_checks: bool,
    /// Disable all `buggify!` sites (rare code paths).
    #[arg(long)]
    no_buggify: bool,
    /// Fail if the liveness checks take longer than this after healing, such as `3s`.
    #[arg(long, value_parser = parse_duration)]
    max_wait: Option<Duration>,
    #[command(flatten)]
    careless: Careless,
}

#[derive(Args, Default)]
struct Careless {
    /// Use a careless operator, whatever the seed would draw.
    #[arg(long)]
    careless: bool,
    /// Let a careless operator execute these steps, such as `3 wipe:1,2:rolling wait`.
    #[arg(long)]
    steps: Option<Sequence>,
}

impl Careless {
    fn steps(&self, seed: u64) -> Option<Sequence> {
        self.steps.clone().or_else(|| self.careless.then(|| operator::draw_with_recoveries(seed)))
    }
}

#[derive(Args)]
pub(crate) struct Shrink {
    /// A seed that fails.
    #[arg(long)]
    seed: u64,
    /// Enable a mutant (requires the binary that `scripts/long/mutation` builds).
    #[arg(long)]
    mutant: Vec<String>,
    /// Stop shrinking after this many seconds of wall time.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    #[command(flatten)]
    careless: Careless,
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let (number, unit) = match text.strip_suffix("ms") {
        Some(number) => (number, 1),
        None => (text.strip_suffix('s').unwrap_or(text), 1_000),
    };
    let number: u64 =
        number.parse().map_err(|_| format!("{text:?} is not a time such as 6s or 1500ms"))?;
    Ok(Duration::from_millis(number * unit))
}

/// Looks up each of `names` in `all`. The name `none` is skipped, so that it can stand for an empty
/// list.
fn parse_names<T: Copy + ToString>(names: &[String], all: &[T]) -> Result<Vec<T>, String> {
    let names = names.iter().filter(|name| *name != "none");
    let find = |name: &String| {
        let found = all.iter().find(|thing| thing.to_string() == *name);
        found.copied().ok_or_else(|| {
            let all: Vec<String> = all.iter().map(ToString::to_string).collect();
            format!("there is no {name:?}; choose from: {}", all.join(", "))
        })
    };
    names.map(find).collect()
}

impl CutOptions {
    pub(crate) fn cuts(&self, seed: u64) -> Result<Cuts, String> {
        let numbers = |names: &Vec<String>| {
            let names = names.iter().filter(|name| *name != "none");
            names.map(|n| n.parse().map_err(|_| format!("{n:?} is not a number"))).collect()
        };
        let faults = self.only_faults.as_ref().map(|names| parse_names(names, Fault::ALL));
        let kinds = self.only_operations.as_ref().map(|names| parse_names(names, Kind::ALL));
        Ok(Cuts {
            faults: faults.transpose()?,
            injections: self.injections.as_ref().map(numbers).transpose()?,
            fault_duration: self.fault_duration,
            clients: self.clients,
            watchers: self.watchers,
            operations: kinds.transpose()?,
            keys: self.keys,
            members: self.members,
            no_liveness_checks: self.no_liveness_checks,
            no_buggify: self.no_buggify,
            max_wait: self.max_wait,
            steps: self.careless.steps(seed),
        })
    }
}

pub(crate) fn run(args: &Shrink) -> bool {
    // If the failure is a panic, it would otherwise be printed for each of hundreds of attempts.
    std::panic::set_hook(Box::new(|_| {}));
    let options = Options { mutants: args.mutant.clone(), ..Options::default() };
    let began = Instant::now();
    let out_of_time = || began.elapsed() >= Duration::from_secs(args.seconds);
    if let Some(steps) = args.careless.steps(args.seed).or(Plan::draw(args.seed).careless) {
        return shrink_steps(args.seed, steps, &options, out_of_time);
    }
    let failure_of = |cuts: &Cuts| {
        let failure = shrink::run(args.seed, cuts, &options).err()?;
        let failed = shrink::failure_of(args.seed, cuts, &failure);
        eprintln!("{:>6.1} s: {} events:{cuts}", began.elapsed().as_secs_f64(), failed.events);
        Some(failed)
    };
    let Some(shrunk) = shrink::shrink(args.seed, failure_of, out_of_time) else {
        println!("seed {} holds: there is nothing to shrink", args.seed);
        return false;
    };
    let seconds = began.elapsed().as_secs_f64();
    let _ = std::panic::take_hook();
    if let Err(failure) = shrink::run(args.seed, &shrunk.cuts, &options) {
        println!("{failure}\n");
    }
    println!(
        "{} still fails; {} of {} events are left ({:.1} %), after {} runs in {seconds:.0} s",
        shrunk.check,
        shrunk.after.events,
        shrunk.before.events,
        shrunk.after.events as f64 / shrunk.before.events.max(1) as f64 * 100.0,
        shrunk.tries,
    );
    true
}

/// Drops the steps of a careless operator that the first failing check doesn't need.
fn shrink_steps(
    seed: u64,
    steps: Sequence,
    options: &Options,
    out_of_time: impl Fn() -> bool,
) -> bool {
    let run = |steps: &Sequence| sim::run::run_plan(Plan::careless(seed, steps.clone()), options);
    let Err(mut failure) = run(&steps) else {
        println!("seed {seed} holds: there is nothing to shrink");
        return false;
    };
    operator::shrink(steps, |steps| {
        let is_same = |it: &Failure| it.violations[0].checker == failure.violations[0].checker;
        let smaller = if out_of_time() { None } else { run(steps).err().filter(|it| is_same(it)) };
        smaller.map(|smaller| failure = smaller).is_some()
    });
    println!("{failure}");
    true
}
