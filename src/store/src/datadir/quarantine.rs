//! Keeps the old data after a repair.
//!
//! A repair moves the old files into a folder `quarantine` within their own directory, because the
//! WAL and the store may be on different volumes.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_runtime::Disk;
use mainstay_wal as wal;

use super::DataDirPaths;

/// The name of the folders with the data from before the last repair.
pub const QUARANTINE: &str = "quarantine";

/// The end of the name of a folder in the quarantine whose history the cluster contains.
const CONTAINED: &str = ".contained";

/// Returns the name of a new folder in the quarantine. `is_contained` says whether the cluster has
/// proved that it has the history of the files. Only then may [`release`] delete them.
pub fn tag(random: u64, is_contained: bool) -> String {
    format!("{random:016x}{}", if is_contained { CONTAINED } else { "" })
}

/// Moves the WAL and the store into quarantine, under a [`tag`]. Afterwards, a new member can be
/// created here. The caller must first record a finding that keeps the old member from starting.
pub fn move_member(disk: &dyn Disk, paths: &DataDirPaths, tag: &str) -> io::Result<()> {
    move_files(disk, &paths.log, tag, wal::is_segment)?;
    move_files(disk, &paths.stores, tag, |_| true)
}

/// Moves the entries of `dir` that `is_chosen` accepts into `dir/quarantine/<tag>`.
pub(super) fn move_files(
    disk: &dyn Disk,
    dir: &Path,
    tag: &str,
    is_chosen: impl Fn(&str) -> bool,
) -> io::Result<()> {
    let mut names = if disk.exists(dir) { disk.list(dir)? } else { Vec::new() };
    names.retain(|name| name != QUARANTINE && is_chosen(name));
    if names.is_empty() {
        return Ok(());
    }
    let target = dir.join(QUARANTINE).join(tag);
    disk.create_dir_all(&target)?;
    disk.sync_dir(&dir.join(QUARANTINE))?;
    disk.sync_dir(dir)?;
    for name in names {
        disk.rename(&dir.join(&name), &target.join(&name))?;
    }
    disk.sync_dir(&target)?;
    disk.sync_dir(dir)
}

/// Deletes the quarantined files whose history the cluster contains. Returns the folders that stay,
/// which only an operator may delete.
pub fn release(disk: &dyn Disk, paths: &DataDirPaths) -> io::Result<Vec<PathBuf>> {
    let mut kept = Vec::new();
    for dir in [&paths.log, &paths.stores].map(|dir| dir.join(QUARANTINE)) {
        if !disk.exists(&dir) {
            continue;
        }
        let names = disk.list(&dir)?;
        let (contained, others): (Vec<_>, _) = names.iter().partition(|it| it.ends_with(CONTAINED));
        for name in contained {
            let path = dir.join(name);
            tracing::info!(path = %path.display(), "deleting old files whose data the cluster has");
            disk.remove_dir_all(&path)?;
        }
        if others.is_empty() {
            disk.remove_dir_all(&dir)?;
        }
        kept.extend(others.into_iter().map(|name| dir.join(name)));
    }
    Ok(kept)
}

/// Keeps [`release`] from deleting what is in the quarantine now. A member that needs another
/// repair before it has caught up may follow a cluster that has lost those files' history since.
pub fn revoke_proofs(disk: &dyn Disk, paths: &DataDirPaths) -> io::Result<()> {
    for dir in [&paths.log, &paths.stores].map(|dir| dir.join(QUARANTINE)) {
        if !disk.exists(&dir) {
            continue;
        }
        let names = disk.list(&dir)?;
        for name in &names {
            let Some(kept) = name.strip_suffix(CONTAINED) else { continue };
            disk.rename(&dir.join(name), &dir.join(kept))?;
        }
        disk.sync_dir(&dir)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::mem_disk::MemDisk;

    use super::*;

    #[test]
    fn only_files_with_a_proof_are_deleted() {
        let disk = MemDisk::default();
        let paths = DataDirPaths::new(Path::new("/d"), None);
        let folder = |is_contained| paths.stores.join(QUARANTINE).join(tag(1, is_contained));
        for is_contained in [false, true] {
            disk.put(&folder(is_contained).join("data.mdb"), vec![1]);
        }
        assert_eq!(release(&disk, &paths).expect("deleted"), [folder(false)]);
        assert!(disk.exists(&folder(false).join("data.mdb")) && !disk.exists(&folder(true)));
    }

    #[test]
    fn a_revoked_proof_deletes_nothing() {
        let disk = mainstay_runtime::files::Files;
        let dir = tempfile::tempdir().expect("a folder");
        let paths = DataDirPaths::new(dir.path(), None);
        let folder = |is_contained| paths.stores.join(QUARANTINE).join(tag(1, is_contained));
        disk.create_dir_all(&folder(true)).expect("a quarantine");
        revoke_proofs(&disk, &paths).expect("renamed");
        assert_eq!(release(&disk, &paths).expect("listed"), [folder(false)]);
    }
}
