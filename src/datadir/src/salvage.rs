//! Saves the data of a member that cannot start, as a backup from which a new cluster is restored.
//!
//! The store is the state after some log entry, so it is consistent without the log. The salvage
//! copies it, and applies the entries that follow it in the log, up to the first damage. Like
//! [`force_new_cluster`](super::force_new_cluster), it also applies entries that are not known to
//! be committed, because acknowledged writes can be among them.
//!
//! Invariants:
//! - The source is only read.
//! - The result has no identity and no vote. So it cannot break a promise that the lost part of the
//!   log contained.
//!
//! Left out: the repair of a damaged store.

use std::path::{Path, PathBuf};

use mainstay_runtime::{Disk, DiskFile, Lock, OpenMode};
use mainstay_storage::{Storage, StorageError, StorageOptions, generations};
use mainstay_store::cluster::Version;
use mainstay_store::machine::backup::{Backup, BackupError, Piece};
use mainstay_store::machine::{Machine, MachineError, MachineOptions};
use mainstay_store::mvcc::StoreError;
use mainstay_types::Index;
use mainstay_wal::{self as wal, WalError};

use super::quarantine::{QUARANTINE, Tag};
use super::{BootError, DataDirPaths, check_format, has_member_files, io};
use crate::records;

pub(super) const DATA_FILE: &str = "data.mdb";

/// The part of a data directory that prevents a start. It decides what the operator can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The log or the identity is lost, so the member must not vote again. The store can be
    /// salvaged.
    Promises,
    /// The log is intact, but the store that belongs to it was not found. The directory may still
    /// hold another generation of the store.
    CurrentStore,
    /// The store is damaged.
    Store,
}

impl BootError {
    /// Returns what is lost. `None` means that the data may be intact, or that the error message
    /// has the remedy.
    ///
    /// NB: A loss triggers a repair. So these do not count as losses: missing permissions or
    /// resources, a failed write, data from a newer release, and flags that combine the directories
    /// of two clusters.
    pub fn loss(&self) -> Option<Loss> {
        use std::io::ErrorKind::{InvalidData, NotFound};
        match self {
            Self::Log(
                WalError::Missing(_)
                | WalError::Corruption { .. }
                | WalError::MissingSegment { .. }
                | WalError::MissingEntries { .. }
                | WalError::Contradiction { .. }
                | WalError::TooShort { .. },
            )
            | Self::Restore(_)
            | Self::LostTail { .. }
            | Self::LogGone { .. }
            | Self::NoIdentity(_)
            | Self::Mixed { is_same_cluster: true, .. } => Some(Loss::Promises),

            Self::Io { path, error } if matches!(error.kind(), InvalidData | NotFound) => {
                path.ends_with("snap/store").then_some(Loss::CurrentStore)
            }
            Self::Gap { .. } => Some(Loss::CurrentStore),
            Self::Storage(error)
            | Self::Machine(MachineError::Store(StoreError::Storage(error))) => match error {
                StorageError::Missing(_) => Some(Loss::CurrentStore),
                StorageError::NotMainstay(_)
                | StorageError::Unreadable { .. }
                | StorageError::CutOff { .. }
                | StorageError::Incomplete(_)
                | StorageError::Corruption(_) => Some(Loss::Store),
                _ => None,
            },
            Self::Machine(MachineError::Level(_) | MachineError::OtherCluster { .. }) => None,
            Self::Machine(_) => Some(Loss::Store),
            _ => None,
        }
    }
}

/// Why nothing was salvaged.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    /// A file cannot be read or written, or the store cannot be opened.
    #[error(transparent)]
    Boot(#[from] BootError),
    /// The store is damaged.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The member had not received the state of its cluster.
    #[error("the store is empty")]
    Empty,
}

pub struct Source {
    store: PathBuf,
    log: Option<PathBuf>,
    /// Set for a quarantine whose member's WAL was found. A rebuild leaves that WAL in use.
    needs_no_log: bool,
    _lock: Option<Lock>,
}

