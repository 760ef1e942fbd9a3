//! Runs one simulation from start to verdict, on its own thread with its own madsim runtime.
//!
//! 1. **Faults.** Clients send requests while the nemesis injects faults.
//! 2. **Liveness.** All faults are healed. Within a limit of simulated time, every member must
//!    acknowledge a put, all members must reach the same applied index, any pending membership
//!    change must complete, and every open watch must receive all its events.
//! 3. **Safety.** All members are killed, and [`invariants::storage`](crate::invariants::storage)
//!    checks their disks. The checker verifies the recorded history, and that the members' final
//!    states match it and each other.
//!
//! A panic anywhere in the server also counts as a violation.
//!
//! `faults_then_checks` drives a normal run. Scenarios, and plans with limits or a careless
//! operator, supply a different [`Situation`], but share the setup and the safety checks in
//! [`on_fresh_thread`].

mod ground_truth;
mod late_snapshot;
mod limits;
mod liveness;
mod observer;
pub mod shrink;
mod timeline;
mod verdict;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use checker::history::Record;
use checker::verdict::Options as Judgement;
use madsim::runtime::Runtime;
use madsim::task::JoinHandle;

use self::late_snapshot::late_snapshot;
pub(crate) use self::liveness::check_liveness;
use self::observer::observe;
use crate::careless::{self, Ending};
use crate::invariants::leaders::Leaders;
use crate::invariants::responses::late_response;
use crate::invariants::{Found, Violation, message_of, monotonic, storage};
use crate::nemesis::{Fired, Nemesis};
use crate::plan::{BackgroundLoad, Fault, FaultLevel, Kind, Load, Plan};
use crate::runtime::logs::Logs;
use crate::runtime::rng::Rng;
use crate::runtime::time::within;
use crate::runtime::trace::lock;
use crate::runtime::{disk, network, work};
use crate::workload::abusive_client::AbusiveClient;
use crate::workload::draw::Draw;
use crate::workload::flood::Flood;
use crate::workload::history::History;
use crate::workload::inspector::Inspector;
use crate::workload::internal_ops::propose_internal_ops;
use crate::workload::prober::Prober;
use crate::workload::users::auth_admin::AuthAdmin;
use crate::workload::users::auth_user::AuthUser;
use crate::workload::watcher::{Numbers, Watcher};
use crate::workload::{self, ClientContext, Members, Score, users};
use crate::world::World;
use crate::world::admin::Admin;
use crate::world::endpoint::RootToken;

#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Print the members' logs during the run.
    pub echo: bool,
    /// Mutants to enable. Requires the binary that `scripts/long/mutation` builds.
    pub mutants: Vec<String>,
    /// Write the history to this file, as JSON lines.
    pub history: Option<std::path::PathBuf>,
    /// The name of the scenario being run, for the replay command.
    pub scenario: Option<String>,
    /// Records events for the timeline page.
    pub timeline: Option<crate::runtime::recording::Recorder>,
    /// Overrides the time limit for the liveness checks, which normally depends on the plan's
    /// election timeout.
    pub max_wait: Option<Duration>,
    /// Overrides [`work::STEPS_MAX`].
    pub steps_max: Option<u64>,
}

/// Statistics of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub seed: u64,
    /// The hash of the run's trace, and the number of events in the trace.
    pub hash: (u64, u64),
    pub simulated: Duration,
    /// Task polls and clock reads (see [`work`]).
    pub steps: u64,
    pub score: Score,
    /// How many times each kind of fault was injected and took effect.
    pub fired: Fired,
    /// How many times each `buggify!` site was reached and fired.
    pub buggified: crate::runtime::buggify::Sites,
    /// Counts of fault effects that aren't injections of their own, such as lost packets and torn
    /// writes, and of rare situations.
    pub ambient: Vec<(&'static str, u64)>,
    pub network: network::Counters,
    /// Summed over all disks.
    pub disk: disk::Counters,
    /// The number of records in the history.
    pub records: usize,
    /// The highest revision in the history.
    pub revision: i64,
    /// The number of watch events that were checked.
    pub events: usize,
    /// The number of terms in which a leader was observed.
    pub terms: usize,

    /// The checker's statistics.
    pub judged: checker::verdict::Stats,
    pub fault_level: Option<FaultLevel>,
    /// Whether the connections used mutual TLS.
    pub mtls: bool,
    /// The highest heap usage of any member, in bytes. Measured only in runs with limits.
    pub heap_peak: Option<usize>,
    /// How the run ended, if it had a careless operator and held.
    pub ending: Option<Ending>,
}

