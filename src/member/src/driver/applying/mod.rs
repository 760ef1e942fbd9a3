//! Applies committed entries, publishes their events, and lets the store's file follow, without
//! delaying the driver's loop.
//!
//! Most entries take microseconds, and the driver's thread applies them itself. An entry that may
//! take long (see [`Machine::apply_inline`]) goes to the `apply` worker, together with the machine.
//! On a host with many CPUs, so do *pages* (batches) of [`PAGE_ENTRIES_MIN`] entries, because
//! writes would otherwise use one CPU only. Meanwhile, the driver still handles proposals,
//! heartbeats, appends, elections and deadlines. Everything else that needs the machine waits in a
//! queue until the worker returns it. The worker also takes over if the events of some entries have
//! more watchers than fit into a slice of work.
//!
//! ```text
//!   committed ─┐                    few short entries: applied here
//!   install ───┼─→ tasks ─→ driver ───────────────────────────────────→ finish: core, leases, waiters
//!   snapshot ──┘               │    long entry or page                    ▲
//!                              └─────────────────────→ "apply" worker ────┘ with the machine
//! ```
//!
//! Invariants:
//! - Either this part or the worker has the machine. The tasks for the machine run in the order in
//!   which the core requested them.
//! - The machine applies each entry once, in log order.
//! - An entry has the same effects in the same order, whether the driver's thread or the worker
//!   applies it. The effects are events, inputs for the core, and responses. The events come first.
//! - [`Applier::applied`] is the last entry that the driver has finished. The store may be one page
//!   ahead of it.

pub(super) mod defragment;
pub(super) mod stalls;
pub(super) mod store_writer;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mainstay_command::Command;
use mainstay_metrics::Metrics;
use mainstay_raft::{Entry, Payload, SnapshotRequest};
use mainstay_runtime::{Instant, Runtime, Worker, buggify};
use mainstay_storage::Storage;
use mainstay_store::cluster::alarms::{Alarm, NOSPACE};
use mainstay_store::machine::{Applied, ApplyError, Changes, Machine, MachineError, Reader};
use mainstay_types::{Index, LogPosition, NodeId};
use mainstay_watch::Hub;
use tokio::sync::{mpsc, oneshot};
use tracing::warn;

use self::store_writer::StoreWriter;
use super::Settings;
use super::event::{CopyReply, Event};
use super::snapshots::Opened;
use super::snapshots::compaction_pause::Backlog;
use crate::apply_metrics;

pub(super) enum Task {
    /// Apply committed entries.
    Apply(VecDeque<Entry>),
    /// Replace the whole state with a snapshot.
    Install(Opened),
    /// Send a snapshot to a peer.
    Send(SnapshotRequest),
    /// Start a copy of the state for a member that asked for it.
    Copy(NodeId, CopyReply),
}

/// Entries that the worker has applied, and the machine that the worker returns with them.
pub struct ApplyFinished {
    machine: Machine,
    done: Vec<Entry>,
    /// The rest of the batch after `done`, which still has to be applied.
    left: VecDeque<Entry>,
    applied: Applied,
    took: Duration,
}

/// The result of [`Applier::apply_inline`].
#[derive(Default)]
pub(super) struct AppliedInline {
    /// How many entries were applied. 0 means that the caller should `offload` them.
    pub(super) count: usize,
    pub(super) applied: Applied,
    pub(super) took: Duration,
}

/// Entries that the worker has applied, and whose events are all published.
pub(super) struct AppliedOnWorker {
    pub(super) entries: Vec<Entry>,
    pub(super) applied: Applied,
    pub(super) took: Duration,
}

/// Batches of at least this many entries are applied on the worker, if there are enough CPUs. With
/// fewer entries, waking the worker would take longer than applying them.
const PAGE_ENTRIES_MIN: usize = 32;

/// With fewer serving threads than this, cheap entries are always applied on the driver's thread,
/// however large the batch is.
const SHARING_THREADS_MIN: usize = 4;

/// The state machine, its queued tasks, and the consumers of its changes: the watch hub and the
/// store writer.
pub(super) struct Applier {
    runtime: Runtime,
    /// `None` while the worker has the machine.
    machine: Option<Machine>,
    reader: Reader,
    applied: LogPosition,
    worker: Worker,
    /// Batches with at least this many entries are applied on `worker` instead of inline.
    page_entries_min: usize,
    tasks: VecDeque<Task>,
    hub: Arc<Mutex<Hub>>,
    store_writer: StoreWriter,
    events: mpsc::UnboundedSender<Event>,
    metrics: Arc<Metrics>,
}

