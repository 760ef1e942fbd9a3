//! The simulated disk: real files in a temporary directory, and a record of what was not yet
//! synced.
//!
//! Everything is written to real files at once, because LMDB reads its file through a memory map.
//! For each write since a file's last sync, the tracker keeps what was there before. A power loss
//! first resets the file to its last synced content. Then it applies some of the unsynced writes
//! again. The run's [`Persistence`] model chooses them: none, all, a prefix, any subset, or any
//! subset of 512-byte sectors (torn). The same holds for names. A created, renamed or removed name
//! is certain only after a sync of its directory, and a power loss may undo the newest of these
//! changes.
//!
//! The log uses the disk through the runtime's interface, [`SimDisk`]. LMDB calls the C library
//! itself, so [`intercept`] catches its `pwrite`, `pwritev`, `fdatasync` and so on. So the real
//! LMDB runs under the same model, with production's flags.
//!
//! Invariants:
//! - Each handle carries the epoch of the process that opened it. So destructors and late jobs of a
//!   killed process change nothing on the disk.
//! - A killed process loses nothing that it wrote, because the kernel has it. Only a power loss
//!   loses data.
//! - Syncs cost no real I/O, because the tracker decides what is durable.
//! - A failed sync loses the data that it should have made durable. Processes can still read the
//!   data, and later syncs succeed without it. The next power loss shows that the disk never had
//!   it. Only writing the data again helps.
//! - A removed file takes no space once its removal is certain. So a run's disks stay as small as
//!   the members' data.
//!
//! The disk can also break its contract on request (`disk/damage.rs`).
//!
//! Left out: writes to different files have no common order. Each file's lost writes are chosen
//! independently, which covers every order.

mod caught;
mod damage;
mod intercept;
mod process;
mod undo;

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

/// The unsynced writes that are on the disk after a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    /// Nothing of them.
    Nothing,
    /// All of them.
    All,
    /// The oldest ones.
    Prefix,
    /// Any of them, each whole.
    Subset,
    /// Any of their sectors of 512 bytes.
    Torn,
}

impl Persistence {
    /// All of them.
    pub const ALL: [Self; 5] = [Self::Nothing, Self::All, Self::Prefix, Self::Subset, Self::Torn];
}

/// Counts what happened on a disk, so that a report can show which faults took effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Calls that wrote, synced or renamed.
    pub operations: u64,
    /// Syncs.
    pub syncs: u64,
    /// Power losses.
    pub power_losses: u64,
    /// Unsynced writes that a power loss removed, as a whole or in part.
    pub lost_writes: u64,
    /// The same for each model, in the order of [`Persistence::ALL`]. For the model that keeps all,
    /// this counts the writes that were kept.
    pub met: [u64; Persistence::ALL.len()],
    /// Changes of names that a power loss undid.
    pub lost_names: u64,
    /// Calls that failed because the disk was full.
    pub full: u64,
    /// Calls that failed with an I/O error.
    pub errors: u64,
    /// Bits flipped.
    pub flips: u64,
    /// Calls by LMDB that were intercepted.
    pub engine: u64,
    /// Syncs by LMDB that were intercepted.
    pub engine_syncs: u64,
    /// Processes that died in the middle of a disk call.
    pub crashes: u64,
    /// Reads and writes that were damaged without an error.
    pub damages: u64,
}

impl Counters {
    /// Adds another disk's.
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

/// One machine's disk. All processes that ever ran on the machine share it.
pub struct HostDisk {
    root: PathBuf,
    epoch: AtomicU64,
    /// Whether a process is alive. LMDB's calls carry no epoch. But LMDB's environment is closed
    /// before the next process starts, so the calls belong to the running process.
    running: AtomicBool,
    state: Mutex<State>,
    /// Called when the process dies in the middle of an operation. Its network must stop in the
    /// same instant. Otherwise the process could still report something that it never did.
    on_crash: Mutex<Option<OnCrash>>,
    /// How many files and sockets may be open, and a function that counts those that are not in
    /// `open`.
    descriptors: Mutex<Option<(usize, CountSockets)>>,
    /// Each file that is open through [`SimDisk`] holds a clone, so the count of clones is the
    /// count of files.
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
    /// The process dies in this many further operations.
    crash_in: Option<u64>,
    full: bool,
    /// The bytes by which files may still grow; `None` for as many as they like.
    room: Option<u64>,
    /// The size that the disk reports; `None` for a huge one.
    size: Option<u64>,
    /// This many operations fail with an I/O error.
    fail: u64,
    /// The next sync fails.
    fail_sync: bool,
    /// The next sync of the log fails.
    fail_log_sync: bool,
    /// The process dies in this many further syncs.
    crash_in_sync: Option<u64>,
    /// The process dies in this many further syncs of the log.
    crash_in_log_sync: Option<u64>,
    /// This many reads fail with an I/O error.
    fail_reads: u64,
    /// Damage to the next read, or to the next write to the log, without an error.
    read_damage: Option<ReadDamage>,
    write_damage: Option<(WriteDamage, u64)>,
}

/// Every tracked file of this program, by device and inode. The intercepted calls find their file
/// here.
static TRACKED: LazyLock<Mutex<HashMap<(u64, u64), Owner>>> = LazyLock::new(Mutex::default);

/// The disks whose directories LMDB may open files in.
static ROOTS: Mutex<Vec<Arc<HostDisk>>> = Mutex::new(Vec::new());

#[derive(Clone)]
struct Owner {
    host: Arc<HostDisk>,
    epoch: u64,
    tracked: Arc<Mutex<Tracked>>,
}

/// Counts down to a scheduled crash, and says whether the crash happens now.
fn counted_down(left: &mut Option<u64>) -> bool {
    let Some(left) = left else { return false };
    *left = left.saturating_sub(1);
    *left == 0
}

fn gone() -> io::Error {
    io::Error::other("the process that opened this is dead")
}

impl HostDisk {
    /// Creates an empty disk in a real directory, which must exist and be empty.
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

