//! The messages of `Maintenance.Snapshot`. They contain a database file in etcd's format, and then the SHA-256 of
//! that file.

use mainstay_proto::etcdserverpb as pb;
use mainstay_runtime::Executor;
use mainstay_store::auth::Auth;
use mainstay_store::machine::backup::Piece;
use tokio::sync::mpsc;
use tonic::Status;

use super::fail;
use super::send_timeout::{SendTimeout, too_slow};
use super::watch::Receiver;
use crate::frontend::{BackupStream, Handle, StreamGuard};

/// The size of a blob, as in etcd.
const BLOB_BYTES: usize = 32 << 10;

/// The number of messages that may wait for the client.
const MESSAGES_MAX: usize = 4;

type Message = Result<pb::SnapshotResponse, Status>;

/// Sends a backup. It fetches the next piece only when the client has read the previous one.
pub(super) fn stream(
    handle: &Handle,
    backup: BackupStream,
    guard: StreamGuard,
) -> Receiver<Message> {
    let (messages, stream) = mpsc::channel(MESSAGES_MAX);
    let runtime = handle.runtime().clone();
    let mut sending = Sending { messages, version: backup.version(), runtime, guard };
    handle.runtime().spawn(Executor::Serve, "backup", async move {
        if let Err(Some(status)) = sending.run(backup).await {
            // The client may be gone.
            let _ = sending.messages.send(Err(status)).await;
        }
    });
    Receiver(stream)
}

struct Sending {
    messages: mpsc::Sender<Message>,
    version: String,
    runtime: mainstay_runtime::Runtime,
    guard: StreamGuard,
}

/// The reason why a backup ended early, or `None` if the client has gone.
type Ended = Option<Status>;

impl Sending {
    async fn run(&mut self, mut backup: BackupStream) -> Result<(), Ended> {
        let mut left = None;
        // The bytes that do not fill a blob yet.
        let mut rest: Vec<u8> = Vec::new();
        loop {
            match backup.next().await.map_err(|error| Some(fail(error)))? {
                // The client may leave while the store is measured.
                Piece::Nothing if self.messages.is_closed() => return Err(None),
                Piece::Nothing => {}
                Piece::Bytes(bytes) => {
                    let left = left.get_or_insert_with(|| {
                        backup.file_bytes().expect("bytes come after the store was measured")
                    });
                    rest.extend_from_slice(&bytes);
                    let whole = rest.len() - rest.len() % BLOB_BYTES;
                    for blob in rest[..whole].chunks(BLOB_BYTES) {
                        *left -= blob.len() as u64;
                        self.send(&backup, blob, *left).await?;
                    }
                    rest.drain(..whole);
                }
                Piece::Hash(hash) => {
                    if !rest.is_empty() {
                        self.send(&backup, &rest, 0).await?;
                    }
                    return self.send(&backup, &hash, 0).await;
                }
            }
        }
    }

    async fn send(
        &mut self,
        backup: &BackupStream,
        blob: &[u8],
        remaining_bytes: u64,
    ) -> Result<(), Ended> {
        self.guard.check(Auth::permits_admin).map_err(|error| Some(fail(error)))?;
        let response = pb::SnapshotResponse {
            header: None,
            remaining_bytes,
            blob: bytes::Bytes::copy_from_slice(blob),
            version: self.version.clone(),
        };
        // Each message has its own limit, so a backup over a slow link ends only if it stalls.
        let mut send_timeout = SendTimeout::new(&self.runtime);
        tokio::select! {
            biased;
            sent = send_timeout.send(&self.messages, blob.len(), Ok(response)) => sent,
            () = backup.must_end() => Err(Some(too_slow())),
        }
    }
}
