//! The careless operator: executes a [`Sequence`] of mistakes, undoes what can be undone, and
//! checks the promises about identity, history and repair.
//!
//! | promise | checks |
//! |---|---|
//! | A: a cluster that the operator has left alone is never harmed | `promise-a` |
//! | B: no automatic step starts a new history | `promise-b` |
//! | C: at most one command brings back a write that a disk still holds | `promise-c` |
//! | damage to a minority heals without a command | `heals-by-itself` |
//! | the server never destroys the last copy of a write | `last-copy-stays` |
//! | a repair fetches the new files before it gives up the old ones | `repair-keeps-copy` |
//! | no member serves while a reachable one knows better | `no-stale-history`, `one-history` |
//! | a member that is known to have forgotten something gets a new ID | `old-copy-stays-out` |
//! | settings outrank callers | `settings-outrank-callers` |
//! | automation never lowers availability | `quorum-stays`, `repairs-are-limited` |
//! | automation never hides its cause | `missing-volume-waits` |
//! | every wait has an exit | `wait-has-exit` |
//!
//! `jepsen/operator` defines the steps. Here, `steps` executes them, `ending` brings the cluster
//! back, and `oracle` says what a correct server may do in between. The steps in `outsiders`,
//! `recover` and `salvage` come with checks of their own. The history checker is not used, because
//! it assumes that there is one history.
//!
//! One task plays both the operator and the init system, so a process never starts while its files
//! are being changed. Every wait of that task must therefore go through `Operator::during`.

mod clients;
mod ending;
mod files;
mod guard;
mod machine;
mod oracle;
mod outsiders;
mod recover;
mod salvage;
mod steps;

use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use operator::{Action, Flag, Sequence};

use self::clients::{Client, name};
pub use self::ending::{Ending, Exit};
use self::files::{Holdings, Writes};
use self::machine::{Machine, Past};
use self::oracle::Oracle;
pub(crate) use self::outsiders::OUTSIDER_MACHINES;
use self::outsiders::{Bystander, Drill};
pub(crate) use self::recover::recover;
use self::salvage::PutBack;
use crate::invariants::Found;
use crate::runtime::rng::Rng;
use crate::runtime::spawn;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::{End, Phase, World};

const TICK: Duration = Duration::from_millis(100);

/// How long the init system waits before it restarts a process that has failed.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Runs `sequence` on a fresh cluster. Returns `None` after adding a violation to `found`, or if
/// the ending can't be judged because a member may have joined the copy of a drill.
pub async fn run(world: Arc<World>, sequence: &Sequence, found: Found) -> Option<Ending> {
    let seed = world.plan.seed;
    let size = sequence.members;
    let oracle = Rc::new(RefCell::new(Oracle::new(world.clone(), found.clone(), size)));
    let client = |host: &str| Client::new(&world, host, oracle.clone());
    let mut operator = Operator {
        world: world.clone(),
        found: found.clone(),
        oracle: oracle.clone(),
        client: client("operator"),
        rng: Rng::new(seed, "operator"),
        size,
        shelf: crate::temporary_dir(),
        snapshots: BTreeMap::new(),
        backups: Vec::new(),
        moved_away: Writes::new(),
        stored_ids: Vec::new(),
        exited_at: BTreeMap::new(),
        checked_repairs: BTreeSet::new(),
        demoted: BTreeSet::new(),
        bystander: None,
        drill: None,
        is_drill_closed: false,
        put_back: None,
        kept_cluster_id: None,
    };
    // A hasty operator begins before the members have flushed their first entries to their stores.
    let is_hasty = Rng::new(seed, "haste").below(6) == 0;
    let pause = if is_hasty { Duration::from_millis(5) } else { Duration::from_secs(1) };
    operator.form_cluster(pause).await?;
    for i in 0..size {
        let host = format!("reader {i}");
        world.background(client(&host).keep_reading(i, Rng::new(seed, &host)));
    }
    // In the other runs, the cluster is idle except for the steps that write.
    let writer = (operator.rng.below(4) > 0)
        .then(|| spawn(client("writer").keep_writing(size, Rng::new(seed, "writer"))));
    operator.pause(2 * pause).await;
    for step in &sequence.steps {
        if !found.any() {
            tracing::info!(target: "mainstay_operator", "{step}");
            operator.execute(step).await;
            // Some time passes between two commands.
            let longest = *operator.rng.pick(&[10, 500, 4_000]);
            let pause = Duration::from_millis(operator.rng.between(1, longest));
            operator.pause(pause).await;
        }
    }
    writer.inspect(|task| task.abort());
    if found.any() { None } else { operator.end(sequence).await }
}

