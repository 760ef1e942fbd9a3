//! The walk of a read. It collects keys in batches, each with a short view of its own.
//!
//! The order of steps is: filters, then sort, then limit. If the result is in the order of the
//! keys, the walk stops at the limit, plus one key to find out whether there are more.

use bytes::Bytes;
use mainstay_command::{KeyRange, KeyValue, Range, SortOrder, SortTarget};
use mainstay_types::Revision;

use super::count_check::CountCheck;
use super::counts::Counts;
use super::read_view::{
    ALL_ROWS, Copier, Corruption, Direction, Flow, Found, ReadView, bounds_after,
};
use super::sorting::{Order, Selection};

/// The number of keys that are read in one view.
pub(super) const BATCH_KEYS: usize = 512;

/// A batch ends after this many bytes of keys and values.
pub(super) const BATCH_BYTES: usize = 1 << 20;

/// The state of a walk between two batches. It borrows nothing, so the read can pause.
#[derive(Clone, Debug)]
pub(super) struct Scan {
    /// Within the revision being read, only sub-revisions below this number are visible.
    pub rows: u32,
    direction: Direction,
    filtered: bool,
    /// The number of matching keys after which the walk stops.
    want: usize,
    /// The keys of the result that were read and not taken yet.
    kvs: Vec<KeyValue>,
    /// The candidates for the result so far, if it is sorted by a field other than the key.
    selection: Option<Box<Selection>>,
    copier: Copier,
    /// The last key that was visited.
    last: Option<Bytes>,
    /// The number of existing keys so far, including those that the filters drop.
    pub seen: u64,
    /// The number of keys that passed the filters.
    matched: usize,
    /// Whether the range is complete, or the wanted number of keys was found.
    pub done: bool,
}

fn is_filtered(request: &Range) -> bool {
    [request.min_mod, request.max_mod, request.min_create, request.max_create] != [0; 4]
}

/// Returns the most keys that the result may have, which is `usize::MAX` without a limit.
pub(super) fn limit_of(request: &Range) -> usize {
    match usize::try_from(request.limit) {
        Ok(limit) if limit > 0 => limit,
        _ => usize::MAX,
    }
}

impl Scan {
    /// Starts a walk. If the result is sorted by a field other than the key, about `sorting_bytes`
    /// of it stay in memory at a time.
    pub(super) fn new(request: &Range, sorting_bytes: usize) -> Self {
        let (sort_order, sort_target) = request.sort;
        let is_in_key_order = sort_target == SortTarget::Key;
        let direction = if is_in_key_order && sort_order == SortOrder::Descend {
            Direction::Down
        } else {
            Direction::Up
        };
        let limit = limit_of(request);
        // Only a walk in key order can stop at the limit. It reads one extra key to set `more`.
        let want = if is_in_key_order { limit.saturating_add(1) } else { usize::MAX };
        let selection = match Order::of(request) {
            Some(order) if !request.count_only => {
                Some(Box::new(Selection::new(order, limit, sorting_bytes)))
            }
            _ => None,
        };
        Self {
            rows: ALL_ROWS,
            direction,
            filtered: is_filtered(request),
            want,
            kvs: Vec::new(),
            selection,
            copier: Copier::default(),
            last: None,
            seen: 0,
            matched: 0,
            done: false,
        }
    }

    /// Moves the cursor past buckets that have no live key at `at`. Does nothing in the middle of
    /// a transaction, because the counts reflect only whole revisions.
    pub(super) fn skip_empty(&mut self, counts: &Counts, at: Revision) {
        if self.rows == ALL_ROWS
            && let Some(last) = &mut self.last
        {
            *last = counts.skip_empty(last, self.direction, at);
        }
    }

    /// Tells whether the request's limit and filters let the walk visit more than `keys` keys.
    pub(super) fn may_pass(&self, keys: u64) -> bool {
        self.filtered || u64::try_from(self.want).map_or(true, |want| want > keys.saturating_add(1))
    }

    /// Tells whether the read may stop before the end of the range.
    pub(super) fn is_limited(&self) -> bool {
        self.want < usize::MAX
    }

    /// Tells whether the walk has found one key more than the request's limit, at which point it
    /// stops.
    pub(super) fn full(&self) -> bool {
        self.matched >= self.want
    }

    /// Returns the response's `more` flag: whether more keys matched than the limit allows. The
    /// answer is final only after the walk.
    pub(super) fn has_more(&self, request: &Range) -> bool {
        usize::try_from(request.limit).is_ok_and(|limit| limit > 0 && self.matched > limit)
    }

    /// Tells whether a sorted result has keys whose rows are not read yet.
    pub(super) fn is_partial(&self) -> bool {
        self.selection.as_ref().is_some_and(|it| it.is_partial() || it.has_next())
    }

    /// Returns how many keys the next batch should find in each bucket, so that it can detect lost
    /// keys.
    pub(super) fn count_check(&self, request: &Range, counts: &Counts) -> CountCheck {
        if matches!(request.range, KeyRange::One(_)) || request.range.is_empty() {
            return CountCheck::default();
        }
        let (from, to) = bounds_after(&request.range, self.last.as_deref(), self.direction);
        let left = if self.filtered { usize::MAX } else { self.want - self.matched };
        counts.count_check(from, to, self.direction, BATCH_KEYS.min(left))
    }

