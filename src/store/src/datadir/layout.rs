//! Where the files of a data directory are, and their move to etcd's paths at format level 4.
//!
//! | in `member/` | level 4 | level 3, blank, or etcd's |
//! |---|---|---|
//! | the WAL, without `--wal-dir` | `wal/*.wal` | `raft/*.raft` |
//! | the store | `snap/store` | `store` |
//! | the store id | `snap/db` ([`identity`]) | `store-id` |
//! | small files about the data (`RECORDS`) | `snap/` | directly in `member/` |
//!
//! At level 4, everything that describes the member is in `wal` and `snap`, because scripts written
//! for etcd delete, exchange and link these two folders. A blank directory counts as level 3, so
//! that `wal` and `snap` only appear with a member: installers conclude from them that the machine
//! has joined.
//!
//! The move has two steps. A running member whose cluster has reached level 4 only writes `snap/db`
//! ([`announce`]), because LMDB and the WAL have their files open. The next start moves the files
//! ([`settle`]) one by one, and changes the mark in `db` last. After a crash, it simply moves the
//! rest. A new member of level 4 takes both steps before it creates its store.
//!
//! Left out: the way back. An initial member that was created at level 4 keeps this layout even if
//! its cluster settles on level 3, so it must rejoin in order to run release 0.3.0.

use std::io::ErrorKind;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_runtime::Disk;
use mainstay_storage::generations;
use mainstay_types::FormatLevel;
use mainstay_wal::{self as wal, Wal, WalOptions};
use tracing::{info, warn};

use super::creation::VOLUME_NAMES;
use super::identity::{self, Identity};
use super::{
    BootError, LOG, LOG_MARK, MOVING_MARK, RESTORED_MARK, STORE_ID, findings, io, is_unused,
    markers, salvage,
};

/// The format level from which a directory has etcd's layout.
pub const LAYOUT_LEVEL: FormatLevel = FormatLevel::new(4);

/// The small files that describe the member's data, and must never be applied to other data.
pub(super) const RECORDS: [&str; 3] = [findings::FILE, "rebuild", "scrub"];

/// The files that only level 3 has. NB: `store-id` must be removed last, because [`settle`] needs
/// it to recognize an interrupted reset.
const LEVEL_3_FILES: [&str; 3] = [markers::TAKEN_OVER, "level-3", STORE_ID];

/// The paths of a data directory.
///
/// They are needed before the layout is known: a blank member learns its level from its peers. So
/// all clones share the layout, which [`take`](super::take) and the creation of a member update.
/// Code that doesn't call `take` must call [`DataDirPaths::on`].
#[derive(Debug)]
pub struct DataDirPaths {
    /// The directory for everything except a log in `--wal-dir`.
    pub member: PathBuf,
    /// The WAL directory.
    pub log: Folder,
    /// The parent of the store's LMDB directories (its *generations*).
    pub stores: Folder,
}

/// Dereferences to the path that a folder has in the current layout. It doesn't implement `Clone`,
/// so `clone` returns that path.
#[derive(Debug)]
pub struct Folder {
    level_3: PathBuf,
    level_4: PathBuf,
    is_level_3: Arc<AtomicBool>,
}

impl Folder {
    fn sharing(&self, is_level_3: &Arc<AtomicBool>) -> Self {
        let (level_3, level_4) = (self.level_3.clone(), self.level_4.clone());
        Self { level_3, level_4, is_level_3: is_level_3.clone() }
    }
}

impl Deref for Folder {
    type Target = PathBuf;

    fn deref(&self) -> &PathBuf {
        if self.is_level_3.load(Ordering::Relaxed) { &self.level_3 } else { &self.level_4 }
    }
}

impl AsRef<Path> for Folder {
    fn as_ref(&self) -> &Path {
        self
    }
}

impl Clone for DataDirPaths {
    fn clone(&self) -> Self {
        self.sharing(&self.log.is_level_3)
    }
}

