//! Snapshots between members. A leader sends one if a peer needs entries that the log no longer
//! has. The peer first stages the snapshot, and then installs it in place of its own state.
//! `raft/node/snapshot.rs` shows the handshake with the core.
//!
//! ```text
//!  arrive (worker: a new generation's directory) → stage → the core requests the installation
//!    → switch the generation (store worker) → swap the machine, re-read by watchers
//!    → the log starts again after it (WAL worker) → the core is told
//! ```
//!
//! Invariants:
//! - A snapshot is complete, checked and durable before the core learns of it.
//! - At most one snapshot is staged. A newer one replaces it. A snapshot that the core does not
//!   want is deleted.
//! - After a crash at any point, the disk has either the old state or the new one, because one
//!   rename switches the generation. If the log is then behind its store, it starts again at the
//!   store's position (`bootstrap`).
//! - A copy of the old store never replaces the snapshot. So the installation first ends a
//!   defragmentation.
//! - A replaced store is deleted when its last reader is done. Nothing else waits for that.
//! - An arriving snapshot does not take the disk space that the log needs.
//! - Each peer gets one transfer at a time. It ends when it stalls, or when this member does not
//!   lead any more.
//! - Each peer gets one copy at a time. No transfer or copy runs during a [`TransferPause`].
//!
//! [`consensus`](super::consensus) keeps the entries after a sent snapshot, and lets the log start
//! again after an installed one.

pub(super) mod checkpoints;
pub(super) mod compaction_pause;
pub(super) mod installing;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mainstay_datadir::quarantine;
use mainstay_metrics::{Metrics, Transfer};
use mainstay_raft::{Envelope, Message, SnapshotMeta, SnapshotRequest};
use mainstay_repair_state::Repairs;
use mainstay_runtime::{Disk, Executor, LogLimit, Runtime, Worker, buggify};
use mainstay_storage::{Storage, StorageOptions, generations};
use mainstay_store::machine::snapshot::{Chunk, Decoded, ReceiveError, Receiver, Sender};
use mainstay_types::{ClusterId, Index, NodeId};
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

use self::checkpoints::{Checkpoints, Label};
use self::compaction_pause::TransferPause;
use super::Settings;
use super::applying::{Applier, Task};
use super::consensus::Consensus;
use super::event::{CopyReply, Event, StateCopy};
use crate::driver::store_cleanup::remove_when_closed;

/// How often the log repeats why a snapshot has not arrived.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

pub struct Arrived {
    pub(super) envelope: Envelope,
    pub(super) state: Staged,
    /// Notified when the snapshot is staged.
    pub(super) staged: oneshot::Sender<()>,
}

/// A staged snapshot after the attempt to make its directory the current store.
pub struct Opened {
    pub(super) state: Staged,
    pub(super) switched: std::io::Result<()>,
}

/// A complete state of another member, in a directory of its own.
pub(crate) struct Staged {
    pub(super) meta: SnapshotMeta,
    pub(super) storage: Storage,
}

/// The state of all transfers and installations.
pub(super) struct Snapshots {
    runtime: Runtime,
    /// The parent directory of all stores. Each received snapshot gets a new subdirectory.
    stores: PathBuf,
    /// The worker that reads the store for sending, and deletes stores. The store's own worker does
    /// the writing.
    reading: Worker,
    events: mpsc::UnboundedSender<Event>,
    metrics: Arc<Metrics>,
    /// The running snapshot transfers, by receiver. Setting a value to `None` cancels the transfer.
    sending: BTreeMap<NodeId, Option<oneshot::Sender<()>>>,
    /// The running state copies that peers have requested to rebuild their stores.
    copies: BTreeMap<NodeId, RunningCopy>,
    pause: TransferPause,
    /// The transfers and copies that are postponed while compacted rows are deleted.
    deferred: Vec<Task>,
    problems: Arc<LogLimit>,
    staged: Option<Staged>,
}

struct RunningCopy {
    /// The last entry that the copy includes.
    at: Index,
    /// Dropping this cancels the copy.
    cancel: oneshot::Sender<()>,
}

