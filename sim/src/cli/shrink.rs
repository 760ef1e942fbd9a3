//! `sim run` and `sim shrink`: runs one whole-server seed, as a whole or with cuts, and makes it
//! small.

use std::time::{Duration, Instant};

use clap::Args;
use sim::plan::{Fault, Kind};
use sim::run::Options;
use sim::run::shrink::{self, Cuts};

/// What to leave out of a seed.
#[derive(Args, Default)]
pub(crate) struct Less {
    /// Only deal these kinds of faults (names as `sim faults` prints them, or `none`), and wait
    /// instead of dealing others.
    #[arg(long, value_delimiter = ',', value_name = "FAULTS")]
    only_faults: Option<Vec<String>>,
    /// Only make these injections, by their number in the run, from 0 (or `none`).
    #[arg(long, value_delimiter = ',', value_name = "NUMBERS")]
    injections: Option<Vec<String>>,
    /// Inject faults for this long only, such as `6s` or `1500ms`.
    #[arg(long, value_parser = duration)]
    fault_duration: Option<Duration>,
    /// The number of clients that read and write.
    #[arg(long)]
    clients: Option<u32>,
    /// The number of clients that watch.
    #[arg(long)]
    watchers: Option<u32>,
    /// Only do these kinds of operations.
    #[arg(long, value_delimiter = ',', value_name = "KINDS")]
    only_operations: Option<Vec<String>>,
    /// The number of keys.
    #[arg(long)]
    keys: Option<u64>,
    /// The number of members at the beginning.
    #[arg(long)]
    members: Option<u32>,
    /// End with the faults: skip the healing and the liveness checks, and judge the history until
    /// then.
    #[arg(long)]
    no_liveness_checks: bool,
    /// Let the code take no rare paths.
    #[arg(long)]
    no_buggify: bool,
    /// Wait only this long for the liveness checks after healing, such as `3s`. A cluster that
    /// needs longer fails.
    #[arg(long, value_parser = duration)]
    max_wait: Option<Duration>,
}

/// Which seed to make small.
#[derive(Args)]
pub(crate) struct Shrink {
    /// The seed; it must fail.
    #[arg(long)]
    seed: u64,
    /// Switch on a mutant (needs the program that `scripts/long/mutation` builds).
    #[arg(long)]
    mutant: Vec<String>,
    /// The longest time to spend, in real seconds.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
}

fn duration(text: &str) -> Result<Duration, String> {
    let (number, unit) = match text.strip_suffix("ms") {
        Some(number) => (number, 1),
        None => (text.strip_suffix('s').unwrap_or(text), 1_000),
    };
    let number: u64 =
        number.parse().map_err(|_| format!("{text:?} is not a time such as 6s or 1500ms"))?;
    Ok(Duration::from_millis(number * unit))
}

/// Finds values by their names. `none` alone means no value.
fn named<T: Copy + ToString>(names: &[String], all: &[T]) -> Result<Vec<T>, String> {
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

impl Less {
    /// Reads the options.
    pub(crate) fn cuts(&self) -> Result<Cuts, String> {
        let numbers = |names: &Vec<String>| {
            let names = names.iter().filter(|name| *name != "none");
            names.map(|n| n.parse().map_err(|_| format!("{n:?} is not a number"))).collect()
        };
        let faults = self.only_faults.as_ref().map(|names| named(names, Fault::ALL));
        let kinds = self.only_operations.as_ref().map(|names| named(names, Kind::ALL));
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
        })
    }
}

/// Makes a failing seed small, and prints the result.
pub(crate) fn run(args: &Shrink) -> bool {
    // A panic in a run is its verdict, so the hundreds of panics are not printed.
    std::panic::set_hook(Box::new(|_| {}));
    let options = Options { mutants: args.mutant.clone(), ..Options::default() };
    let began = Instant::now();
    let over = || began.elapsed() >= Duration::from_secs(args.seconds);
    let failure_of = |cuts: &Cuts| {
        let failure = shrink::run(args.seed, cuts, &options).err()?;
        let failed = shrink::failure_of(args.seed, cuts, &failure);
        eprintln!("{:>6.1} s: {} events:{cuts}", began.elapsed().as_secs_f64(), failed.events);
        Some(failed)
    };
    let Some(shrunk) = shrink::shrink(args.seed, failure_of, over) else {
        println!("seed {} holds: there is nothing to shrink", args.seed);
        return false;
    };
    let seconds = began.elapsed().as_secs_f64();
    let _ = std::panic::take_hook();
    if let Err(failure) = shrink::run(args.seed, &shrunk.cuts, &options) {
        println!("{failure}\n");
    }
    println!(
        "{} still fires; {} events of {} are left ({:.1} %), after {} runs in {seconds:.0} s",
        shrunk.check,
        shrunk.after.events,
        shrunk.before.events,
        shrunk.after.events as f64 / shrunk.before.events.max(1) as f64 * 100.0,
        shrunk.tries,
    );
    true
}
