//! One backup, for a client or for the member's own directory.

use mainstay_errors::ServeError;
use mainstay_runtime::Instant;
use mainstay_store::machine::backup::{Backup, BackupError, Piece};
use mainstay_types::{Origin, Revision};
use tracing::{error, info};

use super::chunked::Chunked;
use super::compaction_backlog::PAUSE_MAX;
use super::local_member::LocalMember;

/// A backup that is being sent. Background threads read the store in chunks, interleaved with other
/// long reads.
///
/// NB: While this value exists, the store keeps rows that compaction would delete. Drop it if the
/// client is too slow.
pub struct BackupStream {
    local: LocalMember,
    backup: Chunked<Backup>,
    revision: Revision,
    began: Instant,
    has_client: bool,
}

impl Drop for BackupStream {
    fn drop(&mut self) {
        let took = self.local.runtime().now() - self.began;
        self.local.metrics().backup.observe(took);
    }
}

impl BackupStream {
    /// Starts a backup. If earlier backups have blocked a physical compaction for too long, first
    /// gives that compaction time to run.
    pub(crate) async fn open(local: LocalMember, of: Origin) -> Result<Self, ServeError> {
        if is_compaction_overdue(&local) {
            info!("a backup waits until compacted rows are deleted");
        }
        while is_compaction_overdue(&local) {
            if local.status().stopped.is_some() {
                return Err(ServeError::Stopped);
            }
            local.runtime().sleep(PAUSE_MAX).await;
        }

        let reader = local.reader().clone();
        let began = local.runtime().now();
        let backup = local.resources().background().chunk(of, move || Backup::new(&reader)).await?;
        let backup = backup.map_err(|why| failed(&local, &why))?;
        let revision = backup.revision();
        let has_client = of != Origin::Internal;
        if has_client {
            info!(revision = revision.0, "sending database snapshot to client");
        }
        let backup = Chunked::new(&local, of, backup);
        Ok(Self { local, backup, revision, began, has_client })
    }

    pub(crate) fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the next part of the backup file, and finally the file's hash.
    ///
    /// # Errors
    /// When the store is damaged, or the member stops.
    pub async fn next(&mut self) -> Result<Piece, ServeError> {
        let piece = self.backup.next(Backup::step).await?;
        let piece = piece.map_err(|why| failed(&self.local, &why))?;
        if self.has_client && matches!(piece, Piece::Hash(_)) {
            self.local.metrics().last_backup.set_seconds(self.local.runtime().wall());
            info!(
                revision = self.revision.0,
                total_bytes = self.file_bytes().unwrap_or_default(),
                took = ?(self.local.runtime().now() - self.began),
                "successfully sent database snapshot to client"
            );
        }
        Ok(piece)
    }

    /// Returns the check that decides when to abort this backup if its client stops reading.
    pub fn stall_check(&self) -> StallCheck {
        StallCheck(self.local.clone())
    }

    /// Returns the version of the cluster, or an empty string if the cluster has not decided on
    /// one.
    pub fn version(&self) -> String {
        let version = self.local.reader().members().backup_version();
        version.map(|version| version.to_string()).unwrap_or_default()
    }

    /// Returns the length of the backup file, excluding the trailing hash. It is `None` at first,
    /// but known by the time `next` returns any bytes.
    pub fn file_bytes(&self) -> Option<u64> {
        self.backup.task().and_then(Backup::file_bytes)
    }
}

/// Detects a backup whose client has stopped reading while the backup blocks a compaction.
pub struct StallCheck(LocalMember);

impl StallCheck {
    /// Completes if the backup must be aborted: `PAUSE_MAX` has passed since this call, and backups
    /// have blocked a compaction for too long. Race a new call against the sending of each message.
    pub async fn must_end(&self) {
        loop {
            self.0.runtime().sleep(PAUSE_MAX).await;
            if is_compaction_overdue(&self.0) {
                return;
            }
        }
    }
}

/// Tells whether backups have blocked the deletion of compacted rows for too long.
fn is_compaction_overdue(local: &LocalMember) -> bool {
    let backlog = local.resources().compaction_backlog();
    backlog.is_overdue(&local.reader().store(), local.runtime().now())
}

/// Converts a backup's failure into the error for the client, and logs it if the store has failed.
fn failed(local: &LocalMember, why: &BackupError) -> ServeError {
    if let BackupError::LongName { .. } = why {
        return ServeError::NoBackup(why.to_string());
    }
    error!(error = %why, "a backup could not read the store");
    local.read_failure()
}
