//! The events in their order, for unsynced watchers, and the state of a key before an event.
//!
//! The rows are the history. A batch starts at a revision and contains whole revisions. So a
//! watcher that reads one batch after the other sees each revision exactly once.
//!
//! Invariants
//! - A batch contains all events from its start up to but not including `next`. It has at least one
//!   revision, unless there is none left.
//! - Above the compact revision, each revision has rows, and their sub numbers have no gap.
//!   Otherwise, the store is damaged. At the compact revision itself, all rows still exist. Each of
//!   them is either the newest of its key, or a tombstone. Tombstones stay until the next
//!   compaction for this reason.
//! - The compact revision comes from the view of the batch. So a start below it is always rejected,
//!   and a later compaction cannot remove rows while the batch is read. Only
//!   [`Store::retained_history`] reads below it, under a guard.

use std::ops::Bound;

use mainstay_command::{Event, KeyValue, Rejection, RowId};
use mainstay_runtime::buggify;
use mainstay_storage::{Data, Table};
use mainstay_types::Revision;

use super::codec::{self, Body};
use super::hash::head_weight;
use super::read_view::{Copier, Corruption, ReadView, decode_head, decode_row};
use super::store::{Entered, Store};

/// The size limit of one batch. A revision that begins within the limit is included completely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    pub revisions: usize,
    /// After this many bytes of keys and values, the batch ends at the next revision boundary.
    pub bytes: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self { revisions: 1000, bytes: 1 << 20 }
    }
}

/// After this many events, a batch ends at the next revision boundary. The byte limit is not
/// enough, because an event needs much more memory than a short key.
const EVENTS_MAX: usize = 4096;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg(test)]
pub struct HistoryBatch {
    /// The events of each revision. Revisions are complete and ascending.
    pub revisions: Vec<(Revision, Vec<Event>)>,
    /// The start of the next batch.
    pub next: Revision,
    /// The revision of the store when the batch was read. If `next` is higher, there is nothing
    /// left to read.
    pub upto: Revision,
}

impl Store {
    /// Reads the history from a revision on.
    ///
    /// # Errors
    /// [`Rejection::Compacted`] with the compact revision if `from` is below it.
    /// [`Rejection::Damaged`].
    #[cfg(test)]
    pub fn history(&self, from: Revision, budget: Budget) -> Result<HistoryBatch, Rejection> {
        let mut revisions: Vec<(Revision, Vec<Event>)> = Vec::new();
        let mut add = |event: Event| match revisions.last_mut() {
            Some((main, events)) if *main == event.revision() => events.push(event),
            _ => revisions.push((event.revision(), vec![event])),
        };
        let entered = self.enter();
        let next =
            self.read_history(&entered, from, budget, /* is_guarded */ false, &mut add)?;
        Ok(HistoryBatch { revisions, next, upto: entered.revision })
    }

    /// Calls `each` for every event of one batch that starts at `from`, and returns the start of
    /// the next batch. Compacted revisions are readable as long as all their rows exist.
    ///
    /// # Errors
    /// [`Rejection::Compacted`] if those rows are gone, or [`Rejection::Damaged`].
    pub fn retained_history(
        &self,
        from: Revision,
        budget: Budget,
        each: &mut dyn FnMut(Event),
    ) -> Result<Revision, Rejection> {
        let guard = self.guard_history(from);
        let entered = self.enter();
        self.read_history(&entered, from, budget, guard.is_some(), each)
    }

