//! *Physical compaction* removes the rows that no read can reach after a compaction. It works
//! slowly in the background, and readers do not notice it.
//!
//! A compaction takes effect when it is applied. From then on, reads below its revision are
//! rejected. Physical compaction removes the rows later, one compaction after the other, in small
//! steps on the storage worker. Each compaction has three phases:
//!
//! 1. *Hash*: compute and store the hash that etcd would remember for this compaction, while all
//!    rows still exist (see `hash.rs`). It reads only the old rows near those that were replaced.
//! 2. *Delete*: read the rows between the previous compaction and this one once. Each row names the
//!    row that it replaces, which is deleted. A tombstone is deleted too, together with its entry
//!    in `Keys`, unless the key was written again. So the work depends on the number of rows
//!    between the two compactions, not on the size of the store.
//! 3. *Repack*: look at the new blocks and at those that have just lost rows, and rewrite the ones
//!    that are worth it. It looks at all blocks near the quota, after very many deletions, and if
//!    a restart has interrupted the compaction.
//!
//! Invariants
//! - Only durable compactions are carried out physically. The compaction is read from LMDB itself,
//!   so all rows up to it are in LMDB too, and a restart never returns to a state before it.
//! - The rows of the compact revision itself stay until the next compaction, including tombstones,
//!   because a watcher may still start there.
//! - Steps can be repeated. After a crash, the current compaction starts again from its beginning.
//! - The rows of a compaction are deleted only when its hash is stored, or when ten later
//!   compactions are durable. Then nobody can ask for its hash any more, not even after a crash.
//! - Each row is read before a later row causes its deletion, so the row that it replaces is never
//!   forgotten.
//! - While a [`CompactionGuard`] exists, no deletion step starts. Before the guard opens a view, it
//!   waits for a step that is already running.
//! - While a [`Reading`] exists, the rows of its revision stay.
//!   While a [`HistoryGuard`] exists, all rows from its revision on stay.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use mainstay_command::RowId;
use mainstay_runtime::buggify;
use mainstay_storage::{Detail, RowKey, Table, TxnOutcome, View, Write, WriteTxn};
use mainstay_types::Revision;

use super::codec::{self, Body};
use super::hash::{HashKv, Present, Remembered, Rows, head_weight};
use super::read_view::{Corruption, decode_head, decode_state};
use super::spans::{Spans, Tag};
use super::store::{Inner, Store};

/// In `Meta`, followed by the revision of a compaction that is not physically complete. The value
/// is the previous compact revision. The key is written when the compaction is applied, and
/// physical compaction removes it.
const META_COMPACTION: &[u8] = b"mvcc/compaction/";

/// In `Meta`, followed by the revision of a compaction. The value is its hash. Only physical
/// compaction writes it.
const META_HASH: &[u8] = b"mvcc/hash/";

/// In `Meta`: the last compaction that is physically complete. Only physical compaction writes it.
const META_FINISHED_COMPACTION: &[u8] = b"mvcc/scrubbed";

/// The number of compactions whose hashes are remembered. It is the same as in etcd.
const HASHES_MAX: usize = 10;

/// With this many removed old rows, a repack looks at all blocks instead of remembering more.
const REMOVED_OLD_MAX: usize = 200_000;

/// A step ends when it has copied this many bytes of deleted keys.
const KEY_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionProgress {
    /// There is nothing to do until the next compaction is durable.
    Idle,
    More,
    /// Work remains, but it is blocked by a [`CompactionGuard`] or by a read at an older revision.
    Paused,
}

/// Prevents the deletion of compacted rows, for a reader that needs more than one view. Hold it
/// only for a limited time.
pub struct CompactionGuard {
    inner: Arc<Inner>,
    /// The transaction of the last deletion step that started before this guard was created.
    deletion: TxnOutcome,
}

impl CompactionGuard {
    /// Opens a view. All views of one guard contain the same compacted rows. The first call may
    /// block until the storage worker has finished a running deletion step.
    ///
    /// NB: Code that copies the store's rows must use these views. Otherwise, it could copy a
    /// deleted key's old value, and then miss the tombstone because compaction has just removed it.
    /// Hashing can use any view, because it skips compacted rows anyway.
    pub fn view(&self) -> View<'_> {
        self.deletion.wait();
        self.inner.storage.view()
    }
}

impl Drop for CompactionGuard {
    fn drop(&mut self) {
        self.inner.holds.fetch_sub(1, Ordering::AcqRel);
    }
}