impl Snapshots {
    pub(super) fn new(
        runtime: &Runtime,
        stores: PathBuf,
        reading: Worker,
        events: mpsc::UnboundedSender<Event>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            runtime: runtime.clone(),
            stores,
            reading,
            events,
            metrics,
            sending: BTreeMap::new(),
            copies: BTreeMap::new(),
            pause: TransferPause::default(),
            deferred: Vec::new(),
            problems: Arc::new(LogLimit::new(runtime, WARN_INTERVAL)),
            staged: None,
        }
    }

    /// Starts a transfer to a peer, unless one is already running. A corrupt member sends nothing.
    pub(super) fn send(
        &mut self,
        request: SnapshotRequest,
        is_corrupt: bool,
        applier: &mut Applier,
        consensus: &mut Consensus,
    ) {
        let to = request.to;
        if self.sending.contains_key(&to) {
            return;
        }
        let (cancel, cancelled) = oneshot::channel();
        self.sending.insert(to, Some(cancel));
        if is_corrupt {
            // Report a failure. A corrupt leader soon steps down, and its successor sends the
            // snapshot.
            self.sent(to, /* ok */ false, Index(0), consensus);
            return;
        }

        let sender = Sender::new(applier.machine());
        let header = sender.header();
        let at = header.position.index;
        consensus.keep_entries_for(to, at);
        let meta =
            SnapshotMeta { position: header.position, conf_state: header.conf_state.clone() };
        let envelope = request.envelope(consensus.node().id(), meta);
        info!(to = format!("{:x}", to.0), index = at.0, "sending a snapshot");

        let transport = consensus.transport().clone();
        let reading = self.reading.clone();
        let runtime = self.runtime.clone();
        let events = self.events.clone();
        let metrics = self.metrics.clone();
        let problems = self.problems.clone();
        let task = async move {
            let began = runtime.now();
            let transfer = Transfer::begin(&metrics.peer(to).snapshots_sent);
            let sent = tokio::select! {
                biased;
                _ = cancelled => Err("this member has cancelled the transfer".to_owned()),
                sent = transport.send_snapshot(envelope, sender, reading) => sent,
            };

            metrics.backup.observe(runtime.now() - began);
            let peer = format!("{:x}", to.0);
            match &sent {
                Ok(()) => transfer.succeed(runtime.now() - began),
                Err(error) => problems.log(&peer, error, |since, left_out| {
                    warn!(peer, error, since, left_out, "snapshot rejected");
                }),
            }
            let ok = sent.is_ok() && !buggify!("snapshot_response_is_lost");
            // An error means that the driver has ended, so nobody needs the report.
            let _ = events.send(Event::SnapshotSent { to, ok, at });
        };
        drop(self.runtime.for_peers().spawn(Executor::Serve, "send snapshot", task));
    }

    /// Starts a copy of the state for the peer `to`, which has requested it. Cancels any earlier
    /// copy for that peer.
    pub(super) fn copy(&mut self, to: NodeId, reply: CopyReply, applier: &mut Applier) {
        let (cancel, cancelled) = oneshot::channel();
        let copy = StateCopy { sender: Sender::new(applier.machine()), cancelled };
        let is_wanted = reply.send(Ok(copy)).is_ok();
        if is_wanted {
            self.copies.insert(to, RunningCopy { at: applier.applied().index, cancel });
        }
    }

    /// Renews the retention of the WAL entries after each running state copy, so that its receiver
    /// can catch up afterwards.
    pub(super) fn keep_entries_for_copies(&self, consensus: &mut Consensus) {
        for (to, copy) in self.copies.iter().filter(|(to, _)| !self.sending.contains_key(to)) {
            consensus.keep_entries_for_copy(*to, copy.at, self.runtime.now());
        }
    }

    /// Tells whether snapshot transfers and state copies must pause, so that compacted rows can be
    /// deleted. If so, also cancels the running ones.
    pub(super) fn yields(&mut self, applier: &Applier, settings: &Settings) -> bool {
        self.copies.retain(|_, copy| !copy.cancel.is_closed());
        let is_sending = !self.copies.is_empty() || self.sending.values().any(Option::is_some);
        if !is_sending && !self.pause.is_pending() {
            return false;
        }

        let yields = self.pause.update(applier.backlog(settings), is_sending, self.runtime.now());
        if yields && is_sending {
            warn!("cancelled the snapshots for peers, because compacted rows must be deleted");
            self.copies.clear();
            self.sending.values_mut().for_each(|cancel| *cancel = None);
        }
        yields
    }

    /// Postpones a snapshot transfer or state copy until the pause for compaction is over.
    pub(super) fn defer(&mut self, task: Task) {
        self.deferred.retain(|task| !matches!(task, Task::Copy(_, reply) if reply.is_closed()));
        self.deferred.push(task);
    }

    /// Updates the pause for compaction, and restarts the deferred transfers once it is over.
    pub(super) fn tick(&mut self, applier: &mut Applier, settings: &Settings) {
        if !self.yields(applier, settings) {
            self.deferred.drain(..).for_each(|task| applier.add(task));
        }
    }

    /// Returns the worker that reads for peers.
    pub(super) fn reading(&self) -> Worker {
        self.reading.clone()
    }

    /// Cancels all snapshot transfers after a loss of leadership. The receivers would ignore a
    /// former leader's snapshot.
    pub(super) fn cancel_transfers(&mut self) {
        self.deferred.retain(|task| !matches!(task, Task::Send(_)));
        self.sending.values_mut().for_each(|cancel| *cancel = None);
    }

    pub(super) fn sent(&mut self, to: NodeId, ok: bool, at: Index, consensus: &mut Consensus) {
        let transfer = self.sending.remove(&to);
        assert!(transfer.is_some(), "a transfer to {to} has ended that did not begin");
        consensus.snapshot_sent(to, ok, at, self.runtime.now());
    }

    /// Keeps an arrived snapshot until the core decides whether to install it.
    pub(super) fn stage(&mut self, state: Staged) {
        let before = self.staged.replace(state);
        assert!(before.is_none(), "two snapshots are staged");
    }

    pub(super) fn discard_staged(&mut self) {
        if let Some(Staged { storage, .. }) = self.staged.take() {
            self.remove(storage);
        }
    }

    /// Deletes a store that is not in use, once its last reader is done. Another snapshot may
    /// arrive meanwhile.
    pub(super) fn remove(&self, storage: Storage) {
        let dir = storage.dir();
        remove_when_closed(&self.runtime, &self.reading, Some(storage.close()), dir);
    }

    /// Returns the staged snapshot for its installation, if it is the one that the core requests.
    pub(super) fn take_staged(&mut self, meta: &SnapshotMeta) -> Option<Staged> {
        self.staged.take().filter(|staged| staged.meta == *meta)
    }

    /// Asserts that no snapshot is still staged at the end of a turn. The Raft node decides
    /// immediately, so each one must have been installed or discarded.
    pub(super) fn check(&self) {
        let staged = self.staged.as_ref().map(|staged| &staged.meta);
        assert!(staged.is_none(), "{staged:?} is staged, and nobody installs or deletes it");
    }

    /// Makes a staged store the current one on disk. Afterwards, the driver gets
    /// [`Event::SnapshotOpened`].
    pub(super) fn switch_store(&self, state: Staged, applier: &mut Applier) {
        info!(index = state.meta.position.index.0, "installing a snapshot");
        self.metrics.snapshot_install.set(1);
        let disk = self.runtime.disk();
        let stores = self.stores.clone();
        let runtime = self.runtime.clone();
        let events = self.events.clone();
        let replaced = applier.reader().store().storage().clone();
        // Switch on the store's worker, so that all queued flushes of the old store finish first.
        applier.store_writer().run(move || {
            replaced.end_copy();
            runtime.crash_point("snapshot_before_switch");
            let switched = generations::switch(&*disk, &stores, &state.storage.dir());
            runtime.crash_point("snapshot_switched");
            let opened = Opened { state, switched };
            let _ = events.send(Event::SnapshotOpened(Box::new(opened)));
        });
    }
}

