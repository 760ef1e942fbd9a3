//! One backup for a client.

use mainstay_runtime::Instant;
use mainstay_store::command::Refusal;
use mainstay_store::machine::backup::{Backup, BackupError, Piece};
use mainstay_types::{ConnectionId, Revision};
use tracing::{error, info};

use super::chunked::Sliced;
use super::compaction_backlog::PAUSE_MAX;
use super::local_member::Internals;
use crate::common::error::ServeError;

/// A backup that is being sent. A background thread reads the store. If there are several backups, they take turns
/// on that thread.
///
/// NB: While this value exists, the store keeps rows that compaction would delete. Drop it if the client is too
/// slow.
pub struct BackupStream {
    internals: Internals,
    backup: Sliced<Backup>,
    revision: Revision,
    began: Instant,
}

impl Drop for BackupStream {
    fn drop(&mut self) {
        let took = self.internals.runtime().now() - self.began;
        self.internals.metrics().backup.observe(took);
    }
}

impl BackupStream {
    pub(super) async fn open(internals: Internals, of: ConnectionId) -> Result<Self, ServeError> {
        if is_in_the_way(&internals) {
            info!("a backup waits until compacted rows are deleted");
        }
        while is_in_the_way(&internals) {
            if internals.status().stopped.is_some() {
                return Err(ServeError::Stopped);
            }
            internals.runtime().sleep(PAUSE_MAX).await;
        }
        let (reader, began) = (internals.reader().clone(), internals.runtime().now());
        let backup = internals.slice(of, move || Backup::new(&reader)).await?;
        let backup = backup.map_err(|why| failed(&internals, &why))?;
        let revision = backup.revision();
        info!(revision = revision.0, "sending database snapshot to client");
        let backup = Sliced::new(&internals, of, backup);
        Ok(Self { internals, backup, revision, began })
    }

    /// Returns the next piece. The last piece is the hash.
    ///
    /// # Errors
    /// When the store is damaged, or the member stops.
    pub async fn next(&mut self) -> Result<Piece, ServeError> {
        let piece = self.backup.next(Backup::step).await?;
        let piece = piece.map_err(|why| failed(&self.internals, &why))?;
        if let Piece::Hash(_) = piece {
            self.internals.metrics().last_backup.set_seconds(self.internals.runtime().wall());
            info!(
                revision = self.revision.0,
                total_bytes = self.file_bytes().unwrap_or_default(),
                took = ?(self.internals.runtime().now() - self.began),
                "successfully sent database snapshot to client"
            );
        }
        Ok(piece)
    }

    /// Completes if the client has taken nothing for a while, and the store cannot wait for it any longer. Begin this anew with each
    /// message.
    pub async fn must_end(&self) {
        loop {
            self.internals.runtime().sleep(PAUSE_MAX).await;
            if is_in_the_way(&self.internals) {
                return;
            }
        }
    }

    /// Returns the version of the cluster, or an empty text if the cluster has not decided on one.
    pub fn version(&self) -> String {
        let version = self.internals.reader().members().version();
        version.map(|version| version.to_string()).unwrap_or_default()
    }

    /// Returns the length of the file without its hash. The length is known before the first piece.
    pub fn file_bytes(&self) -> Option<u64> {
        self.backup.task().and_then(Backup::file_bytes)
    }
}

/// Tells whether the deletion of compacted rows has waited for backups too long.
fn is_in_the_way(internals: &Internals) -> bool {
    internals.shared.postponed.is_overdue(&internals.reader().store(), internals.runtime().now())
}

fn failed(internals: &Internals, why: &BackupError) -> ServeError {
    if let BackupError::LongName { .. } = why {
        return ServeError::NoBackup(why.to_string());
    }
    error!(error = %why, "a backup found damage in the store");
    ServeError::Refused(Refusal::Damaged, internals.reader().revision())
}
