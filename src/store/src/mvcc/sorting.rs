//! Sorts the result of a read by a field other than the key, in limited memory.
//!
//! A walk visits a range in key order. A [`Selection`] keeps an [`Entry`] for each of the keys that
//! come first in the requested order. An entry has only the sort field and the row id, and the row
//! is read when the result needs it. So a request with a limit is a top-k selection.
//!
//! Without a limit, the entries may need more memory than there is for them. Then the read walks
//! the range several times. Each *round* produces the next part of the result, after the last key
//! of the round before. So a sorted list of any length costs time, but not more memory.
//!
//! Invariants
//! - The order is total, because keys with equal fields stay in the order of the walk. So rounds
//!   neither repeat nor skip a key.
//! - All rounds see the same keys in the same order, because a read stays at its revision.

use std::cmp::Ordering;
use std::vec::IntoIter;

use mainstay_command::{Range, RowId, SortOrder, SortTarget};

use super::read_view::Found;

/// A requested order that differs from the order of the keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct Order {
    target: SortTarget,
    descending: bool,
}

/// The sort key of one key-value pair.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place<'v> {
    /// The sort field. When sorting by value, this is its first eight bytes, which decide most
    /// comparisons.
    number: i64,
    /// The value when sorting by value, and otherwise empty.
    value: &'v [u8],
    /// The position in the walk, which breaks ties.
    nth: usize,
}

/// A candidate for the result: an owned sort key (see `Place`), and the id of the row to load.
#[derive(Clone, Debug)]
struct Entry {
    number: i64,
    value: Box<[u8]>,
    nth: usize,
    id: RowId,
}

impl Entry {
    fn place(&self) -> Place<'_> {
        Place { number: self.number, value: &self.value, nth: self.nth }
    }

    /// Returns the memory that the entry needs.
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.value.len().next_multiple_of(16)
    }
}

impl Order {
    /// Returns the sort order of a request, or `None` if it sorts by key, which needs no extra
    /// sorting.
    pub(super) fn of(request: &Range) -> Option<Self> {
        let (order, target) = request.sort;
        let descending = order == SortOrder::Descend;
        (target != SortTarget::Key).then_some(Self { target, descending })
    }

    pub(super) fn needs_values(self) -> bool {
        self.target == SortTarget::Value
    }

    /// Returns the peak memory of a [`Selection`] that picks the first `limit` out of `keys` keys.
    pub(super) fn working_bytes(self, keys: usize, limit: usize, bytes_max: usize) -> usize {
        if self.needs_values() {
            // The entries grow to `2 * bytes_max` before they are pruned. The third `bytes_max` is
            // headroom for the value being added and the two in `Selection::after` and `upto`.
            return 3 * bytes_max;
        }
        keys.min(entries_max(limit)).saturating_mul(size_of::<Entry>()).min(2 * bytes_max)
    }

    /// Returns the sort key for the `nth` key of the walk. The value is only necessary if the order
    /// [needs it](Order::needs_values).
    pub(super) fn place<'v>(self, nth: usize, found: &Found<'_>, value: &'v [u8]) -> Place<'v> {
        let number = match self.target {
            SortTarget::Key => 0,
            SortTarget::Version => found.version,
            SortTarget::Create => found.create.0,
            SortTarget::Mod => found.id.main.0,
            SortTarget::Value => {
                let mut first = [0; 8];
                let len = value.len().min(8);
                first[..len].copy_from_slice(&value[..len]);
                // Flip the top bit, so that the signed numbers compare like the unsigned bytes.
                (u64::from_be_bytes(first) ^ (1 << 63)).cast_signed()
            }
        };
        Place { number, value, nth }
    }

    fn compare(self, a: &Place<'_>, b: &Place<'_>) -> Ordering {
        let fields = a.number.cmp(&b.number).then_with(|| a.value.cmp(b.value));
        let fields = if self.descending { fields.reverse() } else { fields };
        fields.then(a.nth.cmp(&b.nth))
    }

    fn compare_entries(self, a: &Entry, b: &Entry) -> Ordering {
        self.compare(&a.place(), &b.place())
    }
}

/// Returns how many entries a selection collects before it prunes them to the first `wanted`.
fn entries_max(wanted: usize) -> usize {
    wanted.saturating_mul(2).saturating_add(64)
}