/// The most memory for decoded chunks that wait for the disk. It keeps the decoder busy during one
/// commit.
const QUEUE_BYTES_MAX: usize = 16 << 20;

/// The directory and the limits for receiving a snapshot.
pub struct Destination {
    pub runtime: Runtime,
    pub repairs: Arc<Repairs>,
    pub stores: PathBuf,
    /// The free disk space that the member keeps in reserve.
    pub reserve_bytes: u64,
    /// The memory budget of the member.
    pub budget_bytes: usize,
    pub cluster_id: ClusterId,
}

/// A partly received store.
struct Unfinished {
    receiver: Receiver,
    /// `None` unless the transfer is resumable.
    checkpoints: Option<Checkpoints>,
}

impl Unfinished {
    fn write(&mut self, decoded: Decoded) -> Result<(), IncomingError> {
        self.receiver.take(decoded)?;
        if let Some(checkpoints) = &mut self.checkpoints {
            checkpoints.tick(&mut self.receiver)?;
        }
        Ok(())
    }
}

/// The store with which a transfer begins or resumes.
struct Beginning {
    unfinished: Unfinished,
    /// The number of chunks that the store already has.
    taken: u64,
    /// Must be declared after `unfinished`, because dropping it deletes the store's files.
    directory: Directory,
}

