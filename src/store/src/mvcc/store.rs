//! The handle of the store: how a new state is published, and how readers get a consistent view.
//!
//! One thread applies entries and writes. Any number of threads read. In addition to the tables,
//! readers need the current and the compact revision, and the counts. They are in [`Published`]
//! behind one lock. A writer changes them together with the tables, and a reader takes its view
//! under the same lock, so both belong to the same moment.
//!
//! NB: A reader holds this lock only until it has its view, because the writer waits for it.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock, RwLockReadGuard};

use bytes::Bytes;
use mainstay_command::{KeyRange, Rejection, Txn, TxnOp};
use mainstay_storage::{ChangeSet, Damage, Spilled, Storage, StorageError, Table, View, Write};
use mainstay_types::{LogPosition, Revision};

use super::codec;
use super::compaction::{Compaction, PhysicalCompaction};
use super::counting::PageCount;
use super::counts::{self, Counts};
use super::read_view::{self, Corruption, ReadView};

/// In `Meta`: the current revision as a big-endian i64.
pub(super) const META_REVISION: &[u8] = b"mvcc/revision";

/// In `Meta`: the compact revision as a big-endian i64. It does not exist before the first
/// compaction.
pub(super) const META_COMPACT: &[u8] = b"mvcc/compact";

/// In `Meta`: the revision of the row without a key, as a big-endian i64. Most stores have none.
///
/// With `--bump-revision`, etcd's tool adds a row without key and value at the new revision. No
/// read finds the row, and no compaction removes it, but HashKV and backups contain it. So it is
/// not in table `Rows`, and only its revision is recorded here.
pub(super) const META_KEYLESS: &[u8] = b"mvcc/keyless";

/// The revision of an empty store.
const FIRST: Revision = Revision(1);

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(transparent)]
    Corruption(#[from] Corruption),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<Damage> for StoreError {
    fn from(damage: Damage) -> Self {
        Self::Corruption(damage.into())
    }
}

/// Keys and values in many versions, on top of [`Storage`]. Clones share one store.
#[derive(Clone)]
pub struct Store {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub storage: Storage,
    pub published: RwLock<Published>,
    /// Lock-free copies of the two revisions in `published`. `compact` is −1 before the first
    /// compaction.
    revision: AtomicI64,
    compact: AtomicI64,
    pub physical_compaction: Mutex<PhysicalCompaction>,
    /// The revision of the marker row from `--bump-revision` (see `META_KEYLESS`). It is at or
    /// below the compact revision, and never changes.
    pub keyless: Option<Revision>,
    /// The number of existing [`CompactionGuard`](super::CompactionGuard) values.
    pub holds: AtomicUsize,
    /// The number of `Reading` guards at each revision. Physical compaction keeps the rows that
    /// they need.
    readings: Mutex<BTreeMap<Revision, usize>>,
    /// The latest counts that needed a walk, oldest first.
    page_counts: Mutex<Vec<PageCount>>,
    /// The corruption that stopped entries from being applied. See [`Store::halt`].
    halted: OnceLock<Damage>,
}

/// The data that readers need in addition to the tables.
pub(super) struct Published {
    pub revision: Revision,
    pub compact: Option<Revision>,
    pub counts: Counts,
}

/// The update of the in-memory state ([`Published`]) that accompanies a set of table writes.
/// [`Store::commit`] makes both visible to readers atomically.
#[derive(Debug, Default)]
#[must_use = "a change set of the store is committed together with this"]
pub struct Publish {
    /// The first entry of the change set.
    first: LogPosition,
    /// The revision before that entry.
    base: Revision,
    pub(super) revision: Option<Revision>,
    pub(super) compaction: Option<Compaction>,
    pub(super) counts: Vec<counts::Change>,
    /// The created keys minus the deleted ones. The commit asserts that `counts` agrees.
    pub(super) gained_keys: i64,
    /// The writes that did not fit into the change set (`write/spill.rs`).
    pub(super) spilled: Option<Arc<Spilled>>,
}

impl Publish {
    /// Creates an empty `Publish` for a change set that begins with the entry `first` at the
    /// revision `base`.
    pub(super) fn new(first: LogPosition, base: Revision) -> Self {
        Self { first, base, ..Self::default() }
    }

