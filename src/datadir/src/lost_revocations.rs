//! The certificates that were revoked in the data that a restore has replaced, and are valid again
//! in the backup.
//!
//! The restore cannot add them to the new state: the members' old directories differ (one may be
//! blank), and their new states must be equal. So each member keeps its own list in a file, only to
//! remind the operator. The list keeps no client out.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use mainstay_command::{Certificate, Command, Op};
use mainstay_raft::Payload;
use mainstay_runtime::{Disk, OpenMode};
use mainstay_storage::{Storage, StorageOptions, generations};
use mainstay_store::machine::{Machine, MachineOptions};
use mainstay_wal as wal;

use super::{BootError, DataDirPaths, exchange, io};
use crate::records;

/// The file in `snap`. It has a JSON object with the name of each certificate by its id.
///
/// NB: It is not among the layout's `RECORDS`, which the first start after a restore deletes.
pub(super) const FILE: &str = "lost-revocations";

/// Returns the list, which is empty without a file.
pub fn read(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Vec<Certificate>, BootError> {
    let path = paths.snap().join(FILE);
    let file = match disk.open(&path, OpenMode::Read) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened.map_err(io(&path))?,
    };
    let length = file.len().map_err(io(&path))?;
    let mut json = vec![0; usize::try_from(length).expect("a length fits 64 bits")];
    file.read_at(&mut json, 0).map_err(io(&path))?;
    let names: BTreeMap<String, String> =
        serde_json::from_slice(&json).map_err(|error| io(&path)(error.into()))?;
    Ok(names.into_iter().map(|(id, name)| Certificate { id, name }).collect())
}

/// Replaces the list durably. An empty list has no file.
pub fn write(disk: &dyn Disk, paths: &DataDirPaths, lost: &[Certificate]) -> Result<(), BootError> {
    let dir = paths.snap();
    let path = dir.join(FILE);
    if !lost.is_empty() {
        let names = BTreeMap::from_iter(lost.iter().map(|it| (&it.id, &it.name)));
        let json = serde_json::to_vec(&names).expect("plain records always serialise");
        exchange::write_whole(disk, &dir, &(FILE.to_owned(), json))
    } else if disk.exists(&path) {
        disk.remove_file(&path).and_then(|()| disk.sync_dir(&dir)).map_err(io(&path))
    } else {
        Ok(())
    }
}

/// Returns the certificates that a stopped member has revoked. After a crash, the latest changes
/// are only in its WAL. They count even if they are not known to be committed.
///
/// # Errors
/// If the store or the WAL cannot be read.
pub fn revoked_by(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Vec<Certificate>, BootError> {
    let store = generations::current(disk, &paths.stores).map_err(io(&paths.stores))?;
    let storage = Storage::open(&store, StorageOptions::default())?;
    let opened = Machine::open(storage.clone(), MachineOptions::default())
        .map(|machine| (machine.reader().members(), machine.applied()));
    storage.close().wait();
    let (members, applied) = opened?;

    let mut revocations = members.revocations.clone();
    if disk.exists(&paths.log) {
        for record in wal::salvage(disk, &paths.log, members.cluster_id().0, applied)? {
            if let Ok(entry) = records::entry(record)
                && let Payload::Command(encoded) = entry.payload
                && let Ok(Command { op: Op::RevocationChange(change), .. }) =
                    Command::decode(&encoded)
            {
                revocations.apply(&change, &mut Vec::new());
            }
        }
    }
    Ok(revocations.list())
}
