//! Occupies etcd's paths in a directory of format level 3, as release 0.3.0 does.
//!
//! `member/snap/db` is a directory. So etcd cannot open its database and exits, wherever its
//! `--wal-dir` is. A job that copies the file fails instead of saving old data. Installers find
//! this path and `member/wal`, and conclude that the machine has joined. So the markers are placed
//! only after the log exists.

use mainstay_runtime::{Disk, OpenMode};
use tracing::warn;

use super::{BootError, DataDirPaths};

/// The file in `member/` with which release 0.3.0 has marked an import from etcd.
pub(super) const TAKEN_OVER: &str = "taken-over";

const README: &str = "This member runs Mainstay. This directory keeps etcd from starting \
                      here.\nFor a backup, run `mainstayctl snapshot save FILE`.\n";

/// Tells whether `member/snap/db` is a file, as etcd makes it.
pub(super) fn has_etcd_database(disk: &dyn Disk, paths: &DataDirPaths) -> bool {
    let path = paths.db();
    disk.exists(&path) && disk.list(&path).is_err()
}

/// Creates the directories `member/snap/db` and `member/wal` if they are missing. The first keeps
/// etcd from starting here, and installers look for both. After an import, etcd's database is kept
/// as `db.before-import`.
pub(super) fn place(disk: &dyn Disk, paths: &DataDirPaths) -> Result<(), BootError> {
    let (path, wal) = (paths.db(), paths.member.join("wal"));
    let (snap, readme) = (paths.member.join("snap"), path.join("README"));
    if disk.exists(&readme) && disk.exists(&wal) {
        return Ok(());
    }
    let has_database = has_etcd_database(disk, paths);
    if has_database && !disk.exists(&paths.member.join(TAKEN_OVER)) {
        return Err(BootError::SharedWithEtcd(snap));
    }
    let write = || {
        if has_database {
            disk.rename(&path, &snap.join("db.before-import"))?;
        }
        disk.create_dir_all(&path)?;
        disk.sync_dir(&snap)?;
        disk.create_dir_all(&wal)?;
        disk.sync_dir(&paths.member)?;
        let file = disk.open(&readme, OpenMode::Create)?;
        file.write_at(README.as_bytes(), 0)?;
        file.sync_data()?;
        disk.sync_dir(&path)
    };
    // Only warn, because a member must be able to start on a full disk. The next start tries again.
    if let Err(error) = write() {
        warn!(%error, path = %path.display(), "could not create the directory that keeps etcd \
            from starting here");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::files::Files;

    use super::*;

    #[test]
    fn etcds_database_becomes_a_directory_unless_etcd_has_run_beside_the_member() {
        for (has_database, is_imported) in [(false, false), (true, true), (true, false)] {
            let dir = tempfile::tempdir().expect("a directory");
            let paths = DataDirPaths::new(dir.path(), None);
            let snap = paths.member.join("snap");
            std::fs::create_dir_all(&snap).expect("made");
            if has_database {
                std::fs::write(paths.db(), "etcd").expect("written");
            }
            if is_imported {
                std::fs::write(paths.member.join(TAKEN_OVER), "").expect("written");
            } else if has_database {
                assert!(matches!(place(&Files, &paths), Err(BootError::SharedWithEtcd(_))));
                std::fs::rename(&snap, dir.path().join("away")).expect("moved");
            }
            place(&Files, &paths).expect("placed");
            assert!(paths.db().is_dir() && paths.member.join("wal").is_dir());
            assert_eq!(snap.join("db.before-import").exists(), is_imported);
            let _ = std::fs::remove_file(paths.member.join(TAKEN_OVER));
            assert_eq!(super::super::exchange::belongs_to_etcd(&Files, &paths).ok(), Some(false));
        }
    }
}
