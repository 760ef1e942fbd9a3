//! Tells the format level of a data directory, and rejects one that is too old.
//!
//! A directory is at level 3 or above if its cluster's replicated level says so, or if the member
//! was created at such a level. The second case matters for a new cluster, whose log has not set a
//! level yet. Empty marker files record it: a member created at level 4 has `level-3` and
//! `level-4`, because release 0.3.0 looks only for the first.

use std::path::PathBuf;

use mainstay_runtime::{Disk, OpenMode};
use mainstay_storage::StorageError;
use mainstay_types::FormatLevel;
use mainstay_wal as wal;

use super::{BootError, DataDirPaths, LOG, io};

/// The folder in which release 0.3.0 keeps the WAL until its cluster has reached level 3.
pub(super) const OLD_LOG: &str = "log";

/// The dummy segment that release 0.3.0 leaves in `OLD_LOG` when it has moved the WAL away.
const BARRIER: &str = "0000000000000000.raft";

/// Returns each supported level with its marker file, in ascending order.
fn markers(paths: &DataDirPaths) -> impl Iterator<Item = (FormatLevel, PathBuf)> {
    (FormatLevel::OLDEST.get()..=FormatLevel::NEWEST.get())
        .map(|level| (FormatLevel::new(level), paths.member.join(format!("level-{level}"))))
}

/// Returns the level at which this member was created, or `UNSET` if it is not recorded.
pub fn first_level(disk: &dyn Disk, paths: &DataDirPaths) -> FormatLevel {
    let marked = markers(paths).filter(|(_, path)| disk.exists(path));
    marked.last().map_or(FormatLevel::UNSET, |(level, _)| level)
}

/// Creates and removes marker files, so that `first_level` returns `first`.
pub(super) fn set_first_level(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    first: FormatLevel,
) -> Result<(), BootError> {
    for (level, path) in markers(paths) {
        match (level <= first, disk.exists(&path)) {
            (true, false) => drop(disk.open(&path, OpenMode::Create).map_err(io(&path))?),
            (false, true) => disk.remove_file(&path).map_err(io(&path))?,
            _ => {}
        }
    }
    disk.sync_dir(&paths.member).map_err(io(&paths.member))
}

/// Fails unless the member was created at a supported level, or `cluster` is one.
pub(super) fn check(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    cluster: FormatLevel,
) -> Result<(), BootError> {
    let is_supported = cluster.max(first_level(disk, paths)) >= FormatLevel::OLDEST;
    if is_supported { Ok(()) } else { Err(StorageError::TooOld(paths.member.clone()).into()) }
}

/// Returns `true` if release 0.3.0 would take the WAL from `OLD_LOG`, and there is data in it.
/// Without this check, the WAL would seem lost, and the member would repair itself.
pub(super) fn has_old_log(disk: &dyn Disk, paths: &DataDirPaths) -> bool {
    let old = paths.member.join(OLD_LOG);
    let has_data = |names: Vec<String>| !names.iter().all(|name| wal::is_without_data(name));
    paths.log == paths.member.join(LOG)
        && disk.exists(&old)
        && !disk.exists(&paths.log)
        && !disk.exists(&old.join(BARRIER))
        && disk.list(&old).map_or(true, has_data)
}

/// Moves the WAL out of `OLD_LOG`, where release 0.3.0 leaves it in a member that it has created or
/// restored, until all members have run. The caller must hold the lock.
///
/// # Errors
/// If the directory is too old. It stays unchanged then.
pub(super) fn adopt_old_log(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    if !has_old_log(disk, paths) {
        return Ok(());
    }
    check(disk, paths, FormatLevel::UNSET)?;
    let old = paths.member.join(OLD_LOG);
    disk.rename(&old, &paths.log).and_then(|()| disk.sync_dir(&paths.member)).map_err(io(&old))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mainstay_runtime::mem_disk::MemDisk;

    use super::*;
    use crate::datadir::{exists, take};

    const SEGMENT: &str = "log/0000000000000001.raft";

    fn directory(files: &[&str]) -> (MemDisk, DataDirPaths) {
        let (disk, paths) = (MemDisk::default(), DataDirPaths::new(Path::new("/d"), None));
        files.iter().for_each(|file| disk.put(&paths.member.join(file), vec![1]));
        (disk, paths)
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
        // `MemDisk` cannot rename a folder.
        let dir = tempfile::tempdir().expect("a directory");
        let paths = DataDirPaths::new(dir.path(), None);
        std::fs::create_dir_all(paths.member.join(OLD_LOG)).expect("created");
        for file in [SEGMENT, "level-3"] {
            std::fs::write(paths.member.join(file), "").expect("written");
        }
        take(&mainstay_runtime::files::Files, &paths).expect("it is supported");
        assert!(paths.log.join("0000000000000001.raft").exists());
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
