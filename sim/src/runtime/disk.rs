//! The simulated disk: real files in a temporary directory, plus an undo log of unsynced changes.
//!
//! Every write goes to the real file immediately, because LMDB reads through `mmap`. For each write
//! since a file's last fsync, we also keep the bytes that it replaced. A power cut rolls the file
//! back to its last synced content and then replays some of the unsynced writes, as chosen by the
//! [`Persistence`] model: none, all, a prefix, any subset, or any subset of their 512-byte sectors.
//! Directory entries work alike: a create, rename or unlink is durable only once the directory has
//! been synced, and a power cut may undo the most recent ones.
//!
//! The Raft log does its I/O through [`SimDisk`], our implementation of the runtime's `Disk`. LMDB
//! calls libc directly, so [`intercept`] overrides `pwrite`, `pwritev`, `fdatasync` and the like.
//! The real LMDB therefore runs under the same model, with its production flags.
//!
//! Invariants:
//! - Each handle carries the *epoch* of the process that opened it, and fails once that process is
//!   dead. Destructors and late jobs of a killed process thus can't change the disk.
//! - Killing a process loses none of its writes, since they are in the page cache. Only a power cut
//!   loses data.
//! - An fsync does no real I/O: the undo log alone decides what is durable.
//! - A failed fsync loses the writes that it covered, as on Linux. They remain readable and later
//!   fsyncs succeed, but the next power cut discards them unless they were written again.
//! - A deleted file is really removed once the unlink is durable, so a run's disks stay about as
//!   small as the members' data.
//!
//! Silent corruption and read errors are in `disk/damage.rs`, and mounts in `disk/volume.rs`.
//!
//! We don't model an order between writes to different files. Each file's lost writes are drawn
//! independently, which covers every possible order.

mod caught;
mod damage;
mod intercept;
mod process;
mod undo;
mod volume;

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};

pub(crate) use self::caught::{Caught, caught_resize, caught_sync, caught_write};
use self::damage::ReadDamage;
pub use self::damage::WriteDamage;
pub use self::process::{SimDisk, SimFile};
use self::undo::{Data, Fate, NameOp, Tracked, Undo, put_at};
use crate::runtime::memory::Heap;
use crate::runtime::rng::Rng;
use crate::runtime::trace::{Trace, lock};

const SECTOR: usize = 512;

/// Which of a file's unsynced writes survive a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    Nothing,
    All,
    /// The oldest writes, up to a random point.
    Prefix,
    /// A random subset of whole writes.
    Subset,
    /// A random subset of their 512-byte sectors.
    Torn,
}

impl Persistence {
    pub const ALL: [Self; 5] = [Self::Nothing, Self::All, Self::Prefix, Self::Subset, Self::Torn];
}

/// Event counts for one disk, so that a report can show which faults actually took effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Calls at which a crash can be scheduled: opens, writes, resizes, syncs, renames and so on.
    pub operations: u64,
    pub syncs: u64,
    pub power_losses: u64,
    /// Unsynced writes that a power cut discarded, entirely or in part.
    pub lost_writes: u64,
    /// `lost_writes` per model, in the order of [`Persistence::ALL`]. Since [`Persistence::All`]
    /// loses nothing, its entry counts the unsynced writes that survived instead.
    pub met: [u64; Persistence::ALL.len()],
    /// Creates, renames and unlinks that a power cut undid.
    pub lost_names: u64,
    /// Calls that failed with `ENOSPC`.
    pub full: u64,
    /// Calls that failed with `EIO`.
    pub errors: u64,
    pub flips: u64,
    /// Intercepted calls from LMDB.
    pub engine: u64,
    /// The syncs among `engine`.
    pub engine_syncs: u64,
    /// Scheduled crashes that happened.
    pub crashes: u64,
    /// Silent corruptions of reads, writes or stored files.
    pub damages: u64,
}

