//! Ranges: etcd's read with all its options.
//!
//! A read consists of *batches*. Each batch has its own short view, so a long list does not keep old pages in use. All
//! batches read the same revision. `gather.rs` has the walk over the keys, and `counting.rs` the count. A few batches
//! are a *slice* ([`Begun::slice`]). A read with more than one batch can continue as a [`LongRead`], which pauses
//! between its slices.
//!
//! A write reads only single keys for its response. Its other reads follow after the commit (`write/response.rs`).
//!
//! A compaction beyond this revision can come between two batches. If the client asked for this revision, it
//! gets an error. If it asked for the newest revision, the read starts again. A [`LongRead`] is not disturbed,
//! because the rows that it needs stay until it ends.

use mainstay_runtime::buggify;
use mainstay_types::Revision;

use super::counting::{Count, Counting};
use super::long_read::{LongRead, sorting_bytes};
use super::read_view::{ALL_ROWS, Damage, Frame};
use super::scan::{BATCH_BYTES, BATCH_KEYS, Gather};
use super::store::{Published, Store};
use crate::command::{KeyRange, KeyValue, Range, RangeOutcome, Refusal, Slice};

fn keys_in_view() -> usize {
    buggify!("read_takes_one_key", 1, BATCH_KEYS)
}

/// The number of batches in one slice of a read. They take a few milliseconds.
const SLICE_BATCHES: usize = 8;

/// The maximum number of keys of a sorted result in one slice.
const SORTED_KEYS: usize = 4096;

/// How often a read of the newest revision starts again.
const RETRIES: usize = 16;

/// Why a read stops early.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// A compaction went beyond the revision of the read.
    Overtaken(Revision),
    Damaged(Damage),
}

impl From<Damage> for Stop {
    fn from(damage: Damage) -> Self {
        Self::Damaged(damage)
    }
}

impl Store {
    /// Reads keys at one revision.
    ///
    /// # Errors
    /// [`Refusal::FutureRevision`], [`Refusal::Compacted`], [`Refusal::Damaged`].
    pub fn range(&self, request: &Range) -> Result<RangeOutcome, Refusal> {
        patiently(self.again(|| {
            let published = self.inner.published();
            let current = published.revision;
            let at = read_at(request.revision, current, published.compact)?;
            self.range_with(request, at, current, published)
                .map_err(|stop| self.stopped(stop, request.revision <= 0))
        }))
    }

    /// Reads one key at the current revision.
    ///
    /// # Errors
    /// [`Refusal::Damaged`].
    #[cfg(test)]
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, Refusal> {
        let entered = self.enter();
        let frame = entered.frame(entered.revision);
        let found = frame.find(key).and_then(|found| match found {
            Some(found) => frame.key_value(&found, &mut Default::default()).map(Some),
            None => Ok(None),
        });
        found.map_err(|damage| self.damaged(damage))
    }

    /// Counts the existing keys of a range at a revision.
    ///
    /// # Errors
    /// [`Refusal::FutureRevision`], [`Refusal::Compacted`], [`Refusal::Damaged`].
    #[cfg(test)]
    pub fn count(&self, range: &KeyRange, at: Revision) -> Result<u64, Refusal> {
        let request = Range { count_only: true, ..Range::newest(range.clone()) };
        let published = self.inner.published();
        let at = read_at(at.0.max(1), published.revision, published.compact)?;
        let current = published.revision;
        let outcome = self.range_with(&request, at, current, published);
        outcome.map(|outcome| outcome.count).map_err(|stop| self.refuse(stop))
    }

    /// Reads the next batch. The revision may have been compacted in the meantime.
    pub(super) fn next_step(
        &self,
        request: &Range,
        gather: &mut Gather,
        at: Revision,
        bytes_max: usize,
        overtaking: Overtaking,
    ) -> Result<(), Stop> {
        let published = self.inner.published();
        let bytes_max = buggify!("read_takes_few_bytes", 1, bytes_max);
        overtaking.check(at, published.compact)?;
        let ledger = gather.ledger(request, &published.counts);
        let entered = self.inner.enter_with(published);
        let frame = Frame { ledger: Some(&ledger), ..entered.frame(at) };
        Ok(gather.step(request, &frame, keys_in_view(), bytes_max)?)
    }

    /// Takes the next keys of the result. A sorted result reads them now.
    fn next_keys(
        &self,
        request: &Range,
        gather: &mut Gather,
        at: Revision,
        overtaking: Overtaking,
    ) -> Result<Vec<KeyValue>, Stop> {
        if !gather.is_sorted() {
            return Ok(gather.take(request));
        }
        let published = self.inner.published();
        overtaking.check(at, published.compact)?;
        let entered = self.inner.enter_with(published);
        Ok(gather.read_sorted(request, &entered.frame(at), SORTED_KEYS, BATCH_BYTES)?)
    }

