//! Verifies everything that clients can read, including what no checksum and no hash covers.
//!
//! If the disk loses a write, a page is stale, but its checksums are valid. Only a comparison
//! reveals it:
//!
//! | data | is compared with |
//! |---|---|
//! | LMDB's trees | each other and the free list (`storage/src/pages.rs`) |
//! | users, leases, members and the other small tables | their digests (`storage/src/lmdb/digests.rs`) |
//! | the index | the rows and the counts (`mvcc/verify.rs`) |
//! | the keys of the leases | the index, and their digest |
//!
//! A failed check makes the member replace its store. So each rule here must hold in every view of
//! every intact store, whichever release or import has written it.

use std::ops::Bound;

use bytes::Bytes;
use mainstay_command::RowId;
use mainstay_storage::{Damage, Table};
use mainstay_types::Revision;

use super::Reader;
use crate::lease;
use crate::mvcc::{Corruption, Store, verify};

/// One step verifies about this many rows or keys. Each of them may need a read from the disk.
const STEP_ROWS: usize = 256;

/// At startup, a store up to this uncompressed size is verified completely.
const WHOLE_BYTES_MAX: u64 = 8 << 20;

/// At startup, the index is checked against about this many of the newest rows, in a store of any
/// size.
const NEWEST_ROWS: usize = 1000;

/// The digest of table `LeaseKeys` is routinely verified only up to this many rows.
const LEASE_KEYS_MAX: u64 = 50_000;

/// An incremental verification of the whole store. Between steps, it holds no read transaction and
/// does not block compaction.
pub struct Verification {
    reader: Reader,
    stage: Stage,
    /// The revision at the start. Newer rows are skipped, so that the verification ends despite
    /// ongoing writes.
    upto: Revision,
    /// Whether a missing row in `LeaseKeys` has already triggered a full check of that table's
    /// digest. The check runs only once.
    has_confirmed_leases: bool,
}

/// The current phase of a verification, with the position at which it resumes.
enum Stage {
    Trees,
    Digests(&'static [Table]),
    Counts(Bytes),
    LeaseKeys(Bytes),
    Rows(Option<RowId>),
    Keys(Bytes),
    Done,
}

impl Verification {
    /// Begins a verification. This reads nothing.
    pub fn new(reader: &Reader) -> Self {
        let upto = reader.revision();
        let reader = reader.clone();
        Self { reader, stage: Stage::Trees, upto, has_confirmed_leases: false }
    }

    /// Does the next step, and returns whether the verification is complete. It may wait for the
    /// disk. The longest steps read LMDB's branch pages or one small table, as startup does.
    ///
    /// # Errors
    /// If the store is damaged. The damage is also recorded in the storage. If readers would not
    /// notice it by themselves, the storage is poisoned, because it could give wrong results.
    pub fn step(&mut self) -> Result<bool, Damage> {
        let store = self.reader.store();
        self.advance(&store, STEP_ROWS).map_err(|found| {
            // Readers notice an unreadable row or key by themselves. Other damage would be silent.
            let is_evident = !matches!(self.stage, Stage::Trees | Stage::Digests(_))
                && matches!(
                    found,
                    Corruption::Row(_) | Corruption::Key(_) | Corruption::Storage(_)
                );
            let damage = Damage::from(found);
            store.storage().report_damage(damage.clone());
            if !is_evident {
                store.storage().poison(damage.clone());
            }
            damage
        })
    }

    /// Runs the current stage for about `rows_max` rows. Returns whether all stages are done.
    pub(super) fn advance(&mut self, store: &Store, rows_max: usize) -> Result<bool, Corruption> {
        let storage = store.storage();
        self.stage = match &self.stage {
            Stage::Trees if storage.verify_trees()? => Stage::Digests(&Table::ALL),
            Stage::Trees => Stage::Trees,
            Stage::Digests([table, rest @ ..]) => {
                check_digest(store, *table)?;
                Stage::Digests(rest)
            }
            Stage::Digests([]) => Stage::Counts(Bytes::new()),
            Stage::Counts(from) => verify::counts(store, from, rows_max)?
                .map_or(Stage::LeaseKeys(Bytes::new()), Stage::Counts),
            Stage::LeaseKeys(after) => {
                lease_keys(store, after, rows_max)?.map_or(Stage::Rows(None), Stage::LeaseKeys)
            }
            // Skip the rows if the revision went back, as it can when a snapshot replaces an
            // imported state.
            Stage::Rows(_) if store.revision() < self.upto => Stage::Keys(Bytes::new()),
            Stage::Rows(last) => match verify::rows(store, *last, self.upto, rows_max)? {
                None => Stage::Keys(Bytes::new()),
                last => Stage::Rows(last),
            },
            Stage::Keys(after) => {
                let last = keys(store, after, rows_max, &mut self.has_confirmed_leases)?;
                last.map_or(Stage::Done, Stage::Keys)
            }
            Stage::Done => Stage::Done,
        };
        Ok(matches!(self.stage, Stage::Done))
    }

