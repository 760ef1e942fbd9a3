//! Keeps the owner of a data directory when a tool runs as root. The server could not open the new
//! files otherwise.

use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use mainstay_store::datadir::DataDirPaths;
use rustix::fs::{CWD, Dir, FileType, Gid, Mode, OFlags, Uid, fchown, fstat, openat};

/// When this is dropped, root's files in a data directory go to the directory's owner.
pub(crate) struct KeepOwner(Option<([PathBuf; 2], Uid, Gid)>);

impl KeepOwner {
    /// Notes the owner. Call it before anything is written.
    pub(crate) fn of(paths: &DataDirPaths) -> Self {
        Self::nearest(paths, &paths.member)
    }

    /// Like [`KeepOwner::of`], but a missing data directory gets the owner of its parent.
    pub(crate) fn or_parent(paths: &DataDirPaths) -> Self {
        Self::nearest(
            paths,
            paths.member.parent().filter(|dir| !dir.exists()).unwrap_or(&paths.member),
        )
    }

    fn nearest(paths: &DataDirPaths, top: &Path) -> Self {
        let owner = top.ancestors().take(2).find_map(|dir| dir.metadata().ok());
        Self(owner.filter(|it| it.uid() != 0 && rustix::process::geteuid().is_root()).map(|it| {
            ([top.to_owned(), paths.log.clone()], Uid::from_raw(it.uid()), Gid::from_raw(it.gid()))
        }))
    }
}

impl Drop for KeepOwner {
    fn drop(&mut self) {
        let Some((dirs, uid, gid)) = &self.0 else { return };
        for dir in dirs {
            if let Err(error) = give(&CWD, dir, *uid, *gid) {
                eprintln!("Warning: some files in {} belong to root: {error}", dir.display());
            }
        }
    }
}

/// Changes the owner of root's files in a tree. NB: The new owner controls that tree, so no link
/// may lead out of it.
fn give(parent: &dyn AsFd, name: &Path, uid: Uid, gid: Gid) -> rustix::io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    // A link cannot be opened, and a running server may have removed the file.
    let Ok(file) = openat(parent, name, flags, Mode::empty()) else { return Ok(()) };
    let stat = fstat(&file)?;
    let is_dir = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
    if stat.st_uid == 0 && (is_dir || stat.st_nlink == 1) {
        fchown(&file, Some(uid), Some(gid))?;
    }
    for entry in is_dir.then(|| Dir::read_from(&file)).transpose()?.into_iter().flatten() {
        if let Ok(name) = entry?.file_name().to_str()
            && !matches!(name, "." | ".." | "lost+found")
        {
            give(&file, Path::new(name), uid, gid)?;
        }
    }
    Ok(())
}
