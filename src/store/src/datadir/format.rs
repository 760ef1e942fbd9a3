//! Tells the format level of a data directory, and rejects one that is too old.
//!
//! A directory is at level 3 or above if its cluster's replicated level says so, or if the member
//! was created at such a level. The second case matters for a new cluster, whose log has not set a
//! level yet. At level 3, the empty file `level-3` records it, and at level 4 the layout does.

use std::io;

use mainstay_runtime::{Disk, OpenMode};
use mainstay_storage::{Storage, StorageError, StorageOptions, generations};
use mainstay_types::FormatLevel;
use mainstay_wal as wal;

use super::{BootError, DataDirPaths, LAYOUT_LEVEL, LOG};
use crate::machine::{Machine, MachineOptions};

/// The folder in which release 0.3.0 keeps the WAL until its cluster has reached level 3.
pub(super) const OLD_LOG: &str = "log";

/// The dummy segment that release 0.3.0 leaves in `OLD_LOG` when it has moved the WAL away.
const BARRIER: &str = "0000000000000000.raft";

const MARKER: &str = "level-3";

/// Returns the level that the directory's files prove, or `UNSET`.
pub fn first_level(disk: &dyn Disk, paths: &DataDirPaths) -> FormatLevel {
    match paths.is_level_3() {
        false => LAYOUT_LEVEL,
        true if disk.exists(&paths.member.join(MARKER)) => FormatLevel::OLDEST,
        true => FormatLevel::UNSET,
    }
}

pub(super) fn mark_level_3(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let path = paths.member.join(MARKER);
    let created = disk.open(&path, OpenMode::Create);
    created.and_then(|_| disk.sync_dir(&paths.member)).map_err(super::io(&path))
}

/// Returns the names in `OLD_LOG` if release 0.3.0 would take the WAL from there, or else none.
fn old_log(disk: &dyn Disk, paths: &DataDirPaths) -> io::Result<Vec<String>> {
    let old = paths.member.join(OLD_LOG);
    // NB: Don't use `Disk::exists`, which says yes after an I/O error. If an error could hide the
    // old folder, its WAL would seem lost, and the member would rejoin.
    let is_moved = disk.list(&paths.log).is_ok_and(|names| !names.is_empty())
        || disk.file_id(&old.join(BARRIER)).is_ok();
    let is_unused = *paths.log != paths.member.join(LOG) || is_moved || !disk.exists(&old);
    if is_unused { Ok(Vec::new()) } else { disk.list(&old) }
}

/// Returns `true` if the WAL is still in `OLD_LOG`.
pub(super) fn has_old_log(disk: &dyn Disk, paths: &DataDirPaths) -> bool {
    old_log(disk, paths).is_ok_and(|names| names.iter().any(|name| wal::is_segment(name)))
}

/// Reads the cluster's level from the store. Returns `None` if the store is missing or damaged.
fn stored_level(disk: &dyn Disk, paths: &DataDirPaths) -> Option<FormatLevel> {
    let dir = generations::current(disk, &paths.stores).ok()?;
    let storage = match Storage::open(&dir, StorageOptions::default()) {
        Err(StorageError::TooOld(_)) => return Some(FormatLevel::UNSET),
        opened => opened.ok()?,
    };
    let machine = Machine::open(storage.clone(), MachineOptions::default());
    let level = machine.ok().map(|machine| machine.reader().members().level());
    storage.close().wait();
    level
}

