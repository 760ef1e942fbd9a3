//! Receives the snapshots of a leader. `transport/send_snapshot.rs` is the other side.
//!
//! A transfer has a task of its own, so it outlives its connection. The sender's next call is
//! another *attempt* of the same transfer. It replaces the earlier one, which may not know yet that
//! its connection is broken.
//!
//! Invariants:
//! - The first progress report of an attempt gives the exact number of chunks received so far.
//! - Only the latest transfer can be continued, and only for [`RESUME_WITHIN`]. So at most one
//!   unfinished store waits for a sender. During a repair, that store stays on disk afterwards, and
//!   also across a restart ([`Label`]).

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mainstay_member::driver::{Destination, Event, Incoming, IncomingError, Label};
use mainstay_member::frontend::LocalMember;
use mainstay_member::outbox::STALL_MAX;
use mainstay_metrics::Transfer;
use mainstay_proto::internal as wire;
use mainstay_raft::Envelope;
use mainstay_runtime::{Executor, Instant, timeout};
use mainstay_store::cluster::level;
use mainstay_store::codec::chunks::decode_chunk;
use mainstay_store::machine::MachineError;
use mainstay_store::machine::snapshot::{Chunk, ReceiveError};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};
use tracing::warn;

use crate::speaker::Speaker;
use crate::{Inbox, RESUME_WITHIN, SIGN_OF_LIFE_INTERVAL};

/// How long to delay the rejection of a snapshot that does not fit on the disk. This slows down the
/// leader's retries.
const NO_SPACE_PAUSE: Duration = Duration::from_secs(10);

type Report = Result<wire::SnapshotProgress, Status>;

/// Receives snapshots, and routes each `TransferSnapshot` call to the task of its transfer.
pub(super) struct Arrivals {
    target: Target,
    latest: Mutex<Option<Running>>,
}

/// A handle to the task of a transfer.
struct Running {
    id: u64,
    attempts: mpsc::Sender<Attempt>,
}

/// The parts of this member that receiving a snapshot needs.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) local: LocalMember,
    pub(super) inbox: Arc<dyn Inbox>,
    pub(super) events: mpsc::UnboundedSender<Event>,
    pub(super) stores: PathBuf,
}

impl Target {
    fn destination(&self) -> Destination {
        Destination {
            runtime: self.local.runtime().for_peers(),
            repairs: self.local.repairs().clone(),
            stores: self.stores.clone(),
            reserve_bytes: self.local.disk_space().reserve_bytes(),
            budget_bytes: self.local.budget().bytes(),
            cluster_id: self.local.cluster_id(),
        }
    }
}

/// One `TransferSnapshot` call. The sender makes another after a broken connection.
struct Attempt {
    chunks: Streaming<wire::SnapshotChunk>,
    reports: mpsc::Sender<Report>,
}

impl Arrivals {
    pub(super) fn new(target: Target) -> Self {
        Self { target, latest: Mutex::new(None) }
    }

    /// Starts or resumes the snapshot transfer `id`. Returns the stream of progress reports for the
    /// sender.
    pub(super) fn receive(
        &self,
        id: u64,
        speaker: Speaker,
        chunks: Streaming<wire::SnapshotChunk>,
    ) -> mpsc::Receiver<Report> {
        let (reports, stream) = mpsc::channel(2);
        let attempt = Attempt { chunks, reports };
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(running) = &*latest
            && running.id == id
            && !running.attempts.is_closed()
        {
            // Pass this call to the transfer's running task. If another call is already queued
            // there, this one is dropped, and the sender retries.
            drop(running.attempts.try_send(attempt));
            return stream;
        }

        let (attempts, later) = mpsc::channel(1);
        *latest = Some(Running { id, attempts });
        let arrival = Arrival::new(self.target.clone(), speaker);
        let driver = self.target.events.clone();
        let runtime = self.target.local.runtime().for_peers();
        drop(runtime.spawn(Executor::Serve, "receive snapshot", async move {
            tokio::select! {
                biased;
                () = driver.closed() => {}
                () = arrival.run(id, attempt, later) => {}
            }
        }));
        stream
    }
}

