//! Where the files of a data directory are.
//!
//! | in `member/` | content |
//! |---|---|
//! | `wal/*.wal` | the WAL, without `--wal-dir` |
//! | `snap/store` | the store |
//! | `snap/db` | the store id ([`identity`]) |
//! | other files in `snap/` | small files about the data (`RECORDS`) |
//!
//! Everything that describes the member is in `wal` and `snap`, because scripts written for etcd
//! delete, exchange and link these two folders. They only appear with a member, because installers
//! conclude from them that the machine has joined. Until then, the repair record is directly in
//! `member/`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use mainstay_runtime::Disk;
use mainstay_storage::generations;
use mainstay_wal::{self as wal, Wal, WalOptions};

use super::creation::VOLUME_NAMES;
use super::identity::{self, DirectoryId};
use super::{BootError, LOG_MARK, RESTORED_MARK, findings, io, is_unused, quarantine, salvage};

/// The small files that describe the member's data, and must never be applied to other data.
pub(super) const RECORDS: [&str; 4] = [findings::FILE, "rebuild", "scrub", SPANS_FILE];

/// The file in `snap` for [`Store::take_spans_file`](mainstay_store::mvcc::Store::take_spans_file).
const SPANS_FILE: &str = "spans";

/// The paths of a data directory.
#[derive(Clone, Debug)]
pub struct DataDirPaths {
    /// The directory for everything except a log in `--wal-dir`.
    pub member: PathBuf,
    /// `--wal-dir`, or else `member/wal`.
    pub log: PathBuf,
    /// The parent of the store's LMDB directories (its *generations*).
    pub stores: PathBuf,
}

impl DataDirPaths {
    pub fn new(data_dir: &Path, wal_dir: Option<&Path>) -> Self {
        let member = data_dir.join("member");
        let log = wal_dir.map_or_else(|| member.join("wal"), Path::to_path_buf);
        let stores = member.join("snap/store");
        Self { member, log, stores }
    }

    /// Returns the folder of the store, the store id and the small files about the data.
    pub fn snap(&self) -> PathBuf {
        self.member.join("snap")
    }

    /// Returns the file that summarises the rows for the next compaction.
    pub fn spans(&self) -> PathBuf {
        self.snap().join(SPANS_FILE)
    }

    /// Returns the file with the store id.
    pub fn db(&self) -> PathBuf {
        self.member.join("snap/db")
    }
}

/// Returns `true` if the directory has a member or a part of one: an identity, a log or a store.
/// Otherwise, it is blank or etcd's. A store alone does not count beside a WAL of etcd, because a
/// script has then copied etcd's files over the member.
pub fn has_member_files(disk: &dyn Disk, paths: &DataDirPaths) -> bool {
    if identity::read(disk, paths).is_ok_and(|own| own.is_some()) {
        return true;
    }
    let mut segments = disk.list(&paths.log).unwrap_or_default();
    segments.retain(|name| name.ends_with(wal::SUFFIX));
    if segments.is_empty() {
        !is_unused(disk, &paths.stores, |_| false)
    } else {
        segments.iter().any(|name| wal::is_segment(name))
    }
}

/// Finishes an interrupted [`begin`], and puts in order what an operator has deleted or copied into
/// the directory. The caller must hold the lock.
pub(super) fn settle(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let Some(own) = identity::read(disk, paths)? else {
        if has_member_files(disk, paths) {
            identity::restore_from_log(disk, paths)?;
        }
        return Ok(());
    };
    match &own.mark {
        LOG_MARK => {}
        RESTORED_MARK => adopt_restored(disk, paths)?,
        _ => return move_blank_record(disk, paths),
    }
    // An import or a script has put this member into a directory that had none. That directory's
    // record says nothing about the member.
    let stale = findings::blank_path(paths);
    if disk.exists(&stale) {
        disk.remove_file(&stale).map_err(io(&stale))?;
        disk.sync_dir(&paths.member).map_err(io(&paths.member))?;
    }
    Ok(())
}

/// Writes the identity of a member that is about to be created, and gives it the repair record.
pub(super) fn begin(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    own: DirectoryId,
) -> Result<(), BootError> {
    create_durably(disk, &paths.snap())?;
    identity::write(disk, paths, own)?;
    move_blank_record(disk, paths)
}

fn move_blank_record(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let from = findings::blank_path(paths);
    if disk.exists(&from) {
        relocate(disk, &from, &findings::path(paths))?;
    }
    Ok(())
}