/// A guard that protects the rows visible at the revision `at` from physical compaction, for a read
/// that spans several views. It blocks only compactions above `at`. So a steady stream of reads at
/// newer revisions cannot starve an older compaction.
pub(super) struct Reading {
    inner: Arc<Inner>,
    at: Revision,
}

impl Reading {
    fn new(inner: &Arc<Inner>, at: Revision) -> Self {
        *inner.readings().entry(at).or_default() += 1;
        Self { inner: inner.clone(), at }
    }
}

impl Clone for Reading {
    fn clone(&self) -> Self {
        Self::new(&self.inner, self.at)
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        let mut readings = self.inner.readings();
        let count = readings.get_mut(&self.at).expect("this reading is counted");
        *count -= 1;
        if *count == 0 {
            readings.remove(&self.at);
        }
    }
}

/// Keeps the history from one revision on, even if a compaction passes it. Hold it only for a
/// limited time.
pub struct HistoryGuard {
    _reading: Reading,
}

/// A compaction that was applied.
#[derive(Clone, Copy, Debug)]
pub(super) struct Compaction {
    pub revision: Revision,
    /// The compact revision before it, or `None` for the first compaction.
    pub previous: Option<Revision>,
}

impl Compaction {
    /// Returns the row at which the delete phase starts. That is at the previous compact revision,
    /// not after it: that compaction kept all rows of its own revision, so they may need deleting
    /// now.
    fn first_row(self) -> RowId {
        RowId::new(self.previous.unwrap_or_default(), 0)
    }
}

#[derive(Debug, Default)]
pub(super) struct PhysicalCompaction {
    /// The revision of the newest compaction that may have started to delete rows. The history is
    /// still complete from this revision on.
    deleting: Option<Revision>,
    /// The transaction of the latest deletion step, which may still be running.
    deletion: TxnOutcome,
    finished_compaction: Option<Revision>,
    /// The unfinished compactions, oldest first.
    pending: VecDeque<Compaction>,
    hashes: BTreeMap<Revision, HashKv>,
    work: Option<Work>,
    /// Set when a compaction finishes. It tells the writer to look for key-count buckets (`counts`)
    /// that are now small enough to merge.
    sweep: bool,
    /// The number of rows that were removed since the last call of [`Store::take_removed`].
    removed: u64,
    /// The number of rows that were removed for the current compaction.
    removed_now: u64,
    /// The rows from before the previous compaction that the current one has removed.
    removed_old: Vec<RowId>,
    /// The newest compaction that was pending at the start. It may have removed other rows before.
    resumed: Option<Revision>,
    /// The spans that the last hashed compaction has built.
    spans: Option<Arc<Spans>>,
    /// Whether `spans` have changed since the last call of [`Store::take_spans_file`].
    has_new_spans: bool,
}

/// The phase of the current compaction, with the position at which it resumes.
#[derive(Debug)]
enum Work {
    Hash(Box<Rows>),
    Delete(RowId),
    RepackAll(RowKey),
    /// The rows whose blocks are left, in ascending order.
    Repack(VecDeque<RangeInclusive<RowKey>>),
}

impl PhysicalCompaction {
    /// Reads the stored state of physical compaction.
    pub(super) fn load(view: &View<'_>, compact: Option<Revision>) -> Result<Self, Corruption> {
        let mut loaded = Self {
            finished_compaction: finished_compaction_in(view)?,
            deleting: compact,
            ..Self::default()
        };
        let meta = view.read_table(Table::Meta)?;
        for (key, stored) in meta.iter().filter(|(key, _)| key.starts_with(META_COMPACTION)) {
            let previous = parse(key, stored)?.revision;
            let revision = suffix(META_COMPACTION, key)?;
            loaded.pending.push_back(Compaction { revision, previous });
        }
        for (key, stored) in meta.iter().filter(|(key, _)| key.starts_with(META_HASH)) {
            let revision = suffix(META_HASH, key)?;
            let Record { revision: previous, hash } = parse(key, stored)?;
            let hash = hash.ok_or(Corruption::Meta("compaction hash"))?;
            loaded.hashes.insert(revision, hash_kv(revision, previous, hash));
        }
        loaded.resumed = loaded.pending.back().map(|it| it.revision);
        if loaded.newest() != compact {
            return Err(Corruption::Meta("compact revision"));
        }
        Ok(loaded)
    }

