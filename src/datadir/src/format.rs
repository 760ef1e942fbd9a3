//! Refuses a data directory in a format that this release no longer reads.
//!
//! Format level 3 has its files in other places, so such a directory would otherwise look blank, or
//! damaged, or like etcd's. A member would then bootstrap, rejoin or import beside the old data.
//! Everything that opens or overwrites a data directory must therefore call [`check_format`] first.
//!
//! Release 0.4.0 leaves some harmless files behind, which must not be refused: the empty folders
//! `raft` and `store` in a directory without a member, and [`BARRIER`].

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use mainstay_runtime::Disk;
use mainstay_storage::{Storage, StorageError, generations};

use super::{BootError, DataDirPaths, Mark, has_member_files, identity, io};

/// The folders in `member/` that release 0.4.0 may leave without data.
pub(super) const OLD_FOLDERS: [&str; 3] = ["log", "raft", "store"];

/// The files that only level 3 has in `member/`.
const OLD_FILES: [&str; 3] = ["store-id", "level-3", "taken-over"];

/// A dummy segment in `member/log`, which no release removes.
const BARRIER: &str = "0000000000000000.raft";

/// The mark in `snap/db` from the finalization of an upgrade until release 0.4.0 has moved and
/// renamed all files, which it does at its next start.
const MOVING_MARK: &Mark = b"mov\n";

/// Checks that the directory has no paths of format level 3, no unfinished move away from them, and
/// no old index in its store. It only reads, and needs no lock.
///
/// # Errors
/// If the format is too old, or if the directory cannot be read. Neither counts as a
/// [loss](BootError::loss), so no repair follows.
pub fn check_format(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    if let Some(path) = find_old_path(disk, paths)? {
        return Err(StorageError::TooOld(path).into());
    }
    // If `CURRENT` is unreadable, no store opens, and the start deals with that as damage.
    if has_member_files(disk, paths)
        && let Ok(Some(store)) = generations::peek(disk, &paths.stores)
    {
        Storage::check_index_format(&store)?;
    }
    Ok(())
}

/// Returns a path that shows level 3 or an unfinished move, if there is one.
fn find_old_path(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Option<PathBuf>, BootError> {
    let member = &paths.member;
    let found = find(disk, member, |name| OLD_FILES.contains(&name))?
        .or(find(disk, &member.join("raft"), is_old_segment)?)
        .or(find(disk, &member.join("store"), is_part_of_store)?)
        // A `--wal-dir` keeps its place, and the move renames the segments last.
        .or(find(disk, &paths.log, is_old_segment)?)
        // Level 3 makes `db` a directory. A script may have copied only `wal` and `snap`.
        .or(find(disk, &paths.db(), |name| name == "README")?);
    if found.is_some() {
        return Ok(found);
    }
    if identity::read(disk, paths)?.is_some_and(|own| own.mark == *MOVING_MARK) {
        return Ok(Some(paths.db()));
    }
    // Release 0.4.0 ignores the oldest place of the WAL once the directory has another member.
    if has_member_files(disk, paths) {
        return Ok(None);
    }
    find(disk, &member.join("log"), is_old_segment)
}

/// Returns the first entry of `dir` whose name `is_old` accepts. Only a `dir` that is certain to be
/// missing, or to be a file, counts as empty.
fn find(
    disk: &dyn Disk,
    dir: &Path,
    is_old: impl Fn(&str) -> bool,
) -> Result<Option<PathBuf>, BootError> {
    match disk.list(dir) {
        Ok(names) => Ok(names.into_iter().find(|name| is_old(name)).map(|name| dir.join(name))),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        Err(error) => Err(io(dir)(error)),
    }
}

fn is_old_segment(name: &str) -> bool {
    name != BARRIER && name.strip_suffix(".raft").is_some_and(is_number)
}

fn is_part_of_store(name: &str) -> bool {
    name == generations::CURRENT || is_number(name)
}

/// Returns `true` for the number of a segment or of a generation of the store.
fn is_number(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests;
