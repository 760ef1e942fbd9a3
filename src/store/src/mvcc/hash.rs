//! HashKV: one number for the whole key space up to a revision. It is equal to the number that etcd
//! computes.
//!
//! The hash is CRC-32C over `key` (the name of etcd's bucket), followed by the key and value of
//! each row in the order of revisions, as etcd stores them. Some rows are left out. With the
//! compact revision C and the requested revision R, these are:
//! - rows above R;
//! - tombstones at or below C;
//! - rows at or below C for which there is a newer row of the same key up to R. This rule does not
//!   apply if no key exists at R. The set of rows to keep is then empty, and etcd treats an empty
//!   set like "keep all".
//!
//! Members remove compacted rows at different times. So the hash is computed *as if the removal for
//! C were complete*. Each row names the row that it replaces, so the code knows which rows to leave
//! out.
//!
//! A store from a backup that was restored with `--bump-revision` has one more row, without key and
//! value (`store.rs`). It counts like the row of a key that exists.
//!
//! etcd remembers up to ten hashes that it computed during compactions. It responds to a request
//! for exactly such a revision from memory. This hash covers the rows that existed before the
//! compaction, and its compact revision is the previous one. etcd's memory is local and lost at a
//! restart. It also skips a compaction that came before the previous one was finished.
//!
//! Mainstay derives these hashes from the log alone, as if each compaction finished at once. It
//! computes a hash before it removes the first row of the compaction, or earlier on request, and
//! stores it in the tables. So all members always give the same result. It is the result of an etcd
//! that has not restarted since and whose compactions did not overlap.
//!
//! No value is decompressed, because the checksum of its row stands in for it (`crc.rs`). The scan
//! verifies the checksum of each block, so it still finds damage on the disk. A compaction skips
//! the rows that have not changed since the previous one (`spans.rs`). If the store does not fit
//! into the page cache, all hashes do, so only the scrub finds damage in those rows.
//!
//! A hash also finds missing rows. The scan continues to the newest revision, and the number of
//! keys that exist according to the rows must be equal to the counted number (see `counts`).
//! Otherwise, it is [`Corruption`].

use std::ops::Bound;
use std::sync::Arc;

use mainstay_command::{Rejection, RowId};
use mainstay_types::Revision;

use super::codec::{self, Body, Head};
use super::compaction::{Compaction, CompactionGuard, finished_compaction_in};
use super::crc::{append_body, concatenate};
use super::read_view::{Corruption, GapCheck, decode_head};
use super::spans::{RowSet, Span, Spans};
use super::store::{Inner, Published, Store};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    pub hash: u32,
    /// The compact revision that was used for the hash, or −1 if there was none.
    pub compact_revision: i64,
    pub hash_revision: i64,
}

/// The number of rows that are read in one view.
const BATCH_ROWS: usize = 1000;

/// Returns the hash of an empty key space, which is the hash of the bucket's name.
fn seed() -> u32 {
    crc32c::crc32c(b"key")
}

impl Store {
    /// Computes HashKV at `revision`, or at the current revision for 0. Like etcd, it returns the
    /// saved hash if a recent compaction was at exactly that revision. Otherwise, it reads every
    /// row. [`hash_job`](Self::hash_job) does the same in steps.
    ///
    /// # Errors
    /// [`Rejection::FutureRevision`], [`Rejection::Compacted`], [`Rejection::Damaged`].
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, Rejection> {
        let mut job = self.hash_job(revision)?;
        loop {
            if let Some(done) = job.advance()? {
                return Ok(done);
            }
        }
    }

    /// Starts to hash the key space at a revision. No compacted rows are removed until the job is
    /// dropped.
    ///
    /// # Errors
    /// [`Rejection::FutureRevision`], [`Rejection::Compacted`].
    pub fn hash_job(&self, revision: i64) -> Result<HashJob, Rejection> {
        let hold = self.hold_compaction();
        let (present, remembered) = self.remembered(revision);
        // NB: 0 means the current revision, even if there was a compaction at revision 0.
        match remembered {
            Some(remembered) if revision != 0 => Ok(self.remembered_job(remembered, present, hold)),
            _ => self.plain_hash_job(revision, hold),
        }
    }

