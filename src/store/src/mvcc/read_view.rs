//! Reads the keys as they were at one revision, within one view.
//!
//! A [`ReadView`] combines a view, the uncommitted writes of a transaction, and a revision. `Keys`
//! has the newest row of each key. If that row is newer than the read view's revision, the key's
//! chain leads to the row that was the newest at that revision.
//!
//! Invariants
//! - The revision of a read view is at or above the compact revision that was published when the
//!   view was taken. So all rows above the revision exist. If the newest row at the revision is
//!   missing, compaction removed it as a tombstone, so the key did not exist then.
//! - A row with a wrong checksum is [`Corruption`], and so is a missing row that compaction cannot
//!   have removed. No result rests on either. Unverified rows only guide the search for an old row.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::{Bytes, BytesMut};
use mainstay_command::{KeyRange, KeyValue, RangeEnd, RowId};
use mainstay_storage::{Damage, Data, Detail, Table, View, is_crossed};
use mainstay_types::{LeaseId, Revision};

use super::codec::{self, Body, Head, KeyState, Row};
use super::count_check::{Audit, CountCheck};
use super::counts::Delta;

/// A stored row, key or count is wrong. The peers of this member have the correct data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Corruption {
    /// A row has a wrong checksum or encoding.
    #[error("row {0} of the store is damaged")]
    Row(RowId),
    /// A row is missing, and compaction cannot have removed it.
    #[error("row {0} of the store is missing")]
    MissingRow(RowId),
    /// A link on the way from a row to the older rows of its key is wrong.
    #[error("a link between row {0} of the store and its older versions is damaged")]
    Links(RowId),
    /// A revision has no rows.
    #[error("the store has no row for revision {0}")]
    MissingRevision(Revision),
    /// The newest state of a key has a wrong checksum or encoding.
    #[error("the store's entry for key {0:?} is damaged")]
    Key(Bytes),
    /// The index and the rows disagree about a key, although both have valid checksums.
    #[error("the store's index does not fit row {0}")]
    Index(RowId),
    /// The newest row of a key is not older than the row that is about to be written.
    #[error("key {key:?} has row {row}, but the next row is {next}")]
    RowTooNew {
        key: Bytes,
        /// Its newest row.
        row: RowId,
        /// The row that is about to be written.
        next: RowId,
    },
    /// A count has a wrong checksum, or it does not fit the keys.
    #[error("the store's key count at {0:?} is damaged")]
    Count(Bytes),
    /// Keys are missing, or there are keys that were never written.
    #[error("the store has {found} existing keys, but its counts say {counted}")]
    Live {
        /// The number of keys that were found.
        found: i64,
        /// The expected number of keys.
        counted: u64,
    },
    /// A record in `Meta`, or other store-wide data, is damaged.
    #[error("the store's {0} is damaged")]
    Meta(&'static str),
    /// A lease's list of keys disagrees with the lease ids that are stored with the keys.
    #[error("the store's list of the keys of lease {0} is wrong")]
    LeaseKeys(LeaseId),
    #[error(transparent)]
    Storage(#[from] Damage),
}

impl From<Corruption> for Damage {
    fn from(corruption: Corruption) -> Self {
        match corruption {
            Corruption::Storage(damage) => damage,
            other => Self::new(other),
        }
    }
}

/// The uncommitted writes of a transaction.
#[derive(Debug, Default)]
pub(super) struct Pending {
    /// The new states by key.
    pub keys: BTreeMap<Bytes, PendingKey>,
    /// The new rows by sub-revision.
    pub rows: Vec<(RowId, Bytes)>,
    /// Caches the last key that was looked up in the view, with its state. Most transactions
    /// compare a key and then write it.
    last_read: RefCell<Option<LastRead>>,
}

#[derive(Debug)]
struct LastRead {
    key: Vec<u8>,
    state: Option<KeyState>,
}

impl Pending {
    /// Returns the number of created keys minus the number of deleted ones.
    pub(super) fn gained_keys(&self) -> i64 {
        self.keys.values().filter_map(PendingKey::delta).map(|delta| i64::from(delta.live)).sum()
    }
}

/// A key that the transaction has written.
#[derive(Clone, Debug)]
pub(super) struct PendingKey {
    /// The new state.
    pub state: KeyState,
    /// The state before the transaction.
    pub before: Before,
}

/// The state of a key before a transaction: not in the index, a tombstone, or live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Before {
    Nothing,
    Dead,
    Alive,
}