    /// The real directory that stands for the whole disk.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Opens the disk for a new process: handles of earlier ones stop working.
    pub fn boot(self: &Arc<Self>) -> SimDisk {
        let epoch = self.epoch.fetch_add(1, Ordering::SeqCst) + 1;
        self.running.store(true, Ordering::SeqCst);
        let mut state = lock(&self.state);
        state.locks.clear();
        state.crash_in = None;
        (state.fail, state.fail_sync, state.crash_in_sync) = (0, false, None);
        (state.crash_in_log_sync, state.fail_log_sync) = (None, false);
        drop(state);
        SimDisk { host: self.clone(), epoch }
    }

    /// Marks the process as dead. Nothing that it has open works any more.
    pub fn freeze(&self) {
        self.epoch.fetch_add(1, Ordering::SeqCst);
        self.running.store(false, Ordering::SeqCst);
    }

    /// Sets what else happens in the instant of a scheduled crash.
    pub fn on_crash(&self, act: impl Fn() + Send + Sync + 'static) {
        *lock(&self.on_crash) = Some(Box::new(act));
    }

    /// Lets the process die in its `n`-th disk operation from now on, before it takes effect.
    pub fn crash_in(&self, n: u64) {
        lock(&self.state).crash_in = Some(n.max(1));
    }

    /// Kills the process now, in the middle of its present operation.
    pub fn crash(&self) {
        self.freeze();
        let mut state = lock(&self.state);
        (state.crash_in, state.crash_in_sync, state.crash_in_log_sync) = (None, None, None);
        state.counters.crashes += 1;
        drop(state);
        if let Some(act) = &*lock(&self.on_crash) {
            act();
        }
    }

    /// Makes the disk full, or no longer full.
    pub fn set_full(&self, full: bool) {
        lock(&self.state).full = full;
    }

    /// Sets by how many bytes files may still grow. Removed files give no space back.
    pub fn set_room(&self, room: Option<u64>) {
        lock(&self.state).room = room;
    }

    /// Makes the disk a small one. It always reports all of its size as free, so that a run can go
    /// on.
    pub fn set_size(&self, bytes: u64) {
        lock(&self.state).size = Some(bytes);
    }

    /// Limits how many files and sockets the machine's processes may have open together.
    pub fn limit_descriptors(
        &self,
        most: usize,
        sockets: impl Fn() -> usize + Send + Sync + 'static,
    ) {
        *lock(&self.descriptors) = Some((most, Box::new(sockets)));
    }

    /// Says whether another file may be opened.
    fn has_descriptor(&self) -> io::Result<()> {
        let limit = lock(&self.descriptors);
        let Some((most, sockets)) = &*limit else { return Ok(()) };
        if Arc::strong_count(&self.open) + sockets() <= *most {
            return Ok(());
        }
        Err(io::Error::from_raw_os_error(libc::EMFILE))
    }

    /// Lets the next `n` writes fail with an I/O error.
    pub fn fail_writes(&self, n: u64) {
        lock(&self.state).fail = n;
    }

    /// Lets the next sync fail. The data that it should have made durable is lost.
    pub fn fail_sync(&self) {
        lock(&self.state).fail_sync = true;
    }

    /// Lets the next sync of the log fail. The data that it should have made durable is lost.
    pub fn fail_log_sync(&self, fails: bool) {
        lock(&self.state).fail_log_sync = fails;
    }

    /// Lets the process die in its `n`-th sync from now on, before that takes effect.
    pub fn crash_in_sync(&self, n: u64) {
        lock(&self.state).crash_in_sync = Some(n.max(1));
    }

    /// Lets the process die in its `n`-th sync of a file of the log from now on, before that takes
    /// effect.
    pub fn crash_in_log_sync(&self, n: u64) {
        lock(&self.state).crash_in_log_sync = Some(n.max(1));
    }

    /// Returns the counts so far.
    pub fn counters(&self) -> Counters {
        lock(&self.state).counters
    }