    /// Starts to hash the key space at `revision`, for a comparison between members. Unlike
    /// `hash_job`, it never uses the hash saved by a compaction, so the result is always based on
    /// the current compact revision.
    ///
    /// # Errors
    /// [`Rejection::FutureRevision`], [`Rejection::Compacted`].
    pub fn keyspace_hash_job(&self, revision: i64) -> Result<HashJob, Rejection> {
        let hold = self.hold_compaction();
        self.plain_hash_job(revision, hold)
    }

    /// Returns a job that yields the hash of the compaction at exactly `revision`, for a comparison
    /// between members. Returns `None` if none of this member's recent compactions was at that
    /// revision.
    pub fn compaction_hash_job(&self, revision: i64) -> Option<HashJob> {
        let hold = self.hold_compaction();
        let (present, remembered) = self.remembered(revision);
        Some(self.remembered_job(remembered?, present, hold))
    }

    /// Returns the current revision with its key count, and the hash of the compaction at
    /// `revision` if there was a recent one.
    ///
    /// NB: Both are read under the `published` lock. Otherwise, the compaction could be newer than
    /// the revision at which the keys were counted.
    fn remembered(&self, revision: i64) -> (Present, Option<Remembered>) {
        let published = self.inner.published();
        (Present::of(&published), self.inner.physical_compaction().compaction_hash(revision))
    }

    /// Returns a job for a compaction's hash. The job is already done if the hash is known.
    fn remembered_job(
        &self,
        remembered: Remembered,
        present: Present,
        hold: CompactionGuard,
    ) -> HashJob {
        match remembered {
            Remembered::Known(hash) => HashJob::done(hash),
            Remembered::Computable(compaction) => {
                self.rows_job(Rows::of_compaction(compaction, present), hold)
            }
        }
    }

    /// Validates `revision` and starts to hash the rows, ignoring the hashes of compactions.
    fn plain_hash_job(&self, revision: i64, hold: CompactionGuard) -> Result<HashJob, Rejection> {
        let published = self.inner.published();
        let current = published.revision;
        let compact = published.compact;
        let present = Present::of(&published);
        drop(published);

        if revision < 0 {
            let compact_revision = compact.map_or(-1, |compact| compact.0);
            let hash = HashKv { hash: seed(), compact_revision, hash_revision: revision };
            return Ok(HashJob::done(hash));
        }
        let revision = if revision == 0 { current } else { Revision(revision) };
        if revision > current {
            return Err(Rejection::FutureRevision);
        }
        if let Some(compact) = compact
            && revision < compact
        {
            return Err(Rejection::Compacted(compact));
        }
        Ok(self.rows_job(Rows::new(compact, revision, present), hold))
    }

    fn rows_job(&self, mut rows: Rows, hold: CompactionGuard) -> HashJob {
        // Members and archivers ask for a hash every few minutes. Reading all rows each time would
        // keep the disk permanently busy if they are not cached.
        if self.storage().exceeds_page_cache() {
            let spans = self.inner.physical_compaction().intact_spans();
            rows.old = spans.filter(|it| Some(it.revision) <= rows.compact).map(OldSpans::new);
        }
        HashJob {
            state: State::Rows { rows: Box::new(rows), inner: self.inner.clone(), _hold: hold },
        }
    }
}

/// The current revision and its key count. A hash scan checks the count to detect missing rows.
#[derive(Clone, Copy, Debug)]
pub(super) struct Present {
    revision: Revision,
    live: u64,
}

impl Present {
    pub(super) fn of(published: &Published) -> Self {
        Self { revision: published.revision, live: published.counts.total() }
    }
}

/// The hash of a recent compaction: either already saved, or still computable because the
/// compaction has deleted no rows yet.
pub(super) enum Remembered {
    Known(HashKv),
    Computable(Compaction),
}

pub struct HashJob {
    state: State,
}

