//! Ranges: etcd's read with all its options.
//!
//! A read consists of *batches*. Each batch has its own short view, so a long list does not keep
//! old pages in use. All batches read the same revision. `scan.rs` has the walk over the keys, and
//! `counting.rs` the count. A few batches are a *chunk* ([`Begun::next_chunk`]). A read with more
//! than one batch can continue as a [`LongRead`], which pauses between its chunks.
//!
//! A write reads only single keys for its response. Its other reads follow after the commit
//! (`write/response.rs`).
//!
//! A compaction beyond this revision can come between two batches. If the client asked for this
//! revision, it gets an error. If it asked for the newest revision, the read starts again. A
//! [`LongRead`] is not disturbed, because the rows that it needs stay until it ends.

use mainstay_command::{KeyRange, KeyValue, Range, RangeChunk, RangeOutcome, Rejection};
use mainstay_runtime::buggify;
use mainstay_types::Revision;

use super::counting::{Count, Counting};
use super::long_read::LongRead;
use super::read_view::{ALL_ROWS, Corruption, ReadView};
use super::scan::{BATCH_BYTES, BATCH_KEYS, Scan};
use super::store::{Published, Store};

/// Returns the maximum number of keys that one batch visits.
fn keys_in_view() -> usize {
    buggify!("read_takes_one_key", 1, BATCH_KEYS)
}

/// The first batch runs on the connection's thread, so it leaves most of a large page to a worker.
const FIRST_BATCH_BYTES: usize = BATCH_BYTES / 16;

/// The number of batches in one chunk of a read. They take a few milliseconds. A chunk also ends
/// after [`BATCH_BYTES`].
const CHUNK_BATCHES: usize = 8;

/// The maximum number of keys of a sorted result in one chunk.
const SORTED_KEYS: usize = 4096;

/// The maximum number of attempts for a read of the newest revision. The read restarts if its
/// revision is compacted while it runs.
const RETRIES: usize = 16;

/// Why a read stops early.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// A compaction went beyond the revision of the read.
    Compacted(Revision),
    Damaged(Corruption),
}

impl From<Corruption> for Stop {
    fn from(damage: Corruption) -> Self {
        Self::Damaged(damage)
    }
}

impl Store {
    /// Reads keys at one revision.
    ///
    /// # Errors
    /// [`Rejection::FutureRevision`], [`Rejection::Compacted`], [`Rejection::Damaged`].
    pub fn range(&self, request: &Range) -> Result<RangeOutcome, Rejection> {
        self.with_retries(|| {
            let published = self.inner.published();
            let current = published.revision;
            let at = read_at(request.revision, current, published.compact)?;
            self.range_with(request, at, current, published)
                .map_err(|stop| self.stopped(stop, request.revision <= 0))
        })
    }

    /// Reads one key at the current revision.
    ///
    /// # Errors
    /// [`Rejection::Damaged`].
    #[cfg(test)]
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, Rejection> {
        let entered = self.enter();
        let read_view = entered.read_view(entered.revision);
        let found = read_view.find(key).and_then(|found| match found {
            Some(found) => read_view.key_value(&found, &mut Default::default()).map(Some),
            None => Ok(None),
        });
        found.map_err(|damage| self.damaged(damage))
    }

    /// Counts the existing keys of a range at a revision.
    ///
    /// # Errors
    /// [`Rejection::FutureRevision`], [`Rejection::Compacted`], [`Rejection::Damaged`].
    #[cfg(test)]
    pub fn count(&self, range: &KeyRange, at: Revision) -> Result<u64, Rejection> {
        let request = Range { count_only: true, ..Range::newest(range.clone()) };
        let published = self.inner.published();
        let at = read_at(at.0.max(1), published.revision, published.compact)?;
        let current = published.revision;
        let outcome = self.range_with(&request, at, current, published);
        outcome.map(|outcome| outcome.count).map_err(|stop| self.reject(stop))
    }

