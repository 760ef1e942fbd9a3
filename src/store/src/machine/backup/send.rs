//! Saves the state of the machine as a database of etcd.

use std::collections::BTreeMap;
use std::ops::Bound;

use aws_lc_rs::digest::{self, SHA256};
use bytes::Bytes;
use mainstay_etcdfile::{Changed, HASH_BYTES, Layout, Writer, rows};
use mainstay_proto::{etcdserverpb, leasepb};
use mainstay_runtime::buggify;
use mainstay_storage::{Table, View};
use mainstay_types::{LogPosition, Revision};
use prost::Message;

use super::{NAME_BYTES_MAX, STORAGE_VERSION};
use crate::cluster::revocations::Revocations;
use crate::cluster::{Alarms, Membership, Version};
use crate::lease::Leases;
use crate::machine::Reader;
use crate::machine::tables::ROW_CONF_STATE;
use crate::mvcc::{self, CompactionGuard, Corruption, EtcdRow, GapCheck, Store, StoredFacts};

/// The maximum number of uncompressed rows read in one view (read transaction). Compressed rows are
/// read one block at a time.
const VIEW_ROWS_MAX: usize = 1000;

/// A view (read transaction) is closed after about this many bytes of uncompressed rows.
const VIEW_BYTES: usize = 128 << 10;

/// The key of the cluster version in etcd's bucket `cluster`.
const ROW_VERSION: &[u8] = b"clusterVersion";

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    Corruption(#[from] Corruption),
    /// A row of a small table is damaged.
    #[error("a row of table {} is damaged", .0.name())]
    Table(Table),
    /// A user or role has a name that the format cannot hold. Earlier releases accepted such names.
    #[error(
        "a backup cannot hold the {kind} whose name begins with {start:?}, because the name \
         exceeds {NAME_BYTES_MAX} bytes; find it with `mainstayctl {kind} list` and remove it \
         with `mainstayctl {kind} delete`"
    )]
    LongName {
        /// `user` or `role`.
        kind: &'static str,
        /// The first bytes of the name.
        start: String,
    },
    /// The measuring pass and the writing pass found different rows.
    #[error(transparent)]
    Changed(#[from] Changed),
}

/// The output of one `Backup::step`.
#[derive(Debug, PartialEq, Eq)]
pub enum Piece {
    /// No bytes yet.
    Nothing,
    Bytes(Vec<u8>),
    /// The SHA-256 hash of the file, which ends the backup.
    Hash([u8; HASH_BYTES]),
}

/// One of etcd's buckets that fits into memory.
pub(super) struct Bucket {
    pub name: &'static [u8],
    pub records: BTreeMap<Bytes, Bytes>,
}

impl Bucket {
    fn new(name: &'static [u8], records: impl IntoIterator<Item = (Bytes, Bytes)>) -> Self {
        Self { name, records: records.into_iter().collect() }
    }

    fn write(&self, writer: &mut Writer) -> Result<(), BackupError> {
        writer.bucket(self.name);
        for (key, value) in &self.records {
            if key.len() > NAME_BYTES_MAX {
                // Only names of users and roles can be this long. Other buckets have short keys.
                let kind = if self.name == rows::AUTH_USERS { "user" } else { "role" };
                let start = String::from_utf8_lossy(&key[..32]).into_owned();
                return Err(BackupError::LongName { kind, start });
            }
            writer.row(key, value);
        }
        Ok(())
    }
}

/// A backup in progress.
pub struct Backup {
    store: Store,
    hold: CompactionGuard,
    revision: Revision,
    /// All buckets except `key`.
    small: Vec<Bucket>,
    /// The inclusive upper bound of the row scan. It excludes rows written after the backup began.
    last: Bytes,
    /// The empty marker row from `--bump-revision`, which is not in table `Rows`.
    keyless: Option<EtcdRow<'static>>,
    /// Whether the current pass still has to emit `keyless`.
    keyless_ahead: bool,
    writer: Option<Writer>,
    /// The key of the last row that the current pass has emitted.
    after: Vec<u8>,
    /// Detects missing revisions while the rows are written. A restore would reject a file with
    /// such a gap, so the backup fails instead.
    gap_check: GapCheck,
    /// The layout of the file. It is `None` during the first pass, which only measures the rows.
    layout: Option<Layout>,
    /// `None` for a database, which has no hash at its end.
    hasher: Option<digest::Context>,
}

