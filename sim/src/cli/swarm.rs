//! Runs many seeds in parallel (a *campaign*) and aggregates their statistics, for `sim swarm`,
//! `sim faults`, `sim buggify` and `sim report`. Ctrl-C lets the running seeds finish.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use sim::careless::Ending;
use sim::plan::{Fault, FaultLevel, Plan};
use sim::raft_sim;
use sim::run::{self, Report};

#[derive(Args)]
pub(crate) struct Swarm {
    /// Run for this many seconds. Raft seeds get a tenth of the time, and whole-server seeds the
    /// rest.
    #[arg(long, conflicts_with_all = ["seeds", "raft_seeds"])]
    seconds: Option<u64>,
    /// The number of whole-server seeds.
    #[arg(long)]
    seeds: Option<u64>,
    /// The number of Raft seeds.
    #[arg(long)]
    raft_seeds: Option<u64>,
    /// The first seed. The default is derived from the current time, so that each invocation runs
    /// new seeds.
    #[arg(long)]
    from: Option<u64>,
    /// The number of threads.
    #[arg(long, default_value_t = 2)]
    threads: u64,
    /// Continue after a seed fails.
    #[arg(long)]
    keep_going: bool,
    /// Skip the whole-server seeds that don't use mTLS (one in sixteen does).
    #[arg(long)]
    mtls: bool,
    /// Give every whole-server seed a plan with resource limits and abusive clients, instead of one
    /// in fifty.
    #[arg(long, conflicts_with = "mtls")]
    limits: bool,
    /// Give every whole-server seed a careless operator, instead of one in four.
    #[arg(long, conflicts_with_all = ["mtls", "limits"])]
    careless: bool,
}

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

extern "C" fn on_interrupt(_: libc::c_int) {
    INTERRUPTED.store(true, Ordering::SeqCst);
}

#[derive(Default)]
struct Totals {
    seeds: u64,
    /// How many of `seeds` used mTLS.
    mtls: u64,
    /// Seeds that were skipped because of `--mtls`.
    skipped: u64,
    raft_seeds: u64,
    simulated: Duration,
    raft_simulated: Duration,
    operations: u64,
    packets: u64,
    faults: BTreeMap<&'static str, FaultTotals>,
    failed: Vec<u64>,
    raft_failed: Vec<u64>,
    /// Seeds whose history the checker gave up on. They don't count as passed.
    undecided: Vec<u64>,
    /// Wall time from the start of the campaign until the last Raft seed finished.
    raft_took: Duration,
    mix: BTreeMap<&'static str, OperationTotals>,
    sites: BTreeMap<&'static str, SiteTotals>,
    work: Vec<Work>,
    /// How many seeds with a careless operator have ended in each way.
    endings: BTreeMap<Ending, u64>,
}

#[derive(Clone, Copy, Default)]
struct FaultTotals {
    /// Seeds in which the fault took effect at least once.
    seeds: u64,
    times: u64,
}

#[derive(Default)]
struct OperationTotals {
    sent: u64,
    completed: u64,
}

/// The counts for one `buggify!` site.
#[derive(Clone, Copy, Default)]
struct SiteTotals {
    reached: u64,
    fired: u64,
    seeds_reached: u64,
    seeds_fired: u64,
}

/// How much work the cluster got done in one seed.
struct Work {
    fault_level: Option<FaultLevel>,
    sent: u64,
    completed: u64,
    events: u64,
    terms: u64,
    faults: u64,
}

impl Totals {
    fn all_held(&self) -> bool {
        self.failed.is_empty() && self.raft_failed.is_empty() && self.undecided.is_empty()
    }

    fn add(&mut self, report: &Report) {
        self.seeds += 1;
        if let Some(ending) = report.ending {
            *self.endings.entry(ending).or_default() += 1;
        }
        self.mtls += u64::from(report.mtls);
        self.simulated += report.simulated;
        self.operations += report.score.sent;
        self.packets += report.network.packets;
        for (kind, (sent, completed)) in &report.score.mix {
            let totals = self.mix.entry(kind).or_default();
            totals.sent += sent;
            totals.completed += completed;
        }
        for (site, passes) in &report.buggified {
            let totals = self.sites.entry(site).or_default();
            totals.reached += passes.reached;
            totals.fired += passes.fired;
            totals.seeds_reached += u64::from(passes.reached > 0);
            totals.seeds_fired += u64::from(passes.fired > 0);
        }
        self.work.push(Work {
            fault_level: report.fault_level,
            sent: report.score.sent,
            completed: report.score.completed,
            events: report.events as u64,
            terms: report.terms as u64,
            faults: report.fired.values().sum(),
        });
        let injections = report.fired.iter().map(|(fault, times)| (fault.name(), *times));
        for (name, times) in injections.chain(report.ambient.iter().copied()) {
            let totals = self.faults.entry(name).or_default();
            totals.seeds += u64::from(times > 0);
            totals.times += times;
        }
    }
}

