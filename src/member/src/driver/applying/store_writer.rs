//! Writes applied changes to the store's file, and deletes compacted revisions from it. A request
//! waits for this only if the disk cannot keep up.
//!
//! A batch is closed after [`Settings::flush_interval`](crate::driver::Settings), or when the
//! changes in memory reach [`FLUSH_BYTES`]. The `store` worker writes the batch in one transaction,
//! together with the applied index. The same worker runs physical compaction in steps of
//! [`Settings::compaction_rows`](crate::driver::Settings), with a pause between them.
//!
//! The changes in memory and the dirty pages of their transaction share [`Pool::Store`]. A batch is
//! also closed when it needs half of that. While the pool is full, the driver applies no entries,
//! which slows the clients down.
//!
//! Invariants:
//! - The worker runs one batch or compaction step at a time. All write transactions run on the
//!   worker.
//! - A batch is written only when its entries are durable in this member's log. So the store is
//!   never ahead of the log.
//! - A compaction step only deletes rows that are already in the file, so flushing comes first.
//! - While the disk is full, nothing is written, because a failed write would stop the member. Only
//!   if too much is in memory does the member try nevertheless.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mainstay_budget::{Budget, Pool};
use mainstay_metrics::Metrics;
use mainstay_runtime::{Disk, Instant, OpenMode, Runtime, Worker, buggify};
use mainstay_storage::{FlushJob, Space, Storage, StorageError, Unwritten};
use mainstay_store::machine::{Machine, Reader};
use mainstay_store::mvcc::{CompactionProgress, Corruption};
use mainstay_types::{Index, Revision};
use tokio::sync::mpsc;

use crate::disk_space::has_space;
use crate::driver::Settings;
use crate::driver::event::Event;

/// The default for the longest time before an applied entry reaches the store's file. etcd's
/// default is 100 ms. Ours can be longer because no request waits for the file, and it should be
/// because each commit copies the buffer of pending index changes.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// Replaces `FLUSH_INTERVAL` for the first few flushes after a quiet time. If the WAL is lost, only
/// the store is left, so it should not lag further than etcd's while that costs nothing.
const QUICK_FLUSH_INTERVAL: Duration = Duration::from_millis(100);

/// How far quick flushes may get ahead of the long-term rate of one per `FLUSH_INTERVAL`.
const QUICK_FLUSH_CREDIT: Duration = Duration::from_secs(4);

/// Replaces `FLUSH_INTERVAL` while a physical compaction waits for its revision to be flushed.
const COMPACTION_FLUSH_INTERVAL: Duration = Duration::from_millis(200);

/// A compaction step handles this many times the configured number of rows. Rows are packed into
/// compressed blocks, so a large step dirties hardly more pages than a small one.
const COMPACTION_STEP_FACTOR: usize = 16;

/// A flush starts early once the unflushed entries or their changes reach this size. That keeps
/// commits short, and also the replay after a crash.
const FLUSH_BYTES: usize = 8 << 20;

/// Entries that only advance the lease time cause no flush until they have this size, so an idle
/// member hardly writes its store. Losing them with the log could only make leases longer.
const TICK_BYTES_MAX: u64 = 8 << 10;

/// The time before the next attempt on a full disk.
const FULL_PAUSE: Duration = Duration::from_millis(500);

