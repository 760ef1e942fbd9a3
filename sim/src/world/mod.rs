//! The simulated machines of a run, and the member processes on them.
//!
//! A [`Slot`] is a machine that can host one member: it has a host name, a disk, clocks and at most
//! one process at a time. That process is the production server, entered through
//! `mainstay_server::start`. [`World`] can kill it, cut its machine's power, stop it gracefully (as
//! SIGTERM does), pause it and restart it. A slot is not a member: after a disk wipe, the same slot
//! may host a member with a new id.
//!
//! Invariants:
//! - We freeze a process's disk and network before killing it, so that its destructors can't write
//!   or send anything that a real `SIGKILL` would have prevented.
//! - The previous process's LMDB environment is closed before the next process starts in the slot.
//!   All members share one OS process, in which LMDB allows each path to be open only once.
//! - A power cut loses only unsynced data, so it may hit any number of members at the same time. A
//!   wipe also loses acknowledged data, so the `nemesis` wipes a disk only while all members are
//!   healthy.

pub mod admin;
pub mod audit;
pub mod endpoint;
mod process;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use madsim::runtime::Handle;
use madsim::task::NodeId;
use madsim::time::TimeHandle;
use mainstay_member::frontend::LocalMember;
use mainstay_runtime::Runtime;
use mainstay_types::FormatLevel;
use tokio::sync::oneshot;

use self::endpoint::{CLIENT_PORT, Endpoint, RootToken};
use crate::careless::OUTSIDER_MACHINES;
use crate::plan::{Link, Plan};
use crate::runtime::cpu::Cpu;
use crate::runtime::crypto::Files;
use crate::runtime::disk::{HostDisk, Persistence};
use crate::runtime::logs::Logs;
use crate::runtime::memory::Heap;
use crate::runtime::network::{Host, Network, PEER_PORT};
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::{Trace, lock};
use crate::runtime::{Machine, SimRuntime, Tasks};

/// Why a process exited without being killed by [`World`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// It shut down gracefully on request.
    Stopped,
    /// Its member was removed from the cluster.
    Removed,
    /// It hit this fatal error while serving.
    Failed(String),
    /// It exited so that its next start can repair this problem.
    Repair(String),
    /// Startup failed with this error.
    Rejected(String),
    /// It reached a scheduled crash, such as one from [`World::die_in_call`].
    Crashed,
}

/// Where a slot's process is in its life cycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    Down,
    /// `mainstay_server::start` has not returned yet.
    Starting,
    Serving,
    /// The process has exited, and [`World::supervise`] has not cleaned up after it yet.
    Ended(End),
}

/// The outcome of [`World::stop`].
#[derive(Clone, Copy, Debug)]
pub struct Shutdown {
    /// The process was gone within the time limit, so it didn't have to be killed.
    pub in_time: bool,
    /// The process exited with [`End::Stopped`], so it has closed its Raft log.
    pub graceful: bool,
}

/// A machine that hosts at most one member process at a time.
pub struct Slot {
    /// Both the host name and the member's `--name`: `m1`, `m2` and so on.
    pub name: String,
    pub host: Host,
    pub disk: Arc<HostDisk>,
    /// Clock, disk speed and CPU settings, which the nemesis may change during the run.
    pub machine: Arc<Mutex<Machine>>,
    /// The installed etcd, if there is one.
    pub etcd: std::sync::OnceLock<Arc<Mutex<crate::etcd::child::Child>>>,
    node: NodeId,
    state: Arc<Mutex<State>>,
    /// Held while a process is started or torn down, so that concurrent faults don't interleave.
    turn: tokio::sync::Mutex<()>,
}

