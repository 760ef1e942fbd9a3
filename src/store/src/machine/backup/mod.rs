//! Backups: the state of the machine as a database file of etcd, and new clusters from such files.
//!
//! **Saving** ([`Backup`]). Stored rows never change, so a backup reads them in many short views
//! and still contains one revision. The same is true for a [snapshot](super::snapshot) for a peer.
//! The first pages of the file contain its length. So a backup reads all rows twice: first for
//! their sizes, which needs no decompression, and then for their bytes. It needs no temporary file.
//!
//! **Restoring** ([`restore`]). The rows go to a new store with applied index 0. The server then
//! applies the bootstrap entries, which add the members of the new cluster.
//!
//! | bucket of etcd | saved | restored |
//! |---|---|---|
//! | `key` | all rows, byte for byte | all rows; the index and the counts are built again |
//! | `lease` | the granted time | with the whole granted time, because nobody knows how old the file is |
//! | `auth`, `authUsers`, `authRoles` | as stored | as stored |
//! | `mainstayRevoked` (our own) | the revoked certificates, if any | exactly these |
//! | `alarm` | all alarms | all alarms, as etcd does it |
//! | `members`, `members_removed`, `cluster` | as stored | left out, because the new cluster has its own members |
//! | `meta` | position, compact revision | compact revision |
//!
//! **Importing** ([`Conversion`]). The store of an etcd member becomes the store of the same
//! member, so it keeps all buckets listed above.
//!
//! # Invariants
//! - HashKV has the same result for the file, for the member that saved it, and for a member that
//!   was restored from it.
//! - While a [`Backup`] exists, the store keeps rows that compaction would remove. So drop a backup
//!   that nobody reads.
//!
//! Left out: the hashes of earlier compactions, which etcd's files do not contain either.

mod conversion;
mod hash;
mod name;
mod receive;
mod send;
mod take_over;

pub use conversion::{Conversion, Pass, Workspace};
pub use hash::FullHash;
pub use name::BackupName;
pub use receive::{RestoreError, Restored, restore, restore_into, revoked_in};
pub use send::{Backup, BackupError, Piece};
pub use take_over::{EtcdMember, Outline, TakeoverError};

/// The storage version in the files. etcd 3.6 and later versions accept it. Earlier versions ignore
/// it.
const STORAGE_VERSION: &str = "3.6.0";

/// The maximum length of a user or role name. Backups store these names as bbolt keys, whose length
/// is limited.
pub const NAME_BYTES_MAX: usize = mainstay_etcdfile::KEY_BYTES_MAX;