/// This many entries are sorted at a time. It takes a few milliseconds.
const PORTION: usize = 16 << 10;

/// A top-k selection in bounded memory. If the result does not fit, the range is walked several
/// times, and each such *round* yields the next part of the result.
#[derive(Clone, Debug)]
pub(super) struct Selection {
    order: Order,
    /// How many more keys the request's limit allows.
    left: usize,
    /// The approximate size of the entries after pruning. They may grow to twice that in between.
    bytes_max: usize,
    kept: Vec<Entry>,
    bytes: usize,
    /// The rows of the next keys of the result.
    next: IntoIter<RowId>,
    /// The last entry that was passed on to the result. Later walks skip all keys that sort at or
    /// before it.
    after: Option<Entry>,
    /// The last entry that survived pruning in this round, if any. Keys that sort after it are
    /// skipped.
    upto: Option<Entry>,
    /// Whether keys within the limit were dropped to save memory, so that another walk is needed.
    is_partial: bool,
}

impl Selection {
    /// Creates the selection for a result with at most `limit` keys.
    pub(super) fn new(order: Order, limit: usize, bytes_max: usize) -> Self {
        Self {
            order,
            left: limit,
            bytes_max,
            kept: Vec::new(),
            bytes: 0,
            next: IntoIter::default(),
            after: None,
            upto: None,
            is_partial: false,
        }
    }

    pub(super) fn order(&self) -> Order {
        self.order
    }

    /// Tells whether keys within the limit were dropped to save memory, so that another walk is
    /// needed.
    pub(super) fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// Tells whether [`next`](Self::next) has more rows to return from the current walk.
    pub(super) fn has_next(&self) -> bool {
        !self.next.as_slice().is_empty() || self.left.min(self.kept.len()) > 0
    }

    /// Adds the row `id`, with the sort key `place`, as a candidate. Skips it if an earlier walk
    /// has already returned it, or if it sorts after the pruning cutoff.
    pub(super) fn see(&mut self, place: Place<'_>, id: RowId) {
        let compare = |entry: &Entry| self.order.compare(&place, &entry.place());
        if self.after.as_ref().is_some_and(|after| compare(after).is_le())
            || self.upto.as_ref().is_some_and(|upto| compare(upto).is_ge())
        {
            return;
        }
        let Place { number, value, nth } = place;
        let entry = Entry { number, value: value.into(), nth, id };
        self.bytes += entry.bytes();
        self.kept.push(entry);
        if self.kept.len() >= entries_max(self.left) || self.bytes / 2 > self.bytes_max {
            self.drop_last();
        }
    }

    /// Prunes the candidates that sort last. It keeps at most as many as the request's limit
    /// allows, and at most half if they use too much memory.
    fn drop_last(&mut self) {
        let fitting =
            if self.bytes / 2 > self.bytes_max { self.kept.len() / 2 } else { usize::MAX };
        let keep = self.left.min(fitting).max(1);
        if keep >= self.kept.len() {
            return;
        }
        let order = self.order;
        self.kept.select_nth_unstable_by(keep - 1, |a, b| order.compare_entries(a, b));
        self.bytes -= self.kept.drain(keep..).map(|entry| entry.bytes()).sum::<usize>();
        self.is_partial |= keep < self.left;
        self.upto = self.kept.last().cloned();
    }

    /// Returns the next row id in sort order. Call this only after a complete walk over the range.
    /// Returns `None` when that walk's candidates are used up.
    pub(super) fn next(&mut self) -> Option<RowId> {
        if self.next.as_slice().is_empty() {
            self.sort_next();
        }
        self.next.next()
    }

    /// Moves the first `PORTION` entries in the requested order from `kept` to `next`, sorted.
    fn sort_next(&mut self) {
        let count = PORTION.min(self.left).min(self.kept.len());
        if count == 0 {
            return;
        }
        let order = self.order;
        let compare = |a: &Entry, b: &Entry| order.compare_entries(a, b);
        if count < self.kept.len() {
            // Partition in reverse order, so that the `count` entries that sort first end up at the
            // tail. `split_off` then takes them without shifting the others.
            let others = self.kept.len() - count;
            self.kept.select_nth_unstable_by(others, |a, b| compare(b, a));
        }
        let mut next = self.kept.split_off(self.kept.len() - count);
        next.sort_unstable_by(compare);
        self.left -= count;
        self.next = next.iter().map(|entry| entry.id).collect::<Vec<_>>().into_iter();
        self.after = next.pop();
    }