/// Schedules the work of the `store` worker. See the module docs.
pub(crate) struct StoreWriter {
    worker: Worker,
    events: mpsc::UnboundedSender<Event>,
    /// Tells whether the disk is too full for a batch of this size. Only the worker may call it.
    is_full: Arc<dyn Fn(usize) -> bool + Send + Sync>,
    /// Tells a store how much space it has. Only the worker may call it.
    fit_space: Arc<dyn Fn(&Storage) + Send + Sync>,
    spans: SpansFile,
    /// The batch that waits until the WAL has its entries, or until the disk has space.
    waiting_batch: Option<FlushJob>,
    /// The worker gets nothing to do before this time, because the disk was full.
    resume_at: Instant,
    /// The configured flush interval, if any. It overrides the defaults in
    /// [`Self::flush_interval`].
    chosen_interval: Option<Duration>,
    compaction_rows: usize,
    compaction_pause: Duration,
    metrics: Arc<Metrics>,
    clock: Arc<dyn Fn() -> Instant + Send + Sync>,
    /// When the oldest change was applied that no flush has picked up yet.
    dirty_since: Option<Instant>,
    /// When the recent flushes would have ended at the rate of one per `FLUSH_INTERVAL`.
    paced_until: Instant,
    busy: bool,
    /// When the next compaction step may run, if there are rows to delete.
    compaction_at: Option<Instant>,
    /// When the first step of the current compaction began.
    compacting_since: Option<Instant>,
    /// When a compaction step last made progress.
    compaction_moved: Instant,
    /// Whether a flush has ended since the log was last trimmed.
    may_trim: bool,
    /// Whether the last job was a flush. If so, a due compaction step runs next, so that constant
    /// writes cannot starve compaction.
    has_flushed: bool,
    /// The compact revision after the last applied entry.
    compact_revision: Option<Revision>,
    /// Whether `compact_revision` has changed since the last flush began.
    awaits_compaction: bool,
    budget: Budget,
    /// The memory used by changes that are not in the file yet, as last measured.
    unwritten: Unwritten,
    /// The size of the applied entries that no flush has picked up yet. A restart would have to
    /// replay them.
    entry_bytes: u64,
}

/// Keeps the store's summary of its rows for the next start (`mvcc/spans.rs`).
#[derive(Clone)]
struct SpansFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl SpansFile {
    fn read(&self) -> io::Result<Vec<u8>> {
        let file = self.disk.open(&self.path, OpenMode::Read)?;
        let mut bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
        file.read_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    fn write(&self, bytes: &[u8]) -> io::Result<()> {
        let mode = if self.disk.exists(&self.path) { OpenMode::Write } else { OpenMode::Create };
        let file = self.disk.open(&self.path, mode)?;
        file.write_at(bytes, 0)?;
        file.set_len(bytes.len() as u64)
    }
}

/// A successful compaction step.
#[derive(Debug)]
pub struct CompactionStepDone {
    progress: CompactionProgress,
    took: Duration,
    rows: u64,
    /// Whether it was the last step of a compaction.
    is_last: bool,
}

/// Flattens the result of a compaction step. Corruption becomes `Idle`, so it ends the compaction
/// without stopping the member.
fn compaction_outcome(
    done: Result<Result<CompactionProgress, Corruption>, StorageError>,
) -> Result<CompactionProgress, String> {
    match done {
        Ok(Ok(progress)) => Ok(progress),
        Ok(Err(_)) | Err(StorageError::Corruption(_)) => Ok(CompactionProgress::Idle),
        Err(error) => Err(error.to_string()),
    }
}

/// Returns `true` if there are compacted rows to delete.
fn has_steps(reader: &Reader) -> bool {
    let store = reader.store();
    store.storage().damage().is_none() && store.compaction_pending()
}

impl StoreWriter {
    /// Starts the worker for the stores in the directory `stores`.
    pub(crate) fn new(
        runtime: &Runtime,
        stores: PathBuf,
        reader: &Reader,
        events: mpsc::UnboundedSender<Event>,
        settings: &Settings,
    ) -> Self {
        let disk = runtime.disk();
        let is_full = Arc::new(move |bytes: usize| {
            disk.free_bytes(&stores).is_ok_and(|free| !has_space(free, bytes))
        });

        let quota_bytes = settings.quota_bytes;
        let disk_space = settings.disk_space.clone();
        let lacks = is_full.clone();
        let fit_space = Arc::new(move |storage: &Storage| {
            // The disk is tight below about 1.25 times the reserve: `lacks` requires twice its
            // argument, hence 5/8. A repack thus takes smaller steps before writes are rejected.
            let is_disk_tight = lacks(disk_space.reserve_bytes() as usize / 8 * 5);
            storage.fit_space(Space { quota_bytes, is_disk_tight });
        });

        let worker = runtime.worker("store");
        let spans = SpansFile { disk: runtime.disk(), path: settings.paths.spans() };
        let saved = spans.clone();
        let store = reader.store();
        worker.run(move || store.load_spans_file(&saved.read().unwrap_or_default()));

        let runtime = runtime.clone();
        Self {
            worker,
            spans,
            events,
            is_full,
            fit_space,
            waiting_batch: None,
            resume_at: Instant::default(),
            chosen_interval: settings.flush_interval,
            compaction_rows: settings.compaction_rows,
            compaction_pause: settings.compaction_pause,
            metrics: settings.metrics.clone(),
            clock: Arc::new(move || runtime.now()),
            dirty_since: None,
            paced_until: Instant::default(),
            busy: false,
            compaction_at: Some(Instant::default()),
            compacting_since: None,
            compaction_moved: Instant::default(),
            may_trim: false,
            has_flushed: false,
            compact_revision: None,
            awaits_compaction: false,
            budget: settings.budget.clone(),
            unwritten: Unwritten::default(),
            entry_bytes: 0,
        }
    }

