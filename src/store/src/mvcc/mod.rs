//! Keys and values in many versions. This is etcd's data model on top of the tables of `storage`.
//!
//! **The idea.** Every change of a key writes a *row*, which is identified by its *revision*. A
//! revision has a main number, which counts the entries that changed something, and a sub number,
//! which counts the changes of one entry. Rows never change, and a delete writes a *tombstone* row.
//! A read at a revision sees the newest row of each key up to that revision. A compaction at a
//! revision discards all rows that only older reads can see.
//!
//! **What is stored** (`codec` has the encodings):
//!
//! | table | holds |
//! |---|---|
//! | `Rows` | each row under its revision, with the id of the key's previous row |
//! | `Keys` | the newest state of each key, in the order of keys; lists and lookups use it as an index |
//! | `Counts` | the number of existing keys in each part of the key space |
//! | `Meta` | the current and the compact revision, and the progress of physical compaction |
//!
//! Rows are written in ascending order, which is the fastest order for LMDB. It is also the order
//! that watchers, hashes and backups need. `Keys` is the index. It contains only the newest state
//! of each key, so it is small and is written once per change. To find an older state, a read
//! follows the key's chain of rows, which has shortcuts (see [`codec`]'s `Chain`). No part of the
//! index has to be in memory. A start reads none of it except the counts, which have one row for
//! about fifty keys.
//!
//! | file | content |
//! |---|---|
//! | `store` | the handle, the state that is published with each change set, damage |
//! | `read_view` | the keys as they were at one revision |
//! | `read`, `txn`, `write` | ranges; transactions; the writes of one entry or group |
//! | `scan`, `sorting`, `long_read` | the walk over the keys of a range; other orders; reads that pause |
//! | `history`, `compaction` | the history for watchers; the removal of compacted rows |
//! | `hash`, `crc`, `spans` | HashKV, and how it avoids reading values and unchanged rows |
//! | `counts`, `counting` | the number of keys in a range without a walk, now and at older revisions |
//! | `count_check` | compares a walk with the counts, so that no key is missed |
//! | `index_builder`, `etcd_compat` | the index for rows from a peer; rows in etcd's form, for backups |
//! | `verify` | compares the rows, the index and the counts with each other |
//! | `inspect` | decodes stored rows for tools that read the tables of a stopped member |
//!
//! **Invariants**
//! - The current revision is stored. It cannot be derived from the newest row, because compaction
//!   may remove that row.
//! - All changes of one entry have the same revision. An entry without changes does not increase
//!   the revision.
//! - A read sees one revision. It is rejected if this revision is compacted, even if that happens
//!   during the read.
//! - Some data differs between members: which compacted rows are already removed, how `counts`
//!   divides the key space into buckets, and how chains are linked. This data never affects a
//!   result, a hash or a revision.
//! - Every row and every entry of the index has a checksum, which also covers its key. A wrong
//!   checksum is [`Corruption`]. The read fails, and nothing is served from the damaged data.
//! - Missing data is damage too. Above the compact revision, each revision must have rows. The
//!   chain of a key names its rows. If a read needs a row that is missing, the row must have been a
//!   tombstone that compaction removed. A walk over keys and a hash must find as many keys as are
//!   counted. If a lookup of a single key finds nothing, `storage` verifies the rows next to it.
//!
//! **Left out.** Permissions. Leases, except that each key has the number of its lease. Watchers,
//! which read [`Store::retained_history`].
//! The validation of requests (empty keys, too many operations,
//! duplicate keys in a transaction) is the task of `api`. Applying an invalid request is still
//! safe.

mod codec;
mod compaction;
#[cfg(feature = "corrupt")]
pub mod corrupt;
mod cost;
mod count_check;
mod counting;
mod counts;
mod crc;
mod etcd_compat;
mod hash;
mod history;
mod index_builder;
mod inspect;
pub mod lease_keys;
mod long_read;
mod read;
mod read_view;
mod scan;
mod sorting;
mod spans;
mod store;
mod txn;
pub(crate) mod verify;
mod write;

#[cfg(test)]
mod tests;

pub use codec::{ROW_FORMAT, last_row_key};
pub use compaction::{CompactionGuard, CompactionProgress, HistoryGuard};
pub use cost::{Cost, CostWalk};
pub(crate) use etcd_compat::row_key;
pub use etcd_compat::{EtcdRow, EtcdRowError, RowImporter, facts as etcd_facts};
pub use hash::{HashJob, HashKv};
pub use history::Budget;
pub use index_builder::{CountsBuilder, ImportedRow, row_id};
pub use inspect::{StoredFacts, StoredKey, StoredRow, stored_count};
pub use read::Read;
pub use read_view::{Corruption, GapCheck};
pub use store::{Store, StoreError};
pub use write::{Finished, Unlisted, Writer};