/// Prepares the first start of a restored directory, which a script may have copied over an old
/// one. `cp` overwrites `db`, `CURRENT` and the first generation, but it deletes nothing.
fn adopt_restored(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let own = identity::check(disk, paths)?;
    let snap = paths.snap();
    for path in RECORDS.map(|name| snap.join(name)).iter().filter(|path| disk.exists(path)) {
        disk.remove_file(path).map_err(io(path))?;
    }
    disk.sync_dir(&snap).map_err(io(&snap))?;
    if disk.exists(&paths.stores) {
        generations::remove_labelled(disk, &paths.stores).map_err(io(&paths.stores))?;
    }
    // The backup may be older than the files in quarantine.
    quarantine::revoke_proofs(disk, paths).map_err(io(&paths.stores))?;
    move_restored_log(disk, paths, own.salt)?;
    // Without a log, the mark stays, so that a start with the right `--wal-dir` is still the first.
    if super::exists(disk, paths) { identity::publish(disk, paths, LOG_MARK) } else { Ok(()) }
}

/// Moves the log with `salt` from `member/wal` into an empty `--wal-dir`, because etcd also serves
/// a directory that was restored without that flag and is started with it. The restored log has no
/// entries yet, so we can create it again there.
fn move_restored_log(disk: &dyn Disk, paths: &DataDirPaths, salt: u64) -> Result<(), BootError> {
    let default = paths.member.join("wal");
    let mut restored = wal::origins(disk, &default);
    restored.retain(|it| it.salt == salt);
    if restored.is_empty() || super::exists(disk, paths) {
        return Ok(());
    }

    let options = WalOptions::default();
    let (log, found) = Wal::open(disk, &default, options)?;
    log.close()?;
    let owner = wal::Owner { cluster: found.metadata.cluster, member: found.metadata.member };
    let begin = found.mark.map(|mark| (mark.position, found.hard_state));
    Wal::create(disk, &paths.log, options, owner, salt, begin)?.close()?;
    super::sync_above(disk, paths)?;

    for origin in restored {
        disk.remove_file(&origin.segment).map_err(io(&origin.segment))?;
    }
    Ok(())
}

/// Moves a file, or merges a folder into `to`. A file is durable in its new place before it leaves
/// the old one, so the call can be repeated after a crash.
pub(super) fn relocate(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), BootError> {
    let source = from.parent().expect("it is in a folder");
    let target = to.parent().expect("it is in a folder");
    create_durably(disk, target)?;
    match disk.list(from) {
        Ok(names) => move_folder(disk, from, to, &names)?,
        Err(_) => move_file(disk, from, to)?,
    }
    disk.sync_dir(target).map_err(io(target))?;
    disk.sync_dir(source).map_err(io(source))
}

fn move_file(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), BootError> {
    match disk.rename(from, to) {
        // `wal` or `snap` is a mount point, or a link to another disk.
        Err(error) if error.kind() == ErrorKind::CrossesDevices => copy_across(disk, from, to),
        renamed => renamed.map_err(io(from)),
    }
}

/// Merges the folder `from`, whose entries are `names`, into `to`.
fn move_folder(disk: &dyn Disk, from: &Path, to: &Path, names: &[String]) -> Result<(), BootError> {
    // If the operator has linked the old folder to another disk, the files should stay there. So
    // rename the link. That fails for a mount point, whose files are then copied.
    let device = |path: &Path| disk.file_id(path).ok().map(|id| id.device);
    let is_on_other_disk =
        |dir: &Path| device(dir) != device(dir.parent().expect("it is in a folder"));
    let is_vacant = disk.list(to).is_ok_and(|it| it.is_empty()) && !is_on_other_disk(to);
    if is_on_other_disk(from) && (is_vacant || !disk.exists(to)) {
        remove_folder(disk, to);
        let renamed = disk.rename(from, to);
        if renamed.is_ok() {
            return Ok(());
        }
    }

    create_durably(disk, to)?;
    for name in names {
        // Preallocated segments and the WAL's lock file aren't worth a copy.
        if !VOLUME_NAMES.contains(&name.as_str()) && !wal::is_without_data(name) {
            relocate(disk, &from.join(name), &to.join(name))?;
        }
    }
    remove_folder(disk, from);
    Ok(())
}

fn copy_across(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), BootError> {
    let folder = to.parent().expect("it is in a folder");
    let partial = to.with_file_name("new.0");
    salvage::copy(disk, from, &partial)?.sync_data().map_err(io(&partial))?;
    disk.rename(&partial, to).and_then(|()| disk.sync_dir(folder)).map_err(io(to))?;
    disk.remove_file(from).map_err(io(from))
}

pub(super) fn create_durably(disk: &dyn Disk, dir: &Path) -> Result<(), BootError> {
    let parent = dir.parent().expect("it is in a data directory");
    if !disk.exists(dir) {
        disk.create_dir_all(dir).and_then(|()| disk.sync_dir(parent)).map_err(io(dir))?;
    }
    Ok(())
}

/// Removes a folder that holds no data. Errors are ignored, because it may be a mount point.
fn remove_folder(disk: &dyn Disk, dir: &Path) {
    let _ = disk.remove_dir_all(dir);
}

#[cfg(test)]
mod tests;