/// An incoming snapshot. It is *staged* once it is complete and the driver has accepted it.
///
/// Dropping it earlier counts as a failed transfer. That also deletes the received data, unless a
/// repair keeps it for resuming.
struct Arrival {
    target: Target,
    began: Instant,
    /// The transfer's id. Set only during a repair, when a transfer can resume after a restart.
    id: Option<u64>,
    incoming: Option<Incoming>,
    speaker: Speaker,
    /// The Raft message that came with the snapshot's header.
    message: Option<Envelope>,
    /// Tracks this transfer in the sender's metrics. `None` unless the sender is a known peer.
    transfer: Option<Transfer>,
    has_trailer: bool,
    is_staged: bool,
}

/// How one `TransferSnapshot` call ended.
enum End {
    /// The snapshot is complete, and the driver has it.
    Staged,
    /// The stream broke or stalled. The sender may call again.
    Broken,
    /// The sender has made a new call, which takes over.
    Replaced(Box<Attempt>),
}

impl Arrival {
    fn new(target: Target, speaker: Speaker) -> Self {
        let began = target.local.runtime().now();
        Self {
            speaker,
            target,
            began,
            id: None,
            incoming: None,
            message: None,
            transfer: None,
            has_trailer: false,
            is_staged: false,
        }
    }

    /// Reopens the partial store of an interrupted transfer, and returns how many chunks it has.
    async fn resume(&mut self) -> Option<u64> {
        let id = self.id?;
        let to = self.target.destination();
        let (dir, label) =
            Label::find(&*to.runtime.disk(), &to.stores).filter(|(_, label)| label.id == id)?;
        let message = label.envelope.clone();
        let incoming = Incoming::resume(to, dir, label).await?;
        self.set_message(message);
        Some(self.incoming.insert(incoming).taken())
    }

    /// Stores the snapshot's Raft message, and starts to track the transfer in its sender's
    /// metrics.
    fn set_message(&mut self, message: Envelope) {
        let peer = self.target.local.metrics().known_peer(message.from);
        self.transfer = peer.map(|peer| Transfer::begin(&peer.snapshots_received));
        self.message = Some(message);
    }

    /// Receives the snapshot and reports progress to the sender. If the connection breaks, waits
    /// for the next attempt on `later`.
    async fn run(mut self, id: u64, mut attempt: Attempt, mut later: mpsc::Receiver<Attempt>) {
        let is_repair = self.target.local.repairs().progress().is_some();
        self.id = is_repair.then_some(id);
        let taken = AtomicU64::new(self.resume().await.unwrap_or(0));
        let runtime = self.target.local.runtime().clone();
        let progress =
            |staged| Ok(wire::SnapshotProgress { chunks: taken.load(Ordering::Relaxed), staged });
        loop {
            let Attempt { chunks, reports } = attempt;
            let report = async {
                loop {
                    // Skip this report if the channel is full. The next one supersedes it.
                    let _ = reports.try_send(progress(false));
                    runtime.sleep(SIGN_OF_LIFE_INTERVAL).await;
                }
            };
            let end = tokio::select! {
                biased;
                never = report => never,
                end = self.pull(chunks, &mut later, &taken) => end,
            };
            attempt = match end {
                Ok(End::Replaced(next)) => *next,
                Ok(End::Broken) => {
                    drop(reports);
                    let Ok(Some(next)) = timeout(&runtime, RESUME_WITHIN, later.recv()).await
                    else {
                        return;
                    };
                    next
                }
                Ok(End::Staged) | Err(_) => {
                    drop(self);
                    let last = reports.send(end.and_then(|_| progress(true)));
                    return drop(timeout(&runtime, RESUME_WITHIN, last).await);
                }
            };
        }
    }

    /// Receives the chunks of one call, and counts them in `taken`. After the last chunk, hands the
    /// snapshot to the driver. Returns early if a newer call arrives on `later`.
    async fn pull(
        &mut self,
        mut chunks: Streaming<wire::SnapshotChunk>,
        later: &mut mpsc::Receiver<Attempt>,
        taken: &AtomicU64,
    ) -> Result<End, Status> {
        while !self.has_trailer {
            let chunk = tokio::select! {
                biased;
                Some(next) = later.recv() => return Ok(End::Replaced(Box::new(next))),
                chunk = timeout(self.target.local.runtime(), STALL_MAX, chunks.message()) => chunk,
            };
            let Ok(Ok(Some(chunk))) = chunk else { return Ok(End::Broken) };
            self.take(chunk).await?;
            taken.fetch_add(1, Ordering::Relaxed);
        }
        self.finish().await.map(|()| End::Staged)
    }