impl PendingKey {
    /// Returns how this write changes the numbers of live keys and tombstones, or `None` if it
    /// changes neither.
    pub(super) fn delta(&self) -> Option<Delta> {
        match (self.before, self.state.tombstone) {
            (Before::Nothing, false) => Some(Delta { live: 1, dead: 0 }),
            (Before::Nothing, true) => Some(Delta { live: 0, dead: 1 }),
            (Before::Dead, false) => Some(Delta { live: 1, dead: -1 }),
            (Before::Alive, true) => Some(Delta { live: -1, dead: 1 }),
            (Before::Dead, true) | (Before::Alive, false) => None,
        }
    }
}

/// The value of [`ReadView::rows`] that makes all sub-revisions visible.
pub(super) const ALL_ROWS: u32 = u32::MAX;

/// The keys at one revision.
pub(super) struct ReadView<'v, 's> {
    pub view: &'v View<'s>,
    pub pending: Option<&'v Pending>,
    pub at: Revision,
    /// Only the sub-revisions of `at` below this number are visible. This hides a transaction's
    /// later writes from its earlier reads.
    pub rows: u32,
    /// The compact revision when the view was taken.
    pub compact: Option<Revision>,
    /// The expected key counts per bucket. If set, walks check them to detect lost keys.
    pub count_check: Option<&'v CountCheck>,
}

/// A key that exists at the read view's revision.
#[derive(Debug)]
pub(super) struct Found<'v> {
    pub id: RowId,
    pub create: Revision,
    pub version: i64,
    /// The key's lease at the read view's revision, or 0 for none.
    pub lease: LeaseId,
    /// The stored row, if the lookup has already loaded it.
    row: Option<Data<'v>>,
}

/// The last row of a key that is visible at the read view's revision. Compaction may have removed
/// it if it is a tombstone.
struct LastVisible {
    id: RowId,
    /// Whether it holds a value, according to the key's next row.
    held_value: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flow {
    Go,
    Stop,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Up,
    Down,
}

/// Why [`ReadView::walk_living`] has ended.
enum WalkEnd {
    EndOfRange,
    StoppedByVisitor,
    KeyLimit { last_key: Bytes },
}

impl<'v> Found<'v> {
    /// Creates a `Found` from an index entry, without loading the row.
    pub(super) fn in_index(id: RowId, create: Revision, version: i64, lease: LeaseId) -> Self {
        Self { id, create, version, lease, row: None }
    }
}

impl<'v> ReadView<'v, '_> {
    /// Returns the newest state of a key, which may be newer than the read view's revision.
    pub(super) fn state(&self, key: &[u8]) -> Result<Option<KeyState>, Corruption> {
        let Some(pending) = self.pending else { return stored_state(self.view, key) };
        if let Some(found) = pending.keys.get(key) {
            return Ok(Some(found.state.clone()));
        }
        let mut last_read = pending.last_read.borrow_mut();
        if let Some(last) = &*last_read
            && last.key == key
        {
            return Ok(last.state.clone());
        }
        let state = stored_state(self.view, key)?;
        *last_read = Some(LastRead { key: key.to_vec(), state: state.clone() });
        Ok(state)
    }

    /// Returns the first row that is too new to be visible.
    fn end(&self) -> RowId {
        RowId::new(self.at, self.rows)
    }