    /// Returns the revision of the newest compaction, whether it is finished or not.
    fn newest(&self) -> Option<Revision> {
        self.pending.back().map(|it| it.revision).or(self.finished_compaction)
    }

    /// Adds a compaction that was just applied.
    pub(super) fn compacted(&mut self, compaction: Compaction) {
        self.pending.push_back(compaction);
    }

    /// Asserts that the compactions up to the newest one, `compact`, follow each other without a
    /// gap.
    pub(super) fn check(&self, compact: Option<Revision>) {
        let newest = self.newest();
        assert_eq!(newest, compact, "physical compaction does not know the newest compaction");
        for (before, next) in self.pending.iter().zip(self.pending.iter().skip(1)) {
            let Compaction { revision, previous } = *next;
            assert_eq!(
                previous,
                Some(before.revision),
                "a compaction before {revision} is missing"
            );
        }
        assert!(self.hashes.len() <= HASHES_MAX, "{} hashes are remembered", self.hashes.len());
        let last = self.hashes.last_key_value().map(|(revision, _)| *revision);
        assert!(last <= compact, "the hash of {last:?} is known at {compact:?}");
        assert!(self.work.is_none() || !self.pending.is_empty(), "rows are removed for nothing");
    }

    /// Returns whether a physical compaction has finished since the last call. If so, some
    /// key-count buckets may have become small enough to merge.
    pub(super) fn take_sweep(&mut self) -> bool {
        std::mem::take(&mut self.sweep)
    }

    /// Returns the hash of the compaction at exactly `revision`, or the inputs to compute it.
    /// Returns `None` unless that is one of the last `HASHES_MAX` compactions.
    pub(super) fn compaction_hash(&self, revision: i64) -> Option<Remembered> {
        let revision = Revision(revision);
        let pending = self.pending.iter().map(|it| &it.revision);
        let unhashed = pending.filter(|other| !self.hashes.contains_key(*other));
        let newer = unhashed.chain(self.hashes.keys()).filter(|other| **other > revision);
        // Only the last `HASHES_MAX` compactions have a hash. `newer` includes those that are not
        // hashed yet, so that fast and slow members give the same answer.
        if newer.count() >= HASHES_MAX {
            return None;
        }
        if let Some(hash) = self.hashes.get(&revision) {
            return Some(Remembered::Known(*hash));
        }
        let compaction = self.pending.iter().find(|it| it.revision == revision)?;
        Some(Remembered::Computable(*compaction))
    }

    /// Returns the spans, unless a later compaction may have deleted some of their rows.
    pub(super) fn intact_spans(&self) -> Option<Arc<Spans>> {
        self.spans.clone().filter(|spans| self.deleting <= Some(spans.revision))
    }

    fn plan_repack(&mut self, txn: &WriteTxn<'_>, compaction: Compaction) -> Work {
        let knows_removed =
            Some(compaction.revision) > self.resumed && self.removed_old.len() < REMOVED_OLD_MAX;
        if txn.is_short_of_space() || !knows_removed {
            return Work::RepackAll(RowKey::default());
        }
        self.removed_old.sort_unstable();
        let old = self.removed_old.iter().map(|row| codec::row_key(*row)..=codec::row_key(*row));
        let last = RowId::new(compaction.revision, u32::MAX);
        let new = codec::row_key(compaction.first_row())..=codec::row_key(last);
        Work::Repack(old.chain([new]).collect())
    }

    /// Takes the work at which `compaction`, the oldest pending one, begins or continues.
    fn take_work(&mut self, txn: &WriteTxn<'_>, compaction: Compaction, present: Present) -> Work {
        let unfinished = self.work.take();
        if let Some(work) = unfinished
            && !buggify!("compaction_restarts")
        {
            return work;
        }

        // Skip the hash if `HASHES_MAX` later compactions would evict it anyway.
        // NB: They must be durable. Otherwise, a crash could undo the latest one, and `compaction`
        // would need a hash again after half of its rows are deleted.
        let later = self.pending.get(HASHES_MAX);
        let is_forgotten = later.is_some_and(|later| is_durable(txn, later.revision));
        if is_forgotten || self.hashes.contains_key(&compaction.revision) {
            Work::Delete(compaction.first_row())
        } else {
            Work::Hash(Box::new(Rows::with_spans(compaction, present, self.spans.clone())))
        }
    }
}

