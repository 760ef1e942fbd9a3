//! The benchmark: it measures Mainstay and an etcd on one machine, alternately, both with fsync.
//!
//! A *case* is one kind of load. It runs in several rounds. Each round measures both servers one
//! after the other, and begins with the other one each time. So a slow minute of the machine
//! affects both. The report has the rate over all rounds, the latencies of all responses, and the
//! server's CPU time per operation. That time comes from `/proc/<pid>/stat`, and includes all
//! threads and all members. Ratios above 1 are in Mainstay's favour.
//!
//! NB: The client runs on the same cores. With two cores, the rate shows what server *and* client
//! achieve together. The server's CPU time per operation also holds for other machines.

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
mod repairs;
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
use clap::Parser;
use corpus::Corpus;
use disks::DISK_CASE;
use large::LARGE_CASE;
use links::LINK_CASE;
use load::Done;
use neighbours::NEIGHBOUR_CASE;
use pauses::PAUSE_CASE;
use production::PRODUCTION_CASE;
use repairs::{REPAIR_CASE, SCRUB_CASE};
use space::SPACE_CASE;
use subject::Subject;
use volumes::{Profile, VOLUME_CASE, Values};
use watchers::REPLICA_CASE;

/// Measures Mainstay and etcd on one machine, alternately.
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
    /// Seconds for each measurement of a case.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// How often each case is measured on each server. An even number is fair.
    #[arg(long, default_value_t = 4)]
    rounds: usize,
    /// Keys for the lists.
    #[arg(long, default_value_t = 200_000)]
    list_keys: u64,
    /// Kubernetes objects for the lists.
    #[arg(long, default_value_t = 50_000)]
    list_objects: usize,
    /// Keys for memory and cold start.
    #[arg(long, default_value_t = 1_000_000)]
    store_keys: u64,
    /// Keys for the noisy neighbours.
    #[arg(long, default_value_t = 600_000)]
    neighbour_keys: u64,
    /// Seconds for which a member's disk is slow, or hangs.
    #[arg(long, default_value_t = 60)]
    disk_seconds: u64,
    /// Megabytes in the store for the pauses beside a backup and a defragmentation.
    #[arg(long, default_value_t = 1_000)]
    pause_megabytes: u64,
    /// The kinds of disks for the volume cases.
    #[arg(long, value_delimiter = ',', default_value = "3000,500,slow-syncs")]
    profiles: Vec<Profile>,
    /// The numbers of keys on a volume.
    #[arg(
        long, value_delimiter = ',', default_value = "200000", value_parser =
        clap::value_parser!(u64).range(1..)
    )]
    volume_keys: Vec<u64>,
    /// Seconds for each rate on a volume.
    #[arg(long, default_value_t = 20)]
    volume_seconds: u64,
    /// Updates per second on a volume. 0 means as many as possible.
    #[arg(long, value_delimiter = ',', default_value = "200,2000,0")]
    rates: Vec<u32>,
    /// The most updates in flight on a volume.
    #[arg(long, default_value_t = 200)]
    in_flight: usize,
    /// The values on a volume.
    #[arg(long, default_value = "random")]
    values: Values,
    /// The recording made by jepsen/bench/corpus/record.sh. If the file is missing, the cases with
    /// Kubernetes objects are skipped.
    #[arg(long, default_value = "target/corpus/events.bin")]
    corpus: PathBuf,
    /// Megabytes of objects in the large store, and of random values in the repaired one.
    #[arg(long, default_value_t = 1_000)]
    large_megabytes: u64,
    /// The memory limit of each Mainstay member with the large store.
    #[arg(long, default_value_t = 1_000)]
    large_memory_megabytes: u64,
    /// Where the new member of the large store goes if --directory has no room for it.
    #[arg(long)]
    spare_directory: Option<PathBuf>,
    /// Bytes of each value in the other cases.
    #[arg(long, default_value_t = 24)]
    value_bytes: usize,
    /// One short round with fewer keys.
    #[arg(long)]
    quick: bool,
    /// Only run cases whose name contains this string.
    #[arg(long)]
    only: Option<String>,
    /// Skip cases whose name contains one of these strings.
    #[arg(long, value_delimiter = ',')]
    skip: Vec<String>,
    /// Where to create the data directories. This should be on the disk to measure, not in memory.
    #[arg(long, default_value = "target/bench")]
    directory: PathBuf,
}