impl Counters {
    pub fn add(&mut self, other: &Self) {
        self.operations += other.operations;
        self.syncs += other.syncs;
        self.power_losses += other.power_losses;
        self.lost_writes += other.lost_writes;
        for (sum, more) in self.met.iter_mut().zip(other.met) {
            *sum += more;
        }
        self.lost_names += other.lost_names;
        self.full += other.full;
        self.errors += other.errors;
        self.flips += other.flips;
        self.engine += other.engine;
        self.engine_syncs += other.engine_syncs;
        self.crashes += other.crashes;
        self.damages += other.damages;
    }
}

/// One machine's disk, which outlives the processes that use it.
pub struct HostDisk {
    root: PathBuf,
    epoch: AtomicU64,
    /// Whether a process is alive. LMDB's calls carry no epoch, but we can attribute them to the
    /// current process because the previous environment is closed before the next process starts.
    running: AtomicBool,
    state: Mutex<State>,
    /// Called when a scheduled crash happens, to cut off the process's network in the same instant.
    /// Otherwise the process could still send messages about a write that never happened.
    on_crash: Mutex<Option<OnCrash>>,
    /// The descriptor limit, and a function that counts the descriptors not covered by `open`.
    descriptors: Mutex<Option<(usize, CountSockets)>>,
    /// Each [`SimFile`] holds a clone, so the strong count tracks the number of open files.
    open: Arc<()>,
    trace: Trace,
}

type OnCrash = Box<dyn Fn() + Send + Sync>;
type CountSockets = Box<dyn Fn() -> usize + Send + Sync>;

#[derive(Default)]
struct State {
    files: BTreeMap<(u64, u64), Arc<Mutex<Tracked>>>,
    names: Vec<NameOp>,
    trash: u64,
    locks: BTreeMap<PathBuf, u64>,
    counters: Counters,
    /// Operations left until a scheduled crash.
    crash_in: Option<u64>,
    full: bool,
    /// Whether a volume is mounted at the data directory.
    is_mounted: bool,
    /// How many more bytes files may grow by, or `None` for no limit.
    room: Option<u64>,
    /// The capacity that the disk reports. `None` reports 1 TiB.
    size: Option<u64>,
    /// How many of the next writing operations fail with `EIO`.
    fail_writes: u64,
    /// Whether the next sync of any file or directory fails.
    fail_sync: bool,
    /// Whether the next sync of a Raft log file fails.
    fail_log_sync: bool,
    /// Syncs left until a scheduled crash.
    crash_in_sync: Option<u64>,
    /// Syncs of Raft log files left until a scheduled crash.
    crash_in_log_sync: Option<u64>,
    /// How many of the next reads fail with `EIO`.
    fail_reads: u64,
    /// Pending silent corruption of a read, and of the next write to the Raft log.
    read_damage: Option<ReadDamage>,
    write_damage: Option<(WriteDamage, u64)>,
}

/// The tracked files of all runs in this OS process, by `(device, inode)`. Intercepted calls have
/// only a descriptor, and look their file up here.
static TRACKED: LazyLock<Mutex<HashMap<(u64, u64), Owner>>> = LazyLock::new(Mutex::default);

/// All live disks, so that we can tell from its path which one a file opened by LMDB is on.
static ROOTS: Mutex<Vec<Arc<HostDisk>>> = Mutex::new(Vec::new());

#[derive(Clone)]
struct Owner {
    host: Arc<HostDisk>,
    epoch: u64,
    tracked: Arc<Mutex<Tracked>>,
}

/// Decrements the countdown to a scheduled crash, and returns `true` if the crash is due.
fn count_down(left: &mut Option<u64>) -> bool {
    let Some(left) = left else { return false };
    *left = left.saturating_sub(1);
    *left == 0
}

fn dead_process_error() -> io::Error {
    io::Error::other("the process that opened this is dead")
}

impl HostDisk {
    /// `root` must be an existing, empty directory.
    pub fn new(root: PathBuf, trace: Trace) -> Arc<Self> {
        intercept::install();
        let disk = Arc::new(Self {
            root,
            epoch: AtomicU64::new(0),
            running: AtomicBool::new(false),
            state: Mutex::new(State::default()),
            on_crash: Mutex::new(None),
            descriptors: Mutex::new(None),
            open: Arc::default(),
            trace,
        });
        lock(&ROOTS).push(disk.clone());
        disk
    }