    /// Asserts that this update was built on the state `published`, and moves its revisions only
    /// forward.
    fn check(&self, published: &Published) {
        let current = published.revision;
        let revision = self.revision.unwrap_or(current);
        assert!(
            self.base == current && self.revision.is_none_or(|revision| revision > current),
            "{revision} follows {} and is committed after {current}",
            self.base
        );
        if let Some(Compaction { revision: compact, previous }) = self.compaction {
            let last = published.compact;
            assert!(
                previous == last,
                "the compaction at {compact} follows {previous:?}, but the last one was {last:?}"
            );
            assert!(
                last.is_none_or(|last| last < compact) && compact <= revision,
                "{compact} is compacted at {revision} after {last:?}"
            );
        }
    }
}

/// A view of the tables, with the current and compact revisions at the time it was opened.
pub(super) struct Entered<'s> {
    pub view: View<'s>,
    pub revision: Revision,
    pub compact: Option<Revision>,
}

impl Store {
    /// Opens the store. It reads a few values and the counts, but never the keys.
    ///
    /// # Errors
    /// If the data that it reads is damaged.
    pub fn open(storage: Storage) -> Result<Self, StoreError> {
        storage.compress_by(codec::ROW_FORMAT);
        let view = storage.view();
        let revision = stored_revision(&view, META_REVISION, "revision")?.unwrap_or(FIRST);
        let compact = stored_revision(&view, META_COMPACT, "compact revision")?;
        let keyless = stored_revision(&view, META_KEYLESS, "row without a key")?;
        let newest = newest_row_revision(&view)?;

        if newest > revision {
            return Err(Corruption::Meta("revision").into());
        }
        if compact.is_some_and(|compact| compact > revision) {
            return Err(Corruption::Meta("compact revision").into());
        }
        if keyless > compact {
            return Err(Corruption::Meta("row without a key").into());
        }
        // The current revision must have a row, unless it is compacted or the store is empty.
        if newest < revision && revision > compact.unwrap_or_default().max(FIRST) {
            return Err(Corruption::MissingRevision(revision).into());
        }

        let counts = stored_counts(&view, revision)?;
        let physical_compaction = PhysicalCompaction::load(&view, compact)?;
        drop(view);
        let published = Published { revision, compact, counts };
        let inner = Inner {
            storage,
            published: RwLock::new(published),
            revision: AtomicI64::new(revision.0),
            compact: AtomicI64::new(compact.map_or(-1, |compact| compact.0)),
            physical_compaction: Mutex::new(physical_compaction),
            keyless,
            holds: AtomicUsize::new(0),
            readings: Mutex::default(),
            page_counts: Mutex::default(),
            halted: OnceLock::new(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    pub fn revision(&self) -> Revision {
        Revision(self.inner.revision.load(Ordering::Acquire))
    }

    /// Returns the oldest readable revision, or `None` if there was no compaction.
    pub fn compact_revision(&self) -> Option<Revision> {
        let compact = self.inner.compact.load(Ordering::Acquire);
        (compact >= 0).then_some(Revision(compact))
    }

    pub fn storage(&self) -> &Storage {
        &self.inner.storage
    }

    pub fn live_keys(&self) -> u64 {
        self.inner.published().counts.total()
    }

    /// Estimates how many keys a read of a range visits, without reading any of them. This includes
    /// deleted keys that no compaction has removed.
    pub fn estimate_keys(&self, range: &KeyRange) -> u64 {
        match range {
            KeyRange::One(_) => 1,
            KeyRange::Span { .. } if range.is_empty() => 0,
            KeyRange::Span { start, end } => {
                self.inner.published().counts.estimate_keys(start, end)
            }
        }
    }

    /// Estimates how many keys a transaction visits. Both branches are counted.
    pub fn estimate_txn_keys(&self, txn: &Txn) -> u64 {
        let compared: u64 =
            txn.compares.iter().map(|compare| self.estimate_keys(&compare.range)).sum();
        let ops = txn.success.iter().chain(&txn.failure).map(|op| match op {
            TxnOp::Put(_) => 1,
            TxnOp::Range(range) => self.estimate_keys(&range.range),
            TxnOp::DeleteRange(delete) => self.estimate_keys(&delete.range),
            TxnOp::Txn(txn) => self.estimate_txn_keys(txn),
        });
        compared + ops.sum::<u64>()
    }

    /// Returns the first recorded damage, if it is an MVCC `Corruption`.
    #[cfg(test)]
    pub(crate) fn damage(&self) -> Option<&Corruption> {
        self.inner.storage.damage()?.downcast_ref()
    }

    /// Records damage that keeps an entry from being applied, and poisons the storage. The caller
    /// must drop the changes and the outcome of that entry, and apply no further one.
    pub(crate) fn halt(&self, damage: impl Into<Damage>) {
        self.inner.storage.poison(self.inner.halted.get_or_init(|| damage.into()).clone());
    }

    /// Returns the damage that was passed to [`Store::halt`].
    pub(crate) fn halted(&self) -> Option<&Damage> {
        self.inner.halted.get()
    }

    /// Applies a change set to the tables and publishes the new revision, counts and so on. The set
    /// comes from [`Writer::finish`](super::Writer::finish), and the machine has added its own
    /// writes.
    pub fn commit(&self, set: ChangeSet, publish: Publish) {
        self.commit_with(set, publish, || ());
    }

    /// Like [`commit`](Self::commit), but lets the caller update its own state atomically with the
    /// store. `change` must lock that state, update it, and return the lock guard. It is called
    /// after the slow preparation of `set`, and its guard is held until readers can see the commit.
    pub(crate) fn commit_with<G>(
        &self,
        set: ChangeSet,
        publish: Publish,
        change: impl FnOnce() -> G,
    ) {
        let position = set.position;
        assert_eq!(self.halted(), None, "{position} is committed after damage");
        let prepared = self.inner.storage.prepare(set);
        let gained = publish.gained_keys;
        let _guard = change();
        let mut published = self.inner.published.write().expect("no writer panicked");
        publish.check(&published);
        let before = published.counts.total();
        published.counts.apply(&publish.counts, publish.revision.unwrap_or(publish.base));
        let after = published.counts.total();
        assert!(
            before.checked_add_signed(gained) == Some(after),
            "{after} keys are counted after {position}, but there were {before}, and {gained} \
             were added"
        );
        self.inner.storage.put_in_force(publish.first, prepared, publish.spilled);
        if let Some(revision) = publish.revision {
            published.revision = revision;
            self.inner.revision.store(revision.0, Ordering::Release);
        }
        if let Some(compaction) = publish.compaction {
            published.compact = Some(compaction.revision);
            self.inner.compact.store(compaction.revision.0, Ordering::Release);
            self.inner.physical_compaction().compacted(compaction);
        }
    }

    /// Asserts the invariants. It also asserts that the stored revisions and counts are equal to
    /// the published ones. It reads all counts, so only tests and simulations should call it.
    pub fn check(&self) {
        let published = self.inner.published();
        let Published { revision, compact, counts } = &*published;
        counts.check();
        self.inner.physical_compaction().check(*compact);
        assert_eq!(self.revision(), *revision, "the copy of the revision is outdated");
        assert_eq!(
            self.compact_revision(),
            *compact,
            "the copy of the compact revision is outdated"
        );
        let keyless = self.inner.keyless;
        assert!(keyless <= *compact, "the row without a key is at {keyless:?}, after {compact:?}");
        assert!(compact.is_none_or(|c| c <= *revision), "{compact:?} is compacted at {revision}");
        let view = self.inner.storage.view();
        let read = |key| parse_revision(key, &view.try_get(Table::Meta, key).ok()??);
        let meta_revision = read(META_REVISION).unwrap_or(FIRST);
        assert!(
            meta_revision == *revision,
            "the stored revision is {meta_revision}, not {revision}"
        );
        let meta_compact = read(META_COMPACT);
        assert!(
            meta_compact == *compact,
            "the stored compact revision is {meta_compact:?}, not {compact:?}"
        );
        let found = stored_counts(&view, *revision).expect("the stored counts can be decoded");
        let total = counts.total();
        assert!(
            found.buckets().eq(counts.buckets()),
            "{} keys are stored, not {total}",
            found.total()
        );
    }

    /// Opens a view of the tables, together with the matching current and compact revisions.
    pub(super) fn enter(&self) -> Entered<'_> {
        self.inner.enter()
    }

    /// Returns what a failed read of this store means, for queries and for entries alike:
    /// [`Rejection::Unreadable`] if LMDB refuses all reads, and otherwise [`Rejection::Damaged`].
    /// Only the latter is evidence for a repair.
    pub fn read_failure(&self) -> Rejection {
        self.inner.read_failure()
    }

    /// Records the damage and returns the rejection for it.
    pub(crate) fn damaged(&self, damage: Corruption) -> Rejection {
        self.inner.damaged(damage)
    }
}

impl Inner {
    pub(super) fn published(&self) -> RwLockReadGuard<'_, Published> {
        self.published.read().expect("no writer panicked")
    }

    pub(super) fn physical_compaction(&self) -> MutexGuard<'_, PhysicalCompaction> {
        self.physical_compaction.lock().expect("nobody panicked over the compaction state")
    }