/// Publishes the events of applied entries to the watchers, up to the hub's limit of steps per
/// call. Unpublished events stay in `applied`.
fn publish(hub: &Mutex<Hub>, applied: &mut Applied) {
    if applied.events.is_empty() {
        return;
    }
    let mut hub = lock(hub);
    let mut steps = 0;
    let mut done = 0;
    while steps < hub.steps_max()
        && let Some((revision, changes)) = applied.events.get(done)
    {
        // Finish the hub's work for earlier revisions before publishing the next one.
        if !hub.is_settled() {
            steps += hub.settle();
            continue;
        }
        steps += match changes {
            Changes::Listed(events) => hub.publish(*revision, events),
            Changes::Unlisted(deleted) => hub.publish_many(*revision, &deleted.range),
        };
        done += 1;
    }
    drop(hub);
    applied.events.drain(..done);
}

/// Applies the cheap entries at the front of `entries`, or else a single expensive one. Returns
/// their results and their number.
fn apply_front(machine: &mut Machine, entries: &[Entry]) -> Result<(Applied, usize), ApplyError> {
    let (applied, count) = machine.apply_inline(entries);
    if count > 0 {
        return Ok((applied, count));
    }
    Ok((machine.try_apply(&entries[0])?, 1))
}

/// Returns the event that stops the member after an entry could not be applied.
fn failure_event(error: &ApplyError) -> Event {
    match error {
        ApplyError::Damaged(_) | ApplyError::Unreadable(_) => Event::ApplyFailed(error.to_string()),
        ApplyError::Unknown(_) => Event::NotUnderstood(error.to_string()),
    }
}

fn lock(hub: &Mutex<Hub>) -> MutexGuard<'_, Hub> {
    hub.lock().expect("a panic with this lock held ends the process")
}

impl Applier {
    pub(super) fn new(
        runtime: &Runtime,
        mut machine: Machine,
        hub: Arc<Mutex<Hub>>,
        store_writer: StoreWriter,
        events: mpsc::UnboundedSender<Event>,
        settings: &Settings,
    ) -> Self {
        machine.respond_to(settings.id, settings.boot);
        Self {
            runtime: runtime.clone(),
            reader: machine.reader(),
            applied: machine.applied(),
            worker: runtime.computer("apply", false),
            page_entries_min: match runtime.for_clients().len() {
                ..SHARING_THREADS_MIN => usize::MAX,
                _ => buggify!("pages_are_offloaded", 1, PAGE_ENTRIES_MIN),
            },
            tasks: VecDeque::new(),
            machine: Some(machine),
            hub,
            store_writer,
            events,
            metrics: settings.metrics.clone(),
        }
    }

    /// Returns a reader of the machine's newest state.
    pub(super) fn reader(&self) -> &Reader {
        &self.reader
    }

    /// Returns the position of the last applied entry whose results the driver has handled.
    pub(super) fn applied(&self) -> LogPosition {
        self.applied
    }

    /// Returns the part that writes the store's file.
    pub(super) fn store_writer(&mut self) -> &mut StoreWriter {
        &mut self.store_writer
    }

    /// Returns the state of the store's physical compaction.
    pub(super) fn backlog(&self, settings: &Settings) -> Backlog {
        let store = self.reader.store();
        let disk = &settings.disk_space;
        let quota = settings.quota_bytes.unwrap_or(u64::MAX).min(store.storage().bytes_max());
        let in_quota = quota.saturating_sub(store.storage().quota_bytes());
        let on_disk = disk.free_bytes().unwrap_or(u64::MAX).saturating_sub(disk.reserve_bytes());
        let is_full = self.reader.is_automatic(Alarm { kind: NOSPACE, member: settings.id.0 });
        Backlog {
            newest: store.compact_revision(),
            finished: store.finished_compaction(),
            moved: self.store_writer.compaction_moved(),
            room: if is_full { 0 } else { in_quota.min(on_disk) },
        }
    }

    /// Tells whether the state machine is currently lent to the apply worker.
    pub(super) fn is_lent(&self) -> bool {
        self.machine.is_none()
    }

    /// Returns the machine. Panics while it is lent to the worker.
    pub(super) fn machine(&mut self) -> &mut Machine {
        self.machine.as_mut().expect("tasks run while the machine is here")
    }

    pub(super) fn add(&mut self, task: Task) {
        self.tasks.push_back(task);
    }

    /// Requeues unapplied entries ahead of all other tasks.
    pub(super) fn put_back(&mut self, entries: VecDeque<Entry>) {
        if !entries.is_empty() {
            self.tasks.push_front(Task::Apply(entries));
        }
    }

