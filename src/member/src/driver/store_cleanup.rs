//! Deletes the directory of an old store in small steps.
//!
//! A file system frees the space of a deleted file in one transaction of its journal, and the next
//! sync of the log waits for that. With a store of 1 GB, writes paused for 0.1 s. So the files
//! first become shorter, step by step, with a pause after each step.
//!
//! Invariant: The directory is no longer the current store when its removal begins, and its last
//! reader is done. A reader that still had the file mapped would end the process. After a crash,
//! the next start deletes what is left.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mainstay_runtime::{Disk, Executor, OpenMode, Runtime, Worker, buggify};
use mainstay_storage::Closing;
use tracing::warn;

/// The time between two checks whether the last reader of a store is done.
const CLOSED_POLL: Duration = Duration::from_millis(50);

/// The space that one step frees.
const STEP_BYTES: u64 = 4 << 20;

/// Deletes the directory of a store, once its last reader is done.
///
/// NB: No worker may wait for the last reader, because that reader may be a slow client. The
/// batches of the current store would queue up behind it in memory.
pub(crate) fn remove_when_closed(
    runtime: &Runtime,
    worker: &Worker,
    closing: Option<Closing>,
    dir: PathBuf,
) {
    let clock = runtime.clone();
    let disk = runtime.disk();
    let worker = worker.clone();
    drop(runtime.spawn(Executor::Serve, "remove old store", async move {
        while closing.as_ref().is_some_and(|closing| !closing.is_closed()) {
            clock.sleep(CLOSED_POLL).await;
        }
        loop {
            let disk = disk.clone();
            let dir = dir.clone();
            let began = clock.now();
            match worker.ask(move || remove_a_part(&*disk, &dir)).await {
                Some(Ok(true)) => clock.sleep(clock.now() - began).await,
                // Give up. The next start of this member deletes the directory.
                Some(Err(error)) => {
                    return warn!(%error, "a store that is not in force was not removed");
                }
                Some(Ok(false)) | None => return,
            }
        }
    }));
}

/// Truncates one file in `dir` by `STEP_BYTES`, or deletes `dir` once no file is larger than that.
/// Returns whether another step is needed.
fn remove_a_part(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    let step = buggify!("remove_little", 16 << 10, STEP_BYTES);
    for name in disk.list(dir)? {
        let file = disk.open(&dir.join(name), OpenMode::Write)?;
        let len = file.len()?;
        if len > step {
            file.set_len(len - step)?;
            return Ok(true);
        }
    }
    disk.remove_dir_all(dir)?;
    Ok(false)
}

#[cfg(test)]
mod tests {
    use mainstay_runtime::files::Files;
    use mainstay_runtime::timeout;
    use mainstay_runtime::tokio::{Settings, Tokio};
    use mainstay_storage::{Storage, StorageOptions};

    use super::*;

    #[test]
    fn a_large_file_becomes_shorter_before_it_is_deleted() {
        let disk = Files;
        let all = tempfile::tempdir().expect("a directory");
        let dir = &all.path().join("old");
        disk.create_dir_all(dir).expect("made");
        let file = disk.open(&dir.join("data.mdb"), OpenMode::Create).expect("made");
        file.set_len(2 * STEP_BYTES + 1).expect("extended");
        for left in [STEP_BYTES + 1, 1] {
            assert!(remove_a_part(&disk, dir).expect("shortened"));
            assert_eq!(file.len().expect("a length"), left);
        }
        assert!(!remove_a_part(&disk, dir).expect("deleted"));
        assert!(!disk.exists(dir));
    }

    #[test]
    fn the_worker_stays_free_while_the_old_store_has_a_reader() {
        let all = tempfile::tempdir().expect("a directory");
        let dir = all.path().join("old");
        let old = Storage::create(&dir, StorageOptions::default()).expect("created");
        let test = Tokio::start(Settings::default(), async move |runtime| {
            let reader = old.clone();
            let worker = runtime.worker("store");
            remove_when_closed(&runtime, &worker, Some(old.close()), dir.clone());
            // The task of the removal runs during the first job, so its jobs would come before the
            // second.
            for _ in 0..2 {
                let job = timeout(&runtime, Duration::from_secs(10), worker.ask(|| ())).await;
                assert!(job.is_ok(), "the worker waits for the reader");
            }
            assert!(Storage::exists(&dir), "a store with a reader was deleted");
            drop(reader);
        });
        test.expect("a runtime");
    }
}
