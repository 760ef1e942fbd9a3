//! Runs many seeds on two threads, reports progress, and ends in an orderly way at Ctrl-C.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use sim::plan::{Fault, FaultLevel, Plan};
use sim::raft_sim;
use sim::run::{self, Report};

/// The options of `sim swarm`.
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
    /// The first seed; by default the time of day, so that each campaign runs new seeds.
    #[arg(long)]
    from: Option<u64>,
    /// The number of threads.
    #[arg(long, default_value_t = 2)]
    threads: u64,
    /// Go on after a failed seed.
    #[arg(long)]
    keep_going: bool,
    /// Only run whole-server seeds whose members use TLS: one in sixteen.
    #[arg(long)]
    mtls: bool,
    /// Give every whole-server seed a plan with limits and abusive clients. Otherwise, one in fifty
    /// has such a plan.
    #[arg(long, conflicts_with = "mtls")]
    limits: bool,
}

static STOP: AtomicBool = AtomicBool::new(false);

extern "C" fn on_interrupt(_: libc::c_int) {
    STOP.store(true, Ordering::SeqCst);
}

#[derive(Default)]
struct Sums {
    seeds: u64,
    /// How many of them have members that use TLS.
    mtls: u64,
    passed_over: u64,
    raft_seeds: u64,
    simulated: Duration,
    raft_simulated: Duration,
    operations: u64,
    packets: u64,
    faults: BTreeMap<&'static str, (u64, u64)>,
    failed: Vec<u64>,
    raft_failed: Vec<u64>,
    /// The seeds whose histories the checker could not decide. They do not count as held.
    undecided: Vec<u64>,
    /// When the last Raft seed ended, counted from the start of the campaign.
    raft_took: Duration,
    mix: BTreeMap<&'static str, (u64, u64)>,
    sites: BTreeMap<&'static str, SiteSums>,
    work: Vec<Work>,
}

/// The counts of a rare code path over all seeds.
#[derive(Clone, Copy, Default)]
struct SiteSums {
    reached: u64,
    fired: u64,
    seeds_reached: u64,
    seeds_fired: u64,
}

/// How much work a seed did.
struct Work {
    fault_level: Option<FaultLevel>,
    sent: u64,
    completed: u64,
    events: u64,
    terms: u64,
    faults: u64,
}

impl Sums {
    fn all_held(&self) -> bool {
        self.failed.is_empty() && self.raft_failed.is_empty() && self.undecided.is_empty()
    }

    fn take(&mut self, report: &Report) {
        self.seeds += 1;
        self.mtls += u64::from(report.mtls);
        self.simulated += report.simulated;
        self.operations += report.score.sent;
        self.packets += report.network.packets;
        for (kind, (sent, completed)) in &report.score.mix {
            let sums = self.mix.entry(kind).or_default();
            *sums = (sums.0 + sent, sums.1 + completed);
        }
        for (site, passes) in &report.buggified {
            let sums = self.sites.entry(site).or_default();
            sums.reached += passes.reached;
            sums.fired += passes.fired;
            sums.seeds_reached += u64::from(passes.reached > 0);
            sums.seeds_fired += u64::from(passes.fired > 0);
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
            let (seeds, sum) = self.faults.entry(name).or_default();
            *seeds += u64::from(times > 0);
            *sum += times;
        }
    }
}

struct Campaign {
    sums: Mutex<Sums>,
    next: AtomicU64,
    next_raft_seed: AtomicU64,
    began: Instant,
    stop: AtomicBool,
    keep_going: bool,
    mtls_only: bool,
    limits_only: bool,
    from: u64,
}

impl Campaign {
    fn new(from: u64, keep_going: bool) -> Self {
        Self {
            sums: Mutex::default(),
            next: AtomicU64::new(0),
            next_raft_seed: AtomicU64::new(0),
            began: wall_now(),
            stop: AtomicBool::new(false),
            keep_going,
            mtls_only: false,
            limits_only: false,
            from,
        }
    }

    fn stopped(&self) -> bool {
        STOP.load(Ordering::SeqCst) || self.stop.load(Ordering::SeqCst)
    }

    fn has_limits(&self, seed: u64) -> bool {
        self.limits_only || seed % 50 == 49
    }

    fn whole_server(&self, seed: u64) {
        let plan =
            if self.has_limits(seed) { Plan::draw_with_limits(seed) } else { Plan::draw(seed) };
        if self.mtls_only && !plan.mtls {
            self.sums.lock().expect("nobody panics while counting").passed_over += 1;
            return;
        }
        let result = run::run_plan(plan, &run::Options::default());
        let mut sums = self.sums.lock().expect("nobody panics while counting");
        match result {
            Ok(report) => sums.take(&report),
            Err(failure) if failure.proven().is_none() => {
                sums.take(&failure.report);
                sums.undecided.push(seed);
            }
            Err(failure) => {
                sums.take(&failure.report);
                sums.failed.push(seed);
                drop(sums);
                println!("\n{failure}\n");
                self.stop.fetch_or(!self.keep_going, Ordering::SeqCst);
            }
        }
    }

