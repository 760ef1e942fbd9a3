//! `sim crash-matrix`: the tables of power losses and of flipped bits.

use std::path::PathBuf;

use clap::Args;
use sim::crash_matrix::bit_rot::{self, FlipCounts, Verdict};
use sim::crash_matrix::{self, ALL, Effort, IMPORT, Row};

/// The options of `sim crash-matrix`.
#[derive(Args)]
pub(crate) struct CrashMatrix {
    /// Only these operations, by name.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Do only as much as the test does. This takes seconds.
    #[arg(long)]
    quick: bool,
    /// How many times to draw for each persistence model that draws.
    #[arg(long)]
    draws: Option<u64>,
    /// Also crash the recovery of one image out of this many; 0 for none.
    #[arg(long)]
    deeper_each: Option<u64>,
    /// Flip a bit in every n-th byte of a small member's files; 0 for none.
    #[arg(long, default_value_t = 1)]
    flip_step: u64,
    /// Leave out the power losses.
    #[arg(long)]
    flips_only: bool,
    /// Switch on a mutant (needs the program that `scripts/long/mutation` builds).
    #[arg(long)]
    mutant: Vec<String>,
}

/// The options of the hidden command that starts on flipped bits.
#[derive(Args)]
pub(crate) struct FlipProbe {
    #[arg(long)]
    template: PathBuf,
    #[arg(long)]
    file: String,
    #[arg(long)]
    from: u64,
    #[arg(long)]
    step: u64,
}

/// Fills the matrix and prints it. Returns whether all promises were kept.
pub(crate) fn run(args: &CrashMatrix) -> bool {
    let names: Vec<&str> = ALL.iter().map(|operation| operation.name).chain([IMPORT]).collect();
    if let Some(name) = args.only.iter().find(|name| !names.contains(&name.as_str())) {
        println!("there is no operation {name:?}; choose from: {}", names.join(", "));
        return false;
    }
    let held = args.flips_only || power(args);
    let sound = args.flip_step == 0 || !args.only.is_empty() || flips(args.flip_step);
    held && sound
}

fn power(args: &CrashMatrix) -> bool {
    let mut effort = if args.quick { Effort::QUICK } else { Effort::FULL };
    effort.draws = args.draws.unwrap_or(effort.draws);
    effort.deeper_each = args.deeper_each.unwrap_or(effort.deeper_each);
    println!("power losses in every call (nothing, all, and {} draws each of", effort.draws);
    println!("prefix, subset and torn of what was not synced)\n");
    println!(
        "{:<18} {:>6} {:>7} {:>7} {:>6} {:>8} {:>10} {:>13} {:>13}",
        "operation",
        "calls",
        "losses",
        "images",
        "fresh",
        "rejected",
        "recovered",
        "crashed again",
        "deeper images"
    );
    let line = |row: &Row| {
        println!(
            "{:<18} {:>6} {:>7} {:>7} {:>6} {:>8} {:>10} {:>13} {:>13}",
            row.operation,
            row.calls,
            row.losses,
            row.images,
            row.fresh,
            row.rejected,
            row.recovered,
            row.crashed_again,
            row.deeper_images
        );
    };
    // If the start panics, that is a finding, and it is printed with its image.
    super::quiet_panics();
    sim::switch::activate(&args.mutant);
    let rows = crash_matrix::run(effort, &args.only, line);
    let _ = std::panic::take_hook();
    let sum = |of: fn(&Row) -> u64| rows.iter().map(of).sum::<u64>();
    line(&Row {
        operation: "all",
        calls: sum(|r| r.calls),
        losses: sum(|r| r.losses),
        images: sum(|r| r.images),
        fresh: sum(|r| r.fresh),
        rejected: sum(|r| r.rejected),
        recovered: sum(|r| r.recovered),
        crashed_again: sum(|r| r.crashed_again),
        deeper_images: sum(|r| r.deeper_images),
        broken: Vec::new(),
    });
    println!(
        "\n\"fresh\" is a disk that holds no member yet; images count once a call; the recovery \
         of {} of {} images was crashed in each of its calls",
        sum(|r| r.crashed_again),
        sum(|r| r.images)
    );
    for broken in rows.iter().flat_map(|row| &row.broken) {
        println!("BROKEN {broken}");
    }
    rows.iter().all(|row| row.broken.is_empty())
}

fn flips(step: u64) -> bool {
    let Ok(program) = std::env::current_exe() else {
        println!("the program cannot find its own file");
        return false;
    };
    println!("\none flipped bit in every {step}-th byte, one at a time\n");
    let sweeps = bit_rot::sweep(&program, step);
    print!("{:<56} {:>8} {:>8}", "file", "bytes", "flips");
    Verdict::ALL.iter().for_each(|verdict| print!(" {:>13}", verdict.name()));
    println!();
    for FlipCounts { file, bytes, flips, verdicts, .. } in &sweeps {
        print!("{file:<56} {bytes:>8} {flips:>8}");
        for verdict in Verdict::ALL {
            print!(" {:>13}", verdicts.get(&verdict).copied().unwrap_or(0));
        }
        println!();
    }
    let places: Vec<_> =
        sweeps.iter().flat_map(|s| s.places.iter().map(|p| (&s.file, p))).collect();
    for (file, (at, verdict, words)) in &places {
        let words: String = words.chars().take(300).collect();
        println!("{} {file} byte {at}: {words}", verdict.name());
    }
    !places.iter().any(|(_, (_, verdict, _))| verdict.is_wrong())
}

/// Starts on flipped bits. The process may crash before the end.
pub(crate) fn probe(args: &FlipProbe) -> bool {
    bit_rot::probe(&args.template, &args.file, args.from, args.step);
    true
}