    /// The real directory that holds the disk's files.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Opens the disk for a new process. This invalidates all earlier handles, releases their
    /// locks, and cancels pending crashes and write or sync errors.
    pub fn boot(self: &Arc<Self>) -> SimDisk {
        let epoch = self.epoch.fetch_add(1, Ordering::SeqCst) + 1;
        self.running.store(true, Ordering::SeqCst);
        let mut state = lock(&self.state);
        state.locks.clear();
        state.crash_in = None;
        state.fail_writes = 0;
        state.fail_sync = false;
        state.crash_in_sync = None;
        state.crash_in_log_sync = None;
        state.fail_log_sync = false;
        drop(state);
        SimDisk { host: self.clone(), epoch }
    }

    /// Marks the current process as dead, so that I/O through its handles fails from now on.
    pub fn freeze(&self) {
        self.epoch.fetch_add(1, Ordering::SeqCst);
        self.running.store(false, Ordering::SeqCst);
    }

    /// Sets the callback that runs at the instant of a scheduled crash.
    pub fn on_crash(&self, act: impl Fn() + Send + Sync + 'static) {
        *lock(&self.on_crash) = Some(Box::new(act));
    }

    /// Crashes the process in its `n`-th disk operation from now, before that operation takes
    /// effect.
    pub fn crash_in(&self, n: u64) {
        lock(&self.state).crash_in = Some(n.max(1));
    }

    /// Crashes the process immediately, even in the middle of a job.
    pub fn crash(&self) {
        self.freeze();
        let mut state = lock(&self.state);
        state.crash_in = None;
        state.crash_in_sync = None;
        state.crash_in_log_sync = None;
        state.counters.crashes += 1;
        drop(state);
        if let Some(act) = &*lock(&self.on_crash) {
            act();
        }
    }

    /// While `full` is set, creating or growing a file fails with `ENOSPC`.
    pub fn set_full(&self, full: bool) {
        lock(&self.state).full = full;
    }

    /// Limits how many more bytes files may grow by. Deleting files doesn't give space back.
    pub fn set_room(&self, room: Option<u64>) {
        lock(&self.state).room = room;
    }

    /// Sets the capacity that the disk reports. Unless [`HostDisk::set_room`] or
    /// [`HostDisk::set_full`] says otherwise, all of it is reported as free, so the run never fills
    /// it.
    pub fn set_size(&self, bytes: u64) {
        lock(&self.state).size = Some(bytes);
    }

    /// Limits open files plus `sockets()` to `most`. Opening a file beyond that fails with
    /// `EMFILE`.
    pub fn limit_descriptors(
        &self,
        most: usize,
        sockets: impl Fn() -> usize + Send + Sync + 'static,
    ) {
        *lock(&self.descriptors) = Some((most, Box::new(sockets)));
    }

    fn check_descriptor_limit(&self) -> io::Result<()> {
        let limit = lock(&self.descriptors);
        let Some((most, sockets)) = &*limit else { return Ok(()) };
        if Arc::strong_count(&self.open) + sockets() <= *most {
            return Ok(());
        }
        Err(io::Error::from_raw_os_error(libc::EMFILE))
    }

    /// Makes the next `n` writing operations fail with `EIO`.
    pub fn fail_writes(&self, n: u64) {
        lock(&self.state).fail_writes = n;
    }

    /// Makes the next sync fail with `EIO`, which loses the writes that it covered.
    pub fn fail_sync(&self) {
        lock(&self.state).fail_sync = true;
    }

    /// Like [`HostDisk::fail_sync`], but waits for a sync of a Raft log file. `false` cancels it.
    pub fn fail_log_sync(&self, fails: bool) {
        lock(&self.state).fail_log_sync = fails;
    }

    /// Crashes the process in its `n`-th sync from now, before the data becomes durable.
    pub fn crash_in_sync(&self, n: u64) {
        lock(&self.state).crash_in_sync = Some(n.max(1));
    }