/// A failed run, with what is needed to debug it.
#[derive(Clone, Debug)]
pub struct Failure {
    /// Statistics up to the failure.
    pub report: Report,
    pub plan: String,
    /// The violations, in the order in which they were found.
    pub violations: Vec<Violation>,
    /// For each member, a status line followed by its most recent log lines.
    pub states: Vec<String>,
    /// The command that replays the run.
    pub replay: String,
}

impl Failure {
    /// Returns the first violation other than `undecided`. `None` means that the checker merely
    /// gave up on the history, which shows neither a bug nor its absence.
    pub fn proven(&self) -> Option<&Violation> {
        self.violations.iter().find(|violation| violation.checker != "undecided")
    }
}

pub fn run(seed: u64, options: &Options) -> Result<Report, Box<Failure>> {
    run_plan(Plan::draw(seed), options)
}

pub fn run_plan(plan: Plan, options: &Options) -> Result<Report, Box<Failure>> {
    let situation: Situation = Box::new(|world, base, plan| match plan.limits.clone() {
        _ if plan.careless.is_some() => Box::pin(with_careless_operator(world, base.found)),
        Some(limits) => Box::pin(limits::run(world, base.found, limits)),
        None => Box::pin(faults_then_checks(world, base, plan)),
    });
    on_fresh_thread(plan, options, situation)
}

/// A boxed future that need not be `Send`.
pub type LocalFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + 'a>>;

/// The body of a run. It is boxed rather than generic so that the surrounding code is compiled
/// once, not once per scenario.
pub type Situation =
    Box<dyn FnOnce(Arc<World>, Base, Plan) -> LocalFuture<'static, Outcome> + Send>;

/// What a [`Situation`] hands over to the safety checks.
#[derive(Default)]
pub struct Outcome {
    /// The clients' history.
    pub records: Vec<Record>,
    /// What the checker may assume about this run.
    pub judgement: Judgement,
    /// Violations found so far.
    pub violations: Vec<Violation>,
    pub report: Report,
    pub states: Vec<String>,
}

/// State that lives outside the madsim runtime, so that we can still report it after a panic.
#[derive(Clone, Default)]
pub struct Base {
    /// Violations detected during the run.
    pub found: Found,
    max_wait: Option<Duration>,
    world: Arc<Mutex<Option<Arc<World>>>>,
}

/// Runs `situation` and then the safety checks. Each run gets a new thread, because the simulator
/// keeps per-run state in thread-locals.
pub fn on_fresh_thread(
    plan: Plan,
    options: &Options,
    situation: Situation,
) -> Result<Report, Box<Failure>> {
    crate::runtime::memory::disable_purging();
    let options = options.clone();
    let thread = std::thread::Builder::new()
        .name(format!("seed {}", plan.seed))
        .stack_size(16 << 20)
        .spawn(move || run_and_check(plan, &options, situation))
        .expect("the system starts a thread");
    thread.join().unwrap_or_else(|_| panic!("the simulator itself panicked"))
}

