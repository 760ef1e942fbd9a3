//! Sends a snapshot to a peer, on a connection of its own.
//!
//! The receiver reports how many parts it has. After a broken connection, the sender dials again
//! and continues there. Only a stall ends a transfer: no part has moved for [`STALL_MAX`], or the
//! peer was away for [`RESUME_WITHIN`]. A peer that is being repaired also continues after a
//! restart, so it gets [`RESTART_WITHIN`].
//!
//! Left out: continuing after a restart of the sender.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mainstay_member::outbox::{Outbox as _, STALL_MAX};
use mainstay_proto::internal as wire;
use mainstay_raft::Envelope;
use mainstay_runtime::{Instant, Worker, buggify, timeout};
use mainstay_store::codec::chunks::encode_chunk;
use mainstay_store::machine::snapshot::Sender;
use tokio::sync::{Notify, mpsc};
use tonic::{Code, Request, Status, Streaming};

use super::{Batches, Transport, lock};
use crate::{CHECKPOINTS_HEADER, RESTART_WITHIN, RESUME_WITHIN, STORE_HEADER, TRANSFER_HEADER};

/// The pause before the sender dials again.
const PAUSE: Duration = Duration::from_millis(500);

/// Streams a snapshot to a peer, together with the `InstallSnapshot` message in `envelope`. The
/// store is read on the worker `reading`. Returns once the peer has the whole snapshot on disk.
///
/// # Errors
/// If the peer rejects the snapshot, or the transfer stalls.
pub(crate) async fn send(
    transport: &Transport,
    envelope: Envelope,
    sender: Sender,
    reading: Worker,
) -> Result<(), Status> {
    let runtime = transport.runtime();
    let outgoing = Outgoing {
        transport,
        id: runtime.random_u64(),
        envelope,
        sender: Arc::new(Mutex::new(sender)),
        reading,
        moved: Notify::new(),
        has_checkpoints: AtomicBool::new(false),
    };
    let limit = buggify!("snapshot_takes_too_long", Duration::from_millis(20), STALL_MAX);
    let stalled =
        async { while timeout(runtime, limit, outgoing.moved.notified()).await.is_ok() {} };
    tokio::select! {
        biased;
        sent = outgoing.run() => sent,
        () = stalled => Err(Status::deadline_exceeded("the transfer has stalled")),
    }
}

struct Outgoing<'a> {
    transport: &'a Transport,
    /// The random id by which the receiver recognises this transfer.
    id: u64,
    envelope: Envelope,
    /// Produces the snapshot's chunks. Only jobs on `reading` lock it.
    sender: Arc<Mutex<Sender>>,
    reading: Worker,
    /// Resets the stall timeout. Notified when a chunk is sent or acknowledged, and while the
    /// receiver may be restarting.
    moved: Notify,
    /// Whether the receiver can continue after a restart.
    has_checkpoints: AtomicBool,
}

impl Outgoing<'_> {
    /// Retries the transfer until it succeeds, is rejected, or makes no progress for too long.
    async fn run(&self) -> Result<(), Status> {
        let runtime = self.transport.runtime();
        let mut arrived = None;
        // `None` until the receiver's first report. A failure before that is not retried.
        let mut retry_until: Option<Instant> = None;
        loop {
            let before = arrived;
            let Err(status) = self.attempt(&mut arrived).await else { return Ok(()) };
            let has_checkpoints = self.has_checkpoints.load(Ordering::Relaxed);
            // Progress extends the deadline. The receiver's first report counts even if it says 0
            // parts, because the connection may have broken before the second report.
            if arrived != before {
                let patience = if has_checkpoints { RESTART_WITHIN } else { RESUME_WITHIN };
                retry_until = Some(runtime.now() + patience);
            }
            if has_checkpoints {
                self.moved.notify_one();
            }

            let is_rejected = matches!(
                status.code(),
                Code::FailedPrecondition | Code::InvalidArgument | Code::Unimplemented
            );
            if is_rejected {
                return Err(status);
            }
            let now = runtime.now();
            let may_retry = retry_until.is_some_and(|until| now < until);
            if !may_retry {
                return Err(status);
            }
            runtime.sleep(PAUSE).await;
        }
    }

    /// Dials the peer, and sends the chunks that it lacks until it has all of them or the
    /// connection breaks. Keeps `arrived` at the number of chunks that the peer has acknowledged.
    /// It is `None` before the peer's first report.
    async fn attempt(&self, arrived: &mut Option<u64>) -> Result<(), Status> {
        let mut client = self.transport.dial_again(self.envelope.to)?;
        let (parts, stream) = mpsc::channel(1);
        let mut request = Request::new(Batches(stream));
        request.metadata_mut().insert(TRANSFER_HEADER, self.id.into());
        if let Some(store_id) = self.transport.store_of(self.envelope.to) {
            request.metadata_mut().insert(STORE_HEADER, store_id.into());
        }
        let (headers, mut reports, _) = client.transfer_snapshot(request).await?.into_parts();
        self.has_checkpoints.store(headers.contains_key(CHECKPOINTS_HEADER), Ordering::Relaxed);

        let from = reports.message().await?.ok_or_else(ended)?.chunks;
        // If the receiver has lost all parts, fail, because a fresh snapshot is better than
        // resending this one.
        if from == 0 && *arrived > Some(0) {
            return Err(not_continued());
        }
        let sender = self.sender.clone();
        let is_rewound = self.reading.ask(move || lock(&sender).rewind(from)).await;
        if is_rewound != Some(true) {
            return Err(not_continued());
        }

        let staged = self.follow_reports(&mut reports, arrived.insert(from));
        self.feed_until(parts, staged).await
    }

    /// Updates `arrived` from the receiver's reports, until it has staged the snapshot.
    async fn follow_reports(
        &self,
        reports: &mut Streaming<wire::SnapshotProgress>,
        arrived: &mut u64,
    ) -> Result<(), Status> {
        loop {
            let report = reports.message().await?.ok_or_else(ended)?;
            if report.staged {
                return Ok(());
            }
            if report.chunks > *arrived {
                *arrived = report.chunks;
                self.moved.notify_one();
                if buggify!("snapshot_is_interrupted") {
                    return Err(ended());
                }
            }
        }
    }

    /// Sends the remaining parts, and waits for the outcome.
    async fn feed_until(
        &self,
        parts: mpsc::Sender<wire::SnapshotChunk>,
        outcome: impl Future<Output = Result<(), Status>>,
    ) -> Result<(), Status> {
        let feed = async move {
            loop {
                let sender = self.sender.clone();
                let chunk = self.reading.ask(move || lock(&sender).next_chunk()).await;
                let Some(chunk) = chunk.flatten() else { break };
                if parts.send(encode_chunk(chunk, &self.envelope)).await.is_err() {
                    break;
                }
                self.moved.notify_one();
            }
            drop(parts);
            std::future::pending().await
        };
        tokio::select! {
            biased;
            outcome = outcome => outcome,
            never = feed => never,
        }
    }
}

fn ended() -> Status {
    Status::unavailable("the receiver has ended the transfer")
}

fn not_continued() -> Status {
    Status::failed_precondition("the transfer cannot be continued")
}