    /// Advances `scan` by one batch in a fresh view. `on_compaction` decides whether it fails if
    /// `at` was compacted since the previous batch.
    fn next_step(
        &self,
        request: &Range,
        scan: &mut Scan,
        at: Revision,
        bytes_max: usize,
        on_compaction: OnCompaction,
    ) -> Result<(), Stop> {
        let published = self.inner.published();
        let bytes_max = buggify!("read_takes_few_bytes", 1, bytes_max);
        on_compaction.check(at, published.compact)?;
        scan.skip_empty(&published.counts, at);
        let count_check = scan.count_check(request, &published.counts);
        let entered = self.inner.enter_with(published);
        let read_view = ReadView { count_check: Some(&count_check), ..entered.read_view(at) };
        Ok(scan.step(request, &read_view, keys_in_view(), bytes_max)?)
    }

    /// Returns the next key-value pairs of the result. A scan in key order has already loaded them.
    /// A scan with another sort order has only row ids, so the rows are loaded here.
    fn next_keys(
        &self,
        request: &Range,
        scan: &mut Scan,
        at: Revision,
        on_compaction: OnCompaction,
    ) -> Result<Vec<KeyValue>, Stop> {
        if !scan.is_sorted() {
            return Ok(scan.take(request));
        }
        let published = self.inner.published();
        on_compaction.check(at, published.compact)?;
        let entered = self.inner.enter_with(published);
        Ok(scan.read_sorted(request, &entered.read_view(at), SORTED_KEYS, BATCH_BYTES)?)
    }

    /// Calls `read`, and retries if it fails with `Retry::Again` because its revision was
    /// compacted. It makes at most `RETRIES` attempts.
    pub(super) fn with_retries<T>(
        &self,
        mut read: impl FnMut() -> Result<T, Retry>,
    ) -> Result<T, Rejection> {
        let mut tries = 0;
        loop {
            tries += 1;
            match read() {
                Ok(found) => return Ok(found),
                Err(Retry::Again(_)) if tries < RETRIES => {}
                Err(Retry::Again(rejection) | Retry::Never(rejection)) => return Err(rejection),
            }
        }
    }

    /// Decides whether an interrupted read may be retried. `newest` means that the client asked for
    /// the latest revision. Only such a read can recover from a compaction, by restarting at a
    /// newer revision.
    pub(super) fn stopped(&self, stop: Stop, newest: bool) -> Retry {
        match stop {
            Stop::Compacted(compact) if newest => Retry::Again(Rejection::Compacted(compact)),
            stop => Retry::Never(self.reject(stop)),
        }
    }

    pub(super) fn reject(&self, stop: Stop) -> Rejection {
        match stop {
            Stop::Compacted(compact) => Rejection::Compacted(compact),
            Stop::Damaged(damage) => self.damaged(damage),
        }
    }

    /// Starts a read and reads its first batch. A short read is then complete. The caller should
    /// continue a long one on a thread where it delays nobody.
    ///
    /// # Errors
    /// [`Rejection::FutureRevision`], [`Rejection::Compacted`], [`Rejection::Damaged`].
    pub fn read(&self, request: &Range) -> Result<Read, Rejection> {
        let sorting_bytes = self.sorting_bytes(request);
        self.with_retries(|| {
            let published = self.inner.published();
            let current = published.revision;
            let at = read_at(request.revision, current, published.compact)?;
            let stopped = |stop| self.stopped(stop, request.revision <= 0);
            let scan = Scan::new(request, sorting_bytes);
            let begun = self.begin(request, at, published, scan).map_err(stopped)?;
            if begun.is_short() {
                return self.complete(request, begun, at, current).map(Read::Done).map_err(stopped);
            }
            // NB: `begin` released the lock, so a compaction may have passed `at`. Check again, and
            // register the `Reading` under the same lock.
            let published = self.inner.published();
            OnCompaction::Ends.check(at, published.compact).map_err(stopped)?;
            let reading = self.reading(at);
            drop(published);
            let read = LongRead::new(self.clone(), request.clone(), at, current, reading);
            Ok(Read::Long(Box::new(read.begun(begun))))
        })
    }

