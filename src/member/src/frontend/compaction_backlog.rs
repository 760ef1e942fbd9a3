//! Limits how long backups defer the deletion of compacted rows.
//!
//! A compaction does not delete rows while a backup reads the store. A backup that is read too
//! slowly is aborted (`api/src/grpc/send_timeout.rs`), but the next one may begin before that.
//! Without another limit, overlapping backups could block the deletion forever.
//!
//! A deletion that has waited for [`BACKLOG_MAX`] is *overdue*. New backups then wait, and a
//! running one is aborted if its client reads nothing for [`PAUSE_MAX`]. Once the last backup has
//! ended, the deletion gets [`TURN_MAX`] to finish. After that, new backups start anyway, because
//! the deletion may be stuck, for example on a full disk.
//!
//! Left out: snapshots for other members. `driver/snapshots/compaction_pause.rs` has their limits.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use mainstay_runtime::Instant;
use mainstay_store::mvcc::Store;
use mainstay_types::Revision;

/// How long backups may block the deletion of compacted rows before it counts as overdue.
const BACKLOG_MAX: Duration = Duration::from_secs(600);

/// While the deletion of compacted rows is overdue, a backup is aborted if its client reads nothing
/// for this long. This is also the polling interval of backups that wait to start.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(5);

/// How long new backups are held back after the last one has ended, so that an overdue deletion of
/// compacted rows can finish.
const TURN_MAX: Duration = Duration::from_secs(30);

/// Tracks the oldest compaction whose deletion of rows has been blocked by backups.
#[derive(Default)]
pub(crate) struct CompactionBacklog(Mutex<Option<Waiting>>);

#[derive(Clone, Copy)]
struct Waiting {
    compaction: Revision,
    /// When the compaction was first seen to be blocked.
    since: Instant,
    /// When the compaction was last seen to be blocked.
    held_at: Instant,
}

impl CompactionBacklog {
    /// Tells whether the deletion of compacted rows has been blocked for at least `BACKLOG_MAX`.
    pub(super) fn is_overdue(&self, store: &Store, now: Instant) -> bool {
        let newest = store.compact_revision();
        let held = if store.compaction_is_held() { newest } else { None };
        self.update(held, store.finished_compaction(), now)
    }

    /// Updates the state, and tells whether a deletion is overdue. `held` is the newest compact
    /// revision if a reader is blocking the deletion. `done` is the last finished compaction.
    fn update(&self, held: Option<Revision>, done: Option<Revision>, now: Instant) -> bool {
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.take_if(|it| done >= Some(it.compaction));
        if let Some(compaction) = held {
            waiting.get_or_insert(Waiting { compaction, since: now, held_at: now }).held_at = now;
        }
        waiting.take_if(|it| now.saturating_since(it.held_at) >= TURN_MAX);
        waiting.is_some_and(|it| now.saturating_since(it.since) >= BACKLOG_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_is_overdue_until_it_has_had_its_turn() {
        let compaction_backlog = CompactionBacklog::default();
        let is_overdue = |held: Option<i64>, done: Option<i64>, seconds| {
            let now = Instant(Duration::from_secs(seconds));
            compaction_backlog.update(held.map(Revision), done.map(Revision), now)
        };
        assert!(!is_overdue(None, None, 0));
        assert!(!is_overdue(Some(5), None, 1000));
        assert!(!is_overdue(Some(7), None, 1599), "later compactions do not change its time");
        assert!(is_overdue(Some(9), Some(3), 1600));
        assert!(
            is_overdue(None, Some(3), 1629),
            "the last backup has ended, and the deletion goes on"
        );
        assert!(!is_overdue(None, Some(5), 1629), "it is done");

        assert!(!is_overdue(Some(9), Some(5), 2000), "the next one has its own time");
        assert!(is_overdue(Some(9), Some(5), 2600));
        assert!(!is_overdue(None, Some(5), 2630), "it does not get on, although nobody reads");
        assert!(!is_overdue(Some(9), Some(5), 2631));
    }
}