fn run_and_check(
    plan: Plan,
    options: &Options,
    situation: Situation,
) -> Result<Report, Box<Failure>> {
    crate::switch::activate(&options.mutants);
    options.timeline.iter().for_each(crate::runtime::recording::Recorder::install);
    let logs = Logs::new(options.echo);
    let _guard = logs.install();
    let base = Base { max_wait: options.max_wait, ..Base::default() };
    let text = plan.to_string();
    let seed = plan.seed;
    let has_limits = plan.limits.is_some();
    let steps = plan.careless.as_ref().map(operator::Sequence::spec);
    let compacts = plan.tuning.auto_compaction.is_some();
    crate::runtime::crypto::begin(seed);
    crate::runtime::buggify::begin(seed, if plan.mask.no_buggify { 0 } else { plan.buggify });
    if plan.rare.crowd > 0 && !plan.mask.no_buggify {
        // Otherwise, the crowd's first watchers would be cancelled before the last ones exist.
        crate::runtime::buggify::want("watchers_catch_up_late");
    } else if plan.background_load.computing > 0 && !plan.mask.no_buggify {
        // Otherwise, entries in these small runs would never be big enough to be applied slowly.
        crate::runtime::buggify::want("entry_is_offloaded");
    }
    work::begin(options.steps_max.unwrap_or(work::STEPS_MAX));
    let inner = base.clone();
    let inner_logs = logs.clone();
    let caught = catch_unwind(AssertUnwindSafe(|| {
        let runtime = Runtime::with_seed_and_config(seed, madsim::Config::default());
        let outcome = runtime.block_on(async move {
            let world = World::new(plan.clone(), inner_logs, |member, rng| {
                Box::pin(propose_internal_ops(member, rng))
            });
            *lock(&inner.world) = Some(world.clone());
            let limit = SIMULATED_MAX + plan.fault_duration;
            let situation = work::counted(situation(world.clone(), inner, plan));
            let outcome = within(limit, situation).await.unwrap_or_else(|| {
                let text = format!("the run has not ended after {limit:?} of simulated time");
                let violations = vec![Violation::new("does-not-end", text)];
                Outcome { violations, ..Outcome::default() }
            });
            // Without this, tasks that wait for each other would outlive the runtime and leak the
            // stores' memory maps.
            world.finish().await;
            // If its run fails, a careless operator leaves damaged and unrelated disks behind.
            let is_in_doubt = world.plan.careless.is_some() && outcome.report.ending.is_none();
            let on_disk = if is_in_doubt { Vec::new() } else { storage::check(&world.disks()) };
            (outcome, on_disk)
        });
        // Drop the runtime inside `catch_unwind`, to catch panics in destructors too.
        drop(runtime);
        outcome
    }));
    let (mut outcome, on_disk) = caught.unwrap_or_else(|panic| {
        let mut outcome = Outcome::default();
        outcome.violations.push(if panic.is::<work::DoesNotEnd>() {
            Violation::new(
                "does-not-end",
                format!("the run has not ended after {} steps", work::steps()),
            )
        } else {
            Violation::new("panic", message_of(panic.as_ref()))
        });
        (outcome, Vec::new())
    });
    if let Some(world) = lock(&base.world).take() {
        if outcome.report.hash == (0, 0) {
            outcome.report = report_of(&world);
            outcome.states = states_from_logs(&world);
        }
        world.forget();
    }
    outcome.report.seed = seed;
    outcome.report.steps = work::steps();
    outcome.report.buggified = crate::runtime::buggify::end();
    let taken = peer_message_faults(&outcome.report.buggified);
    outcome.report.ambient.extend(taken);
    outcome.judgement.auto_compaction = compacts;
    let polls_late = outcome.report.buggified.get("driver_polls_leases_later");
    if polls_late.is_some_and(|passes| passes.fired > 0) {
        // The leader may then propose lease expiries arbitrarily late, so don't check that leases
        // expire on time.
        outcome.judgement.lease_late = None;
    }
    outcome.violations.splice(0..0, base.found.take());
    // A member whose directory was reverted or copied does break the protocol.
    let broke_protocol = logs.violation().filter(|_| steps.is_none());
    outcome.violations.extend(broke_protocol.map(|line| Violation::new("protocol", line)));
    if let Some(path) = &options.history
        && let Ok(file) = std::fs::File::create(path)
    {
        // The file is only for debugging, so a write error doesn't affect the verdict.
        let _ = checker::history::write(std::io::BufWriter::new(file), &outcome.records);
    }
    check_history(&mut outcome);
    outcome.violations.extend(on_disk);
    let Outcome { violations, report, states, .. } = outcome;
    if violations.is_empty() {
        return Ok(report);
    }
    let what = match (&options.scenario, steps) {
        (Some(name), _) => format!("scenario {name}"),
        (None, Some(steps)) => format!("run --seed {seed} --steps '{steps}'"),
        (None, None) if has_limits => format!("run --limits --seed {seed}"),
        (None, None) => format!("run --seed {seed}"),
    };
    let mutants: String = options.mutants.iter().map(|id| format!(" --mutant {id}")).collect();
    // A run with limits depends on the build profile, so the same program must replay it.
    let this = std::env::current_exe().ok().filter(|path| has_limits && path.ends_with("sim"));
    let program = this.map_or_else(crate::switch::program, |path| path.display().to_string());
    let replay = format!("{program} {what}{mutants}");
    Err(Box::new(Failure { report, plan: text, violations, states, replay }))
}

