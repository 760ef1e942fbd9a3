//! The tables of the store with their fixed numbers and names, and the keys that belong to storage
//! itself.
//!
//! A table is an ordered map from byte strings to byte strings. Storage preserves the order and the
//! atomicity of writes. Only the module that writes a table knows what its keys and values mean.
//!
//! Rules for every table:
//! - A key is never empty, because LMDB has no empty key. [`crate::Storage::apply`]
//!   asserts this. The smallest possible key is `"\0"`.
//! - A key can have any length. `lmdb.rs` hides the limit of LMDB.
//! - Values may be empty.
//! - Files and snapshots contain the numbers and names. So they are never used again for another
//!   meaning, and the number of a removed table stays unused.

/// An ordered table. Files and snapshots identify it by its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Table {
    /// Every revision of every key, by ascending revision.
    Rows = 1,
    /// The newest state of each user key.
    Keys = 2,
    /// The exact number of live keys in each range of the key space, for fast counts.
    Counts = 3,
    /// Leases by id.
    Leases = 4,
    /// The keys that are attached to each lease.
    LeaseKeys = 5,
    Members = 6,
    /// The ids of removed members. They must not be used again.
    MembersRemoved = 7,
    Alarms = 8,
    /// Settings of the whole cluster, such as its version and a downgrade.
    Cluster = 9,
    /// Settings of authentication: whether it is on, and its revision.
    Auth = 10,
    AuthUsers = 11,
    AuthRoles = 12,
    /// Small values about the store, such as revisions, the progress of compaction and the revoked
    /// certificates. Keys that begin with [`RESERVED`] belong to storage itself.
    Meta = 13,
}

impl Table {
    pub const COUNT: usize = 13;

    /// The tables of authentication: its settings, the users and the roles.
    pub const AUTH: [Self; 3] = [Self::Auth, Self::AuthUsers, Self::AuthRoles];

    /// All tables, in the order of their numbers.
    pub const ALL: [Self; Self::COUNT] = [
        Self::Rows,
        Self::Keys,
        Self::Counts,
        Self::Leases,
        Self::LeaseKeys,
        Self::Members,
        Self::MembersRemoved,
        Self::Alarms,
        Self::Cluster,
        Self::Auth,
        Self::AuthUsers,
        Self::AuthRoles,
        Self::Meta,
    ];

    /// The tables that stay small however much is stored. Opening a store reads them completely.
    pub const SMALL: [Self; 8] = [
        Self::Members,
        Self::MembersRemoved,
        Self::Alarms,
        Self::Cluster,
        Self::Auth,
        Self::AuthUsers,
        Self::AuthRoles,
        Self::Meta,
    ];

    pub const fn number(self) -> u8 {
        self as u8
    }

    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number).checked_sub(1)?).copied()
    }

    /// Returns the index of the table in [`Table::ALL`].
    pub(crate) const fn slot(self) -> usize {
        self as usize - 1
    }

    /// Returns the name of the table in the environment. Scripts and tools use it too.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Rows => "rows",
            Self::Keys => "keys",
            Self::Counts => "counts",
            Self::Leases => "leases",
            Self::LeaseKeys => "lease_keys",
            Self::Members => "members",
            Self::MembersRemoved => "members_removed",
            Self::Alarms => "alarms",
            Self::Cluster => "cluster",
            Self::Auth => "auth",
            Self::AuthUsers => "auth_users",
            Self::AuthRoles => "auth_roles",
            Self::Meta => "meta",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|table| table.name() == name)
    }
}

/// The key of a row: its revision and its sub-revision.
pub type RowKey = [u8; 12];

/// The first byte of those keys in [`Table::Meta`] that only storage writes.
pub const RESERVED: u8 = 0;

/// In [`Table::Meta`]: [`FORMAT_MAGIC`] and the format version.
pub(crate) const META_FORMAT: &[u8] = b"\0format";

/// In [`Table::Meta`]: the position of the last stored change set, and the position of the commit
/// before. The value consists of four big-endian u64 numbers: index, term, previous index, previous
/// term.
pub(crate) const META_APPLIED: &[u8] = b"\0applied";

/// In [`Table::Meta`]: exists while a bulk load is not finished.
pub(crate) const META_LOADING: &[u8] = b"\0loading";

/// In [`Table::Meta`]: the position at which a bulk load completed this store, encoded like
/// [`META_APPLIED`]. A store that began empty does not have this key.
pub(crate) const META_LOADED: &[u8] = b"\0loaded";

/// In the tree of [`Table::Rows`]: the summary of the packed records.
pub(super) const SUMMARY: &[u8] = &[0x83];

/// In the tree of [`Table::Rows`], followed by the number of a table: its runs of key blocks.
pub(super) const RUNS: u8 = 0x85;

/// The last records in the tree of [`Table::Rows`] begin with this, and count towards the digest of
/// [`Table::LeaseKeys`]. The first has just this key and no content. Reads verify their neighbours,
/// so without it, damage in the index, which the rows can repair, would make leases unreadable too.
pub(super) const LEASE_BLOCKS: &[u8] = &[RUNS, Table::LeaseKeys.number()];

/// In LMDB's list of tables: the record with their digests.
pub(super) const DIGESTS: &[u8] = b"digests";

/// The beginning of the value of [`META_FORMAT`]. The version follows as a big-endian u32.
pub(crate) const FORMAT_MAGIC: &[u8] = b"mainstay-store";

/// The format version that this release writes.
pub const FORMAT_VERSION: u32 = 5;

/// The version that release 0.4.0 gives to a store until its cluster has a format level. Such a
/// store lacks [`LEASE_BLOCKS`] and has no heads. Our first commit raises its version.
pub(crate) const FORMAT_VERSION_MIN: u32 = 4;

pub(crate) fn format_row(version: u32) -> Vec<u8> {
    [FORMAT_MAGIC, &version.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_names_are_what_is_stored() {
        let listed: Vec<String> =
            Table::ALL.iter().map(|t| format!("{}={}", t.number(), t.name())).collect();
        assert_eq!(
            listed.join(" "),
            "1=rows 2=keys 3=counts 4=leases 5=lease_keys 6=members 7=members_removed 8=alarms \
             9=cluster 10=auth 11=auth_users 12=auth_roles 13=meta"
        );
        for (slot, table) in Table::ALL.into_iter().enumerate() {
            assert_eq!(table.slot(), slot);
            assert_eq!(Table::from_number(table.number()), Some(table));
            assert_eq!(Table::from_name(table.name()), Some(table));
        }
        assert_eq!(Table::from_number(0), None);
        assert_eq!(Table::from_number(14), None);
    }
}