    /// Resets the selection for another walk over the range, once [`next`](Self::next) has returned
    /// `None`. Returns `false` if the result is complete and no walk is needed.
    pub(super) fn next_round(&mut self) -> bool {
        self.kept = Vec::new();
        self.bytes = 0;
        self.upto = None;
        let needs_walk = self.is_partial && self.left > 0;
        self.is_partial = false;
        needs_walk
    }
}

#[cfg(test)]
mod tests {
    use mainstay_types::{LeaseId, Revision};
    use proptest::prelude::*;

    use super::*;

    /// A key with its value.
    type Key = (Found<'static>, Vec<u8>);

    fn key(number: u16, field: u8) -> Key {
        let found = Found::in_index(
            RowId::new(Revision(i64::from(field)), number.into()),
            Revision(i64::from(field % 7)),
            i64::from(field % 4),
            LeaseId(0),
        );
        (found, vec![field % 5; usize::from(field) * 3])
    }

    struct Selected {
        result: Vec<RowId>,
        rounds: usize,
        /// The most bytes that were kept at a time.
        most: usize,
    }

    /// Reads everything in rounds.
    fn select(keys: &[Key], mut selection: Selection) -> Selected {
        let mut result = Vec::new();
        let mut rounds = 0;
        let mut most = 0;
        loop {
            rounds += 1;
            for (nth, (found, value)) in keys.iter().enumerate() {
                let value = if selection.order().needs_values() { &value[..] } else { &[] };
                selection.see(selection.order().place(nth, found, value), found.id);
                most = most.max(selection.bytes);
            }
            result.extend(std::iter::from_fn(|| selection.next()));
            if !selection.next_round() {
                return Selected { result, rounds, most };
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn a_selection_is_the_beginning_of_a_sorted_list(
            fields in proptest::collection::vec(any::<u8>(), 0..600),
            limit in prop_oneof![1..40usize, 100..700usize, Just(usize::MAX)],
            bytes_max in prop_oneof![Just(0usize), 500..50_000usize, Just(usize::MAX)],
            descending in any::<bool>(),
        ) {
            let keys: Vec<_> =
                (0..).zip(&fields).map(|(number, field)| key(number, *field)).collect();
            for target in
                [SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value] {
                let mut sorted: Vec<_> = keys.iter().collect();
                sorted.sort_by(|a, b| {
                    let ((a, a_value), (b, b_value)) = if descending { (b, a) } else { (a, b) };
                    match target {
                        SortTarget::Version => a.version.cmp(&b.version),
                        SortTarget::Create => a.create.cmp(&b.create),
                        SortTarget::Mod => a.id.main.cmp(&b.id.main),
                        _ => a_value.cmp(b_value),
                    }
                });
                let sorted: Vec<_> = sorted.iter().take(limit).map(|(found, _)| found.id).collect();
                let order = Order { target, descending };
                let selected = select(&keys, Selection::new(order, limit, bytes_max)).result;
                prop_assert_eq!(selected, sorted);
            }
        }
    }

    #[test]
    fn a_small_limit_or_little_memory_keeps_few_keys() {
        let keys: Vec<_> = (0..40_000).map(|n| key(n, n.to_le_bytes()[0])).collect();
        let order = Order { target: SortTarget::Mod, descending: true };
        let Selected { result: few, rounds, most } =
            select(&keys, Selection::new(order, 10, usize::MAX));
        assert_eq!((few.len(), rounds), (10, 1));
        assert!(most < 100 * 1024, "{most} bytes for ten keys");
        let Selected { result: all, rounds, most } =
            select(&keys, Selection::new(order, usize::MAX, 256 << 10));
        assert_eq!(all.len(), keys.len());
        assert!((4..20).contains(&rounds), "{rounds} rounds");
        assert!(most < (512 << 10) + 2048, "{most} bytes in memory");
    }
}
