//! Opens the log of a member, and skips damage to entries that its store has already applied
//! ([`Suffix`]).

use mainstay_runtime::Disk;
use mainstay_storage::{Storage, StorageOptions, generations};
use mainstay_store::machine::{Machine, MachineOptions};
use mainstay_types::{ClusterId, LogPosition};
use mainstay_wal::{Recovered, Suffix, Wal, WalError, WalOptions};
use tracing::warn;

use super::DataDirPaths;

pub(super) struct OpenedLog {
    pub(super) log: Wal,
    pub(super) recovered: Recovered,
    pub(super) skipped_damage: Option<String>,
}

/// Opens the log. With `skips_damage`, it drops a damaged part whose entries the store has already
/// applied.
pub(super) fn open_log(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    options: WalOptions,
    skips_damage: bool,
) -> Result<OpenedLog, WalError> {
    let damage = match Wal::open(disk, &paths.log, options) {
        Ok((log, recovered)) => return Ok(OpenedLog { log, recovered, skipped_damage: None }),
        Err(
            damage @ (WalError::Corruption { .. }
            | WalError::MissingSegment { .. }
            | WalError::MissingEntries { .. }),
        ) if skips_damage => damage,
        Err(error) => return Err(error),
    };

    let Some(suffix) = Suffix::read(disk, &paths.log)? else { return Err(damage) };
    let cluster_id = ClusterId(suffix.cluster());
    let Some(applied) = applied(disk, paths, cluster_id) else { return Err(damage) };
    let is_replaced = suffix.replace_log(applied, options)?;
    if !is_replaced {
        return Err(damage);
    }

    warn!(%damage, "skipped damage in a part of the log that is not needed; check the disk");
    let (log, recovered) = Wal::open(disk, &paths.log, options)?;
    Ok(OpenedLog { log, recovered, skipped_damage: Some(damage.to_string()) })
}

/// Returns the store's applied position, or `None` if the store does not open or belongs to another
/// cluster.
fn applied(disk: &dyn Disk, paths: &DataDirPaths, cluster_id: ClusterId) -> Option<LogPosition> {
    let dir = generations::peek(disk, &paths.stores).ok()??;
    let storage = Storage::open(&dir, StorageOptions::default()).ok()?;
    let machine = Machine::open(storage.clone(), MachineOptions { cluster_id });
    let applied = machine.ok().map(|machine| machine.applied());
    storage.close().wait();
    applied
}