struct Campaign {
    totals: Mutex<Totals>,
    next: AtomicU64,
    next_raft_seed: AtomicU64,
    began: Instant,
    stop: AtomicBool,
    keep_going: bool,
    mtls_only: bool,
    limits_only: bool,
    careless_only: bool,
    from: u64,
}

impl Campaign {
    fn new(from: u64, keep_going: bool) -> Self {
        Self {
            totals: Mutex::default(),
            next: AtomicU64::new(0),
            next_raft_seed: AtomicU64::new(0),
            began: wall_now(),
            stop: AtomicBool::new(false),
            keep_going,
            mtls_only: false,
            limits_only: false,
            careless_only: false,
            from,
        }
    }

    fn stopped(&self) -> bool {
        INTERRUPTED.load(Ordering::SeqCst) || self.stop.load(Ordering::SeqCst)
    }

    fn has_limits(&self, seed: u64) -> bool {
        self.limits_only || (seed % 50 == 49 && !self.careless_only)
    }

    fn whole_server(&self, seed: u64) {
        let plan = if self.careless_only {
            Plan::careless(seed, operator::draw_with_recoveries(seed))
        } else if self.has_limits(seed) {
            Plan::draw_with_limits(seed)
        } else {
            Plan::draw(seed)
        };
        if self.mtls_only && !plan.mtls {
            self.totals.lock().expect("not poisoned").skipped += 1;
            return;
        }
        let result = run::run_plan(plan, &run::Options::default());
        let mut totals = self.totals.lock().expect("not poisoned");
        match result {
            Ok(report) => totals.add(&report),
            Err(failure) if failure.proven().is_none() => {
                totals.add(&failure.report);
                totals.undecided.push(seed);
            }
            Err(failure) => {
                totals.add(&failure.report);
                totals.failed.push(seed);
                drop(totals);
                println!("\n{failure}\n");
                self.stop.fetch_or(!self.keep_going, Ordering::SeqCst);
            }
        }
    }

    fn raft_sim(&self, seed: u64) {
        let result = raft_sim::run(seed, &raft_sim::Options::default());
        let mut totals = self.totals.lock().expect("not poisoned");
        totals.raft_seeds += 1;
        totals.raft_took = self.began.elapsed();
        match result {
            Ok(report) => totals.raft_simulated += Duration::from_micros(report.simulated),
            Err(violation) => {
                totals.raft_failed.push(seed);
                drop(totals);
                println!("\n{violation}\n");
                self.stop.fetch_or(!self.keep_going, Ordering::SeqCst);
            }
        }
    }

    fn progress_line(&self, total: Option<u64>) -> String {
        let totals = self.totals.lock().expect("not poisoned");
        let seconds = self.began.elapsed().as_secs_f64().max(0.001);
        let hours = |d: Duration| d.as_secs_f64() / 3600.0;
        let mut text = format!(
            "{:.0} s: {} whole-server seeds ({} over mTLS, {:.1}/s, {:.1} simulated hours, {:.2} \
             h a minute), {} Raft seeds ({:.1} h), {} operations, {} packets",
            seconds,
            totals.seeds,
            totals.mtls,
            totals.seeds as f64 / seconds,
            hours(totals.simulated),
            hours(totals.simulated) / seconds * 60.0,
            totals.raft_seeds,
            hours(totals.raft_simulated),
            totals.operations,
            totals.packets,
        );
        // Leave the Raft seeds out of the estimate: they run first, and are far cheaper.
        let done = totals.seeds + totals.skipped;
        if let Some(total) = total.filter(|total| done > 0 && done < *total) {
            let left =
                (seconds - totals.raft_took.as_secs_f64()) / done as f64 * (total - done) as f64;
            text.push_str(&format!(", about {left:.0} s to go"));
        }
        for (kind, failed) in [("", &totals.failed), (" Raft", &totals.raft_failed)] {
            if !failed.is_empty() {
                text.push_str(&format!(", FAILED{kind} {failed:?}"));
            }
        }
        text
    }
}

/// Reads the real clock, which is fine for timing a campaign but must never influence a run.
pub(super) fn wall_now() -> Instant {
    Instant::now()
}

fn default_from() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |d| d.as_secs()) * 1_000_000
}

