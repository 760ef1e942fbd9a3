//! Sends the whole state of this member to a member that replaces its own state. The parts are
//! those of a snapshot from the leader.
//!
//! A copy has a task of its own, so it outlives its connection and the process of its receiver.
//! Even after the last part, it ends only when the receiver runs as a member again, or has been
//! away for [`RESTART_WITHIN`]. The driver can cancel it at any time.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use mainstay_member::driver::event::StateCopy;
use mainstay_member::frontend::{Chunked, LocalMember};
use mainstay_member::outbox::{Outbox as _, STALL_MAX};
use mainstay_proto::internal as wire;
use mainstay_runtime::{Executor, timeout};
use mainstay_store::codec::chunks::{copy_envelope, encode_chunk};
use mainstay_store::machine::snapshot::Sender;
use mainstay_types::{Index, NodeId, Origin};
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use crate::RESTART_WITHIN;
use crate::transport::Transport;

/// The number of parts that may wait for the network.
const PARTS_MAX: usize = 2;

/// How often a copy without a connection checks whether its receiver still needs it.
const POLL: Duration = Duration::from_millis(200);

type Part = Result<wire::SnapshotChunk, Status>;

/// A request to resume.
struct Attempt {
    parts_received: u64,
    /// Takes the stream of the remaining parts.
    reply: oneshot::Sender<mpsc::Receiver<Part>>,
}

/// The latest outgoing copy of the state for each peer, kept so that the peer can resume it.
#[derive(Default)]
pub(super) struct Copies(Mutex<BTreeMap<NodeId, Running>>);

/// A handle to the task that sends one copy.
#[derive(Clone)]
struct Running {
    id: u64,
    /// The applied index of the state that is being copied.
    index: Index,
    attempts: mpsc::Sender<Attempt>,
}

impl Copies {
    /// Spawns a task that sends a copy of the state to the member `to`. Returns the transfer's id
    /// and the stream of its parts.
    pub(super) fn begin(
        &self,
        local: &LocalMember,
        transport: Transport,
        StateCopy { sender, cancelled }: StateCopy,
        to: NodeId,
    ) -> (u64, mpsc::Receiver<Part>) {
        let id = local.runtime().random_u64();
        let index = sender.header().position.index;
        tracing::info!(to = format!("{:x}", to.0), index = index.0, "sending a copy of the state");
        let (parts, stream) = mpsc::channel(PARTS_MAX);
        let (attempts, later) = mpsc::channel(1);
        let mut copies = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        copies.retain(|_, copy| !copy.attempts.is_closed());
        copies.insert(to, Running { id, index, attempts });
        let sent = send(local.clone(), transport, sender, to, parts, later);
        local.runtime().spawn(Executor::Serve, "copy state", async move {
            tokio::select! {
                biased;
                _ = cancelled => {}
                _ = sent => {}
            }
        });
        (id, stream)
    }

    /// Resumes the copy `id` after `parts_received` parts. Returns `None` if the copy has ended or
    /// its log index is below `least`.
    pub(super) async fn resume(
        &self,
        to: NodeId,
        id: u64,
        parts_received: u64,
        least: Index,
    ) -> Option<mpsc::Receiver<Part>> {
        let copy = self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&to).cloned();
        let copy = copy.filter(|copy| copy.id == id && copy.index >= least)?;
        let (reply, stream) = oneshot::channel();
        copy.attempts.send(Attempt { parts_received, reply }).await.ok()?;
        stream.await.ok()
    }
}

/// Sends one copy at the receiver's pace. When a request to resume arrives on `later`, rewinds to
/// the receiver's position. Always returns `None`; the `Option` only allows `?`.
async fn send(
    local: LocalMember,
    transport: Transport,
    sender: Sender,
    to: NodeId,
    mut parts: mpsc::Sender<Part>,
    mut later: mpsc::Receiver<Attempt>,
) -> Option<()> {
    let runtime = local.runtime();
    let envelope = copy_envelope(sender.header(), local.id(), to);
    let mut copy = Chunked::new(&local, Origin::Internal, sender);
    let is_away = || {
        !transport.connected().contains_key(&to)
            && local.reader().members().members().any(|member| member.id == to)
    };
    loop {
        let mut next = None;
        // Send parts until the copy is complete, the connection breaks, or a request to resume
        // arrives. `copy.next` fails if this member is stopping.
        while next.is_none()
            && let Some(part) = copy.next(Sender::next_chunk).await.ok()?
        {
            tokio::select! {
                biased;
                attempt = later.recv() => next = Some(attempt?),
                sent = parts.send(Ok(encode_chunk(part, &envelope))) => if sent.is_err() {
                    break;
                },
                () = runtime.sleep(STALL_MAX) => return None,
            }
        }
        drop(parts);

        // The receiver may be restarting, so wait a while for a request to resume.
        let until = runtime.now() + RESTART_WITHIN;
        while next.is_none() && runtime.now() < until && is_away() {
            if let Ok(attempt) = timeout(runtime, POLL, later.recv()).await {
                next = Some(attempt?);
            }
        }

        let Attempt { parts_received, reply } = next?;
        let has_rewound = copy.next(move |sender| sender.rewind(parts_received)).await.ok()?;
        if !has_rewound {
            return None;
        }
        let (new_parts, stream) = mpsc::channel(PARTS_MAX);
        parts = new_parts;
        drop(reply.send(stream));
    }
}