    /// Returns a key if it exists at the read view's revision.
    pub(super) fn find(&self, key: &[u8]) -> Result<Option<Found<'v>>, Corruption> {
        match self.state(key)? {
            None => Ok(None),
            Some(state) => self.resolve(key, &state),
        }
    }

    /// Follows a key's history back from its newest `state` to the read view's revision. Returns
    /// `None` if the key did not exist then.
    fn resolve(&self, key: &[u8], state: &KeyState) -> Result<Option<Found<'v>>, Corruption> {
        if state.id < self.end() {
            let KeyState { id, create, version, lease, .. } = *state;
            return Ok((!state.tombstone).then(|| Found::in_index(id, create, version, lease)));
        }

        let Some(LastVisible { id, held_value }) = self.last_visible(key, state)? else {
            return Ok(None);
        };
        let Some(data) = self.stored_row(id, Detail::Head)? else {
            self.compacted_away(id, held_value)?;
            return Ok(None);
        };
        let Head { row, omitted, .. } = decode_head(id, &data)?;
        if row.tombstone {
            return Ok(None);
        }
        let body = Body::parse(row.body).ok_or(Corruption::Row(id))?;
        let Body { create, version, lease, .. } = body;
        let is_whole = omitted == 0;
        Ok(Some(Found { id, create, version, lease, row: is_whole.then_some(data) }))
    }

    /// For a key whose newest row is too new, finds its last visible row without reading that row.
    fn last_visible(
        &self,
        key: &[u8],
        state: &KeyState,
    ) -> Result<Option<LastVisible>, Corruption> {
        // The key was created later, and has no row from before that.
        if state.create > self.at && state.chain.depth + 1 == state.version.cast_unsigned() {
            return Ok(None);
        }

        // The search verifies nothing. But only one row of the key is too new while its predecessor
        // is not, so it is enough to verify that we have arrived there.
        let here = self.oldest_too_new(state)?;
        let data = self.stored_row(here, Detail::Head)?.ok_or(Corruption::MissingRow(here))?;
        let row = decode_head(here, &data)?.row;
        let is_oldest = row.prev.is_none_or(|prev| prev < self.end());
        let body = Body::parse(row.body).ok_or(Corruption::Links(state.id))?;
        let has_arrived = is_oldest && body.key == key;
        if !has_arrived {
            return Err(Corruption::Links(state.id));
        }
        let held_value = row.follows_living(&body);
        Ok(row.prev.map(|id| LastVisible { id, held_value }))
    }

    /// Searches the skip list of a key for its oldest row that is too new to be visible. It checks
    /// no checksum.
    fn oldest_too_new(&self, state: &KeyState) -> Result<RowId, Corruption> {
        // Always take the longest link that still lands on a row that is too new. The longest links
        // come last in `anchors`, hence `rev`.
        let is_too_new = |id: &&RowId| **id >= self.end();
        let longest = state.chain.anchors.iter().rev().find(is_too_new);
        let mut here = longest.copied().unwrap_or(state.id);
        loop {
            let front =
                self.stored_row(here, Detail::Front)?.ok_or(Corruption::MissingRow(here))?;
            let row = Head::decode_unchecked(&front).ok_or(Corruption::Row(here))?.row;
            match row.chain.anchors.iter().rev().chain(&row.prev).find(is_too_new) {
                Some(next) if *next < here => here = *next,
                _ => return Ok(here),
            }
        }
    }

    /// Decides whether it is legitimate that the row `id`, which a read needs, is missing. That is
    /// so only for a tombstone that compaction has removed. Anything else is corruption.
    ///
    /// `held_value` is true if the key's next row shows that the missing row held a value.
    pub(super) fn compacted_away(&self, id: RowId, held_value: bool) -> Result<(), Corruption> {
        match self.compact {
            Some(compact) if id.main <= compact && !held_value => Ok(()),
            _ => Err(Corruption::MissingRow(id)),
        }
    }

    pub(super) fn row_data(&self, id: RowId) -> Result<Option<Data<'v>>, Corruption> {
        self.stored_row(id, Detail::Whole)
    }

    fn stored_row(&self, id: RowId, detail: Detail) -> Result<Option<Data<'v>>, Corruption> {
        if let Some(pending) = self.pending
            && let Ok(at) = pending.rows.binary_search_by_key(&id, |(id, _)| *id)
        {
            let (_, row) = &pending.rows[at];
            return Ok(Some(Data::Shared(row)));
        }
        Ok(self.view.try_get_row(&codec::row_key(id), detail)?)
    }

    /// Reads the key-value pair of a found key.
    pub(super) fn key_value(
        &self,
        found: &Found<'v>,
        copier: &mut Copier,
    ) -> Result<KeyValue, Corruption> {
        copier.key_value(found.id, self.row_of(found)?)
    }

    fn row_of(&self, found: &Found<'v>) -> Result<Data<'v>, Corruption> {
        match &found.row {
            Some(row) => Ok(row.clone()),
            None => self.row_data(found.id)?.ok_or(Corruption::MissingRow(found.id)),
        }
    }

    /// Passes the value of a found key to `read`, without a copy.
    pub(super) fn with_value<R>(
        &self,
        found: &Found<'v>,
        read: impl FnOnce(&[u8]) -> R,
    ) -> Result<R, Corruption> {
        let data = self.row_of(found)?;
        let row = decode_row(found.id, &data)?;
        Ok(read(Body::parse(row.body).ok_or(Corruption::Row(found.id))?.value))
    }

    /// Walks the entries of `Keys` between two bounds, including the transaction's own writes. It
    /// also visits keys that do not exist at the read view's revision.
    pub(super) fn walk(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        direction: Direction,
        mut visit: impl FnMut(&[u8], KeyState) -> Result<Flow, Corruption>,
    ) -> Result<(), Corruption> {
        if is_crossed(from, to) {
            return Ok(());
        }
        let mut stored = match direction {
            Direction::Up => self.view.try_scan(Table::Keys, from, to),
            Direction::Down => self.view.try_scan_rev(Table::Keys, from, to),
        };
        let mut written = self
            .pending
            .filter(|pending| !pending.keys.is_empty())
            .map(|pending| pending.keys.range::<[u8], _>((from, to)));
        let mut next_written = || match (&mut written, direction) {
            (None, _) => None,
            (Some(range), Direction::Up) => range.next(),
            (Some(range), Direction::Down) => range.next_back(),
        };
        let comes_before =
            |a: &[u8], b: &[u8]| if direction == Direction::Up { a < b } else { a > b };

        // Merge the two sorted sequences. A pending write overrides the stored entry of its key.
        let mut upcoming_write = next_written();
        for entry in &mut stored {
            let (key, value) = entry?;
            let key = key.as_slice();
            let mut is_overridden = false;
            while let Some((written_key, pending)) = upcoming_write
                && !comes_before(key, written_key)
            {
                is_overridden |= key == written_key;
                let flow = visit(written_key, pending.state.clone())?;
                if flow == Flow::Stop {
                    return Ok(());
                }
                upcoming_write = next_written();
            }
            if is_overridden {
                continue;
            }
            let flow = visit(key, decode_state(key, value.as_slice())?)?;
            if flow == Flow::Stop {
                return Ok(());
            }
        }
        while let Some((written_key, pending)) = upcoming_write {
            let flow = visit(written_key, pending.state.clone())?;
            if flow == Flow::Stop {
                return Ok(());
            }
            upcoming_write = next_written();
        }
        Ok(())
    }

    /// Visits the keys of a range that exist at the read view's revision. It scans at most
    /// `keys_max` index entries, including those of keys that do not exist. If it reaches that
    /// limit, it returns the last scanned key, to be passed as `after` next time.
    pub(super) fn walk_living(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
        direction: Direction,
        keys_max: usize,
        mut visit: impl FnMut(&[u8], Found<'v>) -> Result<Flow, Corruption>,
    ) -> Result<Option<Bytes>, Corruption> {
        if let KeyRange::One(key) = range {
            // If `after` is set, an earlier call has already visited the only key.
            if after.is_none()
                && let Some(found) = self.find(key)?
            {
                visit(key, found)?;
            }
            return Ok(None);
        }
        let (from, to) = bounds_after(range, after, direction);
        if is_crossed(from, to) {
            return Ok(None);
        }
        let mut audit = Audit::new(self.count_check, direction);
        let mut scanned = 0;
        let mut end = WalkEnd::EndOfRange;
        self.walk(from, to, direction, |key, state| {
            audit.see(key, !state.tombstone)?;
            let flow = match self.resolve(key, &state)? {
                Some(found) => visit(key, found)?,
                None => Flow::Go,
            };
            if flow == Flow::Stop {
                end = WalkEnd::StoppedByVisitor;
                return Ok(Flow::Stop);
            }
            scanned += 1;
            if scanned == keys_max {
                end = WalkEnd::KeyLimit { last_key: Bytes::copy_from_slice(key) };
                return Ok(Flow::Stop);
            }
            Ok(Flow::Go)
        })?;

        match end {
            WalkEnd::EndOfRange => {
                audit.end()?;
                Ok(None)
            }
            WalkEnd::StoppedByVisitor => Ok(None),
            WalkEnd::KeyLimit { last_key } => Ok(Some(last_key)),
        }
    }

    /// Counts the existing keys of a range with a walk.
    pub(super) fn count(&self, range: &KeyRange) -> Result<u64, Corruption> {
        let (from, to) = range.bounds();
        let mut count = 0;
        let mut audit = Audit::new(self.count_check, Direction::Up);
        self.walk(from, to, Direction::Up, |key, state| {
            audit.see(key, !state.tombstone)?;
            // Updates do not matter, so a key that has existed throughout needs no row.
            let is_older = !state.tombstone && RowId::new(state.create, ALL_ROWS) <= self.end();
            let exists = if is_older || state.id < self.end() {
                !state.tombstone
            } else {
                self.last_visible(key, &state)?.is_some_and(|row| row.held_value)
            };
            count += u64::from(exists);
            Ok(Flow::Go)
        })?;
        audit.end()?;
        Ok(count)
    }
}

/// Copies keys and values out of LMDB's map, with one allocation for many of them. Bytes from the
/// memtables are shared instead.
#[derive(Clone, Debug, Default)]
pub(super) struct Copier {
    buf: BytesMut,
    /// The total bytes returned so far, copied or shared. Callers use it to limit a batch.
    pub bytes: usize,
}

impl Copier {
    const CHUNK: usize = 32 << 10;

    pub(super) fn keep(&mut self, bytes: &[u8]) -> Bytes {
        self.bytes += bytes.len();
        if self.buf.capacity() < bytes.len() {
            // A single lookup allocates only what it needs. A long list allocates larger and larger
            // blocks.
            self.buf.reserve(bytes.len().max(self.bytes.min(Self::CHUNK)));
        }
        self.buf.extend_from_slice(bytes);
        self.buf.split().freeze()
    }

    /// Makes the key-value pair of a stored row.
    pub(super) fn key_value(&mut self, id: RowId, data: Data<'_>) -> Result<KeyValue, Corruption> {
        let row = decode_row(id, data.as_slice())?;
        let body = match &data {
            &Data::Shared(stored) | Data::Owned(stored) => {
                self.bytes += row.body.len();
                stored.slice(row.body_at..)
            }
            _ => self.keep(row.body),
        };
        let parsed = Body::parse(&body).ok_or(Corruption::Row(id))?;
        Ok(parsed.to_key_value(&body))
    }
}

/// Detects missing rows during a scan in revision order. Above the compact revision, both revisions
/// and sub-revisions must be consecutive. Rows that are missing at the end of a revision leave no
/// gap, so this check cannot find them.
#[derive(Clone, Copy, Debug)]
pub struct GapCheck {
    /// Up to this revision, rows may be missing.
    solid: Revision,
    last: Option<RowId>,
}

impl GapCheck {
    /// Creates a check that allows no gaps above the revision `solid`. The scan must include all
    /// rows after that revision.
    pub fn above(solid: Revision) -> Self {
        // Revision 1 is the empty store and has no rows, so expect rows from revision 2 on.
        Self { solid: solid.max(Revision(1)), last: None }
    }

    /// Resumes the check after the row `last`, up to which an earlier scan has checked.
    pub fn skip_to(&mut self, last: Option<RowId>) {
        self.last = last.filter(|id| id.main > self.solid);
    }

    /// Checks the next row.
    ///
    /// # Errors
    /// If rows before it are missing.
    pub fn see(&mut self, id: RowId) -> Result<(), Corruption> {
        if id.main <= self.solid {
            return Ok(());
        }
        let wanted = match self.last {
            Some(last) if last.main == id.main => RowId::new(last.main, last.sub + 1),
            Some(last) => RowId::new(last.main.next(), 0),
            None => RowId::new(self.solid.next(), 0),
        };
        self.last = Some(id);
        if id == wanted {
            Ok(())
        } else if id.main == wanted.main {
            Err(Corruption::MissingRow(wanted))
        } else {
            Err(Corruption::MissingRevision(wanted.main))
        }
    }

    /// Checks that the scan is complete up to a revision.
    ///
    /// # Errors
    /// If rows are missing at the end.
    pub fn end(&self, upto: Revision) -> Result<(), Corruption> {
        let seen = self.last.map_or(self.solid, |last| last.main);
        if seen < upto { Err(Corruption::MissingRevision(seen.next())) } else { Ok(()) }
    }
}

pub(super) fn decode_row(id: RowId, stored: &[u8]) -> Result<Row<'_>, Corruption> {
    Row::decode(&codec::row_key(id), stored).ok_or(Corruption::Row(id))
}

