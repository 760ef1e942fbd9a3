//! The store of a member: ordered tables in LMDB, with the newest changes in memory.
//!
//! **The idea.** The Raft log is the source of truth, and the store is the result of applying it.
//! Each log entry or group of entries yields one [`ChangeSet`]. It is merged into an *overlay* in
//! memory and can be read at once. In the background, the store writes batches of whole change sets
//! to LMDB. Each batch is one synced transaction that also contains the position of its last entry.
//! So after a crash, the store is exactly at the state after some entry, and the member replays the
//! later entries from the log.
//!
//! ```text
//!   apply(change set) ─► overlay ──begin_flush──► frozen ──FlushJob::run──► LMDB
//!   view()  reads        overlay      over        frozen        over        LMDB
//! ```
//!
//! `packed/mod.rs` describes how a store compresses its rows and buffers its index updates.
//!
//! **Where a key can be.** `packed` is a layer above `lmdb`, which is unaware of it. A view
//! searches these places in order, and the first that has the key or its deletion wins:
//!
//! | layer | place | holds |
//! |---|---|---|
//! | overlay | memtables, the newest first; some are spilled | what is applied and not durable |
//! | `packed` | the change buffer, with a copy in the journal | recent changes of the indexes |
//! | `packed` | runs of key blocks, the newest first, and blocks | `Keys` and `LeaseKeys`, and all but the newest `Rows` |
//! | `lmdb` | the table's tree, or its layers of long keys | everything else |
//!
//! The first two places hide older values, and a newer run hides an older one.
//! No key is in both of the last two.
//!
//! **Vocabulary.**
//! - *Applied* is the position of the newest change set. *Durable* is the position of the last
//!   commit.
//! - A *memtable* of the overlay holds consecutive change sets, merged by key. The oldest memtables
//!   are *frozen* while they are flushed.
//! - The *trim floor* is the index up to which the log is not needed any more. It is the position
//!   of the second-last commit, so the store can lose its last commit and still recover.
//!
//! **Guarantees.**
//! - The positions of change sets have no gaps. A gap means that an entry was lost, so the store
//!   panics.
//! - A view shows whole change sets only, and all up to [`View::applied`].
//! - LMDB always contains whole change sets up to the stored position, never a part of a change
//!   set.
//! - A memtable leaves the overlay only under the write lock, after its commit is visible.
//! - A read or a maintenance transaction that meets damage fails, and [`Storage::damage`] keeps the
//!   first finding. The store goes on.
//! - After a failed flush, write or sync, nothing more is written ([`StorageError::Poisoned`]).
//!   Views continue to work with the existing data. Only a restart can find out what is on disk.
//! - Opening a store reads only the small tables ([`Table::SMALL`]), the structure of the trees
//!   (`pages.rs`) and the journal. Damage in these is an error.
//!
//! **Threads.** [`Storage`] is a handle that can be shared. One thread must make all calls of
//! `apply` and `begin_flush`. One worker must run all calls of [`FlushJob::run`] and
//! [`Storage::maintenance`]. Views can be used on any thread.
//!
//! **Left out.** Checksums of pages. LMDB has none, so the rows have their own (see `checksum.rs`
//! and `mvcc`). `lmdb.rs` lists the damage that remains unnoticed. There is also only one
//! environment, and readers cannot write.

#![deny(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod bloom;
mod bulk;
mod checksum;
mod data;
mod defrag;
mod error;
mod file_length;
mod flush;
pub mod generations;
mod lmdb;
mod long_key_list;
mod long_keys;
mod map_size;
mod neighbours;
mod opening;
mod outcome;
mod overlay;
mod packed;
pub mod pages;
pub mod schema;
mod sizes;
mod spilled;
mod view;
mod writeback;

#[cfg(test)]
mod tests;

use std::any::Any;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};

