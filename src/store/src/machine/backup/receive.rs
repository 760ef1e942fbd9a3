//! Builds a store from a database of etcd.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use mainstay_command::{Certificate, RevocationChange, RowId};
use mainstay_etcdfile::rows::{self, MetaBucket, RowKey};
use mainstay_etcdfile::{FileError, FileRow, Image};
use mainstay_proto::{etcdserverpb, leasepb};
use mainstay_storage::{BulkLoader, Storage, StorageError, StorageOptions, Table, Write};
use mainstay_types::{Index, LeaseId, LogPosition, Revision};
use prost::Message;

use crate::cluster::revocations::Revocations;
use crate::cluster::{Alarm, Alarms};
use crate::lease::{self, Leases};
use crate::machine::snapshot::count_keys;
use crate::mvcc::{Corruption, EtcdRowError, GapCheck, RowImporter, etcd_facts};

/// Why a file cannot be restored. The caller must delete the directory.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file is damaged.
    #[error(transparent)]
    File(#[from] FileError),
    /// A row of bucket `key` is malformed, or contradicts the previous row of its key.
    #[error("{path}: damaged at byte {offset}: {error}")]
    Row {
        path: String,
        /// The offset of the row's value.
        offset: u64,
        error: EtcdRowError,
    },
    /// Revisions are missing.
    #[error("the backup is incomplete: {0}")]
    Corruption(#[from] Corruption),
    /// The new revision would be too large.
    #[error("--bump-revision {0} leads beyond the last revision that there can be")]
    TooFar(u64),
    /// The store could not be written.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

pub struct Restored {
    /// The store. Its applied index is 0.
    pub storage: Storage,
    pub revision: Revision,
    /// The number of alarms in the file. They stay on until an operator disarms them.
    pub alarms: usize,
}

/// Builds a store from the etcd database `image` in the empty directory `dir`. Memory use does not
/// depend on the number of keys.
///
/// `bump_revision` is added to the revision. If it is not 0, all older revisions are compacted, so
/// that clients with old revisions learn that they must read everything again.
///
/// # Errors
/// If the file is damaged, or if the store cannot be written.
pub fn restore(image: &Image, dir: &Path, bump_revision: u64) -> Result<Restored, RestoreError> {
    restore_into(image, BulkLoader::create(dir, StorageOptions::default())?, bump_revision)
}

/// Like [`restore`], for a caller that creates the empty store itself.
///
/// # Errors
/// As [`restore`].
pub fn restore_into(
    image: &Image,
    mut loader: BulkLoader,
    bump_revision: u64,
) -> Result<Restored, RestoreError> {
    let facts = MetaBucket::read(image)?;
    loader.compress_by(crate::mvcc::ROW_FORMAT);
    let leases = take_leases(image, &mut loader, Index(0))?;
    let alarms = take_alarms(image, &mut loader)?;
    take_access_rules(image, &mut loader)?;
    let Taken { newest, mut keyless } =
        take_rows(image, &mut loader, &facts, &leases, bump_revision > 0)?;

    let mut revision = newest;
    let mut compact = facts.compact();
    if bump_revision > 0 {
        revision = newest.checked_add(bump_revision).ok_or(RestoreError::TooFar(bump_revision))?;
        compact = Some(revision);
        // etcd marks a bump with an empty row, which replaces the marker of any earlier bump.
        keyless = Some(revision);
    }
    add(&mut loader, etcd_facts(revision, compact, keyless))?;

    count_keys::<RestoreError>(&mut loader)?;
    let storage = loader.finish(LogPosition::default())?;
    Ok(Restored { storage, revision, alarms })
}

/// The result of [`take_rows`].
struct Taken {
    newest: Revision,
    /// The revision of the marker row from `--bump-revision`, if there is one.
    keyless: Option<Revision>,
}

/// Imports all rows of etcd's bucket `key`. With `compacts_all`, it drops their history. `leases`
/// are the leases that exist.
fn take_rows(
    image: &Image,
    loader: &mut BulkLoader,
    facts: &MetaBucket,
    leases: &BTreeSet<LeaseId>,
    compacts_all: bool,
) -> Result<Taken, RestoreError> {
    let compact = facts.compact();
    let mut newest = compact.unwrap_or_default().max(Revision(1));
    let mut gap_check = GapCheck::above(compact.unwrap_or_default());
    let mut importer =
        RowImporter::new(if compacts_all { Some(Revision(i64::MAX)) } else { compact });
    let mut keyless = None;
    for found in image.walk()?.bucket(rows::KEY)? {
        let row = SourceRow::new(image, found?)?;
        if row.is_keyless(compact) {
            keyless = Some(row.id.main);
            continue;
        }
        gap_check.see(row.id)?;
        row.add(&mut importer, loader)?;
        newest = newest.max(row.id.main);
    }
    detach_orphans(loader, leases)?;
    Ok(Taken { newest, keyless })
}

/// A row of etcd's bucket `key`.
pub(super) struct SourceRow<'i> {
    image: &'i Image,
    offset: u64,
    pub id: RowId,
    pub is_tombstone: bool,
    pub key: Bytes,
    pub value: Bytes,
}

impl<'i> SourceRow<'i> {
    pub(crate) fn new(image: &'i Image, found: FileRow) -> Result<Self, RestoreError> {
        let FileRow { key, value, offset } = found;
        let unreadable = || image.damaged(offset, "an unreadable revision of a key");
        let RowKey { main, sub, tombstone } = RowKey::decode(&key).ok_or_else(unreadable)?;
        Ok(Self { image, offset, id: RowId::new(main, sub), is_tombstone: tombstone, key, value })
    }

    /// Tells whether this is the empty marker row that `--bump-revision` of etcd's tool adds.
    pub(crate) fn is_keyless(&self, compact: Option<Revision>) -> bool {
        self.value.is_empty() && !self.is_tombstone && Some(self.id.main) <= compact
    }

    /// Adds the row to the history, the index, and the keys of its lease.
    pub(crate) fn add(
        &self,
        importer: &mut RowImporter,
        loader: &mut BulkLoader,
    ) -> Result<(), RestoreError> {
        let &Self { image, offset, id, is_tombstone, ref value, .. } = self;
        let damaged = |error| RestoreError::Row { path: image.path().to_owned(), offset, error };
        let before = loader.get(Table::Keys, RowImporter::key_of(value).map_err(damaged)?)?;
        let new = importer.import(id, is_tombstone, value, before.as_deref()).map_err(damaged)?;
        let lease_writes = lease::keys::moved(&new.key, new.lease_before, new.lease);
        Ok(add(loader, lease_writes.chain(new.writes))?)
    }
}

/// Detaches keys from leases that do not exist, as etcd does at its start.
pub(super) fn detach_orphans(
    loader: &mut BulkLoader,
    leases: &BTreeSet<LeaseId>,
) -> Result<(), StorageError> {
    let is_orphan =
        |row: &[u8]| lease::keys::parse(row).is_some_and(|(lease, _)| !leases.contains(&lease));
    loader.written()?;
    delete_rows(loader, Table::LeaseKeys, is_orphan)
}

/// Deletes the rows of a table that `is_chosen` selects. It does not see rows that the loader still
/// buffers.
pub(super) fn delete_rows(
    loader: &mut BulkLoader,
    table: Table,
    is_chosen: impl Fn(&[u8]) -> bool,
) -> Result<(), StorageError> {
    let mut after = Bound::<Bytes>::Unbounded;
    loop {
        let view = loader.storage().view();
        let rows = view.try_scan(table, after.as_ref().map(|key| &key[..]), Bound::Unbounded);
        let keys = rows.take(1000).map(|row| row.map(|(key, _)| key.to_bytes()));
        let mut keys: Vec<Bytes> = keys.collect::<Result<_, _>>()?;
        drop(view);
        let Some(last) = keys.last() else { return Ok(()) };
        after = Bound::Excluded(last.clone());
        keys.retain(|key| is_chosen(key));
        add(loader, keys.into_iter().map(|key| Write::delete(table, key)))?;
    }
}

/// Imports all leases with their full TTL, as if granted at the log index `mark`. Returns their
/// ids.
pub(super) fn take_leases(
    image: &Image,
    loader: &mut BulkLoader,
    mark: Index,
) -> Result<BTreeSet<LeaseId>, RestoreError> {
    let mut leases = Leases::default();
    let mut walk = image.walk()?;
    for found in walk.bucket(rows::LEASE)? {
        let FileRow { key, value, offset } = found?;
        let damaged = || image.damaged(offset, "an unreadable lease");
        let stored = leasepb::Lease::decode(value).map_err(|_| damaged())?;
        if key[..] != stored.id.to_be_bytes() {
            return Err(damaged().into());
        }
        let mut writes = Vec::new();
        let granted = leases.grant(mark, LeaseId(stored.id), stored.ttl, &mut writes);
        granted.map_err(|_| damaged())?;
        add(loader, writes)?;
    }
    Ok(leases.iter().map(|(id, _)| id).collect())
}

/// Imports the alarms, and returns their number.
pub(super) fn take_alarms(image: &Image, loader: &mut BulkLoader) -> Result<usize, RestoreError> {
    let mut alarms = Alarms::default();
    let mut walk = image.walk()?;
    for found in walk.bucket(rows::ALARM)? {
        let FileRow { key, offset, .. } = found?;
        let stored = etcdserverpb::AlarmMember::decode(key);
        let stored = stored.map_err(|_| image.damaged(offset, "an unreadable alarm"))?;
        if super::take_over::attempt_of(&stored).is_some() {
            continue;
        }
        let mut writes = Vec::new();
        alarms.activate(Alarm { kind: stored.alarm, member: stored.member_id }, &mut writes);
        add(loader, writes)?;
    }
    Ok(alarms.list(0).len())
}

/// Imports the users, the roles and the revoked certificates. Users and roles are copied unchanged,
/// because Mainstay stores them in etcd's encoding.
pub(super) fn take_access_rules(
    image: &Image,
    loader: &mut BulkLoader,
) -> Result<(), RestoreError> {
    let mut walk = image.walk()?;
    for (bucket, table) in [
        (rows::AUTH, Table::Auth),
        (rows::AUTH_USERS, Table::AuthUsers),
        (rows::AUTH_ROLES, Table::AuthRoles),
    ] {
        for found in walk.bucket(bucket)? {
            let FileRow { key, value, .. } = found?;
            loader.add(Write::put(table, copy(&key), copy(&value)))?;
        }
    }
    let change = RevocationChange { revoked: revoked_in(image)?, reinstated: Vec::new() };
    let mut writes = Vec::new();
    Revocations::default().apply(&change, &mut writes);
    Ok(add(loader, writes)?)
}

/// Returns the certificates that are revoked in a backup.
///
/// # Errors
/// If the file is damaged.
pub fn revoked_in(image: &Image) -> Result<Vec<Certificate>, FileError> {
    let mut revoked = Vec::new();
    for found in image.walk()?.bucket(rows::REVOKED)? {
        let FileRow { key, value, offset } = found?;
        let text = |bytes: &[u8]| match str::from_utf8(bytes) {
            Ok(text) if text.len() <= Revocations::TEXT_BYTES_MAX => Ok(text.to_owned()),
            _ => Err(image.damaged(offset, "an unreadable revocation")),
        };
        revoked.push(Certificate { id: text(&key)?, name: text(&value)? });
    }
    Ok(revoked)
}

pub(super) fn add(
    loader: &mut BulkLoader,
    writes: impl IntoIterator<Item = Write>,
) -> Result<(), StorageError> {
    writes.into_iter().try_for_each(|write| loader.add(write))
}

/// Copies a slice, because the slice would keep its whole page in memory.
pub(super) fn copy(bytes: &Bytes) -> Bytes {
    Bytes::copy_from_slice(bytes)
}