    /// Reads a whole range at the revision `at`, which the caller has validated under the lock
    /// `published`. `current` is the revision for the response header.
    pub(super) fn range_with(
        &self,
        request: &Range,
        at: Revision,
        current: Revision,
        published: std::sync::RwLockReadGuard<'_, Published>,
    ) -> Result<RangeOutcome, Stop> {
        let begun = self.begin(request, at, published, Scan::new(request, usize::MAX))?;
        self.complete(request, begun, at, current)
    }

    /// Reads the first batch at the revision `at`, and releases the lock `published`. A limited or
    /// count-only read does not visit every key, but must report the total. At the current
    /// revision, this also gets that total from the bucket counts.
    pub(super) fn begin(
        &self,
        request: &Range,
        at: Revision,
        published: std::sync::RwLockReadGuard<'_, Published>,
        mut scan: Scan,
    ) -> Result<Begun, Stop> {
        let current = published.revision;
        assert!(at <= current, "a read at {at} begins before its revision exists: {current}");
        // A limited or count-only read gets its total from `counts`. That does not work in the
        // middle of a transaction, because the counts reflect only whole revisions.
        let uses_counts = (scan.is_limited() || request.count_only) && scan.rows == ALL_ROWS;
        let counted_span = match &request.range {
            KeyRange::Span { start, end } if uses_counts && !request.range.is_empty() => {
                Some((start, end))
            }
            _ => None,
        };

        // Take what we need from `counts` before `enter_with` releases their lock.
        let plan = match counted_span {
            Some((start, end)) if at == current => Some(published.counts.plan(start, end)),
            _ => None,
        };
        let needs_only_counts = request.count_only && counted_span.is_some();
        let count_check = if needs_only_counts {
            None
        } else {
            Some(scan.count_check(request, &published.counts))
        };
        let entered = self.inner.enter_with(published);

        if needs_only_counts {
            scan.done = true;
        } else {
            let read_view = ReadView { count_check: count_check.as_ref(), ..entered.read_view(at) };
            scan.step(request, &read_view, keys_in_view(), FIRST_BATCH_BYTES)?;
            scan.read_ahead(request, &read_view)?;
            // A walk that has covered the whole range has already counted it.
            if scan.done && !scan.full() {
                return Ok(Begun { scan, counting: None, total: None });
            }
        }

        let counting = match plan {
            Some(plan) => Some(Counting::Known(plan.count(&entered.read_view(current))?)),
            None if counted_span.is_some() => Some(Counting::Older),
            None => None,
        };
        Ok(Begun { scan, counting, total: None })
    }

    /// Reads the rest of a range without a pause.
    pub(super) fn complete(
        &self,
        request: &Range,
        mut begun: Begun,
        at: Revision,
        current: Revision,
    ) -> Result<RangeOutcome, Stop> {
        RangeOutcome::from_chunks(current, || {
            begun.next_chunk(self, request, at, OnCompaction::Ends)
        })
    }
}

/// A read after its first batch.
#[derive(Clone)]
pub(super) struct Begun {
    pub scan: Scan,
    /// `None` if the total comes from a walk.
    counting: Option<Counting>,
    /// `None` until the first walk over the range has ended.
    total: Option<Total>,
}

/// The response's `count`, which may still need steps, and its `more` flag.
#[derive(Clone)]
struct Total {
    count: Count,
    more: bool,
}