/// Checks the directory's level before anything changes or repairs it, and moves the WAL out of
/// `OLD_LOG`. Release 0.3.0 leaves it there in a member that it has created, restored or imported,
/// until all members have run. The caller must hold the lock.
///
/// # Errors
/// If the directory is too old. It stays unchanged then.
pub(super) fn adopt(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let old = paths.member.join(OLD_LOG);
    let names = old_log(disk, paths).map_err(super::io(&old))?;
    let has_old_log = names.iter().any(|name| wal::is_segment(name));
    // No release puts a WAL into `LOG` below level 3.
    let is_proven = first_level(disk, paths) >= FormatLevel::OLDEST
        || (*paths.log == paths.member.join(LOG) && !has_old_log && super::exists(disk, paths));
    if !is_proven && stored_level(disk, paths).map_or(has_old_log, |it| it < FormatLevel::OLDEST) {
        return Err(StorageError::TooOld(paths.member.clone()).into());
    }
    if has_old_log {
        let moved = disk.rename(&old, &paths.log).and_then(|()| disk.sync_dir(&paths.member));
        moved.map_err(|error| BootError::OldLog { path: old, error })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mainstay_runtime::files::Files;
    use mainstay_runtime::mem_disk::MemDisk;
    use mainstay_storage::Write;

    use super::*;
    use crate::cluster::Membership;
    use crate::datadir::{exists, take};

    const SEGMENT: &str = "log/0000000000000001.raft";

    fn directory(files: &[&str]) -> (MemDisk, DataDirPaths) {
        let (disk, paths) = (MemDisk::default(), DataDirPaths::new(Path::new("/d"), None));
        files.iter().for_each(|file| disk.put(&paths.member.join(file), vec![1]));
        (disk, paths)
    }

    /// `MemDisk` can neither rename a folder nor hold LMDB's files.
    fn real_directory(files: &[&str]) -> (tempfile::TempDir, DataDirPaths) {
        let dir = tempfile::tempdir().expect("a directory");
        let paths = DataDirPaths::new(dir.path(), None);
        for path in files.iter().map(|file| paths.member.join(file)) {
            std::fs::create_dir_all(path.parent().expect("a folder")).expect("created");
            std::fs::write(path, "").expect("written");
        }
        (dir, paths)
    }

    #[test]
    fn an_older_directory_is_rejected_without_a_change_or_a_repair() {
        let (disk, paths) = directory(&[SEGMENT]);
        assert!(exists(&disk, &paths));
        let error = take(&disk, &paths).map(drop).expect_err("it is too old");
        assert!(error.to_string().contains("through Mainstay 0.3.0"), "{error}");
        assert_eq!(error.loss(), None);
        assert!(!disk.exists(&paths.log), "0.3.0 would prefer the empty folder to its log");
    }

    #[test]
    fn a_log_that_was_created_at_level_3_moves_to_the_new_folder() {
        let (_dir, paths) = real_directory(&[SEGMENT, "level-3"]);
        take(&Files, &paths).expect("it is supported");
        assert!(paths.log.join("0000000000000001.raft").exists());
    }

    #[test]
    fn without_a_marker_the_store_decides_wherever_the_log_is() {
        for (files, wal_dir) in [(&[SEGMENT][..], None), (&[], None), (&[], Some("wal"))] {
            for level in [2, 3] {
                let (dir, _) = real_directory(files);
                let wal_dir = wal_dir.map(|name| dir.path().join(name));
                let paths = DataDirPaths::new(dir.path(), wal_dir.as_deref()).on(&Files);
                std::fs::create_dir_all(&paths.stores).expect("created");
                let generation = generations::fresh(&Files, &paths.stores).expect("created");
                let storage = Storage::create(&generation, Default::default()).expect("created");
                let mut rows = Vec::new();
                Membership::default().raise_level(FormatLevel::new(level), &mut rows);
                let Write { table, key, value: Some(value) } = &rows[0] else { panic!("a put") };
                storage.maintenance(|txn| txn.put(*table, key, value)).expect("written");
                storage.close().wait();
                generations::switch(&Files, &paths.stores, &generation).expect("switched");
                assert_eq!(take(&Files, &paths).is_ok(), level == 3, "{paths:?}");
                assert_eq!(paths.log.exists(), level == 3);
            }
        }
    }

    #[test]
    fn an_old_folder_without_a_log_is_ignored() {
        for file in ["log/lock", "log/0000000000000000.raft"] {
            let (disk, paths) = directory(&[file]);
            take(&disk, &paths).expect("nothing is too old");
            assert!(!exists(&disk, &paths));
        }
    }

    #[test]
    fn a_wal_dir_may_have_the_old_name() {
        let (disk, _) = directory(&[SEGMENT]);
        let paths = DataDirPaths::new(Path::new("/d"), Some(Path::new("/d/member/log")));
        take(&disk, &paths).expect("the operator has chosen it");
        assert!(exists(&disk, &paths));
    }
}