impl Backup {
    /// Starts a backup of the newest state. This reads the small tables.
    ///
    /// # Errors
    /// If they are damaged.
    pub fn new(reader: &Reader) -> Result<Self, BackupError> {
        let store = reader.store();
        let hold = store.hold_compaction();
        let view = hold.view();
        let mut facts = StoredFacts::default();
        for (key, value) in scan(&view, Table::Meta)? {
            facts.take(&key, &value)?;
        }
        let small = small_buckets(&view, &facts)?;
        drop(view);
        let revision = facts.revision.unwrap_or(Revision(1));
        Ok(Self {
            store,
            hold,
            revision,
            small,
            last: mvcc::last_row_key(revision),
            keyless: facts.keyless.map(EtcdRow::keyless),
            keyless_ahead: facts.keyless.is_some(),
            writer: Some(begin(Writer::measure())),
            after: Vec::new(),
            gap_check: GapCheck::above(facts.compact.unwrap_or_default()),
            layout: None,
            hasher: Some(digest::Context::new(&SHA256)),
        })
    }

    /// Names `version` as the cluster's, so that this etcd can start on the restored backup. Call
    /// it before the first step.
    pub fn set_version(&mut self, version: Version) {
        self.bucket(rows::CLUSTER).insert(ROW_VERSION.into(), version.to_string().into());
        if version.minor < 6 {
            self.bucket(rows::META).remove(rows::STORAGE_VERSION);
        }
    }

    /// Produces the `member/snap/db` of an etcd at `position` instead of a backup. Call it before
    /// the first step.
    pub fn make_database(&mut self, position: LogPosition, version: Option<Version>) {
        if let Some(version) = version {
            self.set_version(version);
        }
        let number = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
        let meta = self.bucket(rows::META);
        meta.insert(rows::CONSISTENT_INDEX.into(), number(position.index.0));
        meta.insert(rows::TERM.into(), number(position.term.0));
        self.hasher = None;
        // The members export their databases one by one, and release 0.5.0 omits this bucket, so
        // their states would differ at the next switch. etcd has the revocations in a file instead.
        self.small.retain(|bucket| bucket.name != rows::REVOKED);
    }

    pub fn has_hash(&self) -> bool {
        self.hasher.is_some()
    }

    fn bucket(&mut self, wanted: &[u8]) -> &mut BTreeMap<Bytes, Bytes> {
        let found = self.small.iter_mut().find(|it| it.name == wanted);
        &mut found.expect("a backup has all of etcd's buckets").records
    }

    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the length of the file without its trailing hash, or `None` while it is still being
    /// measured.
    pub fn file_bytes(&self) -> Option<u64> {
        self.layout.map(|layout| layout.file_bytes())
    }

    /// Produces the next part of the backup. Call it until it returns `Piece::Hash`. It may block
    /// on disk I/O.
    ///
    /// # Errors
    /// If the store is damaged, or if a name is too long for the format.
    pub fn step(&mut self) -> Result<Piece, BackupError> {
        let Some(mut writer) = self.writer.take() else {
            let hash = self.hasher.clone().and_then(|it| it.finish().as_ref().try_into().ok());
            return Ok(Piece::Hash(hash.unwrap_or_default()));
        };
        let measures = self.layout.is_none();
        let has_written =
            self.next_rows(measures, |row| writer.row_within(row.room, row.key(), row.value))?;
        if has_written {
            let bytes = writer.take();
            self.writer = Some(writer);
            return Ok(self.piece(bytes));
        }

        // Bucket `key` is complete, so this pass ends with the other buckets.
        for bucket in &self.small {
            bucket.write(&mut writer)?;
        }
        let (layout, rest) = writer.finish()?;
        if measures {
            // Rewind for the second pass, which writes the file.
            self.layout = Some(layout);
            self.after.clear();
            self.keyless_ahead = self.keyless.is_some();
            self.writer = Some(begin(Writer::write(layout)));
        }
        Ok(self.piece(rest))
    }

    /// Adds output bytes to the hash of the file, and wraps them for the caller.
    fn piece(&mut self, bytes: Vec<u8>) -> Piece {
        if bytes.is_empty() {
            return Piece::Nothing;
        }
        if let Some(hasher) = &mut self.hasher {
            hasher.update(&bytes);
        }
        Piece::Bytes(bytes)
    }

