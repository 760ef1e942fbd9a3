//! Compares the rows, the index and the counts with each other. This reveals a stale page, whose
//! checksums are valid.
//!
//! Each step checks one view, and only a position carries over to the next step. So writes,
//! compactions and even a replacement of the store may happen between steps.
//!
//! A row that cannot be read is always [`Corruption::Row`].

use std::ops::Bound;

use bytes::Bytes;
use mainstay_command::RowId;
use mainstay_storage::{Data, Table, View};
use mainstay_types::{LeaseId, Revision};

use super::codec::{self, Body, KeyState};
use super::hash::step_weight;
use super::history::check_place;
use super::index_builder::row_id;
use super::inspect::stored_count;
use super::read_view::{Corruption, decode_row, decode_state, stored_state};
use super::store::{Entered, Store};

/// Verifies about `rows_max` rows after the row `last`, up to the revision `upto`. Returns the
/// `last` for the next call, or `None` when done.
pub(crate) fn rows(
    store: &Store,
    mut last: Option<RowId>,
    upto: Revision,
    rows_max: usize,
) -> Result<Option<RowId>, Corruption> {
    let entered = store.enter();
    assert!(upto <= entered.revision, "{upto} is verified at {}", entered.revision);
    let solid = entered.compact.unwrap_or_default().max(Revision(1));
    let from = codec::row_key(last.unwrap_or_default());
    let to = codec::last_row_key(upto);
    let mut weight = 0;
    for entry in entered.view.try_scan(Table::Rows, Bound::Excluded(&from), Bound::Included(&to)) {
        let (key, stored) = entry.map_err(|_| Corruption::Row(last.unwrap_or_default()))?;
        let id = row_id(&key)?;
        check_row(&entered, id, &stored)?;
        check_place(id, last, Revision(1), solid)?;
        last = Some(id);
        weight += step_weight(&stored);
        if weight >= rows_max {
            return Ok(last);
        }
    }
    if upto > solid && last.map(|last| last.main) != Some(upto) {
        return Err(Corruption::MissingRevision(upto));
    }
    Ok(None)
}

/// Verifies that the newest rows, roughly `rows_max` of them, are reflected in the index.
pub(crate) fn newest_rows(store: &Store, rows_max: usize) -> Result<(), Corruption> {
    let entered = store.enter();
    let mut id = RowId::default();
    let mut seen = 0;
    for entry in entered.view.try_scan_rev(Table::Rows, Bound::Unbounded, Bound::Unbounded) {
        let (key, stored) = entry.map_err(|_| Corruption::Row(id))?;
        id = row_id(&key)?;
        check_row(&entered, id, &stored)?;
        seen += step_weight(&stored);
        if seen >= rows_max {
            break;
        }
    }
    Ok(())
}

/// Verifies that the index entry of the row's key points to this row or a newer one.
fn check_row(entered: &Entered<'_>, id: RowId, stored: &[u8]) -> Result<(), Corruption> {
    let row = decode_row(id, stored)?;
    let body = Body::parse(row.body).ok_or(Corruption::Row(id))?;
    if stored_state(&entered.view, body.key)?.is_none_or(|state| state.id < id) {
        return Err(Corruption::Index(id));
    }
    // The gap check cannot detect rows that are lost from the end of a revision. `prev` could be
    // such a row if its sub-revision is above 0. So look it up, unless it may be compacted.
    if let Some(prev) = row.prev
        && prev.sub > 0
        && Some(prev.main) > entered.compact
    {
        row_of(&entered.view, prev)?;
    }
    Ok(())
}

/// Verifies that about `keys_max` index entries after the key `after` agree with their rows. Calls
/// `leased` for each key that has a lease. Returns the `after` for the next call, or `None` when
/// done.
pub(crate) fn keys(
    store: &Store,
    after: &[u8],
    keys_max: usize,
    mut leased: impl FnMut(&View<'_>, &[u8], LeaseId) -> Result<(), Corruption>,
) -> Result<Option<Bytes>, Corruption> {
    let Entered { view, compact, .. } = store.enter();
    let mut weight = 0;
    for entry in view.try_scan(Table::Keys, Bound::Excluded(after), Bound::Unbounded) {
        let (key, stored) = entry?;
        let KeyState { id, tombstone, create, version, lease, .. } = decode_state(&key, &stored)?;
        // Do not look up the row of a compacted tombstone, because it may be gone. A view can see
        // the LMDB commit that removed the row, and still find the index entry in an older copy of
        // the buffered index changes.
        if tombstone && Some(id.main) <= compact {
            weight += 1;
        } else {
            let stored_row = row_of(&view, id)?;
            let row = decode_row(id, &stored_row)?;
            let body = Body::parse(row.body).ok_or(Corruption::Row(id))?;
            let has_same_fields =
                body.create == create && body.version == version && body.lease == lease;
            let agrees = row.tombstone == tombstone && (tombstone || has_same_fields);
            if key != *body.key || !agrees {
                return Err(Corruption::Index(id));
            }
            weight += step_weight(&stored_row);
        }
        if !tombstone && lease.0 != 0 {
            leased(&view, &key, lease)?;
        }
        if weight >= keys_max {
            return Ok(Some(key.to_bytes()));
        }
    }
    Ok(None)
}

/// Verifies the stored counts of whole buckets against the index, from the key `from` on, for about
/// `keys_max` keys. Returns the start of the next bucket, if there is one.
pub(crate) fn counts(
    store: &Store,
    from: &[u8],
    keys_max: usize,
) -> Result<Option<Bytes>, Corruption> {
    let view = store.storage().view();
    let mut entries_read = 0;
    let mut buckets = view.try_scan(Table::Counts, Bound::Included(from), Bound::Unbounded);
    let mut next = buckets.next().transpose()?;
    while let Some((fence, stored)) = next {
        if entries_read >= keys_max {
            return Ok(Some(fence.to_bytes()));
        }
        next = buckets.next().transpose()?;
        let end = next.as_ref().map_or(Bound::Unbounded, |(end, _)| Bound::Excluded(&end[..]));
        let (_, counted) = stored_count(&fence, &stored)?;
        let mut found = 0;
        for entry in view.try_scan(Table::Keys, Bound::Included(&fence), end) {
            let (key, stored) = entry?;
            found += i64::from(!decode_state(&key, &stored)?.tombstone);
            entries_read += 1;
        }
        if found != i64::from(counted) {
            return Err(Corruption::Live { found, counted: counted.into() });
        }
        // Count the bucket itself too, so that a run of empty buckets also ends the step.
        entries_read += 1;
    }
    Ok(None)
}

/// Returns the lease that the index has for a key, or `None` if the key does not exist.
pub(crate) fn lease_of(view: &View<'_>, key: &[u8]) -> Result<Option<LeaseId>, Corruption> {
    Ok(stored_state(view, key)?.filter(|state| !state.tombstone).map(|state| state.lease))
}

fn row_of<'v>(view: &'v View<'_>, id: RowId) -> Result<Data<'v>, Corruption> {
    let row = view.try_get(Table::Rows, &codec::row_key(id)).map_err(|_| Corruption::Row(id))?;
    row.ok_or(Corruption::MissingRow(id))
}
