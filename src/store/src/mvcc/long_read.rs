//! A read that takes long. It pauses between its chunks, so that other work can come in between.

use mainstay_command::{KeyRange, KeyValue, LongRange, Range, RangeChunk, Rejection};
use mainstay_runtime::buggify;
use mainstay_types::Revision;

use super::compaction::Reading;
use super::read::{Begun, OnCompaction, Stop};
use super::read_view::ALL_ROWS;
use super::scan::{Scan, limit_of};
use super::sorting::Order;
use super::store::Store;

/// In a transaction, a range with more keys than this is postponed as a `LongRead`.
const LONG_KEYS: u64 = 1000;

/// A transaction reads about this many bytes of its response inline. The rest is read from the
/// store later, while the response is sent.
const INLINE_BYTES: usize = 256 << 10;

/// The remaining bytes that a transaction may read for its response while it runs. Once they are
/// spent, further reads are postponed until the response is sent.
#[derive(Clone, Copy)]
pub(super) struct Allowance(usize);

impl Allowance {
    pub(super) fn new() -> Self {
        Self(buggify!("response_is_read_later", 0, INLINE_BYTES))
    }

    pub(super) fn is_spent(self) -> bool {
        self.0 == 0
    }

    pub(super) fn spend(&mut self, kvs: &[KeyValue]) {
        self.0 = self.0.saturating_sub(KeyValue::weight(kvs));
    }

    pub(super) fn spend_all(&mut self) {
        self.0 = 0;
    }
}

/// A read may always keep this much in memory to sort a result.
const SORTING_BYTES_MIN: usize = 1 << 20;

/// A read that continues in chunks at one revision. It holds no lock and no view between them.
#[derive(Clone)]
pub struct LongRead {
    store: Store,
    request: Range,
    at: Revision,
    /// Only the sub-revisions of `at` below this number are visible.
    rows: u32,
    current: Revision,
    sorting_bytes: usize,
    _reading: Reading,
    /// `None` before the first batch.
    begun: Option<Begun>,
}

impl LongRead {
    /// Prepares a read at the revision `at`, which `reading` protects from compaction. `current` is
    /// the revision for the response header.
    pub(super) fn new(
        store: Store,
        request: Range,
        at: Revision,
        current: Revision,
        reading: Reading,
    ) -> Self {
        let sorting_bytes = store.sorting_bytes(&request);
        Self {
            store,
            request,
            at,
            rows: ALL_ROWS,
            current,
            sorting_bytes,
            _reading: reading,
            begun: None,
        }
    }

    /// Restricts the read to the first `rows` writes of its revision, for a range in the middle of
    /// a transaction. The read may then need rows that the later writes replace, so its [`Reading`]
    /// must protect the previous revision.
    pub(super) fn within(self, rows: u32) -> Self {
        Self { rows, ..self }
    }

    /// Makes the read resume after a first batch that the caller has already read.
    pub(super) fn begun(self, begun: Begun) -> Self {
        Self { begun: Some(begun), ..self }
    }

    fn next(&mut self) -> Result<RangeChunk, Stop> {
        let Self { store, request, at, rows, .. } = self;
        if self.begun.is_none() {
            let published = store.inner.published();
            let mut scan = Scan::new(request, self.sorting_bytes);
            scan.rows = *rows;
            self.begun = Some(store.begin(request, *at, published, scan)?);
        }
        let begun = self.begun.as_mut().expect("the read has begun");
        begun.next_chunk(store, request, *at, OnCompaction::Harmless)
    }
}

impl LongRange for LongRead {
    fn next_chunk(&mut self) -> Result<RangeChunk, Rejection> {
        self.next().map_err(|stop| self.store.reject(stop))
    }

    fn fork(&self) -> Box<dyn LongRange> {
        Box::new(self.clone())
    }

    fn revision(&self) -> Revision {
        self.current
    }

    fn working_bytes(&self) -> usize {
        let Self { store, request, .. } = self;
        let Some(order) = Order::of(request) else { return 0 };
        if request.count_only {
            return 0;
        }
        let keys = usize::try_from(store.estimate_keys(&request.range)).unwrap_or(usize::MAX);
        order.working_bytes(keys, limit_of(request), self.sorting_bytes)
    }
}

impl Store {
    /// Returns the memory limit for sorting the result of a read (`sorting.rs`). Like the caches,
    /// it scales with the free memory. A result that exceeds it needs several walks over the range.
    pub(super) fn sorting_bytes(&self, request: &Range) -> usize {
        if Order::of(request).is_none() {
            return 0;
        }
        let all = usize::try_from(self.storage().logical_bytes()).unwrap_or(usize::MAX);
        let bytes = (self.storage().cache_bytes_max() / 2).min(all).max(SORTING_BYTES_MIN);
        buggify!("read_sorts_few_keys", 1000, bytes)
    }

    /// Tells whether a range of a transaction visits so many keys that it should become a
    /// `LongRead`.
    pub(super) fn is_long(&self, request: &Range) -> bool {
        let keys = buggify!("range_is_read_later", 0, LONG_KEYS);
        matches!(request.range, KeyRange::Span { .. })
            && !request.count_only
            && self.estimate_keys(&request.range) > keys
            && Scan::new(request, 0).may_pass(keys)
    }
}