enum State {
    Rows { rows: Box<Rows>, inner: Arc<Inner>, _hold: CompactionGuard },
    Done(HashKv),
}

impl HashJob {
    fn done(hash: HashKv) -> Self {
        Self { state: State::Done(hash) }
    }

    /// Reads the next rows, which takes a few milliseconds. Returns the hash when it is complete.
    ///
    /// # Errors
    /// [`Rejection::Damaged`].
    pub fn advance(&mut self) -> Result<Option<HashKv>, Rejection> {
        self.step(mainstay_runtime::buggify!("hash_reads_each_row", 1, BATCH_ROWS))
    }

    /// Reads up to `rows_max` further rows. Returns the hash when it is complete.
    ///
    /// # Errors
    /// [`Rejection::Damaged`].
    pub fn step(&mut self, rows_max: usize) -> Result<Option<HashKv>, Rejection> {
        let hash = match &mut self.state {
            State::Done(hash) => return Ok(Some(*hash)),
            State::Rows { rows, inner, .. } => match rows.step(inner, rows_max) {
                Ok(true) => rows.hash(),
                Ok(false) => return Ok(None),
                Err(damage) => return Err(inner.damaged(damage)),
            },
        };
        self.state = State::Done(hash);
        Ok(Some(hash))
    }
}

/// Returns how much a row counts towards a step's row limit. Large rows count as several, so that
/// steps stay short.
pub(super) fn step_weight(stored: &[u8]) -> usize {
    1 + stored.len() / (8 << 10)
}

/// Like [`step_weight`]. An omitted value counts too, because the scan verifies its whole block.
pub(super) fn head_weight(head: &Head<'_>) -> usize {
    step_weight(head.row.body) + head.omitted / (32 << 10)
}

/// The two-pass scan behind a hash. The first pass (`learning`) finds out which rows were replaced
/// by later ones. The second pass computes the hash.
#[derive(Debug)]
pub(super) struct Rows {
    compact: Option<Revision>,
    revision: Revision,
    /// Whether this hash is the one saved for a compaction at `revision`. etcd's compaction keeps
    /// the tombstones of that revision, which matters for `keeps_other`.
    compaction: bool,
    /// Rows at or below `compact` that compaction removes.
    gone: Vec<RowId>,
    /// Rows at or below `compact` that were replaced after `compact` and up to `revision`.
    superseded: Vec<RowId>,
    learning: bool,
    /// Where the scan continues. `None` before the first step.
    next: Option<RowId>,
    gap_check: GapCheck,
    present: Present,
    /// The number of keys that exist at `revision` according to the rows so far.
    alive: i64,
    /// The number of keys created after `revision`, minus the number of deleted ones.
    gained: i64,
    /// Whether etcd would keep a row even if no key is live: a tombstone at the revision of the
    /// compaction, or the marker row from `--bump-revision`. `hash` needs this to choose between
    /// `keeping` and `keeping_all`.
    keeps_other: bool,
    /// The running hash without the `superseded` rows. This is the usual result.
    keeping: u32,
    /// The running hash with the `superseded` rows. See `hash` for when it is used.
    keeping_all: u32,
    old: Option<OldSpans>,
    /// Only the compaction itself has this, and not a request for its hash.
    new: Option<NewSpans>,
}

/// The spans of a compaction at or below `Rows::compact`, which stand in for their rows.
#[derive(Debug)]
struct OldSpans {
    spans: Arc<Spans>,
    /// The number of the next span.
    at: usize,
    /// The end of the span that is being read, because it has lost a row.
    reads_until: Option<RowId>,
}

impl OldSpans {
    fn new(spans: Arc<Spans>) -> Self {
        Self { spans, at: 0, reads_until: None }
    }
}

/// The spans that a compaction builds for later hashes.
#[derive(Debug)]
struct NewSpans {
    spans: Spans,
    /// Rows above the previous compact revision that were replaced up to the new one.
    replaced: RowSet,
}