/// Runs `sim swarm`, and returns `true` if all seeds passed.
pub(crate) fn run(args: &Swarm) -> bool {
    let from = args.from.unwrap_or_else(default_from);
    let mut campaign = Campaign::new(from, args.keep_going);
    campaign.mtls_only = args.mtls;
    campaign.limits_only = args.limits;
    campaign.careless_only = args.careless;
    let (seeds, raft_seeds) = match (args.seeds, args.raft_seeds) {
        (None, None) if args.seconds.is_some() => (u64::MAX, u64::MAX),
        (None, None) => (100, 1_000),
        (seeds, raft_seeds) => (seeds.unwrap_or(0), raft_seeds.unwrap_or(0)),
    };
    let limit = args.seconds.map(Duration::from_secs);
    supervise(&campaign, args.threads, seeds, raft_seeds, limit);
    println!("\n{}", campaign.progress_line(None));
    let totals = campaign.totals.lock().expect("not poisoned");
    let held = totals.seeds - (totals.failed.len() + totals.undecided.len()) as u64;
    println!("{held} whole-server seeds held; undecided: {:?}", totals.undecided);
    let careless = totals.endings.values().sum();
    for (ending, seeds) in &totals.endings {
        let share = percent(*seeds, careless);
        println!("{seeds} with a careless operator ({share:.1} %) ended {ending}");
    }
    for seed in totals.failed.iter().chain(&totals.undecided) {
        let limits = if campaign.has_limits(*seed) { " --limits" } else { "" };
        let careless = if args.careless { " --careless" } else { "" };
        println!("failed; replay: cargo run --bin sim -- run{limits}{careless} --seed {seed}");
    }
    for seed in &totals.raft_failed {
        println!("failed; replay: cargo run --bin sim -- raft-sim --seed {seed}");
    }
    totals.all_held()
}

/// Runs the worker threads and prints progress, until the seeds are done, `limit` has elapsed, or
/// the campaign is stopped.
fn supervise(
    campaign: &Campaign,
    threads: u64,
    seeds: u64,
    raft_seeds: u64,
    limit: Option<Duration>,
) {
    // SAFETY: the handler only stores to an atomic, which is async-signal-safe.
    #[allow(unsafe_code)]
    unsafe {
        libc::signal(libc::SIGINT, on_interrupt as *const () as libc::sighandler_t);
    }
    let from = campaign.from;
    println!("starting at seed {from}; Ctrl-C stops after the running seeds have finished");
    let is_terminal = std::io::stderr().is_terminal();
    let total = limit.is_none().then_some(seeds);
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(|| work(campaign, seeds, raft_seeds, limit));
        }
        let pause = Duration::from_secs(if is_terminal { 1 } else { 30 });
        let mut last_progress = wall_now();
        while !campaign.stopped() && !is_finished(campaign, seeds, raft_seeds, limit) {
            std::thread::sleep(Duration::from_millis(100));
            if last_progress.elapsed() >= pause {
                last_progress = wall_now();
                let end = if is_terminal { "\r" } else { "\n" };
                eprint!("{}{end}", campaign.progress_line(total));
            }
        }
    });
    if INTERRUPTED.load(Ordering::SeqCst) {
        let totals = campaign.totals.lock().expect("not poisoned");
        println!(
            "interrupted after {} whole-server and {} Raft seeds, starting at {from}",
            totals.seeds, totals.raft_seeds
        );
    }
}

fn is_finished(campaign: &Campaign, seeds: u64, raft_seeds: u64, limit: Option<Duration>) -> bool {
    let totals = campaign.totals.lock().expect("not poisoned");
    limit.is_some_and(|limit| campaign.began.elapsed() >= limit)
        || (totals.seeds + totals.skipped >= seeds && totals.raft_seeds >= raft_seeds)
}

fn work(campaign: &Campaign, seeds: u64, raft_seeds: u64, limit: Option<Duration>) {
    let done = |limit: Option<Duration>, share: u32| {
        campaign.stopped()
            || limit.is_some_and(|limit| campaign.began.elapsed() >= limit / 10 * share)
    };
    while !done(limit, 1) {
        let n = campaign.next_raft_seed.fetch_add(1, Ordering::SeqCst);
        if n >= raft_seeds {
            break;
        }
        campaign.raft_sim(campaign.from.wrapping_add(n));
    }
    while !done(limit, 10) {
        let n = campaign.next.fetch_add(1, Ordering::SeqCst);
        if n >= seeds {
            break;
        }
        campaign.whole_server(campaign.from.wrapping_add(n));
    }
}

fn percent(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64 * 100.0
}

/// Runs `sim buggify`, which also fails if some `buggify!` site never fired.
pub(crate) fn buggify(from: u64, seeds: u64) -> bool {
    let campaign = Campaign::new(from, true);
    supervise(&campaign, 2, seeds, 0, None);
    let totals = campaign.totals.lock().expect("not poisoned");
    let all = print_sites(&totals);
    println!("{}", summary(&campaign, &totals));
    totals.all_held() && all
}

