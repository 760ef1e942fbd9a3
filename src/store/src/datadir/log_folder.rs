//! The name of the log's folder, unless `--wal-dir` chooses it.
//!
//! Backup tools and cleaners often exclude folders that are called `log`. But older releases look
//! only there, and a new member cannot know whether its cluster will have to downgrade to such a
//! release. So each log begins in `member/log`. The running member renames it to `member/raft` when
//! the cluster has reached [`SELF_HEALING`](crate::cluster::level::SELF_HEALING), which a new
//! cluster does at once.
//!
//! The old folder then gets a *barrier*: an empty segment of a version that no release reads.
//! An older release refuses the directory without it too, but claims that the log is lost.

use std::io;
use std::path::{Path, PathBuf};

use mainstay_runtime::{Disk, OpenMode};
use mainstay_wal::{self as wal, Wal};

pub(super) const OLD: &str = "log";
pub(super) const NEW: &str = "raft";

/// The name of the dummy segment that keeps older releases from starting. Real segments are
/// numbered from 1.
const BARRIER: &str = "0000000000000000.raft";

/// Returns the folder in `member` that has the log, or should have it.
pub(super) fn find(disk: &dyn Disk, member: &Path) -> PathBuf {
    let (old, new) = (member.join(OLD), member.join(NEW));
    // NB: Treat a failed lookup as "not found". If an I/O error could select the new folder, a log
    // in the old one would seem lost.
    let is_found = |path: &Path| disk.file_id(path).is_ok();
    if is_found(&new) || is_found(&old.join(BARRIER)) { new } else { old }
}

/// Moves the open log from `member/log` to `member/raft`, and leaves a dummy segment that older
/// releases reject. It is idempotent.
///
/// # Errors
/// If the disk returns an error. The log goes on, and the next start finds it under either name.
pub fn rename(disk: &dyn Disk, member: &Path, log: &mut Wal) -> io::Result<()> {
    let old = member.join(OLD);
    log.move_to(&member.join(NEW))?;
    let (barrier, bytes) = (old.join(BARRIER), wal::unreadable_segment());
    let mut found = vec![0; bytes.len()];
    let read = disk.open(&barrier, OpenMode::Read).and_then(|file| file.read_at(&mut found, 0));
    if read.is_ok() && found == bytes {
        return Ok(());
    }
    // NB: The rename must be durable before the old name is used again.
    disk.sync_dir(member)?;
    disk.create_dir_all(&old)?;
    let file = disk.open(&barrier, OpenMode::Create)?;
    file.write_at(&bytes, 0)?;
    file.sync_data()?;
    disk.sync_dir(&old)?;
    disk.sync_dir(member)
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::files::Files;
    use mainstay_wal::{HardState, WalBatch, WalError, WalOptions};

    use super::*;

    #[test]
    fn a_renamed_log_goes_on_and_its_old_folder_asks_for_a_newer_release() {
        let dir = tempfile::tempdir().expect("a directory");
        let (member, options) = (dir.path(), WalOptions { segment_bytes: 512, unsynced: false });
        let old = find(&Files, member);
        let mut log = Wal::create(&Files, &old, options, (1, 2), 3, None).expect("created");
        let job = log.preallocate_job().expect("no file is ready");
        rename(&Files, member, &mut log).expect("renamed");
        rename(&Files, member, &mut log).expect("nothing is left to do");
        job.run().expect("the job follows the log");
        while log.size().0 < 3 {
            let batch = WalBatch { hard_state: Some(HardState::default()), ..WalBatch::default() };
            log.append(batch).and_then(|()| log.sync()).expect("written");
        }
        log.check_files().and_then(|()| log.close()).expect("all files are there");
        assert!(matches!(Wal::open(&Files, &old, options), Err(WalError::Version { .. })));
        Wal::open(&Files, &find(&Files, member), options).expect("opened");
        Files.remove_dir_all(&member.join(NEW)).expect("removed");
        assert_eq!(find(&Files, member), member.join(NEW), "the barrier is not the log");
    }
}