impl Rows {
    /// Prepares to hash the rows up to `revision`, as of the compact revision `compact`.
    fn new(compact: Option<Revision>, revision: Revision, present: Present) -> Self {
        let counted = present.revision;
        assert!(revision <= counted, "{revision} is hashed, and the keys are counted at {counted}");
        assert!(compact <= Some(revision), "{revision} is hashed after {compact:?}");
        Self {
            compact,
            revision,
            compaction: false,
            gone: Vec::new(),
            superseded: Vec::new(),
            learning: compact.is_some(),
            next: None,
            gap_check: GapCheck::above(compact.unwrap_or_default()),
            present,
            alive: 0,
            gained: 0,
            keeps_other: false,
            keeping: seed(),
            keeping_all: seed(),
            old: None,
            new: None,
        }
    }

    /// Prepares the hash that is saved for `compaction`.
    pub(super) fn of_compaction(compaction: Compaction, present: Present) -> Self {
        Self { compaction: true, ..Self::new(compaction.previous, compaction.revision, present) }
    }

    /// Like [`Rows::of_compaction`], but skips what `old` knows, and builds [`Rows::into_spans`].
    pub(super) fn with_spans(
        compaction: Compaction,
        present: Present,
        old: Option<Arc<Spans>>,
    ) -> Self {
        Self {
            learning: true,
            old: old.filter(|it| Some(it.revision) == compaction.previous).map(OldSpans::new),
            new: Some(NewSpans {
                spans: Spans::new(compaction.revision),
                replaced: RowSet::default(),
            }),
            ..Self::of_compaction(compaction, present)
        }
    }

    /// Returns the spans for the next compaction, after a complete scan.
    pub(super) fn into_spans(self) -> Option<Spans> {
        self.new.map(|new| new.spans)
    }

    /// Returns the result of a complete scan.
    pub(super) fn hash(&self) -> HashKv {
        assert!(!self.learning, "the hash of {} is not complete", self.revision);
        // etcd skips the old rows that are not in its `keep` set, but only if that set is
        // non-empty. To match, include the superseded rows if the set would be empty.
        let keeps = self.alive != 0 || self.keeps_other;
        HashKv {
            hash: if keeps { self.keeping } else { self.keeping_all },
            compact_revision: self.compact.map_or(-1, |compact| compact.0),
            hash_revision: self.revision.0,
        }
    }

    /// Continues the scan until the [`head_weight`] of its rows adds up to `weight_max`. Returns
    /// `true` once the hash is complete.
    pub(super) fn step(&mut self, inner: &Inner, weight_max: usize) -> Result<bool, Corruption> {
        let entered = inner.enter();
        if self.next.is_none() {
            self.gap_check = self.new_gap_check(inner);
        }
        // The first pass looks for replaced rows that still exist. Rows below the last finished
        // compaction replace no such row, so the pass starts at that revision.
        //
        // NB: Read that revision from the view. The copy in memory may already reflect deletions
        // that are not committed, and whose rows are still in the view.
        let mut next = match self.next {
            Some(next) => next,
            None if self.learning => {
                RowId::new(finished_compaction_in(&entered.view)?.unwrap_or_default(), 0)
            }
            None => RowId::new(Revision(0), 0),
        };

        // The second pass continues beyond the hashed revision, to count the keys for `end_pass`.
        let upto = if self.learning { self.revision } else { self.present.revision };
        let mut weight = 0;
        while weight < weight_max {
            let span_end = match self.next_stretch(inner, &mut next) {
                Stretch::Skipped => {
                    weight += 1;
                    continue;
                }
                Stretch::Until(end) => Some(end),
                Stretch::Rest => None,
            };
            let from = codec::row_key(next);
            let to = codec::row_key(span_end.unwrap_or(RowId::new(upto.next(), 0)));
            let mut rows =
                entered.view.try_scan_heads(Bound::Included(&from), Bound::Excluded(&to));
            while weight < weight_max {
                let Some(entry) = rows.next() else {
                    self.pass_keyless(inner, next, span_end);
                    let Some(span_end) = span_end else {
                        self.next = Some(next);
                        self.gap_check.end(upto)?;
                        return self.end_pass(inner);
                    };
                    next = span_end;
                    break;
                };
                let (key, stored) = entry?;
                let id = codec::parse_row_key(&key).ok_or(Corruption::Meta("row key"))?;
                let head = decode_head(id, &stored)?;
                self.pass_keyless(inner, next, Some(id));
                self.see(id, &head)?;
                next = RowId::new(id.main, id.sub + 1);
                weight += head_weight(&head);
            }
        }
        self.next = Some(next);
        Ok(false)
    }

