//! Notices that the store or the store id of a running member was deleted, moved or replaced. The
//! log checks its own files.
//!
//! NB: A file that is overwritten in place keeps its identity, so this check does not see it.

use std::io::{Error, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_runtime::{Disk, DiskFile, FileId, OpenMode};
use mainstay_storage::generations;

use super::{BootError, DataDirPaths, io};

/// Detects that a running member's files were deleted or replaced, by comparing their ids with
/// those from the previous check.
pub struct Presence {
    disk: Arc<dyn Disk>,
    stores: PathBuf,
    store_id_path: PathBuf,
    seen: Vec<SeenFile>,
    /// The file with the store id. It is held open, because some file systems keep a file's id
    /// stable only while it is open. LMDB holds the store's file open.
    store_id: Option<Box<dyn DiskFile>>,
}

struct SeenFile {
    path: PathBuf,
    id: FileId,
}

impl Presence {
    /// The first check learns the identities of the files.
    pub fn new(disk: Arc<dyn Disk>, paths: &DataDirPaths) -> Self {
        let stores = paths.stores.clone();
        let store_id_path = paths.db();
        Self { disk, stores, store_id_path, seen: Vec::new(), store_id: None }
    }

    /// Checks that the next start would find the files that the member uses.
    pub fn check(&mut self) -> Result<(), BootError> {
        let Ok(current) = generations::peek(&*self.disk, &self.stores) else {
            return self.check_without_current();
        };
        let Some(dir) = &current else { return Err(gone(&self.stores)) };
        let store_id = self.store_id_path.clone();
        if self.store_id.is_none() {
            match self.disk.open(&store_id, OpenMode::Read) {
                Ok(file) => self.store_id = Some(file),
                Err(_) if self.disk.exists(&store_id) => return Ok(()),
                Err(_) => return Err(gone(&store_id)),
            }
        }

        let mut seen = Vec::new();
        for path in [store_id, dir.join("data.mdb")] {
            match self.identify(&path) {
                Ok(Some(id)) => seen.push(SeenFile { path, id }),
                Ok(None) => {}
                Err(error) => {
                    // The member may have switched to another generation meanwhile, and deleted
                    // this one. So fail only if `CURRENT` is unchanged.
                    let now = generations::peek(&*self.disk, &self.stores);
                    let is_same = now.is_ok_and(|now| now == current);
                    return if is_same { Err(error) } else { Ok(()) };
                }
            }
        }
        self.seen = seen;
        Ok(())
    }

    /// Checks the files of the previous check, while the file `CURRENT`, which names the store's
    /// directory, is unreadable. That alone does not prove a loss.
    fn check_without_current(&self) -> Result<(), BootError> {
        let disk = &*self.disk;
        for SeenFile { path, id } in &self.seen {
            if let Err(error) = id.check(disk, path) {
                // The file may be gone because the member has switched to a new store.
                let is_readable_now = generations::peek(disk, &self.stores).is_ok();
                return if is_readable_now { Ok(()) } else { Err(io(path)(error)) };
            }
        }
        Ok(())
    }

    /// Returns the id of the file at `path`, or `None` if the disk cannot tell it now.
    ///
    /// # Errors
    /// If the file is missing, or is not the one that the previous check has seen there.
    fn identify(&self, path: &Path) -> Result<Option<FileId>, BootError> {
        let disk = &*self.disk;
        if let Some(known) = self.seen.iter().find(|it| it.path == path) {
            known.id.check(disk, path).map_err(io(path))?;
            return Ok(Some(known.id));
        }
        match disk.file_id(path) {
            Ok(id) => Ok(Some(id)),
            Err(_) if disk.exists(path) => Ok(None),
            Err(_) => Err(gone(path)),
        }
    }
}

fn gone(path: &Path) -> BootError {
    let text = "its data was deleted or moved while the member was running; \
                put the original back, or restart the member for its repair";
    io(path)(Error::new(ErrorKind::NotFound, text))
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::files::Files;

    use super::*;

    /// Returns the paths of a new directory with a store id.
    fn member(dir: &Path) -> DataDirPaths {
        let paths = DataDirPaths::new(dir, None);
        std::fs::create_dir_all(paths.snap()).expect("created");
        std::fs::write(paths.db(), "id").expect("written");
        paths
    }

    fn switch(stores: &Path) -> PathBuf {
        let dir = generations::fresh(&Files, stores).expect("made");
        std::fs::write(dir.join("data.mdb"), "rows").expect("written");
        generations::switch(&Files, stores, &dir).expect("switched");
        dir
    }

    #[test]
    fn a_damaged_name_of_the_generation_hides_no_loss() {
        let root = tempfile::tempdir().expect("a directory");
        let paths = member(root.path());
        let stores = paths.stores.clone();
        let dir = switch(&stores);
        let mut presence = Presence::new(Files.share(), &paths);
        presence.check().expect("all files are there");
        std::fs::write(stores.join("CURRENT"), "").expect("written");
        std::fs::remove_dir_all(dir).expect("removed");
        presence.check().expect_err("the store is gone");
    }

    #[test]
    fn a_switch_is_accepted_and_a_lost_or_replaced_file_is_not() {
        let data = "store/0000000000000002/data.mdb";
        let cases = [
            ("db", false),
            ("db", true),
            (data, false),
            (data, true),
            ("store/CURRENT", false),
            ("store", false),
        ];
        for (name, is_replaced) in cases {
            let root = tempfile::tempdir().expect("a directory");
            let paths = member(root.path());
            let stores = paths.stores.clone();
            let old = switch(&stores);
            let mut presence = Presence::new(Files.share(), &paths);
            presence.check().expect("all files are there");
            switch(&stores);
            std::fs::remove_dir_all(old).expect("removed");
            presence.check().expect("the member has switched");
            let path = paths.snap().join(name);
            let away = root.path().join("away");
            std::fs::rename(&path, &away).expect("moved");
            if is_replaced {
                std::fs::copy(&away, &path).expect("copied");
            }
            let error = presence.check().expect_err(name).to_string();
            assert!(error.contains("while the member was running"), "{error}");
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_store_id_stays_open_so_that_it_keeps_its_number() {
        let root = tempfile::tempdir().expect("a directory");
        let paths = member(&root.path().canonicalize().expect("a path"));
        let path = paths.db();
        switch(&paths.stores);
        let mut presence = Presence::new(Files.share(), &paths);
        presence.check().expect("all files are there");
        let mut open = std::fs::read_dir("/proc/self/fd").expect("a list").flatten();
        assert!(open.any(|it| it.path().read_link().is_ok_and(|target| target == path)));
    }
}