struct State {
    phase: Phase,
    /// How many processes have been started in this slot.
    starts: u64,
    /// Whether [`World::supervise`] should restart the process after it exits.
    wanted: bool,
    /// `--initial-cluster` for the next process.
    initial_cluster: String,
    initial_state: &'static str,
    auto_repair: bool,
    /// `--join` for the next process.
    join: bool,
    /// Flags and values that replace those of the plan for the next process.
    overrides: Vec<(&'static str, String)>,
    /// The highest format level of the release that the next process runs.
    installed: FormatLevel,
    /// The same for the last process that was started.
    running: FormatLevel,
    stop: Option<oneshot::Sender<()>>,
    /// If set, a scheduled crash is a power cut with this persistence model. Otherwise it kills
    /// only the process.
    crash_model: Option<Persistence>,
    paused: bool,
}

/// Creates the workload that runs inside a member's process while the member is serving. The future
/// must never complete.
pub type InProcess = fn(LocalMember, Rng) -> Pin<Box<dyn Future<Output = ()> + Send>>;

/// All machines of a run. Methods that take `i` address `slots[i]`.
pub struct World {
    pub plan: Plan,
    pub time: TimeHandle,
    /// The rolling hash of all events, which shows whether two runs of a seed were identical.
    pub trace: Trace,
    pub network: Network,
    /// The initial members, then one spare, then [`World::foreign_members`] or the machines for a
    /// careless operator's second cluster, bystanders and drill.
    pub slots: Vec<Slot>,
    pub logs: Logs,
    pub audit: audit::AuditLogs,
    in_process: InProcess,
    handle: Handle,
    clients_disk: Arc<HostDisk>,
    /// `None` unless the plan uses mutual TLS.
    tls: Option<Files>,
    clients: Mutex<BTreeMap<String, Host>>,
    /// The auth token of `root`, shared by all client endpoints.
    root_token: RootToken,
    /// Client and background tasks, which [`World::finish`] aborts.
    tasks: Tasks,
    _dir: tempfile::TempDir,
}

/// In one run out of this many, members compare their hashes and scrub their files every few
/// seconds, so that any divergence raises a corruption alarm.
pub const COMPARING: u64 = 4;

/// Members run frequent corruption checks when `seed % COMPARING` has this value. A scenario that
/// needs those checks can use it as its seed.
pub const COMPARING_SEED: u64 = 1;

/// Members run with `--read-replica` when the seed is a multiple of this number.
pub const READ_REPLICA_SEED: u64 = 2;

/// The member `m3` runs with `--arbiter` when `seed % ARBITERS` has this value.
pub const ARBITER_SEED: u64 = 4;
const ARBITERS: u64 = 5;

/// In runs with a foreign cluster, the number of its members that we start. Its `--initial-cluster`
/// names one of our members as the third, so they keep dialling that member.
pub(crate) const FOREIGN_MEMBERS: usize = 2;

/// File descriptors per open LMDB environment: two for `data.mdb` and one for `lock.mdb`.
const STORE_DESCRIPTORS: usize = 3;

impl World {
    /// Creates a machine for each member of `plan`, one spare, and the foreign cluster's machines
    /// if the plan has one. No process is started yet.
    pub fn new(plan: Plan, logs: Logs, in_process: InProcess) -> Arc<Self> {
        let foreign_members = if plan.rare.foreign_cluster { FOREIGN_MEMBERS } else { 0 };
        let careless_spares =
            if plan.careless.is_some() { plan.members + OUTSIDER_MACHINES } else { 0 };
        let spares =
            1 + careless_spares + u32::try_from(foreign_members).expect("a handful of members");
        let trace = Trace::new();
        let network =
            Network::new(plan.network.clone(), Rng::new(plan.seed, "network"), trace.clone());
        let dir = crate::temporary_dir();
        let handle = Handle::current();
        let names = (1..=plan.members + spares).map(|i| format!("m{i}")).collect();
        let tls = plan.mtls.then(|| Files::make(dir.path(), names));
        let urls: Vec<String> = (1..=plan.members)
            .map(|i| format!("m{i}={}", peer_url(&plan, &format!("m{i}"))))
            .collect();
        let release = if plan.rare.old_release { FormatLevel::OLDEST } else { FormatLevel::NEWEST };
        let mut slots = Vec::new();
        for i in 1..=plan.members + spares {
            let name = format!("m{i}");
            let host = Host(i);
            let at = usize::try_from(i - 1).expect("a handful of members");
            let node = handle.create_node().name(&name).build().id();
            let machine = Arc::new(Mutex::new(machine_of(&plan, at)));
            network.add_host(host, &name);
            logs.name(node.to_string().parse().unwrap_or(0), &name);
            let disk = new_disk(dir.path(), &name, &trace);
            if let Some(size) = plan.disk_size {
                disk.set_size(size);
            }
            if let Some(most) = plan.descriptors {
                let network = network.clone();
                let root = disk.root().to_owned();
                disk.limit_descriptors(most, move || {
                    network.sockets(host) + open_stores(&root) * STORE_DESCRIPTORS
                });
            }
            let state = Arc::new(Mutex::new(State {
                phase: Phase::Down,
                starts: 0,
                wanted: false,
                initial_cluster: urls.join(","),
                initial_state: "new",
                auto_repair: true,
                join: false,
                overrides: Vec::new(),
                stop: None,
                installed: release,
                running: release,
                crash_model: None,
                paused: false,
            }));
            let silenced = network.clone();
            let crashed = state.clone();
            disk.on_crash(move || {
                let mut state = lock(&crashed);
                // After a power cut the machine goes silent, whereas after a kill its kernel still
                // closes the connections.
                if state.crash_model.is_some() {
                    silenced.power_off(host);
                } else {
                    silenced.kill(host);
                }
                state.phase = Phase::Ended(End::Crashed);
            });
            slots.push(Slot {
                name,
                host,
                disk,
                machine,
                node,
                state,
                etcd: Default::default(),
                turn: tokio::sync::Mutex::default(),
            });
        }
        let clients_disk = new_disk(dir.path(), "clients", &trace);
        Arc::new(Self {
            time: TimeHandle::current(),
            plan,
            trace,
            network,
            slots,
            logs,
            in_process,
            audit: audit::AuditLogs::default(),
            handle,
            clients_disk,
            tls,
            clients: Mutex::default(),
            root_token: RootToken::default(),
            tasks: Tasks::default(),
            _dir: dir,
        })
    }