/// A chunk that waits for the disk.
struct QueuedChunk {
    memory_bytes: usize,
    written: oneshot::Receiver<Result<(), IncomingError>>,
}

/// Receives a snapshot chunk by chunk, on a worker of its own. If the transfer does not complete,
/// nothing stays on disk, because repeated failures would fill it. The exception is a repair with
/// [`Checkpoints`].
pub struct Incoming {
    worker: Worker,
    /// Decodes the next chunks while `worker` writes earlier ones.
    decoder: Worker,
    /// Fails if the disk has no room for the given number of additional bytes.
    check_space: Arc<dyn Fn(u64) -> Result<(), IncomingError> + Send + Sync>,
    /// The partly received store, or `None` after an error. Only jobs on `worker` lock it.
    receiver: Arc<Mutex<Option<Unfinished>>>,
    /// The number of chunks that are written or queued.
    taken: u64,
    /// The chunks that are queued on `worker`.
    queue: VecDeque<QueuedChunk>,
    /// The limit on the total size of the chunks in `queue`. A chunk that exceeds it alone waits
    /// until the queue is empty.
    queue_bytes_max: usize,
    directory: Directory,
}

impl Drop for Incoming {
    fn drop(&mut self) {
        let unfinished = (std::mem::take(&mut self.receiver), std::mem::take(&mut self.directory));
        // The worker does this after all writes to the directory that are still queued.
        self.worker.run(move || drop(unfinished));
    }
}

/// The directory of an unfinished store. Dropping this value deletes the directory, so everything
/// that has it open must be dropped before. The directory of a resumable transfer (see `Label`)
/// stays while the repair lasts.
#[derive(Default)]
struct Directory(Option<Box<dyn FnOnce() + Send>>);

impl Directory {
    fn new(disk: Arc<dyn Disk>, dir: PathBuf, repairs: Arc<Repairs>) -> Self {
        Self(Some(Box::new(move || {
            if repairs.progress().is_some() && generations::has_label(&*disk, &dir) {
                return;
            }
            if let Err(error) = disk.remove_dir_all(&dir) {
                // The next start of this member deletes the directory.
                warn!(%error, "a snapshot that did not arrive whole was not removed");
            }
        })))
    }

