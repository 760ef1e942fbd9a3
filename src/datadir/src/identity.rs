//! The identity of a data directory, and the check that its parts belong together.
//!
//! Operators delete, copy and exchange `member/snap` and `member/wal` separately, so each part says
//! whose it is. `member/snap/db` holds the [`DirectoryId`], the folders of the store and the WAL
//! have a copy in `OWNER`, and each WAL segment has the salt in its header.
//!
//! Scripts take a regular file `db` to mean that the member has data, so the file is called
//! `db.new` until the log exists. etcd and `etcdutl` reject it, because it is shorter than a bbolt
//! page. NB: It must never be empty, or etcd would initialize it as a new database.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use mainstay_runtime::{Disk, OpenMode, is_media_error};
use mainstay_types::StoreId;
use mainstay_wal::{self as wal, OWNER};
use tracing::warn;

use super::findings::{Finding, Record};
use super::{BootError, DataDirPaths, LOG_MARK, Mark, RESTORED_MARK, io};

/// The second line of `db`, for whoever looks at the file or tries to restore a copy of it.
pub const NO_BACKUP: &str = "This is the file member/snap/db of a Mainstay member, which holds no \
    keys. For a backup, run `mainstayctl snapshot save FILE`. To salvage a stopped member, give \
    its data directory to `mainstayutl snapshot restore`";

/// The mark in the WAL's `OWNER` of a member that must not vote with this log.
const OUTDATED_MARK: &Mark = b"old\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DirectoryId {
    pub(super) store_id: u64,
    pub(super) cluster: u64,
    /// The salt of the WAL, which is random and never changes.
    pub(super) salt: u64,
    pub(super) mark: Mark,
}

impl DirectoryId {
    fn line(&self) -> String {
        let Self { store_id, cluster, salt, mark } = self;
        let mark = String::from_utf8_lossy(&mark[..3]);
        let text = format!("store {store_id:016x} cluster {cluster:016x} wal {salt:016x} {mark}");
        format!("{text} {:08x}\n", crc32c::crc32c(text.as_bytes()))
    }

    fn parse(text: &str) -> Option<Self> {
        let words: Vec<&str> = text.split(' ').collect();
        let number = |at: usize| u64::from_str_radix(words.get(at)?, 16).ok();
        let mark = format!("{}\n", words.get(6)?).as_bytes().try_into().ok()?;
        let found = Self { store_id: number(1)?, cluster: number(3)?, salt: number(5)?, mark };
        text.starts_with(&found.line()).then_some(found)
    }

    /// Returns `None` if `path` is missing, damaged or some other file. An error says nothing about
    /// the content.
    fn read(disk: &dyn Disk, path: &Path) -> Result<Option<Self>, BootError> {
        if !is_file(disk, path) {
            return Ok(None);
        }
        let mut bytes = [0; 128];
        match disk.open(path, OpenMode::Read).and_then(|file| file.read_at(&mut bytes, 0)) {
            Ok(len) => Ok(Self::parse(&String::from_utf8_lossy(&bytes[..len]))),
            Err(error) if is_media_error(&error) || error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io(path)(error)),
        }
    }

    /// Returns a segment of the log that comes from another directory, if there is one.
    fn foreign_segment(&self, disk: &dyn Disk, paths: &DataDirPaths) -> Option<wal::SegmentOrigin> {
        wal::origins(disk, &paths.log).into_iter().find(|it| it.salt != self.salt)
    }

    fn write(&self, disk: &dyn Disk, path: &Path) -> Result<(), BootError> {
        overwrite(disk, path, &format!("{}{NO_BACKUP}.\n", self.line()))
    }
}

/// Overwrites `path` in place. That is atomic for a text that fits into one sector, and it works on
/// a full disk.
pub(super) fn overwrite(disk: &dyn Disk, path: &Path, text: &str) -> Result<(), BootError> {
    let write = || {
        let mode = if disk.exists(path) { OpenMode::Write } else { OpenMode::Create };
        let file = disk.open(path, mode)?;
        file.write_at(text.as_bytes(), 0)?;
        file.sync_data()?;
        disk.sync_dir(path.parent().expect("the file is in a folder"))
    };
    write().map_err(io(path))
}

pub(super) fn is_file(disk: &dyn Disk, path: &Path) -> bool {
    disk.exists(path) && disk.list(path).is_err()
}

/// Returns `true` if `path` is a member's `member/snap/db`, or a copy of it.
pub fn is_db_file(disk: &dyn Disk, path: &Path) -> bool {
    DirectoryId::read(disk, path).is_ok_and(|found| found.is_some())
}

/// Returns `db`, or `db.new` as long as there is no such file.
fn path(disk: &dyn Disk, paths: &DataDirPaths) -> PathBuf {
    let db = paths.db();
    if is_file(disk, &db) { db } else { db.with_extension("new") }
}

pub(super) fn read(
    disk: &dyn Disk,
    paths: &DataDirPaths,
) -> Result<Option<DirectoryId>, BootError> {
    DirectoryId::read(disk, &path(disk, paths))
}

/// Gives the directory a new identity. A `db` that holds none may be an operator's backup, so it is
/// kept as `db.replaced`.
pub(super) fn write(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    identity: DirectoryId,
) -> Result<(), BootError> {
    let db = paths.db();
    if is_file(disk, &db) && DirectoryId::read(disk, &db)?.is_none() {
        disk.rename(&db, &db.with_extension("replaced")).map_err(io(&db))?;
    }
    identity.write(disk, &path(disk, paths))
}