    /// Like [`HostDisk::crash_in_sync`], but counts only syncs of Raft log files.
    pub fn crash_in_log_sync(&self, n: u64) {
        lock(&self.state).crash_in_log_sync = Some(n.max(1));
    }

    pub fn counters(&self) -> Counters {
        lock(&self.state).counters
    }

    /// Flips bit `bit % 8` of the byte at `offset`.
    pub fn flip(&self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        let file = File::options().read(true).write(true).open(path)?;
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset)?;
        byte[0] ^= 1 << (bit % 8);
        file.write_all_at(&byte, offset)?;
        lock(&self.state).counters.flips += 1;
        Ok(())
    }

    /// Applies a power cut: discards the unsynced changes that `model` doesn't keep. The process
    /// must already be dead and its LMDB environment closed, because we rewrite the mapped file.
    pub fn power_loss(&self, model: Persistence, rng: &mut Rng) {
        self.freeze();
        let mut state = lock(&self.state);
        state.counters.power_losses += 1;
        let files: Vec<_> = state.files.values().cloned().collect();
        for tracked in files {
            let mut tracked = lock(&tracked);
            let unsynced = tracked.unsynced_writes();
            let lost = tracked.apply_power_loss(model, rng);
            state.counters.lost_writes += lost;
            let met = if model == Persistence::All { unsynced } else { lost };
            state.counters.met[model as usize] += met;
        }
        let keep = match model {
            Persistence::Nothing => 0,
            Persistence::All => state.names.len(),
            _ => rng.index(state.names.len() + 1),
        };
        let undone = state.names.split_off(keep);
        state.counters.lost_names += undone.len() as u64;
        for operation in undone.into_iter().rev() {
            operation.undo();
        }
        for operation in std::mem::take(&mut state.names) {
            operation.settle(&mut state);
        }
    }

    /// Removes all files, as if the disk had been replaced.
    pub fn wipe(&self) {
        self.freeze();
        self.sync_all();
        for entry in std::fs::read_dir(&self.root).into_iter().flatten().flatten() {
            let _ = std::fs::remove_dir_all(entry.path());
            let _ = std::fs::remove_file(entry.path());
        }
    }

    /// Removes this disk from `ROOTS` and `TRACKED` at the end of a run.
    pub fn forget(&self) {
        lock(&ROOTS).retain(|disk| !std::ptr::eq(&raw const **disk, self));
        let mut state = lock(&self.state);
        for id in std::mem::take(&mut state.files).into_keys() {
            lock(&TRACKED).remove(&id);
        }
    }

    fn alive(&self, epoch: u64) -> bool {
        self.epoch.load(Ordering::SeqCst) == epoch
    }

    /// Accounts for `bytes` of growth, or fails with `ENOSPC`.
    fn reserve_space(&self, bytes: u64) -> io::Result<()> {
        let mut state = lock(&self.state);
        if !state.full && state.room.is_none_or(|room| room >= bytes) {
            state.room = state.room.map(|room| room - bytes);
            return Ok(());
        }
        state.counters.full += 1;
        Err(io::Error::from_raw_os_error(libc::ENOSPC))
    }

    /// Counts a disk operation. Fails if the process is dead, if it crashes here, or (only with
    /// `writes`) if a write error is pending.
    fn operation(&self, epoch: u64, writes: bool) -> io::Result<()> {
        if !self.alive(epoch) {
            return Err(dead_process_error());
        }
        let mut state = lock(&self.state);
        state.counters.operations += 1;
        if count_down(&mut state.crash_in) {
            drop(state);
            self.crash();
            return Err(dead_process_error());
        }
        if writes && state.fail_writes > 0 {
            state.fail_writes -= 1;
            state.counters.errors += 1;
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        Ok(())
    }

    /// Applies the faults that target syncs of the Raft log. The caller then does the actual sync.
    fn begin_log_sync(&self, epoch: u64) -> io::Result<()> {
        if !self.alive(epoch) {
            return Err(dead_process_error());
        }
        let mut state = lock(&self.state);
        // `begin_sync` comes next, and reports the failure.
        state.fail_sync |= std::mem::take(&mut state.fail_log_sync);
        let crashes = count_down(&mut state.crash_in_log_sync);
        drop(state);
        if crashes {
            self.crash();
            return Err(dead_process_error());
        }
        Ok(())
    }

    fn begin_sync(&self, epoch: u64) -> io::Result<()> {
        self.operation(epoch, false)?;
        self.trace.note("sync", [self.machine(), 0, 0]);
        let mut state = lock(&self.state);
        if count_down(&mut state.crash_in_sync) {
            drop(state);
            self.crash();
            return Err(dead_process_error());
        }
        state.counters.syncs += 1;
        if std::mem::take(&mut state.fail_sync) {
            state.counters.errors += 1;
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        Ok(())
    }

    /// Starts or continues tracking `file`, and attributes it to the process with this `epoch`.
    fn track(self: &Arc<Self>, file: &File, epoch: u64) -> io::Result<Owner> {
        let _simulator = Heap::NONE.enter();
        let meta = file.metadata()?;
        let id = (meta.dev(), meta.ino());
        let mut state = lock(&self.state);
        let tracked = state.files.entry(id).or_default().clone();
        if lock(&tracked).file.is_none() {
            lock(&tracked).file = Some(file.try_clone()?);
        }
        let owner = Owner { host: self.clone(), epoch, tracked };
        lock(&TRACKED).insert(id, owner.clone());
        Ok(owner)
    }

    /// Identifies the machine in the trace. We hash only the directory's name, because its full
    /// path differs between runs.
    fn machine(&self) -> u64 {
        let name = self.root.file_name().unwrap_or_default();
        name.as_encoded_bytes().iter().fold(0, |n, b| n * 31 + u64::from(*b))
    }

    fn trash(&self, state: &mut State) -> PathBuf {
        state.trash += 1;
        let dir = self.root.with_extension("trash");
        let _ = std::fs::create_dir_all(&dir);
        dir.join(state.trash.to_string())
    }
}

impl Owner {
    fn alive(&self) -> bool {
        self.host.alive(self.epoch)
    }

    fn write(&self, file: &File, buf: &[u8], offset: u64, durable: bool) -> io::Result<()> {
        let _simulator = Heap::NONE.enter();
        self.host.operation(self.epoch, true)?;
        self.host.trace.note("write", [self.host.machine(), offset, buf.len() as u64]);
        // Overwrites succeed even on a full disk.
        let growth = (offset + buf.len() as u64).saturating_sub(file.metadata()?.len());
        if growth > 0 {
            self.host.reserve_space(growth)?;
        }
        let mut tracked = lock(&self.tracked);
        tracked.record_write(offset, buf, durable)?;
        put_at(file, buf, offset)
    }

    fn sync(&self) -> io::Result<()> {
        let synced = self.host.begin_sync(self.epoch);
        match &synced {
            Ok(()) => lock(&self.tracked).mark_synced(),
            Err(error) if error.raw_os_error() == Some(libc::EIO) => {
                lock(&self.tracked).mark_sync_failed()
            }
            // The process crashed before the call, so the writes stay unsynced.
            Err(_) => {}
        }
        synced
    }

    fn resize(&self, file: &File, len: u64) -> io::Result<()> {
        let _simulator = Heap::NONE.enter();
        self.host.operation(self.epoch, true)?;
        self.host.trace.note("resize", [self.host.machine(), len, 0]);
        let old = file.metadata()?.len();
        if len > old {
            self.host.reserve_space(len - old)?;
        }
        let mut tracked = lock(&self.tracked);
        let mut before = Vec::new();
        if len < old {
            before.resize(usize::try_from(old - len).expect("a simulated file fits in memory"), 0);
            file.read_exact_at(&mut before, len)?;
        }
        // An empty `after` means that only the length changed.
        tracked.undo.push(Undo {
            offset: len.min(old),
            before,
            after: Data::Bytes(Vec::new()),
            len_before: old,
            len_after: len,
            fate: Fate::Unsynced,
        });
        file.set_len(len)
    }
}

#[cfg(test)]
mod tests;