/// Prints how many times each `buggify!` site was reached and fired. Returns `true` if every site
/// fired at least once.
fn print_sites(totals: &Totals) -> bool {
    println!("{:<34} {:>10} {:>8} {:>10} {:>8}", "site", "reached", "seeds", "taken", "seeds");
    let mut untaken = Vec::new();
    for site in sim::runtime::buggify::SITES {
        let SiteTotals { reached, fired, seeds_reached, seeds_fired } =
            totals.sites.get(site).copied().unwrap_or_default();
        println!("{site:<34} {reached:>10} {seeds_reached:>8} {fired:>10} {seeds_fired:>8}");
        if fired == 0 {
            untaken.push(*site);
        }
    }
    println!(
        "{} sites in {} seeds, {} never taken {untaken:?}",
        sim::runtime::buggify::SITES.len(),
        totals.seeds,
        untaken.len()
    );
    untaken.is_empty()
}

fn summary(campaign: &Campaign, totals: &Totals) -> String {
    format!(
        "{} seeds, {} over mTLS, {} undecided, {} failed; {:.1} simulated minutes in \
         {:.0} s",
        totals.seeds,
        totals.mtls,
        totals.undecided.len(),
        totals.failed.len(),
        totals.simulated.as_secs_f64() / 60.0,
        campaign.began.elapsed().as_secs_f64(),
    )
}

/// Runs `sim faults`.
pub(crate) fn faults(from: u64, seeds: u64) -> bool {
    let campaign = Campaign::new(from, true);
    supervise(&campaign, 2, seeds, 0, None);
    let totals = campaign.totals.lock().expect("not poisoned");
    print_faults(&totals);
    println!("{}", summary(&campaign, &totals));
    totals.all_held()
}

/// Runs `sim report`.
pub(crate) fn report(from: u64, seeds: u64, raft_seeds: u64) -> bool {
    let campaign = Campaign::new(from, true);
    supervise(&campaign, 2, seeds, raft_seeds, None);
    println!("\n{}\n", campaign.progress_line(None));
    let totals = campaign.totals.lock().expect("not poisoned");
    print_faults(&totals);
    println!();
    let all = print_sites(&totals);
    let mut places = std::collections::BTreeMap::new();
    for check in sim::invariants::catalogue::CHECKS {
        *places.entry(check.level).or_insert(0) += 1;
    }
    println!("\nchecks by level (`sim invariants` lists them): {places:?}");
    println!("{}", summary(&campaign, &totals));
    totals.all_held() && all
}

fn print_faults(totals: &Totals) {
    println!("{:<20} {:>8} {:>8} {:>8}", "fault", "times", "seeds", "share");
    let injections = Fault::ALL.iter().map(|fault| fault.name());
    let ambient =
        totals.faults.keys().copied().filter(|name| injections.clone().all(|s| s != *name));
    for name in injections.clone().chain(ambient) {
        let FaultTotals { seeds, times } = totals.faults.get(name).copied().unwrap_or_default();
        println!("{name:<20} {times:>8} {seeds:>8} {:>7.1}%", percent(seeds, totals.seeds));
    }
    println!("\n{:<20} {:>8} {:>8} {:>8}", "operation", "sent", "completed", "share");
    for (kind, OperationTotals { sent, completed }) in &totals.mix {
        println!("{kind:<20} {sent:>8} {completed:>8} {:>7.1}%", percent(*completed, *sent));
    }
    println!("\nper seed (10th percentile / median / 90th percentile):");
    let header = ["level", "seeds", "completed", "share of sent", "events", "terms", "faults"];
    let [fault_level, seeds, rest @ ..] = header;
    print!("{fault_level:<8} {seeds:>6}");
    rest.iter().for_each(|name| print!(" {name:>17}"));
    println!();
    for fault_level in
        [None, Some(FaultLevel::Calm), Some(FaultLevel::Fair), Some(FaultLevel::Brutal)]
    {
        let of: Vec<&Work> = totals
            .work
            .iter()
            .filter(|work| fault_level.is_none() || work.fault_level == fault_level)
            .collect();
        print!("{:<8} {:>6}", fault_level.map_or("all", FaultLevel::name), of.len());
        let columns: [fn(&Work) -> u64; 5] = [
            |work| work.completed,
            |work| work.completed * 100 / work.sent.max(1),
            |work| work.events,
            |work| work.terms,
            |work| work.faults,
        ];
        for column in columns {
            let mut values: Vec<u64> = of.iter().map(|work| column(work)).collect();
            values.sort_unstable();
            let at = |rank| values.get(values.len() * rank / 100).copied().unwrap_or(0);
            print!(" {:>17}", format!("{} / {} / {}", at(10), at(50), at(90)));
        }
        println!();
    }
}