    /// Keeps the directory, because the store has another owner now.
    fn keep(&mut self) {
        self.0 = None;
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if let Some(remove) = self.0.take() {
            remove();
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum IncomingError {
    /// The chunks are not a valid snapshot of this cluster.
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The Raft message with the snapshot is of the wrong type.
    #[error("the snapshot came without its message")]
    NoMessage,
    /// The disk has no space for the snapshot. The log needs the rest.
    #[error("the disk of the receiver has no space for the snapshot: {0} bytes are free")]
    NoSpace(u64),
    #[error("the member is stopping")]
    Stopped,
}

impl Incoming {
    /// Prepares a directory for the snapshot. If `label` is given, the transfer can resume after a
    /// restart.
    pub async fn begin(to: Destination, label: Option<Label>) -> Result<Self, IncomingError> {
        if buggify!("snapshot_is_rejected") {
            return Err(IncomingError::Stopped);
        }
        Self::open(to, |to, options| {
            let disk = to.runtime.disk();
            let dir = generations::fresh(&*disk, &to.stores)?;
            let directory = Directory::new(disk.clone(), dir.clone(), to.repairs);
            generations::remove_labelled(&*disk, &to.stores)?;
            let receiver = Receiver::create(&dir, options, to.cluster_id)?;
            let checkpoints = label.map(|label| Checkpoints::new(&to.runtime, dir, Some(label)));
            Ok(Beginning { unfinished: Unfinished { receiver, checkpoints }, taken: 0, directory })
        })
        .await
    }

    /// Continues a store that [`Label::find`] has returned. `None` means that the transfer must
    /// begin again.
    pub async fn resume(to: Destination, dir: PathBuf, label: Label) -> Option<Self> {
        let opened = Self::open(to, |to, options| {
            let (receiver, parts) =
                Receiver::resume(&dir, options, to.cluster_id, label.header.clone())?;
            info!(parts, "continuing an interrupted transfer");
            to.repairs.show_received(&Chunk::Header(label.header));
            let directory = Directory::new(to.runtime.disk(), dir.clone(), to.repairs);
            let checkpoints = Some(Checkpoints::new(&to.runtime, dir, None));
            Ok(Beginning {
                unfinished: Unfinished { receiver, checkpoints },
                taken: parts,
                directory,
            })
        });
        opened.await.inspect_err(|error| warn!(%error, "a transfer cannot be continued")).ok()
    }

    pub fn taken(&self) -> u64 {
        self.taken
    }

    /// Drops the transfer, and waits until its store is closed.
    pub async fn close(self) {
        let worker = self.worker.clone();
        drop(self);
        worker.ask(|| ()).await;
    }

    /// Starts the workers, and runs `open` on the writing one.
    async fn open<F>(to: Destination, open: F) -> Result<Self, IncomingError>
    where
        F: FnOnce(Destination, StorageOptions) -> Result<Beginning, IncomingError> + Send + 'static,
    {
        let runtime = to.runtime.clone();
        let worker = runtime.worker("receive snapshot");

        let disk = runtime.disk();
        let stores = to.stores.clone();
        let paths = to.repairs.paths.clone();
        // The snapshot may use half of the disk's reserve, because it may free space by replacing a
        // larger store. The other half is kept for the log.
        let kept = to.reserve_bytes / 2;
        let check_space = Arc::new(move |bytes: u64| {
            let needed = bytes.saturating_add(kept);
            let free = quarantine::make_room(&*disk, &paths, &stores, needed)?;
            if free < needed { Err(IncomingError::NoSpace(free)) } else { Ok(()) }
        });

        let dirty_bytes_max = to.budget_bytes / 12;
        let options = StorageOptions {
            dirty_bytes_max,
            cache_bytes: 2 * dirty_bytes_max,
            ..StorageOptions::default()
        };
        let begun = worker.ask(move || open(to, options));
        let Beginning { unfinished, taken, directory } =
            begun.await.ok_or(IncomingError::Stopped)??;
        Ok(Self {
            worker,
            decoder: runtime.worker("decode snapshot"),
            check_space,
            receiver: Arc::new(Mutex::new(Some(unfinished))),
            taken,
            queue: VecDeque::new(),
            queue_bytes_max: QUEUE_BYTES_MAX.min(dirty_bytes_max / 4),
            directory,
        })
    }

    /// Waits until the queued chunks take at most `bytes_max`, and collects the results of finished
    /// writes. Fails if one of those writes has failed.
    async fn drain_to(&mut self, bytes_max: usize) -> Result<(), IncomingError> {
        let mut bytes: usize = self.queue.iter().map(|chunk| chunk.memory_bytes).sum();
        while let Some(chunk) = self.queue.front_mut() {
            let is_written = !chunk.written.is_empty();
            if bytes <= bytes_max && !is_written {
                break;
            }
            bytes -= chunk.memory_bytes;
            let result = (&mut chunk.written).await;
            self.queue.pop_front();
            result.map_err(|_| IncomingError::Stopped)??;
        }
        Ok(())
    }

    /// Queues the next chunk. If it cannot be written, a later call returns the error.
    pub async fn take(&mut self, chunk: Chunk) -> Result<(), IncomingError> {
        let needed_bytes = if let Chunk::Header(header) = &chunk { header.store_bytes } else { 0 };
        let decoded = self.decoder.ask(move || Decoded::from(chunk)).await;
        let decoded = decoded.ok_or(IncomingError::Stopped)?;
        self.drain_to(self.queue_bytes_max.saturating_sub(decoded.memory())).await?;

        let check_space = self.check_space.clone();
        let (done, written) = oneshot::channel();
        self.queue.push_back(QueuedChunk { memory_bytes: decoded.memory(), written });
        let slot = self.receiver.clone();
        self.worker.run(move || {
            let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
            let Some(mut unfinished) = slot.take() else { return };
            // The rest of an abandoned transfer is not written, because that would delay its
            // deletion.
            if done.is_closed() {
                return;
            }
            let taken = check_space(needed_bytes).and_then(|()| unfinished.write(decoded));
            match taken {
                Ok(()) => *slot = Some(unfinished),
                // Mark the store as not resumable. If that fails too, the next transfer deletes the
                // store.
                Err(_) => drop(unfinished.checkpoints.map(Checkpoints::end)),
            }
            drop(done.send(taken));
        });
        self.taken += 1;
        Ok(())
    }

    /// Completes and checks the store. It is durable then, and its directory belongs to the caller.
    pub async fn finish(mut self) -> Result<Storage, IncomingError> {
        self.drain_to(0).await?;
        let slot = self.receiver.clone();
        let finish = move || -> Result<_, IncomingError> {
            let unfinished = slot.lock().ok().and_then(|mut slot| slot.take());
            let Unfinished { receiver, checkpoints } = unfinished.ok_or(IncomingError::Stopped)?;
            let storage = receiver.finish();
            if let Some(checkpoints) = checkpoints {
                checkpoints.end()?;
            }
            Ok(storage?)
        };
        let storage = self.worker.ask(finish).await.ok_or(IncomingError::Stopped)??;
        self.directory.keep();
        Ok(storage)
    }

    /// Completes the snapshot and passes it to the driver. Returns once it is staged.
    pub async fn stage(
        self,
        envelope: Envelope,
        events: &mpsc::UnboundedSender<Event>,
    ) -> Result<(), IncomingError> {
        let Message::InstallSnapshot { meta } = &envelope.message else {
            return Err(IncomingError::NoMessage);
        };
        let state = Staged { meta: meta.clone(), storage: self.finish().await? };
        let (staged, is_staged) = oneshot::channel();
        let arrived = Event::SnapshotArrived(Box::new(Arrived { envelope, state, staged }));
        events.send(arrived).map_err(|_| IncomingError::Stopped)?;
        is_staged.await.map_err(|_| IncomingError::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Queues one piece for a busy worker. Returns how many pieces the worker then tries to write.
    async fn attempted_writes(is_abandoned: bool) -> usize {
        let dir = tempfile::tempdir().unwrap();
        let receiver = Receiver::create(dir.path(), StorageOptions::default(), ClusterId(1));
        let (queue, jobs) = std::sync::mpsc::channel();
        let attempts = Arc::new(AtomicUsize::new(0));
        let counter = attempts.clone();
        let mut incoming = Incoming {
            worker: Worker::new(move |job| queue.send(job).unwrap()),
            decoder: Worker::new(|job| job()),
            check_space: Arc::new(move |_| {
                counter.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }),
            receiver: Arc::new(Mutex::new(Some(Unfinished {
                receiver: receiver.unwrap(),
                checkpoints: None,
            }))),
            taken: 0,
            queue: VecDeque::new(),
            queue_bytes_max: QUEUE_BYTES_MAX,
            directory: Directory::default(),
        };
        incoming.take(Chunk::Tables(Vec::new())).await.unwrap();
        let _transfer = (!is_abandoned).then_some(incoming);
        jobs.try_iter().for_each(|job| job());
        attempts.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn the_queued_pieces_of_an_abandoned_transfer_are_not_written() {
        assert_eq!(attempted_writes(false).await, 1);
        assert_eq!(attempted_writes(true).await, 0);
    }
}