    /// Creates a client on the host called `name`.
    pub fn endpoint(&self, name: &str) -> Endpoint {
        self.endpoint_on(name, Arc::default())
    }

    /// Like [`World::endpoint`], but the caller supplies `machine` and so controls the client's
    /// clocks.
    pub fn endpoint_on(&self, name: &str, machine: Arc<Mutex<Machine>>) -> Endpoint {
        let mut clients = lock(&self.clients);
        let next = Host(1_000 + u32::try_from(clients.len()).expect("a handful of clients"));
        let host = *clients.entry(name.to_owned()).or_insert(next);
        self.network.add_host(host, name);
        let rng = Rng::new(self.plan.seed, &format!("client {name}"));
        let port = self.network.boot(host);
        let runtime = SimRuntime::new(port, self.clients_disk.boot(), machine, rng)
            .with_task_list(self.tasks.clone());
        let tls = self.tls.as_ref().map(Files::client);
        Endpoint::new(Runtime::new(runtime), tls).with_root_token(self.root_token.clone())
    }

    /// Returns a client with the certificate that has the id [`World::stolen_id`]. It needs mTLS.
    pub fn thief(&self) -> Endpoint {
        let files = self.tls.clone().expect("the plan has mTLS");
        let files = Files { certificate: files.stolen.clone(), ..files };
        Endpoint::new(self.endpoint("thief").runtime().clone(), Some(files.client()))
    }

    pub fn stolen_id(&self) -> String {
        self.tls.as_ref().expect("the plan has mTLS").stolen_id.clone()
    }

    /// Returns the advertised peer URL of the member called `name`.
    pub fn peer_url(&self, name: &str) -> String {
        peer_url(&self.plan, name)
    }

    /// Returns `true` if the learners of this run serve clients (`--read-replica`).
    pub fn has_read_replicas(&self) -> bool {
        self.plan.seed.is_multiple_of(READ_REPLICA_SEED)
    }

    /// Returns `true` if the member called `name` runs with `--arbiter`. Runs with limits have
    /// none, because they fail on any second election, and an arbiter may win the first one.
    pub fn is_arbiter(&self, name: &str) -> bool {
        name == "m3" && self.plan.seed % ARBITERS == ARBITER_SEED && self.plan.limits.is_none()
    }

    /// Returns the value of `--initial-cluster-token`.
    pub fn token(&self) -> String {
        token(&self.plan)
    }

    /// Spawns a task that [`World::finish`] aborts if it is still running.
    pub fn background(&self, task: impl Future<Output = ()> + 'static) {
        lock(&self.tasks).push(crate::runtime::spawn(task).abort_handle());
    }

