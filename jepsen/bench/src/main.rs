//! Benchmarks Mainstay against etcd on one machine, both with fsync enabled.
//!
//! A *case* is one workload, and most cases run for several rounds. Each round measures the two
//! servers one after the other, alternating which goes first, so that a slow minute on the machine
//! affects both. The report shows the throughput over all rounds, latency percentiles over all
//! responses, and the server's CPU time per operation (from `/proc/<pid>/stat`, summed over all
//! threads and members). Ratios above 1 are in Mainstay's favour.
//!
//! NB: The client shares the cores with the servers, so on a small machine the throughput is
//! limited by their combined CPU use. The server's CPU time per operation is the figure that
//! carries over to other machines.

mod arbiter;
mod cases;
mod corpus;
mod disks;
mod large;
mod links;
mod load;
mod neighbours;
mod pauses;
mod production;
mod relay;
mod repair_timing;
mod sizing;
mod space;
mod store;
mod subject;
mod volumes;
mod watchers;
mod wire;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use arbiter::ARBITER_CASE;
use clap::Parser;
use corpus::Corpus;
use disks::DISK_CASE;
use large::LARGE_CASE;
use links::LINK_CASE;
use load::LoadResult;
use neighbours::NEIGHBOUR_CASE;
use pauses::PAUSE_CASE;
use production::PRODUCTION_CASE;
use repair_timing::{REPAIR_CASE, SCRUB_CASE};
use sizing::SIZING_CASE;
use space::SPACE_CASE;
use subject::Subject;
use volumes::{Profile, VOLUME_CASE, Values};
use watchers::REPLICA_CASE;

/// Benchmarks Mainstay against etcd on one machine, alternating between them.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    ports: harness::Ports,
    /// The server under test.
    #[arg(long, default_value = "target/dist/mainstay")]
    server: PathBuf,
    /// The etcd to compare with.
    #[arg(long, default_value = "etcd")]
    reference: PathBuf,
    /// Duration of one round of a case, in seconds.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Rounds per case and server. With an even number, each server goes first equally often.
    #[arg(long, default_value_t = 4)]
    rounds: usize,
    /// Number of keys in the list cases.
    #[arg(long, default_value_t = 200_000)]
    list_keys: u64,
    /// Number of Kubernetes objects in the paginated list case.
    #[arg(long, default_value_t = 50_000)]
    list_objects: usize,
    /// Number of keys in the "memory and cold start" case.
    #[arg(long, default_value_t = 1_000_000)]
    store_keys: u64,
    /// Number of keys in the noisy-neighbour cases.
    #[arg(long, default_value_t = 600_000)]
    neighbour_keys: u64,
    /// How long a member's disk stays slow or hung in the disk cases, in seconds.
    #[arg(long, default_value_t = 60)]
    disk_seconds: u64,
    /// Where the disk cases keep the images of the members' disks.
    #[arg(long, default_value = "/dev/shm")]
    disk_images: PathBuf,
    /// Store size in MB for the pause cases (writes during a backup or a defragmentation).
    #[arg(long, default_value_t = 1_000)]
    pause_megabytes: u64,
    /// Disk profiles for the volume cases.
    #[arg(long, value_delimiter = ',', default_value = "3000,500,slow-syncs")]
    profiles: Vec<Profile>,
    /// Key counts for the volume cases.
    #[arg(
        long, value_delimiter = ',', default_value = "200000", value_parser =
        clap::value_parser!(u64).range(1..)
    )]
    volume_keys: Vec<u64>,
    /// How long the volume cases run at each rate, in seconds.
    #[arg(long, default_value_t = 20)]
    volume_seconds: u64,
    /// Target rates for the volume cases, in updates per second. 0 means unthrottled.
    #[arg(long, value_delimiter = ',', default_value = "200,2000,0")]
    rates: Vec<u32>,
    /// Maximum number of concurrent updates in the volume cases.
    #[arg(long, default_value_t = 200)]
    in_flight: usize,
    /// What the volume cases write.
    #[arg(long, default_value = "random")]
    values: Values,
    /// The recording made by jepsen/bench/corpus/record.sh. If the file is missing, the cases with
    /// Kubernetes objects are skipped.
    #[arg(long, default_value = "target/corpus/events.bin")]
    corpus: PathBuf,
    /// Data size in MB for the large case (Kubernetes objects) and the repair case (random values).
    #[arg(long, default_value_t = 1_000)]
    large_megabytes: u64,
    /// Memory limit in MB for each Mainstay member in the large case.
    #[arg(long, default_value_t = 1_000)]
    large_memory_megabytes: u64,
    /// Number of members in the sizing case, 1 or 3. That case runs only with --only, and takes its
    /// sizes from the two flags above.
    #[arg(long, default_value_t = 1)]
    sizing_members: usize,
    /// Time limit for each step of the sizing case, in seconds.
    #[arg(long, default_value_t = 1800)]
    sizing_step_seconds: u64,
    /// Where the large case puts its new member if --directory has too little free space.
    #[arg(long)]
    spare_directory: Option<PathBuf>,
    /// Value size in bytes for the cases that do not choose their own.
    #[arg(long, default_value_t = 24)]
    value_bytes: usize,
    /// Run one short round with less data.
    #[arg(long)]
    quick: bool,
    /// Only run cases whose name contains this string.
    #[arg(long)]
    only: Option<String>,
    /// Skip cases whose name contains one of these strings.
    #[arg(long, value_delimiter = ',')]
    skip: Vec<String>,
    /// Where to create the data directories. Use the disk that you want to measure, not a tmpfs.
    #[arg(long, default_value = "target/bench")]
    directory: PathBuf,
}

