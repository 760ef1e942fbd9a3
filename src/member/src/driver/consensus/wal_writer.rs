//! Group commit: the queue in front of the Raft log.
//!
//! The driver queues the writes that Raft requests, and continues. Each queued set of writes is
//! called a hand-over. During a sync, more hand-overs arrive. The next job writes all of them and
//! syncs once. It waits for a batch to fill only after the disk has stalled (`sync_pacer.rs`).
//!
//! Invariants:
//! - Hand-overs are written in the order in which they were queued.
//! - A ticket is reported as durable only after a sync that covers it and everything before it.
//! - After a failed write or sync, nothing more is written or reported as durable. The WAL rejects
//!   all writes, and the driver stops the member.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mainstay_datadir::records;
use mainstay_metrics::Metrics;
use mainstay_raft::{Entry, HardState, LogRead, Ticket};
use mainstay_runtime::{Executor, Runtime, Worker, buggify};
use mainstay_types::Index;
use mainstay_wal::{Mark, Wal, WalBatch, WalError, WalRecord};

use super::sync_pacer::SyncPacer;
use crate::disk_space::DiskSpace;

/// The WAL writes of one `Ready`, or the reset of the WAL after a snapshot.
#[derive(Default)]
pub(crate) struct HandOver {
    /// The Raft node's id for these writes. `None` for a mere reset of the WAL.
    pub(crate) ticket: Option<Ticket>,
    /// The position of an installed snapshot, to which the WAL is reset.
    pub(crate) mark: Option<Mark>,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) truncate_from: Option<Index>,
    pub(crate) entries: Vec<Entry>,
}

/// Work on the WAL between two batches.
pub(crate) type WalJob = Box<dyn FnOnce(&mut Wal) + Send>;

pub enum WalReport {
    /// These tickets are durable. `was_reset` is true if the WAL was reset after a snapshot.
    Durable { tickets: Vec<Ticket>, was_reset: bool },
    /// These entries were read back for a peer.
    Read(LogRead, Vec<Entry>),
    /// A write failed. The WAL cannot be used until a restart.
    Failed(WalError),
}

/// The WAL, its queued writes, and what the jobs need to write them.
struct QueuedWal {
    wal: Mutex<Wal>,
    queue: Mutex<Queue>,
    report: Arc<dyn Fn(WalReport) + Send + Sync>,
    runtime: Runtime,
    preallocator: Worker,
    disk_space: Arc<DiskSpace>,
    metrics: Arc<Metrics>,
}

impl QueuedWal {
    /// Runs WAL I/O and tracks its duration, so that the health monitor notices a hanging disk.
    fn timed<T>(&self, work: impl FnOnce() -> T) -> T {
        self.metrics.log_waits.during(|| self.runtime.now().0, work)
    }
}

#[derive(Default)]
struct Queue {
    waiting: Vec<HandOver>,
    entries: usize,
    pacer: SyncPacer,
    /// Whether a `write_queue` job is already queued on the worker.
    scheduled: bool,
    /// Whether a timer is running that schedules `write_queue` after the pacer's pause.
    has_timer: bool,
    broken: bool,
}

/// The WAL and the worker that writes it.
pub(crate) struct WalWriter {
    shared: Arc<QueuedWal>,
    worker: Worker,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic with this lock held ends the process")
}

impl WalWriter {
    /// Starts the writer of an opened log. The worker's thread calls `report` with each report.
    pub(crate) fn new(
        runtime: &Runtime,
        wal: Wal,
        disk_space: Arc<DiskSpace>,
        metrics: Arc<Metrics>,
        report: impl Fn(WalReport) + Send + Sync + 'static,
    ) -> Self {
        let worker = runtime.worker("log");
        let shared = Arc::new(QueuedWal {
            wal: Mutex::new(wal),
            queue: Mutex::new(Queue::default()),
            report: Arc::new(report),
            runtime: runtime.clone(),
            preallocator: runtime.worker("preallocate"),
            disk_space,
            metrics,
        });
        Self::preallocate(&shared);
        Self { shared, worker }
    }

    /// Queues writes for the next group commit.
    pub(crate) fn submit(&self, hand_over: HandOver) {
        let mut queue = lock(&self.shared.queue);
        queue.entries += hand_over.entries.len();
        queue.waiting.push(hand_over);
        schedule(&self.shared, &self.worker, queue);
    }