    /// Tells whether unflushed changes use up their memory allowance. Applying must then wait for a
    /// flush.
    pub(crate) fn is_behind(&self) -> bool {
        self.unwritten.total >= self.budget.limit(Pool::Store)
            || self.unwritten.spilled > self.budget.bytes() / 8
    }

    /// Returns how long an applied entry may wait before its flush begins.
    fn flush_interval(&self) -> Duration {
        let default = match self.dirty_since {
            Some(since) if self.paced_until <= since + QUICK_FLUSH_CREDIT => QUICK_FLUSH_INTERVAL,
            _ if self.awaits_compaction => COMPACTION_FLUSH_INTERVAL,
            _ => FLUSH_INTERVAL,
        };
        self.chosen_interval.unwrap_or(default)
    }

    /// Tells whether enough changes have accumulated to flush before the interval is over.
    fn is_large(&self, storage: &Storage) -> bool {
        let limit = self.budget.limit(Pool::Store);
        self.is_behind()
            || self.unwritten.next_batch >= limit / 2
            || self.entry_bytes >= FLUSH_BYTES.min(limit / 2) as u64
            || storage.overlay_bytes() >= FLUSH_BYTES
    }

    /// Records the memory used by unflushed changes, and reports it to the budget.
    fn measure(&mut self, unwritten: Unwritten) {
        self.unwritten = unwritten;
        self.budget.report(Pool::Store, unwritten.total + unwritten.spilled);
    }

    /// Schedules the flush of newly applied entries, and any compaction work that they cause.
    /// `entry_bytes` is their total size. `are_ticks` means that they only advance the lease time.
    pub(crate) fn applied(
        &mut self,
        reader: &Reader,
        entry_bytes: u64,
        are_ticks: bool,
        now: Instant,
    ) {
        self.entry_bytes += entry_bytes;
        let compact_revision = reader.store().compact_revision();
        if compact_revision != self.compact_revision {
            self.compact_revision = compact_revision;
            self.awaits_compaction = true;
        }
        self.measure(reader.store().storage().unwritten());
        if !are_ticks || self.entry_bytes >= TICK_BYTES_MAX || self.is_behind() {
            self.dirty_since.get_or_insert(now);
        }
        if self.compaction_at.is_none() && has_steps(reader) {
            self.compaction_at = Some(now);
        }
    }

    /// Notes that a snapshot replaced the store. The snapshot's file is complete, so there is
    /// nothing to flush.
    pub(crate) fn replaced(&mut self) {
        self.measure(Unwritten::default());
        self.waiting_batch = None;
        self.dirty_since = None;
        self.compaction_at = Some(Instant::default());
    }

    /// Notes that a batch is in the file.
    pub(crate) fn flushed(&mut self, reader: &Reader) {
        self.measure(reader.store().storage().unwritten());
        self.has_flushed = true;
        self.end_job();
        self.may_trim = !buggify!("store_forgets_to_trim");
        // A compaction may have become durable with this batch. Its rows can be deleted only now.
        self.compaction_at = Some(Instant::default());
    }