    /// Decodes one chunk and passes it to the new store, which the first chunk creates.
    async fn take(&mut self, chunk: wire::SnapshotChunk) -> Result<(), Status> {
        let (chunk, envelope) = decode_chunk(chunk).map_err(|error| {
            self.unreadable(&error);
            Status::invalid_argument(error.to_string())
        })?;
        if self.message.is_none()
            && let Some(message) = envelope
        {
            self.speaker.check(&self.target.local.reader().members(), message.from)?;
            self.set_message(message);
        }
        let local = &self.target.local;
        // A level that is too old shows only in the received tables, because release 0.4.0 also
        // names such a level in the header while its cluster has none.
        if let Chunk::Header(header) = &chunk
            && let Err(error) = level::check_not_newer(header.level, local.limits().supported_level)
        {
            self.unreadable(&error);
            return Err(Status::failed_precondition(error.to_string()));
        }
        local.repairs().show_received(&chunk);
        self.has_trailer |= matches!(chunk, Chunk::Trailer(_));

        let mut incoming = match self.incoming.take() {
            Some(incoming) => incoming,
            None => {
                let label = self.id.and_then(|id| Label::new(id, &chunk, self.message.clone()));
                match Incoming::begin(self.target.destination(), label).await {
                    Ok(incoming) => incoming,
                    Err(error) => return Err(self.reject(error).await),
                }
            }
        };
        let Err(error) = incoming.take(chunk).await else {
            self.incoming = Some(incoming);
            return Ok(());
        };
        drop(incoming);
        Err(self.reject(error).await)
    }

    /// Handles a receive error and returns the status for the sender. Chunks are written
    /// asynchronously, so the error may belong to an earlier chunk.
    async fn reject(&mut self, error: IncomingError) -> Status {
        match error {
            IncomingError::Receive(ReceiveError::Format(_) | ReceiveError::Table(_)) => {
                self.unreadable(&error)
            }
            IncomingError::Receive(ReceiveError::Machine(ref cause))
                if matches!(**cause, MachineError::Level(_)) =>
            {
                self.unreadable(&error)
            }
            IncomingError::NoSpace(free) => {
                warn!(free, "the disk has no space for a snapshot from the leader");
                let repairs = self.target.local.repairs();
                if let Some(progress) = repairs.progress() {
                    let obstacle = "the disk has no space for a second store";
                    repairs.show_obstacle(progress.repair, obstacle, &error.to_string());
                }
                // Delay the response, because the leader retries as soon as it gets it.
                self.target.local.runtime().sleep(NO_SPACE_PAUSE).await;
            }
            _ => {}
        }
        Status::failed_precondition(error.to_string())
    }

    /// Hands the complete snapshot to the driver, and waits until it is staged for installation.
    async fn finish(&mut self) -> Result<(), Status> {
        let incoming = self.incoming.take();
        let message = self.message.take();
        let Some((incoming, message)) = incoming.zip(message) else {
            return Err(Status::invalid_argument("a snapshot without a header"));
        };
        if let Err(error) = incoming.stage(message, &self.target.events).await {
            return Err(self.reject(error).await);
        }
        self.is_staged = true;
        Ok(())
    }

    /// Stops this member because it cannot decode a snapshot and so could never catch up. Does
    /// nothing unless the sender is a known peer.
    fn unreadable(&self, error: &dyn std::error::Error) {
        if self.transfer.is_some() {
            self.target
                .inbox
                .unreadable(format!("the leader's snapshot cannot be decoded: {error}"));
        }
    }
}

impl Drop for Arrival {
    fn drop(&mut self) {
        let local = &self.target.local;
        match (self.is_staged, self.transfer.take()) {
            (true, Some(transfer)) => transfer.succeed(local.runtime().now() - self.began),
            (false, None) => local.metrics().snapshots_of_nobody.inc(),
            // Nothing to do: a `Transfer` that is dropped without `succeed` counts itself as
            // failed.
            _ => {}
        }
    }
}