/// Returns the revision of the last finished physical compaction, as recorded in `view`.
pub(super) fn finished_compaction_in(view: &View<'_>) -> Result<Option<Revision>, Corruption> {
    match view.try_get(Table::Meta, META_FINISHED_COMPACTION)? {
        Some(stored) => Ok(parse(META_FINISHED_COMPACTION, &stored)?.revision),
        None => Ok(None),
    }
}

/// Decodes the `Meta` row that records the last finished physical compaction. Returns `None` if
/// `key` belongs to another row.
pub(super) fn finished_compaction_fact(
    key: &[u8],
    stored: &[u8],
) -> Result<Option<Revision>, Corruption> {
    if key == META_FINISHED_COMPACTION { Ok(parse(key, stored)?.revision) } else { Ok(None) }
}

/// Returns the revision in a `Meta` key that records an unfinished physical compaction, or `None`
/// for any other key.
pub(super) fn pending_fact(key: &[u8]) -> Result<Option<Revision>, Corruption> {
    if key.starts_with(META_COMPACTION) { suffix(META_COMPACTION, key).map(Some) } else { Ok(None) }
}

impl Store {
    /// Prevents the deletion of compacted rows until the result is dropped.
    pub fn hold_compaction(&self) -> CompactionGuard {
        // NB: The lock orders this against `step_delete`. A deletion step either sees `holds` and
        // pauses, or has already set `deletion`, which the guard waits for.
        let physical_compaction = self.inner.physical_compaction();
        self.inner.holds.fetch_add(1, Ordering::AcqRel);
        CompactionGuard {
            inner: self.inner.clone(),
            deletion: physical_compaction.deletion.clone(),
        }
    }

    /// Keeps the rows that are visible at a revision until the result is dropped. The caller makes
    /// sure that the revision is not compacted yet.
    pub(super) fn reading(&self, at: Revision) -> Reading {
        Reading::new(&self.inner, at)
    }

    /// Keeps the history from a revision on until the result is dropped. Returns `None` if some of
    /// it may be deleted already.
    pub fn guard_history(&self, from: Revision) -> Option<HistoryGuard> {
        // NB: The lock keeps a deletion step from starting after the check, but before the
        // `Reading` is registered.
        let physical_compaction = self.inner.physical_compaction();
        if physical_compaction.deleting > Some(from) {
            return None;
        }
        Some(HistoryGuard { _reading: self.reading(from) })
    }

    /// Returns the hashes of the latest compactions that have been computed so far, newest first.
    pub fn compaction_hashes(&self) -> Vec<HashKv> {
        self.inner.physical_compaction().hashes.values().rev().copied().collect()
    }

    /// Returns a summary of the rows, once after each compaction's hash of a store that is not
    /// small. With [`Store::load_spans_file`], it spares the next start from reading all rows.
    pub fn take_spans_file(&self) -> Option<Vec<u8>> {
        let mut physical_compaction = self.inner.physical_compaction();
        if !physical_compaction.has_new_spans {
            return None;
        }
        physical_compaction.has_new_spans = false;
        let spans = physical_compaction.spans.clone()?;
        drop(physical_compaction);
        spans.encode(self.spans_tag()?)
    }

    /// Uses a result of [`Store::take_spans_file`], if it is intact and belongs to this store's
    /// newest hash. Call it on the storage worker.
    pub fn load_spans_file(&self, file: &[u8]) {
        if let Some(spans) = self.spans_tag().and_then(|tag| Spans::decode(file, tag)) {
            self.inner.physical_compaction().spans = Some(Arc::new(spans));
        }
    }

    fn spans_tag(&self) -> Option<Tag> {
        let newest = *self.compaction_hashes().first()?;
        Some(Tag {
            revision: Revision(newest.hash_revision),
            hash: newest.hash,
            keyless: self.inner.keyless,
            loaded: self.storage().loaded().map_or(0, |it| it.index.0),
        })
    }

    /// Tells whether there is a compaction whose rows are not all removed.
    pub fn compaction_pending(&self) -> bool {
        !self.inner.physical_compaction().pending.is_empty()
    }

    /// Returns the last compaction whose rows are all removed. A request for a physical compaction
    /// waits for this revision, unless readers are blocking the removal.
    pub fn finished_compaction(&self) -> Option<Revision> {
        self.inner.physical_compaction().finished_compaction
    }