    fn end_job(&mut self) {
        assert!(self.busy, "the store's worker has ended a job that nobody began");
        self.busy = false;
    }

    /// Schedules the retry of a job that the worker skipped because the disk is full. `batch` is
    /// the unwritten batch, or `None` for a compaction step.
    pub(crate) fn disk_full(&mut self, batch: Option<FlushJob>, now: Instant) {
        self.end_job();
        self.resume_at = now + FULL_PAUSE;
        self.waiting_batch = batch;
        if self.waiting_batch.is_none() {
            self.compaction_at = Some(now);
        }
    }

    /// Notes that a compaction step is done. Returns whether it was the last one of a compaction.
    pub(crate) fn finished_compaction(&mut self, done: &CompactionStepDone, now: Instant) -> bool {
        self.end_job();
        let more = done.progress != CompactionProgress::Idle;
        self.compaction_at = more.then_some(now + self.compaction_pause);
        let compactions = &self.metrics.compactions;
        compactions.rows.add(done.rows);
        if done.is_last || done.progress == CompactionProgress::More {
            compactions.step.observe(done.took);
            self.compaction_moved = now;
        }
        if done.is_last
            && let Some(since) = self.compacting_since.take()
        {
            compactions.total.observe(now - since);
        }
        done.is_last
    }

    /// Returns when a compaction step last made progress.
    pub(crate) fn compaction_moved(&self) -> Instant {
        self.compaction_moved
    }

    /// Returns when the next flush or compaction step is due, or `None` if no timer is needed.
    /// `logged` is the WAL's durable index.
    pub(crate) fn wake_at(&self, logged: Index) -> Option<Instant> {
        if self.busy {
            return None;
        }
        if let Some(job) = &self.waiting_batch {
            // No timer is needed while the batch waits for the WAL, whose report wakes the driver.
            return (job.position().index <= logged).then_some(self.resume_at);
        }
        let flush_at = self.dirty_since.map(|since| since + self.flush_interval());
        let earliest = flush_at.into_iter().chain(self.compaction_at).min()?;
        Some(earliest.max(self.resume_at))
    }

    /// Starts a batch or a compaction step if one is due. The log is durable up to `logged`.
    /// Returns the index up to which the log may delete its entries, if there is one.
    pub(crate) fn start_due_work(
        &mut self,
        now: Instant,
        machine: &Machine,
        logged: Index,
    ) -> Option<Index> {
        let storage = machine.storage();
        let trim_floor = self.take_trim_floor(&storage);

        let is_flush_due = self.is_flush_due(now, &storage);
        if self.busy || now < self.resume_at {
            return trim_floor;
        }

        // Close a new batch, unless an earlier one is still waiting.
        let is_compaction_due = self.compaction_at.is_some_and(|at| now >= at);
        if self.waiting_batch.is_none() {
            // After a flush, a due compaction step goes first, so that writes cannot starve it.
            let compacts_first =
                self.has_flushed && is_compaction_due && has_steps(&machine.reader());
            self.has_flushed = false;
            if is_flush_due && !compacts_first {
                self.waiting_batch = self.close_batch(now, &storage);
            }
        }

        match self.waiting_batch.take() {
            Some(batch) if batch.position().index <= logged => self.write(batch, storage.clone()),
            // The WAL lacks some of its entries, so the batch keeps waiting, as does compaction.
            Some(batch) => self.waiting_batch = Some(batch),
            None if is_compaction_due => self.compact_if_needed(now, machine),
            None => {}
        }
        trim_floor
    }

    /// Returns the index up to which the log may be trimmed, once after each flush.
    fn take_trim_floor(&mut self, storage: &Storage) -> Option<Index> {
        if !self.may_trim {
            return None;
        }
        self.may_trim = false;
        Some(storage.trim_floor())
    }

    fn is_flush_due(&self, now: Instant, storage: &Storage) -> bool {
        let Some(since) = self.dirty_since else { return false };
        now >= since + self.flush_interval()
            || self.is_large(storage)
            || buggify!("store_flushes_early")
    }