struct Operator {
    world: Arc<World>,
    found: Found,
    oracle: Rc<RefCell<Oracle>>,
    client: Client,
    rng: Rng,
    /// The number of members. Slot `size` is for a duplicate, the next `size` are for the second
    /// cluster, and the rest are [`OUTSIDER_MACHINES`].
    size: usize,
    /// Holds the files of `snapshots` and `backups`.
    shelf: tempfile::TempDir,
    snapshots: BTreeMap<usize, Snapshot>,
    /// Oldest first.
    backups: Vec<Backup>,
    /// The writes in directories that the operator has moved away, as an error told them to.
    moved_away: Writes,
    /// Each member's ID, as the operator's inventory has it.
    stored_ids: Vec<u64>,
    /// When the init system noticed the exits that it has not yet reacted to.
    exited_at: BTreeMap<usize, Duration>,
    /// The random names of the folders in quarantine that `check_repairs` has seen.
    checked_repairs: BTreeSet<std::ffi::OsString>,
    /// The members that the operator has last added as learners.
    demoted: BTreeSet<usize>,
    bystander: Option<Bystander>,
    drill: Option<Drill>,
    /// Whether the machine for drills is cut off from all others.
    is_drill_closed: bool,
    put_back: Option<PutBack>,
    /// The cluster that served after the last `recover --keep`.
    kept_cluster_id: Option<u64>,
}

struct Snapshot {
    dir: PathBuf,
    taken: Duration,
    past: Past,
    writes: Writes,
}

struct Backup {
    file: PathBuf,
    writes: Writes,
}