    fn raft_sim(&self, seed: u64) {
        let result = raft_sim::run(seed, &raft_sim::Options::default());
        let mut sums = self.sums.lock().expect("nobody panics while counting");
        sums.raft_seeds += 1;
        sums.raft_took = self.began.elapsed();
        match result {
            Ok(report) => sums.raft_simulated += Duration::from_micros(report.simulated),
            Err(violation) => {
                sums.raft_failed.push(seed);
                drop(sums);
                println!("\n{violation}\n");
                self.stop.fetch_or(!self.keep_going, Ordering::SeqCst);
            }
        }
    }

    fn line(&self, total: Option<u64>) -> String {
        let sums = self.sums.lock().expect("nobody panics while counting");
        let seconds = self.began.elapsed().as_secs_f64().max(0.001);
        let hours = |d: Duration| d.as_secs_f64() / 3600.0;
        let mut text = format!(
            "{:.0} s: {} whole-server seeds ({} over mTLS, {:.1}/s, {:.1} simulated hours, {:.2} \
             h a minute), {} Raft seeds ({:.1} h), {} operations, {} packets",
            seconds,
            sums.seeds,
            sums.mtls,
            sums.seeds as f64 / seconds,
            hours(sums.simulated),
            hours(sums.simulated) / seconds * 60.0,
            sums.raft_seeds,
            hours(sums.raft_simulated),
            sums.operations,
            sums.packets,
        );
        // The Raft seeds run first, and are far too cheap to tell anything about the others.
        let done = sums.seeds + sums.passed_over;
        if let Some(total) = total.filter(|total| done > 0 && done < *total) {
            let left =
                (seconds - sums.raft_took.as_secs_f64()) / done as f64 * (total - done) as f64;
            text.push_str(&format!(", about {left:.0} s to go"));
        }
        for (kind, failed) in [("", &sums.failed), (" Raft", &sums.raft_failed)] {
            if !failed.is_empty() {
                text.push_str(&format!(", FAILED{kind} {failed:?}"));
            }
        }
        text
    }
}

/// Reads the machine's clock. Only campaigns are timed in real time, not runs.
pub(super) fn wall_now() -> Instant {
    Instant::now()
}

fn default_from() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |d| d.as_secs()) * 1_000_000
}

/// Runs a campaign, and returns whether all seeds held.
pub(crate) fn run(args: &Swarm) -> bool {
    let from = args.from.unwrap_or_else(default_from);
    let mut campaign = Campaign::new(from, args.keep_going);
    (campaign.mtls_only, campaign.limits_only) = (args.mtls, args.limits);
    let (seeds, raft_seeds) = match (args.seeds, args.raft_seeds) {
        (None, None) if args.seconds.is_some() => (u64::MAX, u64::MAX),
        (None, None) => (100, 1_000),
        (seeds, raft_seeds) => (seeds.unwrap_or(0), raft_seeds.unwrap_or(0)),
    };
    let limit = args.seconds.map(Duration::from_secs);
    supervise(&campaign, args.threads, seeds, raft_seeds, limit);
    println!("\n{}", campaign.line(None));
    let sums = campaign.sums.lock().expect("nobody panics while counting");
    let held = sums.seeds - (sums.failed.len() + sums.undecided.len()) as u64;
    println!("{held} whole-server seeds held; undecided: {:?}", sums.undecided);
    for seed in sums.failed.iter().chain(&sums.undecided) {
        let limits = if campaign.has_limits(*seed) { " --limits" } else { "" };
        println!("failed; replay: cargo run --bin sim -- run{limits} --seed {seed}");
    }
    for seed in &sums.raft_failed {
        println!("failed; replay: cargo run --bin sim -- raft-sim --seed {seed}");
    }
    sums.all_held()
}

/// Runs a campaign until it is finished or Ctrl-C, and reports its progress.
fn supervise(
    campaign: &Campaign,
    threads: u64,
    seeds: u64,
    raft_seeds: u64,
    limit: Option<Duration>,
) {
    // SAFETY: the handler does nothing but store into an atomic.
    #[allow(unsafe_code)]
    unsafe {
        libc::signal(libc::SIGINT, on_interrupt as *const () as libc::sighandler_t);
    }
    let from = campaign.from;
    println!("seeds from {from} on; Ctrl-C ends the campaign after the seeds that are running");
    let live = std::io::stderr().is_terminal();
    let total = limit.is_none().then_some(seeds);
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(|| work(campaign, seeds, raft_seeds, limit));
        }
        let pause = Duration::from_secs(if live { 1 } else { 30 });
        let mut told = wall_now();
        while !campaign.stopped() && !over(campaign, seeds, raft_seeds, limit) {
            std::thread::sleep(Duration::from_millis(100));
            if told.elapsed() >= pause {
                told = wall_now();
                let end = if live { "\r" } else { "\n" };
                eprint!("{}{end}", campaign.line(total));
            }
        }
    });
    if STOP.load(Ordering::SeqCst) {
        let sums = campaign.sums.lock().expect("nobody panics while counting");
        println!(
            "interrupted after {} whole-server and {} Raft seeds, from {from} on",
            sums.seeds, sums.raft_seeds
        );
    }
}

