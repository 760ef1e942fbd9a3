//! Keeps the old data after a repair.
//!
//! A repair moves the old files into `quarantine/<tag>` within their own directory, because the WAL
//! and the store may be on different volumes. Each such folder is in one of three [`State`]s.
//!
//! A proof that the cluster contains a history does not make the files worthless, because the
//! cluster may have compacted what an operator wants back. They therefore stay until the member
//! has run for [`HOURS_KEPT`], or needs their room. We count hours of running instead of reading
//! the wall clock, which is often wrong just when a machine was rolled back or repaired.
//!
//! Invariant: nothing here deletes a folder without a proof.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use mainstay_runtime::{Disk, OpenMode, Runtime};
use mainstay_types::Revision;
use mainstay_wal as wal;
use tracing::info;

use super::DataDirPaths;

/// The name of the folders with the data from before repairs.
pub const QUARANTINE: &str = "quarantine";

/// The end of the name of a folder whose history the cluster contains. Release 0.4.0 uses the same
/// one, and ignores the rest of the name.
const CONTAINED: &str = ".contained";

/// The file in a [`State::Settled`] folder that has its hours as a decimal number.
const HOURS: &str = "hours";

/// One week.
const HOURS_KEPT: u32 = 7 * 24;

/// The name of a folder, such as `5f0e4c1a9b3d7e26-t1799117000-r42.contained`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tag {
    pub random: u64,
    /// When the files were moved, in seconds since the Unix epoch, or 0 if that is unknown.
    pub time: u64,
    /// The revision of the old store, or 0 if that is unknown.
    pub revision: Revision,
    /// Whether the cluster has proved that it has the history of the files.
    pub is_contained: bool,
}

impl Tag {
    pub fn new(runtime: &Runtime, revision: Revision, is_contained: bool) -> Self {
        let time = runtime.wall().as_secs();
        Self { random: runtime.random_u64(), time, revision, is_contained }
    }

    /// Returns `None` for a name that no member has made. Release 0.4.0 wrote no time and no
    /// revision.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.strip_suffix(CONTAINED).unwrap_or(name).split('-');
        let random = parts.next().filter(|part| part.len() == 16)?;
        let random = u64::from_str_radix(random, 16).ok()?;
        let time = parts.next().unwrap_or("t0").strip_prefix('t')?.parse().ok()?;
        let revision = parts.next().unwrap_or("r0").strip_prefix('r')?.parse().ok()?;
        let is_contained = name.ends_with(CONTAINED);
        Some(Self { random, time, revision: Revision(revision), is_contained })
    }
}

impl fmt::Display for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_contained { CONTAINED } else { "" };
        write!(f, "{:016x}-t{}-r{}{suffix}", self.random, self.time, self.revision.0)
    }
}

/// The old WAL or the old store of one repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folder {
    pub path: PathBuf,
    /// [`Tag::time`], or 0.
    pub time: u64,
    /// [`Tag::revision`], or 0.
    pub revision: Revision,
    pub state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The files may be the only copy of some writes, so only an operator may delete them.
    Unproved,
    /// There is a proof, but the member has not caught up with its cluster since.
    Pending,
    /// There is a proof, and the member has completed the repair and run for `hours` since.
    Settled { hours: u32 },
}

/// Moves the WAL and the store into quarantine. Afterwards, a new member can be created here. The
/// caller must first record a finding that keeps the old member from starting.
pub fn move_member(disk: &dyn Disk, paths: &DataDirPaths, tag: Tag) -> io::Result<()> {
    move_files(disk, &paths.log, tag, wal::is_segment)?;
    move_files(disk, &paths.stores, tag, |_| true)
}

/// Moves the entries of `dir` that `is_chosen` accepts into `dir/quarantine/<tag>`.
pub(super) fn move_files(
    disk: &dyn Disk,
    dir: &Path,
    tag: Tag,
    is_chosen: impl Fn(&str) -> bool,
) -> io::Result<()> {
    let mut names = if disk.exists(dir) { disk.list(dir)? } else { Vec::new() };
    names.retain(|name| name != QUARANTINE && is_chosen(name));
    if names.is_empty() {
        return Ok(());
    }
    let target = dir.join(QUARANTINE).join(tag.to_string());
    disk.create_dir_all(&target)?;
    disk.sync_dir(&dir.join(QUARANTINE))?;
    disk.sync_dir(dir)?;
    for name in names {
        disk.rename(&dir.join(&name), &target.join(&name))?;
    }
    disk.sync_dir(&target)?;
    disk.sync_dir(dir)
}