/// A table row for a quantity where lower is better, such as a duration or a size.
struct CostRow {
    what: String,
    /// In the order of [`NAMES`].
    values: [f64; 2],
}

/// A table row with throughput, latency and CPU time for one case.
struct RateRow {
    case: String,
    /// In the order of [`NAMES`].
    cells: [ServerResult; 2],
}

/// One server's results for a case, accumulated over all rounds.
#[derive(Default)]
struct ServerResult {
    done: LoadResult,
    cpu: Duration,
}

impl ServerResult {
    fn add(&mut self, round: Self) {
        self.cpu += round.cpu;
        self.done.count += round.done.count;
        self.done.took += round.done.took;
        self.done.latencies.extend(round.done.latencies);
        self.done.latencies.sort_unstable();
    }

    fn cpu_micros_per_op(&self) -> f64 {
        self.cpu.as_secs_f64() * 1e6 / self.done.count.max(1) as f64
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    options.ports.install();
    harness::exit_code(harness::block_on(run(options)))
}

/// Runs the selected cases and prints the report, even if a case fails. Never returns `Ok(false)`:
/// the `bool` is only there for [`harness::exit_code`].
async fn run(mut options: Options) -> Result<bool> {
    if options.quick {
        options.seconds = 1;
        options.rounds = 1;
        options.list_keys = options.list_keys.min(20_000);
        options.list_objects = options.list_objects.min(5_000);
        options.store_keys = options.store_keys.min(100_000);
        options.neighbour_keys = options.neighbour_keys.min(100_000);
        options.disk_seconds = options.disk_seconds.min(5);
        options.pause_megabytes = options.pause_megabytes.min(100);
        options.large_megabytes = options.large_megabytes.min(100);
        options.volume_seconds = options.volume_seconds.min(2);
        options.volume_keys = vec![options.volume_keys[0].min(20_000)];
    }
    subject::set_value_bytes(options.value_bytes);
    std::fs::create_dir_all(&options.directory)?;
    let directory = tempfile::tempdir_in(&options.directory)?;
    let mut bench = Bench { corpus: None, rows: Vec::new(), notes: Vec::new(), options };
    bench.print_header();
    // On an interrupt, dropping the `all` future kills the servers that it has started.
    let outcome = tokio::select! {
        biased;
        () = harness::interrupted() => Err(anyhow::anyhow!("interrupted")),
        outcome = bench.all(directory.path()) => outcome,
    };
    bench.print_report();
    outcome?;
    Ok(true)
}

/// The name that `--only` and `--skip` match for the case in `store.rs`.
const STORE_CASE: &str = "memory and cold start";

struct Bench {
    options: Options,
    corpus: Option<Arc<Corpus>>,
    /// Result rows as `(table heading, row)`. Rows with the same heading are printed as one table.
    rows: Vec<(&'static str, String)>,
    notes: Vec<String>,
}

impl Bench {
    fn wants(&self, case: &str) -> bool {
        self.options.only.as_ref().is_none_or(|only| case.contains(only.as_str()))
            && !self.options.skip.iter().any(|skip| case.contains(skip.as_str()))
    }

    async fn all(&mut self, directory: &Path) -> Result<()> {
        self.production(directory).await?;
        self.replicas(directory).await?;
        self.neighbours(directory).await?;
        self.disks(directory).await?;
        let others = [
            PRODUCTION_CASE,
            REPLICA_CASE,
            STORE_CASE,
            NEIGHBOUR_CASE,
            DISK_CASE,
            VOLUME_CASE,
            SPACE_CASE,
            LARGE_CASE,
            PAUSE_CASE,
            LINK_CASE,
            REPAIR_CASE,
            SCRUB_CASE,
            SIZING_CASE,
            ARBITER_CASE,
        ];
        if !self.only_filter_mentions(&others) {
            let ours =
                Subject::single(&self.options.server, &directory.join("single-server")).await?;
            let theirs =
                Subject::single(&self.options.reference, &directory.join("single-reference"))
                    .await?;
            let both = [ours, theirs];
            self.puts(&both).await?;
            self.gets(&both).await?;
            self.lists(&both).await?;
            self.watchers(&both).await?;
            self.object_lists(&both).await?;
        }
        self.volumes(directory).await?;
        self.space(directory).await?;
        self.large(directory).await?;
        if self.wants(STORE_CASE) {
            self.store(directory).await?;
        }
        if self.wants(PAUSE_CASE) {
            self.pauses(directory).await?;
        }
        self.links(directory).await?;
        self.repairs(directory).await?;
        self.scrub(directory).await?;
        self.arbiter(directory).await?;
        self.sizing(directory).await?;
        let only = self.options.only.as_deref().unwrap_or_default();
        ensure!(!self.rows.is_empty(), "no case whose name contains {only:?} was measured");
        Ok(())
    }