    /// Opens `count` connections to `member`'s client port, sends nothing on them, and closes them
    /// after `length`.
    pub fn idle_connections(
        &self,
        member: &str,
        count: usize,
        length: Duration,
    ) -> Vec<madsim::task::JoinHandle<()>> {
        let host = Host(900);
        self.network.add_host(host, "idler");
        let port = self.network.boot(host);
        let connections = (0..count).map(|_| {
            let port = port.clone();
            let member = member.to_owned();
            crate::runtime::spawn(async move {
                let connect = port.connect(&member, CLIENT_PORT);
                let connection = within(length, connect).await;
                sleep(length).await;
                drop(connection);
            })
        });
        connections.collect()
    }

    /// Returns the host of a client. Panics unless [`World::endpoint`] was called with `name`.
    pub fn client_host(&self, name: &str) -> Host {
        lock(&self.clients)[name]
    }

    /// Applies `link`'s bandwidth and latency to both directions between `a` and `b`.
    pub fn limit_link(&self, a: Host, b: Host, link: Link) {
        for (from, to) in [(a, b), (b, a)] {
            self.network.limit(from, to, link.bandwidth);
            self.network.slow(from, to, link.round_trip / 2);
        }
    }

    pub fn client_hosts(&self) -> Vec<Host> {
        lock(&self.clients).values().copied().collect()
    }

    /// Returns the index of the slot called `name`.
    pub fn slot(&self, name: &str) -> Option<usize> {
        self.slots.iter().position(|slot| slot.name == name)
    }

    pub fn phase(&self, i: usize) -> Phase {
        lock(&self.slots[i].state).phase.clone()
    }

    /// Returns how many processes have been started in slot `i`.
    pub fn starts(&self, i: usize) -> u64 {
        lock(&self.slots[i].state).starts
    }

    pub fn wanted(&self, i: usize) -> bool {
        lock(&self.slots[i].state).wanted
    }

    pub fn paused(&self, i: usize) -> bool {
        lock(&self.slots[i].state).paused
    }

    /// Returns the slot indexes of the foreign cluster's members (empty in most runs).
    pub fn foreign_members(&self) -> Range<usize> {
        let count = if self.plan.rare.foreign_cluster { FOREIGN_MEMBERS } else { 0 };
        self.slots.len() - count..self.slots.len()
    }

    /// Makes the next process in slot `i` start with `--initial-cluster-state=new`.
    pub fn prepare_bootstrap(&self, i: usize, initial_cluster: String) {
        let mut state = lock(&self.slots[i].state);
        state.initial_cluster = initial_cluster;
        state.initial_state = "new";
        state.join = false;
    }

    /// Makes the next process in slot `i` start with `--initial-cluster-state=existing`.
    pub fn prepare_to_join(&self, i: usize, initial_cluster: String) {
        let mut state = lock(&self.slots[i].state);
        state.initial_cluster = initial_cluster;
        state.initial_state = "existing";
        state.join = false;
    }

    /// Passes `--join` to future processes in slot `i`, until [`World::prepare_bootstrap`] or
    /// [`World::prepare_to_join`] resets it.
    pub fn set_join(&self, i: usize) {
        lock(&self.slots[i].state).join = true;
    }