    /// Repeats a read of the newest revision when a compaction goes beyond it. Returns `None` after [`Retry::Elsewhere`].
    pub(super) fn again<T>(
        &self,
        mut read: impl FnMut() -> Result<T, Retry>,
    ) -> Result<Option<T>, Refusal> {
        let mut tries = 0;
        loop {
            tries += 1;
            match read() {
                Ok(found) => return Ok(Some(found)),
                Err(Retry::Elsewhere) => return Ok(None),
                Err(Retry::Again(_)) if tries < RETRIES => {}
                Err(Retry::Again(refusal) | Retry::Never(refusal)) => return Err(refusal),
            }
        }
    }

    /// Turns a stop into a refusal, and tells whether another attempt makes sense.
    pub(super) fn stopped(&self, stop: Stop, newest: bool) -> Retry {
        match stop {
            Stop::Overtaken(compact) if newest => Retry::Again(Refusal::Compacted(compact)),
            stop => Retry::Never(self.refuse(stop)),
        }
    }

    pub(super) fn refuse(&self, stop: Stop) -> Refusal {
        match stop {
            Stop::Overtaken(compact) => Refusal::Compacted(compact),
            Stop::Damaged(damage) => self.damaged(damage),
        }
    }

    /// Starts a read and reads its first batch. A short read is then complete. The caller should continue a
    /// long one on a thread where it delays nobody.
    ///
    /// # Errors
    /// [`Refusal::FutureRevision`], [`Refusal::Compacted`], [`Refusal::Damaged`].
    pub fn read(&self, request: &Range) -> Result<Read, Refusal> {
        patiently(self.read_at_pace(request, Pace::Patient))
    }

    /// Like [`Store::read`], but returns `None` if the read would first have to complete a postponed deletion.
    ///
    /// # Errors
    /// As [`Store::read`].
    pub fn try_read(&self, request: &Range) -> Result<Option<Read>, Refusal> {
        self.read_at_pace(request, Pace::Prompt)
    }

    fn read_at_pace(&self, request: &Range, pace: Pace) -> Result<Option<Read>, Refusal> {
        self.again(|| {
            let published = self.inner.published();
            pace.permits(|| self.is_postponed(&request.range))?;
            let current = published.revision;
            let at = read_at(request.revision, current, published.compact)?;
            let stopped = |stop| self.stopped(stop, request.revision <= 0);
            let gather = Gather::new(request, sorting_bytes());
            let begun = self.begin(request, at, published, gather).map_err(stopped)?;
            if begun.is_short(at) {
                return self.complete(request, begun, at, current).map(Read::Done).map_err(stopped);
            }
            // NB: Check the revision again under the lock. Otherwise, its rows may already be gone.
            let published = self.inner.published();
            Overtaking::Ends.check(at, published.compact).map_err(stopped)?;
            let reading = self.reading(at);
            drop(published);
            let read = LongRead::new(self.clone(), request.clone(), at, current, reading);
            Ok(Read::Long(Box::new(read.begun(begun))))
        })
    }

    /// Reads at a valid revision. The caller has checked it and still holds the lock. `current` is the current
    /// revision that the answer contains.
    pub(super) fn range_with(
        &self,
        request: &Range,
        at: Revision,
        current: Revision,
        published: std::sync::RwLockReadGuard<'_, Published>,
    ) -> Result<RangeOutcome, Stop> {
        let begun = self.begin(request, at, published, Gather::new(request, usize::MAX))?;
        self.complete(request, begun, at, current)
    }

    /// Reads the first batch, and counts the keys as far as this is possible at the same moment.
    pub(super) fn begin(
        &self,
        request: &Range,
        at: Revision,
        published: std::sync::RwLockReadGuard<'_, Published>,
        mut gather: Gather,
    ) -> Result<Begun, Stop> {
        let current = published.revision;
        assert!(at <= current, "a read at {at} begins before its revision exists: {current}");
        // The counts know only whole revisions.
        let counts = (gather.is_limited() || request.count_only) && gather.rows == ALL_ROWS;
        let mut counting = match &request.range {
            KeyRange::Span { start, end } if counts && !request.range.is_empty() => {
                let plan = published.counts.plan(start, end);
                Some(Counting { plan, since: published.recent.since(at, &request.range) })
            }
            _ => None,
        };
        let walks = !request.count_only || counting.is_none();
        let ledger = walks.then(|| gather.ledger(request, &published.counts));
        let entered = self.inner.enter_with(published);
        let now = entered.revision;
        if walks {
            let frame = Frame { ledger: ledger.as_ref(), ..entered.frame(at) };
            gather.step(request, &frame, keys_in_view(), BATCH_BYTES)?;
        }
        if gather.done && !gather.full() {
            counting = None;
        }
        gather.done |= !walks;
        let counting = match counting {
            Some(counting) => {
                let counted = counting.now(&entered.frame(now))?;
                Some((counting, counted))
            }
            None => None,
        };
        Ok(Begun { gather, counting, total: None })
    }