    /// Tells whether the next task can run now. An `Apply` task has to wait while unflushed changes
    /// fill their memory pool.
    pub(super) fn has_work(&self) -> bool {
        let waits = |task: &Task| matches!(task, Task::Apply(_)) && self.store_writer.is_behind();
        !self.is_lent() && self.tasks.front().is_some_and(|task| !waits(task))
    }

    /// Returns the next task, if it can run now.
    pub(super) fn next_task(&mut self) -> Option<Task> {
        if self.has_work() { self.tasks.pop_front() } else { None }
    }

    /// Applies entries on this thread, stopping before the first expensive one. Publishes a bounded
    /// number of their watch events.
    pub(super) fn apply_inline(&mut self, entries: &[Entry]) -> AppliedInline {
        if entries.len() >= self.page_entries_min {
            return AppliedInline::default();
        }
        let began = self.runtime.now();
        let (mut applied, count) = self.machine().apply_inline(entries);
        if count == 0 {
            return AppliedInline { count, applied, took: Duration::ZERO };
        }

        apply_metrics::count(&self.metrics, &applied);
        publish(&self.hub, &mut applied);
        let took = self.runtime.now() - began;
        apply_metrics::time(&self.metrics, &applied, took);
        AppliedInline { count, applied, took }
    }

    /// Lends the machine to the worker, which applies either the cheap entries at the front or a
    /// single expensive one. The machine and the remaining entries come back in
    /// `Event::ApplyFinished`.
    pub(super) fn offload(&mut self, mut entries: VecDeque<Entry>) {
        if entries.is_empty() {
            return;
        }
        let mut machine = self.machine.take().expect("tasks run while the machine is here");
        let hub = Arc::clone(&self.hub);
        let metrics = self.metrics.clone();
        let clock = self.runtime.clone();
        let events = self.events.clone();
        // The simulator runs each job atomically. Publishing in a second job lets clients see the
        // store ahead of the watch hub, as they can with real threads.
        let late_publisher = buggify!("events_are_published_late").then(|| self.worker.clone());
        self.worker.run(move || {
            let began = clock.now();
            let (mut applied, count) = match apply_front(&mut machine, entries.make_contiguous()) {
                Ok(front) => front,
                Err(error) => {
                    // The member stops, so it does not need the machine back.
                    let _ = events.send(failure_event(&error));
                    return;
                }
            };
            apply_metrics::count(&metrics, &applied);

            let finish = move || {
                publish(&hub, &mut applied);
                let took = clock.now() - began;
                apply_metrics::time(&metrics, &applied, took);
                let left = entries.split_off(count);
                let back = ApplyFinished { machine, done: entries.into(), left, applied, took };
                // An error means that the driver has ended, so nobody needs the machine.
                let _ = events.send(Event::ApplyFinished(Box::new(back)));
            };
            match late_publisher {
                Some(worker) => worker.run(finish),
                None => finish(),
            }
        });
    }

    /// Lends the machine to the worker, which publishes the remaining events of the entries that
    /// were applied `inline`. They are at the front of `entries`.
    pub(super) fn publish_rest(&mut self, mut entries: VecDeque<Entry>, inline: AppliedInline) {
        let AppliedInline { count, applied, took } = inline;
        let machine = self.machine.take().expect("tasks run while the machine is here");
        let left = entries.split_off(count);
        self.publish_slice(ApplyFinished { machine, done: entries.into(), left, applied, took });
    }

    /// Publishes a bounded part of the events on the worker. The worker then reports to the driver,
    /// so that watch streams can take the hub's lock between two parts.
    fn publish_slice(&self, mut back: ApplyFinished) {
        let hub = Arc::clone(&self.hub);
        let events = self.events.clone();
        self.worker.run(move || {
            publish(&hub, &mut back.applied);
            // An error means that the driver has ended, so nobody needs the machine.
            let _ = events.send(Event::ApplyFinished(Box::new(back)));
        });
    }

    /// Takes the machine back from the worker. If watch events remain unpublished, sends `back` to
    /// the worker again and returns `None`.
    pub(super) fn take_back(&mut self, back: ApplyFinished) -> Option<AppliedOnWorker> {
        if !back.applied.events.is_empty() {
            self.publish_slice(back);
            return None;
        }
        let ApplyFinished { machine, done, left, applied, took } = back;
        assert!(self.is_lent(), "the worker returns a second machine");
        self.machine = Some(machine);
        self.put_back(left);
        Some(AppliedOnWorker { entries: done, applied, took })
    }

    /// Notes that the driver has handled the results of the entries up to `position`. Returns
    /// whether they include the first entry of a new term.
    pub(super) fn finished(&mut self, position: LogPosition) -> bool {
        let before = self.applied;
        self.applied = position;
        assert!(before <= position, "{position} is finished after {before}");
        position.term > before.term
    }

