//! Keeps the owner of a data directory when a program runs as root. The server could not open the
//! new files otherwise.

use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Dir, FileType, Gid, Mode, OFlags, Uid, fchown, fstat, openat};

use super::{DataDirPaths, exchange};

/// A guard that, when dropped, chowns root's files in a data directory to the directory's owner.
pub struct KeepOwner(Option<Handover>);

struct Handover {
    top: PathBuf,
    wal: PathBuf,
    uid: Uid,
    gid: Gid,
}

impl KeepOwner {
    /// Records the data directory's current owner. Call this before writing anything there.
    pub fn of(paths: &DataDirPaths) -> Self {
        Self::nearest(paths, &paths.member)
    }

    /// Like [`KeepOwner::of`], unless others may write to the directory. In a container, root may
    /// then depend on that permission, and would lock itself out.
    pub fn of_private(paths: &DataDirPaths) -> Self {
        let is_private = paths.member.metadata().is_ok_and(|it| it.mode() & 0o022 == 0);
        if is_private { Self::of(paths) } else { Self(None) }
    }

    /// Like [`KeepOwner::of`], but a missing data directory gets the owner of its parent.
    pub fn or_parent(paths: &DataDirPaths) -> Self {
        match paths.member.parent() {
            Some(data_dir) if !data_dir.exists() => Self::nearest(paths, data_dir),
            _ => Self::nearest(paths, &paths.member),
        }
    }

    /// Records the owner of `top`, or of its parent if `top` does not exist. The guard does nothing
    /// unless this process runs as root and that owner is another user.
    fn nearest(paths: &DataDirPaths, top: &Path) -> Self {
        let owner = top.ancestors().take(2).find_map(|dir| dir.metadata().ok());
        let Some(owner) = owner else { return Self(None) };
        if owner.uid() == 0 || !rustix::process::geteuid().is_root() {
            return Self(None);
        }
        Self(Some(Handover {
            top: top.to_owned(),
            wal: paths.log.clone(),
            uid: Uid::from_raw(owner.uid()),
            gid: Gid::from_raw(owner.gid()),
        }))
    }
}

impl Drop for KeepOwner {
    fn drop(&mut self) {
        let Some(Handover { top, wal, uid, gid }) = &self.0 else { return };
        // A `--wal-dir` may be shared with other programs, and must then keep its owner.
        let names = wal.read_dir().into_iter().flatten().flatten().map(|it| it.file_name());
        let (ours, others): (Vec<_>, Vec<_>) = names
            .filter(|name| name != "lost+found")
            .partition(|name| name.to_str().is_some_and(exchange::is_ours_in_wal_dir));
        let mut paths = vec![top.clone()];
        if others.is_empty() {
            paths.push(wal.clone());
        } else if !wal.is_symlink() {
            paths.extend(ours.iter().map(|name| wal.join(name)));
        }
        for dir in &paths {
            if let Err(error) = chown_tree(&CWD, dir, *uid, *gid) {
                eprintln!("Warning: some files in {} belong to root: {error}", dir.display());
            }
        }
    }
}

/// Recursively chowns the files that root owns. NB: Symlinks and files with several hard links are
/// skipped, because the new owner controls the tree and could link to files outside it.
fn chown_tree(parent: &dyn AsFd, name: &Path, uid: Uid, gid: Gid) -> rustix::io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    // Skip what cannot be opened, such as a symlink or a file that a running server has removed.
    let Ok(file) = openat(parent, name, flags, Mode::empty()) else { return Ok(()) };
    let stat = fstat(&file)?;
    let is_dir = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
    if stat.st_uid == 0 && (is_dir || stat.st_nlink == 1) {
        fchown(&file, Some(uid), Some(gid))?;
    }
    if !is_dir {
        return Ok(());
    }
    for entry in Dir::read_from(&file)? {
        if let Ok(name) = entry?.file_name().to_str()
            && !matches!(name, "." | ".." | "lost+found")
        {
            chown_tree(&file, Path::new(name), uid, gid)?;
        }
    }
    Ok(())
}
