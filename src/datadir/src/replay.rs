//! Computes a missing or outdated store from the member's own log, as etcd does after
//! `rm -r member/snap`.
//!
//! A start normally applies only the entries after the WAL's mark. But trimmed entries stay on disk
//! until their segment is recycled, and those of an initial member begin at index 1. If they lead
//! from the old store, or from nothing, to the mark, then they are all committed (by Raft's Log
//! Matching Property, because the entry at the mark is), and applying them gives the lost state.
//!
//! NB: Whatever changes the state outside the log must break that chain. A snapshot writes an
//! installed mark, and the log of a restored or imported member lacks entry 1.

use mainstay_runtime::Disk;
use mainstay_storage::{Storage, StorageOptions, generations};
use mainstay_store::machine::{Machine, MachineOptions};
use mainstay_types::LogPosition;
use mainstay_wal::{self as wal, WalRecord};
use tracing::info;

use super::force_new_cluster::flush;
use super::rebuild::LogOutline;
use super::salvage::{DATA_FILE, has_store};
use super::{BootError, DataDirPaths, io};
use crate::records;

/// The memory for the entries that are applied between two commits of the store.
const PAGE_BYTES: usize = 8 << 20;

/// Brings the store up to the beginning of the log, which `log` describes. Returns `false`, without
/// a change, if the log does not reach back far enough. After a crash, call it again.
///
/// # Errors
/// If the disk returns an error, or if an entry cannot be applied.
pub fn run(disk: &dyn Disk, paths: &DataDirPaths, log: LogOutline) -> Result<bool, BootError> {
    let open = |storage| Machine::open(storage, MachineOptions { cluster_id: log.cluster_id });
    let old = match generations::peek(disk, &paths.stores) {
        Ok(Some(dir)) if Storage::exists(&dir) => {
            Some(open(Storage::open(&dir, StorageOptions::default())?)?)
        }
        // A store that `CURRENT` does not name may be newer than the log, so it must stay.
        _ if has_store(disk, paths) => return Ok(false),
        _ => None,
    };
    let from = old.as_ref().map(Machine::applied).unwrap_or_default();
    let is_behind = from.index < log.base.index;
    // This first walk only reads, so that nothing changes unless the log has all entries.
    let can_catch_up = is_behind && walk(disk, paths, log, from, |_| Ok(()))?;
    if !can_catch_up {
        if let Some(machine) = old {
            close(machine);
        }
        return Ok(false);
    }

    let mut machine = match old {
        Some(machine) => machine,
        None => open(create_store(disk, paths)?)?,
    };
    let replayed = walk(disk, paths, log, from, |page| {
        let index = machine.applied().index.0;
        let last = log.base.index.0;
        info!(index, last, "rebuilding the store from the log of this member");
        for record in page {
            let index = record.index;
            let entry = records::entry(record).map_err(|error| BootError::Entry(index, error))?;
            machine.try_apply(&entry)?;
        }
        flush(&machine)
    });
    close(machine);
    replayed
}

/// Makes an empty store the current one. Its file appears last and by a rename, so an interrupted
/// attempt leaves nothing that counts as a store.
fn create_store(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Storage, BootError> {
    let prepare = || {
        let dir = match generations::peek(disk, &paths.stores) {
            Ok(Some(dir)) => dir,
            _ => generations::fresh(disk, &paths.stores)?,
        };
        let scratch = dir.join("new");
        if disk.exists(&scratch) {
            disk.remove_dir_all(&scratch)?;
        }
        disk.create_dir_all(&scratch)?;
        generations::switch(disk, &paths.stores, &dir)?;
        disk.sync_dir(&paths.snap()).map(|()| (dir, scratch))
    };
    let (dir, scratch) = prepare().map_err(io(&paths.stores))?;
    Storage::create(&scratch, StorageOptions::default())?.close().wait();
    disk.rename(&scratch.join(DATA_FILE), &dir.join(DATA_FILE)).map_err(io(&dir))?;
    disk.sync_dir(&dir).and_then(|()| disk.remove_dir_all(&scratch)).map_err(io(&dir))?;
    Ok(Storage::open(&dir, StorageOptions::default())?)
}

/// Passes the trimmed entries after `at` to `visit`. Returns `true` if they end at the log's mark.
fn walk(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    log: LogOutline,
    mut at: LogPosition,
    mut visit: impl FnMut(Vec<WalRecord>) -> Result<(), BootError>,
) -> Result<bool, BootError> {
    while at.index < log.base.index {
        let mut page = wal::salvage_page(disk, &paths.log, log.cluster_id.0, at, PAGE_BYTES)?;
        page.retain(|it| it.index <= log.base.index);
        let Some(last) = page.last() else { break };
        at = LogPosition::new(last.index, last.term);
        visit(page)?;
    }
    Ok(at == log.base)
}

/// Closes the store of `machine`, and waits until it can be opened again.
pub fn close(machine: Machine) {
    let storage = machine.storage();
    drop(machine);
    storage.close().wait();
}