impl Begun {
    /// Continues the read for a few milliseconds. A `LongRead` pauses between calls, while
    /// `Store::complete` calls this in a loop.
    pub(super) fn next_chunk(
        &mut self,
        store: &Store,
        request: &Range,
        at: Revision,
        on_compaction: OnCompaction,
    ) -> Result<RangeChunk, Stop> {
        for _ in 0..buggify!("read_chunk_is_short", 1, CHUNK_BATCHES) {
            let room = BATCH_BYTES.saturating_sub(self.scan.unread_bytes());
            if self.scan.done || room == 0 {
                break;
            }
            store.next_step(request, &mut self.scan, at, room, on_compaction)?;
        }
        if self.scan.done && self.total.is_none() {
            let count = self.count(store, request, at);
            self.total = Some(Total { count, more: self.scan.has_more(request) });
        }

        let kvs = store.next_keys(request, &mut self.scan, at, on_compaction)?;
        if !kvs.is_empty() || !self.scan.done {
            return Ok(RangeChunk::Keys(kvs));
        }
        let walks_again = self.scan.next_round();
        if walks_again {
            return Ok(RangeChunk::Keys(Vec::new()));
        }

        // All keys are returned, and only the count remains. If it needs more steps, return an
        // empty chunk, so that the caller calls again.
        let total = self.total.as_mut().expect("the walk is done");
        for _ in 0..CHUNK_BATCHES {
            if let Some(count) = total.count.step(store, at, self.scan.rows, on_compaction)? {
                return Ok(RangeChunk::End { count, more: total.more });
            }
        }
        Ok(RangeChunk::Keys(Vec::new()))
    }

    /// Tells whether the read can finish without touching the store again: all rows are loaded, and
    /// the count is known.
    pub(super) fn is_short(&self) -> bool {
        let is_whole = self.scan.done && !self.scan.is_partial();
        is_whole && !matches!(self.counting, Some(Counting::Older))
    }

    /// Starts to compute the response's `count` after the walk. A walk over the whole range has
    /// already counted the keys. Otherwise, this uses the bucket counts if possible, or else a
    /// second walk.
    fn count(&self, store: &Store, request: &Range, at: Revision) -> Count {
        let stops_early = request.count_only || self.scan.full();
        match self.counting {
            Some(Counting::Known(count)) if stops_early => Count::done(count),
            Some(Counting::Older) if stops_early => Count::page(store, &request.range, at),
            None if self.scan.full() => Count::walk(&request.range),
            _ => Count::done(self.scan.seen),
        }
    }
}

/// The state of a read after its first batch.
pub enum Read {
    Done(RangeOutcome),
    /// The read has more batches.
    Long(Box<LongRead>),
}

/// Whether a failed read may start again.
pub(super) enum Retry {
    Again(Rejection),
    Never(Rejection),
}

impl From<Rejection> for Retry {
    fn from(rejection: Rejection) -> Self {
        Self::Never(rejection)
    }
}

/// Validates `asked`, the revision of a range request outside a transaction, and returns the
/// revision to read. As in etcd, zero or less means `current`.
pub(super) fn read_at(
    asked: i64,
    current: Revision,
    compact: Option<Revision>,
) -> Result<Revision, Rejection> {
    if asked <= 0 {
        return Ok(current);
    }
    if asked > current.0 {
        return Err(Rejection::FutureRevision);
    }
    match compact {
        Some(compact) if asked < compact.0 => Err(Rejection::Compacted(compact)),
        _ => Ok(Revision(asked)),
    }
}

/// Decides whether a running read fails when a compaction passes its revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnCompaction {
    /// The read fails, because its rows may be gone.
    Ends,
    /// The read continues, because its [`Reading`](super::compaction::Reading) guard keeps the rows
    /// from being deleted.
    Harmless,
}

impl OnCompaction {
    /// Fails if `at` is below the compact revision, unless the read's rows are protected.
    pub(super) fn check(self, at: Revision, compact: Option<Revision>) -> Result<(), Stop> {
        match compact {
            Some(compact) if at < compact && self == Self::Ends => Err(Stop::Compacted(compact)),
            _ => Ok(()),
        }
    }
}