    /// Reads the next keys in a read view. It visits at most `keys_max` keys, and stops after about
    /// `bytes_max` bytes.
    pub(super) fn step(
        &mut self,
        request: &Range,
        read_view: &ReadView<'_, '_>,
        keys_max: usize,
        bytes_max: usize,
    ) -> Result<(), Corruption> {
        let read_view = &ReadView { rows: self.rows, ..*read_view };
        let after = self.last.take();
        let stop_bytes = self.copier.bytes.saturating_add(bytes_max);
        let direction = self.direction;
        let mut byte_limit_at = None;
        let key_limit_at = read_view.walk_living(
            &request.range,
            after.as_deref(),
            direction,
            keys_max,
            |key, found| {
                self.seen += 1;
                if !request.count_only && (!self.filtered || passes(request, &found)) {
                    self.matched += 1;
                    self.keep(request, read_view, key, &found)?;
                    if self.full() {
                        return Ok(Flow::Stop);
                    }
                }
                if self.copier.bytes >= stop_bytes {
                    byte_limit_at = Some(Bytes::copy_from_slice(key));
                    return Ok(Flow::Stop);
                }
                Ok(Flow::Go)
            },
        )?;
        // Neither is set if the walk has reached the end of the range, or has found enough keys.
        self.last = byte_limit_at.or(key_limit_at);
        self.done = self.last.is_none() || matches!(request.range, KeyRange::One(_));
        Ok(())
    }

    /// Adds a key to the result. If the result needs sorting, this records only the sort key and
    /// the row id, and the row is read later.
    fn keep<'v>(
        &mut self,
        request: &Range,
        read_view: &ReadView<'v, '_>,
        key: &[u8],
        found: &Found<'v>,
    ) -> Result<(), Corruption> {
        if let Some(selection) = &mut self.selection {
            let order = selection.order();
            let mut see = |value: &[u8]| {
                self.copier.bytes += value.len();
                selection.see(order.place(self.matched, found, value), found.id);
            };
            if order.needs_values() {
                read_view.with_value(found, see)?;
            } else {
                see(&[]);
            }
            return Ok(());
        }
        let kv = if request.keys_only {
            KeyValue {
                key: self.copier.keep(key),
                create_revision: found.create,
                mod_revision: found.id.main,
                version: found.version,
                value: Bytes::new(),
                lease: found.lease,
            }
        } else {
            read_view.key_value(found, &mut self.copier)?
        };
        self.kvs.push(kv);
        Ok(())
    }

    /// Tells whether the result is sorted by a field other than the key. Its rows are then read
    /// after the walk.
    pub(super) fn is_sorted(&self) -> bool {
        self.selection.is_some()
    }

    /// Takes the key-value pairs that were read so far, for a result in key order.
    pub(super) fn take(&mut self, request: &Range) -> Vec<KeyValue> {
        let mut kvs = std::mem::take(&mut self.kvs);
        if self.has_more(request) {
            // Drop the extra key past the limit, which was read only to set `more`.
            kvs.pop();
        }
        kvs
    }

    /// Reads the next keys of a [sorted](Self::is_sorted) result, at most `keys_max`. It stops
    /// after about `bytes_max` bytes. It returns no keys until the walk is done.
    pub(super) fn read_sorted(
        &mut self,
        request: &Range,
        read_view: &ReadView<'_, '_>,
        keys_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<KeyValue>, Corruption> {
        // First return the rows that `read_ahead` has prefetched.
        if !self.kvs.is_empty() {
            return Ok(std::mem::take(&mut self.kvs));
        }
        if !self.done {
            return Ok(Vec::new());
        }
        let Some(selection) = &mut self.selection else { return Ok(Vec::new()) };

        let mut kvs = Vec::new();
        let mut copier = Copier::default();
        while kvs.len() < keys_max
            && copier.bytes < bytes_max
            && let Some(id) = selection.next()
        {
            let row = read_view.row_data(id)?.ok_or(Corruption::MissingRow(id))?;
            let mut kv = copier.key_value(id, row)?;
            if request.keys_only {
                kv.value = Bytes::new();
            }
            kvs.push(kv);
        }
        Ok(kvs)
    }

    /// Prefetches the first rows of a [sorted](Self::is_sorted) result, so that the caller can tell
    /// whether the whole result fits in one batch.
    pub(super) fn read_ahead(
        &mut self,
        request: &Range,
        read_view: &ReadView<'_, '_>,
    ) -> Result<(), Corruption> {
        if self.is_sorted() {
            self.kvs = self.read_sorted(request, read_view, BATCH_KEYS, BATCH_BYTES)?;
        }
        Ok(())
    }

    /// Returns the approximate memory of the key-value pairs that were read and not taken yet.
    pub(super) fn unread_bytes(&self) -> usize {
        KeyValue::weight(&self.kvs)
    }

    /// Starts to walk the range again for the next part of a sorted result. Returns `false` if the
    /// result is complete.
    pub(super) fn next_round(&mut self) -> bool {
        let Some(selection) = &mut self.selection else { return false };
        let again = selection.next_round();
        if again {
            self.last = None;
            self.matched = 0;
            self.done = false;
        }
        again
    }
}

/// Tells whether a key passes the request's filters on mod and create revisions.
fn passes(request: &Range, found: &Found<'_>) -> bool {
    let modified = found.id.main.0;
    let created = found.create.0;
    (request.min_mod == 0 || modified >= request.min_mod)
        && (request.max_mod == 0 || modified <= request.max_mod)
        && (request.min_create == 0 || created >= request.min_create)
        && (request.max_create == 0 || created <= request.max_create)
}
