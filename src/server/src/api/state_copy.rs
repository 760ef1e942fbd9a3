//! Sends the whole state of this member to a member that replaces its own state. The parts are those of a snapshot
//! from the leader.

use mainstay_proto::internal as wire;
use mainstay_runtime::Executor;
use mainstay_store::codec::chunks::{copy_envelope, encode_chunk};
use mainstay_store::machine::snapshot::Sender;
use mainstay_types::{NodeId, Origin};
use tokio::sync::mpsc;
use tonic::Status;

use crate::driver::event::StateCopy;
use crate::frontend::{Chunked, LocalMember};
use crate::transport::STALL_MAX;

/// The number of parts that may wait for the network.
const PARTS_MAX: usize = 2;

/// Starts to send a copy. It fetches the next part only when the other member has read an earlier one.
pub(super) fn stream(
    local: &LocalMember,
    StateCopy { sender: copy, mut cancelled }: StateCopy,
    to: NodeId,
) -> mpsc::Receiver<Result<wire::SnapshotChunk, Status>> {
    let (parts, stream) = mpsc::channel(PARTS_MAX);
    let envelope = copy_envelope(copy.header(), local.id(), to);
    let index = copy.header().position.index.0;
    tracing::info!(to = format!("{:x}", to.0), index, "sending a copy of the state");
    let reader = local.clone();
    local.runtime().spawn(Executor::Serve, "copy state", async move {
        let mut copy = Chunked::new(&reader, Origin::Internal, copy);
        // An error means that the member stops.
        while let Ok(Some(part)) = copy.next(Sender::next_chunk).await {
            let part = Ok(encode_chunk(part, &envelope));
            tokio::select! {
                biased;
                _ = &mut cancelled => return,
                sent = parts.send(part) => if sent.is_err() {
                    return;
                },
                () = reader.runtime().sleep(STALL_MAX) => return,
            }
        }
    });
    stream
}
