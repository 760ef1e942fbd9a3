//! Lets several entries share one writer, and so one view and one commit.
//!
//! A commit takes the locks that all readers need. If a reader has a view just then, the commit
//! also starts a new layer of the overlay. With many serving threads, this would happen for most
//! entries, and it would double the time to apply them.
//!
//! So entries that follow each other form a *group*. Each entry has its own revision, outcome and
//! events, and it reads the changes of the earlier ones from the writer's buffer. Readers see the
//! whole group at once.
//!
//! Invariants:
//! - Groups differ between members, so they never affect an outcome, an event or a row.
//! - All entries of a group read and write only single keys. A range would need the counts at each
//!   revision.
//! - Only the last entry creates or deletes keys, or changes their leases. So the counts and the
//!   tables of leases are right for every entry, although they change only with the commit.

use bytes::Bytes;
use mainstay_command::Event;
use mainstay_types::{LogPosition, Revision};

use super::Writer;
use crate::mvcc::read_view::PendingKey;

/// A group accepts no further entry once it has this many entries or rows. Readers wait for the
/// commit, which takes about a microsecond per row.
const GROUP_MAX: usize = 64;

/// Tracks the earlier log entries that share a writer, and so a commit, with the current entry.
pub(super) struct Group {
    /// The position of the group's first log entry.
    pub(super) first: LogPosition,
    /// The revision before the first entry.
    pub(super) base: Revision,
    /// The number of rows that the earlier entries have written.
    pub(super) rows: usize,
    /// The key states from earlier entries that the current entry has overwritten, for
    /// `undo_entry`.
    pub(super) replaced: Vec<(Bytes, PendingKey)>,
    entries: usize,
}

impl Group {
    pub(super) fn new(first: LogPosition, base: Revision) -> Self {
        Self { first, base, rows: 0, replaced: Vec::new(), entries: 0 }
    }
}

impl Writer<'_> {
    /// Ends the current log entry without committing, so that the next entry can share the commit.
    /// The entry must have used only single keys. Returns its events, after which the caller may
    /// [`resume`](Self::resume) or [`finish`](Self::finish).
    ///
    /// Returns `None` if the group is full, or if the entry created or deleted a key or changed a
    /// key's lease. The caller must then call `finish`.
    pub fn pause(&mut self) -> Option<Vec<Event>> {
        let is_update = |event: &Event| matches!(event, Event::Put { .. }) && !event.is_create();
        let has_room = self.group.entries.max(self.pending.rows.len()) < GROUP_MAX;
        let can_share =
            has_room && self.lease_changes.is_empty() && self.events.iter().all(is_update);
        if !can_share {
            return None;
        }
        let at = self.position;
        assert!(self.compaction.is_none(), "{at} cannot be in a group");
        self.check_rows();
        self.base = self.revision();
        self.group.rows = self.pending.rows.len();
        self.group.entries += 1;
        self.group.replaced.clear();
        Some(std::mem::take(&mut self.events))
    }

    /// Begins the next entry after a [`pause`](Self::pause). It may use only single keys.
    pub fn resume(&mut self, position: LogPosition) {
        let last = self.position;
        self.position = position;
        assert!(position.index == last.index.next(), "{position} follows {last} in a group");
        assert!(self.revision() == self.base, "{last} has not ended");
    }

    /// Removes all changes of the current entry.
    pub(super) fn undo_entry(&mut self) {
        self.pending.rows.truncate(self.group.rows);
        self.pending.keys.retain(|_, key| key.state.id.main <= self.base);
        self.pending.keys.extend(self.group.replaced.drain(..));
        self.events.clear();
        self.lease_changes.clear();
        if self.spill.is_some() {
            self.spill = None;
            mainstay_runtime::observe::report(&self.events);
            self.release_view();
        }
    }
}