fn over(campaign: &Campaign, seeds: u64, raft_seeds: u64, limit: Option<Duration>) -> bool {
    let sums = campaign.sums.lock().expect("nobody panics while counting");
    limit.is_some_and(|limit| campaign.began.elapsed() >= limit)
        || (sums.seeds + sums.passed_over >= seeds && sums.raft_seeds >= raft_seeds)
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

fn share(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64 * 100.0
}

/// Runs seeds, and prints how often they passed and took each rare code path. Fails if one was
/// never taken.
pub(crate) fn buggify(from: u64, seeds: u64) -> bool {
    let campaign = Campaign::new(from, true);
    supervise(&campaign, 2, seeds, 0, None);
    let sums = campaign.sums.lock().expect("nobody panics while counting");
    let all = print_sites(&sums);
    println!("{}", campaign_end(&campaign, &sums));
    sums.all_held() && all
}

/// Prints how often each rare code path was passed and taken. Returns whether all were.
fn print_sites(sums: &Sums) -> bool {
    println!("{:<34} {:>10} {:>8} {:>10} {:>8}", "site", "passed", "seeds", "taken", "seeds");
    let mut untaken = Vec::new();
    for site in sim::runtime::buggify::SITES {
        let SiteSums { reached, fired, seeds_reached, seeds_fired } =
            sums.sites.get(site).copied().unwrap_or_default();
        println!("{site:<34} {reached:>10} {seeds_reached:>8} {fired:>10} {seeds_fired:>8}");
        if fired == 0 {
            untaken.push(*site);
        }
    }
    println!(
        "{} sites in {} seeds, {} never taken {untaken:?}",
        sim::runtime::buggify::SITES.len(),
        sums.seeds,
        untaken.len()
    );
    untaken.is_empty()
}

fn campaign_end(campaign: &Campaign, sums: &Sums) -> String {
    format!(
        "{} seeds, {} over mTLS, {} with open questions, {} failed; {:.1} simulated minutes in \
         {:.0} s",
        sums.seeds,
        sums.mtls,
        sums.undecided.len(),
        sums.failed.len(),
        sums.simulated.as_secs_f64() / 60.0,
        campaign.began.elapsed().as_secs_f64(),
    )
}

/// Runs seeds, and prints how often each fault took effect and how much work the cluster did
/// meanwhile.
pub(crate) fn faults(from: u64, seeds: u64) -> bool {
    let campaign = Campaign::new(from, true);
    supervise(&campaign, 2, seeds, 0, None);
    let sums = campaign.sums.lock().expect("nobody panics while counting");
    print_faults(&sums);
    println!("{}", campaign_end(&campaign, &sums));
    sums.all_held()
}

/// Runs seeds of both levels once, and prints all statistics.
pub(crate) fn report(from: u64, seeds: u64, raft_seeds: u64) -> bool {
    let campaign = Campaign::new(from, true);
    supervise(&campaign, 2, seeds, raft_seeds, None);
    println!("\n{}\n", campaign.line(None));
    let sums = campaign.sums.lock().expect("nobody panics while counting");
    print_faults(&sums);
    println!();
    let all = print_sites(&sums);
    let mut places = std::collections::BTreeMap::new();
    for check in sim::invariants::catalogue::CHECKS {
        *places.entry(check.level).or_insert(0) += 1;
    }
    println!("\nchecks by place (`sim invariants` lists them): {places:?}");
    println!("{}", campaign_end(&campaign, &sums));
    sums.all_held() && all
}

fn print_faults(sums: &Sums) {
    println!("{:<20} {:>8} {:>8} {:>8}", "fault", "times", "seeds", "share");
    let injections = Fault::ALL.iter().map(|fault| fault.name());
    let ambient = sums.faults.keys().copied().filter(|name| injections.clone().all(|s| s != *name));
    for name in injections.clone().chain(ambient) {
        let (with, times) = sums.faults.get(name).copied().unwrap_or_default();
        println!("{name:<20} {times:>8} {with:>8} {:>7.1}%", share(with, sums.seeds));
    }
    println!("\n{:<20} {:>8} {:>8} {:>8}", "operation", "sent", "completed", "share");
    for (kind, (sent, completed)) in &sums.mix {
        println!("{kind:<20} {sent:>8} {completed:>8} {:>7.1}%", share(*completed, *sent));
    }
    println!("\na seed's tenth percentile, median and ninetieth percentile:");
    let header = ["level", "seeds", "completed", "share of sent", "events", "terms", "faults"];
    let [fault_level, seeds, rest @ ..] = header;
    print!("{fault_level:<8} {seeds:>6}");
    rest.iter().for_each(|name| print!(" {name:>17}"));
    println!();
    for fault_level in
        [None, Some(FaultLevel::Calm), Some(FaultLevel::Fair), Some(FaultLevel::Brutal)]
    {
        let of: Vec<&Work> = sums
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
            let at = |percent| values.get(values.len() * percent / 100).copied().unwrap_or(0);
            print!(" {:>17}", format!("{} / {} / {}", at(10), at(50), at(90)));
        }
        println!();
    }
}
