//! Group commit: the queue in front of the Raft log.
//!
//! The driver queues the writes that Raft requests, and continues. Each queued set of writes is called a
//! hand-over. During a sync, more hand-overs arrive. The next job writes all of them and syncs once. The writer
//! never waits for a batch to fill.
//!
//! Invariants:
//! - Hand-overs are written in the order in which they were queued.
//! - A ticket is reported as durable only after a sync that covers it and everything before it.
//! - After a failed write or sync, nothing more is written or reported as durable. The log rejects all writes, and
//!   the driver stops the member.

use std::sync::{Arc, Mutex, MutexGuard};

use mainstay_metrics::Metrics;
use mainstay_raft::{Entry, HardState, Ticket};
use mainstay_runtime::{Runtime, Worker, buggify};
use mainstay_store::codec::records;
use mainstay_store::wal::{Mark, Wal, WalBatch, WalError, WalRecord};
use mainstay_types::Index;

use crate::common::disk_space::DiskSpace;

/// One set of writes.
#[derive(Default)]
pub(crate) struct HandOver {
    /// The core's name for it. A hand-over that only starts the log again has none.
    pub(crate) ticket: Option<Ticket>,
    /// The log starts again at this mark, after an installed snapshot.
    pub(crate) mark: Option<Mark>,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) truncate_from: Option<Index>,
    pub(crate) entries: Vec<Entry>,
}

/// A report to the driver.
pub(crate) enum LogReport {
    /// These tickets are durable. The flag tells whether the log has started again at a mark.
    Durable(Vec<Ticket>, bool),
    /// A write failed. The log cannot be used until a restart.
    Failed(WalError),
}

/// The log, the hand-overs that wait for it, and what the jobs need to write them.
struct QueuedLog {
    log: Mutex<Wal>,
    queue: Mutex<Queue>,
    report: Box<dyn Fn(LogReport) + Send + Sync>,
    runtime: Runtime,
    spares: Worker,
    disk_space: Arc<DiskSpace>,
    metrics: Arc<Metrics>,
}

impl QueuedLog {
    /// Runs work on the log's disk, so that the member notices if the disk hangs.
    fn timed<T>(&self, work: impl FnOnce() -> T) -> T {
        self.metrics.log_waits.during(|| self.runtime.now().0, work)
    }
}

#[derive(Default)]
struct Queue {
    waiting: Vec<HandOver>,
    scheduled: bool,
    broken: bool,
}

/// The log and the worker that writes it.
pub(crate) struct LogWriter {
    shared: Arc<QueuedLog>,
    worker: Worker,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic with this lock held ends the process")
}

impl LogWriter {
    /// Starts the writer of an opened log. The worker's thread calls `report` with each report.
    pub(crate) fn new(
        runtime: &Runtime,
        log: Wal,
        disk_space: Arc<DiskSpace>,
        metrics: Arc<Metrics>,
        report: impl Fn(LogReport) + Send + Sync + 'static,
    ) -> Self {
        let worker = runtime.worker("log");
        let shared = Arc::new(QueuedLog {
            log: Mutex::new(log),
            queue: Mutex::new(Queue::default()),
            report: Box::new(report),
            runtime: runtime.clone(),
            spares: runtime.worker("log spares"),
            disk_space,
            metrics,
        });
        Self::prepare_spare(&shared);
        Self { shared, worker }
    }

    /// Queues a hand-over.
    pub(crate) fn submit(&self, hand_over: HandOver) {
        let mut queue = lock(&self.shared.queue);
        queue.waiting.push(hand_over);
        if !std::mem::replace(&mut queue.scheduled, true) {
            drop(queue);
            let shared = self.shared.clone();
            self.worker.run(move || shared.timed(|| write_queue(&shared)));
        }
    }

