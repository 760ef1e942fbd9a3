//! The machines of a run and the processes on them.
//!
//! A [`Slot`] is a place for a member: a host name, a machine with a disk and clocks, and at most
//! one process at a time. The process is the production server, which begins in its own `start`.
//! The world can kill a process, take its power, stop it like SIGTERM, pause it, and start it
//! again. It also knows which member is in which slot, because a slot whose disk was wiped gets a
//! new member id.
//!
//! Invariants:
//! - Before a process is killed, its disk and its network are frozen. So its destructors change
//!   nothing.
//! - Before the next process starts in a slot, LMDB's environment of the last one is closed. A
//!   program may open each path only once.
//! - A power loss takes only unsynced data, so it may hit any number of members. A wipe takes more,
//!   so it happens only when all members are well (`nemesis`).

pub mod admin;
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
use mainstay_runtime::Runtime;
use mainstay_server::LocalMember;
use mainstay_types::FormatLevel;
use tokio::sync::oneshot;

use self::endpoint::{CLIENT_PORT, Endpoint, RootToken};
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

/// How a process ended by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// It was asked to stop.
    Stopped,
    /// It was removed from the cluster.
    Removed,
    /// It stopped because of this error.
    Failed(String),
    /// It has ended to repair this problem, and starts again.
    Repair(String),
    /// It refused to start, for this reason.
    Rejected(String),
    /// A scheduled crash killed it.
    Crashed,
}

/// The state of a slot's process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Nothing runs.
    Down,
    /// `start` has not returned yet.
    Starting,
    /// It serves.
    Serving,
    /// It ended by itself, and nobody has cleaned up yet.
    Ended(End),
}

/// A place for a member.
pub struct Slot {
    /// Its host name, which is also the member's name.
    pub name: String,
    /// Its machine in the network.
    pub host: Host,
    /// Its disk.
    pub disk: Arc<HostDisk>,
    /// Its clocks and its disk's speed.
    pub machine: Arc<Mutex<Machine>>,
    node: NodeId,
    state: Arc<Mutex<State>>,
    /// Held while a process is started or ended.
    turn: tokio::sync::Mutex<()>,
}

struct State {
    phase: Phase,
    /// Counts the processes that were started here.
    starts: u64,
    /// Whether a process should be running.
    wanted: bool,
    /// The cluster in the next process's command line.
    initial_cluster: String,
    initial_state: &'static str,
    auto_repair: bool,
    /// Whether the next process has `--join`.
    join: bool,
    /// The highest format level of the release that the next process runs.
    installed: FormatLevel,
    /// The same for the last process that was started.
    running: FormatLevel,
    stop: Option<oneshot::Sender<()>>,
    /// The fate of unsynced data in a scheduled crash. `None` means that only the process is
    /// killed.
    crash_model: Option<Persistence>,
    paused: bool,
}

/// Creates the workload that runs inside a member's process for as long as the member serves.
pub type InProcess = fn(LocalMember, Rng) -> Pin<Box<dyn Future<Output = ()> + Send>>;

/// All machines of a run.
pub struct World {
    /// The run's plan.
    pub plan: Plan,
    /// The simulation's clock.
    pub time: TimeHandle,
    /// The rolling hash.
    pub trace: Trace,
    /// The network.
    pub network: Network,
    /// The slots for members, in order.
    pub slots: Vec<Slot>,
    /// The log lines.
    pub logs: Logs,
    in_process: InProcess,
    handle: Handle,
    clients_disk: Arc<HostDisk>,
    /// The certificates, if there is TLS.
    tls: Option<Files>,
    clients: Mutex<BTreeMap<String, Host>>,
    /// The operator's token, which all clients share.
    root_token: RootToken,
    /// The tasks of the clients, and background tasks.
    tasks: Tasks,
    _dir: tempfile::TempDir,
}

/// The remainder of the seeds of these runs. It is also such a seed itself.
pub const COMPARING_SEED: u64 = 1;