    /// Trims the WAL up to `index`. Those entries must be durable in the store.
    ///
    /// `retained` is the oldest entry that a lagging peer still needs. Segments from there on are
    /// exempt from deletion, unless the WAL has grown larger than the spare disk space.
    pub(crate) fn trim(&self, index: Index, retained: Option<Index>) {
        if buggify!("wal_trims_later") {
            return;
        }
        let shared = self.shared.clone();
        self.worker.run(move || {
            let trimmed = shared.timed(|| {
                let mut wal = lock(&shared.wal);
                let space = &shared.disk_space;
                let free = space.free_bytes().unwrap_or(u64::MAX);
                let spare = free.saturating_sub(2 * space.reserve_bytes());
                let wal_bytes = wal.size_bytes();
                wal.retain(if wal_bytes < spare { retained } else { None });
                wal.trim(index)
            });
            if let Err(error) = trimmed {
                fail(&shared, error);
            }
        });
    }

    /// Reads entries from the WAL for a lagging peer, and reports them in `WalReport::Read`. The
    /// I/O runs on the worker `reading`, so that it delays no sync.
    pub(crate) fn read(&self, read: LogRead, reading: Worker) {
        let shared = self.shared.clone();
        self.worker.run(move || {
            let job = lock(&shared.wal).read_job(read.from);
            // NB: Capture only the callback, and not the WAL, whose lock file must be released when
            // the member stops.
            let report = shared.report.clone();
            reading.run(move || {
                let entries = job.run().into_iter().map_while(|record| records::entry(record).ok());
                report(WalReport::Read(read, entries.collect()));
            });
        });
    }

    /// Runs `job` on the WAL's worker. If a write in the job fails, the next [`Self::check_files`]
    /// notices and stops the member.
    pub(crate) fn run(&self, job: WalJob) {
        let shared = self.shared.clone();
        self.worker.run(move || shared.timed(|| job(&mut lock(&shared.wal))));
    }

    /// Records where the WAL ends, so that the next start notices damage to its last batches.
    pub(crate) async fn seal_durably(&self) {
        let shared = self.shared.clone();
        if let Some(Err(error)) = self.worker.ask(move || lock(&shared.wal).seal_durably()).await {
            tracing::warn!(%error, "the end of the log could not be sealed");
        }
    }

    /// Stops the member if a segment of the WAL is gone.
    pub(crate) fn check_files(&self) {
        let shared = self.shared.clone();
        self.worker.run(move || {
            let checked = shared.timed(|| lock(&shared.wal).check_files());
            if let Err(error) = checked {
                fail(&shared, error);
            }
        });
    }

    /// If no write is queued, writes a seal after the last batch. The seal proves that the batch
    /// was durable. So a later start can distinguish damage to the batch from an interrupted write.
    fn seal_if_idle(shared: &Arc<QueuedWal>) {
        if lock(&shared.queue).waiting.is_empty() && !buggify!("wal_is_not_sealed") {
            let sealed = lock(&shared.wal).seal();
            if let Err(error) = sealed {
                fail(shared, error);
            }
        }
    }

    /// Creates the next log segment in advance, on a separate worker.
    fn preallocate(shared: &Arc<QueuedWal>) {
        if buggify!("wal_prepares_no_segment") {
            return;
        }
        if let Some(job) = lock(&shared.wal).preallocate_job() {
            shared.preallocator.run(move || {
                // If this fails, the WAL creates the segment itself when it needs one, and reports
                // any error then.
                match job.run() {
                    Ok(true) => {}
                    Ok(false) => tracing::debug!("no room to prepare a log segment"),
                    Err(error) => tracing::warn!(%error, "no log segment could be prepared"),
                }
            });
        }
    }
}

/// Writes nothing more, and lets the driver stop the member.
fn fail(shared: &QueuedWal, error: WalError) {
    lock(&shared.queue).broken = true;
    (shared.report)(WalReport::Failed(error));
}