    fn see(&mut self, id: RowId, head: &Head<'_>) -> Result<(), Corruption> {
        self.gap_check.see(id)?;
        if self.learning {
            self.learn(id, &head.row);
        } else if id.main > self.revision {
            self.gained += change_of(id, &head.row)?;
        } else {
            self.feed(id, head)?;
        }
        Ok(())
    }

    /// Says how far to read from the row `next` on. If that is in an old span which has lost no
    /// row, hashes the span instead, and moves `next` to its end.
    fn next_stretch(&mut self, inner: &Inner, next: &mut RowId) -> Stretch {
        if self.learning {
            return Stretch::Rest;
        }
        let Some(old) = &mut self.old else { return Stretch::Rest };
        if let Some(end) = old.reads_until.filter(|end| *next < *end) {
            return Stretch::Until(end);
        }
        let Some(span) = old.spans.get(old.at) else { return Stretch::Rest };
        let end = old.spans.end_of(old.at);
        old.at += 1;
        let has_one = |rows: &[RowId]| rows.last().is_some_and(|row| *row < end);
        if has_one(&self.superseded) || has_one(&self.gone) {
            old.reads_until = Some(end);
            return Stretch::Until(end);
        }

        if let Some(new) = &mut self.new {
            new.spans.push(span);
        }
        self.keeping = concatenate(self.keeping, span.crc, span.bytes);
        self.keeping_all = concatenate(self.keeping_all, span.crc, span.bytes);
        self.alive += i64::from(span.keys);
        self.keeps_other |= inner.keyless.is_some_and(|keyless| RowId::new(keyless, 0) < end);
        *next = end;
        Stretch::Skipped
    }

    /// Begins the second pass after the first. After the second, verifies that the rows add up to
    /// the store's number of keys, and returns `true`.
    fn end_pass(&mut self, inner: &Inner) -> Result<bool, Corruption> {
        if self.learning {
            self.begin_second_pass(inner);
            return Ok(false);
        }
        let found = self.alive + self.gained;
        if u64::try_from(found) != Ok(self.present.live) {
            return Err(Corruption::Live { found, counted: self.present.live });
        }
        Ok(true)
    }

    fn new_gap_check(&self, inner: &Inner) -> GapCheck {
        // A jump skips revisions, also for the compactions that were pending at that time.
        GapCheck::above(self.compact.max(inner.keyless).unwrap_or_default())
    }

    /// Rewinds the scan, and sorts what the first pass has learnt for `take_row`.
    fn begin_second_pass(&mut self, inner: &Inner) {
        self.gap_check = self.new_gap_check(inner);
        self.gone.sort_unstable_by(|a, b| b.cmp(a));
        self.superseded.sort_unstable_by(|a, b| b.cmp(a));
        self.learning = false;
        self.next = Some(RowId::new(Revision(0), 0));
    }

    /// First pass: notes the previous row of the same key, so that the second pass can leave it out
    /// of the hash. This applies only to previous rows at or below the compact revision.
    fn learn(&mut self, id: RowId, row: &codec::Row<'_>) {
        let Some(prev) = row.prev else { return };
        if Some(id.main) <= self.compact {
            self.gone.push(prev);
        } else if Some(prev.main) <= self.compact {
            self.superseded.push(prev);
        } else if let Some(new) = &mut self.new {
            new.replaced.insert(prev);
        }
    }

