//! Replaces the state of a member with a copy from another member. This repairs a member with wrong or damaged data.
//!
//! `mainstayutl rebuild` leaves a request in the data directory. At its next start, the member copies the state of
//! another member into a new generation of its store, and switches to it. The log stays, and with it the ids, the
//! vote and all entries that the member has acknowledged. So the cluster loses no promise, and the member needs no
//! new id.
//!
//! The copy contains only committed entries, so it fits to the log like an installed snapshot:
//! - If the log contains the last entry of the copy, the member applies the rest of the log.
//! - Otherwise, the log starts again after the copy ([`boot`](super::boot)).
//!
//! Invariants:
//! - The old store stays until the copy is complete, checked and durable.
//! - The request stays until the member uses the copy. So a start that was interrupted is repeated.
//! - Afterwards, a note stays until the alarm of the member is cleared. So the alarm does not outlive the wrong data, even if
//!   the member ends in between.
//! - The copy does not end before the log begins. Otherwise, the entries in between would be missing.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use mainstay_runtime::{Disk, OpenMode};
use mainstay_types::{ClusterId, Index, NodeId};

use super::{BootError, DataDirPaths};
use crate::cluster::Member;
use crate::machine::snapshot::{Chunk, ReceiveError, Receiver};
use crate::machine::{Machine, MachineOptions};
use crate::storage::{Storage, StorageOptions, generations};
use crate::wal::{Wal, WalOptions};

/// The identity of a member whose state is replaced, according to its log.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    pub id: NodeId,
    pub cluster_id: ClusterId,
    /// The index before the first entry of the log.
    pub base: Index,
}

fn request_path(paths: &DataDirPaths) -> PathBuf {
    paths.member.join("rebuild")
}

/// The note that the store was replaced, and that the alarm of this member may still be on.
fn note_path(paths: &DataDirPaths) -> PathBuf {
    paths.member.join("rebuilt")
}

/// Leaves the request in the data directory. A running member does not notice it.
///
/// # Errors
/// If there is no member in the directory, or if the disk returns an error.
pub fn request(disk: &dyn Disk, paths: &DataDirPaths) -> io::Result<()> {
    if !disk.exists(&paths.member.join("store-id")) {
        let text = format!("there is no member in {}", paths.member.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, text));
    }
    disk.open(&request_path(paths), OpenMode::Create)?.sync_data()?;
    disk.sync_dir(&paths.member)
}

/// Tells whether there is a request.
pub fn is_requested(disk: &dyn Disk, paths: &DataDirPaths) -> bool {
    disk.exists(&request_path(paths))
}

/// Tells whether the store was replaced, and the alarm of this member may still be on.
pub fn is_noted(disk: &dyn Disk, paths: &DataDirPaths) -> bool {
    disk.exists(&note_path(paths))
}

/// Removes the note, because the alarm of this member is off.
pub fn forget(disk: &dyn Disk, paths: &DataDirPaths) -> io::Result<()> {
    disk.remove_file(&note_path(paths))?;
    disk.sync_dir(&paths.member)
}

/// Reads the identity from the log.
///
/// # Errors
/// If the log cannot be read. Its member must be replaced.
pub fn identity(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    options: WalOptions,
) -> Result<Identity, BootError> {
    let (log, recovered) = Wal::open(disk, &paths.log, options)?;
    log.close()?;
    let (id, cluster_id) = (recovered.metadata.member, recovered.metadata.cluster);
    let base = recovered.mark.map_or(Index(0), |mark| mark.position.index);
    Ok(Identity { id: NodeId(id), cluster_id: ClusterId(cluster_id), base })
}

/// Returns the members that the old store contains. Returns none if it is too damaged for that.
///
/// LMDB does not check its pages, so a damaged store can end the process by a signal. The request contains a byte meanwhile. If the
/// next start finds this byte, it does not read the store.
pub fn known_members(disk: &dyn Disk, paths: &DataDirPaths) -> Vec<Member> {
    let mark = |len| -> io::Result<bool> {
        let file = disk.open(&request_path(paths), OpenMode::Write)?;
        let was_empty = file.is_empty()?;
        file.set_len(len)?;
        file.sync_data()?;
        Ok(was_empty)
    };
    let read = || -> Result<Vec<Member>, BootError> {
        let io = |error| BootError::Io { path: paths.stores.clone(), error };
        let dir = generations::current(disk, &paths.stores).map_err(io)?;
        let storage = Storage::open(&dir, StorageOptions::default())?;
        let machine = Machine::open(storage.clone(), MachineOptions::default())?;
        let members = machine.reader().members().members().cloned().collect();
        drop(machine);
        storage.close().wait();
        Ok(members)
    };
    if !mark(1).unwrap_or(false) {
        tracing::warn!("the old store is not read, because it has ended the previous start");
        return Vec::new();
    }
    let members = read().unwrap_or_else(|error| {
        tracing::warn!(%error, "the old store does not tell the members");
        Vec::new()
    });
    if let Err(error) = mark(0) {
        tracing::warn!(%error, "the next start does not read the old store");
    }
    members
}

/// A copy that arrives.
pub struct Copy {
    disk: Arc<dyn Disk>,
    paths: DataDirPaths,
    dir: PathBuf,
    receiver: Receiver,
}

/// The reason why a copy cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// It is not a complete state of this cluster.
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    /// The disk returned an error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Copy {
    /// Prepares a generation for the copy.
    pub fn begin(
        disk: &dyn Disk,
        paths: &DataDirPaths,
        cluster_id: ClusterId,
    ) -> Result<Self, CopyError> {
        // This deletes the incomplete copies of earlier starts. If the current store is not known, all of them stay.
        let _ = generations::current(disk, &paths.stores);
        let dir = generations::fresh(disk, &paths.stores)?;
        let receiver = Receiver::create(&dir, StorageOptions::default(), cluster_id)?;
        Ok(Self { disk: disk.share(), paths: paths.clone(), dir, receiver })
    }

    /// Writes the next part.
    pub fn take(&mut self, chunk: Chunk) -> Result<(), CopyError> {
        Ok(self.receiver.take(chunk)?)
    }

    /// Completes the copy, switches the store to it, and turns the request into the note.
    pub fn put_in_force(self) -> Result<(), CopyError> {
        let Self { disk, paths, dir, receiver } = self;
        let storage = receiver.finish()?;
        storage.close().wait();
        generations::switch(&*disk, &paths.stores, &dir)?;
        disk.rename(&request_path(&paths), &note_path(&paths))?;
        Ok(disk.sync_dir(&paths.member)?)
    }

    /// Deletes an incomplete copy.
    pub fn discard(self) -> io::Result<()> {
        let Self { disk, dir, receiver, .. } = self;
        drop(receiver);
        disk.remove_dir_all(&dir)
    }
}