pub(super) fn decode_head(id: RowId, stored: &[u8]) -> Result<Head<'_>, Corruption> {
    Head::decode(&codec::row_key(id), stored).ok_or(Corruption::Row(id))
}

pub(super) fn decode_state(key: &[u8], stored: &[u8]) -> Result<KeyState, Corruption> {
    KeyState::decode(key, stored).ok_or_else(|| Corruption::Key(Bytes::copy_from_slice(key)))
}

/// Reads the entry of `key` in table `Keys`.
pub(super) fn stored_state(view: &View<'_>, key: &[u8]) -> Result<Option<KeyState>, Corruption> {
    view.try_get(Table::Keys, key)?.map(|stored| decode_state(key, &stored)).transpose()
}

pub(super) fn span(start: Bytes, end: RangeEnd) -> KeyRange {
    KeyRange::Span { start, end }
}

/// Returns the bounds to continue a walk over a range after a key.
pub(super) fn bounds_after<'r>(
    range: &'r KeyRange,
    after: Option<&'r [u8]>,
    direction: Direction,
) -> (Bound<&'r [u8]>, Bound<&'r [u8]>) {
    let (from, to) = range.bounds();
    match (after, direction) {
        (None, _) => (from, to),
        (Some(after), Direction::Up) => (Bound::Excluded(after), to),
        (Some(after), Direction::Down) => (from, Bound::Excluded(after)),
    }
}
