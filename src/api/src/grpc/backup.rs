//! The messages of `Maintenance.Snapshot`. They contain a database file in etcd's format, and then
//! the SHA-256 of that file.

use bytes::{Bytes, BytesMut};
use mainstay_member::frontend::{BackupStream, Handle, StallCheck, StreamGuard};
use mainstay_proto::etcdserverpb as pb;
use mainstay_runtime::Executor;
use mainstay_store::auth::Auth;
use mainstay_store::machine::backup::Piece;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;

use super::fail;
use super::send_timeout::{Aborted, SendTimeout, too_slow};

/// The size of a blob, as in etcd.
const BLOB_BYTES: usize = 32 << 10;

/// The number of messages that may wait for the client.
const MESSAGES_MAX: usize = 4;

type Message = Result<pb::SnapshotResponse, Status>;

/// Streams a backup from a new task. The task reads only one step ahead of what it is sending, so a
/// slow client slows down the reading.
pub(super) fn stream(
    handle: &Handle,
    backup: BackupStream,
    guard: StreamGuard,
) -> ReceiverStream<Message> {
    let (messages, stream) = mpsc::channel(MESSAGES_MAX);
    let runtime = handle.runtime().clone();
    let version = backup.version();
    let stall_check = backup.stall_check();
    let rest = BytesMut::new();
    let mut sending = Sending { messages, version, runtime, guard, stall_check, rest, left: None };
    handle.runtime().spawn(Executor::Serve, "backup", async move {
        if let Err(Aborted::Failed(status)) = sending.run(backup).await {
            // A send error only means that the client is gone.
            let _ = sending.messages.send(Err(status)).await;
        }
    });
    ReceiverStream::new(stream)
}

/// The state of the task that sends one backup to its client.
struct Sending {
    messages: mpsc::Sender<Message>,
    version: String,
    runtime: mainstay_runtime::Runtime,
    guard: StreamGuard,
    stall_check: StallCheck,
    /// Leftover bytes, buffered until they fill a blob of `BLOB_BYTES`.
    rest: BytesMut,
    /// How many bytes of the file remain to be sent. `None` until the file's length is known.
    left: Option<u64>,
}

impl Sending {
    /// Sends the file and then its hash. Each part of the file is sent while the next one is read.
    async fn run(&mut self, mut backup: BackupStream) -> Result<(), Aborted> {
        let mut bytes = Bytes::new();
        loop {
            let next = async { backup.next().await.map_err(|error| Aborted::Failed(fail(error))) };
            let ((), piece) = tokio::try_join!(biased; self.send_blobs(bytes), next)?;
            self.left = self.left.or(backup.file_bytes());
            bytes = match piece {
                // Nothing is sent while the file's size is being computed, so check explicitly
                // whether the client is gone.
                Piece::Nothing if self.messages.is_closed() => return Err(Aborted::ClientGone),
                Piece::Nothing => Bytes::new(),
                Piece::Bytes(bytes) => bytes.into(),
                Piece::Hash(hash) => {
                    let rest = self.rest.split().freeze();
                    if !rest.is_empty() {
                        self.send(rest).await?;
                    }
                    return self.send(Bytes::copy_from_slice(&hash)).await;
                }
            };
        }
    }

    /// Sends `bytes` in blobs of exactly `BLOB_BYTES`, and buffers the remainder in `self.rest`.
    async fn send_blobs(&mut self, mut bytes: Bytes) -> Result<(), Aborted> {
        while self.rest.len() + bytes.len() >= BLOB_BYTES {
            let mut blob = bytes.split_to(BLOB_BYTES - self.rest.len());
            if !self.rest.is_empty() {
                self.rest.extend_from_slice(&blob);
                blob = self.rest.split().freeze();
            }
            self.send(blob).await?;
        }
        self.rest.extend_from_slice(&bytes);
        Ok(())
    }

    /// Sends one message, after checking that the caller is still an administrator.
    async fn send(&mut self, blob: Bytes) -> Result<(), Aborted> {
        self.guard.check(Auth::permits_admin).map_err(|error| Aborted::Failed(fail(error)))?;
        let left = self.left.as_mut().expect("bytes come after the store was measured");
        let bytes = blob.len();
        *left = left.saturating_sub(bytes as u64);
        let version = self.version.clone();
        let response = pb::SnapshotResponse { header: None, remaining_bytes: *left, blob, version };
        // Start a new timeout for each message, so that a backup over a slow link fails only if it
        // stalls.
        let mut send_timeout = SendTimeout::new(&self.runtime);
        tokio::select! {
            biased;
            sent = send_timeout.send(&self.messages, bytes, Ok(response)) => sent,
            () = self.stall_check.must_end() => Err(Aborted::Failed(too_slow())),
        }
    }
}