/// Runs the history checks, and adds their violations and statistics to `outcome`.
fn check_history(outcome: &mut Outcome) {
    if outcome.records.is_empty() {
        return;
    }
    outcome.violations.extend(monotonic::check(&outcome.records));
    let check = |truth| checker::check_with_truth(&outcome.records, &outcome.judgement, truth);
    let truth = ground_truth::end();
    // First use only what the clients saw, as a test with real processes must. Fall back to the
    // ground truth only if that leaves the checker undecided.
    let mut verdict = check(None);
    if verdict.violations.is_empty() && !verdict.undecided.is_empty() && truth.is_some() {
        verdict = check(truth.as_ref());
    }
    outcome.report.records = outcome.records.len();
    outcome.report.revision = verdict.stats.revision;
    outcome.report.events = verdict.stats.events;

    outcome.report.judged = verdict.stats.clone();
    for violation in &verdict.violations {
        let mut text = violation.to_string();
        let prefix = format!("{}: ", violation.checker);
        text = text.strip_prefix(&prefix).unwrap_or(&text).to_owned();
        for at in violation.evidence.iter().take(6) {
            text.push_str(&format!("\n      record {at}: {:?}", outcome.records.get(*at)));
        }
        outcome.violations.push(Violation::new(violation.checker, text));
    }
    let undecided = verdict.undecided.iter().take(3);
    outcome.violations.extend(undecided.map(|open| Violation::new("undecided", open.to_string())));
}

pub(crate) fn report_of(world: &World) -> Report {
    let mut disk = disk::Counters::default();
    for slot in &world.slots {
        disk.add(&slot.disk.counters());
    }
    Report {
        seed: world.plan.seed,
        fault_level: Some(world.plan.fault_level),
        mtls: world.plan.mtls,
        hash: world.trace.sum(),
        simulated: world.time.elapsed(),
        network: world.network.counters(),
        ambient: ambient(&world.plan, &world.network.counters(), &disk),
        disk,
        ..Report::default()
    }
}

