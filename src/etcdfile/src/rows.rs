//! The names of etcd's buckets, and the records in them that other modules need.

use bytes::Bytes;
use mainstay_types::{Index, Revision, Term};

use super::read::{FileError, FileRow, Image};

/// All revisions of all keys.
pub const KEY: &[u8] = b"key";
/// Metadata about the store (see [`MetaBucket`]).
pub const META: &[u8] = b"meta";
/// Leases by id.
pub const LEASE: &[u8] = b"lease";
/// Raised alarms.
pub const ALARM: &[u8] = b"alarm";
/// The cluster's version.
pub const CLUSTER: &[u8] = b"cluster";
pub const MEMBERS: &[u8] = b"members";
/// The ids of removed members. They are never used again.
pub const MEMBERS_REMOVED: &[u8] = b"members_removed";
/// Whether authentication is on, and its revision.
pub const AUTH: &[u8] = b"auth";
/// Users by name.
pub const AUTH_USERS: &[u8] = b"authUsers";
/// Roles by name.
pub const AUTH_ROLES: &[u8] = b"authRoles";
/// The names of the revoked client certificates, by id. This bucket is Mainstay's own, and exists
/// only if it has rows. etcd and its tools keep a bucket that they do not know.
pub const REVOKED: &[u8] = b"mainstayRevoked";

/// In [`META`]: the last log entry whose effect is in the file.
pub const CONSISTENT_INDEX: &[u8] = b"consistent_index";
/// In [`META`]: the term of that entry.
pub const TERM: &[u8] = b"term";
/// In [`META`]: Raft's configuration, as JSON.
pub const CONF_STATE: &[u8] = b"confState";
/// In [`META`]: the version of etcd that can use the file.
pub const STORAGE_VERSION: &[u8] = b"storageVersion";
/// In [`META`]: the compact revision. etcd writes it when a compaction is requested.
pub const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
/// In [`META`]: the revision of the last complete compaction. All rows that it made obsolete are
/// deleted.
pub const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";

/// The key of a row in the bucket [`KEY`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowKey {
    /// The revision.
    pub main: Revision,
    pub sub: u32,
    /// Whether the row is a tombstone, which deletes its key.
    pub tombstone: bool,
}

impl RowKey {
    /// Encodes the key as etcd does: revision, `_`, sub-revision, and a final `t` for a tombstone.
    pub fn encode(self) -> Vec<u8> {
        let mark: &[u8] = if self.tombstone { b"t" } else { b"" };
        [&self.main.0.to_be_bytes()[..], b"_", &u64::from(self.sub).to_be_bytes(), mark].concat()
    }

    /// Reverses `encode`. Returns `None` if `key` is malformed.
    pub fn decode(key: &[u8]) -> Option<Self> {
        let (main, rest) = key.split_first_chunk::<8>()?;
        let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk::<8>()?;
        let main = i64::try_from(u64::from_be_bytes(*main)).ok()?;
        let sub = u32::try_from(u64::from_be_bytes(*sub)).ok()?;
        let tombstone = match mark {
            b"" => false,
            b"t" => true,
            _ => return None,
        };
        Some(Self { main: Revision(main), sub, tombstone })
    }
}

/// Returns the form in which the bucket [`META`] stores a revision.
pub fn revision_fact(revision: Revision) -> [u8; 17] {
    let mut fact = [0; 17];
    fact[..8].copy_from_slice(&revision.0.to_be_bytes());
    fact[8] = b'_';
    fact
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MetaBucket {
    /// The last log entry whose effect is in the file.
    pub index: Index,
    /// The term of that entry, or `None` for a file from before etcd 3.5.
    pub term: Option<Term>,
    /// The compact revision of the last requested compaction.
    pub scheduled: Option<Revision>,
    /// The revision of the last complete compaction.
    pub finished: Option<Revision>,
    /// The version of etcd that can use the file. It is empty for a file from before etcd 3.6.
    pub version: String,
}

impl MetaBucket {
    /// Reads the bucket in a separate walk.
    ///
    /// # Errors
    /// If the file or a value in the bucket is damaged.
    pub fn read(image: &Image) -> Result<Self, FileError> {
        let mut walk = image.walk()?;
        let mut facts = Self::default();
        for row in walk.bucket(META)? {
            let FileRow { key, value, offset } = row?;
            let taken = facts.take(&key, &value);
            taken.ok_or_else(|| image.damaged(offset, "an unreadable fact about the store"))?;
        }
        Ok(facts)
    }

    /// Sets the field that `key` stands for, and ignores unknown keys. Returns `None` if the value
    /// is invalid.
    fn take(&mut self, key: &[u8], value: &Bytes) -> Option<()> {
        let number = || Some(u64::from_be_bytes(value.as_ref().try_into().ok()?));
        let revision = || Some(RowKey::decode(value)?.main);
        match key {
            CONSISTENT_INDEX => self.index = Index(number()?),
            TERM => self.term = Some(Term(number()?)),
            SCHEDULED_COMPACTION => self.scheduled = Some(revision()?),
            FINISHED_COMPACTION => self.finished = Some(revision()?),
            STORAGE_VERSION => self.version = std::str::from_utf8(value).ok()?.to_owned(),
            _ => {}
        }
        Some(())
    }

    /// Returns `true` if etcd has yet to delete some compacted rows.
    pub fn is_compacting(&self) -> bool {
        self.finished < self.scheduled
    }

    /// Returns the compact revision, which is the oldest revision that can be read. Returns `None`
    /// if there was no compaction.
    pub fn compact(&self) -> Option<Revision> {
        self.scheduled.max(self.finished)
    }
}