    /// Turns the changes in memory into the next batch. Returns `None` if there is nothing to write
    /// yet.
    fn close_batch(&mut self, now: Instant, storage: &Storage) -> Option<FlushJob> {
        if buggify!("store_flushes_late") {
            self.dirty_since = Some(now);
            return None;
        }
        self.dirty_since = None;
        let batch = storage.begin_flush();
        self.paced_until = self.paced_until.clamp(now, now + QUICK_FLUSH_CREDIT) + FLUSH_INTERVAL;
        self.entry_bytes = 0;
        self.unwritten.next_batch = 0;
        self.awaits_compaction = false;
        batch
    }

    fn compact_if_needed(&mut self, now: Instant, machine: &Machine) {
        if buggify!("compaction_waits") {
            self.compaction_at = Some(now + self.flush_interval());
            return;
        }
        self.compaction_at = None;
        if has_steps(&machine.reader()) {
            self.compact(&machine.reader(), now);
        }
    }

    /// Flushes a batch on the worker. If the disk is full, the batch comes back in
    /// `Event::DiskFull`, unless memory is too short to wait.
    fn write(&mut self, job: FlushJob, storage: Storage) {
        self.busy = true;
        let bytes = storage.overlay_bytes();
        let fit_space = self.fit_space.clone();
        let events = self.events.clone();
        let metrics = self.metrics.clone();
        let clock = self.clock.clone();
        let is_full = self.is_full.clone();
        let may_wait = !self.is_behind();
        self.worker.run(move || {
            if may_wait && is_full(bytes) {
                let _ = events.send(Event::DiskFull(Some(job)));
                return;
            }
            fit_space(&storage);
            drop(storage);
            let began = clock();
            let flushed = metrics.store_waits.during(|| clock().0, || job.run());
            metrics.store_commit.observe(clock() - began);
            // An error means that the driver has ended, so nobody needs the report.
            let _ = events.send(Event::Flushed(flushed));
        });
    }

    /// Runs one step of physical compaction on the worker.
    fn compact(&mut self, reader: &Reader, now: Instant) {
        self.busy = true;
        let store = reader.store();
        if store.compaction_pending() {
            self.compacting_since.get_or_insert(now);
        }
        let rows = self.compaction_rows.saturating_mul(COMPACTION_STEP_FACTOR);
        let rows = buggify!("compaction_takes_one_row", 1, rows);
        let fit_space = self.fit_space.clone();
        let events = self.events.clone();
        let clock = self.clock.clone();
        let is_full = self.is_full.clone();
        let metrics = self.metrics.clone();
        let spans = self.spans.clone();
        self.worker.run(move || {
            if is_full(0) {
                let _ = events.send(Event::DiskFull(None));
                return;
            }
            let began = clock();
            let before = store.finished_compaction();
            let storage = store.storage();
            fit_space(storage);
            let step = || storage.maintenance(|txn| store.compaction_step(txn, rows));
            let done = metrics.store_waits.during(|| clock().0, step);
            if let Some(file) = store.take_spans_file().filter(|file| !is_full(file.len())) {
                // After an error or a crash, a start only has to read all rows once.
                let _ = spans.write(&file);
            }
            let done = compaction_outcome(done).map(|progress| CompactionStepDone {
                progress,
                took: clock() - began,
                rows: store.take_removed(),
                is_last: store.finished_compaction() != before,
            });
            let _ = events.send(Event::CompactionStepDone(done));
        });
    }

    pub(crate) fn check(&self) {
        assert!(
            self.waiting_batch.is_none() || !self.busy,
            "a batch waits while the worker has another one"
        );
    }

    /// Takes the waiting batch, for the final flush when the member stops.
    pub(crate) fn take_waiting_batch(&mut self) -> Option<FlushJob> {
        self.waiting_batch.take()
    }

    pub(crate) fn worker(&self) -> Worker {
        self.worker.clone()
    }

    /// Runs `job` on the store's worker, after the batches and compaction steps that are already
    /// queued.
    pub(crate) fn run(&self, job: impl FnOnce() + Send + 'static) {
        self.worker.run(job);
    }
}