/// Learners are read replicas in the runs whose seed is a multiple of this one.
pub const READ_REPLICA_SEED: u64 = 2;
/// How many members of another cluster call a member of this one, in runs that have them. Together
/// they are three.
pub(crate) const FOREIGN_MEMBERS: usize = 2;

/// The files that LMDB has open for one environment: the data file twice, and the lock file.
const STORE_DESCRIPTORS: usize = 3;

impl World {
    /// Creates the machines of a plan, a spare one, and those of another cluster. No process runs
    /// yet.
    pub fn new(plan: Plan, logs: Logs, in_process: InProcess) -> Arc<Self> {
        let foreign_members = if plan.rare.foreign_cluster { FOREIGN_MEMBERS } else { 0 };
        let spares = 1 + u32::try_from(foreign_members).expect("a handful of members");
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
        let release = if plan.rare.old_release { FormatLevel::FIRST } else { FormatLevel::NEWEST };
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
                let (network, root) = (network.clone(), disk.root().to_owned());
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
                stop: None,
                installed: release,
                running: release,
                crash_model: None,
                paused: false,
            }));
            let (silenced, crashed) = (network.clone(), state.clone());
            disk.on_crash(move || {
                let mut state = lock(&crashed);
                // A machine without power sends nothing more. After a kill, the kernel still closes
                // the connections.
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
            handle,
            clients_disk,
            tls,
            clients: Mutex::default(),
            root_token: RootToken::default(),
            tasks: Tasks::default(),
            _dir: dir,
        })
    }

    /// Creates a client's machine.
    pub fn endpoint(&self, name: &str) -> Endpoint {
        self.endpoint_on(name, Arc::default())
    }

    /// Creates a client's machine whose clocks the caller can set.
    pub fn endpoint_on(&self, name: &str, machine: Arc<Mutex<Machine>>) -> Endpoint {
        let mut clients = lock(&self.clients);
        let next = Host(1_000 + u32::try_from(clients.len()).expect("a handful of clients"));
        let host = *clients.entry(name.to_owned()).or_insert(next);
        self.network.add_host(host, name);
        let rng = Rng::new(self.plan.seed, &format!("client {name}"));
        let port = self.network.boot(host);
        let runtime = SimRuntime::new(port, self.clients_disk.boot(), machine, rng)
            .noting(self.tasks.clone());
        let tls = self.tls.as_ref().map(Files::client);
        Endpoint::new(Runtime::new(runtime), tls).with_root_token(self.root_token.clone())
    }

    /// Returns the URL at which other members reach a member.
    pub fn peer_url(&self, name: &str) -> String {
        peer_url(&self.plan, name)
    }

    /// Tells whether the learners of this run serve clients.
    pub fn has_read_replicas(&self) -> bool {
        self.plan.seed % READ_REPLICA_SEED == 0
    }

    /// Returns the token from which the members derive the cluster's id.
    pub fn token(&self) -> String {
        token(&self.plan)
    }

    /// Runs a task in the background, at most until the run ends.
    pub fn background(&self, task: impl Future<Output = ()> + 'static) {
        lock(&self.tasks).push(crate::runtime::spawn(task).abort_handle());
    }

    /// Opens connections to a member's port for clients. Nothing is sent on them, and they close
    /// after a while.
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
            let (port, member) = (port.clone(), member.to_owned());
            crate::runtime::spawn(async move {
                let connect = port.connect(&member, CLIENT_PORT);
                let connection = within(length, connect).await;
                sleep(length).await;
                drop(connection);
            })
        });
        connections.collect()
    }

    /// Returns the machine of a client that has an [endpoint](World::endpoint).
    pub fn client_host(&self, name: &str) -> Host {
        lock(&self.clients)[name]
    }

    /// Limits both directions between two machines.
    pub fn limit_link(&self, a: Host, b: Host, link: Link) {
        for (from, to) in [(a, b), (b, a)] {
            self.network.limit(from, to, link.bandwidth);
            self.network.slow(from, to, link.round_trip / 2);
        }
    }

    /// Returns the machines of the clients.
    pub fn client_hosts(&self) -> Vec<Host> {
        lock(&self.clients).values().copied().collect()
    }

    /// Returns the slot of a name.
    pub fn slot(&self, name: &str) -> Option<usize> {
        self.slots.iter().position(|slot| slot.name == name)
    }

    /// Returns the state of a slot's process.
    pub fn phase(&self, i: usize) -> Phase {
        lock(&self.slots[i].state).phase.clone()
    }

    /// Returns the number of processes that were started in a slot.
    pub fn starts(&self, i: usize) -> u64 {
        lock(&self.slots[i].state).starts
    }

    /// Says whether a process should be running in a slot.
    pub fn wanted(&self, i: usize) -> bool {
        lock(&self.slots[i].state).wanted
    }

    /// Says whether the process in a slot is paused.
    pub fn paused(&self, i: usize) -> bool {
        lock(&self.slots[i].state).paused
    }

    /// Returns the places of another cluster's members; none, if this run has no other cluster.
    pub fn foreign_members(&self) -> Range<usize> {
        let count = if self.plan.rare.foreign_cluster { FOREIGN_MEMBERS } else { 0 };
        self.slots.len() - count..self.slots.len()
    }

    /// Sets the cluster that the next process in a slot bootstraps.
    pub fn prepare_bootstrap(&self, i: usize, initial_cluster: String) {
        let mut state = lock(&self.slots[i].state);
        state.initial_cluster = initial_cluster;
        (state.initial_state, state.join) = ("new", false);
    }

    /// Sets the cluster that the next process in a slot joins.
    pub fn prepare_to_join(&self, i: usize, initial_cluster: String) {
        let mut state = lock(&self.slots[i].state);
        state.initial_cluster = initial_cluster;
        (state.initial_state, state.join) = ("existing", false);
    }

    /// Gives `--join` to the next processes in a slot, until it is prepared again.
    pub fn set_join(&self, i: usize) {
        lock(&self.slots[i].state).join = true;
    }

    /// Sets whether the next process in a slot repairs its data by itself.
    pub fn set_auto_repair(&self, i: usize, is_on: bool) {
        lock(&self.slots[i].state).auto_repair = is_on;
    }

    /// Returns the value of `--initial-cluster` that names these members.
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

    /// Starts a process in a slot, if none runs there.
    pub async fn start(&self, i: usize) {
        let _turn = self.slots[i].turn.lock().await;
        lock(&self.slots[i].state).wanted = true;
        if self.phase(i) == Phase::Down {
            self.boot(i);
        }
    }

    /// Kills the process in a slot. Its kernel continues.
    pub async fn kill(&self, i: usize) {
        let _turn = self.slots[i].turn.lock().await;
        lock(&self.slots[i].state).wanted = false;
        self.end(i, None).await;
    }

    /// Takes the power of a slot's machine. The persistence model decides which unsynced data is
    /// lost.
    pub async fn power_loss(&self, i: usize, model: Persistence) {
        let _turn = self.slots[i].turn.lock().await;
        lock(&self.slots[i].state).wanted = false;
        self.end(i, Some(model)).await;
    }

    /// Removes all data from a slot's disk.
    pub async fn wipe(&self, i: usize) {
        let _turn = self.slots[i].turn.lock().await;
        lock(&self.slots[i].state).wanted = false;
        self.end(i, None).await;
        self.slots[i].disk.wipe();
    }

    /// Asks the process in a slot to stop, as SIGTERM does, and waits for at most `limit`. Returns
    /// whether it ended in time, and whether it ended in an orderly way, so that its log is closed.
    pub async fn stop(&self, i: usize, limit: Duration) -> (bool, bool) {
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
        let mut clean = true;
        while matches!(self.phase(i), Phase::Starting | Phase::Serving) {
            if self.time.elapsed() > until {
                clean = false;
                break;
            }
            sleep(Duration::from_millis(20)).await;
        }
        let whole = self.phase(i) == Phase::Ended(End::Stopped);
        self.end(i, None).await;
        (clean, whole)
    }

    /// Pauses the process in a slot.
    pub fn pause(&self, i: usize) {
        let mut state = lock(&self.slots[i].state);
        if matches!(state.phase, Phase::Starting | Phase::Serving) && !state.paused {
            state.paused = true;
            self.handle.pause(self.slots[i].node);
        }
    }

    /// Lets the process in a slot continue.
    pub fn resume(&self, i: usize) {
        let mut state = lock(&self.slots[i].state);
        if std::mem::take(&mut state.paused) {
            self.handle.resume(self.slots[i].node);
        }
    }

    /// Schedules a crash: the process dies in its `n`-th disk call from now. With a model, the
    /// machine loses its power there.
    pub fn die_in_call(&self, i: usize, n: u64, model: Option<Persistence>) {
        lock(&self.slots[i].state).crash_model = model;
        self.slots[i].disk.crash_in(n);
    }

    /// Schedules a power loss in the `n`-th sync from now. The data of this sync is written, but
    /// not durable.
    pub fn lose_power_in_sync(&self, i: usize, n: u64, model: Persistence) {
        lock(&self.slots[i].state).crash_model = Some(model);
        self.slots[i].disk.crash_in_sync(n);
    }

    /// Schedules a power loss in the `n`-th sync of the log from now. Any sectors of the last batch
    /// may be on the disk after it.
    pub fn lose_power_in_log_sync(&self, i: usize, n: u64) {
        lock(&self.slots[i].state).crash_model = Some(Persistence::Torn);
        self.slots[i].disk.crash_in_log_sync(n);
    }

    /// Removes scheduled crashes and damage that have not happened yet.
    pub fn disarm(&self, i: usize) {
        let slot = &self.slots[i];
        slot.disk.spare();
        slot.disk.crash_in(u64::MAX);
        lock(&slot.machine).crash_at = None;
    }

    /// Schedules a crash at a crash point.
    pub fn die_at_point(&self, i: usize, point: &str, passes: u64, model: Option<Persistence>) {
        lock(&self.slots[i].state).crash_model = model;
        lock(&self.slots[i].machine).crash_at = Some((point.to_owned(), passes));
    }

    /// Ends everything.
    pub async fn finish(&self) {
        for i in 0..self.slots.len() {
            self.kill(i).await;
        }
        lock(&self.tasks).drain(..).for_each(|task| task.abort());
        // An aborted task is dropped when it would next have run.
        sleep(Duration::from_millis(1)).await;
    }

    /// Returns the disks of all slots, with the names of their machines.
    pub fn disks(&self) -> Vec<(&str, &Arc<HostDisk>)> {
        self.slots.iter().map(|slot| (&slot.name[..], &slot.disk)).collect()
    }

    /// Removes the disks from the program's tables. After that, they are ordinary directories.
    pub fn forget(&self) {
        for slot in &self.slots {
            slot.disk.forget();
        }
        self.clients_disk.forget();
    }
}

/// The URL that a member is reached at by others.
fn peer_url(plan: &Plan, name: &str) -> String {
    format!("{}://{name}:{PEER_PORT}", scheme(plan))
}

/// Tokens with which the ids of two initial members agree in their low 16 bits, by the number of
/// members and whether they use TLS.
const COLLIDING_TOKENS: [(u32, bool, &str); 4] =
    [(3, false, "sim11121"), (5, false, "sim953"), (3, true, "sim39741"), (5, true, "sim11196")];

/// Returns the token from which the members' ids are made.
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
        // The run sets the time of a unit when the members have started.
        let (serving_threads, unit) = (limits.serving_threads, Duration::ZERO);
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

/// Counts the LMDB environments under a machine's root that are open in this program.
fn open_stores(root: &Path) -> usize {
    let mut open = 0;
    let mut dirs = vec![root.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                dirs.push(entry.path());
            } else if entry.file_name() == "data.mdb" {
                let closing = mainstay_store::storage::closing(&dir);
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