impl DataDirPaths {
    /// Returns the paths of level 4.
    pub fn new(data_dir: &Path, wal_dir: Option<&Path>) -> Self {
        let (member, is_level_3) = (data_dir.join("member"), Arc::new(AtomicBool::new(false)));
        let folder = |level_3, level_4| Folder { level_3, level_4, is_level_3: is_level_3.clone() };
        let log = |name| wal_dir.map_or_else(|| member.join(name), Path::to_path_buf);
        let stores = folder(member.join("store"), member.join("snap/store"));
        Self { log: folder(log(LOG), log("wal")), stores, member }
    }

    /// Returns independent paths with the layout that the directory on `disk` has now.
    #[must_use]
    pub fn on(&self, disk: &dyn Disk) -> Self {
        let is_level_3 = match identity::read(disk, self) {
            Ok(Some(identity)) => identity.mark == *MOVING_MARK,
            _ => !self.has_lost_its_db(disk),
        };
        self.sharing(&Arc::new(AtomicBool::new(is_level_3)))
    }

    /// Returns `true` if a directory without a readable `db` has a log or a store of level 4, and
    /// neither a member of level 3 nor an etcd WAL that was copied over it.
    fn has_lost_its_db(&self, disk: &dyn Disk) -> bool {
        let has_files = |dir: &Path| !is_unused(disk, dir, |_| false);
        let mut segments = disk.list(self.wal()).unwrap_or_default();
        segments.retain(|name| name.ends_with(wal::SUFFIX));
        !disk.exists(&self.member.join(STORE_ID))
            && !has_files(&self.stores.level_3)
            && (segments.iter().any(|name| wal::is_segment(name))
                || (segments.is_empty() && has_files(&self.stores.level_4)))
    }

    fn sharing(&self, is_level_3: &Arc<AtomicBool>) -> Self {
        let (log, stores) = (self.log.sharing(is_level_3), self.stores.sharing(is_level_3));
        Self { member: self.member.clone(), log, stores }
    }

    pub(super) fn is_level_3(&self) -> bool {
        self.log.is_level_3.load(Ordering::Relaxed)
    }

    fn set_level_3(&self, is_level_3: bool) {
        self.log.is_level_3.store(is_level_3, Ordering::Relaxed);
    }

    /// Returns the folder of the repair record and the other small files about the data.
    pub fn records(&self) -> PathBuf {
        if self.is_level_3() { self.member.clone() } else { self.snap() }
    }

    /// Returns the file with the store id.
    pub fn store_id(&self) -> PathBuf {
        if self.is_level_3() { self.member.join(STORE_ID) } else { self.db() }
    }

    /// Returns `--wal-dir` or `member/wal`, whatever the layout.
    pub fn wal(&self) -> &Path {
        &self.log.level_4
    }

    pub(super) fn snap(&self) -> PathBuf {
        self.member.join("snap")
    }

    pub(super) fn db(&self) -> PathBuf {
        self.member.join("snap/db")
    }

    /// Returns everything that a member of level 3 has in `member/`, except a `--wal-dir`.
    fn level_3_entries(&self) -> impl Iterator<Item = PathBuf> {
        let names = [LOG, "store"].into_iter().chain(RECORDS).chain(LEVEL_3_FILES);
        names.map(|name| self.member.join(name)).filter(|path| !self.wal().starts_with(path))
    }
}