    /// Returns `true` if the `--only` filter contains one of `words`. Callers use this to avoid
    /// starting or filling servers when the filter clearly selects other cases.
    fn only_filter_mentions(&self, words: &[&str]) -> bool {
        let only = self.options.only.as_deref();
        only.is_some_and(|only| words.iter().any(|word| only.contains(word)))
    }

    /// Measures one case on both servers in alternating order. `load` receives the index of the
    /// server in `both`.
    async fn measure<F>(
        &mut self,
        case: String,
        both: &[Subject; 2],
        load: impl Fn(usize) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<LoadResult>>,
    {
        if !self.wants(&case) {
            return Ok(());
        }
        let mut cells = [ServerResult::default(), ServerResult::default()];
        // Round 0 is an unrecorded warm-up. Without it, the server that goes first would be slowed
        // down by the startup work of both servers and of the client.
        for round in 0..=self.options.rounds {
            for turn in 0..2 {
                let who = (round + turn) % 2;
                let before = both[who].cpu();
                let done = load(who).await.with_context(|| format!("{case}, {}", NAMES[who]))?;
                if round > 0 {
                    cells[who].add(ServerResult { done, cpu: both[who].cpu() - before });
                }
                // Let this server finish its background writes, so that they don't slow down the
                // next measurement.
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
        }

        self.report(RateRow::HEADING, RateRow { case, cells }.row());
        Ok(())
    }

    /// Prints `row` as progress output, and keeps it for the final report.
    fn report(&mut self, heading: &'static str, row: String) {
        println!("{row}");
        self.rows.push((heading, row));
    }

    fn report_cost(&mut self, cost: CostRow) {
        self.report("| store | ours | etcd | × |\n|---|--:|--:|--:|", cost.row());
    }

    /// Returns the recorded Kubernetes objects, loading them on first use. If there is no
    /// recording, notes that `case` was skipped and returns `None`.
    fn corpus_for(&mut self, case: &str) -> Result<Option<Arc<Corpus>>> {
        let file = &self.options.corpus;
        if self.corpus.is_none() && file.exists() {
            self.corpus = Some(Arc::new(Corpus::read(file)?));
        }
        if self.corpus.is_none() {
            self.notes.push(format!(
                "SKIPPED: {case}, because {} is missing; jepsen/bench/corpus/record.sh records it",
                file.display()
            ));
        }
        Ok(self.corpus.clone())
    }

    fn print_header(&self) {
        let cores = std::thread::available_parallelism().map_or(0, usize::from);
        println!("server:    {}", self.options.server.display());
        println!("reference: {}", self.options.reference.display());
        println!("load average (1, 5, 15 min) at the start: {}", load_average());
        println!(
            "{cores} cores, shared by server and client; both sync to disk; {} s × {} rounds a \
             case, alternately",
            self.options.seconds, self.options.rounds
        );
    }

    fn print_report(&self) {
        let mut rest: Vec<_> = self.rows.iter().collect();
        while let Some(&(heading, _)) = rest.first() {
            println!("\n{heading}");
            rest.extract_if(.., |it| it.0 == *heading).for_each(|(_, row)| println!("{row}"));
        }
        println!(
            "\n× above 1: Mainstay is faster, smaller, or takes less CPU time for one operation."
        );
        println!("load average (1, 5, 15 min) at the end: {}", load_average());
        for note in &self.notes {
            println!("- {note}");
        }
    }
}

/// The order of the servers in every two-element array: `--server` first, then `--reference`.
const NAMES: [&str; 2] = ["Mainstay", "etcd"];

/// Returns the 1, 5 and 15 minute load averages, which reveal other activity on the machine.
fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace().take(3).collect::<Vec<_>>().join(", ")
}

impl CostRow {
    fn row(&self) -> String {
        let [ours, theirs] = self.values;
        format!("| {} | {ours:.1} | {theirs:.1} | **{:.2}** |", self.what, theirs / ours)
    }
}

impl RateRow {
    const HEADING: &'static str = "| case | rate ours | etcd | × | p50 µs ours | etcd | p99 µs \
                                   ours | etcd | server µs/op ours | etcd | × \
                                   |\n|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|";

    fn row(&self) -> String {
        let [ours, theirs] = &self.cells;
        format!(
            "| {} | {:.0} | {:.0} | **{:.2}** | {} | {} | {} | {} | {:.1} | {:.1} | **{:.2}** |",
            self.case,
            ours.done.rate(),
            theirs.done.rate(),
            ours.done.rate() / theirs.done.rate(),
            ours.done.percentile(0.5),
            theirs.done.percentile(0.5),
            ours.done.percentile(0.99),
            theirs.done.percentile(0.99),
            ours.cpu_micros_per_op(),
            theirs.cpu_micros_per_op(),
            theirs.cpu_micros_per_op() / ours.cpu_micros_per_op()
        )
    }
}