    /// Flips one bit of a file.
    pub fn flip(&self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        let file = File::options().read(true).write(true).open(path)?;
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset)?;
        byte[0] ^= 1 << (bit % 8);
        file.write_all_at(&byte, offset)?;
        lock(&self.state).counters.flips += 1;
        Ok(())
    }

    /// Takes the power of a machine whose process is dead and whose LMDB environment is closed. The
    /// persistence model decides what remains of the unsynced writes.
    pub fn power_loss(&self, model: Persistence, rng: &mut Rng) {
        self.freeze();
        let mut state = lock(&self.state);
        state.counters.power_losses += 1;
        let files: Vec<_> = state.files.values().cloned().collect();
        for tracked in files {
            let mut tracked = lock(&tracked);
            let unsynced = tracked.open();
            let lost = tracked.lose(model, rng);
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

    /// Removes all files: the machine gets a new disk.
    pub fn wipe(&self) {
        self.freeze();
        let mut state = lock(&self.state);
        for id in std::mem::take(&mut state.files).into_keys() {
            lock(&TRACKED).remove(&id);
        }
        state.names.clear();
        let _ = std::fs::remove_dir_all(self.root.with_extension("trash"));
        for entry in std::fs::read_dir(&self.root).into_iter().flatten().flatten() {
            let _ = std::fs::remove_dir_all(entry.path());
            let _ = std::fs::remove_file(entry.path());
        }
    }

    /// Removes this disk from the tables of the program. Called at the end of a run.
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

    /// Takes space for new data, or rejects if the disk is full.
    fn needs_room(&self, bytes: u64) -> io::Result<()> {
        let mut state = lock(&self.state);
        if !state.full && state.room.is_none_or(|room| room >= bytes) {
            state.room = state.room.map(|room| room - bytes);
            return Ok(());
        }
        state.counters.full += 1;
        Err(io::Error::from_raw_os_error(libc::ENOSPC))
    }

    /// Counts an operation of a process, and says whether the operation happens.
    fn operation(&self, epoch: u64, writes: bool) -> io::Result<()> {
        if !self.alive(epoch) {
            return Err(gone());
        }
        let mut state = lock(&self.state);
        state.counters.operations += 1;
        if counted_down(&mut state.crash_in) {
            drop(state);
            self.crash();
            return Err(gone());
        }
        if writes && state.fail > 0 {
            state.fail -= 1;
            state.counters.errors += 1;
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        Ok(())
    }

    /// Counts a sync of the log, and says whether the sync happens.
    fn syncs_log(&self, epoch: u64) -> io::Result<()> {
        if !self.alive(epoch) {
            return Err(gone());
        }
        let mut state = lock(&self.state);
        // The sync itself follows, and fails there.
        state.fail_sync |= std::mem::take(&mut state.fail_log_sync);
        let injections = counted_down(&mut state.crash_in_log_sync);
        drop(state);
        if injections {
            self.crash();
            return Err(gone());
        }
        Ok(())
    }

    fn syncs(&self, epoch: u64) -> io::Result<()> {
        self.operation(epoch, false)?;
        self.trace.note("sync", [self.machine(), 0, 0]);
        let mut state = lock(&self.state);
        if counted_down(&mut state.crash_in_sync) {
            drop(state);
            self.crash();
            return Err(gone());
        }
        state.counters.syncs += 1;
        if std::mem::take(&mut state.fail_sync) {
            state.counters.errors += 1;
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        Ok(())
    }

    /// Tracks a file by its inode, under the epoch of the process that opened it last.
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

    /// Returns a number for the trace that does not change from run to run.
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
        // A full disk still accepts writes that replace old data.
        let growth = (offset + buf.len() as u64).saturating_sub(file.metadata()?.len());
        if growth > 0 {
            self.host.needs_room(growth)?;
        }
        let mut tracked = lock(&self.tracked);
        tracked.note(offset, buf, durable)?;
        put_at(file, buf, offset)
    }

    fn sync(&self) -> io::Result<()> {
        let synced = self.host.syncs(self.epoch);
        match &synced {
            Ok(()) => lock(&self.tracked).settle(),
            Err(error) if error.raw_os_error() == Some(libc::EIO) => lock(&self.tracked).forget(),
            // The process died before it could ask the kernel.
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
            self.host.needs_room(len - old)?;
        }
        let mut tracked = lock(&self.tracked);
        let mut before = Vec::new();
        if len < old {
            before.resize(usize::try_from(old - len).expect("a simulated file fits in memory"), 0);
            file.read_exact_at(&mut before, len)?;
        }
        // An empty `after` marks a change of the length alone.
        tracked.undo.push(Undo {
            offset: len.min(old),
            before,
            after: Data::Bytes(Vec::new()),
            len_before: old,
            len_after: len,
            fate: Fate::Open,
        });
        file.set_len(len)
    }
}

#[cfg(test)]
mod tests;