    /// Skips revisions that change no wanted key, without decompressing their values. It begins at
    /// `from`, ends after a few thousand rows, and returns the first revision that is not skipped.
    ///
    /// Returns `None` if it skips nothing, which includes a compacted or damaged history.
    pub fn skip_unwanted(
        &self,
        from: Revision,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Option<Revision> {
        let entered = self.enter();
        let start = from.max(Revision(1));
        if Some(from) < entered.compact {
            return None;
        }
        let solid = entered.compact.unwrap_or_default().max(Revision(1));
        let first = codec::row_key(RowId::new(start, 0));
        let mut last: Option<RowId> = None;
        let mut weight = 0;
        for entry in entered.view.try_scan_heads(Bound::Included(&first), Bound::Unbounded) {
            let (key, stored) = entry.ok()?;
            let id = codec::parse_row_key(&key)?;
            let head = decode_head(id, &stored).ok()?;
            check_place(id, last, start, solid).ok()?;
            last = Some(id);
            let begins_revision = id.sub == 0;
            let has_read_enough = weight >= EVENTS_MAX && begins_revision;
            if has_read_enough || is_wanted(Body::parse(head.row.body)?.key) {
                return (id.main > start).then_some(id.main);
            }
            weight += head_weight(&head);
        }

        // No row was wanted. Skip them all, provided that they reach up to the current revision.
        if last?.main == entered.revision { Some(entered.revision.next()) } else { None }
    }

    /// Calls `each` for every event of one batch. `is_guarded` says that a guard keeps the rows
    /// from `from` on, even compacted ones. Returns the start of the next batch.
    fn read_history(
        &self,
        entered: &Entered<'_>,
        from: Revision,
        budget: Budget,
        is_guarded: bool,
        each: &mut dyn FnMut(Event),
    ) -> Result<Revision, Rejection> {
        let compact = if is_guarded { entered.compact.min(Some(from)) } else { entered.compact };
        if let Some(compact) = compact
            && from < compact
        {
            return Err(Rejection::Compacted(compact));
        }

        let start = from.max(Revision(1));
        if start > entered.revision {
            return Ok(from);
        }
        // Every revision above `solid` must have rows. Revision 1 is the empty store.
        let solid = compact.unwrap_or_default().max(Revision(1));
        read_events(entered, start, solid, budget, each).map_err(|damage| self.damaged(damage))
    }

    /// Returns the state of a key at the revision before an event. Returns `None` if the key did
    /// not exist then, or if that revision is compacted.
    ///
    /// # Errors
    /// [`Rejection::Damaged`].
    pub fn previous(&self, event: &Event) -> Result<Option<KeyValue>, Rejection> {
        if event.is_create() {
            return Ok(None);
        }
        let before = event.revision().prev().unwrap_or_default();
        let entered = self.enter();
        if entered.compact.is_some_and(|compact| before < compact) {
            return Ok(None);
        }
        let read_view = entered.read_view(before);
        previous_in(&read_view, event).map_err(|damage| self.damaged(damage))
    }
}

/// Calls `each` for the events of the whole revisions from `start` on that fit into `budget`.
/// Returns the start of the next batch. Rows may be missing only up to the revision `solid`.
fn read_events(
    entered: &Entered<'_>,
    start: Revision,
    solid: Revision,
    budget: Budget,
    each: &mut dyn FnMut(Event),
) -> Result<Revision, Corruption> {
    let from = codec::row_key(RowId::new(start, 0));
    let rows = entered.view.try_scan(Table::Rows, Bound::Included(&from), Bound::Unbounded);
    let mut copier = Copier::default();
    let mut revisions = 0;
    let mut last: Option<RowId> = None;
    for (events, entry) in rows.enumerate() {
        let (key, stored) = entry?;
        let (id, event) = next_event(&key, stored, &mut copier)?;
        let begins_revision = last.is_none_or(|last| last.main != id.main);
        if begins_revision {
            let revisions_max = buggify!("history_gives_one_revision", 1, budget.revisions);
            let is_full =
                revisions >= revisions_max || events >= EVENTS_MAX || copier.bytes > budget.bytes;
            // The first revision is returned whatever the budget, so that the caller advances.
            if is_full && revisions > 0 {
                assert!(id.main > start, "the next batch would begin at {start} again");
                return Ok(id.main);
            }
            revisions += 1;
        }
        check_place(id, last, start, solid)?;
        last = Some(id);
        each(event);
    }

    let upto = entered.revision;
    if upto > solid && last.map(|last| last.main) != Some(upto) {
        return Err(Corruption::MissingRevision(upto));
    }
    Ok(upto.next())
}

/// Follows the `prev` links from an event to its key's state before the event's revision.
fn previous_in(
    read_view: &ReadView<'_, '_>,
    event: &Event,
) -> Result<Option<KeyValue>, Corruption> {
    let mut prev = event.prev();
    // The event does not create the key, so the key existed before.
    let mut lived = true;
    while let Some(id) = prev {
        let Some(data) = read_view.row_data(id)? else {
            read_view.compacted_away(id, lived)?;
            return Ok(None);
        };
        let row = decode_row(id, data.as_slice())?;
        if id.main == event.revision() {
            // The same transaction wrote the key before. Watchers get the state before the whole
            // transaction.
            prev = row.prev;
            let body = Body::parse(row.body).ok_or(Corruption::Row(id))?;
            lived = row.follows_living(&body);
        } else if row.tombstone {
            return Ok(None);
        } else {
            return Copier::default().key_value(id, data).map(Some);
        }
    }
    Ok(None)
}

/// Decodes a row as an event.
fn next_event(
    key: &[u8],
    stored: Data<'_>,
    copier: &mut Copier,
) -> Result<(RowId, Event), Corruption> {
    let id = codec::parse_row_key(key).ok_or(Corruption::Meta("row key"))?;
    let row = decode_row(id, stored.as_slice())?;
    let prev = row.prev;
    let sub = id.sub;
    let event = if row.tombstone {
        let body = Body::parse(row.body).ok_or(Corruption::Row(id))?;
        Event::Delete { key: copier.keep(body.key), revision: id.main, sub, prev }
    } else {
        Event::Put { kv: copier.key_value(id, stored)?, sub, prev }
    };
    Ok((id, event))
}

/// Checks that no row is missing between `last` and `id`, in a scan that began at `start`. Gaps are
/// allowed only up to `solid`, the compact revision.
pub(super) fn check_place(
    id: RowId,
    last: Option<RowId>,
    start: Revision,
    solid: Revision,
) -> Result<(), Corruption> {
    if id.main <= solid {
        return Ok(());
    }
    let before = last.map_or(start.prev().unwrap_or_default(), |last| last.main).max(solid);
    if before != id.main && before.next() != id.main {
        return Err(Corruption::MissingRevision(before.next()));
    }
    let place = last.filter(|last| last.main == id.main).map_or(0, |last| last.sub + 1);
    if id.sub != place {
        return Err(Corruption::MissingRow(RowId::new(id.main, place)));
    }
    Ok(())
}