/// How far a salvage got.
#[derive(Clone, Copy, Debug)]
pub struct Salvaged {
    /// The last entry that the store had applied.
    pub store: Index,
    /// The last entry in the result.
    pub last: Index,
}

impl Source {
    /// Finds the store and the log to salvage. `path` is a data directory, a directory within its
    /// `member` folder, its `member/snap/db`, a folder in quarantine, or an `.mdb` file. Returns
    /// `None` for any other file, which may be a backup.
    ///
    /// # Errors
    /// If there is no store, if the directory is too old, or if the member is running.
    pub fn find(
        disk: &dyn Disk,
        path: &Path,
        wal_dir: Option<&Path>,
    ) -> Result<Option<Self>, BootError> {
        let is_db = path.ends_with("member/snap/db") && super::is_db_file(disk, path);
        let is_dir = is_db || disk.list(path).is_ok();
        if !is_dir && path.extension().is_none_or(|extension| extension != "mdb") {
            return Ok(None);
        }
        if let Some(dir) = wal_dir {
            disk.list(dir).map_err(io(dir))?;
        }
        if let Some(folder) = enclosing_quarantine(path) {
            return Self::in_quarantine(disk, &folder, wal_dir).map(Some);
        }
        let paths = enclosing_directory(disk, path, wal_dir)?;
        let lock = match &paths {
            Some(paths) => lock_without_change(disk, paths, path)?,
            None => None,
        };
        let store = if is_dir {
            let store = paths.as_ref().and_then(|paths| find_store(disk, &paths.stores));
            store.ok_or_else(|| StorageError::Missing(path.to_owned()))?
        } else {
            path.to_owned()
        };
        let log = match paths {
            Some(paths) if super::is_mixed(disk, &paths) => None,
            Some(paths) => Some(paths.log),
            None => wal_dir.map(Path::to_owned),
        };
        Ok(Some(Self { store, log, needs_no_log: false, _lock: lock }))
    }

    /// Finds both parts of the quarantine that `folder` belongs to. No member has these files open,
    /// so this takes no lock.
    fn in_quarantine(
        disk: &dyn Disk,
        folder: &Path,
        wal_dir: Option<&Path>,
    ) -> Result<Self, BootError> {
        let name = folder.file_name().expect("it has a tag as its name");
        let part_in = |dir: &Path| dir.join(QUARANTINE).join(name);
        let data_dir = folder.ancestors().find(|it| it.ends_with("member")).and_then(Path::parent);
        let paths = data_dir.map(|dir| DataDirPaths::new(dir, wal_dir));

        let store = find_store(disk, folder)
            .or_else(|| find_store(disk, &part_in(&paths.as_ref()?.stores)))
            .ok_or_else(|| StorageError::Missing(folder.to_owned()))?;
        let Some(wal_dir) = wal_dir.map(Path::to_owned).or(paths.map(|it| it.log)) else {
            return Ok(Self { store, log: None, needs_no_log: false, _lock: None });
        };
        // NB: Never use the member's current WAL, whose entries may be those of another history.
        let log = if wal_dir.ends_with(name) { wal_dir.clone() } else { part_in(&wal_dir) };
        let needs_no_log = has_segments(disk, &wal_dir);
        Ok(Self { store, log: Some(log), needs_no_log, _lock: None })
    }

    /// Returns `false` if the log seems to be in a `--wal-dir` that was not given.
    pub fn has_log(&self, disk: &dyn Disk) -> bool {
        self.needs_no_log || self.log.as_ref().is_some_and(|dir| has_segments(disk, dir))
    }