/// Returns how many times each low-level network and disk fault occurred, whether it came from the
/// plan's background rates or from an injection. For clocks, counts the skewed members.
fn ambient(
    plan: &Plan,
    network: &network::Counters,
    disk: &disk::Counters,
) -> Vec<(&'static str, u64)> {
    let clocks = |wrong: fn(i64, u32) -> bool| {
        plan.clocks.iter().filter(|(offset, rate)| wrong(*offset, *rate)).count() as u64
    };
    let [nothing, all, prefix, subset, torn] = disk.met;
    vec![
        ("packet-loss", network.lost),
        ("long-queue", network.delayed),
        ("packet-meets-cut", network.held),
        ("short-write", network.short_writes),
        ("full-window", network.full_windows),
        ("silence-ends-stream", network.gave_up),
        ("connect-timeout", network.timed_out),
        ("connect-refused", network.rejected),
        ("unsynced-lost", nothing),
        ("unsynced-kept", all),
        ("unsynced-end-lost", prefix),
        ("unsynced-reordered", subset),
        ("unsynced-torn", torn),
        ("unsynced-name-lost", disk.lost_names),
        ("clock-ahead", clocks(|offset, _| offset > 0)),
        ("clock-behind", clocks(|offset, _| offset < 0)),
        ("clock-fast", clocks(|_, rate| rate > 1_000_000)),
        ("clock-slow", clocks(|_, rate| rate < 1_000_000)),
    ]
}

