//! `sim crash-matrix`: runs the power-cut and bit-flip sweeps, and prints their results.

use std::path::PathBuf;

use clap::Args;
use sim::crash_matrix::bit_rot::{self, FlipCounts, Verdict};
use sim::crash_matrix::{self, ALL, Effort, MIGRATIONS, Row};

#[derive(Args)]
pub(crate) struct CrashMatrix {
    /// Test only the operations with these names, and skip the bit flips.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Use the reduced effort of the test suite, which takes seconds.
    #[arg(long)]
    quick: bool,
    /// How many random disk images to try per power cut, for each way of losing unsynced writes
    /// (prefix, subset, torn).
    #[arg(long)]
    draws: Option<u64>,
    /// For one in this many disk images, also cut the power during recovery; 0 disables this.
    #[arg(long)]
    deeper_each: Option<u64>,
    /// Flip a bit in every n-th byte of a small member's files; 0 disables the bit flips.
    #[arg(long, default_value_t = 1)]
    flip_step: u64,
    /// Skip the power cuts.
    #[arg(long)]
    flips_only: bool,
    /// Enable a mutant (requires the binary that `scripts/long/mutation` builds).
    #[arg(long)]
    mutant: Vec<String>,
}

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

pub(crate) fn run(args: &CrashMatrix) -> bool {
    let names: Vec<&str> = ALL.iter().map(|operation| operation.name).chain(MIGRATIONS).collect();
    if let Some(name) = args.only.iter().find(|name| !names.contains(&name.as_str())) {
        println!("there is no operation {name:?}; choose from: {}", names.join(", "));
        return false;
    }
    let power_cuts_passed = args.flips_only || run_power_cuts(args);
    let flips_passed =
        args.flip_step == 0 || !args.only.is_empty() || run_bit_flips(args.flip_step);
    power_cuts_passed && flips_passed
}

fn run_power_cuts(args: &CrashMatrix) -> bool {
    let mut effort = if args.quick { Effort::QUICK } else { Effort::FULL };
    effort.draws = args.draws.unwrap_or(effort.draws);
    effort.deeper_each = args.deeper_each.unwrap_or(effort.deeper_each);
    println!(
        "a power cut at every disk call (unsynced writes all lost, all kept, and {} random",
        effort.draws
    );
    println!("images each with a prefix kept, a subset kept, and torn writes)\n");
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
    // A panic during recovery is caught, and reported together with its disk image.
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
        "\n\"fresh\" means that the disk holds no member yet; identical images count once per \
         call; for {} of {} images, the power was also cut at each disk call of the recovery",
        sum(|r| r.crashed_again),
        sum(|r| r.images)
    );
    for broken in rows.iter().flat_map(|row| &row.broken) {
        println!("BROKEN {broken}");
    }
    rows.iter().all(|row| row.broken.is_empty())
}

fn run_bit_flips(step: u64) -> bool {
    let Ok(program) = std::env::current_exe() else {
        println!("cannot find the path of this binary");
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
    for (file, (at, verdict, message)) in &places {
        let message: String = message.chars().take(300).collect();
        println!("{} {file} byte {at}: {message}", verdict.name());
    }
    !places.iter().any(|(_, (_, verdict, _))| verdict.is_wrong())
}

/// Runs in a child process, because opening a corrupted file may crash it.
pub(crate) fn probe(args: &FlipProbe) -> bool {
    bit_rot::probe(&args.template, &args.file, args.from, args.step);
    true
}
