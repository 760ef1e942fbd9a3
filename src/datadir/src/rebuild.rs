//! Replaces the state of a member with a copy from another member. This repairs a member with wrong
//! or damaged data.
//!
//! A recorded finding or `mainstayutl rebuild` asks for it. At its next start, the member copies
//! the state of another member into a new generation of its store, and switches to it. The cluster
//! loses no promise and the member needs no new id, because the log stays, and with it the ids, the
//! vote and all entries that the member has acknowledged.
//!
//! The copy contains only committed entries, so it fits the log like an installed snapshot:
//! - If the log contains the last entry of the copy, the member applies the rest of the log.
//! - Otherwise, the log starts again after the copy ([`boot`](super::boot)).
//!
//! Invariants:
//! - The old store stays until the copy is complete, checked and durable.
//! - The request stays until the member uses the copy. So a start that was interrupted is repeated.
//! - The copy does not end before the log begins. Otherwise, the entries in between would be
//!   missing.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_runtime::{Disk, OpenMode};
use mainstay_storage::{Storage, StorageOptions, generations};
use mainstay_store::machine::{Machine, MachineOptions, verify};
use mainstay_types::{ClusterId, LogPosition, NodeId};
use mainstay_wal::{Wal, WalOptions};

use super::quarantine::{self, Tag};
use super::{BootError, DataDirPaths};

/// What the log says about a member whose state is replaced.
#[derive(Clone, Copy, Debug)]
pub struct LogOutline {
    pub id: NodeId,
    /// The cluster from which the new state must come.
    pub cluster_id: ClusterId,
    /// The position before the first entry of the log.
    pub base: LogPosition,
}

fn request_path(paths: &DataDirPaths) -> PathBuf {
    paths.snap().join("rebuild")
}

/// Requests a rebuild at the next start, by creating a marker file. A running member does not
/// notice it.
///
/// # Errors
/// If the directory is too old or has no member, or if the disk returns an error.
pub fn request(disk: &dyn Disk, paths: &DataDirPaths) -> io::Result<()> {
    super::check_format(disk, paths).map_err(io::Error::other)?;
    if !disk.exists(&paths.db()) || !super::has_member_files(disk, paths) {
        let text = format!("there is no member in {}", paths.member.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, text));
    }
    disk.open(&request_path(paths), OpenMode::Create)?.sync_data()?;
    disk.sync_dir(&paths.snap())
}

pub fn is_requested(disk: &dyn Disk, paths: &DataDirPaths) -> bool {
    disk.exists(&request_path(paths))
}

pub fn end_request(disk: &dyn Disk, paths: &DataDirPaths) -> io::Result<()> {
    if !is_requested(disk, paths) {
        return Ok(());
    }
    disk.remove_file(&request_path(paths))?;
    disk.sync_dir(&paths.snap())
}

/// Reads the identity from the log.
///
/// # Errors
/// If the log cannot be read. Its member must be replaced.
pub fn identity(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    options: WalOptions,
) -> Result<LogOutline, BootError> {
    let (log, recovered) = Wal::open(disk, &paths.log, options)?;
    log.close()?;
    let id = recovered.metadata.member;
    let cluster_id = recovered.metadata.cluster;
    let base = recovered.mark.map(|mark| mark.position).unwrap_or_default();
    Ok(LogOutline { id: NodeId(id), cluster_id: ClusterId(cluster_id), base })
}

/// Returns the member's own state as the source for a rebuild, if its key index is unreadable. The
/// rebuild computes a new index from the rows, so it needs no peer then. Returns `None` if the
/// index is readable or the store does not open.
pub fn own_source(disk: &dyn Disk, paths: &DataDirPaths, cluster_id: ClusterId) -> Option<Machine> {
    let dir = generations::peek(disk, &paths.stores).ok()??;
    let storage = Storage::open(&dir, StorageOptions::default()).ok()?;
    let machine = Machine::open(storage, MachineOptions { cluster_id }).ok()?;
    verify::is_index_unreadable(&machine.reader()).then_some(machine)
}

/// Like [`switch`], but also gives up the log, as [`quarantine::move_member`] does.
///
/// If the new store `continues` the old history, it fits the old log like a snapshot. It then takes
/// over first, so that the member can show its writes after a crash at any point.
pub fn switch_without_log(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    dir: &Path,
    tag: Tag,
    continues: bool,
) -> io::Result<()> {
    if continues {
        generations::switch(disk, &paths.stores, dir)?;
    }
    let stays = |name: &str| dir.ends_with(name) || (continues && name == generations::CURRENT);
    quarantine::move_files(disk, &paths.log, tag, mainstay_wal::is_segment)?;
    quarantine::move_files(disk, &paths.stores, tag, |name| !stays(name))?;
    if continues { Ok(()) } else { generations::switch(disk, &paths.stores, dir) }
}

/// Switches to the complete and closed store in `dir`, and moves the old one into quarantine. `tag`
/// names this repair's folder in the quarantine.
pub fn switch(disk: &dyn Disk, paths: &DataDirPaths, dir: &Path, tag: Tag) -> io::Result<()> {
    generations::switch(disk, &paths.stores, dir)?;
    let is_old = |name: &str| !dir.ends_with(name) && u64::from_str_radix(name, 16).is_ok();
    quarantine::move_files(disk, &paths.stores, tag, is_old)
}