pub use bulk::BulkLoader;
pub use data::Data;
pub use defrag::Copied;
use defrag::Defrag;
pub use error::{Damage, StorageError};
pub use flush::FlushJob;
pub use lmdb::{Closing, closing};
use lmdb::{Lmdb, RawTxn};
use mainstay_runtime::buggify;
use mainstay_runtime::swap::{RESERVE_BYTES, Swap};
use mainstay_types::{Index, LogPosition};
use outcome::Running;
pub use outcome::TxnOutcome;
pub use overlay::{ChangeSet, Unwritten, Write};
use overlay::{Layers, Memtable, Overlay};
pub use packed::{Detail, ExportedBlock, HEAD, RowFormat, SentBlock, Space, WriteTxn, head_of};
use packed::{Packed, Sizes};
pub use schema::{RowKey, Table};
pub use spilled::Spilled;
pub use view::{View, is_crossed};
pub use writeback::before_sync;

/// A hook that is called at each named point between two side effects, so that a test can crash the
/// member there. See the crash points of the runtime.
pub type CrashPoint = Arc<dyn Fn(&'static str) + Send + Sync>;

pub struct StorageOptions {
    /// The most address space to reserve for the map (see `map_size.rs`). It costs no memory.
    pub map_bytes: usize,
    /// The expected size of a new store's data, or 0 if unknown. It is used to size the map.
    pub data_bytes: u64,
    /// The limit on dirty index pages in one transaction of a bulk load. LMDB keeps them in memory
    /// until the commit.
    pub dirty_bytes_max: usize,
    /// The memory for decompressed rows and for the change buffer. Each gets half.
    pub cache_bytes: usize,
    /// The most views that may be held at the same time by all threads.
    pub max_readers: u32,
    /// Whether commits skip their sync. A power loss may then destroy the store.
    pub unsynced: bool,
    /// Whether to skip verifying the checksums that `mvcc` puts into its values. This lets tests of
    /// storage write arbitrary bytes to `mvcc`'s tables.
    pub opaque_rows: bool,
    /// A value to keep until the environment is closed, such as the lock on the data directory.
    pub keep: Option<Box<dyn Any + Send + Sync>>,
    /// The runtime's crash points.
    pub crash_point: Option<CrashPoint>,
}

impl Default for StorageOptions {
    fn default() -> Self {
        Self {
            map_bytes: 1 << 40,
            data_bytes: 0,
            dirty_bytes_max: usize::MAX,
            cache_bytes: 128 << 20,
            max_readers: 1024,
            unsynced: false,
            opaque_rows: false,
            keep: None,
            crash_point: None,
        }
    }
}

/// A handle to the store of one member. Clones share the store. The environment is closed when the
/// last handle, view or job is dropped.
#[derive(Clone)]
pub struct Storage {
    shared: Arc<OpenStore>,
}

/// The open store behind all its handles, views and jobs.
struct OpenStore {
    state: RwLock<State>,
    /// The first fatal error. Once it is set, the store rejects all writes.
    poisoned: OnceLock<String>,
    /// The first error that has revealed damage.
    damage: OnceLock<Damage>,
    /// Whether LMDB has failed to begin a read transaction. From then on, a failed read does not
    /// prove damage, so it must not trigger a repair.
    is_unreadable: AtomicBool,
    crash_point: Option<CrashPoint>,
    /// NB: Lock order: never take this lock while holding `state`.
    defrag: Mutex<Defrag>,
    block_bytes: AtomicUsize,
    cache_bytes: AtomicUsize,
    space: Mutex<Space>,
    format: OnceLock<RowFormat>,
}

/// The in-memory results of a commit, which must become visible to views atomically.
struct Committed {
    used_bytes: u64,
    packed: Packed,
}

/// The state that views read. A view takes the lock only while it is opened.
struct State {
    /// The applied changes that are not durable yet. Just after a flush has committed, its
    /// memtables are both here and in LMDB.
    overlay: Overlay,
    applied: LogPosition,
    durable: LogPosition,
    /// The position of the second-last commit, up to which the log may be trimmed.
    before: LogPosition,
    /// The position at which a bulk load completed this store, if there was one.
    loaded: Option<LogPosition>,
    used_bytes: u64,
    packed: Arc<Packed>,
    lmdb: Arc<Lmdb>,
    /// See `StorageOptions::keep`. NB: Declared after `lmdb`, so that the environment is closed
    /// before a directory lock held here is released.
    _keep: Option<Box<dyn Any + Send + Sync>>,
}

impl State {
    /// Publishes a commit to new views. Returns the old packed state, so that the caller can free
    /// its large change buffer outside the lock.
    fn announce(&mut self, committed: Committed) -> Arc<Packed> {
        self.used_bytes = committed.used_bytes;
        self.lmdb.forget_old_readers();
        std::mem::replace(&mut self.packed, Arc::new(committed.packed))
    }

    /// Asserts that `now`, the position of a new change set, directly follows the applied position.
    fn check_next(&self, now: LogPosition) {
        let was = self.applied;
        assert!(now.index == was.index.next(), "change set {now} after {was}: not the next");
        assert!(now.term >= was.term, "change set {now} after {was}: an older term");
    }
}

/// A change set with at least this many writes gets its own memtable, which is built before the
/// overlay is locked.
const LARGE_SET: usize = 4096;

/// Verifying a row takes about as long as verifying this many bytes of key blocks.
const KEY_BLOCK_BYTES_PER_ROW: u64 = 256;

/// A change set that is ready to be added to the overlay.
pub enum Prepared {
    /// The original change set, to be merged under the lock.
    Small(ChangeSet),
    /// A memtable with only this change set.
    Large(Box<Memtable>),
}

impl Storage {
    /// Describes the rows, so that those with similar keys are compressed against each other.
    /// Without it, a row is compressed against the previous row, and gets no head. Later calls are
    /// ignored.
    pub fn compress_by(&self, format: RowFormat) {
        self.shared.format.get_or_init(|| format);
    }

    /// Sets the target size of new blocks, from which the other sizes of the packed format are
    /// derived. Tests use small blocks so that they need few rows. The size is not persisted.
    pub fn set_block_bytes(&self, bytes: usize) {
        self.shared.block_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the position of the newest change set, including those in the overlay.
    pub fn applied(&self) -> LogPosition {
        self.shared.read().applied
    }

    /// Returns the position of the last commit.
    pub fn durable(&self) -> LogPosition {
        self.shared.read().durable
    }

    /// Returns the index up to which the log may be trimmed. It is the index of the second-last
    /// commit. So the store can lose its last commit and still recover from the log.
    pub fn trim_floor(&self) -> Index {
        self.shared.read().before.index
    }

    /// Returns the position at which a bulk load completed this store, or `None` if the store began
    /// empty. A bulk load comes from a peer's snapshot or from a backup.
    ///
    /// If the store is still exactly at this position, it may be ahead of the log, because the log
    /// is reset to that position only after the load. If any other store is ahead of its log, the
    /// end of the log was lost.
    pub fn loaded(&self) -> Option<LogPosition> {
        self.shared.read().loaded
    }

    /// Recomputes the digest (sum of checksums) of `table` and compares it with the stored one. A
    /// table with more than `rows_max` rows is skipped. See `lmdb/digests.rs`.
    pub fn verify_digest(&self, table: Table, rows_max: u64) -> Result<(), Damage> {
        let packed_bytes = self.shared.read().packed.runs.bytes(&[table]).stored;
        let packed_rows = packed_bytes / KEY_BLOCK_BYTES_PER_ROW;
        self.verify(|lmdb| {
            if lmdb.rows(table)? + packed_rows <= rows_max {
                lmdb.verify(&lmdb.new_reader()?, table)?;
            }
            Ok(true)
        })
        .map(drop)
    }

    /// Verifies the structure of LMDB's trees, as opening the store does. Returns `false` if a
    /// concurrent commit prevented the check, so that the caller has to try again.
    pub fn verify_trees(&self) -> Result<bool, Damage> {
        self.verify(Lmdb::verify_trees)
    }

    /// Runs `check` on the current environment, and passes on its result (`false` means "try
    /// again"). Only corruption counts as a failure.
    fn verify(
        &self,
        check: impl FnOnce(&Lmdb) -> Result<bool, StorageError>,
    ) -> Result<bool, Damage> {
        let lmdb = self.shared.read().lmdb.clone();
        match check(&lmdb) {
            Ok(is_done) => Ok(is_done),
            Err(StorageError::Corruption(what)) => Err(Damage::new(what)),
            // Other errors, such as a lack of file descriptors, do not imply damage, so only log
            // them.
            Err(error) => {
                tracing::warn!(%error, "a part of the store could not be verified");
                Ok(true)
            }
        }
    }

    /// Merges the next change set into the overlay. Views see it at once.
    ///
    /// # Panics
    /// If the position does not follow the previous change set, or if a key is empty.
    pub fn apply(&self, set: ChangeSet) {
        self.apply_all([set]);
    }

    /// Prepares a change set for [`Storage::put_in_force`]. For a large set, this does most of the
    /// work, and it takes no lock that would block new views.
    pub fn prepare(&self, set: ChangeSet) -> Prepared {
        if set.writes.len() < buggify!("store_merges_before", 0, LARGE_SET) {
            return Prepared::Small(set);
        }
        let mut memtable = Box::<Memtable>::default();
        memtable.add(set);
        Prepared::Large(memtable)
    }

    /// Returns where and when the temporary data of one large change should leave the heap.
    pub fn swap(&self) -> Swap {
        self.shared.swap()
    }

    /// Applies a prepared change set and its `spilled` writes, which must be sealed, by adding them
    /// to the overlay. Views that are opened from now on see both. The set covers the log entries
    /// from `first` to its own position.
    ///
    /// # Panics
    /// If `first` does not follow the previous change set, or if a key is empty.
    pub fn put_in_force(
        &self,
        first: LogPosition,
        prepared: Prepared,
        spilled: Option<Arc<Spilled>>,
    ) {
        let position = match &prepared {
            Prepared::Small(set) => set.position,
            Prepared::Large(memtable) => memtable.last().expect("it has a change set"),
        };
        let mut state = self.shared.write();
        state.check_next(first);
        assert!(first <= position, "the change set {position} begins with {first}");
        state.applied = position;
        if let Some(spilled) = spilled {
            state.overlay.push(Memtable::from_spilled(position, spilled));
        }
        match prepared {
            Prepared::Small(set) => state.overlay.add(set),
            Prepared::Large(memtable) => state.overlay.push(*memtable),
        }
    }

    /// Merges several change sets. A view sees all of them or none.
    ///
    /// # Panics
    /// If a position does not follow the previous change set, or if a key is empty.
    pub fn apply_all(&self, sets: impl IntoIterator<Item = ChangeSet>) {
        let mut state = self.shared.write();
        for set in sets {
            state.check_next(set.position);
            state.applied = set.position;
            state.overlay.add(set);
        }
    }

    /// Opens a consistent view of all tables. It does not block writers, but it pins old data in
    /// memory and in LMDB's file, so hold it only briefly.
    #[inline]
    pub fn view(&self) -> View<'_> {
        View::new(&self.shared)
    }

    /// Returns the approximate memory of the changes that are not durable yet.
    pub fn overlay_bytes(&self) -> usize {
        self.shared.read().overlay.bytes()
    }

    /// Estimates the memory that the changes in the overlay need until they are durable.
    pub fn unwritten(&self) -> Unwritten {
        let state = self.shared.read();
        let key_bytes = state.packed.key_bytes().stored as usize;
        state.overlay.unwritten(state.lmdb.index_bytes() + key_bytes)
    }

    /// Freezes the memtables and returns the job that writes them to LMDB. Returns `None` if there
    /// is nothing to write, or if the previous job is not finished. If the store is poisoned, the
    /// job returns the error.
    pub fn begin_flush(&self) -> Option<FlushJob> {
        let batch = self.shared.write().overlay.freeze()?;
        Some(FlushJob::new(self.shared.clone(), batch))
    }

    /// Changes LMDB directly in one synced transaction. Call it on the worker that runs the flush
    /// jobs.
    ///
    /// Use this only for limited physical work that no reader at a valid revision can notice. The
    /// transaction sees LMDB without the overlay. A caller that deletes a row must make sure that
    /// no overlay entry depends on this row.
    pub fn maintenance<R>(
        &self,
        f: impl FnOnce(&mut WriteTxn<'_>) -> R,
    ) -> Result<R, StorageError> {
        self.shared.sweep_before(&[])?;
        self.shared.maintenance(f)
    }

    /// Sets the positions and the size of a store at the end of a bulk load.
    fn stand_at(
        &self,
        position: LogPosition,
        before: LogPosition,
        loaded: Option<LogPosition>,
        used_bytes: u64,
    ) {
        let mut state = self.shared.write();
        assert!(before <= position, "the commit before {position} is {before}");
        assert_eq!(state.overlay.last(), None, "entries were applied during a load");
        state.applied = position;
        state.durable = position;
        state.before = before;
        state.loaded = loaded;
        state.used_bytes = used_bytes;
    }

    /// Returns the number of read transactions of the data file that are in use.
    pub fn open_reads(&self) -> usize {
        self.shared.read().lmdb.open_reads()
    }

    /// Returns `true` if a read transaction could not begin, as after a failed write of LMDB's meta
    /// page. From then on, a failed read is no evidence of damage.
    pub fn is_unreadable(&self) -> bool {
        self.shared.is_unreadable.load(Ordering::Acquire)
    }

    /// Returns the reason why the store refuses to write, or `None` if it accepts writes.
    pub fn poisoned(&self) -> Option<&str> {
        self.shared.poisoned.get().map(String::as_str)
    }

    /// Returns the first damage that anybody has found. The store still serves what it can read.
    pub fn damage(&self) -> Option<&Damage> {
        self.shared.damage.get()
    }

    /// Records `damage`, unless other damage was recorded earlier or LMDB has stopped serving
    /// reads. This does not stop the store.
    pub fn report_damage(&self, damage: Damage) {
        self.shared.report_damage(damage);
    }

    /// Records damage that keeps an entry from being applied. The store then rejects all writes.
    pub fn poison(&self, damage: Damage) {
        self.report_damage(damage.clone());
        self.shared.poison(&damage.into());
    }

    /// Returns the directory of the environment.
    pub fn dir(&self) -> PathBuf {
        self.shared.read().lmdb.dir().to_owned()
    }

    /// Drops this handle and returns an object to wait until the environment is closed. A path can
    /// be opened again only after that.
    pub fn close(self) -> Closing {
        let state = self.shared.read();
        let closing = state.lmdb.closing();
        state.lmdb.forget_old_readers();
        closing
    }

    /// Asserts the invariants of the positions.
    pub fn check(&self) {
        let state = self.shared.read();
        let frozen = state.overlay.last_frozen();
        assert!(state.before <= state.durable, "{} then {}", state.before, state.durable);
        assert!(state.durable <= state.applied, "{} over {}", state.durable, state.applied);
        assert!(frozen.is_none_or(|f| f > state.durable && f <= state.applied), "{frozen:?}");
        let newest = state.overlay.last().unwrap_or(state.durable);
        assert!(newest == state.applied, "the overlay ends at {newest}, not {}", state.applied);
    }
}

impl fmt::Debug for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.shared.read();
        write!(f, "Storage(applied {}, durable {})", state.applied, state.durable)
    }
}