impl Operator {
    fn oracle(&self) -> RefMut<'_, Oracle> {
        self.oracle.borrow_mut()
    }

    fn machine(&self, i: usize) -> RefMut<'_, Machine> {
        RefMut::map(self.oracle(), |oracle| &mut oracle.machines[i])
    }

    fn now(&self) -> Duration {
        self.world.time.elapsed()
    }

    async fn form_cluster(&mut self, poll_interval: Duration) -> Option<()> {
        for i in 0..self.size {
            self.world.slots[i].disk.set_mounted(true);
            self.world.start(i).await;
        }
        let until = self.now() + Duration::from_secs(60);
        while self.now() < until && !self.found.any() {
            self.pause(poll_interval).await;
            let Ok((members, read)) = self.inspect().await else { continue };
            let id = |i| members.iter().find(|it| it.name == name(i)).map(|it| it.id);
            self.stored_ids = (0..self.size).filter_map(id).collect();
            self.oracle().cluster_id = read.identity.cluster_id;
            return Some(());
        }
        self.oracle().report("heals-by-itself", "the cluster does not form");
        None
    }

    /// Waits for `length`, or until a check has failed.
    async fn pause(&mut self, length: Duration) {
        if !self.found.any() {
            self.during(sleep(length)).await;
        }
    }

    /// Plays the init system until `future` is ready.
    async fn during<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        loop {
            self.supervise().await;
            if let Some(result) = within(TICK, &mut future).await {
                return result;
            }
        }
    }

    async fn supervise(&mut self) {
        self.oracle().tick();
        (0..self.size).for_each(|i| self.check_repairs(i));
        for i in 0..self.world.slots.len() {
            let now = self.now();
            if lock(&self.world.slots[i].machine).disk.stalled_until < now {
                self.slow_down(i, Duration::ZERO);
            }
            let Phase::Ended(end) = self.world.phase(i) else { continue };
            let error = match end {
                // For a repair, the process executes itself again.
                End::Repair(_) => None,
                End::Failed(error) | End::Rejected(error) => Some(error),
                End::Removed => Some(ending::REMOVED.to_owned()),
                End::Stopped | End::Crashed => Some(format!("{end:?}")),
            };
            if error.is_some() && now < *self.exited_at.entry(i).or_insert(now) + RESTART_DELAY {
                continue;
            }
            tracing::info!(target: "mainstay_operator", error, "restarting {}", name(i));
            if i <= self.size && error.is_some() {
                self.machine(i).exit = error;
            }
            self.exited_at.remove(&i);
            self.world.kill(i).await;
            self.world.start(i).await;
        }
    }

    /// Kills the process on machine `i`, so that its files and flags can be changed.
    async fn kill(&mut self, i: usize) {
        self.oracle().disturb(i);
        self.world.kill(i).await;
        self.world.slots[i].disk.sync_all();
        self.check_repairs(i);
        self.exited_at.remove(&i);
        self.oracle().assess();
    }

    /// Starts the processes on these machines in the same instant, except the stopped ones.
    async fn start(&mut self, machines: &[usize]) {
        for &i in machines {
            let machine = self.machine(i).clone();
            if machine.is_stopped {
                continue;
            }
            self.world.override_flags(i, self.flags(i, &machine));
            let is_slow = std::mem::take(&mut self.machine(i).starts_slowly);
            self.slow_down(i, if is_slow { Action::DELAY } else { Duration::ZERO });
            self.oracle().disturb(i);
            let is_empty = files::files_below(&self.used_dir(i, &machine)).is_empty();
            self.machine(i).started_empty = is_empty;
            self.machine(i).exit = None;
            self.world.start(i).await;
        }
        self.oracle().assess();
    }

    /// Stalls machine `i` for `length`. Disk calls outside of workers take no simulated time, so we
    /// also delay the calls that a starting member makes to its own peer URL.
    fn slow_down(&self, i: usize, length: Duration) {
        let slot = &self.world.slots[i];
        lock(&slot.machine).disk.stalled_until = self.now() + length;
        self.world.network.slow(slot.host, slot.host, length);
    }

    fn used_dir(&self, i: usize, machine: &Machine) -> PathBuf {
        let disk = &self.world.slots[i].disk;
        if machine.has(Flag::WrongDataDir) { disk.root().join("wrong") } else { disk.data_dir() }
    }

    fn flags(&self, i: usize, machine: &Machine) -> Vec<(&'static str, String)> {
        let listing = |members: std::ops::Range<usize>| {
            self.world.cluster_flag(&members.map(name).collect::<Vec<_>>())
        };
        let member = machine.member;
        let cluster = match &machine.added_with {
            _ if machine.is_scratch => listing(member..member + 1),
            _ if machine.has(Flag::StaleCluster) => listing(0..member + 1),
            Some(cluster) => cluster.clone(),
            None => listing(0..self.size),
        };
        let state = if machine.says_new() { "new" } else { "existing" };
        let mut flags = vec![
            ("name", name(member)),
            ("initial-advertise-peer-urls", self.world.peer_url(&name(member))),
            ("initial-cluster", cluster),
            ("initial-cluster-state", state.to_owned()),
            ("data-dir", self.used_dir(i, machine).display().to_string()),
            ("force-new-cluster", machine.has(Flag::ForceNewCluster).to_string()),
        ];
        // The world goes by the host's name, and a duplicate has another host than its original.
        if i == self.size && self.world.is_arbiter(&name(member)) {
            flags.push(("arbiter", true.to_string()));
        }
        if machine.has_other_token() {
            let token = if machine.is_scratch { "scratch" } else { "other" };
            flags.push(("initial-cluster-token", token.to_owned()));
        }
        if machine.has(Flag::WrongWalDir) {
            let dir = self.world.slots[i].disk.root().join("wrong-wal");
            flags.push(("wal-dir", dir.display().to_string()));
        }
        flags
    }

    /// Makes a change to files, and tells the oracle which writes it has destroyed. Any other loss
    /// since the previous change was the server's doing.
    fn change_files(&mut self, change: impl FnOnce(&mut Self)) {
        self.audit();
        change(self);
        self.forget_put_back_if_gone();
        let (held, intact) = self.holdings();
        self.oracle().note_holdings(held, &intact);
    }

    /// Compares each store that machine `i` has just quarantined with the files that it still uses.
    fn check_repairs(&mut self, i: usize) {
        let disk = &self.world.slots[i].disk;
        for folder in files::quarantined_stores(&disk.data_dir()) {
            if self.checked_repairs.insert(folder.file_stem().unwrap_or_default().to_owned()) {
                let mut kept = self.read_dir(&disk.data_dir());
                kept.add(&self.read_dir(&disk.root().join("wrong-wal")));
                let old = self.read_dir(&folder).anywhere.applied;
                self.oracle().check_repair(i, &old, &kept.in_use.traces);
            }
        }
    }

    fn audit(&self) {
        self.check_put_back();
        let mut shelved = self.moved_away.clone();
        shelved.extend(self.snapshots.values().flat_map(|it| &it.writes));
        shelved.extend(self.backups.iter().flat_map(|it| &it.writes));
        let (held, _) = self.holdings();
        self.oracle().check_holdings(held, &shelved);
    }

    /// Returns what all machines hold, and the writes on intact volumes, mounted or not.
    fn holdings(&self) -> (Holdings, Writes) {
        let mut all = Holdings::default();
        let mut intact = Writes::new();
        for (i, slot) in self.world.slots.iter().enumerate().take(self.size + 1) {
            let mut dirs = [slot.disk.data_dir(), slot.disk.hidden_dir()];
            if !slot.disk.is_mounted() {
                dirs.reverse();
            }
            let [volume, covered] = dirs.map(|dir| self.read_dir(&dir));
            if i < self.size && self.machine(i).volume.is_intact() {
                intact.extend(&volume.in_use.traces);
            }
            let wrong = ["wrong", "wrong-wal"].map(|it| self.read_dir(&slot.disk.root().join(it)));
            [volume, covered].iter().chain(&wrong).for_each(|it| all.add(it));
        }
        (all, intact)
    }

    fn read_dir(&self, dir: &std::path::Path) -> Holdings {
        Holdings::read(dir, &self.shelf.path().join("scratch"))
    }
}