/// Returns all folders, oldest first. The store of a repair comes before its WAL.
pub fn list(disk: &dyn Disk, paths: &DataDirPaths) -> io::Result<Vec<Folder>> {
    let mut folders = Vec::new();
    for dir in [&paths.stores, &paths.log].map(|dir| dir.join(QUARANTINE)) {
        if disk.exists(&dir) {
            folders.extend(disk.list(&dir)?.iter().map(|name| describe(disk, &dir, name)));
        }
    }
    folders.sort_by_key(|folder| folder.time);
    Ok(folders)
}

fn describe(disk: &dyn Disk, dir: &Path, name: &str) -> Folder {
    let path = dir.join(name);
    let Some(tag) = Tag::parse(name) else {
        return Folder { path, time: 0, revision: Revision(0), state: State::Unproved };
    };
    let state = if !tag.is_contained {
        State::Unproved
    } else if disk.exists(&path.join(HOURS)) {
        State::Settled { hours: read_hours(disk, &path).unwrap_or(0) }
    } else {
        State::Pending
    };
    Folder { path, time: tag.time, revision: tag.revision, state }
}

fn read_hours(disk: &dyn Disk, folder: &Path) -> Option<u32> {
    let mut text = [0; 16];
    let file = disk.open(&folder.join(HOURS), OpenMode::Read).ok()?;
    let len = file.read_at(&mut text, 0).ok()?;
    str::from_utf8(&text[..len]).ok()?.trim().parse().ok()
}

/// Settles the pending folders, adds `hours` to the settled ones, and deletes those whose time is
/// up. Call it only after the member has caught up.
pub fn age(disk: &dyn Disk, paths: &DataDirPaths, hours: u32) -> io::Result<()> {
    for folder in list(disk, paths)? {
        let total = match folder.state {
            State::Unproved => continue,
            State::Pending => 0,
            State::Settled { hours: before } => before.saturating_add(hours),
        };
        if total >= HOURS_KEPT {
            delete(disk, &folder, "they were kept for a week")?;
        } else if folder.state != (State::Settled { hours: total }) {
            match write_hours(disk, &folder.path, total) {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    delete(disk, &folder, "the disk is full")?;
                }
                written => written?,
            }
        }
    }
    Ok(())
}

fn write_hours(disk: &dyn Disk, folder: &Path, hours: u32) -> io::Result<()> {
    let file = disk.open(&folder.join(HOURS), OpenMode::Create)?;
    file.write_at(format!("{hours}\n").as_bytes(), 0)?;
    file.sync_data()?;
    disk.sync_dir(folder)
}

/// Deletes settled folders until `bytes` are free on the disk of `dir`, or none is left there.
/// Returns the free bytes.
///
/// # Errors
/// Only if the free space is unknown. A folder that cannot be deleted just gives no room, and
/// [`age`] reports it when its time is up.
pub fn make_room(disk: &dyn Disk, paths: &DataDirPaths, dir: &Path, bytes: u64) -> io::Result<u64> {
    let mut free = disk.free_bytes(dir)?;
    if free >= bytes {
        return Ok(free);
    }
    let device = |path: &Path| disk.file_id(path).ok().map(|id| id.device);
    for folder in list(disk, paths).unwrap_or_default() {
        let is_settled = matches!(folder.state, State::Settled { .. });
        if free < bytes && is_settled && device(&folder.path) == device(dir) {
            let _ = delete(disk, &folder, "their room is needed");
            free = disk.free_bytes(dir)?;
        }
    }
    Ok(free)
}

fn delete(disk: &dyn Disk, folder: &Folder, reason: &str) -> io::Result<()> {
    disk.remove_dir_all(&folder.path)?;
    info!(path = %folder.path.display(), reason, "deleted old files whose history the cluster has");
    Ok(())
}