    pub(super) fn page_counts(&self) -> MutexGuard<'_, Vec<PageCount>> {
        self.page_counts.lock().expect("nobody panicked over the counts")
    }

    pub(super) fn readings(&self) -> MutexGuard<'_, BTreeMap<Revision, usize>> {
        self.readings.lock().expect("nobody panicked over the readings")
    }

    pub(super) fn enter(&self) -> Entered<'_> {
        self.enter_with(self.published())
    }

    /// Opens a view that matches the locked `published` state, and releases the lock.
    pub(super) fn enter_with(&self, published: RwLockReadGuard<'_, Published>) -> Entered<'_> {
        let view = self.storage.view();
        Entered { view, revision: published.revision, compact: published.compact }
    }

    pub(super) fn damaged(&self, damage: Corruption) -> Rejection {
        self.storage.report_damage(damage.into());
        self.read_failure()
    }

    fn read_failure(&self) -> Rejection {
        if self.storage.is_unreadable() { Rejection::Unreadable } else { Rejection::Damaged }
    }
}

impl<'s> Entered<'s> {
    /// Returns a view of the keys as they were at the revision `at`.
    pub(super) fn read_view(&self, at: Revision) -> ReadView<'_, 's> {
        ReadView {
            view: &self.view,
            pending: None,
            at,
            rows: read_view::ALL_ROWS,
            compact: self.compact,
            count_check: None,
        }
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Store({}, compact {:?})", self.revision(), self.compact_revision())
    }
}