/// Schedules `write_queue` on the worker, unless the queue is empty or it is already scheduled.
fn schedule(shared: &Arc<QueuedWal>, worker: &Worker, mut queue: MutexGuard<'_, Queue>) {
    if queue.waiting.is_empty() || queue.scheduled {
        return;
    }
    queue.scheduled = true;
    drop(queue);

    let shared = shared.clone();
    let same_worker = worker.clone();
    worker.run(move || shared.timed(|| write_queue(&shared, same_worker)));
}

/// Starts a timer that calls `schedule` after `pause`.
fn schedule_after(shared: &Arc<QueuedWal>, worker: Worker, pause: Duration) {
    // NB: The timer gets a weak reference, because the WAL's lock file must be released when the
    // member stops.
    let weak = Arc::downgrade(shared);
    let runtime = shared.runtime.clone();
    shared.runtime.spawn(Executor::Engine, "pace the log", async move {
        runtime.sleep(pause).await;
        let Some(shared) = weak.upgrade() else { return };
        let mut queue = lock(&shared.queue);
        queue.has_timer = false;
        schedule(&shared, &worker, queue);
    });
}

/// Writes and syncs everything in the queue, or sets a timer if the pacer asks for a pause.
fn write_queue(shared: &Arc<QueuedWal>, worker: Worker) {
    let mut queue = lock(&shared.queue);
    assert!(queue.scheduled, "two jobs write the same hand-overs");
    queue.scheduled = false;

    let pause = queue.pacer.pause(shared.runtime.now(), queue.entries);
    let pause = buggify!("wal_pauses", Some(Duration::from_millis(3)), pause);
    // Never delay the reset after a snapshot (`mark`), because a later trim job could overtake it.
    if let Some(pause) = pause
        && queue.waiting.iter().all(|hand_over| hand_over.mark.is_none())
    {
        if !queue.has_timer {
            queue.has_timer = true;
            schedule_after(shared, worker, pause);
        }
        return;
    }

    queue.entries = 0;
    let batch = std::mem::take(&mut queue.waiting);
    drop(queue);
    if buggify!("wal_syncs_each_hand_over") {
        batch.into_iter().for_each(|hand_over| write_batch(shared, &[hand_over]));
    } else {
        write_batch(shared, &batch);
    }
}

/// Writes and syncs a batch, and reports the result to the driver.
fn write_batch(shared: &Arc<QueuedWal>, batch: &[HandOver]) {
    if lock(&shared.queue).broken {
        return;
    }
    shared.runtime.crash_point("log_before_write");
    // NB: The lock guard must be dropped before the match arms run, because they take the lock
    // again.
    let written = write_all(shared, batch);
    match written {
        Ok(bytes) => {
            shared.disk_space.spend(bytes);
            shared.runtime.crash_point("log_synced");
            let tickets = batch.iter().filter_map(|hand_over| hand_over.ticket).collect();
            let was_reset = batch.iter().any(|hand_over| hand_over.mark.is_some());
            (shared.report)(WalReport::Durable { tickets, was_reset });
            WalWriter::seal_if_idle(shared);
            WalWriter::preallocate(shared);
        }
        Err(error) => fail(shared, error),
    }
}

/// Writes and syncs a batch. Returns its approximate size in bytes.
fn write_all(shared: &QueuedWal, batch: &[HandOver]) -> Result<usize, WalError> {
    let mut wal = lock(&shared.wal);
    let mut bytes = 0;
    let began = shared.runtime.now();
    for hand_over in batch {
        if let Some(mark) = &hand_over.mark {
            wal.mark(mark.clone())?;
        }
        let records: Vec<WalRecord> = hand_over.entries.iter().map(records::record).collect();
        bytes += records.iter().map(|record| record.data.len()).sum::<usize>();
        wal.append(WalBatch {
            hard_state: hand_over.hard_state.map(records::stored),
            truncate_from: hand_over.truncate_from,
            entries: &records,
        })?;
    }

    let written = shared.runtime.now();
    wal.sync()?;
    let synced = shared.runtime.now();

    let mut queue = lock(&shared.queue);
    let writers = queue.entries + batch.iter().map(|it| it.entries.len()).sum::<usize>();
    queue.pacer.synced(synced, synced - written, writers);
    drop(queue);

    shared.metrics.log_write.observe(written - began);
    shared.metrics.log_sync.observe(synced - written);
    shared.metrics.log_bytes.add_len(bytes);
    Ok(bytes)
}