    /// Salvages the data into the new file `backup`. It copies the store into the empty directory
    /// `scratch`, applies the log's readable entries there, and writes a backup of the result.
    /// With a `version`, the backup is for that release of etcd.
    ///
    /// # Errors
    /// If the store is damaged, or if the disk returns an error.
    pub fn save(
        &self,
        disk: &dyn Disk,
        scratch: &Path,
        backup: &Path,
        version: Option<Version>,
    ) -> Result<Salvaged, SalvageError> {
        copy(disk, &self.store, &scratch.join(DATA_FILE))?;
        let storage = Storage::open(scratch, StorageOptions::default()).map_err(BootError::from)?;
        let mut machine =
            Machine::open(storage, MachineOptions::default()).map_err(BootError::from)?;
        let store = machine.applied();
        if store.index == Index(0) {
            return Err(SalvageError::Empty);
        }
        if let Some(dir) = self.log.as_ref().filter(|dir| disk.exists(dir)) {
            let cluster = machine.reader().members().cluster_id();
            let found = wal::salvage(disk, dir, cluster.0, store).map_err(BootError::from)?;
            let entries: Vec<_> =
                found.into_iter().map_while(|record| records::entry(record).ok()).collect();
            for entry in &entries {
                machine.try_apply(entry).map_err(BootError::from)?;
            }
        }
        let mut steps = Backup::new(&machine.reader())?;
        if let Some(version) = version {
            steps.set_version(version);
        }
        write_backup(disk, steps, backup, || {})?;
        Ok(Salvaged { store: store.index, last: machine.applied().index })
    }
}

fn has_segments(disk: &dyn Disk, dir: &Path) -> bool {
    disk.list(dir).is_ok_and(|names| names.iter().any(|name| wal::is_segment(name)))
}

/// Returns the folder of a repair's old files that is `path` or contains it, even if an operator
/// has copied it elsewhere.
fn enclosing_quarantine(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let is_tagged = |dir: &&Path| {
        let tag = dir.file_name().and_then(|name| Tag::parse(name.to_str()?));
        // Without a time, the name could also be that of a store's generation.
        tag.is_some_and(|tag| tag.time != 0 || dir.with_file_name("").ends_with(QUARANTINE))
    };
    path.ancestors().find(is_tagged).map(Path::to_owned)
}

/// Locks the data directory around `source` if it has a lock file. Locking would otherwise create
/// that file, and the source must not change.
fn lock_without_change(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    source: &Path,
) -> Result<Option<Lock>, BootError> {
    let file = paths.member.join("lock");
    if !disk.exists(&file) {
        return Ok(None);
    }
    match disk.lock(&file) {
        Ok(lock) => Ok(Some(lock)),
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
            Err(BootError::Locked(source.to_owned()))
        }
        // Other errors are expected on a read-only volume.
        Err(_) => Ok(None),
    }
}

/// Returns the data directory that is `path` or has it in its folder `member`, if that has a store.
fn enclosing_directory(
    disk: &dyn Disk,
    path: &Path,
    wal_dir: Option<&Path>,
) -> Result<Option<DataDirPaths>, BootError> {
    let is_candidate = |dir: &&Path| *dir == path || path.starts_with(dir.join("member"));
    for dir in path.ancestors().filter(is_candidate) {
        let paths = DataDirPaths::new(dir, wal_dir);
        check_format(disk, &paths)?;
        if disk.exists(&paths.stores) && has_member_files(disk, &paths) {
            return Ok(Some(paths));
        }
    }
    Ok(None)
}

/// Writes `backup` into the new file `path`, and syncs it.
pub(super) fn write_backup(
    disk: &dyn Disk,
    mut backup: Backup,
    path: &Path,
    on_progress: impl Fn(),
) -> Result<(), SalvageError> {
    const SYNC_BYTES: u64 = 64 << 20;
    let file = disk.open(path, OpenMode::CreateNew).map_err(io(path))?;
    let mut offset = 0;
    loop {
        on_progress();
        match backup.step()? {
            Piece::Nothing => {}
            Piece::Bytes(bytes) => {
                file.write_at(&bytes, offset).map_err(io(path))?;
                offset += bytes.len() as u64;
                // One sync at the end could take minutes, without any sign of progress.
                if offset % SYNC_BYTES < bytes.len() as u64 {
                    file.sync_data().map_err(io(path))?;
                }
            }
            Piece::Hash(hash) => {
                if backup.has_hash() {
                    file.write_at(&hash, offset).map_err(io(path))?;
                }
                return Ok(file.sync_data().map_err(io(path))?);
            }
        }
    }
}