/// Finds out the layout and stores it in `paths`. Finishes a pending move, and separates what an
/// operator has copied into the directory from the files that were there before. The caller must
/// hold the lock.
pub(super) fn settle(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let Some(own) = identity::read(disk, paths)? else {
        // The operator has deleted `wal` and `snap` to reset a member that had announced its move.
        if super::stored_mark(disk, paths)? == *MOVING_MARK
            && !disk.exists(&paths.db())
            && !disk.exists(&paths.member.join("wal"))
        {
            set_aside(disk, paths, paths.level_3_entries())?;
        }
        paths.set_level_3(paths.on(disk).is_level_3());
        return if paths.is_level_3() { Ok(()) } else { identity::restore_from_log(disk, paths) };
    };
    paths.set_level_3(false);
    match &own.mark {
        LOG_MARK => {}
        RESTORED_MARK => adopt_restored(disk, paths)?,
        _ => move_files(disk, paths)?,
    }
    // Only the log that `db` names is renamed, because a wrong `--wal-dir` may lead to the log of a
    // member that still runs release 0.3.0.
    if wal::has_old_names(disk, &paths.log) && identity::check(disk, paths).is_ok() {
        wal::rename_segments(disk, &paths.log)?;
    }
    if own.mark == *MOVING_MARK {
        identity::publish(disk, paths, LOG_MARK)?;
        info!(path = %paths.member.display(), "moved the files into the folders wal and snap");
    }
    // `wal` and `snap` of another directory may have been put beside a member of level 3.
    set_aside(disk, paths, paths.level_3_entries())
}

/// Makes `member/snap/db` a regular file in the directory of a running member whose cluster has
/// reached [`LAYOUT_LEVEL`], and thereby orders the next start to move the files. It can't wait for
/// that start, because init containers test for the file before it.
pub fn announce(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    if !paths.is_level_3() {
        return Ok(());
    }
    let store_id = super::read_store_id(disk, paths)?;
    let origin = wal::origins(disk, &paths.log).iter().find_map(|it| Some((it.cluster?, it.salt)));
    let (cluster, salt) = origin.ok_or_else(|| wal::WalError::Missing(paths.log.clone()))?;
    prepare(disk, paths, Identity { store_id, cluster, salt, mark: *MOVING_MARK })?;
    identity::publish(disk, paths, MOVING_MARK)?;
    super::write_store_id(disk, paths, store_id, MOVING_MARK)
}

/// Writes the identity of a member that is about to be created at level 4. If the directory has the
/// old layout, its quarantine and its records move along.
pub(super) fn begin(disk: &dyn Disk, paths: &DataDirPaths, own: Identity) -> Result<(), BootError> {
    if !paths.is_level_3() {
        return identity::write(disk, paths, own);
    }
    prepare(disk, paths, own)?;
    paths.set_level_3(false);
    move_files(disk, paths)
}

/// Clears the places of level 4 in a directory of level 3, and writes the identity. They may hold
/// the remains of a restore that was copied here.
fn prepare(disk: &dyn Disk, paths: &DataDirPaths, own: Identity) -> Result<(), BootError> {
    let (snap, log) = (paths.snap(), paths.member.join("wal"));
    let mut segments = disk.list(&log).unwrap_or_default();
    segments.retain(|name| name.ends_with(wal::SUFFIX) && wal::is_segment(name));
    let stale = RECORDS.into_iter().chain(["store"]).map(|name| snap.join(name));
    set_aside(disk, paths, stale.chain(segments.iter().map(|name| log.join(name))))?;
    create_durably(disk, &snap)?;
    identity::write(disk, paths, own)
}