impl OpenStore {
    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().expect("no thread panicked while it changed the overlay")
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().expect("no thread panicked while it changed the overlay")
    }

    fn crash_point(&self, name: &'static str) {
        if let Some(crash_point) = &self.crash_point {
            crash_point(name);
        }
    }

    /// Stores the first error. After this, the store rejects all writes.
    fn poison(&self, error: &StorageError) {
        // NB: Record the damage first, so that a thread that sees the store poisoned also sees why.
        self.report_if_damage(error);
        let _ = self.poisoned.set(error.to_string());
    }

    fn report_damage(&self, damage: Damage) {
        if self.is_unreadable.load(Ordering::Acquire) {
            return;
        }
        let is_first = self.damage.set(damage.clone()).is_ok();
        if is_first {
            tracing::error!(%damage, "the store is damaged");
        }
    }

    fn report_if_damage(&self, error: &StorageError) {
        if let StorageError::Corruption(what) = error {
            self.report_damage(Damage::new(what.as_str()));
        }
    }

    fn check_poison(&self) -> Result<(), StorageError> {
        match self.poisoned.get() {
            None => Ok(()),
            Some(cause) => Err(StorageError::Poisoned(cause.clone())),
        }
    }

    fn swap(&self) -> Swap {
        // A defragmentation may delete the environment's own directory at any time.
        let dir = self.read().lmdb.dir().parent().map(Path::to_owned);
        Swap {
            dir,
            heap_bytes: self.cache_bytes.load(Ordering::Relaxed) / 2,
            spare_bytes: RESERVE_BYTES,
        }
    }

    fn space(&self) -> Space {
        *self.space.lock().expect("it is only copied")
    }

    /// Collects the current sizes and limits for a write transaction.
    fn sizes(&self, lmdb: &Lmdb) -> Sizes {
        let space = self.space();
        Sizes {
            block_bytes: self.block_bytes.load(Ordering::Relaxed),
            cache_bytes: self.cache_bytes.load(Ordering::Relaxed),
            index_bytes: lmdb.index_bytes(),
            used_bytes: self.read().used_bytes,
            space,
        }
    }

    /// Catches up on buffered index changes before the memtables in `layers` are committed. One
    /// commit may move only a limited number of changes from the change buffer into the indexes. So
    /// if the backlog is too large, this reduces it in extra commits.
    fn sweep_before(&self, layers: &[&Memtable]) -> Result<(), StorageError> {
        loop {
            let state = self.read();
            let lmdb = state.lmdb.clone();
            let packed = state.packed.clone();
            drop(state);
            if !packed.is_behind(layers, self.sizes(&lmdb)) {
                return Ok(());
            }
            self.maintenance(|txn| txn.sweep())?;
        }
    }

    /// See [`Storage::maintenance`].
    fn maintenance<R>(&self, f: impl FnOnce(&mut WriteTxn<'_>) -> R) -> Result<R, StorageError> {
        self.check_poison()?;
        let lmdb = self.read().lmdb.clone();
        let running = Running::default();
        let work = |txn: &mut WriteTxn<'_>| {
            txn.outcome = running.outcome();
            f(txn)
        };
        let committed = lmdb
            .writer()
            .and_then(|txn| self.commit(&lmdb, txn, "maintenance_before_commit", work));
        let (result, committed) = committed.inspect_err(|error| match error {
            // The transaction was aborted and the file is unchanged, so the store need not be
            // poisoned.
            StorageError::Corruption(_) => self.report_if_damage(error),
            _ => self.poison(error),
        })?;

        // Publish the commit, unless the environment was replaced meanwhile.
        let mut state = self.write();
        if Arc::ptr_eq(&state.lmdb, &lmdb) {
            let old = state.announce(committed);
            drop(state);
            drop(old);
        }
        Ok(result)
    }

    /// Runs `work` in `txn` and commits it. The caller publishes the result with `State::announce`.
    fn commit<R>(
        &self,
        lmdb: &Lmdb,
        txn: RawTxn<'_>,
        crash_point: &'static str,
        work: impl FnOnce(&mut WriteTxn<'_>) -> R,
    ) -> Result<(R, Committed), StorageError> {
        let packed = Packed::clone(&self.read().packed);
        let mut txn = WriteTxn::new(txn, packed, self.sizes(lmdb));
        txn.format = self.format.get().copied();
        // NB: Reserved rows must be written before this, because a copy has its own.
        if self.is_copied() {
            txn.raw.remember_changes(Spilled::new(self.swap()));
        }

        let result = work(&mut txn);
        let (mut txn, packed) = txn.finish();
        let changes = txn.changes();
        self.crash_point(crash_point);
        txn.commit()?;

        if let Some(changes) = changes {
            self.committed(changes);
        }
        Ok((result, Committed { used_bytes: lmdb.used_bytes()?, packed }))
    }

    /// Completes a flush: removes `batch` from the overlay and advances the durable position. Views
    /// that are opened from now on read its changes from LMDB.
    fn batch_is_durable(&self, batch: &Layers, position: LogPosition, committed: Committed) {
        let mut state = self.write();
        assert!(state.overlay.is_frozen(batch), "{position} is not the frozen batch");
        let durable = state.durable;
        let applied = state.applied;
        assert!(durable < position, "{position} is written after {durable}");
        assert!(position <= applied, "{position} is written at {applied}");

        state.overlay.remove_frozen();
        state.before = state.durable;
        state.durable = position;
        let old = state.announce(committed);
        drop(state);
        drop(old);
    }
}

fn data_file(dir: &Path) -> PathBuf {
    dir.join("data.mdb")
}