pub(super) fn empty_set(position: LogPosition) -> ChangeSet {
    ChangeSet { position, writes: Vec::with_capacity(4) }
}

pub(super) fn count_writes(changes: &[counts::Change]) -> impl Iterator<Item = Write> {
    changes.iter().map(|change| {
        // Tables allow no empty key, so the first bucket is stored under `"\0"`.
        let fence =
            if change.fence.is_empty() { Bytes::from_static(&[0]) } else { change.fence.clone() };
        match change.now {
            Some(now) => {
                let value = codec::encode_count(&fence, now.live);
                Write::put(Table::Counts, fence, value)
            }
            None => Write::delete(Table::Counts, fence),
        }
    })
}

pub(super) fn revision_write(key: &'static [u8], revision: Revision) -> Write {
    let value = codec::encode_fact(key, &revision.0.to_be_bytes());
    Write::put(Table::Meta, Bytes::from_static(key), value)
}

/// Reads the revision under `key` in table `Meta`. `what` names it in the error.
fn stored_revision(
    view: &View<'_>,
    key: &[u8],
    what: &'static str,
) -> Result<Option<Revision>, Corruption> {
    let Some(stored) = view.try_get(Table::Meta, key)? else { return Ok(None) };
    let revision = parse_revision(key, &stored).ok_or(Corruption::Meta(what))?;
    Ok(Some(revision))
}

/// Verifies the newest row and returns its revision, or `FIRST` if there is no row.
fn newest_row_revision(view: &View<'_>) -> Result<Revision, Corruption> {
    let newest = view.try_scan_rev(Table::Rows, Bound::Unbounded, Bound::Unbounded).next();
    let Some((key, stored)) = newest.transpose()? else { return Ok(FIRST) };
    let id = codec::parse_row_key(&key).ok_or(Corruption::Meta("newest row"))?;
    read_view::decode_row(id, &stored)?;
    Ok(id.main)
}

fn stored_counts(view: &View<'_>, revision: Revision) -> Result<Counts, Corruption> {
    let mut buckets = Vec::new();
    for entry in view.try_scan(Table::Counts, Bound::Unbounded, Bound::Unbounded) {
        let (fence, stored) = entry?;
        let damaged = || Corruption::Count(Bytes::copy_from_slice(&fence));
        let live = codec::decode_count(&fence, &stored).ok_or_else(damaged)?;
        // The first bucket starts at the empty key. Tables allow no empty key, so that bucket is
        // stored under `"\0"`.
        let fence: &[u8] = if fence[..] == [0] { &[] } else { &fence };
        buckets.push((Bytes::copy_from_slice(fence), live));
    }
    Ok(Counts::load(buckets.into_iter(), revision))
}

fn parse_revision(key: &[u8], stored: &[u8]) -> Option<Revision> {
    let revision = i64::from_be_bytes(codec::decode_fact(key, stored)?.try_into().ok()?);
    (revision >= 0).then_some(Revision(revision))
}
