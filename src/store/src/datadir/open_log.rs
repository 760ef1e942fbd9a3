//! Opens the log of a member, and skips damage to entries that its store has already applied
//! ([`Suffix`]).

use mainstay_runtime::Disk;
use mainstay_storage::{Storage, StorageOptions, generations};
use mainstay_types::{ClusterId, LogPosition};
use mainstay_wal::{Recovered, Suffix, Wal, WalError, WalOptions};
use tracing::warn;

use super::DataDirPaths;
use crate::machine::{Machine, MachineOptions};

/// Opens the log. With `skips_damage`, it drops a damaged part whose entries the store has already
/// applied. Returns the log, its content, and a description of any skipped damage.
pub(super) fn open_log(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    options: WalOptions,
    skips_damage: bool,
) -> Result<(Wal, Recovered, Option<String>), WalError> {
    let damage = match Wal::open(disk, &paths.log, options) {
        Err(
            damage @ (WalError::Corruption { .. }
            | WalError::MissingSegment { .. }
            | WalError::MissingEntries { .. }),
        ) if skips_damage => damage,
        opened => return opened.map(|(log, recovered)| (log, recovered, None)),
    };
    if let Some(suffix) = Suffix::read(disk, &paths.log)?
        && let Some(applied) = applied(disk, paths, ClusterId(suffix.cluster()))
        && suffix.replace_log(applied, options)?
    {
        warn!(%damage, "skipped damage in a part of the log that is not needed; check the disk");
        let (log, recovered) = Wal::open(disk, &paths.log, options)?;
        return Ok((log, recovered, Some(damage.to_string())));
    }
    Err(damage)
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