/// Counts lost, duplicated, reordered and damaged peer messages. The simulated network provides
/// reliable streams, so only `buggify!` sites can cause these.
fn peer_message_faults(sites: &crate::runtime::buggify::Sites) -> [(&'static str, u64); 4] {
    let of = |site| sites.get(site).map_or(0, |passes| passes.fired);
    [
        ("message-lost", of("message_is_lost") + of("transport_loses_a_batch")),
        ("message-repeated", of("message_comes_twice")),
        ("message-reordered", of("messages_come_in_reverse")),
        ("snapshot-damaged", of("snapshot_loses_a_table_row")),
    ]
}

fn states_from_logs(world: &World) -> Vec<String> {
    let mut lines = Vec::new();
    for (i, slot) in world.slots.iter().enumerate() {
        lines.push(format!("{}: {:?}", slot.name, world.phase(i)));
        lines.extend(world.logs.recent(&slot.name).into_iter().map(|line| format!("    {line}")));
    }
    lines
}

/// The range of pauses between the reads of a read-only client, in milliseconds.
const READERS_THINK: (u64, u64) = (3, 15);

/// A run that exceeds its fault phase by this much simulated time fails as `does-not-end`. It is
/// far more than the sum of all other timeouts.
const SIMULATED_MAX: Duration = Duration::from_secs(4 * 3600);

/// How long the liveness checks may take after healing.
pub(crate) fn liveness_timeout(plan: &Plan) -> Duration {
    Duration::from_millis(plan.tuning.election * 40) + Duration::from_secs(90)
}

/// The [`Situation`] of a plan with a careless operator.
async fn with_careless_operator(world: Arc<World>, found: Found) -> Outcome {
    let sequence = world.plan.careless.as_ref().expect("the caller has checked");
    let ending = careless::run(world.clone(), sequence, found).await;
    let mut states = Vec::new();
    if ending.is_none() {
        let names = world.slots.iter().take(sequence.members).map(|slot| slot.name.clone());
        states = describe(&world, &names.collect::<Vec<_>>()).await;
    }
    Outcome { report: Report { ending, ..report_of(&world) }, states, ..Outcome::default() }
}

/// The [`Situation`] of a normal run: starts the cluster and the clients, runs the nemesis, heals,
/// and checks liveness.
async fn faults_then_checks(world: Arc<World>, base: Base, plan: Plan) -> Outcome {
    ground_truth::begin();
    let names: Vec<String> = (1..=plan.members).map(|i| format!("m{i}")).collect();
    let members: Members = Arc::new(Mutex::new(names));
    let for_clients = ClientContext {
        history: History::new(world.trace.clone()),
        members: members.clone(),
        stop: Arc::default(),
        score: Arc::default(),
        compacted: Arc::default(),
        leases: Arc::default(),
    };
    let for_watchers = ClientContext { stop: Arc::default(), ..for_clients.clone() };
    let book = users::Book::default();

    for i in 0..world.slots.len().min(plan.members as usize) {
        world.start(i).await;
    }
    let mut clients = start_load_clients(&world, &plan, &for_clients);
    let watchers = start_watchers(&world, &plan, &for_watchers, &base.found);
    clients.extend(start_special_clients(&world, &plan, &for_clients, &book, &base.found));
    let leaders = Arc::new(Mutex::new(Leaders::default()));
    let arbiter = lock(&members).iter().find(|name| world.is_arbiter(name)).cloned();
    world.background(observe(
        Admin::new(world.endpoint("observer"), Duration::from_millis(500)),
        Rng::new(plan.seed, "observer"),
        members.clone(),
        arbiter,
        leaders.clone(),
        base.found.clone(),
        plan.is_healthy(),
    ));
    let nemesis = Nemesis::new(world.clone(), members.clone(), base.found.clone());
    world.background(nemesis.clone().supervise());
    nemesis.run().await;

    for_clients.stop.store(true, Ordering::SeqCst);
    // Heal again, because a slow injection such as a graceful stop may have left its member down.
    nemesis.heal().await;
    for client in clients {
        // Each client returns after its current operation. An error only means that it was
        // cancelled.
        let _ = client.await;
    }

    let mut outcome = Outcome::default();
    let mut late_snapshots = 0;
    if plan.rare.late_snapshot && !base.found.any() && !plan.mask.no_liveness_checks {
        let names = lock(&members).clone();
        let shared =
            ClientContext { members: Arc::default(), stop: Arc::default(), ..for_clients.clone() };
        late_snapshots = late_snapshot(&world, &names, shared).await;
    }
    if !base.found.any() && !plan.mask.no_liveness_checks {
        check_healed_cluster(&world, &plan, &base, &for_clients, &book, &mut outcome).await;
    }
    for_watchers.stop.store(true, Ordering::SeqCst);
    for watcher in watchers {
        // Don't wait for the watchers to catch up if liveness isn't being checked or the run has
        // already failed.
        if plan.mask.no_liveness_checks || base.found.any() {
            watcher.abort();
        }
        let _ = watcher.await;
    }

    set_lease_tolerances(&plan, &mut outcome.judgement);
    outcome.records = for_clients.history.take();
    if let Err(why) = world.audit.check(&outcome.records) {
        base.found.add(Violation::new("audit-log", why));
    }
    if plan.rare.restless {
        let limit = Duration::from_millis(plan.response_limit());
        late_response(&outcome.records, limit).into_iter().for_each(|found| base.found.add(found));
    }
    if plan.rare.users {
        // The users' writes aren't recorded, so the checker would reject this history.
        outcome.records.clear();
    }

    let settled = std::mem::take(&mut outcome.report.ambient);
    outcome.report = report_of(&world);
    outcome.report.ambient.extend(settled);
    outcome.report.score = lock(&for_clients.score).clone();
    outcome.report.fired = nemesis.fired();
    outcome.report.ambient.extend(nemesis.rare());
    outcome.report.ambient.push(("late-snapshot", late_snapshots));
    outcome.report.terms = lock(&leaders).terms();
    let names = lock(&members).clone();
    outcome.states = describe(&world, &names).await;
    outcome
}

/// Checks liveness, and in a run with authentication, the final users and roles.
async fn check_healed_cluster(
    world: &Arc<World>,
    plan: &Plan,
    base: &Base,
    shared: &ClientContext,
    book: &users::Book,
    outcome: &mut Outcome,
) {
    let limit = base.max_wait.unwrap_or_else(|| liveness_timeout(plan));
    let mut admin = Admin::new(world.endpoint("judge"), Duration::from_secs(5).min(limit));
    let names = lock(&shared.members).clone();
    match check_liveness(world, &mut admin, &names, &shared.history, limit).await {
        Ok(_) if plan.rare.users => {
            let notes = std::mem::take(&mut *lock(book));
            let windows = u64::try_from(notes.windows.len()).unwrap_or(0);
            outcome.report.ambient.push(("settled-permissions", windows));
            notes
                .windows
                .iter()
                .for_each(|it| world.audit.expect_users(it.revisions.0..it.revisions.1));
            let mut endpoint = world.endpoint("judge of users");
            let violation = users::judge::verdict(&mut endpoint, &names, &notes).await;
            violation.into_iter().for_each(|violation| base.found.add(violation));
        }
        Ok(states) => {
            let last = states.iter().map(|state| state.revision).max();
            outcome.judgement.watch_complete_to = last;
            outcome.judgement.final_states = states;
        }
        Err(violation) => base.found.add(violation),
    }
}

/// Tells the checker how early and how late leases may expire in a run of `plan`.
fn set_lease_tolerances(plan: &Plan, judgement: &mut Judgement) {
    let drift = plan.drift_max();
    // The server raises a TTL to at least 1.5 election timeouts, rounded up to whole seconds.
    let least = (plan.tuning.election * 3 / 2).div_ceil(1_000);
    let ttl_max = u64::try_from(plan.load.ttl.1).unwrap_or(0).max(least) * 1_000_000_000;
    judgement.lease_slack_ns = ttl_max / 1_000_000 * drift * 2;
    // During a leadership transfer, the leader also rejects its own lease proposals, so leases may
    // expire late.
    let moves_leader = plan.faults.iter().any(|(fault, _)| *fault == Fault::MoveLeader);
    // A lease's TTL starts when the leader applies the grant. If the leader is slow to apply, that
    // can be long after a follower has responded to the client.
    let applies_slowly = plan.background_load != BackgroundLoad::default()
        || ["entry_is_offloaded", "pages_are_offloaded"].map(crate::runtime::buggify::fired)
            != [0; 2];
    let leases_expire_on_time = !moves_leader && !applies_slowly;
    judgement.lease_late = leases_expire_on_time.then_some(drift);
}

/// Starts the clients that send the plan's mix of operations, and those that only read.
fn start_load_clients(
    world: &Arc<World>,
    plan: &Plan,
    shared: &ClientContext,
) -> Vec<JoinHandle<()>> {
    let mut clients = Vec::new();
    for c in 0..u64::from(plan.load.clients) {
        let rng = Rng::new(plan.seed, &format!("load {c}"));
        let draw = Draw::new(rng, plan.load.clone(), c);
        clients.push(crate::runtime::spawn(workload::client(
            c,
            world.endpoint(&format!("c{c}")),
            draw,
            plan.load.think,
            Duration::from_millis(plan.load.timeout),
            plan.load.wander,
            shared.clone(),
        )));
    }
    for r in 0..u64::from(plan.load.readers) {
        let load = Load { mix: vec![(Kind::Get, 1)], lull: (0, 0), ..plan.load.clone() };
        let draw = Draw::new(Rng::new(plan.seed, &format!("read {r}")), load, 500 + r);
        clients.push(crate::runtime::spawn(workload::client(
            500 + r,
            world.endpoint(&format!("r{r}")),
            draw,
            READERS_THINK,
            Duration::from_millis(plan.load.timeout),
            plan.load.wander,
            shared.clone(),
        )));
    }
    clients
}

fn start_watchers(
    world: &Arc<World>,
    plan: &Plan,
    shared: &ClientContext,
    found: &Found,
) -> Vec<JoinHandle<()>> {
    let mut watchers = Vec::new();
    let numbers = Numbers::default();
    // The crowd of watches, if the plan has one, gets an extra client.
    for w in 0..u64::from(plan.load.watchers) + u64::from(plan.rare.crowd > 0) {
        let watcher = Watcher {
            process: 1_000 + w,
            endpoint: world.endpoint(&format!("w{w}")),
            rng: Rng::new(plan.seed, &format!("watch {w}")),
            keys: plan.load.keys,
            shared: shared.clone(),
            numbers: numbers.clone(),
            found: found.clone(),
            seen: 0,
            crowd: if w == u64::from(plan.load.watchers) { plan.rare.crowd } else { 0 },
        };
        watchers.push(crate::runtime::spawn(watcher.run()));
    }
    watchers
}

/// Starts the clients that do their own checks, or that only add load.
fn start_special_clients(
    world: &Arc<World>,
    plan: &Plan,
    shared: &ClientContext,
    book: &users::Book,
    found: &Found,
) -> Vec<JoinHandle<()>> {
    let mut clients = Vec::new();
    if plan.rare.users {
        clients.extend(start_auth_clients(world, shared, book, found));
    } else {
        let inspector = Inspector {
            endpoint: world.endpoint("inspector"),
            rng: Rng::new(plan.seed, "inspector"),
            shared: shared.clone(),
            found: found.clone(),
            timeout: Duration::from_millis(plan.load.timeout),
        };
        clients.push(crate::runtime::spawn(inspector.run()));
        let prober = Prober {
            endpoint: world.endpoint("prober"),
            rng: Rng::new(plan.seed, "prober"),
            shared: shared.clone(),
            found: found.clone(),
            timeout: Duration::from_millis(plan.load.timeout),
            tls: plan.mtls,
        };
        clients.push(crate::runtime::spawn(prober.run()));
    }
    if plan.rare.abusive_client {
        let abusive_client = AbusiveClient {
            endpoint: world.endpoint("abusive").with_small_windows(),
            rng: Rng::new(plan.seed, "abusive"),
            shared: shared.clone(),
            found: found.clone(),
        };
        clients.push(crate::runtime::spawn(abusive_client.run()));
    }
    if plan.background_load.flood > 0 {
        let flood = Flood {
            endpoint: world.endpoint("flood"),
            rng: Rng::new(plan.seed, "flood"),
            shared: shared.clone(),
            requests: plan.background_load.flood,
        };
        clients.push(crate::runtime::spawn(flood.run()));
    }
    clients
}

/// Starts the clients of a run with authentication: an administrator and two clients per user.
fn start_auth_clients(
    world: &Arc<World>,
    shared: &ClientContext,
    book: &users::Book,
    found: &Found,
) -> Vec<JoinHandle<()>> {
    let seed = world.plan.seed;
    let auth_admin = AuthAdmin::new(
        world.endpoint("auth admin"),
        Rng::new(seed, "auth admin"),
        shared.clone(),
        book.clone(),
        found.clone(),
    );
    let auth_user = |user: &'static str, machine: &str| AuthUser {
        user,
        world: world.clone(),
        endpoint: world.endpoint(machine).with_root_token(RootToken::default()),
        rng: Rng::new(seed, machine),
        shared: shared.clone(),
        book: book.clone(),
        found: found.clone(),
        written: 0,
    };
    let mut tasks = vec![crate::runtime::spawn(auth_admin.run())];
    for user in users::USERS {
        tasks.push(crate::runtime::spawn(auth_user(user, user).run()));
        let second = auth_user(user, &format!("{user}, who is rarely there"));
        tasks.push(crate::runtime::spawn(second.run_rarely()));
    }
    tasks
}

/// Returns a status line for each member, followed by its most recent log lines.
pub(crate) async fn describe(world: &Arc<World>, members: &[String]) -> Vec<String> {
    let mut admin = Admin::new(world.endpoint("judge"), Duration::from_secs(2));
    let mut lines = Vec::new();
    for (i, slot) in world.slots.iter().enumerate() {
        let member = if members.contains(&slot.name) { "member" } else { "not a member" };
        let state = match admin.status(&slot.name).await {
            Ok(s) => format!(
                "{:x} t{} leader {:x} i{} applied i{} r{} {}",
                s.header.as_ref().map_or(0, |h| h.member_id),
                s.raft_term,
                s.leader,
                s.raft_index,
                s.raft_applied_index,
                s.header.as_ref().map_or(0, |h| h.revision),
                s.errors.join(", "),
            ),
            Err(error) => error,
        };
        lines.push(format!("{} ({member}, {:?}): {state}", slot.name, world.phase(i)));
        lines.extend(world.logs.recent(&slot.name).into_iter().map(|line| format!("    {line}")));
    }
    lines
}