    /// Returns `true` if a reader still needs rows that the current compaction removes.
    pub fn compaction_is_held(&self) -> bool {
        let target = self.inner.physical_compaction().pending.front().map(|it| it.revision);
        target.is_some_and(|target| self.is_held(target))
    }

    /// Tells whether the compaction at `target` must wait before it deletes rows. It waits for any
    /// `CompactionGuard`, and for reads at revisions below `target`.
    fn is_held(&self, target: Revision) -> bool {
        let is_read = self.inner.readings().first_key_value().is_some_and(|(at, _)| *at < target);
        is_read || self.inner.holds.load(Ordering::Acquire) > 0
    }

    /// Returns the number of rows that physical compaction has removed since the last call.
    pub fn take_removed(&self) -> u64 {
        std::mem::take(&mut self.inner.physical_compaction().removed)
    }

    /// Does one step of physical compaction in a maintenance transaction on the storage worker. It
    /// reads about `rows_max` rows and deletes at most twice as many.
    ///
    /// # Errors
    /// If the store is damaged. Nothing is removed from such a store any more.
    pub fn compaction_step(
        &self,
        txn: &mut WriteTxn<'_>,
        rows_max: usize,
    ) -> Result<CompactionProgress, Corruption> {
        // Do not continue after damage. An earlier step's transaction may have failed, which leaves
        // the progress in memory ahead of the file.
        if let Some(damage) = self.storage().damage() {
            return Err(damage.clone().into());
        }
        // NB: Lock `published` before the compaction state. `Store::commit` uses that order too.
        let present = Present::of(&self.inner.published());
        let mut physical_compaction = self.inner.physical_compaction();
        let Some(&compaction) = physical_compaction.pending.front() else {
            return Ok(CompactionProgress::Idle);
        };
        let target = compaction.revision;
        if !is_durable(txn, target) {
            // A crash could still undo the compaction, and then its rows would be needed again.
            return Ok(CompactionProgress::Idle);
        }
        let work = physical_compaction.take_work(txn, compaction, present);
        drop(physical_compaction);

        let stepped = match work {
            Work::Hash(rows) => self.step_hash(txn, rows, compaction, rows_max),
            Work::Delete(next) => self.step_delete(txn, compaction, next, rows_max),
            repack => Ok(self.step_repack(txn, target, repack)),
        };
        stepped.inspect_err(|damage| {
            self.damaged(damage.clone());
        })
    }

    /// Hashes the next rows. After the last one, stores the hash and moves on to the delete phase.
    fn step_hash(
        &self,
        txn: &mut WriteTxn<'_>,
        mut rows: Box<Rows>,
        compaction: Compaction,
        rows_max: usize,
    ) -> Result<CompactionProgress, Corruption> {
        let is_complete = rows.step(&self.inner, rows_max)?;
        let mut physical_compaction = self.inner.physical_compaction();
        if !is_complete {
            physical_compaction.work = Some(Work::Hash(rows));
            return Ok(CompactionProgress::More);
        }

        let hash = rows.hash();
        let revision = Revision(hash.hash_revision);
        let key = meta_key(META_HASH, revision);
        txn.put(Table::Meta, &key, &value(&key, compaction.previous, Some(hash.hash)));
        physical_compaction.hashes.insert(revision, hash);
        physical_compaction.spans = rows.into_spans().map(Arc::new);
        physical_compaction.has_new_spans = true;
        while physical_compaction.hashes.len() > HASHES_MAX {
            let (old, _) = physical_compaction.hashes.pop_first().expect("there are more than ten");
            txn.delete(Table::Meta, &meta_key(META_HASH, old));
        }
        physical_compaction.work = Some(Work::Delete(compaction.first_row()));
        drop(physical_compaction);
        tracing::info!(
            hash = hash.hash,
            revision = hash.hash_revision,
            "compact-revision" = hash.compact_revision,
            "storing new hash"
        );
        Ok(CompactionProgress::More)
    }