    /// Runs all remaining stages without a pause.
    fn finish(mut self, store: &Store) -> Result<(), Corruption> {
        while !matches!(self.stage, Stage::Done) {
            self.advance(store, usize::MAX)?;
        }
        Ok(())
    }
}

/// Runs the checks that are cheap enough for startup. Opening the storage has already verified
/// the trees and [`Table::SMALL`].
///
/// An unreadable row is recorded as damage, but does not fail the start, because any read of it
/// fails visibly. Otherwise, one bad value on each member would keep the whole cluster from
/// starting.
///
/// # Errors
/// If the store could give wrong results.
pub fn at_start(reader: &Reader) -> Result<(), Damage> {
    at_start_within(reader, WHOLE_BYTES_MAX)
}

/// Like `at_start`, with the size limit for a complete verification as a parameter.
pub(super) fn at_start_within(reader: &Reader, whole_bytes_max: u64) -> Result<(), Damage> {
    let store = reader.store();
    for table in [Table::Counts, Table::Leases, Table::LeaseKeys] {
        check_digest(&store, table)?;
    }
    unless_unreadable_row(&store, verify::newest_rows(&store, NEWEST_ROWS))?;
    if store.storage().logical_bytes() <= whole_bytes_max {
        let rest = Verification { stage: Stage::Digests(&[]), ..Verification::new(reader) };
        unless_unreadable_row(&store, rest.finish(&store))?;
    }
    Ok(())
}

/// Passes on the result of a check, except that an unreadable row is only recorded as damage.
fn unless_unreadable_row(store: &Store, checked: Result<(), Corruption>) -> Result<(), Corruption> {
    match checked {
        Err(row @ Corruption::Row(_)) => {
            store.damaged(row);
            Ok(())
        }
        other => other,
    }
}

/// Tells whether the first damage in a store is a wrong checksum in its index, which can then be
/// rebuilt from the rows. A mismatch between index and rows does not qualify, because the rows may
/// be the stale side.
pub fn is_index_unreadable(reader: &Reader) -> bool {
    let mut verification = Verification::new(reader);
    while matches!(verification.stage, Stage::Trees | Stage::Digests(_) | Stage::Counts(_)) {
        if verification.step().is_err() {
            return reader.store().storage().poisoned().is_none();
        }
    }
    false
}

/// Verifies `table` against its stored digest. `LeaseKeys` is skipped if it has too many rows.
fn check_digest(store: &Store, table: Table) -> Result<(), Damage> {
    let rows_max = if table == Table::LeaseKeys { LEASE_KEYS_MAX } else { u64::MAX };
    store.storage().verify_digest(table, rows_max)
}

/// Checks about `keys_max` index entries after the key `after` against their rows and against
/// `LeaseKeys`. Returns the last key checked, or `None` at the end of the index.
fn keys(
    store: &Store,
    after: &[u8],
    keys_max: usize,
    has_confirmed_leases: &mut bool,
) -> Result<Option<Bytes>, Corruption> {
    let mut is_missing = false;
    let last = verify::keys(store, after, keys_max, |view, key, id| {
        let row = lease::keys::row(id, key);
        is_missing |= view.try_get(Table::LeaseKeys, &row)?.is_none();
        Ok(())
    })?;
    // A missing row is damage only if the table's digest is wrong, because a key imported from etcd
    // may refer to a lease that does not exist, and then has no row in `LeaseKeys`.
    if is_missing && !*has_confirmed_leases {
        store.storage().verify_digest(Table::LeaseKeys, u64::MAX)?;
        *has_confirmed_leases = true;
    }
    Ok(last)
}

/// Checks up to `rows_max` rows of `LeaseKeys` after the row `after`: each key must exist and have
/// that lease. Returns the last row checked, or `None` at the end of the table.
fn lease_keys(store: &Store, after: &[u8], rows_max: usize) -> Result<Option<Bytes>, Corruption> {
    let view = store.storage().view();
    let mut last = None;
    let rows = view.try_scan(Table::LeaseKeys, Bound::Excluded(after), Bound::Unbounded);
    for entry in rows.take(rows_max) {
        let (row, _) = entry?;
        let (id, key) = lease::keys::parse(&row).ok_or(Corruption::Meta("key of a lease"))?;
        if verify::lease_of(&view, key)? != Some(id) {
            return Err(Corruption::LeaseKeys(id));
        }
        last = Some(row);
    }
    Ok(last.map(|row| row.to_bytes()))
}
