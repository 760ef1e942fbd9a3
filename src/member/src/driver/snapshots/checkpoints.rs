//! Makes the snapshot transfer of a repair resumable after a restart of the receiver. Otherwise, a
//! supervisor could keep killing the member before a large store has arrived.
//!
//! The unfinished store contains its own checkpoint ([`Receiver::checkpoint`]). Its directory has a
//! [`Label`] that names the transfer, so a start does not delete it. Only the same transfer of the
//! same sender continues the store, so its rows never come from two states.
//!
//! Invariants:
//! - The label is written after the first checkpoint, and all later commits are synced. So a power
//!   loss never damages a store that has a label.
//! - The label is removed when the store is complete or rejected.
//! - The store is deleted when another transfer begins, or when the member serves.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_raft::Envelope;
use mainstay_runtime::{Disk, Instant, Runtime, buggify};
use mainstay_storage::generations;
use mainstay_store::codec::chunks::{decode_chunk, encode_chunk};
use mainstay_store::machine::snapshot::{Chunk, Header, Receiver};
use prost::Message;

use super::IncomingError;

/// The time between two checkpoints. A transfer that finishes sooner makes no checkpoint.
const INTERVAL: Duration = Duration::from_secs(1);

/// The id and the header of a snapshot transfer. It is saved beside the partly received store, so
/// that the transfer can resume after a restart.
#[derive(Clone)]
pub struct Label {
    pub id: u64,
    pub(crate) header: Header,
    pub envelope: Envelope,
}

impl Label {
    /// Builds the label from a transfer's header chunk. Returns `None` for other chunks.
    pub fn new(id: u64, chunk: &Chunk, envelope: Option<Envelope>) -> Option<Self> {
        let Chunk::Header(header) = chunk else { return None };
        Some(Self { id, header: header.clone(), envelope: envelope? })
    }

    /// Finds the newest partly received store that can be resumed. Returns its directory and label.
    pub fn find(disk: &dyn Disk, stores: &Path) -> Option<(PathBuf, Self)> {
        let dir = generations::labelled(disk, stores).pop()?;
        let bytes = generations::label(disk, &dir)?;
        let (id, part) = bytes.split_first_chunk()?;
        let (chunk, envelope) = decode_chunk(Message::decode(part).ok()?).ok()?;
        Some((dir, Self::new(u64::from_be_bytes(*id), &chunk, envelope)?))
    }

    fn encode(self) -> Vec<u8> {
        let part = encode_chunk(Chunk::Header(self.header), &self.envelope);
        [&self.id.to_be_bytes()[..], &part.encode_to_vec()].concat()
    }
}

/// Periodically makes a partly received store durable, so that its transfer can resume after a
/// restart.
pub(in crate::driver) struct Checkpoints {
    runtime: Runtime,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The label that still has to be written, after the first checkpoint.
    unwritten: Option<Label>,
    due: Instant,
}

impl Checkpoints {
    pub(in crate::driver) fn new(
        runtime: &Runtime,
        dir: PathBuf,
        unwritten: Option<Label>,
    ) -> Self {
        let due = runtime.now() + buggify!("snapshot_checkpoints_early", Duration::ZERO, INTERVAL);
        Self { runtime: runtime.clone(), disk: runtime.disk(), dir, unwritten, due }
    }

    pub(in crate::driver) fn tick(&mut self, receiver: &mut Receiver) -> Result<(), IncomingError> {
        if self.runtime.now() < self.due {
            return Ok(());
        }
        let has_checkpoint = receiver.checkpoint()?;
        if has_checkpoint {
            if let Some(label) = self.unwritten.take() {
                generations::set_label(&*self.disk, &self.dir, &label.encode())?;
            }
            self.due = self.runtime.now() + INTERVAL;
        }
        Ok(())
    }

    /// Deletes the saved `Label`, which makes the store no longer resumable.
    pub(in crate::driver) fn end(self) -> std::io::Result<()> {
        generations::remove_label(&*self.disk, &self.dir)
    }
}