pub fn has_store(disk: &dyn Disk, paths: &DataDirPaths) -> bool {
    has_member_files(disk, paths) && find_store(disk, &paths.stores).is_some()
}

/// Returns the file of the current store. A directory that was copied while the member was
/// switching stores may lack that file. Then the oldest generation is taken, because a newer one
/// may be incomplete.
fn find_store(disk: &dyn Disk, stores: &Path) -> Option<PathBuf> {
    let current = generations::peek(disk, stores).ok().flatten();
    let all = disk.list(stores).unwrap_or_default().into_iter().map(|name| stores.join(name));
    current.into_iter().chain(all).map(|dir| dir.join(DATA_FILE)).find(|file| disk.exists(file))
}

/// Copies a file, and returns the copy without syncing it.
pub(super) fn copy(
    disk: &dyn Disk,
    from: &Path,
    to: &Path,
) -> Result<Box<dyn DiskFile>, BootError> {
    let source = disk.open(from, OpenMode::Read).map_err(io(from))?;
    let target = disk.open(to, OpenMode::Create).map_err(io(to))?;
    let mut buffer = vec![0; 1 << 20];
    let mut offset = 0;
    loop {
        let len = source.read_at(&mut buffer, offset).map_err(io(from))?;
        if len == 0 {
            return Ok(target);
        }
        target.write_at(&buffer[..len], offset).map_err(io(to))?;
        offset += len as u64;
    }
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::files::{Files, read_error};
    use mainstay_types::ClusterId;

    use super::*;

    #[test]
    fn only_a_read_that_the_disk_cannot_serve_is_a_loss() {
        for code in [libc::EIO, libc::EACCES, libc::ENOSPC, libc::ENOMEM, libc::EMFILE] {
            let error = || std::io::Error::from_raw_os_error(code);
            let log = |source| BootError::Log(WalError::Io { path: PathBuf::new(), source }).loss();
            let expected = (code == libc::EIO).then_some(Loss::CurrentStore);

            assert_eq!(io(Path::new("snap/store"))(read_error(error())).loss(), expected);
            assert_eq!(log(error()), None, "a write has failed");
            let nested = MachineError::Store(StorageError::Io(error()).into());
            assert_eq!(BootError::Machine(nested).loss(), None);
        }
        let engine = StorageError::from(heed::Error::Mdb(heed::MdbError::ReadersFull));
        assert_eq!(BootError::Storage(engine).loss(), None);
        let mixed = MachineError::OtherCluster { stored: ClusterId(1), asked: ClusterId(2) };
        assert_eq!(BootError::Machine(mixed).loss(), None);
    }

    #[test]
    fn a_directory_that_cannot_be_entered_is_no_loss() {
        let dir = tempfile::tempdir().expect("a directory");
        // Unlike a missing permission, a loop of links also stops root.
        let closed = dir.path().join("closed");
        std::os::unix::fs::symlink(&closed, &closed).expect("a link");
        let paths = DataDirPaths::new(dir.path(), Some(&closed));
        generations::fresh(&Files, &paths.stores).expect("a store");
        for error in [
            crate::check_fresh(&Files, &paths).expect_err("no log"),
            io(&paths.stores)(generations::current(&Files, &closed).expect_err("no name")),
            Storage::open(&closed, StorageOptions::default()).expect_err("no store").into(),
        ] {
            assert_eq!(error.loss(), None, "{error}");
        }
    }
}
