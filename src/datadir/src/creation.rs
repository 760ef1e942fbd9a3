//! Creates a data directory for a new member, either empty, with a peer's state, or from a backup.

use std::collections::BTreeSet;
use std::path::Path;

use mainstay_raft::HardState;
use mainstay_runtime::Disk;
use mainstay_storage::{Storage, StorageOptions, generations};
use mainstay_store::machine::{Machine, MachineOptions};
use mainstay_wal::{self as wal, Wal, WalOptions};

use super::error::BootError;
use super::format::{OLD_FOLDERS, check_format};
use super::identity::{self, DirectoryId};
use super::layout::{self, RECORDS};
use super::{
    DataDirPaths, LOG_MARK, Mark, NO_MARK, NewMember, RESTORE_MARK, RESTORED_MARK, exists,
    findings, io, read_mark,
};
use crate::records;

/// Creates a new member on an empty disk. `random` and `crash_point` come from the runtime. The
/// first result of `random` becomes the store id.
pub fn create(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    new_member: &NewMember,
    log_options: WalOptions,
    mut random: impl FnMut() -> u64,
    crash_point: impl Fn(&'static str),
) -> Result<(), BootError> {
    let salt = begin(disk, paths, new_member, &mut random, NO_MARK)?;
    let empty = |dir: &Path| Ok(Storage::create(dir, StorageOptions::default())?);
    create_with(disk, paths, new_member, log_options, salt, crash_point, empty)
}

/// Like [`create`], in a directory whose current store is a peer's copy. If this is interrupted,
/// the directory counts as one that has lost its log, so no empty member replaces the copy.
pub fn create_around_store(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    new_member: &NewMember,
    log_options: WalOptions,
    mut random: impl FnMut() -> u64,
    crash_point: impl Fn(&'static str),
) -> Result<(), BootError> {
    let salt = begin(disk, paths, new_member, &mut random, LOG_MARK)?;
    crash_point("store_id_written");
    create_folders(disk, paths)?;
    create_log(disk, paths, new_member, log_options, salt)
}

/// Writes the store id. Returns the salt for the log.
fn begin(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    new_member: &NewMember,
    random: &mut impl FnMut() -> u64,
    mark: &Mark,
) -> Result<u64, BootError> {
    let store_id = random();
    let salt = random();
    let cluster = new_member.cluster_id.0;
    layout::begin(disk, paths, DirectoryId { store_id, cluster, salt, mark: *mark })?;
    Ok(salt)
}

/// The name prefix under which a restore keeps the `member` folder that it replaces.
pub const OLD_MEMBER: &str = "member.old.";

/// The file beside `member` that names the source of `--from-archive` or `--from-snapshot`.
pub const FORK_NOTE: &str = "forked-from";

/// Names that file systems put into the root of a volume. Members do not use them.
pub(super) const VOLUME_NAMES: [&str; 6] =
    ["lost+found", ".snap", ".snapshot", ".snapshots", ".trashcan", ".zfs"];

/// Tells whether `dir` is missing or effectively empty. It ignores the file system's own entries,
/// such as `lost+found`, and the names that `expected` accepts.
pub fn is_unused(disk: &dyn Disk, dir: &Path, expected: impl Fn(&str) -> bool) -> bool {
    let known = |name: &String| VOLUME_NAMES.contains(&name.as_str()) || expected(name);
    !disk.exists(dir) || disk.list(dir).is_ok_and(|names| names.iter().all(known))
}

/// Tells whether a backup can be restored here, because no data would be lost. A start or a restore
/// that was interrupted may have left files without data.
pub fn is_restorable(disk: &dyn Disk, paths: &DataDirPaths) -> Result<bool, BootError> {
    check_format(disk, paths)?;
    let own = ["lock", "snap", "wal", "store", "db.new", super::exchange::FOLDER];
    let is_own = |name: &str| {
        own.contains(&name)
            || RECORDS.contains(&name)
            || OLD_FOLDERS.contains(&name)
            || name.trim_end_matches(".tmp") == super::lost_revocations::FILE
    };
    let has_no_log = |dir: &Path| is_unused(disk, dir, wal::is_without_data);
    let has_no_data = is_unused(disk, &paths.member, is_own)
        && is_unused(disk, &paths.snap(), is_own)
        && !exists(disk, paths)
        && has_no_log(&paths.log)
        && has_no_log(&paths.member.join("wal"));
    Ok(has_no_data && read_mark(disk, paths)? != *LOG_MARK)
}

/// Creates a new member from a backup. `fill` builds the store in a directory. The store's position
/// must be before the first entry. The caller must hold the lock.
///
/// The data and WAL directories can be mount points, so they cannot be built elsewhere and renamed
/// into place. Instead, a start rejects them until the member is complete.
///
/// # Errors
/// If the member could not be created. Its files are removed then.
pub fn restore<E: From<BootError>>(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    new_member: &NewMember,
    log_options: WalOptions,
    mut random: impl FnMut() -> u64,
    crash_point: impl Fn(&'static str),
    fill: impl FnOnce(&Path) -> Result<Storage, E>,
) -> Result<(), E> {
    let restored = (|| -> Result<(), E> {
        let salt = begin(disk, paths, new_member, &mut random, RESTORE_MARK)?;
        findings::forget(disk, paths)?;
        remove_store(disk, paths)?;
        create_with(disk, paths, new_member, log_options, salt, crash_point, fill)?;
        // Record that the log exists, so that a start with the wrong `--wal-dir` is rejected.
        Ok(identity::publish(disk, paths, RESTORED_MARK)?)
    })();
    restored.inspect_err(|_| {
        // Ignore a failed cleanup: a start rejects the leftovers, and the next restore removes
        // them.
        let _ = remove_unrestored(disk, paths);
    })
}

/// Deletes all generations of the store, and leaves an empty directory.
fn remove_store(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let stores = &paths.stores;
    if disk.exists(stores) {
        disk.remove_dir_all(stores).map_err(io(stores))?;
    }
    disk.create_dir_all(stores).map_err(io(stores))?;
    disk.sync_dir(&paths.snap()).map_err(io(stores))
}

/// Removes all that a restore has made. The caller must hold the lock.
///
/// NB: The store id is removed last, because it marks the restore as unfinished and so
/// prevents a start on the leftovers.
pub fn remove_unrestored(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    disk.create_dir_all(&paths.log).map_err(io(&paths.log))?;
    for name in disk.list(&paths.log).map_err(io(&paths.log))? {
        if !VOLUME_NAMES.contains(&name.as_str()) {
            let path = paths.log.join(name);
            disk.remove_file(&path).map_err(io(&path))?;
        }
    }
    disk.sync_dir(&paths.log).map_err(io(&paths.log))?;
    remove_store(disk, paths)?;
    disk.remove_dir_all(&paths.member).map_err(io(&paths.member))
}

/// Creates the store and the log of a new member, whose store id is written already.
fn create_with<E: From<BootError>>(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    new_member: &NewMember,
    log_options: WalOptions,
    salt: u64,
    crash_point: impl Fn(&'static str),
    fill: impl FnOnce(&Path) -> Result<Storage, E>,
) -> Result<(), E> {
    crash_point("store_id_written");
    create_folders(disk, paths)?;
    let dir = generations::fresh(disk, &paths.stores).map_err(io(&paths.stores))?;
    let storage = fill(&dir)?;
    // The initial members' entries are applied here and never replicated. So every initial member
    // starts as if it had installed a snapshot of them. A member that joins later has an empty log,
    // so it gets these entries in a snapshot too.
    if !new_member.entries.is_empty() {
        let options = MachineOptions { cluster_id: new_member.cluster_id };
        Machine::open(storage.clone(), options)
            .map_err(BootError::from)?
            .apply(&new_member.entries);
        if let Some(job) = storage.begin_flush() {
            job.run().map_err(BootError::from)?;
        }
    }
    storage.close().wait();
    generations::switch(disk, &paths.stores, &dir).map_err(io(&paths.stores))?;
    crash_point("store_created");
    Ok(create_log(disk, paths, new_member, log_options, salt)?)
}

fn create_folders(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    for dir in [&paths.log, &paths.stores] {
        disk.create_dir_all(dir).map_err(io(dir))?;
    }
    sync_above(disk, paths)?;
    disk.sync_dir(&paths.snap()).map_err(io(&paths.stores))?;
    identity::claim_store(disk, paths)
}

fn create_log(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    new_member: &NewMember,
    log_options: WalOptions,
    salt: u64,
) -> Result<(), BootError> {
    let cluster = new_member.cluster_id.0;
    let member = new_member.id.0;
    let begin = new_member.entries.last().map(|last| {
        let hard_state = HardState { term: last.term, vote: None, commit: last.index };
        (last.position(), records::stored(hard_state))
    });
    let owner = wal::Owner { cluster, member };
    // NB: A log with entry 1 claims to have the whole history (see `replay`), so the log of a
    // restored member must not get it.
    let is_empty = identity::read(disk, paths)?.is_some_and(|it| it.mark == *NO_MARK);
    let mut entries = Vec::new();
    if is_empty {
        entries.extend(new_member.entries.iter().map(records::record));
    }
    let log = Wal::create_with_trimmed(disk, &paths.log, log_options, owner, salt, begin, &entries);
    Ok(log.and_then(Wal::close)?)
}

/// Checks that a new member may be created in a directory without a log. It fails if the directory
/// has had a member, because a forgotten `--wal-dir` would otherwise delete that member's store and
/// votes. It also fails after an unfinished restore.
pub fn check_fresh(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let data_dir = paths.member.parent().unwrap_or(&paths.member).to_path_buf();
    if disk.exists(&paths.log) {
        // Report an unreadable directory as an I/O error, so that it is not mistaken for a lost
        // log.
        disk.list(&paths.log).map_err(io(&paths.log))?;
    }
    match &read_mark(disk, paths)? {
        LOG_MARK => Err(BootError::LogGone { data_dir, log: paths.log.clone() }),
        RESTORE_MARK => Err(BootError::Unrestored(data_dir)),
        _ => Ok(()),
    }
}

/// Syncs the directories that contain the data directory and the log, up to the root. Without this,
/// a power loss could remove a newly created directory together with its content.
pub(crate) fn sync_above(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let data_dir = paths.member.parent();
    let dirs: BTreeSet<&Path> =
        [&paths.member, &paths.log].into_iter().flat_map(|dir| dir.ancestors().skip(1)).collect();
    for dir in dirs {
        let path = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        match disk.sync_dir(path) {
            Ok(()) => {}
            // This process may lack the permission for a directory further up. Such a directory
            // existed before, so it needs no sync.
            Err(error)
                if error.kind() == std::io::ErrorKind::PermissionDenied
                    && Some(dir) != data_dir => {}
            Err(error) => return Err(io(path)(error)),
        }
    }
    Ok(())
}
