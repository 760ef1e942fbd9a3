//! A volume that can be mounted at a machine's data directory.
//!
//! We mount by renaming. Whichever of the volume and the root disk's own directory is hidden lies
//! beside the machine's root, where no process looks. The machine must run no process while its
//! mounts change.

use std::fs;
use std::path::{Path, PathBuf};

use super::{HostDisk, TRACKED};
use crate::runtime::trace::lock;

const REAL_FILES: &str = "the run's temporary directory is writable";

impl HostDisk {
    /// The usual `--data-dir`.
    pub fn data_dir(&self) -> PathBuf {
        self.root.join("data")
    }

    /// Says where `dir` lies, as in "/data/member on the volume at /data". The text omits the real
    /// root, which differs between runs, and between a member's machine and its duplicate's.
    pub fn place(&self, dir: &Path) -> String {
        let is_on_volume = self.is_mounted() && dir.starts_with(self.data_dir());
        let mount_point = if is_on_volume { "/data" } else { "/" };
        let path = dir.strip_prefix(&self.root).unwrap_or(dir);
        format!("/{} on the volume at {mount_point}", path.display())
    }

    pub fn is_mounted(&self) -> bool {
        lock(&self.state).is_mounted
    }

    /// The directory with the files of the volume if it is not mounted, and otherwise with those of
    /// the root disk that it covers.
    pub fn hidden_dir(&self) -> PathBuf {
        self.root.with_extension("hidden")
    }

    /// Mounts or unmounts the volume, which is empty at first.
    pub fn set_mounted(&self, is_mounted: bool) {
        if self.is_mounted() != is_mounted {
            self.sync_all();
            exchange(&self.data_dir(), &self.hidden_dir());
            lock(&self.state).is_mounted = is_mounted;
        }
    }

    /// Exchanges the volumes of two machines. Both must be mounted.
    pub fn swap_volume(&self, other: &Self) {
        assert!(self.is_mounted() && other.is_mounted());
        self.sync_all();
        other.sync_all();
        exchange(&self.data_dir(), &other.data_dir());
    }

    /// Makes all changes durable and drops the undo log, so that the caller can change the files
    /// directly.
    pub fn sync_all(&self) {
        let mut state = lock(&self.state);
        for id in std::mem::take(&mut state.files).into_keys() {
            lock(&TRACKED).remove(&id);
        }
        state.names.clear();
        let _ = fs::remove_dir_all(self.root.with_extension("trash"));
    }
}

fn exchange(a: &Path, b: &Path) {
    let temporary = a.with_extension("exchanged");
    for dir in [a, b] {
        fs::create_dir_all(dir).expect(REAL_FILES);
    }
    for (from, to) in [(a, &*temporary), (b, a), (&temporary, b)] {
        fs::rename(from, to).expect(REAL_FILES);
    }
}