    /// Takes all buckets except `key`, in the order of their names.
    pub(super) fn take_small(&mut self) -> Vec<Bucket> {
        std::mem::take(&mut self.small)
    }

    /// Reads the next batch of rows and calls `each` for them. Returns `false` if there were none.
    /// If `measures` is set, the rows have only their key and size.
    pub(super) fn next_rows(
        &mut self,
        measures: bool,
        each: impl FnMut(EtcdRow<'_>),
    ) -> Result<bool, Corruption> {
        self.read_rows(measures, each).inspect_err(|damage| {
            self.store.damaged(damage.clone());
        })
    }

    /// Implements `next_rows`, without recording damage in the store.
    fn read_rows(
        &mut self,
        measures: bool,
        mut each: impl FnMut(EtcdRow<'_>),
    ) -> Result<bool, Corruption> {
        // The marker row of `--bump-revision` is not stored in `Rows`, so merge it in by its key.
        let mut keyless = if self.keyless_ahead { self.keyless } else { None };
        let has_read = self.read_stored_rows(measures, |row| {
            if let Some(keyless) = keyless.take_if(|keyless| keyless.key() < row.key()) {
                each(keyless);
            }
            each(row);
        })?;
        if has_read {
            self.keyless_ahead = keyless.is_some();
            return Ok(true);
        }

        // All stored rows are done. Only the marker row may still follow.
        if !measures {
            self.gap_check.end(self.revision)?;
        }
        self.keyless_ahead = false;
        let Some(keyless) = keyless else { return Ok(false) };
        each(keyless);
        Ok(true)
    }

    /// Reads the next rows of table `Rows` in one view: the rest of a compressed block, or else a
    /// limited number of uncompressed rows. Returns `false` if there were none.
    fn read_stored_rows(
        &mut self,
        measures: bool,
        mut each: impl FnMut(EtcdRow<'_>),
    ) -> Result<bool, Corruption> {
        // A newer view is fine, because rows never change and the scan stops at `self.last`.
        let view = self.hold.view();
        let after = self.after.clone();
        let mut packed = view.packed_rows_after(&after)?;
        packed.retain(|(key, _)| key[..] <= self.last);

        // A block lists the sizes of its rows, so measuring them needs no decompression.
        if measures && !packed.is_empty() {
            for (key, bytes) in packed {
                each(EtcdRow::measure(&key, bytes as usize)?);
                key[..].clone_into(&mut self.after);
            }
            return Ok(self.after != after);
        }

        let mut last = &self.last[..];
        let mut rows_max = VIEW_ROWS_MAX;
        let mut bytes_left = VIEW_BYTES;
        if let Some((last_in_block, _)) = packed.last() {
            last = &last_in_block[..];
            rows_max = usize::MAX;
            bytes_left = usize::MAX;
        }
        let rows = view.try_scan(Table::Rows, Bound::Excluded(&after), Bound::Included(last));
        for entry in rows.take(buggify!("backup_reads_each_row", 1, rows_max)) {
            let (key, stored) = entry?;
            if measures {
                each(EtcdRow::measure(&key, stored.len())?);
            } else {
                self.gap_check.see(mvcc::row_id(&key)?)?;
                each(EtcdRow::read(&key, &stored)?);
            }
            key[..].clone_into(&mut self.after);
            bytes_left = bytes_left.saturating_sub(stored.len());
            if bytes_left == 0 {
                break;
            }
        }
        Ok(self.after != after)
    }
}

/// Starts the file with bucket `key`, the only one whose size is unbounded.
fn begin(mut writer: Writer) -> Writer {
    writer.bucket(rows::KEY);
    writer
}

fn scan(view: &View<'_>, table: Table) -> Result<std::vec::IntoIter<(Bytes, Bytes)>, Corruption> {
    Ok(view.read_table(table)?.into_iter())
}

/// Reads all buckets except `key` from one view.
fn small_buckets(view: &View<'_>, facts: &StoredFacts) -> Result<Vec<Bucket>, BackupError> {
    let leases = lease_bucket(view)?;
    let alarms = alarm_bucket(view)?;
    let cluster = cluster_bucket(view)?;
    let revoked = revoked_bucket(view)?;
    let mut buckets = vec![
        alarms,
        Bucket::new(rows::AUTH, scan(view, Table::Auth)?),
        Bucket::new(rows::AUTH_ROLES, scan(view, Table::AuthRoles)?),
        Bucket::new(rows::AUTH_USERS, scan(view, Table::AuthUsers)?),
        cluster,
        leases,
        Bucket::new(rows::MEMBERS, scan(view, Table::Members)?),
        Bucket::new(rows::MEMBERS_REMOVED, scan(view, Table::MembersRemoved)?),
        Bucket { name: rows::META, records: meta(view, facts)? },
    ];
    // Without revocations, the file and its hash are exactly those of etcd.
    if !revoked.records.is_empty() {
        buckets.push(revoked);
        buckets.sort_by_key(|bucket| bucket.name);
    }
    Ok(buckets)
}

fn revoked_bucket(view: &View<'_>) -> Result<Bucket, BackupError> {
    let mut revocations = Revocations::default();
    for (key, value) in scan(view, Table::Meta)? {
        if Revocations::is_row(Table::Meta, &key) {
            revocations.load_row(&key, &value).ok_or(BackupError::Table(Table::Meta))?;
        }
    }
    let records = revocations.list().into_iter().map(|it| (it.id.into(), it.name.into()));
    Ok(Bucket::new(rows::REVOKED, records))
}

fn lease_bucket(view: &View<'_>) -> Result<Bucket, BackupError> {
    let leases = Leases::load(scan(view, Table::Leases)?);
    let leases = leases.map_err(|_| BackupError::Table(Table::Leases))?;
    let records = leases.iter().map(|(id, lease)| {
        let stored = leasepb::Lease { id: id.0, ttl: lease.granted_seconds, remaining_ttl: 0 };
        (Bytes::copy_from_slice(&id.0.to_be_bytes()), Bytes::from(stored.encode_to_vec()))
    });
    Ok(Bucket::new(rows::LEASE, records))
}

fn alarm_bucket(view: &View<'_>) -> Result<Bucket, BackupError> {
    let alarms = Alarms::load(scan(view, Table::Alarms)?);
    let alarms = alarms.map_err(|_| BackupError::Table(Table::Alarms))?;
    let records = alarms.list(0).into_iter().map(|alarm| {
        let stored = etcdserverpb::AlarmMember { member_id: alarm.member, alarm: alarm.kind };
        (Bytes::from(stored.encode_to_vec()), Bytes::new())
    });
    Ok(Bucket::new(rows::ALARM, records))
}

/// Builds etcd's bucket `cluster`, which gets only the cluster's version.
fn cluster_bucket(view: &View<'_>) -> Result<Bucket, BackupError> {
    let stored = scan(view, Table::Cluster)?.map(|(key, value)| (Table::Cluster, key, value));
    let membership = Membership::load(stored).map_err(|_| BackupError::Table(Table::Cluster))?;
    let version = membership.backup_version().map(|version| Bytes::from(version.to_string()));
    let record = version.map(|version| (Bytes::from_static(ROW_VERSION), version));
    Ok(Bucket::new(rows::CLUSTER, record))
}

/// Builds etcd's bucket `meta`.
fn meta(view: &View<'_>, facts: &StoredFacts) -> Result<BTreeMap<Bytes, Bytes>, Corruption> {
    let LogPosition { index, term } = view.applied();
    let mut meta = BTreeMap::new();
    let mut put = |key, value: &[u8]| {
        meta.insert(Bytes::from_static(key), Bytes::copy_from_slice(value));
    };
    put(rows::CONSISTENT_INDEX, &index.0.to_be_bytes());
    put(rows::TERM, &term.0.to_be_bytes());
    put(rows::STORAGE_VERSION, STORAGE_VERSION.as_bytes());
    if let Some(conf_state) = view.try_get(Table::Cluster, ROW_CONF_STATE)? {
        put(rows::CONF_STATE, &conf_state);
    }
    // Store both revisions. If they differ, etcd finishes the compaction at its first start.
    if let Some(compact) = facts.compact {
        put(rows::SCHEDULED_COMPACTION, &rows::revision_fact(compact));
    }
    if let Some(finished_compaction) = facts.finished_compaction {
        put(rows::FINISHED_COMPACTION, &rows::revision_fact(finished_compaction));
    }
    Ok(meta)
}