/// Makes all folders [`State::Unproved`]. A proof only says that the member's current history
/// contains a folder's, so call this before the member continues with a state that may lack its
/// current history.
pub fn revoke_proofs(disk: &dyn Disk, paths: &DataDirPaths) -> io::Result<()> {
    let mut folders = list(disk, paths)?;
    folders.retain(|folder| folder.state != State::Unproved);
    folders.iter().try_for_each(|folder| revoke(disk, folder))
}

/// Revokes the proofs of repairs that were not completed. A member that needs another repair before
/// it has caught up may follow a cluster that has lost those files' history since.
pub fn revoke_pending_proofs(disk: &dyn Disk, paths: &DataDirPaths) -> io::Result<()> {
    let mut folders = list(disk, paths)?;
    folders.retain(|folder| folder.state == State::Pending);
    folders.iter().try_for_each(|folder| revoke(disk, folder))
}

fn revoke(disk: &dyn Disk, folder: &Folder) -> io::Result<()> {
    // `CONTAINED` is the extension of the name.
    disk.rename(&folder.path, &folder.path.with_extension(""))?;
    disk.sync_dir(folder.path.parent().expect("it is in the quarantine"))
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::files::Files;
    use tempfile::TempDir;

    use super::*;

    const UNPROVED: &str = "0000000000000001-t100-r7";
    const PROVED: &str = "0000000000000002-t200-r8.contained";
    const PROVED_BY_0_4_0: &str = "0000000000000003.contained";

    struct Directory {
        paths: DataDirPaths,
        _root: TempDir,
    }

    impl Directory {
        fn with(names: &[&str]) -> Self {
            let root = tempfile::tempdir().expect("a folder");
            let directory = Self { paths: DataDirPaths::new(root.path(), None), _root: root };
            names.iter().for_each(|name| directory.add(name));
            directory
        }

        fn add(&self, name: &str) {
            Files.create_dir_all(&self.paths.stores.join(QUARANTINE).join(name)).expect("made");
        }

        fn age(&self, hours: u32) {
            age(&Files, &self.paths, hours).expect("aged");
        }

        fn states(&self) -> Vec<State> {
            list(&Files, &self.paths).expect("listed").iter().map(|it| it.state).collect()
        }
    }

    #[test]
    fn a_name_has_the_time_and_the_revision() {
        let tag = Tag { random: 2, time: 200, revision: Revision(8), is_contained: true };
        assert_eq!(tag.to_string(), PROVED);
        assert_eq!(Tag::parse(PROVED), Some(tag));
        let old = Tag { random: 3, time: 0, revision: Revision(0), is_contained: true };
        assert_eq!(Tag::parse(PROVED_BY_0_4_0), Some(old));
        assert_eq!(Tag::parse("my copy.contained"), None);
    }

    #[test]
    fn only_files_with_a_proof_are_deleted_after_a_week() {
        let directory = Directory::with(&[UNPROVED, PROVED, PROVED_BY_0_4_0]);
        directory.age(0);
        directory.age(HOURS_KEPT - 1);
        let settled = State::Settled { hours: HOURS_KEPT - 1 };
        assert_eq!(directory.states(), [settled, State::Unproved, settled]);
        directory.age(1);
        assert_eq!(directory.states(), [State::Unproved]);
    }

    #[test]
    fn only_completed_repairs_give_room() {
        let directory = Directory::with(&[UNPROVED, PROVED_BY_0_4_0]);
        let paths = &directory.paths;
        directory.age(0);
        directory.add(PROVED);
        make_room(&Files, paths, &paths.stores, 1).expect("measured");
        assert_eq!(directory.states().len(), 3);
        make_room(&Files, paths, &paths.stores, u64::MAX).expect("measured");
        assert_eq!(directory.states(), [State::Unproved, State::Pending]);
    }

    #[test]
    fn a_revoked_proof_deletes_nothing() {
        let directory = Directory::with(&[PROVED_BY_0_4_0]);
        directory.age(0);
        directory.add(PROVED);
        revoke_pending_proofs(&Files, &directory.paths).expect("renamed");
        assert_eq!(directory.states(), [State::Settled { hours: 0 }, State::Unproved]);
        revoke_proofs(&Files, &directory.paths).expect("renamed");
        directory.age(HOURS_KEPT);
        assert_eq!(directory.states(), [State::Unproved; 2]);
    }
}