    /// Does one step of the delete phase for `compaction`, scanning about `rows_max` rows from
    /// `next` on. At the end of the scan, it starts the repack phase.
    fn step_delete(
        &self,
        txn: &mut WriteTxn<'_>,
        compaction: Compaction,
        next: RowId,
        rows_max: usize,
    ) -> Result<CompactionProgress, Corruption> {
        let target = compaction.revision;
        let mut physical_compaction = self.inner.physical_compaction();
        if self.is_held(target) || buggify!("compaction_is_held") {
            physical_compaction.work = Some(Work::Delete(next));
            return Ok(CompactionProgress::Paused);
        }
        physical_compaction.deleting = physical_compaction.deleting.max(Some(target));
        physical_compaction.deletion = txn.outcome();
        drop(physical_compaction);

        let Obsolete { mut rows, deleted_keys, resume_at } =
            find_obsolete(txn, target, next, rows_max)?;
        rows.sort_unstable();
        // `removed` can be less than `rows.len()`, because a tombstone can be listed twice: for
        // itself and as a later row's `prev`.
        let removed = txn.remove_rows(&Vec::from_iter(rows.iter().copied().map(codec::row_key)));
        for (key, tombstone) in deleted_keys {
            remove_from_index(txn, &key, tombstone)?;
        }

        let mut physical_compaction = self.inner.physical_compaction();
        physical_compaction.removed += removed;
        physical_compaction.removed_now += removed;
        if physical_compaction.removed_old.len() < REMOVED_OLD_MAX {
            rows.retain(|row| *row < compaction.first_row());
            physical_compaction.removed_old.append(&mut rows);
        }
        if let Some(next) = resume_at {
            physical_compaction.work = Some(Work::Delete(next));
            return Ok(CompactionProgress::More);
        }
        let repack = physical_compaction.plan_repack(txn, compaction);
        drop(physical_compaction);
        Ok(self.step_repack(txn, target, repack))
    }

    /// Rewrites the next blocks that have lost many rows. After the last one, records the
    /// compaction at `target` as finished.
    fn step_repack(
        &self,
        txn: &mut WriteTxn<'_>,
        target: Revision,
        work: Work,
    ) -> CompactionProgress {
        let next = match work {
            Work::RepackAll(from) => {
                txn.repack(&from, /* is_thorough */ false).map(Work::RepackAll)
            }
            Work::Repack(mut rows) => {
                txn.repack_around(&mut rows);
                (!rows.is_empty()).then_some(Work::Repack(rows))
            }
            Work::Hash(_) | Work::Delete(_) => unreachable!("this is no repack"),
        };
        if txn.has_failed() {
            // The transaction won't be committed, so the compaction must not count as finished.
            return CompactionProgress::More;
        }
        let mut physical_compaction = self.inner.physical_compaction();
        if let Some(next) = next {
            physical_compaction.work = Some(next);
            return CompactionProgress::More;
        }

        let finished = value(META_FINISHED_COMPACTION, Some(target), None);
        txn.put(Table::Meta, META_FINISHED_COMPACTION, &finished);
        txn.delete(Table::Meta, &meta_key(META_COMPACTION, target));
        let front = physical_compaction.pending.pop_front();
        assert!(front.is_some_and(|it| it.revision == target), "compactions out of order");
        physical_compaction.finished_compaction = Some(target);
        physical_compaction.sweep = true;
        physical_compaction.removed_old = Vec::new();
        let is_last = physical_compaction.pending.is_empty();
        let removed = std::mem::take(&mut physical_compaction.removed_now);
        drop(physical_compaction);
        tracing::info!(
            "compact-revision" = target.0,
            "number-of-keys-compacted" = removed,
            "finished scheduled compaction"
        );
        if is_last { CompactionProgress::Idle } else { CompactionProgress::More }
    }
}

/// What one step of the delete phase removes.
struct Obsolete {
    rows: Vec<RowId>,
    /// The keys whose tombstones are among `rows`, each with its tombstone.
    deleted_keys: Vec<(Bytes, RowId)>,
    /// Where the next step continues, or `None` if the scan is complete.
    resume_at: Option<RowId>,
}