    /// Deletes the log's entries up to `index`. They must be durable in the store.
    pub(crate) fn trim(&self, index: Index) {
        if buggify!("log_trims_later") {
            return;
        }
        let shared = self.shared.clone();
        self.worker.run(move || {
            let trimmed = shared.timed(|| lock(&shared.log).trim(index));
            if let Err(error) = trimmed {
                fail(&shared, error);
            }
        });
    }

    /// Stops the member if a segment of the log is gone.
    pub(crate) fn check_files(&self) {
        let shared = self.shared.clone();
        self.worker.run(move || {
            let checked = shared.timed(|| lock(&shared.log).check_files());
            if let Err(error) = checked {
                fail(&shared, error);
            }
        });
    }

    /// If no hand-over is waiting, writes a seal after the last batch. The seal proves that the batch was durable.
    /// So a later start can distinguish damage to the batch from an interrupted write.
    fn seal_if_idle(shared: &Arc<QueuedLog>) {
        if lock(&shared.queue).waiting.is_empty() && !buggify!("log_is_not_sealed") {
            let sealed = lock(&shared.log).seal();
            if let Err(error) = sealed {
                fail(shared, error);
            }
        }
    }

    /// Creates the next log segment in advance, on a separate worker.
    fn prepare_spare(shared: &Arc<QueuedLog>) {
        if buggify!("log_prepares_no_segment") {
            return;
        }
        if let Some(job) = lock(&shared.log).preallocate_job() {
            shared.spares.run(move || {
                // If this fails, the log creates the segment itself when it needs one, and reports any error then.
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
fn fail(shared: &QueuedLog, error: WalError) {
    lock(&shared.queue).broken = true;
    (shared.report)(LogReport::Failed(error));
}

fn write_queue(shared: &Arc<QueuedLog>) {
    let batch = {
        let mut queue = lock(&shared.queue);
        let is_only = std::mem::take(&mut queue.scheduled);
        assert!(is_only, "two jobs write the same hand-overs");
        std::mem::take(&mut queue.waiting)
    };
    if buggify!("log_syncs_each_hand_over") {
        batch.into_iter().for_each(|hand_over| write_batch(shared, &[hand_over]));
    } else {
        write_batch(shared, &batch);
    }
}

fn write_batch(shared: &Arc<QueuedLog>, batch: &[HandOver]) {
    if lock(&shared.queue).broken {
        return;
    }
    shared.runtime.crash_point("log_before_write");
    // NB: The lock guard must be dropped before the match arms run, because they take the lock again.
    let written = write_all(shared, batch);
    match written {
        Ok(bytes) => {
            shared.disk_space.spend(bytes);
            shared.runtime.crash_point("log_synced");
            let tickets = batch.iter().filter_map(|hand_over| hand_over.ticket).collect();
            let marked = batch.iter().any(|hand_over| hand_over.mark.is_some());
            (shared.report)(LogReport::Durable(tickets, marked));
            LogWriter::seal_if_idle(shared);
            LogWriter::prepare_spare(shared);
        }
        Err(error) => fail(shared, error),
    }
}

/// Writes and syncs a batch. Returns its approximate size in bytes.
fn write_all(shared: &QueuedLog, batch: &[HandOver]) -> Result<usize, WalError> {
    let (mut log, mut bytes) = (lock(&shared.log), 0);
    let began = shared.runtime.now();
    for hand_over in batch {
        if let Some(mark) = &hand_over.mark {
            log.mark(mark.clone())?;
        }
        let records: Vec<WalRecord> = hand_over.entries.iter().map(records::record).collect();
        bytes += records.iter().map(|record| record.data.len()).sum::<usize>();
        log.append(WalBatch {
            hard_state: hand_over.hard_state.map(records::stored),
            truncate_from: hand_over.truncate_from,
            entries: &records,
        })?;
    }
    let written = shared.runtime.now();
    log.sync()?;
    shared.metrics.log_write.observe(written - began);
    shared.metrics.log_sync.observe(shared.runtime.now() - written);
    shared.metrics.log_bytes.add_len(bytes);
    Ok(bytes)
}