/// Moves whatever is left in the places of level 3 to those of level 4.
fn move_files(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    // After an import by 0.3.0, etcd's segments are still there. They move in ascending order, so
    // the barrier is the last one to go.
    for name in disk.list(paths.wal()).unwrap_or_default() {
        if name.ends_with(".tmp") || (name.ends_with(".wal") && !wal::is_segment(&name)) {
            relocate(
                disk,
                &paths.wal().join(&name),
                &paths.wal().join("before-import").join(name),
            )?;
        }
    }
    for from in paths.level_3_entries().filter(|path| disk.exists(path)) {
        let name = from.file_name().and_then(|name| name.to_str()).expect("it is a constant");
        match name {
            LOG if is_unused(disk, &from, |_| false)
                && *paths.wal() != paths.member.join("wal") =>
            {
                remove_folder(disk, &from);
            }
            LOG => relocate(disk, &from, &paths.member.join("wal"))?,
            _ if LEVEL_3_FILES.contains(&name) => disk.remove_file(&from).map_err(io(&from))?,
            _ => relocate(disk, &from, &paths.snap().join(name))?,
        }
    }
    disk.sync_dir(&paths.member).map_err(io(&paths.member))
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
    // etcd also serves a directory that was restored without `--wal-dir` and is started with one.
    // The restored log has no entries yet, so we can create it again there.
    let default = paths.member.join("wal");
    let mut restored = wal::origins(disk, &default);
    restored.retain(|it| it.salt == own.salt);
    if !restored.is_empty() && !super::exists(disk, paths) {
        let options = WalOptions::default();
        let (log, found) = Wal::open(disk, &default, options)?;
        log.close()?;
        let owner = (found.metadata.cluster, found.metadata.member);
        let begin = found.mark.map(|mark| (mark.position, found.hard_state));
        Wal::create(disk, &paths.log, options, owner, own.salt, begin)?.close()?;
        super::sync_above(disk, paths)?;
        for origin in restored {
            disk.remove_file(&origin.segment).map_err(io(&origin.segment))?;
        }
    }
    // Without a log, the mark stays, so that a start with the right `--wal-dir` is still the first.
    if super::exists(disk, paths) { identity::publish(disk, paths, LOG_MARK) } else { Ok(()) }
}

/// Moves those of `entries` that exist into a new folder `member/replaced.N`, where no start looks.
/// Empty folders are removed instead.
fn set_aside(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    entries: impl Iterator<Item = PathBuf>,
) -> Result<(), BootError> {
    let mut target = None;
    for from in entries.filter(|path| disk.exists(path)) {
        if is_unused(disk, &from, |_| false) {
            remove_folder(disk, &from);
            continue;
        }
        let target = target.get_or_insert_with(|| {
            let mut names = (1..u32::MAX).map(|n| paths.member.join(format!("replaced.{n}")));
            let path = names.find(|path| disk.file_id(path).is_err()).expect("a name is free");
            warn!(path = %path.display(), "setting aside files that were replaced; you may delete \
                them");
            path
        });
        relocate(disk, &from, &target.join(from.file_name().expect("it is in a folder")))?;
    }
    Ok(())
}

/// Moves a file, or merges a folder into `to`. A file is durable in its new place before it leaves
/// the old one, so the call can be repeated after a crash.
pub(super) fn relocate(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), BootError> {
    let [source, target] = [from, to].map(|path| path.parent().expect("it is in a folder"));
    let sync = || [target, source].iter().try_for_each(|dir| disk.sync_dir(dir).map_err(io(dir)));
    create_durably(disk, target)?;
    let Ok(names) = disk.list(from) else {
        match disk.rename(from, to) {
            // `wal` or `snap` is a mount point, or a link to another disk.
            Err(error) if error.kind() == ErrorKind::CrossesDevices => copy_across(disk, from, to)?,
            renamed => renamed.map_err(io(from))?,
        }
        return sync();
    };
    // If the operator has linked the old folder to another disk, the files should stay there. So
    // rename the link. That fails for a mount point, whose files are then copied.
    let device = |path: &Path| disk.file_id(path).ok().map(|id| id.device);
    let is_vacant = disk.list(to).is_ok_and(|it| it.is_empty()) && device(to) == device(target);
    if device(from) != device(source) && (is_vacant || !disk.exists(to)) {
        remove_folder(disk, to);
        if disk.rename(from, to).is_ok() {
            return sync();
        }
    }
    create_durably(disk, to)?;
    for name in names.iter().filter(|name| !VOLUME_NAMES.contains(&name.as_str())) {
        // Preallocated segments and the WAL's lock file aren't worth a copy.
        if !wal::is_without_data(name) {
            relocate(disk, &from.join(name), &to.join(name))?;
        }
    }
    remove_folder(disk, from);
    sync()
}

fn copy_across(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), BootError> {
    let (folder, partial) = (to.parent().expect("it is in a folder"), to.with_file_name("new.0"));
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