/// Scans the rows from `next` on for the compaction at `target`, until their [`head_weight`] (1 for
/// a small row) adds up to `weight_max`. Each row makes its key's previous row obsolete, and a
/// tombstone also itself. Rows of `target` itself stay.
fn find_obsolete(
    txn: &WriteTxn<'_>,
    target: Revision,
    mut next: RowId,
    weight_max: usize,
) -> Result<Obsolete, Corruption> {
    let from = codec::row_key(next);
    let to = codec::row_key(RowId::new(target.next(), 0));
    let mut scan = txn.scan_rows(Bound::Included(&from), Bound::Excluded(&to), Detail::Head);

    let mut rows = Vec::new();
    let mut deleted_keys = Vec::new();
    let mut weight = 0;
    let mut key_bytes = 0;
    while weight < weight_max && key_bytes < KEY_BYTES_MAX {
        let Some((key, stored)) = scan.next() else {
            return Ok(Obsolete { rows, deleted_keys, resume_at: None });
        };
        let id = codec::parse_row_key(&key).ok_or(Corruption::Meta("row key"))?;
        let head = decode_head(id, &stored)?;
        let row = &head.row;
        if let Some(prev) = row.prev
            && prev.main < target
        {
            rows.push(prev);
        }
        if row.tombstone && id.main < target {
            let body = Body::parse(row.body).ok_or(Corruption::Row(id))?;
            deleted_keys.push((Bytes::copy_from_slice(body.key), id));
            rows.push(id);
            key_bytes += body.key.len();
        }
        next = RowId::new(id.main, id.sub + 1);
        weight += head_weight(&head);
    }
    Ok(Obsolete { rows, deleted_keys, resume_at: Some(next) })
}

/// Removes a deleted key from table `Keys`, unless it was written again after `tombstone`.
fn remove_from_index(
    txn: &mut WriteTxn<'_>,
    key: &[u8],
    tombstone: RowId,
) -> Result<(), Corruption> {
    let Some(stored) = txn.get(Table::Keys, key) else { return Ok(()) };
    let newest = decode_state(key, stored)?.id;
    if newest == tombstone {
        txn.delete(Table::Keys, key);
    }
    Ok(())
}

/// Tells whether the record of a pending compaction has reached LMDB, so that a crash cannot undo
/// the compaction.
fn is_durable(txn: &WriteTxn<'_>, compaction: Revision) -> bool {
    txn.get(Table::Meta, &meta_key(META_COMPACTION, compaction)).is_some()
}

/// Returns the write that schedules a physical compaction.
pub(super) fn compaction_write(compaction: Compaction) -> Write {
    let key = meta_key(META_COMPACTION, compaction.revision);
    let value = value(&key, compaction.previous, None);
    Write::put(Table::Meta, key, value)
}

/// Returns the write that marks a compaction as physically complete, for an imported store.
pub(super) fn finished_compaction_write(revision: Revision) -> Write {
    Write::put(
        Table::Meta,
        META_FINISHED_COMPACTION,
        value(META_FINISHED_COMPACTION, Some(revision), None),
    )
}

fn hash_kv(revision: Revision, previous: Option<Revision>, hash: u32) -> HashKv {
    let compact_revision = previous.map_or(-1, |previous| previous.0);
    HashKv { hash, compact_revision, hash_revision: revision.0 }
}

fn meta_key(prefix: &[u8], revision: Revision) -> Vec<u8> {
    let revision = u64::try_from(revision.0).expect("compact revisions are not negative");
    [prefix, &revision.to_be_bytes()].concat()
}

/// Parses the revision that follows `prefix` in a key made by `meta_key`.
fn suffix(prefix: &[u8], key: &[u8]) -> Result<Revision, Corruption> {
    let number = key.strip_prefix(prefix).and_then(|rest| rest.try_into().ok());
    let number = number.map(u64::from_be_bytes).and_then(|number| i64::try_from(number).ok());
    number.map(Revision).ok_or(Corruption::Meta("compaction"))
}

/// Encodes a compaction record for `Meta`: a revision (−1 for `None`) and an optional hash.
fn value(key: &[u8], revision: Option<Revision>, hash: Option<u32>) -> Bytes {
    let revision = revision.map_or(-1, |revision| revision.0);
    let mut fact = revision.to_be_bytes().to_vec();
    if let Some(hash) = hash {
        fact.extend_from_slice(&hash.to_be_bytes());
    }
    codec::encode_fact(key, &fact)
}

/// A decoded compaction record of `Meta`. The record's key says what `revision` stands for.
struct Record {
    revision: Option<Revision>,
    hash: Option<u32>,
}

fn parse(key: &[u8], stored: &[u8]) -> Result<Record, Corruption> {
    let damaged = || Corruption::Meta("compaction");
    let fact = codec::decode_fact(key, stored).ok_or_else(damaged)?;
    let (revision, hash) = fact.split_first_chunk::<8>().ok_or_else(damaged)?;
    let revision = i64::from_be_bytes(*revision);
    let hash = match hash {
        [] => None,
        hash => Some(u32::from_be_bytes(hash.try_into().map_err(|_| damaged())?)),
    };
    Ok(Record { revision: (revision >= 0).then_some(Revision(revision)), hash })
}