    /// Gives future processes in slot `i` these flags, in place of any that have the same names.
    pub fn override_flags(&self, i: usize, flags: Vec<(&'static str, String)>) {
        lock(&self.slots[i].state).overrides = flags;
    }

    /// Sets `--auto-repair` for future processes in slot `i`.
    pub fn set_auto_repair(&self, i: usize, is_on: bool) {
        lock(&self.slots[i].state).auto_repair = is_on;
    }

    /// Returns an `--initial-cluster` value that lists `names`.
    pub fn cluster_flag(&self, names: &[String]) -> String {
        let urls: Vec<String> =
            names.iter().map(|it| format!("{it}={}", self.peer_url(it))).collect();
        urls.join(",")
    }

    /// Lets the next process in a slot be one of a release whose newest format level is `level`.
    pub fn install(&self, i: usize, level: FormatLevel) {
        lock(&self.slots[i].state).installed = level;
    }

    /// Returns the newest format level of the last process that was started in a slot.
    pub fn release(&self, i: usize) -> FormatLevel {
        lock(&self.slots[i].state).running
    }

    /// Starts a process if slot `i` is down. From now on, [`World::supervise`] restarts it whenever
    /// it exits.
    pub async fn start(&self, i: usize) {
        let _turn = self.slots[i].turn.lock().await;
        lock(&self.slots[i].state).wanted = true;
        if self.phase(i) == Phase::Down {
            self.boot(i);
        }
    }

    /// Kills the process, as SIGKILL does. The kernel survives, so unsynced writes are kept and
    /// peers see their connections close.
    pub async fn kill(&self, i: usize) {
        let _turn = self.slots[i].turn.lock().await;
        lock(&self.slots[i].state).wanted = false;
        self.end(i, None).await;
    }

    /// Cuts the machine's power. `model` decides which unsynced writes survive.
    pub async fn power_loss(&self, i: usize, model: Persistence) {
        let _turn = self.slots[i].turn.lock().await;
        lock(&self.slots[i].state).wanted = false;
        self.end(i, Some(model)).await;
    }

    /// Kills the process and erases its disk.
    pub async fn wipe(&self, i: usize) {
        let _turn = self.slots[i].turn.lock().await;
        lock(&self.slots[i].state).wanted = false;
        self.end(i, None).await;
        self.slots[i].disk.wipe();
    }

    /// Asks the process to shut down, as SIGTERM does, and kills it if it is still running after
    /// `limit`.
    pub async fn stop(&self, i: usize, limit: Duration) -> Shutdown {
        let _turn = self.slots[i].turn.lock().await;
        let stop = {
            let mut state = lock(&self.slots[i].state);
            state.wanted = false;
            state.stop.take()
        };
        if let Some(stop) = stop {
            let _ = stop.send(());
        }
        let until = self.time.elapsed() + limit;
        let mut in_time = true;
        while matches!(self.phase(i), Phase::Starting | Phase::Serving) {
            if self.time.elapsed() > until {
                in_time = false;
                break;
            }
            sleep(Duration::from_millis(20)).await;
        }
        let graceful = self.phase(i) == Phase::Ended(End::Stopped);
        self.end(i, None).await;
        Shutdown { in_time, graceful }
    }

    /// Suspends the process, as SIGSTOP does.
    pub fn pause(&self, i: usize) {
        let mut state = lock(&self.slots[i].state);
        if matches!(state.phase, Phase::Starting | Phase::Serving) && !state.paused {
            state.paused = true;
            self.handle.pause(self.slots[i].node);
        }
    }

    /// Undoes [`World::pause`].
    pub fn resume(&self, i: usize) {
        let mut state = lock(&self.slots[i].state);
        if std::mem::take(&mut state.paused) {
            self.handle.resume(self.slots[i].node);
        }
    }

    /// Schedules a crash in the process's `n`-th disk call from now (counted from 1). With a
    /// `model`, the crash is a power cut.
    pub fn die_in_call(&self, i: usize, n: u64, model: Option<Persistence>) {
        lock(&self.slots[i].state).crash_model = model;
        self.slots[i].disk.crash_in(n);
    }

    /// Schedules a power cut in the `n`-th fsync from now, when the data has been written but is
    /// not durable yet.
    pub fn lose_power_in_sync(&self, i: usize, n: u64, model: Persistence) {
        lock(&self.slots[i].state).crash_model = Some(model);
        self.slots[i].disk.crash_in_sync(n);
    }

    /// Schedules a power cut in the `n`-th fsync of the Raft log from now. The write is torn: any
    /// subset of the last batch's sectors may survive.
    pub fn lose_power_in_log_sync(&self, i: usize, n: u64) {
        lock(&self.slots[i].state).crash_model = Some(Persistence::Torn);
        self.slots[i].disk.crash_in_log_sync(n);
    }

    /// Cancels the scheduled crashes and disk damage that have not happened yet.
    pub fn disarm(&self, i: usize) {
        let slot = &self.slots[i];
        slot.disk.spare();
        slot.disk.crash_in(u64::MAX);
        lock(&slot.machine).crash_at = None;
    }

    /// Schedules a crash at the crash point called `point`, after the process has passed it
    /// `passes` times unharmed. With a `model`, the crash is a power cut.
    pub fn die_at_point(&self, i: usize, point: &str, passes: u64, model: Option<Persistence>) {
        lock(&self.slots[i].state).crash_model = model;
        lock(&self.slots[i].machine).crash_at = Some((point.to_owned(), passes));
    }

    /// Kills all members, and aborts all client and background tasks.
    pub async fn finish(&self) {
        for i in 0..self.slots.len() {
            self.kill(i).await;
        }
        lock(&self.tasks).drain(..).for_each(|task| task.abort());
        // madsim drops an aborted task only when it is next scheduled, so yield to it.
        sleep(Duration::from_millis(1)).await;
    }

    pub fn disks(&self) -> Vec<(&str, &Arc<HostDisk>)> {
        self.slots.iter().map(|slot| (&slot.name[..], &slot.disk)).collect()
    }

    /// Unregisters all disks from the global interception tables, which turns them into ordinary
    /// directories.
    pub fn forget(&self) {
        for slot in &self.slots {
            slot.disk.forget();
        }
        self.clients_disk.forget();
    }
}

fn peer_url(plan: &Plan, name: &str) -> String {
    format!("{}://{name}:{PEER_PORT}", scheme(plan))
}

/// `(members, mtls, token)`: cluster tokens that give two initial members ids with the same low 16
/// bits. The ids also depend on the peer URLs, so each size and scheme needs its own token.
const COLLIDING_TOKENS: [(u32, bool, &str); 4] =
    [(3, false, "sim11121"), (5, false, "sim953"), (3, true, "sim39741"), (5, true, "sim11196")];

fn token(plan: &Plan) -> String {
    let colliding = COLLIDING_TOKENS.iter().find(|(members, mtls, _)| {
        plan.colliding_ids && (*members, *mtls) == (plan.members, plan.mtls)
    });
    colliding.map_or("sim", |(_, _, token)| token).to_owned()
}

fn scheme(plan: &Plan) -> &'static str {
    if plan.mtls { "https" } else { "http" }
}

fn machine_of(plan: &Plan, i: usize) -> Machine {
    let mut machine = Machine { descriptors: plan.descriptors, ..Machine::default() };
    if let Some((offset_ms, rate_ppm)) = plan.clocks.get(i) {
        machine.clock.offset_ms = *offset_ms;
        machine.clock.rate_ppm = *rate_ppm;
    }
    let longest = *Rng::new(plan.seed, "computing").pick(&[200, 2_000, 50_000]);
    let longest = longest.max(plan.background_load.computing * 1_000);
    machine.computing = (Duration::from_micros(20), Duration::from_micros(longest));
    if let Some((low, high)) = plan.disks.get(i) {
        machine.disk.job = (Duration::from_micros(*low), Duration::from_micros(*high));
    }
    if let Some(limits) = &plan.limits {
        // Work is free during startup. The run sets the real `unit` once the members are up.
        let serving_threads = limits.serving_threads;
        let unit = Duration::ZERO;
        machine.cpu = Some(Cpu { heap: Heap::new(i), serving_threads, unit });
        machine.computing = (Duration::from_micros(20), Duration::from_micros(200));
        machine.disk.operation = Duration::from_secs(1) / limits.disk_rate;
    }
    machine
}

fn new_disk(dir: &Path, name: &str, trace: &Trace) -> Arc<HostDisk> {
    let root = dir.join(name);
    std::fs::create_dir(&root).expect("a fresh temporary directory takes names");
    HostDisk::new(root, trace.clone())
}

/// Counts the LMDB environments below `root` that this OS process has open.
fn open_stores(root: &Path) -> usize {
    let mut open = 0;
    let mut dirs = vec![root.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                dirs.push(entry.path());
            } else if entry.file_name() == "data.mdb" {
                let closing = mainstay_storage::closing(&dir);
                open += usize::from(closing.is_some_and(|closing| !closing.is_closed()));
            }
        }
    }
    open
}

#[cfg(test)]
mod tests {
    use mainstay_store::machine::bootstrap_entries;

    use super::*;

    #[test]
    fn the_chosen_tokens_make_ids_that_nearly_agree() {
        for (members, mtls, token) in COLLIDING_TOKENS {
            let scheme = if mtls { "https" } else { "http" };
            let urls = |i| (format!("m{i}"), vec![format!("{scheme}://m{i}:{PEER_PORT}")]);
            let initial_members: Vec<_> = (1..=members).map(urls).collect();
            let (_, conf, _) = bootstrap_entries(&initial_members, token).expect("ids differ");
            let low: std::collections::BTreeSet<u64> =
                conf.voters.iter().map(|id| id.0 & 0xffff).collect();
            assert!(low.len() < conf.voters.len(), "{token}: {:?}", conf.voters);
        }
    }
}