    /// Notes that the store's file has everything up to `position`.
    pub(super) fn flushed(&mut self, position: LogPosition) {
        let applied = self.applied;
        assert!(
            position <= applied,
            "the store's file has {position}, and only {applied} is applied"
        );
        self.store_writer.flushed(&self.reader);
    }

    /// Reports applied entries to the store writer, which schedules their flush.
    pub(super) fn note_changes(&mut self, entries: &[Entry], applied: &Applied, now: Instant) {
        let bytes = entries.iter().map(Entry::bytes).sum();
        self.store_writer.applied(&self.reader, bytes, applied.ticks == entries.len(), now);
    }

    /// Wakes all watch streams, because the permissions of their users may have changed.
    pub(super) fn wake_streams(&self) {
        lock(&self.hub).wake_streams();
    }

    /// Replaces the machine's store with that of a snapshot. Returns the old one.
    pub(super) fn install(
        &mut self,
        storage: Storage,
        at: LogPosition,
    ) -> Result<Storage, MachineError> {
        let old = self.machine().install(storage)?;
        self.applied = at;
        self.store_writer.replaced();
        Ok(old)
    }

    /// Makes all watchers catch up from the store, because an installed snapshot produces no
    /// events.
    pub(super) fn restore_watchers(&self) {
        let revision = self.reader.revision();
        let mut hub = lock(&self.hub);
        hub.restore(revision);
        hub.wake_streams();
    }

    /// Returns when the next flush or compaction step is due. `logged` is the WAL's durable index.
    /// Returns `None` while the worker has the machine, because neither can start then.
    pub(super) fn wake_at(&self, logged: Index) -> Option<Instant> {
        if self.is_lent() { None } else { self.store_writer.wake_at(logged) }
    }

    /// Starts a flush or a compaction step if one is due. The WAL is durable up to `logged`.
    /// Returns the index up to which the log may delete its entries, if it has changed.
    ///
    /// No flush begins while the `apply` worker has the machine, because it would have to wait for
    /// that worker's reads. So also call this before lending the machine again.
    pub(super) fn write_store(&mut self, now: Instant, logged: Index) -> Option<Index> {
        self.store_writer.start_due_work(now, self.machine.as_ref()?, logged)
    }

    /// Flushes all applied entries to the store's file. They must already be durable in the WAL.
    /// The returned channel fires when the flush has ended.
    pub(super) fn store_everything(&mut self) -> oneshot::Receiver<()> {
        let storage = self.reader.store().storage().clone();
        let mut kept = self.store_writer.take_waiting_batch();
        let (done, stored) = oneshot::channel();
        self.store_writer.run(move || {
            while let Some(job) = kept.take().or_else(|| storage.begin_flush()) {
                if let Err(error) = job.run() {
                    warn!(%error, "the last changes are only in the log");
                    break;
                }
            }
            let _ = done.send(());
        });
        stored
    }

    /// Logs a warning if a batch of entries took long to apply. The message is etcd's.
    ///
    /// NB: Never log the entries themselves, because they contain values.
    pub(super) fn warn_if_slow(
        &self,
        entries: &[Entry],
        applied: &Applied,
        took: Duration,
        expected: Duration,
    ) {
        if took <= expected {
            return;
        }
        self.metrics.slow_applies.inc();
        let index = |entry: Option<&Entry>| entry.map_or(0, |entry| entry.index.0);
        let request = match entries {
            [Entry { payload: Payload::Command(command), .. }] => {
                Command::decode(command).map_or(String::new(), |command| command.op.summary())
            }
            _ => format!("entries {} to {}", index(entries.first()), index(entries.last())),
        };
        let response = match applied.outcomes.as_slice() {
            [(_, outcome)] => outcome.summary(),
            outcomes => format!("{} results", outcomes.len()),
        };
        warn!(
            took = ?took,
            "expected-duration" = ?expected,
            prefix = "",
            request,
            response,
            "apply request took too long"
        );
    }

    /// Asserts the invariants of the module, and those of the store writer.
    pub(super) fn check(&self) {
        self.store_writer.check();
        assert!(!self.has_work(), "{} tasks wait, although the machine is here", self.tasks.len());
        if let Some(machine) = &self.machine {
            let at = machine.applied();
            assert_eq!(
                at, self.applied,
                "the machine has applied what the driver has not finished"
            );
            let hub = lock(&self.hub).revision();
            let store = self.reader.revision();
            assert_eq!(hub, store, "the watch hub is not where the store is");
        }
    }
}