/// A measurement that is not a rate. Less is better.
struct Fact {
    what: String,
    /// Ours, then the reference's.
    values: [f64; 2],
}

/// One line of the table.
struct Line {
    case: String,
    /// Ours, then the reference's.
    cells: [Cell; 2],
}

#[derive(Default)]
struct Cell {
    done: Done,
    cpu: Duration,
}

impl Cell {
    fn add(&mut self, round: Self) {
        self.cpu += round.cpu;
        self.done.count += round.done.count;
        self.done.took += round.done.took;
        self.done.latencies.extend(round.done.latencies);
        self.done.latencies.sort_unstable();
    }

    fn cpu_each(&self) -> f64 {
        self.cpu.as_secs_f64() * 1e6 / self.done.count.max(1) as f64
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    options.ports.install();
    harness::exit_code(harness::block_on(run(options)))
}

/// Runs the benchmark. Returns true unless something failed.
async fn run(mut options: Options) -> Result<bool> {
    if options.quick {
        (options.seconds, options.rounds) = (1, 1);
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
    bench.heading();
    // The end of the cases also ends their servers.
    let outcome = tokio::select! {
        biased;
        () = harness::interrupted() => Err(anyhow::anyhow!("interrupted")),
        outcome = bench.all(directory.path()) => outcome,
    };
    bench.table();
    outcome?;
    Ok(true)
}

/// The name of the cases about a store with many keys, for `--only`.
const STORE_CASE: &str = "memory and cold start";

struct Bench {
    options: Options,

    corpus: Option<Arc<Corpus>>,
    /// The results, each with the heading of its table.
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
        ];
        if !self.is_only_of(&others) {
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
        let only = self.options.only.as_deref().unwrap_or_default();
        ensure!(!self.rows.is_empty(), "no case whose name contains {only:?} was measured");
        Ok(())
    }

    /// Returns whether any selected case has one of these words in its name. So no server starts
    /// without need.
    fn is_only_of(&self, words: &[&str]) -> bool {
        let only = self.options.only.as_deref();
        only.is_some_and(|only| words.iter().any(|word| only.contains(word)))
    }

    /// Measures one case on both servers, alternately.
    async fn measure<F>(
        &mut self,
        case: String,
        both: &[Subject; 2],
        load: impl Fn(usize) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<Done>>,
    {
        if !self.wants(&case) {
            return Ok(());
        }
        let mut cells = [Cell::default(), Cell::default()];
        // The first round is a warm-up. Without it, the server that goes first would pay for
        // the start-up work of both, and for that of the client.
        for round in 0..=self.options.rounds {
            for turn in 0..2 {
                let who = (round + turn) % 2;
                let before = both[who].cpu();
                let done = load(who).await.with_context(|| format!("{case}, {}", NAMES[who]))?;
                if round > 0 {
                    cells[who].add(Cell { done, cpu: both[who].cpu() - before });
                }
                // Waits, because the first server may still have data to write. That must not slow
                // down the second one.
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
        }

        self.report(Line::HEADING, Line { case, cells }.row());
        Ok(())
    }

    /// Prints a result, and keeps it for its table.
    fn report(&mut self, heading: &'static str, row: String) {
        println!("{row}");
        self.rows.push((heading, row));
    }

    fn fact(&mut self, fact: Fact) {
        self.report("| store | ours | etcd | × |\n|---|--:|--:|--:|", fact.row());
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

    fn heading(&self) {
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

    fn table(&self) {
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

const NAMES: [&str; 2] = ["Mainstay", "etcd"];

/// Returns how busy the machine is, including other programs.
fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace().take(3).collect::<Vec<_>>().join(", ")
}

impl Fact {
    fn row(&self) -> String {
        let [ours, theirs] = self.values;
        format!("| {} | {ours:.1} | {theirs:.1} | **{:.2}** |", self.what, theirs / ours)
    }
}

impl Line {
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
            ours.cpu_each(),
            theirs.cpu_each(),
            theirs.cpu_each() / ours.cpu_each()
        )
    }
}
