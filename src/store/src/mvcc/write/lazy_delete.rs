//! Deletes a large range without visiting each key while the entry is applied.
//!
//! The counts say how many keys there are, so the outcome is known at once. The rows and the new
//! states of the keys follow from the state before, so their computation is deferred (see
//! `storage/src/deferred.rs`). Reads and writes of other keys continue meanwhile.
//!
//! Invariants:
//! - The rows and states are those of an ordinary deletion ([`Writer::delete_range`]).
//! - The number of rows is the number in the outcome. Otherwise, the store is damaged.

use bytes::{Bytes, BytesMut};
use mainstay_command::{DeleteRange, KeyRange, KeyValue, RangeEnd, RowId};
use mainstay_storage::{Damage, Deferred, KeptView, Part, Spilled, Storage, Table, View, Write};
use mainstay_types::Revision;

use super::deleting::ROWS_BUFFER;
use super::{Failure, LeaseChange, Unlisted, Writer, next_row};
use crate::mvcc::read_view::{ALL_ROWS, Copier, Corruption, Direction, Flow, ReadView, span};
use crate::mvcc::{Cost, codec, counts};

/// A deletion whose tombstone rows are not computed yet.
pub(super) struct LazyDelete {
    pub(super) unlisted: Unlisted,
    pub(super) counts: Vec<counts::Change>,
    /// The revision of the deletion.
    main: Revision,
    /// The state before the deletion, from which the tombstones are computed.
    before: KeptView,
    /// The size of the writes for a key of the mean length.
    key_bytes: usize,
}

impl Writer<'_> {
    /// Deletes a range, and returns the number of deleted keys. The per-key work is deferred if
    /// this is the log entry's only change and the `defer` callback agrees. `is_last` means that no
    /// operation follows in the entry.
    pub(super) fn delete_now_or_lazily(
        &mut self,
        delete: &DeleteRange,
        is_last: bool,
    ) -> Result<u64, Failure> {
        if is_last
            && self.revision() == self.base
            && let Some(leased) = (self.defer)(delete)
        {
            return Ok(self.delete_lazily(&delete.range, leased)?);
        }
        self.do_delete(&delete.range)
    }

    /// Deletes a range of keys, and defers the work for each key. Returns the number of keys. This
    /// must be the only change of the entry.
    ///
    /// `leased` must contain the lease of each key in the range that has one.
    fn delete_lazily(
        &mut self,
        range: &KeyRange,
        leased: Vec<LeaseChange>,
    ) -> Result<u64, Corruption> {
        let (counts, keys) = match range {
            KeyRange::Span { start, end } if !range.is_empty() => self.count_out(start, end)?,
            _ => (Vec::new(), 0),
        };
        if keys > 0 {
            let main = self.base.next();
            let before = self.store.storage().keep_view();
            let unlisted = Unlisted { range: range.clone(), keys, put_bytes: 0 };
            let all =
                usize::try_from(self.store.estimate_keys(&KeyRange::all())).unwrap_or(usize::MAX);
            let key_bytes = Cost::deleted_key_bytes(
                self.store.storage().index_bytes() / all.max(1),
                /* has_lease */ false,
            );
            self.lazy_delete = Some(LazyDelete { unlisted, counts, main, before, key_bytes });
            self.lease_changes = leased;
        }
        Ok(keys)
    }

    /// Returns the bucket counts after the deletion of a range, and the number of deleted keys.
    fn count_out(
        &self,
        start: &Bytes,
        end: &RangeEnd,
    ) -> Result<(Vec<counts::Change>, u64), Corruption> {
        let read_view = self.read_view();
        let count = |from: &Bytes, to: &RangeEnd| read_view.count(&span(from.clone(), to.clone()));
        self.store.inner.published().counts.without(start, end, count)
    }
}

impl LazyDelete {
    /// Returns the deferred job that computes the tombstones. It declares the parts of `Rows` and
    /// `Keys` that it will write, so that only reads of those parts wait for it.
    pub(super) fn deferred(self, storage: &Storage) -> Deferred {
        let rows = [self.main, self.main.next()]
            .map(|main| Bytes::copy_from_slice(&codec::row_key(RowId::new(main, 0))));
        let [from, to] = rows;
        let rows = Part { table: Table::Rows, from, to: Some(to) };
        let KeyRange::Span { start, end } = &self.unlisted.range else {
            unreachable!("only a span of keys is deleted lazily")
        };
        let to = match end {
            RangeEnd::Before(end) => Some(end.clone()),
            RangeEnd::Open => None,
        };
        let keys = Part { table: Table::Keys, from: start.clone(), to };
        let count = usize::try_from(self.unlisted.keys).expect("the keys fit in memory");
        let swap = storage.swap();
        let bytes = count * self.key_bytes;
        storage.defer(vec![rows, keys], bytes.min(swap.heap_bytes), move || {
            self.writes(count, Spilled::new(swap))
        })
    }

    fn writes(self, count: usize, into: Spilled) -> Result<Spilled, Damage> {
        let Self { unlisted, main, before, .. } = self;
        Ok(before.read(|view| writes(view, &unlisted.range, main, count, into))?)
    }
}

/// Computes the tombstone row and the index entry for each live key in `range`, deleted at the
/// revision `main`. Reports corruption unless it finds exactly `count` keys.
fn writes(
    view: &View<'_>,
    range: &KeyRange,
    main: Revision,
    count: usize,
    mut writes: Spilled,
) -> Result<Spilled, Corruption> {
    let read_view = ReadView {
        view,
        pending: None,
        at: main,
        rows: ALL_ROWS,
        compact: None,
        count_check: None,
    };
    let mut sub = 0;
    let (mut buf, mut copier) = (BytesMut::with_capacity(ROWS_BUFFER), Copier::default());
    let (from, to) = range.bounds();
    read_view.walk(from, to, Direction::Up, |key, state| {
        if state.tombstone {
            return Ok(Flow::Go);
        }
        let id = RowId::new(main, sub);
        sub += 1;
        let kv = KeyValue { key: copier.keep(key), ..KeyValue::default() };
        let (row, fields, state) =
            next_row(id, Some(&state), /* tombstone */ true, &kv, &mut buf)?;
        let key = row.slice(fields.key);
        buf.extend_from_slice(&codec::row_key(id));
        writes.push(Write::put(Table::Rows, buf.split().freeze(), row));
        let stored = state.encode(&key, &mut buf);
        writes.push(Write::put(Table::Keys, key, stored));
        Ok(Flow::Go)
    })?;
    if sub as usize != count {
        return Err(Corruption::Live { found: sub.into(), counted: count as u64 });
    }
    Ok(writes)
}