/// Sets the mark, and renames `db.new` to `db`. The log must exist.
pub(super) fn publish(disk: &dyn Disk, paths: &DataDirPaths, mark: &Mark) -> Result<(), BootError> {
    let path = path(disk, paths);
    let db = paths.db();
    let found = read(disk, paths)?.ok_or_else(|| BootError::NoIdentity(db.clone()))?;
    if found.mark != *mark {
        DirectoryId { mark: *mark, ..found }.write(disk, &path)?;
    }
    if path != db {
        disk.rename(&path, &db).and_then(|()| disk.sync_dir(&paths.snap())).map_err(io(&db))?;
    }
    Ok(())
}

/// Copies the identity into the store's folder, unless it is there. The copy covers all
/// generations, so snapshots and rebuilds need not know about it.
pub(super) fn claim_store(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let path = paths.stores.join(OWNER);
    let owner = DirectoryId::read(disk, &path)?;
    let Some(own) = read(disk, paths)? else { return Ok(()) };
    let is_claimed = owner.is_some_and(|it| it.store_id == own.store_id && it.salt == own.salt);
    if is_claimed { Ok(()) } else { own.write(disk, &path) }
}

/// Returns the content of the WAL's `OWNER`: the identity, and where its folder `snap` lies.
fn log_claim(disk: &dyn Disk, paths: &DataDirPaths, own: DirectoryId) -> String {
    format!("{}{}\n", own.line(), disk.place(&paths.snap()))
}

fn begins_with(disk: &dyn Disk, path: &Path, text: &str) -> bool {
    let mut bytes = vec![0; text.len()];
    let read = disk.open(path, OpenMode::Read).and_then(|file| file.read_at(&mut bytes, 0));
    read.is_ok() && bytes == text.as_bytes()
}

/// Copies the identity into the WAL's folder, so that the member survives the deletion of `snap`.
/// That also deletes the repair record, so the copy says whether the member `may_vote`.
///
/// # Errors
/// If the log belongs to another directory, or if the disk returns an error.
pub fn claim_log(disk: &dyn Disk, paths: &DataDirPaths, may_vote: bool) -> Result<(), BootError> {
    if !super::exists(disk, paths) {
        return Ok(());
    }
    let mark = *if may_vote { LOG_MARK } else { OUTDATED_MARK };
    let claim = log_claim(disk, paths, DirectoryId { mark, ..check(disk, paths)? });
    let path = paths.log.join(OWNER);
    if begins_with(disk, &path, &claim) { Ok(()) } else { overwrite(disk, &path, &claim) }
}

/// Writes a deleted `db` again from the copy beside the log. The log has all of the member's votes
/// and entries, so the member needs no new id.
///
/// The copy counts only for a `snap` in the place that it names. Otherwise, a missing volume would
/// be repaired onto the root disk, and a wrong `--wal-dir` would turn a blank member into another.
pub(super) fn restore_from_log(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    if disk.exists(&paths.db()) {
        return Ok(());
    }
    let path = paths.log.join(OWNER);
    let Some(own) = DirectoryId::read(disk, &path)? else { return Ok(()) };
    // `Disk::place` can resolve links only in a path that exists.
    super::layout::create_durably(disk, &paths.snap())?;
    let is_in_place = begins_with(disk, &path, &log_claim(disk, paths, own));
    let has_log = !wal::origins(disk, &paths.log).is_empty();
    if !is_in_place || !has_log || own.foreign_segment(disk, paths).is_some() {
        return Ok(());
    }
    warn!(path = %paths.db().display(), "this file is missing; restoring it from the log");
    if own.mark == *OUTDATED_MARK {
        let mut record = Record::read(disk, paths);
        record.note(Finding::LostPromises, "an earlier start has found this log incomplete");
        record.write(disk, paths).map_err(io(&paths.snap()))?;
    }
    write(disk, paths, DirectoryId { mark: *LOG_MARK, ..own })?;
    publish(disk, paths, LOG_MARK)
}

/// Returns `true` if the log and the store come from different directories, whatever `db` says. The
/// log must not be applied to the store then: a restored store has the position of a bootstrap, so
/// the log from before the restore seems to follow it.
pub fn is_mixed(disk: &dyn Disk, paths: &DataDirPaths) -> bool {
    let owner = DirectoryId::read(disk, &paths.stores.join(OWNER)).ok().flatten();
    owner.is_some_and(|owner| owner.foreign_segment(disk, paths).is_some())
}

/// Returns the store id of the directory that the log comes from, if its `OWNER` says so.
pub fn log_owner(disk: &dyn Disk, paths: &DataDirPaths) -> Option<StoreId> {
    let owner = DirectoryId::read(disk, &paths.log.join(OWNER)).ok()??;
    owner.foreign_segment(disk, paths).is_none().then_some(StoreId(owner.store_id))
}

/// Returns the identity, after checking that neither the log nor the store has another one. A part
/// that is missing or damaged passes, because opening it gives a more precise error.
pub(super) fn check(disk: &dyn Disk, paths: &DataDirPaths) -> Result<DirectoryId, BootError> {
    let own = read(disk, paths)?.ok_or_else(|| BootError::NoIdentity(paths.db()))?;
    let mixed = |part: &Path, cluster: Option<u64>| BootError::Mixed {
        part: part.to_owned(),
        db: paths.db(),
        // The old members of a restored cluster often have the same ids as the new ones. A rejoin
        // would silently undo the restore.
        is_same_cluster: cluster == Some(own.cluster) && own.mark != *RESTORED_MARK,
    };
    if let Some(other) = own.foreign_segment(disk, paths) {
        return Err(mixed(&other.segment, other.cluster));
    }
    match DirectoryId::read(disk, &paths.stores.join(OWNER))? {
        Some(other) if other.store_id != own.store_id => {
            Err(mixed(&paths.stores, Some(other.cluster)))
        }
        _ => Ok(own),
    }
}