    /// Reads the rest of a range without a pause.
    pub(super) fn complete(
        &self,
        request: &Range,
        mut begun: Begun,
        at: Revision,
        current: Revision,
    ) -> Result<RangeOutcome, Stop> {
        RangeOutcome::from_slices(current, || begun.slice(self, request, at, Overtaking::Ends))
    }
}

/// A read after its first batch.
#[derive(Clone)]
pub(super) struct Begun {
    pub gather: Gather,
    /// The data to count the whole range, and its number of keys at the moment of the first batch.
    counting: Option<(Counting, u64)>,
    /// The count of the range, and whether there are more keys than the limit. They are known when the walk has
    /// reached its end for the first time.
    total: Option<(Count, bool)>,
}

impl Begun {
    /// Reads on for a few milliseconds. All reads advance with this method. Some pause after it, and others do not.
    pub(super) fn slice(
        &mut self,
        store: &Store,
        request: &Range,
        at: Revision,
        overtaking: Overtaking,
    ) -> Result<Slice, Stop> {
        for _ in 0..buggify!("read_slice_is_short", 1, SLICE_BATCHES) {
            if self.gather.done {
                break;
            }
            store.next_step(request, &mut self.gather, at, BATCH_BYTES, overtaking)?;
        }
        if self.gather.done && self.total.is_none() {
            self.total = Some((self.count(request, at), self.gather.has_more(request)));
        }
        let kvs = store.next_keys(request, &mut self.gather, at, overtaking)?;
        if !kvs.is_empty() || !self.gather.done || self.gather.next_round() {
            return Ok(Slice::Keys(kvs));
        }
        let (count, more) = self.total.as_mut().expect("the walk is done");
        for _ in 0..SLICE_BATCHES {
            if let Some(count) = count.step(store, &request.range, at, overtaking)? {
                return Ok(Slice::End { count, more: *more });
            }
        }
        Ok(Slice::Keys(Vec::new()))
    }

    /// Tells whether the rest of the result only needs data in memory.
    pub(super) fn is_short(&self, at: Revision) -> bool {
        let counted = |(counting, _): &(Counting, u64)| counting.since.after <= at;
        let is_whole = self.gather.done && !self.gather.is_partial();
        is_whole && self.counting.as_ref().is_none_or(counted)
    }

    /// Starts to count the range when all keys of the result are read.
    fn count(&self, request: &Range, at: Revision) -> Count {
        match &self.counting {
            Some((counting, now)) if request.count_only || self.gather.full() => {
                Count::at(&request.range, at, &counting.since, *now)
            }
            None if self.gather.full() => Count::walk(&request.range, self.gather.rows),
            _ => Count::Done(self.gather.seen),
        }
    }
}

/// The state of a read after its first batch.
pub enum Read {
    /// The read is complete.
    Done(RangeOutcome),
    /// The read has more batches.
    Long(Box<LongRead>),
}

/// Whether a failed read may start again.
pub(super) enum Retry {
    Again(Refusal),
    Never(Refusal),
    /// A prompt read has met a postponed deletion.
    Elsewhere,
}

/// Whether a read may complete a postponed deletion, which can take seconds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    Patient,
    Prompt,
}

impl Pace {
    /// Ends a prompt read whose keys are postponed.
    ///
    /// NB: Call this under the lock with which the read takes its view. Otherwise, a deletion can come in between.
    pub(super) fn permits(self, is_postponed: impl FnOnce() -> bool) -> Result<(), Retry> {
        if self == Self::Prompt && is_postponed() { Err(Retry::Elsewhere) } else { Ok(()) }
    }
}

/// Returns the result of a patient read.
pub(super) fn patiently<T>(read: Result<Option<T>, Refusal>) -> Result<T, Refusal> {
    read.map(|found| found.expect("only a prompt read gives up"))
}

impl From<Refusal> for Retry {
    fn from(refusal: Refusal) -> Self {
        Self::Never(refusal)
    }
}

/// Checks the revision that a plain read asks for. Returns the revision to read.
pub(super) fn read_at(
    asked: i64,
    current: Revision,
    compact: Option<Revision>,
) -> Result<Revision, Refusal> {
    if asked <= 0 {
        return Ok(current);
    }
    if asked > current.0 {
        return Err(Refusal::FutureRevision);
    }
    match compact {
        Some(compact) if asked < compact.0 => Err(Refusal::Compacted(compact)),
        _ => Ok(Revision(asked)),
    }
}

/// Whether a compaction may go beyond the revision of a read while the read lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Overtaking {
    /// The read must end then, because its rows may be gone.
    Ends,
    /// The rows stay, because the read has a [`Reading`](super::compaction::Reading).
    Harmless,
}

impl Overtaking {
    /// Checks that the rows of a revision still exist.
    pub(super) fn check(self, at: Revision, compact: Option<Revision>) -> Result<(), Stop> {
        match compact {
            Some(compact) if at < compact && self == Self::Ends => Err(Stop::Overtaken(compact)),
            _ => Ok(()),
        }
    }
}