    /// Second pass: adds a row to the key count and the hashes, unless compaction discards it.
    fn feed(&mut self, id: RowId, head: &Head<'_>) -> Result<(), Corruption> {
        let row = &head.row;
        let mut keep = true;
        if self.compact.is_some_and(|compact| id.main <= compact) {
            if row.tombstone {
                return Ok(());
            }
            let is_gone = take_row(&mut self.gone, id);
            if is_gone {
                return Ok(());
            }
            keep = !take_row(&mut self.superseded, id);
            self.alive += 1;
        } else {
            self.alive += change_of(id, row)?;
            self.keeps_other |= self.compaction && row.tombstone && id.main == self.revision;
        }
        self.add(id, row.tombstone, |crc| append_body(crc, id, head), keep);

        if let Some(new) = &mut self.new
            && keep
            && !row.tombstone
            && !new.replaced.contains(id)
        {
            let empty = keyless_span(id);
            let crc = append_body(empty.crc, id, head);
            let bytes = empty.bytes + (row.body.len() + head.omitted) as u64;
            new.spans.push(Span { first: id, crc, bytes, keys: 1 });
        }
        Ok(())
    }

    /// Hashes the marker row from `--bump-revision` if its id is in `from..to`. That row is not in
    /// table `Rows`, so the scan never finds it.
    fn pass_keyless(&mut self, inner: &Inner, from: RowId, to: Option<RowId>) {
        let Some(id) = inner.keyless.map(|revision| RowId::new(revision, 0)) else { return };
        let is_passed = from <= id && to.is_none_or(|to| id < to);
        if is_passed && !self.learning && id.main <= self.revision {
            self.keeps_other = true;
            self.add(id, /* tombstone */ false, |crc| crc, /* keep */ true);
            if let Some(new) = &mut self.new {
                new.spans.push(keyless_span(id));
            }
        }
    }

    /// Feeds a row in etcd's encoding into the two running hashes, but into `keeping` only
    /// if `keep` is set.
    fn add(&mut self, id: RowId, tombstone: bool, add_body: impl Fn(u32) -> u32, keep: bool) {
        let key = etcd_row_key(id, tombstone);
        let key = if tombstone { &key[..] } else { &key[..17] };
        let add = |crc| add_body(crc32c::crc32c_append(crc, key));
        // `keeping_all` is the result only if no key exists, which is known for the present. Both
        // hashes are equal until the first row is left out.
        let is_needed = self.revision < self.present.revision || self.present.live == 0;
        let same = self.keeping == self.keeping_all;
        if keep {
            self.keeping = add(self.keeping);
        }
        if is_needed {
            self.keeping_all = if same && keep { self.keeping } else { add(self.keeping_all) };
        }
    }
}

/// What the scan does next.
enum Stretch {
    Skipped,
    /// It reads the rows before this one.
    Until(RowId),
    /// It reads all further rows.
    Rest,
}

/// Returns the span of a row without a body.
fn keyless_span(id: RowId) -> Span {
    let key = &etcd_row_key(id, /* tombstone */ false)[..17];
    Span { first: id, crc: crc32c::crc32c(key), bytes: key.len() as u64, keys: 0 }
}

/// Removes the rows up to `id` from the descending `rows`. Returns `true` if `id` was among them.
fn take_row(rows: &mut Vec<RowId>, id: RowId) -> bool {
    std::iter::from_fn(|| rows.pop_if(|it| *it <= id)).last() == Some(id)
}

/// Returns how a row changes the number of existing keys.
fn change_of(id: RowId, row: &codec::Row<'_>) -> Result<i64, Corruption> {
    if row.tombstone {
        return Ok(-1);
    }
    let version = Body::parse(row.body).ok_or(Corruption::Row(id))?.version;
    Ok(i64::from(version == 1))
}

/// Returns the key of a row as etcd stores it: main number, `_`, sub number, and `t` for a
/// tombstone.
pub(crate) fn etcd_row_key(id: RowId, tombstone: bool) -> [u8; 18] {
    let mut key = [0; 18];
    let main = u64::try_from(id.main.0).expect("revisions of rows are positive");
    key[..8].copy_from_slice(&main.to_be_bytes());
    key[8] = b'_';
    key[9..17].copy_from_slice(&u64::from(id.sub).to_be_bytes());
    if tombstone {
        key[17] = b't';
    }
    key
}
